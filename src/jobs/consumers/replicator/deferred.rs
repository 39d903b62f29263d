//! Works off the versions that were set aside, in passes over their rows.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use engine::io::{Semaphore, now, sleep};
use raft::limits::JOB_BATCH;
use raft::state::changes::read::Chunk;
use raft::state::record::{ConsumerRecord, DeferredRecord, DeferredState};

use super::{Effect, Entry, Replicator};
use crate::jobs::consumers::worker::{Condition, Forever, Stop, Worker, persist};
use crate::limits::{COPY_RETRY_PAUSE_LAST, COPY_RETRY_PAUSE_MAX, DEFERRED_COPY_CONCURRENCY};

/// The pause between two passes over the waiting versions.
const WAITING_PAUSE: Duration = Duration::from_millis(100);
/// The pauses between the passes over the failed versions double from this one, until a copy succeeds.
const RETRY_PAUSE_FIRST: Duration = Duration::from_secs(2);
/// While no copy succeeds, the pause is also at least this multiple of a pass's duration.
const RETRY_PAUSE_FACTOR: u32 = 4;

/// What is known about the rows of one state. Times are milliseconds since 1970.
#[derive(Default)]
struct Rows {
    /// No row is older than this; `None` if there is no row.
    since_ms: Cell<Option<u64>>,
    /// The oldest row that the current pass has seen, or that was added since it began.
    seen_ms: Cell<Option<u64>>,
}

impl Rows {
    fn note(&self, since_ms: u64) {
        for oldest in [&self.since_ms, &self.seen_ms] {
            oldest.set(Some(oldest.get().map_or(since_ms, |ms| ms.min(since_ms))));
        }
    }
}

/// The replicator's state for the versions that were set aside.
pub(super) struct State {
    /// Indexed by [`DeferredState`].
    rows: [Rows; 2],
    added: Condition,
    /// Whether the copy of a failed version has succeeded since the last pass.
    has_recovered: Cell<bool>,
}

impl State {
    pub(super) fn new(consumer: &ConsumerRecord) -> State {
        let rows = [consumer.waiting, consumer.failed].map(|count| {
            let rows = Rows::default();
            if count > 0 {
                rows.note(
                    consumer
                        .progress
                        .deferred_since_ms
                        .unwrap_or_else(engine::io::unix_ms),
                );
            }
            rows
        });
        State {
            rows,
            added: Condition::default(),
            has_recovered: Cell::new(false),
        }
    }
}

pub(super) async fn read_chunk(
    worker: &Worker,
    state: DeferredState,
    start: Option<Vec<u8>>,
) -> Result<Chunk<DeferredRecord>, Stop> {
    let metadata = worker.metadata();
    persist(async || {
        metadata
            .deferred_versions(worker.id, state, start.clone(), JOB_BATCH)
            .await
    })
    .await
}

/// Deletes the rows of a consumer whose rule is gone.
pub(super) async fn purge(worker: &Worker) -> Forever {
    for state in [DeferredState::Waiting, DeferredState::Failed] {
        let mut start = None;
        loop {
            let (records, next) = read_chunk(worker, state, start).await?;
            for record in records {
                worker.resolve(record);
            }
            worker.wait_for_room().await;
            start = next;
            if start.is_none() {
                break;
            }
        }
    }
    worker.flush().await;
    Err(Stop::Released)
}

impl Replicator {
    /// Gives a version a row in its record's state.
    pub(super) fn set_aside(&self, record: DeferredRecord) {
        self.deferred.rows[record.state() as usize].note(record.since_ms);
        self.publish_age();
        self.worker.defer(record);
        self.deferred.added.changed();
    }

    fn publish_age(&self) {
        let since_ms = self
            .deferred
            .rows
            .iter()
            .filter_map(|rows| rows.since_ms.get())
            .min();
        if self
            .worker
            .progress(|progress| progress.deferred_since_ms != since_ms)
        {
            self.worker
                .update(|progress| progress.deferred_since_ms = since_ms);
        }
    }

    /// Makes passes over the rows of one state for as long as there are any.
    pub(super) async fn work_off(self: &Rc<Self>, state: DeferredState) -> Forever {
        let rows = &self.deferred.rows[state as usize];
        let places = Semaphore::new(DEFERRED_COPY_CONCURRENCY);
        let mut retry_pause = RETRY_PAUSE_FIRST;
        let mut pause = Duration::ZERO;
        loop {
            if rows.since_ms.get().is_none() {
                self.deferred
                    .added
                    .wait_until(|| rows.since_ms.get().is_some())
                    .await;
                retry_pause = RETRY_PAUSE_FIRST;
                pause = if state == DeferredState::Failed {
                    retry_pause
                } else {
                    Duration::ZERO
                };
            }
            sleep(pause).await;
            self.connection().await;
            rows.seen_ms.set(None);
            self.worker.flush().await;
            let began = now();
            self.pass(state, &places).await?;
            rows.since_ms.set(rows.seen_ms.get());
            self.publish_age();
            if state == DeferredState::Waiting {
                pause = WAITING_PAUSE;
                continue;
            }
            // Tasks may still be at work. A later pass notices their successes.
            if self.deferred.has_recovered.take() {
                retry_pause = RETRY_PAUSE_FIRST;
                pause = retry_pause;
            } else {
                retry_pause = COPY_RETRY_PAUSE_LAST.min(2 * retry_pause);
                pause = retry_pause
                    .max(began.elapsed() * RETRY_PAUSE_FACTOR)
                    .min(COPY_RETRY_PAUSE_MAX);
            }
        }
    }

    /// Starts a task for each key that has rows, unless one is at work on it. Does not wait for the tasks.
    async fn pass(self: &Rc<Self>, state: DeferredState, places: &Semaphore) -> Result<(), Stop> {
        let mut start = None;
        loop {
            let (records, next) = read_chunk(&self.worker, state, start).await?;
            for of_key in records.chunk_by(|first, second| first.key == second.key) {
                for record in of_key {
                    self.deferred.rows[state as usize].note(record.since_ms);
                }
                let key = &of_key[0].key;
                if self.reserved.borrow().contains(key) {
                    continue;
                }
                self.worker.wait_for_room().await;
                let place = places.acquire(1).await;
                let records = of_key.to_vec();
                if self.reserved.borrow_mut().insert(key.clone()) {
                    self.start_task(place, async move |replicator| {
                        replicator.retry(records).await
                    });
                }
            }
            start = next;
            if start.is_none() {
                return Ok(());
            }
        }
    }

    /// Works on the rows of one reserved key, after the key's versions that a scan has yet to reach.
    async fn retry(&self, records: Vec<DeferredRecord>) -> Result<(), Stop> {
        let key = records[0].key.clone();
        let scan = self.scans.number();
        let mut entries = self.unscanned_entries(&key).await?;
        let unscanned = entries.len();
        for record in records {
            entries.push(Entry {
                record,
                is_new: false,
            });
        }
        let effects = self.replicate_reserved(&key, &entries).await?;
        self.scans.note_caught_up(scan, &key);
        self.record_failures(&entries[..unscanned], &effects);
        for (Entry { record, .. }, effect) in entries.into_iter().zip(effects).skip(unscanned) {
            match (effect, record.state()) {
                (Effect::Failed(error), DeferredState::Failed) if error == record.error => {}
                (Effect::Failed(error), DeferredState::Failed) => {
                    self.set_aside(DeferredRecord { error, ..record })
                }
                (Effect::Failed(error), DeferredState::Waiting) => {
                    self.record_failure(&record, &error);
                    self.worker.resolve(record);
                }
                (Effect::Changed | Effect::Unchanged, state) => {
                    if state == DeferredState::Failed {
                        engine::reach!("failed-copy-succeeds");
                        self.deferred.has_recovered.set(true);
                    }
                    self.worker.resolve(record);
                }
            }
        }
        Ok(())
    }
}
