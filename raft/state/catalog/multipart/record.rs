//! The records of a multipart upload in progress and of its parts (`u/` rows).

use std::collections::BTreeMap;

use crate::state::record::{
    BlobRecord, Bytes16, ChecksumSpec, ObjectHeaders, ObjectLock, Record, Tags,
};

/// A multipart upload in progress.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct UploadRecord {
    /// The upload's id (UUIDv7).
    #[prost(message, required, tag = "1")]
    pub upload_id: Bytes16,
    /// The bucket, as in the row's key.
    #[prost(string, tag = "2")]
    pub bucket: String,
    /// The object's key, as in the row's key.
    #[prost(string, tag = "3")]
    pub key: String,
    /// When the upload was started, milliseconds since 1970. Since generation 8, this is never earlier than the time of
    /// the log entry that created the upload.
    #[prost(uint64, tag = "4")]
    pub created_ms: u64,
    /// The headers that the object will have.
    #[prost(message, optional, tag = "5")]
    pub headers: Option<ObjectHeaders>,
    /// The checksum that the client requested, which every part must then have. If `None`, the object gets
    /// [`ChecksumSpec::DEFAULT`], provided that every part has such a checksum.
    #[prost(message, optional, tag = "6")]
    pub checksum: Option<ChecksumSpec>,
    /// The storage class, if it is not STANDARD.
    #[prost(string, optional, tag = "7")]
    pub storage_class: Option<String>,
    // Tag 8 is reserved: it was the owner's id, always empty.
    /// The retention and legal hold that the object will have.
    #[prost(message, optional, tag = "9")]
    pub lock: Option<ObjectLock>,
    /// The tags that the object will have.
    #[prost(message, optional, tag = "10")]
    pub tags: Option<Tags>,
    /// The fingerprint of the client's key that encrypts the parts, if there is one.
    #[prost(fixed64, optional, tag = "11")]
    pub customer_key: Option<u64>,
    /// The [base version](crate::state::command::Precondition::base_version) for a conditional CompleteMultipartUpload.
    #[prost(message, optional, tag = "12")]
    pub base_version: Option<Bytes16>,
    /// The grants of the ACL that the object will have.
    #[prost(uint32, tag = "13")]
    pub grants: u32,
    /// Whether the upload was created with a condition, which `base_version` met. If so, the upload may replace only
    /// that version.
    #[prost(bool, tag = "14")]
    pub is_conditional: bool,
    /// The headers of the upload's first request that policies can test. `None` if the upload was
    /// created before generation 8.
    #[prost(message, optional, tag = "15")]
    pub policy_headers: Option<PolicyHeaders>,
    /// The time at which the upload's first request was authorised, milliseconds since 1970. It is set only if apply
    /// moved `created_ms` to a later time.
    #[prost(uint64, optional, tag = "16")]
    pub authorised_ms: Option<u64>,
}

/// The headers that describe a new object and are condition keys, such as `x-amz-acl`.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct PolicyHeaders {
    /// The values, by the header's name in lower case.
    #[prost(btree_map = "string, string", tag = "1")]
    pub values: BTreeMap<String, String>,
}

impl Record for UploadRecord {
    const NAME: &'static str = "upload record";

    fn check(&self) -> Result<(), &'static str> {
        self.lock.as_ref().map_or(Ok(()), ObjectLock::check)?;
        self.checksum.map_or(Ok(()), ChecksumSpec::check)
    }
}

/// One part of an upload in progress.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct PartRecord {
    /// The part's number, 1–10,000.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// The part's blob.
    #[prost(message, required, tag = "2")]
    pub blob: BlobRecord,
    /// The part's size, bytes.
    #[prost(uint64, tag = "3")]
    pub size: u64,
    /// The part's MD5, which is its ETag.
    #[prost(message, required, tag = "4")]
    pub md5: Bytes16,
    /// When the part was written, milliseconds since 1970.
    #[prost(uint64, tag = "5")]
    pub modified_ms: u64,
    /// The part's checksum, by the upload's algorithm. If the upload requested no checksum, this
    /// uses the default algorithm and may be empty.
    #[prost(bytes = "vec", tag = "6")]
    pub checksum: Vec<u8>,
}

impl Record for PartRecord {
    const NAME: &'static str = "part record";

    fn check(&self) -> Result<(), &'static str> {
        if self.blob.size != self.size {
            return Err("the part's size differs from its blob's size");
        }
        self.blob.check()
    }
}
