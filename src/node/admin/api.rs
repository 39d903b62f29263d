//! The table of admin operations. Each row gives an operation's name, its request and response types, its time limit,
//! its handler and its [`Level`]. The server's dispatch, the CLI's typed calls, the HTTP routes and the OpenAPI
//! document are all generated from it.
//!
//! Every operation can be called in JSON. An operation whose row has a number, such as `GetStatus = 3`, is also a
//! [`ProtobufOperation`].
//!
//! The Raft commands that an operation commits are recorded in the audit log automatically. An operation that needs the
//! level `local` also gets a record of its own, because some such operations commit no command. A call that changed
//! nothing or failed goes to the node's log, with its caller, request and result.

use std::rc::Rc;
use std::time::Duration;

use engine::io::timeout;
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
pub use super::encoding::{
    Encoding, JSON, Json, MALFORMED_REQUEST, PROTOBUF, Protobuf, json_request_bytes,
};
use super::encoding::{decode_json_request, encode_json_response};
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
    CheckReport, CheckRequest, IamAccessKey, IamReport, KeyCredentials, KeyName, KeyPage,
    KeyReport, KeyRequest, Permissions, PreviousCredentials, RevokeReport, RevokeRequest,
    RotateRequest, is_valid_name as is_valid_key_name, key_name_for_minio,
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
pub use super::status::load_samples::{LoadPoint, LoadReport, LoadRequest};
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
use crate::metrics::render;
pub use crate::secret::SecretText;
use crate::telemetry::event_log::{AUDIT, REFUSAL};
use crate::text::quoted;

/// The service for which requests to the admin API are signed.
pub const SERVICE: &str = "hamster";

/// The time limit of most operations. It can be short, because no operation scans the metadata.
const TIMEOUT: Duration = Duration::from_secs(15);

/// The time limit of opening a drive, which may have to spin up.
const DRIVE_TIMEOUT: Duration = Duration::from_secs(90);

/// The time limit of testing a target.
const TEST_TIMEOUT: Duration = targets::TEST_TIMEOUT.saturating_add(Duration::from_secs(3));

/// A row of the table.
pub trait Operation {
    /// The name by which clients call the operation, and which the logs and error messages show.
    const NAME: &str;
    /// The time after which the operation fails with [`ErrorCode::Unavailable`].
    const TIMEOUT: Duration;
    /// The time within which the node responds. This exceeds [`Self::TIMEOUT`], because after a timeout the node waits
    /// until none of the operation's changes can still take effect.
    const RESPONSE_TIME: Duration = Self::TIMEOUT.saturating_add(raft::limits::ABANDON_WAIT);
    /// The level that every request needs.
    const LEVEL: Level;
    /// The higher levels that some requests need, lowest first.
    const HIGHER_LEVELS: &[Requirement];
    /// The request. The audit log shows it as JSON, so each secret in it must be a [`SecretText`].
    type Request: Default + Serialize + DeserializeOwned + JsonSchema;
    /// The response.
    type Response: Serialize + JsonSchema;
    /// The encoding in which the CLI calls the operation.
    type Encoding: Encoding<Self::Request, Self::Response>;

    /// Returns the highest requirement that applies to a request.
    fn requirement(request: &Self::Request) -> Requirement;

    /// Whether a request only polls for a state, which programs do every second. Such a request is logged only at the
    /// log level `debug`.
    fn is_poll(admin: &Admin, request: &Self::Request) -> bool;
}

/// An operation that must work between nodes, or between a node and the CLI, of different versions.
///
/// Nodes send each other `GetStatus`, `GetLoadSamples`, `GetTraffic`, `ReadTrace` and `PreviewConfirmation`. During an
/// upgrade or a rollback, the newly installed CLI sends `CanStop` to the node that still runs the other version.
pub trait ProtobufOperation: Operation<Request: Message, Response: Message + Default> {
    /// The message kind of the request on the cluster port. The response uses the next number. The numbers are frozen,
    /// and share one range with [`crate::cluster::RpcKind`]. Earlier versions used the remaining numbers below 200 for
    /// operations that are now JSON-only, so a new operation needs a number outside that range.
    const KIND: u16;
}

/// Connects an operation to its handler. Only [`run`] calls a handler, after it has checked the caller's level.
pub(super) trait Handled: Operation {
    async fn handle(admin: &Admin, request: Self::Request) -> RpcResult<Self::Response>;
}

/// A row of the table without its types, for the HTTP API.
pub struct Row {
    /// See [`Operation::NAME`].
    pub name: &'static str,
    /// See [`ProtobufOperation::KIND`]; `None` if the operation has only JSON.
    pub kind: Option<u16>,
    /// One sentence that describes the operation.
    pub summary: &'static str,
    /// See [`Operation::RESPONSE_TIME`].
    pub response_time: Duration,
    /// See [`Operation::LEVEL`].
    pub level: Level,
    /// See [`Operation::HIGHER_LEVELS`].
    pub higher_levels: &'static [Requirement],
    /// Returns the schema of the request.
    pub request_schema: fn(&mut SchemaGenerator) -> Schema,
    /// Returns the schema of the response.
    pub response_schema: fn(&mut SchemaGenerator) -> Schema,
}

impl Row {
    const fn of<O: Operation>(summary: &'static str, kind: Option<u16>) -> Row {
        Row {
            name: O::NAME,
            kind,
            summary: summary.trim_ascii(),
            response_time: O::RESPONSE_TIME,
            level: O::LEVEL,
            higher_levels: O::HIGHER_LEVELS,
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

/// Expands to the [`Encoding`] of a row, given the row's number if it has one.
macro_rules! encoding {
    () => { Json };
    ($kind:literal) => { Protobuf<$kind> };
}

/// Declares the operations.
///
/// - A row ends with the level that every request needs, followed by each higher level that only some requests need,
///   written as `LEVEL if PREDICATE => "the predicate in words"`.
/// - The attribute `#[poll(PREDICATE)]` defines [`Operation::is_poll`], which is false by default.
/// - [`Operation::NAME`] is the name of the type, unless the row overrides it with `as "NAME"`.
macro_rules! operations {
    ($(
        #[doc = $doc:literal]
        $(#[poll($is_poll:expr)])?
        $name:ident $(as $wire_name:literal)? $(= $kind:literal)?: $request:ty => $response:ty, $timeout:expr, $handler:path,
            $level:ident $(, $higher:ident if $applies:path => $condition:literal)*;
    )*) => {
        $(
            #[doc = $doc]
            pub struct $name;

            impl Operation for $name {
                const NAME: &str = [$($wire_name,)? stringify!($name)][0];
                const TIMEOUT: Duration = $timeout;
                const LEVEL: Level = Level::$level;
                const HIGHER_LEVELS: &[Requirement] =
                    &[$(Requirement { level: Level::$higher, condition: Some($condition) }),*];
                type Request = $request;
                type Response = $response;
                type Encoding = encoding!($($kind)?);

                fn requirement(request: &$request) -> Requirement {
                    let predicates: &[fn(&$request) -> bool] = &[$($applies),*];
                    match predicates.iter().rposition(|applies| applies(request)) {
                        Some(highest) => Self::HIGHER_LEVELS[highest],
                        None => Requirement { level: Self::LEVEL, condition: None },
                    }
                }

                fn is_poll(admin: &Admin, request: &$request) -> bool {
                    let predicates: &[fn(&Admin, &$request) -> bool] = &[$($is_poll)?];
                    predicates.iter().any(|is_poll| is_poll(admin, request))
                }
            }

            impl Handled for $name {
                async fn handle(admin: &Admin, request: $request) -> RpcResult<$response> {
                    $handler(admin, request).await
                }
            }

            $(impl ProtobufOperation for $name {
                const KIND: u16 = $kind;
            })?
        )*

        /// All operations.
        pub const TABLE: &[Row] = &[$(Row::of::<$name>($doc, [$($kind)?].first().copied())),*];

        /// Runs the named operation if the caller's level allows it. The request and the response are JSON.
        pub async fn dispatch_json(
            admin: &Admin,
            caller: Caller<'_>,
            operation: &str,
            body: &[u8],
        ) -> RpcResult<Vec<u8>> {
            match operation {
                $($name::NAME => run_json::<$name>(admin, caller, body).await,)*
                _ => Err(version_mismatch(&format!("the operation {}", quoted(operation)))),
            }
        }

        /// Runs the [`ProtobufOperation`] with this message kind if the caller's level allows it. The request and the
        /// response are protobuf.
        pub async fn dispatch_protobuf(
            admin: &Admin,
            caller: Caller<'_>,
            kind: u16,
            body: &[u8],
        ) -> RpcResult<Vec<u8>> {
            match kind {
                $($($kind => run_protobuf::<$name>(admin, caller, body).await,)?)*
                _ => Err(version_mismatch(&format!("the message kind {kind}"))),
            }
        }
    };
}

operations! {
    /// Reports the state of the node and of the members.
    #[poll(|_, _| true)]
    GetStatus = 3: StatusRequest => Status, TIMEOUT, status::get, Observe;
    /// Reports the node's metrics.
    #[poll(|_, _| true)]
    GetMetrics: Empty => Metrics, TIMEOUT, metrics, Observe;
    /// Changes the given settings of the cluster and labels of a node, and reports all of them.
    Tune: TuneRequest => Settings, TIMEOUT, settings::tune,
        Observe,
        Operate if TuneRequest::is_change => "it changes a setting",
        Local if TuneRequest::endangers_data
            => "it sets a zone, a host, the backup interval or the audit limit, or trusts the clock";
    /// Turns encryption on, or starts a rotation of the master key.
    // Encryption cannot be turned off, and makes objects depend on a key that the operator may not
    // have saved.
    ChangeEncryption: EncryptionRequest => Encryption, TIMEOUT, encryption::change, Local;
    /// Decides whether a node can be stopped without loss of availability.
    #[poll(|_, request| request.is_repeated)]
    CanStop = 17: CanStopRequest => StopVerdict, TIMEOUT, can_stop::ask, Observe,
        Operate if CanStopRequest::is_reservation => "it reserves the stop";
    /// Starts to move all shards off a node or a drive.
    // Repeated drains could re-encode all objects onto one drive. Lowering the profile or the failure tolerance
    // therefore takes a confirmed request, which needs the level `local`.
    Drain: ChangeRequest => ChangeReport, TIMEOUT, topology::drain,
        Operate,
        Local if ChangeRequest::is_confirmed
            => "it confirms a lower profile, fewer tolerated failures or a shortage of space";
    /// Cancels a drain, or the unfinished removal of a node.
    Undrain: ChangeRequest => ChangeReport, TIMEOUT, topology::undrain,
        Operate,
        Local if ChangeRequest::is_confirmed => "it confirms fewer tolerated failures";
    /// Removes a drive, or starts to remove a node.
    // This needs the level `local` even without force: a removal is permanent, and repeated removals would leave a
    // single copy of the metadata.
    Remove: ChangeRequest => ChangeReport, TIMEOUT, topology::remove, Local;
    /// Reports the blobs that still have a shard on a draining node or drive.
    #[poll(|_, _| true)]
    GetDrainProgress: Target => Progress, TIMEOUT, progress::drain, Observe;
    /// Reports whether a removal is complete.
    #[poll(|_, _| true)]
    GetRemovalProgress: Target => Progress, TIMEOUT, progress::removal, Observe;
    /// Starts, cancels or reports the re-encoding of all blobs to the cluster's profile.
    #[poll(|_, request| !request.is_change())]
    Optimize: JobRequest => Progress, TIMEOUT, progress::optimize,
        Observe,
        Operate if JobRequest::is_change => "it starts or cancels the job",
        Local if JobRequest::is_confirmed => "it confirms fewer tolerated failures";
    /// Starts, cancels or reports a scrub of all drives at full rate.
    #[poll(|_, request| !request.is_change())]
    Scrub: JobRequest => ScrubReport, TIMEOUT, progress::scrub,
        Observe,
        Operate if JobRequest::is_change => "it starts or cancels the job";
    /// Pins, unpins or reports the profile.
    // Every change needs the level `local`. Even a profile with the same parity can be weaker, if it spans more drives
    // or is pinned before the cluster grows.
    ChangeProfile: ProfileRequest => ProfileReport, TIMEOUT, settings::profile,
        Observe,
        Local if ProfileRequest::is_change => "it pins or unpins a profile";
    /// Lists one page of the objects that are unavailable or lost.
    ListDamaged: DamagedRequest => DamagedPage, TIMEOUT, damaged::list, Observe;
    /// Starts or reports the rotation of the CA.
    #[poll(|_, request| !request.is_change())]
    RotateCa: JobRequest => Progress, TIMEOUT, ca::rotate,
        Observe,
        Operate if JobRequest::is_change => "it starts a rotation";
    /// Starts a backup of the metadata, or returns its next bytes.
    // Together with the root credential, a backup reveals the secret of every access key. It also contains the wrapped
    // data keys.
    #[poll(|_, request| request.id != 0)]
    ReadBackup: BackupRequest => BackupChunk, TIMEOUT, backup::read, Local;
    /// Confirms the last recovery, which resumes orphan collection.
    // Orphan collection deletes the shards that a better copy of the metadata would still need.
    ConfirmRecovery: ConfirmRequest => Confirmed, TIMEOUT, recovery::confirm, Local;
    /// Creates an access key or a role, or imports credentials.
    CreateKey: KeyRequest => KeyReport, TIMEOUT, keys::create, Operate;
    /// Changes a key's permissions, expiry or trust.
    UpdateKey: KeyRequest => KeyReport, TIMEOUT, keys::update, Operate;
    /// Gives a key new credentials.
    RotateAccessKey: RotateRequest => KeyReport, TIMEOUT, keys::rotate, Operate;
    /// Deletes a key.
    RevokeKey: RevokeRequest => RevokeReport, TIMEOUT, keys::revoke, Operate;
    /// Reports one key.
    ShowKey: KeyName => KeyReport, TIMEOUT, keys::show, Observe;
    /// Lists one page of the keys, starting after the given name.
    ListKeys: KeyName => KeyPage, TIMEOUT, keys::list, Observe;
    /// Reports whether an S3 request would be allowed.
    CheckKey: CheckRequest => CheckReport, TIMEOUT, keys::check::check, Observe;
    /// Changes the given limits of a bucket, and reports its usage.
    ChangeQuota: QuotaRequest => UsageReport, TIMEOUT, quota::change,
        Observe,
        Operate if QuotaRequest::is_change => "it changes a limit";
    /// Lists the usage of one page of the buckets, starting after the given name.
    ListUsage: UsageRequest => UsagePage, TIMEOUT, quota::list, Observe;
    /// Predicts the consequences if nodes or drives fail now. Changes nothing.
    PredictFailure: FailureRequest => FailureReport, TIMEOUT, failure::predict, Observe;
    /// Reports the drives that hold the shards of an object version.
    LocateObject: LocateRequest => Location, TIMEOUT, locate::locate, Observe;
    /// Starts a trace of the S3 requests on all nodes, or returns the next requests of a running trace.
    #[poll(|admin, request| admin.monitoring.tracer.is_running(request.id))]
    ReadTrace = 65: TraceRequest => TracePage, TIMEOUT, trace::read, Observe;
    /// Issues a token that lets one node join the cluster.
    // A member receives the CA's key and all data, and has the level `local`.
    CreateToken: TokenRequest => TokenReport, TIMEOUT, token::create, Local;
    /// Adds or replaces a drive on the node that receives the request.
    // The node writes to the directory, and a wrong path would put shards where nobody expects
    // them.
    AddDrive: AddDriveRequest => AddedDrive, DRIVE_TIMEOUT, drives::add, Local;
    /// Reports the requests, the throughput and the latency of the last hour.
    #[poll(|_, _| true)]
    GetLoadSamples as "GetLoadHistory" = 71: LoadRequest => LoadReport, TIMEOUT, status::load_samples::get, Observe;
    /// Adds a target for notifications or replication.
    AddTarget: TargetRequest => TargetReport, TIMEOUT, targets::add, Operate;
    /// Changes the given settings of a target.
    UpdateTarget: TargetRequest => TargetReport, TIMEOUT, targets::update, Operate;
    /// Removes a target that no rule uses.
    RemoveTarget: TargetName => TargetName, TIMEOUT, targets::remove, Operate;
    /// Lists all targets, without their secrets.
    ListTargets: Empty => TargetList, TIMEOUT, targets::list, Observe;
    /// Sends a test message to a target from the node that receives the request.
    TestTarget: TestRequest => TestReport, TEST_TIMEOUT, targets::test, Operate;
    /// Lists one page of the rules of notifications and replication, with their progress.
    #[poll(|_, _| true)]
    ListRules: RulesRequest => RulePage, TIMEOUT, targets::rules::list, Observe;
    /// Acknowledges the changes that a target has missed, so that they are no longer reported.
    AcknowledgeGaps: GapRequest => GapReport, TIMEOUT, targets::rules::acknowledge, Operate;
    /// Discards the notifications that a target has not accepted yet.
    DiscardNotifications: GapRequest => GapReport, TIMEOUT, targets::rules::discard, Operate;
    /// Starts or cancels the comparison of a bucket with its replicas.
    VerifyReplicas: VerifyRequest => RulePage, TIMEOUT, targets::rules::verify, Operate;
    /// Lists one page of the versions that a rule cannot replicate.
    ListFailedCopies: FailedCopiesRequest => FailedCopyPage, TIMEOUT,
        targets::rules::list_failed, Observe;
    /// Returns a bucket's changes after a cursor, and keeps the bucket's change log enabled for a day.
    #[poll(|_, request| request.cursor.is_some())]
    ReadChanges: ChangesRequest => ChangePage, TIMEOUT, targets::watch::read, Operate;
    /// Counts the shards that the confirmation of a recovery would delete. Changes nothing.
    PreviewConfirmation = 95: DeletionRequest => Deletion, TIMEOUT, recovery::preview, Local;
    /// Creates a bucket.
    CreateBucket: NewBucket => Empty, TIMEOUT, buckets::create, Operate;
    /// Reports the settings of a bucket.
    ShowBucket: BucketRequest => BucketReport, TIMEOUT, buckets::show, Observe;
    /// Sets or removes one setting of a bucket.
    // Lifecycle rules delete objects, but only those that the caller could delete through S3.
    ChangeBucket: SettingRequest => Empty, TIMEOUT, buckets::change, Operate;
    /// Deletes an empty bucket.
    DeleteBucket: BucketRequest => Empty, TIMEOUT, buckets::delete, Operate;
    /// Creates or changes a key, unless it already matches its declaration.
    // Even a dry run needs the level `operate`, because it reveals whether a guessed secret is right.
    ReconcileKey: DeclaredKey => Differences, TIMEOUT, keys::reconcile::reconcile, Operate;
    /// Adds or changes a target, unless it already matches its declaration.
    ReconcileTarget: DeclaredTarget => Differences, TIMEOUT, targets::reconcile, Operate;
    /// Creates a user of `mc admin`, or sets its secret.
    PutMinioUser: MinioUserRequest => Empty, TIMEOUT, minio::put_user, Operate;
    /// Creates a key with the rights of a user of `mc admin`.
    AddMinioServiceAccount: MinioServiceAccountRequest => Empty, TIMEOUT,
        minio::service_accounts::add, Operate;
    /// Creates, replaces or removes a named policy, and updates the keys that have it.
    ChangeMinioPolicy: MinioPolicyRequest => Empty, TIMEOUT, minio::change_policy, Operate;
    /// Attaches named policies to a user of `mc admin`, or detaches them.
    AttachMinioPolicies: MinioAttachRequest => MinioAttachReport, TIMEOUT,
        minio::attach, Operate;
    /// Disables a user of `mc admin` with its service accounts, or enables one that `mc admin` has disabled.
    SetMinioUserStatus: MinioUserStatus => Empty, TIMEOUT, minio::set_user_status, Operate;
    /// Changes the given parts of a service account of `mc admin`.
    EditMinioServiceAccount: MinioAccountChange => Empty, TIMEOUT,
        minio::service_accounts::edit, Operate;
    /// Sets the class of a drive on the node that receives the request.
    SetDriveClass: DriveClassRequest => DriveClassReport, TIMEOUT, drive_class::set, Operate;
    /// Changes the given settings of a bucket's history, and reports it. Raising the limit needs the level `local`.
    #[poll(|_, request| !request.is_change())]
    ChangeHistory: HistoryRequest => HistoryReport, TIMEOUT, history::change,
        Observe,
        Operate if HistoryRequest::is_change => "it changes a setting",
        Local if HistoryRequest::is_confirmed => "it confirms a shorter window";
    /// Erases the next batch of records from a key's history.
    PurgeHistory: PurgeRequest => PurgeReport, TIMEOUT, history::purge, Local;
    /// Lists one page of the keys that a rewind would change. Changes no object.
    #[poll(|_, request| !request.after.is_empty())]
    PreviewRewind: RewindRequest => RewindPreview, TIMEOUT, history::preview::preview,
        Operate;
    /// Starts to restore a bucket or a prefix to an earlier second.
    // The level `operate` suffices, because the history keeps the objects that a rewind replaces.
    StartRewind: RewindRequest => HistoryReport, TIMEOUT, history::rewind::start, Operate;
    /// Stops the running rewind of a bucket, or releases the views that its rewinds hold.
    CancelRewind: CancelRequest => HistoryReport, TIMEOUT, history::rewind::cancel,
        Operate,
        Local if CancelRequest::is_giving_up => "it releases the held views";
    /// Resumes a held orphan sweep on the node that receives the request, which deletes unreferenced shards.
    ReleaseSweep: ReleaseRequest => Empty, TIMEOUT, recovery::release, Local;
    /// Lists or counts one page of the changes in a bucket's history, with their callers.
    #[poll(|_, request| !request.cursor.is_empty())]
    ListHistory: ListHistoryRequest => HistoryPage, TIMEOUT, history::changes::list, Operate;
    /// Deletes the next batch of records from a time span of a bucket's history.
    DropHistory: DropRequest => DropReport, TIMEOUT, history::drop_span, Local;
    /// Starts to track the usage of a tenant or a folder, and changes the given limits.
    ChangePrefixQuota: PrefixQuotaRequest => PrefixReport, TIMEOUT, prefix_quota::change,
        Operate;
    /// Reports the usage and the limits of a tenant or a folder that is tracked.
    ShowPrefixQuota: PrefixName => PrefixReport, TIMEOUT, prefix_quota::show, Observe;
    /// Lists one page of the tenants and folders that are tracked.
    ListPrefixQuotas: PrefixPageRequest => PrefixPage, TIMEOUT, prefix_quota::list, Observe;
    /// Removes the limits of a tenant or a folder, and stops tracking its usage.
    RemovePrefixQuota: PrefixName => Empty, TIMEOUT, prefix_quota::remove, Operate;
    /// Reports the current rates of the busiest buckets and keys.
    #[poll(|_, _| true)]
    GetTraffic = 135: TrafficRequest => TrafficReport, TIMEOUT, status::traffic::get, Observe;
    /// Lists one page of the audit log.
    #[poll(|_, request| request.from_id != 0)]
    ListAudit: AuditRequest => AuditPage, TIMEOUT, audit::list, Observe;
    /// Creates a user of the IAM API.
    CreateIamUser: IamUserRequest => IamCreated, TIMEOUT, iam::create_user, Operate;
    /// Deletes an IAM user that has neither access keys nor policies.
    DeleteIamUser: KeyName => Empty, TIMEOUT, iam::delete_user, Operate;
    /// Gives an IAM user another access key.
    CreateIamAccessKey: KeyName => IamCreated, TIMEOUT, iam::create_access_key, Operate;
    /// Activates, deactivates or deletes an access key of an IAM user.
    ChangeIamAccessKey: IamAccessKeyRequest => Empty, TIMEOUT, iam::change_access_key, Operate;
    /// Creates, replaces or deletes an inline policy of an IAM user.
    ChangeIamPolicy: IamPolicyRequest => Empty, TIMEOUT, iam::change_policy, Operate;
}

async fn metrics(admin: &Admin, _: Empty) -> RpcResult<Metrics> {
    Ok(Metrics {
        text: render(&admin.monitoring.stats, &admin.monitoring.health),
    })
}

/// Returns the error for a request that only another version of Hamster understands. `subject` describes the request.
pub fn version_mismatch(subject: &str) -> RpcError {
    ErrorCode::InvalidRequest.with(format!(
        "this node runs hamster {}, which does not accept {subject}: use the same version of hamster as the node, or \
         restart the node if you have just installed another version",
        env!("CARGO_PKG_VERSION")
    ))
}

/// Returns the error of an operation whose handler was dropped after its time limit.
async fn timed_out<O: Operation>(admin: &Admin, level: Level) -> RpcError {
    let problem = format!("{} timed out after {}s", O::NAME, O::TIMEOUT.as_secs());
    if level == Level::Observe {
        return ErrorCode::Unavailable.with(format!("{problem}: try again"));
    }
    // The error tells the operator to check the result. That check is reliable only if no command of the operation can
    // take effect afterwards.
    admin.metadata.abandon_commands().await;

    let command = match O::NAME {
        CreateKey::NAME | UpdateKey::NAME | RotateAccessKey::NAME | RevokeKey::NAME => "key list",
        PutMinioUser::NAME | SetMinioUserStatus::NAME => "key list",
        AddMinioServiceAccount::NAME | EditMinioServiceAccount::NAME => "key list",
        ChangeMinioPolicy::NAME | AttachMinioPolicies::NAME => "key list",
        CreateIamUser::NAME | DeleteIamUser::NAME | ChangeIamPolicy::NAME => "key list",
        CreateIamAccessKey::NAME | ChangeIamAccessKey::NAME => "key list",
        AddTarget::NAME | UpdateTarget::NAME | RemoveTarget::NAME => "target list",
        CreateBucket::NAME | DeleteBucket::NAME => "bucket list",
        ChangeBucket::NAME | ReconcileKey::NAME | ReconcileTarget::NAME => "apply --dry-run",
        ChangeHistory::NAME | PurgeHistory::NAME | DropHistory::NAME => "history BUCKET",
        PreviewRewind::NAME | StartRewind::NAME | CancelRewind::NAME => "history BUCKET",
        ChangeQuota::NAME | ChangePrefixQuota::NAME | RemovePrefixQuota::NAME => "quota",
        _ => "status",
    };

    ErrorCode::Unavailable.with(format!(
        "{problem}, and may have taken effect: check `hamster {command}` and try again"
    ))
}

/// Returns a request as the audit log shows it: in JSON, without its secrets and without the fields that are absent.
fn audit_arguments(request: &impl Serialize) -> String {
    compact_json(&serde_json::to_value(request).unwrap_or_default())
}

/// Whether an operation that needed this level gets a record of its own in the audit log.
fn is_recorded<O: Operation>(level: Level) -> bool {
    // These operations are called once per page. `PreviewConfirmation` changes nothing, and the commands of the other
    // two are already recorded.
    let is_paged = matches!(
        O::NAME,
        PreviewConfirmation::NAME | PurgeHistory::NAME | DropHistory::NAME
    );
    level == Level::Local && !is_paged
}

async fn run_json<O: Handled>(
    admin: &Admin,
    caller: Caller<'_>,
    body: &[u8],
) -> RpcResult<Vec<u8>> {
    let response = run::<O>(admin, caller, decode_json_request(body)?).await?;
    encode_json_response(&response)
}

async fn run_protobuf<O: Handled + ProtobufOperation>(
    admin: &Admin,
    caller: Caller<'_>,
    body: &[u8],
) -> RpcResult<Vec<u8>> {
    let response = run::<O>(admin, caller, O::Request::decode(body)?).await?;
    Ok(response.encode_to_vec())
}

/// Runs an operation if the caller's level allows it, and logs the call.
pub(super) async fn run<O: Handled>(
    admin: &Admin,
    caller: Caller<'_>,
    request: O::Request,
) -> RpcResult<O::Response> {
    let admin = &Admin {
        authorise: caller.authorise,
        level: caller.level,
        actor: caller.actor.clone(),
        has_logged_change: Rc::default(),
        ..admin.clone()
    };
    let is_poll = O::is_poll(admin, &request);
    let operation = O::NAME;
    let arguments = audit_arguments(&request);
    let caller = &admin.actor;

    let requirement = O::requirement(&request);
    if let Err(denial) = requirement.check(operation, admin.level) {
        log_denial(caller, operation, requirement.level);
        return Err(denial);
    }

    let finished = timeout(O::TIMEOUT, O::handle(admin, request)).await;
    let has_time_left = finished.is_ok();
    let response = match finished {
        Ok(response) => response,
        Err(_) => Err(timed_out::<O>(admin, requirement.level).await),
    };

    let error = response.as_ref().err().map(|error| error.message.as_str());
    let result = error.unwrap_or("ok");

    // A committed change has already been logged, and polls would flood the log.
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

    response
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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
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

/// The response of [`GetMetrics`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Metrics {
    /// The metrics in the Prometheus text format.
    pub text: String,
}

/// The request of [`ChangeEncryption`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct EncryptionRequest {
    /// Rotate to the next master key, instead of turning encryption on.
    pub rotate: bool,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use engine::transport::wire;
    use schemars::generate::SchemaSettings;
    use serde_json::{Value, json};

    use super::*;
    use crate::cluster::RpcKind;

    #[test]
    fn no_two_messages_of_the_cluster_port_share_a_kind() {
        let kinds: BTreeSet<u16> = TABLE
            .iter()
            .filter_map(|row| row.kind)
            .flat_map(|kind| [kind, kind + 1])
            .collect();
        let numbered_rows = TABLE.iter().filter(|row| row.kind.is_some()).count();
        assert_eq!(kinds.len(), 2 * numbered_rows);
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
            pair: Some(KeyCredentials {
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
            action: JobAction::Start,
            confirmed: true,
        };
        assert_eq!(
            audit_arguments(&start),
            r#"{"action":"start","confirmed":true}"#
        );
    }

    #[test]
    fn a_secret_stays_hidden_after_its_request_has_been_sent() {
        let request: TargetRequest = serde_json::from_value(json!({
            "secret": "do-not-log",
            "webhook": { "url": "https://app.example/do-not-log" },
        }))
        .unwrap();
        let sent = <Json as Encoding<_, TargetReport>>::request_body(&request);
        assert_eq!(
            String::from_utf8(sent)
                .unwrap()
                .matches("do-not-log")
                .count(),
            2
        );

        let shown = format!(
            "{} {} {request:?}",
            audit_arguments(&request),
            json!(request)
        );
        assert!(!shown.contains("do-not-log"), "{shown}");
    }

    /// A new request field with a secret would reach the audit log if it were a plain `String`.
    #[test]
    fn every_request_field_that_is_named_like_a_secret_is_a_secret_text() {
        let mut types = SchemaSettings::draft2020_12().into_generator();
        for row in TABLE {
            (row.request_schema)(&mut types);
        }

        let mut secrets = 0;
        for (name, schema) in types.definitions() {
            for (field, schema) in schema["properties"].as_object().into_iter().flatten() {
                let words = ["secret", "password", "token", "url", "private"];
                if words.iter().any(|word| field.contains(word)) {
                    assert_eq!(schema["writeOnly"], Value::Bool(true), "{name}.{field}");
                    secrets += 1;
                }
            }
        }
        assert!(secrets >= 3);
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
