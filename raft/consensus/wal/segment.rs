//! Segment files of the Raft log: their names, their header page, and their creation and recycling.
//!
//! The header page is written together with the first batch, so that activating a segment needs no write of its own. A
//! file is *blank* (unused) if its header does not carry the id in its file name, whatever else it holds.
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 4 | magic `HWLS` |
//! | 4 | 2 | version, 2 |
//! | 6 | 2 | zero |
//! | 8 | 8 | the segment's id |
//! | 16 | 8 | sequence number of its first batch |
//! | 24 | 8 | the log's salt |
//! | 32 | 4 | CRC-32C over bytes 0..32 |
//! | 36 | | zeros up to 4096 |
//!
//! In version 1 the checksum was at 24, over bytes 0..24, and there was no salt, which is the same as salt 0. A log
//! that began with version 1 keeps that salt.

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use engine::buf::Buf;
use engine::hash::crc32c;
use engine::io::{ALIGNMENT, File, remove_file, rename, sync_dir};
use engine::limits::ZERO_FILL_BYTES;

use crate::consensus::types::LogId;

/// Bytes of the header page.
pub const HEADER_PAGE: u64 = ALIGNMENT as u64;
const MAGIC: [u8; 4] = *b"HWLS";
const VERSION: u16 = 2;
const VERSION_UNSALTED: u16 = 1;

/// A segment that holds records.
pub struct Segment {
    /// The segment's id. Ids are never reused.
    pub id: u64,
    pub file: Rc<File>,
    /// The file's length, in bytes.
    pub bytes: u64,
    /// The highest index of an entry in the segment; 0 if it holds no entries.
    pub max_index: u64,
    /// The sequence number of its first batch.
    pub first_sequence: u64,
    /// The size of the segment's entries without the padding of their batches, in bytes.
    pub entry_bytes: u64,
    pub verification: Verification,
}

/// Whether a segment has been read back and verified. See `summary.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verification {
    /// The segment has no summary yet.
    Due,
    /// Startup has read only the segment's summary.
    Skipped,
    Passed,
    Failed,
}

impl Segment {
    /// Returns a segment without records.
    pub fn new(id: u64, file: Rc<File>, bytes: u64, first_sequence: u64) -> Segment {
        Segment {
            id,
            file,
            bytes,
            max_index: 0,
            first_sequence,
            entry_bytes: 0,
            verification: Verification::Due,
        }
    }

    /// Records a durable truncation, so that the dropped entries do not prevent the segment from being recycled.
    pub fn truncate_after(&mut self, last: Option<LogId>) {
        self.max_index = self.max_index.min(last.map_or(0, |last| last.index));
    }
}

/// A prepared, unused segment, ready to be written from its start.
pub struct BlankSegment {
    /// The id that the segment will have.
    pub id: u64,
    pub file: Rc<File>,
    /// The file's length, in bytes.
    pub bytes: u64,
}

/// Returns the path of a segment's file.
pub fn path(directory: &Path, id: u64) -> PathBuf {
    directory.join(format!("{id:016x}.wal"))
}

/// Parses the id from a segment's file name.
pub fn id_of(path: &Path) -> Option<u64> {
    let name = path.file_name()?.to_str()?;
    let digits = name.strip_suffix(".wal")?;
    if digits.len() != 16 {
        return None;
    }
    u64::from_str_radix(digits, 16).ok()
}

/// Returns the checksum salt for a segment's records. The log's salt is chosen when the log is created and kept secret,
/// so that client data can never pass for a log record, even if the bytes around it are lost. Adding the id gives a
/// file a new salt each time it is recycled.
pub fn salt(log_salt: u64, id: u64) -> u64 {
    log_salt.wrapping_add(id)
}

/// The fields of a segment's header page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Sequence number of the first batch.
    pub first_sequence: u64,
    pub log_salt: u64,
}

/// Encodes the header page of a segment.
pub fn header(id: u64, header: Header) -> [u8; ALIGNMENT] {
    let mut page = [0; ALIGNMENT];
    page[..4].copy_from_slice(&MAGIC);
    page[4..6].copy_from_slice(&VERSION.to_le_bytes());
    page[8..16].copy_from_slice(&id.to_le_bytes());
    page[16..24].copy_from_slice(&header.first_sequence.to_le_bytes());
    page[24..32].copy_from_slice(&header.log_salt.to_le_bytes());
    let crc = crc32c(&page[..32]);
    page[32..36].copy_from_slice(&crc.to_le_bytes());
    page
}

/// Decodes a header page; `None` for a blank segment.
///
/// # Errors
/// Fails if the segment was written by a later version of this program.
pub fn parse_header(id: u64, page: &[u8]) -> Result<Option<Header>, &'static str> {
    let Some(fields) = page.get(..36) else {
        return Ok(None);
    };
    if fields[..4] != MAGIC || u64_at(fields, 8) != id {
        return Ok(None);
    }

    let version = u16::from_le_bytes([fields[4], fields[5]]);
    let (log_salt, crc_offset) = if version == VERSION_UNSALTED {
        (0, 24)
    } else {
        (u64_at(fields, 24), 32)
    };
    if fields[crc_offset..crc_offset + 4] != crc32c(&fields[..crc_offset]).to_le_bytes() {
        return Ok(None);
    }

    // Check the version only after the checksum, so that a torn header counts as blank, and not as a later version.
    if version > VERSION {
        return Err("this segment was written by a later version of Hamster");
    }
    Ok(Some(Header {
        first_sequence: u64_at(fields, 16),
        log_salt,
    }))
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    let field = bytes[offset..]
        .first_chunk()
        .expect("the field lies within the header");
    u64::from_le_bytes(*field)
}

/// Overwrites a range with zeros.
pub async fn zero(file: &File, from: u64, to: u64) -> io::Result<()> {
    let mut pos = from;
    while pos < to {
        let len = (to - pos).min(ZERO_FILL_BYTES as u64) as usize;
        let mut buf = Buf::with_capacity(len);
        buf.set_len(len);
        buf.fill(0);
        file.write_at(buf, pos).await?;
        pos += len as u64;
    }
    Ok(())
}

/// Creates a segment: a file of zeros that is synced and then renamed to its final name.
pub async fn create(directory: &Path, id: u64, bytes: u64) -> io::Result<BlankSegment> {
    let temp = directory.join(format!("{id:016x}.tmp"));
    let file = File::create(&temp).await?;
    let filled = async {
        zero(&file, 0, bytes).await?;
        file.sync_data().await
    };

    if let Err(error) = filled.await {
        // Do not leave a partial segment on a nearly full disk.
        if let Err(error) = remove_file(&temp).await
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(
                %error,
                path = %temp.display(),
                "cannot remove an unfinished Raft log segment"
            );
        }
        return Err(error);
    }

    // Rename only after the sync, so that a crash cannot leave a partly zeroed file under the final name.
    rename(&temp, &path(directory, id)).await?;
    sync_dir(directory).await?;
    Ok(BlankSegment {
        id,
        file: Rc::new(file),
        bytes,
    })
}

/// Renames a fully purged segment to a new id, which invalidates the checksums of its old records.
pub async fn recycle(directory: &Path, old: Segment, id: u64) -> io::Result<BlankSegment> {
    rename(&path(directory, old.id), &path(directory, id)).await?;
    sync_dir(directory).await?;
    Ok(BlankSegment {
        id,
        file: old.file,
        bytes: old.bytes,
    })
}
