//! Tracks the usage as commands change rows, and decides whether the quotas allow a write.

use std::collections::BTreeMap;

use super::{ChangeUsage, Quota, Usage, UsageRecord};
use crate::Result;
use crate::state::apply::{CACHED_BUCKETS, Transaction};
use crate::state::catalog::version::apply::KeyState;
use crate::state::command::{HistoryRefusal, Outcome};
use crate::state::generation::{QUOTA_GENERATION, is_legacy};
use crate::state::key::{self, Name};
use crate::state::kv::Reader;
use crate::state::record::{BucketRecord, Caller, HistoryRecord, Record, VersionRecord};

/// A delete marker that hides an object is refused only once a prefix's history has reached this multiple of its limit.
/// Some limit is needed, because a client could otherwise fill the disk by adding and removing the same marker.
const HISTORY_MULTIPLE_FOR_DELETES: u64 = 2;
/// The size of an event with the longest key, bytes.
const EVENT_BYTES: u64 = 2 << 10;
/// A change log keeps at least this many events for its watchers, however small the quota is. That is enough for one
/// DeleteObjects request.
const WATCHER_EVENTS_MIN: u64 = if cfg!(test) { 4 } else { 1024 };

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
        if self.is_usage_unloaded(bucket) {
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

    /// Whether a bucket's usage is tracked, but has not been loaded yet.
    fn is_usage_unloaded(&self, bucket: &str) -> bool {
        // Log entries from before generation 6 count no usage.
        self.has_generation(6) && !self.applier.usages.by_bucket.contains_key(bucket)
    }

    /// Creates the usage record of a new bucket.
    pub(crate) fn start_usage(&mut self, bucket: &str) -> Result<()> {
        self.load_usage(bucket)?;

        let tracks_metadata = self.has_generation(QUOTA_GENERATION);
        self.applier.usages.change(bucket, |record| {
            record.is_counted = true;
            record.is_metadata_counted = tracks_metadata;
        });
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

    /// Adds to the usage of a key's bucket, tenant and folder. A negative `change` subtracts.
    #[inline]
    pub(crate) fn count_usage(&mut self, name: Name<'_>, change: Usage) {
        debug_assert!(
            !self.is_usage_unloaded(name.bucket()),
            "the change would be lost"
        );
        let change = self.tracked(change);
        let usages = &mut self.applier.usages;
        usages.change(name.bucket(), |record| record.usage = record.usage + change);
        self.count_in_prefixes(name, change);
    }

    /// Adds to the usage of a key's tenant and folder, but not to that of its bucket.
    #[inline]
    pub(crate) fn count_in_prefixes(&mut self, name: Name<'_>, change: Usage) {
        if !self.applier.prefixes.is_empty() {
            self.applier.prefixes.count_in_both(name, change);
        }
    }

    /// Adds to the usage of a bucket's tenant.
    pub(crate) fn count_in_tenant(&mut self, bucket: &str, change: Usage) {
        self.applier.prefixes.count_in_tenant(bucket, change);
    }

    /// Returns the counts in `change` that all members track at the cluster's generation.
    fn tracked(&self, change: Usage) -> Usage {
        if self.has_generation(QUOTA_GENERATION) {
            change
        } else {
            change.data_only()
        }
    }

    /// Returns the state of a bucket's history.
    pub(crate) fn history(&self, bucket: &str) -> Option<HistoryRecord> {
        debug_assert!(
            !self.is_usage_unloaded(bucket),
            "the history would be ignored"
        );
        self.applier.usages.by_bucket.get(bucket)?.record.history
    }

    pub(crate) fn set_history(&mut self, bucket: &str, history: Option<HistoryRecord>) {
        let usages = &mut self.applier.usages;
        usages.change(bucket, |record| record.history = history);
    }

    /// Whether the quotas of a key's bucket, tenant and folder allow the usage to change by `change`.
    pub(crate) fn fits_quota(&self, name: Name<'_>, change: Usage) -> bool {
        debug_assert!(
            !self.is_usage_unloaded(name.bucket()),
            "the quota would be ignored"
        );
        let Some(CachedUsage { record, .. }) = self.applier.usages.by_bucket.get(name.bucket())
        else {
            return true;
        };
        let change = self.tracked(change);

        // The preview of a rewind makes the same check, so that no quota can stop a rewind halfway.
        let fits = if self.is_rewinding() {
            record.allows_rewind(change.objects, change.object_bytes)
        } else {
            let mut prefixes = self.applier.prefixes.containing(name);
            record.allows(change) && prefixes.all(|it| it.quota.allows(it.usage, change))
        };
        engine::reach!("quota-exceeded", !fits);
        fits
    }

    /// Returns a refusal if the quotas do not allow a new version or delete marker.
    #[inline]
    pub(crate) fn refuse_version_over_quota(
        &self,
        name: Name<'_>,
        bucket: &BucketRecord,
        version: &VersionRecord,
        state: &KeyState,
    ) -> Option<Outcome> {
        if !self.may_have_quota(name) {
            return None;
        }

        // Deleting an object must remain possible above a quota. This adds at most one marker for each object.
        if version.is_delete_marker() && state.hides_object() {
            return self.refuse_history_beyond(name, bucket, HISTORY_MULTIPLE_FOR_DELETES);
        }

        // A write is normally credited with the version that it replaces. Above a quota, however, an object that is
        // written over a delete marker gets no credit, even if it replaces a null version. Otherwise a client could
        // write and delete the same key repeatedly, and add a marker beyond the quota each time.
        let mut change = Usage::of_version(name, version);
        let uncovers_key = !version.is_delete_marker() && state.target().is_none();
        if !uncovers_key
            || !self.is_above_quota(name)
            || !self.has_generation(QUOTA_GENERATION)
            || self.is_rewinding()
        {
            change = change - state.replaced_usage(name);
        }
        self.refuse_write_over_quota(name, bucket, change)
    }

    /// Whether the usage of a key's bucket, tenant or folder exceeds its quota, so that the quota would not allow
    /// growing from nothing to that usage.
    fn is_above_quota(&self, name: Name<'_>) -> bool {
        let is_above = |quota: Quota, usage: Usage| !quota.allows(Usage::default(), usage);
        let cached = self.applier.usages.by_bucket.get(name.bucket());
        let mut prefixes = self.applier.prefixes.containing(name);

        cached.is_some_and(|cached| is_above(cached.record.quota, cached.record.usage))
            || prefixes.any(|prefix| is_above(prefix.quota, prefix.usage))
    }

    /// Returns a refusal if a write does not fit the quotas, either because of its `change` to the usage or because of
    /// the history that it adds.
    pub(crate) fn refuse_write_over_quota(
        &self,
        name: Name<'_>,
        bucket: &BucketRecord,
        change: Usage,
    ) -> Option<Outcome> {
        if !self.fits_quota(name, change) {
            return Some(Outcome::QuotaExceeded);
        }
        self.refuse_history_over_quota(name, bucket)
    }

    /// Returns a refusal if the history of a key's tenant or folder has reached its limit.
    pub(crate) fn refuse_history_over_quota(
        &self,
        name: Name<'_>,
        bucket: &BucketRecord,
    ) -> Option<Outcome> {
        self.refuse_history_beyond(name, bucket, 1)
    }

    fn refuse_history_beyond(
        &self,
        name: Name<'_>,
        bucket: &BucketRecord,
        multiple: u64,
    ) -> Option<Outcome> {
        if !bucket.keeps_history() || self.is_rewinding() {
            return None;
        }

        let mut prefixes = self.applier.prefixes.containing(name);
        let is_beyond = prefixes.any(|prefix| prefix.is_history_beyond(multiple));
        is_beyond.then_some(Outcome::HistoryRefused(HistoryRefusal::QuotaFull))
    }

    /// Whether the quota of a bucket's tenant allows the bucket's record to become `new`. `old` is `None` for a new
    /// bucket.
    pub(crate) fn bucket_fits_quota(&self, old: Option<&BucketRecord>, new: &BucketRecord) -> bool {
        let Some(tenant) = self.applier.prefixes.tenant_of(&new.name) else {
            return true;
        };
        let change = Usage::of_bucket(new) - old.map(Usage::of_bucket).unwrap_or_default();
        tenant.quota.allows(tenant.usage, change)
    }

    /// Returns how many events a bucket's change log may keep for watchers when this key is written; `None` if no quota
    /// limits the bytes. The buckets of a tenant share the tenant's limit equally.
    pub(crate) fn watcher_events_max(&self, name: Name<'_>) -> Option<u64> {
        let cached = self.applier.usages.by_bucket.get(name.bucket());
        let own_bytes = cached.map(|cached| cached.record.quota.bytes);
        let prefixes = self.applier.prefixes.containing(name);
        let share_bytes = prefixes.map(|prefix| {
            let buckets = prefix.usage.at_least_zero().buckets.max(1);
            prefix.quota.bytes.div_ceil(buckets)
        });

        let limits = own_bytes.into_iter().chain(share_bytes);
        let limit_bytes = limits.filter(|bytes| *bytes > 0).min()?;
        Some((limit_bytes / EVENT_BYTES).max(WATCHER_EVENTS_MIN))
    }

    /// Whether any quota can apply to a key. Most writes have no quota, and this check avoids computing their charge
    /// twice.
    fn may_have_quota(&self, name: Name<'_>) -> bool {
        let cached = self.applier.usages.by_bucket.get(name.bucket());
        !self.applier.prefixes.is_empty()
            || cached.is_none_or(|cached| cached.record.quota != Quota::default())
    }

    fn is_rewinding(&self) -> bool {
        self.caller.as_deref().is_some_and(Caller::is_rewind)
    }

    pub(crate) fn change_usage(&mut self, command: &ChangeUsage) -> Result<Outcome> {
        if self.bucket(&command.bucket)?.is_none() {
            return self.change_quota_of_name(command);
        }

        self.applier.usages.change(&command.bucket, |record| {
            record.quota.bytes = command.quota_bytes.unwrap_or(record.quota.bytes);
            record.quota.objects = command.quota_objects.unwrap_or(record.quota.objects);

            let Some(initial) = command.initial.as_deref() else {
                return;
            };
            if !record.is_counted {
                record.usage = record.usage + initial.data_only();
                record.is_counted = true;
            }
            if !record.is_metadata_counted && command.has_metadata {
                record.usage = record.usage + (*initial - initial.data_only());
                record.is_metadata_counted = true;
            }
        });
        Ok(Outcome::Done)
    }

    /// Changes the quota for a bucket name that is not in use. The next bucket of that name gets the quota.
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
            ..old_quota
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
        for (row, value) in self.applier.prefixes.take_changed() {
            self.rows.put(row, value);
        }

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
