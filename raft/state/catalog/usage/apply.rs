//! Tracks each bucket's usage in the same batch as its rows, and enforces its quota.

use std::collections::BTreeMap;

use crate::Result;
use crate::state::apply::{CACHED_BUCKETS, Transaction};
use crate::state::command::{ChangeUsage, Outcome};
use crate::state::generation::is_legacy;
use crate::state::key;
use crate::state::kv::Reader;
use crate::state::record::{Quota, Record, Usage, UsageRecord, VersionRecord};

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
        // Log entries from before generation 6 count no usage.
        if self.applier.derived.generation >= 6
            && !self.applier.usages.by_bucket.contains_key(bucket)
        {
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
        self.applier.usages.change(bucket, |record| {
            record.usage = record.usage.combine(usage, change)
        });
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
            by_bucket.clear();
        }
    }
}
