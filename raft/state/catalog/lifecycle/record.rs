//! Lifecycle rules and their evaluation (AWS, "Lifecycle configuration elements"), and the saved state of the lifecycle job.

use crate::limits::LIFECYCLE_DAY_MS;
use crate::state::record::{Record, Tag, VersionRecord};

/// A bucket's lifecycle configuration.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Lifecycle {
    /// The configuration's rules.
    #[prost(message, repeated, tag = "1")]
    pub rules: Vec<LifecycleRule>,
    /// A random number that distinguishes this configuration from the bucket's earlier ones.
    #[prost(fixed64, tag = "2")]
    pub revision: u64,
    /// The client chose `varies_by_storage_class` as the default minimum size for transitions. Only reported back.
    #[prost(bool, tag = "3")]
    pub minimum_size_varies: bool,
}

/// A filter, and the actions for the versions and uploads that match it.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct LifecycleRule {
    /// The rule's id, unique in the configuration.
    #[prost(string, tag = "1")]
    pub id: String,
    /// Whether the rule is enabled.
    #[prost(bool, tag = "2")]
    pub is_enabled: bool,
    /// The required prefix of the key.
    #[prost(string, optional, tag = "3")]
    pub prefix: Option<String>,
    /// The client gave the prefix outside of a `Filter`, and expects it there.
    #[prost(bool, tag = "4")]
    pub is_legacy: bool,
    /// The required tags.
    #[prost(message, repeated, tag = "5")]
    pub tags: Vec<Tag>,
    /// The exclusive lower bound of the size, bytes.
    #[prost(uint64, optional, tag = "6")]
    pub larger_than: Option<u64>,
    /// The exclusive upper bound of the size, bytes.
    #[prost(uint64, optional, tag = "7")]
    pub smaller_than: Option<u64>,
    /// The age in days at which a current version expires.
    #[prost(uint32, optional, tag = "8")]
    pub days: Option<u32>,
    /// The time from which current versions expire, milliseconds since 1970.
    #[prost(uint64, optional, tag = "9")]
    pub date_ms: Option<u64>,
    /// Whether a delete marker is removed once it is its key's only version.
    #[prost(bool, optional, tag = "10")]
    pub removes_markers: Option<bool>,
    /// The days for which a version stays after it has become noncurrent.
    #[prost(uint32, optional, tag = "11")]
    pub noncurrent_days: Option<u32>,
    /// The number of a key's newest noncurrent objects that stay whatever their age.
    #[prost(uint32, optional, tag = "12")]
    pub noncurrent_kept: Option<u32>,
    /// The age in days at which an upload is aborted.
    #[prost(uint32, optional, tag = "13")]
    pub abort_days: Option<u32>,
}

/// The position of a version in its key's version list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Position {
    /// The version is the newest.
    Current {
        /// The key has no other version.
        is_only: bool,
    },
    /// A newer version exists.
    Noncurrent {
        /// When the successor was written, milliseconds since 1970.
        since_ms: u64,
        /// The number of newer noncurrent objects. Delete markers do not count.
        newer: u32,
    },
}

/// Adds days to a time, and rounds up to midnight UTC, as AWS does.
fn after_days(time_ms: u64, days: u32) -> u64 {
    time_ms
        .div_ceil(LIFECYCLE_DAY_MS)
        .saturating_add(days.into())
        .saturating_mul(LIFECYCLE_DAY_MS)
}

impl LifecycleRule {
    /// The required prefix; empty if there is none.
    pub fn key_prefix(&self) -> &str {
        self.prefix.as_deref().unwrap_or_default()
    }

    fn matches(&self, version: &VersionRecord) -> bool {
        let filters_by_size = self.larger_than.is_some() || self.smaller_than.is_some();
        if version.is_delete_marker() && filters_by_size {
            return false;
        }
        self.larger_than.is_none_or(|bound| version.size > bound)
            && self.smaller_than.is_none_or(|bound| version.size < bound)
            && self.tags.iter().all(|tag| {
                version
                    .tags
                    .as_ref()
                    .is_some_and(|tags| tags.all.contains(tag))
            })
    }

    fn due_ms(&self, version: &VersionRecord, position: Position) -> Option<u64> {
        let by_age = self.days.map(|days| after_days(version.modified_ms, days));
        match position {
            Position::Current { .. } if !version.is_delete_marker() => by_age.or(self.date_ms),
            Position::Current { is_only: true } if self.removes_markers == Some(true) => Some(0),
            Position::Current { is_only: true } => by_age,
            Position::Current { is_only: false } => None,
            Position::Noncurrent { since_ms, newer } => {
                let has_action = self.noncurrent_days.is_some() || self.noncurrent_kept.is_some();
                let is_excess = has_action && newer >= self.noncurrent_kept.unwrap_or(0);
                is_excess.then(|| after_days(since_ms, self.noncurrent_days.unwrap_or(0)))
            }
        }
    }
}

impl Lifecycle {
    /// The enabled rules.
    pub fn enabled(&self) -> impl Iterator<Item = &LifecycleRule> {
        self.rules.iter().filter(|rule| rule.is_enabled)
    }

    /// Returns the earliest time at which a rule expires a version, in milliseconds since 1970, and that rule.
    pub fn expiry(
        &self,
        key: &str,
        version: &VersionRecord,
        position: Position,
    ) -> Option<(u64, &LifecycleRule)> {
        let matching = self
            .enabled()
            .filter(|rule| key.starts_with(rule.key_prefix()) && rule.matches(version));
        matching
            .filter_map(|rule| Some((rule.due_ms(version, position)?, rule)))
            .min_by_key(|(due_ms, _)| *due_ms)
    }

    /// Returns the earliest time at which a rule aborts an upload that began at `created_ms`, and that rule.
    pub fn abortion(&self, key: &str, created_ms: u64) -> Option<(u64, &LifecycleRule)> {
        let matching = self
            .enabled()
            .filter(|rule| key.starts_with(rule.key_prefix()));
        matching
            .filter_map(|rule| Some((after_days(created_ms, rule.abort_days?), rule)))
            .min_by_key(|(due_ms, _)| *due_ms)
    }
}

/// The progress of the lifecycle job in one bucket (`s/lifecycle` row).
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct LifecycleProgress {
    /// The [`Lifecycle::revision`] that the last pass applies.
    #[prost(fixed64, tag = "1")]
    pub revision: u64,
    /// The day on which that pass began, counted from 1970.
    #[prost(uint64, tag = "2")]
    pub day: u64,
    /// The last key that the pass has completed; `None` once the pass has ended.
    #[prost(string, optional, tag = "3")]
    pub after_key: Option<String>,
}

impl Record for LifecycleProgress {
    const NAME: &'static str = "lifecycle progress record";
}

/// The clock as the lifecycle job last saw it (`s/clock` row). A single node uses this record to
/// detect a jump of its clock.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ClockRecord {
    /// The time, milliseconds since 1970; 0 while the cluster has several voters.
    #[prost(uint64, tag = "1")]
    pub seen_ms: u64,
    /// Nothing expires before this time.
    #[prost(uint64, tag = "2")]
    pub paused_until_ms: u64,
    /// The last backward jump. It is kept until the clock reaches the time from which it jumped.
    #[prost(message, optional, tag = "3")]
    pub behind: Option<ClockSpan>,
    /// The times that the clock showed between a backward jump and the jump that corrected it.
    #[prost(message, optional, tag = "4")]
    pub too_early: Option<ClockSpan>,
    /// When that correction was made.
    #[prost(uint64, tag = "5")]
    pub corrected_ms: u64,
}

/// A span of a clock's readings, in milliseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ClockSpan {
    /// The earliest.
    #[prost(uint64, tag = "1")]
    pub from_ms: u64,
    /// The latest.
    #[prost(uint64, tag = "2")]
    pub to_ms: u64,
}

impl ClockRecord {
    /// Returns the latest time at which something with this timestamp may really have been written.
    pub fn latest_ms(&self, timestamp_ms: u64) -> u64 {
        match self.too_early {
            Some(span) if (span.from_ms..=span.to_ms).contains(&timestamp_ms) => {
                self.corrected_ms.max(timestamp_ms)
            }
            _ => timestamp_ms,
        }
    }
}

impl Record for ClockRecord {
    const NAME: &'static str = "clock record";
}
