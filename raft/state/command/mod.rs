//! The commands that the Raft log carries and that apply executes.
//!
//! Apart from the store, a command's execution depends only on the command and its log entry, which supply the time and
//! all ids. A command is a protobuf message with frozen field numbers and kind tags, wrapped in a
//! [`Proposal`](crate::consensus::proposal::Proposal). A node stops at a command of an unknown kind, because skipping
//! it would make the replicas diverge.
//!
//! A command may be proposed several times, for example if the leader failed before it responded. Apply executes it
//! once.
//!
//! Each kind is defined in its topic's `command.rs`, where it implements `CommandSpec`.

use engine::placement::{DriveId, Partition, partition_of_key};

use super::apply::{Change, Transaction};
pub use super::catalog::access_key::command::{ChangeKey, RecordKeyUse};
pub use super::catalog::authority::command::{AccessVersion, Authorised, Authority};
pub use super::catalog::bucket::command::{ChangeBucket, CreateBucket, DeleteBucket, Setting};
pub use super::catalog::encryption::command::ChangeEncryption;
pub use super::catalog::lifecycle::command::{Expire, SaveLifecycle};
pub use super::catalog::multipart::command::{
    AbortUpload, CompleteUpload, CompletedPart, CreateUpload, PutPart,
};
pub use super::catalog::object::command::{
    ChangeRetention, ChangeVersion, DeleteVersion, NewMetadata, Precondition, PutVersion, Selector,
    VersionChange,
};
pub use super::catalog::object::import::Import;
pub use super::catalog::usage::command::ChangeUsage;
pub use super::changes::command::{
    ChangeTarget, ClaimConsumer, SaveConsumer, SteerConsumer, Steering, TrimLog, WatchBucket,
};
pub use super::cluster::blob::command::{ChangeBlob, RewrapKeys, RewrappedKey};
pub use super::cluster::ca::command::{CaStep, ChangeCa};
pub use super::cluster::check::CheckRows;
pub use super::cluster::incarnation::command::{Noop, StartIncarnation};
pub use super::cluster::member::command::{ChangeMember, Join, ReportDrives};
pub use super::cluster::reclaim::command::Reclaimed;
pub use super::cluster::settings::command::{ChangeSettings, SaveScrub};
pub use super::cluster::topology::command::{
    ChangeLabels, ChangeTopology, StatedProfile, TopologyChange,
};
use super::kv::Reader;
pub use super::outcome::{
    JoinRefusal, KeyRefusal, Outcome, ReplicaRefusal, TargetRefusal, TopologyRefusal,
};
use super::record::{BlobRecord, Bytes16, DigestRecord};
use crate::Result;

/// The maximum length of an encoded command: a `CompleteUpload` command for 10,000 parts with
/// SHA-512 checksums takes 890 KiB.
pub const MAX_COMMAND_BYTES: usize = 1024 * 1024;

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
    /// The operation; `None` if the decoder does not know the kind.
    #[prost(
        oneof = "CommandKind",
        tags = "16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, 27, 28, 29, 30, 31, 32, 33, 34, 35, 36, 37, 38, 39, 40, 41, 42, 43, 44, 45, 46, 47, 48, 49, 50, 51, 52"
    )]
    pub kind: Option<CommandKind>,
}

/// The fields that the leader adds to an entry. Times are milliseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Stamp {
    /// The cluster's time: the median of the voters' clocks.
    #[prost(uint64, tag = "1")]
    pub at_ms: u64,
    /// A time that a quorum of the voters' clocks has passed. Object Lock retentions expire against this time.
    #[prost(uint64, tag = "2")]
    pub passed_ms: u64,
    /// The member that proposed the commands; 0 if unknown.
    #[prost(uint32, tag = "3")]
    pub proposer: u32,
    /// The leader's hash of the entries that it had applied.
    #[prost(message, optional, tag = "4")]
    pub digest: Option<DigestRecord>,
}

impl Stamp {
    /// Creates a stamp from a single clock reading.
    pub fn at(unix_ms: u64) -> Stamp {
        Stamp {
            at_ms: unix_ms,
            passed_ms: unix_ms,
            ..Stamp::default()
        }
    }
}

/// The operation of a command, with its outcome on success. Tags are frozen.
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum CommandKind {
    /// Creates a bucket: [`Outcome::Done`].
    #[prost(message, tag = "16")]
    CreateBucket(CreateBucket),
    /// Deletes an empty bucket, with its uploads in progress: [`Outcome::Done`].
    #[prost(message, tag = "17")]
    DeleteBucket(DeleteBucket),
    /// Adds a version, replacing the null version where versions are not kept: [`Outcome::Written`].
    #[prost(message, boxed, tag = "18")]
    PutVersion(Box<PutVersion>),
    /// Deletes a version or adds a delete marker: [`Outcome::Deleted`].
    #[prost(message, boxed, tag = "19")]
    DeleteVersion(Box<DeleteVersion>),
    /// Starts an upload: [`Outcome::Done`].
    #[prost(message, boxed, tag = "20")]
    CreateUpload(Box<CreateUpload>),
    /// Adds or replaces a part: [`Outcome::Done`].
    #[prost(message, boxed, tag = "21")]
    PutPart(Box<PutPart>),
    /// Ends an upload and releases its parts: [`Outcome::Done`].
    #[prost(message, tag = "22")]
    AbortUpload(AbortUpload),
    /// Assembles an object from an upload's parts: [`Outcome::Written`].
    #[prost(message, boxed, tag = "23")]
    CompleteUpload(Box<CompleteUpload>),
    /// Removes deleted blobs from the reclaim queue: [`Outcome::Done`].
    #[prost(message, tag = "24")]
    Reclaimed(Reclaimed),
    /// Begins a node's next incarnation: [`Outcome::Done`].
    #[prost(message, boxed, tag = "25")]
    StartIncarnation(Box<StartIncarnation>),
    /// Adds a node to the cluster: [`Outcome::Joined`].
    #[prost(message, boxed, tag = "26")]
    Join(Box<Join>),
    /// Updates a blob's record after repair: [`Outcome::Done`].
    #[prost(message, boxed, tag = "27")]
    ChangeBlob(Box<ChangeBlob>),
    /// Changes a member's state: [`Outcome::Done`].
    #[prost(message, tag = "28")]
    ChangeMember(ChangeMember),
    /// Changes a setting of a bucket: [`Outcome::Done`].
    #[prost(message, tag = "29")]
    ChangeBucket(ChangeBucket),
    /// Changes a version's retention, legal hold or tags: [`Outcome::Written`].
    #[prost(message, boxed, tag = "30")]
    ChangeVersion(Box<ChangeVersion>),
    /// Uses up the id of a command that its proposer has withdrawn: [`Outcome::Cancelled`].
    #[prost(message, tag = "31")]
    Noop(Noop),
    /// Changes the cluster's encryption settings: [`Outcome::Done`].
    #[prost(message, tag = "32")]
    ChangeEncryption(ChangeEncryption),
    /// Replaces wrapped data keys during key rotation: [`Outcome::Done`].
    #[prost(message, boxed, tag = "33")]
    RewrapKeys(Box<RewrapKeys>),
    /// Drains, undrains or removes a node or a drive: [`Outcome::Done`].
    #[prost(message, tag = "34")]
    ChangeTopology(ChangeTopology),
    /// Changes a member's zone, host or capacity: [`Outcome::Done`].
    #[prost(message, tag = "35")]
    ChangeLabels(ChangeLabels),
    /// Changes the cluster's settings: [`Outcome::Done`].
    #[prost(message, boxed, tag = "36")]
    ChangeSettings(Box<ChangeSettings>),
    /// Saves the progress of a node's scrub: [`Outcome::Done`].
    #[prost(message, boxed, tag = "37")]
    SaveScrub(Box<SaveScrub>),
    /// Advances the rotation of the CA: [`Outcome::Done`].
    #[prost(message, tag = "38")]
    ChangeCa(ChangeCa),
    /// Creates, replaces or deletes an access key: [`Outcome::Done`].
    #[prost(message, boxed, tag = "39")]
    ChangeKey(Box<ChangeKey>),
    /// Changes a bucket's quota, or completes its usage: [`Outcome::Done`].
    #[prost(message, tag = "40")]
    ChangeUsage(ChangeUsage),
    /// Applies a lifecycle rule to a version or an upload: [`Outcome::Done`].
    #[prost(message, boxed, tag = "41")]
    Expire(Box<Expire>),
    /// Saves the state of the lifecycle job: [`Outcome::Done`].
    #[prost(message, boxed, tag = "42")]
    SaveLifecycle(Box<SaveLifecycle>),
    /// Executes a client's write if the records that allowed it are unchanged: the outcome of that write.
    #[prost(message, boxed, tag = "43")]
    Authorised(Box<Authorised>),
    /// Records the drives of a running node: [`Outcome::Done`].
    #[prost(message, tag = "44")]
    ReportDrives(ReportDrives),
    /// Records that access keys were used: [`Outcome::Done`].
    #[prost(message, tag = "45")]
    RecordKeyUse(RecordKeyUse),
    /// Creates, replaces or deletes a target: [`Outcome::Done`].
    #[prost(message, boxed, tag = "46")]
    ChangeTarget(Box<ChangeTarget>),
    /// Extends the lease of a bucket's watchers: [`Outcome::Done`].
    #[prost(message, tag = "47")]
    WatchBucket(WatchBucket),
    /// Deletes events that nobody needs: [`Outcome::Done`].
    #[prost(message, tag = "48")]
    TrimLog(TrimLog),
    /// Makes a node the owner of a consumer: [`Outcome::Done`].
    #[prost(message, tag = "49")]
    ClaimConsumer(ClaimConsumer),
    /// Saves a consumer's progress: [`Outcome::Done`].
    #[prost(message, boxed, tag = "50")]
    SaveConsumer(Box<SaveConsumer>),
    /// Changes a consumer's progress for an operator: [`Outcome::Done`].
    #[prost(message, tag = "51")]
    SteerConsumer(SteerConsumer),
    /// Begins a consistency check of the replicas, or reports its result: [`Outcome::Done`].
    #[prost(message, tag = "52")]
    CheckRows(CheckRows),
}

// A PUT moves its command about thirty times, so box the large variants.
const _: () = assert!(size_of::<CommandKind>() <= 112);

/// What a kind of command declares about itself, beside its definition.
pub(crate) trait CommandSpec {
    /// Returns the [generation](super::generation) that a member must support to execute the
    /// command.
    fn generation(&self) -> u32;

    /// Returns what the command changes.
    fn scope(&self) -> Scope<'_>;

    /// Says what a client or an operator has asked for, as in "delete the bucket photos". Returns
    /// `None` for the cluster's own housekeeping.
    fn describe(&self) -> Option<String>;

    /// Executes the command, and appends what the cores must learn to `changes`.
    fn apply<R: Reader>(
        self,
        transaction: &mut Transaction<'_, R>,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome>;

    /// Whether S3 requests make this command, so that the [`Authority`] for it includes its bucket.
    fn is_s3_write(&self) -> bool;

    /// Returns false if an enumeration in the command has a value from a later release.
    fn is_known(&self) -> bool;

    /// Returns the blob that was written for the command. Once the command is executed, the blob is
    /// referenced or released, unless the outcome is [`Outcome::Stale`].
    fn new_blob(&self) -> Option<&BlobRecord>;

    /// Returns the new blob, if the command may be built before the blob's drives are known.
    fn new_blob_mut(&mut self) -> Option<&mut BlobRecord>;
}

/// Implements [`CommandSpec`]'s two blob methods for a command that carries no new blob. They have no
/// defaults, so that the compiler asks about each new command.
macro_rules! without_new_blob {
    () => {
        fn new_blob(&self) -> Option<&$crate::state::record::BlobRecord> {
            None
        }

        fn new_blob_mut(&mut self) -> Option<&mut $crate::state::record::BlobRecord> {
            None
        }
    };
}
pub(crate) use without_new_blob;

/// What a command changes. It decides which core proposes the command, and which cores must have
/// seen the change before the caller is answered.
#[derive(Clone, Copy)]
pub(crate) enum Scope<'a> {
    /// The versions or uploads of one key, which only the key's home core caches.
    Key { bucket: &'a str, key: &'a str },
    /// A bucket's record, which every core caches.
    Bucket(&'a str),
    /// Another record that every core caches and that decides how a request is served.
    AllCores,
    /// Anything else.
    Cluster,
}

impl<'a> Scope<'a> {
    /// Returns the partition whose home core must propose the command; `None` if any core may.
    pub(crate) fn partition(self) -> Option<Partition> {
        match self {
            Scope::Key { bucket, key } => Some(partition_of_key(bucket, key.as_bytes())),
            Scope::Bucket(bucket) => Some(partition_of_key(bucket, b"")),
            Scope::AllCores | Scope::Cluster => None,
        }
    }

    pub(crate) fn bucket(self) -> Option<&'a str> {
        match self {
            Scope::Key { bucket, .. } | Scope::Bucket(bucket) => Some(bucket),
            Scope::AllCores | Scope::Cluster => None,
        }
    }

    pub(crate) fn affects_all_cores(self) -> bool {
        match self {
            Scope::Bucket(_) | Scope::AllCores => true,
            Scope::Key { .. } | Scope::Cluster => false,
        }
    }
}

/// Evaluates `$body` with `$command` bound to the [`CommandSpec`] inside a [`CommandKind`].
macro_rules! dispatch {
    ($kind:expr, |$command:ident| $body:expr) => {
        match $kind {
            CommandKind::CreateBucket($command) => $body,
            CommandKind::DeleteBucket($command) => $body,
            CommandKind::PutVersion($command) => $body,
            CommandKind::DeleteVersion($command) => $body,
            CommandKind::CreateUpload($command) => $body,
            CommandKind::PutPart($command) => $body,
            CommandKind::AbortUpload($command) => $body,
            CommandKind::CompleteUpload($command) => $body,
            CommandKind::Reclaimed($command) => $body,
            CommandKind::StartIncarnation($command) => $body,
            CommandKind::Join($command) => $body,
            CommandKind::ChangeBlob($command) => $body,
            CommandKind::ChangeMember($command) => $body,
            CommandKind::ChangeBucket($command) => $body,
            CommandKind::ChangeVersion($command) => $body,
            CommandKind::Noop($command) => $body,
            CommandKind::ChangeEncryption($command) => $body,
            CommandKind::RewrapKeys($command) => $body,
            CommandKind::ChangeTopology($command) => $body,
            CommandKind::ChangeLabels($command) => $body,
            CommandKind::ChangeSettings($command) => $body,
            CommandKind::SaveScrub($command) => $body,
            CommandKind::ChangeCa($command) => $body,
            CommandKind::ChangeKey($command) => $body,
            CommandKind::ChangeUsage($command) => $body,
            CommandKind::Expire($command) => $body,
            CommandKind::SaveLifecycle($command) => $body,
            CommandKind::Authorised($command) => $body,
            CommandKind::ReportDrives($command) => $body,
            CommandKind::RecordKeyUse($command) => $body,
            CommandKind::ChangeTarget($command) => $body,
            CommandKind::WatchBucket($command) => $body,
            CommandKind::TrimLog($command) => $body,
            CommandKind::ClaimConsumer($command) => $body,
            CommandKind::SaveConsumer($command) => $body,
            CommandKind::SteerConsumer($command) => $body,
            CommandKind::CheckRows($command) => $body,
        }
    };
}

impl CommandKind {
    /// Returns the generation that a member must support to execute this command.
    pub fn generation(&self) -> u32 {
        dispatch!(self, |command| command.generation())
    }

    /// Says what a client or an operator has asked for; `None` for the cluster's own housekeeping.
    pub fn describe(&self) -> Option<String> {
        dispatch!(self, |command| command.describe())
    }

    pub(crate) fn scope(&self) -> Scope<'_> {
        dispatch!(self, |command| command.scope())
    }

    pub(crate) fn apply<R: Reader>(
        self,
        transaction: &mut Transaction<'_, R>,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        dispatch!(self, |command| command.apply(transaction, changes))
    }

    pub(crate) fn is_s3_write(&self) -> bool {
        dispatch!(self, |command| command.is_s3_write())
    }

    pub(crate) fn is_known(&self) -> bool {
        dispatch!(self, |command| command.is_known())
    }

    pub(crate) fn new_blob(&self) -> Option<&BlobRecord> {
        dispatch!(self, |command| command.new_blob())
    }

    pub(crate) fn new_blob_mut(&mut self) -> Option<&mut BlobRecord> {
        dispatch!(self, |command| command.new_blob_mut())
    }

    /// Sets the drives that hold the command's new blob.
    pub(crate) fn set_drives(&mut self, drives: &[DriveId]) {
        if let Some(blob) = self.new_blob_mut() {
            blob.set_drives(drives);
        }
    }
}

impl Command {
    /// Whether this release can execute the command. A command that it cannot execute stops apply.
    pub fn is_known(&self) -> bool {
        self.kind.as_ref().is_some_and(CommandKind::is_known)
    }

    /// Creates a command that takes its time from its log entry.
    pub fn new(command_id: impl Into<Bytes16>, kind: CommandKind) -> Self {
        Self {
            command_id: command_id.into(),
            at_ms: 0,
            kind: Some(kind),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
