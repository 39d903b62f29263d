//! The commands of a multipart upload.

use crate::state::command::Precondition;
use crate::state::record::{BlobRecord, Bytes16, Checksum, PartRecord, UploadRecord};

/// Starts an upload.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct CreateUpload {
    /// The upload, including its bucket and key.
    #[prost(message, required, tag = "1")]
    pub upload: UploadRecord,
}

impl CreateUpload {
    pub(crate) fn describe(&self) -> Option<String> {
        let UploadRecord { bucket, key, .. } = &self.upload;
        Some(format!("begin an upload of {bucket}/{key}"))
    }
}

/// Adds or replaces a part.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct PutPart {
    #[prost(string, tag = "1")]
    pub bucket: String,
    #[prost(string, tag = "2")]
    pub key: String,
    #[prost(message, required, tag = "3")]
    pub upload_id: Bytes16,
    #[prost(message, required, tag = "4")]
    pub part: PartRecord,
}

impl PutPart {
    pub(crate) fn describe(&self) -> Option<String> {
        Some(format!("put a part of {}/{}", self.bucket, self.key))
    }

    pub(crate) fn new_blob(&self) -> Option<&BlobRecord> {
        Some(&self.part.blob)
    }

    pub(crate) fn new_blob_mut(&mut self) -> Option<&mut BlobRecord> {
        Some(&mut self.part.blob)
    }
}

/// Aborts an upload, without creating an object.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct AbortUpload {
    #[prost(string, tag = "1")]
    pub bucket: String,
    #[prost(string, tag = "2")]
    pub key: String,
    #[prost(message, required, tag = "3")]
    pub upload_id: Bytes16,
}

impl AbortUpload {
    pub(crate) fn describe(&self) -> Option<String> {
        Some(format!("abort an upload of {}/{}", self.bucket, self.key))
    }
}

/// A part as the client lists it in a CompleteMultipartUpload request.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct CompletedPart {
    /// The part's number.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// The part's ETag.
    #[prost(message, required, tag = "2")]
    pub md5: Bytes16,
    /// The part's checksum; empty if the client gave none.
    #[prost(bytes = "vec", tag = "3")]
    pub checksum: Vec<u8>,
}

/// Assembles an object from an upload's parts.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct CompleteUpload {
    #[prost(string, tag = "1")]
    pub bucket: String,
    #[prost(string, tag = "2")]
    pub key: String,
    #[prost(message, required, tag = "3")]
    pub upload_id: Bytes16,
    /// The upload's parts, by ascending number.
    #[prost(message, repeated, tag = "4")]
    pub parts: Vec<CompletedPart>,
    /// The id of the new version.
    #[prost(message, required, tag = "5")]
    pub version_id: Bytes16,
    /// The conditions that the key's current version must meet.
    #[prost(message, optional, tag = "6")]
    pub precondition: Option<Precondition>,
    /// The checksum that the client expects of the object.
    #[prost(message, optional, tag = "7")]
    pub expected_checksum: Option<Checksum>,
    /// The size that the client expects of the object, bytes.
    #[prost(uint64, optional, tag = "8")]
    pub expected_size: Option<u64>,
}

impl CompleteUpload {
    pub(crate) fn generation(&self) -> u32 {
        Precondition::generation_of(self.precondition.as_ref())
    }

    pub(crate) fn describe(&self) -> Option<String> {
        Some(format!(
            "complete an upload of {}/{}",
            self.bucket, self.key
        ))
    }
}
