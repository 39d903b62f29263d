//! The part of a worker that notifications and replication share: it claims a consumer, reads its change log, and saves
//! its progress and the rows of its deferred entries. The [parent module](super) defines consumers and workers, and
//! [`queues`](super::queues) defines entries and rows.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use engine::io::{now, sleep, timeout, unix_ms};
use raft::Metadata;
use raft::limits::DEFERRED_PER_SAVE;
use raft::metadata::EventPage;
use raft::state::command::{ClaimConsumer, CommandKind, Outcome, SaveConsumer};
use raft::state::record::{
    ConsumerProgress, ConsumerRecord, DeferredRecord, Owner, ReplicationRule, TargetOutage,
    TargetRecord,
};
use tokio::sync::Notify;

use super::claim::HEARTBEAT_INTERVAL;
use super::{Client, Shared};
use crate::limits::{JOB_POLL_INTERVAL, TARGET_BACKOFF};
use crate::text::storable;

/// The minimum time between two saves. The consumer's next owner repeats at most about this much work.
const SAVE_INTERVAL: Duration = Duration::from_millis(300);
/// The pause after a metadata operation has failed because there is no leader.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The maximum number of row changes that may be waiting to be saved.
const UNSAVED_MAX: usize = 16 * DEFERRED_PER_SAVE;

/// Why a worker stops.
pub(super) enum Stop {
    /// The consumer was removed, or this worker no longer holds its claim.
    Released,
    /// A metadata operation has failed.
    Failed(String),
}

/// The result of work that continues until the worker stops.
pub(super) type Forever = Result<Infallible, Stop>;

/// Lets the tasks of one core wait for conditions on their shared state.
#[derive(Default)]
pub(super) struct Condition(Notify);

impl Condition {
    /// Makes all waiters test their conditions again.
    pub(super) fn changed(&self) {
        self.0.notify_waiters();
    }

    pub(super) async fn wait_until(&self, holds: impl Fn() -> bool) {
        while !holds() {
            self.0.notified().await;
        }
    }
}

/// A change to the row of a deferred entry.
enum RowChange {
    Write(DeferredRecord),
    Delete(DeferredRecord),
}

/// The rows that one command writes and deletes.
#[derive(Default)]
struct RowBatch {
    deferred: Vec<DeferredRecord>,
    resolved: Vec<DeferredRecord>,
}

/// Divides row changes among commands, keeping their order. A version that changes state must get its new row before it
/// loses the old one, because it would count as replicated while it had neither.
fn batches(changes: Vec<RowChange>) -> Vec<RowBatch> {
    let mut batches = Vec::new();
    batches.resize_with(changes.len().div_ceil(DEFERRED_PER_SAVE), RowBatch::default);
    for (index, change) in changes.into_iter().enumerate() {
        let batch = &mut batches[index / DEFERRED_PER_SAVE];
        match change {
            RowChange::Write(record) => batch.deferred.push(record),
            RowChange::Delete(record) => batch.resolved.push(record),
        }
    }
    batches
}

/// This node's work on one consumer.
pub(super) struct Worker {
    shared: Rc<Shared>,
    pub(super) id: u64,
    owner: Owner,
    pub(super) bucket: String,
    pub(super) target: String,
    /// The replication rule when the consumer was claimed; `None` for notifications.
    pub(super) rule: Option<ReplicationRule>,
    progress: RefCell<ConsumerProgress>,
    unsaved: RefCell<Vec<RowChange>>,
    /// The keys whose rows have unsaved changes. Each maps to the value of `changes` after its last change.
    unsaved_keys: RefCell<BTreeMap<String, u64>>,
    /// The number of changes made to `progress` and `unsaved`, and how many of those changes have been saved.
    changes: Cell<u64>,
    saved_changes: Cell<u64>,
    saving: Condition,
    /// Whether other nodes would take over the consumer if this worker saved nothing.
    needs_heartbeat: Rc<Cell<bool>>,
}

/// Claims a consumer, provided that its record still has this revision.
pub(super) async fn claim(
    shared: Rc<Shared>,
    id: u64,
    revision: u64,
    owner: Owner,
    needs_heartbeat: Rc<Cell<bool>>,
) -> Result<Rc<Worker>, Stop> {
    let metadata = &shared.metadata;
    let command = CommandKind::ClaimConsumer(ClaimConsumer {
        id,
        revision,
        owner,
    });
    // Ignore the command's outcome, and read the owner from the record. If the first attempt succeeded but its outcome
    // was lost, the retry reports a failure, because the record's revision has changed.
    with_retries(async || metadata.commit(command.clone()).await).await?;
    let found = with_retries(async || metadata.consumer_events(id, 0, 0).await).await?;
    let Some((record, _)) = found.filter(|(record, _)| record.owner == Some(owner)) else {
        return Err(Stop::Released);
    };

    tracing::debug!(
        bucket = record.bucket,
        target = record.target,
        "this node has claimed a consumer"
    );
    Ok(Rc::new(Worker {
        shared,
        id,
        owner,
        bucket: record.bucket,
        target: record.target,
        rule: record.rule,
        progress: RefCell::new(record.progress),
        unsaved: RefCell::default(),
        unsaved_keys: RefCell::default(),
        changes: Cell::new(0),
        saved_changes: Cell::new(0),
        saving: Condition::default(),
        needs_heartbeat,
    }))
}

/// Retries a metadata operation for as long as the cluster is unavailable, which the health checks report. Stopping the
/// worker instead would cancel its long copies at every election.
pub(super) async fn with_retries<T>(
    operation: impl AsyncFn() -> raft::Result<T>,
) -> Result<T, Stop> {
    loop {
        match operation().await {
            Ok(value) => return Ok(value),
            Err(
                raft::Error::Unavailable(_)
                | raft::Error::OutcomeUnknown
                | raft::Error::OutcomeLost,
            ) => sleep(RETRY_DELAY).await,
            Err(error) => return Err(Stop::Failed(error.to_string())),
        }
    }
}

impl Worker {
    pub(super) fn metadata(&self) -> &Metadata {
        &self.shared.metadata
    }

    pub(super) fn region(&self) -> &str {
        &self.shared.region
    }

    /// Returns the current record of the consumer's target, and its client.
    pub(super) fn client(&self) -> Result<(TargetRecord, Client), Stop> {
        let targets = self.shared.targets.borrow();
        let (target, client) = targets.get(&self.target).ok_or(Stop::Released)?;
        Ok((target.record.clone(), client.clone()))
    }

    pub(super) fn target_revision(&self) -> Option<u64> {
        let targets = self.shared.targets.borrow();
        targets
            .get(&self.target)
            .map(|(target, _)| target.record.revision)
    }

    /// Passes on the result of a read that included the consumer's record. Fails with [`Stop::Released`] if the
    /// consumer is gone, or if this worker no longer holds its claim.
    pub(super) fn require_claim<T>(
        &self,
        found: Option<(ConsumerRecord, T)>,
    ) -> Result<(ConsumerRecord, T), Stop> {
        found
            .filter(|(record, _)| record.owner == Some(self.owner))
            .ok_or(Stop::Released)
    }

    /// Reads the consumer, and at most `max` events after a sequence number. `read(0, 0)` thus returns only the
    /// consumer's record and the state of its log.
    pub(super) async fn read(
        &self,
        after: u64,
        max: usize,
    ) -> Result<(ConsumerRecord, EventPage), Stop> {
        self.require_claim(
            with_retries(async || self.metadata().consumer_events(self.id, after, max).await)
                .await?,
        )
    }

    /// Reads from the progress in memory, which may include unsaved changes.
    pub(super) fn progress<T>(&self, read: impl FnOnce(&ConsumerProgress) -> T) -> T {
        read(&self.progress.borrow())
    }

    /// Changes the progress in memory. [`Worker::keep_saving`] saves the change shortly afterwards.
    pub(super) fn update(&self, change: impl FnOnce(&mut ConsumerProgress)) {
        change(&mut self.progress.borrow_mut());
        self.note_change();
    }

    fn note_change(&self) {
        self.changes.update(|count| count + 1);
        self.saving.changed();
    }

    /// Writes the row of a deferred entry. The row is saved no later than any progress that is made after this call.
    pub(super) fn defer(&self, version: DeferredRecord) {
        self.note_row_change(&version.key);
        self.unsaved.borrow_mut().push(RowChange::Write(version));
    }

    /// Deletes the row of a deferred entry.
    pub(super) fn resolve(&self, version: DeferredRecord) {
        self.note_row_change(&version.key);
        self.unsaved.borrow_mut().push(RowChange::Delete(version));
    }

    fn note_row_change(&self, key: &str) {
        self.note_change();
        self.unsaved_keys
            .borrow_mut()
            .insert(key.to_owned(), self.changes.get());
    }

    /// Whether the stored rows of a key are out of date.
    pub(super) fn is_unsaved(&self, key: &str) -> bool {
        self.unsaved_keys.borrow().contains_key(key)
    }

    /// Waits while too many row changes are unsaved.
    pub(super) async fn wait_for_room(&self) {
        let has_room = || self.unsaved.borrow().len() < UNSAVED_MAX;
        self.saving.wait_until(has_room).await;
    }

    /// Waits until all changes so far are saved.
    pub(super) async fn flush(&self) {
        let changes = self.changes.get();
        self.saving
            .wait_until(|| self.saved_changes.get() >= changes)
            .await;
    }

    /// Records that the target is failing.
    pub(super) fn note_outage(&self, error: &str) {
        let error = storable(error);
        let known = self.progress(|progress| progress.outage.clone());
        if known.as_ref().is_some_and(|outage| outage.error == error) {
            return;
        }

        tracing::warn!(
            bucket = self.bucket,
            target = self.target,
            error,
            "a target is failing, and will be retried"
        );
        let since_ms = known.map_or_else(unix_ms, |outage| outage.since_ms);
        self.update(|progress| progress.outage = Some(TargetOutage { since_ms, error }));
    }

    /// Records that the target works.
    pub(super) fn end_outage(&self) {
        if self.progress(|progress| progress.outage.is_some()) {
            tracing::info!(
                bucket = self.bucket,
                target = self.target,
                "a target works again"
            );
            self.update(|progress| progress.outage = None);
        }
    }

    /// [Pauses](Worker::pause) for the back-off time that follows this many consecutive failures.
    pub(super) async fn back_off(&self, failures: u32, revision: u64) {
        self.pause(TARGET_BACKOFF.pause(failures), revision, || false)
            .await;
    }

    /// Pauses for `time`. The pause ends early if the target's revision changes, if an outage ends, or if `is_needless`
    /// returns true.
    pub(super) async fn pause(
        &self,
        time: Duration,
        revision: u64,
        is_needless: impl Fn() -> bool,
    ) {
        let end = now() + time;
        let is_failing = || self.progress(|progress| progress.outage.is_some());
        let mut was_failing = false;
        while now() < end && self.target_revision() == Some(revision) && !is_needless() {
            if was_failing && !is_failing() {
                return;
            }
            was_failing = is_failing();
            sleep((end - now()).min(JOB_POLL_INTERVAL)).await;
        }
    }

    /// Saves changes as they are made. While the consumer has work, it also saves periodically without a change, as a
    /// heartbeat for the other nodes.
    pub(super) async fn keep_saving(&self) -> Forever {
        loop {
            let has_changes = || self.changes.get() > self.saved_changes.get();
            let has_changed = timeout(HEARTBEAT_INTERVAL, self.saving.wait_until(has_changes))
                .await
                .is_ok();

            // Send no heartbeats during an outage of the target. The nodes then take turns as owner regardless of
            // heartbeats, and thousands of waiting consumers would otherwise keep writing to the Raft log.
            let is_heartbeat_due =
                self.needs_heartbeat.get() && self.progress(|progress| progress.outage.is_none());
            if has_changed || is_heartbeat_due {
                self.save().await?;
                sleep(SAVE_INTERVAL).await;
            }
        }
    }

    async fn save(&self) -> Result<(), Stop> {
        let changes = self.changes.get();
        let progress = self.progress.borrow().clone();
        let mut batches = batches(self.unsaved.take());
        let last = batches.pop().unwrap_or_default();

        // The cursor must not be saved before the rows of the entries that it has passed. So only the last command has
        // the new progress, and the earlier commands repeat the stored progress.
        for batch in batches {
            engine::reach!("save-in-several-commands");
            let (stored, _) = self.read(0, 0).await?;
            let earlier = ConsumerProgress {
                deferred_since_ms: progress.deferred_since_ms,
                ..stored.progress
            };
            self.commit(earlier, batch).await?;
        }
        self.commit(progress, last).await?;

        self.saved_changes.set(changes);
        self.unsaved_keys
            .borrow_mut()
            .retain(|_, change| *change > changes);
        self.saving.changed();
        Ok(())
    }

    async fn commit(
        &self,
        progress: ConsumerProgress,
        RowBatch { deferred, resolved }: RowBatch,
    ) -> Result<(), Stop> {
        let command = CommandKind::SaveConsumer(Box::new(SaveConsumer {
            id: self.id,
            owner: self.owner,
            progress,
            deferred,
            resolved,
        }));
        match with_retries(async || self.metadata().commit(command.clone()).await).await? {
            Outcome::Done => Ok(()),
            Outcome::RecordChanged => Err(Stop::Released),
            other => Err(Stop::Failed(format!(
                "cannot save the progress of a consumer of {}: {other}",
                self.bucket
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: a large save deleted all old rows first, and lifecycle expired a failed version before it had its
    /// new row.
    #[test]
    fn no_command_deletes_a_row_whose_replacement_is_not_written_yet() {
        let count = 2 * DEFERRED_PER_SAVE + 1;
        let mut changes = Vec::new();
        for sequence in 0..count as u64 {
            let record = DeferredRecord {
                sequence,
                ..DeferredRecord::default()
            };
            changes.push(RowChange::Write(record.clone()));
            changes.push(RowChange::Delete(record));
        }
        let mut written = Vec::new();
        let mut deleted = 0;
        for RowBatch { deferred, resolved } in batches(changes) {
            assert!(deferred.len() + resolved.len() <= DEFERRED_PER_SAVE);
            written.extend(deferred);
            assert!(resolved.iter().all(|record| written.contains(record)));
            deleted += resolved.len();
        }
        assert_eq!((written.len(), deleted), (count, count));
    }
}
