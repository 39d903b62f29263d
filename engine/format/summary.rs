//! A summary: a file with copies of the footers of many log segments, so that startup can read them without a seek for
//! each.
//!
//! ```text
//! head: 0 magic "HMSY"  4 version u8  5 zeros  8 CRC u32  12 core u32  16 length u64  24 zeros to 32
//! log:  0 segment u32  4 reuse nonce u32  8 inode u64  16 segment length u64  24 end of the batches u64  32 entries u32  36 zeros to 40
//! ```
//! The head is followed by one `log` structure for each log segment, and each of those by the entries of the segment's
//! footer. The CRC covers the bytes from 12 to the length. Zeros fill the last page.

use super::{
    ENTRY_BYTES, PAGE_BYTES, Salt, SegmentEntry, decode_entries, encode_entries, u32_at, u64_at,
};
use crate::error::{Corrupt, Error, Result};
use crate::hash::crc32c;

const MAGIC: [u8; 4] = *b"HMSY";
const VERSION: u8 = 1;
const HEAD_BYTES: usize = 32;
const CHECKED_FROM: usize = 12;
const LOG_BYTES: usize = 40;

/// What startup needs to know about a sealed log segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSummary {
    /// The segment's id and reuse nonce.
    pub salt: Salt,
    /// The inode number of the file that the footer was read from.
    pub inode: u64,
    /// Length of the file, bytes.
    pub length: u64,
    /// Offset of the end of the batches, bytes.
    pub tail: u64,
    /// The entries of the footer.
    pub entries: Vec<SegmentEntry>,
}

impl LogSummary {
    /// Returns the bytes that this log segment takes in a summary.
    pub fn encoded_bytes(&self) -> u64 {
        (LOG_BYTES + self.entries.len() * ENTRY_BYTES) as u64
    }
}

/// Encodes a summary of log segments of the store with the number `core`, without padding.
pub fn encode_summary(core: u32, logs: &[LogSummary]) -> Vec<u8> {
    let length = HEAD_BYTES as u64 + logs.iter().map(LogSummary::encoded_bytes).sum::<u64>();
    let mut out = Vec::with_capacity(length as usize);
    out.resize(HEAD_BYTES, 0);
    out[..4].copy_from_slice(&MAGIC);
    out[4] = VERSION;
    out[12..16].copy_from_slice(&core.to_le_bytes());
    out[16..24].copy_from_slice(&length.to_le_bytes());

    for log in logs {
        out.extend_from_slice(&log.salt.segment.to_le_bytes());
        out.extend_from_slice(&log.salt.reuse_nonce.to_le_bytes());
        for word in [log.inode, log.length, log.tail] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        out.extend_from_slice(&(log.entries.len() as u32).to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&encode_entries(&log.entries));
    }

    let crc = crc32c(&out[CHECKED_FROM..]);
    out[8..12].copy_from_slice(&crc.to_le_bytes());
    out
}

/// Decodes a summary of the store `core`. `bytes` may have padding.
///
/// # Errors
/// Returns [`Error::Corrupt`] if the summary is invalid or belongs to another store, and [`Error::Unsupported`] if a
/// later version wrote it.
pub fn decode_summary(core: u32, bytes: &[u8]) -> Result<Vec<LogSummary>> {
    let head = bytes.get(..HEAD_BYTES).ok_or(Corrupt::Short)?;
    if head[..4] != MAGIC {
        return Err(Corrupt::Magic.into());
    }
    if head[4] != VERSION {
        return Err(Error::Unsupported("an unknown summary version"));
    }

    let length = usize::try_from(u64_at(head, 16)).unwrap_or(usize::MAX);
    let mut rest = bytes.get(HEAD_BYTES..length).ok_or(Corrupt::Short)?;
    if crc32c(&bytes[CHECKED_FROM..length]) != u32_at(head, 8) {
        return Err(Corrupt::Body.into());
    }
    if u32_at(head, 12) != core {
        return Err(Corrupt::Field("store number").into());
    }

    let mut logs = Vec::new();
    while !rest.is_empty() {
        let (log, after) = decode_log(rest)?;
        logs.push(log);
        rest = after;
    }
    Ok(logs)
}

/// Returns the log segment that is described at the start of `bytes`, and the bytes after it.
fn decode_log(bytes: &[u8]) -> Result<(LogSummary, &[u8])> {
    let (head, rest) = bytes.split_at_checked(LOG_BYTES).ok_or(Corrupt::Short)?;
    let entry_bytes = (u32_at(head, 32) as usize).saturating_mul(ENTRY_BYTES);
    let (entries, rest) = rest.split_at_checked(entry_bytes).ok_or(Corrupt::Short)?;
    let log = LogSummary {
        salt: Salt {
            segment: u32_at(head, 0),
            reuse_nonce: u32_at(head, 4),
        },
        inode: u64_at(head, 8),
        length: u64_at(head, 16),
        tail: u64_at(head, 24),
        entries: decode_entries(entries)?,
    };
    if !(PAGE_BYTES as u64..log.length).contains(&log.tail) {
        return Err(Corrupt::Field("end of the batches").into());
    }
    Ok((log, rest))
}
