//! One LSM tree, with the threads that flush, merge and verify it.
//!
//! The writer switches to a new write buffer only between two batches, and a flush adds all its tables atomically, so
//! the files always hold whole batches. On a full disk the buffers stay in memory, and the threads keep retrying.
//!
//! A [`Version`] is a fixed set of write buffers and tables, as in LevelDB, and has nothing to do with an object's
//! versions. A *snapshot* is a reader's hold on one `Version`. Neither readers nor the writer take a lock of
//! `lsm-tree`: they use the latest `Version`, which the threads replace.
//!
//! A *merge* is what `lsm-tree` calls a compaction. A *full merge* is a series of merges that moves all rows to the
//! last level, and thereby drops the tombstones. See [`super::compaction`].
//!
//! Index and filter blocks stay in memory only for level 0. In the other levels, which hold nearly all rows, these
//! blocks are partitioned and share the block cache.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{JoinHandle, Thread, park, park_timeout};
use std::time::Duration;

use lsm_tree::compaction::{CompactionStrategy, MoveDown, PullDown};
use lsm_tree::config::{
    BloomConstructionPolicy, CompressionPolicy, FilterPolicy, FilterPolicyEntry, HashRatioPolicy,
    PinningPolicy, RestartIntervalPolicy,
};
use lsm_tree::{
    AbstractTree, AnyTree, Cache, CompressionType, Config, DescriptorTable, InternalValue,
    Memtable, SeqNo, SequenceNumberCounter,
};
use parking_lot::{Mutex, RwLock};

use super::checksums::{self, Fingerprints};
use super::compaction::{JOBS_MAX, Job, LAST_LEVEL, Planner};
use super::tombstones::{self, Garbage, MergeFilter};
use super::version::{DiskSnapshot, Files, Version, View};
use super::{MIB, io_error, tree_error};
use crate::state::kv::{Batch, Slice, Yielder};
use crate::{Error, Result};

/// Merges may drop every replaced value, because each snapshot keeps its own tables.
const KEEPS_NO_OLD_VALUES: SeqNo = SeqNo::MAX;
/// Writes wait while a read must search this many runs of level 0.
const FIRST_LEVEL_RUNS_MAX: usize = 30;
/// Writes also wait while the unflushed buffers together take this percentage of the size of one write buffer.
const BUFFERED_PERCENT_MAX: u64 = 250;
/// While flushes fail for lack of space, the unflushed buffers may take at least this many times the size of a small
/// buffer (see [`SMALL_BUFFER_BYTES`]).
const SMALL_BUFFERS_ON_FULL_DISK: u64 = 6;
/// The number of tombstones is saved again once the saved number is off by more than the true number divided by this.
const SAVED_COUNT_ERROR_DIVISOR: u64 = 16;
/// Maximum number of tables that stay open. A merge writes tables of 64 MB, so this many hold about 450 million
/// objects. Further tables are opened for each read.
const OPEN_TABLES_MAX: usize = 900;
/// A write buffer is flushed before it exceeds the free space divided by this number, so that the buffer still fits on
/// a disk that is filling up.
const FREE_SPACE_DIVISOR: u64 = 8;
/// Lack of space does not make the write buffers smaller than this.
const SMALL_BUFFER_BYTES: u64 = 16 * MIB;
/// An idle tree flushes its write buffer once the buffer has this size, so that startup after a crash need not replay
/// it.
const IDLE_FLUSH_BYTES: u64 = 8 * MIB;
/// The interval at which the flushing thread checks for work without being woken.
const TICK: Duration = Duration::from_secs(2);
/// The tree is idle if fewer changes than this were written in the last [`TICK`].
const IDLE_CHANGES_MAX: u64 = 200;
/// The polling interval of a write that is stalled until the background threads catch up.
const STALL_PAUSE: Duration = Duration::from_millis(5);
/// The polling interval of a thread that waits for disk space, or for old snapshots to be dropped.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The delay between opening the tree and verifying its tables, so that the verification does not compete with startup
/// for the disk.
const VERIFICATION_DELAY: Duration = Duration::from_secs(5);
/// After verifying a table, the thread pauses for this many times as long as the verification took.
const VERIFICATION_PAUSE_FACTOR: u32 = 4;

/// An open tree. Dropping it stops its threads, and loses the rows that have not been flushed.
pub struct Tree {
    state: Arc<State>,
    threads: Vec<JoinHandle<()>>,
}

/// The state that the writer and the background threads share. Locks must be taken in the order of the fields.
struct State {
    /// Locked in shared mode while tables are written, and exclusively while unfinished tables are removed.
    writing_tables: RwLock<()>,
    planner: Mutex<Planner>,
    /// The earlier versions that snapshots may still use. A background thread frees them, because freeing can take a
    /// long time. The lock is held from capturing a new version until that version is published.
    retired: Mutex<Vec<Arc<Version>>>,
    /// Locked for the whole of a batch.
    batch: Mutex<()>,
    latest: RwLock<View>,
    fingerprints: Mutex<Fingerprints>,
    /// The flushing thread, followed by the merging threads.
    workers: RwLock<Vec<Thread>>,
    seqno: SequenceNumberCounter,
    /// The size of a write buffer on a disk with enough room, bytes.
    buffer_bytes_max: u64,
    /// The size at which the active buffer is flushed, bytes.
    buffer_bytes: AtomicU64,
    /// The number of changes that were written since the tree was opened.
    changes: AtomicU64,
    /// See [`Garbage::written`].
    tombstones: AtomicU64,
    /// See [`Kv::wanted_room_bytes`](crate::state::kv::Kv::wanted_room_bytes).
    wanted_room_bytes: AtomicU64,
    /// Whether the flushing thread's last round failed. The cause is then a lack of space, because any other error
    /// counts as damage and stops the thread.
    is_out_of_space: AtomicBool,
    filter: MergeFilter,
    is_stopping: AtomicBool,
    files: Arc<Files>,
}

/// The state that the flushing thread keeps between its rounds.
struct Activity {
    measured_at: engine::io::Instant,
    changes: u64,
    /// The number of tombstones that the running full merge drops; `None` if no full merge is running.
    merging_tombstones: Option<u64>,
    saved_tombstones: u64,
}

fn config(
    path: &Path,
    seqno: SequenceNumberCounter,
    cache: Arc<Cache>,
    filter: MergeFilter,
) -> Config {
    // In each list, the first value is for level 0, and the last for all remaining levels.
    let filters = [
        FilterPolicyEntry::Bloom(BloomConstructionPolicy::FalsePositiveRate(0.0001)),
        FilterPolicyEntry::Bloom(BloomConstructionPolicy::BitsPerKey(10.0)),
    ];
    let compression = [CompressionType::None, CompressionType::Lz4];

    Config::new(path, seqno, SequenceNumberCounter::default())
        .use_cache(cache)
        .use_descriptor_table(Some(Arc::new(DescriptorTable::new(OPEN_TABLES_MAX))))
        .with_compaction_filter_factory(Some(Arc::new(filter)))
        .filter_policy(FilterPolicy::new(filters))
        .data_block_compression_policy(CompressionPolicy::new(compression))
        // With a hash index, a point read need not search its block. The index costs four more bytes per row.
        .data_block_hash_ratio_policy(HashRatioPolicy::all(4.0))
        .data_block_restart_interval_policy(RestartIntervalPolicy::all(8))
        .index_block_pinning_policy(PinningPolicy::new([true, false]))
        .filter_block_pinning_policy(PinningPolicy::new([true, false]))
        .index_block_partitioning_policy(PinningPolicy::new([false, true]))
        .filter_block_partitioning_policy(PinningPolicy::new([false, true]))
}

impl Tree {
    /// Opens the tree in a directory. Creates the directory and the tree if they do not exist.
    pub fn open(path: &Path, cache: Arc<Cache>, write_buffer_bytes: u64) -> Result<Tree> {
        let seqno = SequenceNumberCounter::default();
        let filter = MergeFilter::default();
        let opened = config(path, seqno.clone(), cache, filter.clone()).open();
        let files = Arc::new(Files::new(opened.map_err(tree_error)?, path));
        seqno.set(files.tree.get_highest_seqno().unwrap_or(0) + 1);

        // Block checksums do not show whether a file is the table that the manifest expects, so check the fingerprints.
        let version = Arc::new(Version::capture(&files, &[]));
        let fingerprints = Fingerprints::identify(path, version.tables())?;
        let old_tables: Vec<u64> = version.tables().map(lsm_tree::Table::id).collect();

        let state = State {
            writing_tables: RwLock::default(),
            planner: Mutex::default(),
            retired: Mutex::default(),
            batch: Mutex::default(),
            latest: RwLock::new(View {
                version,
                seqno: seqno.get(),
            }),
            fingerprints: Mutex::new(fingerprints),
            workers: RwLock::default(),
            seqno,
            buffer_bytes_max: write_buffer_bytes,
            buffer_bytes: AtomicU64::new(write_buffer_bytes),
            changes: AtomicU64::new(0),
            tombstones: AtomicU64::new(tombstones::load_count(path)),
            wanted_room_bytes: AtomicU64::new(0),
            is_out_of_space: AtomicBool::new(false),
            filter,
            is_stopping: AtomicBool::new(false),
            files,
        };
        let mut tree = Tree {
            state: Arc::new(state),
            threads: Vec::new(),
        };

        tree.start_thread("store-flush", State::keep_flushing)?;
        for _ in 0..JOBS_MAX {
            tree.start_thread("store-compact", State::keep_merging)?;
        }
        let workers = tree.threads.iter().map(|thread| thread.thread().clone());
        *tree.state.workers.write() = workers.collect();
        tree.state.wake_workers();

        if !old_tables.is_empty() {
            tree.start_thread("store-verify", move |state| {
                state.verify_slowly(&old_tables)
            })?;
        }
        Ok(tree)
    }

    fn start_thread(
        &mut self,
        name: &str,
        work: impl FnOnce(&State) + Send + 'static,
    ) -> Result<()> {
        let state = self.state.clone();
        let thread = engine::io::spawn_thread(name, move || work(&state));
        self.threads
            .push(thread.map_err(|error| Error::thread(name, error))?);
        Ok(())
    }

    pub fn snapshot(&self) -> DiskSnapshot {
        let state = &self.state;
        DiskSnapshot(state.files.check().map(|()| state.latest.read().clone()))
    }

    pub fn write(&self, batch: Batch) -> Result<()> {
        let state = &self.state;
        state.files.check()?;
        state
            .changes
            .fetch_add(batch.changes.len() as u64, Ordering::Relaxed);

        let between_batches = state.batch.lock();
        let version = state.version();
        let buffer = &version.buffers[0];
        let seqno = state.seqno.next();
        let mut tombstones = 0;
        for (key, value) in batch.changes {
            // A delete is written as an ordinary, empty value: see the module `tombstones`.
            let value = value.unwrap_or_else(Slice::empty);
            tombstones += u64::from(value.is_empty());
            let kind = lsm_tree::ValueType::Value;
            buffer.insert(InternalValue::from_components(key, value, seqno, kind));
        }
        state.latest.write().seqno = seqno + 1;
        drop(between_batches);
        state.tombstones.fetch_add(tombstones, Ordering::Relaxed);

        if buffer.size() <= state.buffer_bytes.load(Ordering::Relaxed) {
            return Ok(());
        }
        drop(version);
        state.workers.read()[0].unpark();

        // This wait has no timeout. The disk's monitor reports a wait that does not end, and requests have their own
        // deadlines.
        while state.must_stall() {
            state.files.check()?;
            park_timeout(STALL_PAUSE);
        }
        Ok(())
    }

    pub fn persist(&self) -> Result<()> {
        self.state.files.check()?;
        self.state.flush()
    }

    pub fn wanted_room_bytes(&self) -> u64 {
        self.state.wanted_room_bytes.load(Ordering::Relaxed)
    }

    /// Reads all tables from the disk, and verifies their checksums.
    pub fn scrub(&self) -> Result<()> {
        self.state
            .version()
            .tables()
            .try_for_each(checksums::verify_table)
    }

    /// Durably fills an empty tree with rows whose keys ascend.
    pub fn ingest(&self, rows: &mut dyn Iterator<Item = Result<(Vec<u8>, Vec<u8>)>>) -> Result<()> {
        let mut rows = rows.peekable();
        if rows.peek().is_none() {
            return Ok(());
        }

        let tree = &self.state.files.tree;
        let mut ingestion = tree.ingestion().map_err(tree_error)?;
        for row in rows {
            let (key, value) = row?;
            ingestion.write(key, value).map_err(tree_error)?;
        }
        ingestion.finish().map_err(tree_error)?;

        // The rows are now in level 0. Move them to the last level, because otherwise the first merge would rewrite
        // them all.
        let to_last_level = Arc::new(MoveDown(0, LAST_LEVEL as u8));
        tree.compact(to_last_level, KEEPS_NO_OLD_VALUES)
            .map_err(tree_error)?;
        self.state.publish(Buffers::Keep);
        self.state.record_tables();
        Ok(())
    }

    /// Removes the directory once the tree and its last snapshot are dropped.
    pub fn remove_when_unused(&self) {
        self.state.files.remove_when_unused();
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        self.state.is_stopping.store(true, Ordering::SeqCst);
        self.state.filter.is_cancelled.store(true, Ordering::SeqCst);

        for thread in self.threads.drain(..) {
            let name = thread.thread().name().unwrap_or_default().to_owned();
            thread.thread().unpark();
            if thread.join().is_err() {
                tracing::error!(
                    "the thread {name} of the metadata store has panicked: please report this bug"
                );
            }
        }
    }
}

/// Writes the oldest sealed buffer (one that no longer receives rows) to tables of level 0. Unlike the flush of
/// `lsm-tree`, this function yields its CPU.
fn flush_buffer(tree: &AnyTree, buffer: &Memtable) -> lsm_tree::Result<()> {
    let mut yielder = Yielder::default();
    let mut last_key = None;

    // The values of a key come newest first.
    let newest_values = buffer.iter().filter(|value| {
        yielder.count_row();
        let key = Some(&value.key.user_key);
        let is_newest = last_key.as_ref() != key;
        last_key = key.cloned();
        is_newest
    });

    let (tables, _) = tree
        .flush_to_tables(newest_values.map(Ok))?
        .unwrap_or_default();
    tree.register_tables(&tables, None, None, &[buffer.id], KEEPS_NO_OLD_VALUES)
}

/// Which of the previous version's sealed buffers a new version keeps.
#[derive(Clone, Copy)]
enum Buffers {
    Keep,
    /// Drop the oldest buffer, whose rows are now in tables.
    DropOldest,
}

impl State {
    fn version(&self) -> Arc<Version> {
        self.latest.read().version.clone()
    }

    /// Whether the background threads should keep running. They stop silently after damage, which the next read or
    /// write reports.
    fn is_running(&self) -> bool {
        !self.is_stopping.load(Ordering::SeqCst) && self.files.check().is_ok()
    }

    fn wake_workers(&self) {
        self.workers.read().iter().for_each(Thread::unpark);
    }

    fn must_stall(&self) -> bool {
        // While a lack of space prevents flushes, allow more memory for small buffers, so that deletions can continue
        // for a while.
        let buffer_bytes = self.buffer_bytes_max;
        let mut buffered_bytes_max = buffer_bytes * BUFFERED_PERCENT_MAX / 100;
        if self.is_out_of_space.load(Ordering::Relaxed) {
            let small_buffer_bytes = buffer_bytes.min(SMALL_BUFFER_BYTES);
            buffered_bytes_max =
                buffered_bytes_max.max(SMALL_BUFFERS_ON_FULL_DISK * small_buffer_bytes);
        }

        let version = self.version();
        version.buffered_bytes() >= buffered_bytes_max
            || version.levels[0].runs >= FIRST_LEVEL_RUNS_MAX
    }

    /// Publishes the tree's latest buffers and tables to the writer and to new snapshots.
    fn publish(&self, buffers: Buffers) {
        let mut retired = self.retired.lock();
        let old = self.version();
        let unflushed = match buffers {
            Buffers::Keep => &old.buffers[..],
            Buffers::DropOldest => &old.buffers[..old.buffers.len() - 1],
        };
        let version = Arc::new(Version::capture(&self.files, unflushed));

        let _between_batches = self.batch.lock();
        let seqno = self.seqno.get();
        *self.latest.write() = View { version, seqno };
        retired.push(old);
    }

    fn record_tables(&self) {
        let mut fingerprints = self.fingerprints.lock();
        fingerprints.update(self.version().tables());
    }

    /// Frees the tables and buffers that no snapshot needs. Returns whether any retired versions are still in use.
    fn release_unused(&self) -> bool {
        let mut retired = self.retired.lock();
        let is_unused = |version: &mut Arc<Version>| Arc::strong_count(version) == 1;
        let unused: Vec<_> = retired.extract_if(.., is_unused).collect();
        let has_more = !retired.is_empty();

        // Release the lock first, because freeing the versions can take a long time.
        drop(retired);
        drop(unused);
        has_more
    }

    /// Writes all buffered rows to tables.
    fn flush(&self) -> Result<()> {
        let tree = &self.files.tree;
        let _flushing = tree.get_flush_lock();
        if self.files.free_bytes()? < self.version().buffered_bytes() {
            return Err(Error::StoreFull);
        }

        // The writer continues to fill the sealed buffer until the new buffer is published.
        if tree.rotate_memtable().is_some() {
            self.publish(Buffers::Keep);
        }

        // If earlier flushes ran out of space, there are several sealed buffers. Flush the oldest first.
        while let [_active, .., oldest] = &self.version().buffers[..] {
            self.write_tables(|| flush_buffer(tree, oldest), Buffers::DropOldest)?;
            self.wake_workers();
        }
        Ok(())
    }

    /// The loop of the flushing thread, which also begins the full merges and frees old versions.
    fn keep_flushing(&self) {
        let mut activity = Activity {
            measured_at: engine::io::now(),
            changes: 0,
            merging_tombstones: None,
            saved_tombstones: self.tombstones.load(Ordering::Relaxed),
        };

        while self.is_running() {
            // A full disk is not logged here, because the node's monitor reports it.
            let has_succeeded = self.run_round(&mut activity).is_ok();
            self.is_out_of_space
                .store(!has_succeeded, Ordering::Relaxed);
            let has_old_versions = self.release_unused();
            self.measure_wanted_room();
            park_timeout(if has_succeeded && !has_old_versions {
                TICK
            } else {
                RETRY_PAUSE
            });
        }
    }

    /// Computes the free space that the tree still needs. The largest merge rewrites the whole tree, so it needs the
    /// tree's size. Tables that running merges have already written, and replaced tables that snapshots still use,
    /// count towards that size, because their space will be freed.
    fn measure_wanted_room(&self) {
        let levels = self.version().levels;
        let size_bytes: u64 = levels.iter().map(|level| level.size_bytes).sum();

        // Ignore a file that cannot be examined, usually because it has just been removed. That only overestimates the
        // wanted space.
        let paths = engine::io::read_dir(&self.tables_directory()).unwrap_or_default();
        let files = paths.iter().filter_map(|path| path.metadata().ok());
        let stored_bytes: u64 = files.map(|file| file.len()).sum();

        let taken_bytes = stored_bytes.saturating_sub(size_bytes);
        self.wanted_room_bytes
            .store(size_bytes.saturating_sub(taken_bytes), Ordering::Relaxed);
    }

    fn tables_directory(&self) -> PathBuf {
        self.files.tree.tree_config().path.join("tables")
    }

    /// Runs one round of the flushing thread: flushes the write buffer and begins a full merge, if they are due.
    fn run_round(&self, activity: &mut Activity) -> Result<()> {
        let is_idle = self.measure_idleness(activity);
        let buffer_bytes = self.resize_buffer()?;
        self.note_finished_full_merge(activity);

        let version = self.version();
        let buffered_bytes = version.buffered_bytes();
        let garbage = Garbage {
            values: version.stored_values(),
            written: self.tombstones.load(Ordering::Relaxed),
            scanned: self.files.scanned_tombstones.load(Ordering::Relaxed),
        };
        drop(version);

        // A full merge covers only flushed rows, so flush before it begins.
        let begins_full_merge =
            activity.merging_tombstones.is_none() && garbage.is_worth_a_full_merge(is_idle);
        let is_flush_due = begins_full_merge
            || buffered_bytes > buffer_bytes
            || (is_idle && buffered_bytes >= IDLE_FLUSH_BYTES);
        if is_flush_due {
            self.flush()?;
        }
        if begins_full_merge {
            activity.merging_tombstones = Some(garbage.written);
            self.planner.lock().begin_full_merge();
        }

        self.save_tombstone_count(activity, garbage.written);

        // Wake one merging thread, because a merge may have been waiting for space.
        self.workers
            .read()
            .iter()
            .skip(1)
            .take(1)
            .for_each(Thread::unpark);
        Ok(())
    }

    /// Returns whether few changes were written since the last measurement. Measures at most once per [`TICK`], and
    /// returns false in between.
    fn measure_idleness(&self, activity: &mut Activity) -> bool {
        if activity.measured_at.elapsed() < TICK {
            return false;
        }

        let changes = self.changes.load(Ordering::Relaxed);
        let is_idle = changes - activity.changes < IDLE_CHANGES_MAX;
        activity.changes = changes;
        activity.measured_at = engine::io::now();
        is_idle
    }

    /// Adapts the size at which the write buffer is flushed to the free space, and returns that size.
    fn resize_buffer(&self) -> Result<u64> {
        let room_bytes = (self.files.free_bytes()? / FREE_SPACE_DIVISOR).max(SMALL_BUFFER_BYTES);
        let buffer_bytes = self.buffer_bytes_max.min(room_bytes);
        self.buffer_bytes.store(buffer_bytes, Ordering::Relaxed);
        Ok(buffer_bytes)
    }

    /// If a full merge has finished since the last round, stops counting the tombstones that it has dropped.
    fn note_finished_full_merge(&self, activity: &mut Activity) {
        if !self.planner.lock().is_in_full_merge()
            && let Some(dropped) = activity.merging_tombstones.take()
        {
            self.tombstones.fetch_sub(dropped, Ordering::Relaxed);
            self.files.scanned_tombstones.store(0, Ordering::Relaxed);
        }
    }

    /// Saves the number of tombstones for the next startup, if the saved number is too far off.
    ///
    /// After a restart, the unflushed tombstones are written again and so are counted twice. That only makes the next
    /// full merge earlier.
    fn save_tombstone_count(&self, activity: &mut Activity, count: u64) {
        if count.abs_diff(activity.saved_tombstones) > count / SAVED_COUNT_ERROR_DIVISOR {
            activity.saved_tombstones = count;
            tombstones::save_count(self.files.path(), count);
        }
    }

    /// The loop of each merging thread.
    fn keep_merging(&self) {
        while self.is_running() {
            let Ok(free_bytes) = self.files.free_bytes() else {
                return;
            };

            // A job publishes its version before it finishes, so this version has the results of all finished jobs.
            let mut planner = self.planner.lock();
            let job = planner.start(&self.version().levels, free_bytes);
            if let Some(job) = planner.newly_postponed() {
                tracing::warn!(
                    "a merge of the metadata store waits for {} MiB of free space in {}: until then, deleted keys may \
                     slow down listings",
                    job.needed_bytes().div_ceil(MIB),
                    self.files.path().display()
                );
            }
            drop(planner);
            let Some(job) = job else {
                park();
                continue;
            };

            let result = self.run(job);
            if result.is_err() && self.is_running() {
                park_timeout(RETRY_PAUSE);
            }
            self.planner.lock().finish(job, result.is_ok());
            self.wake_workers();
        }
    }

    fn run(&self, job: Job) -> Result<()> {
        let from = job.from as u8;
        let to = job.to as u8;
        let strategy: Arc<dyn CompactionStrategy> = if job.is_move {
            Arc::new(MoveDown(from, to))
        } else {
            Arc::new(PullDown(from, to))
        };

        let merge = || self.files.tree.compact(strategy, KEEPS_NO_OLD_VALUES);
        self.write_tables(merge, Buffers::Keep)
    }

    /// Runs a flush or a merge, and publishes its result. If the disk fills up, removes the tables that were left
    /// unfinished.
    fn write_tables(
        &self,
        write: impl FnOnce() -> lsm_tree::Result<()>,
        buffers: Buffers,
    ) -> Result<()> {
        let shared = self.writing_tables.read();
        let result = write().map_err(|error| self.files.record_damage(tree_error(error)));
        if result.is_ok() {
            self.publish(buffers);
            self.record_tables();
        }
        drop(shared);

        if result == Err(Error::StoreFull) && self.is_running() {
            self.remove_unfinished_tables()?;
        }
        result
    }

    /// Cancels the running merges, which compete for the space, and removes every table file that no version uses.
    fn remove_unfinished_tables(&self) -> Result<()> {
        let is_cancelled = &self.filter.is_cancelled;
        let _exclusive = loop {
            // Set the flag on every attempt, because another thread in this function may have cleared it.
            is_cancelled.store(true, Ordering::SeqCst);
            if let Some(guard) = self.writing_tables.try_write_for(RETRY_PAUSE) {
                break guard;
            }
        };

        // Clear the flag, and then set it again if the tree is stopping, so that the cancellation by a concurrent
        // `Tree::drop` is not lost.
        is_cancelled.store(false, Ordering::SeqCst);
        is_cancelled.fetch_or(self.is_stopping.load(Ordering::SeqCst), Ordering::SeqCst);

        // A job may have installed tables in the tree and failed afterwards. Publish a version first, so that those
        // tables count as in use.
        self.publish(Buffers::Keep);
        let mut versions = self.retired.lock().clone();
        versions.push(self.version());
        let tables = versions.iter().flat_map(|version| version.tables());
        let in_use: BTreeSet<&Path> = tables.map(|table| table.path.as_path()).collect();

        let failed = |error| self.files.record_damage(io_error(error));
        for path in engine::io::read_dir(&self.tables_directory()).map_err(failed)? {
            if !in_use.contains(path.as_path())
                && let Err(error) = std::fs::remove_file(&path)
                && error.kind() != std::io::ErrorKind::NotFound
            {
                return Err(failed(error));
            }
        }
        Ok(())
    }

    /// Verifies the tables with these ids, unless they are no longer in use, and pauses after each table.
    fn verify_slowly(&self, ids: &[u64]) {
        park_timeout(VERIFICATION_DELAY);

        for id in ids {
            if !self.is_running() {
                return;
            }
            let began = engine::io::now();
            let table = self
                .version()
                .tables()
                .find(|table| table.id() == *id)
                .cloned();
            if let Some(Err(error)) = table.as_ref().map(checksums::verify_table) {
                self.files.record_damage(error);
            }

            drop(table);
            park_timeout(began.elapsed() * VERIFICATION_PAUSE_FACTOR);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::kv::Reader;

    /// Regression: `lsm-tree` held this lock for seconds while it chose a merge among thousands of tables, and every
    /// read waited.
    #[test]
    fn reads_and_writes_go_on_while_a_merge_holds_the_lock_of_the_tables() {
        let directory = tempfile::tempdir().unwrap();
        let cache = Arc::new(Cache::with_capacity_bytes(MIB));
        let tree = Arc::new(Tree::open(directory.path(), cache, MIB).unwrap());
        let put = |tree: &Tree, key: &[u8]| {
            let mut batch = Batch::default();
            batch.put(key, b"value");
            tree.write(batch).unwrap();
        };
        put(&tree, b"flushed");
        tree.persist().unwrap();

        let _lock = tree.state.files.tree.get_version_history_lock();
        let (sender, found) = std::sync::mpsc::channel();
        let user = tree.clone();
        let work = move || {
            put(&user, b"new");
            let rows = user.snapshot();
            let has_row = |key: &[u8]| rows.get(key).unwrap().is_some();
            sender.send(has_row(b"flushed") && has_row(b"new")).unwrap();
        };
        engine::io::spawn_thread("user", work).unwrap();

        assert_eq!(found.recv_timeout(Duration::from_secs(60)), Ok(true));
    }
}
