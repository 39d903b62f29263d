//! [`CommitQueue`] passes records from their callers to the log writer, and limits the bytes that are waiting.
//!
//! A caller first acquires *room* for its record, and then pushes the record together with the permit. The permit
//! is released when the record's batch has been written or has failed.
//!
//! Invariants:
//! - Every record holds room. The exception is a run of delete records that are pushed together, in which the last
//!   record holds the room for all.
//! - Records reach the log in the order in which they were pushed.

use super::batch::{Batch, NewRecord, PendingEntry, Queue, Ticket};
use crate::error::Result;
use crate::format::RecordKind;
use crate::io::{self, Event, Semaphore};
use crate::limits::MAX_QUEUED_BYTES;

/// The records of one store that wait for a group commit.
pub(super) struct CommitQueue {
    batches: Queue,
    /// Bytes that may still be queued.
    pub(super) room: Semaphore,
    /// The writers whose blobs or extents are about to reach the log.
    pub(super) writers: io::Writers,
    /// Decides how long a group commit waits for those writers.
    pub(super) pacer: io::Pacer,
    /// Wakes the log writer: a batch is waiting, a log segment's file has vanished, or the queue was closed.
    pub(super) work: Event,
}

impl CommitQueue {
    /// Creates a queue whose batches hold up to `max_batch_bytes`, or more for a single larger record.
    pub(super) fn new(max_batch_bytes: usize) -> CommitQueue {
        let writers = io::Writers::default();
        CommitQueue {
            batches: Queue::new(max_batch_bytes),
            room: Semaphore::new(MAX_QUEUED_BYTES),
            pacer: io::Pacer::new(writers.clone()),
            writers,
            work: Event::new(),
        }
    }

    /// Waits for room in the queue.
    pub(super) async fn permit(&self, record: &NewRecord<'_>) -> io::Permit {
        self.room.acquire(record.bytes()).await
    }

    /// Puts a record into the batch that is being formed, and wakes the log writer. For `pending`, see [`Queue::push`].
    pub(super) fn push(
        &self,
        record: &NewRecord<'_>,
        room: impl Into<Option<io::Permit>>,
        pending: impl FnOnce(u64, &mut Vec<PendingEntry>),
    ) -> Result<Ticket> {
        let room = room.into();
        debug_assert!(room.is_some() || matches!(record.kind, RecordKind::Delete));

        let ticket = self.batches.push(record, room, pending)?;
        self.pacer.queued(self.batches.records());
        self.work.notify();
        Ok(ticket)
    }

    /// Returns the number of queued records.
    pub(super) fn records(&self) -> usize {
        self.batches.records()
    }

    /// Removes the oldest batch from the queue.
    pub(super) fn take(&self) -> Option<Batch> {
        self.batches.take()
    }

    /// Rejects further records. The log writer exits once it has written those that are already queued.
    pub(super) fn close(&self) {
        self.batches.close();
        self.work.notify();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.batches.is_closed()
    }
}
