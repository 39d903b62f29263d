//! Reads and changes the tags and the lock of a version.

use engine::io::unix_ms;
use raft::state::record::VersionRecord;
use s3::http::time::{iso8601_string, parse_iso8601_ms};
use s3::request::object_lock::mode_name;
use serde::Deserialize;
use ureq::http::HeaderMap;

use super::client::{Failure, Outcome, parse};
use super::listing::Version;
use super::placement::is_from_s3;
use super::remote::{RemoteBucket, misrouted};

pub const MODE: &str = "x-amz-object-lock-mode";
pub const UNTIL: &str = "x-amz-object-lock-retain-until-date";
pub const HOLD: &str = "x-amz-object-lock-legal-hold";
pub const BYPASS: &str = "x-amz-bypass-governance-retention";

/// The properties of a version that can change after it was written.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Attributes {
    /// Sorted by key.
    pub tags: Vec<Tag>,
    /// The mode, and the end in milliseconds since 1970.
    pub retention: Option<(String, u64)>,
    pub has_hold: bool,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "PascalCase")]
pub struct Tag {
    pub key: String,
    #[serde(default)]
    pub value: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Tagging {
    tag_set: TagSet,
}

#[derive(Deserialize)]
struct TagSet {
    #[serde(default, rename = "Tag")]
    tags: Vec<Tag>,
}

/// A retention, a legal hold, or both, as a server describes them.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default, rename_all = "PascalCase")]
pub struct Lock {
    mode: Option<String>,
    retain_until_date: String,
    status: String,
}

/// Times at which an original had its attributes, milliseconds since 1970. A Hamster keeps those that were set there later,
/// because its clients may have taken over.
#[derive(Clone, Copy)]
pub struct AsOf {
    /// For the tags.
    pub tags_ms: u64,
    /// For the legal hold.
    pub hold_ms: u64,
}

/// Whether a change may weaken a retention in governance mode.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Governance {
    Respected,
    Bypassed,
}

/// Fails if the response to a PUT is a proxy's own.
fn confirm((headers, _): (HeaderMap, String)) -> Outcome<()> {
    if !is_from_s3(&headers) {
        return Err(misrouted("PUT"));
    }
    Ok(())
}

impl RemoteBucket<'_> {
    /// Fetches the document of a version's sub-resource, such as `tagging`.
    fn fetch_document(&self, version: (&str, &Version), name: &str) -> Outcome<String> {
        let call = self.call_version("GET", version, &[(name, "")]);
        let (_, xml) = call.fetch()?;
        Ok(xml)
    }

    /// Fetches a version's `retention` or `legal-hold`.
    fn fetch_lock(&self, version: (&str, &Version), name: &str) -> Outcome<Lock> {
        match self.fetch_document(version, name) {
            Err(failure) if failure.is("NoSuchObjectLockConfiguration") => Ok(Lock::default()),
            xml => parse(&xml?),
        }
    }

    /// Reads the attributes of a version. The object's headers are not enough, because servers omit
    /// those that the caller may not see.
    pub fn attributes(&self, version: (&str, &Version)) -> Outcome<Attributes> {
        let mut tags = match self.fetch_document(version, "tagging") {
            Err(failure) if failure.is("NoSuchTagSet") || failure.status() == Some(501) => {
                Vec::new()
            }
            xml => parse::<Tagging>(&xml?)?.tag_set.tags,
        };
        tags.sort();
        let mut lock = Lock::default();
        if self.has_lock {
            lock = self.fetch_lock(version, "retention")?;
            lock.status = self.fetch_lock(version, "legal-hold")?.status;
        }
        Attributes::new(tags, &lock)
    }

    /// Releases the legal hold of a version, if it has one, and a Hamster has not placed it after `as_of_ms`.
    pub fn release_hold(&self, version: (&str, &Version), as_of_ms: Option<u64>) -> Outcome<()> {
        if self.fetch_lock(version, "legal-hold")?.status == "ON" {
            let document = Attributes::default().legal_hold_xml();
            self.put_document(version, "legal-hold", &document, as_of_ms)?;
        }
        Ok(())
    }

    /// Sets a version's sub-resource. Returns false if a Hamster keeps what was set there after `as_of_ms`.
    fn put_document(
        &self,
        version: (&str, &Version),
        name: &str,
        document: &str,
        as_of_ms: Option<u64>,
    ) -> Outcome<bool> {
        let put = self
            .call_version("PUT", version, &[(name, "")])
            .headers(as_of_ms.map(|ms| (s3::REPLICA_HEADER, format!("modified={ms}"))));
        match put.send_document(document) {
            Err(failure) if as_of_ms.is_some() && failure.is("PreconditionFailed") => Ok(false),
            result => confirm(result?).map(|()| true),
        }
    }

    /// Changes the attributes of a version from `current` to `desired`. Returns whether any was changed.
    pub fn change_attributes(
        &self,
        version: (&str, &Version),
        current: &Attributes,
        desired: &Attributes,
        governance: Governance,
        as_of: Option<AsOf>,
    ) -> Outcome<bool> {
        let mut is_changed = false;
        if desired.tags != current.tags {
            let as_of_ms = as_of.map(|as_of| as_of.tags_ms);
            is_changed |=
                self.put_document(version, "tagging", &desired.tagging_xml(), as_of_ms)?;
        }
        if desired.has_hold != current.has_hold {
            let as_of_ms = as_of.map(|as_of| as_of.hold_ms);
            is_changed |=
                self.put_document(version, "legal-hold", &desired.legal_hold_xml(), as_of_ms)?;
        }
        if desired.retention != current.retention {
            let put = self
                .call_version("PUT", version, &[("retention", "")])
                .headers((governance == Governance::Bypassed).then_some((BYPASS, "true")));
            confirm(put.send_document(&desired.retention_xml())?)?;
            is_changed = true;
        }
        Ok(is_changed)
    }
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
    pub fn new(tags: Vec<Tag>, lock: &Lock) -> Outcome<Attributes> {
        let mut retention = None;
        if let Some(mode) = lock.mode.clone().filter(|mode| !mode.is_empty()) {
            let until = &lock.retain_until_date;
            let until_ms = parse_iso8601_ms(until.as_bytes())
                .ok_or_else(|| Failure::Invalid(format!("invalid RetainUntilDate \"{until}\"")))?;
            retention = Some((mode, until_ms));
        }
        Ok(Attributes {
            tags,
            retention,
            has_hold: lock.status == "ON",
        })
    }

    /// Drops a retention that has ended, which counts as none.
    pub fn without_ended_retention(mut self) -> Attributes {
        self.retention
            .take_if(|(_, until_ms)| *until_ms <= unix_ms());
        self
    }

    fn tagging_xml(&self) -> String {
        let mut tags = String::new();
        for tag in &self.tags {
            let key = quick_xml::escape::escape(tag.key.as_str());
            let value = quick_xml::escape::escape(tag.value.as_str());
            tags += &format!("<Tag><Key>{key}</Key><Value>{value}</Value></Tag>");
        }
        format!("<Tagging><TagSet>{tags}</TagSet></Tagging>")
    }

    fn legal_hold_xml(&self) -> String {
        let status = if self.has_hold { "ON" } else { "OFF" };
        format!("<LegalHold><Status>{status}</Status></LegalHold>")
    }

    fn retention_xml(&self) -> String {
        let fields = match &self.retention {
            Some((mode, until_ms)) => {
                let until = iso8601_string(*until_ms);
                format!("<Mode>{mode}</Mode><RetainUntilDate>{until}</RetainUntilDate>")
            }
            None => String::new(),
        };
        format!("<Retention>{fields}</Retention>")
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
