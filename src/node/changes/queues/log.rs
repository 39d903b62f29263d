//! Feeds the queues from the change log, and advances the consumer's cursor. The tasks that this module starts are the
//! *log tasks* of [`queues`](super).

use std::rc::Rc;

use engine::io::{Semaphore, yield_if_needed};

use super::{Courier, Entry, Queues};
use crate::changes::worker::{Forever, Stop};

/// Reads the change log, and passes each event to the task that is working on its key, or to a new task.
pub(in crate::changes) async fn follow_log<C: Courier>(courier: &Rc<C>) -> Forever {
    let queues = courier.queues();
    let worker = &queues.worker;
    let mut signal = worker.metadata().log_signal(&worker.bucket);
    let slots = Semaphore::new(C::SLOTS);

    loop {
        let pace = courier.pace()?;
        queues.wait_for_fewer_than(pace.unfinished_max).await;
        worker.wait_for_room().await;
        let (consumer, page) = worker.read(queues.position.get(), pace.page).await?;
        let log = page.log.ok_or(Stop::Released)?;
        if !courier.review(&consumer, &log).await {
            continue;
        }

        let is_at_end = page.events.is_empty();
        let mut keys = Vec::new();
        for (sequence, event) in page.events {
            if event.recipient(worker.id).is_some() {
                keys.extend(queues.enqueue(courier.entry_of(sequence, event)));
            }
            queues.position.set(sequence);
            yield_if_needed().await;
        }
        queues.advance_cursor();

        for keys in keys.chunks(pace.keys).map(<[String]>::to_vec) {
            let slot = slots.acquire(1).await;
            courier.start_task(slot, async move |courier| drain(courier, keys).await);
        }

        if is_at_end {
            signal.changed().await;
        }
    }
}

/// Handles the queued entries of these keys until their queues are empty.
async fn drain(courier: &impl Courier, mut keys: Vec<String>) -> Result<(), Stop> {
    let queues = courier.queues();
    loop {
        let entries = queues.dequeue(&mut keys);
        if entries.is_empty() {
            return Ok(());
        }

        let sequences: Vec<u64> = entries.iter().map(|entry| entry.record.sequence).collect();
        courier.handle(entries).await?;
        queues.finish(sequences);
    }
}

impl Queues {
    /// Adds an entry to its key's queue. Returns the key if no task is working on it yet, in which case the caller must
    /// start one.
    fn enqueue(&self, entry: Entry) -> Option<String> {
        self.outstanding.borrow_mut().insert(entry.record.sequence);
        let key = entry.record.key.clone();
        let mut queues = self.log_queues.borrow_mut();
        if let Some(queue) = queues.get_mut(&key) {
            queue.push(entry);
            return None;
        }
        queues.insert(key.clone(), vec![entry]);
        Some(key)
    }

    /// Takes the queued entries of a task's keys. A key is removed from `keys` if it has no entries, or if another task
    /// has reserved it. The entries of a reserved key are deferred.
    fn dequeue(&self, keys: &mut Vec<String>) -> Vec<Entry> {
        let mut queues = self.log_queues.borrow_mut();
        let mut entries = Vec::new();
        let mut deferred = Vec::new();
        for key in std::mem::take(keys) {
            let queue = queues.remove(&key).unwrap_or_default();
            if self.reserved.borrow().contains(&key) {
                for Entry { record, .. } in queue {
                    deferred.push(record.sequence);
                    self.defer(record);
                }
            } else if !queue.is_empty() {
                entries.extend(queue);
                queues.insert(key.clone(), Vec::new());
                keys.push(key);
            }
        }

        self.finish(deferred);
        entries
    }

    /// Marks entries as finished, because they are done or deferred. This lets the cursor pass them.
    pub(in crate::changes) fn finish(&self, sequences: impl IntoIterator<Item = u64>) {
        for sequence in sequences {
            self.outstanding.borrow_mut().remove(&sequence);
        }
        self.advance_cursor();
        self.keys.changed();
    }

    /// Waits until fewer than `count` entries of the log are unfinished.
    pub(in crate::changes) async fn wait_for_fewer_than(&self, count: usize) {
        self.keys
            .wait_until(|| self.outstanding.borrow().len() < count)
            .await;
    }

    fn advance_cursor(&self) {
        let position = self.position.get();
        let first_outstanding = self.outstanding.borrow().first().copied();
        let cursor = first_outstanding.map_or(position, |sequence| position.min(sequence - 1));
        if self.worker.progress(|progress| progress.cursor != cursor) {
            self.worker.update(|progress| progress.cursor = cursor);
        }
    }
}
