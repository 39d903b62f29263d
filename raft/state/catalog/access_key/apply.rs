//! Applies the commands that create, replace or delete an access key, and record its use.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::Result;
use crate::limits::KEYS_MAX;
use crate::state::apply::{Change, Transaction};
use crate::state::command::{AccessVersion, ChangeKey, KeyRefusal, Outcome, RecordKeyUse};
use crate::state::kv::Reader;
use crate::state::record::{Bytes16, KeyRecord, KeyUseRecord, Record};
use crate::state::{key, read};

/// What apply needs to know of all keys.
pub(crate) struct KeyIndex {
    /// The access key ids in use.
    ids: BTreeSet<String>,
    /// The access version of each key, by its name.
    versions: BTreeMap<String, Option<Bytes16>>,
}

impl KeyIndex {
    /// Whether the key exists and has this version.
    pub(crate) fn has(&self, key: &AccessVersion) -> bool {
        self.versions.get(&key.name) == Some(&key.version)
    }
}

fn ids<'a>(keys: impl IntoIterator<Item = &'a KeyRecord>) -> BTreeSet<String> {
    keys.into_iter()
        .flat_map(|key| &key.pairs)
        .map(|pair| pair.access_key_id.clone())
        .collect()
}

impl<R: Reader> Transaction<'_, R> {
    /// Returns the index, and loads it on first use.
    pub(crate) fn key_index(&mut self) -> Result<&mut KeyIndex> {
        match &mut self.applier.keys {
            Some(index) => Ok(index),
            empty => {
                let keys = read::keys(&self.rows)?;
                let versions = keys
                    .iter()
                    .map(|key| (key.name.clone(), key.access_version))
                    .collect();
                Ok(empty.insert(KeyIndex {
                    ids: ids(&keys),
                    versions,
                }))
            }
        }
    }

    pub(crate) fn record_key_use(&mut self, command: &RecordKeyUse) -> Result<Outcome> {
        if command.names.len() > RecordKeyUse::NAMES_MAX {
            return Ok(Outcome::InvalidRecord);
        }
        let record = KeyUseRecord {
            used_ms: self.now_ms,
        };
        for name in &command.names {
            if self.key_index()?.versions.contains_key(name) {
                self.rows.put(key::key_use(name), record.to_row());
            }
        }
        Ok(Outcome::Done)
    }

    pub(crate) fn change_key(
        &mut self,
        command: ChangeKey,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let ChangeKey { name, old, mut new } = command;
        let is_invalid = new
            .as_ref()
            .is_some_and(|new| new.name != name || new.check().is_err());
        if name.len() > 128 || is_invalid {
            return Ok(Outcome::InvalidRecord);
        }
        let row = key::credential(&name);
        let stored = self.record::<KeyRecord>(&row)?;
        if let Some(new) = &mut new {
            new.access_version = self.new_access_version();
        }
        let index = self.key_index()?;
        let old_ids = ids(&stored);
        let new_ids = ids(&new);
        let refusal = match (&stored, &new) {
            (None, _) if old.is_some() || new.is_none() => Some(KeyRefusal::NotFound),
            (Some(_), Some(_)) if stored != old => Some(KeyRefusal::Changed),
            (None, _) if index.versions.len() >= KEYS_MAX => Some(KeyRefusal::TooMany),
            _ => new_ids
                .difference(&old_ids)
                .any(|id| index.ids.contains(id))
                .then_some(KeyRefusal::IdTaken),
        };
        if let Some(refusal) = refusal {
            return Ok(Outcome::KeyRefused(refusal));
        }
        for id in &old_ids {
            index.ids.remove(id);
        }
        index.ids.extend(new_ids);
        if let Some(new) = &new {
            index.versions.insert(name.clone(), new.access_version);
            self.rows.put(row, new.to_row());
        } else {
            index.versions.remove(&name);
            self.rows.delete(row);
            // Before generation 8 there is no such row, and all members must write the same.
            let use_row = key::key_use(&name);
            if self.record::<KeyUseRecord>(&use_row)?.is_some() {
                self.rows.delete(use_row);
            }
        }
        changes.push(Change::AccessKey {
            name,
            record: new.map(Arc::new),
        });
        Ok(Outcome::Done)
    }
}
