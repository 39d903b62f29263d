//! The usage and quota of each bucket (`s/usage` rows). Apply tracks the usage in the same batch as the bucket's rows, and
//! enforces the quota.

use std::collections::BTreeMap;

use crate::Result;
use crate::state::apply::{CACHED_BUCKETS, Transaction};
use crate::state::command::Outcome;
use crate::state::generation::is_legacy;
use crate::state::key;
use crate::state::kv::Reader;
use crate::state::record::{HistoryRecord, Record, VersionRecord};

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
    /// The state of the bucket's history, which does not count towards the quota. Since generation 9.
    #[prost(message, optional, tag = "4")]
    pub history: Option<HistoryRecord>,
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

/// A usage record in memory.
struct CachedUsage {
    record: UsageRecord,
    /// Whether the record differs from its row.
    is_changed: bool,
}

/// The cached usage records of the buckets that commands have used. The cache is empty until the
/// cluster tracks usage.
#[derive(Default)]
pub(crate) struct Usages {
    by_bucket: BTreeMap<String, CachedUsage>,
    /// The buckets whose records must be written.
    changed: Vec<String>,
}

impl Usages {
    fn change(&mut self, bucket: &str, change: impl FnOnce(&mut UsageRecord)) {
        if let Some(CachedUsage { record, is_changed }) = self.by_bucket.get_mut(bucket) {
            change(record);
            if !*is_changed {
                *is_changed = true;
                self.changed.push(bucket.to_owned());
            }
        }
    }
}

impl<R: Reader> Transaction<'_, R> {
    /// Loads the usage record of an existing bucket. Call this before counting usage or checking
    /// the quota.
    pub(crate) fn load_usage(&mut self, bucket: &str) -> Result<()> {
        if self.lacks_usage(bucket) {
            let record = self.record(&key::usage(bucket))?.unwrap_or_default();
            self.applier.usages.by_bucket.insert(
                bucket.to_owned(),
                CachedUsage {
                    record,
                    is_changed: false,
                },
            );
        }
        Ok(())
    }

    /// Whether a bucket's usage is tracked, but not loaded.
    fn lacks_usage(&self, bucket: &str) -> bool {
        // Log entries from before generation 6 count no usage.
        self.has_generation(6) && !self.applier.usages.by_bucket.contains_key(bucket)
    }

    /// Starts the record of a new bucket.
    pub(crate) fn start_usage(&mut self, bucket: &str) -> Result<()> {
        self.load_usage(bucket)?;
        self.applier
            .usages
            .change(bucket, |record| record.is_counted = true);
        Ok(())
    }

    /// Deletes the usage and the lifecycle progress of a deleted bucket. The quota stays for the
    /// next bucket of that name, so that a tenant cannot escape it by recreating the bucket.
    pub(crate) fn end_usage(&mut self, bucket: &str) {
        let Some(cached) = self.applier.usages.by_bucket.remove(bucket) else {
            return;
        };
        let quota = cached.record.quota;
        self.rows.delete(key::lifecycle(bucket));
        if quota != Quota::default() && !is_legacy(self.applier.derived.generation) {
            self.rows.put(
                key::usage(bucket),
                UsageRecord {
                    quota,
                    ..UsageRecord::default()
                }
                .to_row(),
            );
        } else {
            self.rows.delete(key::usage(bucket));
        }
    }

    /// Adds to a bucket's usage, or subtracts from it.
    pub(crate) fn count_usage(&mut self, bucket: &str, usage: Usage, change: fn(u64, u64) -> u64) {
        debug_assert!(!self.lacks_usage(bucket), "the change would be lost");
        self.applier.usages.change(bucket, |record| {
            record.usage = record.usage.combine(usage, change)
        });
    }

    /// Returns the state of a bucket's history.
    pub(crate) fn history(&self, bucket: &str) -> Option<HistoryRecord> {
        debug_assert!(!self.lacks_usage(bucket), "the history would be ignored");
        self.applier.usages.by_bucket.get(bucket)?.record.history
    }

    pub(crate) fn set_history(&mut self, bucket: &str, history: Option<HistoryRecord>) {
        let usages = &mut self.applier.usages;
        usages.change(bucket, |record| record.history = history);
    }

    /// Adds a part's size to a bucket's usage, or subtracts it.
    pub(crate) fn count_part(
        &mut self,
        bucket: &str,
        part_bytes: u64,
        change: fn(u64, u64) -> u64,
    ) {
        self.count_usage(
            bucket,
            Usage {
                part_bytes,
                ..Usage::default()
            },
            change,
        );
    }

    /// Whether a bucket's quota allows this growth.
    pub(crate) fn fits_quota(&self, bucket: &str, objects: u64, bytes: u64) -> bool {
        debug_assert!(!self.lacks_usage(bucket), "the quota would be ignored");
        let fits = self
            .applier
            .usages
            .by_bucket
            .get(bucket)
            .is_none_or(|cached| cached.record.allows(objects, bytes));
        engine::reach!("quota-exceeded", !fits);
        fits
    }

    /// Whether a bucket's quota allows a new object that adds `bytes`, in place of the version `replaced`.
    pub(crate) fn object_fits_quota(
        &self,
        bucket: &str,
        bytes: u64,
        replaced: Option<&VersionRecord>,
    ) -> bool {
        let replaced = replaced.filter(|version| !version.is_delete_marker());
        self.fits_quota(
            bucket,
            replaced.is_none().into(),
            bytes.saturating_sub(replaced.map_or(0, |version| version.size)),
        )
    }

    pub(crate) fn change_usage(&mut self, command: &ChangeUsage) -> Result<Outcome> {
        if self.bucket(&command.bucket)?.is_none() {
            return self.change_quota_of_name(command);
        }
        self.applier.usages.change(&command.bucket, |record| {
            record.quota.bytes = command.quota_bytes.unwrap_or(record.quota.bytes);
            record.quota.objects = command.quota_objects.unwrap_or(record.quota.objects);
            if !record.is_counted
                && let Some(initial) = command.initial
            {
                record.usage = record.usage.combine(initial, u64::wrapping_add);
                record.is_counted = true;
            }
        });
        Ok(Outcome::Done)
    }

    /// Changes the quota of a name that has no bucket. The next bucket of that name gets it.
    fn change_quota_of_name(&mut self, command: &ChangeUsage) -> Result<Outcome> {
        if is_legacy(self.applier.derived.generation)
            || command.initial.is_some()
            || key::check_bucket(&command.bucket).is_err()
        {
            return Ok(Outcome::NoSuchBucket);
        }
        let row = key::usage(&command.bucket);
        let old_quota = self.record::<UsageRecord>(&row)?.unwrap_or_default().quota;
        let quota = Quota {
            bytes: command.quota_bytes.unwrap_or(old_quota.bytes),
            objects: command.quota_objects.unwrap_or(old_quota.objects),
        };
        if quota != Quota::default() {
            self.rows.put(
                row,
                UsageRecord {
                    quota,
                    ..UsageRecord::default()
                }
                .to_row(),
            );
        } else if old_quota != Quota::default() {
            self.rows.delete(row);
        }
        Ok(Outcome::Done)
    }

    /// Writes the records that this transaction changed.
    pub(crate) fn write_usages(&mut self) {
        let Usages { by_bucket, changed } = &mut self.applier.usages;
        for bucket in changed.drain(..) {
            if let Some(CachedUsage { record, is_changed }) = by_bucket.get_mut(&bucket) {
                self.rows.put(key::usage(&bucket), record.to_row());
                *is_changed = false;
            }
        }
        if by_bucket.len() > CACHED_BUCKETS {
            debug_assert!(
                by_bucket.values().all(|cached| !cached.is_changed),
                "only written records are evicted"
            );
            by_bucket.clear();
        }
    }
}
