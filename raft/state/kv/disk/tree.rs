//! One LSM tree, with its snapshots and the threads that flush and compact it.
//!
//! A write buffer is sealed only between two batches, and a flush adds all its tables at once. On a full disk the
//! buffers stay in memory, and the threads try again.
//!
//! Index and filter blocks stay in memory only for the first level. In the lower levels, which hold nearly all rows,
//! these blocks are partitioned and share the block cache.

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::{JoinHandle, park, park_timeout};
use std::time::Duration;

use lsm_tree::compaction::Leveled;
use lsm_tree::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};
use lsm_tree::config::{
    BloomConstructionPolicy, CompressionPolicy, FilterPolicy, FilterPolicyEntry, HashRatioPolicy,
    PinningPolicy, RestartIntervalPolicy,
};
use lsm_tree::{
    AbstractTree, AnyTree, Cache, CompressionType, Config, DescriptorTable, Guard, InternalValue,
    Memtable, SeqNo, SequenceNumberCounter,
};
use parking_lot::{Mutex, RwLock};

use super::{MIB, checksums, io_error, remove_tree};
use crate::state::kv::{Batch, Reader, Slice, Visit};
use crate::{Error, Result};

/// Size of a table. With the default of 64 MiB the first level holds 256 MiB, all of which is rewritten by each
/// compaction of a few write buffers.
const TABLE_BYTES: u64 = 16 * MIB;
/// A compaction begins only if this much space is free, or as much as the whole tree takes.
const COMPACTION_BYTES: u64 = 8 * TABLE_BYTES;
/// Writes wait while this many buffers are not flushed, or while a read must search this many runs of the first level.
const SEALED_BUFFERS_MAX: usize = 6;
const FIRST_LEVEL_RUNS_MAX: usize = 30;
const OPEN_TABLES_MAX: usize = 900;
/// Pause of a write that waits for the threads.
const STALL_PAUSE: Duration = Duration::from_millis(5);
/// Pause of a thread that waits for disk space, or for old snapshots to end.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// An open tree. Dropping it ends its threads, and loses the rows that are not flushed.
pub struct Tree {
    state: Arc<State>,
    write_buffer_bytes: u64,
    /// The compacting thread, and then the flushing one.
    threads: Vec<JoinHandle<()>>,
}

/// What the writer and the threads share.
struct State {
    files: Arc<Files>,
    seqno: SequenceNumberCounter,
    latest: RwLock<Arc<View>>,
    /// The views that may be in use, oldest first. It is locked for the whole of a batch.
    views: Mutex<VecDeque<Weak<View>>>,
    /// The last references to sealed buffers. The tree would free them row by row under a lock that every read needs.
    sealed: Mutex<Vec<Arc<Memtable>>>,
    /// Shared while tables are written, and exclusive while unfinished ones are removed.
    writing_tables: RwLock<()>,
    is_stopping: AtomicBool,
}

/// What snapshots keep alive.
struct Files {
    tree: AnyTree,
    /// The first error, after which nothing is written.
    damage: OnceLock<Error>,
    /// Dropped after the tree.
    directory: Directory,
}

struct Directory {
    path: PathBuf,
    is_obsolete: AtomicBool,
}

impl Drop for Directory {
    fn drop(&mut self) {
        if *self.is_obsolete.get_mut() {
            remove_tree(&self.path);
        }
    }
}

/// The rows with sequence numbers below `seqno`.
struct View {
    files: Arc<Files>,
    seqno: SeqNo,
}

fn tree_error(error: lsm_tree::Error) -> Error {
    match error {
        lsm_tree::Error::Io(error) => io_error(error),
        lsm_tree::Error::ChecksumMismatch { .. } => {
            Error::StoreDamaged("a block has a wrong checksum".to_owned())
        }
        lsm_tree::Error::Unrecoverable => {
            Error::StoreDamaged("a table is missing or incomplete".to_owned())
        }
        other => Error::StoreDamaged(other.to_string()),
    }
}

fn config(path: &Path, seqno: SequenceNumberCounter, cache: Arc<Cache>) -> Config {
    // In each list, the first value is for the first level, and the last for all remaining levels.
    let filters = [
        FilterPolicyEntry::Bloom(BloomConstructionPolicy::FalsePositiveRate(0.0001)),
        FilterPolicyEntry::Bloom(BloomConstructionPolicy::BitsPerKey(10.0)),
    ];
    let compression = [
        CompressionType::None,
        CompressionType::None,
        CompressionType::Lz4,
    ];
    Config::new(path, seqno, SequenceNumberCounter::default())
        .use_cache(cache)
        .use_descriptor_table(Some(Arc::new(DescriptorTable::new(OPEN_TABLES_MAX))))
        .with_compaction_filter_factory(Some(Arc::new(DropTombstones)))
        .filter_policy(FilterPolicy::new(filters))
        .data_block_compression_policy(CompressionPolicy::new(compression))
        // A point read then needs no search of its block, for four more bytes per row.
        .data_block_hash_ratio_policy(HashRatioPolicy::all(4.0))
        .data_block_restart_interval_policy(RestartIntervalPolicy::all(8))
        .index_block_pinning_policy(PinningPolicy::new([true, false]))
        .filter_block_pinning_policy(PinningPolicy::new([true, false]))
        .index_block_partitioning_policy(PinningPolicy::new([false, true]))
        .filter_block_partitioning_policy(PinningPolicy::new([false, true]))
}

impl Tree {
    /// Opens the tree in a directory, or creates both.
    pub fn open(path: &Path, cache: Arc<Cache>, write_buffer_bytes: u64) -> Result<Tree> {
        let seqno = SequenceNumberCounter::default();
        let config = config(path, seqno.clone(), cache);
        let tree = config.open().map_err(tree_error)?;
        // The checksums of its blocks do not show that a table is the right one.
        checksums::verify_tables(&tree)?;
        seqno.set(tree.get_highest_seqno().unwrap_or(0) + 1);
        let files = Arc::new(Files {
            tree,
            damage: OnceLock::new(),
            directory: Directory {
                path: path.to_owned(),
                is_obsolete: AtomicBool::new(false),
            },
        });
        let view = Arc::new(View {
            files: files.clone(),
            seqno: seqno.get(),
        });
        let state = Arc::new(State {
            files,
            seqno,
            views: Mutex::new(VecDeque::from([Arc::downgrade(&view)])),
            latest: RwLock::new(view),
            sealed: Mutex::default(),
            writing_tables: RwLock::default(),
            is_stopping: AtomicBool::new(false),
        });
        let mut tree = Tree {
            state,
            write_buffer_bytes,
            threads: Vec::new(),
        };
        tree.start_thread("store-compact", State::compact)?;
        let compactor = tree.threads[0].thread().clone();
        tree.start_thread("store-flush", move |state| {
            state.flush()?;
            compactor.unpark();
            Ok(())
        })?;
        Ok(tree)
    }

    /// Starts a thread that does `work` whenever it is woken.
    fn start_thread(
        &mut self,
        name: &str,
        work: impl Fn(&State) -> Result<()> + Send + 'static,
    ) -> Result<()> {
        let state = self.state.clone();
        let thread = engine::io::spawn_thread(name, move || {
            // The next read or write reports damage, and the node's monitor reports a full disk.
            while !state.is_stopping.load(Ordering::Acquire) && state.files.check().is_ok() {
                let result = work(&state).and(state.release_unused());
                if result.is_err() || state.files.tree.version_free_list_len() > 0 {
                    park_timeout(RETRY_PAUSE);
                } else {
                    park();
                }
            }
        });
        let thread = thread.map_err(|error| Error::thread(name, error))?;
        self.threads.push(thread);
        Ok(())
    }

    fn wake_threads(&self) {
        for thread in &self.threads {
            thread.thread().unpark();
        }
    }

    pub fn snapshot(&self) -> DiskSnapshot {
        if let Err(error) = self.state.files.check() {
            return DiskSnapshot::failed(error);
        }
        let view = self.state.latest.read().clone();
        DiskSnapshot(Rows::Attached(view))
    }

    pub fn write(&self, batch: Batch) -> Result<()> {
        let state = &self.state;
        let tree = &state.files.tree;
        state.files.check()?;
        let mut views = state.views.lock();
        let seqno = state.seqno.next();
        let buffer = tree.active_memtable();
        for (key, value) in batch.changes {
            let value = value.unwrap_or_else(Slice::empty);
            let kind = lsm_tree::ValueType::Value;
            buffer.insert(InternalValue::from_components(key, value, seqno, kind));
        }
        state.publish(&mut views);
        drop(views);
        if buffer.size() > self.write_buffer_bytes {
            state.seal();
            self.wake_threads();
            // The disk's monitor reports a wait that does not end, and requests have their own deadlines.
            while tree.sealed_memtable_count() >= SEALED_BUFFERS_MAX
                || tree.l0_run_count() >= FIRST_LEVEL_RUNS_MAX
            {
                state.files.check()?;
                park_timeout(STALL_PAUSE);
            }
        }
        Ok(())
    }

    pub fn persist(&self) -> Result<()> {
        let files = &self.state.files;
        files.check()?;
        // Sealed buffers that cannot be flushed would soon stall the writes.
        files.require_space(files.tree.active_memtable().size())?;
        self.state.seal();
        let flushed = self.state.flush();
        self.wake_threads();
        flushed
    }

    pub fn scrub(&self) -> Result<()> {
        checksums::verify_tables(&self.state.files.tree)
    }

    /// Durably fills an empty tree with rows whose keys ascend.
    pub fn ingest(&self, rows: &mut dyn Iterator<Item = Result<(Vec<u8>, Vec<u8>)>>) -> Result<()> {
        let mut rows = rows.peekable();
        if rows.peek().is_none() {
            return Ok(());
        }
        let mut ingestion = self.state.files.tree.ingestion().map_err(tree_error)?;
        for row in rows {
            let (key, value) = row?;
            ingestion.write(key, value).map_err(tree_error)?;
        }
        ingestion.finish().map_err(tree_error)?;
        self.state.publish(&mut self.state.views.lock());
        self.wake_threads();
        Ok(())
    }

    /// Removes the directory once the tree and its last snapshot are dropped.
    pub fn remove_when_unused(&self) {
        let directory = &self.state.files.directory;
        directory.is_obsolete.store(true, Ordering::Release);
    }

    #[cfg(test)]
    pub fn compact_all(&self) {
        let watermark = self.state.watermark();
        let tree = &self.state.files.tree;
        tree.major_compact(TABLE_BYTES, watermark).unwrap();
        self.state.release_unused().unwrap();
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        self.state.is_stopping.store(true, Ordering::Release);
        self.wake_threads();
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a thread of the metadata store has panicked");
            }
        }
    }
}

impl State {
    /// Makes all batches, flushes and compactions so far visible to new snapshots.
    fn publish(&self, views: &mut VecDeque<Weak<View>>) {
        let view = Arc::new(View {
            files: self.files.clone(),
            seqno: self.seqno.get(),
        });
        views.push_back(Arc::downgrade(&view));
        *self.latest.write() = view;
        views.retain(|view| view.strong_count() > 0);
    }

    /// Returns the sequence number of the oldest view in use.
    fn watermark(&self) -> SeqNo {
        let mut views = self.views.lock();
        self.publish(&mut views);
        let oldest = views.iter().find_map(Weak::upgrade);
        oldest.map_or(0, |view| view.seqno)
    }

    fn seal(&self) {
        let _between_batches = self.views.lock();
        self.sealed.lock().extend(self.files.tree.rotate_memtable());
    }

    fn flush(&self) -> Result<()> {
        let tree = &self.files.tree;
        let flushing = tree.get_flush_lock();
        if tree.sealed_memtable_count() == 0 {
            return Ok(());
        }
        let bytes = self.sealed.lock().iter().map(|buffer| buffer.size()).sum();
        self.write_tables(bytes, || tree.flush(&flushing, self.watermark()).map(drop))
    }

    fn compact(&self) -> Result<()> {
        let tree = &self.files.tree;
        let strategy = Arc::new(Leveled::default().with_table_target_size(TABLE_BYTES));
        while tree.table_count() > 0 && !self.is_stopping.load(Ordering::Acquire) {
            let version = tree.current_version().id();
            let bytes = tree.disk_space().min(COMPACTION_BYTES);
            self.write_tables(bytes, || tree.compact(strategy.clone(), self.watermark()))?;
            if tree.current_version().id() == version {
                break;
            }
        }
        Ok(())
    }

    /// Runs a flush or a compaction that needs about `bytes`. If the disk fills up, removes what it has written.
    fn write_tables(&self, bytes: u64, write: impl FnOnce() -> lsm_tree::Result<()>) -> Result<()> {
        let files = &self.files;
        files.require_space(bytes)?;
        let first_id = files.tree.next_table_id();
        let shared = self.writing_tables.read();
        let result = write().map_err(|error| files.failed(error));
        drop(shared);
        if result == Err(Error::StoreFull) {
            let _exclusive = self.writing_tables.write();
            let version = files.tree.current_version();
            let in_use: BTreeSet<u64> = version.iter_tables().map(|table| table.id()).collect();
            for id in first_id..files.tree.next_table_id() {
                let path = files.directory.path.join("tables").join(id.to_string());
                if !in_use.contains(&id) && path.exists() {
                    std::fs::remove_file(path).map_err(|error| files.failed(error.into()))?;
                }
            }
        }
        result
    }

    /// Frees the tables and buffers that no snapshot needs.
    fn release_unused(&self) -> Result<()> {
        let files = &self.files;
        let watermark = self.watermark();
        let mut versions = files.tree.get_version_history_lock();
        let released = versions.maintenance(&files.directory.path, watermark);
        drop(versions);
        let unused: Vec<_> = self
            .sealed
            .lock()
            .extract_if(.., |buffer| Arc::strong_count(buffer) == 1)
            .collect();
        drop(unused);
        released.map_err(|error| files.failed(error))
    }
}

impl Files {
    fn check(&self) -> Result<()> {
        self.damage.get().cloned().map_or(Ok(()), Err)
    }

    /// Converts an error, and records it unless it is lack of space.
    fn failed(&self, error: lsm_tree::Error) -> Error {
        match tree_error(error) {
            Error::StoreFull => Error::StoreFull,
            damage => self.damage.get_or_init(|| damage).clone(),
        }
    }

    fn require_space(&self, bytes: u64) -> Result<()> {
        let free = engine::io::free_bytes(&self.directory.path);
        if free.map_err(|error| self.failed(error.into()))? < bytes {
            return Err(Error::StoreFull);
        }
        Ok(())
    }
}

/// Drops our empty-value tombstones when they reach the last level. The tree's own tombstones would make scans
/// unbounded: its iterators skip any number of them in a single step.
struct DropTombstones;

impl Factory for DropTombstones {
    fn name(&self) -> &str {
        "drop tombstones"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(DropTombstones)
    }
}

impl CompactionFilter for DropTombstones {
    fn filter_item(
        &mut self,
        item: ItemAccessor<'_>,
        context: &Context,
    ) -> lsm_tree::Result<Verdict> {
        if context.is_last_level && item.value()?.is_empty() {
            Ok(Verdict::Remove)
        } else {
            Ok(Verdict::Keep)
        }
    }
}

/// The rows at one point in time.
pub struct DiskSnapshot(Rows);

type Scan = dyn Fn(&[u8], &[u8], &mut Visit<'_>) -> Result<()> + Send;

enum Rows {
    /// Keeps all later buffers and tables alive too.
    Attached(Arc<View>),
    /// Keeps only its own alive. It is a closure, because `lsm-tree` does not export their type.
    Detached(Box<Scan>),
}

impl DiskSnapshot {
    pub(super) fn failed(error: Error) -> DiskSnapshot {
        DiskSnapshot(Rows::Detached(Box::new(move |_, _, _| Err(error.clone()))))
    }

    /// See [`crate::state::kv::Kv::long_snapshot`].
    pub(super) fn detach(self) -> DiskSnapshot {
        let Rows::Attached(view) = &self.0 else {
            return self;
        };
        let files = view.files.clone();
        let seqno = view.seqno;
        let versions = view.files.tree.get_version_history_lock();
        let version = versions.get_version_for_snapshot(seqno);
        DiskSnapshot(Rows::Detached(Box::new(move |start, end, visit| {
            let range = start..end;
            let rows = lsm_tree::Tree::create_internal_range(version.clone(), &range, seqno, None);
            for row in rows {
                let row = row.map_err(|error| files.failed(error))?;
                if visit(&row.key.user_key, &row.value)?.is_break() {
                    break;
                }
            }
            Ok(())
        })))
    }
}

impl Reader for DiskSnapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>> {
        let mut found = None;
        match &self.0 {
            Rows::Attached(view) => {
                let read = view.files.tree.get(key, view.seqno);
                found = read.map_err(|error| view.files.failed(error))?;
            }
            Rows::Detached(scan) => scan(key, &[key, &[0]].concat(), &mut |_, value| {
                found = Some(value.into());
                Ok(std::ops::ControlFlow::Break(()))
            })?,
        }
        Ok(found.filter(|value| !value.is_empty()))
    }

    fn scan_with_tombstones(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<()> {
        if start >= end {
            return Ok(());
        }
        let view = match &self.0 {
            Rows::Attached(view) => view,
            Rows::Detached(scan) => return scan(start, end, visit),
        };
        for row in view.files.tree.range(start..end, view.seqno, None) {
            let (key, value) = row.into_inner().map_err(|error| view.files.failed(error))?;
            if visit(&key, &value)?.is_break() {
                break;
            }
        }
        Ok(())
    }
}
