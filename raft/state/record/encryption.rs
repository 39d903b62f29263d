//! How blobs are encrypted: the `s/encryption` row, and the keys in the records of blobs.

use engine::ids::DataId;

use super::{BlobRecord, Bytes16, Record};

/// How the cluster encrypts. There is no such row before it does.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct EncryptionRecord {
    /// The fingerprint of the master key that encrypts the keys of new blobs.
    #[prost(fixed64, tag = "1")]
    pub master: u64,
    /// That of the one before, for as long as records may name it.
    #[prost(fixed64, optional, tag = "2")]
    pub retiring: Option<u64>,
}

impl Record for EncryptionRecord {
    const WHAT: &'static str = "encryption record";
}

/// The key of an encrypted blob, which is itself encrypted.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct WrappedKey {
    /// The encrypted key with its nonce and tag, 60 bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub bytes: Vec<u8>,
    /// The fingerprint of the key that encrypts it.
    #[prost(fixed64, tag = "2")]
    pub by: u64,
    /// That key is a client's, which the cluster does not keep.
    #[prost(bool, tag = "3")]
    pub by_client: bool,
    /// The data id under which the blob was encrypted, if it has another one since.
    #[prost(message, optional, tag = "4")]
    pub encrypted_as: Option<Bytes16>,
}

impl WrappedKey {
    /// Whether a master key of the cluster encrypts it, and which.
    pub fn master(&self) -> Option<u64> {
        (!self.by_client).then_some(self.by)
    }
}

impl BlobRecord {
    /// The data id under which the blob was encrypted.
    pub fn encrypted_as(&self) -> DataId {
        let other = self.key.as_ref().and_then(|key| key.encrypted_as);
        DataId(other.unwrap_or(self.data_id).to_bytes())
    }
}
