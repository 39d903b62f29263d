//! Compacts one log segment. [`super::reclaim`] chooses the segment, and retires it afterwards.
//!
//! Compaction appends a segment's live records to the log through ordinary group commits. The segment is reused only
//! when all copies are durable and its last reader has finished. Until then the segment is *shadowed*: it still holds
//! the originals of records that have been copied. If such a blob is deleted, its tombstone must outlive this segment
//! too, or the next startup would find the original again ([`super::log_usage`]). If a needed record cannot be read,
//! the segment is kept and compacted again later ([`super::damaged`]).
//!
//! Invariants of [`Compactor`]:
//! - Records are copied only from a log segment that is being compacted or is damaged, never from one that is still
//!   being written.
//! - There is no `await` between checking that a record is live and queueing its copy. A copy therefore never follows
//!   its blob's tombstone.
//! - A log segment becomes dead only when none of its bytes is needed.

use std::rc::Rc;
use std::sync::Arc;

use super::batch::{Moved, NewRecord, Outcome, PendingEntry};
use super::damaged::MAX_ATTEMPTS;
use super::index::{IndexSlot, Key};
use super::load::load_batches;
use super::log_usage::{LogSegment, Stage};
use super::read_range::{self, ReadRange};
use super::recovery::Damage;
use super::shared::SharedStore;
use super::state::{blob_slot, entry_of, key_of, slot_offset};
use super::vanished::FileWatch;
use crate::error::{Corrupt, Error, Result};
use crate::format::{
    BlobHeader, EntryKind, HEADER_BYTES, PAGE_BYTES, Publish, RecordHeader, RecordKind, Salt,
    SegmentClass, SegmentEntry, Tombstone, encode_tombstones, record_bytes,
};
use crate::frame::{BlockId, verify_block};
use crate::io::{self, File};
use crate::limits::{BLOCK_BYTES, MAX_BATCH_BYTES, MAX_DELETES_PER_RECORD, MAX_QUEUED_BYTES};

/// The number of tombstone records that compaction queues in one step. Other writers wait during a step, and a step
/// must fit into the queue.
const TOMBSTONE_RECORDS_PER_STEP: usize = 32;

/// Copies the needed records of one store's log segments to the end of its log.
pub(super) struct Compactor {
    shared: Rc<SharedStore>,
    watch: Rc<FileWatch>,
}

impl Compactor {
    pub(super) fn new(shared: &Rc<SharedStore>, watch: &Rc<FileWatch>) -> Compactor {
        Compactor {
            shared: shared.clone(),
            watch: watch.clone(),
        }
    }

    /// Compacts a log segment, which is dead afterwards. If a needed record is damaged, the segment is kept as damaged,
    /// and the result is still `Ok`. After an error, the segment returns to its previous stage.
    pub(super) async fn compact(&self, id: u32) -> Result<()> {
        let Some(&LogSegment {
            stage,
            reuse_nonce,
            length,
            ..
        }) = self.shared.state().logs.get(id)
        else {
            return Ok(());
        };

        // Shadow the segment before the first copy, so that a delete during the compaction covers the originals too.
        self.shared
            .state_mut()
            .logs
            .set_stage(id, Stage::Compacting);
        self.shared.state_mut().logs.shadow(id);
        crate::reach!("compaction-begun");

        let salt = Salt {
            segment: id,
            reuse_nonce,
        };
        let result = self.rewrite(id, salt, length).await;

        let mut state = self.shared.state_mut();
        match result {
            Ok(()) => {
                crate::reach!("compaction-finished");
                crate::reach!(
                    "compacted-log-still-read",
                    state.logs.get(id).is_some_and(|log| log.pins > 0)
                );
                debug_assert_eq!(state.logs.needed_bytes(id), 0);
                state.logs.set_stage(id, Stage::Dead);
                drop(state);
                self.shared.counters.borrow_mut().compactions += 1;
                Ok(())
            }
            // The damaged records stay in place for repair; the intact records have been copied.
            Err(error @ Error::Corrupt(_)) => {
                drop(state);
                self.keep_damaged(id, &error);
                Ok(())
            }
            Err(error) => {
                crate::reach!("compaction-aborted");
                state.logs.set_stage(id, stage);
                state.damaged.postpone(id, io::now());
                Err(error)
            }
        }
    }

    /// Keeps a segment in which compaction has found damage, and requests that its remaining shards be verified.
    fn keep_damaged(&self, id: u32, error: &Error) {
        let directory = self.shared.dir.display();
        tracing::error!(%directory, segment = id, %error, "cannot compact a log segment yet; check the drive");
        crate::reach!("compaction-found-damage");

        let mut state = self.shared.state_mut();
        state.logs.set_stage(id, Stage::Damaged);
        let attempts = state.damaged.note_damage(id, io::now());

        // Request an inventory, so that repair learns of the damaged shards. From now on, `Store::mark` returns false
        // for the shards that remain in this segment, which makes the inventory verify them.
        if attempts == 1 {
            self.shared.config.disk.note_orphans();
        }

        if attempts >= MAX_ATTEMPTS && state.logs.needed_tombstones(id) > 0 {
            tracing::warn!(%directory, segment = id, "cannot read the delete records of a log \
                 segment; the next startup deletes their shards again as orphans");
            state.logs.forget_tombstones(id);
        }
    }

    /// Copies the live records that can still be read from a damaged log segment. The segment is kept.
    pub(super) async fn copy_intact_records(&self, id: u32) -> Result<()> {
        let Some(&LogSegment {
            reuse_nonce,
            length,
            ..
        }) = self.shared.state().logs.get(id)
        else {
            return Ok(());
        };

        self.shared.state_mut().logs.shadow(id);
        let salt = Salt {
            segment: id,
            reuse_nonce,
        };
        match self.rewrite(id, salt, length).await {
            // The damage is already reported.
            Err(Error::Corrupt(_)) => Ok(()),
            result => result,
        }
    }

    /// Writes the live publish records of a shadowed log segment again from memory, without reading the segment. The
    /// new headers have only the fields that recovery uses.
    pub(super) async fn republish_extents(&self, id: u32) -> Result<()> {
        let segments: Vec<u32> = self.shared.state().extents.ids().collect();
        let mut outcomes = Vec::new();
        for segment in segments {
            let keys = self.shared.state().extents.published_in(segment, id);
            for key in keys {
                let Some(slot) = self.shared.state().index.get(&key) else {
                    continue;
                };

                let extent = Publish {
                    segment,
                    offset: slot_offset(slot),
                    length: slot.length,
                };
                let blob = header_from_index(key, slot);
                let record = NewRecord {
                    kind: RecordKind::Publish,
                    blob,
                    body: &[&extent.encode()],
                };
                let entry = entry_of(&blob, EntryKind::Publish(extent));
                outcomes.extend(self.queue_copy(&record, &entry, id).await?);
            }
            io::yield_if_needed().await;
        }

        for outcome in outcomes {
            outcome.get().await?;
        }
        Ok(())
    }

    /// Returns the file to read the records from. For a [vanished](super::vanished) segment, that is the handle that is
    /// still open, because the path no longer leads to the segment.
    async fn file_to_rewrite(&self, id: u32) -> Result<Arc<File>> {
        if let Some(file) = self.watch.unsaved_file(id) {
            return Ok(file);
        }
        match self.shared.segment_file(SegmentClass::Log, id).await {
            // Treat a missing file as damage. Otherwise this segment would be chosen for compaction again and again.
            Err(Error::Io {
                kind: std::io::ErrorKind::NotFound,
                ..
            }) => Err(Corrupt::Short.into()),
            opened => opened,
        }
    }

    /// Copies the needed records of a log segment to the log, and waits until the copies are durable.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] if a needed record cannot be read. All other records are still copied.
    async fn rewrite(&self, id: u32, salt: Salt, length: u64) -> Result<()> {
        debug_assert!(matches!(
            self.shared.stage_of(id),
            Some(Stage::Compacting | Stage::Damaged)
        ));

        if self.shared.state().logs.needed_bytes(id) == 0 {
            return Ok(());
        }

        let file = self.file_to_rewrite(id).await?;
        let loaded = load_batches(&file, salt, length).await?;
        let mut window = ReadWindow {
            end: length,
            start: 0,
            range: ReadRange::default(),
        };

        let mut found = self
            .copy_records(&file, &mut window, &loaded.entries, salt)
            .await?;
        self.move_tombstones(id, &loaded.entries).await?;
        if self.shared.state().logs.needed_bytes(id) == 0 && found.is_empty() {
            return Ok(());
        }

        // If none of the copied records was damaged, a needed record is missing from the entries. Report the damage
        // that was found while loading them.
        if found.is_empty() {
            found = loaded.bad;
        }
        let cause = found.first().map_or(Corrupt::Body, |damage| damage.cause);
        if self.shared.state().damaged.attempts(id) == 0 {
            found
                .into_iter()
                .for_each(|damage| self.shared.report_damage(damage));
        }

        // Rebuild from the index the records that could not be copied as they were.
        self.republish_extents(id).await?;
        self.copy_without_headers(&file, &mut window, id).await?;

        let logs = &mut self.shared.state_mut().logs;
        if logs.needed_bytes(id) == 0 {
            let directory = self.shared.dir.display();
            tracing::warn!(%directory, segment = id, %cause, "rewrote damaged records of a log; check the drive");
            return Ok(());
        }

        // The segment stays, perhaps for a long time. An intact footer lists all of its blobs, so the tombstones of
        // other blobs need not outlive it.
        if loaded.from_footer {
            logs.limit_shadow(
                id,
                loaded.entries.iter().map(|entry| entry.data_id).collect(),
            );
        }
        Err(cause.into())
    }

    /// Copies the live blobs and publish records among a segment's entries, and waits until the copies are durable.
    /// Returns the damaged records.
    async fn copy_records(
        &self,
        file: &File,
        window: &mut ReadWindow,
        entries: &[SegmentEntry],
        salt: Salt,
    ) -> Result<Vec<Damage>> {
        let mut outcomes: Vec<Rc<Outcome>> = Vec::new();
        let mut damaged = Vec::new();
        for entry in entries {
            if self.live_original(entry, salt.segment).is_none() {
                continue;
            }

            match self.copy(file, window, entry, salt).await {
                Ok(Some(outcome)) => {
                    let is_same_batch = outcomes
                        .last()
                        .is_some_and(|last| Rc::ptr_eq(last, &outcome));
                    if !is_same_batch {
                        outcomes.push(outcome);
                    }
                }
                Ok(None) => {}
                Err(Error::Corrupt(cause)) => damaged.push(Damage {
                    segment: salt.segment,
                    offset: entry.record,
                    data_id: Some(entry.data_id),
                    cause,
                }),
                Err(error) => return Err(error),
            }
            io::yield_if_needed().await;
        }

        for outcome in outcomes {
            outcome.get().await?;
        }
        Ok(damaged)
    }

    /// Copies the needed tombstones among a segment's entries, and waits until the copies are durable. If some needed
    /// tombstones are missing from the entries, the segment is still needed afterwards.
    async fn move_tombstones(&self, id: u32, entries: &[SegmentEntry]) -> Result<()> {
        let mut tombstones = Vec::new();
        let needed_count = {
            let logs = &self.shared.state().logs;
            for entry in entries {
                if let EntryKind::Tombstone { oldest, newest } = entry.kind
                    && logs.tombstone_needed(id, (oldest, newest.min(id)))
                {
                    tombstones.push(Tombstone {
                        data_id: entry.data_id,
                        oldest,
                        newest: newest.min(id),
                    });
                }
            }
            logs.needed_tombstones(id)
        };

        // An earlier compaction may already have copied the tombstones.
        if needed_count == 0 {
            return Ok(());
        }

        let mut outcomes = Vec::new();
        for chunk in tombstones.chunks(TOMBSTONE_RECORDS_PER_STEP * MAX_DELETES_PER_RECORD) {
            outcomes.extend(self.copy_tombstones(id, chunk).await?);
        }
        for outcome in outcomes {
            outcome.get().await?;
        }

        if tombstones.len() as u64 >= needed_count {
            self.shared.state_mut().logs.forget_tombstones(id);
        }
        Ok(())
    }

    /// Copies the small shards that are still in a segment and whose blocks are intact, and waits until the copies are
    /// durable.
    ///
    /// The ordinary copy has failed for such a shard because its record header is damaged. Reads never look at that
    /// header, so they would not report the shard, and repair would never replace it. The new headers have only the
    /// fields that recovery uses.
    async fn copy_without_headers(
        &self,
        file: &File,
        window: &mut ReadWindow,
        id: u32,
    ) -> Result<()> {
        let mut shards = Vec::new();
        let tables = self.shared.state().index.tables();
        for table in 0..tables {
            shards.extend(
                self.shared
                    .state()
                    .index
                    .entries_in(table)
                    .filter(|(_, slot)| !slot.in_extent && slot.segment == id),
            );
            io::yield_if_needed().await;
        }
        shards.sort_unstable_by_key(|(_, slot)| slot.offset);

        let mut outcomes = Vec::new();
        for (key, slot) in shards {
            io::yield_if_needed().await;
            let body = match window
                .read(file, slot_offset(slot), slot.length as usize)
                .await
            {
                Ok(body) if has_intact_blocks(body, key) => body,
                // The shard stays in the segment, and the caller reports the damage.
                Ok(_) | Err(Error::Corrupt(_)) => continue,
                Err(error) => return Err(error),
            };

            let blob = header_from_index(key, slot);
            let record = NewRecord {
                kind: RecordKind::Blob,
                blob,
                body: &[body],
            };
            let entry = SegmentEntry {
                record: slot_offset(slot) - HEADER_BYTES as u64,
                ..entry_of(
                    &blob,
                    EntryKind::Blob {
                        length: slot.length,
                    },
                )
            };
            outcomes.extend(self.queue_copy(&record, &entry, id).await?);
        }

        for outcome in outcomes {
            outcome.get().await?;
        }
        Ok(())
    }

    /// Returns the original that a copy of the record would replace; `None` if the record is dead.
    fn live_original(&self, entry: &SegmentEntry, id: u32) -> Option<Moved> {
        let state = self.shared.state();
        let key = key_of(entry);
        match entry.kind {
            EntryKind::Blob { length } => {
                let slot = blob_slot(entry, id, length);
                (state.index.get(&key) == Some(slot)).then_some(Moved::Blob(slot))
            }
            EntryKind::Publish(extent) => {
                let publisher = state.extents.publisher(extent.segment, extent.offset);
                (publisher == Some((key, id))).then_some(Moved::Publish(id))
            }
            EntryKind::Tombstone { .. } => None,
        }
    }

    /// Queues a copy of a record, and returns the outcome of its batch. Returns `None` if the record has died in the
    /// meantime.
    async fn copy(
        &self,
        file: &File,
        window: &mut ReadWindow,
        entry: &SegmentEntry,
        salt: Salt,
    ) -> Result<Option<Rc<Outcome>>> {
        let body_bytes = match entry.kind {
            EntryKind::Blob { length } => length as usize,
            _ => Publish::BYTES,
        };
        let bytes = window
            .read(file, entry.record, record_bytes(body_bytes))
            .await?;

        let header = RecordHeader::decode(bytes, salt)?;
        let body = header.check_body(&bytes[HEADER_BYTES..])?;
        if header.blob.data_id != entry.data_id || body.len() != body_bytes {
            return Err(Corrupt::Field("record").into());
        }

        let record = NewRecord {
            kind: header.kind,
            blob: header.blob,
            body: &[body],
        };
        self.queue_copy(&record, entry, salt.segment).await
    }

    /// Queues `record` as the replacement for `entry` of log segment `id`. Returns `None` if `entry` is dead.
    async fn queue_copy(
        &self,
        record: &NewRecord<'_>,
        entry: &SegmentEntry,
        id: u32,
    ) -> Result<Option<Rc<Outcome>>> {
        let room = self.shared.queue.permit(record).await;
        // Check again after the wait: a copy that followed its blob's tombstone would undo the delete.
        let Some(moved) = self.live_original(entry, id) else {
            crate::reach!("record-died-before-its-copy");
            return Ok(None);
        };

        let ticket = self.shared.queue.push(record, room, |offset, pending| {
            pending.push(PendingEntry {
                entry: SegmentEntry {
                    record: offset,
                    ..*entry
                },
                moved: Some(moved),
                frees: Vec::new(),
            });
        })?;
        self.shared.state_mut().copy_queued(entry.data_id);
        Ok(Some(ticket.outcome))
    }

    /// Whether a tombstone in segment `id` must be copied before that segment is reused.
    fn must_copy(&self, id: u32, tombstone: &Tombstone) -> bool {
        let state = self.shared.state();
        let range = (tombstone.oldest, tombstone.newest);
        // If the blob has been stored again under the same id, a copy of the tombstone would follow it and delete it.
        state.logs.tombstone_needed(id, range) && !state.index.contains(tombstone.data_id)
    }

    async fn copy_tombstones(&self, id: u32, tombstones: &[Tombstone]) -> Result<Vec<Rc<Outcome>>> {
        if !tombstones
            .iter()
            .any(|tombstone| self.must_copy(id, tombstone))
        {
            return Ok(Vec::new());
        }

        // Acquire all room in the queue, which waits until every earlier record is durable and therefore in the index.
        // Only then can `must_copy` see every blob that was stored again.
        let mut room = Some(self.shared.queue.room.acquire(MAX_QUEUED_BYTES).await);
        let tombstones: Vec<Tombstone> = tombstones
            .iter()
            .filter(|tombstone| self.must_copy(id, tombstone))
            .copied()
            .collect();

        // Queue the records together, so that they share batches. The last record holds the room until it is durable.
        let mut chunks = tombstones.chunks(MAX_DELETES_PER_RECORD);
        let mut outcomes = Vec::new();
        while let Some(chunk) = chunks.next() {
            let body = encode_tombstones(chunk);
            let record = NewRecord {
                kind: RecordKind::Delete,
                blob: Default::default(),
                body: &[&body],
            };

            let is_last = chunks.len() == 0;
            let permit = if is_last { room.take() } else { None };
            let ticket = self.shared.queue.push(&record, permit, |offset, pending| {
                pending.extend(chunk.iter().map(|tombstone| PendingEntry {
                    moved: Some(Moved::Tombstone),
                    ..PendingEntry::new(SegmentEntry::tombstone(*tombstone, offset))
                }));
            })?;
            outcomes.push(ticket.outcome);
        }
        Ok(outcomes)
    }
}

/// Returns a header with the fields that the index knows.
fn header_from_index(key: Key, slot: IndexSlot) -> BlobHeader {
    BlobHeader {
        data_id: key.data_id,
        shard: key.shard,
        extent: key.extent,
        last: slot.last,
        ..BlobHeader::default()
    }
}

/// Whether all blocks of a small shard verify.
///
/// The blocks of a shard that was moved or rebuilt never verify here. Their checksums cover the id of the blob, but the
/// store knows only the id under which the shard is stored.
fn has_intact_blocks(body: &[u8], key: Key) -> bool {
    (0..).zip(body.chunks(BLOCK_BYTES)).all(|(block, bytes)| {
        let id = BlockId {
            data_id: key.data_id,
            shard: key.shard,
            block,
        };
        verify_block(bytes, id).is_ok()
    })
}

/// Reads a file from front to back in large pieces.
struct ReadWindow {
    end: u64,
    start: u64,
    range: ReadRange,
}

impl ReadWindow {
    /// Reads a record. An unreadable page damages only the records on it: the other records are still copied, and other
    /// segments are still compacted.
    async fn read(&mut self, file: &File, offset: u64, length: usize) -> Result<&[u8]> {
        let end = offset + length as u64;
        if offset < self.start || end > self.start + self.range.bytes.len() as u64 {
            self.start = io::align_down(offset);
            let read_bytes = (MAX_BATCH_BYTES as u64).max(io::align_up(end) - self.start);
            let read_bytes = read_bytes.min(self.end.saturating_sub(self.start)) as usize;
            self.range = read_range::read(file, self.start, read_bytes).await?;
        }

        let mut unreadable = self.range.unreadable.iter();
        if unreadable.any(|page| *page < end && offset < page + PAGE_BYTES as u64) {
            crate::reach!("unreadable-record-left-behind");
            return Err(Corrupt::Unreadable.into());
        }

        let from = (offset - self.start) as usize;
        self.range
            .bytes
            .get(from..from + length)
            .ok_or(Error::Corrupt(Corrupt::Short))
    }
}
