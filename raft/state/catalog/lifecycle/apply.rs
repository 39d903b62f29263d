//! Applies lifecycle rules. The lifecycle job only proposes candidates. Apply decides whether a
//! candidate expires, using the rules, the rows and the quorum of clocks at the command's place in
//! the log.

use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::catalog::object::apply::delete_marker;
use crate::state::changes::read::{ReplicationStatus, replication_status};
use crate::state::command::{AbortUpload, Expire, Outcome, SaveLifecycle};
use crate::state::key::{self, Name};
use crate::state::kv::Reader;
use crate::state::read;
use crate::state::record::{EventKind, Lifecycle, Position, Record, VersionRecord, Versioning};

/// Maximum number of newer versions that one command visits. Further versions are not counted,
/// which can only keep a version from expiring.
const NEWER_VERSIONS_MAX: usize = 1000;

impl<R: Reader> Transaction<'_, R> {
    /// Expires a version or an upload. The outcome is `NotExpired` if the candidate is not due or awaits replication, and
    /// `ExpiryUnconfirmed` if it is due by the job's clock but not yet by a quorum of clocks.
    pub(crate) fn expire(&mut self, command: Expire, changes: &mut Vec<Change>) -> Result<Outcome> {
        let Ok(name) = Name::new(&command.bucket, &command.key) else {
            return Ok(Outcome::InvalidKey);
        };
        let Some(bucket) = self.bucket(&command.bucket)? else {
            return Ok(Outcome::NoSuchBucket);
        };
        let Some(rules) = &bucket.lifecycle else {
            return Ok(Outcome::NotExpired);
        };
        if command.is_upload {
            let upload = read::upload(&self.rows, name, command.id)?;
            let due = upload.and_then(|upload| rules.abortion(&command.key, upload.created_ms));
            if let Some(refusal) =
                self.refuse_expiry(due.map(|(due_ms, _)| due_ms), command.seen_ms)
            {
                return Ok(refusal);
            }
            let Expire {
                bucket,
                key,
                id: upload_id,
                ..
            } = command;
            return self.abort_upload(
                &AbortUpload {
                    bucket,
                    key,
                    upload_id,
                },
                changes,
            );
        }
        let Some((version, position)) = self.locate(name, &command, rules)? else {
            engine::reach!("changed-before-its-expiry");
            return Ok(Outcome::NotExpired);
        };
        let due = rules.expiry(&command.key, &version, position);
        if let Some(refusal) = self.refuse_expiry(due.map(|(due_ms, _)| due_ms), command.seen_ms) {
            return Ok(refusal);
        }
        let status = replication_status(&self.rows, &bucket, &command.key, &version)?;
        if status > Some(ReplicationStatus::Completed) {
            engine::reach!("expiry-awaits-replication");
            return Ok(Outcome::NotExpired);
        }
        let bypasses_governance = false;
        if bucket.versioning() == Versioning::Unversioned {
            self.remove_unversioned(name, &bucket, &version, EventKind::Expire, changes)?;
        } else if command.was_current && !version.is_delete_marker() {
            let state = self.key_state(name, bucket.versioning())?;
            self.add_version(
                name,
                &bucket,
                state,
                delete_marker(command.marker_version_id),
                EventKind::ExpireMarker,
                changes,
            )?;
        } else if self.is_protected(&version, bypasses_governance) {
            return Ok(Outcome::ObjectLocked);
        } else {
            self.remove_version(name, &bucket, &version, EventKind::Expire, changes)?;
        }
        engine::reach!("version-expired");
        Ok(Outcome::Done)
    }

    fn refuse_expiry(&self, due_ms: Option<u64>, seen_ms: u64) -> Option<Outcome> {
        match due_ms.filter(|due_ms| *due_ms <= seen_ms) {
            None => Some(Outcome::NotExpired),
            Some(due_ms) => (due_ms > self.passed_ms).then_some(Outcome::ExpiryUnconfirmed),
        }
    }

    /// Returns the candidate's row and position; `None` if it is gone or has changed.
    fn locate(
        &self,
        name: Name<'_>,
        command: &Expire,
        rules: &Lifecycle,
    ) -> Result<Option<(VersionRecord, Position)>> {
        let Some(newest) = read::newest_row(&self.rows, name)? else {
            return Ok(None);
        };
        if command.was_current {
            if newest.version_id != command.id || newest.tags != command.tags {
                return Ok(None);
            }
            let is_only = newest.is_delete_marker()
                && read::next_older_row(&self.rows, name, &newest)?.is_none();
            return Ok(Some((newest, Position::Current { is_only })));
        }
        let version = self.record::<VersionRecord>(&name.version(command.id))?;
        let Some(version) = version.filter(|version| version.tags == command.tags) else {
            return Ok(None);
        };
        let max_kept_versions = rules
            .enabled()
            .filter_map(|rule| rule.noncurrent_kept)
            .max()
            .unwrap_or(0);
        let mut next = version.newer;
        let mut since_ms = None;
        let mut newer = 0;
        for _ in 0..NEWER_VERSIONS_MAX {
            if since_ms.is_some() && newer >= max_kept_versions {
                break;
            }
            let Some(id) = next else {
                break;
            };
            let Some(successor) = self.record::<VersionRecord>(&name.version(id))? else {
                break;
            };
            since_ms.get_or_insert(successor.supersedes_ms());
            next = successor.newer;
            newer += u32::from(!successor.is_delete_marker());
        }
        let since_ms = version.noncurrent_since_ms(since_ms.unwrap_or(newest.supersedes_ms()));
        Ok(Some((version, Position::Noncurrent { since_ms, newer })))
    }

    pub(crate) fn save_lifecycle(&mut self, command: &SaveLifecycle) -> Result<Outcome> {
        if let Some(clock) = &command.clock {
            self.rows.put(key::CLOCK.to_vec(), clock.to_row());
        }
        if let Some(progress) = &command.progress
            && self.bucket(&command.bucket)?.is_some()
        {
            self.rows
                .put(key::lifecycle(&command.bucket), progress.to_row());
        }
        Ok(Outcome::Done)
    }
}
