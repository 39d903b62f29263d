//! An in-memory key-value store for tests and the simulator, with the same crash guarantees as the on-disk store.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::{Batch, Kv, Reader, Slice, Visit};
use crate::{Error, Result};

type Rows = BTreeMap<Slice, Slice>;

/// A store that keeps its rows in a map. Snapshots share the map, so a write copies the map while a snapshot exists.
#[derive(Default)]
pub struct MemoryKv {
    state: Mutex<Contents>,
}

#[derive(Default)]
struct Contents {
    rows: Arc<Rows>,
    persisted: Arc<Rows>,
    /// Batches written since `persisted` was taken, oldest first.
    pending: Vec<Batch>,
    /// Whether writes fail until the rows are replaced.
    is_damaged: bool,
    /// The rows including the batches that are staged in front of this store; `None` until a batch has been staged.
    #[cfg(sim)]
    staged: Option<Arc<Rows>>,
}

impl MemoryKv {
    /// An empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes writes fail until the rows are replaced, as after a merge of the on-disk store has hit a bad sector.
    pub fn damage(&self) {
        self.state().is_damaged = true;
    }

    /// Number of batches that a crash may lose.
    pub fn unpersisted(&self) -> usize {
        self.state().pending.len()
    }

    /// Returns the store as a machine crash would leave it: all persisted rows, plus the first `keep` later batches.
    pub fn crash(&self, keep: usize) -> Self {
        let state = self.state();
        let mut rows = state.persisted.clone();
        for batch in state.pending.iter().take(keep) {
            apply_batch(&mut rows, batch);
        }
        Self {
            state: Mutex::new(Contents {
                persisted: rows.clone(),
                rows,
                ..Contents::default()
            }),
        }
    }

    /// An independent store with the current rows, all of them persisted.
    pub fn fork(&self) -> Self {
        let rows = self.state().rows.clone();
        Self {
            state: Mutex::new(Contents {
                persisted: rows.clone(),
                rows,
                ..Contents::default()
            }),
        }
    }

    /// An independent store with the rows that the node's readers see, which include the staged batches.
    #[cfg(sim)]
    pub fn fork_with_staged(&self) -> Self {
        let fork = self.fork();
        if let Some(rows) = &self.state().staged {
            let mut state = fork.state();
            state.rows = rows.clone();
            state.persisted = rows.clone();
        }
        fork
    }

    /// Forgets the batches that an earlier process has staged.
    #[cfg(sim)]
    pub fn forget_staged(&self) {
        self.state().staged = None;
    }

    fn state(&self) -> MutexGuard<'_, Contents> {
        self.state.lock()
    }
}

fn apply_batch(rows: &mut Arc<Rows>, batch: &Batch) {
    let rows = Arc::make_mut(rows);
    for (key, value) in &batch.changes {
        rows.insert(key.clone(), value.clone().unwrap_or_else(Slice::empty));
    }
}

impl Kv for MemoryKv {
    type Snapshot = MemorySnapshot;

    fn snapshot(&self) -> MemorySnapshot {
        MemorySnapshot {
            rows: self.state().rows.clone(),
        }
    }

    fn write(&self, batch: Batch) -> Result<()> {
        let mut state = self.state();
        if state.is_damaged {
            return Err(Error::StoreDamaged("injected fault".to_owned()));
        }
        apply_batch(&mut state.rows, &batch);
        state.pending.push(batch);
        Ok(())
    }

    #[cfg(sim)]
    fn note_staged(&self, batch: &Batch) {
        let Contents { rows, staged, .. } = &mut *self.state();
        let staged = Arc::make_mut(staged.get_or_insert_with(|| rows.clone()));
        for (key, value) in &batch.changes {
            match value {
                Some(value) => staged.insert(key.clone(), value.clone()),
                None => staged.remove(key),
            };
        }
    }

    fn persist(&self) -> Result<()> {
        let mut state = self.state();
        // Drop the tombstones, as a merge of the on-disk store would.
        Arc::make_mut(&mut state.rows).retain(|_, value| !value.is_empty());
        state.persisted = state.rows.clone();
        state.pending.clear();
        Ok(())
    }

    fn replace(&self, rows: &mut dyn Iterator<Item = Result<(Vec<u8>, Vec<u8>)>>) -> Result<()> {
        #[cfg(sim)]
        self.forget_staged();
        let new: Result<Rows> = rows
            .map(|row| row.map(|(key, value)| (key.into(), value.into())))
            .collect();

        let mut state = self.state();
        state.rows = Arc::new(new?);
        state.is_damaged = false;
        state.persisted = state.rows.clone();
        state.pending.clear();
        Ok(())
    }
}

/// The rows at one point in time.
pub struct MemorySnapshot {
    rows: Arc<Rows>,
}

impl Reader for MemorySnapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>> {
        Ok(self
            .rows
            .get(key)
            .filter(|value| !value.is_empty())
            .cloned())
    }

    fn scan_with_tombstones(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<()> {
        if start >= end {
            return Ok(());
        }
        let range = (Bound::Included(start), Bound::Excluded(end));
        for (key, value) in self.rows.range::<[u8], _>(range) {
            if visit(key, value)?.is_break() {
                break;
            }
        }
        Ok(())
    }
}
