//! Brings one key in Hamster up to date: its versions, and their tags and locks. A version's *lock* is its retention
//! and its legal hold.

use std::sync::atomic::Ordering;

use hamster_node::changes::versions::{NULL, Version};

use super::compare::{Comparison, compare, may_differ_in_content};
use super::{Bucket, Event, Severity, Side, total_bytes};
use crate::copier::attributes::{BYPASS, Governance};
use crate::copier::client::{DELETE_MARKER, Failure, Result, header, retry};
use crate::copier::copy::{Copier, Original};
use crate::copier::copy_mode::CopyMode;

/// The result of comparing a version with its copy.
enum Update {
    Unchanged,
    /// The copy's tags or lock were changed.
    Changed,
    /// Hamster's version is not a copy after all: the original was replaced, within the same second, by an object of
    /// the same size.
    ContentDiffers,
}

/// Whether comparing the key again may help: a server was busy, or the key has changed since it was listed.
fn may_retry(failure: &Failure) -> bool {
    failure.is_transient()
        || matches!(failure.status(), Some(404 | 409 | 412))
        || failure.is("BadDigest")
}

/// The results of the attempts to import a key. A retry discards the failures and the count of unchanged versions from
/// the previous attempt.
#[derive(Default)]
pub(super) struct Attempt {
    /// The severity, the version's id and the reason of each finding.
    pub(super) findings: Vec<(Severity, String, String)>,
    unchanged: u64,
    /// Whether the attempt has established that all of the key's versions in Hamster are copies.
    has_only_copies: bool,
    /// The total size of the versions that all attempts have copied, in bytes.
    copied_bytes: u64,
}

impl Bucket<'_> {
    /// Imports a key. `listed` has the key's versions at the source, if they are already known.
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

    /// Whether both servers still respond for the bucket, in which case a failure concerns only one key. Otherwise this
    /// records an outage, which stops the import.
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

    /// Whether the source has a key that is missing from its listing. MinIO hides `a/b` while the object `a` exists.
    fn is_hidden(&self, key: &str) -> Result<bool> {
        match self.call(Side::Source, "HEAD", key, &[]).fetch() {
            Err(failure) if matches!(failure.status(), Some(400 | 404)) => {
                Ok(failure.is(DELETE_MARKER))
            }
            response => response.map(|_| true),
        }
    }

    /// Whether Hamster has no data for a [hidden](Self::is_hidden) key other than the version that the source serves.
    /// The source's other versions cannot be listed, so they cannot be compared.
    fn matches_hidden(&self, key: &str) -> Result<bool> {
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
    fn list_copies(&self, key: &str) -> Result<Vec<Version>> {
        self.list_target().versions_of(key)
    }

    /// Makes one attempt to bring a key up to date. With `--delete`, it first deletes the versions that only Hamster
    /// has. It then updates the existing copies, appends the new versions, and reports the remaining differences.
    fn synchronise(&self, key: &str, source: &[Version], attempt: &mut Attempt) -> Result<()> {
        if source.is_empty() && self.is_hidden(key)? {
            let reason = if self.matches_hidden(key)? {
                "the source has this key but does not list it, so Hamster's copy was left as it is"
            } else {
                self.has_own_versions.store(true, Ordering::Relaxed);
                "the source has this key but does not list it, and Hamster has versions of it that may not be \
                 copies: they are kept even with --delete, so a new policy or new lifecycle rules must be set by \
                 hand"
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

        // Update the tags and locks of the existing copies.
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

        // Append the new versions, oldest first.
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
                // Stop here, because this version could not be inserted after later versions have been copied. Continue
                // only if the version can never be read, because it is encrypted with a customer-provided key
                // (`InvalidRequest`) or archived (`InvalidObjectState`).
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

    /// Copies a version, and places the copy after the version with the id `follows`. Returns the id of the copy.
    fn copy(
        &self,
        key: &str,
        version: &Version,
        follows: Option<&str>,
        attempt: &mut Attempt,
    ) -> Result<String> {
        if self.importer.options.is_dry_run {
            self.importer.send(Event::Sent(version.size));
            return Ok(version.id.clone());
        }

        let copier = Copier {
            source: self.remote(Side::Source),
            target: self.remote(Side::Target),
            has_opaque_etags: &self.has_opaque_etags,
            asks_for_encryption: false,
            before_sending: &|bytes| {
                self.importer.send(Event::Sent(bytes));
                Ok(())
            },
        };
        let original = Original {
            key,
            version,
            attributes: None,
            parts: None,
        };
        let copied = copier.copy(&original, CopyMode::Import { follows })?;

        if !copied.notes.is_empty() {
            attempt.findings.push((
                Severity::Differs,
                version.id.clone(),
                copied.notes.join("; "),
            ));
        }
        if copied.has_lost_encryption && !self.has_reported_encryption.swap(true, Ordering::Relaxed)
        {
            self.report(
                Severity::Differs,
                None,
                "encrypted objects were copied unencrypted, because encryption is off in this \
                 cluster (see `hamster encrypt`)"
                    .to_owned(),
            );
        }

        Ok(copied.id)
    }

    /// Deletes the versions that only Hamster has. Returns the versions that Hamster has afterwards.
    fn delete_extra(
        &self,
        key: &str,
        source: &[Version],
        target: Vec<Version>,
        attempt: &mut Attempt,
    ) -> Result<Vec<Version>> {
        let comparison = compare(source, &target);
        if comparison.extra.is_empty() {
            return Ok(target);
        }

        for version in &comparison.extra {
            // Keep a null version that a copy will replace, because the replacement is atomic.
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

    fn delete_version(&self, key: &str, version: &Version) -> Result<()> {
        if !self.importer.options.is_dry_run {
            let delete = self.call(Side::Target, "DELETE", key, &[("versionId", &version.id)]);
            delete
                .headers(self.has_lock.then_some((BYPASS, "true")))
                .fetch()?;
        }
        Ok(())
    }

    /// Whether a version and a copy with a different ETag have different bytes. The ETags matter only if a copy would
    /// have kept the original's ETag. Even then the bytes are read and compared, because an ETag can look like a digest
    /// without being one.
    fn content_differs(&self, key: &str, original: &Version, copy: &Version) -> Result<bool> {
        let head = self
            .remote(Side::Source)
            .call_version("HEAD", (key, original), &[]);
        let (headers, _) = head.fetch()?;
        if !crate::copier::copy::keeps_etag(original, &headers) {
            return Ok(false);
        }

        let original_md5 = self
            .remote(Side::Source)
            .md5_of_range((key, original), 0..original.size)?;
        Ok(original_md5
            != self
                .remote(Side::Target)
                .md5_of_range((key, copy), 0..copy.size)?)
    }

    /// Gives a copy the attributes of its original. Without [`deletes`](super::Options::deletes), a lock is never
    /// weakened, because an operator may have set it in Hamster.
    fn update(
        &self,
        key: &str,
        original: &Version,
        copy: &Version,
        attempt: &mut Attempt,
    ) -> Result<Update> {
        if original.is_marker {
            return Ok(Update::Unchanged);
        }

        let needs_proof = !self.importer.options.is_quick;
        if may_differ_in_content(original, copy, needs_proof)
            && self.content_differs(key, original, copy)?
        {
            return Ok(Update::ContentDiffers);
        }

        let mut desired_attributes = self
            .remote(Side::Source)
            .attributes((key, original))?
            .without_ended_retention();
        let copy_attributes = self
            .remote(Side::Target)
            .attributes((key, copy))?
            .without_ended_retention();

        if !self.importer.options.deletes && desired_attributes.keep_stronger_lock(&copy_attributes)
        {
            let reason = "its lock in Hamster is stronger than at the source; --delete weakens it";
            attempt
                .findings
                .push((Severity::Differs, original.id.clone(), reason.to_owned()));
        }
        if desired_attributes == copy_attributes {
            return Ok(Update::Unchanged);
        }

        if !self.importer.options.is_dry_run {
            self.remote(Side::Target).change_attributes(
                (key, copy),
                &copy_attributes,
                &desired_attributes,
                Governance::Bypassed,
                None,
            )?;
        }
        Ok(Update::Changed)
    }
}

impl Attempt {
    fn fail(&mut self, version: &Version, reason: impl Into<String>) {
        self.findings
            .push((Severity::Failed, version.id.clone(), reason.into()));
    }
}
