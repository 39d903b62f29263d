//! The command that changes a bucket's quota, or records what the bucket held before usage was
//! tracked.

use crate::state::record::Usage;

/// Changes the given parts of a bucket's usage record.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeUsage {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The bucket's quota in bytes; 0 for none.
    #[prost(uint64, optional, tag = "2")]
    pub quota_bytes: Option<u64>,
    /// The bucket's quota in objects; 0 for none.
    #[prost(uint64, optional, tag = "3")]
    pub quota_objects: Option<u64>,
    /// The bucket's usage when the cluster began to track usage. Ignored if the bucket is counted
    /// already.
    #[prost(message, optional, tag = "4")]
    pub initial: Option<Usage>,
}

impl ChangeUsage {
    pub(crate) fn describe(&self) -> Option<String> {
        if self.quota_bytes.is_none() && self.quota_objects.is_none() {
            return None;
        }
        Some(format!("change the quota of the bucket {}", self.bucket))
    }
}
