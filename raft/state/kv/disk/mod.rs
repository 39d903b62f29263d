//! The on-disk key-value store: one LSM tree without a journal. The Raft log is its only journal.
//!
//! The tree is fjall's `lsm-tree`, without fjall itself. fjall silently truncates its journal at a bad sector, and
//! stops all writes after one failed flush. In this store, the files always hold the rows as of the end of some batch,
//! and every block has a checksum. Any error other than a lack of space is [`Error::StoreDamaged`], which persists
//! until all rows are replaced.
//!
//! | name | contents |
//! |---|---|
//! | `rows-N/` | a tree; each replacement of all rows creates a tree with the next number |
//! | `rows-N/complete` | empty; the latest tree that has this file is the store |
//! | `rows-N/fingerprints`, `rows-N/tombstones` | hints that save work; they may be lost |
//! | `applied` | see [`Kv::last_written`]: CRC-32C (4 bytes), length (4), the row; overwritten with each write |

mod checksums;
mod compaction;
#[cfg(test)]
mod tests;
mod tombstones;
mod tree;
mod version;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use engine::hash::crc32c;
use lsm_tree::Cache;
use parking_lot::RwLock;
use tree::Tree;
pub use version::DiskSnapshot;

use super::{Batch, Kv, Slice};
use crate::state::key::APPLIED;
use crate::{Error, Result};

const MIB: u64 = 1024 * 1024;
/// The maximum size of a write buffer. That size holds about 400,000 objects, which startup replays in a few seconds
/// after a crash.
const WRITE_BUFFER_BYTES: u64 = 128 * MIB;
/// The number of write buffers in the memory budget: one is active, and one is being flushed.
const WRITE_BUFFERS: u64 = 2;
const TREE_PREFIX: &str = "rows-";
const COMPLETE_FILE: &str = "complete";
const APPLIED_FILE: &str = "applied";

/// The memory of the store, bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreMemory {
    cache: u64,
    write_buffer: u64,
}

impl StoreMemory {
    /// Divides `bytes` between the write buffers, which get up to a third, and the block cache.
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

/// The store on disk. The caller must keep other processes out of the store's directory.
pub struct DiskKv {
    directory: PathBuf,
    cache: Arc<Cache>,
    write_buffer_bytes: u64,
    /// The tree, or why it cannot be opened.
    tree: RwLock<Result<Arc<Tree>>>,
    applied: File,
}

impl DiskKv {
    /// Like [`DiskKv::open_with`], with little memory.
    pub fn open(directory: &Path) -> Result<Self> {
        Self::open_with(directory, StoreMemory::default())
    }

    /// Opens the store in `directory`, or creates it there. Opening a damaged store succeeds, but every read then
    /// fails.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed or written.
    pub fn open_with(directory: &Path, memory: StoreMemory) -> Result<Self> {
        std::fs::create_dir_all(directory).map_err(io_error)?;
        let kv = DiskKv {
            directory: directory.to_owned(),
            cache: Arc::new(Cache::with_capacity_bytes(memory.cache)),
            write_buffer_bytes: memory.write_buffer,
            tree: RwLock::new(Err(Error::StoreDamaged("it has no tree".to_owned()))),
            applied: open_applied_file(&directory.join(APPLIED_FILE)).map_err(io_error)?,
        };

        // The latest complete tree is the store. Any other tree has been replaced, or its creation was interrupted.
        let mut paths: Vec<PathBuf> = kv.numbers()?.into_iter().map(|n| kv.path(n)).collect();
        let is_complete = |path: &PathBuf| path.join(COMPLETE_FILE).exists();
        let Some(latest) = paths.iter().rposition(is_complete) else {
            kv.replace(&mut std::iter::empty())?;
            return Ok(kv);
        };
        let path = paths.remove(latest);
        for path in paths {
            remove_tree(&path);
        }

        let tree = checksums::verify(&path).and_then(|()| kv.open_tree(&path));
        *kv.tree.write() = tree;
        Ok(kv)
    }

    /// Returns the numbers of the trees in the directory, in ascending order.
    fn numbers(&self) -> Result<Vec<u64>> {
        let number_of = |path: &PathBuf| {
            let name = path.file_name()?.to_str()?;
            name.strip_prefix(TREE_PREFIX)?.parse().ok()
        };
        let paths = engine::io::read_dir(&self.directory).map_err(io_error)?;
        let mut numbers: Vec<u64> = paths.iter().filter_map(number_of).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    fn path(&self, number: u64) -> PathBuf {
        self.directory.join(format!("{TREE_PREFIX}{number}"))
    }

    fn open_tree(&self, path: &Path) -> Result<Arc<Tree>> {
        Tree::open(path, self.cache.clone(), self.write_buffer_bytes).map(Arc::new)
    }

    fn tree(&self) -> Result<Arc<Tree>> {
        let tree = self.tree.read();
        tree.clone()
    }

    fn mark_complete(&self, path: &Path) -> io::Result<()> {
        File::create(path.join(COMPLETE_FILE))?.sync_all()?;
        File::open(path)?.sync_all()?;
        File::open(&self.directory)?.sync_all()
    }

    fn note_applied(&self, row: &[u8]) -> Result<()> {
        let length = (row.len() as u32).to_le_bytes();
        let bytes = [&crc32c(row).to_le_bytes(), &length, row].concat();
        match self.applied.write_all_at(&bytes, 0).map_err(io_error) {
            // The file only has to give a lower bound on what was applied, so it may fall behind. Ignore a full disk,
            // because deletions must continue then.
            Err(Error::StoreFull) => Ok(()),
            result => result,
        }
    }
}

/// Opens the `applied` file. If the file cannot be read, replaces it, because writing part of a page would then fail
/// too.
fn open_applied_file(path: &Path) -> io::Result<File> {
    if let Err(error) = std::fs::read(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, "replacing {}, which cannot be read", path.display());
        std::fs::remove_file(path)?;
    }

    let mut options = File::options();
    options.write(true).create(true).truncate(false).open(path)
}

fn remove_tree(path: &Path) {
    if let Err(error) = std::fs::remove_dir_all(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, "cannot remove {}; retrying at the next startup", path.display());
    }
}

fn io_error(error: io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Error::StoreFull,
        _ => Error::StoreDamaged(error.to_string()),
    }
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

impl Kv for DiskKv {
    type Snapshot = DiskSnapshot;

    fn snapshot(&self) -> DiskSnapshot {
        match &*self.tree.read() {
            Ok(tree) => tree.snapshot(),
            Err(error) => DiskSnapshot(Err(error.clone())),
        }
    }

    fn write(&self, batch: Batch) -> Result<()> {
        let applied = batch.changes.iter().rfind(|(key, _)| key[..] == *APPLIED);
        if let Some((_, Some(row))) = applied {
            self.note_applied(row)?;
        }
        self.tree()?.write(batch)
    }

    fn persist(&self) -> Result<()> {
        self.tree()?.persist()
    }

    fn wanted_room_bytes(&self) -> u64 {
        self.tree
            .read()
            .as_ref()
            .map_or(0, |tree| tree.wanted_room_bytes())
    }

    fn scrub(&self) -> Result<()> {
        self.tree()?.scrub()
    }

    fn last_written(&self) -> Option<Slice> {
        let bytes = std::fs::read(self.directory.join(APPLIED_FILE)).ok()?;
        let (crc, rest) = bytes.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let row = rest.get(..u32::from_le_bytes(*length) as usize)?;
        (crc32c(row) == u32::from_le_bytes(*crc)).then(|| row.into())
    }

    fn replace(&self, rows: &mut dyn Iterator<Item = Result<(Vec<u8>, Vec<u8>)>>) -> Result<()> {
        let old_numbers = self.numbers()?;
        let path = self.path(old_numbers.last().map_or(1, |last| last + 1));
        let new = self.open_tree(&path)?;

        let filled = new.ingest(rows);
        if let Err(error) = filled.and_then(|()| self.mark_complete(&path).map_err(io_error)) {
            new.remove_when_unused();
            return Err(error);
        }

        let mut tree = self.tree.write();
        let old = std::mem::replace(&mut *tree, Ok(new));
        drop(tree);

        // Snapshots may still read the old tree. If it could not be opened, nothing uses its files.
        match old {
            Ok(old) => old.remove_when_unused(),
            Err(_) => {
                for number in old_numbers {
                    remove_tree(&self.path(number));
                }
            }
        }
        Ok(())
    }
}
