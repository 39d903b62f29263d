//! Lifecycle rules and their evaluation (AWS, "Lifecycle configuration elements"), and the commands and saved state of
//! the lifecycle job.
//!
//! The job only proposes candidates. Apply decides whether a candidate is due, using the rules, the rows and the quorum
//! of clocks at the command's place in the log.

use crate::Result;
use crate::limits::LIFECYCLE_DAY_MS;
use crate::state::apply::{Change, Transaction};
use crate::state::catalog::lock::Governance;
use crate::state::catalog::object::apply::delete_marker;
use crate::state::changes::read::{ReplicationStatus, replication_status};
use crate::state::command::{AbortUpload, Outcome};
use crate::state::generation::{DRIVE_CLASS_GENERATION, OLDEST_GENERATION};
use crate::state::key::Name;
use crate::state::kv::Reader;
use crate::state::record::{
    Bytes16, Caller, CallerKind, EventKind, Record, StorageClass, Tag, Tags, VersionRecord,
    Versioning,
};
use crate::state::{key, read};

/// A bucket's lifecycle configuration.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Lifecycle {
    /// The configuration's rules.
    #[prost(message, repeated, tag = "1")]
    pub rules: Vec<LifecycleRule>,
    /// A random number that distinguishes this configuration from the bucket's earlier ones.
    #[prost(fixed64, tag = "2")]
    pub revision: u64,
    /// Whether the client chose `varies_by_storage_class` as the default minimum size for transitions.
    #[prost(bool, tag = "3")]
    pub minimum_size_varies: bool,
    /// Whether the client asked for a default minimum size for transitions. If not, objects of any size transition.
    /// Since generation 9.
    #[prost(bool, tag = "4")]
    pub has_minimum_size: bool,
}

/// A filter, and the actions for the versions and uploads that match it.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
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
    /// Whether the client gave the prefix outside a `Filter`, and so expects to read it back there.
    #[prost(bool, tag = "4")]
    pub is_legacy: bool,
    /// The required tags, in any order.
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
    /// The number of days for which a version is kept after it has become noncurrent.
    #[prost(uint32, optional, tag = "11")]
    pub noncurrent_days: Option<u32>,
    /// The number of a key's newest noncurrent objects that are kept, whatever their age.
    #[prost(uint32, optional, tag = "12")]
    pub noncurrent_kept: Option<u32>,
    /// The age in days at which an upload is aborted.
    #[prost(uint32, optional, tag = "13")]
    pub abort_days: Option<u32>,
    /// The changes of the storage class. Since generation 9.
    #[prost(message, repeated, tag = "14")]
    pub transitions: Vec<TransitionAction>,
}

/// A `Transition` or a `NoncurrentVersionTransition` of a rule.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct TransitionAction {
    /// The name of the new [`StorageClass`].
    #[prost(string, tag = "1")]
    pub storage_class: String,
    /// Whether the action applies to noncurrent versions, and not to current ones.
    #[prost(bool, tag = "2")]
    pub is_for_noncurrent: bool,
    /// The days since the version was written, or became noncurrent.
    #[prost(uint32, optional, tag = "3")]
    pub days: Option<u32>,
    /// The time from which current versions transition, milliseconds since 1970.
    #[prost(uint64, optional, tag = "4")]
    pub date_ms: Option<u64>,
    /// The number of a key's newest noncurrent objects that keep their class whatever their age.
    #[prost(uint32, optional, tag = "5")]
    pub noncurrent_kept: Option<u32>,
}

/// The default minimum size for transitions, bytes (AWS, "Transitioning objects using Amazon S3 Lifecycle").
const TRANSITION_MINIMUM_BYTES: u64 = 128 << 10;

impl TransitionAction {
    /// The new storage class.
    pub fn target(&self) -> StorageClass {
        StorageClass::from_stored(Some(&self.storage_class))
    }

    fn due_ms(&self, version: &VersionRecord, position: Position) -> Option<u64> {
        match position {
            Position::Current { .. } if !self.is_for_noncurrent => {
                let by_age = self.days.map(|days| after_days(version.modified_ms, days));
                by_age.or(self.date_ms)
            }
            Position::Noncurrent { since_ms, newer } if self.is_for_noncurrent => {
                let is_excess = newer >= self.noncurrent_kept.unwrap_or(0);
                is_excess.then(|| after_days(since_ms, self.days.unwrap_or(0)))
            }
            _ => None,
        }
    }
}

/// The position of a version in its key's version list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Position {
    /// The version is the newest.
    Current {
        /// Whether the key has no other version. The rules need this only for a delete marker, and apply determines it
        /// only for a delete marker.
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

    fn filters_by_size(&self) -> bool {
        self.larger_than.is_some() || self.smaller_than.is_some()
    }

    fn matches(&self, version: &VersionRecord) -> bool {
        if version.is_delete_marker() && self.filters_by_size() {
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

    /// Returns when the rule expires a version, milliseconds since 1970; `None` if it does not. A current delete marker
    /// expires only if it is its key's only version: immediately with `removes_markers`, and otherwise by its age.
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

    /// Whether any rule has a transition.
    pub fn has_transitions(&self) -> bool {
        self.rules.iter().any(|rule| !rule.transitions.is_empty())
    }

    pub(crate) fn generation(&self) -> u32 {
        if self.has_transitions() {
            DRIVE_CLASS_GENERATION
        } else {
            OLDEST_GENERATION
        }
    }

    /// Returns the storage class to which the rules move a version at `now_ms`, milliseconds since 1970. If several
    /// transitions are due, the coldest class wins, as at AWS.
    pub fn transition(
        &self,
        key: &str,
        version: &VersionRecord,
        position: Position,
        now_ms: u64,
    ) -> Option<StorageClass> {
        if version.is_delete_marker() {
            return None;
        }

        let present = StorageClass::from_stored(version.storage_class.as_deref());
        let mut coldest = present;
        let matching = self
            .enabled()
            .filter(|rule| key.starts_with(rule.key_prefix()) && rule.matches(version));
        for rule in matching {
            for action in &rule.transitions {
                let due_ms = action.due_ms(version, position);
                if due_ms.is_some_and(|due_ms| due_ms <= now_ms)
                    && version.size >= self.minimum_size(rule, action.target())
                {
                    coldest = coldest.max(action.target());
                }
            }
        }

        (coldest > present).then_some(coldest)
    }

    /// Returns the size below which a rule does not move objects to a class, bytes.
    fn minimum_size(&self, rule: &LifecycleRule, target: StorageClass) -> u64 {
        let is_exempt = rule.filters_by_size() || (self.minimum_size_varies && target.is_archive());
        if self.has_minimum_size && !is_exempt {
            TRANSITION_MINIMUM_BYTES
        } else {
            0
        }
    }

    /// The largest number of a key's noncurrent objects that any action exempts.
    fn max_noncurrent_kept(&self) -> u32 {
        let by_rule = self.enabled().flat_map(|rule| {
            let by_transition = rule.transitions.iter().map(|action| action.noncurrent_kept);
            by_transition.chain([rule.noncurrent_kept])
        });
        by_rule.flatten().max().unwrap_or(0)
    }

    /// Returns the earliest time at which a rule aborts an upload that began at `created_ms`, and that rule.
    pub fn upload_expiry(&self, key: &str, created_ms: u64) -> Option<(u64, &LifecycleRule)> {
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
    /// The last key that the pass has completed; `None` once the pass has finished.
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
    /// The range of wrong times that the clock showed between a backward jump and the jump that corrected it.
    #[prost(message, optional, tag = "4")]
    pub too_early: Option<ClockSpan>,
    /// When that correction was made.
    #[prost(uint64, tag = "5")]
    pub corrected_ms: u64,
}

/// A span of a clock's readings, in milliseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ClockSpan {
    /// The earliest reading.
    #[prost(uint64, tag = "1")]
    pub from_ms: u64,
    /// The latest reading.
    #[prost(uint64, tag = "2")]
    pub to_ms: u64,
}

impl ClockRecord {
    /// Returns the latest real time at which a record with this timestamp may have been written.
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

/// Expires a version or an upload, if it is unchanged since the lifecycle job read it and is due
/// under the bucket's current rules.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct Expire {
    #[prost(string, tag = "1")]
    pub bucket: String,
    #[prost(string, tag = "2")]
    pub key: String,
    /// The id of the upload, or of the version even if it is the null version.
    #[prost(message, required, tag = "3")]
    pub id: Bytes16,
    /// Whether `id` identifies an upload rather than a version.
    #[prost(bool, tag = "4")]
    pub is_upload: bool,
    /// Whether the version was its key's newest when the job read it.
    #[prost(bool, tag = "5")]
    pub was_current: bool,
    /// The tags that the version had when the job read it.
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

/// Changes the storage class of a version, if it is unchanged since the lifecycle job read it and is
/// due under the bucket's current rules.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct Transition {
    #[prost(string, tag = "1")]
    pub bucket: String,
    #[prost(string, tag = "2")]
    pub key: String,
    /// The id of the version, even if it is the null version.
    #[prost(message, required, tag = "3")]
    pub id: Bytes16,
    /// Whether the version was its key's newest when the job read it.
    #[prost(bool, tag = "4")]
    pub was_current: bool,
    /// The time by the job's clock, milliseconds since 1970. Both this time and a quorum of clocks
    /// must have passed the transition.
    #[prost(uint64, tag = "5")]
    pub seen_ms: u64,
}

/// Saves the given state of the lifecycle job.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SaveLifecycle {
    /// The bucket to which `progress` belongs.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The progress in that bucket.
    #[prost(message, optional, tag = "2")]
    pub progress: Option<LifecycleProgress>,
    /// The clock as the job last saw it.
    #[prost(message, optional, tag = "3")]
    pub clock: Option<ClockRecord>,
}

/// Maximum number of newer versions that one command visits. Further versions are not counted. This can prevent a
/// version from expiring, but never makes it expire early.
const NEWER_VERSIONS_MAX: usize = 1000;

impl<R: Reader> Transaction<'_, R> {
    /// Expires a version or an upload. The outcome is `NotExpired` if the candidate is not due or awaits replication,
    /// and `ExpiryUnconfirmed` if it is due by the job's clock but not yet by a quorum of clocks.
    pub(crate) fn expire(&mut self, command: Expire, changes: &mut Vec<Change>) -> Result<Outcome> {
        let Ok(name) = Name::new(&command.bucket, &command.key) else {
            return Ok(Outcome::InvalidKey);
        };
        let Some(bucket) = self.bucket(&command.bucket)? else {
            return Ok(Outcome::NoSuchBucket);
        };
        let Some(rules) = &bucket.lifecycle else {
            return Ok(Outcome::NotExpired);
        };

        if command.is_upload {
            let upload = read::upload(&self.rows, name, command.id)?;
            let due =
                upload.and_then(|upload| rules.upload_expiry(&command.key, upload.created_ms));
            if let Some(refusal) =
                self.refuse_expiry(due.map(|(due_ms, _)| due_ms), command.seen_ms)
            {
                return Ok(refusal);
            }

            let Expire {
                bucket,
                key,
                id: upload_id,
                ..
            } = command;
            return self.abort_upload(
                &AbortUpload {
                    bucket,
                    key,
                    upload_id,
                },
                changes,
            );
        }

        let found = self.locate(name, command.id, command.was_current, rules)?;
        let Some((version, position)) = found.filter(|(version, _)| version.tags == command.tags)
        else {
            engine::reach!("changed-before-its-expiry");
            return Ok(Outcome::NotExpired);
        };

        let due = rules.expiry(&command.key, &version, position);
        if let Some(refusal) = self.refuse_expiry(due.map(|(due_ms, _)| due_ms), command.seen_ms) {
            return Ok(refusal);
        }

        // Keep a version until it has reached all replicas. The statuses above `Completed` are `Pending` and `Failed`.
        let status = replication_status(&self.rows, &bucket, &command.key, &version)?;
        if status > Some(ReplicationStatus::Completed) {
            engine::reach!("expiry-awaits-replication");
            return Ok(Outcome::NotExpired);
        }
        if let Some(refusal) = self.refuse_full_history(&bucket) {
            return Ok(refusal);
        }

        self.set_lifecycle_caller(due.map(|(_, rule)| rule));
        if bucket.versioning() == Versioning::Unversioned {
            self.remove_unversioned(name, &bucket, &version, EventKind::Expire, changes)?;
        } else if command.was_current && !version.is_delete_marker() {
            let state = self.key_state(name, bucket.versioning())?;
            self.add_version(
                name,
                &bucket,
                state,
                delete_marker(command.marker_version_id),
                EventKind::ExpireMarker,
                changes,
            )?;
        } else if self.is_protected(&version, Governance::Enforced) {
            return Ok(Outcome::ObjectLocked);
        } else {
            self.remove_version(name, &bucket, &version, EventKind::Expire, changes)?;
        }
        engine::reach!("version-expired");
        Ok(Outcome::Done)
    }

    /// Changes a version's storage class. The outcomes are the same as for [`Self::expire`]. Object Lock does not
    /// prevent a transition.
    pub(crate) fn transition(
        &mut self,
        command: &Transition,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let Ok(name) = Name::new(&command.bucket, &command.key) else {
            return Ok(Outcome::InvalidKey);
        };
        let Some(bucket) = self.bucket(&command.bucket)? else {
            return Ok(Outcome::NoSuchBucket);
        };
        let Some(rules) = &bucket.lifecycle else {
            return Ok(Outcome::NotExpired);
        };

        let found = self.locate(name, command.id, command.was_current, rules)?;
        let Some((mut version, position)) = found else {
            return Ok(Outcome::NotExpired);
        };

        // The job's clock and a quorum of clocks must agree on the new class.
        let target_at = |ms| rules.transition(&command.key, &version, position, ms);
        let Some(target) = target_at(command.seen_ms) else {
            return Ok(Outcome::NotExpired);
        };
        if target_at(command.seen_ms.min(self.passed_ms)) != Some(target) {
            return Ok(Outcome::ExpiryUnconfirmed);
        }

        self.set_lifecycle_caller(rules.enabled().find(|rule| {
            command.key.starts_with(rule.key_prefix())
                && rule.matches(&version)
                && rule.transitions.iter().any(|it| it.target() == target)
        }));
        self.set_storage_class(name, &mut version, target.to_stored(), changes)?;
        self.rewrite(name, &bucket, version, EventKind::Transition, changes)?;
        engine::reach!("version-transitioned");
        Ok(Outcome::Done)
    }

    /// Makes a lifecycle rule the caller that the bucket's history records for this command.
    fn set_lifecycle_caller(&mut self, rule: Option<&LifecycleRule>) {
        let id = rule.map_or("", |rule| &rule.id);
        self.caller = Some(Box::new(Caller::new(CallerKind::Lifecycle, id)));
    }

    fn refuse_expiry(&self, due_ms: Option<u64>, seen_ms: u64) -> Option<Outcome> {
        match due_ms.filter(|due_ms| *due_ms <= seen_ms) {
            None => Some(Outcome::NotExpired),
            Some(due_ms) => (due_ms > self.passed_ms).then_some(Outcome::ExpiryUnconfirmed),
        }
    }

    /// Returns the candidate's record and position. Returns `None` if the version was deleted, or is no longer current
    /// or noncurrent as `was_current` says.
    fn locate(
        &self,
        name: Name<'_>,
        id: Bytes16,
        was_current: bool,
        rules: &Lifecycle,
    ) -> Result<Option<(VersionRecord, Position)>> {
        let Some(newest) = read::newest_row(&self.rows, name)? else {
            return Ok(None);
        };

        if was_current {
            if newest.version_id != id {
                return Ok(None);
            }
            let is_only = newest.is_delete_marker()
                && read::next_older_row(&self.rows, name, &newest)?.is_none();
            return Ok(Some((newest, Position::Current { is_only })));
        }

        let Some(version) = self.record::<VersionRecord>(&name.version(id))? else {
            return Ok(None);
        };

        // Walk towards the newest version. The first successor shows when the version became noncurrent. Stop once
        // enough newer objects are counted for every rule. The newest version has a different row key, so the walk ends
        // without counting it.
        let max_kept_versions = rules.max_noncurrent_kept();
        let mut next = version.newer;
        let mut since_ms = None;
        let mut newer = 0;
        for _ in 0..NEWER_VERSIONS_MAX {
            if since_ms.is_some() && newer >= max_kept_versions {
                break;
            }
            let Some(id) = next else {
                break;
            };
            let Some(successor) = self.record::<VersionRecord>(&name.version(id))? else {
                break;
            };
            since_ms.get_or_insert(successor.supersedes_ms());
            next = successor.newer;
            newer += u32::from(!successor.is_delete_marker());
        }

        let since_ms = version.noncurrent_since_ms(since_ms.unwrap_or(newest.supersedes_ms()));
        Ok(Some((version, Position::Noncurrent { since_ms, newer })))
    }

    pub(crate) fn save_lifecycle(&mut self, command: &SaveLifecycle) -> Result<Outcome> {
        if let Some(clock) = &command.clock {
            self.rows.put(key::CLOCK.to_vec(), clock.to_row());
        }
        if let Some(progress) = &command.progress
            && self.bucket(&command.bucket)?.is_some()
        {
            self.rows
                .put(key::lifecycle(&command.bucket), progress.to_row());
        }
        Ok(Outcome::Done)
    }
}
