//! The commands of the lifecycle job.

use crate::state::record::{Bytes16, ClockRecord, LifecycleProgress, Tags};

/// Expires a version or an upload, if it is unchanged since the lifecycle job read it and is due
/// under the bucket's current rules.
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
    /// The time by the job's clock, milliseconds since 1970. Both this time and a quorum of clocks
    /// must have passed the expiry.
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
