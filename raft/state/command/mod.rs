//! The commands that the Raft log carries and that apply executes.
//!
//! Apart from the store, a command's execution depends only on the command and its log entry, which supply the time and
//! all ids. A command is a protobuf message with frozen field numbers and kind tags, wrapped in a
//! [`Proposal`](crate::consensus::proposal::Proposal). A node stops at a command of an unknown kind, because skipping
//! the command would make its metadata diverge from that of the other nodes.
//!
//! A command may be proposed several times, for example if the leader failed before it responded. Apply executes the
//! command only once.
//!
//! Each kind is defined in the module of its topic, and has a row in `table.rs`.

mod table;

use engine::placement::{DriveId, Partition, partition_of_key};
pub use table::{Authorised, Command, CommandKind};

pub use super::audit::RecordOperation;
pub use super::catalog::access_key::{ChangeKey, RecordKeyUse};
pub use super::catalog::authority::{AccessVersion, Authority};
pub use super::catalog::bucket::command::{ChangeBucket, CreateBucket, DeleteBucket, Setting};
pub use super::catalog::copy::{BlobSource, CopyPart, CopyVersion};
pub use super::catalog::encryption::ChangeEncryption;
pub use super::catalog::history::command::{
    ChangeHistory, DropHistory, ExpireHistory, KeyToRewind, PurgeHistory, RewindKeys, SaveRewind,
    SealHistory,
};
pub use super::catalog::lifecycle::{Expire, SaveLifecycle, Transition};
pub use super::catalog::minio::ChangeMinioPolicy;
pub use super::catalog::multipart::command::{
    AbortUpload, CompleteUpload, CompletedPart, CreateUpload, PutPart,
};
pub use super::catalog::object::command::{
    ChangeRetention, ChangeVersion, DeleteVersion, NewMetadata, Precondition, PutVersion, Selector,
    VersionChange,
};
pub use super::catalog::object::import::Import;
pub use super::catalog::usage::ChangeUsage;
pub use super::catalog::usage::prefix::{ChangePrefix, CountPrefix, PrefixRefusal};
pub use super::changes::command::{
    ChangeTarget, ClaimConsumer, SaveConsumer, SteerConsumer, Steering, TrimLog, WatchBucket,
};
pub use super::cluster::blob::{ChangeBlob, RewrapKeys, RewrappedKey};
pub use super::cluster::ca::{CaStep, ChangeCa};
pub use super::cluster::check::CheckRows;
pub use super::cluster::drive_class::ChangeDriveClasses;
pub use super::cluster::incarnation::{Noop, StartIncarnation};
pub use super::cluster::member::command::{ChangeMember, Join, ReportDrives};
pub use super::cluster::reclaim::Reclaimed;
pub use super::cluster::secrets::{ConvertFingerprint, EraseOldSecrets};
pub use super::cluster::settings::{ChangeSettings, SaveScrub};
pub use super::cluster::topology::{ChangeLabels, ChangeTopology, StatedProfile, TopologyChange};
use super::generation::AUDIT_GENERATION;
pub use super::outcome::{
    HistoryRefusal, JoinRefusal, KeyRefusal, Outcome, ReplicaRefusal, TargetRefusal,
    TopologyRefusal,
};
use super::record::{Bytes16, DigestRecord};

/// The maximum length of an encoded command: a `CompleteUpload` command for 10,000 parts with
/// SHA-512 checksums takes 890 KiB.
pub const MAX_COMMAND_BYTES: usize = 1024 * 1024;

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
    /// The leader's running hash of the entries that it had applied.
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

/// The records that a command changes. The scope decides which core proposes the command, and which cores must have
/// seen the change before the caller is answered.
#[derive(Clone, Copy)]
pub(crate) enum Scope<'a> {
    /// The versions or uploads of one key, which only the key's home core caches. The command may also change the
    /// records of a shared blob under other keys. No client can see that change, so the caller does not wait for the
    /// cores of those keys.
    Key { bucket: &'a str, key: &'a str },
    /// A bucket's record, which every core caches.
    Bucket(&'a str),
    /// Any other record that every core caches and that affects how requests are served.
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

impl CommandKind {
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

    /// Returns the generation that a member must support to execute the command; `None` if its kind is unknown.
    pub fn generation(&self) -> Option<u32> {
        let of_kind = self.kind.as_ref()?.generation();
        match self.audit {
            Some(_) => Some(of_kind.max(AUDIT_GENERATION)),
            None => Some(of_kind),
        }
    }

    /// Creates a command that takes its time from its log entry.
    pub fn new(command_id: impl Into<Bytes16>, kind: CommandKind) -> Self {
        Self {
            command_id: command_id.into(),
            at_ms: 0,
            audit: None,
            kind: Some(kind),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
