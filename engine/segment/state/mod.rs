//! The in-memory state of a store (index, log segments, extents), and how each record changes it. The same rules apply
//! to records that have just become durable and to records that are replayed at startup. No I/O.

use std::collections::BTreeMap;

use super::batch::{Moved, PendingEntry};
use super::damaged::DamagedLogs;
use super::extent::Extents;
use super::index::{Index, IndexSlot, Key};
use super::log_usage::Logs;
use crate::format::{
    BlobHeader, EntryKind, HEADER_BYTES, Publish, SegmentEntry, UNIT_BYTES, record_bytes,
};
use crate::ids::DataId;

/// Length of a publish record.
pub(super) const PUBLISH_RECORD_BYTES: u64 = record_bytes(Publish::BYTES) as u64;

/// The memory that an extent takes in the allocator, in bytes. The allocator's B-tree is about half full, because files
/// are filled from front to back.
const EXTENT_MEMORY_BYTES: usize = 112;
/// The memory that a segment takes in the tables of logs, extents, summaries and watched files, in bytes.
const SEGMENT_MEMORY_BYTES: usize = 400;

#[derive(Default)]
pub(super) struct StoreState {
    pub(super) index: Index,
    pub(super) logs: Logs,
    pub(super) damaged: DamagedLogs,
    pub(super) extents: Extents,
    /// Number of copies of each blob that compactions have queued and that are not durable yet.
    queued_copies: BTreeMap<DataId, usize>,
    /// Deletes whose tombstones could not be written. The blobs are no longer in the index, and their extents stay
    /// taken until a retry succeeds.
    failed_deletes: BTreeMap<DataId, Deletion>,
}

/// A pending delete of a blob: its tombstone's segment range, and the extents to free once the tombstone is durable.
#[derive(Debug, Default)]
pub(super) struct Deletion {
    pub(super) range: Option<(u32, u32)>,
    pub(super) extents: Vec<(u32, u64)>,
}

impl Deletion {
    fn widen(&mut self, oldest: u32, newest: u32) {
        let (first, last) = self.range.unwrap_or((oldest, newest));
        self.range = Some((first.min(oldest), last.max(newest)));
    }
}

/// When the space of a dead extent may be reused.
#[derive(Clone, Copy)]
enum Reuse {
    /// Immediately, because the record that makes the extent dead is already durable.
    Now,
    /// Once the extent's tombstone is durable.
    AfterTombstone,
}

pub(super) fn blob_bytes(length: u32) -> u64 {
    record_bytes(length as usize) as u64
}

pub(super) fn entry_of(blob: &BlobHeader, kind: EntryKind) -> SegmentEntry {
    let BlobHeader {
        data_id,
        shard,
        extent,
        last,
        ..
    } = *blob;
    SegmentEntry {
        data_id,
        shard,
        extent,
        last,
        record: 0,
        kind,
    }
}

pub(super) fn key_of(entry: &SegmentEntry) -> Key {
    Key {
        data_id: entry.data_id,
        shard: entry.shard,
        extent: entry.extent,
    }
}

/// Returns the index slot of a blob record in a log segment.
pub(super) fn blob_slot(entry: &SegmentEntry, segment: u32, length: u32) -> IndexSlot {
    let offset = ((entry.record + HEADER_BYTES as u64) / UNIT_BYTES) as u32;
    IndexSlot {
        segment,
        offset,
        length,
        in_extent: false,
        last: entry.last,
    }
}

/// Returns the index slot of an extent.
pub(super) fn extent_slot(entry: &SegmentEntry, extent: Publish) -> IndexSlot {
    let offset = (extent.offset / UNIT_BYTES) as u32;
    IndexSlot {
        segment: extent.segment,
        offset,
        length: extent.length,
        in_extent: true,
        last: entry.last,
    }
}

pub(super) fn slot_offset(slot: IndexSlot) -> u64 {
    u64::from(slot.offset) * UNIT_BYTES
}

impl StoreState {
    /// Returns the memory that grows with the number of stored shards, in bytes. The memory of the B-trees is an
    /// estimate.
    pub(super) fn memory_bytes(&self) -> usize {
        let logs = self.logs.totals();
        let extents = self.extents.totals();
        let segments = logs.intact_segments + logs.damaged_segments + extents.segments;
        self.index.bytes()
            + extents.taken_ranges * EXTENT_MEMORY_BYTES
            + segments * SEGMENT_MEMORY_BYTES
    }

    /// Applies a record that has just become durable in log segment `log`.
    pub(super) fn apply_durable(&mut self, pending: &PendingEntry, log: u32) {
        let entry = &pending.entry;
        let key = key_of(entry);
        match (entry.kind, pending.moved) {
            (EntryKind::Blob { length }, None) => self.add(key, blob_slot(entry, log, length), log),
            (EntryKind::Blob { length }, Some(moved)) => {
                self.copy_done(entry.data_id);
                let Moved::Blob(from) = moved else { return };

                // Compaction's copy replaces its original only if the index still points to that original. If the index
                // points elsewhere, the copy is a duplicate in `log`, which a later tombstone must cover.
                match self.index.get(&key) {
                    Some(slot) if slot == from => {
                        self.index.relocate(&key, blob_slot(entry, log, length));
                        self.logs.sub_live(from.segment, blob_bytes(from.length));
                        self.logs.add_live(log, blob_bytes(length));
                    }
                    Some(_) => self.logs.shadow(log),
                    None => crate::reach!("copied-blob-deleted-in-the-meantime"),
                }
            }
            (EntryKind::Publish(extent), None) => {
                self.extents.published(
                    extent.segment,
                    extent.offset,
                    u64::from(extent.length),
                    key,
                    log,
                );
                self.add(key, extent_slot(entry, extent), log);
            }
            (EntryKind::Publish(extent), Some(moved)) => {
                self.copy_done(entry.data_id);
                let Moved::Publish(from) = moved else { return };

                match self.extents.publisher(extent.segment, extent.offset) {
                    Some(publisher) if publisher == (key, from) => {
                        crate::reach!("publish-record-copied");
                        self.extents.republished(extent.segment, extent.offset, log);
                        self.logs.sub_live(from, PUBLISH_RECORD_BYTES);
                        self.logs.add_live(log, PUBLISH_RECORD_BYTES);
                    }
                    Some((other, _)) if other == key => self.logs.shadow(log),
                    _ => {}
                }
            }
            (EntryKind::Tombstone { oldest, newest }, _) => {
                crate::reach!("tombstone-copied", pending.moved.is_some());
                self.logs.add_tombstone(log, (oldest, newest));
                for &(segment, offset) in &pending.frees {
                    self.extents.end_delete(segment, offset);
                }
            }
        }
    }

    /// Handles a record that failed to become durable.
    pub(super) fn apply_failed(&mut self, pending: &PendingEntry) {
        let data_id = pending.entry.data_id;
        match (pending.entry.kind, pending.moved) {
            // The compaction fails as a whole, so the old segment keeps the tombstone.
            (_, Some(Moved::Tombstone)) => crate::reach!("copy-of-a-tombstone-failed"),
            (_, Some(_)) => {
                crate::reach!("copy-of-a-record-failed");
                self.copy_done(data_id);
            }
            (EntryKind::Tombstone { oldest, newest }, None) => {
                crate::reach!("delete-failed");
                let failed = self.failed_deletes.entry(data_id).or_default();
                failed.widen(oldest, newest);
                failed.extents.extend_from_slice(&pending.frees);
            }
            _ => {}
        }
    }

    /// Notes that a compaction has queued a copy of one record of a blob. The segment that will hold the copy is
    /// unknown until the copy is durable.
    pub(super) fn copy_queued(&mut self, data_id: DataId) {
        *self.queued_copies.entry(data_id).or_default() += 1;
    }

    /// Notes that one of a blob's copies is durable or has failed.
    fn copy_done(&mut self, data_id: DataId) {
        debug_assert!(self.queued_copies.contains_key(&data_id));
        match self.queued_copies.get_mut(&data_id) {
            Some(copies @ 2..) => *copies -= 1,
            _ => {
                self.queued_copies.remove(&data_id);
            }
        }
    }

    /// Replays a record that startup has found in log segment `log`. Segments are replayed in the order of their ids.
    pub(super) fn replay(&mut self, entry: &SegmentEntry, log: u32) {
        let key = key_of(entry);
        match entry.kind {
            EntryKind::Blob { length } => self.add(key, blob_slot(entry, log, length), log),
            EntryKind::Publish(extent) => {
                let slot = extent_slot(entry, extent);
                let superseded = self.extents.replay(
                    extent.segment,
                    extent.offset,
                    u64::from(extent.length),
                    key,
                    log,
                );

                for (old, publisher) in superseded {
                    crate::reach!("overlapping-extents-replayed");
                    self.logs.sub_live(publisher, PUBLISH_RECORD_BYTES);
                    self.logs.shadow(publisher);
                    let old_slot = self.index.get(&old);
                    if old_slot.is_some_and(|old| old.in_extent && old.segment == extent.segment) {
                        self.index.remove(&old);
                    }
                }

                self.add(key, slot, log);
            }
            EntryKind::Tombstone { oldest, newest } => {
                for (_, slot) in self.index.remove_blob(entry.data_id) {
                    self.forget(slot, Reuse::Now);
                }
                self.logs.add_tombstone(log, (oldest, newest));
            }
        }
    }

    /// Adds a record to the index. If it replaces another record, the replaced record is dead, but remains in its
    /// segment as an older copy.
    fn add(&mut self, key: Key, slot: IndexSlot, log: u32) {
        let record_bytes = if slot.in_extent {
            PUBLISH_RECORD_BYTES
        } else {
            blob_bytes(slot.length)
        };
        self.logs.add_live(log, record_bytes);

        let Some(old) = self.index.insert(key, slot) else {
            return;
        };
        if (old.segment, old.offset, old.in_extent) == (slot.segment, slot.offset, slot.in_extent) {
            return;
        }

        if let Some(holder) = self.forget(old, Reuse::Now)
            && holder != log
        {
            crate::reach!("older-copy-replayed");
            self.logs.shadow(holder);
        }
    }

    /// Counts the record at `slot` as dead and returns the log segment that holds it.
    fn forget(&mut self, slot: IndexSlot, reuse: Reuse) -> Option<u32> {
        if !slot.in_extent {
            self.logs.sub_live(slot.segment, blob_bytes(slot.length));
            return Some(slot.segment);
        }

        let offset = slot_offset(slot);
        let publisher = match reuse {
            Reuse::Now => self.extents.replay_delete(slot.segment, offset)?,
            Reuse::AfterTombstone => self.extents.begin_delete(slot.segment, offset)?,
        };
        self.logs.sub_live(publisher, PUBLISH_RECORD_BYTES);
        Some(publisher)
    }

    /// Removes a blob from the index, so that readers no longer find it. Its space stays taken until the tombstone is
    /// durable.
    ///
    /// The result includes any earlier delete of this blob that failed. If the blob is not stored here, the range is
    /// `None` and no tombstone is needed.
    pub(super) fn delete(&mut self, data_id: DataId) -> Deletion {
        crate::reach!(
            "failed-delete-retried",
            self.failed_deletes.contains_key(&data_id)
        );
        crate::reach!(
            "delete-while-a-copy-is-queued",
            self.queued_copies.contains_key(&data_id)
        );

        let mut deletion = self.failed_deletes.remove(&data_id).unwrap_or_default();
        for (_, slot) in self.index.remove_blob(data_id) {
            if let Some(holder) = self.forget(slot, Reuse::AfterTombstone) {
                deletion.widen(holder, holder);
            }
            if slot.in_extent {
                deletion.extents.push((slot.segment, slot_offset(slot)));
            }
        }

        if let Some((oldest, newest)) = deletion.range {
            let (oldest, mut newest) = self.logs.tombstone_range(data_id, oldest, newest);
            // A queued copy is written before the tombstone, to a segment that is not known yet. So use the widest
            // range.
            if self.queued_copies.contains_key(&data_id) {
                newest = u32::MAX;
            }
            deletion.range = Some((oldest, newest));
        }
        deletion
    }
}

#[cfg(test)]
mod tests;
