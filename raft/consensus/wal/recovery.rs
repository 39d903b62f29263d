//! Crash recovery of the Raft log: replays its segments at startup, and discards a torn last write. The recovery of a
//! cluster is a different matter, and is in `consensus/recovery/`.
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
//! A segment that is no longer written and has a [summary] is not read, so damage inside that segment
//! (L16, L17) is found only later.
//!
//! L21 takes precedence over the rows that discard a torn write. Without a sync marker, a missing end of the log is
//! detected only by comparing the log with the store's applied state (`reconcile/mod.rs`).
//!
//! Only one batch is in flight at a time, and each batch starts on a new page. A torn write therefore damages only the
//! last batch, which was never acknowledged. The remains of that batch are zeroed before anything else is written to
//! the log.

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use engine::buf::is_zero;
use engine::io::{ALIGNMENT, File, align_up, list_or_create_dir, remove_file, sync_dir, timeout};
use engine::limits::DISK_TIMEOUT;

use super::index::WalIndex;
use super::marker::Marker;
use super::record::{LogRecord, RecordError, frame, starts_as_record};
use super::segment::{self, BlankSegment, HEADER_PAGE, Header, Segment, Verification};
use super::summary::{self, Sealed};
use super::{MAX_BATCH_BYTES, RecordLocation, WalConfig};

const READ_BYTES: usize = 1 << 20;
/// If the log ends exactly where the sync marker says, the search for a later batch covers only this many bytes. Any
/// later batch must have been written in the last moment before a crash, and so cannot be far away.
const MARKED_SEARCH_BYTES: u64 = 2 * MAX_BATCH_BYTES;

/// The log as recovery found it.
pub struct Recovered {
    /// The log's entries and state.
    pub index: WalIndex,
    /// Used segments, oldest first.
    pub segments: Vec<Segment>,
    /// The log's salt; `None` if no segment has a header.
    pub salt: Option<u64>,
    /// The offset of the next batch in the last segment.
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

/// A file of the log.
struct SegmentFile {
    id: u64,
    path: PathBuf,
    file: Rc<File>,
    len: u64,
    /// `None` if the segment is blank.
    header: Option<Header>,
}

/// Opens the segments of a log in order, and removes the leftover files of a crash.
async fn open_segments(directory: &Path) -> io::Result<Vec<SegmentFile>> {
    let paths = list_or_create_dir(directory).await?;
    // Sync the directory first, because a killed process may have renamed a segment without syncing. If a power loss
    // undid that rename after recovery has zeroed the file, the old name would return with damaged contents.
    sync_dir(directory).await?;

    let mut segments = Vec::new();
    for path in &paths {
        if path.extension().is_some_and(|extension| extension == "tmp") {
            engine::reach!("wal-draft-removed");
            remove_file(path).await?;
        } else if let Some(id) = segment::id_of(path) {
            let file = Rc::new(File::open_to_overwrite(path).await?);
            let page = timeout(DISK_TIMEOUT, file.read_at(0, ALIGNMENT)).await;
            let page = page.map_err(|_| io::ErrorKind::TimedOut)??;
            segments.push(SegmentFile {
                id,
                path: path.clone(),
                len: file.len().await?,
                header: segment::parse_header(id, &page).map_err(|why| refused(path, why))?,
                file,
            });
        }
    }

    // Remove the summaries of segments that no longer exist.
    for id in paths.iter().filter_map(|path| summary::id_of(path)) {
        if segments.binary_search_by_key(&id, |it| it.id).is_err() {
            summary::remove(directory, id).await?;
        }
    }
    Ok(segments)
}

/// Reads the log, and repairs it according to the table at the top of this module.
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
    let files = open_segments(directory).await?;
    let marker = Marker::read(directory).await;

    // Whether the last file that was examined has remains of a write after its last complete batch.
    let mut is_dirty = false;
    for (position, found) in files.iter().enumerate() {
        let SegmentFile { id, len, .. } = *found;
        let bytes = align_up(len).max(config.min_segment_bytes());
        let mut reader = SegmentReader::new(found.file.clone(), len);

        let Some(header) = found.header else {
            engine::reach!("wal-blank-found");
            // The segment has no header. The header and the first batch are one write, so that write may have been
            // torn, but no later batch may exist.
            is_dirty = check_no_later_batch(found, &recovered, marker, &mut reader, 0).await?;
            engine::reach!("wal-blank-was-used-before", is_dirty);
            if len < bytes {
                segment::zero(&found.file, len - len % HEADER_PAGE, bytes).await?;
            }
            let file = found.file.clone();
            recovered.blanks.push(BlankSegment { id, file, bytes });
            continue;
        };

        check_succession(directory, found, header, &recovered)?;
        recovered.sequence = header.first_sequence;
        recovered.salt = Some(header.log_salt);
        let mut used_segment = Segment::new(id, found.file.clone(), bytes, header.first_sequence);

        // If a sealed segment has a summary, replay the summary instead of reading the segment.
        if let Some(next_header) = files.get(position + 1).and_then(|next| next.header)
            && let next_sequence = next_header.first_sequence
            && let Some(summary) = (Sealed {
                id,
                header,
                next_sequence,
            })
            .read_summary(directory)
            .await
            && summary.end <= len
        {
            engine::reach!("wal-segment-skipped");
            replay_records(
                &found.path,
                summary.records,
                &mut used_segment,
                &mut recovered,
            )?;
            recovered.index.evict_all();
            recovered.sequence = next_sequence;
            recovered.position = summary.end;
            used_segment.verification = Verification::Skipped;
            recovered.segments.push(used_segment);
            continue;
        }

        let salt = segment::salt(header.log_salt, id);
        let end = replay(
            &found.path,
            salt,
            &mut used_segment,
            &mut reader,
            &mut recovered,
        )
        .await?;
        is_dirty =
            check_no_later_batch(found, &recovered, marker, &mut reader, end).await? || end > len;
        engine::reach!("wal-header-without-a-batch", end == HEADER_PAGE);
        debug_assert_eq!(end, align_up(end), "the next batch starts on a new page");
        recovered.position = end;
        recovered.segments.push(used_segment);
    }

    // Check the end of the log against the sync marker before that end is zeroed, so that a damaged end is left as it
    // was found.
    note_sync_marker(directory, marker, &mut recovered);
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

/// Fails if a used segment does not continue the segments before it.
fn check_succession(
    directory: &Path,
    found: &SegmentFile,
    header: Header,
    recovered: &Recovered,
) -> io::Result<()> {
    let path = &found.path;
    if !recovered.blanks.is_empty() {
        return Err(refused(
            path,
            "the previous log segment has lost its header",
        ));
    }

    if let Some(last) = recovered.segments.last() {
        if last.id + 1 != found.id {
            return Err(refused(path, "the previous log segment is missing"));
        }
        if header.first_sequence != recovered.sequence {
            let why = format!("the log is damaged at byte {}", recovered.position);
            return Err(refused(&segment::path(directory, last.id), why));
        }
    }

    if recovered.salt.is_some_and(|salt| salt != header.log_salt) {
        return Err(refused(path, "this segment belongs to another log"));
    }
    Ok(())
}

/// Sets `recovered.marked_sequence` from the sync marker, if the marker is intact and belongs to
/// this log.
fn note_sync_marker(directory: &Path, marker: Option<Marker>, recovered: &mut Recovered) {
    match marker {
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
pub(super) struct SegmentReader {
    file: Rc<File>,
    len: u64,
    /// The offset of `bytes` in the file.
    start: usize,
    bytes: Vec<u8>,
    skips_bad_sectors: bool,
}

impl SegmentReader {
    pub(super) fn new(file: Rc<File>, len: u64) -> SegmentReader {
        SegmentReader {
            file,
            len,
            start: 0,
            bytes: Vec::new(),
            skips_bad_sectors: false,
        }
    }

    /// Makes pages that cannot be read appear as zeros.
    pub(super) fn skipping_bad_sectors(self) -> SegmentReader {
        SegmentReader {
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

    /// Returns the bytes from `offset` on. The slice is at least as long as the longest batch, unless the file ends
    /// earlier. Offsets must not decrease from one call to the next.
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

/// Replays the complete batches of a segment. Returns the offset after the last complete batch.
async fn replay(
    path: &Path,
    salt: u64,
    used_segment: &mut Segment,
    reader: &mut SegmentReader,
    recovered: &mut Recovered,
) -> io::Result<u64> {
    let mut position = usize::try_from(HEADER_PAGE).unwrap_or(ALIGNMENT);
    while let Some((records, end)) = decode_batch(
        path,
        used_segment.id,
        salt,
        recovered.sequence,
        reader.at(position).await?,
        position,
    )? {
        replay_records(path, records, used_segment, recovered)?;
        recovered.sequence += 1;
        position = end;
    }

    Ok(position as u64)
}

fn replay_records(
    path: &Path,
    records: Vec<(LogRecord, RecordLocation)>,
    used_segment: &mut Segment,
    recovered: &mut Recovered,
) -> io::Result<()> {
    for (record, location) in records {
        if let LogRecord::Entry(entry) = &record {
            used_segment.max_index = used_segment.max_index.max(entry.log_id.index);
            used_segment.entry_bytes += u64::from(location.len);
        } else if let LogRecord::Truncate(last) = &record {
            for segment in recovered.segments.iter_mut().chain([&mut *used_segment]) {
                segment.truncate_after(*last);
            }
        }

        let replayed = recovered.index.replay(record, location);
        replayed.map_err(|why| refused(path, why))?;
    }
    Ok(())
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

/// Fails if another batch follows the incomplete batch at `end`, because that means corruption and not a torn write.
/// Returns whether any of the searched bytes from `end` on is non-zero.
async fn check_no_later_batch(
    SegmentFile { id, path, .. }: &SegmentFile,
    recovered: &Recovered,
    marker: Option<Marker>,
    reader: &mut SegmentReader,
    end: u64,
) -> io::Result<bool> {
    let is_marked = marker.is_some_and(|marker| {
        Some(marker.log_salt) == recovered.salt && marker.next_sequence == recovered.sequence
    });
    let search_end = if is_marked {
        reader.len.min(end + MARKED_SEARCH_BYTES)
    } else {
        reader.len
    };

    let mut is_dirty = false;
    for page_start in (end as usize..search_end as usize).step_by(ALIGNMENT) {
        let bytes = reader.at(page_start).await?;
        is_dirty = is_dirty || !is_zero(&bytes[..bytes.len().min(ALIGNMENT)]);
        let is_later = match recovered.salt {
            Some(salt) => frame(segment::salt(salt, *id), bytes)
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

/// Checks the replayed index, and zeroes the remains of a torn write in the active segment and in the blank segments.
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
        // Zero the end if it is dirty. If blank segments follow, `is_dirty` describes the last of them and not the
        // active segment, so assume that the active segment is dirty.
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
