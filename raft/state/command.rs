//! The commands that the Raft log carries and that apply executes.
//!
//! Apart from the store, a command's execution depends only on the command and its log entry, which supply the time and
//! all ids. A command is a protobuf message with frozen field numbers and kind tags, wrapped in a
//! [`Proposal`](crate::consensus::proposal::Proposal). A node stops at a command of an unknown kind, because skipping
//! it would make the replicas diverge.
//!
//! A command may be proposed several times, for example if the leader failed before it responded. Apply executes it
//! once.

mod authority;
mod import;
mod member;
mod tenancy;
mod topology;

use engine::placement::DriveId;

pub use self::authority::{AccessVersion, Authorised, Authority};
pub use self::import::Import;
pub use self::member::{CaStep, ChangeCa, Join, StartIncarnation};
pub use self::tenancy::{ChangeKey, ChangeUsage, Expire, SaveLifecycle};
pub use self::topology::{
    ChangeLabels, ChangeSettings, ChangeTopology, ReportDrives, SaveScrub, StatedProfile,
    TopologyChange,
};
pub use super::outcome::{JoinRefusal, KeyRefusal, Outcome, TopologyRefusal};
use super::record::DigestRecord;
use super::record::{
    BlobRecord, BucketLock, Bytes16, Checksum, Cors, EncryptionRecord, Lifecycle, MemberState,
    Ownership, PartRecord, PublicAccessBlock, Retention, Tags, UploadRecord, VersionRecord,
    Versioning, WrappedKey,
};

/// The maximum length of an encoded command: a Complete of 10,000 parts with SHA-512 checksums takes 890 KiB.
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
        tags = "16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, 27, 28, 29, 30, 31, 32, 33, 34, 35, 36, 37, 38, 39, 40, 41, 42, 43, 44"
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
    #[prost(message, tag = "19")]
    DeleteVersion(DeleteVersion),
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
    #[prost(message, tag = "25")]
    StartIncarnation(StartIncarnation),
    /// Adds a node to the cluster: [`Outcome::Joined`].
    #[prost(message, tag = "26")]
    Join(Join),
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
    #[prost(message, tag = "30")]
    ChangeVersion(ChangeVersion),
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
    #[prost(message, tag = "36")]
    ChangeSettings(ChangeSettings),
    /// Saves the progress of a node's scrub: [`Outcome::Done`].
    #[prost(message, tag = "37")]
    SaveScrub(SaveScrub),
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
    #[prost(message, tag = "42")]
    SaveLifecycle(SaveLifecycle),
    /// Executes a client's write if the records that allowed it are unchanged: the outcome of that write.
    #[prost(message, boxed, tag = "43")]
    Authorised(Box<Authorised>),
    /// Records the drives of a running node: [`Outcome::Done`].
    #[prost(message, tag = "44")]
    ReportDrives(ReportDrives),
}

/// Creates a bucket.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct CreateBucket {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The owner's id.
    #[prost(string, tag = "2")]
    pub owner: String,
    /// Enables Object Lock, and thus versioning.
    #[prost(bool, tag = "3")]
    pub object_lock: bool,
    /// Its tags.
    #[prost(message, optional, tag = "4")]
    pub tags: Option<Tags>,
    /// Its object ownership; `None` for the cluster's default.
    #[prost(enumeration = "Ownership", optional, tag = "5")]
    pub ownership: Option<i32>,
    /// The grants of its ACL.
    #[prost(uint32, tag = "6")]
    pub grants: u32,
}

/// Deletes a bucket.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct DeleteBucket {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The bucket's delete fence when the proposer found the bucket empty. `None` only in log entries of earlier
    /// releases, for which apply scans the bucket.
    #[prost(message, optional, tag = "2")]
    pub fence: Option<Bytes16>,
    /// The uploads that the proposer found, which are aborted with the bucket.
    #[prost(message, repeated, tag = "3")]
    pub uploads: Vec<AbortUpload>,
}

/// Changes one setting of a bucket.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeBucket {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The new value of the setting.
    #[prost(oneof = "Setting", tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13")]
    pub setting: Option<Setting>,
}

/// A setting of a bucket.
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum Setting {
    /// The versioning state. A bucket cannot return to [`Versioning::Unversioned`].
    #[prost(enumeration = "Versioning", tag = "2")]
    Versioning(i32),
    /// The Object Lock configuration. Requires versioning.
    #[prost(message, tag = "3")]
    ObjectLock(BucketLock),
    /// Its tags.
    #[prost(message, tag = "4")]
    Tags(Tags),
    /// Whether a client has configured its default encryption.
    #[prost(bool, tag = "5")]
    EncryptionConfigured(bool),
    /// The delete fence, a unique id. Ignored if the bucket already has a fence.
    #[prost(message, tag = "6")]
    DeleteFence(Bytes16),
    /// Its policy; empty to delete it.
    #[prost(string, tag = "7")]
    Policy(String),
    /// Its CORS rules; none to delete the configuration.
    #[prost(message, tag = "8")]
    Cors(Cors),
    /// Its lifecycle rules; none to delete the configuration.
    #[prost(message, tag = "9")]
    Lifecycle(Lifecycle),
    /// Its public access block.
    #[prost(message, tag = "10")]
    PublicAccessBlock(PublicAccessBlock),
    /// Deletes its public access block (the value is ignored).
    #[prost(bool, tag = "11")]
    NoPublicAccessBlock(bool),
    /// Its object ownership. ACLs can be disabled only while the bucket's ACL is private.
    #[prost(enumeration = "Ownership", tag = "12")]
    Ownership(i32),
    /// The grants of its ACL.
    #[prost(uint32, tag = "13")]
    Grants(u32),
}

/// The conditions that a version must meet for a command to be executed. ETags have no quotes.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Precondition {
    /// `If-Match: *`: there is an object.
    #[prost(bool, tag = "1")]
    pub if_match_any: bool,
    /// `If-Match`: its ETag is one of these.
    #[prost(string, repeated, tag = "2")]
    pub if_match: Vec<String>,
    /// `If-None-Match: *`: there is no object.
    #[prost(bool, tag = "3")]
    pub if_none_match_any: bool,
    /// `If-None-Match`: its ETag is none of these.
    #[prost(string, repeated, tag = "4")]
    pub if_none_match: Vec<String>,
    /// The version id of the key's object when the request or its upload began; all zeros if there was no object. If
    /// set, the key's current object must be unchanged.
    #[prost(message, optional, tag = "5")]
    pub base_version: Option<Bytes16>,
    /// The client already knows the id of the new version, so a [`PutVersion`] must not be given a different id.
    #[prost(bool, tag = "6")]
    pub keeps_version_id: bool,
    /// Set if the new version is a copy from another server.
    #[prost(message, optional, boxed, tag = "7")]
    pub import: Option<Box<Import>>,
}

impl Precondition {
    /// Returns the import that a command's precondition describes.
    pub fn import_of(precondition: Option<&Precondition>) -> Option<&Import> {
        precondition?.import.as_deref()
    }

    /// Returns the [`Precondition::base_version`] of a key with this current object.
    pub fn base_version_of(object: Option<&VersionRecord>) -> Bytes16 {
        object.map(|object| object.version_id).unwrap_or_default()
    }
}

/// Adds a version.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct PutVersion {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The key.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The version. Apply decides whether it is the null version.
    #[prost(message, required, tag = "3")]
    pub version: VersionRecord,
    /// Applies to the current version.
    #[prost(message, optional, tag = "4")]
    pub precondition: Option<Precondition>,
}

/// Selects a version of a key.
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum Selector {
    /// No version id was given (the value is ignored).
    #[prost(bool, tag = "3")]
    Current(bool),
    /// `versionId=null` (the value is ignored).
    #[prost(bool, tag = "4")]
    Null(bool),
    /// A version id.
    #[prost(message, tag = "5")]
    Id(Bytes16),
}

/// Deletes a version, or hides the key behind a delete marker.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct DeleteVersion {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The key.
    #[prost(string, tag = "2")]
    pub key: String,
    /// Which version.
    #[prost(oneof = "Selector", tags = "3, 4, 5")]
    pub selector: Option<Selector>,
    /// The id of the delete marker, if the bucket's versioning state calls for one.
    #[prost(message, required, tag = "6")]
    pub marker_version_id: Bytes16,
    /// Applies to the current object, or to the version that the selector names (AWS does not have the latter; the
    /// protocol refuses it).
    #[prost(message, optional, tag = "7")]
    pub precondition: Option<Precondition>,
    // Tag 8 is reserved: it was the owner's id, always empty.
    /// The sender requested, and is permitted, to bypass a retention in governance mode.
    #[prost(bool, tag = "9")]
    pub bypasses_governance: bool,
}

/// Changes a version in place.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeVersion {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The key.
    #[prost(string, tag = "2")]
    pub key: String,
    /// Which version.
    #[prost(oneof = "Selector", tags = "3, 4, 5")]
    pub selector: Option<Selector>,
    /// The change.
    #[prost(oneof = "VersionChange", tags = "6, 7, 8, 9")]
    pub change: Option<VersionChange>,
    /// The id that the selected version must have, because the permission depended on its state.
    #[prost(message, optional, tag = "10")]
    pub expected: Option<Bytes16>,
}

/// A change of a version.
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum VersionChange {
    /// Its retention.
    #[prost(message, tag = "6")]
    Retention(ChangeRetention),
    /// Whether there is a legal hold.
    #[prost(bool, tag = "7")]
    LegalHold(bool),
    /// Its tags.
    #[prost(message, tag = "8")]
    Tags(Tags),
    /// The grants of its ACL.
    #[prost(uint32, tag = "9")]
    Grants(u32),
}

/// Replaces a version's retention.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeRetention {
    /// The new retention; `None` to remove it.
    #[prost(message, optional, tag = "1")]
    pub retention: Option<Retention>,
    /// The sender requested, and is permitted, to bypass a retention in governance mode.
    #[prost(bool, tag = "2")]
    pub bypasses_governance: bool,
}

/// A command without effect.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Noop {}

/// Starts an upload.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct CreateUpload {
    /// The upload, including its bucket and key.
    #[prost(message, required, tag = "1")]
    pub upload: UploadRecord,
}

/// Adds or replaces a part.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct PutPart {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The key.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The upload.
    #[prost(message, required, tag = "3")]
    pub upload_id: Bytes16,
    /// The part.
    #[prost(message, required, tag = "4")]
    pub part: PartRecord,
}

/// Ends an upload without an object.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct AbortUpload {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The key.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The upload.
    #[prost(message, required, tag = "3")]
    pub upload_id: Bytes16,
}

/// A part as the client lists it in a Complete.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct CompletedPart {
    /// Its number.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// Its ETag.
    #[prost(message, required, tag = "2")]
    pub md5: Bytes16,
    /// Its checksum; empty if the client gave none.
    #[prost(bytes = "vec", tag = "3")]
    pub checksum: Vec<u8>,
}

/// Assembles an object from an upload's parts.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct CompleteUpload {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The key.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The upload.
    #[prost(message, required, tag = "3")]
    pub upload_id: Bytes16,
    /// Its parts, by ascending number.
    #[prost(message, repeated, tag = "4")]
    pub parts: Vec<CompletedPart>,
    /// The id of the new version.
    #[prost(message, required, tag = "5")]
    pub version_id: Bytes16,
    /// Applies to the current version.
    #[prost(message, optional, tag = "6")]
    pub precondition: Option<Precondition>,
    /// The checksum that the client expects of the object.
    #[prost(message, optional, tag = "7")]
    pub expected_checksum: Option<Checksum>,
    /// The size that the client expects of the object, bytes.
    #[prost(uint64, optional, tag = "8")]
    pub expected_size: Option<u64>,
}

/// Reports that a node has deleted its shards of blobs in the reclaim queue.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Reclaimed {
    /// The blobs.
    #[prost(message, repeated, tag = "1")]
    pub data_ids: Vec<Bytes16>,
    /// The ids of the `g/` rows that hold them.
    #[prost(message, repeated, tag = "2")]
    pub rows: Vec<Bytes16>,
    /// The node that deleted its shards; 0 for the founding node.
    #[prost(uint32, tag = "3")]
    pub node: u32,
}

/// Replaces a blob record in the row that references it, if the record is unchanged.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeBlob {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The key.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The key of the row that references the blob: a `v/`, `w/` or `u/` row.
    #[prost(bytes = "vec", tag = "3")]
    pub row: Vec<u8>,
    /// The expected blob record.
    #[prost(message, required, tag = "4")]
    pub old: BlobRecord,
    /// The same blob with other shards or other known damage, or a re-encoded blob with the same content.
    #[prost(message, required, tag = "5")]
    pub new: BlobRecord,
}

/// Changes a member's state if it still has the expected state.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeMember {
    /// Its number.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// The expected state.
    #[prost(enumeration = "MemberState", tag = "2")]
    pub from: i32,
    /// The new state.
    #[prost(enumeration = "MemberState", tag = "3")]
    pub to: i32,
}

/// Changes the cluster's encryption settings if they still have the expected value.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeEncryption {
    /// The expected settings; `None` if encryption was off.
    #[prost(message, optional, tag = "1")]
    pub from: Option<EncryptionRecord>,
    /// The new settings.
    #[prost(message, required, tag = "2")]
    pub to: EncryptionRecord,
}

/// Replaces the data key in one row if it is wrapped by the retiring master key.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RewrapKeys {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The key.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The key of the row that references the blob.
    #[prost(bytes = "vec", tag = "3")]
    pub row: Vec<u8>,
    /// The fingerprint of the retiring master key.
    #[prost(fixed64, tag = "4")]
    pub retiring: u64,
    /// The new key.
    #[prost(message, required, tag = "5")]
    pub new: RewrappedKey,
}

/// A blob's data key, wrapped by the new master key.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RewrappedKey {
    /// The blob.
    #[prost(message, required, tag = "1")]
    pub data_id: Bytes16,
    /// Its key.
    #[prost(message, required, tag = "2")]
    pub key: WrappedKey,
}

impl CommandKind {
    /// Sets the drives that hold the command's only new blob.
    pub(crate) fn set_drives(&mut self, drives: &[DriveId]) {
        let blob = match self {
            CommandKind::PutVersion(put) => put.version.blobs.first_mut(),
            CommandKind::PutPart(put) => Some(&mut put.part.blob),
            CommandKind::Authorised(authorised) => {
                authorised
                    .kind
                    .iter_mut()
                    .for_each(|kind| kind.set_drives(drives));
                None
            }
            _ => None,
        };
        blob.into_iter().for_each(|blob| blob.set_drives(drives));
    }

    /// The blob that was written for this command. Once the command is executed, the blob is referenced or released,
    /// unless the outcome is [`Outcome::Stale`].
    pub(crate) fn new_blob(&self) -> Option<&BlobRecord> {
        match self.operation() {
            CommandKind::PutVersion(put) => put.version.blobs.first(),
            CommandKind::PutPart(put) => Some(&put.part.blob),
            CommandKind::ChangeBlob(change) if change.old.data_id != change.new.data_id => {
                Some(&change.new)
            }
            _ => None,
        }
    }
}

impl Command {
    /// Whether this release can execute the command. A command that it cannot execute stops apply.
    pub fn is_known(&self) -> bool {
        match self.kind.as_ref().map(CommandKind::operation) {
            // The write inside is of an unknown kind.
            Some(CommandKind::Authorised(_)) => false,
            Some(CommandKind::DeleteVersion(delete)) => delete.selector.is_some(),
            Some(CommandKind::ChangeBucket(change)) => change.setting.is_some(),
            Some(CommandKind::ChangeVersion(change)) => {
                change.selector.is_some() && change.change.is_some()
            }
            Some(CommandKind::ChangeTopology(change)) => {
                TopologyChange::try_from(change.change).is_ok()
            }
            Some(CommandKind::ChangeCa(change)) => change.step.is_some(),
            kind => kind.is_some(),
        }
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
