//! The queues per key, through which notifications and replication take their work.
//!
//! - `log.rs` hands the change log's events to tasks, and advances the cursor.
//! - `deferred.rs` retries the entries that were set aside in rows, so that the cursor could pass them.
//!
//! Invariants: one task at a time works on a key, and the cursor passes only entries that are done or have a row. So a key that
//! fails holds up no other, and a successor finds all that is owed. A [`Courier`] does the work itself.

mod deferred;
mod log;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

pub(super) use deferred::{purge, read_chunk, work_off};
use engine::io::{Permit, spawn};
use futures_lite::future;
pub(super) use log::follow_log;
use raft::state::record::{ChangeLog, ConsumerRecord, DeferredRecord, EventRecord};

use super::worker::{Condition, Forever, Stop, Worker};

/// A version to look at, or a notification to deliver.
#[derive(Clone)]
pub(super) struct Entry {
    /// Its `state` and `error` matter only if it was set aside.
    pub(super) record: DeferredRecord,
    /// Whether the change log has just announced the creation of the version, or the notification.
    pub(super) is_new: bool,
}

/// The result of the work on one entry.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Effect {
    Unchanged,
    Changed,
    Failed(String),
}

/// The amounts in which a courier takes its work.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    /// The number of events that are read at a time.
    pub(super) page: usize,
    /// No page is read while this many entries of the log are unfinished.
    pub(super) window: usize,
    /// The maximum number of keys that one task takes.
    pub(super) keys: usize,
}

/// Takes entries to a target. It gets the entries of each key together, oldest first.
pub(super) trait Courier: Sized + 'static {
    /// The number of tasks that work on the log's entries at the same time.
    const PLACES: usize;
    /// Whether a row must wait for the earlier rows of its key. A pass then offers only the first ones.
    const KEEPS_ORDER: bool;

    fn queues(&self) -> &Queues;

    fn pace(&self) -> Result<Pace, Stop>;

    /// Returns the entry for an event of the log.
    fn entry_of(&self, sequence: u64, event: EventRecord) -> Entry;

    /// Is called after each read of the log, and moves the position past the events that the log has lost. Returns whether the
    /// events that were read may be taken; if not, they are read again.
    async fn review(&self, consumer: &ConsumerRecord, log: &ChangeLog) -> bool;

    /// Waits until a pass over the rows is worth making.
    async fn wait_for_target(&self) {}

    /// Whether the rows may have failed only because the target is down. The courier then paces its own retries.
    fn may_be_down(&self) -> bool {
        false
    }

    /// Finishes each of these entries of the log, or sets it aside.
    async fn handle(&self, entries: Vec<Entry>) -> Result<(), Stop>;

    /// Works on rows whose keys are reserved, and releases the keys.
    async fn retry(&self, records: Vec<DeferredRecord>) -> Result<(), Stop>;

    /// Runs a task in one of its source's places, until it or the worker ends.
    fn start_task(
        self: &Rc<Self>,
        place: Permit,
        task: impl AsyncFnOnce(&Self) -> Result<(), Stop> + 'static,
    ) {
        let courier = self.clone();
        spawn(async move {
            let _place = place;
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
    /// The entries of the keys that the log's tasks work on.
    log_queues: RefCell<BTreeMap<String, Vec<Entry>>>,
    /// The sequence numbers of the events that were read and are not done.
    outstanding: RefCell<BTreeSet<u64>>,
    /// The last event that was read.
    pub(super) position: Cell<u64>,
    /// The keys that the other tasks work on, or wait for.
    reserved: RefCell<BTreeSet<String>>,
    /// Signals a change of the four fields above.
    pub(super) keys: Condition,
    deferred: deferred::State,
    /// Set when the tasks must end, and then perhaps the reason that one of them has found.
    is_stopped: Cell<bool>,
    stop_reason: RefCell<Option<Stop>>,
    stopping: Condition,
}

/// Ends the tasks when it is dropped.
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

    /// Runs the sources of work until one of them or of their tasks ends the worker, and then ends all tasks.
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

    /// Reserves a key for a task that is not the log's. The log's task then sets the key's entries aside.
    pub(super) async fn reserve(&self, key: &str) {
        self.keys
            .wait_until(|| !self.reserved.borrow().contains(key))
            .await;
        self.reserved.borrow_mut().insert(key.to_owned());
    }

    /// Waits until the log's task has left a reserved key.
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
