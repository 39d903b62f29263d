//! The commands that update the record of a stored blob.

use crate::state::record::{BlobRecord, Bytes16, WrappedKey};

/// Replaces a blob record in the row that references it, if the record is unchanged.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeBlob {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The key.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The key of the row that references the blob: a `v/`, `w/` or `u/` row.
    #[prost(bytes = "vec", tag = "3")]
    pub row: Vec<u8>,
    /// The expected blob record.
    #[prost(message, required, tag = "4")]
    pub old: BlobRecord,
    /// The same blob with other shards or other known damage, or a re-encoded blob with the same content.
    #[prost(message, required, tag = "5")]
    pub new: BlobRecord,
}

impl ChangeBlob {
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
pub struct RewrapKeys {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The key.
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
