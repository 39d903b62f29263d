//! The records of the write-ahead log, and their encoding.
//!
//! A record, all numbers little-endian:
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 4 | magic `HWLR` |
//! | 4 | 1 | version, 1 |
//! | 5 | 1 | kind |
//! | 6 | 2 | flags: bit 0 = last record of its batch |
//! | 8 | 4 | length of the payload |
//! | 12 | 4 | CRC-32C over the segment's salt (8), bytes 0..12, bytes 16..24, the payload |
//! | 16 | 8 | sequence number of its batch |
//! | 24 | | the payload |
//!
//! The salt makes the checksum fail for the old contents of a recycled file, and for client data that imitates a
//! record. See `salt` in `segment.rs`.

use std::collections::{BTreeMap, BTreeSet};

use engine::hash::Crc32c;

use crate::consensus::proposal::{MAX_ENTRY_BYTES, Proposal};
use crate::consensus::types::{Entry, LeaderId, LogId, Membership, Payload, Vote, log_id};

/// Bytes of a record before its payload.
pub const HEADER_BYTES: usize = 24;
/// The longest payload: commands and the id of their entry, or a membership.
pub const MAX_PAYLOAD_BYTES: usize = MAX_ENTRY_BYTES + 64 * 1024;
const MAGIC: [u8; 4] = *b"HWLR";
const VERSION: u8 = 1;
const ENDS_BATCH: u16 = 1;
const LOG_ID_BYTES: usize = 24;
/// The term (8 bytes), the node (8) and whether the vote is committed (1).
const VOTE_BYTES: usize = 17;

/// One event of the log.
#[derive(Clone, Debug, PartialEq)]
pub enum LogRecord {
    /// An entry was appended.
    Entry(Entry),
    /// The vote was cast.
    Vote(Vote),
    /// Entries up to this one are known to be committed.
    Committed(Option<LogId>),
    /// Entries after this one are discarded; `None` discards all entries.
    Truncate(Option<LogId>),
    /// Entries up to this one are covered by a snapshot and removed.
    Purge(LogId),
}

/// A record decoded from a segment.
#[derive(Debug, PartialEq)]
pub struct DecodedRecord {
    /// The record.
    pub record: LogRecord,
    /// The record's length in the file, in bytes.
    pub len: usize,
    /// Whether the record is the last of its batch.
    pub ends_batch: bool,
}

/// Why a record can't be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordError {
    /// No valid record is here: the magic, sequence number or checksum is wrong, or the bytes are truncated.
    Absent,
    /// The checksum is correct, but the format is unknown: a later version wrote the record.
    Unknown(&'static str),
}

impl LogRecord {
    fn kind(&self) -> u8 {
        match self {
            LogRecord::Entry(_) => 1,
            LogRecord::Vote(_) => 2,
            LogRecord::Committed(_) => 3,
            LogRecord::Truncate(_) => 4,
            LogRecord::Purge(_) => 5,
        }
    }

    /// Returns the record's length in a segment, in bytes.
    pub fn encoded_len(&self) -> usize {
        let payload = match self {
            LogRecord::Entry(entry) => entry_bytes(entry),
            LogRecord::Vote(_) => VOTE_BYTES,
            LogRecord::Committed(None) | LogRecord::Truncate(None) => 0,
            LogRecord::Committed(Some(_)) | LogRecord::Truncate(Some(_)) | LogRecord::Purge(_) => {
                LOG_ID_BYTES
            }
        };
        HEADER_BYTES + payload
    }

    fn encode_payload(&self, out: &mut Vec<u8>) {
        match self {
            LogRecord::Entry(entry) => put_entry(out, entry),
            LogRecord::Vote(vote) => {
                out.extend_from_slice(&vote.leader_id.term.to_le_bytes());
                out.extend_from_slice(&vote.leader_id.node_id.to_le_bytes());
                out.push(u8::from(vote.committed));
            }
            LogRecord::Committed(id) | LogRecord::Truncate(id) => {
                if let Some(id) = id {
                    put_log_id(out, id);
                }
            }
            LogRecord::Purge(id) => put_log_id(out, id),
        }
    }

    /// Appends the record's bytes to `out`, including its batch's sequence number and its checksum.
    pub fn encode(&self, salt: u64, sequence: u64, ends_batch: bool, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&MAGIC);
        out.push(VERSION);
        out.push(self.kind());
        out.extend_from_slice(&(if ends_batch { ENDS_BATCH } else { 0 }).to_le_bytes());
        out.extend_from_slice(&[0; 8]);
        out.extend_from_slice(&sequence.to_le_bytes());
        self.encode_payload(out);
        debug_assert_eq!(
            out.len() - start,
            self.encoded_len(),
            "a record fits the room that its batch has reserved"
        );

        // Fill in the length, and then the checksum, which covers the length.
        let len = out.len() - start - HEADER_BYTES;
        assert!(
            len <= MAX_PAYLOAD_BYTES,
            "log record payload of {len} bytes exceeds the limit"
        );
        out[start + 8..start + 12]
            .copy_from_slice(&u32::try_from(len).unwrap_or(u32::MAX).to_le_bytes());
        let crc = checksum(salt, &out[start..]);
        out[start + 12..start + 16].copy_from_slice(&crc.to_le_bytes());
    }

    /// Decodes the record of batch `sequence` at the start of `bytes`.
    ///
    /// # Errors
    /// Fails if there is no such record, or if its format is unknown.
    pub fn decode(salt: u64, sequence: u64, bytes: &[u8]) -> Result<DecodedRecord, RecordError> {
        let (found_sequence, len) = frame(salt, bytes).ok_or(RecordError::Absent)?;
        if found_sequence != sequence {
            return Err(RecordError::Absent);
        }
        if bytes[4] != VERSION {
            return Err(RecordError::Unknown("an unknown version"));
        }

        let record = decode_payload(bytes[5], &bytes[HEADER_BYTES..len])
            .ok_or(RecordError::Unknown("an unknown kind or payload"))?;
        let flags = u16::from_le_bytes([bytes[6], bytes[7]]);
        Ok(DecodedRecord {
            record,
            len,
            ends_batch: flags & ENDS_BATCH != 0,
        })
    }
}

/// Returns whether `bytes` start with the record magic. Does not verify the checksum.
pub fn starts_as_record(bytes: &[u8]) -> bool {
    bytes.starts_with(&MAGIC)
}

/// Returns the batch sequence number and total length of the record at the start of `bytes`, if its checksum is
/// correct.
pub fn frame(salt: u64, bytes: &[u8]) -> Option<(u64, usize)> {
    let header = bytes.get(..HEADER_BYTES)?;
    if header[..4] != MAGIC {
        return None;
    }

    let payload = usize::try_from(u32::from_le_bytes(header[8..12].try_into().ok()?)).ok()?;
    if payload > MAX_PAYLOAD_BYTES {
        return None;
    }

    let whole = bytes.get(..HEADER_BYTES + payload)?;
    let crc = u32::from_le_bytes(header[12..16].try_into().ok()?);
    if checksum(salt, whole) != crc {
        return None;
    }

    let sequence = u64::from_le_bytes(header[16..24].try_into().ok()?);
    Some((sequence, whole.len()))
}

fn checksum(salt: u64, record: &[u8]) -> u32 {
    // Join the salt and the start of the header, because the fixed cost of a checksum update exceeds the cost of these
    // few bytes.
    let mut start = [0; 20];
    start[..8].copy_from_slice(&salt.to_le_bytes());
    start[8..].copy_from_slice(&record[..12]);
    let mut crc = Crc32c::after(&start);
    crc.update(&record[16..]);
    crc.finish()
}

fn put_log_id(out: &mut Vec<u8>, id: &LogId) {
    out.extend_from_slice(&id.leader_id.term.to_le_bytes());
    out.extend_from_slice(&id.leader_id.node_id.to_le_bytes());
    out.extend_from_slice(&id.index.to_le_bytes());
}

/// Returns the number of bytes that [`put_entry`] appends.
pub fn entry_bytes(entry: &Entry) -> usize {
    let payload = match &entry.payload {
        Payload::Blank => 0,
        Payload::Normal(proposal) => proposal.bytes().len(),
        Payload::Membership(membership) => {
            let mut out = Vec::new();
            put_membership(&mut out, membership);
            out.len()
        }
    };
    LOG_ID_BYTES + 1 + payload
}

/// Appends an entry: its id, the kind of its payload, and the payload.
pub fn put_entry(out: &mut Vec<u8>, entry: &Entry) {
    put_log_id(out, &entry.log_id);
    match &entry.payload {
        Payload::Blank => out.push(0),
        Payload::Normal(proposal) => {
            out.push(1);
            out.extend_from_slice(proposal.bytes());
        }
        Payload::Membership(membership) => {
            out.push(2);
            put_membership(out, membership);
        }
    }
}

/// Decodes an entry, which must fill the rest of the cursor.
pub fn take_entry(cursor: &mut Cursor<'_>) -> Option<Entry> {
    let log_id = cursor.log_id()?;
    let payload = match cursor.byte()? {
        0 => Payload::Blank,
        1 => Payload::Normal(Proposal::from_bytes(std::mem::take(&mut cursor.0).to_vec())),
        2 => Payload::Membership(take_membership(cursor)?),
        _ => return None,
    };
    Some(Entry { log_id, payload })
}

/// Encodes a log id: term, node, index, 24 bytes.
pub fn log_id_bytes(id: &LogId) -> Vec<u8> {
    let mut out = Vec::with_capacity(LOG_ID_BYTES);
    put_log_id(&mut out, id);
    out
}

/// Takes fixed-length and length-prefixed fields from the front of some bytes.
pub struct Cursor<'a>(pub &'a [u8]);

impl<'a> Cursor<'a> {
    /// The next `count` bytes.
    pub fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (head, tail) = self.0.split_at_checked(count)?;
        self.0 = tail;
        Some(head)
    }

    /// The next eight bytes as a number.
    pub fn u64(&mut self) -> Option<u64> {
        self.take(8)
            .and_then(|bytes| bytes.try_into().ok())
            .map(u64::from_le_bytes)
    }

    /// The next four bytes as a count.
    pub fn count(&mut self) -> Option<usize> {
        let bytes = self.take(4)?.try_into().ok()?;
        usize::try_from(u32::from_le_bytes(bytes)).ok()
    }

    /// The next byte.
    pub fn byte(&mut self) -> Option<u8> {
        self.take(1).map(|bytes| bytes[0])
    }

    /// The next 24 bytes as a log id.
    pub fn log_id(&mut self) -> Option<LogId> {
        Some(log_id(self.u64()?, self.u64()?, self.u64()?))
    }
}

fn decode_payload(kind: u8, payload: &[u8]) -> Option<LogRecord> {
    let mut cursor = Cursor(payload);
    let record = match kind {
        1 => LogRecord::Entry(take_entry(&mut cursor)?),
        2 => {
            let leader_id = LeaderId {
                term: cursor.u64()?,
                node_id: cursor.u64()?,
            };
            LogRecord::Vote(Vote {
                leader_id,
                committed: cursor.byte()? != 0,
            })
        }
        3 if payload.is_empty() => LogRecord::Committed(None),
        3 => LogRecord::Committed(Some(cursor.log_id()?)),
        4 if payload.is_empty() => LogRecord::Truncate(None),
        4 => LogRecord::Truncate(Some(cursor.log_id()?)),
        5 => LogRecord::Purge(cursor.log_id()?),
        _ => return None,
    };
    cursor.0.is_empty().then_some(record)
}

fn put_count(out: &mut Vec<u8>, count: usize) {
    out.extend_from_slice(&u32::try_from(count).unwrap_or(u32::MAX).to_le_bytes());
}

/// Appends a membership: the number of configs, and for each the number of voters and the voters; then the number
/// of nodes, and for each its id, the length of its address and the address.
pub fn put_membership(out: &mut Vec<u8>, membership: &Membership) {
    let configs = membership.get_joint_config();
    put_count(out, configs.len());
    for voters in configs {
        put_count(out, voters.len());
        for voter in voters {
            out.extend_from_slice(&voter.to_le_bytes());
        }
    }

    put_count(out, membership.nodes().count());
    for (id, node) in membership.nodes() {
        out.extend_from_slice(&id.to_le_bytes());
        put_count(out, node.addr.len());
        out.extend_from_slice(node.addr.as_bytes());
    }
}

/// Decodes a membership from the front of the cursor.
pub fn take_membership(cursor: &mut Cursor<'_>) -> Option<Membership> {
    let mut configs = Vec::new();
    for _ in 0..cursor.count()? {
        let mut voters = BTreeSet::new();
        for _ in 0..cursor.count()? {
            voters.insert(cursor.u64()?);
        }
        configs.push(voters);
    }

    let mut nodes = BTreeMap::new();
    for _ in 0..cursor.count()? {
        let id = cursor.u64()?;
        let len = cursor.count()?;
        let addr = String::from_utf8(cursor.take(len)?.to_vec()).ok()?;
        nodes.insert(id, openraft::BasicNode { addr });
    }

    if configs.is_empty() && nodes.is_empty() {
        return Some(Membership::default());
    }
    Membership::new(configs, nodes).ok()
}

#[cfg(test)]
mod tests;
