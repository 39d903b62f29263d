//! One core's copy of the access keys, which the change feed keeps current.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use super::Metadata;
use crate::Result;
use crate::state::record::{KeyRecord, KeyUseRecord};
use crate::state::{key, read};

/// All access keys and roles. Clones share the same table. After a read barrier, the table includes every acknowledged
/// change.
#[derive(Clone, Debug, Default)]
pub struct KeyTable(Rc<RefCell<Table>>);

#[derive(Debug, Default)]
struct Table {
    by_name: BTreeMap<String, Arc<KeyRecord>>,
    by_id: BTreeMap<String, Arc<KeyRecord>>,
    version: u64,
    /// The names of the keys that have signed a request on this core since the last [`KeyTable::take_used`].
    used: BTreeSet<String>,
}

impl KeyTable {
    /// Returns the key with this name.
    pub fn named(&self, name: &str) -> Option<Arc<KeyRecord>> {
        self.0.borrow().by_name.get(name).cloned()
    }

    /// Returns the key that has credentials with this access key id.
    pub fn with_id(&self, access_key_id: &str) -> Option<Arc<KeyRecord>> {
        self.0.borrow().by_id.get(access_key_id).cloned()
    }

    /// Returns the parent user of an `mc admin` service account. Returns `None` if the key is not a service account, or
    /// if its parent is root or has been revoked.
    pub fn user_of(&self, key: &KeyRecord) -> Option<Arc<KeyRecord>> {
        let account = key.minio.as_ref()?;
        let user = self.named(&account.parent_key)?;
        (user.created_ms == account.parent_created_ms).then_some(user)
    }

    /// Returns all keys, by name.
    pub fn all(&self) -> Vec<Arc<KeyRecord>> {
        self.0.borrow().by_name.values().cloned().collect()
    }

    /// A number that increases with every change.
    pub fn version(&self) -> u64 {
        self.0.borrow().version
    }

    /// Notes that the key with this name, if there is one, has signed a request.
    pub fn note_use(&self, name: &str) {
        let table = &mut *self.0.borrow_mut();
        if !table.used.contains(name) && table.by_name.contains_key(name) {
            table.used.insert(name.to_owned());
        }
    }

    /// Returns and forgets the names that [`KeyTable::note_use`] has noted.
    pub fn take_used(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.0.borrow_mut().used)
    }

    /// Adds, replaces or (`None`) removes a key.
    pub fn set(&self, name: &str, record: Option<Arc<KeyRecord>>) {
        let table = &mut *self.0.borrow_mut();
        for pair in table.by_name.remove(name).iter().flat_map(|old| &old.pairs) {
            table.by_id.remove(&pair.access_key_id);
        }

        if let Some(record) = record {
            table.by_id.extend(
                record
                    .pairs
                    .iter()
                    .map(|pair| (pair.access_key_id.clone(), record.clone())),
            );
            table.by_name.insert(name.to_owned(), record);
        } else {
            table.used.remove(name);
        }

        table.version += 1;
    }

    pub(super) fn replace(&self, records: &[Arc<KeyRecord>]) {
        self.0.replace(Table {
            version: self.version() + 1,
            used: self.take_used(),
            ..Table::default()
        });
        for record in records {
            self.set(&record.name, Some(record.clone()));
        }
    }
}

impl Metadata {
    /// Returns the last recorded use of each of these keys, in milliseconds since 1970, after a read barrier.
    pub async fn last_uses(&self, names: &[String]) -> Result<Vec<Option<u64>>> {
        let rows: Vec<Vec<u8>> = names.iter().map(|name| key::key_use(name)).collect();
        let (_, uses) = self
            .read_latest_with_index(move |view| {
                let mut uses = Vec::new();
                for row in &rows {
                    let record: Option<KeyUseRecord> = read::record(view, row)?;
                    uses.push(record.map(|record| record.used_ms));
                }
                Ok(uses)
            })
            .await?;
        Ok(uses)
    }
}
