//! The reclaim queue. Each `g/` row lists unreferenced blobs that one log entry released. A blob stays listed until its
//! shards have been deleted.

use engine::ids::DataId;
use engine::placement::{DriveId, DriveIds};
use engine::shard::ShardAddress;
use smallvec::SmallVec;

use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::cluster::blob::{drive_ids, stored_drives};
use crate::state::command::Outcome;
use crate::state::key;
use crate::state::kv::Reader;
use crate::state::record::{BlobRecord, Bytes16, Record};

/// Shards that are to be deleted, all stored under the same id.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ReleasedBlob {
    /// The id under which the shards are stored.
    #[prost(message, required, tag = "1")]
    pub data_id: Bytes16,
    /// The blob's partition.
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    // Tags 3 to 6 are reserved: they were the blob's profile, size and time of release.
    /// The drives that may still hold a shard. Read it with `drives()`.
    #[prost(uint32, repeated, tag = "7")]
    pub drives: Vec<u32>,
}

impl ReleasedBlob {
    /// Creates the record for shards on at least one drive.
    pub fn new(data_id: Bytes16, partition: u32, drives: &[DriveId]) -> Self {
        Self {
            data_id,
            partition,
            drives: stored_drives(drives),
        }
    }

    /// The drives that may still hold a shard.
    pub fn drives(&self) -> impl Iterator<Item = DriveId> {
        drive_ids(&self.drives)
    }

    /// Whether a node may still hold a shard.
    pub fn is_held_by(&self, node: u16) -> bool {
        self.drives().any(|drive| drive.node() == node)
    }

    /// Records that a node has deleted its shards. Returns whether other nodes may still hold shards.
    pub fn remove_holder(&mut self, node: u16) -> bool {
        let others: DriveIds = self.drives().filter(|drive| drive.node() != node).collect();
        self.drives = stored_drives(&others);
        !others.is_empty()
    }
}

/// A `g/` row. Its key is the id of the first blob that it originally listed, unless the row lists shards that a move
/// or a rebuild has replaced. Blobs are removed from the row once their shards are deleted.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ReclaimRecord {
    /// The blobs.
    #[prost(message, repeated, tag = "1")]
    pub blobs: Vec<ReleasedBlob>,
}

/// A released blob, and the id of the row that holds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReclaimEntry {
    /// The row's id.
    pub row: Bytes16,
    /// The blob.
    pub blob: ReleasedBlob,
}

impl Record for ReclaimRecord {
    const NAME: &'static str = "reclaim record";
}

/// Reports that a node has deleted its shards of blobs in the reclaim queue.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Reclaimed {
    /// The blobs.
    #[prost(message, repeated, tag = "1")]
    pub data_ids: Vec<Bytes16>,
    /// The ids of the `g/` rows that hold them.
    #[prost(message, repeated, tag = "2")]
    pub rows: Vec<Bytes16>,
    /// The node that deleted its shards; 0 for the founding node.
    #[prost(uint32, tag = "3")]
    pub node: u32,
}

/// Maximum number of blobs in a row. The row is rewritten whenever some of its blobs are reclaimed.
const MAX_BLOBS_PER_ROW: usize = if cfg!(any(sim, test)) { 3 } else { 256 };

impl<R: Reader> Transaction<'_, R> {
    /// Records that the row `owner` no longer references a blob. If no other row does, queues the blob for reclaim.
    pub(crate) fn release(
        &mut self,
        owner: impl FnOnce() -> Vec<u8>,
        blob: &BlobRecord,
        changes: &mut Vec<Change>,
    ) -> Result<()> {
        if !self.unindex_blob(owner, blob)? {
            return Ok(());
        }

        if blob.is_shared {
            self.unowned.insert(blob.data_id, blob.clone());
        } else {
            self.release_shards(blob, blob.shards(), changes);
        }
        Ok(())
    }

    /// Queues for reclaim the shared blobs that the command has left without an owner. This happens only at the end of
    /// the command, because a command may remove a blob's last owner before it adds a new owner, as a CopyObject onto
    /// its own source does.
    pub(crate) fn release_unowned(&mut self, changes: &mut Vec<Change>) -> Result<()> {
        while let Some((_, blob)) = self.unowned.pop_first() {
            if self.index_record(&blob)?.is_none() {
                engine::reach!("shared-blob-released");
                self.release_shards(&blob, blob.shards(), changes);
            }
        }
        Ok(())
    }

    /// Queues some shards of a blob for reclaim. No other shard that is stored under the same id may remain in use.
    pub(crate) fn release_shards(
        &mut self,
        blob: &BlobRecord,
        shards: impl Iterator<Item = ShardAddress>,
        changes: &mut Vec<Change>,
    ) {
        for blob in self.group_by_stored_id(blob, shards) {
            if self.released.len() == MAX_BLOBS_PER_ROW {
                self.write_released();
            }
            self.released.push(blob.clone());
            changes.push(Change::Reclaim(ReclaimEntry {
                row: self.released[0].data_id,
                blob,
            }));
        }
    }

    /// Queues the shards of `old` that `new` has replaced, in a row of their own. Their id cannot serve as the row's
    /// key, because other shards of the blob may have the same id and be released later. The key is therefore the
    /// complement of the `successor` shard's id.
    pub(crate) fn release_replaced(
        &mut self,
        old: &BlobRecord,
        new: &BlobRecord,
        successor: DataId,
        changes: &mut Vec<Change>,
    ) {
        let row = Bytes16::from(successor.0).complement();
        let record = ReclaimRecord {
            blobs: self
                .group_by_stored_id(old, old.shards_not_in(new))
                .into_vec(),
        };

        if !record.blobs.is_empty() {
            self.rows.put(key::reclaim(row), record.to_row());
            changes.extend(
                record
                    .blobs
                    .into_iter()
                    .map(|blob| Change::Reclaim(ReclaimEntry { row, blob })),
            );
        }
    }

    /// Groups shards by the id under which they are stored. Leaves out removed drives, which will never confirm a
    /// deletion.
    fn group_by_stored_id(
        &self,
        blob: &BlobRecord,
        shards: impl Iterator<Item = ShardAddress>,
    ) -> SmallVec<ReleasedBlob, 1> {
        let mut shards: SmallVec<ShardAddress, 8> = shards
            .filter(|shard| shard.drive != DriveId::NONE && self.has_drive(shard.drive))
            .collect();
        shards.sort_by_key(|shard| shard.stored_as);

        shards
            .chunk_by(|a, b| a.stored_as == b.stored_as)
            .map(|same_id_shards| {
                let drives: DriveIds = same_id_shards.iter().map(|shard| shard.drive).collect();
                ReleasedBlob::new(
                    same_id_shards[0].stored_as.0.into(),
                    blob.partition,
                    &drives,
                )
            })
            .collect()
    }

    /// Writes the blobs released since the previous call as one row.
    pub(crate) fn write_released(&mut self) {
        let record = ReclaimRecord {
            blobs: std::mem::take(&mut self.released),
        };
        if let Some(first) = record.blobs.first() {
            self.rows.put(key::reclaim(first.data_id), record.to_row());
        }
    }

    pub(crate) fn reclaimed(&mut self, mut command: Reclaimed) -> Result<Outcome> {
        command.data_ids.sort_unstable();
        let node = u16::try_from(command.node.max(1)).unwrap_or_default();

        for id in command.rows {
            let row = key::reclaim(id);
            let Some(mut record) = self.record::<ReclaimRecord>(&row)? else {
                continue;
            };

            record.blobs.retain_mut(|blob| {
                command.data_ids.binary_search(&blob.data_id).is_err() || blob.remove_holder(node)
            });
            if record.blobs.is_empty() {
                self.rows.delete(row);
            } else {
                self.rows.put(row, record.to_row());
            }
        }
        Ok(Outcome::Done)
    }
}
