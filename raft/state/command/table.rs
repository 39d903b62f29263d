//! The table of all Raft commands. Each row has the following columns, none of which has a default:
//!
//! | Column | Values |
//! |---|---|
//! | variant | The command's name in [`CommandKind`], and its protobuf message. |
//! | tag | The protobuf tag, which is never changed or reused. |
//! | generation | The [generation](crate::state::generation) that a member must support to execute the command, or `varies` if the message's method `generation` decides. |
//! | scope | The command's [`Scope`]. `Key` takes a struct with the fields `bucket` and `key`, and `Bucket` takes a name. |
//! | origin | `S3` if S3 requests propose the command, so that its [`Authority`] includes its bucket; otherwise `Internal`. |
//! | values | `checked` if the message's method `is_known` looks for enumeration values from a later release; otherwise `known`. |
//! | blob | `blob` if the message's methods `new_blob` and `new_blob_mut` return a blob that was written for the command; otherwise `no_blob`. |
//! | description | `audited` for a change of an access key, a bucket or the cluster: the method `describe` says what was requested, and the message has [`Details`] for the [audit log](crate::state::audit). `described` for a write of an object, which has only `describe`. `undescribed` for the cluster's own housekeeping. |
//! | apply | The call that executes the command. |
//!
//! To add a command:
//! 1. Define its message and its method of `Transaction` in the module of its topic, and re-export the message in
//!    `mod.rs`.
//! 2. Add a row with the next free tag, and add that tag to the frozen ones in `tests.rs`.
//!    An audited command must succeed with one of the outcomes in `Outcome::is_change`.
//! 3. Declare in `s3/pipeline/write_checks.rs` which permissions an S3 request needs to propose the command.
//! 4. Add the variant to `tests/fuzz/fuzz_targets/command.rs`.

use super::*;
use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::audit::{AuditRecord, Details};
use crate::state::generation::{
    AUDIT_GENERATION, CHECK_GENERATION, DRIVE_CLASS_GENERATION, HISTORY_GENERATION,
    MINIO_GENERATION, QUOTA_GENERATION, REWIND_GENERATION, SHARING_GENERATION,
    STRETCHED_ROOT_GENERATION,
};
use crate::state::kv::Reader;
use crate::state::record::{BlobRecord, Bytes16};

/// Turns one cell of the table into an expression.
#[rustfmt::skip]
macro_rules! cell {
    (generation varies, $command:ident) => { $command.generation() };
    (generation $generation:tt, $command:ident) => { $generation };

    (scope Key($object:expr)) => { Scope::Key { bucket: &$object.bucket, key: &$object.key } };
    (scope Bucket($name:expr)) => { Scope::Bucket(&$name) };
    (scope AllCores) => { Scope::AllCores };
    (scope Cluster) => { Scope::Cluster };

    (is_s3_write S3) => { true };
    (is_s3_write Internal) => { false };

    (is_known known, $command:ident) => { true };
    (is_known checked, $command:ident) => { $command.is_known() };

    (new_blob blob, $call:expr) => { $call };
    (new_blob no_blob, $call:expr) => { None };

    (describe audited, $command:ident) => { $command.describe() };
    (describe described, $command:ident) => { $command.describe() };
    (describe undescribed, $command:ident) => { None };

    // Every command that a client or an operator can request must be audited, except the write of an object.
    (is_audited audited $scope:ident) => { true };
    (is_audited described Key) => { false };
    (is_audited described $scope:ident) => { compile_error!("a command that changes more than an \
         object must be `audited`") };
    (is_audited undescribed $scope:ident) => { false };

    (details audited, $command:ident) => { Some($command.details()) };
    (details $description:ident, $command:ident) => { None };
}

/// Defines [`CommandKind`], and the two messages that contain it: [`Command`] and [`Authorised`]. `Authorised` has no
/// row in the table, because it takes its properties from the command that it wraps, and must not wrap itself.
macro_rules! commands {
    (
        |$command:ident, $transaction:ident, $changes:ident|
        $(
            $(#[$doc:meta])+
            $name:ident($message:ty) = $tag:tt, since $generation:tt, $scope:ident $(($of:expr))?,
            $origin:ident, $values:ident, $blob:ident, $description:ident => $apply:expr;
        )+
    ) => {
        /// A command, as a log entry carries it.
        #[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
        pub struct Command {
            /// Identifies the command and its [`Origin`](engine::ids::Origin), which waits for the outcome.
            #[prost(message, required, tag = "1")]
            pub command_id: Bytes16,
            /// Milliseconds since 1970. Set only in a single-command entry, which has no timestamp of its own.
            #[prost(uint64, tag = "2")]
            pub at_ms: u64,
            // Tag 3 is reserved: it marked a command that had been proposed before.
            /// The audit record that apply stores if the command takes effect. Only audited kinds have one. Since
            /// generation 10.
            #[prost(message, optional, boxed, tag = "4")]
            pub audit: Option<Box<AuditRecord>>,
            /// The operation; `None` if the decoder does not know the kind.
            #[prost(oneof = "CommandKind", tags($($tag,)+ 43))]
            pub kind: Option<CommandKind>,
        }

        /// A write, and the authority under which a client makes it.
        #[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
        pub struct Authorised {
            /// The records that permitted the write.
            #[prost(message, required, tag = "1")]
            pub authority: Authority,
            /// The write, which may be any command except another `Authorised`; `None` if the decoder does not know its
            /// kind.
            #[prost(oneof = "CommandKind", tags($($tag),+))]
            pub kind: Option<CommandKind>,
        }

        /// The operation of a command. The description of each variant ends with its outcome on success.
        #[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
        pub enum CommandKind {
            $(
                $(#[$doc])+
                #[prost(message, tag($tag))]
                $name($message),
            )+
            /// Executes a client's write if the records that permitted it are unchanged, and yields the outcome of that
            /// write.
            #[prost(message, tag(43))]
            Authorised(Box<Authorised>),
        }

        #[allow(unused_variables, reason = "most cells are constants")]
        impl CommandKind {
            /// Returns the generation that a member must support to execute this command.
            pub fn generation(&self) -> u32 {
                match self {
                    $(Self::$name($command) => cell!(generation $generation, $command),)+
                    Self::Authorised(authorised) => authorised.generation(),
                }
            }

            /// Describes what a client or an operator has requested, as in "delete the bucket photos". Returns `None`
            /// for the cluster's own housekeeping.
            pub fn describe(&self) -> Option<String> {
                match self {
                    $(Self::$name($command) => cell!(describe $description, $command),)+
                    Self::Authorised(authorised) => authorised.describe(),
                }
            }

            /// Whether commands of this kind are recorded in the audit log. A command whose `describe` returns `None`
            /// is not recorded even then.
            pub fn is_audited(&self) -> bool {
                match self.operation() {
                    $(Self::$name(_) => cell!(is_audited $description $scope),)+
                    Self::Authorised(_) => false,
                }
            }

            /// Returns the values that the audit log shows; `None` if the kind is not audited.
            pub(crate) fn audit_details(&self) -> Option<String> {
                match self.operation() {
                    $(Self::$name($command) => cell!(details $description, $command),)+
                    Self::Authorised(_) => None,
                }
            }

            /// Returns what the command changes.
            pub(crate) fn scope(&self) -> Scope<'_> {
                match self {
                    $(Self::$name($command) => cell!(scope $scope $(($of))?),)+
                    Self::Authorised(authorised) => authorised.scope(),
                }
            }

            /// Whether S3 requests propose this command, so that its [`Authority`] includes its bucket.
            pub(crate) fn is_s3_write(&self) -> bool {
                match self {
                    $(Self::$name(_) => cell!(is_s3_write $origin),)+
                    Self::Authorised(_) => false,
                }
            }

            /// Returns false if an enumeration in the command has a value from a later release.
            pub(crate) fn is_known(&self) -> bool {
                match self {
                    $(Self::$name($command) => cell!(is_known $values, $command),)+
                    Self::Authorised(authorised) => authorised.is_known(),
                }
            }

            /// Returns the blob that was written for the command. Once the command is executed, the blob is referenced
            /// or released, unless the outcome is [`Outcome::Stale`].
            pub(crate) fn new_blob(&self) -> Option<&BlobRecord> {
                match self {
                    $(Self::$name($command) => cell!(new_blob $blob, $command.new_blob()),)+
                    Self::Authorised(authorised) => authorised.new_blob(),
                }
            }

            /// Returns the new blob, if the command may be built before the blob's drives are known.
            pub(crate) fn new_blob_mut(&mut self) -> Option<&mut BlobRecord> {
                match self {
                    $(Self::$name($command) => cell!(new_blob $blob, $command.new_blob_mut()),)+
                    Self::Authorised(authorised) => authorised.new_blob_mut(),
                }
            }

            /// Executes the command, and appends to `changes` the updates that the cores' caches need.
            pub(crate) fn apply<R: Reader>(
                self,
                $transaction: &mut Transaction<'_, R>,
                $changes: &mut Vec<Change>,
            ) -> Result<Outcome> {
                match self {
                    $(Self::$name($command) => $apply,)+
                    Self::Authorised(authorised) => $transaction.execute_authorised(*authorised, $changes),
                }
            }
        }
    };
}

commands! {
    |command, transaction, changes|

    /// Creates a bucket: [`Outcome::Done`].
    CreateBucket(CreateBucket) = 16, since varies, Bucket(command.name), S3, known, no_blob, audited
        => transaction.create_bucket(command, changes);
    /// Deletes an empty bucket, with its uploads in progress: [`Outcome::Done`].
    DeleteBucket(DeleteBucket) = 17, since 8, Bucket(command.name), S3, known, no_blob, audited
        => transaction.delete_bucket(&command, changes);
    /// Adds a version, replacing the null version where versions are not kept: [`Outcome::Written`].
    PutVersion(Box<PutVersion>) = 18, since varies, Key(command), S3, known, blob, described
        => transaction.put_version(*command, changes);
    /// Deletes a version or adds a delete marker: [`Outcome::Deleted`].
    DeleteVersion(Box<DeleteVersion>) = 19, since varies, Key(command), S3, checked, no_blob, described
        => transaction.delete_version(&command, changes);
    /// Starts an upload: [`Outcome::Done`].
    CreateUpload(Box<CreateUpload>) = 20, since 8, Key(command.upload), S3, known, no_blob, described
        => transaction.create_upload(&command, changes);
    /// Adds or replaces a part: [`Outcome::Done`].
    PutPart(Box<PutPart>) = 21, since 8, Key(command), S3, known, blob, described
        => transaction.put_part(*command, changes);
    /// Aborts an upload and releases its parts: [`Outcome::Done`].
    AbortUpload(AbortUpload) = 22, since 8, Key(command), S3, known, no_blob, described
        => transaction.abort_upload(&command, changes);
    /// Assembles an object from an upload's parts: [`Outcome::Written`].
    CompleteUpload(Box<CompleteUpload>) = 23, since varies, Key(command), S3, known, no_blob, described
        => transaction.complete_upload(&command, changes);
    /// Removes deleted blobs from the reclaim queue: [`Outcome::Done`].
    Reclaimed(Reclaimed) = 24, since 8, Cluster, Internal, known, no_blob, undescribed
        => transaction.reclaimed(command);
    /// Begins a node's next incarnation: [`Outcome::Done`].
    StartIncarnation(Box<StartIncarnation>) = 25, since 8, Cluster, Internal, known, no_blob, undescribed
        => transaction.start_incarnation(*command, changes);
    /// Adds a node to the cluster: [`Outcome::Joined`].
    Join(Box<Join>) = 26, since 8, Cluster, Internal, known, no_blob, audited
        => transaction.join(*command, changes);
    /// Updates a blob's record after repair: [`Outcome::Done`].
    ChangeBlob(Box<ChangeBlob>) = 27, since varies, Key(command), Internal, known, blob, undescribed
        => transaction.change_blob(*command, changes);
    /// Changes a member's state: [`Outcome::Done`].
    ChangeMember(ChangeMember) = 28, since 8, Cluster, Internal, known, no_blob, undescribed
        => transaction.change_member(command, changes);
    /// Changes a setting of a bucket: [`Outcome::Done`].
    ChangeBucket(ChangeBucket) = 29, since varies, Bucket(command.name), S3, checked, no_blob, audited
        => transaction.change_bucket(command, changes);
    /// Changes a version's retention, legal hold, tags, ACL or metadata: [`Outcome::Written`].
    ChangeVersion(Box<ChangeVersion>) = 30, since varies, Key(command), S3, checked, no_blob, described
        => transaction.change_version(*command, changes);
    /// Uses up the id of a command that its proposer has withdrawn: [`Outcome::Cancelled`].
    Noop(Noop) = 31, since 8, Cluster, Internal, known, no_blob, undescribed
        => Ok(Outcome::Cancelled);
    /// Changes the cluster's encryption settings: [`Outcome::Done`].
    ChangeEncryption(ChangeEncryption) = 32, since 8, AllCores, Internal, known, no_blob, audited
        => transaction.change_encryption(command, changes);
    /// Replaces wrapped data keys during key rotation: [`Outcome::Done`].
    RewrapKeys(Box<RewrapKeys>) = 33, since 8, Key(command), Internal, known, no_blob, undescribed
        => transaction.rewrap_keys(*command, changes);
    /// Drains, undrains or removes a node or a drive: [`Outcome::Done`].
    ChangeTopology(ChangeTopology) = 34, since 8, Cluster, Internal, checked, no_blob, audited
        => transaction.change_topology(command, changes);
    /// Changes a member's zone, host or capacity: [`Outcome::Done`].
    ChangeLabels(ChangeLabels) = 35, since 8, Cluster, Internal, known, no_blob, audited
        => transaction.change_labels(command, changes);
    /// Changes the cluster's settings: [`Outcome::Done`].
    ChangeSettings(Box<ChangeSettings>) = 36, since varies, Cluster, Internal, known, no_blob, audited
        => transaction.change_settings(*command, changes);
    /// Saves the progress of a node's scrub: [`Outcome::Done`].
    SaveScrub(Box<SaveScrub>) = 37, since 8, Cluster, Internal, known, no_blob, undescribed
        => Ok(transaction.save_scrub(&command));
    /// Advances the rotation of the CA: [`Outcome::Done`].
    ChangeCa(ChangeCa) = 38, since 8, Cluster, Internal, checked, no_blob, audited
        => transaction.change_ca(command);
    /// Creates, replaces or deletes an access key: [`Outcome::Done`].
    ChangeKey(Box<ChangeKey>) = 39, since varies, AllCores, Internal, known, no_blob, audited
        => transaction.change_key(*command, changes);
    /// Changes a bucket's quota, or completes its usage: [`Outcome::Done`].
    ChangeUsage(ChangeUsage) = 40, since varies, Cluster, Internal, known, no_blob, audited
        => transaction.change_usage(&command);
    /// Applies a lifecycle rule to a version or an upload: [`Outcome::Done`].
    Expire(Box<Expire>) = 41, since 8, Key(command), Internal, known, no_blob, undescribed
        => transaction.expire(*command, changes);
    /// Saves the state of the lifecycle job: [`Outcome::Done`].
    SaveLifecycle(Box<SaveLifecycle>) = 42, since 8, Cluster, Internal, known, no_blob, undescribed
        => transaction.save_lifecycle(&command);
    // 43 is `Authorised`.
    /// Records the drives of a running node: [`Outcome::Done`].
    ReportDrives(ReportDrives) = 44, since 8, Cluster, Internal, known, no_blob, undescribed
        => transaction.report_drives(command, changes);
    /// Records that access keys were used: [`Outcome::Done`].
    RecordKeyUse(RecordKeyUse) = 45, since 8, Cluster, Internal, known, no_blob, undescribed
        => transaction.record_key_use(&command);
    /// Creates, replaces or deletes a target: [`Outcome::Done`].
    ChangeTarget(Box<ChangeTarget>) = 46, since varies, Cluster, Internal, checked, no_blob, audited
        => transaction.change_target(*command);
    /// Extends the lease of a bucket's watchers: [`Outcome::Done`].
    WatchBucket(WatchBucket) = 47, since 8, Cluster, Internal, known, no_blob, undescribed
        => transaction.watch_bucket(&command, changes);
    /// Deletes the events of a change log that no reader needs: [`Outcome::Done`].
    TrimLog(TrimLog) = 48, since 8, Cluster, Internal, known, no_blob, undescribed
        => transaction.trim_log(&command, changes);
    /// Makes a node the owner of a consumer: [`Outcome::Done`].
    ClaimConsumer(ClaimConsumer) = 49, since 8, Cluster, Internal, known, no_blob, undescribed
        => transaction.claim_consumer(&command);
    /// Saves a consumer's progress: [`Outcome::Done`].
    SaveConsumer(Box<SaveConsumer>) = 50, since varies, Cluster, Internal, known, no_blob, undescribed
        => transaction.save_consumer(*command);
    /// Changes a consumer's progress for an operator: [`Outcome::Done`].
    SteerConsumer(SteerConsumer) = 51, since 8, Cluster, Internal, checked, no_blob, audited
        => transaction.steer_consumer(&command);
    /// Begins a consistency check of the nodes' metadata, or reports its result: [`Outcome::Done`].
    CheckRows(CheckRows) = 52, since CHECK_GENERATION, Cluster, Internal, known, no_blob, undescribed
        => Ok(transaction.check_rows(&command));
    /// Creates, replaces or deletes a named policy of `mc admin`: [`Outcome::Done`].
    ChangeMinioPolicy(ChangeMinioPolicy) = 53, since MINIO_GENERATION, Cluster, Internal, known, no_blob, audited
        => transaction.change_minio_policy(command);
    /// Gives a version the storage class that a lifecycle rule chooses: [`Outcome::Done`].
    Transition(Box<Transition>) = 54, since DRIVE_CLASS_GENERATION, Key(command), Internal, known, no_blob, undescribed
        => transaction.transition(&command, changes);
    /// Records the classes of a member's drives: [`Outcome::Done`].
    ChangeDriveClasses(ChangeDriveClasses) = 55, since DRIVE_CLASS_GENERATION, Cluster, Internal, checked, no_blob, audited
        => transaction.change_drive_classes(&command, changes);
    /// Changes the window or the limit of a bucket's history: [`Outcome::Done`].
    ChangeHistory(ChangeHistory) = 56, since HISTORY_GENERATION, Bucket(command.bucket), Internal, known, no_blob, audited
        => transaction.change_history(&command, changes);
    /// Seals the seconds of a bucket's history up to now: [`Outcome::Done`].
    SealHistory(SealHistory) = 57, since HISTORY_GENERATION, Cluster, Internal, known, no_blob, undescribed
        => transaction.seal_history(&command);
    /// Deletes history that has left its window: [`Outcome::Done`].
    ExpireHistory(ExpireHistory) = 58, since HISTORY_GENERATION, Cluster, Internal, known, no_blob, undescribed
        => transaction.expire_history(&command, changes);
    /// Erases history for an operator: [`Outcome::Done`].
    PurgeHistory(PurgeHistory) = 59, since HISTORY_GENERATION, Cluster, Internal, known, no_blob, audited
        => transaction.purge_history(&command, changes);
    /// Starts a rewind, or saves its progress: [`Outcome::Done`].
    SaveRewind(Box<SaveRewind>) = 60, since varies, Cluster, Internal, checked, no_blob, audited
        => transaction.save_rewind(*command);
    /// Adds a version that shares the blobs of another version: [`Outcome::Written`].
    CopyVersion(Box<CopyVersion>) = 61, since SHARING_GENERATION, Key(command), S3, known, no_blob, described
        => transaction.copy_version(*command, changes);
    /// Adds or replaces a part that shares a blob of a version: [`Outcome::Done`].
    CopyPart(Box<CopyPart>) = 62, since SHARING_GENERATION, Key(command), S3, known, no_blob, described
        => transaction.copy_part(*command, changes);
    /// Makes some keys equal to the view of the running rewind: [`Outcome::Rewound`].
    RewindKeys(RewindKeys) = 63, since REWIND_GENERATION, AllCores, Internal, known, no_blob, undescribed
        => transaction.rewind_keys(&command, changes);
    /// Drops the history of a span of time for an operator: [`Outcome::Done`].
    DropHistory(DropHistory) = 64, since REWIND_GENERATION, Bucket(command.bucket), Internal, known, no_blob, audited
        => transaction.drop_history(&command, changes);
    /// Creates, changes or deletes the record of a tenant or a folder: [`Outcome::Done`].
    ChangePrefix(ChangePrefix) = 65, since QUOTA_GENERATION, Cluster, Internal, known, no_blob, audited
        => Ok(transaction.change_prefix(&command));
    /// Completes the usage of a tenant or a folder: [`Outcome::Done`].
    CountPrefix(Box<CountPrefix>) = 66, since QUOTA_GENERATION, Cluster, Internal, known, no_blob, undescribed
        => Ok(transaction.count_prefix(&command));
    /// Replaces a legacy fingerprint of the root credentials: [`Outcome::Done`].
    ConvertFingerprint(ConvertFingerprint) = 67, since STRETCHED_ROOT_GENERATION, Cluster, Internal, known, no_blob, undescribed
        => transaction.convert_fingerprint(command, changes);
    /// Makes the mirrors drop the earlier ciphertexts of secrets: [`Outcome::Done`].
    EraseOldSecrets(EraseOldSecrets) = 68, since STRETCHED_ROOT_GENERATION, Cluster, Internal, known, no_blob, undescribed
        => transaction.erase_old_secrets(changes);
    /// Only adds its record to the audit log: [`Outcome::Done`].
    RecordOperation(Box<RecordOperation>) = 69, since AUDIT_GENERATION, Cluster, Internal, known, no_blob, audited
        => Ok(Outcome::Done);
}

// A PUT's command is moved in memory about thirty times, so box the large variants.
const _: () = assert!(size_of::<CommandKind>() <= 112);
