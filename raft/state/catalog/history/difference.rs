//! Compares a key's present state with its state in a view. The preview of a rewind, the rewind job and apply all use
//! this comparison.

use std::ops::ControlFlow;

use super::apply::undo_record_of;
use super::changes::{Effect, KeyChange, UndoRecordFields};
use crate::Result;
use crate::error::corrupt;
use crate::state::catalog::usage::charge::undo_record_bytes;
use crate::state::catalog::version::apply::target_of;
use crate::state::command::Precondition;
use crate::state::key::{self, Name, RowKey};
use crate::state::kv::Reader;
use crate::state::read;
use crate::state::record::{BucketRecord, Bytes16, Record, RewindRecord, VersionRecord};

/// The approximate size of the change that an undo record describes, bytes.
const CHANGE_BYTES: u64 = 32;

/// What has happened to a key since a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DifferenceKind {
    /// The key's object was deleted.
    Deleted,
    /// The key's object now has different bytes, headers, tags or grants.
    Changed,
    /// The key has an object, but had none in the view.
    Created,
}

/// A key whose present state differs from a view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The key.
    pub key: String,
    /// How the key differs.
    pub kind: DifferenceKind,
    /// The key's object in the view, without blobs; `None` if the key had no object.
    pub earlier: Option<VersionRecord>,
    /// The size of the key's present object, bytes.
    pub present_size: u64,
    /// The number of parts of the key's present object.
    pub present_parts: u32,
    /// The approximate size that an undo record of the key's present state would add to the history, bytes.
    pub undo_record_bytes: u64,
    /// The [`Precondition::base_version`] of the key's present state.
    pub base_version: Bytes16,
    /// Whether a client wrote an object to the key during the view's second. The view shows the start of that second,
    /// so it does not include the object.
    pub is_written_in_second: bool,
    /// The first change that a client has made to the key since the rewind's preview. A rewind skips such a key.
    pub overtaken_by: Option<KeyChange>,
}

impl Difference {
    /// The size of the key's object in the view or, if the view has none, of its present object, bytes.
    pub fn size(&self) -> u64 {
        self.earlier
            .as_ref()
            .map_or(self.present_size, |earlier| earlier.size)
    }

    /// The approximate number of blobs whose rows change when the difference is undone.
    pub fn blob_count(&self) -> usize {
        let earlier_parts = self.earlier.as_ref().map_or(0, |it| it.part_count);
        earlier_parts.max(self.present_parts).max(1) as usize
    }

    /// Returns the difference that `rewind` must undo for a key; `None` if there is none. The rewind's view must exist.
    pub(crate) fn find(
        rows: &impl Reader,
        bucket: &BucketRecord,
        name: Name<'_>,
        rewind: &RewindRecord,
    ) -> Result<Option<Difference>> {
        let Some((second, value)) = first_undo_record(rows, name, rewind.to_s)? else {
            return Ok(None);
        };
        let mut earlier =
            Some(VersionRecord::from_row(&value)?).filter(|it| !it.is_delete_marker());
        let newest = read::newest_row(rows, name)?;
        let present = newest.as_ref().and_then(target_of);

        // Ignore an ACL that the bucket's settings do not allow the rewind to restore.
        if let Some(earlier) = &mut earlier
            && !bucket.accepts_grants()
            && present.is_none_or(|present| present.grants == 0)
        {
            earlier.grants = 0;
        }

        let kind = match (&earlier, present) {
            (Some(earlier), Some(present)) if !is_same_object(earlier, present) => {
                DifferenceKind::Changed
            }
            (Some(_), None) => DifferenceKind::Deleted,
            (None, Some(_)) if !rewind.keeps_new => DifferenceKind::Created,
            _ => return Ok(None),
        };

        // An object that was uploaded to an unused key after the preview is outside the rewind, so it does not count as
        // skipped.
        let since_preview = ChangesSince::read(rows, name, rewind.started_s)?;
        if kind == DifferenceKind::Created && since_preview.was_unused {
            return Ok(None);
        }

        // Only a client's write counts. An operator who undoes a rewind does not want to keep that rewind's own writes.
        let first_change = UndoRecordFields::from_row(&value)?;
        let is_write = matches!(first_change.effect(), Effect::Created | Effect::Overwritten);
        let is_written = is_write && first_change.is_by_client();

        Ok(Some(Difference {
            key: name.key().to_owned(),
            kind,
            earlier,
            present_size: present.map_or(0, |present| present.size),
            present_parts: present.map_or(0, |present| present.part_count),
            undo_record_bytes: undo_record_bytes(&name.undo_record(0), &undo_record_of(present))
                + CHANGE_BYTES,
            base_version: Precondition::base_version_of(present),
            is_written_in_second: is_written && second == rewind.to_s,
            overtaken_by: since_preview.by_client,
        }))
    }
}

/// A summary of a key's changes since the start of a given second.
#[derive(Default)]
struct ChangesSince {
    /// Whether the key has changed, and had no object at the start of that second.
    was_unused: bool,
    /// The first change that a client has made.
    by_client: Option<KeyChange>,
}

impl ChangesSince {
    /// Reads a key's undo records from `since_s` on, and stops at the first change by a client. The scan is short,
    /// because lifecycle rules and rewinds add only a few records.
    fn read(rows: &impl Reader, name: Name<'_>, since_s: u64) -> Result<ChangesSince> {
        let mut changes = ChangesSince::default();
        let mut is_first = true;

        let end = key::prefix_end(&name.undo_records());
        rows.scan(&name.undo_record(since_s), &end, &mut |row, value| {
            let fields = UndoRecordFields::from_row(value)?;
            if std::mem::take(&mut is_first) {
                changes.was_unused = !fields.had_object();
            }
            if !fields.is_by_client() {
                return Ok(ControlFlow::Continue(()));
            }

            changes.by_client = Some(KeyChange {
                key: name.key().to_owned(),
                second: second_of(row)?,
                effect: fields.effect(),
                object_written_ms: fields.modified_ms,
                caller: fields.change.unwrap_or_default().caller,
            });
            Ok(ControlFlow::Break(()))
        })?;
        Ok(changes)
    }
}

/// Returns the second and the value of a key's first undo record from `second` on; `None` if the key has not changed
/// since the start of that second.
pub(super) fn first_undo_record(
    rows: &impl Reader,
    name: Name<'_>,
    second: u64,
) -> Result<Option<(u64, Vec<u8>)>> {
    let mut undo_record = None;
    let end = key::prefix_end(&name.undo_records());
    rows.scan(&name.undo_record(second), &end, &mut |row, value| {
        undo_record = Some((second_of(row)?, value.to_vec()));
        Ok(ControlFlow::Break(()))
    })?;
    Ok(undo_record)
}

fn second_of(row: &[u8]) -> Result<u64> {
    match key::decode(row)? {
        RowKey::UndoRecord(_, second) => Ok(second),
        _ => Err(corrupt("row key", "not the key of an undo record")),
    }
}

/// Whether two versions have the same bytes, headers, tags and ACL.
///
/// The checksum is compared too, because it is easy to make two files with the same MD5. The storage class is not
/// compared, because a rewind would otherwise undo every transition of a lifecycle rule.
fn is_same_object(earlier: &VersionRecord, present: &VersionRecord) -> bool {
    earlier.size == present.size
        && earlier.md5 == present.md5
        && earlier.checksum == present.checksum
        && earlier.part_count == present.part_count
        && earlier.headers == present.headers
        && earlier.tags == present.tags
        && earlier.grants == present.grants
}
