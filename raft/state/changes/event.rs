//! The events of a change log (`l/` rows). Numbers are frozen.

use std::fmt;

use crate::state::record::{Bytes16, Record, VersionRecord, public_id};

/// What has happened to a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum EventKind {
    /// No change. The event only uses up a sequence number.
    Blank = 0,
    /// A PUT created the version.
    Put = 1,
    /// An HTML form upload (POST) created the version.
    Post = 2,
    /// A CopyObject created the version, or replaced its metadata.
    Copy = 3,
    /// A multipart upload created the version.
    CompleteUpload = 4,
    /// A client deleted the version.
    Delete = 5,
    /// A client added a delete marker.
    DeleteMarker = 6,
    /// A lifecycle rule deleted the version.
    Expire = 7,
    /// A lifecycle rule added a delete marker.
    ExpireMarker = 8,
    /// The version's tags were set.
    PutTags = 9,
    /// The version's tags were removed.
    DeleteTags = 10,
    /// The version's ACL was set.
    PutAcl = 11,
    /// The version's retention was set or removed.
    PutRetention = 12,
    /// The version's legal hold was set or released.
    PutLegalHold = 13,
    /// A lifecycle rule changed the version's storage class. Since generation 9.
    Transition = 14,
}

impl EventKind {
    /// Returns the kind's bit in a set of kinds.
    pub const fn bit(self) -> u32 {
        1 << self as u32
    }

    /// Whether the event creates an object.
    pub fn creates_object(self) -> bool {
        matches!(
            self,
            Self::Put | Self::Post | Self::Copy | Self::CompleteUpload
        )
    }

    /// Whether the event creates a delete marker.
    pub fn creates_marker(self) -> bool {
        matches!(self, Self::DeleteMarker | Self::ExpireMarker)
    }

    /// Whether the event deletes a version permanently.
    pub fn removes_version(self) -> bool {
        matches!(self, Self::Delete | Self::Expire)
    }
}

/// The properties of a version that an event reports. The fields are those of its [`VersionRecord`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct VersionSummary {
    #[prost(message, required, tag = "1")]
    pub version_id: Bytes16,
    /// Whether clients know the version as `null`.
    #[prost(bool, tag = "2")]
    pub null_version: bool,
    /// Whether the version is a delete marker.
    #[prost(bool, tag = "3")]
    pub is_delete_marker: bool,
    /// The version's size, bytes.
    #[prost(uint64, tag = "4")]
    pub size: u64,
    /// The digest in the version's ETag.
    #[prost(message, required, tag = "5")]
    pub md5: Bytes16,
    /// The number of the version's parts; 0 for a PUT.
    #[prost(uint32, tag = "6")]
    pub part_count: u32,
    /// Whether a client has explicitly set the legal hold to OFF. This is false if the hold was never set.
    #[prost(bool, tag = "7")]
    pub is_hold_off: bool,
    #[prost(message, optional, tag = "8")]
    pub alias: Option<Bytes16>,
    /// When the legal hold was last changed, milliseconds since 1970; 0 if that is not known.
    #[prost(uint64, tag = "9")]
    pub hold_changed_ms: u64,
}

impl From<&VersionRecord> for VersionSummary {
    fn from(version: &VersionRecord) -> VersionSummary {
        VersionSummary {
            version_id: version.version_id,
            null_version: version.null_version,
            is_delete_marker: version.is_delete_marker(),
            size: version.size,
            md5: version.md5,
            part_count: version.part_count,
            is_hold_off: version
                .lock
                .is_some_and(|lock| lock.legal_hold == Some(false)),
            alias: version.alias,
            hold_changed_ms: version.hold_changed_ms,
        }
    }
}

impl VersionSummary {
    /// See [`VersionRecord::etag`].
    pub fn etag(&self) -> String {
        crate::state::catalog::version::record::etag(self.md5, self.part_count)
    }

    /// See [`VersionRecord::public_id`].
    pub fn public_id(&self) -> String {
        public_id(self.alias.unwrap_or(self.version_id), self.null_version)
    }
}

/// The request that has caused an event.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Requester {
    /// The name of the caller's key; empty for an anonymous caller.
    #[prost(string, tag = "1")]
    pub principal: String,
    /// The client's IP address; empty if it is unknown.
    #[prost(string, tag = "2")]
    pub address: String,
    /// The request's `x-amz-request-id`.
    #[prost(string, tag = "3")]
    pub request_id: String,
    /// [`EventKind::Post`] or [`EventKind::Copy`] if the request was a form upload or a CopyObject. A form upload, and
    /// a CopyObject that copies the bytes, use the same command as a PUT, so apply cannot otherwise distinguish them.
    #[prost(enumeration = "EventKind", tag = "4")]
    pub creation: i32,
}

/// A consumer that must handle an event.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Recipient {
    /// The consumer's id.
    #[prost(uint64, tag = "1")]
    pub consumer: u64,
    /// The id of the notification rule that has matched; empty for replication.
    #[prost(string, tag = "2")]
    pub rule_id: String,
}

/// One committed change of a version.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct EventRecord {
    /// The stored [`EventKind`]; read it with `kind()`.
    #[prost(enumeration = "EventKind", tag = "1")]
    pub kind: i32,
    /// The cluster's time of the change, milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub at_ms: u64,
    /// The version's key.
    #[prost(string, tag = "3")]
    pub key: String,
    /// The version.
    #[prost(message, required, tag = "4")]
    pub version: VersionSummary,
    /// Whether the key has a newer version.
    #[prost(bool, tag = "5")]
    pub is_noncurrent: bool,
    /// If the event deleted the key's newest version, the version that has become the newest.
    #[prost(message, optional, tag = "6")]
    pub uncovered: Option<VersionSummary>,
    /// The request; `None` if no S3 request made the change, as for a change by a lifecycle rule.
    #[prost(message, optional, tag = "7")]
    pub requester: Option<Requester>,
    /// The consumers that must handle the event. Watchers see every event.
    #[prost(message, repeated, tag = "8")]
    pub recipients: Vec<Recipient>,
}

impl EventRecord {
    /// Returns the entry of a consumer among the recipients.
    pub fn recipient(&self, consumer: u64) -> Option<&Recipient> {
        self.recipients
            .iter()
            .find(|recipient| recipient.consumer == consumer)
    }
}

impl Record for EventRecord {
    const NAME: &'static str = "event record";

    fn check(&self) -> Result<(), &'static str> {
        EventKind::try_from(self.kind).map_err(|_| "unknown kind of event")?;
        Ok(())
    }
}

/// The position of an event among all changes of its bucket. The text form has 24 hexadecimal digits, and sorts in
/// commit order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sequencer {
    /// The cluster's [epoch](crate::state::record::SettingsRecord::epoch).
    pub epoch: u32,
    /// The sequence number of an event.
    pub sequence: u64,
}

impl Sequencer {
    /// Parses the text form; `None` for anything else.
    pub fn parse(text: &str) -> Option<Sequencer> {
        let mut bytes = [0; 12];
        hex::decode_to_slice(text, &mut bytes).ok()?;
        let (epoch, sequence) = bytes.split_first_chunk()?;
        Some(Sequencer {
            epoch: u32::from_be_bytes(*epoch),
            sequence: u64::from_be_bytes(sequence.try_into().ok()?),
        })
    }
}

impl fmt::Display for Sequencer {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:08X}{:016X}", self.epoch, self.sequence)
    }
}
