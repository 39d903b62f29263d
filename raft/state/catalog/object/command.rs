//! The commands that write, delete and modify object versions.

use super::import::Import;
use crate::state::generation::{FAILOVER_GENERATION, OLDEST_GENERATION};
use crate::state::record::{BlobRecord, Bytes16, ObjectHeaders, Retention, Tags, VersionRecord};

/// The conditions that a version must meet for a command to be executed. ETags have no quotes.
///
/// The last two fields are not conditions. They describe the new version.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Precondition {
    /// `If-Match: *`: the key must have an object.
    #[prost(bool, tag = "1")]
    pub if_match_any: bool,
    /// `If-Match`: the object's ETag must be one of these.
    #[prost(string, repeated, tag = "2")]
    pub if_match: Vec<String>,
    /// `If-None-Match: *`: the key must have no object.
    #[prost(bool, tag = "3")]
    pub if_none_match_any: bool,
    /// `If-None-Match`: the object's ETag must be none of these.
    #[prost(string, repeated, tag = "4")]
    pub if_none_match: Vec<String>,
    /// The [write id](VersionRecord::write_id), not the version id, of the key's object when the request or its upload
    /// began; all zeros if there was no object. If set, the key's current object must be unchanged.
    #[prost(message, optional, tag = "5")]
    pub base_version: Option<Bytes16>,
    /// Whether the client already knows the id of the new version. If so, a [`PutVersion`] keeps that id as the
    /// version's [alias](VersionRecord::alias).
    #[prost(bool, tag = "6")]
    pub keeps_version_id: bool,
    /// Set if the new version is imported or replicated from another server.
    #[prost(message, optional, boxed, tag = "7")]
    pub import: Option<Box<Import>>,
}

impl Precondition {
    /// Returns the import that a command's precondition describes.
    pub fn import_of(precondition: Option<&Precondition>) -> Option<&Import> {
        precondition?.import.as_deref()
    }

    /// Returns the generation that a command with this precondition needs.
    pub(crate) fn generation_of(precondition: Option<&Precondition>) -> u32 {
        match Precondition::import_of(precondition) {
            Some(import) if import.replica_alias.is_some() => FAILOVER_GENERATION,
            _ => OLDEST_GENERATION,
        }
    }

    /// Returns the [`Precondition::base_version`] of a key with this current object.
    pub fn base_version_of(object: Option<&VersionRecord>) -> Bytes16 {
        object.map(VersionRecord::write_id).unwrap_or_default()
    }
}

/// Adds a version.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct PutVersion {
    #[prost(string, tag = "1")]
    pub bucket: String,
    #[prost(string, tag = "2")]
    pub key: String,
    /// The version. Apply decides whether it is the null version.
    #[prost(message, required, tag = "3")]
    pub version: VersionRecord,
    /// The conditions that the key's current version must meet.
    #[prost(message, optional, tag = "4")]
    pub precondition: Option<Precondition>,
}

impl PutVersion {
    pub(crate) fn generation(&self) -> u32 {
        Precondition::generation_of(self.precondition.as_ref())
    }

    pub(crate) fn describe(&self) -> Option<String> {
        Some(format!("put {}/{}", self.bucket, self.key))
    }

    pub(crate) fn new_blob(&self) -> Option<&BlobRecord> {
        self.version.blobs.first()
    }

    pub(crate) fn new_blob_mut(&mut self) -> Option<&mut BlobRecord> {
        self.version.blobs.first_mut()
    }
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
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct DeleteVersion {
    #[prost(string, tag = "1")]
    pub bucket: String,
    #[prost(string, tag = "2")]
    pub key: String,
    /// The version to delete.
    #[prost(oneof = "Selector", tags = "3, 4, 5")]
    pub selector: Option<Selector>,
    /// The id of the delete marker, if the bucket's versioning state calls for one.
    #[prost(message, required, tag = "6")]
    pub marker_version_id: Bytes16,
    /// The conditions that the current object must meet, or the version that `selector` identifies. AWS does not
    /// support conditions on a specific version, so the S3 front end refuses them.
    #[prost(message, optional, tag = "7")]
    pub precondition: Option<Precondition>,
    // Tag 8 is reserved: it was the owner's id, always empty.
    /// Whether the caller asked to bypass a retention in governance mode, and is permitted to do so.
    #[prost(bool, tag = "9")]
    pub bypasses_governance: bool,
}

impl DeleteVersion {
    pub(crate) fn generation(&self) -> u32 {
        Precondition::generation_of(self.precondition.as_ref())
    }

    pub(crate) fn describe(&self) -> Option<String> {
        Some(format!("delete {}/{}", self.bucket, self.key))
    }

    /// Whether this release knows every value in the command, and can therefore execute it.
    pub(crate) fn is_known(&self) -> bool {
        self.selector.is_some()
    }
}

/// Changes a version in place.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct ChangeVersion {
    #[prost(string, tag = "1")]
    pub bucket: String,
    #[prost(string, tag = "2")]
    pub key: String,
    /// The version to change.
    #[prost(oneof = "Selector", tags = "3, 4, 5")]
    pub selector: Option<Selector>,
    #[prost(oneof = "VersionChange", tags = "6, 7, 8, 9, 11")]
    pub change: Option<VersionChange>,
    /// The [write id](VersionRecord::write_id) that the selected version must have, because the permission or the
    /// change depended on the version's state.
    #[prost(message, optional, tag = "10")]
    pub expected: Option<Bytes16>,
    /// Set if replication changes the tags or the legal hold: a time at which the source version had the new value,
    /// milliseconds since 1970. If the stored value was set later, it is kept, and the outcome is
    /// `Outcome::PreconditionFailed`.
    #[prost(uint64, optional, tag = "12")]
    pub as_of_ms: Option<u64>,
}

impl ChangeVersion {
    pub(crate) fn generation(&self) -> u32 {
        if self.as_of_ms.is_some() {
            FAILOVER_GENERATION
        } else {
            OLDEST_GENERATION
        }
    }

    pub(crate) fn describe(&self) -> Option<String> {
        let attribute = match self.change {
            Some(VersionChange::Retention(_)) => "retention",
            Some(VersionChange::LegalHold(_)) => "legal hold",
            Some(VersionChange::Tags(_)) => "tags",
            Some(VersionChange::Grants(_)) => "ACL",
            Some(VersionChange::Metadata(_)) | None => "metadata",
        };
        Some(format!(
            "change the {attribute} of {}/{}",
            self.bucket, self.key
        ))
    }

    /// Whether this release knows every value in the command, and can therefore execute it.
    pub(crate) fn is_known(&self) -> bool {
        self.selector.is_some() && self.change.is_some()
    }
}

/// A change of a version.
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum VersionChange {
    /// The version's retention.
    #[prost(message, tag = "6")]
    Retention(ChangeRetention),
    /// Whether there is a legal hold.
    #[prost(bool, tag = "7")]
    LegalHold(bool),
    /// The version's tags.
    #[prost(message, tag = "8")]
    Tags(Tags),
    /// The grants of the version's ACL.
    #[prost(uint32, tag = "9")]
    Grants(u32),
    /// All the metadata that a CopyObject onto itself replaces. Refused with `Outcome::VersionReplaced` if the bucket's
    /// versioning requires the version to be kept.
    #[prost(message, boxed, tag = "11")]
    Metadata(Box<NewMetadata>),
}

/// Makes the current version look newly written, with the same bytes. The fields replace those of its
/// [`VersionRecord`].
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct NewMetadata {
    /// The headers stored with the object.
    #[prost(message, optional, tag = "1")]
    pub headers: Option<ObjectHeaders>,
    /// The storage class, if it is not STANDARD.
    #[prost(string, optional, tag = "2")]
    pub storage_class: Option<String>,
    /// The tags.
    #[prost(message, optional, tag = "3")]
    pub tags: Option<Tags>,
    /// The grants of the ACL.
    #[prost(uint32, tag = "4")]
    pub grants: u32,
}

/// Replaces a version's retention.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeRetention {
    /// The new retention; `None` to remove it.
    #[prost(message, optional, tag = "1")]
    pub retention: Option<Retention>,
    /// Whether the caller asked to bypass a retention in governance mode, and is permitted to do so.
    #[prost(bool, tag = "2")]
    pub bypasses_governance: bool,
}
