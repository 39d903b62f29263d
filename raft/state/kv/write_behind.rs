//! Keeps the latest batches in memory in front of the store, so that apply need not wait for the store's writes.
//!
//! A batch is visible to all readers once it is [staged](WriteBehind::stage). Another thread writes the staged batches
//! to the store in order, merging several batches into one. A crash loses the staged batches like any unsynced write,
//! and replaying the Raft log restores them.
//!
//! Invariant: the store holds a prefix of the sequence of batches, and every later batch is staged.
//!
//! The store's first error *closes* it: all reads and writes then fail until the store is rebuilt and
//! [reopened](WriteBehind::reopen).

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::hash::BuildHasher;
use std::ops::{ControlFlow, Range};
use std::sync::{Arc, OnceLock};

use engine::FixedState;
use engine::io::preemption_point;
use hashbrown::HashSet;
use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;
use tokio::sync::Notify;

use super::gaps::{Gaps, key_after};
use super::{Batch, Kv, Reader, Slice, Visit, scan_with_changes};
use crate::limits::{GAPS_MAX, ROWS_PER_TURN, STAGED_BATCHES, STAGED_BYTES, STORE_WRITE_BYTES};
use crate::{Error, Result};

/// Greater than the key of any row.
const END_OF_KEYS: [u8; 1] = [u8::MAX];

const CLOSED: Error = Error::Unavailable(crate::error::REBUILDING);

type RowChange = (Slice, Option<Slice>);

/// A staged batch.
struct Layer {
    /// Sorted by key, with one change per row.
    changes: Vec<RowChange>,
    bytes: usize,
    /// The [`filter_bit`] of each key. There are many layers only while the layers are small, and the filter then lets
    /// a read skip most of them.
    filter: u128,
}

fn filter_bit(key: &[u8]) -> u128 {
    1 << (FixedState.hash_one(key) % u64::from(u128::BITS))
}

impl Layer {
    fn of(batch: Batch) -> Layer {
        let mut changes = batch.changes;
        sort_keeping_latest(&mut changes);
        let sizes = changes
            .iter()
            .map(|(key, value)| key.len() + value.as_deref().map_or(0, <[u8]>::len));
        Layer {
            bytes: sizes.sum(),
            filter: changes
                .iter()
                .fold(0, |filter, (key, _)| filter | filter_bit(key)),
            changes,
        }
    }

    /// Returns the position of the first change whose key is not less than `key`.
    fn position(&self, key: &[u8]) -> usize {
        self.changes
            .partition_point(|(changed_key, _)| changed_key[..] < *key)
    }
}

/// Sorts changes by key, and keeps only the last change of each row.
fn sort_keeping_latest(changes: &mut Vec<RowChange>) {
    changes.sort_by(|(a, _), (b, _)| a.cmp(b));
    changes.dedup_by(|(later_key, later_value), (key, value)| {
        let is_same_row = later_key == key;
        if is_same_row {
            *value = later_value.take();
        }
        is_same_row
    });
}

/// Merges the layers into one batch with the last change of each row. Most rows of a small batch are bookkeeping that
/// the next batch overwrites, so merging saves many writes.
fn merge(layers: &VecDeque<Arc<Layer>>) -> Batch {
    if layers.len() == 1 {
        let changes = layers[0].changes.clone();
        return Batch { changes };
    }

    let count = layers.iter().map(|layer| layer.changes.len()).sum();
    let mut seen = HashSet::with_capacity_and_hasher(count, FixedState);
    let mut changes = Vec::with_capacity(count);
    for (key, value) in layers.iter().rev().flat_map(|layer| &layer.changes) {
        if seen.insert(&key[..]) {
            changes.push((key.clone(), value.clone()));
        }
    }
    Batch { changes }
}

struct Staged {
    /// Oldest first. Snapshots share the list.
    layers: Arc<VecDeque<Arc<Layer>>>,
    /// The sequence number of the last change of the rows.
    sequence: u64,
    /// Why the store is closed, if it is. Snapshots share this cell, and reopening replaces it, so snapshots from
    /// before a rebuild stay closed.
    damage: Arc<OnceLock<Error>>,
    /// The known [gaps](super::gaps), which are long runs of tombstones. Snapshots share them too.
    gaps: Arc<Gaps>,
    measurement: Measurement,
}

/// Whether a run of tombstones is being measured.
enum Measurement {
    Idle,
    /// No row in this range was written since the measurement began.
    Running(Range<Slice>),
    /// All rows are being replaced.
    Forbidden,
}

impl Staged {
    fn bytes(&self) -> usize {
        self.layers.iter().map(|layer| layer.bytes).sum()
    }

    /// Removes the key of a new row from any gap that contains it, including the gap that is being measured.
    fn note_row(&mut self, key: &Slice) {
        if self.gaps.contains(key) {
            Arc::make_mut(&mut self.gaps).split_at(key);
        }
        if let Measurement::Running(unwritten) = &mut self.measurement
            && unwritten.contains(key)
        {
            unwritten.end = key.clone();
        }
    }
}

/// A store and the batches that are still to be written to it. One thread stages batches, and one writes them.
pub struct WriteBehind<K> {
    store: Arc<K>,
    staged: RwLock<Staged>,
    /// Held while batches are written to the store.
    writing: Mutex<()>,
    written: Notify,
    /// The first keys of the long runs of tombstones that scans have met.
    reported_runs: flume::Receiver<Vec<u8>>,
}

impl<K: Kv> WriteBehind<K> {
    /// Wraps a store, which must not be changed in any other way from now on.
    pub fn new(store: Arc<K>) -> WriteBehind<K> {
        let (reports, reported_runs) = flume::bounded(GAPS_MAX);
        let staged = Staged {
            layers: Arc::default(),
            sequence: 0,
            damage: Arc::default(),
            gaps: Arc::new(Gaps::new(reports)),
            measurement: Measurement::Idle,
        };
        WriteBehind {
            store,
            staged: RwLock::new(staged),
            reported_runs,
            writing: Mutex::default(),
            written: Notify::new(),
        }
    }

    /// Returns a view of the rows that includes all staged batches.
    pub fn snapshot(&self) -> LayeredSnapshot<K::Snapshot> {
        // Holding the lock ensures that the store's snapshot contains no batch that is newer than these layers.
        let staged = self.staged.read();
        LayeredSnapshot {
            rows: Layers {
                base: self.store.snapshot(),
                layers: staged.layers.clone(),
            },
            gaps: staged.gaps.clone(),
            damage: staged.damage.clone(),
            sequence: staged.sequence,
        }
    }

    /// Returns the store itself, which may be changed only between [`WriteBehind::close`] and [`WriteBehind::reopen`].
    pub fn store(&self) -> &Arc<K> {
        &self.store
    }

    /// Returns why the store is closed, if it is.
    pub fn damage(&self) -> Option<Error> {
        self.staged.read().damage.get().cloned()
    }

    /// Makes all reads and writes fail. Blocks until no write is in flight.
    pub fn close(&self, cause: Error) {
        self.staged.read().damage.get_or_init(|| cause);
        self.written.notify_waiters();
        drop(self.writing.lock());
    }

    /// Discards the staged batches, and serves the rows that the store has now.
    pub fn reopen(&self) {
        let mut staged = self.staged.write();
        staged.layers = Arc::default();
        staged.damage = Arc::default();
        staged.sequence += 1;
        staged.measurement = Measurement::Idle;
        Arc::make_mut(&mut staged.gaps).clear();
    }

    /// Returns a number that grows by one with each staged batch, and with each replacement of the rows.
    pub fn sequence(&self) -> u64 {
        self.staged.read().sequence
    }

    /// Waits until another batch may be staged.
    pub async fn wait_for_room(&self) -> Result<()> {
        self.wait_until(|staged| {
            let has_room = staged.layers.len() < STAGED_BATCHES && staged.bytes() < STAGED_BYTES;
            engine::reach!("apply-waits-for-the-store", !has_room);
            has_room
        })
        .await
    }

    /// Makes a batch visible to all later snapshots.
    pub fn stage(&self, batch: Batch) {
        #[cfg(sim)]
        self.store.note_staged(&batch);
        let layer = Arc::new(Layer::of(batch));
        let mut staged = self.staged.write();
        for (key, value) in &layer.changes {
            if value.is_some() {
                staged.note_row(key);
            }
        }
        Arc::make_mut(&mut staged.layers).push_back(layer);
        staged.sequence += 1;
    }

    /// Whether enough is staged to justify waking the writing thread. This becomes true well before staging has to
    /// wait.
    pub fn is_write_due(&self) -> bool {
        let staged = self.staged.read();
        staged.layers.len() > STAGED_BATCHES / 2 || staged.bytes() >= STORE_WRITE_BYTES
    }

    /// Writes all staged batches to the store as one batch. Blocks the calling thread.
    ///
    /// # Errors
    /// Fails if the store is closed. An error from the store closes it.
    pub fn write_staged(&self) -> Result<()> {
        let _writing = self.writing.lock();
        if self.damage().is_some() {
            self.written.notify_waiters();
            return Err(CLOSED);
        }

        let layers = self.staged.read().layers.clone();
        if layers.is_empty() {
            return Ok(());
        }

        // Readers and staging continue during the write. Afterwards, remove only the layers that were written.
        let result = self.store.write(merge(&layers));
        let mut staged = self.staged.write();
        match &result {
            Ok(()) => drop(Arc::make_mut(&mut staged.layers).drain(..layers.len())),
            Err(error) => {
                staged.damage.get_or_init(|| error.clone());
            }
        }
        drop(staged);

        self.written.notify_waiters();
        result
    }

    /// Waits until the batches up to a [sequence number](WriteBehind::sequence) are in the store.
    async fn flush(&self, sequence: u64) -> Result<()> {
        self.wait_until(|staged| staged.sequence - staged.layers.len() as u64 >= sequence)
            .await
    }

    /// Makes the batches up to a [sequence number](WriteBehind::sequence) survive a crash of the machine. The caller
    /// must have woken the writing thread since those batches were staged. Blocks the calling thread.
    pub async fn persist(&self, sequence: u64) -> Result<()> {
        self.flush(sequence).await?;
        let damage = self.staged.read().damage.clone();
        guarded(&damage, || self.store.persist())
    }

    /// Waits until all staged batches are in the store, then lets `replace` change the store directly. Only the thread
    /// that stages batches may call this, and it must have woken the writing thread first.
    pub async fn replace_with<T>(&self, replace: impl FnOnce(&K) -> Result<T>) -> Result<T> {
        self.flush(self.sequence()).await?;

        // The gaps describe the old rows. Forbid measurements first, so that no gap is added after they are cleared.
        self.staged.write().measurement = Measurement::Forbidden;
        Arc::make_mut(&mut self.staged.write().gaps).clear();
        let result = replace(&self.store);

        let mut staged = self.staged.write();
        staged.sequence += 1;
        staged.measurement = Measurement::Idle;
        result
    }

    /// Turns the runs of tombstones that scans report into gaps, until the store is dropped. This function blocks, so
    /// it needs a thread of its own. Only one thread may run it.
    pub async fn find_gaps(self: Arc<Self>) {
        let reported_runs = self.reported_runs.clone();
        let weak = Arc::downgrade(&self);
        drop(self);

        while let Ok(first_key) = reported_runs.recv_async().await {
            let mut next = Some(Slice::from(first_key));
            while let Some(start) = next.take()
                && let Some(kv) = weak.upgrade()
                && let Some(snapshot) = kv.begin_measurement(&start)
            {
                preemption_point().await;
                match kv.finish_measurement(&snapshot, &start) {
                    Ok(continuation) => next = continuation,
                    Err(error) => {
                        tracing::warn!(%error, "cannot scan the deleted rows of the metadata, so \
                             listings may be slower")
                    }
                }
            }
        }
    }

    /// Returns the snapshot in which to measure the run of tombstones at `start`; `None` while the rows are being
    /// replaced.
    fn begin_measurement(&self, start: &Slice) -> Option<LayeredSnapshot<K::Snapshot>> {
        match &mut self.staged.write().measurement {
            Measurement::Forbidden => return None,
            measurement => *measurement = Measurement::Running(start.clone()..END_OF_KEYS.into()),
        }
        Some(self.snapshot())
    }

    /// Records a limited number of tombstones, beginning at `start`, as a gap. Returns the key at which the run may
    /// continue.
    fn finish_measurement(
        &self,
        snapshot: &LayeredSnapshot<K::Snapshot>,
        start: &Slice,
    ) -> Result<Option<Slice>> {
        let mut last_tombstone = Vec::new();
        let mut count = 0;
        let mut visit = |key: &[u8], value: &[u8]| {
            if !value.is_empty() || count == ROWS_PER_TURN {
                return Ok(ControlFlow::Break(()));
            }
            key.clone_into(&mut last_tombstone);
            count += 1;
            Ok(ControlFlow::Continue(()))
        };
        snapshot
            .gaps
            .scan(&snapshot.rows, start, &END_OF_KEYS, |_| (), &mut visit)?;
        let end = key_after(&last_tombstone);

        // Rows may have been written since the snapshot was taken, so end the gap before the first of them.
        let mut staged = self.staged.write();
        let Measurement::Running(unwritten) = &staged.measurement else {
            return Ok(None);
        };
        let gap_end = end.clone().min(unwritten.end.clone());
        Arc::make_mut(&mut staged.gaps).insert(start.clone(), gap_end);
        staged.measurement = Measurement::Idle;
        Ok((count == ROWS_PER_TURN).then_some(end))
    }

    /// Waits until the writing thread has made `is_reached` true. There is no timeout: if that thread hangs, the disk's
    /// monitor reports it, and requests fail at their own deadlines.
    async fn wait_until(&self, is_reached: impl Fn(&Staged) -> bool) -> Result<()> {
        loop {
            let written = self.written.notified();
            if self.staged.read().damage.get().is_some() {
                return Err(CLOSED);
            }
            if is_reached(&self.staged.read()) {
                return Ok(());
            }
            written.await;
        }
    }
}

/// The rows of a [`WriteBehind`] at one point in time.
pub struct LayeredSnapshot<S> {
    rows: Layers<S>,
    gaps: Arc<Gaps>,
    damage: Arc<OnceLock<Error>>,
    sequence: u64,
}

/// Calls `access` unless the store is closed, and closes the store if it turns out to be damaged.
fn guarded<T>(damage: &OnceLock<Error>, access: impl FnOnce() -> Result<T>) -> Result<T> {
    if damage.get().is_some() {
        return Err(CLOSED);
    }
    match access() {
        Err(error @ Error::StoreDamaged(_)) => {
            damage.get_or_init(|| error);
            Err(CLOSED)
        }
        result => result,
    }
}

impl<S> LayeredSnapshot<S> {
    /// The view includes all changes up to this [sequence number](WriteBehind::sequence).
    pub fn sequence(&self) -> u64 {
        self.sequence
    }
}

impl<S: Reader> Reader for LayeredSnapshot<S> {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>> {
        guarded(&self.damage, || self.rows.get(key))
    }

    fn scan_with_tombstones(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<()> {
        let report = |first_key: &[u8]| self.gaps.report(first_key);
        guarded(&self.damage, || {
            self.gaps.scan(&self.rows, start, end, report, visit)
        })
    }
}

/// A view of the store, and the staged batches on top of it.
struct Layers<S> {
    base: S,
    layers: Arc<VecDeque<Arc<Layer>>>,
}

impl<S: Reader> Reader for Layers<S> {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>> {
        let bit = filter_bit(key);
        for layer in self.layers.iter().rev() {
            if layer.filter & bit != 0
                && let Some((changed_key, value)) = layer.changes.get(layer.position(key))
                && changed_key[..] == *key
            {
                return Ok(value.clone());
            }
        }
        self.base.get(key)
    }

    fn scan_with_tombstones(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<()> {
        let mut merged = MergedChanges::default();
        for layer in self.layers.iter() {
            let range = layer.position(start)..layer.position(end);
            if !range.is_empty() {
                merged.runs.push(&layer.changes[range]);
            }
        }

        if merged.runs.is_empty() {
            return self.base.scan_with_tombstones(start, end, visit);
        }
        engine::reach!("scan-includes-staged-rows");
        scan_with_changes(&self.base, merged, start, end, visit)
    }
}

/// Yields the latest change of each row, in the order of the keys.
#[derive(Default)]
struct MergedChanges<'a> {
    /// The remaining changes of each layer, oldest layer first.
    runs: SmallVec<&'a [RowChange], 4>,
}

impl<'a> Iterator for MergedChanges<'a> {
    type Item = (&'a Slice, &'a Option<Slice>);

    fn next(&mut self) -> Option<Self::Item> {
        let heads = self
            .runs
            .iter()
            .copied()
            .filter_map(<[RowChange]>::first)
            .enumerate();
        let (_, (key, value)) = heads.min_by_key(|(layer, (key, _))| (key, Reverse(*layer)))?;

        for run in &mut self.runs {
            if let Some(((first_key, _), rest)) = run.split_first()
                && first_key == key
            {
                *run = rest;
            }
        }
        Some((key, value))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_lite::future::{block_on, poll_once};
    use proptest::prelude::*;

    use super::*;
    use crate::state::kv::MemoryKv;

    fn batch_of(changes: &[(u8, Option<u8>)]) -> Batch {
        let mut batch = Batch::default();
        for (key, value) in changes {
            match value {
                Some(value) => batch.put([*key], [*value]),
                None => batch.delete([*key]),
            }
        }
        batch
    }

    /// Returns the first `limit` rows from `start` to `end`.
    fn scan(reader: &impl Reader, start: u8, end: u8, limit: usize) -> Vec<(u8, u8)> {
        let mut rows = Vec::new();
        let mut visit = |key: &[u8], value: &[u8]| {
            rows.push((key[0], value[0]));
            if rows.len() == limit {
                Ok(ControlFlow::Break(()))
            } else {
                Ok(ControlFlow::Continue(()))
            }
        };
        reader.scan(&[start], &[end], &mut visit).unwrap();
        rows
    }

    proptest! {
        #[test]
        fn every_snapshot_equals_that_of_a_store_which_is_written_at_once(
            steps in prop::collection::vec(
                (prop::collection::vec((0..12_u8, any::<Option<u8>>()), 0..8), prop::bool::weighted(0.25), 0..12_u8),
                1..24,
            ),
            start in 0..6_u8,
            end in 3..13_u8,
            limit in 1..12_usize,
        ) {
            let model = MemoryKv::new();
            let rows = WriteBehind::new(Arc::new(MemoryKv::new()));
            let mut snapshots = Vec::new();
            for (changes, is_written, run_start) in steps {
                model.write(batch_of(&changes)).unwrap();
                let run_start = Slice::from([run_start]);
                let measured = rows.begin_measurement(&run_start).unwrap();
                rows.stage(batch_of(&changes));
                rows.finish_measurement(&measured, &run_start).unwrap();
                if is_written {
                    rows.write_staged().unwrap();
                }
                snapshots.push((rows.snapshot(), model.snapshot()));
            }
            for (found, expected) in snapshots {
                prop_assert_eq!(scan(&found, start, end, limit), scan(&expected, start, end, limit));
                for key in 0..12 {
                    prop_assert_eq!(found.get(&[key]), expected.get(&[key]));
                }
            }
        }
    }

    /// Regression: each listing of an emptied prefix stepped over all its tombstones.
    #[test]
    fn only_the_first_scan_steps_over_a_long_run_of_tombstones() {
        let rows = Arc::new(WriteBehind::new(Arc::new(MemoryKv::new())));
        let mut deletes = Batch::default();
        for number in 0..10_000_u16 {
            deletes.delete(number.to_be_bytes());
        }
        rows.stage(deletes);
        let count_steps = || {
            let mut steps = 0;
            let mut visit = |_: &[u8], _: &[u8]| {
                steps += 1;
                Ok(ControlFlow::Continue(()))
            };
            rows.snapshot()
                .scan_with_tombstones(&[0], &END_OF_KEYS, &mut visit)
                .unwrap();
            steps
        };
        assert_eq!(count_steps(), 10_000);
        block_on(poll_once(rows.clone().find_gaps()));
        assert_eq!(count_steps(), 0);
        rows.stage(batch_of(&[(7, Some(1))]));
        assert_eq!(count_steps(), 1);

        rows.write_staged().unwrap();
        let mut new_rows = std::iter::once(Ok((vec![5], vec![2])));
        block_on(rows.replace_with(|store| store.replace(&mut new_rows))).unwrap();
        assert_eq!(scan(&rows.snapshot(), 0, 9, 9), [(5, 2)]);
    }

    /// The log is purged up to the state that was persisted.
    #[test]
    fn persisting_waits_for_the_staged_batches() {
        let store = Arc::new(MemoryKv::new());
        let rows = WriteBehind::new(store.clone());
        rows.stage(batch_of(&[(1, Some(1))]));
        let mut persisted = pin!(rows.persist(rows.sequence()));
        assert_eq!(block_on(poll_once(&mut persisted)), None);
        rows.write_staged().unwrap();
        rows.stage(batch_of(&[(2, Some(2))]));
        assert_eq!(block_on(poll_once(&mut persisted)), Some(Ok(())));
        assert_eq!(scan(&store.crash(0).snapshot(), 0, 9, 9), [(1, 1)]);
    }

    #[test]
    fn small_batches_share_a_write_and_a_large_one_is_due_at_once() {
        let rows = WriteBehind::new(Arc::new(MemoryKv::new()));
        for _ in 0..8 {
            rows.stage(batch_of(&[(1, Some(1))]));
            assert!(!rows.is_write_due());
        }
        let mut large = Batch::default();
        large.put([2], vec![1; STORE_WRITE_BYTES]);
        rows.stage(large);
        assert!(rows.is_write_due());
    }

    #[test]
    fn a_store_that_falls_behind_holds_up_staging() {
        let rows = WriteBehind::new(Arc::new(MemoryKv::new()));
        for _ in 0..STAGED_BATCHES {
            assert_eq!(block_on(poll_once(rows.wait_for_room())), Some(Ok(())));
            rows.stage(batch_of(&[(1, Some(1))]));
        }
        assert!(rows.is_write_due());
        let mut room = pin!(rows.wait_for_room());
        assert_eq!(block_on(poll_once(&mut room)), None);
        rows.write_staged().unwrap();
        assert_eq!(block_on(poll_once(&mut room)), Some(Ok(())));
    }
}
