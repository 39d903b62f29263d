//! The commands of a multipart upload.

use crate::state::command::Precondition;
use crate::state::record::{Bytes16, Checksum, PartRecord, UploadRecord};

/// Starts an upload.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct CreateUpload {
    /// The upload, including its bucket and key.
    #[prost(message, required, tag = "1")]
    pub upload: UploadRecord,
}

/// Adds or replaces a part.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct PutPart {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The key.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The upload.
    #[prost(message, required, tag = "3")]
    pub upload_id: Bytes16,
    /// The part.
    #[prost(message, required, tag = "4")]
    pub part: PartRecord,
}

/// Ends an upload without an object.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct AbortUpload {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The key.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The upload.
    #[prost(message, required, tag = "3")]
    pub upload_id: Bytes16,
}

/// A part as the client lists it in a Complete.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct CompletedPart {
    /// Its number.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// Its ETag.
    #[prost(message, required, tag = "2")]
    pub md5: Bytes16,
    /// Its checksum; empty if the client gave none.
    #[prost(bytes = "vec", tag = "3")]
    pub checksum: Vec<u8>,
}

/// Assembles an object from an upload's parts.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct CompleteUpload {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The key.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The upload.
    #[prost(message, required, tag = "3")]
    pub upload_id: Bytes16,
    /// Its parts, by ascending number.
    #[prost(message, repeated, tag = "4")]
    pub parts: Vec<CompletedPart>,
    /// The id of the new version.
    #[prost(message, required, tag = "5")]
    pub version_id: Bytes16,
    /// Applies to the current version.
    #[prost(message, optional, tag = "6")]
    pub precondition: Option<Precondition>,
    /// The checksum that the client expects of the object.
    #[prost(message, optional, tag = "7")]
    pub expected_checksum: Option<Checksum>,
    /// The size that the client expects of the object, bytes.
    #[prost(uint64, optional, tag = "8")]
    pub expected_size: Option<u64>,
}
