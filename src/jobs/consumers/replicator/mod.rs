//! Keeps a replica up to date with the versions that one rule covers.
//!
//! The unit of work is a version. An event only says which version to look at: each step reads the version as it is now, and
//! makes the replica agree. So steps can be repeated, delayed and reordered. Nothing is ever deleted at the replica except by
//! an event that says so, because the source may have lost versions that the replica should keep.
//!
//! Versions come from four sources, each with its own places, so that none holds up another:
//! - `log.rs`: the change log. It sets large versions aside, so that the cursor keeps moving.
//! - `deferred.rs`: the versions that were set aside, and those whose copies have failed.
//! - `scan.rs`: a listing of the bucket, for the existing versions, after an overflow of the log, and for `verify.rs`. It skips
//!   what a listing of the replica shows to be up to date (`compare.rs`).
//!
//! One task at a time works on a key. While the replica as a whole fails (`probe.rs`), all steps wait.

mod compare;
mod deferred;
mod estimate;
mod log;
mod probe;
mod scan;
mod verify;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use engine::io::{Permit, spawn};
use futures_lite::future;
use probe::Prober;
use raft::state::record::{
    Bytes16, DeferredRecord, DeferredState, ReplicationRule, VersionRecord, VersionSummary,
};
use s3::request::encryption::check_customer_key;

use super::destination::{Action, CopyRequest, ReplicaKind, Step};
use super::worker::{Condition, Forever, Stop, Worker, persist, storable};

/// How often a step is tried while the replica responds to probes. After that the version counts as failed.
const ATTEMPTS: u32 = 3;

/// A version to look at.
#[derive(Clone)]
struct Entry {
    /// Its `state` and `error` matter only if it was set aside.
    record: DeferredRecord,
    /// Whether the change log has just announced its creation.
    is_new: bool,
}

/// The version that a step works on.
#[derive(Clone, Copy)]
enum Subject<'a> {
    Entry(&'a Entry),
    /// The key's newest version that the rule covers; see [`Action::Copy`].
    Newest {
        is_restored: bool,
    },
}

/// The result of the work on one version.
#[derive(Clone, PartialEq, Eq)]
enum Effect {
    Unchanged,
    Changed,
    Failed(String),
}

/// The state that the tasks of one rule share.
struct Replicator {
    worker: Rc<Worker>,
    rule: ReplicationRule,
    prober: Prober,
    /// The entries of the keys that the log's tasks work on.
    log_queues: RefCell<BTreeMap<String, Vec<Entry>>>,
    /// The sequence numbers of the events that were read and are not done.
    outstanding: RefCell<BTreeSet<u64>>,
    /// The last event that was read.
    position: Cell<u64>,
    /// The keys that the other tasks work on, or wait for.
    reserved: RefCell<BTreeSet<String>>,
    /// Signals a change of the four fields above.
    keys: Condition,
    scans: scan::State,
    deferred: deferred::State,
    /// Set when the tasks must end, and then perhaps the reason that one of them has found.
    is_stopped: Cell<bool>,
    stop_reason: RefCell<Option<Stop>>,
    stopping: Condition,
}

/// Ends the tasks when it is dropped.
struct StopGuard<'a>(&'a Replicator);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.set(true);
        self.0.stopping.changed();
    }
}

/// Replicates until the worker ends.
pub(super) async fn run(worker: Rc<Worker>, rule: ReplicationRule) -> Forever {
    let (consumer, _) = worker.read(0, 0).await?;
    if consumer.end.is_some() {
        return deferred::purge(&worker).await;
    }
    let replicator = Rc::new(Replicator {
        rule,
        prober: Prober::default(),
        log_queues: RefCell::default(),
        outstanding: RefCell::default(),
        position: Cell::new(consumer.progress.cursor),
        reserved: RefCell::default(),
        keys: Condition::default(),
        scans: scan::State::default(),
        deferred: deferred::State::new(&consumer),
        is_stopped: Cell::new(false),
        stop_reason: RefCell::default(),
        stopping: Condition::default(),
        worker,
    });
    let guard = StopGuard(&replicator);
    let task_stops = async {
        guard.0.wait_for_stop().await;
        Err(guard.0.stop_reason.take().unwrap_or(Stop::Released))
    };
    let set_aside = future::or(
        replicator.work_off(DeferredState::Waiting),
        replicator.work_off(DeferredState::Failed),
    );
    let scans = future::or(replicator.keep_estimating(), replicator.keep_scanning());
    let sources = future::or(future::or(replicator.follow_log(), scans), set_aside);
    future::or(future::or(task_stops, replicator.keep_probing()), sources).await
}

impl Replicator {
    async fn wait_for_stop(&self) {
        self.stopping.wait_until(|| self.is_stopped.get()).await;
    }

    /// Runs a task in one of its source's places, until it or the worker ends.
    fn start_task(
        self: &Rc<Self>,
        place: Permit,
        task: impl AsyncFnOnce(&Replicator) -> Result<(), Stop> + 'static,
    ) {
        let replicator = self.clone();
        spawn(async move {
            let _place = place;
            let stopped = async {
                replicator.wait_for_stop().await;
                Ok(())
            };
            if let Err(reason) = future::or(stopped, task(&replicator)).await {
                replicator.stop_reason.borrow_mut().get_or_insert(reason);
                drop(StopGuard(&replicator));
            }
        });
    }

    /// Reserves a key for a task that is not the log's. The log's task for the key then sets its entries aside, and ends.
    async fn reserve(&self, key: &str) {
        self.keys
            .wait_until(|| !self.reserved.borrow().contains(key))
            .await;
        self.reserved.borrow_mut().insert(key.to_owned());
    }

    /// Works on the entries of a reserved key, oldest first, and ends the reservation. Returns the effect of each entry.
    async fn replicate_reserved(&self, key: &str, entries: &[Entry]) -> Result<Vec<Effect>, Stop> {
        self.keys
            .wait_until(|| !self.log_queues.borrow().contains_key(key))
            .await;
        let effects = self.replicate(key, entries).await?;
        self.reserved.borrow_mut().remove(key);
        self.keys.changed();
        Ok(effects)
    }

    /// Works on some entries of one key, in order. Returns the effect of each.
    async fn replicate(&self, key: &str, entries: &[Entry]) -> Result<Vec<Effect>, Stop> {
        let kind = self.connection().await.replica.kind;
        let mut effects = Vec::new();
        for entry in entries {
            // Such a replica keeps only the current object, which is copied below.
            if kind == ReplicaKind::Unversioned && !entry.record.is_deleted {
                effects.push(Effect::Unchanged);
            } else {
                effects.push(self.step(key, Subject::Entry(entry)).await?);
            }
        }
        // At another server the last copy is the current object, so the current version must follow any late copy.
        let is_in_order =
            kind == ReplicaKind::Versioned && entries.iter().all(|entry| entry.is_new);
        if kind != ReplicaKind::Hamster && !is_in_order {
            let is_restored = entries
                .iter()
                .any(|entry| entry.record.is_deleted && entry.record.version.is_delete_marker);
            let effect = self.step(key, Subject::Newest { is_restored }).await?;
            if let Some(last) = effects.last_mut()
                && effect != Effect::Unchanged
                && !matches!(last, Effect::Failed(_))
            {
                *last = effect;
            }
        }
        Ok(effects)
    }

    /// Makes the replica agree about one version.
    async fn step(&self, key: &str, subject: Subject<'_>) -> Result<Effect, Stop> {
        let entry = match subject {
            Subject::Entry(entry) => Some(entry),
            Subject::Newest { .. } => None,
        };
        let mut failures = 0;
        loop {
            let connection = self.connection().await;
            let version_id = entry.map(|entry| entry.record.version.version_id);
            let (rule, version) = self.read_version(key, version_id).await?;
            if let Err(reason) = connection.replica.check_markers(&rule) {
                return Ok(Effect::Failed(reason));
            }
            let action = match (version, entry) {
                (Some(version), _) if check_customer_key(&version, None).is_err() => {
                    let reason = "it is encrypted with a client's key (SSE-C), which the cluster does not have";
                    return Ok(Effect::Failed(reason.to_owned()));
                }
                (Some(version), _) => Action::Copy(Box::new(CopyRequest {
                    releases_hold: rule.deletes_versions
                        && VersionSummary::from(&version).is_hold_off,
                    tags_as_of_ms: version.tagged_ms.max(self.verified_ms()),
                    version,
                    is_new: failures == 0 && entry.is_some_and(|entry| entry.is_new),
                    is_restored: matches!(subject, Subject::Newest { is_restored: true }),
                })),
                (None, Some(entry))
                    if self
                        .follows_deletion(&entry.record, &rule, connection.replica.kind)
                        .await? =>
                {
                    Action::Delete(entry.record.version)
                }
                (None, _) => return Ok(Effect::Unchanged),
            };
            let step = Step {
                source: self.worker.bucket.clone(),
                replica: connection.replica.clone(),
                key: key.to_owned(),
                action,
            };
            let error = match connection.site.apply(step).await {
                Ok(false) => return Ok(Effect::Unchanged),
                Ok(true) => {
                    self.worker.update(|progress| progress.done += 1);
                    return Ok(Effect::Changed);
                }
                Err(error) => error,
            };
            if self.is_replica_working(&error).await {
                failures += 1;
                if failures == ATTEMPTS || !error.is_transient {
                    return Ok(Effect::Failed(storable(&error.text)));
                }
            }
        }
    }

    /// Whether the copy of a version that is gone must be deleted. A Hamster also follows the removal of a delete marker, unless
    /// the key's objects are gone too: their copies would reappear.
    async fn follows_deletion(
        &self,
        record: &DeferredRecord,
        rule: &ReplicationRule,
        kind: ReplicaKind,
    ) -> Result<bool, Stop> {
        if !record.is_deleted || rule.deletes_versions {
            return Ok(record.is_deleted);
        }
        if kind != ReplicaKind::Hamster || !record.version.is_delete_marker {
            return Ok(false);
        }
        let history = self.history(&record.key).await?;
        Ok(history
            .iter()
            .any(|original| !original.version.is_delete_marker))
    }

    /// Returns the rule and a version as they are now. The read barrier keeps a node that has lost its claim from acting.
    async fn read_version(
        &self,
        key: &str,
        id: Option<Bytes16>,
    ) -> Result<(ReplicationRule, Option<VersionRecord>), Stop> {
        let worker = &self.worker;
        let found =
            persist(async || worker.metadata().consumer_version(worker.id, key, id).await).await?;
        let (consumer, version) = worker.keep(found)?;
        Ok((consumer.rule.ok_or(Stop::Released)?, version))
    }

    /// Sets aside the entries, which were not set aside before, whose copies have failed.
    fn record_failures(&self, entries: &[Entry], effects: &[Effect]) {
        for (entry, effect) in entries.iter().zip(effects) {
            if let Effect::Failed(error) = effect {
                self.record_failure(&entry.record, error);
            }
        }
    }

    fn record_failure(&self, record: &DeferredRecord, error: &str) {
        engine::reach!("copy-failed");
        tracing::warn!(
            bucket = self.worker.bucket,
            key = record.key,
            version = record.version.public_id(),
            error,
            "a version cannot be replicated and will be retried"
        );
        self.set_aside(DeferredRecord {
            state: DeferredState::Failed.into(),
            error: error.to_owned(),
            ..record.clone()
        });
    }
}
