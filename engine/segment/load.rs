//! Loads the entries of one log segment, from its footer or by scanning its batches.
//!
//! Startup, compaction and the summaries all read log segments through this module. [`super::recovery`] decides
//! what each scanned batch means.

use super::read_range::{ReadRange, read};
use super::recovery::{BatchAction, Damage, ParsedBatch, decide, later_batch, read_batch};
use crate::error::{Corrupt, Error, Result};
use crate::format::{ENTRY_BYTES, FooterTrailer, PAGE_BYTES, Salt, SegmentEntry, decode_entries};
use crate::hash::crc32c;
use crate::io::{self, File};
use crate::limits::{FOOTER_PIECE_BYTES, MAX_BATCH_BYTES};

/// Bytes read at a time while scanning; several batches fit.
const SCAN_BYTES: usize = 4 * MAX_BATCH_BYTES;

/// The contents of a log segment.
pub(super) struct LoadedSegment {
    pub(super) entries: Vec<SegmentEntry>,
    /// Offset of the end of the last batch.
    pub(super) tail: u64,
    /// The number of the last batch. It is 0, for unknown, if the segment was loaded from a footer, unless a clean
    /// shutdown wrote that footer.
    pub(super) batch: u32,
    pub(super) from_footer: bool,
    /// Whether sealing was interrupted, so that the batches are intact but the footer is not.
    pub(super) footer_torn: bool,
    pub(super) torn: bool,
    /// Only some records of the last batch are valid.
    pub(super) salvaged: bool,
    pub(super) bad: Vec<Damage>,
}

impl LoadedSegment {
    /// Creates the contents of a segment that has no entries and whose batches end at `tail`.
    fn empty(tail: u64) -> LoadedSegment {
        LoadedSegment {
            entries: Vec::new(),
            tail,
            batch: 0,
            from_footer: false,
            footer_torn: false,
            torn: false,
            salvaged: false,
            bad: Vec::new(),
        }
    }
}

/// Loads a segment's entries from its footer or, failing that, by scanning its batches.
pub(super) async fn load_batches(file: &File, salt: Salt, length: u64) -> Result<LoadedSegment> {
    let trailer = load_trailer(file, salt, length).await;
    // A trailer with a batch number was written by a clean shutdown. The following startup may have removed that
    // trailer and written new batches over the footer. If the drive has lost the removal, the trailer is out of date,
    // and there may be batches beyond the offset that it gives.
    let may_be_continued = trailer.as_ref().is_ok_and(|trailer| trailer.last_batch > 0);

    // Return the entries of an intact footer. For a corrupt footer, keep the cause, and the end of the batches if the
    // trailer gives it.
    let footer = match trailer {
        Ok(trailer) => match load_footer(file, &trailer).await {
            Ok(entries) => {
                crate::reach!("log-loaded-from-its-footer");
                let tail = trailer.offset;
                return Ok(LoadedSegment {
                    entries,
                    batch: trailer.last_batch,
                    from_footer: true,
                    ..LoadedSegment::empty(tail)
                });
            }
            Err(Error::Corrupt(cause)) => Some((cause, Some(trailer.offset))),
            Err(error) => return Err(error),
        },
        Err(Error::Corrupt(Corrupt::Magic)) => None,
        Err(Error::Corrupt(cause)) => Some((cause, None)),
        Err(error) => return Err(error),
    };

    // If the trailer can be trusted, scan only up to the footer. Any records beyond its start are the rest of a batch
    // that was discarded.
    let end = match footer {
        Some((_, Some(tail))) if !may_be_continued => tail,
        _ => length,
    };
    let mut loaded = scan(file, salt, end).await?;

    if let Some((cause, tail)) = footer {
        // The footer is written only after all batches are durable, and is synced only once, at its end. A crash during
        // sealing can therefore leave a footer with a bad checksum after complete batches. Such a footer is *torn*,
        // which is not damage.
        let complete = loaded.bad.is_empty() && tail.is_none_or(|tail| tail <= loaded.tail);
        loaded.footer_torn = complete && matches!(cause, Corrupt::Header | Corrupt::Body);
        crate::reach!("footer-torn", loaded.footer_torn);
        if !loaded.footer_torn {
            crate::reach!("footer-damaged");
            let offset = length - PAGE_BYTES as u64;
            loaded.bad.push(Damage {
                segment: salt.segment,
                offset,
                data_id: None,
                cause,
            });
        }
    }
    Ok(loaded)
}

/// Loads the footer of a segment. Fails if the footer is missing or corrupt.
pub(super) async fn load_sealed(
    file: &File,
    salt: Salt,
    length: u64,
) -> Result<(FooterTrailer, Vec<SegmentEntry>)> {
    let trailer = load_trailer(file, salt, length).await?;
    Ok((trailer, load_footer(file, &trailer).await?))
}

async fn load_trailer(file: &File, salt: Salt, length: u64) -> Result<FooterTrailer> {
    let page = read(file, length - PAGE_BYTES as u64, PAGE_BYTES).await?;
    if !page.unreadable.is_empty() {
        return Err(Corrupt::Unreadable.into());
    }
    FooterTrailer::decode(&page.bytes, salt, length)
}

async fn load_footer(file: &File, trailer: &FooterTrailer) -> Result<Vec<SegmentEntry>> {
    let footer_bytes = trailer.entries as usize * ENTRY_BYTES;
    let mut bytes = Vec::with_capacity(footer_bytes);
    while bytes.len() < footer_bytes {
        let piece = (footer_bytes - bytes.len()).min(FOOTER_PIECE_BYTES);
        let offset = trailer.offset + bytes.len() as u64;
        let range = read(file, offset, piece.next_multiple_of(PAGE_BYTES)).await?;

        if !range.unreadable.is_empty() {
            return Err(Corrupt::Unreadable.into());
        }
        let Some(piece_bytes) = range.bytes.get(..piece) else {
            return Err(Corrupt::Short.into());
        };
        bytes.extend_from_slice(piece_bytes);
    }

    if crc32c(&bytes) != trailer.entries_crc {
        return Err(Corrupt::Body.into());
    }
    decode_entries(&bytes)
}

/// Loads a segment's entries by reading all of its batches.
pub(super) async fn scan(file: &File, salt: Salt, length: u64) -> Result<LoadedSegment> {
    let mut batch_offset = PAGE_BYTES as u64;
    let mut loaded = LoadedSegment::empty(batch_offset);
    let mut window = ReadRange::default();
    let mut window_start = 0;

    while batch_offset < length {
        // Read a new window if the current one might end in the middle of this batch.
        let window_end = window_start + window.bytes.len() as u64;
        let may_cut_batch =
            batch_offset + MAX_BATCH_BYTES as u64 > window_end && window_end < length;
        if batch_offset < window_start || may_cut_batch {
            window = read(
                file,
                batch_offset,
                SCAN_BYTES.min((length - batch_offset) as usize),
            )
            .await?;
            window_start = batch_offset;
            for &offset in &window.unreadable {
                loaded.bad.push(Damage {
                    segment: salt.segment,
                    offset,
                    data_id: None,
                    cause: Corrupt::Unreadable,
                });
            }
        }

        let Some(bytes) = window.bytes.get((batch_offset - window_start) as usize..) else {
            break;
        };
        let bytes = &bytes[..bytes.len().min((length - batch_offset) as usize)];
        let parsed = read_batch(bytes, batch_offset, salt)?;

        // If this is not the expected batch, only a later valid batch can show that it is damage and not the end of the
        // log.
        let is_next_batch =
            matches!(&parsed, ParsedBatch::Whole { number, .. } if *number > loaded.batch);
        let later_offset = if is_next_batch {
            None
        } else {
            let next_page = batch_offset + PAGE_BYTES as u64;
            find_later_batch(file, salt, next_page, length, &parsed, loaded.batch).await?
        };

        match decide(
            parsed,
            batch_offset,
            salt.segment,
            loaded.batch,
            later_offset,
        ) {
            BatchAction::Replay {
                number,
                entries,
                bad,
                next,
            } => {
                loaded.entries.extend(entries);
                loaded.bad.extend(bad);
                loaded.batch = number;
                batch_offset = next;
                loaded.tail = batch_offset;
            }
            BatchAction::Salvage {
                number,
                entries,
                next,
            } => {
                loaded.entries.extend(entries);
                loaded.salvaged = true;
                loaded.batch = number;
                batch_offset = next;
                loaded.tail = batch_offset;
            }
            BatchAction::End { torn } => {
                loaded.torn = torn;
                break;
            }
        }
        io::yield_if_needed().await;
    }

    Ok(loaded)
}

/// Searches from `offset` for a batch whose number is above both `last_number` and the number of
/// the invalid batch `parsed`.
async fn find_later_batch(
    file: &File,
    salt: Salt,
    mut offset: u64,
    length: u64,
    parsed: &ParsedBatch,
    last_number: u32,
) -> Result<Option<u64>> {
    let highest_number = match parsed {
        ParsedBatch::Partial { number, .. } => last_number.max(*number),
        _ => last_number,
    };

    while offset < length {
        let bytes = read(file, offset, SCAN_BYTES.min((length - offset) as usize))
            .await?
            .bytes;
        if bytes.is_empty() {
            break;
        }

        if let Some(later_offset) = later_batch(&bytes, offset, salt, highest_number) {
            return Ok(Some(later_offset));
        }
        offset += io::align_up(bytes.len() as u64);
        io::yield_if_needed().await;
    }
    Ok(None)
}
