//! Compares the versions of a key with a listing of the replica, so that requests are needed only for the versions that
//! differ.
//!
//! Anything that the listing does not show counts as a difference. The step for that version then queries the replica.

use raft::state::record::{ReplicationRule, VersionRecord, VersionSummary};

use crate::changes::destination::ReplicaKind;
use crate::changes::versions::{Attributes, NULL, Version};

/// The fields of a local version that replication needs. A key may have very many versions, so the rest of the record
/// is left out.
pub(super) struct Original {
    pub(super) version: VersionSummary,
    /// See [`VersionRecord::sequence`].
    pub(super) sequence: u64,
    /// When this cluster received the version, in milliseconds since 1970.
    pub(super) written_ms: u64,
    modified_ms: u64,
    is_expiry: bool,
    was_retagged: bool,
    attributes: Attributes,
}

impl Original {
    pub(super) fn of(record: &VersionRecord) -> Original {
        Original {
            version: VersionSummary::from(record),
            sequence: record.sequence,
            written_ms: record.supersedes_ms(),
            modified_ms: record.modified_ms,
            is_expiry: record.is_expiry,
            was_retagged: record.tagged_ms > 0,
            attributes: Attributes::from(record),
        }
    }

    /// Whether the rule replicates this version, assuming that its key has the rule's prefix.
    pub(super) fn is_covered_by(&self, rule: &ReplicationRule) -> bool {
        !self.version.is_delete_marker || (rule.copies_markers && !self.is_expiry)
    }
}

/// The versions that a replica has listed for one key.
pub(super) struct ListedCopies<'a> {
    pub(super) kind: ReplicaKind,
    pub(super) rule: &'a ReplicationRule,
    /// Oldest first.
    pub(super) versions: Vec<Version>,
}

impl ListedCopies<'_> {
    /// Whether the listing shows this version as the current version of its key.
    pub(super) fn shows(&self, original: &Original) -> bool {
        match self.versions.last() {
            Some(last) if !original.version.is_delete_marker => self.is_copy(last, original),
            last => last.is_none_or(|last| last.is_marker),
        }
    }

    /// Returns the versions among `originals` that may need work. Both lists are ordered oldest first.
    pub(super) fn outdated<'o>(&self, mut originals: Vec<&'o Original>) -> Vec<&'o Original> {
        if self.kind == ReplicaKind::Hamster {
            let mut by_id: Vec<&Version> = self.versions.iter().collect();
            by_id.sort_unstable_by_key(|copy| &copy.id);
            originals.retain(|original| {
                let id = original.version.public_id();
                let found = by_id.binary_search_by_key(&&id, |copy| &copy.id);
                !found.is_ok_and(|index| self.is_up_to_date(by_id[index], original))
            });
            return originals;
        }

        // Servers other than Hamster assign their own version ids, so match by position: the objects must appear in the
        // same order, and the newest version must be the current one. Either all versions are up to date, or all are
        // returned.
        let kept = if self.kind == ReplicaKind::Unversioned {
            1
        } else {
            usize::MAX
        };
        let mut copies = self.versions.iter().rev();
        let has_objects = originals
            .iter()
            .rev()
            .take(kept)
            .filter(|original| !original.version.is_delete_marker)
            .all(|original| copies.any(|copy| self.is_up_to_date(copy, original)));

        if has_objects && originals.last().is_none_or(|newest| self.shows(newest)) {
            originals.clear();
        }
        originals
    }

    fn is_copy(&self, copy: &Version, original: &Original) -> bool {
        let version = &original.version;
        let has_bytes = copy.is_marker == version.is_delete_marker
            && (copy.is_marker || (copy.size == version.size && copy.etag == version.etag()));
        match self.kind {
            ReplicaKind::Hamster => {
                has_bytes
                    && copy.id == version.public_id()
                    && (copy.id != NULL || copy.modified_ms == original.modified_ms)
            }
            // A copy must not be older than its original, because an earlier object with the same bytes may have
            // different metadata. Compare whole seconds, because some servers list no milliseconds.
            ReplicaKind::Versioned | ReplicaKind::Unversioned => {
                has_bytes && copy.modified_ms / 1000 >= original.modified_ms / 1000
            }
        }
    }

    fn is_up_to_date(&self, copy: &Version, original: &Original) -> bool {
        self.is_copy(copy, original)
            && (copy.is_marker || (self.has_tags(copy, original) && self.has_lock(copy, original)))
    }

    fn has_tags(&self, copy: &Version, original: &Original) -> bool {
        let wanted = &original.attributes.tags;
        match &copy.tags {
            Some(tags) => tags == wanted,
            // Most servers do not list tags. Assume that they match if the object never had any, which is true of most
            // objects.
            None => {
                self.kind != ReplicaKind::Hamster && wanted.is_empty() && !original.was_retagged
            }
        }
    }

    /// Whether the copy's lock is at least as strong as the original's, and has no hold that must be released.
    fn has_lock(&self, copy: &Version, original: &Original) -> bool {
        let wanted = original.attributes.clone().without_ended_retention();
        let releases_hold = self.rule.deletes_versions && original.version.is_hold_off;
        match copy
            .lock
            .as_ref()
            .map(|lock| Attributes::new(Vec::new(), lock))
        {
            Some(Ok(lock)) if releases_hold && lock.has_hold => false,
            Some(Ok(mut lock)) => !lock.keep_stronger_lock(&wanted),
            Some(Err(_)) | None => wanted.retention.is_none() && !wanted.has_hold && !releases_hold,
        }
    }
}
