//! [`LogWriter`] is the task that appends to a store's log. It takes batches from the commit queue, writes and
//! syncs each batch, and reports the outcome.
//!
//! One batch is in flight at a time, and the next batch forms meanwhile. If a write or a sync fails, the batch
//! fails and its segment is abandoned. The next batch goes to a new segment, and startup scans the abandoned one.
//!
//! Invariants:
//! - A record enters the index, and its caller learns of success, only after its batch is durable.
//! - A batch that has been synced is never written again, and nothing is appended to an abandoned segment.
//! - Each new active segment has a higher id than the previous one, because startup replays log segments in the order
//!   of their ids.
//! - The in-memory state agrees with the writer about which segment is active and where its batches end.
//!
//! # Clean shutdown
//!
//! Startup must read a log segment without a footer to its end, because a damaged batch may hide later ones. To avoid
//! that scan, a clean shutdown seals the active segment, and turns the prepared segment into a free file. The next
//! startup loads the footer and verifies the batches before it. Only then does it remove the footer's trailer and
//! continue to append to the segment.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use super::batch::{Batch, BatchLocation, Outcome};
use super::log_usage::Stage;
use super::prepare::{Preallocator, PreparedSegment};
use super::read_back::ReadBack;
use super::shared::SharedStore;
use super::summary::Summariser;
use super::vanished::FileWatch;
use crate::buf::Buf;
use crate::error::{Error, Result};
use crate::format::{FooterTrailer, PAGE_BYTES, Salt, SegmentClass, SegmentEntry, encode_entries};
use crate::hash::crc32c;
use crate::io::{self, File};
use crate::limits::FOOTER_PIECE_BYTES;

/// The failure that a test injects into the next flush.
#[cfg(test)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fail {
    /// The write fails; nothing reaches the disk.
    Write,
    /// The write succeeds, the sync fails.
    Sync,
}

/// The segment that batches are appended to.
pub(super) struct ActiveSegment {
    pub(super) id: u32,
    pub(super) reuse_nonce: u32,
    pub(super) length: u64,
    pub(super) file: Arc<File>,
    /// Offset of the next batch.
    pub(super) tail: u64,
    /// Number of the last batch.
    pub(super) batch: u32,
    /// The entries of the future footer.
    pub(super) entries: Vec<SegmentEntry>,
}

impl ActiveSegment {
    pub(super) fn new(prepared: PreparedSegment) -> ActiveSegment {
        let PreparedSegment {
            id,
            reuse_nonce,
            length,
            file,
        } = prepared;
        ActiveSegment {
            id,
            reuse_nonce,
            length,
            file,
            tail: PAGE_BYTES as u64,
            batch: 0,
            entries: Vec::new(),
        }
    }

    pub(super) fn salt(&self) -> Salt {
        Salt {
            segment: self.id,
            reuse_nonce: self.reuse_nonce,
        }
    }

    /// Whether the segment has room for the batch, and for the footer with the batch's entries.
    fn fits(&self, batch: &Batch) -> bool {
        let footer = encoded_bytes(self.entries.len()) + batch.footer_bytes();
        self.tail + batch.bytes() + io::align_up(footer) + PAGE_BYTES as u64 <= self.length
    }

    /// Unused bytes between the last batch and the space that the footer needs.
    #[cfg(sim)]
    fn room(&self) -> u64 {
        let footer = io::align_up(encoded_bytes(self.entries.len())) + PAGE_BYTES as u64;
        self.length.saturating_sub(self.tail + footer)
    }
}

fn encoded_bytes(entries: usize) -> u64 {
    (entries * crate::format::ENTRY_BYTES) as u64
}

/// Appends the queued batches of one store to its log.
pub(super) struct LogWriter {
    shared: Rc<SharedStore>,
    watch: Rc<FileWatch>,
    read_back: Rc<ReadBack>,
    preallocator: Rc<Preallocator>,
    summariser: Rc<Summariser>,
    /// Whether the writer seals the active segment before it exits.
    seals_on_exit: Cell<bool>,
    /// Set when the writer has exited.
    ended: Outcome<()>,
    #[cfg(test)]
    pub(super) fail: Cell<Option<Fail>>,
}

impl LogWriter {
    pub(super) fn new(
        shared: &Rc<SharedStore>,
        watch: &Rc<FileWatch>,
        read_back: &Rc<ReadBack>,
        preallocator: &Rc<Preallocator>,
        summariser: &Rc<Summariser>,
    ) -> LogWriter {
        LogWriter {
            shared: shared.clone(),
            watch: watch.clone(),
            read_back: read_back.clone(),
            preallocator: preallocator.clone(),
            summariser: summariser.clone(),
            seals_on_exit: Cell::new(false),
            ended: Outcome::default(),
            #[cfg(test)]
            fail: Cell::new(None),
        }
    }

    /// Sets whether the writer seals the active segment before it exits.
    pub(super) fn set_seal_on_exit(&self, should_seal: bool) {
        self.seals_on_exit.set(should_seal);
    }

    /// Waits until [`LogWriter::run`] has returned.
    pub(super) async fn wait_for_exit(&self) {
        let _ = self.ended.get().await;
    }

    /// Runs until the queue is closed and empty.
    pub(super) async fn run(self: Rc<Self>, mut active: Option<ActiveSegment>) {
        let shared = &self.shared;
        loop {
            // Stop appending to a segment whose file was removed or replaced, so that the reclaimer can copy its
            // records to a new segment.
            if let Some(left) = active.take_if(|active| self.watch.has_vanished(active.id)) {
                shared.state_mut().logs.set_stage(left.id, Stage::Unsealed);
                shared.reclaim.notify();
            }

            let queued = shared.queue.records();
            if queued > 0 {
                shared.queue.pacer.wait(queued).await;
            }
            match shared.queue.take() {
                Some(batch) => {
                    self.flush(&mut active, batch).await;
                }
                None if shared.queue.is_closed() => break,
                None => shared.queue.work.wait().await,
            }
        }

        if let Some(active) = active
            && self.seals_on_exit.get()
        {
            self.close_log(&active).await;
        }
        self.ended.set(Ok(()));
    }

    async fn flush(self: &Rc<Self>, active: &mut Option<ActiveSegment>, mut batch: Batch) {
        let shared = &self.shared;
        let started = shared.queue.pacer.started();
        match self.write(active, &mut batch).await {
            Ok(location) => {
                let took = started.elapsed();
                shared.queue.pacer.committed(took);

                let records = batch.records();
                let mut state = shared.state_mut();
                let mut frees_space = false;
                for pending in &batch.pending {
                    state.apply_durable(pending, location.segment);
                    frees_space |= pending.moved.is_some() || !pending.frees.is_empty();
                }
                drop(state);

                shared.counters.borrow_mut().record_batch(
                    records,
                    written_bytes(active, location),
                    took.as_micros() as u64,
                );
                batch.outcome.set(Ok(location));
                if frees_space {
                    shared.reclaim.notify();
                }
            }
            Err(error) => {
                crate::reach!("batch-failed");
                tracing::error!(
                    directory = %shared.dir.display(),
                    core = shared.config.core,
                    %error,
                    "cannot write a group commit to a log segment, so its writes fail"
                );

                let mut state = shared.state_mut();
                for pending in &batch.pending {
                    state.apply_failed(pending);
                }
                drop(state);

                shared.counters.borrow_mut().failed_batches += 1;
                // The failed batch may be on disk, wholly or in part. The next startup may therefore find its blobs, or
                // the blobs that it should have deleted.
                shared.config.disk.note_orphans();
                batch.outcome.set(Err(error));
            }
        }
    }

    /// Writes and syncs a batch. On success, changes the offsets in the batch's entries to count from the start of the
    /// segment.
    async fn write(
        self: &Rc<Self>,
        active: &mut Option<ActiveSegment>,
        batch: &mut Batch,
    ) -> Result<BatchLocation> {
        let shared = &self.shared;
        if !active.as_ref().is_some_and(|active| active.fits(batch)) {
            self.rotate(active, batch).await?;
        }
        let Some(segment) = active.as_mut().filter(|active| active.fits(batch)) else {
            return Err(Error::Invalid("the batch is larger than a log segment"));
        };
        debug_assert!(self.is_in_step_with(segment));

        let offset = segment.tail;
        let bytes = batch.bytes();
        let buf = batch.finish(segment.salt(), segment.batch + 1);
        debug_assert_eq!(buf.len() as u64, bytes);

        match self.write_synced(&segment.file, buf, offset).await {
            Ok(()) => {
                segment.tail += bytes;
                segment.batch += 1;
                for pending in &mut batch.pending {
                    pending.entry.record += offset;
                    self.read_back.note_record(segment.id, &pending.entry);
                    segment.entries.push(pending.entry);
                }
                shared.state_mut().logs.add_used(segment.id, bytes);
                debug_assert!(self.is_in_step_with(segment));
                Ok(BatchLocation {
                    segment: segment.id,
                    offset,
                })
            }
            Err(error) => {
                crate::reach!("log-abandoned");
                shared
                    .state_mut()
                    .logs
                    .set_stage(segment.id, Stage::Unsealed);
                *active = None;
                Err(error)
            }
        }
    }

    async fn write_synced(&self, file: &File, buf: Buf, offset: u64) -> Result<()> {
        let shared = &self.shared;
        #[cfg(test)]
        let fail = self.fail.take();
        #[cfg(test)]
        if fail == Some(Fail::Write) {
            return Err(Error::io(
                "write a log segment",
                &std::io::Error::other("injected"),
            ));
        }

        shared
            .track(file.write_synced(buf, offset))
            .await
            .map_err(|error| Error::io("write a log segment", &error))?;

        #[cfg(test)]
        if fail == Some(Fail::Sync) {
            return Err(Error::io(
                "sync a log segment",
                &std::io::Error::other("injected"),
            ));
        }
        Ok(())
    }

    /// Whether the in-memory state agrees with the writer about the active segment.
    fn is_in_step_with(&self, active: &ActiveSegment) -> bool {
        let state = self.shared.state();
        state.logs.get(active.id).is_some_and(|log| {
            log.stage == Stage::Active && PAGE_BYTES as u64 + log.used == active.tail
        })
    }

    /// Seals the active segment, and activates a new segment that has room for `batch`.
    async fn rotate(
        self: &Rc<Self>,
        active: &mut Option<ActiveSegment>,
        batch: &Batch,
    ) -> Result<()> {
        let shared = &self.shared;
        let previous_id = active.as_ref().map(|full| full.id);
        if let Some(full) = active.take() {
            self.preallocator.note_batches(full.batch, full.tail);
            self.seal_in_background(full).await;
        }

        // The two extra pages are the segment's header and its trailer.
        let needed_bytes =
            batch.bytes() + io::align_up(batch.footer_bytes()) + 2 * PAGE_BYTES as u64;
        let min_bytes = needed_bytes.min(shared.config.sizes.log_segment_bytes);
        let prepared = self.preallocator.take_prepared(min_bytes).await?;
        debug_assert!(prepared.length >= min_bytes);
        debug_assert!(
            previous_id < Some(prepared.id),
            "logs are replayed in the order of their ids"
        );

        shared.state_mut().logs.add(
            prepared.id,
            prepared.reuse_nonce,
            prepared.length,
            Stage::Active,
        );
        shared.files.insert(
            (shared.config.core, SegmentClass::Log, prepared.id),
            prepared.file.clone(),
        );
        let next = active.insert(ActiveSegment::new(prepared));
        self.watch.set_active(next.id, &next.file);

        self.preallocator.prepare_in_background().await;
        Ok(())
    }

    /// Starts a task that seals a segment. Nothing more is appended to the segment.
    pub(super) async fn seal_in_background(self: &Rc<Self>, full: ActiveSegment) {
        let shared = &self.shared;
        shared.state_mut().logs.set_stage(full.id, Stage::Sealing);
        shared.spawn_task(self.clone().seal(full)).await;
    }

    /// Writes a footer after the batches. If that fails, the segment is still valid, but slower to load.
    async fn seal(self: Rc<Self>, full: ActiveSegment) {
        let shared = &self.shared;
        let stage = match write_footer(&full, 0).await {
            Ok(()) => Stage::Sealed,
            Err(error) => {
                tracing::warn!(
                    directory = %shared.dir.display(),
                    core = shared.config.core,
                    segment = full.id,
                    %error,
                    "cannot seal a log segment; no data is lost, and the next startup scans it"
                );
                Stage::Unsealed
            }
        };

        crate::reach!("log-sealed", stage == Stage::Sealed);
        crate::reach!(
            "log-sealed-to-the-brim",
            full.room() <= 2 * PAGE_BYTES as u64
        );
        crate::reach!("footer-failed", stage == Stage::Unsealed);

        shared.state_mut().logs.set_stage(full.id, stage);
        if stage == Stage::Sealed {
            self.summariser.add_sealed(full.id);
        }
        shared.reclaim.notify();
    }

    /// Seals the active segment at shutdown, in such a way that the next startup may continue it.
    async fn close_log(&self, active: &ActiveSegment) {
        if let Err(error) = write_footer(active, active.batch).await {
            tracing::warn!(
                directory = %self.shared.dir.display(),
                segment = active.id,
                %error,
                "cannot seal a log segment; the next startup scans it"
            );
        }
    }

    /// Continues the log segment that a clean shutdown has sealed. Returns `None` if its trailer cannot be replaced.
    ///
    /// The trailer must be durably gone before the next batch is written. Otherwise a later startup would load the old
    /// footer and miss that batch.
    pub(super) async fn reopen_log(&self, log: ActiveSegment) -> Option<ActiveSegment> {
        let page = self.preallocator.header_page(log.salt(), log.length);
        let trailer_offset = log.length - PAGE_BYTES as u64;
        if let Err(error) = log.file.write_synced(page, trailer_offset).await {
            tracing::warn!(
                directory = %self.shared.dir.display(),
                segment = log.id,
                %error,
                "cannot continue a log segment; starting another"
            );
            self.shared
                .state_mut()
                .logs
                .set_stage(log.id, Stage::Unsealed);
            return None;
        }

        self.continue_log(&log);
        Some(log)
    }

    /// Makes a log segment that recovery has loaded the active segment.
    pub(super) fn continue_log(&self, log: &ActiveSegment) {
        crate::reach!("log-continued-at-open");
        self.shared
            .state_mut()
            .logs
            .set_stage(log.id, Stage::Active);
        self.summariser.forget(log.id);

        self.shared.files.insert(
            (self.shared.config.core, SegmentClass::Log, log.id),
            log.file.clone(),
        );
        self.watch.set_active(log.id, &log.file);
        if let Some(last) = log.entries.last() {
            self.read_back.note_record(log.id, last);
        }
    }
}

fn written_bytes(active: &Option<ActiveSegment>, location: BatchLocation) -> u64 {
    active
        .as_ref()
        .map_or(0, |active| active.tail - location.offset)
}

/// Writes and syncs the footer of a segment. `last_batch` is the number of the last batch if the next startup may
/// continue the segment, and otherwise 0 ([`FooterTrailer::last_batch`]).
async fn write_footer(full: &ActiveSegment, last_batch: u32) -> std::io::Result<()> {
    let encoded = encode_entries(&full.entries);
    let mut offset = full.tail;
    for piece in encoded.chunks(FOOTER_PIECE_BYTES) {
        let mut buf = Buf::with_capacity(io::align_up(piece.len() as u64) as usize);
        buf.extend_from_slice(piece);
        buf.pad_to(io::ALIGNMENT);
        let length = buf.len() as u64;
        full.file.write_at(buf, offset).await?;
        offset += length;
        io::yield_if_needed().await;
    }

    let trailer = FooterTrailer {
        salt: full.salt(),
        entries: full.entries.len() as u32,
        offset: full.tail,
        entries_crc: crc32c(&encoded),
        last_batch,
    };
    let mut page = Buf::with_capacity(PAGE_BYTES);
    page.extend_from_slice(&trailer.encode());
    page.pad_to(PAGE_BYTES);

    full.file
        .write_at(page, full.length - PAGE_BYTES as u64)
        .await?;
    full.file.sync_data().await
}
