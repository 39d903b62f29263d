//! Writes a bucket's history as its keys change, and applies the commands that configure and trim it.

use super::changes::{Effect, RecordedChange, UndoRecordFields};
use super::command::{ChangeHistory, ExpireHistory, PurgeHistory, SealHistory};
use crate::Result;
use crate::state::apply::{Change, Transaction};
use crate::state::catalog::usage::charge::undo_record_bytes;
use crate::state::catalog::version::apply::owner_of_blob;
use crate::state::command::{HistoryRefusal, Outcome};
use crate::state::generation::{CALLER_GENERATION, REWIND_GENERATION};
use crate::state::key::{self, Name, RowKey};
use crate::state::kv::Reader;
use crate::state::record::{
    BlobRecord, BucketRecord, Caller, CallerKind, EventKind, HistoryRecord, Record, RetainedBlob,
    Usage, VersionKind, VersionRecord,
};

/// Encodes the undo record of a key whose newest version is `newest`.
pub(super) fn undo_record_of(newest: Option<&VersionRecord>) -> Vec<u8> {
    let undo_record = match newest {
        Some(object) if !object.is_delete_marker() => VersionRecord {
            blobs: Vec::new(),
            has_blob_list: true,
            older: None,
            newer: None,
            ..object.clone()
        },
        _ => VersionRecord {
            kind: VersionKind::DeleteMarker.into(),
            ..VersionRecord::default()
        },
    };
    undo_record.to_row()
}

pub(super) const fn refused(why: HistoryRefusal) -> Result<Outcome> {
    Ok(Outcome::HistoryRefused(why))
}

impl<R: Reader> Transaction<'_, R> {
    /// Returns a refusal if the bucket's history is full. Call this for a command that would add an object to the
    /// history.
    pub(crate) fn refuse_full_history(&self, bucket: &BucketRecord) -> Option<Outcome> {
        if !bucket.keeps_history() || !self.history(&bucket.name)?.is_full() {
            return None;
        }

        // An attacker who has filled the history must not be able to prevent an operator's rewind.
        let kind = self.caller.as_deref().map(Caller::kind);
        let is_exempt = kind == Some(CallerKind::RewindOnNode);
        (!is_exempt).then_some(Outcome::HistoryRefused(HistoryRefusal::Full))
    }

    /// Writes an undo record for a key, if its bucket keeps a history. Call this before the key's newest version is
    /// replaced, removed or changed. Returns that version's new [`VersionRecord::undo_s`].
    #[inline]
    pub(crate) fn record_undo(
        &mut self,
        name: Name<'_>,
        bucket: &BucketRecord,
        newest: Option<&VersionRecord>,
        kind: EventKind,
    ) -> Result<u64> {
        if bucket.keeps_history()
            && let Some(second) = self.write_undo_record(name, newest, kind)?
        {
            return Ok(second);
        }
        Ok(newest.map_or(0, |version| version.undo_s))
    }

    /// Writes an undo record, unless the key already has one for the current second. Returns that second if the record
    /// is new.
    fn write_undo_record(
        &mut self,
        name: Name<'_>,
        newest: Option<&VersionRecord>,
        kind: EventKind,
    ) -> Result<Option<u64>> {
        let Some(mut history) = self.history(name.bucket()) else {
            return Ok(None);
        };
        history.advance(self.now_ms / 1000);
        let row = name.undo_record(history.clock_s);
        let existing = self.rows.get(&row)?;

        // An existing undo record keeps its earlier state. Only the change that it describes may be replaced: decoding
        // the record as a version and encoding it again removes that change.
        let value = match &existing {
            None => Some(undo_record_of(newest)),
            Some(existing) if self.outranks_change_in(existing, kind)? => {
                self.count_history(
                    name,
                    &mut history,
                    undo_record_bytes(&row, existing),
                    u64::wrapping_sub,
                );
                Some(VersionRecord::from_row(existing)?.to_row())
            }
            Some(_) => None,
        };

        if let Some(mut value) = value {
            if self.has_generation(CALLER_GENERATION) {
                let caller = self.caller.as_deref().cloned().unwrap_or_default();
                let kind = kind.into();
                RecordedChange { kind, caller }.append_to(&mut value);
            }
            self.count_history(
                name,
                &mut history,
                undo_record_bytes(&row, &value),
                u64::wrapping_add,
            );
            self.rows.put(row, value);
        }

        self.set_history(name.bucket(), Some(history));
        Ok(existing.is_none().then_some(history.clock_s))
    }

    /// Whether the current change, of this `kind`, must replace the change that is described in `undo_record`, the
    /// key's existing undo record of the same second.
    fn outranks_change_in(&self, undo_record: &[u8], kind: EventKind) -> Result<bool> {
        if !self.caller.as_deref().is_none_or(Caller::is_client) {
            return Ok(false);
        }

        // A client's change replaces a change by a lifecycle rule or a rewind. Otherwise a later rewind would overlook
        // the client's change.
        let recorded = UndoRecordFields::from_row(undo_record)?;
        if !recorded.is_by_client() {
            return Ok(true);
        }

        // A delete or an overwrite replaces a harmless change. Otherwise an attacker could hide each delete by first
        // changing the object's tags.
        let is_recorded_harmless = matches!(recorded.effect(), Effect::Tagged | Effect::AclChanged);
        let is_destructive = matches!(
            Effect::of(kind, true),
            Effect::Overwritten | Effect::Deleted
        );
        Ok(is_recorded_harmless && is_destructive)
    }

    /// Moves the blobs of a replaced or deleted version to `x/` rows, if a view shows that version. Returns whether the
    /// blobs were retained.
    pub(crate) fn retain_blobs(
        &mut self,
        name: Name<'_>,
        version: &VersionRecord,
        undo_s: u64,
        blobs: &[BlobRecord],
    ) -> Result<bool> {
        let history = self.history(name.bucket());
        let Some(mut history) = history.filter(|history| history.has_view(undo_s)) else {
            return Ok(false);
        };

        // If the version's last undo record is an earlier one that has been purged, no view shows the version any more.
        let is_new_undo_record = undo_s != version.undo_s;
        if !is_new_undo_record && self.is_purged(name, undo_s)? {
            return Ok(false);
        }

        engine::reach!("version-retained");
        for (position, blob) in (0..).zip(blobs) {
            let row = name.retained_blob(version.identity(), position);
            let retained = RetainedBlob {
                blob: blob.clone(),
                until_s: undo_s,
            };
            self.move_owner(|| owner_of_blob(name, version, position), row.clone(), blob)?;
            self.rows.put(row, retained.to_row());
            self.count_history(name, &mut history, blob.size, u64::wrapping_add);
        }

        self.set_history(name.bucket(), Some(history));
        Ok(true)
    }

    /// Adds a history row of `bytes` to the counts of its key's bucket, tenant and folder, or subtracts it. `change` is
    /// `u64::wrapping_add` or `u64::wrapping_sub`.
    pub(super) fn count_history(
        &mut self,
        name: Name<'_>,
        history: &mut HistoryRecord,
        bytes: u64,
        change: fn(u64, u64) -> u64,
    ) {
        history.count(bytes, change);
        self.count_in_prefixes(name, Usage::of_history(change(0, bytes)));
    }

    /// Whether a key's undo record of this second is missing or shows no object.
    pub(super) fn is_purged(&self, name: Name<'_>, second: u64) -> Result<bool> {
        let undo_record = self.record::<VersionRecord>(&name.undo_record(second))?;
        Ok(undo_record.is_none_or(|undo_record| undo_record.is_delete_marker()))
    }

    pub(crate) fn change_history(
        &mut self,
        command: &ChangeHistory,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let Some(old) = self.bucket(&command.bucket)? else {
            return Ok(Outcome::NoSuchBucket);
        };

        let window_s = command.window_s.unwrap_or(old.history_window_s);
        if window_s < old.history_window_s && !command.is_confirmed {
            return refused(HistoryRefusal::WouldShorten);
        }
        if window_s == 0 && command.limit_bytes.is_some_and(|limit| limit > 0) {
            return refused(HistoryRefusal::NoWindow);
        }
        if window_s == 0 && !old.keeps_history() {
            return Ok(Outcome::Done);
        }
        if window_s == 0 && self.running_rewind(&command.bucket)?.is_some() {
            return refused(HistoryRefusal::RewindRunning);
        }

        let mut history = self.history(&command.bucket).unwrap_or_default();
        let limit_bytes = command.limit_bytes.unwrap_or(history.limit_bytes);
        if history.is_raised_by(limit_bytes)
            && !command.is_confirmed
            && self.has_generation(REWIND_GENERATION)
        {
            return refused(HistoryRefusal::WouldRaiseLimit);
        }

        history.limit_bytes = limit_bytes;
        if window_s == 0 {
            // Skip the current second, so that its rows do not become visible if a new window is set immediately.
            history.clock_s += 1;
            history.oldest_s = history.clock_s;
            history.limit_bytes = 0;
            self.rows.delete(key::rewind(&command.bucket));
        } else if !old.keeps_history() {
            history.begin(self.now_ms / 1000);
        }

        let new = BucketRecord {
            history_window_s: window_s,
            ..BucketRecord::clone(&old)
        };
        self.save_or_end_history(&new, history);
        self.replace_bucket(&old, new, changes)
    }

    /// Stores the state of a history, or removes it once the bucket has neither a window nor any history rows.
    pub(super) fn save_or_end_history(&mut self, bucket: &BucketRecord, history: HistoryRecord) {
        let is_needed = bucket.keeps_history() || history.rows > 0;
        self.set_history(&bucket.name, is_needed.then_some(history));
    }

    pub(crate) fn seal_history(&mut self, command: &SealHistory) -> Result<Outcome> {
        let Some(bucket) = self.bucket(&command.bucket)? else {
            return Ok(Outcome::NoSuchBucket);
        };
        let Some(mut history) = self.history(&bucket.name) else {
            return refused(HistoryRefusal::NoWindow);
        };

        if bucket.keeps_history() {
            history.advance(self.now_ms / 1000);
            self.set_history(&bucket.name, Some(history));
        }
        Ok(Outcome::Done)
    }

    pub(crate) fn expire_history(
        &mut self,
        command: &ExpireHistory,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let Some(bucket) = self.bucket(&command.bucket)? else {
            return Ok(Outcome::NoSuchBucket);
        };
        let Some(mut history) = self.history(&bucket.name) else {
            return refused(HistoryRefusal::NoWindow);
        };

        // Advance the start of the window, but never past a view that a rewind holds.
        if bucket.keeps_history() {
            let passed_s = command.seen_ms.min(self.passed_ms) / 1000;
            let mut start_s = passed_s.saturating_sub(bucket.history_window_s);
            if let Some(rewind) = self.latest_rewind(&bucket.name)? {
                start_s = rewind.held_seconds().fold(start_s, u64::min);
            }
            history.oldest_s = history.oldest_s.max(start_s);
            history.clock_s = history.clock_s.max(history.oldest_s);
        }

        // The proposer only lists candidates. Delete a row only if it belongs to this bucket and lies before the
        // window.
        for row in &command.rows {
            match key::decode(row) {
                Ok(RowKey::UndoRecord(name, second))
                    if name.bucket() == bucket.name && second < history.oldest_s =>
                {
                    if let Some(value) = self.rows.get(row)? {
                        self.count_history(
                            name,
                            &mut history,
                            undo_record_bytes(row, &value),
                            u64::wrapping_sub,
                        );
                        self.rows.delete(row.clone());
                    }
                }
                Ok(RowKey::RetainedBlob(name, ..)) if name.bucket() == bucket.name => {
                    if let Some(retained) = self.record::<RetainedBlob>(row)?
                        && retained.until_s < history.oldest_s
                    {
                        engine::reach!("history-expired");
                        self.release_retained(name, row, &retained, &mut history, changes)?;
                    }
                }
                _ => {}
            }
        }

        self.save_or_end_history(&bucket, history);
        Ok(Outcome::Done)
    }

    /// Erases rows of the history. Undo records are not deleted, but overwritten to say that the key had no object. If
    /// an undo record were deleted, the views before it would show a later object.
    pub(crate) fn purge_history(
        &mut self,
        command: &PurgeHistory,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let Some(bucket) = self.bucket(&command.bucket)? else {
            return Ok(Outcome::NoSuchBucket);
        };
        let Some(mut history) = self.history(&bucket.name) else {
            return refused(HistoryRefusal::NoWindow);
        };

        let blank = undo_record_of(None);
        for row in &command.rows {
            match key::decode(row) {
                Ok(RowKey::UndoRecord(name, _)) if name.bucket() == bucket.name => {
                    if let Some(value) = self.rows.get(row)? {
                        self.count_history(
                            name,
                            &mut history,
                            undo_record_bytes(row, &value),
                            u64::wrapping_sub,
                        );
                        self.count_history(
                            name,
                            &mut history,
                            undo_record_bytes(row, &blank),
                            u64::wrapping_add,
                        );
                        self.rows.put(row.clone(), blank.clone());
                    }
                }
                Ok(RowKey::RetainedBlob(name, ..)) if name.bucket() == bucket.name => {
                    let Some(retained) = self.record::<RetainedBlob>(row)? else {
                        continue;
                    };
                    // Keep the blob if an undo record still shows its version. The version may have been replaced or
                    // deleted after the key's undo records were purged.
                    if self.is_purged(name, retained.until_s)? {
                        self.release_retained(name, row, &retained, &mut history, changes)?;
                    }
                }
                _ => {}
            }
        }

        self.save_or_end_history(&bucket, history);
        Ok(Outcome::Done)
    }

    pub(super) fn release_retained(
        &mut self,
        name: Name<'_>,
        row: &[u8],
        retained: &RetainedBlob,
        history: &mut HistoryRecord,
        changes: &mut Vec<Change>,
    ) -> Result<()> {
        self.count_history(name, history, retained.blob.size, u64::wrapping_sub);
        self.rows.delete(row.to_vec());
        self.release(|| row.to_vec(), &retained.blob, changes)
    }
}
