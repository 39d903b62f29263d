//! Crash recovery of the Raft log: replays its segments at start-up and discards a torn last write.
//!
//! The states that recovery may find, and its action for each:
//!
//! |     | found                                           | meaning                                           | action                                    |
//! |-----|-------------------------------------------------|---------------------------------------------------|-------------------------------------------|
//! | L1  | no directory, or an empty one                   | a new log                                         | create it                                 |
//! | L2  | `*.tmp`                                         | a crash while a file was zeroed or copied         | remove it                                 |
//! | L3  | the next file, zeroed or recycled               | prepared, not used yet                            | use it as the next segment                |
//! | L4  | the next file, header torn, no second batch     | its first write was torn                          | discard, zero, use it as the next segment |
//! | L5  | the next file, header valid, no complete batch  | its first write was torn                          | discard, zero, append to it               |
//! | L6  | two such files at the end                       | the second was prepared when the first was begun  | remove the second                         |
//! | L7  | such a file shorter than any segment            | created with other limits, or truncated by a copy | fill it with zeros                        |
//! | L8  | a file without its header, with a second batch  | corruption                                        | refuse                                    |
//! | L9  | a file without its header before a used one     | corruption                                        | refuse                                    |
//! | L10 | an id missing between used ones                 | a lost segment                                    | refuse                                    |
//! | L11 | the first ids missing, their entries not purged | a lost segment                                    | refuse                                    |
//! | L12 | segments whose entries are all purged           | a crash before they were recycled                 | recycle them                              |
//! | L13 | a batch whose records are all valid             | it was written                                    | replay it                                 |
//! | L14 | no complete batch, and nothing later            | the end of the log, or the last write was torn    | discard, zero                             |
//! | L15 | valid records, but not the batch's last one     | the last write was torn                           | discard, zero                             |
//! | L16 | no complete batch, but a later batch or segment | corruption                                        | refuse                                    |
//! | L17 | a valid record of an unknown kind or version    | a later version wrote it                          | refuse                                    |
//! | L18 | entries with a gap                              | a file was replaced                               | refuse                                    |
//! | L19 | a commit marker beyond the last entry           | the batch with the entries was torn               | move it back to the last entry            |
//! | L20 | a header with another salt                      | a file of another log                             | refuse                                    |
//! | L21 | fewer batches than the sync marker names        | an acknowledged end was damaged or cut off        | refuse                                    |
//! | L22 | no sync marker, or an unreadable one            | a crash before its first write, or during a write | go by the segments alone                  |
//!
//! L21 takes precedence over the rows that discard a torn write. Without a marker, an end that is missing is detected only by
//! comparing the log with the store's applied state (`reconcile/mod.rs`).
//!
//! Only one batch is in flight at a time and each starts on a new page, so a torn write damages only the last batch,
//! which was not acknowledged. Its remains are zeroed before anything is written after them.

use std::io;
use std::path::Path;
use std::rc::Rc;

use engine::buf::is_zero;
use engine::io::{ALIGNMENT, File, align_up, list_or_create_dir, remove_file, sync_dir, timeout};
use engine::limits::DISK_TIMEOUT;

use super::index::WalIndex;
use super::marker::Marker;
use super::record::{LogRecord, RecordError, frame, starts_as_record};
use super::segment::{self, BlankSegment, HEADER_PAGE, Segment};
use super::{MAX_BATCH_BYTES, RecordLocation, WalConfig};

const READ_BYTES: usize = 1 << 20;

/// The log as recovery found it.
pub struct Recovered {
    /// The log's entries and state.
    pub index: WalIndex,
    /// Used segments, oldest first.
    pub segments: Vec<Segment>,
    /// The log's salt, if a header has it.
    pub salt: Option<u64>,
    /// Where the next batch goes in the last segment.
    pub position: u64,
    /// The sequence number of the next batch.
    pub sequence: u64,
    /// The sequence number in the sync marker.
    pub marked_sequence: u64,
    /// Prepared segments, in order.
    pub blanks: Vec<BlankSegment>,
}

fn refused(path: &Path, why: impl std::fmt::Display) -> io::Error {
    engine::reach!("wal-refused");
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("{}: {why}", path.display()),
    )
}

/// Reads all segments of a log.
pub async fn recover(config: &WalConfig) -> io::Result<Recovered> {
    let directory = &*config.directory;
    let mut recovered = Recovered {
        index: WalIndex::new(config.cache_bytes),
        segments: Vec::new(),
        salt: None,
        position: HEADER_PAGE,
        sequence: 1,
        marked_sequence: 1,
        blanks: Vec::new(),
    };
    let paths = list_or_create_dir(directory).await?;
    // A killed process may have renamed a segment without a sync. If a power loss undid that after the file was zeroed below, the
    // old name would return with damaged contents.
    sync_dir(directory).await?;
    let mut previous_segment_end = None;
    let mut is_dirty = false;
    for path in paths {
        if path.extension().is_some_and(|extension| extension == "tmp") {
            engine::reach!("wal-draft-removed");
            remove_file(&path).await?;
            continue;
        }
        let Some(id) = segment::id_of(&path) else {
            continue;
        };
        let file = Rc::new(File::open_to_overwrite(&path).await?);
        let len = file.len().await?;
        let bytes = align_up(len).max(config.min_segment_bytes());
        let mut window = Window::new(file.clone(), len);
        let header =
            segment::parse_header(id, window.at(0).await?).map_err(|why| refused(&path, why))?;
        let Some(header) = header else {
            engine::reach!("wal-blank-found");
            // The header and the first batch are one write, and only that write may have been torn.
            is_dirty = check_no_later_batch(&path, id, &recovered, &mut window, 0).await?;
            engine::reach!("wal-blank-was-used-before", is_dirty);
            if len < bytes {
                segment::zero(&file, len - len % HEADER_PAGE, bytes).await?;
            }
            recovered.blanks.push(BlankSegment { id, file, bytes });
            continue;
        };
        if !recovered.blanks.is_empty() {
            return Err(refused(
                &path,
                "the log segment before it has lost its header",
            ));
        }
        if let Some(last) = recovered.segments.last() {
            if last.id + 1 != id {
                return Err(refused(&path, "the log segment before it is missing"));
            }
            if header.first_sequence != recovered.sequence {
                let offset = previous_segment_end.unwrap_or(HEADER_PAGE);
                let path = segment::path(directory, last.id);
                return Err(refused(
                    &path,
                    format!("the log is damaged at byte {offset}"),
                ));
            }
        }
        if recovered.salt.is_some_and(|salt| salt != header.log_salt) {
            return Err(refused(&path, "this segment belongs to another log"));
        }
        recovered.sequence = header.first_sequence;
        recovered.salt = Some(header.log_salt);
        let mut used_segment = Segment {
            id,
            file,
            bytes,
            max_index: 0,
        };
        let salt = segment::salt(header.log_salt, id);
        let end = replay(&path, salt, &mut used_segment, &mut window, &mut recovered).await?;
        is_dirty = check_no_later_batch(&path, id, &recovered, &mut window, end as usize).await?
            || end > len;
        engine::reach!("wal-header-without-a-batch", end == HEADER_PAGE);
        previous_segment_end = Some(end);
        debug_assert_eq!(end, align_up(end), "the next batch starts on a new page");
        recovered.position = end;
        recovered.segments.push(used_segment);
    }
    read_sync_marker(directory, &mut recovered).await;
    if recovered.sequence < recovered.marked_sequence {
        engine::reach!("wal-end-lost");
        let lost = recovered.marked_sequence - recovered.sequence;
        return Err(refused(
            directory,
            format!("the end of the log is damaged or missing (synced writes lost: {lost})"),
        ));
    }
    finish_recovery(directory, is_dirty, &mut recovered).await?;
    Ok(recovered)
}

/// Sets `recovered.marked_sequence` from the sync marker, if the marker is intact and belongs to
/// this log.
async fn read_sync_marker(directory: &Path, recovered: &mut Recovered) {
    match Marker::read(directory).await {
        Some(marker) if recovered.salt.is_none_or(|salt| salt == marker.log_salt) => {
            recovered.marked_sequence = marker.next_sequence;
        }
        _ if recovered.sequence > 1 => tracing::warn!(
            directory = %directory.display(),
            "the Raft log has no intact sync marker, so its last write cannot be checked for \
             damage"
        ),
        _ => {}
    }
}

/// Reads a segment from front to back, and keeps only a few batches of it in memory.
pub(super) struct Window {
    file: Rc<File>,
    len: u64,
    /// The offset of `bytes` in the file.
    start: usize,
    bytes: Vec<u8>,
    skips_bad_sectors: bool,
}

impl Window {
    pub(super) fn new(file: Rc<File>, len: u64) -> Window {
        Window {
            file,
            len,
            start: 0,
            bytes: Vec::new(),
            skips_bad_sectors: false,
        }
    }

    /// Makes pages that cannot be read appear as zeros.
    pub(super) fn skipping_bad_sectors(self) -> Window {
        Window {
            skips_bad_sectors: true,
            ..self
        }
    }

    async fn read_page_by_page(&mut self, from: u64) -> io::Result<()> {
        for offset in (from..self.len.min(from + READ_BYTES as u64)).step_by(ALIGNMENT) {
            let end = self.bytes.len() + ALIGNMENT;
            match timeout(DISK_TIMEOUT, self.file.read_at(offset, ALIGNMENT)).await {
                Ok(Ok(page)) => self.bytes.extend_from_slice(&page),
                Ok(Err(error)) => tracing::debug!(%error, offset, "skipping a page of the log"),
                Err(_) => return Err(io::ErrorKind::TimedOut.into()),
            }
            self.bytes.resize(end, 0);
        }
        Ok(())
    }

    /// Returns the bytes from `offset` on: at least the longest batch, unless the file ends. Offsets must not decrease.
    pub(super) async fn at(&mut self, offset: usize) -> io::Result<&[u8]> {
        let consumed_bytes = (offset - self.start).min(self.bytes.len());
        if consumed_bytes as u64 >= MAX_BATCH_BYTES / 2 {
            self.bytes.drain(..consumed_bytes);
            self.start += consumed_bytes;
        }
        loop {
            let end = (self.start + self.bytes.len()) as u64;
            if end >= self.len.min(offset as u64 + MAX_BATCH_BYTES) {
                return Ok(self.bytes.get(offset - self.start..).unwrap_or_default());
            }
            let file = self.file.clone();
            let read = file.read_at(end, READ_BYTES);
            let part = if !self.skips_bad_sectors {
                let read = timeout(DISK_TIMEOUT, read).await;
                read.map_err(|_| io::ErrorKind::TimedOut)??
            } else if let Ok(Ok(part)) = timeout(DISK_TIMEOUT, read).await {
                part
            } else {
                self.read_page_by_page(end).await?;
                continue;
            };
            if part.is_empty() {
                self.len = end;
            }
            self.bytes.extend_from_slice(&part);
        }
    }
}

/// Replays a segment's complete batches; returns the offset after the last.
async fn replay(
    path: &Path,
    salt: u64,
    used_segment: &mut Segment,
    window: &mut Window,
    recovered: &mut Recovered,
) -> io::Result<u64> {
    let mut position = usize::try_from(HEADER_PAGE).unwrap_or(ALIGNMENT);
    while let Some((records, end)) = decode_batch(
        path,
        used_segment.id,
        salt,
        recovered.sequence,
        window.at(position).await?,
        position,
    )? {
        for (record, location) in records {
            if let LogRecord::Entry(entry) = &record {
                used_segment.max_index = used_segment.max_index.max(entry.log_id.index);
            } else if let LogRecord::Truncate(last) = &record {
                for segment in recovered.segments.iter_mut().chain([&mut *used_segment]) {
                    segment.truncate_after(*last);
                }
            }
            recovered
                .index
                .replay(record, location)
                .map_err(|why| refused(path, why))?;
        }
        recovered.sequence += 1;
        position = end;
    }
    Ok(position as u64)
}

type Batch = (Vec<(LogRecord, RecordLocation)>, usize);

/// Decodes the batch at the start of `bytes`, which is at `position` in the file. Returns its
/// records and the next batch's offset, or `None` if the batch is incomplete.
pub(super) fn decode_batch(
    path: &Path,
    id: u64,
    salt: u64,
    sequence: u64,
    bytes: &[u8],
    position: usize,
) -> io::Result<Option<Batch>> {
    let mut records = Vec::new();
    let mut record_start = position;
    loop {
        let rest = bytes.get(record_start - position..).unwrap_or_default();
        let record = match LogRecord::decode(salt, sequence, rest) {
            Ok(record) => record,
            Err(RecordError::Absent) => {
                engine::reach!("wal-batch-torn", !records.is_empty());
                return Ok(None);
            }
            Err(RecordError::Unknown(why)) => {
                return Err(refused(
                    path,
                    format!("the record at byte {record_start} has {why}"),
                ));
            }
        };
        let offset = u32::try_from(record_start)
            .map_err(|_| refused(path, "the segment is larger than 4 GiB"))?;
        let len = u32::try_from(record.len).unwrap_or(u32::MAX);
        records.push((
            record.record,
            RecordLocation {
                segment: id,
                offset,
                len,
            },
        ));
        record_start += record.len;
        if record.ends_batch {
            return Ok(Some((records, record_start.next_multiple_of(ALIGNMENT))));
        }
    }
}

/// Refuses a segment in which another batch follows the incomplete batch at `end`. Returns whether any byte from there on is not zero.
async fn check_no_later_batch(
    path: &Path,
    id: u64,
    recovered: &Recovered,
    window: &mut Window,
    end: usize,
) -> io::Result<bool> {
    let mut is_dirty = false;
    for page_start in (end..window.len as usize).step_by(ALIGNMENT) {
        let bytes = window.at(page_start).await?;
        is_dirty = is_dirty || !is_zero(&bytes[..bytes.len().min(ALIGNMENT)]);
        let is_later = match recovered.salt {
            Some(salt) => frame(segment::salt(salt, id), bytes)
                .is_some_and(|(sequence, _)| sequence > recovered.sequence),
            // Without a salt, this is the log's first segment. It was never recycled, and its
            // first batch fills one page, so any record after that page is from a later batch.
            None => page_start as u64 > HEADER_PAGE && starts_as_record(bytes),
        };
        if is_later {
            return Err(refused(path, format!("the log is damaged at byte {end}")));
        }
    }
    Ok(is_dirty)
}

/// Zeroes the remains of a torn write, in the active segment and in blank segments.
async fn finish_recovery(
    directory: &Path,
    is_dirty: bool,
    recovered: &mut Recovered,
) -> io::Result<()> {
    recovered
        .index
        .finish_replay()
        .map_err(|why| refused(directory, why))?;
    if let Some(active) = recovered.segments.last() {
        let from = recovered.position;
        let to = active.bytes.min(from + MAX_BATCH_BYTES);
        // If blank segments follow, `is_dirty` does not describe the active segment, so assume that it is dirty.
        engine::reach!("wal-tail-zeroed", is_dirty);
        if from < to && (is_dirty || !recovered.blanks.is_empty()) {
            segment::zero(&active.file, from, to).await?;
        }
        // Sync even if nothing was zeroed: a killed process may have written its last batch without syncing it.
        active.file.sync_data().await?;
    }
    for blank in &recovered.blanks {
        segment::zero(
            &blank.file,
            0,
            blank.bytes.min(HEADER_PAGE + MAX_BATCH_BYTES),
        )
        .await?;
        blank.file.sync_data().await?;
    }
    Ok(())
}
