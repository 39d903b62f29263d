//! A write buffer over the store, so that the commands of a batch can read each other's unwritten changes.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use crate::Result;
use crate::state::kv::{Batch, Reader, Slice, Visit};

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
        self.changes.insert(key.into(), Some(value.into()));
    }

    /// Deletes a row.
    pub fn delete(&mut self, key: Vec<u8>) {
        self.changes.insert(key.into(), None);
    }

    /// Returns the changes as a batch, with one change per row.
    pub fn into_batch(self) -> Batch {
        Batch {
            changes: self.changes.into_iter().collect(),
        }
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
        let mut changes = self
            .changes
            .range::<[u8], _>((Bound::Included(start), Bound::Excluded(end)))
            .peekable();
        let mut has_stopped = false;
        self.base
            .scan_with_tombstones(start, end, &mut |key, value| {
                let mut is_hidden = false;
                while let Some((changed_key, change)) =
                    changes.next_if(|(changed_key, _)| changed_key.as_ref() <= key)
                {
                    is_hidden = changed_key.as_ref() == key;
                    if let Some(value) = change
                        && visit(changed_key, value)?.is_break()
                    {
                        has_stopped = true;
                        return Ok(ControlFlow::Break(()));
                    }
                }
                if !is_hidden && visit(key, value)?.is_break() {
                    has_stopped = true;
                    return Ok(ControlFlow::Break(()));
                }
                Ok(ControlFlow::Continue(()))
            })?;
        if has_stopped {
            return Ok(());
        }
        for (changed_key, change) in changes {
            if let Some(value) = change
                && visit(changed_key, value)?.is_break()
            {
                break;
            }
        }
        Ok(())
    }
}
