//! Brings one key in Hamster up to date: its versions, and their tags and locks.

use std::sync::atomic::Ordering;

use engine::io::unix_ms;
use s3::http::time::{iso8601_string, parse_iso8601_ms};
use serde::Deserialize;

use super::client::{Call, DELETE_MARKER, Failure, Outcome, header, parse, retry};
use super::compare::{Comparison, compare, may_differ_in_content};
use super::listing::{NULL, Version};
use super::{Bucket, Event, Severity, Side, total_bytes};

pub(super) const MODE: &str = "x-amz-object-lock-mode";
pub(super) const UNTIL: &str = "x-amz-object-lock-retain-until-date";
pub(super) const HOLD: &str = "x-amz-object-lock-legal-hold";
const BYPASS: &str = "x-amz-bypass-governance-retention";

/// The properties of a version that can change after it was written.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Attributes {
    /// Sorted by key.
    pub(super) tags: Vec<Tag>,
    /// The mode, and the end in milliseconds since 1970.
    pub(super) retention: Option<(String, u64)>,
    pub(super) has_hold: bool,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Tag {
    pub(super) key: String,
    #[serde(default)]
    pub(super) value: String,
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

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Lock {
    mode: Option<String>,
    retain_until_date: String,
    status: String,
}

/// The result of comparing a version with its copy.
enum Update {
    Unchanged,
    /// The copy's tags or lock were changed.
    Changed,
    /// Hamster's version is not a copy after all: the original was replaced in the same second,
    /// with the same size.
    ContentDiffers,
}

/// Whether comparing the key again may help: a server was busy, or the key has changed since it was listed.
fn may_retry(failure: &Failure) -> bool {
    failure.is_transient()
        || matches!(failure.status(), Some(404 | 409 | 412))
        || failure.is("BadDigest")
}

/// The results of one attempt at a key. Only those of the last attempt are reported.
#[derive(Default)]
pub(super) struct Attempt {
    /// The severity, the version's id and the reason of each finding.
    pub(super) findings: Vec<(Severity, String, String)>,
    unchanged: u64,
    /// Whether the attempt has seen that all of the key's versions in Hamster are copies.
    has_only_copies: bool,
    /// The size of the versions that all attempts have copied, bytes.
    copied_bytes: u64,
}

impl Bucket<'_> {
    /// Imports a key. `listed` has its versions at the source, if they are known.
    pub(super) fn import_key(&self, key: &str, mut listed: Option<Vec<Version>>) {
        let mut attempt = Attempt::default();
        let listed_count = listed.as_ref().map_or(0, Vec::len) as u64;
        let listed_bytes = listed.as_deref().map_or(0, total_bytes);
        let result = retry(
            |failure| may_retry(failure) && (!failure.is_transient() || self.servers_respond()),
            || {
                attempt
                    .findings
                    .retain(|(severity, ..)| *severity == Severity::Differs);
                attempt.unchanged = 0;
                attempt.has_only_copies = false;
                // Only the first attempt uses the listing, because the key may have changed.
                let versions = match listed.take() {
                    Some(versions) => versions,
                    None => self.list_source().versions_of(key)?,
                };
                self.synchronise(key, &versions, &mut attempt)
            },
        );
        if let Err(failure) = result {
            self.is_incomplete.store(true, Ordering::Relaxed);
            if !attempt.has_only_copies {
                self.has_own_versions.store(true, Ordering::Relaxed);
            }
            attempt
                .findings
                .push((Severity::Failed, String::new(), failure.to_string()));
        }
        self.importer.send(Event::Unchanged(attempt.unchanged));
        self.importer.send(Event::KeyEnded {
            versions: listed_count,
            unsent_bytes: listed_bytes.saturating_sub(attempt.copied_bytes),
        });
        for (severity, id, reason) in attempt.findings {
            self.report(severity, Some((key, &id)), reason);
        }
    }

    /// Whether both servers still serve the bucket, so that a failure concerns only its key. If not, the import stops.
    fn servers_respond(&self) -> bool {
        for side in [Side::Source, Side::Target] {
            if self.outage.get().is_none()
                && let Err(failure) = self.call(side, "HEAD", "", &[]).fetch()
                && failure.is_transient()
            {
                self.outage.get_or_init(|| failure.to_string());
            }
        }
        self.outage.get().is_none()
    }

    /// Whether the source has a key that it does not list. MinIO hides `a/b` while the object `a` exists.
    fn is_hidden(&self, key: &str) -> Outcome<bool> {
        match self.call(Side::Source, "HEAD", key, &[]).fetch() {
            Err(failure) if matches!(failure.status(), Some(400 | 404)) => {
                Ok(failure.is(DELETE_MARKER))
            }
            response => response.map(|_| true),
        }
    }

    /// Whether Hamster has nothing of a hidden key but the version that the source serves. No other version can be compared.
    fn matches_hidden(&self, key: &str) -> Outcome<bool> {
        let copies = self.list_copies(key)?;
        let copy = match copies.as_slice() {
            [copy] if !copy.is_marker => copy,
            others => return Ok(others.iter().all(|version| version.is_marker)),
        };
        match self.call(Side::Source, "HEAD", key, &[]).fetch_headers() {
            Ok(headers) => Ok(
                header(&headers, "etag").is_some_and(|etag| etag.trim_matches('"') == copy.etag)
            ),
            Err(failure) if failure.is(DELETE_MARKER) => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    /// Returns the versions of a key in Hamster, oldest first.
    fn list_copies(&self, key: &str) -> Outcome<Vec<Version>> {
        self.list_target().versions_of(key)
    }

    fn synchronise(&self, key: &str, source: &[Version], attempt: &mut Attempt) -> Outcome<()> {
        if source.is_empty() && self.is_hidden(key)? {
            let reason = if self.matches_hidden(key)? {
                "the source has this key but does not list it, so Hamster's copy was left as it is"
            } else {
                self.has_own_versions.store(true, Ordering::Relaxed);
                "the source has this key but does not list it, and Hamster has versions of it that may be its own: they were \
                 left as they are, even with --delete, so a new policy or new lifecycle rules must be set by hand"
            };
            attempt
                .findings
                .push((Severity::Differs, String::new(), reason.to_owned()));
            return Ok(());
        }
        let mut target = self.list_copies(key)?;
        if self.importer.options.deletes {
            target = self.delete_extra(key, source, target, attempt)?;
        }
        let Comparison {
            pairs,
            mut new,
            gaps,
            mut extra,
        } = compare(source, &target);
        attempt.has_only_copies = extra.is_empty();
        for (original, copy) in pairs {
            match self.update(key, original, copy, attempt) {
                Ok(Update::ContentDiffers)
                    if original.id == NULL && source.last() == Some(original) =>
                {
                    new.push(original)
                }
                Ok(Update::ContentDiffers) => attempt.fail(
                    original,
                    format!(
                        "Hamster's version {} has the same time and size, but different content",
                        copy.id
                    ),
                ),
                Ok(Update::Changed) => self.importer.send(Event::Updated),
                Ok(Update::Unchanged) => attempt.unchanged += 1,
                Err(failure) if may_retry(&failure) => return Err(failure),
                Err(failure) => attempt.fail(
                    original,
                    format!("cannot update its tags or lock: {failure}"),
                ),
            }
        }
        for version in gaps {
            attempt.fail(
                version,
                "this version cannot be inserted before the later versions in Hamster: delete \
                 them, then run the import again",
            );
        }
        let mut newest_id = target.last().map(|version| version.id.clone());
        for version in new {
            if extra
                .last()
                .is_some_and(|extra_version| extra_version.modified_ms > version.modified_ms)
            {
                attempt.fail(
                    version,
                    "Hamster has a newer version that the source lacks: to replace it, give \
                     --delete",
                );
                continue;
            }
            match self.copy(key, version, newest_id.as_deref(), attempt) {
                Ok(id) => {
                    extra.retain(|replaced| replaced.id != id);
                    newest_id = Some(id);
                    attempt.copied_bytes += version.size;
                    self.importer.send(Event::Copied);
                }
                // Later versions must wait for this one, unless it is encrypted with a client's key or archived.
                Err(failure)
                    if !failure.is("InvalidRequest") && !failure.is("InvalidObjectState") =>
                {
                    return Err(failure);
                }
                Err(failure) => attempt.fail(version, failure.to_string()),
            }
        }
        if !extra.is_empty() {
            self.has_own_versions.store(true, Ordering::Relaxed);
        }
        if !self.importer.options.deletes {
            for version in extra {
                attempt.findings.push((
                    Severity::Differs,
                    version.id.clone(),
                    "only Hamster has it; --delete removes it".to_owned(),
                ));
            }
        }
        Ok(())
    }

    /// Deletes the versions that only Hamster has. Returns those that it has afterwards.
    fn delete_extra(
        &self,
        key: &str,
        source: &[Version],
        target: Vec<Version>,
        attempt: &mut Attempt,
    ) -> Outcome<Vec<Version>> {
        let comparison = compare(source, &target);
        if comparison.extra.is_empty() {
            return Ok(target);
        }
        for version in &comparison.extra {
            // A copy replaces the null version in one step.
            let is_replaced = version.id == NULL
                && comparison
                    .new
                    .iter()
                    .any(|new| new.id == NULL && new.modified_ms >= version.modified_ms);
            if is_replaced {
                continue;
            }
            match self.delete_version(key, version) {
                Ok(()) => self.report(
                    Severity::Deleted,
                    Some((key, &version.id)),
                    "the source does not have this version".to_owned(),
                ),
                Err(failure) if failure.is_transient() => return Err(failure),
                Err(failure) => {
                    self.has_own_versions.store(true, Ordering::Relaxed);
                    attempt.fail(
                        version,
                        format!("cannot delete this version, which only Hamster has: {failure}"),
                    );
                }
            }
        }
        if self.importer.options.is_dry_run {
            return Ok(comparison
                .pairs
                .iter()
                .map(|(_, copy)| Version::clone(copy))
                .collect());
        }
        self.list_copies(key)
    }

    fn delete_version(&self, key: &str, version: &Version) -> Outcome<()> {
        if !self.importer.options.is_dry_run {
            let delete = self.call(Side::Target, "DELETE", key, &[("versionId", &version.id)]);
            delete
                .headers(self.has_lock.then_some((BYPASS, "true")))
                .fetch()?;
        }
        Ok(())
    }

    /// Begins a request for a version. The parameters in `query` are added.
    pub(super) fn call_version(
        &self,
        side: Side,
        method: &'static str,
        (key, version): (&str, &Version),
        query: &[(&str, &str)],
    ) -> Call<'_> {
        let mut query = query.to_vec();
        if self.is_versioned {
            query.push(("versionId", &version.id));
        }
        self.call(side, method, key, &query)
    }

    /// Fetches the document of a version's sub-resource, such as `tagging`.
    fn fetch_document(&self, side: Side, version: (&str, &Version), name: &str) -> Outcome<String> {
        let call = self.call_version(side, "GET", version, &[(name, "")]);
        let (_, xml) = call.fetch()?;
        Ok(xml)
    }

    /// Fetches a version's `retention` or `legal-hold`.
    fn fetch_lock(&self, side: Side, version: (&str, &Version), name: &str) -> Outcome<Lock> {
        match self.fetch_document(side, version, name) {
            Err(failure) if failure.is("NoSuchObjectLockConfiguration") => Ok(Lock::default()),
            xml => parse(&xml?),
        }
    }

    /// Reads the attributes of a version. The object's headers are not enough, because servers omit
    /// those that the caller may not see.
    pub(super) fn attributes(&self, side: Side, version: (&str, &Version)) -> Outcome<Attributes> {
        let mut tags = match self.fetch_document(side, version, "tagging") {
            Err(failure) if failure.is("NoSuchTagSet") || failure.status() == Some(501) => {
                Vec::new()
            }
            xml => parse::<Tagging>(&xml?)?.tag_set.tags,
        };
        tags.sort();
        let mut attributes = Attributes {
            tags,
            ..Attributes::default()
        };
        if self.has_lock {
            let Lock {
                mode,
                retain_until_date: until,
                ..
            } = self.fetch_lock(side, version, "retention")?;
            if let Some(mode) = mode.filter(|mode| !mode.is_empty()) {
                let until_ms = parse_iso8601_ms(until.as_bytes()).ok_or_else(|| {
                    Failure::Invalid(format!("invalid RetainUntilDate \"{until}\""))
                })?;
                attributes.retention = Some((mode, until_ms));
            }
            attributes.has_hold = self.fetch_lock(side, version, "legal-hold")?.status == "ON";
        }
        Ok(attributes)
    }

    /// Whether a version and a copy with another ETag have different bytes. Only an ETag that a copy would keep raises that
    /// suspicion, and only their bytes confirm it, because an ETag can look like a digest and be none.
    fn content_differs(&self, key: &str, original: &Version, copy: &Version) -> Outcome<bool> {
        let head = self.call_version(Side::Source, "HEAD", (key, original), &[]);
        let (headers, _) = head.fetch()?;
        if !super::copy::keeps_etag(original, &headers) {
            return Ok(false);
        }
        let original_md5 = self.md5_of_range(Side::Source, (key, original), 0..original.size)?;
        Ok(original_md5 != self.md5_of_range(Side::Target, (key, copy), 0..copy.size)?)
    }

    /// Gives a copy the attributes of its original. Without `deletes`, no lock is weakened, because
    /// an operator may have set the lock in Hamster.
    fn update(
        &self,
        key: &str,
        original: &Version,
        copy: &Version,
        attempt: &mut Attempt,
    ) -> Outcome<Update> {
        if original.is_marker {
            return Ok(Update::Unchanged);
        }
        let needs_proof = !self.importer.options.is_quick;
        if may_differ_in_content(original, copy, needs_proof)
            && self.content_differs(key, original, copy)?
        {
            return Ok(Update::ContentDiffers);
        }
        let mut desired_attributes = self.attributes(Side::Source, (key, original))?;
        let mut copy_attributes = self.attributes(Side::Target, (key, copy))?;
        // A retention that has ended counts as none.
        for attributes in [&mut desired_attributes, &mut copy_attributes] {
            attributes
                .retention
                .take_if(|(_, until_ms)| *until_ms <= unix_ms());
        }
        if !self.importer.options.deletes && desired_attributes.keep_stronger_lock(&copy_attributes)
        {
            let reason = "its lock in Hamster is stronger than at the source; --delete weakens it";
            attempt
                .findings
                .push((Severity::Differs, original.id.clone(), reason.to_owned()));
        }
        let mut changes = Vec::new();
        if desired_attributes.tags != copy_attributes.tags {
            changes.push(("tagging", desired_attributes.tagging_xml()));
        }
        if desired_attributes.has_hold != copy_attributes.has_hold {
            changes.push(("legal-hold", desired_attributes.legal_hold_xml()));
        }
        if desired_attributes.retention != copy_attributes.retention {
            changes.push(("retention", desired_attributes.retention_xml()));
        }
        if changes.is_empty() {
            return Ok(Update::Unchanged);
        }
        if self.importer.options.is_dry_run {
            return Ok(Update::Changed);
        }
        for (name, xml) in &changes {
            let put = self.call_version(Side::Target, "PUT", (key, copy), &[(name, "")]);
            put.headers((*name == "retention").then_some((BYPASS, "true")))
                .send_document(xml)?;
        }
        Ok(Update::Changed)
    }
}

impl Attributes {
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
    fn keep_stronger_lock(&mut self, other: &Attributes) -> bool {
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

impl Attempt {
    fn fail(&mut self, version: &Version, reason: impl Into<String>) {
        self.findings
            .push((Severity::Failed, version.id.clone(), reason.into()));
    }
}
