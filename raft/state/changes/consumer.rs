//! The records of consumers, and of the versions and notifications that they have set aside (`r/` rows). Field numbers are frozen.

use crate::state::record::{Bytes16, EventRecord, Record, ReplicationRule, VersionSummary};

/// A reader of one bucket's change log: all notifications for one target, or one replication rule.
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
    /// Set once the consumer's rule or bucket is gone: the last event that it must handle.
    #[prost(uint64, optional, tag = "5")]
    pub end: Option<u64>,
    /// The node that works on it.
    #[prost(message, optional, tag = "6")]
    pub owner: Option<Owner>,
    /// Increases with each claim and each save, so that other nodes see whether the owner is alive.
    #[prost(uint64, tag = "7")]
    pub revision: u64,
    /// The state that the owner saves.
    #[prost(message, required, tag = "8")]
    pub progress: ConsumerProgress,
    /// The number of its `r/` rows in the state [`DeferredState::Waiting`].
    #[prost(uint64, tag = "9")]
    pub waiting: u64,
    /// The number of its `r/` rows in the state [`DeferredState::Failed`].
    #[prost(uint64, tag = "10")]
    pub failed: u64,
    /// The cluster's epoch when the consumer was created, or when an operator last acknowledged its gaps.
    #[prost(uint32, tag = "11")]
    pub epoch: u32,
    /// An operator has given up the notifications up to this sequence number, so the owner deletes their rows.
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

    /// Returns the number of notifications that were refused, or wait for a refused one of their key.
    pub fn held(&self) -> u64 {
        if self.rule.is_none() { self.failed } else { 0 }
    }

    /// Whether it has ended, and nothing is left to clean up or to report in this `epoch` of the cluster.
    pub fn is_removable(&self, epoch: u32) -> bool {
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

/// How far a consumer has come. Times are milliseconds since 1970.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ConsumerProgress {
    /// All events up to this sequence number were handled, set aside, or counted as missed.
    #[prost(uint64, tag = "1")]
    pub cursor: u64,
    /// The events that were trimmed before the consumer had read them, and that nothing makes up for.
    #[prost(uint64, tag = "2")]
    pub missed: u64,
    /// The notifications that were delivered, or the versions that were copied or updated.
    #[prost(uint64, tag = "3")]
    pub done: u64,
    /// Set while the target fails.
    #[prost(message, optional, tag = "4")]
    pub outage: Option<TargetOutage>,
    /// Set while replication lists the bucket for versions that the change log does not announce.
    #[prost(message, optional, tag = "5")]
    pub scan: Option<Scan>,
    /// The running or the last verification.
    #[prost(message, optional, tag = "6")]
    pub verification: Option<Verification>,
    /// No version that is set aside has changed before this time.
    #[prost(uint64, optional, tag = "7")]
    pub deferred_since_ms: Option<u64>,
    /// Identifies the replica. If another one responds at its address, all versions are copied again.
    #[prost(message, optional, tag = "8")]
    pub replica: Option<Bytes16>,
    /// The identities of the replica and of all buckets that it replicates to, by which loops are found.
    #[prost(message, repeated, tag = "9")]
    pub downstream: Vec<Bytes16>,
    /// Set while a spot check finds that the replica lacks what was copied there. Since generation 9.
    #[prost(message, optional, tag = "20")]
    pub loss: Option<ReplicaLoss>,
    /// How far `scan` has come, once its versions are counted.
    #[prost(message, optional, tag = "30")]
    pub estimate: Option<ScanEstimate>,
}

/// How far a [`Scan`] has come.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ScanEstimate {
    /// The versions that were copied, were found at the replica, or have failed.
    #[prost(message, required, tag = "1")]
    pub done: VersionCount,
    /// All versions of the scan, when they were counted.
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
    /// The key of one of them.
    #[prost(string, tag = "1")]
    pub key: String,
    /// Whether most objects of the sample were gone.
    #[prost(bool, tag = "2")]
    pub is_widespread: bool,
    /// When an operator has accepted it, milliseconds since 1970.
    #[prost(uint64, optional, tag = "3")]
    pub acknowledged_ms: Option<u64>,
}

/// A time in which every attempt to use a target has failed.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct TargetOutage {
    /// When it began.
    #[prost(uint64, tag = "1")]
    pub since_ms: u64,
    /// The last error.
    #[prost(string, tag = "2")]
    pub error: String,
}

/// A listing of the versions whose last change has a sequence number in a range.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Scan {
    /// The keys up to this one are done.
    #[prost(string, tag = "1")]
    pub after_key: String,
    /// The range begins after this number; `None` if it has all earlier versions.
    #[prost(uint64, optional, tag = "2")]
    pub from: Option<u64>,
    /// The last number of the range.
    #[prost(uint64, tag = "3")]
    pub until: u64,
    /// Since when the versions have been waiting.
    #[prost(uint64, tag = "4")]
    pub since_ms: u64,
}

impl Scan {
    /// Whether the scan has yet to handle a version with this key and [sequence](crate::state::record::VersionRecord::sequence).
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
    /// In version 0.3, each object of the replica was looked up at the source. Now the same as the first phase.
    Replica = 1,
    /// The changes up to the verification's `until` are awaited, and the versions that were set aside are tried.
    Backlog = 2,
    /// It has ended.
    Done = 3,
}

/// A comparison of a bucket with its replica.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Verification {
    /// Read it with `phase()`.
    #[prost(enumeration = "VerificationPhase", tag = "1")]
    pub phase: i32,
    /// In this phase, the keys up to this one are done.
    #[prost(string, tag = "2")]
    pub after_key: String,
    /// When it began.
    #[prost(uint64, tag = "3")]
    pub started_ms: u64,
    /// The end of the log when it was last asked for, or when its first phase ended. Later changes are left to replication.
    #[prost(uint64, tag = "4")]
    pub until: u64,
    /// The versions that were compared.
    #[prost(uint64, tag = "5")]
    pub compared: u64,
    /// Those of them that were copied or updated.
    #[prost(uint64, tag = "6")]
    pub repaired: u64,
    /// The versions that could not be compared or repaired.
    #[prost(uint64, tag = "7")]
    pub failed: u64,
    /// The keys that have a current object only at the replica. They are left as they are.
    #[prost(uint64, tag = "8")]
    pub surplus: u64,
    /// The first of those keys.
    #[prost(string, repeated, tag = "9")]
    pub surplus_keys: Vec<String>,
    /// The keys whose current object is not current at the replica.
    #[prost(uint64, tag = "10")]
    pub differing: u64,
    /// The first of those keys.
    #[prost(string, repeated, tag = "11")]
    pub differing_keys: Vec<String>,
}

/// Why replication has set a version aside. The numbers are part of row keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum DeferredState {
    /// Its copy would hold up other versions.
    Waiting = 0,
    /// Its copy has failed, and is retried from time to time.
    Failed = 1,
}

/// A version or a notification that a consumer has set aside, so that the cursor can pass it.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct DeferredRecord {
    /// The version's key.
    #[prost(string, tag = "1")]
    pub key: String,
    /// The version.
    #[prost(message, required, tag = "2")]
    pub version: VersionSummary,
    /// Read it with `state()`.
    #[prost(enumeration = "DeferredState", tag = "3")]
    pub state: i32,
    /// The sequence number of its last change.
    #[prost(uint64, tag = "4")]
    pub sequence: u64,
    /// Since when it has been waiting, milliseconds since 1970.
    #[prost(uint64, tag = "5")]
    pub since_ms: u64,
    /// Whether a client has deleted it, and the replica must follow.
    #[prost(bool, tag = "6")]
    pub is_deleted: bool,
    /// Why it has failed; empty for a notification that waits for an earlier one.
    #[prost(string, tag = "7")]
    pub error: String,
    /// The event of a notification, which the log may no longer have; `None` for replication.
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
