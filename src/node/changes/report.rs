//! The parts of the status report that describe notifications and replication.
//!
//! The report describes each consumer of a bucket's change log as a [`Rule`], and sums the rules of each target in a
//! [`TargetLoad`].

use std::cmp::Reverse;
use std::collections::BTreeMap;

use raft::metadata::ConsumerState;
use raft::state::record::{ConsumerProgress, DeferredRecord, VerificationPhase};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::json::by_name;

/// The maximum number of rules in a status report.
const RULES_MAX: usize = 100;

/// What a rule is doing. `failing` takes precedence over the other states. Numbers are frozen.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    prost::Enumeration,
    Serialize,
    Deserialize,
    JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[repr(i32)]
pub enum RuleState {
    /// The rule follows the bucket's changes.
    Active = 0,
    /// The rule was removed, and is finishing the changes that were made before its removal.
    Removed = 1,
    /// The rule is copying the versions that already existed when the rule or its replica was created.
    Scanning = 2,
    /// The rule is searching the bucket for the versions whose changes were dropped from a full change log.
    Resynchronising = 3,
    /// Requests to the rule's target are failing.
    Failing = 4,
    /// The rule's replica has lost objects.
    Incomplete = 5,
}

/// A replication rule, or all notifications of one bucket for one target. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Rule {
    /// The rule's unique number, which is never reused.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The bucket.
    #[prost(string, tag = "2")]
    pub bucket: String,
    /// The target's name.
    #[prost(string, tag = "3")]
    pub target: String,
    /// The details of a replication rule; absent for notifications.
    #[prost(message, optional, tag = "4")]
    pub replication: Option<Replication>,
    /// What the rule is doing.
    #[prost(enumeration = "RuleState", tag = "5")]
    #[serde(deserialize_with = "crate::json::named::<RuleState, _>")]
    #[serde(serialize_with = "by_name::<RuleState, _, _>")]
    #[schemars(with = "Option<RuleState>")]
    pub state: i32,
    /// The number of the node that runs the rule.
    #[prost(uint32, optional, tag = "6")]
    pub node: Option<u32>,
    /// The age of the oldest change that has not reached the target, milliseconds; absent if the target is up to date.
    #[prost(uint64, optional, tag = "7")]
    pub lag_ms: Option<u64>,
    /// The number of the bucket's changes that the rule has not handled yet.
    #[prost(uint64, tag = "8")]
    pub backlog: u64,
    /// The number of notifications that were delivered, or of versions that were copied or updated.
    #[prost(uint64, tag = "9")]
    pub done: u64,
    /// The number of changes that were dropped from a full change log, and that the rule cannot make up for.
    #[prost(uint64, tag = "10")]
    pub missed: u64,
    /// Whether the cluster has been recovered since an operator last acknowledged the rule's missed changes.
    #[prost(bool, tag = "11")]
    pub was_recovered: bool,
    /// The last error; absent unless the target is failing.
    #[prost(string, optional, tag = "12")]
    pub last_error: Option<String>,
    /// The number of notifications in the backlog that the target has rejected, or that wait behind a rejected
    /// notification for the same key.
    #[prost(uint64, tag = "13")]
    pub held: u64,
    /// An example of a rejected notification.
    #[prost(message, optional, tag = "14")]
    pub refused: Option<FailedCopy>,
}

/// The details of a replication rule. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Replication {
    /// The rule's id in the bucket's configuration.
    #[prost(string, tag = "1")]
    pub id: String,
    /// The prefix of the keys that the rule replicates.
    #[prost(string, tag = "2")]
    pub prefix: String,
    /// The bucket at the target.
    #[prost(string, tag = "3")]
    pub replica: String,
    /// The number of versions that could not be copied, and are being retried.
    #[prost(uint64, tag = "4")]
    pub failed: u64,
    /// The running verification, or otherwise the last one.
    #[prost(message, optional, tag = "5")]
    pub verification: Option<Verification>,
    /// The progress of the rule's scan of the bucket; absent if no scan is running, or if the versions have not been
    /// counted yet.
    #[prost(message, optional, tag = "30")]
    pub scan: Option<ScanProgress>,
}

/// The progress of a bucket's initial replication, or of a later scan. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct ScanProgress {
    /// The number of versions and delete markers that were copied, were already at the replica, or have failed.
    #[prost(uint64, tag = "1")]
    pub done_versions: u64,
    /// The number of versions and delete markers that the scan covers. Later changes count in the rule's backlog
    /// instead.
    #[prost(uint64, tag = "2")]
    pub total_versions: u64,
    /// The size of the versions that are done, bytes.
    #[prost(uint64, tag = "3")]
    pub done_bytes: u64,
    /// The size of all versions, bytes.
    #[prost(uint64, tag = "4")]
    pub total_bytes: u64,
    /// The estimated time until the scan finishes, seconds; absent while the target is failing, or the rate is unknown.
    #[prost(uint64, optional, tag = "5")]
    pub eta_seconds: Option<u64>,
}

impl ScanProgress {
    fn new(progress: &ConsumerProgress, now_ms: u64) -> Option<ScanProgress> {
        let (Some(estimate), Some(_)) = (progress.estimate, &progress.scan) else {
            return None;
        };

        let end_ms = estimate
            .end_ms
            .filter(|end_ms| *end_ms > now_ms && progress.outage.is_none());
        Some(ScanProgress {
            done_versions: estimate.done.versions,
            total_versions: estimate.total.versions,
            done_bytes: estimate.done.bytes,
            total_bytes: estimate.total.bytes,
            eta_seconds: end_ms.map(|end_ms| (end_ms - now_ms).div_ceil(1000)),
        })
    }
}

/// A comparison of a bucket with its replica. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Verification {
    /// Whether the verification has finished.
    #[prost(bool, tag = "1")]
    pub is_done: bool,
    /// When the verification began, milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub started_ms: u64,
    /// The number of versions that were compared.
    #[prost(uint64, tag = "3")]
    pub compared: u64,
    /// The number of compared versions that were copied or updated.
    #[prost(uint64, tag = "4")]
    pub repaired: u64,
    /// The number of versions that could not be compared or repaired.
    #[prost(uint64, tag = "5")]
    pub failed: u64,
    /// The number of keys that have a current object only at the replica. The verification does not change them.
    #[prost(uint64, tag = "6")]
    pub surplus: u64,
    /// The first few of the keys that `surplus` counts.
    #[prost(string, repeated, tag = "7")]
    pub surplus_keys: Vec<String>,
    /// The number of keys whose current object is not current at the replica.
    #[prost(uint64, tag = "8")]
    pub differing: u64,
    /// The first few of the keys that `differing` counts.
    #[prost(string, repeated, tag = "9")]
    pub differing_keys: Vec<String>,
}

/// A version that cannot be replicated, or a notification that its target has rejected. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct FailedCopy {
    /// The object's bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The object's key.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The object's version id.
    #[prost(string, tag = "3")]
    pub version_id: String,
    /// The last error.
    #[prost(string, tag = "4")]
    pub error: String,
    /// The `eventName` of the notification; absent for replication.
    #[prost(string, optional, tag = "5")]
    pub event: Option<String>,
}

impl FailedCopy {
    /// Returns one of a consumer's failures.
    fn example(state: &ConsumerState) -> Option<FailedCopy> {
        let record = state.first_failure.as_ref()?;
        // A deferred notification briefly has no error after the target has accepted the notification before it.
        (!record.error.is_empty()).then(|| FailedCopy::new(&state.record.bucket, record))
    }

    pub(crate) fn new(bucket: &str, record: &DeferredRecord) -> FailedCopy {
        let event = record.event.as_ref();
        FailedCopy {
            bucket: bucket.to_owned(),
            key: record.key.clone(),
            version_id: record.version.public_id(),
            error: record.error.clone(),
            event: event.map(|event| s3::events::name(event.kind()).to_owned()),
        }
    }
}

/// The sums over all rules of one target. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct TargetLoad {
    /// The target's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Whether the target is an S3 server, which receives replicas rather than notifications.
    #[prost(bool, tag = "2")]
    pub is_s3: bool,
    /// The number of changes that the target's rules have not handled yet.
    #[prost(uint64, tag = "3")]
    pub backlog: u64,
    /// The age of the oldest change in the backlog, milliseconds. Unlike a rule's lag, this age ignores scans and
    /// failed versions.
    #[prost(uint64, tag = "4")]
    pub backlog_age_ms: u64,
    /// The longest current outage of any of the target's rules.
    #[prost(message, optional, tag = "5")]
    pub outage: Option<Outage>,
    /// The number of changes that the target's rules have missed.
    #[prost(uint64, tag = "6")]
    pub missed: u64,
    /// Whether the cluster has been recovered since an operator last acknowledged the missed changes of one of the
    /// target's rules.
    #[prost(bool, tag = "7")]
    pub was_recovered: bool,
    /// The number of versions that cannot be copied to the target, or of notifications that its rejections hold up.
    #[prost(uint64, tag = "8")]
    pub failed: u64,
    /// An example of a failed version or a rejected notification.
    #[prost(message, optional, tag = "9")]
    pub failed_example: Option<FailedCopy>,
    /// The number of the target's rules that are copying existing versions.
    #[prost(uint32, tag = "10")]
    pub scanning: u32,
    /// The number of the target's rules that are searching for versions whose changes were dropped from a full change
    /// log.
    #[prost(uint32, tag = "11")]
    pub resynchronising: u32,
    /// An example of an object that the target has lost, as `BUCKET/KEY`.
    #[prost(string, optional, tag = "20")]
    pub lost_example: Option<String>,
}

/// A period in which every request of a rule to its target has failed. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct Outage {
    /// The rule's bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// How long the outage has lasted, milliseconds.
    #[prost(uint64, tag = "2")]
    pub duration_ms: u64,
    /// The last error.
    #[prost(string, tag = "3")]
    pub error: String,
}

/// The cluster's epoch, which changes with each recovery, and the time when the report is built.
#[derive(Clone, Copy)]
pub(crate) struct Moment {
    pub epoch: u32,
    pub now_ms: u64,
}

/// Returns what a consumer is doing, regardless of any outage of its target.
fn activity(state: &ConsumerState) -> RuleState {
    let record = &state.record;
    match &record.progress.scan {
        _ if record.end.is_some() => RuleState::Removed,
        _ if record.rule.is_some() && state.overrun > 0 => RuleState::Resynchronising,
        Some(scan) if scan.from.is_some() => RuleState::Resynchronising,
        Some(_) => RuleState::Scanning,
        None if state.lost_key().is_some() => RuleState::Incomplete,
        None => RuleState::Active,
    }
}

impl Rule {
    pub(crate) fn new(state: &ConsumerState, moment: Moment) -> Rule {
        let record = &state.record;
        let progress = &record.progress;
        let verification = progress
            .verification
            .clone()
            .map(|verification| Verification {
                is_done: verification.phase() == VerificationPhase::Done,
                started_ms: verification.started_ms,
                compared: verification.compared,
                repaired: verification.repaired,
                failed: verification.failed,
                surplus: verification.surplus,
                surplus_keys: verification.surplus_keys,
                differing: verification.differing,
                differing_keys: verification.differing_keys,
            });

        let replication = record.rule.as_ref().map(|rule| Replication {
            id: rule.id.clone(),
            prefix: rule.prefix.clone(),
            replica: rule.bucket.clone(),
            failed: record.failed,
            verification,
            scan: ScanProgress::new(progress, moment.now_ms),
        });

        let last_error = state.outage().map(|outage| outage.error.clone());
        let rule_state = if last_error.is_some() {
            RuleState::Failing
        } else {
            activity(state)
        };

        Rule {
            number: record.id,
            bucket: record.bucket.clone(),
            target: record.target.clone(),
            replication,
            state: rule_state.into(),
            node: record.owner.map(|owner| owner.node),
            lag_ms: state
                .oldest_pending_ms()
                .map(|ms| moment.now_ms.saturating_sub(ms)),
            backlog: state.pending(),
            done: progress.done,
            missed: state.missed(),
            was_recovered: record.epoch != moment.epoch,
            last_error,
            held: record.held(),
            refused: match record.rule {
                Some(_) => None,
                None => FailedCopy::example(state),
            },
        }
    }

    /// Describes at most [`RULES_MAX`] consumers. If there are more, prefers those with an outage or missed changes,
    /// and then those that are furthest behind.
    pub(crate) fn worst(consumers: &[ConsumerState], moment: Moment) -> Vec<Rule> {
        let mut sorted: Vec<&ConsumerState> = consumers.iter().collect();
        if sorted.len() > RULES_MAX {
            sorted.select_nth_unstable_by_key(RULES_MAX, |state| {
                let has_problem = state.outage().is_some() || state.missed() > 0;
                (
                    Reverse(has_problem),
                    state.oldest_pending_ms().unwrap_or(u64::MAX),
                    state.record.id,
                )
            });
            sorted.truncate(RULES_MAX);
            sorted.sort_by_key(|state| (&state.record.bucket, state.record.id));
        }

        sorted
            .into_iter()
            .map(|state| Rule::new(state, moment))
            .collect()
    }
}

impl TargetLoad {
    /// Sums the consumers by target.
    pub(crate) fn all(consumers: &[ConsumerState], moment: Moment) -> Vec<TargetLoad> {
        let mut loads: BTreeMap<&str, TargetLoad> = BTreeMap::new();
        for state in consumers {
            let record = &state.record;
            let load = loads.entry(&record.target).or_insert_with(|| TargetLoad {
                name: record.target.clone(),
                is_s3: record.rule.is_some(),
                ..TargetLoad::default()
            });
            load.add(state, moment);
        }
        loads.into_values().collect()
    }

    fn add(&mut self, state: &ConsumerState, moment: Moment) {
        let record = &state.record;
        let age_ms = |time_ms| moment.now_ms.saturating_sub(time_ms);

        self.backlog += state.pending();
        self.missed += state.missed();
        self.was_recovered |= record.epoch != moment.epoch;

        self.backlog_age_ms = self
            .backlog_age_ms
            .max(state.oldest_event_ms.map_or(0, age_ms));

        // Count the age of waiting versions only if none has failed, because `deferred_since_ms` covers both kinds.
        if record.waiting > 0 && record.failed == 0 {
            self.backlog_age_ms = self
                .backlog_age_ms
                .max(record.progress.deferred_since_ms.map_or(0, age_ms));
        }

        if let Some(outage) = state.outage()
            && self
                .outage
                .as_ref()
                .is_none_or(|longest| longest.duration_ms < age_ms(outage.since_ms))
        {
            self.outage = Some(Outage {
                bucket: record.bucket.clone(),
                duration_ms: age_ms(outage.since_ms),
                error: outage.error.clone(),
            });
        }

        match activity(state) {
            RuleState::Removed if record.rule.is_some() => return,
            RuleState::Scanning => self.scanning += 1,
            RuleState::Resynchronising => self.resynchronising += 1,
            RuleState::Incomplete => {
                self.lost_example = state
                    .lost_key()
                    .map(|key| format!("{}/{key}", record.bucket));
            }
            RuleState::Active | RuleState::Removed | RuleState::Failing => {}
        }

        self.failed += record.failed;
        if self.failed_example.is_none() {
            self.failed_example = FailedCopy::example(state);
        }
    }
}
