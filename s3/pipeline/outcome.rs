//! Maps the outcomes of Raft commands, and the errors of the `raft` and `engine` crates, to S3
//! errors.

use raft::limits::{CONSUMERS_MAX, CONSUMERS_PER_BUCKET_MAX};
use raft::state::command::{HistoryRefusal, Outcome, ReplicaRefusal, TargetRefusal};

use crate::error::{Code, S3Error, S3Result, retry};
use crate::operation::Operation;
use crate::request::{object_lock, tags};

/// Returns the outcome of a successful command, or the S3 error for a rejected command.
pub fn to_result(outcome: Outcome) -> S3Result<Outcome> {
    let refusal = match outcome {
        Outcome::Done | Outcome::Written { .. } | Outcome::Deleted { .. } => return Ok(outcome),
        Outcome::Stale(_) => permissions_keep_changing(),
        Outcome::CredentialsExpired => Code::ExpiredToken.with(
            "The credentials expired before the write took effect. Renew them, and try again.",
        ),
        Outcome::NoSuchBucket => Code::NoSuchBucket.into(),
        Outcome::BucketAlreadyExists { same_owner: true } => Code::BucketAlreadyOwnedByYou.into(),
        Outcome::BucketAlreadyExists { same_owner: false } => Code::BucketAlreadyExists.into(),
        Outcome::BucketLimitReached { .. } => Code::TooManyBuckets.into(),
        Outcome::TooManyTags => tags::too_many(tags::BUCKET_TAGS_MAX),
        Outcome::BucketNotEmpty => Code::BucketNotEmpty.into(),
        Outcome::LockNeedsVersioning => Code::InvalidBucketState.with(
            "Object Lock needs versioning to be enabled. Versioning cannot be suspended on a \
             bucket with Object Lock.",
        ),
        Outcome::NoObjectLock => object_lock::not_enabled(),
        Outcome::ObjectLocked => {
            Code::AccessDenied.with("Access Denied because object protected by object lock.")
        }
        Outcome::NoSuchKey => Code::NoSuchKey.into(),
        Outcome::PreconditionFailed => Code::PreconditionFailed.into(),
        Outcome::Conflict => Code::ConditionalRequestConflict.into(),
        Outcome::FenceCleared | Outcome::VersionIdUnusable | Outcome::VersionReplaced => {
            Code::SlowDown.with("A concurrent write conflicted with this request. Try again.")
        }
        Outcome::LayoutChanged => Code::SlowDown.with(retry::DRIVES_CHANGED),
        Outcome::NoSuchUpload => Code::NoSuchUpload.into(),
        Outcome::InvalidPart { number } => {
            Code::InvalidPart.field("PartNumber", number.to_string())
        }
        Outcome::InvalidPartOrder => Code::InvalidPartOrder.into(),
        Outcome::EntityTooSmall { number, size } => Code::EntityTooSmall
            .field("PartNumber", number.to_string())
            .field("ProposedSize", size.to_string())
            .field("MinSizeAllowed", crate::limits::PART_BYTES_MIN.to_string()),
        Outcome::NotEncrypted => Code::SlowDown.with(retry::KEY_CHANGED),
        Outcome::EntityTooLarge => Code::EntityTooLarge.into(),
        Outcome::BadChecksum => Code::BadDigest.into(),
        Outcome::SizeMismatch => {
            Code::InvalidRequest.with("x-amz-mp-object-size is not the sum of the parts' sizes.")
        }
        Outcome::QuotaExceeded => Code::QuotaExceeded.into(),
        Outcome::TooManyChanges => Code::SlowDown.with(
            "This access key has made more changes than its share of the audit log allows. Try \
             again later, or ask an operator to raise `hamster tune --audit-limit`.",
        ),
        Outcome::AclsDisabled => Code::AccessControlListNotSupported.into(),
        Outcome::InvalidKey => Code::InvalidURI.into(),
        Outcome::ReplicationNeedsVersioning => Code::InvalidBucketState.with(
            "Replication needs versioning to be enabled. Versioning cannot be suspended on a \
             bucket with a replication configuration.",
        ),
        Outcome::TargetRefused(refusal) => target_refused(refusal),
        Outcome::ReplicaRefused(refusal) => replica_refused(refusal),
        Outcome::HistoryRefused(refusal) => history_refused(refusal),
        // A copy handles `CannotShare` before it calls this function. No S3 request produces the other outcomes.
        Outcome::InvalidRecord
        | Outcome::Cancelled
        | Outcome::PrefixRefused(_)
        | Outcome::CannotShare
        | Outcome::Rewound(_)
        | Outcome::RecordChanged
        | Outcome::NotExpired
        | Outcome::ExpiryUnconfirmed
        | Outcome::StartRefused
        | Outcome::Joined { .. }
        | Outcome::JoinRefused(_)
        | Outcome::KeyRefused(_)
        | Outcome::TopologyRefused(_) => Code::InternalError.into(),
    };
    Err(refusal)
}

/// Like [`to_result`], but for an operation that changes a setting of a bucket. If two settings conflict, AWS's error
/// depends on which of them is being changed.
pub(crate) fn of_setting(outcome: Outcome, operation: Operation) -> S3Result<Outcome> {
    let changes_versioning = operation == Operation::PutBucketVersioning;
    let refusal = match outcome {
        Outcome::LockNeedsVersioning if changes_versioning => Code::InvalidBucketState.with(
            "An Object Lock configuration is present on this bucket, so the versioning state cannot be changed.",
        ),
        Outcome::LockNeedsVersioning => Code::InvalidBucketState
            .with("Versioning must be 'Enabled' on the bucket to apply a Object Lock configuration"),
        Outcome::ReplicationNeedsVersioning if changes_versioning => Code::InvalidBucketState.with(
            "A replication configuration is present on this bucket, so you cannot change the versioning state. To \
             change the versioning state, first delete the replication configuration.",
        ),
        Outcome::ReplicationNeedsVersioning => replication_needs_versioning(),
        other => return to_result(other),
    };
    Err(refusal)
}

/// The error for a replication configuration on a bucket whose versioning is not enabled.
pub(crate) fn replication_needs_versioning() -> S3Error {
    Code::InvalidRequest
        .with("Versioning must be 'Enabled' on the bucket to apply a replication configuration")
}

fn history_refused(refusal: HistoryRefusal) -> S3Error {
    match refusal {
        HistoryRefusal::Full => Code::QuotaExceeded.with(
            "The bucket's history has reached its limit, so objects cannot be replaced, changed or \
             deleted. Wait until some of it expires, or raise the limit with `hamster history` on a node.",
        ),
        HistoryRefusal::QuotaFull => Code::QuotaExceeded.with(
            "The history of the tenant or folder has reached its quota. Deleting objects does not \
             help, because the history keeps them. Wait until some of it expires, or ask an \
             operator to raise `hamster quota NAME --history`.",
        ),
        // Do not return BucketNotEmpty: Terraform would keep emptying the bucket and retrying for an hour, without a
        // message.
        HistoryRefusal::HasHistory => Code::InvalidBucketState.with(
            "The bucket has a history. Run `hamster history BUCKET --window off` on a node, and \
             wait until the history is gone.",
        ),
        HistoryRefusal::NameOfView => Code::InvalidBucketName.with(
            "A name that ends like --at-20270102t140000z is reserved for the view of a bucket.",
        ),
        HistoryRefusal::NoWindow
        | HistoryRefusal::NoView
        | HistoryRefusal::WouldShorten
        | HistoryRefusal::WouldRaiseLimit
        | HistoryRefusal::SettingsChanged
        | HistoryRefusal::ViewIsHeld
        | HistoryRefusal::TooManyHeldViews
        | HistoryRefusal::TooManySpans
        | HistoryRefusal::RewindRunning => Code::InternalError.into(),
    }
}

fn target_refused(refusal: TargetRefusal) -> S3Error {
    match refusal {
        TargetRefusal::NotFound | TargetRefusal::WrongKind => {
            Code::InvalidArgument.with("A target in the configuration was removed during this request.")
        }
        TargetRefusal::TooManyConsumers => Code::InvalidRequest.with(format!(
            "A bucket can have at most {CONSUMERS_PER_BUCKET_MAX} targets and replication rules, and a cluster at most \
             {CONSUMERS_MAX}. A removed target or rule still counts until its events are delivered."
        )),
        TargetRefusal::Changed | TargetRefusal::InUse | TargetRefusal::TooManyTargets => Code::InternalError.into(),
    }
}

fn replica_refused(refusal: ReplicaRefusal) -> S3Error {
    match refusal {
        ReplicaRefusal::Exists => Code::PreconditionFailed.with("The key has a version with this id already."),
        ReplicaRefusal::OtherNullVersion => Code::InvalidBucketState
            .with("The key has another null version, which a replica never replaces. Delete that version."),
        ReplicaRefusal::Misordered => Code::InvalidBucketState
            .with("An older version of the key would hide a newer one, because its id is from the \
                 future. Delete the older version."),
        ReplicaRefusal::TooManyNewerVersions => {
            Code::SlowDown.with("A concurrent write conflicted with this request. Try again.")
        }
        ReplicaRefusal::NoVersioning => {
            Code::InvalidBucketState.with("A bucket receives replicas only while its versioning is enabled.")
        }
    }
}

/// The error for a write whose permissions changed before each of its attempts took effect.
pub(crate) fn permissions_keep_changing() -> S3Error {
    Code::SlowDown.with(
        "The permissions of the access key or the bucket kept changing during this request. Try \
         again.",
    )
}

impl From<raft::Error> for S3Error {
    fn from(error: raft::Error) -> S3Error {
        match error {
            raft::Error::TooLarge { .. } => Code::MaxMessageLengthExceeded.into(),
            raft::Error::InvalidName(_) => Code::InvalidURI.into(),
            raft::Error::NoView => Code::InvalidArgument
                .with("The view is no longer within the window of its bucket's history."),
            raft::Error::MetadataFull => Code::InsufficientStorage.with(
                "The store has no room for more metadata, not even for a delete marker. Delete \
                 objects by their version id, or add capacity, then retry.",
            ),
            raft::Error::Bytes(error) => error.into(),
            raft::Error::Unavailable(why) => Code::SlowDown.with(why),
            raft::Error::OutcomeUnknown | raft::Error::OutcomeLost => {
                Code::ServiceUnavailable.with(retry::OUTCOME_UNKNOWN)
            }
            raft::Error::UpgradeIncomplete(_) => Code::ServiceUnavailable.with(error.to_string()),
            other => Code::InternalError.with(other.to_string()),
        }
    }
}

impl From<engine::Error> for S3Error {
    fn from(error: engine::Error) -> S3Error {
        match error {
            engine::Error::Full => Code::InsufficientStorage.into(),
            engine::Error::Busy(why) => Code::SlowDown.with(why),
            engine::Error::DiskStalled => {
                Code::SlowDown.with("A disk of this node is not responding. Try again.")
            }
            engine::Error::Closed => Code::ServiceUnavailable.into(),
            engine::Error::Unreachable => Code::SlowDown.with(
                "Too few nodes or drives can be reached. Try again, and if \
                 this persists, see `hamster status`.",
            ),
            other => Code::InternalError.with(other.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code_and_status(refused: impl Into<S3Error>) -> (Code, u16) {
        let error = refused.into();
        (error.code(), error.status())
    }

    /// AWS, "Error responses": the code determines what a client does next, and the status whether
    /// it retries.
    #[test]
    fn every_refusal_has_its_code_and_status() {
        let cases = [
            (Outcome::NoSuchBucket, Code::NoSuchBucket, 404),
            (
                Outcome::BucketAlreadyExists { same_owner: true },
                Code::BucketAlreadyOwnedByYou,
                409,
            ),
            (
                Outcome::BucketAlreadyExists { same_owner: false },
                Code::BucketAlreadyExists,
                409,
            ),
            (Outcome::BucketNotEmpty, Code::BucketNotEmpty, 409),
            (Outcome::LockNeedsVersioning, Code::InvalidBucketState, 409),
            (Outcome::NoObjectLock, Code::InvalidRequest, 400),
            (Outcome::ObjectLocked, Code::AccessDenied, 403),
            (Outcome::NotEncrypted, Code::SlowDown, 503),
            (Outcome::FenceCleared, Code::SlowDown, 503),
            (Outcome::NoSuchKey, Code::NoSuchKey, 404),
            (Outcome::PreconditionFailed, Code::PreconditionFailed, 412),
            (Outcome::Conflict, Code::ConditionalRequestConflict, 409),
            (Outcome::NoSuchUpload, Code::NoSuchUpload, 404),
            (Outcome::InvalidPart { number: 3 }, Code::InvalidPart, 400),
            (Outcome::InvalidPartOrder, Code::InvalidPartOrder, 400),
            (
                Outcome::EntityTooSmall { number: 1, size: 7 },
                Code::EntityTooSmall,
                400,
            ),
            (Outcome::EntityTooLarge, Code::EntityTooLarge, 400),
            (Outcome::BadChecksum, Code::BadDigest, 400),
            (Outcome::SizeMismatch, Code::InvalidRequest, 400),
            (Outcome::InvalidKey, Code::InvalidURI, 400),
            (Outcome::InvalidRecord, Code::InternalError, 500),
        ];
        for (outcome, code, status) in cases {
            let name = format!("{outcome:?}");
            let error = to_result(outcome).expect_err(&name);
            assert_eq!((error.code(), error.status()), (code, status), "{name}");
        }
        assert!(to_result(Outcome::Done).is_ok());
    }

    #[test]
    fn retryable_errors_have_a_retryable_status() {
        let retryable = [
            code_and_status(raft::Error::Unavailable("the cluster has no leader")),
            code_and_status(raft::Error::OutcomeUnknown),
            code_and_status(engine::Error::Busy("too many requests")),
            code_and_status(engine::Error::DiskStalled),
            code_and_status(engine::Error::Closed),
        ];
        assert!(
            retryable.iter().all(|(_, status)| *status == 503),
            "{retryable:?}"
        );
        assert_eq!(
            code_and_status(engine::Error::Full),
            (Code::InsufficientStorage, 507)
        );
        assert_eq!(
            code_and_status(raft::Error::Bytes(engine::Error::Full)),
            (Code::InsufficientStorage, 507)
        );
    }
}
