//! The command that shortens the reclaim queue.

use crate::state::record::Bytes16;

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
