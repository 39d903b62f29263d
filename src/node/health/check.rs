//! The results of the health checks, as `status` and the admin API report them.

use schemars::JsonSchema;
use serde::Serialize;

use super::report::json_name;
use crate::json::by_name;

/// How serious a check or a finding is. Numbers are frozen.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration, Serialize, JsonSchema,
)]
#[serde(rename_all = "UPPERCASE")]
#[repr(i32)]
pub enum Severity {
    /// No action is needed.
    Ok = 0,
    /// Something is down, faulty or not fully redundant.
    Warn = 1,
    /// Requests fail, or data is at risk now.
    Error = 2,
}

/// What a check has found. Alert rules select checks by [`CheckKind::name`], so do not rename a
/// variant. The checks of a finding are listed in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckKind {
    /// The reporting node is starting or has no quorum.
    NoQuorum,
    /// No node can serve S3.
    NoNodeReady,
    /// Too few drives work and have room for new objects.
    WritesImpossible,
    /// Blobs have too few intact shards.
    Lost,
    /// Blobs cannot be read until nodes or drives return.
    Unavailable,
    /// Blobs that should be redundant cannot lose another shard.
    Critical,
    /// A node's metadata has failed its check.
    MetadataInconsistent,
    /// A drive's contents and the metadata may not belong together, so the drive keeps the shards that the metadata
    /// does not refer to.
    SweepHeld,
    /// Too few of a node's drives hold a current mirror of its metadata.
    MetadataCopies,
    /// A node cannot write a checkpoint of its metadata.
    CheckpointFailing,
    /// A running node has rebuilt its damaged metadata store.
    MetadataRebuilt,
    /// Blobs are not fully redundant, but can lose another shard.
    Degraded,
    /// Shards share a failure domain needlessly, or are on a draining drive.
    Misplaced,
    /// Blobs cannot be repaired or moved now.
    Stuck,
    /// A node is down.
    NodeDown,
    /// A node is up, but still marked out.
    NodeOut,
    /// A node did not send its report in time.
    NodeSilent,
    /// A node is up, but cannot serve S3.
    NodeNotReady,
    /// A node was left out when the cluster was recovered.
    NodeDetached,
    /// A node reports a [`super::Warning`].
    NodeWarning,
    /// The index of a node's shards uses most of its memory limit.
    IndexMemory,
    /// A node has a master key, but the cluster does not encrypt.
    EncryptionOff,
    /// A node cannot reach a node that others can reach.
    Partition,
    /// Links between nodes keep breaking or are very slow.
    LinkFaulty,
    /// A node is verifying shards that reads could not use.
    SuspectShards,
    /// A drive is missing, hung or failing.
    DriveFault,
    /// A drive is still loading its index.
    DriveOpening,
    /// A drive keeps corrupting shards.
    DriveCorrupting,
    /// A drive has not checked its contents yet.
    DriveUnverified,
    /// A drive works, but is still marked out.
    DriveOut,
    /// A drive hangs or fails repeatedly.
    DriveUnstable,
    /// A drive is slow.
    DriveSlow,
    /// A drive has no room for new objects.
    DriveFull,
    /// A drive has little room left.
    DriveAlmostFull,
    /// Blobs stay on the other class of drives, because drives are full or down.
    ClassSpilled,
    /// A bucket's history has reached its size limit.
    HistoryFull,
    /// A bucket's history has timestamps that are far ahead of the clock.
    HistoryMisdated,
    /// A rewind has stopped before it was complete, and still keeps its view of the bucket from expiring.
    RewindIncomplete,
    /// A background job failed recently.
    JobFailing,
    /// The operator has not confirmed a recovery.
    RecoveryUnconfirmed,
    /// Every attempt to use a target fails.
    TargetFailing,
    /// A target works, but has not received changes that were made long ago.
    TargetBehind,
    /// Changes will never reach a target, or may not have reached it.
    ChangesMissed,
    /// A target does not accept some notifications.
    NotificationRefused,
    /// Versions cannot be replicated.
    ReplicationFailed,
    /// Replication is scanning a bucket, because the bucket's change log overflowed.
    ReplicationResynchronising,
    /// Replication is copying the versions that existed before its rule.
    ReplicationScanning,
    /// A node was admitted, but has not started serving yet.
    NodeJoining,
    /// A node is being removed.
    NodeLeaving,
    /// A node is being drained.
    NodeDraining,
    /// A drive is being drained.
    DriveDraining,
    /// A drive has had corrupt shards, and has not passed a scrub since.
    DriveHadCorruption,
    /// A node uses a slower way of doing I/O.
    Fallback,
    /// Several drives are on one disk.
    SharedFileSystem,
    /// The nodes run different versions.
    Upgrade,
    /// The CA is being replaced.
    CaRotation,
    /// A machine outside the cluster may have the CA's key.
    CaExposed,
    /// The cluster has one node, with several drives.
    SingleNode,
    /// The cluster has one node, with one drive.
    SingleDrive,
    /// The cluster has two nodes, and needs both for a quorum.
    TwoNodes,
    /// The drives cannot hold the pinned profile.
    PinnedProfile,
    /// The cluster keeps an earlier profile, because the default profile would tolerate fewer failures.
    KeptProfile,
    /// Blobs have a profile other than the cluster's.
    OtherProfile,
    /// Shards are moving to even out the drives.
    Rebalance,
    /// Blobs are moving to their class of drives.
    Transition,
    /// The drives of a class are too few to hold its blobs alone.
    ClassTooSmall,
    /// The cluster has both classes of drives, but does not place blobs by class.
    ClassesUnused,
}

impl CheckKind {
    /// Returns the name in `status --json` and in the metrics, such as `no_quorum`.
    pub fn name(self) -> String {
        json_name(self)
    }

    /// Returns the severity of a check of this kind.
    pub fn severity(self) -> Severity {
        match self {
            Self::NoQuorum
            | Self::NoNodeReady
            | Self::WritesImpossible
            | Self::Lost
            | Self::Unavailable
            | Self::MetadataInconsistent
            | Self::SweepHeld
            | Self::Critical => Severity::Error,
            Self::Degraded
            | Self::MetadataCopies
            | Self::CheckpointFailing
            | Self::Misplaced
            | Self::Stuck
            | Self::NodeDown
            | Self::NodeOut
            | Self::NodeSilent
            | Self::NodeNotReady
            | Self::NodeDetached
            | Self::NodeWarning
            | Self::IndexMemory
            | Self::EncryptionOff
            | Self::Partition
            | Self::LinkFaulty
            | Self::SuspectShards
            | Self::DriveFault
            | Self::DriveOpening
            | Self::DriveCorrupting
            | Self::DriveUnverified
            | Self::DriveOut
            | Self::DriveUnstable
            | Self::DriveSlow
            | Self::DriveFull
            | Self::DriveAlmostFull
            | Self::ClassSpilled
            | Self::HistoryFull
            | Self::HistoryMisdated
            | Self::RewindIncomplete
            | Self::JobFailing
            | Self::RecoveryUnconfirmed
            | Self::TargetFailing
            | Self::TargetBehind
            | Self::ChangesMissed
            | Self::NotificationRefused
            | Self::ReplicationFailed
            | Self::ReplicationResynchronising => Severity::Warn,
            Self::ReplicationScanning
            | Self::NodeJoining
            | Self::NodeLeaving
            | Self::NodeDraining
            | Self::DriveDraining
            | Self::DriveHadCorruption
            | Self::MetadataRebuilt
            | Self::Fallback
            | Self::SharedFileSystem
            | Self::Upgrade
            | Self::CaRotation
            | Self::CaExposed
            | Self::SingleNode
            | Self::SingleDrive
            | Self::TwoNodes
            | Self::PinnedProfile
            | Self::KeptProfile
            | Self::OtherProfile
            | Self::Transition
            | Self::ClassTooSmall
            | Self::ClassesUnused
            | Self::Rebalance => Severity::Ok,
        }
    }
}

/// One problem or note. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct Check {
    /// The name of the check. A name occurs once for each node, drive or job that has the problem.
    #[prost(string, tag = "1")]
    pub name: String,
    /// `OK` for a note, `WARN` or `ERROR`.
    #[prost(enumeration = "Severity", tag = "2")]
    #[serde(serialize_with = "by_name::<Severity, _, _>")]
    #[schemars(with = "Option<Severity>")]
    pub status: i32,
    /// What was found.
    #[prost(string, tag = "3")]
    pub message: String,
    /// What the operator should do. A check that is a consequence has the next step of its finding.
    #[prost(string, tag = "4")]
    pub next_step: String,
}

impl Check {
    /// Creates a check with the name and the severity of its kind.
    pub fn new(kind: CheckKind, message: impl Into<String>, next_step: impl Into<String>) -> Check {
        Check {
            name: kind.name(),
            status: kind.severity().into(),
            message: message.into(),
            next_step: next_step.into(),
        }
    }
}

/// A cause, its consequences, and the next step for all of them. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct Finding {
    /// The worst status of the finding's checks.
    #[prost(enumeration = "Severity", tag = "1")]
    #[serde(serialize_with = "by_name::<Severity, _, _>")]
    #[schemars(with = "Option<Severity>")]
    pub status: i32,
    /// The positions in `checks` of the cause, or of several causes with the same next step.
    #[prost(uint32, repeated, tag = "2")]
    pub causes: Vec<u32>,
    /// The positions in `checks` of the consequences, except those that only repeat another check.
    #[prost(uint32, repeated, tag = "3")]
    pub consequences: Vec<u32>,
    /// What the operator should do.
    #[prost(string, tag = "4")]
    pub next_step: String,
}

/// The verdict on the cluster's health. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct Health {
    /// The worst status of the checks.
    #[prost(enumeration = "Severity", tag = "1")]
    #[serde(serialize_with = "by_name::<Severity, _, _>")]
    #[schemars(with = "Option<Severity>")]
    pub status: i32,
    /// Every problem and note, with the causes before their consequences.
    #[prost(message, repeated, tag = "2")]
    pub checks: Vec<Check>,
    /// The checks, grouped by cause.
    #[prost(message, repeated, tag = "3")]
    pub findings: Vec<Finding>,
}

impl Health {
    /// Returns the checks at these positions.
    pub fn checks_at(&self, positions: &[u32]) -> Vec<&Check> {
        let check = |position: &u32| self.checks.get(*position as usize);
        positions.iter().filter_map(check).collect()
    }
}
