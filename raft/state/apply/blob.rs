//! Applies commands that update blob records in place: after repair has relocated or re-encoded a blob, and after key
//! rotation has rewrapped its data key.

use std::sync::Arc;

use super::versions::announce;
use super::{Change, Session};
use crate::Result;
use crate::state::command::{ChangeBlob, Outcome, RewrapKeys};
use crate::state::key::{self, Name, RowKey};
use crate::state::kv::Reader;
use crate::state::read;
use crate::state::record::{BlobListRecord, BlobRecord, PartRecord, Record, VersionRecord};

/// Edits blob records in place. Returns whether any changed.
type Edit<'a> = dyn FnMut(&mut [BlobRecord]) -> bool + 'a;

fn of_version(version: &mut VersionRecord) -> &mut [BlobRecord] {
    &mut version.blobs
}

fn of_list(list: &mut BlobListRecord) -> &mut [BlobRecord] {
    &mut list.blobs
}

fn of_part(part: &mut PartRecord) -> &mut [BlobRecord] {
    std::slice::from_mut(&mut part.blob)
}

impl<R: Reader> Session<'_, R> {
    /// Replaces a blob record if it is unchanged since repair read it (compare-and-swap).
    pub(super) fn change_blob(&mut self, command: ChangeBlob, changes: &mut Vec<Change>) -> Result<Outcome> {
        let ChangeBlob { bucket, key, row, old, new } = command;
        let is_reencoded = old.data_id != new.data_id;
        let mut replace = |blobs: &mut [BlobRecord]| {
            let blob = blobs.iter_mut().find(|blob| **blob == old);
            blob.map(|blob| blob.clone_from(&new)).is_some()
        };
        if new.check().is_err() || !self.edit_blobs(&bucket, &key, &row, &mut replace, changes)? {
            engine::reach!("repaired-in-vain");
            let brought = if is_reencoded { std::slice::from_ref(&new) } else { &[] };
            return Ok(self.refuse(Outcome::PreconditionFailed, brought, changes));
        }
        if is_reencoded {
            self.release(&old, changes);
        }
        Ok(Outcome::Done)
    }

    /// Replaces the data keys that are still wrapped by the retiring master key.
    pub(super) fn rewrap_keys(&mut self, command: RewrapKeys, changes: &mut Vec<Change>) -> Result<Outcome> {
        let RewrapKeys { bucket, key, row, retiring, mut keys } = command;
        keys.sort_by_key(|new| new.data_id);
        let mut replace = |blobs: &mut [BlobRecord]| {
            let mut changed = false;
            for blob in blobs {
                let Ok(at) = keys.binary_search_by_key(&blob.data_id, |new| new.data_id) else { continue };
                if let Some(key) = blob.key.as_deref_mut().filter(|key| key.master() == Some(retiring)) {
                    key.clone_from(&keys[at].key);
                    changed = true;
                }
            }
            changed
        };
        self.edit_blobs(&bucket, &key, &row, &mut replace, changes)?;
        Ok(Outcome::Done)
    }

    /// Applies `edit` to the blobs that one of a key's rows references. Returns whether any changed.
    fn edit_blobs(
        &mut self,
        bucket: &str,
        key: &str,
        row: &[u8],
        edit: &mut Edit<'_>,
        changes: &mut Vec<Change>,
    ) -> Result<bool> {
        let (Ok(name), Ok(found)) = (Name::new(bucket, key), key::decode(row)) else { return Ok(false) };
        let changed = match found {
            RowKey::Newest(of) | RowKey::Version(of, _) if of == name => {
                self.edit_in(row, edit, of_version)?
            }
            RowKey::BlobList(of, _) if of == name => self.edit_in(row, edit, of_list)?,
            RowKey::Part(of, ..) if of == name => self.edit_in(row, edit, of_part)?,
            _ => false,
        };
        if changed && let Some(newest) = read::newest_row(&self.rows, name)? {
            announce(name, Some(Arc::new(read::with_blobs(&self.rows, name, newest)?)), changes);
        }
        Ok(changed)
    }

    fn edit_in<T: Record>(
        &mut self,
        row: &[u8],
        edit: &mut Edit<'_>,
        blobs: fn(&mut T) -> &mut [BlobRecord],
    ) -> Result<bool> {
        let Some(mut record) = self.record::<T>(row)? else { return Ok(false) };
        let changed = edit(blobs(&mut record));
        if changed {
            self.rows.put(row.to_vec(), record.to_row());
        }
        Ok(changed)
    }
}
