//! Summaries of the Raft log's sealed segments, which allow startup to skip reading those segments. They are unrelated
//! to the summaries of the shards' segments in the `engine` crate.
//!
//! A segment is *sealed* once a later segment has a batch, and never changes after that. A background task reads each
//! sealed segment back, and writes its summary to a file next to the segment. After startup, the same task slowly
//! verifies the segments that startup skipped.
//!
//! A summary is only a cache. It is not synced, and if startup cannot use a summary, it reads the segment instead. The
//! summary of a damaged segment is removed, so that the next startup finds the damage just as it would without
//! summaries.
//!
//! The file is one batch of [records](super::record) with the salt of the segment. It contains the segment's records in
//! their original order, with two exceptions: entries have no payload, and only the last commit marker is kept, at the
//! end. Numbers are little-endian:
//!
//! | bytes | field |
//! |---|---|
//! | 4 | magic `HWLI` |
//! | 4 | length of the following bytes, without the padding |
//! | 4 | CRC-32C of those bytes |
//! | 8 | the offset at which the segment's last batch ends |
//! | per record: 4, 4 | its offset and its length in the segment |
//! | | the record, whose sequence number is that of the next segment's first batch |

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use engine::buf::Buf;
use engine::hash::crc32c;
use engine::io::{ALIGNMENT, File, remove_file, sync_dir, timeout, yield_if_needed};
use engine::limits::DISK_TIMEOUT;

use super::record::{Cursor, LogRecord};
use super::recovery::{SegmentReader, decode_batch};
use super::segment::{self, HEADER_PAGE, Header, Verification};
use super::{RecordLocation, Wal};
use crate::consensus::recovery::is_unreadable;
use crate::consensus::types::Payload;

const MAGIC: &[u8; 4] = b"HWLI";
const EXTENSION: &str = "summary";
/// A summary is read and written in parts of this many bytes.
const PART_BYTES: usize = 1 << 20;

/// The information that startup needs about a sealed segment.
pub struct Summary {
    /// The offset at which the segment's last batch ends.
    pub end: u64,
    /// The segment's records and their locations. Entries have no payload.
    pub records: Vec<(LogRecord, RecordLocation)>,
}

/// Identifies a sealed segment and its contents.
#[derive(Clone, Copy)]
pub struct Sealed {
    pub id: u64,
    pub header: Header,
    /// The sequence number of the next segment's first batch.
    pub next_sequence: u64,
}

fn path(directory: &Path, id: u64) -> PathBuf {
    segment::path(directory, id).with_extension(EXTENSION)
}

/// Returns the id of the segment whose summary has this path.
pub fn id_of(path: &Path) -> Option<u64> {
    if path.extension()? != EXTENSION {
        return None;
    }
    segment::id_of(&path.with_extension("wal"))
}

/// Removes the summary of a segment, if it has one.
pub async fn remove(directory: &Path, id: u64) -> io::Result<()> {
    match remove_file(&path(directory, id)).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

impl Sealed {
    fn salt(self) -> u64 {
        segment::salt(self.header.log_salt, self.id)
    }

    /// Reads the segment's summary; `None` if it is missing or damaged, or describes different contents.
    pub async fn read_summary(self, directory: &Path) -> Option<Summary> {
        let read = async {
            let file = File::open(&path(directory, self.id)).await?;
            let mut bytes = Vec::new();
            for offset in (0..file.len().await?.min(u32::MAX.into())).step_by(PART_BYTES) {
                bytes.extend_from_slice(&file.read_at(offset, PART_BYTES).await?);
            }
            io::Result::Ok(bytes)
        };

        self.decode(&timeout(DISK_TIMEOUT, read).await.ok()?.ok()?)
    }

    fn decode(self, bytes: &[u8]) -> Option<Summary> {
        let mut cursor = Cursor(bytes.strip_prefix(MAGIC)?);
        let length = take_u32(&mut cursor)?;
        let crc = take_u32(&mut cursor)?;
        let mut cursor = Cursor(cursor.take(length as usize)?);
        if crc32c(cursor.0) != crc {
            return None;
        }

        let end = cursor.u64()?;
        let mut records = Vec::new();
        loop {
            let location = RecordLocation {
                segment: self.id,
                offset: take_u32(&mut cursor)?,
                len: take_u32(&mut cursor)?,
            };
            let decoded = LogRecord::decode(self.salt(), self.next_sequence, cursor.0).ok()?;
            cursor.take(decoded.len)?;
            records.push((decoded.record, location));
            if decoded.ends_batch {
                return Some(Summary { end, records });
            }
        }
    }

    async fn write_summary(self, directory: &Path, summary: &Summary) -> io::Result<()> {
        let mut body = summary.end.to_le_bytes().to_vec();
        for (number, (record, location)) in summary.records.iter().enumerate() {
            body.extend_from_slice(&location.offset.to_le_bytes());
            body.extend_from_slice(&location.len.to_le_bytes());
            let is_last = number + 1 == summary.records.len();
            record.encode(self.salt(), self.next_sequence, is_last, &mut body);
        }
        let length = (body.len() as u32).to_le_bytes();
        let bytes = [&MAGIC[..], &length, &crc32c(&body).to_le_bytes(), &body].concat();

        remove(directory, self.id).await?;
        let file = File::create(&path(directory, self.id)).await?;
        for (number, part) in bytes.chunks(PART_BYTES).enumerate() {
            let mut buf = Buf::with_capacity(part.len().next_multiple_of(ALIGNMENT));
            buf.extend_from_slice(part);
            buf.pad_to(ALIGNMENT);
            file.write_at(buf, (number * PART_BYTES) as u64).await?;
        }
        file.close().await
    }

    /// Reads the whole segment and builds its summary. Fails with [`io::ErrorKind::InvalidData`] unless all its batches
    /// are intact.
    async fn summarise(self, directory: &Path, file: Rc<File>) -> io::Result<Summary> {
        let path = segment::path(directory, self.id);
        let damaged = |offset| {
            let message = format!("{}: the log is damaged at byte {offset}", path.display());
            io::Error::new(io::ErrorKind::InvalidData, message)
        };

        let len = file.len().await?;
        let mut reader = SegmentReader::new(file, len);
        if segment::parse_header(self.id, reader.at(0).await?) != Ok(Some(self.header)) {
            return Err(damaged(0));
        }

        let mut position = HEADER_PAGE as usize;
        let mut records = Vec::new();
        let mut committed = None;
        for sequence in self.header.first_sequence..self.next_sequence {
            let bytes = reader.at(position).await?;
            let batch = decode_batch(&path, self.id, self.salt(), sequence, bytes, position)?;
            let (decoded, end) = batch.ok_or_else(|| damaged(position))?;
            position = end;

            for (mut record, location) in decoded {
                if let LogRecord::Entry(entry) = &mut record {
                    entry.payload = Payload::Blank;
                }
                if matches!(record, LogRecord::Committed(_)) {
                    committed = Some((record, location));
                } else {
                    records.push((record, location));
                }
            }
            yield_if_needed().await;
        }

        records.extend(committed);
        let end = position as u64;
        Ok(Summary { end, records })
    }
}

fn take_u32(cursor: &mut Cursor<'_>) -> Option<u32> {
    Some(u32::from_le_bytes(cursor.take(4)?.try_into().ok()?))
}

impl Wal {
    /// Reads back and summarises one sealed segment that has no summary yet. Returns false if there is no such segment.
    ///
    /// # Errors
    /// Fails on a disk error. Damage is not returned as an error: see [`Wal::last_damaged_index`].
    pub async fn summarise_next(&self) -> io::Result<bool> {
        self.read_back_next(Verification::Due).await
    }

    /// Reads back one of the sealed segments of which startup read only the summary. Returns false if there is no such
    /// segment.
    ///
    /// # Errors
    /// Fails as [`Wal::summarise_next`] does.
    pub async fn verify_next_skipped(&self) -> io::Result<bool> {
        self.read_back_next(Verification::Skipped).await
    }

    /// Returns the highest entry index in any segment that was found damaged and is still in use.
    pub fn last_damaged_index(&self) -> Option<u64> {
        let state = self.0.state.borrow();
        let damaged = state
            .segments
            .iter()
            .filter(|it| it.verification == Verification::Failed);
        damaged.map(|segment| segment.max_index).max()
    }

    /// Removes all summaries, so that the next startup reads all segments.
    pub async fn remove_summaries(&self) -> io::Result<()> {
        let ids: Vec<u64> = self
            .0
            .state
            .borrow()
            .segments
            .iter()
            .map(|it| it.id)
            .collect();
        for id in ids {
            remove(&self.0.config.directory, id).await?;
        }
        sync_dir(&self.0.config.directory).await
    }

    /// Records that a segment cannot be read back, and removes its summary. Does nothing if the segment was purged and
    /// recycled during the read.
    pub(super) async fn note_damage(&self, id: u64, error: &io::Error) {
        let is_damage = error.kind() == io::ErrorKind::InvalidData || is_unreadable(error);
        if !is_damage || !self.set_verification(id, Verification::Failed) {
            return;
        }

        let directory = &self.0.config.directory;
        let path = segment::path(directory, id);
        tracing::error!(%error, "{} is damaged, and the node will try to replace it: check its disk", path.display());

        let removed = async {
            remove(directory, id).await?;
            sync_dir(directory).await
        };
        if let Err(error) = removed.await {
            tracing::error!(%error, "cannot remove the summary of {}: check its disk", path.display());
        }
    }

    /// Reads back the oldest sealed segment that is in the state `verification`. Returns false if there is none.
    async fn read_back_next(&self, verification: Verification) -> io::Result<bool> {
        let Some((sealed, file)) = self.first_sealed_in(verification) else {
            return Ok(false);
        };

        let directory = &self.0.config.directory;
        let summary = match sealed.summarise(directory, file).await {
            Ok(summary) => summary,
            Err(error) if error.kind() == io::ErrorKind::InvalidData || is_unreadable(&error) => {
                self.note_damage(sealed.id, &error).await;
                return Ok(true);
            }
            Err(error) => return Err(error),
        };

        let is_needed = self.set_verification(sealed.id, Verification::Passed);
        if is_needed
            && verification == Verification::Due
            && !self.0.disk_full.get()
            && let Err(error) = sealed.write_summary(directory, &summary).await
        {
            tracing::debug!(%error, "cannot write the summary of a log segment");
        }
        Ok(true)
    }

    fn first_sealed_in(&self, verification: Verification) -> Option<(Sealed, Rc<File>)> {
        let state = self.state_unless_failed().ok()?;
        let mut pairs = state.segments.iter().zip(state.segments.iter().skip(1));
        let (segment, next) = pairs.find(|(segment, next)| {
            segment.verification == verification && next.first_sequence < state.sequence
        })?;

        let sealed = Sealed {
            id: segment.id,
            header: Header {
                first_sequence: segment.first_sequence,
                log_salt: state.salt,
            },
            next_sequence: next.first_sequence,
        };
        Some((sealed, segment.file.clone()))
    }

    /// Sets the verification state of a segment. Returns false if the log no longer has the segment, or if the segment
    /// has already failed.
    fn set_verification(&self, id: u64, verification: Verification) -> bool {
        let mut state = self.0.state.borrow_mut();
        match state.segments.iter_mut().find(|segment| segment.id == id) {
            Some(segment) if segment.verification != Verification::Failed => {
                segment.verification = verification;
                true
            }
            _ => false,
        }
    }
}
