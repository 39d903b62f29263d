//! The state of a tree that readers see: a fixed set of write buffers and tables, up to a sequence number.
//!
//! A read takes no lock of `lsm-tree`, because `lsm-tree` holds its lock while it syncs the result of a merge. Each
//! snapshot keeps its own buffers and tables alive, so merges need not keep old values for snapshots.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use lsm_tree::table::filter::standard_bloom;
use lsm_tree::{AbstractTree, AnyTree, Memtable, SeqNo, Table};

use super::compaction::{LEVELS, Level};
use super::{io_error, remove_tree, tree_error};
use crate::state::kv::{Reader, Slice, Visit};
use crate::{Error, Result};

/// The part of a tree that stays alive as long as any snapshot does, even after the tree is dropped.
pub struct Files {
    pub tree: AnyTree,
    /// The number of tombstones that scans have stepped over since the last full merge.
    pub scanned_tombstones: AtomicU64,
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

impl Files {
    pub fn new(tree: AnyTree, path: &Path) -> Files {
        Files {
            tree,
            scanned_tombstones: AtomicU64::new(0),
            damage: OnceLock::new(),
            directory: Directory {
                path: path.to_owned(),
                is_obsolete: AtomicBool::new(false),
            },
        }
    }

    pub fn path(&self) -> &Path {
        &self.directory.path
    }

    /// Removes the directory once the tree and its last snapshot are dropped.
    pub fn remove_when_unused(&self) {
        self.directory.is_obsolete.store(true, Ordering::Release);
    }

    /// Fails if damage has been found.
    pub fn check(&self) -> Result<()> {
        self.damage.get().cloned().map_or(Ok(()), Err)
    }

    /// Records an error as damage, unless the error is a lack of space. Returns the error to report.
    pub fn record_damage(&self, error: Error) -> Error {
        match error {
            Error::StoreFull => Error::StoreFull,
            damage => self.damage.get_or_init(|| damage).clone(),
        }
    }

    pub fn free_bytes(&self) -> Result<u64> {
        engine::io::free_bytes(self.path()).map_err(|error| self.record_damage(io_error(error)))
    }
}

/// Visits the rows and tombstones of a range, as of a sequence number.
type Scan = dyn Fn(&[u8], &[u8], SeqNo, &mut Visit<'_>) -> Result<()> + Send + Sync;

/// The write buffers and tables of a tree between two of its flushes and merges. It is not a version of an object.
pub struct Version {
    /// Newest first. The first is the active buffer, which still receives rows.
    pub buffers: Vec<Arc<Memtable>>,
    /// The sorted runs of all levels, newest first.
    runs: Vec<Vec<Table>>,
    pub levels: [Level; LEVELS],
    /// A closure, because `lsm-tree` does not export the type that its scans need.
    scan: Box<Scan>,
    /// Dropped after the tables.
    pub files: Arc<Files>,
}

impl Version {
    /// Captures the tree as it is now. `unflushed` are the buffers of the previous version that may not be in tables
    /// yet.
    pub fn capture(files: &Arc<Files>, unflushed: &[Arc<Memtable>]) -> Version {
        // `lsm-tree` gives no access to the tables of `contents`, so read the tables separately, and retry if a merge
        // has finished in between.
        let (contents, tables) = loop {
            let tables = files.tree.current_version();
            let contents = files.tree.get_version_history_lock().latest_version();
            if files.tree.current_version().id() == tables.id() {
                break (contents, tables);
            }
        };

        let active = contents.active_memtable.clone();
        let sealed = unflushed
            .iter()
            .filter(|buffer| !Arc::ptr_eq(buffer, &active));
        let buffers = [&active].into_iter().chain(sealed).cloned().collect();

        let mut runs = Vec::new();
        let mut levels = [Level::default(); LEVELS];
        for (level, summary) in tables.iter_levels().zip(&mut levels) {
            runs.extend(level.iter().map(|run| run.to_vec()));
            summary.runs = level.run_count();
            summary.size_bytes = level.size();
        }

        let scan_files = files.clone();
        let scan = move |start: &[u8], end: &[u8], seqno, visit: &mut Visit<'_>| {
            let range = start..end;
            let mut tombstones = 0;
            for row in lsm_tree::Tree::create_internal_range(contents.clone(), &range, seqno, None)
            {
                let row = row.map_err(|error| scan_files.record_damage(tree_error(error)))?;
                tombstones += u64::from(row.value.is_empty());
                if visit(&row.key.user_key, &row.value)?.is_break() {
                    break;
                }
            }

            if tombstones > 0 {
                scan_files
                    .scanned_tombstones
                    .fetch_add(tombstones, Ordering::Relaxed);
            }
            Ok(())
        };

        Version {
            buffers,
            runs,
            levels,
            scan: Box::new(scan),
            files: files.clone(),
        }
    }

    pub fn tables(&self) -> impl Iterator<Item = &Table> {
        self.runs.iter().flatten()
    }

    /// Returns the memory that the write buffers take, bytes.
    pub fn buffered_bytes(&self) -> u64 {
        self.buffers.iter().map(|buffer| buffer.size()).sum()
    }

    /// Returns the number of stored values, including replaced ones and tombstones.
    pub fn stored_values(&self) -> u64 {
        let buffered = self.buffers.iter().map(|buffer| buffer.len() as u64);
        let flushed = self.tables().map(|table| table.metadata.item_count);
        buffered.chain(flushed).sum()
    }

    /// Returns the newest value below `seqno`, which may be a tombstone.
    fn get(&self, key: &[u8], seqno: SeqNo) -> lsm_tree::Result<Option<Slice>> {
        for buffer in &self.buffers {
            if let Some(row) = buffer.get(key, seqno) {
                return Ok(Some(row.value));
            }
        }

        let key_hash = standard_bloom::Builder::get_hash(key);
        for run in &self.runs {
            let position = run.partition_point(|table| table.metadata.key_range.max()[..] < *key);
            if let Some(table) = run.get(position)
                && table.metadata.key_range.min()[..] <= *key
                && let Some(row) = table.get(key, seqno, key_hash)?
            {
                return Ok(Some(row.value));
            }
        }
        Ok(None)
    }
}

/// The rows of a [`Version`] whose sequence numbers are below `seqno`. It is not a view of a bucket's history.
#[derive(Clone)]
pub struct View {
    pub version: Arc<Version>,
    pub seqno: SeqNo,
}

/// The rows at one point in time.
pub struct DiskSnapshot(pub(super) Result<View>);

impl Reader for DiskSnapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>> {
        let View { version, seqno } = self.0.as_ref().map_err(Error::clone)?;
        let found = version.get(key, *seqno);
        let found = found.map_err(|error| version.files.record_damage(tree_error(error)))?;
        Ok(found.filter(|value| !value.is_empty()))
    }

    fn scan_with_tombstones(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<()> {
        if start >= end {
            return Ok(());
        }

        let View { version, seqno } = self.0.as_ref().map_err(Error::clone)?;
        (version.scan)(start, end, *seqno, visit)
    }
}
