//! Parses the batches of a log segment after a crash, and distinguishes a torn tail from damage. No I/O.
//!
//! A segment is read batch by batch. Batches are numbered from 1, and each batch is written and synced before the next.
//! Only the last batch can therefore be torn, and everything before a later valid batch was once durable. The old
//! headers in a reused file do not verify, because the checksum is salted.
//!
//! |    | at the offset of the next batch     | later batch exists | meaning         | action                                    |
//! |----|-------------------------------------|--------------------|-----------------|-------------------------------------------|
//! | B1 | a whole batch with a higher number  | –                  | complete        | replay it                                 |
//! | B2 | no valid header                     | no                 | end of the log  | append from here                          |
//! | B3 | no valid header                     | yes                | damage          | report, continue at the later batch       |
//! | B4 | a header, but no valid record       | no                 | a torn tail     | discard it, append from here              |
//! | B5 | a batch with an invalid record      | yes                | damage          | replay the valid records, report the rest |
//! | B6 | a whole batch with a lower number   | no                 | stale data      | append from here                          |
//! | B7 | a whole batch with a lower number   | yes                | damage          | report, continue at the later batch       |
//! | B8 | a record of a later version or kind | –                  | a newer program | refuse to start                           |
//! | B9 | valid and invalid records           | no                 | torn, or damage | replay the valid records, seal the log    |
//!
//! Each record carries the number of its batch, so a batch is found even if its first header is lost.
//!
//! An unacknowledged record may be intact on disk. Replaying it and discarding it are both correct. But a torn batch
//! looks the same as an acknowledged batch with a bad sector, so B9 keeps the valid records. The log is then sealed,
//! because appending another batch would turn the case into B5 at the next startup.

use crate::buf::is_zero;
use crate::error::{Corrupt, Error, Result};
use crate::format::{
    EntryKind, HEADER_BYTES, PAGE_BYTES, Publish, RecordHeader, RecordKind, Salt, SegmentEntry,
    UNIT_BYTES, decode_tombstones, record_bytes,
};
use crate::ids::DataId;
use crate::limits::{MAX_BATCH_BYTES, MAX_REPORTED_DAMAGE};

/// One damaged location in a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// Segment id.
    pub segment: u32,
    /// Offset in the segment, bytes.
    pub offset: u64,
    /// The blob, if its header could still be read.
    pub data_id: Option<DataId>,
    /// The check that failed.
    pub cause: Corrupt,
}

/// The findings of recovery.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// Log segments loaded from summaries.
    pub from_summary: usize,
    /// Log segments loaded from their footers.
    pub from_footer: usize,
    /// Log segments read record by record.
    pub scanned: usize,
    /// Tails of unacknowledged writes that were cut off.
    pub torn_tails: usize,
    /// Footers whose writing was interrupted. They are written again.
    pub torn_footers: usize,
    /// Number of damaged locations.
    pub damaged: u64,
    /// The first [`MAX_REPORTED_DAMAGE`] damaged locations.
    pub damage: Vec<Damage>,
    /// Index entries after the replay.
    pub entries: usize,
}

impl Report {
    pub(super) fn add(&mut self, damage: Damage) {
        self.damaged += 1;
        if self.damage.len() < MAX_REPORTED_DAMAGE {
            self.damage.push(damage);
        }
    }
}

/// The result of parsing the bytes where a batch is expected.
#[derive(Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum ParsedBatch {
    /// All records verify.
    Whole {
        number: u32,
        length: u64,
        entries: Vec<SegmentEntry>,
    },
    /// No header of the batch is valid.
    Nothing,
    /// Some header is valid, but not all records are.
    Partial {
        number: u32,
        length: u64,
        entries: Vec<SegmentEntry>,
        bad: Vec<Damage>,
    },
}

/// The action that recovery takes for a [`ParsedBatch`].
#[derive(Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum BatchAction {
    /// Replay the entries, report the damage and continue at offset `next`.
    Replay {
        number: u32,
        entries: Vec<SegmentEntry>,
        bad: Vec<Damage>,
        next: u64,
    },
    /// Replay the entries of a batch that may be torn, and continue at offset `next`. Nothing may be appended to the
    /// segment.
    Salvage {
        number: u32,
        entries: Vec<SegmentEntry>,
        next: u64,
    },
    /// The batches end here. `torn` is set if an unacknowledged batch was cut off.
    End { torn: bool },
}

/// Returns the first header of a batch at the start of `page`, if there is one.
pub(super) fn first_header(page: &[u8], salt: Salt) -> Result<Option<RecordHeader>> {
    match RecordHeader::decode(page, salt) {
        Ok(header) if header.batch_bytes > 0 && header.batch > 0 => Ok(Some(header)),
        Ok(_) | Err(Error::Corrupt(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads the batch at the start of `bytes`, which begin at `offset` in the segment. `bytes` must either be
/// [`MAX_BATCH_BYTES`] long or end where the segment ends.
pub fn read_batch(bytes: &[u8], offset: u64, salt: Salt) -> Result<ParsedBatch> {
    let outline = match first_header(bytes, salt)? {
        Some(first) => Some((first.batch, u64::from(first.batch_bytes))),
        None => outline_from_later_records(bytes, salt),
    };
    let Some((number, length)) = outline else {
        return Ok(ParsedBatch::Nothing);
    };

    let mut entries = Vec::new();
    let mut bad = Vec::new();
    let available_bytes = (length as usize).min(bytes.len());
    if available_bytes < length as usize {
        bad.push(Damage {
            segment: salt.segment,
            offset,
            data_id: None,
            cause: Corrupt::Short,
        });
    }

    let batch = &bytes[..available_bytes];
    let mut position = 0;
    while position + HEADER_BYTES <= batch.len() {
        if position > 0 && batch[position] == 0 && is_zero(&batch[position..]) {
            break;
        }

        let record = offset + position as u64;
        let header = match RecordHeader::decode(&batch[position..], salt) {
            Ok(header) if header.batch == number => header,
            Err(error @ Error::Unsupported(_)) => return Err(error),
            _ => {
                // The length of this record is unknown, so search for the next record of the batch.
                bad.push(Damage {
                    segment: salt.segment,
                    offset: record,
                    data_id: None,
                    cause: Corrupt::Header,
                });
                match next_record(batch, position, salt, number) {
                    Some(next) => position = next,
                    None => break,
                }
                continue;
            }
        };

        let result = header
            .check_body(&batch[position + HEADER_BYTES..])
            .and_then(|body| entries_of(&header, body, record));
        match result {
            Ok(record_entries) => entries.extend(record_entries),
            Err(cause) => {
                let data_id = Some(header.blob.data_id);
                bad.push(Damage {
                    segment: salt.segment,
                    offset: record,
                    data_id,
                    cause,
                });
            }
        }
        position += record_bytes(header.body_bytes as usize);
    }

    Ok(if bad.is_empty() {
        ParsedBatch::Whole {
            number,
            length,
            entries,
        }
    } else {
        ParsedBatch::Partial {
            number,
            length,
            entries,
            bad,
        }
    })
}

/// Returns the number and the length of a batch whose first header is lost. The length extends to the last record that
/// has a valid header.
fn outline_from_later_records(bytes: &[u8], salt: Salt) -> Option<(u32, u64)> {
    let bytes = &bytes[..bytes.len().min(MAX_BATCH_BYTES)];
    if is_zero(bytes) {
        return None;
    }

    let mut headers = headers_after(bytes, 0, salt).peekable();
    let number = headers.peek().map(|(_, header)| header.batch)?;
    let (position, last) = headers
        .take_while(|(_, header)| header.batch == number && header.batch_bytes == 0)
        .last()?;
    let end = position + record_bytes(last.body_bytes as usize);
    Some((number, end.next_multiple_of(PAGE_BYTES) as u64))
}

fn next_record(batch: &[u8], after: usize, salt: Salt, number: u32) -> Option<usize> {
    headers_after(batch, after, salt)
        .find(|(_, header)| header.batch == number)
        .map(|(position, _)| position)
}

/// Searches for valid headers beyond the position `after`, and returns them with their positions.
fn headers_after(
    bytes: &[u8],
    after: usize,
    salt: Salt,
) -> impl Iterator<Item = (usize, RecordHeader)> {
    let positions = (after..bytes.len()).step_by(UNIT_BYTES as usize).skip(1);
    positions.filter_map(move |position| {
        let header = RecordHeader::decode(&bytes[position..], salt).ok()?;
        Some((position, header))
    })
}

/// Returns the index entries of a verified record.
pub(super) fn entries_of(
    header: &RecordHeader,
    body: &[u8],
    record: u64,
) -> Result<Vec<SegmentEntry>, Corrupt> {
    let kind = match header.kind {
        RecordKind::Delete => {
            return Ok(decode_tombstones(body)?
                .map(|tombstone| SegmentEntry::tombstone(tombstone, record))
                .collect());
        }
        RecordKind::Blob => EntryKind::Blob {
            length: header.body_bytes,
        },
        RecordKind::Publish => EntryKind::Publish(Publish::decode(body)?),
    };

    let blob = &header.blob;
    Ok(vec![SegmentEntry {
        data_id: blob.data_id,
        shard: blob.shard,
        extent: blob.extent,
        last: blob.last,
        record,
        kind,
    }])
}

/// Applies the table in the module comment. `last_number` is the number of the last batch replayed. `later_offset` is
/// the offset of the next batch with a higher number, if there is one.
pub fn decide(
    parsed: ParsedBatch,
    offset: u64,
    segment: u32,
    last_number: u32,
    later_offset: Option<u64>,
) -> BatchAction {
    match (parsed, later_offset) {
        (
            ParsedBatch::Whole {
                number,
                length,
                entries,
            },
            _,
        ) if number > last_number => BatchAction::Replay {
            number,
            entries,
            bad: Vec::new(),
            next: offset + length,
        },
        (ParsedBatch::Nothing, None) => BatchAction::End { torn: false },
        (ParsedBatch::Whole { .. }, None) => {
            crate::reach!("older-batch-at-the-end");
            BatchAction::End { torn: false }
        }
        // This is the remainder of an old torn batch, whose beginning has since been overwritten by shorter batches.
        (ParsedBatch::Partial { number, .. }, None) if number <= last_number => {
            BatchAction::End { torn: false }
        }
        (
            ParsedBatch::Partial {
                number,
                length,
                entries,
                ..
            },
            None,
        ) => {
            crate::reach!("torn-tail-cut-off");
            if entries.is_empty() {
                return BatchAction::End { torn: true };
            }
            crate::reach!("last-batch-salvaged");
            BatchAction::Salvage {
                number,
                entries,
                next: offset + length,
            }
        }
        (ParsedBatch::Nothing | ParsedBatch::Whole { .. }, Some(next)) => {
            crate::reach!("batch-lost-before-a-later-one");
            let bad = vec![Damage {
                segment,
                offset,
                data_id: None,
                cause: Corrupt::Header,
            }];
            BatchAction::Replay {
                number: last_number,
                entries: Vec::new(),
                bad,
                next,
            }
        }
        (
            ParsedBatch::Partial {
                number,
                length,
                entries,
                bad,
            },
            Some(next),
        ) => {
            crate::reach!("batch-damaged-before-a-later-one");
            // Continue directly after this batch, and not at the later batch that the search has found. The search
            // recognises a batch only by its first header, so it may have skipped a batch whose first header is
            // damaged.
            let next = if number > last_number {
                next.min(offset + length)
            } else {
                next
            };

            // A batch with an older number is stale data from an earlier tail: do not replay it.
            let (number, entries) = if number > last_number {
                (number, entries)
            } else {
                (last_number, Vec::new())
            };
            BatchAction::Replay {
                number,
                entries,
                bad,
                next,
            }
        }
    }
}

/// Returns the offset of the first batch in `bytes` with a number above `last_number`. `bytes` starts at `offset`.
pub fn later_batch(bytes: &[u8], offset: u64, salt: Salt, last_number: u32) -> Option<u64> {
    let (pages, _) = bytes.as_chunks::<PAGE_BYTES>();
    let page_index = pages.iter().position(
        |page| matches!(first_header(page, salt), Ok(Some(header)) if header.batch > last_number),
    )?;
    Some(offset + (page_index * PAGE_BYTES) as u64)
}

#[cfg(test)]
mod tests;
