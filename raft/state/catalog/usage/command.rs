//! The command that changes a bucket's quota or completes its usage.

use crate::state::record::Usage;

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
