//! The interface to the key-value store that holds the metadata: an ordered map from bytes to bytes.
//!
//! A [`Batch`] is atomic, both in visibility and across crashes. A crash loses only a suffix of the batches written
//! since the last [`Kv::persist`]. A *snapshot* shows the rows at one point in time, and is not a Raft snapshot. Rows
//! are consistent with each other only when read through one snapshot. A damaged store returns errors, never wrong
//! rows, until [`Kv::replace`] replaces its rows.
//!
//! A deleted row leaves a tombstone until the store's background merges drop it, and scans step over tombstones. A
//! tombstone is stored as an empty value, which no real row has, so that a [`ScanBudget`] can count tombstones and
//! pause a scan among them.
//!
//! One thread writes; any number read. All calls may block, so they belong on OS threads of their own.

mod disk;
mod gaps;
pub mod legacy;
mod memory;
mod write_behind;
mod yielding;

#[cfg(test)]
mod tests;

use std::ops::ControlFlow;

/// A row's key or value: reference-counted bytes.
pub use lsm_tree::Slice;

pub use self::disk::{DiskKv, StoreMemory};
pub use self::memory::MemoryKv;
pub use self::write_behind::{LayeredSnapshot, WriteBehind};
pub(crate) use self::yielding::Yielder;
use crate::Result;

/// A view of a store of any type, which can be kept between reads.
pub type Snapshot = Box<dyn Reader + Send>;

/// A scan's callback, which receives each row's key and value. `Break` ends the scan.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>> + 'a;

/// A consistent view of all rows.
pub trait Reader {
    /// The value of one row.
    fn get(&self, key: &[u8]) -> Result<Option<Slice>>;

    /// Calls `visit` with the rows from `start` (inclusive) to `end` (exclusive), in order, until it breaks.
    fn scan(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<()> {
        self.scan_with_tombstones(start, end, &mut |key, value| {
            if value.is_empty() {
                Ok(ControlFlow::Continue(()))
            } else {
                visit(key, value)
            }
        })
    }

    /// Like [`Reader::scan`], but also visits tombstones, with an empty value. Each member's store drops its tombstones
    /// at different times, so apply must not use this method.
    fn scan_with_tombstones(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<()>;
}

impl<R: Reader + ?Sized> Reader for Box<R> {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>> {
        (**self).get(key)
    }

    fn scan_with_tombstones(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<()> {
        (**self).scan_with_tombstones(start, end, visit)
    }
}

/// Scans `base` as if `changes` had been written to it. The changes must be sorted by key, and lie between `start` and
/// `end`.
pub(crate) fn scan_with_changes<'a>(
    base: &impl Reader,
    changes: impl Iterator<Item = (&'a Slice, &'a Option<Slice>)>,
    start: &[u8],
    end: &[u8],
    visit: &mut Visit<'_>,
) -> Result<()> {
    let mut changes = changes
        .map(|(key, value)| (&key[..], value.as_deref().unwrap_or_default()))
        .peekable();

    let mut flow = ControlFlow::Continue(());
    base.scan_with_tombstones(start, end, &mut |key, value| {
        while let Some((changed_key, new_value)) =
            changes.next_if(|(changed_key, _)| *changed_key <= key)
        {
            flow = visit(changed_key, new_value)?;
            let replaces_row = changed_key == key;
            if flow.is_break() || replaces_row {
                return Ok(flow);
            }
        }
        flow = visit(key, value)?;
        Ok(flow)
    })?;

    // Visit the changes that come after the last row of `base`.
    while flow.is_continue()
        && let Some((key, value)) = changes.next()
    {
        flow = visit(key, value)?;
    }
    Ok(())
}

/// Limits one chunk of a long scan. When the budget is used up, the scan yields its thread to other reads.
#[derive(Clone, Copy, Debug)]
pub struct ScanBudget {
    /// Number of rows and tombstones that may still be read. A long row counts once more for each KiB.
    pub rows_left: usize,
}

impl Default for ScanBudget {
    fn default() -> Self {
        Self {
            rows_left: crate::limits::ROWS_PER_TURN,
        }
    }
}

impl ScanBudget {
    /// Like [`Reader::scan`]. If the budget runs out before the scan ends, returns the `start` of the next chunk.
    pub fn scan(
        &mut self,
        reader: &impl Reader,
        start: &[u8],
        end: &[u8],
        visit: &mut Visit<'_>,
    ) -> Result<Option<Vec<u8>>> {
        let mut resume = None;
        reader.scan_with_tombstones(start, end, &mut |key, value| {
            if self.rows_left == 0 {
                resume = Some(key.to_vec());
                return Ok(ControlFlow::Break(()));
            }

            let cost_rows = 1 + (key.len() + value.len()) / 1024;
            self.rows_left = self.rows_left.saturating_sub(cost_rows);
            if value.is_empty() {
                Ok(ControlFlow::Continue(()))
            } else {
                visit(key, value)
            }
        })?;
        Ok(resume)
    }
}

/// An ordered key-value store with atomic batches and snapshots.
pub trait Kv: Send + Sync + 'static {
    /// A consistent view of the store.
    type Snapshot: Reader + Send;

    /// Returns a snapshot of the rows as of the last write. The snapshot keeps its write buffers and tables alive.
    fn snapshot(&self) -> Self::Snapshot;

    /// Returns the last applied state row that an earlier process wrote, if it is known. That row may be newer than the
    /// stored rows. Comparing it with the Raft log reveals whether the log has been rolled back to an older state.
    fn last_written(&self) -> Option<Slice> {
        None
    }

    /// Writes a batch atomically. It is certain to survive a crash only after [`Kv::persist`].
    fn write(&self, batch: Batch) -> Result<()>;

    /// Tells the simulator's checks about a batch that is now visible to readers, but will be written later.
    #[cfg(sim)]
    fn note_staged(&self, _batch: &Batch) {}

    /// Makes all earlier writes survive a crash. After [`crate::Error::StoreFull`] the store remains usable.
    fn persist(&self) -> Result<()>;

    /// Returns the free space that the store needs in order to drop its deleted rows, in bytes, beyond the space that
    /// it already occupies.
    fn wanted_room_bytes(&self) -> u64 {
        0
    }

    /// Reads all files from the disk, bypassing any cache, and verifies their checksums.
    fn scrub(&self) -> Result<()> {
        Ok(())
    }

    /// Durably replaces all rows with `rows`, whose keys must ascend. Readers, and the store after a restart, see
    /// either all old rows or all new rows, even if this call fails. An error from `rows` leaves the store usable.
    fn replace(&self, rows: &mut dyn Iterator<Item = Result<(Vec<u8>, Vec<u8>)>>) -> Result<()>;
}

/// Rows to write together. A later change of a key overrides an earlier one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// The key, and its new value or `None` to delete the row.
    pub changes: Vec<(Slice, Option<Slice>)>,
}

impl Batch {
    /// Sets a row. The value must not be empty.
    pub fn put(&mut self, key: impl Into<Slice>, value: impl Into<Slice>) {
        self.changes.push((key.into(), Some(value.into())));
    }

    /// Deletes a row.
    pub fn delete(&mut self, key: impl Into<Slice>) {
        self.changes.push((key.into(), None));
    }

    /// Whether the batch has no changes.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }
}
