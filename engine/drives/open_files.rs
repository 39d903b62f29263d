//! The table of a drive's open segment files, which all cores share.
//!
//! A full drive has tens of thousands of segments. With one descriptor for each, a read needs no `open`, and the number of
//! descriptors does not grow with the number of cores. The lock is never held across a system call.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::format::Class;
use crate::io::{File, Instant, now};
use crate::limits::DEFAULT_OPEN_FILES;

/// Names a segment of a drive: its store, its class and its id.
pub(crate) type SegmentKey = (usize, Class, u32);

/// The open segment files of one drive.
pub struct OpenFiles {
    table: RwLock<Table>,
    limit: AtomicUsize,
}

#[derive(Default)]
struct Table {
    files: BTreeMap<SegmentKey, Arc<File>>,
    /// The segments whose files were removed or replaced behind the node's back, and when that was noticed.
    vanished: BTreeMap<SegmentKey, Instant>,
    /// Files are evicted in turn, so that a hit has nothing to record.
    last_evicted: Option<SegmentKey>,
}

impl Table {
    /// Returns the file that follows `previous`. The first file follows the last one.
    fn after(&self, previous: Option<SegmentKey>) -> Option<(SegmentKey, Arc<File>)> {
        let start = previous.map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.files.range((start, Bound::Unbounded)).next();
        let (key, file) = next.or(self.files.first_key_value())?;
        Some((*key, file.clone()))
    }
}

impl Default for OpenFiles {
    fn default() -> OpenFiles {
        OpenFiles {
            table: RwLock::default(),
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

    /// Returns the file that follows `previous`. The first file follows the last one.
    pub(crate) fn after(&self, previous: Option<SegmentKey>) -> Option<(SegmentKey, Arc<File>)> {
        self.read().after(previous)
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

    /// Records that the file of a segment is gone, for its store to deal with.
    pub(crate) fn set_vanished(&self, key: SegmentKey) {
        self.write().vanished.entry(key).or_insert_with(now);
    }

    pub(crate) fn clear_vanished(&self, key: SegmentKey) {
        self.write().vanished.remove(&key);
    }

    pub(crate) fn has_vanished(&self, key: SegmentKey) -> bool {
        self.read().vanished.contains_key(&key)
    }

    /// Returns the ids of a store's segments that have vanished, and when that was noticed.
    pub(crate) fn vanished(&self, store: usize, class: Class) -> Vec<(u32, Instant)> {
        let table = self.read();
        let segments = table
            .vanished
            .range((store, class, 0)..=(store, class, u32::MAX));
        segments
            .map(|((_, _, id), noticed)| (*id, *noticed))
            .collect()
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

    /// Takes a file out of the table if it has too many.
    fn take_excess(&self) -> Option<Arc<File>> {
        let mut table = self.write();
        if table.files.len() <= self.limit.load(Ordering::Relaxed) {
            return None;
        }
        let (key, _) = table.after(table.last_evicted)?;
        table.last_evicted = Some(key);
        table.files.remove(&key)
    }

    fn read(&self) -> RwLockReadGuard<'_, Table> {
        self.table.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Table> {
        self.table.write().unwrap_or_else(PoisonError::into_inner)
    }
}
