//! Usage and quotas: how much each bucket, tenant and folder stores, and how much it may store. A *tenant* is the set
//! of buckets whose names have a given prefix, and a *folder* is the set of a bucket's keys under a given prefix.
//!
//! Apply changes the usage in the same batch as the rows that it counts, and refuses a write that would exceed a quota.
//! A bucket's record is a `s/usage` row. [`prefix`] has the records of tenants and folders, and [`charge`] defines how
//! much each kind of row counts.
//!
//! If a record is created after some of the rows that it covers, it first holds only the change in usage since its
//! creation. It is *counted* once a background job has added the usage of those older rows.
//!
//! Invariants:
//! - Once a record is counted, its usage equals the sum of the charges of its rows.
//! - A write that adds nothing is allowed even above a quota. Deleting an object is allowed too, unless its delete
//!   marker would add to a history that has reached twice its quota.

mod apply;
pub(crate) mod charge;
pub(crate) mod prefix;

use std::ops::{Add, Neg, Sub};

pub(crate) use apply::Usages;

use crate::state::generation::{OLDEST_GENERATION, QUOTA_GENERATION};
use crate::state::record::{HistoryRecord, Record};

/// This many bytes of metadata do not count towards a quota, so that a small quota can still hold objects of exactly
/// its size.
pub const FREE_METADATA_BYTES: u64 = 1 << 20;

/// The contents of a bucket, a tenant or a folder. Arithmetic wraps around, so that a `Usage` can also hold a negative
/// difference.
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
    /// Delete markers. This field and the following ones exist since generation 10.
    #[prost(uint64, tag = "4")]
    pub delete_markers: u64,
    /// Uploads in progress.
    #[prost(uint64, tag = "5")]
    pub uploads: u64,
    /// The charge for the rows of versions, delete markers, uploads and parts, bytes. For a tenant, it also includes
    /// the rows of the buckets.
    #[prost(uint64, tag = "6")]
    pub metadata_bytes: u64,
    /// The size of the history, bytes. It is 0 in a bucket's record, which has a
    /// [`HistoryRecord`] instead.
    #[prost(uint64, tag = "7")]
    pub history_bytes: u64,
    /// The buckets of a tenant.
    #[prost(uint64, tag = "8")]
    pub buckets: u64,
}

impl Usage {
    /// The bytes that count towards [`Quota::bytes`]: objects, parts, and the metadata beyond [`FREE_METADATA_BYTES`].
    pub fn charged_bytes(self) -> u64 {
        let metadata_bytes = self.metadata_bytes.saturating_sub(FREE_METADATA_BYTES);
        let data_bytes = self.object_bytes.saturating_add(self.part_bytes);
        data_bytes.saturating_add(metadata_bytes)
    }

    /// The number that counts towards [`Quota::objects`]: versions, delete markers and uploads.
    pub fn charged_objects(self) -> u64 {
        let versions = self.objects.saturating_add(self.delete_markers);
        versions.saturating_add(self.uploads)
    }

    /// Returns only the counts that version 0.4 knows: objects, and the bytes of objects and parts.
    pub fn data_only(self) -> Usage {
        Usage {
            objects: self.objects,
            object_bytes: self.object_bytes,
            part_bytes: self.part_bytes,
            ..Usage::default()
        }
    }

    /// Replaces negative counts by 0. Until a record is counted it holds only a difference, and the result is then a
    /// lower bound of the true usage.
    #[must_use]
    pub fn at_least_zero(self) -> Usage {
        self.combine(self, |count, _| count.cast_signed().max(0).cast_unsigned())
    }

    #[inline]
    fn combine(self, other: Usage, operation: impl Fn(u64, u64) -> u64) -> Usage {
        Usage {
            objects: operation(self.objects, other.objects),
            object_bytes: operation(self.object_bytes, other.object_bytes),
            part_bytes: operation(self.part_bytes, other.part_bytes),
            delete_markers: operation(self.delete_markers, other.delete_markers),
            uploads: operation(self.uploads, other.uploads),
            metadata_bytes: operation(self.metadata_bytes, other.metadata_bytes),
            history_bytes: operation(self.history_bytes, other.history_bytes),
            buckets: operation(self.buckets, other.buckets),
        }
    }
}

impl Add for Usage {
    type Output = Usage;

    fn add(self, other: Usage) -> Usage {
        self.combine(other, u64::wrapping_add)
    }
}

impl Sub for Usage {
    type Output = Usage;

    fn sub(self, other: Usage) -> Usage {
        self.combine(other, u64::wrapping_sub)
    }
}

impl Neg for Usage {
    type Output = Usage;

    fn neg(self) -> Usage {
        Usage::default() - self
    }
}

/// The limits of a usage.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Quota {
    /// The limit of [`Usage::charged_bytes`]; 0 for none.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// The limit of [`Usage::charged_objects`]; 0 for none.
    #[prost(uint64, tag = "2")]
    pub objects: u64,
    /// A tenant's limit of [`Usage::buckets`]; 0 for none. This field and the next exist since generation 10.
    #[prost(uint64, tag = "3")]
    pub buckets: u64,
    /// A tenant's or a folder's limit of [`Usage::history_bytes`]; 0 to use `bytes` as that limit.
    #[prost(uint64, tag = "4")]
    pub history_bytes: u64,
}

impl Quota {
    /// Whether `usage` may change by `change`. A count that does not grow may stay above its limit.
    pub fn allows(&self, usage: Usage, change: Usage) -> bool {
        if *self == Quota::default() {
            return true;
        }

        let before = usage.at_least_zero();
        let after = (usage + change).at_least_zero();
        let fits = |count: fn(Usage) -> u64, limit: u64| {
            limit == 0 || count(after) <= limit.max(count(before))
        };
        fits(Usage::charged_bytes, self.bytes)
            && fits(Usage::charged_objects, self.objects)
            && fits(|usage| usage.buckets, self.buckets)
    }

    /// The limit of [`Usage::history_bytes`] that applies; 0 for none.
    pub fn history_limit_bytes(&self) -> u64 {
        match self.history_bytes {
            0 => self.bytes,
            limit_bytes => limit_bytes,
        }
    }

    /// Returns the highest fraction that is used of any limit; `None` if there is no limit.
    pub fn used_ratio(&self, usage: Usage) -> Option<f64> {
        let usage = usage.at_least_zero();
        let counts = [
            (usage.charged_bytes(), self.bytes),
            (usage.charged_objects(), self.objects),
            (usage.buckets, self.buckets),
            (usage.history_bytes, self.history_limit_bytes()),
        ];

        let limited = counts.into_iter().filter(|(_, limit)| *limit > 0);
        let ratios = limited.map(|(used, limit)| used as f64 / limit as f64);
        ratios.reduce(f64::max)
    }
}

/// A bucket's usage and quota.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct UsageRecord {
    /// The usage. Until a job has counted the bucket's older rows, a count holds only its change since the cluster
    /// began to track it.
    #[prost(message, required, tag = "1")]
    pub usage: Usage,
    /// Whether [`Usage::data_only`] is complete. Unset for a bucket from generation 5, until a job has counted its
    /// contents.
    #[prost(bool, tag = "2")]
    pub is_counted: bool,
    /// The quota.
    #[prost(message, required, tag = "3")]
    pub quota: Quota,
    /// The state of the bucket's history, which does not count towards the quota. Since generation 9.
    #[prost(message, optional, tag = "4")]
    pub history: Option<HistoryRecord>,
    /// Whether the counts outside [`Usage::data_only`] are complete. Unset for a bucket from before generation 10,
    /// until a job has counted its rows.
    #[prost(bool, tag = "5")]
    pub is_metadata_counted: bool,
}

impl UsageRecord {
    /// Whether the quota allows a client to change the usage by `change`.
    pub fn allows(&self, change: Usage) -> bool {
        !self.is_counted || self.quota.allows(self.usage, change)
    }

    /// Whether the quota allows a rewind to add this many objects and bytes. Delete markers, uploads and metadata do
    /// not count here, so that an attacker cannot prevent a rewind with them.
    pub fn allows_rewind(&self, objects: u64, object_bytes: u64) -> bool {
        let change = Usage {
            objects,
            object_bytes,
            ..Usage::default()
        };
        !self.is_counted || self.quota.allows(self.usage.data_only(), change)
    }
}

impl Record for UsageRecord {
    const NAME: &'static str = "usage record";
}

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
    /// The bucket's usage when the cluster began to track usage. Apply ignores it for the counts that are already
    /// complete.
    #[prost(message, optional, boxed, tag = "4")]
    pub initial: Option<Box<Usage>>,
    /// Whether `initial` also includes the counts outside [`Usage::data_only`]. Since generation 10.
    #[prost(bool, tag = "5")]
    pub has_metadata: bool,
}

impl ChangeUsage {
    pub(crate) fn generation(&self) -> u32 {
        if self.has_metadata {
            QUOTA_GENERATION
        } else {
            OLDEST_GENERATION
        }
    }

    pub(crate) fn describe(&self) -> Option<String> {
        if self.quota_bytes.is_none() && self.quota_objects.is_none() {
            return None;
        }
        Some(format!("change the quota of the bucket {}", self.bucket))
    }
}
