//! A bucket's usage and quota (`s/usage` row).

use crate::state::record::Record;

/// The contents of a bucket. Sums wrap around, so that a difference can be added.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Usage {
    /// Object versions, without delete markers.
    #[prost(uint64, tag = "1")]
    pub objects: u64,
    /// Their size, bytes.
    #[prost(uint64, tag = "2")]
    pub object_bytes: u64,
    /// The size of the parts of uploads in progress, bytes.
    #[prost(uint64, tag = "3")]
    pub part_bytes: u64,
}

impl Usage {
    /// Combines each count with the corresponding count of `other`.
    pub fn combine(self, other: Usage, operation: fn(u64, u64) -> u64) -> Usage {
        Usage {
            objects: operation(self.objects, other.objects),
            object_bytes: operation(self.object_bytes, other.object_bytes),
            part_bytes: operation(self.part_bytes, other.part_bytes),
        }
    }

    /// The bytes that count towards the quota.
    pub fn bytes(self) -> u64 {
        self.object_bytes.wrapping_add(self.part_bytes)
    }
}

/// The limits of a bucket's usage.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Quota {
    /// The limit of [`Usage::bytes`]; 0 for none.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// The limit of [`Usage::objects`]; 0 for none.
    #[prost(uint64, tag = "2")]
    pub objects: u64,
}

/// A bucket's usage and quota.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct UsageRecord {
    /// The usage. Until `is_counted` is set, only its change since the cluster began to track
    /// usage.
    #[prost(message, required, tag = "1")]
    pub usage: Usage,
    /// Unset for a bucket from generation 5, until a job has counted its contents.
    #[prost(bool, tag = "2")]
    pub is_counted: bool,
    /// The quota.
    #[prost(message, required, tag = "3")]
    pub quota: Quota,
}

impl UsageRecord {
    /// Whether the quota allows this growth. A write that adds nothing is allowed even above the quota.
    pub fn allows(&self, objects: u64, bytes: u64) -> bool {
        if !self.is_counted {
            return true;
        }
        fits(self.usage.objects, objects, self.quota.objects)
            && fits(self.usage.bytes(), bytes, self.quota.bytes)
    }
}

/// Whether `more` may be added to `used` under a `limit`, which is 0 for none.
fn fits(used: u64, more: u64, limit: u64) -> bool {
    more == 0 || limit == 0 || used.saturating_add(more) <= limit
}

impl Record for UsageRecord {
    const NAME: &'static str = "usage record";
}
