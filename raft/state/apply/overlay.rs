//! A write buffer over the store, so that the commands of a batch can read each other's unwritten changes.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::Result;
use crate::state::kv::{Batch, Reader, Slice, Visit, scan_with_changes};

/// The rows that the state machine adds to each batch: the applied state and the digest.
const BOOKKEEPING_ROWS: usize = 2;

/// The rows of `base` with buffered changes on top.
pub struct Overlay<'a, R> {
    base: &'a R,
    changes: BTreeMap<Slice, Option<Slice>>,
}

impl<'a, R: Reader> Overlay<'a, R> {
    /// Creates an overlay without changes.
    pub fn new(base: &'a R) -> Self {
        Self {
            base,
            changes: BTreeMap::new(),
        }
    }

    /// Sets a row.
    pub fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        debug_assert!(!value.is_empty(), "an empty value is a tombstone");
        self.changes.insert(key.into(), Some(value.into()));
    }

    /// Deletes a row.
    pub fn delete(&mut self, key: Vec<u8>) {
        self.changes.insert(key.into(), None);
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
        match self.changes.get(key) {
            Some(change) => Ok(change.clone()),
            None => self.base.get(key),
        }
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
            visit,
        )
    }
}
