//! [`Store`], the public interface to one directory of segments: append, reserve, publish, locate, pin and delete.
//! [`crate::segment`] defines the terms.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use smallvec::SmallVec;

use super::batch::{NewRecord, PendingEntry};
use super::config::Config;
use super::extent::Reservation;
use super::index::IndexSlot;
use super::location::Location;
use super::open;
use super::parts::Parts;
use super::recovery::Report;
use super::shared::SharedStore;
use super::state::{blob_slot, entry_of, slot_offset};
use super::stats::Stats;
use crate::drives::Disk;
use crate::error::{Corrupt, Error, Result};
use crate::format::{
    BlobHeader, EntryKind, Publish, RecordKind, SegmentClass, SegmentEntry, TOMBSTONE_BYTES,
    Tombstone, UNIT_BYTES, encode_tombstones,
};
use crate::ids::DataId;
use crate::io;
use crate::limits::{EXTENT_BYTES, MAX_DELETES_PER_RECORD, MAX_PUBLISH, MAX_RECORD_BODY_BYTES};
use crate::placement::group::BlobCount;

/// An upper bound on the bytes that a delete record takes in addition to its tombstones, for its header and padding.
const DELETE_OVERHEAD_BYTES: usize = 128;

/// A handle to one store. It is cheap to clone, and stays on the core that owns the store.
#[derive(Clone)]
pub struct Store {
    parts: Rc<Parts>,
}

/// An extent to publish.
#[derive(Debug, Clone, Copy)]
pub struct PublishItem {
    /// The header that identifies the blob and the extent.
    pub blob: BlobHeader,
    /// The reservation that the extent was written to.
    pub at: Reservation,
    /// Framed bytes written, at most the reservation's length.
    pub length: u32,
}

impl Store {
    /// Opens a store's directory, creating it if necessary, and recovers its contents.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the directory cannot be used, and [`Error::Unsupported`] if a newer version wrote to
    /// it. Damage is not an error, but is listed by [`Store::report`].
    pub async fn open(config: Config) -> Result<Store> {
        let (parts, active) = open::open(config).await?;
        parts.start(active).await;
        Ok(Store { parts })
    }

    /// Returns the recovery report, including damage found since.
    pub fn report(&self) -> Report {
        self.shared().report.borrow().clone()
    }

    /// Registers a writer whose blob or extents are certain to reach the log. Group commits wait for registered
    /// writers.
    pub fn writer(&self) -> io::Writer {
        self.shared().queue.writers.enter()
    }

    /// Stores a small shard, and returns when it is durable and indexed. The concatenation of `parts` is the shard's
    /// framed blocks. Once the shard is in a batch, it is written even if the caller is cancelled.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] for more than [`MAX_RECORD_BODY_BYTES`], and [`Error::Full`] if the disk has no room.
    /// May also return [`Error::Io`] or [`Error::Closed`].
    pub async fn append_blob(&self, blob: BlobHeader, parts: &[&[u8]]) -> Result<Location> {
        let shared = self.shared();
        let record = NewRecord {
            kind: RecordKind::Blob,
            blob,
            body: parts,
        };
        let bytes = record.body_bytes();
        if bytes > MAX_RECORD_BODY_BYTES {
            return Err(Error::Invalid("the blob is too large for a log record"));
        }

        if !self.has_room_in_log(bytes as u64) {
            // Space may have been freed since the last measurement.
            Box::pin(shared.config.disk.measure()).await;
        }
        if !self.has_room_in_log(bytes as u64) {
            crate::reach!("log-full");
            return Err(Error::Full);
        }

        let room = shared.queue.permit(&record).await;
        let length = bytes as u32;
        let mut entry = entry_of(&blob, EntryKind::Blob { length });
        let ticket = shared.queue.push(&record, room, |record, pending| {
            pending.push(PendingEntry::new(SegmentEntry { record, ..entry }));
        })?;

        let batch = ticket.outcome.get().await?;
        entry.record = batch.offset + ticket.offset;
        let slot = blob_slot(&entry, batch.segment, length);
        Ok(location(blob.extent, slot))
    }

    /// Reserves space for an extent of up to `length` framed bytes. The space is held until it is published or
    /// released.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if `length` is 0 or more than [`EXTENT_BYTES`], and [`Error::Full`] if the disk has
    /// no room. May also return [`Error::Io`] or [`Error::Closed`].
    pub async fn reserve(&self, length: u64) -> Result<Reservation> {
        let shared = self.shared();
        if length == 0 || length > EXTENT_BYTES.min(shared.config.sizes.extent_segment_bytes) {
            return Err(Error::Invalid("the extent length is zero or too large"));
        }

        let mut growing = None;
        loop {
            if shared.queue.is_closed() {
                return Err(Error::Closed);
            }
            let reserved = shared.state_mut().extents.reserve(length);
            if let Some(reservation) = reserved {
                return Ok(reservation);
            }

            match growing {
                // Another task may free space during the wait for the lock, so retry before growing a file. Keep the
                // lock for the retry: if each task released it and queued again, the lock would circulate among the
                // waiters forever.
                None => growing = Some(self.parts.extent_files.lock_lengths().await),
                Some(_) => self.parts.extent_files.grow(length).await?,
            }
        }
    }

    /// Releases a reservation. Its writer must have no write in flight. Returns false if the reservation is no longer
    /// held.
    pub fn release(&self, reservation: Reservation) -> bool {
        self.shared().state_mut().extents.release(reservation)
    }

    /// Assigns all written extents of a shard to their blob, and returns when they are durable. The metadata must not
    /// reference the blob before then.
    ///
    /// The bytes of the extents and their publish records are synced concurrently. After a crash, recovery may
    /// therefore find the blob with unsynced bytes. It is then deleted as an orphan.
    ///
    /// After an error, a publish record may still have reached the disk. Its reservation cannot be released, and stays
    /// taken until the next startup.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if an extent is not reserved or exceeds its reservation, and [`Error::Busy`] if an
    /// earlier sync of its segment has failed. May also return [`Error::Io`] or [`Error::Closed`].
    pub async fn publish(&self, items: &[PublishItem]) -> Result<()> {
        let shared = self.shared();
        if items.is_empty() || items.len() > MAX_PUBLISH {
            return Err(Error::Invalid(
                "the list of extents to publish is empty or too long",
            ));
        }
        if !items.iter().all(|item| self.fits_reservation(item)) {
            return Err(Error::Invalid(
                "an extent is empty, unreserved or larger than its reservation",
            ));
        }

        // Start the syncs first, so that they run while the publish records are committed.
        let segments: BTreeSet<u32> = items.iter().map(|item| item.at.segment).collect();
        let mut syncs = Vec::with_capacity(segments.len());
        for segment in segments {
            syncs.push(self.parts.syncs.start_sync(segment).await?);
        }
        let published = self.write_publish_records(items).await;
        let mut synced = Ok(());
        for sync in syncs {
            synced = synced.and(sync.get().await);
        }

        // Fail if a segment's file was removed or replaced. The inventory that follows such a loss may have begun
        // before these extents were indexed, and would then not report them as lost.
        let is_lost = |item: &PublishItem| shared.state().extents.is_missing(item.at.segment);
        if items.iter().any(is_lost) {
            synced = Err(Error::Busy(crate::error::busy::SYNC_FAILED));
        }

        if synced.is_err() && published.is_ok() {
            crate::reach!("published-but-not-synced");
            // Nothing references the blob yet, so delete it. If this delete fails, the next startup collects the blob
            // as an orphan.
            let data_ids: BTreeSet<DataId> = items.iter().map(|item| item.blob.data_id).collect();
            if let Err(error) = self.delete(&data_ids.into_iter().collect::<Vec<_>>()).await {
                tracing::warn!(
                    directory = %shared.dir.display(),
                    %error,
                    "cannot delete a shard whose sync failed; it will be collected as an orphan"
                );
                self.note_orphans();
            }
        }
        published.and(synced)
    }

    /// Whether an extent is not empty, and lies within a reservation that is still held.
    fn fits_reservation(&self, item: &PublishItem) -> bool {
        item.length > 0
            && u64::from(item.length) <= item.at.length
            && self.shared().state().extents.is_reserved(item.at)
    }

    /// Writes publish records to the log. After an error, some of the records may be durable.
    async fn write_publish_records(&self, items: &[PublishItem]) -> Result<()> {
        let shared = self.shared();
        let mut outcomes = Vec::new();
        let mut result = Ok(());
        for item in items {
            shared.state_mut().extents.publishing(item.at);
            let extent = Publish {
                segment: item.at.segment,
                offset: item.at.offset,
                length: item.length,
            };
            let body = extent.encode();
            let record = NewRecord {
                kind: RecordKind::Publish,
                blob: item.blob,
                body: &[&body],
            };

            let room = shared.queue.permit(&record).await;
            let entry = entry_of(&item.blob, EntryKind::Publish(extent));
            let ticket = shared
                .queue
                .push(&record, room, |record, pending| {
                    pending.push(PendingEntry::new(SegmentEntry { record, ..entry }));
                })
                // Earlier extents of the blob may already be queued, and would become orphans.
                .inspect_err(|_| self.note_orphans())?;

            if !outcomes
                .last()
                .is_some_and(|last| Rc::ptr_eq(last, &ticket.outcome))
            {
                outcomes.push(ticket.outcome);
            }
        }

        for outcome in outcomes {
            result = result.and(outcome.get().await.map(drop));
        }
        result
    }

    /// Returns the locations of a shard's extents, in order.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if no extent of the shard is here, and [`Error::Corrupt`] if some extents are
    /// missing.
    pub fn locate(&self, data_id: DataId, shard: u8) -> Result<SmallVec<Location, 1>> {
        let extents = self.shared().state().index.shard(data_id, shard);
        let Some((_, last_slot)) = extents.last() else {
            return Err(Error::NotFound);
        };

        let in_order = extents
            .iter()
            .enumerate()
            .all(|(position, (extent, _))| position == usize::from(*extent));
        if !in_order || !last_slot.last {
            return Err(Corrupt::Field("extents").into());
        }

        Ok(extents
            .into_iter()
            .map(|(extent, slot)| location(extent, slot))
            .collect())
    }

    /// Prevents the reuse of locations while they are read. Call it after [`Store::locate`], with no `await` in
    /// between. If any location no longer exists, pins nothing and returns false.
    pub fn pin(&self, locations: &[Location]) -> bool {
        let mut state = self.shared().state_mut();
        for (index, location) in locations.iter().enumerate() {
            let is_pinned = match location.class {
                SegmentClass::Log => state.logs.pin(location.segment),
                SegmentClass::Extent => state.extents.pin(location.segment, location.offset),
            };
            if !is_pinned {
                drop(state);
                self.unpin(&locations[..index]);
                return false;
            }
            self.parts.pins.update(|count| count + 1);
        }
        true
    }

    /// Whether no location is pinned.
    pub fn is_unpinned(&self) -> bool {
        self.parts.pins.get() == 0
    }

    /// Unpins locations that were pinned.
    pub fn unpin(&self, locations: &[Location]) {
        self.parts.pins.update(|count| count - locations.len());
        let mut state = self.shared().state_mut();
        for location in locations {
            match location.class {
                SegmentClass::Log => {
                    if state.logs.unpin(location.segment) {
                        crate::reach!("dead-log-released-by-its-last-reader");
                        self.shared().reclaim.notify();
                    }
                }
                SegmentClass::Extent => state.extents.unpin(location.segment, location.offset),
            }
        }
    }

    /// Deletes those of the given blobs that are stored here, and returns when the deletes are durable.
    ///
    /// New readers stop finding the blobs immediately, but the bytes remain until the last reader has finished. A blob
    /// whose append has not returned yet is not deleted.
    ///
    /// # Errors
    /// May return [`Error::Full`], [`Error::Io`] or [`Error::Closed`]. The blobs may then reappear after a restart,
    /// unless the delete is retried and succeeds.
    pub async fn delete(&self, ids: &[DataId]) -> Result<()> {
        let shared = self.shared();
        let mut outcomes = Vec::new();
        for chunk in ids.chunks(MAX_DELETES_PER_RECORD) {
            // First acquire queue space for the largest possible record. Once blobs are removed from the index, the
            // record must be queued without an `await` in between.
            let max_bytes = chunk.len() * TOMBSTONE_BYTES + DELETE_OVERHEAD_BYTES;
            let room = shared.queue.room.acquire(max_bytes).await;
            if shared.queue.is_closed() {
                return Err(Error::Closed);
            }

            let mut tombstones = Vec::with_capacity(chunk.len());
            let mut frees = Vec::with_capacity(chunk.len());
            for &data_id in chunk {
                let deletion = shared.state_mut().delete(data_id);
                if let Some((oldest, newest)) = deletion.range {
                    tombstones.push(Tombstone {
                        data_id,
                        oldest,
                        newest,
                    });
                    frees.push(deletion.extents);
                }
            }
            if tombstones.is_empty() {
                continue;
            }

            #[cfg(sim)]
            io::sim::durable::announce_tombstones(
                &shared.dir,
                tombstones.iter().map(|tombstone| tombstone.data_id),
            );
            let body = encode_tombstones(&tombstones);
            let blob = BlobHeader {
                created_ms: io::unix_ms(),
                ..BlobHeader::default()
            };
            let record = NewRecord {
                kind: RecordKind::Delete,
                blob,
                body: &[&body],
            };
            let ticket = shared.queue.push(&record, room, |record, pending| {
                pending.extend(tombstones.iter().zip(frees).map(|(tombstone, frees)| {
                    PendingEntry {
                        frees,
                        ..PendingEntry::new(SegmentEntry::tombstone(*tombstone, record))
                    }
                }));
            })?;
            outcomes.push(ticket.outcome);
        }

        // Wait for all batches, even after a failure, so that a retry finds every delete that has failed.
        let mut result = Ok(());
        for outcome in outcomes {
            result = result.and(outcome.get().await.map(drop));
        }

        // The dead bytes of log segments were counted when the blobs left the index.
        shared.reclaim.notify();
        result
    }

    /// Returns the ids of all blobs, for checks in the simulator.
    #[cfg(sim)]
    pub fn data_ids(&self) -> std::collections::BTreeSet<DataId> {
        self.shared()
            .state()
            .index
            .iter()
            .map(|(key, _)| key.data_id)
            .collect()
    }

    /// Whether free extent space or a damaged log segment is withheld, because damage may have hidden records.
    pub fn withholds_space(&self) -> bool {
        let state = self.shared().state();
        state.extents.withholds_space() || state.damaged.withholds_space()
    }

    /// Lets compaction free the log segments that were damaged at startup. Call it once every referenced shard
    /// has been found.
    pub fn release_damaged_logs(&self) {
        self.shared().state_mut().damaged.end_withholding();
    }

    /// Releases the extent space that was withheld at startup. Call it once every referenced extent has been found.
    pub fn end_withholding(&self) {
        self.shared().state_mut().extents.end_withholding();
    }

    /// Marks a blob as referenced, so that it is not deleted as an orphan.
    ///
    /// Returns whether the blob appears intact: all of its extents are here and lie within their files. For a small
    /// shard, the file of its log segment must still be in place, and compaction must not have found damage in it.
    pub fn mark(&self, data_id: DataId) -> bool {
        let mut state = self.shared().state_mut();
        let is_complete = state.index.mark(data_id);
        is_complete
            && state.index.slots_of(data_id).all(|slot| {
                if slot.in_extent {
                    let end = slot_offset(slot) + u64::from(slot.length);
                    state.extents.in_file(slot.segment, end)
                } else {
                    !self.parts.watch.has_vanished(slot.segment)
                        && state.damaged.attempts(slot.segment) == 0
                }
            })
    }

    /// Whether the store holds a marked entry of the blob.
    pub fn is_marked(&self, data_id: DataId) -> bool {
        self.shared().state().index.is_marked(data_id)
    }

    /// Looks for segment files that were removed or replaced, which reads would not notice. This also runs in the
    /// background.
    pub async fn check_files(&self) -> Result<()> {
        self.parts.check_files().await
    }

    /// Tests whether the drive can be written: writes a page of free extent space, syncs it, and reads it back.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] if different bytes are read back. May also return [`Error::Io`] or any error of
    /// [`Store::reserve`].
    pub async fn try_write(&self) -> Result<()> {
        let reservation = self.reserve(io::ALIGNMENT as u64).await?;
        self.parts.trials.run(reservation).await
    }

    /// Removes all marks. Blobs that are stored from now on are marked.
    pub async fn unmark(&self) {
        let tables = self.shared().state().index.tables();
        for table in 0..tables {
            self.shared().state_mut().index.unmark(table);
            io::yield_if_needed().await;
        }
    }

    /// Returns the blobs that are not marked.
    pub async fn unmarked(&self) -> Vec<DataId> {
        let mut ids = Vec::new();
        let tables = self.shared().state().index.tables();
        for table in 0..tables {
            ids.extend(self.shared().state().index.unmarked(table));
            io::yield_if_needed().await;
        }
        ids
    }

    /// Counts the blobs that are not marked, and their bytes in this store.
    pub async fn count_unmarked(&self) -> BlobCount {
        let mut count = BlobCount::default();
        let tables = self.shared().state().index.tables();
        for table in 0..tables {
            count.blobs += self.shared().state().index.unmarked(table).len() as u64;
            count.bytes += self.shared().state().index.unmarked_bytes(table);
            io::yield_if_needed().await;
        }
        count
    }

    /// Deletes orphans (blobs that no metadata references) in batches, and counts them.
    ///
    /// # Errors
    /// Returns the errors of [`Store::delete`].
    pub async fn delete_orphans(&self, ids: &[DataId]) -> Result<()> {
        for chunk in ids.chunks(crate::limits::ORPHANS_PER_BATCH) {
            crate::reach!("orphans-swept");
            self.delete(chunk).await?;
            self.shared().counters.borrow_mut().orphans_deleted += chunk.len() as u64;
            io::yield_if_needed().await;
        }
        Ok(())
    }

    /// Whether the log accepts `bytes` of new data. It does if they leave the reserve untouched and a next segment is
    /// available for deletes. It also does if there is a free segment beyond the one that is kept for deletes.
    fn has_room_in_log(&self, bytes: u64) -> bool {
        let preallocator = &self.parts.preallocator;
        (self.shared().has_room(bytes) && !preallocator.is_out_of_space())
            || preallocator.free_files() >= 2
    }

    /// Reclaims space now. Returns whether another call may make further progress. This also runs in the background.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if an operation on a file fails. The remaining work is retried later.
    pub async fn reclaim(&self) -> Result<bool> {
        self.parts.reclaimer.reclaim_once().await
    }

    /// Records that this store may hold an orphan: a blob that no metadata will ever reference.
    pub fn note_orphans(&self) {
        self.shared().config.disk.note_orphans();
    }

    /// Returns the current statistics.
    pub fn stats(&self) -> Stats {
        let shared = self.shared();
        let state = shared.state();
        let counters = shared.counters.borrow();
        let logs = state.logs.totals();
        let extents = state.extents.totals();

        Stats {
            batches: counters.batches,
            records: counters.records,
            bytes: counters.bytes,
            batch_sizes: counters.batch_sizes,
            failed_batches: counters.failed_batches,
            extent_syncs: counters.extent_syncs,
            commit_us: counters.sync_us.clone(),
            log_segments: logs.intact_segments,
            damaged_log_segments: logs.damaged_segments,
            free_log_segments: self.parts.preallocator.free_files(),
            log_used_bytes: logs.used_bytes,
            log_live_bytes: logs.needed_bytes,
            extent_segments: extents.segments,
            extent_live_bytes: extents.taken_bytes,
            extent_free_bytes: extents.free_bytes,
            index_entries: state.index.len(),
            index_bytes: state.memory_bytes(),
            compactions: counters.compactions,
            orphans_deleted: counters.orphans_deleted,
            damaged: counters.damaged,
            free_bytes: shared.config.disk.unclaimed_bytes(),
        }
    }

    /// The directory of the segments.
    pub fn directory(&self) -> &std::path::Path {
        &self.shared().dir
    }

    /// The disk that holds the segments.
    pub fn disk(&self) -> &Arc<Disk> {
        &self.shared().config.disk
    }

    /// Rejects new calls, and returns when all accepted writes are durable and no task uses the directory any more.
    pub async fn shutdown(&self) {
        if self.shared().is_open()
            && !self.disk().is_hung()
            && let Err(error) = self.parts.rescue_before_shutdown().await
        {
            let directory = self.directory().display();
            tracing::error!(%directory, %error, "cannot make sure that all log segments exist; the \
                 next startup reports any lost shards");
        }

        // Close the queue only now, because the records of a removed log segment are saved by appending them to the
        // log.
        self.shared().queue.close();
        self.shared().reclaim.notify();
        self.parts.writer.wait_for_exit().await;
        self.parts.quiesce().await;
    }

    /// Like [`Store::shutdown`], but also seals the active log segment and retires the prepared one, so that the next
    /// startup need not scan their unused space.
    pub async fn close(&self) {
        let shared = self.shared();
        let can_write = shared.is_open() && !shared.config.disk.is_hung();
        self.parts.writer.set_seal_on_exit(can_write);
        self.shutdown().await;

        let preallocator = &self.parts.preallocator;
        if can_write
            && let Some(prepared) = preallocator.take_ready()
            && let Err(error) = preallocator.retire(prepared.id, prepared.length).await
        {
            tracing::warn!(directory = %shared.dir.display(), %error, "cannot retire an empty log \
                 segment; the next startup scans it");
        }
    }

    /// Like [`Store::shutdown`], but also closes all files and frees the index. This is for a node that keeps running
    /// without this store.
    pub async fn release_files(&self) {
        self.shutdown().await;

        let parts = &self.parts;
        parts.shared.files.close();
        parts.watch.close();
        parts.preallocator.take_ready();
        parts.summariser.close();
        parts.shared.release_state();
    }

    /// Makes the next data sync of an extent segment fail.
    #[cfg(test)]
    pub(crate) fn fail_next_extent_sync(&self) {
        self.parts.syncs.fail_next.set(true);
    }

    #[cfg(test)]
    pub(super) fn parts(&self) -> &Parts {
        &self.parts
    }

    pub(super) fn shared(&self) -> &SharedStore {
        &self.parts.shared
    }
}

fn location(extent: u16, slot: IndexSlot) -> Location {
    let class = if slot.in_extent {
        SegmentClass::Extent
    } else {
        SegmentClass::Log
    };

    let offset = slot_offset(slot);
    debug_assert!(offset.is_multiple_of(UNIT_BYTES));
    Location {
        class,
        segment: slot.segment,
        offset,
        length: slot.length,
        extent,
    }
}
