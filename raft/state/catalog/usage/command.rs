//! The command that changes a bucket's quota, or records what the bucket held before usage was
//! tracked.

use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::command::{CommandSpec, Outcome, Scope, without_new_blob};
use crate::state::generation::OLDEST_GENERATION;
use crate::state::kv::Reader;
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

impl CommandSpec for ChangeUsage {
    fn generation(&self) -> u32 {
        OLDEST_GENERATION
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn describe(&self) -> Option<String> {
        if self.quota_bytes.is_none() && self.quota_objects.is_none() {
            return None;
        }
        Some(format!("change the quota of the bucket {}", self.bucket))
    }

    fn apply<R: Reader>(
        self,
        transaction: &mut Transaction<'_, R>,
        _changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        transaction.change_usage(&self)
    }

    fn is_s3_write(&self) -> bool {
        false
    }

    fn is_known(&self) -> bool {
        true
    }

    without_new_blob!();
}
