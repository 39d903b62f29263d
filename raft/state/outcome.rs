//! The results of applied commands: success, or the reason for a refusal.

use std::fmt;
use std::sync::Arc;

use engine::placement::Profile;
use engine::placement::group::BlobCount;

use super::catalog::history::rewind::KeyOutcome;
use super::command::{CommandKind, PrefixRefusal};
use super::record::{Bytes16, VersionRecord};

/// The result of a command. It goes to the proposer and is not stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Executed; there is nothing more to report.
    Done,
    /// The proposer withdrew the command, which will never be executed.
    Cancelled,
    /// The version was written.
    Written {
        /// The version as stored.
        version: Arc<VersionRecord>,
    },
    /// The delete was executed, even if there was nothing to delete.
    Deleted {
        /// The version removed, or the delete marker added; `None` if neither.
        version_id: Option<Bytes16>,
        /// Clients know that version as `null`.
        null_version: bool,
        /// That version is a delete marker.
        delete_marker: bool,
        /// An object or version existed, and was deleted or hidden by a delete marker.
        existed: bool,
    },
    /// The keys of a rewind were handled. The outcomes are in the order of the keys.
    Rewound(Vec<KeyOutcome>),
    /// Not executed: an access key or a bucket has changed since the write was authorised. The command is returned to
    /// the proposer, which either authorises and proposes it again, or deletes its new blob. Apply does not release
    /// that blob, as it would after a refusal.
    Stale(Box<CommandKind>),
    /// Refused: the caller's credentials have expired since the write was authorised.
    CredentialsExpired,
    /// Refused: the bucket does not exist.
    NoSuchBucket,
    /// Refused: the bucket exists.
    BucketAlreadyExists {
        /// Whether the bucket belongs to the requester.
        same_owner: bool,
    },
    /// Refused: the cluster has as many buckets as its settings allow.
    BucketLimitReached {
        /// The maximum number of buckets.
        limit: u64,
    },
    /// Refused: the bucket holds versions, or more uploads and parts than one command may delete.
    BucketNotEmpty,
    /// Refused: the bucket would have Object Lock without versioning enabled.
    LockNeedsVersioning,
    /// Refused: the bucket has no Object Lock.
    NoObjectLock,
    /// Refused: a retention or a legal hold protects the version.
    ObjectLocked,
    /// Refused: the blob does not meet the cluster's encryption settings, which changed during the write.
    NotEncrypted,
    /// Refused: a precondition or a change of a version requires an object, and there is none.
    NoSuchKey,
    /// Refused: a precondition of a client's write does not hold.
    PreconditionFailed,
    /// Refused: a precondition holds, but another request has written or deleted the object since this request began.
    Conflict,
    /// Refused: the record has changed since the proposer read it.
    RecordChanged,
    /// Refused: the bucket would have more than [`BUCKET_TAGS_MAX`](super::record::BUCKET_TAGS_MAX) tags.
    TooManyTags,
    /// Refused: a write has cleared the bucket's delete fence since the bucket was found empty.
    FenceCleared,
    /// Refused: the new version cannot have the id that its client already knows.
    VersionIdUnusable,
    /// Refused: the selected version is not the one on which the permission depended.
    VersionReplaced,
    /// Refused: by the bucket's current rules, the version or upload does not expire yet, or is gone.
    NotExpired,
    /// Refused: the expiry has passed on the proposer's clock, but not on a quorum of clocks.
    ExpiryUnconfirmed,
    /// Refused: the node's data directory has no record of the node's previous incarnation, or its binary is older than
    /// the cluster's generation.
    StartRefused,
    /// Refused: the upload was completed or aborted, or never existed.
    NoSuchUpload,
    /// Refused: this part was not uploaded, or its ETag or checksum differs. The number is 0 if the list of parts is
    /// empty.
    InvalidPart {
        /// The part's number.
        number: u32,
    },
    /// Refused: the part numbers are not in ascending order.
    InvalidPartOrder,
    /// Refused: a part other than the last is below 5 MiB.
    EntityTooSmall {
        /// The part's number.
        number: u32,
        /// The part's size, bytes.
        size: u64,
    },
    /// Refused: the parts add up to more than the maximum object size.
    EntityTooLarge,
    /// Refused: the object's checksum is not the expected one.
    BadChecksum,
    /// Refused: the object's size is not the expected one.
    SizeMismatch,
    /// The node is a member.
    Joined {
        /// The member's number.
        number: u16,
    },
    /// Refused: the node may not join.
    JoinRefused(JoinRefusal),
    /// Refused: during the write, one of the blob's drives was removed, or a second node joined. Try again.
    LayoutChanged,
    /// Refused: a change of a node, a drive or the profile.
    TopologyRefused(TopologyRefusal),
    /// Refused: the bucket, its tenant or the key's folder would exceed its quota.
    QuotaExceeded,
    /// Refused: a tenant or a folder cannot get a quota.
    PrefixRefused(PrefixRefusal),
    /// Refused: the access key has exceeded the rate at which it may add records to the [audit log](super::audit).
    TooManyChanges,
    /// Refused: an ACL would grant access in a bucket whose ACLs are disabled.
    AclsDisabled,
    /// Refused: a change of an access key.
    KeyRefused(KeyRefusal),
    /// Refused: a change of a target, or of the rules that use targets.
    TargetRefused(TargetRefusal),
    /// Refused: a version that another cluster has replicated.
    ReplicaRefused(ReplicaRefusal),
    /// Refused: the bucket would have replication rules without versioning enabled.
    ReplicationNeedsVersioning,
    /// Refused: because of a bucket's history, or a change of it.
    HistoryRefused(HistoryRefusal),
    /// Refused: the source of a copy is gone, or its blobs cannot be shared. The proposer copies the bytes instead.
    CannotShare,
    /// Refused: the bucket name or the key can't be part of a row key.
    InvalidKey,
    /// Refused: the record in the command is inconsistent.
    InvalidRecord,
}

impl Outcome {
    /// Whether an audited command with this outcome has taken effect.
    pub(crate) fn is_change(&self) -> bool {
        matches!(self, Outcome::Done | Outcome::Joined { .. })
    }
}

/// Describes the outcome briefly, for the error message of a caller that did not expect it.
impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Outcome::Done => "the command was executed",
            Outcome::Cancelled => "the command was withdrawn",
            Outcome::Written { .. } => "the version was written",
            Outcome::Deleted { .. } => "the version was deleted",
            Outcome::Rewound(_) => "the keys were rewound",
            Outcome::Stale(_) => "the permissions changed before the write was executed",
            Outcome::CredentialsExpired => "the credentials have expired",
            Outcome::NoSuchBucket => "the bucket does not exist",
            Outcome::BucketAlreadyExists { .. } => "the bucket exists",
            Outcome::BucketLimitReached { .. } => "the cluster has reached its limit of buckets",
            Outcome::BucketNotEmpty => "the bucket is not empty",
            Outcome::LockNeedsVersioning => "Object Lock needs versioning",
            Outcome::NoObjectLock => "the bucket has no Object Lock",
            Outcome::ObjectLocked => "the version is locked",
            Outcome::NotEncrypted => "the encryption settings have changed",
            Outcome::NoSuchKey => "the object does not exist",
            Outcome::PreconditionFailed => "a precondition does not hold",
            Outcome::Conflict => "another request has changed the object",
            Outcome::RecordChanged => "the record was changed concurrently",
            Outcome::TooManyTags => "the bucket would have too many tags",
            Outcome::FenceCleared => "the bucket received a write while it was being deleted",
            Outcome::VersionIdUnusable => "the version cannot have the announced id",
            Outcome::VersionReplaced => "the version was replaced concurrently",
            Outcome::NotExpired => "nothing has expired",
            Outcome::ExpiryUnconfirmed => "too few clocks have passed the expiry",
            Outcome::StartRefused => "the node may not start",
            Outcome::NoSuchUpload => "the upload does not exist",
            Outcome::InvalidPart { .. } => "a part is missing or does not match",
            Outcome::InvalidPartOrder => "the parts are not in order",
            Outcome::EntityTooSmall { .. } => "a part is too small",
            Outcome::EntityTooLarge => "the object is too large",
            Outcome::BadChecksum => "the checksum does not match",
            Outcome::SizeMismatch => "the size does not match",
            Outcome::Joined { .. } => "the node has joined",
            Outcome::JoinRefused(_) => "the node may not join",
            Outcome::LayoutChanged => "the drives changed during the write",
            Outcome::QuotaExceeded => "the quota would be exceeded",
            Outcome::PrefixRefused(_) => "the prefix cannot have a quota",
            Outcome::TooManyChanges => {
                "the key has made more changes than its share of the audit log allows"
            }
            Outcome::AclsDisabled => "the bucket's ACLs are disabled",
            Outcome::KeyRefused(_) => "the change of the access key was refused",
            Outcome::TargetRefused(_) => "the target cannot be used or changed",
            Outcome::ReplicaRefused(_) => "the replica was refused",
            Outcome::ReplicationNeedsVersioning => "replication needs versioning",
            Outcome::CannotShare => "the source's bytes cannot be shared",
            Outcome::InvalidKey => "the bucket name or the key is invalid",
            Outcome::InvalidRecord => "the command's record is inconsistent",
            Outcome::HistoryRefused(refusal) => match refusal {
                HistoryRefusal::Full => "the bucket's history has reached its limit",
                HistoryRefusal::QuotaFull => {
                    "the history of the tenant or folder has reached its quota"
                }
                HistoryRefusal::NoWindow => "the bucket keeps no history",
                HistoryRefusal::NoView => "the time is not in the bucket's window",
                HistoryRefusal::WouldShorten => "the window would become shorter",
                HistoryRefusal::WouldRaiseLimit => "the history's limit would become higher",
                HistoryRefusal::SettingsChanged => "a setting of the bucket has changed",
                HistoryRefusal::ViewIsHeld => "an incomplete rewind holds a view in that span",
                HistoryRefusal::TooManyHeldViews => "the bucket has too many incomplete rewinds",
                HistoryRefusal::TooManySpans => "the window has too many dropped spans",
                HistoryRefusal::RewindRunning => "another rewind of the bucket is running",
                HistoryRefusal::HasHistory => "the bucket has a history",
                HistoryRefusal::NameOfView => "the name is reserved for a view",
            },
            Outcome::TopologyRefused(refusal) => match refusal {
                TopologyRefusal::NotFound => "the node or drive does not exist",
                TopologyRefusal::LastDrive => "no drive would be left",
                TopologyRefusal::HoldsShards(_) => "the drive still holds shards",
                TopologyRefusal::WouldLoseData(_) => "data would be lost",
                TopologyRefusal::LowersProfile { .. } => "the profile would be lowered",
                TopologyRefusal::DrivesChanged => "the drives were changed concurrently",
                TopologyRefusal::ProfileDoesNotFit => "the profile does not fit the drives",
            },
        })
    }
}

/// Why a command is refused because of a bucket's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryRefusal {
    /// The command would add an object to a history that has reached its limit.
    Full,
    /// The history of the key's tenant or folder has reached the limit of its quota.
    QuotaFull,
    /// The bucket has no window.
    NoWindow,
    /// The second is not in the window.
    NoView,
    /// The window would become shorter, and the command does not allow that.
    WouldShorten,
    /// The limit would become higher, and the command does not allow that.
    WouldRaiseLimit,
    /// A setting of the bucket would harm the restored objects, and the operator has not agreed to that setting's last
    /// change.
    SettingsChanged,
    /// The span to be dropped contains the view of a rewind that has neither succeeded nor been abandoned.
    ViewIsHeld,
    /// A new rewind cannot hold its view, because too many rewinds have neither succeeded nor been abandoned.
    TooManyHeldViews,
    /// The bucket's record has no room for another dropped span.
    TooManySpans,
    /// Another rewind of the bucket is running.
    RewindRunning,
    /// The bucket cannot be deleted, because it has a window, or still has rows from an earlier window.
    HasHistory,
    /// A new bucket would have the name of a view.
    NameOfView,
}

/// Why a change of an access key is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyRefusal {
    /// The key does not exist.
    NotFound,
    /// The key already exists, or differs from the expected record.
    Changed,
    /// Another key has the access key id.
    IdTaken,
    /// The cluster has [`KEYS_MAX`](crate::limits::KEYS_MAX) keys, or no room for a named policy.
    TooMany,
}

/// Why a change of a target, or of the rules that use targets, is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetRefusal {
    /// The target does not exist.
    NotFound,
    /// The target already exists, or differs from the expected revision.
    Changed,
    /// A target for notifications would be used for replication, or the reverse.
    WrongKind,
    /// Consumers use the target.
    InUse,
    /// The cluster has [`TARGETS_MAX`](crate::limits::TARGETS_MAX) targets.
    TooManyTargets,
    /// The bucket or the cluster would have too many consumers.
    TooManyConsumers,
}

/// Why a version that another cluster has replicated is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaRefusal {
    /// The key already has a version with the same id.
    Exists,
    /// The version is a null version, and would replace another null version.
    OtherNullVersion,
    /// The version's id is from the future, and would make an older version hide a newer one.
    Misordered,
    /// The version belongs too far below the version that the proposer found for it, because the key has changed since
    /// that search.
    TooManyNewerVersions,
    /// The bucket's versioning is not enabled.
    NoVersioning,
}

/// Why a node may not join.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinRefusal {
    /// Another node has joined with this token.
    TokenUsed,
    /// The member that signed the token was removed.
    IssuerRemoved,
    /// A member with another key has this id.
    IdTaken,
    /// The token has expired.
    TokenExpired,
    /// Another member has this name.
    NameTaken,
    /// The node was a member and has been removed.
    Removed,
    /// All member numbers are taken.
    Full,
    /// The node to replace is not a member.
    ReplacesNonMember,
    /// These blobs could not be rebuilt without the node to replace.
    WouldLoseData(BlobCount),
    /// The node to readmit is not a member.
    NotAMember,
    /// The node's binary does not support this generation, which the cluster has reached.
    TooOld(u32),
}

/// Why a change of a node, a drive or the profile is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopologyRefusal {
    /// The node or drive was removed, or never existed.
    NotFound,
    /// No drive would be left for the shards.
    LastDrive,
    /// These blobs still have a shard on the node or drive.
    HoldsShards(BlobCount),
    /// These blobs would be lost, which is more than the operator has accepted.
    WouldLoseData(BlobCount),
    /// The profile would be lowered, and the operator has not agreed.
    LowersProfile {
        /// The present profile.
        from: Profile,
        /// The profile after the change.
        to: Profile,
    },
    /// The drives have changed since the consequences were computed.
    DrivesChanged,
    /// The drives cannot hold the profile, or it would not survive the loss of a node.
    ProfileDoesNotFit,
}
