//! Encryption records: the cluster's settings (`s/encryption` row), and the wrapped data key of each encrypted blob.

use engine::ids::DataId;

use crate::state::record::{BlobRecord, Bytes16, Record};

/// The cluster's encryption settings. The row exists only once encryption is enabled.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct EncryptionRecord {
    /// The fingerprint of the master key that wraps the data keys of new blobs.
    #[prost(fixed64, tag = "1")]
    pub master: u64,
    /// The fingerprint of the previous master key, while records may still reference it.
    #[prost(fixed64, optional, tag = "2")]
    pub retiring: Option<u64>,
}

impl Record for EncryptionRecord {
    const NAME: &'static str = "encryption record";
}

/// A blob's data key, wrapped (encrypted) by a master key or a client's key.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct WrappedKey {
    /// The encrypted key with its nonce and tag, 60 bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub bytes: Vec<u8>,
    /// The fingerprint of the wrapping key.
    #[prost(fixed64, tag = "2")]
    pub by: u64,
    /// The wrapping key is a client's (SSE-C), which the cluster does not store.
    #[prost(bool, tag = "3")]
    pub by_client: bool,
    /// The data id under which the blob was encrypted, if its id has changed since.
    #[prost(message, optional, tag = "4")]
    pub encrypted_as: Option<Bytes16>,
}

impl WrappedKey {
    /// Returns the fingerprint of the wrapping master key; `None` if a client's key wraps the data key.
    pub fn master(&self) -> Option<u64> {
        (!self.by_client).then_some(self.by)
    }
}

impl BlobRecord {
    /// The data id under which the blob was encrypted.
    pub fn encrypted_as(&self) -> DataId {
        let original_id = self.key.as_ref().and_then(|key| key.encrypted_as);
        DataId(original_id.unwrap_or(self.data_id).to_bytes())
    }
}
