//! The record of a blob (the bytes of one PUT or one part): its id, erasure-coding profile, drives and data key.
//!
//! Commands update it in place when a shard was moved, rebuilt or found damaged, when the blob was re-encoded, and when
//! key rotation has rewrapped its data key.

use engine::ids::DataId;
use engine::limits::SMALL_BLOB_BYTES;
use engine::placement::group::Group;
use engine::placement::{DriveId, DriveIds, Profile};
use engine::shard::{BlobRef, ShardAddress};

use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::cluster::index::find_in_owner;
use crate::state::command::Outcome;
use crate::state::generation::{OLDEST_GENERATION, SHARING_GENERATION};
use crate::state::key;
use crate::state::key::{Name, RowKey};
use crate::state::kv::Reader;
use crate::state::record::{Bytes16, PartRecord, Record, RetainedBlob, VersionRecord, WrappedKey};

/// One blob of a version: the body of a PUT, or one part of a multipart upload.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct BlobRecord {
    /// The blob's data id, which identifies the node, incarnation and core that wrote the blob.
    #[prost(message, required, tag = "1")]
    pub data_id: Bytes16,
    /// Bytes of payload.
    #[prost(uint64, tag = "2")]
    pub size: u64,
    /// The blob's partition, 0–4095.
    #[prost(uint32, tag = "3")]
    pub partition: u32,
    /// Data shards per stripe.
    #[prost(uint32, tag = "4")]
    pub k: u32,
    /// Parity shards per stripe.
    #[prost(uint32, tag = "5")]
    pub m: u32,
    /// The erasure codec's number in `engine`.
    #[prost(uint32, tag = "6")]
    pub codec: u32,
    /// The part's number as it was uploaded, 1–10,000; 0 for the body of a PUT.
    #[prost(uint32, tag = "7")]
    pub part_number: u32,
    /// The part's MD5; `None` for the body of a PUT, whose MD5 is in its version.
    #[prost(message, optional, tag = "8")]
    pub md5: Option<Bytes16>,
    /// The part's checksum, computed with the version's algorithm; empty if the part has none, and for the body of a
    /// PUT.
    #[prost(bytes = "vec", tag = "9")]
    pub checksum: Vec<u8>,
    /// The [`DriveId`] of each shard, in order; 0 for a shard that was never written. Empty for a blob whose only shard
    /// is on [`DriveId::FIRST`]. Read it with `shards()`.
    #[prost(uint32, repeated, tag = "10")]
    pub drives: Vec<u32>,
    /// The blob's wrapped data key, if it is encrypted.
    #[prost(message, optional, boxed, tag = "11")]
    pub key: Option<Box<WrappedKey>>,
    /// The id under which each shard is stored. Empty as long as all shards are stored under `data_id`, which is until
    /// a shard is moved or rebuilt.
    #[prost(message, repeated, tag = "12")]
    pub stored_as: Vec<Bytes16>,
    /// The shards that their drives have reported as missing or corrupt: bit i is shard i.
    #[prost(uint64, tag = "13")]
    pub damaged: u64,
    /// Whether the blob's profile differed from the cluster's at commit, so that repair must
    /// re-encode it. Set by apply.
    #[prost(bool, tag = "14")]
    pub is_provisional: bool,
    /// Whether the object's storage class puts the blob on a different class of drives than its size alone would. Set
    /// by apply. Since generation 9.
    #[prost(bool, tag = "15")]
    pub has_other_class: bool,
    /// Whether other rows may also reference the blob. Only the blob's index row then lists all its owners. Set by
    /// apply. Since generation 10.
    #[prost(bool, tag = "16")]
    pub is_shared: bool,
}

/// The number of partitions, which can never change.
const PARTITIONS: u32 = 4096;

/// Converts a stored list of drives, in which the empty list stands for [`DriveId::FIRST`].
pub(crate) fn drive_ids(drives: &[u32]) -> impl Iterator<Item = DriveId> + Clone {
    let drives = if drives.is_empty() {
        &[DriveId::FIRST.0]
    } else {
        drives
    };
    drives.iter().map(|drive| DriveId(*drive))
}

/// The inverse of [`drive_ids`].
pub(crate) fn stored_drives(drives: &[DriveId]) -> Vec<u32> {
    if drives == [DriveId::FIRST] {
        Vec::new()
    } else {
        drives.iter().map(|drive| drive.0).collect()
    }
}

impl BlobRecord {
    /// Returns the addresses of the blob's shards, in order.
    pub fn shards(&self) -> impl Iterator<Item = ShardAddress> + Clone {
        drive_ids(&self.drives)
            .enumerate()
            .map(|(index, drive)| ShardAddress {
                drive,
                stored_as: DataId(
                    self.stored_as
                        .get(index)
                        .unwrap_or(&self.data_id)
                        .to_bytes(),
                ),
                is_damaged: index < 64 && (self.damaged >> index) & 1 == 1,
            })
    }

    /// Returns the shards that were written, and that `other` does not list.
    pub fn shards_not_in(&self, other: &BlobRecord) -> impl Iterator<Item = ShardAddress> {
        self.shards().filter(|shard| {
            shard.drive != DriveId::NONE
                && !other
                    .shards()
                    .any(|named| named.drive == shard.drive && named.stored_as == shard.stored_as)
        })
    }

    /// Sets the drives of a blob that was just written.
    pub fn set_drives(&mut self, drives: &[DriveId]) {
        self.drives = stored_drives(drives);
        self.stored_as = Vec::new();
        self.damaged = 0;
    }

    /// Returns a copy of the record in which the shard with this index is intact, and is stored on `drive` under the id
    /// `stored_as`.
    pub fn with_shard(&self, index: usize, drive: DriveId, stored_as: DataId) -> BlobRecord {
        let mut drives = DriveIds::new();
        let mut ids: Vec<DataId> = Vec::new();
        for (position, shard) in self.shards().enumerate() {
            if position == index {
                drives.push(drive);
                ids.push(stored_as);
            } else {
                drives.push(shard.drive);
                ids.push(shard.stored_as);
            }
        }

        let stored_as = ids.into_iter().map(|id| id.0.into()).collect();
        BlobRecord {
            drives: stored_drives(&drives),
            stored_as,
            damaged: self.damaged & !(1 << index),
            ..self.clone()
        }
    }

    /// Copies the placement (where and how the bytes are stored) from `other`, which is a record of the same bytes.
    /// Each owner of a shared blob has its own part number, digests and wrapped key, so those fields are kept.
    fn take_placement(&mut self, other: &BlobRecord) {
        if let Some(key) = &mut self.key
            && other.data_id != self.data_id
        {
            key.encrypted_as.get_or_insert(self.data_id);
        }

        *self = BlobRecord {
            part_number: self.part_number,
            md5: self.md5,
            checksum: std::mem::take(&mut self.checksum),
            key: self.key.take(),
            ..other.clone()
        };
    }

    /// Returns the blob's placement group; `None` if the blob is empty or a field is out of range.
    pub fn group(&self) -> Option<Group> {
        let BlobRef {
            partition,
            profile,
            size,
            ..
        } = self
            .to_ref()
            .filter(|blob| blob.size > 0 && blob.profile.is_valid())?;

        let mut drives: DriveIds = drive_ids(&self.drives).collect();
        drives.resize(profile.shards(), DriveId::NONE);
        let is_small = size <= SMALL_BLOB_BYTES as u64;
        let damaged = self.damaged & (u64::MAX >> (64 - profile.shards()));

        Some(Group {
            partition,
            profile,
            is_small,
            is_provisional: self.is_provisional,
            has_other_class: self.has_other_class,
            damaged,
            drives,
        })
    }

    /// Returns the blob's id, size and erasure coding in the shard store's form; `None` if a field is out of range.
    pub fn to_ref(&self) -> Option<BlobRef> {
        Some(BlobRef {
            data_id: DataId(self.data_id.to_bytes()),
            partition: u16::try_from(self.partition).ok()?,
            profile: Profile {
                k: u8::try_from(self.k).ok()?,
                m: u8::try_from(self.m).ok()?,
            },
            codec: u8::try_from(self.codec).ok()?,
            size: self.size,
        })
    }

    /// Whether a node holds a shard of the blob.
    pub fn is_held_by(&self, node: u16) -> bool {
        drive_ids(&self.drives).any(|drive| drive.node() == node)
    }

    pub(crate) fn check(&self) -> Result<(), &'static str> {
        if self.k == 0 || self.k.saturating_add(self.m) > u64::BITS {
            return Err("a blob's profile is out of range");
        }
        if self.drives.len() > 64
            || !(self.stored_as.is_empty() || self.stored_as.len() == self.drives.len().max(1))
        {
            return Err("a blob's lists of drives and shard ids do not match");
        }
        if self.partition >= PARTITIONS {
            return Err("a blob's partition is out of range");
        }
        Ok(())
    }
}

/// A `w/` row.
impl crate::state::record::Record for BlobRecord {
    const NAME: &'static str = "blob record";

    fn check(&self) -> Result<(), &'static str> {
        BlobRecord::check(self)
    }
}

/// Replaces a blob record in the row that references it, if that record still equals `old`. For a shared blob, the
/// command replaces the placement in the rows of all owners, if the placement is still that of `old`.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct ChangeBlob {
    #[prost(string, tag = "1")]
    pub bucket: String,
    #[prost(string, tag = "2")]
    pub key: String,
    /// The key of the row that references the blob: a `u/`, `v/`, `w/` or `x/` row. A shared blob is changed in the
    /// rows of all its owners instead.
    #[prost(bytes = "vec", tag = "3")]
    pub row: Vec<u8>,
    /// The expected blob record.
    #[prost(message, required, tag = "4")]
    pub old: BlobRecord,
    /// The new record: either the same blob with different shards or different known damage, or a re-encoded blob with
    /// the same content.
    #[prost(message, required, tag = "5")]
    pub new: BlobRecord,
}

impl ChangeBlob {
    pub(crate) fn generation(&self) -> u32 {
        if self.old.is_shared {
            SHARING_GENERATION
        } else {
            OLDEST_GENERATION
        }
    }

    pub(crate) fn new_blob(&self) -> Option<&BlobRecord> {
        // Only a re-encoded blob has a new id.
        (self.old.data_id != self.new.data_id).then_some(&self.new)
    }

    pub(crate) fn new_blob_mut(&mut self) -> Option<&mut BlobRecord> {
        None
    }
}

/// Replaces the data key in one row if it is wrapped by the retiring master key.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct RewrapKeys {
    #[prost(string, tag = "1")]
    pub bucket: String,
    #[prost(string, tag = "2")]
    pub key: String,
    /// The key of the row that references the blob.
    #[prost(bytes = "vec", tag = "3")]
    pub row: Vec<u8>,
    /// The fingerprint of the retiring master key.
    #[prost(fixed64, tag = "4")]
    pub retiring: u64,
    /// The new key.
    #[prost(message, required, tag = "5")]
    pub new: RewrappedKey,
}

/// A blob's data key, wrapped by the new master key.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RewrappedKey {
    /// The blob.
    #[prost(message, required, tag = "1")]
    pub data_id: Bytes16,
    /// The blob's key.
    #[prost(message, required, tag = "2")]
    pub key: WrappedKey,
}

/// Edits a blob record in place. Returns whether the record changed.
type Edit<'a> = dyn FnMut(&mut BlobRecord) -> bool + 'a;

impl<R: Reader> Transaction<'_, R> {
    /// Replaces a blob record if it is unchanged since its proposer read it (compare-and-swap). Afterwards only one of
    /// the old and the new record is in use, and the shards that only the other record lists are released.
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

        new.has_other_class = old.has_other_class;
        let is_reencoded = old.data_id != new.data_id;
        let is_valid = new.check().is_ok()
            && new.size == old.size
            && new
                .shards_not_in(&old)
                .all(|shard| shard.drive == DriveId::NONE || self.has_drive(shard.drive))
            && (!is_reencoded || self.accept_blobs(std::slice::from_mut(&mut new)));
        new.is_shared = old.is_shared;

        let is_replaced = if !is_valid {
            false
        } else if old.is_shared {
            self.replace_shared_placement(&old, &new, changes)?
        } else {
            self.replace_blob(&bucket, &key, &row, (&old, &new), changes)?
        };
        if !is_replaced {
            engine::reach!("repaired-in-vain");
            self.release_shards(&new, new.shards_not_in(&old), changes);
            return Ok(Outcome::RecordChanged);
        }

        self.applier.derived.moves += u64::from(new.shards_not_in(&old).next().is_some());
        match new.shards_not_in(&old).next() {
            Some(successor) if !is_reencoded => {
                self.release_replaced(&old, &new, successor.stored_as, changes)
            }
            _ => self.release_shards(&old, old.shards_not_in(&new), changes),
        }
        Ok(Outcome::Done)
    }

    /// Replaces the record of a blob that has one owner. Returns false if `row` no longer has the `old` record.
    fn replace_blob(
        &mut self,
        bucket: &str,
        key: &str,
        row: &[u8],
        (old, new): (&BlobRecord, &BlobRecord),
        changes: &mut Vec<Change>,
    ) -> Result<bool> {
        let mut replace = |blob: &mut BlobRecord| {
            let is_expected = blob == old;
            if is_expected {
                blob.clone_from(new);
            }
            is_expected
        };
        let Some(owner) = self.edit_blob(bucket, key, row, &mut replace, changes)? else {
            return Ok(false);
        };

        self.reindex_blob(old, new, vec![owner]);
        Ok(true)
    }

    /// Gives every owner of a shared blob the placement of `new`. Returns false if the blob is gone, or no longer has
    /// the placement of `old`. The set of owners is allowed to have changed, so that clients cannot make a repair fail
    /// by copying or deleting objects.
    pub(crate) fn replace_shared_placement(
        &mut self,
        old: &BlobRecord,
        new: &BlobRecord,
        changes: &mut Vec<Change>,
    ) -> Result<bool> {
        let record = self.index_record(old)?;
        let Some(record) = record.filter(|it| it.is_shared && it.stored_as == old.stored_as) else {
            return Ok(false);
        };
        let owners = record.into_owners();
        engine::reach!("shared-blob-changed", owners.len() > 1);

        for owner in &owners {
            // Skip an owner whose row is missing; the recount reports it.
            if let Some((row, _)) = find_in_owner(&self.rows, owner, old.data_id)? {
                self.edit_blob_in(&row, |blob| blob.take_placement(new), changes)?;
            }
        }
        self.reindex_blob(old, new, owners);
        Ok(true)
    }

    /// Edits the blob that a row references.
    pub(crate) fn edit_blob_in(
        &mut self,
        row: &[u8],
        mut edit: impl FnMut(&mut BlobRecord),
        changes: &mut Vec<Change>,
    ) -> Result<()> {
        let mut edit = |blob: &mut BlobRecord| {
            edit(blob);
            true
        };
        if let Some(name) = key::object_name(row) {
            self.edit_blob(name.bucket(), name.key(), row, &mut edit, changes)?;
        }
        Ok(())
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

    /// Applies `edit` to the blob that one of a key's rows references. If the blob changed, returns the key under which
    /// the placement index lists that row as an owner.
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
            RowKey::RetainedBlob(row_name, ..) if row_name == name => self
                .edit_row(row, |retained: &mut RetainedBlob| edit(&mut retained.blob))?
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
