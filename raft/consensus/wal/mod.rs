//! The Raft write-ahead log: one ordered stream of entries, votes, and commit, truncate and purge markers, stored in
//! segment files. These segments are unrelated to the segments that hold shards. To *purge* is to drop the oldest
//! entries, and to *truncate* is to drop the newest.
//!
//! Writes use group commit. [`Wal::append`] only buffers its entries. One task writes and syncs all pending records as
//! a *batch* and then notifies all waiters, so the number of syncs does not grow with the number of writers.
//!
//! Invariants:
//! - Each batch starts on a new page, so a synced page is never written again.
//! - A batch is replayed either completely or not at all.
//! - After a failed write or sync, nothing more is acknowledged, `on_fatal` is called, and the process must exit. The
//!   state on disk is unknown until a restart reads it.
//! - Each segment starts with a copy of the vote and of the purge and commit markers, so that recycling never loses
//!   them.
//!
//! Segments are zeroed before they are used, because syncing blocks that were never written costs up to 50 times as
//! much as syncing written blocks. The next segment is prepared while the active segment fills. Within limits, a new
//! segment is as long as all segments in use together, so a short log takes little space. Segments that hold only
//! purged entries become *spares* and are recycled, oldest first, so that a crash leaves consecutive ids.

mod erasure;
mod flush;
mod index;
mod marker;
pub mod record;
mod recovery;
mod room;
pub(crate) mod salvage;
mod segment;
mod summary;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::drives::Disk;
use engine::io::{
    ALIGNMENT, Event, File, JoinHandle, OneshotSender, WaitQueue, align_up, oneshot, sleep,
    spawn_urgent,
};
use erasure::Erasure;
use index::{Lookup, WalIndex};
use openraft::storage::IOFlushed;
use record::LogRecord;
use segment::{BlankSegment, Segment};

use super::types::{Entry, LogId, TypeConfig, Vote};
use crate::limits::MIN_SEGMENT_BYTES;

/// Upper bound on the size of a batch, and so on the range that a torn write can affect.
const MAX_BATCH_BYTES: u64 = 4 << 20;
/// A segment is limited to the size of its file system divided by this number.
const SEGMENTS_PER_DISK: u64 = 64;
/// The number of spare segments that are kept for reuse. Any further spares are removed.
const MAX_SPARES: usize = 2;
/// Entries that begin within this many bytes are read together.
const READ_BYTES: u32 = 1 << 20;
/// Interval between checks of whether the tasks of an abandoned log have finished.
const ABANDON_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The location of a record in the segment files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordLocation {
    segment: u64,
    offset: u32,
    len: u32,
}

/// The log's settings.
#[derive(Clone, Debug)]
pub struct WalConfig {
    /// The directory of the segments.
    pub directory: PathBuf,
    /// The free-space accounting of the file system, shared by the whole node.
    pub disk: Arc<Disk>,
    /// The maximum length of a segment, in bytes. It must be a multiple of 4096, and at least 64 KiB.
    pub segment_bytes: u64,
    /// The total size of the entries that are kept in memory for readers, in bytes.
    pub cache_bytes: usize,
}

impl WalConfig {
    /// Returns the defaults: segments of up to 32 MiB, which startup can read quickly, and 4 MiB of cached entries.
    /// That cache holds about 10,000 entries, of which apply needs the last few hundred.
    pub fn new(directory: PathBuf, disk: Arc<Disk>) -> WalConfig {
        WalConfig {
            directory,
            disk,
            segment_bytes: 32 << 20,
            cache_bytes: 4 << 20,
        }
    }

    fn min_segment_bytes(&self) -> u64 {
        self.segment_bytes.min(MIN_SEGMENT_BYTES)
    }

    /// Returns the length to which segments grow on this disk, in bytes.
    pub fn max_segment_bytes(&self) -> u64 {
        match self.disk.total_bytes() {
            // The disk's size is not known.
            0 => self.segment_bytes,
            total => align_up(total / SEGMENTS_PER_DISK)
                .clamp(self.min_segment_bytes(), self.segment_bytes),
        }
    }
}

/// Counters of the log since it was opened, and its current size.
#[derive(Clone, Copy, Debug, Default)]
pub struct WalStats {
    /// Batches written; each took one write and one data sync.
    pub batches: u64,
    /// Records in those batches.
    pub records: u64,
    /// Bytes written, with padding.
    pub bytes: u64,
    /// Data syncs on log segments.
    pub syncs: u64,
    /// Writes of the sync marker.
    pub markers: u64,
    /// The total time spent in writes and syncs, in microseconds.
    pub flush_us: u64,
    /// How often the next segment was not ready when it was needed.
    pub segment_waits: u64,
    /// Segments in use.
    pub segments: usize,
    /// The disk had no space for the next segment.
    pub disk_full: bool,
    /// The size of the entries that are kept in memory, in bytes.
    pub cached_bytes: usize,
}

enum Waiter {
    Openraft(IOFlushed<TypeConfig>),
    Task(OneshotSender<Result<(), String>>),
}

impl Waiter {
    fn notify(self, result: &Result<(), String>) {
        match self {
            Waiter::Openraft(callback) => {
                callback.io_completed(result.clone().map_err(io::Error::other))
            }
            Waiter::Task(sender) => sender.send(result.clone()),
        }
    }
}

enum Queued {
    Record(LogRecord),
    Waiter(Waiter),
}

/// The log's contents, its queue of writes, and its segments.
struct LogState {
    index: WalIndex,
    pending: VecDeque<Queued>,
    /// The entry that [`Wal::last`] would return after a power failure.
    durable: Option<LogId>,
    /// The commit marker has changed since it was last written.
    committed_dirty: bool,
    segments: VecDeque<Segment>,
    /// The checksum salt, chosen when the log was created.
    salt: u64,
    /// The offset of the next batch in the active segment.
    position: u64,
    /// The sequence number of the next batch.
    sequence: u64,
    /// The prepared segment that becomes active next.
    next: Option<BlankSegment>,
    next_id: u64,
    spares: VecDeque<Segment>,
    erasure: Erasure,
    /// The error message, once the log has failed.
    failed: Option<String>,
    stats: WalStats,
}

impl LogState {
    fn push(&mut self, record: LogRecord) {
        self.pending.push_back(Queued::Record(record));
    }
}

/// What the clones of a [`Wal`] and its background tasks share.
struct OpenLog {
    config: WalConfig,
    state: RefCell<LogState>,
    /// Notified when records or waiters are queued.
    work: Event,
    /// Woken when entries are appended.
    appended: WaitQueue,
    /// Notified when the preparation of the next segment has finished.
    prepared: Event,
    preparing: Cell<bool>,
    /// Notified when the sync marker should be written.
    synced: Event,
    /// The task that writes the sync marker.
    marking: Cell<Option<JoinHandle<()>>>,
    is_closing: Cell<bool>,
    /// Describes the first file that was found removed or replaced.
    lost_file: OnceCell<String>,
    /// The disk had no space for the next segment.
    disk_full: Cell<bool>,
    /// See [`Wal::expect_purges`].
    expects_purges: Cell<bool>,
    /// The total size of all outstanding [claims](Wal::claim_room).
    claimed_bytes: Cell<u64>,
    on_fatal: Box<dyn Fn(&str)>,
}

/// The write-ahead log. Clones share it; it is confined to one core.
#[derive(Clone)]
pub struct Wal(Rc<OpenLog>);

impl Wal {
    /// Opens or creates the log in a directory. `on_fatal` is called once if the log fails.
    ///
    /// # Errors
    /// Fails if the directory is unusable, or if the log is damaged. An error caused by damage has the kind
    /// `InvalidData`.
    pub async fn open(config: WalConfig, on_fatal: impl Fn(&str) + 'static) -> io::Result<Wal> {
        assert!(
            config.segment_bytes >= 64 << 10
                && config.segment_bytes.is_multiple_of(ALIGNMENT as u64)
        );

        let recovered = recovery::recover(&config).await?;
        let last_id = recovered.segments.last().map_or(0, |segment| segment.id);

        // At most one segment is ever prepared. Remove any other blank segment, because using its non-consecutive id
        // would leave a gap.
        let (next, surplus): (Vec<_>, Vec<_>) = recovered
            .blanks
            .into_iter()
            .partition(|blank| blank.id == last_id + 1);
        for blank in surplus {
            engine::reach!("wal-second-blank-removed");
            engine::io::remove_file(&segment::path(&config.directory, blank.id)).await?;
        }
        let next = next.into_iter().next();
        let next_id = last_id + 1 + u64::from(next.is_some());

        let state = LogState {
            durable: recovered.index.last(),
            index: recovered.index,
            pending: VecDeque::new(),
            committed_dirty: false,
            segments: VecDeque::from(recovered.segments),
            salt: recovered.salt.unwrap_or_else(engine::io::random_u64),
            position: recovered.position,
            sequence: recovered.sequence,
            next,
            next_id,
            spares: VecDeque::new(),
            erasure: Erasure::default(),
            failed: None,
            stats: WalStats::default(),
        };
        let inner = OpenLog {
            config,
            state: RefCell::new(state),
            work: Event::new(),
            appended: WaitQueue::default(),
            prepared: Event::new(),
            preparing: Cell::new(false),
            synced: Event::new(),
            marking: Cell::new(None),
            is_closing: Cell::new(false),
            lost_file: OnceCell::new(),
            disk_full: Cell::new(false),
            expects_purges: Cell::new(false),
            claimed_bytes: Cell::new(0),
            on_fatal: Box::new(on_fatal),
        };

        let wal = Wal(Rc::new(inner));
        wal.release_purged();
        wal.prepare_next(); // `release_purged` skips this if nothing was ever purged.
        spawn_urgent(wal.clone().flush_loop());
        wal.0.marking.set(Some(spawn_urgent(
            wal.clone().mark_loop(recovered.marked_sequence),
        )));
        Ok(wal)
    }

    /// Returns the id of the last entry, or of the last purged entry if none follows it.
    pub fn last(&self) -> Option<LogId> {
        self.0.state.borrow().index.last()
    }

    /// Like [`Wal::last`], but ignores entries that are not durable yet. A follower may apply entries beyond the last
    /// durable entry.
    pub fn last_durable(&self) -> Option<LogId> {
        self.0.state.borrow().durable.min(self.last())
    }

    /// The last entry that was purged.
    pub fn purged(&self) -> Option<LogId> {
        self.0.state.borrow().index.purged
    }

    /// Returns the id of the entry at `index`, which may be the last purged entry.
    pub fn id_at(&self, index: u64) -> Option<LogId> {
        self.0.state.borrow().index.id_at(index)
    }

    /// The last vote that was saved.
    pub fn vote(&self) -> Option<Vote> {
        self.0.state.borrow().index.vote
    }

    /// The last committed entry that was saved.
    pub fn committed(&self) -> Option<LogId> {
        self.0.state.borrow().index.committed
    }

    /// Appends entries; `done` is called when they are durable. Readers see them immediately.
    ///
    /// # Errors
    /// Fails if an entry does not follow the previous entry, or if the log has failed.
    pub fn append(
        &self,
        entries: impl IntoIterator<Item = Entry>,
        done: IOFlushed<TypeConfig>,
    ) -> io::Result<()> {
        {
            let mut state = self.state_unless_failed()?;
            for entry in entries {
                state
                    .index
                    .push(entry.clone(), None)
                    .map_err(io::Error::other)?;
                state.push(LogRecord::Entry(entry));
            }
            state
                .pending
                .push_back(Queued::Waiter(Waiter::Openraft(done)));
        }

        self.0.work.notify();
        self.0.appended.wake_all();
        Ok(())
    }

    /// Waits until entries have been appended, so that the log no longer ends at `last`.
    pub async fn wait_for_more(&self, last: Option<LogId>) {
        let has_changed = || (self.last() != last).then_some(());
        self.0.appended.wait_for(has_changed).await;
    }

    /// Whether the log can be replayed from `previous` without a gap. That is the case if `previous` is in the log or
    /// is the last purged entry. For `None`, it is the case if nothing has been purged.
    pub fn continues(&self, previous: Option<LogId>) -> bool {
        match previous {
            Some(id) => self.id_at(id.index) == previous,
            None => self.purged().is_none(),
        }
    }

    /// Returns the disk space that the entries after `index` take, in bytes.
    pub fn bytes_after(&self, index: u64) -> u64 {
        let state = self.0.state.borrow();
        let Some(first) = state.index.location_after(index) else {
            return 0;
        };

        let filled = state.segments.iter().rev().skip(1);
        let filled = filled.take_while(|segment| segment.id >= first.segment);
        let end = filled.map(|segment| segment.bytes).sum::<u64>() + state.position;
        end.saturating_sub(first.offset.into())
    }

    /// Like [`Wal::bytes_after`], but without the padding of the batches. The result is an estimate.
    pub fn entry_bytes_after(&self, index: u64) -> u64 {
        let state = self.0.state.borrow();
        let Some(first) = state.index.location_after(index) else {
            return 0;
        };

        let later = state
            .segments
            .iter()
            .filter(|segment| segment.id >= first.segment);
        let entry_bytes: u64 = later.map(|segment| segment.entry_bytes).sum();

        // The first of those segments also has earlier entries, so scale the total down accordingly.
        let disk_bytes = self.bytes_after(index);
        let share = disk_bytes as f64 / (disk_bytes + u64::from(first.offset)) as f64;
        (entry_bytes as f64 * share) as u64
    }

    /// Returns the log's settings.
    pub fn config(&self) -> &WalConfig {
        &self.0.config
    }

    /// Fails all writes that have not started, and stops the log's tasks.
    pub fn abandon(&self) {
        self.0.is_closing.set(true);
        self.fail("the log was closed");
        self.0.work.notify();
        self.0.synced.notify();
    }

    /// Abandons the log, and waits until its files are no longer in use. If the disk hangs, this waits for as long as
    /// the hang lasts.
    pub async fn release(self) {
        self.abandon();
        while Rc::strong_count(&self.0) > 1 {
            sleep(ABANDON_CHECK_INTERVAL).await;
        }
    }

    /// Saves the vote, and returns once it is durable.
    pub async fn save_vote(&self, vote: Vote) -> io::Result<()> {
        self.state_unless_failed()?.index.vote = Some(vote);
        self.write(Some(LogRecord::Vote(vote))).await
    }

    /// Records the commit index. The commit marker is written with the next batch, so it needs no write of its own.
    pub fn save_committed(&self, committed: Option<LogId>) {
        let mut state = self.0.state.borrow_mut();
        state.index.committed = committed;
        state.committed_dirty = true;
    }

    /// Drops the entries after `last`, and returns once the truncation is durable.
    pub async fn truncate_after(&self, last: Option<LogId>) -> io::Result<()> {
        self.state_unless_failed()?.index.truncate_after(last);
        self.write(Some(LogRecord::Truncate(last))).await
    }

    /// Drops the entries up to `upto`, which a snapshot covers, and returns once the purge is durable.
    pub async fn purge(&self, upto: LogId) -> io::Result<()> {
        engine::reach!("wal-purged");
        self.state_unless_failed()?.index.purge(upto);
        self.write(Some(LogRecord::Purge(upto))).await?;

        // Recycle segments only after the purge marker is durable. Otherwise a crash could leave a log whose first
        // entries are missing.
        self.release_purged();
        Ok(())
    }

    /// Waits until all queued records are durable.
    pub async fn flush(&self) -> io::Result<()> {
        self.write(None).await
    }

    /// Flushes the log and its sync marker, and waits for the preparation of segments to finish. Nothing may be written
    /// afterwards.
    ///
    /// # Errors
    /// Fails if the log has failed, or if one of its files has been removed.
    pub async fn close(self) -> io::Result<()> {
        self.flush().await?;

        self.0.is_closing.set(true);
        self.0.synced.notify();
        if let Some(marking) = self.0.marking.take() {
            marking.await;
        }

        while self.0.preparing.get() {
            self.0.prepared.wait().await;
        }
        self.check_files().await
    }

    async fn write(&self, record: Option<LogRecord>) -> io::Result<()> {
        let (sender, receiver) = oneshot();
        {
            let mut state = self.state_unless_failed()?;
            if let Some(record) = record {
                state.push(record);
            }
            state
                .pending
                .push_back(Queued::Waiter(Waiter::Task(sender)));
        }

        self.0.work.notify();
        match receiver.await {
            Ok(result) => result.map_err(io::Error::other),
            Err(_) => Err(io::Error::other("the log was closed")),
        }
    }

    fn state_unless_failed(&self) -> io::Result<std::cell::RefMut<'_, LogState>> {
        let state = self.0.state.borrow_mut();
        match &state.failed {
            Some(why) => Err(io::Error::other(why.clone())),
            None => Ok(state),
        }
    }

    /// Reads the existing entries from `from` (inclusive) to `to` (exclusive).
    ///
    /// # Errors
    /// Fails if an entry cannot be read back from its segment.
    pub async fn read(&self, from: u64, to: u64) -> io::Result<Vec<Entry>> {
        let lookups = self.0.state.borrow().index.range(from, to);
        let mut cached = Vec::with_capacity(lookups.len());
        let mut on_disk = Vec::new();
        for lookup in lookups {
            match lookup {
                Lookup::Cached(entry) => cached.push(entry),
                Lookup::OnDisk(log_id, location) => on_disk.push((log_id, location)),
            }
        }
        if on_disk.is_empty() {
            return Ok(cached);
        }

        // The entries on disk precede the cached entries. Read them in runs of neighbouring records.
        let mut entries = Vec::with_capacity(on_disk.len() + cached.len());
        while let Some(&(log_id, location)) = on_disk.get(entries.len()) {
            engine::reach!("wal-entry-read-back");
            let (file, salt) = {
                let state = self.0.state.borrow();
                let mut segments = state.segments.iter();
                let segment = segments.find(|segment| segment.id == location.segment);
                let segment = segment.ok_or_else(|| entry_damaged(log_id))?;
                (segment.file.clone(), state.salt)
            };

            match read_records(&file, salt, &on_disk[entries.len()..]).await {
                Ok(more) => entries.extend(more),
                Err(error) => {
                    self.note_damage(location.segment, &error).await;
                    return Err(error);
                }
            }
        }

        entries.extend(cached);
        debug_assert!(
            entries.is_sorted_by(|a, b| a.log_id.index + 1 == b.log_id.index),
            "the entries from the segments and from the cache are consecutive"
        );
        Ok(entries)
    }

    /// Like [`Wal::read`], but returns only about a megabyte of entries.
    ///
    /// # Errors
    /// Fails like [`Wal::read`]. Also fails if the log does not have the entry at `from`.
    pub async fn read_some(&self, from: u64, to: u64) -> io::Result<Vec<Entry>> {
        let end = self.0.state.borrow().index.end_within(from, READ_BYTES);
        let entries = self.read(from, to.min(end)).await?;

        if entries
            .first()
            .is_none_or(|first| first.log_id.index != from)
        {
            let message = format!("entry {from} is missing from the Raft log");
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        Ok(entries)
    }

    /// Returns the log's counters.
    pub fn stats(&self) -> WalStats {
        let state = self.0.state.borrow();
        WalStats {
            segments: state.segments.len(),
            disk_full: self.0.disk_full.get(),
            cached_bytes: state.index.cached_bytes(),
            ..state.stats
        }
    }
}

/// Reads the first of the `slots` from its segment, together with the slots that closely follow it in the same segment.
async fn read_records(
    file: &File,
    log_salt: u64,
    slots: &[(LogId, RecordLocation)],
) -> io::Result<Vec<Entry>> {
    let (_, first) = slots[0];
    let is_near = |(_, location): &&(LogId, RecordLocation)| {
        location.segment == first.segment && location.offset - first.offset < READ_BYTES
    };
    let slots = &slots[..slots.iter().take_while(is_near).count()];

    let (_, last) = slots[slots.len() - 1];
    let start = first.offset as usize / ALIGNMENT * ALIGNMENT;
    let end = (last.offset as usize + last.len as usize).next_multiple_of(ALIGNMENT);
    let bytes = file.read_at(start as u64, end - start).await?;

    let salt = segment::salt(log_salt, first.segment);
    let decode = |log_id, location: RecordLocation| {
        let record = bytes.get(location.offset as usize - start..)?;
        let (sequence, _) = record::frame(salt, record)?;
        match LogRecord::decode(salt, sequence, record).ok()?.record {
            LogRecord::Entry(entry) if entry.log_id == log_id => Some(entry),
            _ => None,
        }
    };

    let mut entries = Vec::with_capacity(slots.len());
    for &(log_id, location) in slots {
        entries.push(decode(log_id, location).ok_or_else(|| entry_damaged(log_id))?);
    }
    Ok(entries)
}

fn entry_damaged(log_id: LogId) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("log entry {log_id} is damaged"),
    )
}

#[cfg(test)]
mod tests;
