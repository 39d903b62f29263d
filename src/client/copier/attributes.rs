//! Reads and changes the attributes of a version: its tags, its retention and its legal hold.

use hamster_node::changes::versions::{AsOf, Attributes, Lock, Tag, Version};
use s3::http::time::iso8601_string;
use serde::Deserialize;
use ureq::http::HeaderMap;

use super::client::{Failure, Result, parse};
use super::copy_mode::is_from_s3;
use super::remote::{RemoteBucket, misrouted};

pub const MODE: &str = "x-amz-object-lock-mode";
pub const UNTIL: &str = "x-amz-object-lock-retain-until-date";
pub const HOLD: &str = "x-amz-object-lock-legal-hold";
pub const BYPASS: &str = "x-amz-bypass-governance-retention";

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

/// Whether a change may weaken a retention in governance mode.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Governance {
    Respected,
    Bypassed,
}

/// Fails if the response to a PUT came from a proxy rather than from the S3 server.
fn confirm((headers, _): (HeaderMap, String)) -> Result<()> {
    if !is_from_s3(&headers) {
        return Err(misrouted("PUT"));
    }
    Ok(())
}

impl RemoteBucket<'_> {
    /// Fetches the document of a version's sub-resource, such as `tagging`.
    fn fetch_document(&self, version: (&str, &Version), name: &str) -> Result<String> {
        let call = self.call_version("GET", version, &[(name, "")]);
        let (_, xml) = call.fetch()?;
        Ok(xml)
    }

    /// Fetches a version's `retention` or `legal-hold`.
    fn fetch_lock(&self, version: (&str, &Version), name: &str) -> Result<Lock> {
        match self.fetch_document(version, name) {
            Err(failure) if failure.is("NoSuchObjectLockConfiguration") => Ok(Lock::default()),
            xml => parse(&xml?),
        }
    }

    /// Reads the attributes of a version from its sub-resources. The object's headers are not enough, because servers
    /// omit the headers that the caller is not allowed to see.
    pub fn attributes(&self, version: (&str, &Version)) -> Result<Attributes> {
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

        Attributes::new(tags, &lock).map_err(Failure::Invalid)
    }

    /// Releases the legal hold of a version, if it has one. A Hamster server keeps a hold that was placed on it after
    /// `as_of_ms`.
    pub fn release_hold(&self, version: (&str, &Version), as_of_ms: Option<u64>) -> Result<()> {
        if self.fetch_lock(version, "legal-hold")?.status == "ON" {
            let document = legal_hold_xml(&Attributes::default());
            self.put_document(version, "legal-hold", &document, as_of_ms)?;
        }
        Ok(())
    }

    /// Sets a version's sub-resource. Returns false if the server is a Hamster and keeps its own value, because that
    /// value was set after `as_of_ms`.
    fn put_document(
        &self,
        version: (&str, &Version),
        name: &str,
        document: &str,
        as_of_ms: Option<u64>,
    ) -> Result<bool> {
        let put = self
            .call_version("PUT", version, &[(name, "")])
            .headers(as_of_ms.map(|ms| (s3::REPLICA_HEADER, format!("modified={ms}"))));
        match put.send_document(document) {
            Err(failure) if as_of_ms.is_some() && failure.is("PreconditionFailed") => Ok(false),
            result => confirm(result?).map(|()| true),
        }
    }

    /// Changes the attributes of a version from `current` to `desired`. Returns whether any attribute was changed.
    pub fn change_attributes(
        &self,
        version: (&str, &Version),
        current: &Attributes,
        desired: &Attributes,
        governance: Governance,
        as_of: Option<AsOf>,
    ) -> Result<bool> {
        let mut is_changed = false;

        if desired.tags != current.tags {
            let as_of_ms = as_of.map(|as_of| as_of.tags_ms);
            is_changed |= self.put_document(version, "tagging", &tagging_xml(desired), as_of_ms)?;
        }

        if desired.has_hold != current.has_hold {
            let as_of_ms = as_of.map(|as_of| as_of.hold_ms);
            is_changed |=
                self.put_document(version, "legal-hold", &legal_hold_xml(desired), as_of_ms)?;
        }

        if desired.retention != current.retention {
            let put = self
                .call_version("PUT", version, &[("retention", "")])
                .headers((governance == Governance::Bypassed).then_some((BYPASS, "true")));
            confirm(put.send_document(&retention_xml(desired))?)?;
            is_changed = true;
        }

        Ok(is_changed)
    }
}

fn tagging_xml(attributes: &Attributes) -> String {
    let mut tags = String::new();
    for tag in &attributes.tags {
        let key = quick_xml::escape::escape(tag.key.as_str());
        let value = quick_xml::escape::escape(tag.value.as_str());
        tags += &format!("<Tag><Key>{key}</Key><Value>{value}</Value></Tag>");
    }
    format!("<Tagging><TagSet>{tags}</TagSet></Tagging>")
}

fn legal_hold_xml(attributes: &Attributes) -> String {
    let status = if attributes.has_hold { "ON" } else { "OFF" };
    format!("<LegalHold><Status>{status}</Status></LegalHold>")
}

fn retention_xml(attributes: &Attributes) -> String {
    let fields = match &attributes.retention {
        Some((mode, until_ms)) => {
            let until = iso8601_string(*until_ms);
            format!("<Mode>{mode}</Mode><RetainUntilDate>{until}</RetainUntilDate>")
        }
        None => String::new(),
    };
    format!("<Retention>{fields}</Retention>")
}
