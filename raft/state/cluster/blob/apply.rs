//! Applies commands that update a blob record in place: a shard was moved, rebuilt or found damaged, the blob was
//! re-encoded, or key rotation has rewrapped its data key.

use engine::placement::DriveId;

use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::command::{ChangeBlob, Outcome, RewrapKeys};
use crate::state::key::{self, Name, RowKey};
use crate::state::kv::Reader;
use crate::state::record::{BlobRecord, PartRecord, Record, VersionRecord};

/// Edits a blob record in place. Returns whether the record changed.
type Edit<'a> = dyn FnMut(&mut BlobRecord) -> bool + 'a;

impl<R: Reader> Transaction<'_, R> {
    /// Replaces a blob record if it is unchanged since its proposer read it (compare-and-swap). The shards that the surviving
    /// record does not name are released.
    pub(crate) fn change_blob(
        &mut self,
        command: ChangeBlob,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let ChangeBlob {
            bucket,
            key,
            row,
            old,
            mut new,
        } = command;
        let is_reencoded = old.data_id != new.data_id;
        let is_valid = new.check().is_ok()
            && new.size == old.size
            && new
                .shards_not_in(&old)
                .all(|shard| shard.drive == DriveId::NONE || self.exists(shard.drive))
            && (!is_reencoded || self.accept_blobs(std::slice::from_mut(&mut new)));
        let mut replace = |blob: &mut BlobRecord| {
            let is_expected = *blob == old;
            if is_expected {
                blob.clone_from(&new);
            }
            is_expected
        };
        let owner = if is_valid {
            self.edit_blob(&bucket, &key, &row, &mut replace, changes)?
        } else {
            None
        };
        let Some(owner) = owner else {
            engine::reach!("repaired-in-vain");
            self.release_shards(&new, new.shards_not_in(&old), changes);
            return Ok(Outcome::RecordChanged);
        };
        self.applier.derived.moves += u64::from(new.shards_not_in(&old).next().is_some());
        self.unindex_blob(&old);
        self.index_blob(owner, &new);
        match new.shards_not_in(&old).next() {
            Some(successor) if !is_reencoded => {
                self.release_replaced(&old, &new, successor.stored_as, changes)
            }
            _ => self.release_shards(&old, old.shards_not_in(&new), changes),
        }
        Ok(Outcome::Done)
    }

    /// Replaces a data key that is still wrapped by the retiring master key.
    pub(crate) fn rewrap_keys(
        &mut self,
        command: RewrapKeys,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let RewrapKeys {
            bucket,
            key,
            row,
            retiring,
            new,
        } = command;
        let mut replace = |blob: &mut BlobRecord| {
            if blob.data_id == new.data_id
                && let Some(key) = blob.key.as_deref_mut()
                && key.master() == Some(retiring)
            {
                key.clone_from(&new.key);
                return true;
            }
            false
        };
        self.edit_blob(&bucket, &key, &row, &mut replace, changes)?;
        Ok(Outcome::Done)
    }

    /// Applies `edit` to the blob that one of a key's rows references. If it changed, returns the blob's owner in the
    /// placement index.
    fn edit_blob(
        &mut self,
        bucket: &str,
        key: &str,
        row: &[u8],
        edit: &mut Edit<'_>,
        changes: &mut Vec<Change>,
    ) -> Result<Option<Vec<u8>>> {
        let Ok(name) = Name::new(bucket, key) else {
            return Ok(None);
        };
        let Ok(row_key) = key::decode(row) else {
            return Ok(None);
        };
        let owner = match row_key {
            RowKey::Newest(row_name) | RowKey::Version(row_name, _) if row_name == name => {
                let edited = self.edit_row(row, |version: &mut VersionRecord| {
                    version.blobs.first_mut().is_some_and(edit)
                })?;
                edited.map(|version| name.version(version.version_id))
            }
            RowKey::VersionPart(row_name, ..) if row_name == name => {
                self.edit_row(row, edit)?.map(|_| row.to_vec())
            }
            RowKey::Part(row_name, ..) if row_name == name => self
                .edit_row(row, |part: &mut PartRecord| edit(&mut part.blob))?
                .map(|_| row.to_vec()),
            _ => None,
        };
        if owner.is_some() {
            changes.push(Change::Blobs {
                bucket: bucket.to_owned(),
                key: key.to_owned(),
            });
        }
        Ok(owner)
    }

    /// Edits a row. Returns its new record if it changed.
    fn edit_row<T: Record>(
        &mut self,
        row: &[u8],
        edit: impl FnOnce(&mut T) -> bool,
    ) -> Result<Option<T>> {
        let Some(mut record) = self.record::<T>(row)? else {
            return Ok(None);
        };
        if !edit(&mut record) {
            return Ok(None);
        }
        self.rows.put(row.to_vec(), record.to_row());
        Ok(Some(record))
    }
}
