//! Describes versions in terms that any S3 server provides, so that this cluster's versions can be compared with their
//! copies.

#![allow(missing_docs, reason = "the fields have the names of the S3 API")]

use engine::io::unix_ms;
use raft::state::record::{Bytes16, VersionRecord, VersionSummary};
use s3::http::time::parse_iso8601_ms;
use s3::request::object_lock::mode_name;
use serde::Deserialize;

/// The id of a null version.
pub const NULL: &str = "null";

/// An object version or a delete marker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Version {
    /// Its id on its server.
    pub id: String,
    /// Its Last-Modified time, in milliseconds since 1970.
    pub modified_ms: u64,
    /// Its size, in bytes.
    pub size: u64,
    /// Its ETag, without quotes; empty for a delete marker.
    pub etag: String,
    /// Whether it is a delete marker.
    pub is_marker: bool,
    /// Its tags, sorted by key; `None` if the listing does not include tags.
    pub tags: Option<Vec<Tag>>,
    /// Its lock; `None` if the listing does not include locks.
    pub lock: Option<Lock>,
}

impl Version {
    /// Whether this is the delete marker that a Hamster's lifecycle rule added to expire the version with this id.
    pub fn expires(&self, version_id: Bytes16) -> bool {
        self.is_marker && Bytes16::from_hex(&self.id).is_some_and(|id| id.expires(version_id))
    }
}

impl From<&VersionSummary> for Version {
    /// Describes a version of this cluster, without its time and its attributes.
    fn from(summary: &VersionSummary) -> Version {
        Version {
            id: summary.public_id(),
            size: summary.size,
            etag: summary.etag(),
            is_marker: summary.is_delete_marker,
            ..Version::default()
        }
    }
}

/// All versions of a key.
pub struct KeyVersions {
    /// The key.
    pub key: String,
    /// Its versions, oldest first.
    pub versions: Vec<Version>,
}

/// The properties of a version that can change after it was written.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Attributes {
    /// Sorted by key.
    pub tags: Vec<Tag>,
    /// The retention mode, and the end of the retention in milliseconds since 1970.
    pub retention: Option<(String, u64)>,
    pub has_hold: bool,
}

/// An object tag.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "PascalCase")]
pub struct Tag {
    pub key: String,
    #[serde(default)]
    pub value: String,
}

/// A retention, a legal hold, or both, as a server describes them.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default, rename_all = "PascalCase")]
pub struct Lock {
    pub mode: Option<String>,
    pub retain_until_date: String,
    pub status: String,
}

/// The times as of which an original's attributes are valid, in milliseconds since 1970. A Hamster replica keeps any
/// attribute that was set on the copy at a later time, because clients may have failed over to the replica.
#[derive(Clone, Copy)]
pub struct AsOf {
    /// For the tags.
    pub tags_ms: u64,
    /// For the legal hold.
    pub hold_ms: u64,
}

impl From<&VersionRecord> for Attributes {
    fn from(version: &VersionRecord) -> Attributes {
        let mut tags = Vec::new();
        for tag in version.tags.iter().flat_map(|tags| &tags.all) {
            tags.push(Tag {
                key: tag.key.clone(),
                value: tag.value.clone(),
            });
        }
        tags.sort();

        let lock = version.lock.unwrap_or_default();
        Attributes {
            tags,
            retention: lock
                .retention
                .map(|retention| (mode_name(retention.mode()).to_owned(), retention.until_ms)),
            has_hold: lock.legal_hold == Some(true),
        }
    }
}

impl Attributes {
    /// Combines sorted tags with a lock. Fails if the lock's date is malformed.
    pub fn new(tags: Vec<Tag>, lock: &Lock) -> Result<Attributes, String> {
        let mut retention = None;
        if let Some(mode) = lock.mode.clone().filter(|mode| !mode.is_empty()) {
            let until = &lock.retain_until_date;
            let until_ms = parse_iso8601_ms(until.as_bytes())
                .ok_or_else(|| format!("invalid RetainUntilDate \"{until}\""))?;
            retention = Some((mode, until_ms));
        }
        Ok(Attributes {
            tags,
            retention,
            has_hold: lock.status == "ON",
        })
    }

    /// Removes a retention that has expired, because it is equivalent to none.
    pub fn without_ended_retention(mut self) -> Attributes {
        self.retention
            .take_if(|(_, until_ms)| *until_ms <= unix_ms());
        self
    }

    /// Adopts the retention and the legal hold of `other` where they are stronger. Returns whether
    /// anything changed.
    pub fn keep_stronger_lock(&mut self, other: &Attributes) -> bool {
        let is_shorter = match (&self.retention, &other.retention) {
            (_, None) => false,
            (None, Some(_)) => true,
            (Some((own_mode, own_until_ms)), Some((mode, until_ms))) => {
                own_until_ms < until_ms || (mode == "COMPLIANCE" && own_mode != mode)
            }
        };
        if is_shorter {
            self.retention.clone_from(&other.retention);
        }

        let lacks_hold = other.has_hold && !self.has_hold;
        self.has_hold |= lacks_hold;
        is_shorter || lacks_hold
    }
}
