//! Collects records into *batches* for group commit, and lets callers wait for the outcome of their batch.
//!
//! A batch is written and synced as a whole. A record is copied only once, into the buffer of its batch.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use super::index::IndexSlot;
use crate::buf::Buf;
use crate::error::{Error, Result};
use crate::format::{
    BlobHeader, ENTRY_BYTES, HEADER_BYTES, RecordHeader, RecordKind, Salt, SegmentEntry,
    record_bytes,
};
use crate::hash::crc32c;
use crate::io::{self, WaitQueue};
use crate::limits::MAX_BATCH_BYTES;

/// The location of a durable batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BatchLocation {
    pub(super) segment: u32,
    pub(super) offset: u64,
}

/// The outcome of a batch or a sync, for any number of waiters.
pub(super) struct Outcome<T = BatchLocation> {
    result: RefCell<Option<Result<T>>>,
    waiters: WaitQueue,
}

impl<T> Default for Outcome<T> {
    fn default() -> Outcome<T> {
        Outcome {
            result: RefCell::default(),
            waiters: WaitQueue::default(),
        }
    }
}

impl<T: Clone> Outcome<T> {
    pub(super) fn set(&self, result: Result<T>) {
        let previous = self.result.replace(Some(result));
        debug_assert!(previous.is_none(), "the outcome was already reported");
        self.waiters.wake_all();
    }

    pub(super) async fn get(&self) -> Result<T> {
        self.waiters.wait_for(|| self.result.borrow().clone()).await
    }
}

/// The effect that a record has once its batch is durable. `entry.record` is an offset from the start of the batch.
pub(super) struct PendingEntry {
    pub(super) entry: SegmentEntry,
    /// The original record, if this record is a copy made by compaction. The copy replaces the original only if the
    /// original is still live.
    pub(super) moved: Option<Moved>,
    /// Extents (segment, offset) whose space a tombstone frees.
    pub(super) frees: Vec<(u32, u64)>,
}

impl PendingEntry {
    /// Creates the entry of a new record, as opposed to a compaction's copy.
    pub(super) fn new(entry: SegmentEntry) -> PendingEntry {
        PendingEntry {
            entry,
            moved: None,
            frees: Vec::new(),
        }
    }
}

/// The original of a record that compaction has copied.
#[derive(Debug, Clone, Copy)]
pub(super) enum Moved {
    /// A blob in this slot.
    Blob(IndexSlot),
    /// A publish record in this log segment.
    Publish(u32),
    /// A tombstone.
    Tombstone,
}

/// A record to be added to a batch.
pub(super) struct NewRecord<'a> {
    pub(super) kind: RecordKind,
    pub(super) blob: BlobHeader,
    pub(super) body: &'a [&'a [u8]],
}

impl NewRecord<'_> {
    pub(super) fn body_bytes(&self) -> usize {
        self.body.iter().map(|part| part.len()).sum()
    }

    pub(super) fn bytes(&self) -> usize {
        record_bytes(self.body_bytes())
    }
}

pub(super) struct Batch {
    buf: Buf,
    records: Vec<u32>,
    pub(super) pending: Vec<PendingEntry>,
    pub(super) outcome: Rc<Outcome>,
    /// The records' room in the queue, which is released when the batch is dropped.
    queue_permits: Vec<io::Permit>,
}

/// The initial size of a batch's buffer. It holds thirty small records, because growing the buffer means copying it.
/// The buffers are pooled, so a larger buffer costs no more.
const SMALLEST_BUFFER: usize = 128 << 10;

impl Batch {
    fn new() -> Batch {
        Batch {
            buf: Buf::with_capacity(SMALLEST_BUFFER),
            records: Vec::new(),
            pending: Vec::new(),
            outcome: Rc::default(),
            queue_permits: Vec::new(),
        }
    }

    fn make_room(&mut self, extra_bytes: usize) {
        let needed_bytes = self.buf.len() + extra_bytes;
        if needed_bytes > self.buf.capacity() {
            let mut larger = Buf::with_capacity(
                needed_bytes
                    .max(self.buf.capacity() * 2)
                    .min(MAX_BATCH_BYTES),
            );
            larger.extend_from_slice(&self.buf);
            self.buf = larger;
        }
    }

    /// Copies a record into the buffer and returns its offset.
    fn push(&mut self, record: &NewRecord<'_>) -> u64 {
        let start = self.buf.len();
        self.make_room(record.bytes());
        self.buf.set_len(start + HEADER_BYTES);
        for part in record.body {
            self.buf.extend_from_slice(part);
        }

        let body_crc = crc32c(&self.buf[start + HEADER_BYTES..]);
        let header = RecordHeader {
            kind: record.kind,
            blob: record.blob,
            body_bytes: record.body_bytes() as u32,
            body_crc,
            batch: 0,
            batch_bytes: 0,
        };
        // The header's checksum covers the segment's salt, so `finish` adds it once the segment is known.
        header.encode_without_batch(&mut self.buf[start..]);

        self.buf.pad_to(crate::format::UNIT_BYTES as usize);
        self.records.push(start as u32);
        start as u64
    }

    /// Returns the length of the batch on disk, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        io::align_up(self.buf.len() as u64)
    }

    /// Bytes that the batch adds to its segment's footer.
    pub(super) fn footer_bytes(&self) -> u64 {
        (self.pending.len() * ENTRY_BYTES) as u64
    }

    pub(super) fn records(&self) -> usize {
        self.records.len()
    }

    /// Writes the batch number and the checksum into each record. Returns the bytes to write, and leaves the batch with
    /// an empty buffer.
    pub(super) fn finish(&mut self, salt: Salt, number: u32) -> Buf {
        let bytes = self.bytes() as u32;
        debug_assert!(
            bytes as usize <= MAX_BATCH_BYTES,
            "recovery would refuse the batch"
        );

        for (index, &start) in self.records.iter().enumerate() {
            // Only the first record carries the length of the batch.
            let length = if index == 0 { bytes } else { 0 };
            RecordHeader::put_in_batch(&mut self.buf[start as usize..], salt, number, length);
        }

        self.buf.pad_to(io::ALIGNMENT);
        std::mem::take(&mut self.buf)
    }
}

/// Batches that wait to be written. All but the last are full.
pub(super) struct Queue {
    batches: RefCell<VecDeque<Batch>>,
    max_batch_bytes: usize,
    closed: Cell<bool>,
}

/// A record's offset in its batch, and the batch's outcome.
pub(super) struct Ticket {
    pub(super) offset: u64,
    pub(super) outcome: Rc<Outcome>,
}

impl Queue {
    /// Creates a queue whose batches hold up to `max_batch_bytes`, or more for a single larger record.
    pub(super) fn new(max_batch_bytes: usize) -> Queue {
        let max_batch_bytes = max_batch_bytes.min(MAX_BATCH_BYTES);
        Queue {
            batches: RefCell::default(),
            max_batch_bytes,
            closed: Cell::new(false),
        }
    }

    /// Number of queued records.
    pub(super) fn records(&self) -> usize {
        self.batches.borrow().iter().map(Batch::records).sum()
    }

    /// Copies a record into the batch that is being formed. Calls `pending` with the record's offset in the batch, so
    /// that the caller can add the record's entries.
    pub(super) fn push(
        &self,
        record: &NewRecord<'_>,
        room: Option<io::Permit>,
        pending: impl FnOnce(u64, &mut Vec<PendingEntry>),
    ) -> Result<Ticket> {
        if self.closed.get() {
            return Err(Error::Closed);
        }

        let mut batches = self.batches.borrow_mut();
        let fits = batches
            .back()
            .is_some_and(|batch| batch.buf.len() + record.bytes() <= self.max_batch_bytes);
        if !fits {
            batches.push_back(Batch::new());
        }
        let Some(batch) = batches.back_mut() else {
            return Err(Error::Closed);
        };

        let offset = batch.push(record);
        pending(offset, &mut batch.pending);
        debug_assert_eq!(
            batch.pending.last().map(|pending| pending.entry.record),
            Some(offset),
            "each record needs an entry in the footer"
        );

        if let Some(room) = room {
            batch.queue_permits.push(room);
        }
        Ok(Ticket {
            offset,
            outcome: batch.outcome.clone(),
        })
    }

    pub(super) fn take(&self) -> Option<Batch> {
        self.batches.borrow_mut().pop_front()
    }

    /// Rejects further records.
    pub(super) fn close(&self) {
        self.closed.set(true);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.get()
    }
}
