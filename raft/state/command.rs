//! Commands: what the log carries and apply executes.
//!
//! Promise: a command and its entry hold everything that its execution depends on besides the store: its time and every
//! id. It is a protobuf message whose field numbers and kind tags are frozen; a [`Proposal`](crate::consensus::proposal::Proposal)
//! holds it. A node that does not know its kind stops before it: without the command, its rows would differ from those
//! of others.
//!
//! A command may be proposed several times, for example if the leader went away before it answered. Apply executes it
//! once.

use engine::placement::Profile;

pub use super::outcome::{JoinRefusal, Outcome};
use super::record::{
    BlobRecord, BucketLock, Bytes16, Checksum, EncryptionRecord, MemberRecord, MemberState, PartRecord,
    Retention, Tags, UploadRecord, VersionRecord, Versioning, WrappedKey,
};

/// The maximum length of an encoded command: a Complete of 10,000 parts with SHA-512 checksums takes 890 KiB.
pub const MAX_COMMAND_BYTES: usize = 1024 * 1024;

/// A command, as a log entry carries it.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Command {
    /// Names the command and its [`Origin`](engine::ids::Origin), which waits for the outcome.
    #[prost(message, required, tag = "1")]
    pub command_id: Bytes16,
    /// Only in an entry of a single command, which has no time of its own: milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub at_ms: u64,
    // Tag 3 is reserved: it told that the command had been proposed before.
    /// What to do; `None` if the decoder does not know the kind.
    #[prost(oneof = "Kind", tags = "16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, 27, 28, 29, 30, 31, 32, 33")]
    pub kind: Option<Kind>,
}

/// What a command does. Tags are frozen.
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum Kind {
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
    /// Forgets blobs whose bytes are gone: [`Outcome::Done`].
    #[prost(message, tag = "24")]
    Reclaimed(Reclaimed),
    /// Begins a node's next incarnation: [`Outcome::Done`].
    #[prost(message, tag = "25")]
    StartProcess(StartProcess),
    /// Adds a node to the cluster: [`Outcome::Joined`].
    #[prost(message, tag = "26")]
    Join(Join),
    /// Notes where repair has put a blob: [`Outcome::Done`].
    #[prost(message, tag = "27")]
    ChangeBlob(ChangeBlob),
    /// Changes what a member does in the cluster: [`Outcome::Done`].
    #[prost(message, tag = "28")]
    ChangeMember(ChangeMember),
    /// Changes a setting of a bucket: [`Outcome::Done`].
    #[prost(message, tag = "29")]
    ChangeBucket(ChangeBucket),
    /// Changes what a version has besides its bytes: [`Outcome::Written`].
    #[prost(message, tag = "30")]
    ChangeVersion(ChangeVersion),
    /// Does nothing; logs of earlier versions contain it: [`Outcome::Done`].
    #[prost(message, tag = "31")]
    TellTime(TellTime),
    /// Changes how the cluster encrypts: [`Outcome::Done`].
    #[prost(message, tag = "32")]
    ChangeEncryption(ChangeEncryption),
    /// Replaces keys of blobs: [`Outcome::Done`].
    #[prost(message, tag = "33")]
    ChangeKeys(ChangeKeys),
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
    /// It has Object Lock, and thus versioning.
    #[prost(bool, tag = "3")]
    pub object_lock: bool,
    /// Its tags.
    #[prost(message, optional, tag = "4")]
    pub tags: Option<Tags>,
}

/// Deletes a bucket.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct DeleteBucket {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The bucket's delete fence when its proposer found it empty. Only log entries of earlier releases have none; for
    /// them, apply scans the bucket.
    #[prost(message, optional, tag = "2")]
    pub fence: Option<Bytes16>,
    /// The uploads that the proposer found, which end with the bucket.
    #[prost(message, repeated, tag = "3")]
    pub uploads: Vec<AbortUpload>,
}

/// Changes one setting of a bucket.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeBucket {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The setting, as it is from now on.
    #[prost(oneof = "Setting", tags = "2, 3, 4, 5, 6")]
    pub setting: Option<Setting>,
}

/// A setting of a bucket.
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum Setting {
    /// Whether it keeps replaced versions. Once it has, it can't go back to [`Versioning::Unversioned`].
    #[prost(enumeration = "Versioning", tag = "2")]
    Versioning(i32),
    /// Its Object Lock. Only a bucket with versioning can get one.
    #[prost(message, tag = "3")]
    ObjectLock(BucketLock),
    /// Its tags.
    #[prost(message, tag = "4")]
    Tags(Tags),
    /// Whether a client has configured its default encryption.
    #[prost(bool, tag = "5")]
    EncryptionConfigured(bool),
    /// Its delete fence, a unique id, unless it has one already.
    #[prost(message, tag = "6")]
    DeleteFence(Bytes16),
}

/// What must be true of a version for a command to be executed. ETags have no quotes.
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
    /// The version id of the key's object when the request or its upload began; all zeros if there was no object. If it is
    /// given, the key must still hold the same.
    #[prost(message, optional, tag = "5")]
    pub base_version: Option<Bytes16>,
    /// The client already knows the id of the new version, so a [`PutVersion`] must not get another one.
    #[prost(bool, tag = "6")]
    pub keeps_version_id: bool,
}

impl Precondition {
    /// The [`Precondition::base_version`] of a key with this current object.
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

/// Which version a delete is about.
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum Selector {
    /// No version id was given (the value means nothing).
    #[prost(bool, tag = "3")]
    Current(bool),
    /// `versionId=null` (the value means nothing).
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
    /// Its sender may delete versions despite a retention in governance mode, and wants to.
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
    /// What changes.
    #[prost(oneof = "VersionChange", tags = "6, 7, 8")]
    pub change: Option<VersionChange>,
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
}

/// Gives a version another retention.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeRetention {
    /// The new one; `None` to remove it.
    #[prost(message, optional, tag = "1")]
    pub retention: Option<Retention>,
    /// Its sender may change a retention in governance mode in any way, and wants to.
    #[prost(bool, tag = "2")]
    pub bypasses_governance: bool,
}

/// A command of earlier versions without effect.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct TellTime {}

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

/// Forgets blobs whose bytes are gone.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Reclaimed {
    /// The blobs.
    #[prost(message, repeated, tag = "1")]
    pub data_ids: Vec<Bytes16>,
    /// The ids of the `g/` rows that hold them.
    #[prost(message, repeated, tag = "2")]
    pub rows: Vec<Bytes16>,
    /// The node whose bytes are gone; 0 for the founder.
    #[prost(uint32, tag = "3")]
    pub node: u32,
}

/// Begins a node's next incarnation. Apply ignores what earlier ones proposed from then on.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct StartProcess {
    /// The node's number.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Drawn by the process, so that the command counts once, and another process finds out.
    #[prost(fixed64, tag = "2")]
    pub nonce: u64,
    /// What the node says of itself.
    #[prost(message, optional, tag = "3")]
    pub member: Option<MemberRecord>,
    /// The processes that its data directory remembers, if `remembers`. Earlier versions remembered none.
    #[prost(fixed64, repeated, tag = "4")]
    pub known: Vec<u64>,
    /// The node's latest process must be a known one.
    #[prost(bool, tag = "5")]
    pub remembers: bool,
}

/// Adds a node to the cluster.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Join {
    /// The token that allows it, once.
    #[prost(message, required, tag = "1")]
    pub token_id: Bytes16,
    /// When the token expires, milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub expires_ms: u64,
    /// The node.
    #[prost(message, optional, tag = "3")]
    pub member: Option<MemberRecord>,
    /// The id of the member that is gone for good, and whose place the node takes.
    #[prost(message, optional, tag = "4")]
    pub replaces: Option<Bytes16>,
    /// The public key of the member that signed the token. Empty in logs of earlier versions.
    #[prost(bytes = "vec", tag = "5")]
    pub issuer: Vec<u8>,
}

/// Replaces a blob in the record that names it, if that is still there.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeBlob {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The key.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The key of the row that names the blob: of a version, of its blobs, or of a part.
    #[prost(bytes = "vec", tag = "3")]
    pub row: Vec<u8>,
    /// The blob as it is recorded.
    #[prost(message, required, tag = "4")]
    pub old: BlobRecord,
    /// The same blob at other nodes, or another one with the same bytes.
    #[prost(message, required, tag = "5")]
    pub new: BlobRecord,
}

/// Changes the state of a member if it still is the expected one.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeMember {
    /// Its number.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// Its state so far.
    #[prost(enumeration = "MemberState", tag = "2")]
    pub from: i32,
    /// Its state from now on.
    #[prost(enumeration = "MemberState", tag = "3")]
    pub to: i32,
}

/// Changes how the cluster encrypts if it still is as expected.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeEncryption {
    /// How it was; `None` if it did not encrypt.
    #[prost(message, optional, tag = "1")]
    pub from: Option<EncryptionRecord>,
    /// How it is from now on.
    #[prost(message, required, tag = "2")]
    pub to: EncryptionRecord,
}

/// Replaces the keys of blobs that a retiring master key encrypts, in the record that names the blobs.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeKeys {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The key.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The key of the row that names the blobs.
    #[prost(bytes = "vec", tag = "3")]
    pub row: Vec<u8>,
    /// The fingerprint of the retiring master key.
    #[prost(fixed64, tag = "4")]
    pub retiring: u64,
    /// The new keys.
    #[prost(message, repeated, tag = "5")]
    pub keys: Vec<NewKey>,
}

/// The same key of a blob, encrypted by another master key.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct NewKey {
    /// The blob.
    #[prost(message, required, tag = "1")]
    pub data_id: Bytes16,
    /// Its key.
    #[prost(message, required, tag = "2")]
    pub key: WrappedKey,
}

impl Kind {
    /// Names the nodes that hold the only blob that the command brings.
    pub(crate) fn set_holders(&mut self, nodes: &[u16]) {
        let blob = match self {
            Kind::PutVersion(put) => put.version.blobs.first_mut(),
            Kind::PutPart(put) => Some(&mut put.part.blob),
            _ => None,
        };
        if let Some(blob) = blob {
            blob.nodes = nodes.iter().copied().map(u32::from).collect();
        }
    }

    /// Whether the command brings a blob that has less than full width in a cluster of so many nodes.
    pub(crate) fn is_narrow(&self, nodes: usize) -> bool {
        let blob = match self {
            Kind::PutVersion(put) => put.version.blobs.first(),
            Kind::PutPart(put) => Some(&put.part.blob),
            Kind::ChangeBlob(change) => Some(&change.new),
            _ => None,
        };
        blob.is_some_and(|blob| {
            let wanted = Profile::for_nodes(nodes).for_size(blob.size);
            (blob.k, blob.m) != (wanted.k.into(), wanted.m.into()) || blob.nodes.contains(&0)
        })
    }
}

impl Command {
    /// Whether this version can execute the command. A command that it cannot execute stops apply.
    pub fn is_known(&self) -> bool {
        match &self.kind {
            Some(Kind::DeleteVersion(delete)) => delete.selector.is_some(),
            Some(Kind::ChangeBucket(change)) => change.setting.is_some(),
            Some(Kind::ChangeVersion(change)) => change.selector.is_some() && change.change.is_some(),
            kind => kind.is_some(),
        }
    }

    /// A command in an entry that has a time.
    pub fn new(command_id: impl Into<Bytes16>, kind: Kind) -> Self {
        Self { command_id: command_id.into(), at_ms: 0, kind: Some(kind) }
    }
}

#[cfg(test)]
pub(crate) mod tests;
