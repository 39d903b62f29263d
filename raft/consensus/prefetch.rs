//! Reads the rows that an entry's commands need, on several threads, while the entry is being replicated. Apply then
//! finds them in memory, and does not wait for the disk once per command (as in TigerBeetle's prefetch phase).
//!
//! Small entries are not prefetched as long as apply keeps up, because passing such an entry to another thread costs
//! more than its reads.
//!
//! Prefetching never changes what apply sees. A prefetched row is used only if no batch has written that row since it
//! was read. All other rows are read from the store.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use engine::FixedState;
use engine::io::{preemption_point, spawn_worker};
use hashbrown::HashMap;
use parking_lot::{Mutex, MutexGuard};

use super::proposal::{Commands, Proposal};
use super::types::{Entry, Payload};
use crate::limits::{PREFETCH_CHUNK_ROWS, PREFETCH_ENTRIES, PREFETCH_MIN_BYTES};
use crate::state::command::{CommandKind, Scope, Selector};
use crate::state::key::{self, Name};
use crate::state::kv::{Batch, Kv, Reader, Slice, Visit, WriteBehind};
use crate::{Error, Result};

/// The longest value that is kept in memory, in bytes. A longer value is only loaded into the store's cache, so that
/// short commands cannot hold much memory.
const VALUE_BYTES_MAX: usize = 1024;
/// The size of the table in [`RecentWrites`]. It is many times the number of rows that are written while an entry
/// commits.
const RECENT_WRITE_SLOTS: usize = 1 << 15;
/// Apply counts as keeping up while it is at most this many entries behind the log. A follower stays one entry behind
/// until the next entry arrives.
const BACKLOG_ENTRIES_MAX: u64 = 2;

/// Rows that were read from one snapshot.
struct Chunk {
    /// The snapshot's [sequence number](WriteBehind::sequence).
    sequence: u64,
    rows: Vec<(Vec<u8>, Option<Slice>)>,
}

enum Work {
    Entry(Proposal),
    /// Some of the rows of a large entry.
    Rows(Vec<Vec<u8>>),
}

struct Job {
    work: Work,
    /// Receives the rows. An entry's channel closes when the last job for that entry has finished.
    results: flume::Sender<Chunk>,
}

/// A handle to the prefetching threads, which exit when the last clone of the handle is dropped.
#[derive(Clone)]
pub struct Prefetcher {
    jobs: flume::Sender<Job>,
    /// The results of the entries that are not applied yet, by log index.
    started: Arc<Mutex<BTreeMap<u64, flume::Receiver<Chunk>>>>,
    /// The index of the last entry that apply has begun.
    collected_index: Arc<AtomicU64>,
}

impl Prefetcher {
    /// Starts the threads. Their number grows with the node's `cores`.
    pub fn start<K: Kv>(kv: &Arc<WriteBehind<K>>, cores: usize) -> Result<Prefetcher> {
        let (jobs, queue) = flume::bounded(PREFETCH_ENTRIES);
        for number in 0..cores.clamp(2, 32) {
            let name = format!("prefetch-{number}");
            let worker = Worker {
                kv: kv.clone(),
                queue: queue.clone(),
                jobs: jobs.downgrade(),
            };
            spawn_worker(&name, move || worker.run())
                .map_err(|error| Error::thread(name, error))?;
        }

        Ok(Prefetcher {
            jobs,
            started: Arc::default(),
            collected_index: Arc::default(),
        })
    }

    /// Starts reading the rows of an entry that is being appended to the log, unless too many entries are already
    /// waiting. Does not block.
    pub fn begin(&self, entry: &Entry) {
        let collected_index = self.collected_index.load(Ordering::Relaxed);
        let keeps_up = entry.log_id.index <= collected_index + BACKLOG_ENTRIES_MAX;
        if keeps_up && command_bytes(entry) <= PREFETCH_MIN_BYTES {
            return;
        }
        if self.started().len() >= PREFETCH_ENTRIES {
            return;
        }

        if let Some((job, results)) = job_for(entry)
            && self.jobs.try_send(job).is_ok()
        {
            self.started().insert(entry.log_id.index, results);
        }
    }

    /// Waits for the rows of the entries that are applied next, and returns the rows that are still current.
    pub async fn collect(&self, entries: &[Entry], writes: &RecentWrites) -> PrefetchedRows {
        let last_index = entries.last().map_or(0, |last| last.log_id.index);
        self.collected_index.store(last_index, Ordering::Relaxed);
        let mut started = self.take_started(last_index);

        let is_large = entries.iter().map(command_bytes).sum::<usize>() > PREFETCH_MIN_BYTES;
        let mut pending = Vec::new();
        for entry in entries {
            if let Some(results) = started.remove(&entry.log_id.index) {
                pending.push(results);
            } else if is_large
                && let Some((job, results)) = job_for(entry)
                && self.jobs.send_async(job).await.is_ok()
            {
                pending.push(results);
            }
        }

        let mut current = PrefetchedRows::default();
        for results in pending {
            while let Ok(chunk) = results.recv_async().await {
                current.add(chunk, writes);
            }
        }
        current
    }

    /// Removes and returns the results of all entries up to `last_index`.
    fn take_started(&self, last_index: u64) -> BTreeMap<u64, flume::Receiver<Chunk>> {
        let mut started = self.started();
        let later = started.split_off(&(last_index + 1));
        std::mem::replace(&mut started, later)
    }

    fn started(&self) -> MutexGuard<'_, BTreeMap<u64, flume::Receiver<Chunk>>> {
        self.started.lock()
    }
}

fn command_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        Payload::Normal(proposal) => proposal.bytes().len(),
        Payload::Blank | Payload::Membership(_) => 0,
    }
}

/// Returns the job for an entry that has commands, and the receiver of its results.
fn job_for(entry: &Entry) -> Option<(Job, flume::Receiver<Chunk>)> {
    let Payload::Normal(proposal) = &entry.payload else {
        return None;
    };
    // The size of the entry bounds the number of chunks.
    let (results, receiver) = flume::unbounded();
    let work = Work::Entry(proposal.clone());
    Some((Job { work, results }, receiver))
}

struct Worker<K> {
    kv: Arc<WriteBehind<K>>,
    queue: flume::Receiver<Job>,
    jobs: flume::WeakSender<Job>,
}

impl<K: Kv> Worker<K> {
    async fn run(self) {
        while let Ok(job) = self.queue.recv_async().await {
            preemption_point().await;
            if let Err(error) = self.execute(job) {
                // Apply will get the same error when it reads the entry or the row itself, and will report it.
                tracing::debug!(%error, "cannot prefetch the rows of a log entry");
            }
        }
    }

    fn execute(&self, job: Job) -> Result<()> {
        let mut keys = match job.work {
            Work::Entry(proposal) => rows_of_entry(&proposal)?,
            Work::Rows(keys) => keys,
        };

        // Split a large entry into chunks, so that other threads can read them concurrently.
        while keys.len() > PREFETCH_CHUNK_ROWS {
            let work = Work::Rows(keys.split_off(keys.len() - PREFETCH_CHUNK_ROWS));
            self.share(Job {
                work,
                results: job.results.clone(),
            })?;
        }

        let snapshot = self.kv.snapshot();
        let mut rows = Vec::with_capacity(keys.len());
        for key in keys {
            let value = snapshot.get(&key)?;
            if value
                .as_ref()
                .is_none_or(|value| value.len() <= VALUE_BYTES_MAX)
            {
                // Copy the value, because a value from the store keeps its whole block in memory.
                rows.push((key, value.as_deref().map(Slice::from)));
            }
        }

        let sequence = snapshot.sequence();
        // A send fails only if the entry was replaced, or the node is stopping.
        let _ = job.results.send(Chunk { sequence, rows });
        Ok(())
    }

    /// Queues a job for the other threads, or executes it on this thread if the queue is full.
    fn share(&self, job: Job) -> Result<()> {
        let Some(jobs) = self.jobs.upgrade() else {
            return Ok(());
        };
        match jobs.try_send(job) {
            Ok(()) => Ok(()),
            Err(refused) => self.execute(refused.into_inner()),
        }
    }
}

fn rows_of_entry(proposal: &Proposal) -> Result<Vec<Vec<u8>>> {
    proposal.inspect(|Commands { commands, .. }| {
        let mut keys = Vec::with_capacity(commands.len());
        for kind in commands.iter().filter_map(|command| command.kind.as_ref()) {
            add_rows_of(kind.operation(), &mut keys);
        }
        keys
    })
}

/// Appends the keys of the rows that a command is likely to read.
fn add_rows_of(kind: &CommandKind, keys: &mut Vec<Vec<u8>>) {
    if let CommandKind::Reclaimed(reclaimed) = kind {
        keys.extend(reclaimed.rows.iter().copied().map(key::reclaim));
    }

    let Scope::Key { bucket, key } = kind.scope() else {
        return;
    };
    let Ok(name) = Name::new(bucket, key) else {
        return;
    };

    if let CommandKind::PutPart(put) = kind {
        keys.push(name.upload(put.upload_id));
        if let Ok(number) = u16::try_from(put.part.number) {
            keys.push(name.part(put.upload_id, number));
        }
        return;
    }

    keys.push(name.newest());
    let selector = match kind {
        CommandKind::DeleteVersion(delete) => &delete.selector,
        CommandKind::ChangeVersion(change) => &change.selector,
        _ => &None,
    };
    if let Some(Selector::Id(id)) = selector {
        keys.push(name.version(*id));
    }
}

/// Remembers when rows were last written. Writing one row marks all rows that share its slot as written, which only
/// costs extra reads.
pub struct RecentWrites {
    sequences: Box<[u64]>,
}

impl Default for RecentWrites {
    fn default() -> RecentWrites {
        RecentWrites {
            sequences: vec![0; RECENT_WRITE_SLOTS].into(),
        }
    }
}

impl RecentWrites {
    /// Records the rows of the batch with this [sequence number](WriteBehind::sequence).
    pub fn record(&mut self, batch: &Batch, sequence: u64) {
        for (key, _) in &batch.changes {
            self.sequences[slot_of(key)] = sequence;
        }
    }

    /// Records that all rows were replaced.
    pub fn record_all(&mut self, sequence: u64) {
        self.sequences.fill(sequence);
    }
}

fn slot_of(key: &[u8]) -> usize {
    FixedState.hash_one(key) as usize % RECENT_WRITE_SLOTS
}

/// Current rows in memory. `None` means that the row does not exist.
#[derive(Default)]
pub struct PrefetchedRows(HashMap<Vec<u8>, Option<Slice>, FixedState>);

impl PrefetchedRows {
    fn add(&mut self, chunk: Chunk, writes: &RecentWrites) {
        self.0.reserve(chunk.rows.len());
        for (key, value) in chunk.rows {
            let is_current = writes.sequences[slot_of(&key)] <= chunk.sequence;
            engine::reach!("prefetched-row-outdated", !is_current);
            if is_current {
                self.0.insert(key, value);
            }
        }
    }

    /// Returns a view of `store` that answers from these rows where it can.
    pub fn over<R: Reader>(self, store: R) -> PrefetchedView<R> {
        PrefetchedView { rows: self, store }
    }
}

/// See [`PrefetchedRows::over`].
pub struct PrefetchedView<R> {
    rows: PrefetchedRows,
    store: R,
}

impl<R: Reader> Reader for PrefetchedView<R> {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>> {
        match self.rows.0.get(key) {
            Some(value) => Ok(value.clone()),
            None => self.store.get(key),
        }
    }

    fn scan_with_tombstones(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<()> {
        self.store.scan_with_tombstones(start, end, visit)
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;
    use crate::consensus::types::log_id;
    use crate::state::command::{Command, DeleteVersion};
    use crate::state::kv::MemoryKv;

    /// Returns an entry that deletes `count` keys of its own.
    fn entry(index: u64, count: usize) -> Entry {
        let delete = |number| {
            let delete = DeleteVersion {
                bucket: "bucket".to_owned(),
                key: format!("{index}/{number}"),
                ..DeleteVersion::default()
            };
            Command::new([1; 16], CommandKind::DeleteVersion(Box::new(delete)))
        };
        let proposal = Proposal::of(1, (0..count).map(delete).collect());
        Entry {
            log_id: log_id(1, 1, index),
            payload: Payload::Normal(proposal),
        }
    }

    #[test]
    fn all_rows_are_prefetched_even_if_more_entries_wait_than_fit_the_queue() {
        let kv = Arc::new(WriteBehind::new(Arc::new(MemoryKv::new())));
        let prefetcher = Prefetcher::start(&kv, 1).unwrap();
        let entries: Vec<Entry> = (0..PREFETCH_ENTRIES as u64 + 10)
            .map(|index| entry(index, 100))
            .collect();
        for entry in &entries {
            prefetcher.begin(entry);
        }
        assert!(prefetcher.started().len() <= PREFETCH_ENTRIES);
        let rows = block_on(prefetcher.collect(&entries, &RecentWrites::default()));
        assert_eq!(rows.0.len(), 100 * entries.len());
        assert!(prefetcher.started().is_empty());
    }

    #[test]
    fn a_small_entry_is_prefetched_only_while_apply_is_behind() {
        let kv = Arc::new(WriteBehind::new(Arc::new(MemoryKv::new())));
        let prefetcher = Prefetcher::start(&kv, 1).unwrap();
        let prefetched_rows = |entry: Entry| {
            prefetcher.begin(&entry);
            let rows = block_on(prefetcher.collect(&[entry], &RecentWrites::default()));
            rows.0.len()
        };
        assert_eq!(prefetched_rows(entry(1, 1)), 0);
        assert_eq!(prefetched_rows(entry(2, 100)), 100);
        assert_eq!(prefetched_rows(entry(9, 1)), 1);
        assert_eq!(prefetched_rows(entry(10, 1)), 0);
    }

    #[test]
    fn a_row_that_was_written_after_it_was_read_is_not_used() {
        let usable = |sequence, writes: &RecentWrites| {
            let rows = vec![(b"a".to_vec(), None), (b"b".to_vec(), None)];
            let mut current = PrefetchedRows::default();
            current.add(Chunk { sequence, rows }, writes);
            [b"a", b"b"].map(|key| current.0.contains_key(&key[..]))
        };
        let mut writes = RecentWrites::default();
        let mut batch = Batch::default();
        batch.put(*b"a", *b"1");
        writes.record(&batch, 5);
        assert_eq!(usable(4, &writes), [false, true]);
        assert_eq!(usable(5, &writes), [true, true]);
        writes.record_all(6);
        assert_eq!(usable(5, &writes), [false, false]);
    }
}
