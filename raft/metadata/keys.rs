//! One core's copy of the access keys, which the change feed keeps current.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use crate::state::record::KeyRecord;

/// All access keys and roles. Clones share them. After a read barrier they include every acknowledged change.
#[derive(Clone, Debug, Default)]
pub struct KeyTable(Rc<RefCell<Table>>);

#[derive(Debug, Default)]
struct Table {
    by_name: BTreeMap<String, Arc<KeyRecord>>,
    by_id: BTreeMap<String, Arc<KeyRecord>>,
    version: u64,
}

impl KeyTable {
    /// Returns the key with this name.
    pub fn named(&self, name: &str) -> Option<Arc<KeyRecord>> {
        self.0.borrow().by_name.get(name).cloned()
    }

    /// Returns the key that has a pair with this access key id.
    pub fn with_id(&self, access_key_id: &str) -> Option<Arc<KeyRecord>> {
        self.0.borrow().by_id.get(access_key_id).cloned()
    }

    /// Returns all keys, by name.
    pub fn all(&self) -> Vec<Arc<KeyRecord>> {
        self.0.borrow().by_name.values().cloned().collect()
    }

    /// A number that increases with every change.
    pub fn version(&self) -> u64 {
        self.0.borrow().version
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
        }
        table.version += 1;
    }

    pub(super) fn replace(&self, records: &[Arc<KeyRecord>]) {
        self.0.replace(Table {
            version: self.version() + 1,
            ..Table::default()
        });
        for record in records {
            self.set(&record.name, Some(record.clone()));
        }
    }
}
