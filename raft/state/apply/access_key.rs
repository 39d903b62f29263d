//! Applies the command that creates, replaces or deletes an access key.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Change, Session};
use crate::Result;
use crate::limits::KEYS_MAX;
use crate::state::command::{ChangeKey, KeyRefusal, Outcome};
use crate::state::kv::Reader;
use crate::state::record::{KeyRecord, Record};
use crate::state::{key, read};

/// The access key ids in use, and the number of keys.
pub(super) struct KeyIndex {
    ids: BTreeSet<String>,
    keys: usize,
}

fn ids<'a>(keys: impl IntoIterator<Item = &'a KeyRecord>) -> BTreeSet<String> {
    keys.into_iter().flat_map(|key| &key.pairs).map(|pair| pair.access_key_id.clone()).collect()
}

impl<R: Reader> Session<'_, R> {
    pub(super) fn change_key(&mut self, command: ChangeKey, changes: &mut Vec<Change>) -> Result<Outcome> {
        let ChangeKey { name, old, new } = command;
        if name.len() > 128 || new.as_ref().is_some_and(|new| new.name != name || new.check().is_err()) {
            return Ok(Outcome::InvalidRecord);
        }
        let row = key::credential(&name);
        let stored = self.record::<KeyRecord>(&row)?;
        let index = match &mut self.applier.keys {
            Some(index) => index,
            empty => {
                let all = read::keys(&self.rows)?;
                empty.insert(KeyIndex { ids: ids(&all), keys: all.len() })
            }
        };
        let (old_ids, new_ids) = (ids(&stored), ids(&new));
        let refusal = match (&stored, &new) {
            (None, _) if old.is_some() || new.is_none() => Some(KeyRefusal::NotFound),
            (Some(_), Some(_)) if stored != old => Some(KeyRefusal::Changed),
            (None, _) if index.keys >= KEYS_MAX => Some(KeyRefusal::TooMany),
            _ => new_ids.difference(&old_ids).any(|id| index.ids.contains(id)).then_some(KeyRefusal::IdTaken),
        };
        if let Some(refusal) = refusal {
            return Ok(Outcome::KeyRefused(refusal));
        }
        for id in &old_ids {
            index.ids.remove(id);
        }
        index.ids.extend(new_ids);
        index.keys = index.keys + usize::from(new.is_some()) - usize::from(stored.is_some());
        match &new {
            Some(new) => self.rows.put(row, new.to_row()),
            None => self.rows.delete(row),
        }
        changes.push(Change::AccessKey { name, record: new.map(Arc::new) });
        Ok(Outcome::Done)
    }
}
