//! The findings of the health checks, as `status` and the admin API report them.

use schemars::JsonSchema;
use serde::Serialize;

use super::report::{by_name, json_name};

/// How bad a finding is. Numbers are frozen.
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
/// variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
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
    /// Too few of a node's drives hold a current copy of its metadata.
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
    /// A recovery left a node out.
    NodeDetached,
    /// A node reports a [`super::Warning`].
    NodeWarning,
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
    /// A background job failed recently.
    JobFailing,
    /// The operator has not confirmed a recovery.
    RecoveryUnconfirmed,
    /// Every attempt to use a target fails.
    TargetFailing,
    /// A target works, but lacks old changes.
    TargetBehind,
    /// Changes will never reach a target, or may not have reached it.
    ChangesMissed,
    /// A target does not accept some notifications.
    NotificationRefused,
    /// Versions cannot be replicated.
    ReplicationFailed,
    /// Replication lists a bucket, because its change log was full.
    ReplicationResynchronising,
    /// Replication copies the versions that existed before its rule.
    ReplicationScanning,
    /// A node has not served yet.
    NodeJoining,
    /// A node is being removed.
    NodeLeaving,
    /// A node is being drained.
    NodeDraining,
    /// A drive is being drained.
    DriveDraining,
    /// A drive had corrupt shards, and no clean scrub since.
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
    /// An earlier profile applies, because the default is weaker.
    KeptProfile,
    /// Blobs have a profile other than the cluster's.
    OtherProfile,
    /// Shards are moving to even out the drives.
    Rebalance,
}

impl CheckKind {
    /// Returns the name in `status --json` and in the metrics, such as `no_quorum`.
    pub fn name(self) -> String {
        json_name(self)
    }

    /// Returns how bad this finding is.
    pub fn severity(self) -> Severity {
        match self {
            Self::NoQuorum
            | Self::NoNodeReady
            | Self::WritesImpossible
            | Self::Lost
            | Self::Unavailable
            | Self::MetadataInconsistent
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
            | Self::EncryptionOff
            | Self::Partition
            | Self::LinkFaulty
            | Self::SuspectShards
            | Self::DriveFault
            | Self::DriveCorrupting
            | Self::DriveUnverified
            | Self::DriveOut
            | Self::DriveUnstable
            | Self::DriveSlow
            | Self::DriveFull
            | Self::DriveAlmostFull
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
            | Self::Rebalance => Severity::Ok,
        }
    }
}

/// The findings that cause errors and lost redundancy, those with the widest effect first.
const FAULTS: [CheckKind; 8] = [
    CheckKind::NodeDown,
    CheckKind::NodeDetached,
    CheckKind::Partition,
    CheckKind::DriveFault,
    CheckKind::DriveCorrupting,
    CheckKind::LinkFaulty,
    CheckKind::NodeSilent,
    CheckKind::DriveFull,
];
/// The warnings that usually follow from another finding.
const CONSEQUENCES: [CheckKind; 7] = [
    CheckKind::MetadataCopies,
    CheckKind::NodeNotReady,
    CheckKind::Degraded,
    CheckKind::Misplaced,
    CheckKind::Stuck,
    CheckKind::SuspectShards,
    CheckKind::JobFailing,
];

/// See [`Check::rank`].
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// A finding with this position in [`FAULTS`].
    Fault(usize),
    Error,
    Warning,
    Consequence,
    Note,
}

/// One finding. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct Check {
    /// The name of the check. It occurs once for each node, drive or job that it concerns.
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
    /// What the operator should do.
    #[prost(string, tag = "4")]
    pub next_step: String,
}

impl Check {
    /// Creates a finding with the name and the severity of its kind.
    pub fn new(kind: CheckKind, message: impl Into<String>, next_step: impl Into<String>) -> Check {
        Check {
            name: kind.name(),
            status: kind.severity().into(),
            message: message.into(),
            next_step: next_step.into(),
        }
    }

    /// Returns the finding's place in a list. The faults that make requests fail or cost redundancy come first, because
    /// mending them ends the other findings. Errors follow, then the other warnings with the consequences last, and then notes.
    fn rank(&self) -> Rank {
        let is_among = |kinds: &[CheckKind]| kinds.iter().position(|kind| kind.name() == self.name);
        if let Some(position) = is_among(&FAULTS) {
            return Rank::Fault(position);
        }
        match self.status() {
            Severity::Error => Rank::Error,
            Severity::Warn if is_among(&CONSEQUENCES).is_some() => Rank::Consequence,
            Severity::Warn => Rank::Warning,
            Severity::Ok => Rank::Note,
        }
    }
}

/// The verdict. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct Health {
    /// The worst status of the checks.
    #[prost(enumeration = "Severity", tag = "1")]
    #[serde(serialize_with = "by_name::<Severity, _, _>")]
    #[schemars(with = "Option<Severity>")]
    pub status: i32,
    /// The findings, with the causes before their consequences.
    #[prost(message, repeated, tag = "2")]
    pub checks: Vec<Check>,
}

impl Health {
    /// Returns the verdict for these findings. Findings of equal rank keep their order.
    pub(super) fn from_checks(mut checks: Vec<Check>) -> Health {
        checks.sort_by_cached_key(Check::rank);
        let worst = checks.iter().map(Check::status).max();
        Health {
            status: worst.unwrap_or(Severity::Ok).into(),
            checks,
        }
    }
}
