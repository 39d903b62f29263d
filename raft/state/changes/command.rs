//! The commands of targets, change logs and consumers.

use crate::state::generation::{
    DEFERRED_EVENTS_GENERATION, ESTIMATE_GENERATION, FAILOVER_GENERATION, OLDEST_GENERATION,
};
use crate::state::record::{ConsumerProgress, DeferredRecord, Owner, TargetRecord, TargetServer};

/// Creates, replaces or deletes a target.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeTarget {
    /// The target's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The revision that the target must have; `None` if it must not exist.
    #[prost(uint64, optional, tag = "2")]
    pub revision: Option<u64>,
    /// The new record; `None` to delete a target that no consumer uses.
    #[prost(message, optional, tag = "3")]
    pub new: Option<TargetRecord>,
}

impl ChangeTarget {
    pub(crate) fn generation(&self) -> u32 {
        match self.new.as_ref().and_then(|new| new.server.as_ref()) {
            Some(TargetServer::S3(server)) if server.allows_unencrypted => FAILOVER_GENERATION,
            _ => OLDEST_GENERATION,
        }
    }

    pub(crate) fn describe(&self) -> Option<String> {
        let action = match (self.revision, &self.new) {
            (_, None) => "remove",
            (None, Some(_)) => "add",
            (Some(_), Some(_)) => "change",
        };
        Some(format!("{action} the target {}", self.name))
    }

    /// Whether this release knows every value in the command, and can therefore execute it.
    pub(crate) fn is_known(&self) -> bool {
        self.new.as_ref().is_none_or(|new| new.server.is_some())
    }
}

/// Begins or extends the lease under which all changes of a bucket are logged.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct WatchBucket {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The lease lasts at least this long from now, milliseconds.
    #[prost(uint64, tag = "2")]
    pub lease_ms: u64,
    /// Whether the watcher may return with a cursor during that time.
    #[prost(bool, tag = "3")]
    pub is_resumable: bool,
}

/// Deletes at most [`TRIM_EVENTS`](crate::limits::TRIM_EVENTS) of a log's oldest events. Also removes an expired lease
/// and the consumers that have finished, and removes the log itself once it is empty and has no readers.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct TrimLog {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// No watcher needs the events up to this sequence number. Apply still keeps any of them that a consumer needs.
    #[prost(uint64, tag = "2")]
    pub through: u64,
}

/// Makes a node the owner of a consumer.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ClaimConsumer {
    /// The consumer's id.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The revision that the consumer must have.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    /// The new owner.
    #[prost(message, required, tag = "3")]
    pub owner: Owner,
}

/// Saves a consumer's progress. `deferred` and `resolved` together have at most
/// [`DEFERRED_PER_SAVE`](crate::limits::DEFERRED_PER_SAVE) entries.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SaveConsumer {
    /// The consumer's id.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The claim that the consumer must have.
    #[prost(message, required, tag = "2")]
    pub owner: Owner,
    /// The new progress.
    #[prost(message, required, tag = "3")]
    pub progress: ConsumerProgress,
    /// The versions or notifications that the consumer defers.
    #[prost(message, repeated, tag = "4")]
    pub deferred: Vec<DeferredRecord>,
    /// The versions or notifications that were deferred earlier, and are now done. Apply handles them before
    /// `deferred`.
    #[prost(message, repeated, tag = "5")]
    pub resolved: Vec<DeferredRecord>,
}

impl SaveConsumer {
    pub(crate) fn generation(&self) -> u32 {
        if self.progress.loss.is_some() {
            return FAILOVER_GENERATION;
        }
        if self.progress.estimate.is_some() {
            return ESTIMATE_GENERATION;
        }
        let mut records = self.deferred.iter().chain(&self.resolved);
        if records.any(|record| record.event.is_some()) {
            return DEFERRED_EVENTS_GENERATION;
        }
        OLDEST_GENERATION
    }
}

/// An operator's action on a consumer. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Steering {
    /// Acknowledges missed events, a recovery of the cluster, or a loss at the replica.
    Acknowledge = 0,
    /// Discards the notifications that have not been delivered.
    Discard = 1,
    /// Starts to compare the bucket with its replica. If a comparison is in progress, extends it to cover all changes
    /// so far.
    Verify = 2,
    /// Cancels the comparison in progress.
    CancelVerification = 3,
}

/// Changes a consumer's progress for an operator. The owner loses its claim.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct SteerConsumer {
    /// The consumer's id.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The stored [`Steering`]; read it with `steering()`.
    #[prost(enumeration = "Steering", tag = "2")]
    pub steering: i32,
}

impl SteerConsumer {
    pub(crate) fn describe(&self) -> Option<String> {
        let action = match self.steering() {
            Steering::Acknowledge => "acknowledge a gap in notifications or replication",
            Steering::Discard => "discard undelivered notifications",
            Steering::Verify => "verify a replica",
            Steering::CancelVerification => "cancel the verification of a replica",
        };
        Some(action.to_owned())
    }

    /// Whether this release knows every value in the command, and can therefore execute it.
    pub(crate) fn is_known(&self) -> bool {
        Steering::try_from(self.steering).is_ok()
    }
}
