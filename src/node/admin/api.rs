//! The table of admin operations. Each row gives an operation's number on the wire, its request and
//! response types, its time limit, its handler and its [`Level`]. The server's dispatch, the CLI's
//! typed calls, the HTTP routes and the OpenAPI document are all generated from it.
//!
//! An operation's commands enter the audit log by themselves. An operation of the level local enters it too, because some of
//! those have no command. A call that has changed nothing, or has failed, is logged with its caller, its request and its result.

use std::rc::Rc;
use std::time::Duration;

use engine::io::timeout;
use engine::transport::wire;
use prost::Message;
use raft::state::audit::{Actor, RecordOperation, compact_json};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use super::audit::{AuditEntry, AuditPage, AuditRequest};
pub use super::backup::{BackupChunk, BackupRequest};
pub use super::buckets::{
    BucketReport, BucketRequest, BucketSetting, ENCRYPTION_AES256, NewBucket, SettingRequest,
    VERSIONING_ENABLED, VERSIONING_SUSPENDED,
};
pub use super::can_stop::{CanStopRequest, StopVerdict};
pub use super::damaged::{Damage, DamagedObject, DamagedPage, DamagedRequest, DamagedSet};
pub use super::differences::Differences;
pub use super::drive_class::{DETECTED_CLASS, DriveClassReport, DriveClassRequest};
pub use super::drives::{AddDriveRequest, AddedDrive};
pub use super::failure::{FailureReport, FailureRequest};
pub use super::history::changes::{ChangeCount, HistoryChange, HistoryPage, ListHistoryRequest};
pub use super::history::preview::{AffectedKey, ChangedSetting, RewindPreview, SkippedKey};
pub use super::history::rewind::{CancelRequest, RewindRequest, RewindTotals};
pub use super::history::{
    DropReport, DropRequest, HeldViewReport, HistoryReport, HistoryRequest, PurgeReport,
    PurgeRequest, RewindReport, SpanReport,
};
pub use super::iam::{IamAccessKeyRequest, IamCreated, IamPolicyRequest, IamUserRequest};
pub use super::keys::reconcile::DeclaredKey;
pub use super::keys::{
    CheckReport, CheckRequest, IamAccessKey, IamReport, KeyName, KeyPage, KeyReport, KeyRequest,
    Pair, Permissions, PreviousPair, RevokeReport, RevokeRequest, RotateRequest,
    is_valid_name as is_valid_key_name, key_name_for_minio,
};
pub use super::level::{Caller, Level, Requirement};
pub use super::locate::{BlobLocation, LocateRequest, Location, ShardLocation};
pub use super::minio::{
    MinioAccountChange, MinioAttachReport, MinioAttachRequest, MinioPolicyRequest,
    MinioServiceAccountRequest, MinioUserRequest, MinioUserStatus,
};
pub use super::owners::BlobOwner;
pub use super::prefix_quota::{
    PrefixName, PrefixPage, PrefixPageRequest, PrefixQuotaRequest, PrefixReport,
};
pub use super::progress::{JobAction, JobRequest, NodeScrub, Progress, ProgressState, ScrubReport};
pub use super::quota::{QuotaRequest, UsagePage, UsageReport, UsageRequest};
pub use super::recovery::{
    ConfirmRequest, Confirmed, Deletion, DeletionRequest, HeldDrive, ReleaseRequest,
};
pub use super::settings::{Labels, ProfileReport, ProfileRequest, Settings, TuneRequest};
pub use super::status::history::{LoadPoint, LoadReport, LoadRequest};
pub use super::status::traffic::{TrafficRates, TrafficReport, TrafficRequest};
pub use super::targets::DeclaredTarget;
pub use super::targets::rules::{
    FailedCopiesRequest, FailedCopyPage, GapReport, GapRequest, RulePage, RulesRequest,
    VerifyRequest,
};
pub use super::targets::watch::{ChangePage, ChangesRequest, ObjectChange};
pub use super::token::{TokenReport, TokenRequest};
pub use super::topology::{ChangeReport, ChangeRequest, Target};
pub use super::trace::{TracePage, TraceRequest};
use super::{
    Admin, audit, backup, buckets, ca, can_stop, damaged, drive_class, drives, encryption, failure,
    history, iam, keys, locate, minio, prefix_quota, progress, quota, recovery, settings, status,
    targets, token, topology, trace,
};
pub use crate::changes::targets::{
    KafkaSettings, S3Settings, Sasl, TargetList, TargetName, TargetReport, TargetRequest,
    TestReport, TestRequest, WebhookSettings,
};
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::health::report::{Encryption, Status};
use crate::telemetry::event_log::{AUDIT, REFUSAL};
use crate::telemetry::metrics::render;

/// The service for which requests to the admin API are signed.
pub const SERVICE: &str = "hamster";
/// The content type of requests and responses in protobuf.
pub const PROTOBUF: &str = "application/x-protobuf";

/// The time limit of an operation. No operation scans the metadata.
const TIMEOUT: Duration = Duration::from_secs(15);

/// The time limit of opening a drive, which may have to spin up.
const DRIVE_TIMEOUT: Duration = Duration::from_secs(90);

/// The time limit of testing a target.
const TEST_TIMEOUT: Duration = targets::TEST_TIMEOUT.saturating_add(Duration::from_secs(3));

/// A row of the table.
pub trait Operation {
    /// The name in error messages.
    const NAME: &str;
    /// The message kind of the request. The response has the next number. Numbers are frozen, and
    /// shared with [`crate::cluster::RpcKind`].
    const KIND: u16;
    /// The time after which the node gives up with [`ErrorCode::Unavailable`].
    const TIMEOUT: Duration;
    /// The time within which the node responds. After a timeout, it first waits until no change can
    /// take effect any more.
    const RESPONSE_TIME: Duration = Self::TIMEOUT.saturating_add(raft::limits::ABANDON_WAIT);
    /// The level that every request needs.
    const LEVEL: Level;
    /// The higher levels that some requests need, lowest first.
    const HIGHER_LEVELS: &[Requirement];
    /// The request. The audit log shows it as JSON, so its `Serialize` must omit secrets.
    type Request: Message + Default + Serialize + DeserializeOwned + JsonSchema;
    /// The response.
    type Response: Message + Default + Serialize + JsonSchema;

    /// Returns the highest requirement that applies to a request.
    fn requirement(request: &Self::Request) -> Requirement;
}

/// A row of the table without its types, for the HTTP API.
pub struct Row {
    /// See [`Operation::NAME`].
    pub name: &'static str,
    /// See [`Operation::KIND`].
    pub kind: u16,
    /// One sentence that describes the operation.
    pub summary: &'static str,
    /// See [`Operation::RESPONSE_TIME`].
    pub response_time: Duration,
    /// See [`Operation::LEVEL`].
    pub level: Level,
    /// See [`Operation::HIGHER_LEVELS`].
    pub higher_levels: &'static [Requirement],
    /// Converts a request from JSON to protobuf.
    pub request_from_json: fn(&[u8]) -> serde_json::Result<Vec<u8>>,
    /// Converts a response from protobuf to JSON.
    pub response_to_json: fn(&[u8]) -> RpcResult<Vec<u8>>,
    /// Returns the schema of the request.
    pub request_schema: fn(&mut SchemaGenerator) -> Schema,
    /// Returns the schema of the response.
    pub response_schema: fn(&mut SchemaGenerator) -> Schema,
}

impl Row {
    const fn of<O: Operation>(summary: &'static str) -> Row {
        Row {
            name: O::NAME,
            kind: O::KIND,
            summary: summary.trim_ascii(),
            response_time: O::RESPONSE_TIME,
            level: O::LEVEL,
            higher_levels: O::HIGHER_LEVELS,
            request_from_json: |json| {
                Ok(serde_json::from_slice::<O::Request>(json)?.encode_to_vec())
            },
            response_to_json: |bytes| {
                serde_json::to_vec(&O::Response::decode(bytes)?).map_err(|error| {
                    ErrorCode::Internal.with(format!("cannot encode the response: {error}"))
                })
            },
            request_schema: SchemaGenerator::subschema_for::<O::Request>,
            response_schema: SchemaGenerator::subschema_for::<O::Response>,
        }
    }
}

/// Returns the HTTP path of an operation, such as `/api/v1/get-status` for `GetStatus`.
pub fn path(name: &str) -> String {
    let mut path = String::from("/api/v1/");
    for (index, letter) in name.chars().enumerate() {
        if index > 0 && letter.is_uppercase() {
            path.push('-');
        }
        path.push(letter.to_ascii_lowercase());
    }
    path
}

/// Declares the operations. A row ends with the level that every request needs, and then with each
/// higher level that some requests need, as `LEVEL if PREDICATE => "the predicate in words"`.
macro_rules! operations {
    ($(
        #[doc = $doc:literal]
        $name:ident = $kind:literal: $request:ty => $response:ty, $timeout:expr, $handler:path,
            $level:ident $(, $higher:ident if $applies:path => $condition:literal)*;
    )*) => {
        $(
            #[doc = $doc]
            pub struct $name;

            impl Operation for $name {
                const NAME: &str = stringify!($name);
                const KIND: u16 = $kind;
                const TIMEOUT: Duration = $timeout;
                const LEVEL: Level = Level::$level;
                const HIGHER_LEVELS: &[Requirement] =
                    &[$(Requirement { level: Level::$higher, condition: Some($condition) }),*];
                type Request = $request;
                type Response = $response;

                fn requirement(request: &$request) -> Requirement {
                    let predicates: &[fn(&$request) -> bool] = &[$($applies),*];
                    match predicates.iter().rposition(|applies| applies(request)) {
                        Some(highest) => Self::HIGHER_LEVELS[highest],
                        None => Requirement { level: Self::LEVEL, condition: None },
                    }
                }
            }
        )*

        /// All operations.
        pub const TABLE: &[Row] = &[$(Row::of::<$name>($doc)),*];

        /// Runs the operation with this message kind if the caller's level allows it, and returns
        /// the encoded response.
        pub async fn dispatch(
            admin: &Admin,
            caller: Caller<'_>,
            kind: u16,
            body: &[u8],
        ) -> RpcResult<Vec<u8>> {
            let admin = &Admin {
                authorise: caller.authorise.clone(),
                level: caller.level,
                actor: caller.actor.clone(),
                has_logged_change: Rc::default(),
                ..admin.clone()
            };
            let is_poll = is_poll(admin, kind, body);
            match kind {
                $($kind => {
                    let handler = async |request| $handler(admin, request).await;
                    run::<$name>(admin, body, is_poll, handler).await
                })*
                _ => Err(ErrorCode::InvalidRequest.with(format!(
                    "this node has no operation {kind}: use the same version of hamster as the node"
                ))),
            }
        }
    };
}

operations! {
    /// Reports the state of the node and of the members.
    GetStatus = 3: StatusRequest => Status, TIMEOUT, status::get, Observe;
    /// Reports the node's metrics.
    GetMetrics = 5: Empty => Metrics, TIMEOUT, metrics, Observe;
    /// Changes the given settings of the cluster and labels of a node, and reports all of them.
    Tune = 9: TuneRequest => Settings, TIMEOUT, settings::tune,
        Observe,
        Operate if TuneRequest::is_change => "it changes a setting",
        Local if TuneRequest::endangers_data
            => "it sets a zone, a host, the backup interval or the audit limit, or trusts the clock";
    /// Turns encryption on, or starts a rotation of the master key.
    // Encryption cannot be turned off, and makes objects depend on a key that the operator may not
    // have saved.
    ChangeEncryption = 11: EncryptionRequest => Encryption, TIMEOUT, encryption::change, Local;
    /// Decides whether a node can be stopped without loss of availability.
    CanStop = 17: CanStopRequest => StopVerdict, TIMEOUT, can_stop::ask, Observe,
        Operate if CanStopRequest::is_reservation => "it reserves the stop";
    /// Starts to move all shards off a node or a drive.
    // Enough drains would re-encode all objects to one drive. Only a confirmed request lowers the
    // profile or the tolerance.
    Drain = 19: ChangeRequest => ChangeReport, TIMEOUT, topology::drain,
        Operate,
        Local if ChangeRequest::is_confirmed
            => "it confirms a lower profile, fewer tolerated failures or a shortage of space";
    /// Undoes a drain, or a node's removal that is not complete.
    Undrain = 21: ChangeRequest => ChangeReport, TIMEOUT, topology::undrain,
        Operate,
        Local if ChangeRequest::is_confirmed => "it confirms fewer tolerated failures";
    /// Removes a drive, or starts to remove a node.
    // Even without force: a removal is final, and enough of them leave a single copy of the
    // metadata.
    Remove = 23: ChangeRequest => ChangeReport, TIMEOUT, topology::remove, Local;
    /// Reports the blobs that still have a shard on a draining node or drive.
    GetDrainProgress = 25: Target => Progress, TIMEOUT, progress::drain, Observe;
    /// Reports whether a removal is complete.
    GetRemovalProgress = 27: Target => Progress, TIMEOUT, progress::removal, Observe;
    /// Starts, cancels or reports the re-encoding of all blobs to the cluster's profile.
    Optimize = 29: JobRequest => Progress, TIMEOUT, progress::optimize,
        Observe,
        Operate if JobRequest::is_change => "it starts or cancels the job",
        Local if JobRequest::is_confirmed => "it confirms fewer tolerated failures";
    /// Starts, cancels or reports a scrub of all drives at full rate.
    Scrub = 31: JobRequest => ScrubReport, TIMEOUT, progress::scrub,
        Observe,
        Operate if JobRequest::is_change => "it starts or cancels the job";
    /// Pins, unpins or reports the profile.
    // Even the same parity can be weaker: over more drives, or pinned before the cluster grows.
    ChangeProfile = 33: ProfileRequest => ProfileReport, TIMEOUT, settings::profile,
        Observe,
        Local if ProfileRequest::is_change => "it pins or unpins a profile";
    /// Lists one page of the objects that are unavailable or lost.
    ListDamaged = 35: DamagedRequest => DamagedPage, TIMEOUT, damaged::list, Observe;
    /// Starts or reports the rotation of the CA.
    RotateCa = 37: JobRequest => Progress, TIMEOUT, ca::rotate,
        Observe,
        Operate if JobRequest::is_change => "it starts a rotation";
    /// Starts a backup of the metadata, or returns its next bytes.
    // With the root credential, a backup yields the secret of every access key. It also has the
    // wrapped data keys.
    ReadBackup = 39: BackupRequest => BackupChunk, TIMEOUT, backup::read, Local;
    /// Confirms the last recovery, which resumes orphan collection.
    // Orphan collection deletes the shards that a better copy of the metadata would still need.
    ConfirmRecovery = 41: ConfirmRequest => Confirmed, TIMEOUT, recovery::confirm, Local;
    /// Creates an access key or a role, or imports credentials.
    CreateKey = 43: KeyRequest => KeyReport, TIMEOUT, keys::create, Operate;
    /// Changes a key's permissions, expiry or trust.
    UpdateKey = 45: KeyRequest => KeyReport, TIMEOUT, keys::update, Operate;
    /// Gives a key new credentials.
    RotateAccessKey = 47: RotateRequest => KeyReport, TIMEOUT, keys::rotate, Operate;
    /// Deletes a key.
    RevokeKey = 49: RevokeRequest => RevokeReport, TIMEOUT, keys::revoke, Operate;
    /// Reports one key.
    ShowKey = 51: KeyName => KeyReport, TIMEOUT, keys::show, Observe;
    /// Lists one page of the keys after a name.
    ListKeys = 53: KeyName => KeyPage, TIMEOUT, keys::list, Observe;
    /// Reports whether an S3 request would be allowed.
    CheckKey = 55: CheckRequest => CheckReport, TIMEOUT, keys::check::check, Observe;
    /// Changes the given limits of a bucket, and reports its usage.
    ChangeQuota = 57: QuotaRequest => UsageReport, TIMEOUT, quota::change,
        Observe,
        Operate if QuotaRequest::is_change => "it changes a limit";
    /// Lists the usage of one page of the buckets after a name.
    ListUsage = 59: UsageRequest => UsagePage, TIMEOUT, quota::list, Observe;
    /// Predicts the consequences if nodes or drives fail now. Changes nothing.
    PredictFailure = 61: FailureRequest => FailureReport, TIMEOUT, failure::predict, Observe;
    /// Reports the drives that hold the shards of an object version.
    LocateObject = 63: LocateRequest => Location, TIMEOUT, locate::locate, Observe;
    /// Starts a trace of the S3 requests at all nodes, or returns its next requests.
    ReadTrace = 65: TraceRequest => TracePage, TIMEOUT, trace::read, Observe;
    /// Issues a token that lets one node join the cluster.
    // A member gets the CA's key and all data, and has the level local.
    CreateToken = 67: TokenRequest => TokenReport, TIMEOUT, token::create, Local;
    /// Adds a drive to the node that is asked, or replaces one.
    // The node writes to the directory, and a wrong path would put shards where nobody expects
    // them.
    AddDrive = 69: AddDriveRequest => AddedDrive, DRIVE_TIMEOUT, drives::add, Local;
    /// Reports the requests, the throughput and the latency of the last hour.
    GetLoadHistory = 71: LoadRequest => LoadReport, TIMEOUT, status::history::get, Observe;
    /// Adds a target for notifications or replication.
    AddTarget = 73: TargetRequest => TargetReport, TIMEOUT, targets::add, Operate;
    /// Changes the given settings of a target.
    UpdateTarget = 75: TargetRequest => TargetReport, TIMEOUT, targets::update, Operate;
    /// Removes a target that no rule uses.
    RemoveTarget = 77: TargetName => TargetName, TIMEOUT, targets::remove, Operate;
    /// Lists all targets, without their secrets.
    ListTargets = 79: Empty => TargetList, TIMEOUT, targets::list, Observe;
    /// Sends a test message to a target from the node that is asked.
    TestTarget = 81: TestRequest => TestReport, TEST_TIMEOUT, targets::test, Operate;
    /// Lists one page of the rules of notifications and replication, with their progress.
    ListRules = 83: RulesRequest => RulePage, TIMEOUT, targets::rules::list, Observe;
    /// Ends the report of the changes that a target has missed.
    AcknowledgeGaps = 85: GapRequest => GapReport, TIMEOUT, targets::rules::acknowledge, Operate;
    /// Gives up the notifications that a target has not accepted yet.
    DiscardNotifications = 87: GapRequest => GapReport, TIMEOUT, targets::rules::discard, Operate;
    /// Starts or cancels the comparison of a bucket with its replicas.
    VerifyReplicas = 89: VerifyRequest => RulePage, TIMEOUT, targets::rules::verify, Operate;
    /// Lists one page of the versions that a rule cannot replicate.
    ListFailedCopies = 91: FailedCopiesRequest => FailedCopyPage, TIMEOUT,
        targets::rules::list_failed, Observe;
    /// Returns a bucket's changes after a cursor, and has its changes logged for a day.
    ReadChanges = 93: ChangesRequest => ChangePage, TIMEOUT, targets::watch::read, Operate;
    /// Counts the shards that the confirmation of a recovery would delete. Changes nothing.
    PreviewConfirmation = 95: DeletionRequest => Deletion, TIMEOUT, recovery::preview, Local;
    /// Creates a bucket.
    CreateBucket = 97: NewBucket => Empty, TIMEOUT, buckets::create, Operate;
    /// Reports the settings of a bucket.
    ShowBucket = 99: BucketRequest => BucketReport, TIMEOUT, buckets::show, Observe;
    /// Sets or removes one setting of a bucket.
    // Lifecycle rules delete objects, but only those that the caller could delete through S3.
    ChangeBucket = 101: SettingRequest => Empty, TIMEOUT, buckets::change, Operate;
    /// Deletes an empty bucket.
    DeleteBucket = 103: BucketRequest => Empty, TIMEOUT, buckets::delete, Operate;
    /// Creates or changes a key, unless it is as declared already.
    // Even a dry run confirms a guessed secret.
    ReconcileKey = 105: DeclaredKey => Differences, TIMEOUT, keys::reconcile::reconcile, Operate;
    /// Adds or changes a target, unless it is as declared already.
    ReconcileTarget = 107: DeclaredTarget => Differences, TIMEOUT, targets::reconcile, Operate;
    /// Creates a user of `mc admin`, or sets its secret.
    PutMinioUser = 109: MinioUserRequest => Empty, TIMEOUT, minio::put_user, Operate;
    /// Creates a key with the rights of a user of `mc admin`.
    AddMinioServiceAccount = 111: MinioServiceAccountRequest => Empty, TIMEOUT,
        minio::service_accounts::add, Operate;
    /// Creates, replaces or removes a named policy, and updates the keys that have it.
    ChangeMinioPolicy = 113: MinioPolicyRequest => Empty, TIMEOUT, minio::change_policy, Operate;
    /// Gives named policies to a user of `mc admin`, or takes them away.
    AttachMinioPolicies = 115: MinioAttachRequest => MinioAttachReport, TIMEOUT,
        minio::attach, Operate;
    /// Disables a user of `mc admin` with its service accounts, or enables one that `mc admin` has disabled.
    SetMinioUserStatus = 181: MinioUserStatus => Empty, TIMEOUT, minio::set_user_status, Operate;
    /// Changes the given parts of a service account of `mc admin`.
    EditMinioServiceAccount = 183: MinioAccountChange => Empty, TIMEOUT,
        minio::service_accounts::edit, Operate;
    /// Sets the class of a drive of the node that is asked.
    SetDriveClass = 117: DriveClassRequest => DriveClassReport, TIMEOUT, drive_class::set, Operate;
    /// Changes the given settings of a bucket's history, and reports it. Only the level local can raise the limit.
    ChangeHistory = 119: HistoryRequest => HistoryReport, TIMEOUT, history::change,
        Observe,
        Operate if HistoryRequest::is_change => "it changes a setting",
        Local if HistoryRequest::is_confirmed => "it confirms a shorter window";
    /// Erases the next records of a key's history.
    PurgeHistory = 121: PurgeRequest => PurgeReport, TIMEOUT, history::purge, Local;
    /// Lists one page of the keys that a rewind would change. Changes no object.
    PreviewRewind = 123: RewindRequest => RewindPreview, TIMEOUT, history::preview::preview,
        Operate;
    /// Starts to restore a bucket or a prefix to an earlier second.
    // The history keeps what a rewind replaces.
    StartRewind = 125: RewindRequest => HistoryReport, TIMEOUT, history::rewind::start, Operate;
    /// Stops the running rewind of a bucket, or gives up the views that its rewinds hold.
    CancelRewind = 127: CancelRequest => HistoryReport, TIMEOUT, history::rewind::cancel,
        Operate,
        Local if CancelRequest::is_giving_up => "it gives up the views";
    /// Lets the node that is asked delete the unnamed shards of drives whose orphan sweep is held.
    ReleaseSweep = 129: ReleaseRequest => Empty, TIMEOUT, recovery::release, Local;
    /// Lists or counts one page of the changes in a bucket's history, with their callers.
    ListHistory = 131: ListHistoryRequest => HistoryPage, TIMEOUT, history::changes::list, Operate;
    /// Drops the next records of a span of a bucket's history.
    DropHistory = 133: DropRequest => DropReport, TIMEOUT, history::drop_span, Local;
    /// Starts to track the usage of a tenant or a folder, and changes the given limits.
    ChangePrefixQuota = 151: PrefixQuotaRequest => PrefixReport, TIMEOUT, prefix_quota::change,
        Operate;
    /// Reports the usage and the limits of a tenant or a folder that is tracked.
    ShowPrefixQuota = 153: PrefixName => PrefixReport, TIMEOUT, prefix_quota::show, Observe;
    /// Lists one page of the tenants and folders that are tracked.
    ListPrefixQuotas = 155: PrefixPageRequest => PrefixPage, TIMEOUT, prefix_quota::list, Observe;
    /// Removes the limits of a tenant or a folder, and stops tracking its usage.
    RemovePrefixQuota = 157: PrefixName => Empty, TIMEOUT, prefix_quota::remove, Operate;
    /// Reports the current rates of the busiest buckets and keys.
    GetTraffic = 135: TrafficRequest => TrafficReport, TIMEOUT, status::traffic::get, Observe;
    /// Lists one page of the audit log.
    ListAudit = 169: AuditRequest => AuditPage, TIMEOUT, audit::list, Observe;
    /// Creates a user of the IAM API.
    CreateIamUser = 171: IamUserRequest => IamCreated, TIMEOUT, iam::create_user, Operate;
    /// Deletes an IAM user that has neither access keys nor policies.
    DeleteIamUser = 173: KeyName => Empty, TIMEOUT, iam::delete_user, Operate;
    /// Gives an IAM user another access key.
    CreateIamAccessKey = 175: KeyName => IamCreated, TIMEOUT, iam::create_access_key, Operate;
    /// Activates, deactivates or deletes an access key of an IAM user.
    ChangeIamAccessKey = 177: IamAccessKeyRequest => Empty, TIMEOUT, iam::change_access_key, Operate;
    /// Creates, replaces or deletes an inline policy of an IAM user.
    ChangeIamPolicy = 179: IamPolicyRequest => Empty, TIMEOUT, iam::change_policy, Operate;
}

async fn metrics(admin: &Admin, _: Empty) -> RpcResult<Metrics> {
    Ok(Metrics {
        text: render(&admin.monitoring.stats, admin.monitoring.health.readiness()),
    })
}

/// Whether a request only asks for a state, as programs do every second. Such a request is logged
/// only at the level `debug`.
fn is_poll(admin: &Admin, kind: u16, body: &[u8]) -> bool {
    match kind {
        GetStatus::KIND
        | GetLoadHistory::KIND
        | GetTraffic::KIND
        | GetMetrics::KIND
        | ListRules::KIND
        | GetDrainProgress::KIND
        | GetRemovalProgress::KIND => true,
        Optimize::KIND | Scrub::KIND | RotateCa::KIND => {
            JobRequest::decode(body).is_ok_and(|request| request.action() == JobAction::Show)
        }
        ChangeHistory::KIND => {
            HistoryRequest::decode(body).is_ok_and(|request| !request.is_change())
        }
        PreviewRewind::KIND => {
            RewindRequest::decode(body).is_ok_and(|request| !request.after.is_empty())
        }
        ListHistory::KIND => {
            ListHistoryRequest::decode(body).is_ok_and(|request| !request.cursor.is_empty())
        }
        CanStop::KIND => CanStopRequest::decode(body).is_ok_and(|request| request.is_repeated),
        ListAudit::KIND => AuditRequest::decode(body).is_ok_and(|request| request.from_id != 0),
        ReadBackup::KIND => BackupRequest::decode(body).is_ok_and(|request| request.id != 0),
        ReadChanges::KIND => {
            ChangesRequest::decode(body).is_ok_and(|request| request.cursor.is_some())
        }
        ReadTrace::KIND => TraceRequest::decode(body)
            .is_ok_and(|request| admin.monitoring.tracer.is_running(request.id)),
        _ => false,
    }
}

/// Returns the error of an operation whose handler was dropped after its time limit.
async fn timed_out<O: Operation>(admin: &Admin, level: Level) -> RpcError {
    let problem = format!("{} timed out after {}s", O::NAME, O::TIMEOUT.as_secs());
    if level == Level::Observe {
        return ErrorCode::Unavailable.with(format!("{problem}: try again"));
    }
    // The error tells the operator to check the result, so no command may take effect after it.
    admin.metadata.abandon_commands().await;
    let command = match O::KIND {
        CreateKey::KIND | UpdateKey::KIND | RotateAccessKey::KIND | RevokeKey::KIND => "key list",
        PutMinioUser::KIND..=AttachMinioPolicies::KIND => "key list",
        CreateIamUser::KIND..=ChangeIamPolicy::KIND => "key list",
        SetMinioUserStatus::KIND | EditMinioServiceAccount::KIND => "key list",
        AddTarget::KIND | UpdateTarget::KIND | RemoveTarget::KIND => "target list",
        CreateBucket::KIND | DeleteBucket::KIND => "bucket list",
        ChangeBucket::KIND | ReconcileKey::KIND | ReconcileTarget::KIND => "apply --dry-run",
        ChangeHistory::KIND..=CancelRewind::KIND | DropHistory::KIND => "history BUCKET",
        _ => "status",
    };
    ErrorCode::Unavailable.with(format!(
        "{problem}, and may have taken effect: check `hamster {command}` and try again"
    ))
}

/// Returns a request as the audit log shows it: in JSON, without the fields that are absent.
fn audit_arguments(request: &impl Serialize) -> String {
    compact_json(&serde_json::to_value(request).unwrap_or_default())
}

/// Whether an operation that has needed this level gets a record of its own in the audit log.
fn is_recorded<O: Operation>(level: Level) -> bool {
    // These come in many pages. The first changes nothing, and the commands of the others have records.
    let is_paged = matches!(
        O::KIND,
        PreviewConfirmation::KIND | PurgeHistory::KIND | DropHistory::KIND
    );
    level == Level::Local && !is_paged
}

async fn run<O: Operation>(
    admin: &Admin,
    body: &[u8],
    is_poll: bool,
    handler: impl AsyncFnOnce(O::Request) -> RpcResult<O::Response>,
) -> RpcResult<Vec<u8>> {
    let request = O::Request::decode(body)?;
    let operation = O::NAME;
    let arguments = audit_arguments(&request);
    let caller = &admin.actor;

    let requirement = O::requirement(&request);
    if let Err(denial) = requirement.check(operation, admin.level) {
        log_denial(caller, operation, requirement.level);
        return Err(denial);
    }

    let finished = timeout(O::TIMEOUT, handler(request)).await;
    let has_time_left = finished.is_ok();
    let response = match finished {
        Ok(response) => response,
        Err(_) => Err(timed_out::<O>(admin, requirement.level).await),
    };

    let error = response.as_ref().err().map(|error| error.message.as_str());
    let result = error.unwrap_or("ok");
    if is_poll || (error.is_none() && admin.has_logged_change.get()) {
        tracing::debug!(target: AUDIT, operation, %caller, result, "admin operation");
    } else {
        let key = &*caller.account();
        let route = caller.route().name();
        tracing::info!(target: AUDIT, operation, key, %caller, route, %arguments, result, "admin operation");
    }

    if !is_poll && is_recorded::<O>(requirement.level) {
        let record = RecordOperation {
            name: operation.to_owned(),
            arguments,
            error: error.unwrap_or_default().to_owned(),
        };
        let stored = audit::record(admin, record);
        if has_time_left {
            stored.await;
        }
    }

    let response = response?;
    Ok(wire::encode(O::KIND + 1, |out| response.encode_raw(out)))
}

/// Logs that a caller with a valid credential is missing the level that an operation needs.
pub fn log_denial(caller: &Actor, operation: &str, needed: Level) {
    tracing::warn!(
        name: REFUSAL,
        target: AUDIT,
        port = "admin",
        %caller,
        reason = %format_args!("{operation} needs the level {needed}"),
        "denied an admin operation"
    );
}

/// The request of an operation without arguments.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Empty {}

/// The request of [`GetStatus`]. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct StatusRequest {
    /// Ask neither the leader nor the other members. The counts are then about a second old.
    #[prost(bool, tag = "1")]
    pub local_only: bool,
}

/// The response of [`GetMetrics`]. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct Metrics {
    /// The metrics in the Prometheus text format.
    #[prost(string, tag = "1")]
    pub text: String,
}

/// The request of [`ChangeEncryption`]. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct EncryptionRequest {
    /// Rotate to the next master key, instead of turning encryption on.
    #[prost(bool, tag = "1")]
    pub rotate: bool,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::cluster::RpcKind;

    #[test]
    fn no_two_messages_of_the_cluster_port_share_a_kind() {
        let kinds: BTreeSet<u16> = TABLE
            .iter()
            .flat_map(|row| [row.kind, row.kind + 1])
            .collect();
        assert_eq!(kinds.len(), 2 * TABLE.len());
        assert!(
            kinds
                .into_iter()
                .all(|kind| wire::kind::<RpcKind>(kind).is_err())
        );
    }

    #[test]
    fn the_audit_log_shows_a_request_as_json_without_its_secret() {
        let import = KeyRequest {
            name: "app".into(),
            pair: Some(Pair {
                access_key_id: "APPKEY".into(),
                secret_access_key: "do-not-log".into(),
            }),
            ..KeyRequest::default()
        };
        assert_eq!(
            audit_arguments(&import),
            r#"{"name":"app","pair":{"access_key_id":"APPKEY"}}"#
        );
        let start = JobRequest {
            action: JobAction::Start.into(),
            confirmed: true,
        };
        assert_eq!(
            audit_arguments(&start),
            r#"{"action":"start","confirmed":true}"#
        );
    }

    #[test]
    fn a_long_policy_does_not_hide_a_grant_from_the_audit_log() {
        let request =
            serde_json::json!({ "permissions": { "policy": "p".repeat(3000), "write": ["*"] } });
        assert!(audit_arguments(&request).starts_with(r#"{"permissions":{"write":["*"],"policy""#));
    }

    #[test]
    fn the_levels_of_each_operation_ascend() {
        for row in TABLE {
            let mut levels = vec![row.level];
            levels.extend(row.higher_levels.iter().map(|higher| higher.level));
            assert!(
                levels.is_sorted_by(|lower, higher| lower < higher),
                "{}",
                row.name
            );
        }
    }
}
