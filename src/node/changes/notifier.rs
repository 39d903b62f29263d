//! Delivers a bucket's events to a webhook or to Kafka, in batches that it takes from the [queues](super::queues).
//!
//! An event is sent only together with, or after, all earlier events of its key. Every event arrives at least once, and
//! the first arrivals of a key's events are in order.
//!
//! A batch that fails is retried once, and then split into smaller and smaller batches. A single event that still fails
//! is deferred, which stores it as a *row* in the metadata. The later events of its key are deferred too, and the key
//! is then called *held*. The rows of all these events have the state `Failed`, but only the row of the event that
//! failed has an error.

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use engine::io::{sleep, yield_if_needed};
use futures_lite::future;
use raft::state::changes::read;
use raft::state::generation::DEFERRED_EVENTS_GENERATION;
use raft::state::record::{
    ChangeLog, ConsumerRecord, DeferredRecord, DeferredState, EventRecord, Sequencer, TargetServer,
};
use s3::events::{EventMessage, Origin};

use super::Client;
use super::destination::{Fault, Message, SinkError};
use super::queues::{Courier, Effect, Entry, Pace, Queues, follow_log, retry_deferred};
use super::worker::{Forever, Stop, Worker, with_retries};
use crate::limits::{
    JOB_POLL_INTERVAL, NOTIFICATION_CONCURRENCY, NOTIFICATION_PAGE_EVENTS, TARGET_BACKOFF,
};
use crate::text::{quoted, storable};

/// The minimum pause before a request is retried.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// Each consecutive failed request adds this to the pause. The step is small, so that a run of bad events is passed
/// quickly, while a receiver that accepts nothing gets fewer and fewer requests.
const PAUSE_STEP: Duration = Duration::from_millis(2);
/// The step that replaces [`PAUSE_STEP`] if the receiver reports that it is down or busy.
const OVERLOAD_PAUSE_STEP: Duration = Duration::from_millis(250);

struct Notifier {
    worker: Rc<Worker>,
    queues: Queues,
    epoch: u32,
    /// See [`ConsumerRecord::discarded`].
    discarded: u64,
    /// The number of new events that were deferred with an error since the target last accepted a request.
    refusals: Cell<u32>,
    /// The sum of the steps that were added to the pause since the target last accepted a request.
    added_pause: Cell<Duration>,
}

/// Delivers events until the worker stops.
pub(super) async fn run(worker: Rc<Worker>) -> Forever {
    let (consumer, page) = worker.read(0, 0).await?;
    let notifier = Rc::new(Notifier {
        queues: Queues::new(worker.clone(), &consumer),
        worker,
        epoch: page.epoch,
        discarded: consumer.discarded,
        refusals: Cell::new(0),
        added_pause: Cell::default(),
    });

    let sources = future::or(
        follow_log(&notifier),
        retry_deferred(&notifier, DeferredState::Failed),
    );
    notifier.queues.run(sources).await
}

/// Returns the distinct keys of `records`, which must be grouped by key.
fn keys_of<'a>(records: impl Iterator<Item = &'a DeferredRecord>) -> Vec<String> {
    let mut keys: Vec<String> = records.map(|record| record.key.clone()).collect();
    keys.dedup();
    keys
}

/// Returns how many rows to read at a time for each of these keys. The keys share one page of events.
fn rows_per_key(keys: &[String]) -> usize {
    (NOTIFICATION_PAGE_EVENTS / keys.len()).max(2)
}

fn stored(record: DeferredRecord) -> Entry {
    Entry {
        record,
        is_new: false,
    }
}

impl Courier for Notifier {
    const SLOTS: usize = NOTIFICATION_CONCURRENCY;
    const KEEPS_ORDER: bool = true;

    fn queues(&self) -> &Queues {
        &self.queues
    }

    fn pace(&self) -> Result<Pace, Stop> {
        let (target, Client::Sink(_, page)) = self.worker.client()? else {
            return Err(Stop::Released);
        };
        let keys = match target.server {
            Some(TargetServer::Webhook(webhook)) => webhook.batch.max(1) as usize,
            _ => NOTIFICATION_PAGE_EVENTS,
        };
        Ok(Pace {
            page,
            unfinished_max: page,
            keys,
        })
    }

    fn may_be_down(&self) -> bool {
        !self.added_pause.get().is_zero()
    }

    fn entry_of(&self, sequence: u64, mut event: EventRecord) -> Entry {
        event
            .recipients
            .retain(|recipient| recipient.consumer == self.worker.id);
        let record = DeferredRecord {
            key: event.key.clone(),
            version: event.version,
            state: DeferredState::Failed.into(),
            sequence,
            since_ms: event.at_ms,
            event: Some(Box::new(event)),
            ..DeferredRecord::default()
        };
        Entry {
            record,
            is_new: true,
        }
    }

    async fn review(&self, consumer: &ConsumerRecord, log: &ChangeLog) -> bool {
        let goal = consumer.goal(log.last);
        let position = self.queues.position.get();
        if log.trimmed > position {
            // The log has lost unread events. Wait for the outstanding entries first, because the count of missed
            // events is exact only if the cursor advances together with it.
            self.queues.wait_for_fewer_than(1).await;
            self.count_missed(log.trimmed.min(goal).saturating_sub(position));
            self.queues.position.set(log.trimmed);
        }

        let cursor = self.worker.progress(|progress| progress.cursor);
        if cursor >= goal && !self.queues.has_rows(DeferredState::Failed) {
            self.worker.end_outage();
        }

        // A row takes as much space as an event in the change log, so the number of rows has the same limit as the log.
        // At that limit, take no more events.
        if consumer.failed >= self.worker.metadata().settings().change_log_limit() {
            self.queues.finish([]);
            sleep(JOB_POLL_INTERVAL).await;
            return false;
        }
        true
    }

    async fn handle(&self, mut entries: Vec<Entry>) -> Result<(), Stop> {
        let mut held = BTreeSet::new();
        if self.queues.has_rows(DeferredState::Failed) {
            let keys = keys_of(entries.iter().map(|entry| &entry.record));
            let has_failed =
                |rows: &[DeferredRecord]| rows.first().is_some_and(|first| !first.error.is_empty());
            for rows in self.read_rows(&keys, has_failed).await? {
                if has_failed(&rows) || rows.len() == rows_per_key(&keys) {
                    held.insert(rows[0].key.clone());
                } else {
                    // Deliver the key's few deferred events together with the new ones. Otherwise the events of a key
                    // that keeps changing would always be deferred, and never again be delivered straight from the log.
                    entries.extend(rows.into_iter().map(stored));
                }
            }
        }

        self.deliver(entries, &mut held).await
    }

    /// Reads the rows again instead of using `records`, because the rows may have changed since the caller read them.
    async fn retry(&self, records: Vec<DeferredRecord>) -> Result<(), Stop> {
        let mut keys = keys_of(records.iter());
        drop(records);
        for key in &keys {
            self.queues.take_over(key).await;
        }

        while !keys.is_empty() {
            let rows = self.read_rows(&keys, |_| false).await?;
            let rows_max = rows_per_key(&keys);
            let counts: Vec<usize> = rows.iter().map(Vec::len).collect();
            let entries = rows.into_iter().flatten().map(stored).collect();
            let mut held = BTreeSet::new();
            self.deliver(entries, &mut held).await?;

            // Continue with the keys that may have more rows, and release the others.
            for (key, count) in std::mem::take(&mut keys).into_iter().zip(counts) {
                if count == rows_max && !held.contains(&key) {
                    keys.push(key);
                } else {
                    self.queues.release(&key);
                }
            }
        }
        Ok(())
    }
}

impl Notifier {
    /// Reads the first rows of each key. If a key has unsaved changes, waits until they are saved and reads again,
    /// unless `suffices` accepts the rows that are already saved.
    async fn read_rows(
        &self,
        keys: &[String],
        suffices: impl Fn(&[DeferredRecord]) -> bool,
    ) -> Result<Vec<Vec<DeferredRecord>>, Stop> {
        let worker = &self.worker;
        let metadata = worker.metadata();
        let max = rows_per_key(keys);
        let consumer = worker.id;
        let read = async || {
            let keys = keys.to_vec();
            metadata
                .read_in_background(move |rows| {
                    let events_of = |key: &String| read::deferred_events(rows, consumer, key, max);
                    keys.iter().map(events_of).collect::<raft::Result<Vec<_>>>()
                })
                .await
        };

        let unsaved: Vec<bool> = keys.iter().map(|key| worker.is_unsaved(key)).collect();
        let rows = with_retries(read).await?;
        let mut by_key = rows.iter().zip(unsaved);
        if by_key.all(|(rows, is_unsaved)| !is_unsaved || suffices(rows)) {
            return Ok(rows);
        }

        worker.flush().await;
        with_retries(read).await
    }

    /// Delivers entries in order, except for those whose keys are in `held`. A key whose event fails is added to
    /// `held`.
    async fn deliver(
        &self,
        mut entries: Vec<Entry>,
        held: &mut BTreeSet<String>,
    ) -> Result<(), Stop> {
        // After a change of owner, an event can be both in the log and in a row. Keep the entry from the row.
        entries.sort_by_key(|entry| (entry.record.sequence, entry.is_new));
        entries.dedup_by_key(|entry| entry.record.sequence);
        let mut entries = VecDeque::from(entries);

        let mut size = usize::MAX;
        let mut failures = 0;
        loop {
            size = size.min(self.pace()?.keys);
            let mut batch = self.next_batch(&mut entries, size, held);
            if batch.is_empty() {
                return Ok(());
            }

            let (target, Client::Sink(sink, _)) = self.worker.client()? else {
                return Err(Stop::Released);
            };
            let Err(error) = sink.deliver(self.messages(&batch).await?).await else {
                self.note_accepted(batch);
                failures = 0;
                size *= 2;
                continue;
            };

            // If a single event has failed and will not be retried now, defer it and continue with the other keys. A
            // cluster that has not finished its upgrade cannot defer events.
            failures += 1;
            let is_new = batch.iter().any(|entry| entry.is_new);
            let may_repeat = is_new && failures == 1 && error.fault != Fault::Refused;
            let is_final = !may_repeat && batch.len() == 1 && error.fault != Fault::Unavailable;
            if is_final && self.worker.metadata().generation() >= DEFERRED_EVENTS_GENERATION {
                let entry = batch.remove(0);
                held.insert(entry.record.key.clone());
                self.note_refused(entry, &error.text);
                if !is_new {
                    self.pause_after(error.fault, target.revision).await;
                }
                failures = 0;
                continue;
            }

            // Otherwise pause, and try again with the same batch or with half of it.
            if !may_repeat {
                size = batch.len().div_ceil(2);
            }
            if is_final || error.fault == Fault::Unavailable {
                self.note_outage(&batch[0].record, &error);
                self.worker.back_off(failures, target.revision).await;
            } else {
                self.pause_after(error.fault, target.revision).await;
            }

            for entry in batch.into_iter().rev() {
                entries.push_front(entry);
            }
            if error.fault == Fault::Unavailable {
                self.drop_trimmed(&mut entries).await?;
            }
        }
    }

    /// Pauses after a failed request. The pause ends early if another request succeeds.
    async fn pause_after(&self, fault: Fault, revision: u64) {
        let step = match fault {
            Fault::Refused => return,
            Fault::Failed => PAUSE_STEP,
            Fault::Overloaded | Fault::Unavailable => OVERLOAD_PAUSE_STEP,
        };
        let pause = TARGET_BACKOFF
            .longest
            .min(PAUSE_MIN + self.added_pause.get());
        self.added_pause.update(|added| added.saturating_add(step));
        self.worker
            .pause(pause, revision, || self.added_pause.get().is_zero())
            .await;
    }

    /// Takes up to `size` entries to send. On the way, it drops the entries that an operator has discarded, and defers
    /// those of held keys.
    fn next_batch(
        &self,
        entries: &mut VecDeque<Entry>,
        size: usize,
        held: &BTreeSet<String>,
    ) -> Vec<Entry> {
        let mut batch = Vec::new();
        while batch.len() < size
            && let Some(entry) = entries.pop_front()
        {
            if entry.record.sequence <= self.discarded {
                self.queues.conclude(entry.record, Effect::Unchanged);
            } else if !held.contains(&entry.record.key) {
                batch.push(entry);
            } else if entry.is_new {
                engine::reach!("notification-held");
                let sequence = entry.record.sequence;
                self.queues.defer(entry.record);
                self.queues.finish([sequence]);
            }
        }
        batch
    }

    async fn messages(&self, batch: &[Entry]) -> Result<Vec<Message>, Stop> {
        let worker = &self.worker;
        let cannot_encode = |why: &str| Stop::Failed(format!("cannot encode an event: {why}"));
        let mut messages = Vec::new();
        for Entry { record, .. } in batch {
            let event = record.event.as_deref();
            let event = event.ok_or_else(|| cannot_encode("its row is incomplete"))?;
            let recipient = event.recipient(worker.id);
            let rule_id = recipient.map_or("", |recipient| &recipient.rule_id);

            let sequencer = Sequencer {
                epoch: self.epoch,
                sequence: record.sequence,
            };
            let origin = Origin {
                region: worker.region(),
                bucket: &worker.bucket,
                sequencer,
            };

            let json = serde_json::to_string(&EventMessage::new(origin, event, rule_id));
            messages.push(Message {
                subject: format!("{}/{}", worker.bucket, event.key),
                id: format!("{}_{sequencer}", worker.bucket),
                record: json.map_err(|error| cannot_encode(&error.to_string()))?,
            });
            yield_if_needed().await;
        }
        Ok(messages)
    }

    fn note_accepted(&self, batch: Vec<Entry>) {
        self.refusals.set(0);
        self.added_pause.take();
        self.worker.end_outage();

        self.worker
            .update(|progress| progress.done += batch.len() as u64);
        self.queues
            .finish(batch.iter().map(|entry| entry.record.sequence));
        for entry in batch.into_iter().filter(|entry| !entry.is_new) {
            self.queues.conclude(entry.record, Effect::Changed);
        }
    }

    /// Defers an event that has failed on its own, or updates its row if it was deferred before.
    fn note_refused(&self, entry: Entry, error: &str) {
        engine::reach!("notification-refused");
        let error = storable(error);
        if !entry.is_new {
            return self.queues.conclude(entry.record, Effect::Failed(error));
        }

        self.queues.record_failure(&entry.record, &error);
        self.queues.finish([entry.record.sequence]);

        // A single rejected event does not show that the target is failing.
        if self.refusals.replace(self.refusals.get().saturating_add(1)) > 0 {
            self.worker.note_outage(&error);
        }
    }

    /// Records an outage. Either the target accepts nothing now, or one event blocks the others because events cannot
    /// be deferred until the upgrade is complete.
    fn note_outage(&self, first: &DeferredRecord, error: &SinkError) {
        if error.fault == Fault::Unavailable {
            return self.worker.note_outage(&error.text);
        }
        let text = format!("{} for an event of {}", error.text, quoted(&first.key));
        self.worker.note_outage(&text);
    }

    /// Drops the new entries that have meanwhile been trimmed from the log. The status already reports them as missed.
    async fn drop_trimmed(&self, entries: &mut VecDeque<Entry>) -> Result<(), Stop> {
        let (_, page) = self.worker.read(0, 0).await?;
        let trimmed = page.log.ok_or(Stop::Released)?.trimmed;

        let is_lost = |entry: &Entry| entry.is_new && entry.record.sequence <= trimmed;
        let lost = entries.iter().filter(|entry| is_lost(entry));
        self.count_missed(lost.clone().count() as u64);
        self.queues.finish(lost.map(|entry| entry.record.sequence));
        entries.retain(|entry| !is_lost(entry));
        Ok(())
    }

    fn count_missed(&self, count: u64) {
        if count == 0 {
            return;
        }
        engine::reach!("notifications-missed");
        tracing::warn!(
            bucket = self.worker.bucket,
            count,
            "notifications were missed, because the change log was full: see `hamster status`"
        );
        self.worker.update(|progress| progress.missed += count);
    }
}
