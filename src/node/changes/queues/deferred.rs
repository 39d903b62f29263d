//! Retries the deferred entries, in repeated *passes* over their rows. A row is in the state `Waiting` before its first
//! attempt, and in the state `Failed` after an attempt has failed. Each state has its own passes.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use engine::io::{Semaphore, now, sleep};
use raft::limits::JOB_BATCH;
use raft::state::changes::read::{self, Chunk};
use raft::state::key;
use raft::state::record::{ConsumerRecord, DeferredRecord, DeferredState};

use super::{Courier, Effect, Queues};
use crate::changes::worker::{Condition, Forever, Stop, Worker, with_retries};
use crate::limits::{
    COPY_BACKOFF, COPY_RETRY_PAUSE_MAX, DEFERRED_COPY_CONCURRENCY, TARGET_BACKOFF,
};

/// The pause between two passes over the waiting versions.
const WAITING_PAUSE: Duration = Duration::from_millis(100);
/// While no retry succeeds, the pause between two passes over the failed rows is at least this multiple of a pass's
/// duration.
const RETRY_PAUSE_FACTOR: u32 = 4;

/// The age of the rows in one state. Times are in milliseconds since 1970.
#[derive(Default)]
struct RowAges {
    /// No row is older than this; `None` if there is no row.
    since_ms: Cell<Option<u64>>,
    /// The time of the oldest row that the current pass has seen, or that was added since the pass started.
    seen_ms: Cell<Option<u64>>,
}

impl RowAges {
    fn note(&self, since_ms: u64) {
        for oldest in [&self.since_ms, &self.seen_ms] {
            oldest.set(Some(oldest.get().map_or(since_ms, |ms| ms.min(since_ms))));
        }
    }
}

/// What the worker keeps in memory about the deferred entries.
pub(super) struct State {
    /// Indexed by [`DeferredState`].
    rows: [RowAges; 2],
    added: Condition,
    /// Whether a failed entry has succeeded since the last pass.
    has_recovered: Cell<bool>,
}

impl State {
    pub(super) fn new(consumer: &ConsumerRecord) -> State {
        let rows = [consumer.waiting, consumer.failed].map(|count| {
            let rows = RowAges::default();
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

pub(in crate::changes) async fn read_chunk(
    worker: &Worker,
    state: DeferredState,
    start: Option<Vec<u8>>,
) -> Result<Chunk<DeferredRecord>, Stop> {
    let metadata = worker.metadata();
    let consumer = worker.id;
    with_retries(async || {
        let start = start.clone();
        metadata
            .read_in_background(move |rows| {
                read::deferred(rows, consumer, state, start.as_deref(), JOB_BATCH)
            })
            .await
    })
    .await
}

/// Deletes the rows of a consumer whose rule has been removed, and then stops the worker.
pub(in crate::changes) async fn purge(worker: &Worker) -> Forever {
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

impl Queues {
    /// Whether there may be rows in this state, saved or not.
    pub(in crate::changes) fn has_rows(&self, state: DeferredState) -> bool {
        self.deferred.rows[state as usize].since_ms.get().is_some()
    }

    /// Defers an entry by writing its row, in the state that `record` has.
    pub(in crate::changes) fn defer(&self, record: DeferredRecord) {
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

    /// Logs the failure of an entry that has no `Failed` row yet, and defers the entry in that state.
    pub(in crate::changes) fn record_failure(&self, record: &DeferredRecord, error: &str) {
        tracing::warn!(
            bucket = self.worker.bucket,
            target = self.worker.target,
            key = record.key,
            version = record.version.public_id(),
            error,
            "a target has not accepted a change, which will be retried"
        );
        self.defer(DeferredRecord {
            state: DeferredState::Failed.into(),
            error: error.to_owned(),
            ..record.clone()
        });
    }

    /// Updates or deletes a row after an attempt.
    pub(in crate::changes) fn conclude(&self, record: DeferredRecord, effect: Effect) {
        match (effect, record.state()) {
            (Effect::Failed(error), DeferredState::Failed) if error == record.error => {}
            (Effect::Failed(error), DeferredState::Failed) => {
                self.defer(DeferredRecord { error, ..record })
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
}

/// Makes passes over the rows in one state whenever there are any, until the worker stops.
pub(in crate::changes) async fn retry_deferred(
    courier: &Rc<impl Courier>,
    state: DeferredState,
) -> Forever {
    let queues = courier.queues();
    let worker = &queues.worker;
    let deferred = &queues.deferred;
    let rows = &deferred.rows[state as usize];
    let slots = Semaphore::new(DEFERRED_COPY_CONCURRENCY);
    let mut failures = 1;

    loop {
        if !queues.has_rows(state) {
            deferred.added.wait_until(|| queues.has_rows(state)).await;
            failures = 1;
            if state == DeferredState::Failed {
                sleep(COPY_BACKOFF.first).await;
            }
        }
        courier.wait_for_target().await;

        // The pass recomputes the age of the oldest row. Reset that age first, and then save all changes. Every row is
        // then counted: either it is saved and the pass reads it, or it is added later and `defer` notes it.
        rows.seen_ms.set(None);
        worker.flush().await;
        let revision = worker.target_revision().ok_or(Stop::Released)?;
        let began = now();
        pass(courier, state, &slots).await?;
        rows.since_ms.set(rows.seen_ms.get());
        queues.publish_age();

        if !queues.has_rows(state) {
            continue;
        }
        if state == DeferredState::Waiting {
            sleep(WAITING_PAUSE).await;
            continue;
        }

        // Back off before retrying the failed rows.
        failures += 1;
        let pause_max = if courier.may_be_down() {
            TARGET_BACKOFF.longest
        } else {
            COPY_RETRY_PAUSE_MAX
        };
        let pause = COPY_BACKOFF
            .pause(failures)
            .max(began.elapsed() * RETRY_PAUSE_FACTOR)
            .min(pause_max);
        sleep(COPY_BACKOFF.first).await;
        // The tasks of this pass may still be running. If one of them succeeds, end the pause early.
        let has_recovered = || deferred.has_recovered.get();
        worker
            .pause(pause - COPY_BACKOFF.first, revision, has_recovered)
            .await;
        if deferred.has_recovered.take() {
            failures = 1;
        }
    }
}

/// Starts tasks for the keys that have rows, except for keys that are already reserved. Does not wait for the tasks to
/// finish.
async fn pass<C: Courier>(
    courier: &Rc<C>,
    state: DeferredState,
    slots: &Semaphore,
) -> Result<(), Stop> {
    let queues = courier.queues();
    let worker = &queues.worker;
    let mut start = None;
    loop {
        let (records, next) = read_chunk(worker, state, start).await?;
        for record in &records {
            queues.deferred.rows[state as usize].note(record.since_ms);
        }

        let mut by_key: Vec<_> = records
            .chunk_by(|first, second| first.key == second.key)
            .collect();
        by_key.retain(|of_key| !queues.reserved.borrow().contains(&of_key[0].key));
        for group in by_key.chunks(courier.pace()?.keys) {
            worker.wait_for_room().await;
            let slot = slots.acquire(1).await;

            // Check the reservations again, because a key may have been reserved during the waits.
            let mut taken = Vec::new();
            for of_key in group {
                if queues.reserved.borrow_mut().insert(of_key[0].key.clone()) {
                    taken.extend_from_slice(of_key);
                }
            }
            if !taken.is_empty() {
                courier.start_task(slot, async move |courier| courier.retry(taken).await);
            }
        }

        let Some(mut next) = next else {
            return Ok(());
        };

        // If order matters, skip the last key's remaining rows. The task that has the key's first rows reads them
        // itself.
        if C::KEEPS_ORDER
            && let Some(last) = records.last()
        {
            let rows_of_key = key::deferred_of_key(worker.id, state, &last.key);
            next = next.max(key::prefix_end(&rows_of_key));
        }
        start = Some(next);
    }
}
