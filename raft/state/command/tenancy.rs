//! The commands for access keys, quotas and lifecycle.

use crate::state::record::{Bytes16, ClockRecord, KeyRecord, LifecycleProgress, Tags, Usage};

/// Creates, replaces or deletes an access key.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeKey {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The expected record; `None` if the name must be unused. A delete expects nothing.
    #[prost(message, optional, tag = "2")]
    pub old: Option<KeyRecord>,
    /// The new record; `None` to delete the key.
    #[prost(message, optional, tag = "3")]
    pub new: Option<KeyRecord>,
}

/// Changes the given parts of a bucket's usage record.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeUsage {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// Its quota in bytes; 0 for none.
    #[prost(uint64, optional, tag = "2")]
    pub quota_bytes: Option<u64>,
    /// Its quota in objects; 0 for none.
    #[prost(uint64, optional, tag = "3")]
    pub quota_objects: Option<u64>,
    /// Its usage when the cluster began to track usage. Ignored if the bucket is counted already.
    #[prost(message, optional, tag = "4")]
    pub initial: Option<Usage>,
}

/// Expires a version or an upload, if it is as the lifecycle job saw it and the bucket's current rules say so.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Expire {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The key.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The id of the upload, or of the version even if it is the null version.
    #[prost(message, required, tag = "3")]
    pub id: Bytes16,
    /// `id` names an upload.
    #[prost(bool, tag = "4")]
    pub is_upload: bool,
    /// The version was its key's newest.
    #[prost(bool, tag = "5")]
    pub was_current: bool,
    /// The tags that the version had.
    #[prost(message, optional, tag = "6")]
    pub tags: Option<Tags>,
    /// The id of the delete marker, if one is needed.
    #[prost(message, required, tag = "7")]
    pub marker_version_id: Bytes16,
    /// The time by the job's clock, milliseconds since 1970. Both it and a quorum of clocks must have passed the expiry.
    #[prost(uint64, tag = "8")]
    pub seen_ms: u64,
}

/// Saves the given state of the lifecycle job.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SaveLifecycle {
    /// The bucket of `progress`.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The progress in that bucket.
    #[prost(message, optional, tag = "2")]
    pub progress: Option<LifecycleProgress>,
    /// The clock.
    #[prost(message, optional, tag = "3")]
    pub clock: Option<ClockRecord>,
}
