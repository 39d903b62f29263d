//! The progress and the findings of an import.

use std::fmt;

use hamster_node::text::{bytes, counted};
use serde::Serialize;

/// Something that happens during an import, and is reported to the caller.
#[allow(missing_docs)]
pub enum Event {
    /// The import of this bucket begins.
    Bucket(String),
    /// This many more versions were counted at the source, with this total size in bytes.
    Counted { versions: u64, bytes: u64 },
    /// All versions of the source were counted.
    CountEnded,
    /// The work on a key has finished. The key has this many versions, and this many of their bytes were not sent.
    KeyEnded { versions: u64, unsent_bytes: u64 },
    /// Something that the operator should know, but that is not a difference.
    Note(String),
    /// A server has given a definite response.
    Responded,
    /// A request has failed for this reason, and may succeed later.
    Retrying(String),
    /// This many more bytes were sent to Hamster.
    Sent(u64),
    /// A version or a delete marker was copied.
    Copied,
    /// This many versions and delete markers were already in Hamster.
    Unchanged(u64),
    /// The tags, retention or legal hold of an existing copy were changed.
    Updated,
    /// Hamster differs from the source.
    Finding(Finding),
}

/// The kind of a [`Finding`].
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// A bucket, a version or a version's protection is missing in Hamster.
    Failed,
    /// Hamster has the data, but something about it differs from the source.
    Differs,
    /// A version or a setting that the source does not have was deleted.
    Deleted,
}

/// Something that was not carried over, or was deleted.
#[derive(Serialize)]
pub struct Finding {
    pub(super) severity: Severity,
    pub(super) bucket: String,
    pub(super) key: Option<String>,
    /// The version's id at the source, or its id in Hamster if only Hamster has the version.
    pub(super) version_id: Option<String>,
    pub(super) reason: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = self
            .key
            .as_ref()
            .map(|key| format!("/{key}"))
            .unwrap_or_default();
        let version = self
            .version_id
            .as_ref()
            .map(|id| format!(" (version {id})"))
            .unwrap_or_default();
        let label = match self.severity {
            Severity::Failed => "FAILED ",
            Severity::Differs => "differs",
            Severity::Deleted => "deleted",
        };

        // Escape control characters: names and messages come from another server, and must not be able to control the
        // terminal.
        let line = format!("{label} {}{key}{version}: {}", self.bucket, self.reason);
        for letter in line.chars() {
            if letter.is_control() {
                write!(out, "{}", letter.escape_default())?;
            } else {
                write!(out, "{letter}")?;
            }
        }
        Ok(())
    }
}

/// The totals of a run.
#[derive(Default, Serialize)]
pub struct Summary {
    /// The versions and delete markers that were copied.
    pub copied: u64,
    /// The bytes that were sent.
    pub bytes: u64,
    /// The versions and delete markers that were already in Hamster, and match the source.
    pub unchanged: u64,
    /// The versions whose tags or locks were changed.
    pub updated: u64,
    /// The versions and settings that were deleted.
    pub deleted: u64,
    /// The findings with `Severity::Differs`, which leave the data intact.
    pub differences: u64,
    /// The findings with `Severity::Failed`.
    pub failures: u64,
}

impl Summary {
    /// Counts an event.
    pub fn add(&mut self, event: &Event) {
        match event {
            Event::Bucket(_)
            | Event::Counted { .. }
            | Event::CountEnded
            | Event::KeyEnded { .. }
            | Event::Note(_)
            | Event::Responded
            | Event::Retrying(_) => {}
            Event::Sent(bytes) => self.bytes += bytes,
            Event::Copied => self.copied += 1,
            Event::Unchanged(versions) => self.unchanged += versions,
            Event::Updated => self.updated += 1,
            Event::Finding(finding) if finding.severity == Severity::Deleted => self.deleted += 1,
            Event::Finding(finding) if finding.severity == Severity::Failed => self.failures += 1,
            Event::Finding(_) => self.differences += 1,
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Summary {
            unchanged,
            updated,
            deleted,
            ..
        } = self;

        write!(
            out,
            "{} copied, {} sent, ",
            counted(self.copied, "version"),
            bytes(self.bytes)
        )?;
        write!(
            out,
            "{unchanged} unchanged, {updated} updated, {deleted} deleted, "
        )?;
        write!(
            out,
            "{}, {}",
            counted(self.differences, "difference"),
            counted(self.failures, "failure")
        )
    }
}
