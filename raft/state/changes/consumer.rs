//! The records of consumers, and of the versions and notifications that they have deferred (`r/` rows). Field numbers
//! are frozen.
//!
//! A consumer *defers* an event that it cannot finish now. It stores the event's version or notification in a row of
//! its own, and advances its cursor past the event.

use crate::state::record::{Bytes16, EventRecord, Record, ReplicationRule, VersionSummary};

/// A reader of one bucket's change log. It handles either all notifications for one target, or one replication rule.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ConsumerRecord {
    /// The consumer's id, which is never reused.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The bucket.
    #[prost(string, tag = "2")]
    pub bucket: String,
    /// The target's name.
    #[prost(string, tag = "3")]
    pub target: String,
    /// The replication rule; `None` for notifications.
    #[prost(message, optional, tag = "4")]
    pub rule: Option<ReplicationRule>,
    /// The last event that the consumer must handle. It is set once the consumer's rule or bucket has been deleted. For
    /// replication, which stops immediately, it is then 0.
    #[prost(uint64, optional, tag = "5")]
    pub end: Option<u64>,
    /// The node that has claimed the consumer.
    #[prost(message, optional, tag = "6")]
    pub owner: Option<Owner>,
    /// Increases with each claim and each save, so that other nodes see whether the owner is alive.
    #[prost(uint64, tag = "7")]
    pub revision: u64,
    /// The state that the owner saves.
    #[prost(message, required, tag = "8")]
    pub progress: ConsumerProgress,
    /// The number of the consumer's `r/` rows in the state [`DeferredState::Waiting`].
    #[prost(uint64, tag = "9")]
    pub waiting: u64,
    /// The number of the consumer's `r/` rows in the state [`DeferredState::Failed`].
    #[prost(uint64, tag = "10")]
    pub failed: u64,
    /// The cluster's [epoch](crate::state::record::SettingsRecord::epoch) when the consumer was created, or when an
    /// operator last acknowledged its gaps. If the cluster's epoch differs, a recovery may have lost events.
    #[prost(uint32, tag = "11")]
    pub epoch: u32,
    /// An operator has discarded the notifications up to this sequence number, so the owner deletes their rows.
    #[prost(uint64, tag = "12")]
    pub discarded: u64,
}

impl ConsumerRecord {
    /// Returns the last event that the consumer must handle so far, in a log that ends at `last`.
    pub fn goal(&self, last: u64) -> u64 {
        self.end.map_or(last, |end| end.min(last))
    }

    /// Whether the consumer will handle no further event.
    pub fn has_ended(&self) -> bool {
        self.end.is_some_and(|end| self.progress.cursor >= end)
    }

    /// Returns the number of notifications that the target has rejected, or that wait behind a rejected notification
    /// for the same key.
    pub fn held(&self) -> u64 {
        if self.rule.is_none() { self.failed } else { 0 }
    }

    /// Whether the consumer has ended, and has nothing left to clean up or to report. `epoch` is the cluster's current
    /// epoch.
    pub fn is_removable(&self, epoch: u32) -> bool {
        // A consumer of notifications (one without a `rule`) that may have missed events is kept, to report that.
        let has_gap = self.progress.missed > 0 || self.epoch != epoch;
        let has_rows = self.waiting > 0 || self.failed > 0;
        self.has_ended() && !has_rows && (self.rule.is_some() || !has_gap)
    }
}

impl Record for ConsumerRecord {
    const NAME: &'static str = "consumer record";
}

/// The holder of a consumer's claim.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Owner {
    /// The member's number.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// A random number that identifies the claim.
    #[prost(fixed64, tag = "2")]
    pub claim: u64,
}

/// The progress of a consumer. Times are milliseconds since 1970.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ConsumerProgress {
    /// All events up to this sequence number were handled, deferred, or counted as missed.
    #[prost(uint64, tag = "1")]
    pub cursor: u64,
    /// The number of events that were trimmed before the consumer had read them, and that no scan can make up for.
    #[prost(uint64, tag = "2")]
    pub missed: u64,
    /// The number of notifications that were delivered, or of versions that were copied or updated.
    #[prost(uint64, tag = "3")]
    pub done: u64,
    /// Set while requests to the target are failing.
    #[prost(message, optional, tag = "4")]
    pub outage: Option<TargetOutage>,
    /// Set while replication lists the bucket to find versions that have no event in the change log.
    #[prost(message, optional, tag = "5")]
    pub scan: Option<Scan>,
    /// The running or the last verification.
    #[prost(message, optional, tag = "6")]
    pub verification: Option<Verification>,
    /// The earliest time since which any deferred version may have been waiting.
    #[prost(uint64, optional, tag = "7")]
    pub deferred_since_ms: Option<u64>,
    /// The identity of the replica. If a different replica responds at the same address, all versions are copied again.
    #[prost(message, optional, tag = "8")]
    pub replica: Option<Bytes16>,
    /// The identities of the replica and of all buckets that it replicates to. They are used to detect replication
    /// loops.
    #[prost(message, repeated, tag = "9")]
    pub downstream: Vec<Bytes16>,
    /// Set while spot checks find that the replica is missing objects that were copied to it. Since generation 9.
    #[prost(message, optional, tag = "20")]
    pub loss: Option<ReplicaLoss>,
    /// The progress of `scan`. It is set once the scan's versions have been counted.
    #[prost(message, optional, tag = "30")]
    pub estimate: Option<ScanEstimate>,
}

/// The progress of a [`Scan`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ScanEstimate {
    /// The versions that were copied, were found at the replica, or have failed.
    #[prost(message, required, tag = "1")]
    pub done: VersionCount,
    /// All versions that the scan covers, as of the time when they were counted.
    #[prost(message, required, tag = "2")]
    pub total: VersionCount,
    /// When the scan is expected to end, milliseconds since 1970; `None` while its pace is unknown.
    #[prost(uint64, optional, tag = "3")]
    pub end_ms: Option<u64>,
}

/// A number of versions, with their size. Subtraction stops at zero.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct VersionCount {
    /// The versions, including delete markers.
    #[prost(uint64, tag = "1")]
    pub versions: u64,
    /// Their size, bytes.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
}

impl std::ops::Add for VersionCount {
    type Output = VersionCount;

    fn add(self, other: VersionCount) -> VersionCount {
        VersionCount {
            versions: self.versions + other.versions,
            bytes: self.bytes + other.bytes,
        }
    }
}

impl std::ops::Sub for VersionCount {
    type Output = VersionCount;

    fn sub(self, other: VersionCount) -> VersionCount {
        VersionCount {
            versions: self.versions.saturating_sub(other.versions),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }
}

/// The finding that a replica has lost objects.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ReplicaLoss {
    /// The key of one lost object.
    #[prost(string, tag = "1")]
    pub key: String,
    /// Whether most objects of the sample were missing.
    #[prost(bool, tag = "2")]
    pub is_widespread: bool,
    /// When an operator acknowledged the loss, milliseconds since 1970.
    #[prost(uint64, optional, tag = "3")]
    pub acknowledged_ms: Option<u64>,
}

/// A period in which every attempt to use a target has failed.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct TargetOutage {
    /// When the outage began, milliseconds since 1970.
    #[prost(uint64, tag = "1")]
    pub since_ms: u64,
    /// The last error.
    #[prost(string, tag = "2")]
    pub error: String,
}

/// A listing of a bucket that finds the versions whose last change has a sequence number in a given range.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Scan {
    /// The keys up to this one are done.
    #[prost(string, tag = "1")]
    pub after_key: String,
    /// The range begins after this sequence number; `None` if the range has no lower bound.
    #[prost(uint64, optional, tag = "2")]
    pub from: Option<u64>,
    /// The last number of the range.
    #[prost(uint64, tag = "3")]
    pub until: u64,
    /// The time since which these versions have been waiting, milliseconds since 1970.
    #[prost(uint64, tag = "4")]
    pub since_ms: u64,
}

impl Scan {
    /// Whether the scan has yet to handle a version with this key and
    /// [sequence](crate::state::record::VersionRecord::sequence).
    pub fn awaits(&self, key: &str, sequence: u64) -> bool {
        key > self.after_key.as_str()
            && sequence <= self.until
            && self.from.is_none_or(|from| sequence > from)
    }
}

/// The phases of a verification, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum VerificationPhase {
    /// The listings of both buckets are compared, and the replica is repaired.
    Source = 0,
    /// In version 0.3, this phase looked up each object of the replica at the source. It is now treated like `Source`.
    Replica = 1,
    /// The verification waits until the changes up to its `until` are replicated, and retries the deferred versions.
    Backlog = 2,
    /// The verification has finished.
    Done = 3,
}

/// A comparison of a bucket with its replica.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Verification {
    /// The stored [`VerificationPhase`]; read it with `phase()`.
    #[prost(enumeration = "VerificationPhase", tag = "1")]
    pub phase: i32,
    /// In this phase, the keys up to this one are done.
    #[prost(string, tag = "2")]
    pub after_key: String,
    /// When the verification began, milliseconds since 1970.
    #[prost(uint64, tag = "3")]
    pub started_ms: u64,
    /// The log's last sequence number when the verification was last requested, or when its first phase ended. Later
    /// changes are left to ordinary replication.
    #[prost(uint64, tag = "4")]
    pub until: u64,
    /// The number of versions that were compared.
    #[prost(uint64, tag = "5")]
    pub compared: u64,
    /// The number of compared versions that were copied or updated.
    #[prost(uint64, tag = "6")]
    pub repaired: u64,
    /// The number of versions that could not be compared or repaired.
    #[prost(uint64, tag = "7")]
    pub failed: u64,
    /// The number of keys that have a current object only at the replica. These keys are left unchanged.
    #[prost(uint64, tag = "8")]
    pub surplus: u64,
    /// The first few keys that `surplus` counts.
    #[prost(string, repeated, tag = "9")]
    pub surplus_keys: Vec<String>,
    /// The number of keys whose current object is not current at the replica.
    #[prost(uint64, tag = "10")]
    pub differing: u64,
    /// The first few keys that `differing` counts.
    #[prost(string, repeated, tag = "11")]
    pub differing_keys: Vec<String>,
}

/// Why replication has deferred a version. A deferred notification is always `Failed`. The numbers are part of row
/// keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum DeferredState {
    /// Copying the version now would hold up other versions.
    Waiting = 0,
    /// Copying the version has failed, and is retried periodically.
    Failed = 1,
}

/// A version or a notification that a consumer has deferred, so that the cursor can advance past its event.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct DeferredRecord {
    /// The version's key.
    #[prost(string, tag = "1")]
    pub key: String,
    /// The version.
    #[prost(message, required, tag = "2")]
    pub version: VersionSummary,
    /// The stored [`DeferredState`]; read it with `state()`.
    #[prost(enumeration = "DeferredState", tag = "3")]
    pub state: i32,
    /// The sequence number of the version's last change.
    #[prost(uint64, tag = "4")]
    pub sequence: u64,
    /// The time since which the version has been waiting, milliseconds since 1970.
    #[prost(uint64, tag = "5")]
    pub since_ms: u64,
    /// Whether a client has deleted the version, so that it must be deleted at the replica too.
    #[prost(bool, tag = "6")]
    pub is_deleted: bool,
    /// The cause of the failure; empty for a notification that waits for an earlier notification.
    #[prost(string, tag = "7")]
    pub error: String,
    /// The event of a notification, which may have been trimmed from the log; `None` for replication.
    #[prost(message, optional, boxed, tag = "8")]
    pub event: Option<Box<EventRecord>>,
}

impl Record for DeferredRecord {
    const NAME: &'static str = "record of a deferred version";

    fn check(&self) -> Result<(), &'static str> {
        DeferredState::try_from(self.state).map_err(|_| "unknown state")?;
        crate::state::key::Name::new("-", &self.key).map_err(|_| "invalid key")?;
        self.event.as_deref().map_or(Ok(()), EventRecord::check)
    }
}
