//! The on-disk key-value store, built on the fjall LSM tree.
//!
//! Two keyspaces share one journal, so a batch that spans both is atomic. One holds versions, which are long-lived; the
//! other holds all remaining rows, most of which are short-lived.
//!
//! To replace all rows, the store writes them into a new generation of both keyspaces, with the applied state row last.
//! After a crash at any point, the valid generation is therefore the latest one that has an applied state.
//!
//! Memory: see [`StoreMemory`]. Index and filter blocks stay in memory only for the first level. In
//! the lower levels, which hold nearly all rows, these blocks are partitioned and share the block
//! cache.
//!
//! fjall frees a flushed write buffer, row by row, under a lock that every read needs. The store therefore keeps the last reference
//! to each buffer, and drops it on a thread of its own.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use ::fjall::compaction::Leveled;
use ::fjall::compaction::filter::{
    CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
};
use ::fjall::config::{PartitioningPolicy, PinningPolicy, RestartIntervalPolicy};
use ::fjall::{
    AbstractTree, Database, Keyspace, KeyspaceCreateOptions, PersistMode, Readable, Snapshot,
};

use super::{Batch, Kv, Reader, Slice, Visit};
use crate::state::key::{APPLIED, TAG_VERSION};
use crate::{Error, Result};

const MIB: u64 = 1024 * 1024;
/// The largest write buffer. Larger ones make a start after a crash slower.
const WRITE_BUFFER_BYTES: u64 = 8 * MIB;
/// The number of write buffers in the memory budget: each of the two keyspaces has one active
/// buffer and one being flushed. fjall allows ten if the disk falls behind.
const WRITE_BUFFERS: u64 = 4;

/// The memory of the store, bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreMemory {
    cache: u64,
    write_buffer: u64,
}

impl StoreMemory {
    /// Divides `bytes` between the write buffers and the block cache.
    pub fn within(bytes: u64) -> StoreMemory {
        let write_buffer = (bytes / 3 / WRITE_BUFFERS).min(WRITE_BUFFER_BYTES);
        StoreMemory {
            cache: bytes - WRITE_BUFFERS * write_buffer,
            write_buffer,
        }
    }

    /// Returns the sum of the cache and the write buffers.
    pub fn total(&self) -> u64 {
        self.cache + WRITE_BUFFERS * self.write_buffer
    }
}

impl Default for StoreMemory {
    /// Enough for offline work, which reads each row once.
    fn default() -> StoreMemory {
        StoreMemory::within(48 * MIB)
    }
}

/// Maximum size of the journal kept for rows that are not in tables yet.
const JOURNAL_BYTES: u64 = 128 * MIB;
/// One of fjall's threads only flushes. When it dequeues a compaction, it requeues it and spins until another thread is
/// free. With two threads, this kept one CPU busy for as long as a compaction ran; with three, another thread is free
/// unless both keyspaces are being compacted.
const THREADS: usize = 3;
/// Size of a table. With fjall's 64 MiB the first level holds 256 MiB, all of which is rewritten by each compaction
/// of a few write buffers.
const TABLE_BYTES: u64 = 16 * MIB;
/// Rows per batch while all rows are being replaced.
const REPLACE_ROWS: usize = 1024;

/// Called with each [`Error::StoreDamaged`] that a read finds, on the reading thread.
pub type OnDamage = Arc<dyn Fn(&Error) + Send + Sync>;

/// The store on disk.
pub struct FjallKv {
    database: Database,
    /// The current generation.
    keyspaces: RwLock<Arc<Keyspaces>>,
    poisoned: AtomicBool,
    write_buffer_bytes: u64,
    /// The write buffers that fjall may still use, by address.
    write_buffers: Mutex<Vec<Arc<dyn Send + Sync>>>,
    on_damage: OnDamage,
}

struct Keyspaces {
    generation: u64,
    /// `v/` and `w/` rows, which have the highest tags.
    versions: Keyspace,
    /// All other rows, many of which live for a short time only.
    others: Keyspace,
}

impl FjallKv {
    /// Like [`FjallKv::open_with`], with little memory.
    pub fn open(directory: &Path) -> Result<Self> {
        Self::open_with(directory, StoreMemory::default())
    }

    /// Opens the store in `directory`, or creates it there.
    pub fn open_with(directory: &Path, memory: StoreMemory) -> Result<Self> {
        let database = Database::builder(directory)
            .cache_size(memory.cache)
            .max_journaling_size(JOURNAL_BYTES)
            .worker_threads(THREADS)
            .with_compaction_filter_factories(Arc::new(|_| Some(Arc::new(DropTombstones))))
            .open()
            .map_err(store_error)?;
        let mut generations: Vec<u64> = database
            .list_keyspace_names()
            .iter()
            .filter_map(|name| generation_of(name))
            .collect();
        generations.sort_unstable();
        generations.dedup();
        let mut current = Keyspaces::open(&database, generations.pop().unwrap_or(0))?;
        for generation in generations.into_iter().rev() {
            let older = Keyspaces::open(&database, generation)?;
            let replaced = if current.has_applied_state()? {
                older
            } else {
                std::mem::replace(&mut current, older)
            };
            replaced.delete(&database)?;
        }
        let keyspaces = RwLock::new(Arc::new(current));
        let poisoned = AtomicBool::new(false);
        let write_buffer_bytes = memory.write_buffer;
        let write_buffers = Mutex::default();
        Ok(Self {
            database,
            keyspaces,
            poisoned,
            write_buffer_bytes,
            write_buffers,
            on_damage: Arc::new(|_| ()),
        })
    }

    /// Sets the callback for damage that is found from now on.
    pub fn on_damage(self, on_damage: OnDamage) -> Self {
        Self { on_damage, ..self }
    }

    fn keyspaces(&self) -> Arc<Keyspaces> {
        self.keyspaces
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Runs a write unless an earlier one failed; a failure poisons the store.
    fn guarded<T>(&self, write: impl FnOnce() -> ::fjall::Result<T>) -> Result<T> {
        if self.poisoned.load(Ordering::Acquire) {
            return Err(Error::Poisoned);
        }
        write().map_err(|error| {
            self.poisoned.store(true, Ordering::Release);
            store_error(error)
        })
    }

    fn write_to(&self, keyspaces: &Keyspaces, batch: Batch) -> Result<()> {
        self.guarded(|| {
            let mut fjall_batch =
                ::fjall::OwnedWriteBatch::with_capacity(self.database.clone(), batch.changes.len());
            for (key, value) in batch.changes {
                let keyspace = keyspaces.for_key(&key);
                fjall_batch.insert(keyspace, key, value.unwrap_or_else(Slice::empty));
            }
            // Written to the OS but not synced, so the batch survives kill -9. The Raft log covers a machine crash.
            fjall_batch.durability(Some(PersistMode::Buffer)).commit()?;
            self.manage_write_buffers(keyspaces)
        })
    }

    /// Flushes write buffers above the configured size, and frees the buffers that fjall no longer
    /// uses. fjall's own limit cannot change after a keyspace is created.
    fn manage_write_buffers(&self, keyspaces: &Keyspaces) -> ::fjall::Result<()> {
        let mut buffers = self
            .write_buffers
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        for keyspace in [&keyspaces.versions, &keyspaces.others] {
            let buffer = keyspace.tree.active_memtable();
            if self.write_buffer_bytes < WRITE_BUFFER_BYTES
                && buffer.size() > self.write_buffer_bytes
            {
                keyspace.rotate_memtable()?;
            }
            if !buffers.iter().any(|tracked_buffer| {
                std::ptr::addr_eq(Arc::as_ptr(tracked_buffer), Arc::as_ptr(&buffer))
            }) {
                buffers.push(buffer);
            }
        }
        let unused: Vec<_> = buffers
            .extract_if(.., |buffer| Arc::strong_count(buffer) == 1)
            .collect();
        if !unused.is_empty()
            && let Err(error) = engine::io::spawn_thread("free-rows", move || drop(unused))
        {
            tracing::warn!(
                %error,
                "cannot start a thread to free a write buffer; the apply thread freed it instead"
            );
        }
        Ok(())
    }

    /// Durably writes rows to the keyspaces of a new generation, with the applied state last.
    fn fill(
        &self,
        new: &Keyspaces,
        rows: &mut dyn Iterator<Item = Result<(Vec<u8>, Vec<u8>)>>,
    ) -> Result<()> {
        let mut applied = Batch::default();
        let mut batch = Batch::default();
        for row in rows {
            let (key, value) = row?;
            if key == APPLIED {
                applied.put(key, value);
            } else {
                batch.put(key, value);
            }
            if batch.changes.len() == REPLACE_ROWS {
                self.write_to(new, std::mem::take(&mut batch))?;
            }
        }
        self.write_to(new, batch)?;
        self.persist()?;
        self.write_to(new, applied)?;
        self.persist()
    }
}

/// Drops our empty-value tombstones when they reach the last level, as fjall does with its own. fjall's tombstones
/// would make scans unbounded: its iterators skip any number of them in a single step.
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
    fn filter_item(&mut self, item: ItemAccessor<'_>, context: &Context) -> CompactionFilterResult {
        Ok(if context.is_last_level && item.value()?.is_empty() {
            Verdict::Remove
        } else {
            Verdict::Keep
        })
    }
}

/// The name of a keyspace. The first generation has no number.
fn name_of(keyspace: &str, generation: u64) -> String {
    if generation == 0 {
        keyspace.to_owned()
    } else {
        format!("{keyspace}-{generation}")
    }
}

fn generation_of(name: &str) -> Option<u64> {
    name.split_once('-')
        .map_or(Some(0), |(_, generation)| generation.parse().ok())
}

fn keyspace_options() -> KeyspaceCreateOptions {
    KeyspaceCreateOptions::default()
        .max_memtable_size(WRITE_BUFFER_BYTES)
        .compaction_strategy(Arc::new(
            Leveled::default().with_table_target_size(TABLE_BYTES),
        ))
        // In each pair, the first value is for the first level, and the second for all lower levels.
        .index_block_pinning_policy(PinningPolicy::new([true, false]))
        .filter_block_pinning_policy(PinningPolicy::new([true, false]))
        .index_block_partitioning_policy(PartitioningPolicy::new([false, true]))
        .filter_block_partitioning_policy(PartitioningPolicy::new([false, true]))
        .data_block_restart_interval_policy(RestartIntervalPolicy::all(16))
}

impl Keyspaces {
    fn open(database: &Database, generation: u64) -> Result<Keyspaces> {
        let versions = database
            .keyspace(&name_of("versions", generation), keyspace_options)
            .map_err(store_error)?;
        let others = database
            .keyspace(&name_of("others", generation), keyspace_options)
            .map_err(store_error)?;
        Ok(Keyspaces {
            generation,
            versions,
            others,
        })
    }

    fn has_applied_state(&self) -> Result<bool> {
        Ok(self
            .others
            .get(APPLIED)
            .map_err(store_error)?
            .is_some_and(|value| !value.is_empty()))
    }

    /// Deletes both keyspaces. Their files are removed once the last snapshot that uses them is dropped.
    fn delete(&self, database: &Database) -> Result<()> {
        // Delete the keyspace with the applied state first: a generation without it is never preferred to another.
        for keyspace in [&self.others, &self.versions] {
            database
                .delete_keyspace(keyspace.clone())
                .map_err(store_error)?;
        }
        Ok(())
    }

    fn for_key(&self, key: &[u8]) -> &Keyspace {
        if key.first() >= Some(&TAG_VERSION) {
            &self.versions
        } else {
            &self.others
        }
    }
}

fn store_error(error: ::fjall::Error) -> Error {
    match error {
        ::fjall::Error::Poisoned => Error::Poisoned,
        ::fjall::Error::Locked => {
            Error::Store("its directory is locked by another process".to_owned())
        }
        other if is_damage(&other) => Error::StoreDamaged(other.to_string()),
        other => Error::Store(other.to_string()),
    }
}

/// Whether an error is about the contents of the files, and not about a resource or a permission.
fn is_damage(error: &::fjall::Error) -> bool {
    use std::io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
    let mut causes = std::iter::successors(Some(error as &dyn std::error::Error), |error| {
        error.source()
    });
    match causes.find_map(|cause| cause.downcast_ref::<std::io::Error>()) {
        Some(cause) => matches!(cause.kind(), InvalidData | NotFound | UnexpectedEof),
        None => !matches!(error, ::fjall::Error::KeyspaceDeleted),
    }
}

impl Kv for FjallKv {
    type Snapshot = FjallSnapshot;

    fn snapshot(&self) -> FjallSnapshot {
        // Take the keyspaces before the snapshot: if they are replaced in between, their rows no longer change.
        let keyspaces = self.keyspaces();
        FjallSnapshot {
            snapshot: self.database.snapshot(),
            keyspaces,
            on_damage: self.on_damage.clone(),
        }
    }

    fn write(&self, batch: Batch) -> Result<()> {
        self.write_to(&self.keyspaces(), batch)
    }

    fn persist(&self) -> Result<()> {
        self.guarded(|| self.database.persist(PersistMode::SyncAll))
    }

    fn replace(&self, rows: &mut dyn Iterator<Item = Result<(Vec<u8>, Vec<u8>)>>) -> Result<()> {
        if self.poisoned.load(Ordering::Acquire) {
            return Err(Error::Poisoned);
        }
        let old = self.keyspaces();
        let new = Arc::new(Keyspaces::open(&self.database, old.generation + 1)?);
        if let Err(error) = self.fill(&new, rows) {
            if let Err(error) = new.delete(&self.database) {
                tracing::warn!(
                    %error,
                    "cannot delete a partly installed snapshot; the next start deletes it"
                );
            }
            return Err(error);
        }
        *self
            .keyspaces
            .write()
            .unwrap_or_else(PoisonError::into_inner) = new;
        old.delete(&self.database)
    }
}

/// The rows at one point in time.
pub struct FjallSnapshot {
    snapshot: Snapshot,
    keyspaces: Arc<Keyspaces>,
    on_damage: OnDamage,
}

impl FjallSnapshot {
    fn read_error(&self, error: ::fjall::Error) -> Error {
        let error = store_error(error);
        if let Error::StoreDamaged(_) = error {
            (self.on_damage)(&error);
        }
        error
    }

    /// Scans one keyspace; returns whether the visitor stopped the scan.
    fn scan_in(
        &self,
        keyspace: &Keyspace,
        start: &[u8],
        end: &[u8],
        visit: &mut Visit<'_>,
    ) -> Result<bool> {
        if start >= end {
            return Ok(false);
        }
        for row in self.snapshot.range(keyspace, start..end) {
            let (key, value) = row.into_inner().map_err(|error| self.read_error(error))?;
            if visit(&key, &value)?.is_break() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Reader for FjallSnapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>> {
        Ok(self
            .snapshot
            .get(self.keyspaces.for_key(key), key)
            .map_err(|error| self.read_error(error))?
            .filter(|value| !value.is_empty()))
    }

    fn scan_with_tombstones(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<()> {
        let Keyspaces {
            versions, others, ..
        } = &*self.keyspaces;
        let versions_start: &[u8] = &[TAG_VERSION];
        if !self.scan_in(others, start, end.min(versions_start), visit)? {
            self.scan_in(versions, start.max(versions_start), end, visit)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_pauses_among_tombstones_until_compaction_drops_them() {
        let directory = tempfile::tempdir().unwrap();
        let kv = FjallKv::open(directory.path()).unwrap();
        for (count, value) in [(101, Some(Slice::from(*b"1"))), (100, None)] {
            let changes = (0..count).map(|number| ([TAG_VERSION, number].into(), value.clone()));
            kv.write(Batch {
                changes: changes.collect(),
            })
            .unwrap();
            kv.keyspaces().versions.rotate_memtable_and_wait().unwrap();
        }
        let chunk = |kv: &FjallKv| {
            assert_eq!(kv.snapshot().get(&[TAG_VERSION, 0]), Ok(None));
            let mut rows = 0;
            let resume = crate::state::kv::ScanBudget { rows_left: 10 }.scan(
                &kv.snapshot(),
                b"v",
                b"w",
                &mut |_, _| {
                    rows += 1;
                    Ok(std::ops::ControlFlow::Continue(()))
                },
            );
            (rows, resume.unwrap())
        };
        assert_eq!(chunk(&kv), (0, Some(vec![TAG_VERSION, 10])));
        kv.keyspaces().versions.major_compact().unwrap();
        assert_eq!(chunk(&kv), (1, None));
        drop(kv);
        assert_eq!(
            FjallKv::open(directory.path())
                .unwrap()
                .snapshot()
                .get(&[TAG_VERSION, 0]),
            Ok(None)
        );
    }

    #[test]
    fn after_an_io_error_every_write_is_refused_and_reads_go_on() {
        let directory = tempfile::tempdir().unwrap();
        let kv = FjallKv::open(directory.path()).unwrap();
        let mut batch = Batch::default();
        batch.put(*b"ca", *b"1");
        kv.write(batch.clone()).unwrap();
        let failed: Result<()> = kv.guarded(|| Err(std::io::Error::other("disk").into()));
        assert!(matches!(failed, Err(Error::Store(why)) if why.contains("disk")));
        assert_eq!(kv.write(batch), Err(Error::Poisoned));
        assert_eq!(kv.persist(), Err(Error::Poisoned));
        assert_eq!(kv.replace(&mut std::iter::empty()), Err(Error::Poisoned));
        assert!(kv.snapshot().get(b"ca").unwrap().is_some());
    }
}
