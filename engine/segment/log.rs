//! The log writer task of one core, and the state that it shares with the rest of the store. It takes batches from the
//! group commit queue, writes and syncs each, and reports the outcome.
//!
//! One batch is in flight at a time, and the next forms meanwhile. A batch that was synced is never written again. A
//! failed write or sync poisons the segment: the batch fails, nothing more is written to that segment (recovery scans
//! it), and the next batch goes to a new one.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use super::batch::{Batch, BatchLocation, NewRecord, Outcome, Queue, Ticket};
use super::file_cache::Files;
use super::log_usage::Stage;
use super::prepare::{Pool, PreparedSegment};
use super::read_back::ReadBack;
use super::recovery::Report;
use super::state::StoreState;
use super::stats::Counters;
use super::syncs::Syncs;
use super::vanished::FileWatch;
use super::{Class, Config, Reservation};
use crate::buf::Buf;
use crate::drives::{IoSource, StoreUsage};
use crate::error::{Error, Result};
use crate::format::{FooterTrailer, PAGE_BYTES, Salt, SegmentEntry, encode_entries};
use crate::hash::crc32c;
use crate::io::{self, Event, File, Semaphore};
use crate::limits::{FIRST_GROWTH_BYTES, FOOTER_PIECE_BYTES, MAX_QUEUED_BYTES};

/// Maximum number of background tasks that touch files: more than there are segments to sync, seal or prepare at once.
const MAX_TASKS: usize = 1024;

/// The state that the tasks of one core's store share.
pub(super) struct SharedStore {
    pub(super) config: Config,
    pub(super) dir: PathBuf,
    pub(super) state: RefCell<StoreState>,
    pub(super) queue: Queue,
    /// Bytes that may still be queued.
    pub(super) room: Semaphore,
    /// The writers whose blobs or extents are about to reach the log.
    pub(super) writers: io::Writers,
    pacer: io::Pacer,
    /// A batch is waiting, or the queue was closed.
    pub(super) work: Event,
    /// There may be space to reclaim, or the queue was closed.
    pub(super) reclaim: Event,
    pub(super) files: Files,
    pub(super) pool: Pool,
    pub(super) next_id: Cell<u32>,
    pub(super) counters: RefCell<Counters>,
    /// Each background task that touches files holds a permit; shutdown waits for all of them.
    tasks: Semaphore,
    /// Held while an extent segment grows.
    pub(super) growing: Semaphore,
    /// Held while space is reclaimed.
    pub(super) reclaiming: Semaphore,
    /// Data syncs of extent segments.
    pub(super) syncs: Syncs,
    pub(super) report: RefCell<Report>,
    /// The usage that this store last added to its disk's total.
    pub(super) published: Cell<StoreUsage>,
    /// The pages on which the latest trials have failed.
    pub(super) trial_pages: RefCell<Vec<Reservation>>,
    pub(super) watch: FileWatch,
    pub(super) read_back: ReadBack,
    /// The number of pins of locations.
    pub(super) pins: Cell<usize>,
    /// Whether the writer seals the active segment when it ends.
    pub(super) is_closing: Cell<bool>,
    /// Set when the writer has ended.
    pub(super) ended: Outcome<()>,
    #[cfg(test)]
    pub(super) fail: Cell<Option<Fail>>,
    /// The next sync of an extent segment fails.
    #[cfg(test)]
    pub(super) fail_extent_sync: Cell<bool>,
    /// The next sync of the directory after a segment was retired fails.
    #[cfg(test)]
    pub(super) fail_dir_sync: Cell<bool>,
}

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
    pub(super) generation: u32,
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
            generation,
            length,
            file,
        } = prepared;
        ActiveSegment {
            id,
            generation,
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
            generation: self.generation,
        }
    }

    /// Whether the batch and the footer that it entails fit.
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

impl SharedStore {
    pub(super) fn new(
        config: Config,
        dir: PathBuf,
        next_id: u32,
        state: StoreState,
    ) -> SharedStore {
        let max_batch = (config.sizes.log_segment_bytes / 4) as usize;
        let writers = io::Writers::default();
        SharedStore {
            files: Files::sharing(config.data_dir.clone(), config.open_files.clone()),
            dir,
            state: RefCell::new(state),
            queue: Queue::new(max_batch),
            pacer: io::Pacer::new(writers.clone()),
            writers,
            room: Semaphore::new(MAX_QUEUED_BYTES),
            work: Event::new(),
            reclaim: Event::new(),
            pool: Pool::default(),
            next_id: Cell::new(next_id),
            counters: RefCell::new(Counters::new()),
            tasks: Semaphore::new(MAX_TASKS),
            growing: Semaphore::new(1),
            reclaiming: Semaphore::new(1),
            syncs: Syncs::default(),
            report: RefCell::default(),
            published: Cell::default(),
            trial_pages: RefCell::default(),
            watch: FileWatch::new(),
            read_back: ReadBack::default(),
            pins: Cell::new(0),
            is_closing: Cell::new(false),
            ended: Outcome::default(),
            #[cfg(test)]
            fail: Cell::new(None),
            #[cfg(test)]
            fail_extent_sync: Cell::new(false),
            #[cfg(test)]
            fail_dir_sync: Cell::new(false),
            config,
        }
    }

    pub(super) fn take_id(&self) -> u32 {
        let id = self.next_id.get();
        self.next_id.set(
            id.checked_add(1)
                .unwrap_or_else(|| unreachable!("all 2^32 segment ids are used")),
        );
        id
    }

    /// Whether the accounts of the logs agree with the writer about the active segment.
    fn is_in_step_with(&self, active: &ActiveSegment) -> bool {
        let state = self.state.borrow();
        state.logs.get(active.id).is_some_and(|log| {
            log.stage == Stage::Active && PAGE_BYTES as u64 + log.used == active.tail
        })
    }

    /// Spawns a background task. Shutdown waits for it; the caller does not, because a sync task runs for as long as
    /// other writers request more syncs.
    pub(super) async fn spawn_task(&self, task: impl Future<Output = ()> + 'static) {
        let permit = self.task_permit().await;
        io::spawn(async move {
            task.await;
            drop(permit);
        });
    }

    /// Makes a shutdown wait until the permit is dropped.
    pub(super) async fn task_permit(&self) -> io::Permit {
        self.tasks.acquire(1).await
    }

    /// Returns the handle of one of this store's segments.
    pub(super) fn segment_file(
        &self,
        class: Class,
        id: u32,
    ) -> impl Future<Output = Result<Arc<File>>> {
        self.files.get(self.config.core, class, id)
    }

    /// Runs a write or a sync and reports it to the disk monitor.
    pub(super) fn track<T>(
        &self,
        write: impl Future<Output = std::io::Result<T>>,
    ) -> impl Future<Output = std::io::Result<T>> {
        self.config.disk.track(IoSource::Segments, write)
    }

    /// Waits until no background task touches files.
    pub(super) async fn quiesce(&self) {
        drop(self.reclaiming.acquire(1).await);
        drop(self.tasks.acquire(MAX_TASKS).await);
    }

    /// Waits for room in the queue.
    pub(super) async fn permit(&self, record: &NewRecord<'_>) -> io::Permit {
        self.room.acquire(record.bytes()).await
    }

    /// Puts a record into the batch being formed and wakes the writer.
    pub(super) fn push(
        &self,
        record: &NewRecord<'_>,
        room: impl Into<Option<io::Permit>>,
        pending: impl FnOnce(u64, &mut Vec<super::batch::PendingEntry>),
    ) -> Result<Ticket> {
        let ticket = self.queue.push(record, room.into(), pending)?;
        self.pacer.queued(self.queue.records());
        self.work.notify();
        Ok(ticket)
    }

    /// Updates this store's part of its disk's usage.
    pub(super) fn publish_usage(&self) {
        let state = self.state.borrow();
        let log_live_bytes = state.logs.totals().needed_bytes;
        let extent_live_bytes = state.extents.totals().taken_bytes;
        let usage = StoreUsage {
            live_bytes: log_live_bytes + extent_live_bytes,
            reusable_bytes: state.extents.backed_bytes(),
            index_bytes: state.memory_bytes() as u64,
        };
        self.config
            .disk
            .replace_usage(self.published.replace(usage), usage);
    }

    /// Whether `bytes` of new data leave the reserve untouched.
    pub(super) fn has_room(&self, bytes: u64) -> bool {
        self.config.disk.unclaimed_bytes() >= self.config.reserve().saturating_add(bytes)
    }

    /// Returns the step by which files of `present_bytes` grow, at most `max_bytes`.
    pub(super) fn growth_bytes(&self, present_bytes: u64, max_bytes: u64) -> u64 {
        present_bytes
            .next_power_of_two()
            .clamp(FIRST_GROWTH_BYTES, self.config.disk.max_growth_bytes())
            .min(max_bytes)
    }

    /// Whether there is too little space to grow by the largest step.
    pub(super) fn low_on_space(&self) -> bool {
        let config = &self.config;
        let step = config
            .extent_growth_bytes
            .max(config.sizes.log_segment_bytes);
        !self.has_room(step)
    }
}

/// Runs until the queue is closed and empty.
pub(super) async fn run(shared: Rc<SharedStore>, mut active: Option<ActiveSegment>) {
    loop {
        if let Some(left) = active.take_if(|active| shared.watch.has_vanished(active.id)) {
            shared
                .state
                .borrow_mut()
                .logs
                .set_stage(left.id, Stage::Unsealed);
            shared.reclaim.notify();
        }
        let queued = shared.queue.records();
        if queued > 0 {
            shared.pacer.wait(queued).await;
        }
        match shared.queue.take() {
            Some(batch) => {
                flush(&shared, &mut active, batch).await;
            }
            None if shared.queue.is_closed() => break,
            None => shared.work.wait().await,
        }
    }
    if let Some(active) = active
        && shared.is_closing.get()
    {
        shared.close_log(&active).await;
    }
    shared.ended.set(Ok(()));
}

async fn flush(shared: &Rc<SharedStore>, active: &mut Option<ActiveSegment>, mut batch: Batch) {
    let started = shared.pacer.started();
    match write(shared, active, &mut batch).await {
        Ok(location) => {
            let took = started.elapsed();
            shared.pacer.committed(took);
            let records = batch.records();
            let mut state = shared.state.borrow_mut();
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
            tracing::error!(core = shared.config.core, %error, "group commit to the log failed");
            let mut state = shared.state.borrow_mut();
            for pending in &batch.pending {
                state.apply_failed(pending);
            }
            drop(state);
            shared.counters.borrow_mut().failed_batches += 1;
            // The next start may still find the batch's blobs, or the blobs that it should have deleted.
            shared.config.disk.note_orphans();
            batch.outcome.set(Err(error));
        }
    }
}

fn written_bytes(active: &Option<ActiveSegment>, location: BatchLocation) -> u64 {
    active
        .as_ref()
        .map_or(0, |active| active.tail - location.offset)
}

/// Writes and syncs a batch. On success its entries' offsets count from the segment's start.
async fn write(
    shared: &Rc<SharedStore>,
    active: &mut Option<ActiveSegment>,
    batch: &mut Batch,
) -> Result<BatchLocation> {
    if !active.as_ref().is_some_and(|active| active.fits(batch)) {
        rotate(shared, active, batch).await?;
    }
    let Some(segment) = active.as_mut().filter(|active| active.fits(batch)) else {
        return Err(Error::Invalid("the batch is larger than a log segment"));
    };
    debug_assert!(shared.is_in_step_with(segment));
    let offset = segment.tail;
    let bytes = batch.bytes();
    let buf = batch.finish(segment.salt(), segment.batch + 1);
    debug_assert_eq!(buf.len() as u64, bytes);
    match write_synced(shared, &segment.file, buf, offset).await {
        Ok(()) => {
            segment.tail += bytes;
            segment.batch += 1;
            for pending in &mut batch.pending {
                pending.entry.record += offset;
                shared.read_back.note_record(segment.id, &pending.entry);
                segment.entries.push(pending.entry);
            }
            shared.state.borrow_mut().logs.add_used(segment.id, bytes);
            debug_assert!(shared.is_in_step_with(segment));
            Ok(BatchLocation {
                segment: segment.id,
                offset,
            })
        }
        Err(error) => {
            crate::reach!("log-abandoned");
            shared
                .state
                .borrow_mut()
                .logs
                .set_stage(segment.id, Stage::Unsealed);
            *active = None;
            Err(error)
        }
    }
}

async fn write_synced(shared: &SharedStore, file: &File, buf: Buf, offset: u64) -> Result<()> {
    #[cfg(test)]
    let fail = shared.fail.take();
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

/// Seals the active segment, and opens another that has room for `batch`.
async fn rotate(
    shared: &Rc<SharedStore>,
    active: &mut Option<ActiveSegment>,
    batch: &Batch,
) -> Result<()> {
    let previous_id = active.as_ref().map(|full| full.id);
    if let Some(full) = active.take() {
        shared.pool.note_batches(full.batch, full.tail);
        shared
            .state
            .borrow_mut()
            .logs
            .set_stage(full.id, Stage::Sealing);
        shared.spawn_task(seal(shared.clone(), full)).await;
    }
    let needed_bytes = batch.bytes() + io::align_up(batch.footer_bytes()) + 2 * PAGE_BYTES as u64;
    let min_bytes = needed_bytes.min(shared.config.sizes.log_segment_bytes);
    let prepared = shared.take_prepared(min_bytes).await?;
    debug_assert!(
        previous_id < Some(prepared.id),
        "logs are replayed in the order of their ids"
    );
    shared.state.borrow_mut().logs.add(
        prepared.id,
        prepared.generation,
        prepared.length,
        Stage::Active,
    );
    shared.files.insert(
        (shared.config.core, Class::Log, prepared.id),
        prepared.file.clone(),
    );
    let next = active.insert(ActiveSegment::new(prepared));
    shared.watch.set_active(next);
    prepare_in_background(shared).await;
    Ok(())
}

/// Prepares the segment after the active one.
pub(super) async fn prepare_in_background(shared: &Rc<SharedStore>) {
    let store = shared.clone();
    let task = async move {
        // If this fails, the next rotation retries and reports the error. Space reclaimed in the meantime may help.
        if let Err(error) = store.prepare_ahead().await {
            tracing::warn!(core = store.config.core, %error, "cannot prepare the next log segment");
            store.reclaim.notify();
        }
    };
    shared.spawn_task(task).await;
}

/// Writes a footer after the batches. Without it the segment is just as valid, only slower to open.
pub(super) async fn seal(shared: Rc<SharedStore>, full: ActiveSegment) {
    let stage = match write_footer(&full, 0).await {
        Ok(()) => Stage::Sealed,
        Err(error) => {
            tracing::warn!(core = shared.config.core, segment = full.id, %error, "cannot seal a log segment");
            Stage::Unsealed
        }
    };
    crate::reach!("log-sealed", stage == Stage::Sealed);
    crate::reach!(
        "log-sealed-to-the-brim",
        full.room() <= 2 * PAGE_BYTES as u64
    );
    crate::reach!("footer-failed", stage == Stage::Unsealed);
    shared.state.borrow_mut().logs.set_stage(full.id, stage);
    if stage == Stage::Sealed {
        shared.state.borrow_mut().summaries.add_sealed(full.id);
    }
    shared.reclaim.notify();
}

/// Writes and syncs a footer, with this [`FooterTrailer::last_batch`].
pub(super) async fn write_footer(full: &ActiveSegment, last_batch: u32) -> std::io::Result<()> {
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
