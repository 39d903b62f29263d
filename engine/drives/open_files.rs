//! The table of a drive's open segment files, which all cores share.
//!
//! A full drive has tens of thousands of segments. With one descriptor for each, a read needs no `open`, and the number
//! of descriptors does not grow with the number of cores. The lock is never held across a system call.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError};

use crossbeam::sync::{ShardedLock, ShardedLockReadGuard, ShardedLockWriteGuard};

use crate::format::SegmentClass;
use crate::io::File;
use crate::limits::DEFAULT_OPEN_FILES;

/// Identifies a segment of a drive by its store, its class and its id.
pub(crate) type SegmentKey = (usize, SegmentClass, u32);

/// The open segment files of one drive.
pub struct OpenFiles {
    /// Every read of a shard takes this lock, so it is sharded to avoid contention between cores.
    table: ShardedLock<Table>,
    limit: AtomicUsize,
}

#[derive(Default)]
struct Table {
    files: BTreeMap<SegmentKey, Arc<File>>,
    /// Files are evicted round-robin, so that a hit does not have to update the table.
    last_evicted: Option<SegmentKey>,
}

impl Table {
    /// Returns the file that follows `previous`. The first file follows the last one.
    fn after(&self, previous: Option<SegmentKey>) -> Option<SegmentKey> {
        let start = previous.map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.files.range((start, Bound::Unbounded)).next();
        let (key, _) = next.or(self.files.first_key_value())?;
        Some(*key)
    }
}

impl Default for OpenFiles {
    fn default() -> OpenFiles {
        OpenFiles {
            table: ShardedLock::default(),
            limit: AtomicUsize::new(DEFAULT_OPEN_FILES),
        }
    }
}

impl fmt::Debug for OpenFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "OpenFiles({})", self.count())
    }
}

impl OpenFiles {
    /// Returns the number of open files.
    pub fn count(&self) -> usize {
        self.read().files.len()
    }

    /// Sets how many files stay open, and closes those beyond that number.
    pub(crate) fn set_limit(&self, limit: usize) {
        self.limit.store(limit, Ordering::Relaxed);
        self.evict_excess();
    }

    pub(crate) fn get(&self, key: SegmentKey) -> Option<Arc<File>> {
        self.read().files.get(&key).cloned()
    }

    pub(crate) fn insert(&self, key: SegmentKey, file: Arc<File>) {
        let replaced = self.write().files.insert(key, file);
        drop(replaced);
        self.evict_excess();
    }

    /// Takes a file out of the table. It closes when its last user drops it.
    pub(crate) fn remove(&self, key: SegmentKey) {
        let removed = self.write().files.remove(&key);
        drop(removed);
    }

    pub(crate) fn clear(&self) {
        let removed = std::mem::take(&mut self.write().files);
        drop(removed);
    }

    fn evict_excess(&self) {
        while let Some(evicted) = self.take_excess() {
            crate::reach!("open-file-evicted");
            drop(evicted);
        }
    }

    /// Removes and returns one file if the table exceeds its limit.
    fn take_excess(&self) -> Option<Arc<File>> {
        let mut table = self.write();
        if table.files.len() <= self.limit.load(Ordering::Relaxed) {
            return None;
        }

        let key = table.after(table.last_evicted)?;
        table.last_evicted = Some(key);
        table.files.remove(&key)
    }

    fn read(&self) -> ShardedLockReadGuard<'_, Table> {
        self.table.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> ShardedLockWriteGuard<'_, Table> {
        self.table.write().unwrap_or_else(PoisonError::into_inner)
    }
}
