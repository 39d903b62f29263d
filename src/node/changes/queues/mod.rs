//! The per-key queues from which notifications and replication take their work. A [`Courier`] does the work itself.
//!
//! An entry that fails, or that would delay others, is *deferred*: it is stored as a *row* in the metadata, so that the
//! cursor can pass it. Entries therefore come from two sources:
//!
//! - `log.rs` passes the change log's events to *log tasks*, and advances the cursor.
//! - `deferred.rs` retries the deferred entries. Its tasks *reserve* their keys, which takes those keys away from the
//!   log tasks.
//!
//! Invariants:
//!
//! - Only one task at a time works on a key.
//! - The cursor passes only entries that are done or have a row. So a failing key does not block other keys, and the
//!   consumer's next owner finds all unfinished work.

mod deferred;
mod log;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

pub(super) use deferred::{purge, read_chunk, retry_deferred};
use engine::io::{Permit, spawn};
use futures_lite::future;
pub(super) use log::follow_log;
use raft::state::record::{ChangeLog, ConsumerRecord, DeferredRecord, EventRecord};

use super::worker::{Condition, Forever, Stop, Worker};

/// A version to replicate, or a notification to deliver.
#[derive(Clone)]
pub(super) struct Entry {
    /// The record's `state` and `error` matter only if the entry is deferred.
    pub(super) record: DeferredRecord,
    /// Whether the entry comes straight from the change log, rather than from a row or a scan. For replication, its
    /// event must also announce the creation of a version or a delete marker.
    pub(super) is_new: bool,
}

/// The result of the work on one entry.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Effect {
    Unchanged,
    Changed,
    Failed(String),
}

/// The limits on how much work a courier takes at a time.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    /// The number of events that are read at a time.
    pub(super) page: usize,
    /// No page is read while this many entries of the log are unfinished.
    pub(super) unfinished_max: usize,
    /// The maximum number of keys that one task takes.
    pub(super) keys: usize,
}

/// Carries entries to a target. It receives the entries of each key together, oldest first.
pub(super) trait Courier: Sized + 'static {
    /// The maximum number of log tasks that run concurrently. Each task occupies one *slot*.
    const SLOTS: usize;
    /// Whether a row must wait for the earlier rows of its key. If so, a pass offers only the first rows of each key.
    const KEEPS_ORDER: bool;

    fn queues(&self) -> &Queues;

    fn pace(&self) -> Result<Pace, Stop>;

    /// Returns the entry for an event of the log.
    fn entry_of(&self, sequence: u64, event: EventRecord) -> Entry;

    /// Called after each read of the log. It must advance [`Queues::position`] past any events that were trimmed before
    /// they were read. Returns whether the events just read may be processed; if not, they are read again.
    async fn review(&self, consumer: &ConsumerRecord, log: &ChangeLog) -> bool;

    /// Waits until a pass over the rows is worth making.
    async fn wait_for_target(&self) {}

    /// Whether the rows may have failed only because the target is down. The courier then paces its own retries.
    fn may_be_down(&self) -> bool {
        false
    }

    /// Completes or defers each of these entries from the log.
    async fn handle(&self, entries: Vec<Entry>) -> Result<(), Stop>;

    /// Retries deferred entries. The caller has reserved their keys, and this method releases them.
    async fn retry(&self, records: Vec<DeferredRecord>) -> Result<(), Stop>;

    /// Spawns a task that holds `slot` until the task finishes or the worker stops. An error in the task stops the
    /// worker.
    fn start_task(
        self: &Rc<Self>,
        slot: Permit,
        task: impl AsyncFnOnce(&Self) -> Result<(), Stop> + 'static,
    ) {
        let courier = self.clone();
        spawn(async move {
            let _slot = slot;
            let queues = courier.queues();
            let stopped = async {
                queues.wait_for_stop().await;
                Ok(())
            };
            if let Err(reason) = future::or(stopped, task(&courier)).await {
                queues.stop_reason.borrow_mut().get_or_insert(reason);
                drop(StopGuard(queues));
            }
        });
    }
}

/// The state that the tasks of one consumer share.
pub(super) struct Queues {
    worker: Rc<Worker>,
    /// The queued entries of each key that a log task is working on.
    log_queues: RefCell<BTreeMap<String, Vec<Entry>>>,
    /// The sequence numbers of the events that were read and are not done.
    outstanding: RefCell<BTreeSet<u64>>,
    /// The sequence number of the last event that was read.
    pub(super) position: Cell<u64>,
    /// The keys that tasks other than log tasks are working on, or are waiting to take over.
    reserved: RefCell<BTreeSet<String>>,
    /// Signals a change of the four fields above.
    pub(super) keys: Condition,
    deferred: deferred::State,
    /// Set when all tasks must stop. If a task caused the stop, `stop_reason` has its error.
    is_stopped: Cell<bool>,
    stop_reason: RefCell<Option<Stop>>,
    stopping: Condition,
}

/// Stops all tasks when it is dropped.
struct StopGuard<'a>(&'a Queues);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.set(true);
        self.0.stopping.changed();
    }
}

impl Queues {
    pub(super) fn new(worker: Rc<Worker>, consumer: &ConsumerRecord) -> Queues {
        Queues {
            worker,
            log_queues: RefCell::default(),
            outstanding: RefCell::default(),
            position: Cell::new(consumer.progress.cursor),
            reserved: RefCell::default(),
            keys: Condition::default(),
            deferred: deferred::State::new(consumer),
            is_stopped: Cell::new(false),
            stop_reason: RefCell::default(),
            stopping: Condition::default(),
        }
    }

    /// Runs the sources of work until a source or one of its tasks stops the worker, and then stops all tasks.
    pub(super) async fn run(&self, sources: impl Future<Output = Forever>) -> Forever {
        let _guard = StopGuard(self);
        let task_stops = async {
            self.wait_for_stop().await;
            Err(self.stop_reason.take().unwrap_or(Stop::Released))
        };
        future::or(task_stops, sources).await
    }

    async fn wait_for_stop(&self) {
        self.stopping.wait_until(|| self.is_stopped.get()).await;
    }

    /// Reserves a key for a task that is not a log task, waiting for any earlier reservation to end. While the key is
    /// reserved, log tasks defer its entries.
    pub(super) async fn reserve(&self, key: &str) {
        self.keys
            .wait_until(|| !self.reserved.borrow().contains(key))
            .await;
        self.reserved.borrow_mut().insert(key.to_owned());
    }

    /// Waits until no log task is working on a reserved key.
    pub(super) async fn take_over(&self, key: &str) {
        self.keys
            .wait_until(|| !self.log_queues.borrow().contains_key(key))
            .await;
    }

    /// Ends the reservation of a key.
    pub(super) fn release(&self, key: &str) {
        self.reserved.borrow_mut().remove(key);
        self.keys.changed();
    }
}
