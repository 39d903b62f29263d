//! The records of the placement index: one `p/` row per blob, and the `c/` rows that count the blobs of each group.

use crate::state::record::{Bytes16, Record};

/// A `p/` row. Its key holds the blob's placement group and data id.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct IndexRecord {
    /// The key of the row that references the blob. For a version it is the key with the version id, even while the version
    /// is in its key's newest row.
    #[prost(bytes = "vec", tag = "1")]
    pub owner: Vec<u8>,
    /// Bytes of payload.
    #[prost(uint64, tag = "2")]
    pub size: u64,
    /// See [`crate::state::record::BlobRecord::stored_as`].
    #[prost(message, repeated, tag = "3")]
    pub stored_as: Vec<Bytes16>,
}

impl Record for IndexRecord {
    const NAME: &'static str = "placement index record";
}

/// The number and size of the stored buckets and objects.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Totals {
    /// Buckets.
    #[prost(uint64, tag = "1")]
    pub buckets: u64,
    /// Object versions, without delete markers and open uploads.
    #[prost(uint64, tag = "2")]
    pub objects: u64,
    /// Their size, bytes.
    #[prost(uint64, tag = "3")]
    pub object_bytes: u64,
}

/// A `c/` row: the counts that one log entry changed; see [`crate::state::cluster::census`].
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct CensusRecord {
    /// The number of the checkpoint that the row belongs to or follows.
    #[prost(uint64, tag = "1")]
    pub checkpoint: u64,
    /// The new totals.
    #[prost(message, required, tag = "2")]
    pub totals: Totals,
    /// For each changed group: its stored form, then its new number of blobs and of bytes (8 bytes each, big-endian).
    #[prost(bytes = "vec", tag = "3")]
    pub counts: Vec<u8>,
}

impl Record for CensusRecord {
    const NAME: &'static str = "census record";
}
