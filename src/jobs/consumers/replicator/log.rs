//! Feeds the replicator from the change log, and advances the cursor.

use std::rc::Rc;

use engine::io::{Semaphore, yield_if_needed};
use raft::state::record::{DeferredRecord, DeferredState, EventKind, EventRecord};

use super::{Entry, Replicator};
use crate::jobs::consumers::worker::{Forever, Stop};
use crate::limits::{
    LARGE_COPY_BYTES, LOGGED_COPY_CONCURRENCY, REPLICATION_PAGE_EVENTS, REPLICATION_WINDOW_EVENTS,
};

fn entry_of(sequence: u64, event: EventRecord) -> Entry {
    let kind = event.kind();
    Entry {
        is_new: kind.creates_object() || kind.creates_marker(),
        record: DeferredRecord {
            key: event.key,
            version: event.version,
            state: DeferredState::Waiting.into(),
            sequence,
            since_ms: event.at_ms,
            is_deleted: kind == EventKind::Delete,
            error: String::new(),
        },
    }
}

impl Replicator {
    /// Hands the log's events to one task per key.
    pub(super) async fn follow_log(self: &Rc<Self>) -> Forever {
        let worker = &self.worker;
        let mut signal = worker.metadata().log_signal(&worker.bucket);
        let places = Semaphore::new(LOGGED_COPY_CONCURRENCY);
        loop {
            self.keys
                .wait_until(|| self.outstanding.borrow().len() < REPLICATION_WINDOW_EVENTS)
                .await;
            worker.wait_for_room().await;
            let (consumer, page) = worker
                .read(self.position.get(), REPLICATION_PAGE_EVENTS)
                .await?;
            let trimmed = page.log.ok_or(Stop::Released)?.trimmed;
            if trimmed > self.position.get() {
                self.skip_to(
                    trimmed,
                    consumer.rule.is_some_and(|rule| rule.follows_removals()),
                );
            }
            if page.events.is_empty() {
                signal.changed().await;
            }
            for (sequence, event) in page.events {
                if event.recipient(worker.id).is_some() {
                    self.enqueue(entry_of(sequence, event), &places).await;
                }
                self.position.set(sequence);
                yield_if_needed().await;
            }
            self.advance_cursor();
        }
    }

    /// Leaves the events that the log has lost to a scan. It cannot find deleted versions, so those count as missed.
    fn skip_to(&self, sequence: u64, follows_removals: bool) {
        engine::reach!("replication-resynchronises");
        let from = self.position.replace(sequence);
        let count = sequence - from;
        tracing::warn!(
            bucket = self.worker.bucket,
            count,
            "replication lists the bucket, because the change log was full"
        );
        self.rescan(Some(from), sequence);
        if follows_removals {
            self.worker.update(|progress| progress.missed += count);
        }
    }

    fn advance_cursor(&self) {
        let position = self.position.get();
        let first_outstanding = self.outstanding.borrow().first().copied();
        let cursor = first_outstanding.map_or(position, |sequence| position.min(sequence - 1));
        if self.worker.progress(|progress| progress.cursor != cursor) {
            self.worker.update(|progress| progress.cursor = cursor);
        }
    }

    async fn enqueue(self: &Rc<Self>, entry: Entry, places: &Semaphore) {
        let key = entry.record.key.clone();
        self.outstanding.borrow_mut().insert(entry.record.sequence);
        if let Some(queue) = self.log_queues.borrow_mut().get_mut(&key) {
            return queue.push(entry);
        }
        let place = places.acquire(1).await;
        self.log_queues
            .borrow_mut()
            .insert(key.clone(), vec![entry]);
        self.start_task(place, async move |replicator| replicator.drain(&key).await);
    }

    /// Works on a key until its queue is empty.
    async fn drain(&self, key: &str) -> Result<(), Stop> {
        loop {
            let entries = self
                .log_queues
                .borrow_mut()
                .get_mut(key)
                .map(std::mem::take)
                .unwrap_or_default();
            if entries.is_empty() {
                self.log_queues.borrow_mut().remove(key);
                self.keys.changed();
                return Ok(());
            }
            if self.is_slow(key, &entries).await? {
                engine::reach!("copy-set-aside");
                for entry in &entries {
                    self.set_aside(entry.record.clone());
                }
            } else {
                let effects = self.replicate(key, &entries).await?;
                self.record_failures(&entries, &effects);
            }
            for entry in &entries {
                self.outstanding.borrow_mut().remove(&entry.record.sequence);
            }
            self.advance_cursor();
            self.keys.changed();
        }
    }

    /// Whether these entries would keep a place for long: they are large, or must wait for other versions of their key.
    async fn is_slow(&self, key: &str, entries: &[Entry]) -> Result<bool, Stop> {
        let is_large = |entry: &Entry| {
            !entry.record.is_deleted && entry.record.version.size >= LARGE_COPY_BYTES
        };
        if entries.iter().any(is_large) || self.reserved.borrow().contains(key) {
            return Ok(true);
        }
        Ok(!self.unscanned_entries(key).await?.is_empty())
    }
}
