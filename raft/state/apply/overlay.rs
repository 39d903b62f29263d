//! A write buffer over the store, so that the commands of a batch can read each other's unwritten changes.
//!
//! The buffer also measures the work of the batch, by counting the rows that are read and written.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Bound;

use crate::Result;
use crate::limits::ROW_WORK_BYTES;
use crate::state::kv::{Batch, Reader, Slice, Visit, scan_with_changes};

/// The number of rows that the state machine adds to each batch: the applied state, and the
/// [digest](crate::consensus::recovery::freshness::digest), a running hash of the applied log entries.
const BOOKKEEPING_ROWS: usize = 2;

/// The rows of `base` with buffered changes on top.
pub struct Overlay<'a, R> {
    base: &'a R,
    changes: BTreeMap<Slice, Option<Slice>>,
    work_bytes: Cell<u64>,
}

impl<'a, R: Reader> Overlay<'a, R> {
    /// Creates an overlay without changes.
    pub fn new(base: &'a R) -> Self {
        Self {
            base,
            changes: BTreeMap::new(),
            work_bytes: Cell::new(0),
        }
    }

    /// Sets a row.
    pub fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        debug_assert!(!value.is_empty(), "an empty value is a tombstone");
        self.count_row(key.len() + value.len());
        self.changes.insert(key.into(), Some(value.into()));
    }

    /// Deletes a row.
    pub fn delete(&mut self, key: Vec<u8>) {
        self.count_row(key.len());
        self.changes.insert(key.into(), None);
    }

    /// Returns the work so far: the size of all rows that were read or written, plus [`ROW_WORK_BYTES`] for each row.
    ///
    /// Scanned tombstones count too, and each node's store drops them at different times, so the result differs between
    /// nodes. No outcome or row may depend on it.
    pub fn work_bytes(&self) -> u64 {
        self.work_bytes.get()
    }

    fn count_row(&self, bytes: usize) {
        self.work_bytes
            .update(|work| work + ROW_WORK_BYTES + bytes as u64);
    }

    /// Returns the changes as a batch, with one change per row.
    pub fn into_batch(self) -> Batch {
        let mut changes = Vec::with_capacity(self.changes.len() + BOOKKEEPING_ROWS);
        changes.extend(self.changes);
        Batch { changes }
    }
}

impl<R: Reader> Reader for Overlay<'_, R> {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>> {
        let value = match self.changes.get(key) {
            Some(change) => change.clone(),
            None => self.base.get(key)?,
        };
        self.count_row(key.len() + value.as_ref().map_or(0, |value| value.len()));
        Ok(value)
    }

    fn scan_with_tombstones(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<()> {
        if start >= end {
            return Ok(());
        }

        let range = (Bound::Included(start), Bound::Excluded(end));
        scan_with_changes(
            self.base,
            self.changes.range::<[u8], _>(range),
            start,
            end,
            &mut |key, value| {
                self.count_row(key.len() + value.len());
                visit(key, value)
            },
        )
    }
}
