//! Finds the log segments that were truncated or overwritten in place, for example with an older copy.
//!
//! The scrub reads shards, but not the publish records of large shards. The loss of such a record would therefore show
//! only at the next startup. To notice it earlier, each check reads back:
//! - the publish records that were written since the previous check,
//! - the newest record of the active log segment,
//! - the trailers of a few sealed log segments, in rotation.
//!
//! Invariants of [`ReadBack`]:
//! - Records are noted in the order of the log, and only once they are durable.
//! - A record is dropped from the list after [`READ_ATTEMPTS`] failed reads.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use super::file_cache::read_range;
use super::log_usage::{LogSegment, Stage};
use super::shared::SharedStore;
use super::vanished::FileWatch;
use crate::error::{Error, Result};
use crate::format::{
    EntryKind, FooterTrailer, HEADER_BYTES, PAGE_BYTES, RecordHeader, Salt, SegmentClass,
    SegmentEntry,
};
use crate::io::{File, random_u64};

/// The number of sealed log segments that one check reads. A check runs every 10 s
/// ([`crate::limits::FILE_CHECK_INTERVAL`]), so 4,000 segments are covered in about an hour and a half.
const TRAILERS_PER_CHECK: usize = 8;
/// The records that begin in one aligned range of this many bytes share a read.
const READ_BYTES: u64 = 64 << 10;
/// The number of checks that try to read a record. Without a limit, a bad sector would be read forever.
const READ_ATTEMPTS: u32 = 6;

/// A record that is to be read back.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Record {
    log: u32,
    offset: u64,
    failed_reads: u32,
}

impl Record {
    fn shares_read_with(&self, other: &Record) -> bool {
        self.log == other.log && self.offset / READ_BYTES == other.offset / READ_BYTES
    }
}

/// The part of a log segment that one read verifies.
#[derive(Clone, Copy)]
enum Place<'a> {
    /// The headers of these records. The list is in order, and not empty.
    Records(&'a [Record]),
    Trailer,
}

/// Reads back the log segments of one store, and remembers what the next check must read.
pub(super) struct ReadBack {
    shared: Rc<SharedStore>,
    watch: Rc<FileWatch>,
    newest: Cell<Option<Record>>,
    /// The record that was newest at the previous check, and the publish records written since. If the file was
    /// overwritten with an older copy, the records that were appended afterwards still read correctly. So these earlier
    /// records must be read in addition to the newest one.
    unchecked: RefCell<Vec<Record>>,
    /// The sealed log segment that was read last; `None` before the first check.
    cursor: Cell<Option<u32>>,
}

impl ReadBack {
    pub(super) fn new(shared: &Rc<SharedStore>, watch: &Rc<FileWatch>) -> ReadBack {
        ReadBack {
            shared: shared.clone(),
            watch: watch.clone(),
            newest: Cell::default(),
            unchecked: RefCell::default(),
            cursor: Cell::default(),
        }
    }

    /// Notes that this record of the active log segment is durable.
    pub(super) fn note_record(&self, log: u32, entry: &SegmentEntry) {
        let record = Record {
            log,
            offset: entry.record,
            failed_reads: 0,
        };
        debug_assert!(self.newest.get() <= Some(record));
        self.newest.set(Some(record));

        // The list is empty only until the first record. After that, each check leaves the newest record in it.
        let mut unchecked = self.unchecked.borrow_mut();
        if matches!(entry.kind, EntryKind::Publish(_)) || unchecked.is_empty() {
            unchecked.push(record);
        }
    }

    /// Reads back some log segments. Those that have changed are treated as if their files had been removed
    /// ([`super::vanished`]).
    pub(super) async fn check_logs(&self) {
        let records = self.take_records();
        for neighbours in records.chunk_by(Record::shares_read_with) {
            self.check_place(neighbours[0].log, Place::Records(neighbours))
                .await;
        }

        for id in self.next_sealed_logs() {
            self.check_place(id, Place::Trailer).await;
        }
    }

    async fn check_place(&self, id: u32, place: Place<'_>) {
        let checked = match self.read_place(id, place).await {
            Err(Error::Corrupt(_)) => self.watch.note_vanished(SegmentClass::Log, id).await,
            read => read,
        };

        if let Err(error) = &checked
            && !self.shared.is_dead((SegmentClass::Log, id))
        {
            tracing::warn!(
                directory = %self.shared.dir.display(),
                segment = id,
                %error,
                "cannot read back a log segment to verify it; check the kernel log for disk errors"
            );
            if let Place::Records(records) = place {
                self.retry(records);
            }
        }
    }

    fn next_sealed_logs(&self) -> Vec<u32> {
        let cursor = &self.cursor;
        let logs = &self.shared.state().logs;
        let sealed = || {
            logs.iter()
                .filter(|(_, log)| log.stage == Stage::Sealed)
                .map(|(id, _)| id)
        };

        // Begin at a random segment. Otherwise a node that restarts before it has checked all segments would always
        // check the same ones.
        let random_log = || sealed().nth(random_u64() as usize % sealed().count().max(1));
        let Some(last_read) = cursor.get().or_else(random_log) else {
            return Vec::new();
        };

        let later = sealed().filter(|id| *id > last_read);
        let earlier = sealed().filter(|id| *id <= last_read);
        let ids: Vec<u32> = later.chain(earlier).take(TRAILERS_PER_CHECK).collect();
        cursor.set(ids.last().copied());
        ids
    }

    async fn read_place(&self, id: u32, place: Place<'_>) -> Result<()> {
        let Some(&LogSegment {
            reuse_nonce,
            length,
            ..
        }) = self.shared.state().logs.get(id)
        else {
            return Ok(());
        };
        if self.watch.has_vanished(id) {
            return Ok(());
        }

        let file = match self.watch.open_file(SegmentClass::Log, id) {
            Some(file) => file,
            // Do not add the handle to the table of open files. The segment may be retired in the meantime, and the
            // handle would then keep its file open.
            None => {
                let path = self.shared.segment_path(SegmentClass::Log, id);
                let opened = File::open(&path).await;
                Arc::new(opened.map_err(|error| Error::io("open a log segment", &error))?)
            }
        };

        let salt = Salt {
            segment: id,
            reuse_nonce,
        };
        match place {
            Place::Records(records) => {
                let first = records[0].offset;
                let last = records[records.len() - 1].offset;
                let bytes =
                    read_range(&file, first, (last - first) as usize + HEADER_BYTES).await?;
                for record in records {
                    let start = (record.offset - first) as usize;
                    RecordHeader::decode(&bytes[start..start + HEADER_BYTES], salt)?;
                }
            }
            Place::Trailer => {
                let page = read_range(&file, length - PAGE_BYTES as u64, PAGE_BYTES).await?;
                FooterTrailer::decode(&page, salt, length)?;
            }
        }
        Ok(())
    }

    /// Returns the records to check now, in order. The newest record is checked now, and again in the next check.
    fn take_records(&self) -> Vec<Record> {
        let newest = self.newest.get();
        let mut records = self.unchecked.replace(Vec::from_iter(newest));
        records.extend(newest);
        records.sort_unstable();
        debug_assert!(
            records
                .iter()
                .all(|record| record.failed_reads < READ_ATTEMPTS)
        );
        records
    }

    /// Adds records whose read has failed to the next check, unless they have used up their attempts.
    fn retry(&self, records: &[Record]) {
        for mut record in records.iter().copied() {
            record.failed_reads += 1;
            if record.failed_reads < READ_ATTEMPTS {
                self.unchecked.borrow_mut().push(record);
            }
        }
    }
}
