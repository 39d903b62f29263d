//! The records of the reclaim queue. Each `g/` row lists unreferenced blobs that one log entry released.

use super::blob::is_held_by;
use super::{BlobRecord, Bytes16, Record};

/// A blob whose shards are to be deleted, wherever the nodes of its partition hold them.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ReleasedBlob {
    /// The blob's data id. The row's key has that of the row's first blob.
    #[prost(message, required, tag = "1")]
    pub data_id: Bytes16,
    /// The blob's partition.
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    /// Data shards per stripe.
    #[prost(uint32, tag = "3")]
    pub k: u32,
    /// Parity shards per stripe.
    #[prost(uint32, tag = "4")]
    pub m: u32,
    /// Bytes of payload.
    #[prost(uint64, tag = "5")]
    pub size: u64,
    /// The time of the command that released it, milliseconds since 1970.
    #[prost(uint64, tag = "6")]
    pub since_ms: u64,
    /// The numbers of the nodes that may still hold shards; empty if only the founding node may.
    #[prost(uint32, repeated, tag = "7")]
    pub nodes: Vec<u32>,
}

impl ReleasedBlob {
    /// Creates the record for a blob that was released at `since_ms`.
    pub fn of(blob: &BlobRecord, since_ms: u64) -> Self {
        Self {
            data_id: blob.data_id,
            partition: blob.partition,
            k: blob.k,
            m: blob.m,
            size: blob.size,
            since_ms,
            nodes: blob.nodes.iter().copied().filter(|node| *node > 0).collect(),
        }
    }

    /// Whether a node may still hold a shard of it.
    pub fn is_held_by(&self, node: u16) -> bool {
        is_held_by(&self.nodes, node)
    }

    /// Records that a node has deleted its shards. Returns whether other nodes may still hold shards.
    pub fn remove_holder(&mut self, node: u16) -> bool {
        self.nodes.retain(|holder| *holder != u32::from(node));
        !self.nodes.is_empty()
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
