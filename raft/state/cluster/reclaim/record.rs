//! The records of the reclaim queue. Each `g/` row lists unreferenced blobs that one log entry released.

use engine::placement::{DriveId, DriveIds};

use crate::state::cluster::blob::record::{drive_ids, stored_drives};
use crate::state::record::{Bytes16, Record};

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

/// A `g/` row, keyed by the id of its original first blob. Blobs are removed from it once their shards are deleted.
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
