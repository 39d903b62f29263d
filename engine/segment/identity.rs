//! Finds the salt and the length of a log segment, without which none of its records can be verified.
//!
//! Both ends of the file have them: the header is in the first page, and the last page holds a copy of it until the footer's trailer
//! takes its place. Either end is enough. The salt is never computed from a record's checksum, because the old records of a reused
//! file would verify with the result.

use super::read_range::read;
use crate::error::{Corrupt, Error, Result};
use crate::format::{FooterTrailer, PAGE_BYTES, RecordHeader, Salt, SegmentHeader};
use crate::io::{self, File};

/// The header, a batch and the last page.
const MIN_LOG_BYTES: u64 = 3 * PAGE_BYTES as u64;

/// The cause for a file with the intact header of another core or segment.
pub(super) const MISPLACED: Corrupt = Corrupt::Field("segment id");

/// What is needed to read a log segment.
pub(super) struct Identity {
    pub(super) salt: Salt,
    /// The length that the file should have, bytes.
    pub(super) length: u64,
    /// What is wrong with the first page, if anything.
    pub(super) header_damage: Option<Corrupt>,
}

/// Identifies the file that is named as log segment `id` of `core`.
///
/// # Errors
/// [`Error::Corrupt`] if it is another segment, or both ends are damaged; [`Error::Unsupported`].
pub(super) async fn identify(
    file: &File,
    core: usize,
    id: u32,
    file_bytes: u64,
) -> Result<Identity> {
    let first_page = read(file, 0, PAGE_BYTES).await?;
    let cause = match SegmentHeader::decode(&first_page.bytes) {
        Ok(header) if header.core as usize != core => {
            return Err(MISPLACED.into());
        }
        Ok(header) if header.segment != id => MISPLACED,
        Ok(header) if header.length < MIN_LOG_BYTES => Corrupt::Field("segment length"),
        Ok(header) => {
            return Ok(Identity {
                salt: header.salt(),
                length: header.length,
                header_damage: None,
            });
        }
        Err(_) if !first_page.unreadable.is_empty() => Corrupt::Unreadable,
        Err(Error::Corrupt(cause)) => cause,
        Err(error) => return Err(error),
    };
    crate::reach!("log-header-damaged");
    let length = io::align_down(file_bytes);
    if length < MIN_LOG_BYTES {
        return Err(cause.into());
    }
    let mut salt = salt_at_end(file, length)
        .await?
        .filter(|salt| salt.segment == id);
    if salt.is_none() {
        salt = salt_in_damaged_header(file, id, &first_page.bytes).await?;
    }
    Ok(Identity {
        salt: salt.ok_or(cause)?,
        length,
        header_damage: Some(cause),
    })
}

/// Returns the salt in the last page, which may be that of an earlier use of the file.
pub(super) async fn salt_at_end(file: &File, length: u64) -> Result<Option<Salt>> {
    let page = read(file, length - PAGE_BYTES as u64, PAGE_BYTES)
        .await?
        .bytes;
    if let Ok(copy) = SegmentHeader::decode(&page) {
        return Ok(Some(copy.salt()));
    }
    let salt = FooterTrailer::unverified_salt(&page);
    Ok(salt.filter(|salt| FooterTrailer::decode(&page, *salt, length).is_ok()))
}

/// Returns the salt in a damaged header, with at most one bit corrected, if the first record confirms it. This serves the unsealed
/// logs of version 0.3, which wrote no copy of the header.
async fn salt_in_damaged_header(file: &File, id: u32, header: &[u8]) -> Result<Option<Salt>> {
    let Some(reuse_count) = SegmentHeader::unverified_reuse_count(header) else {
        return Ok(None);
    };
    let record = read(file, PAGE_BYTES as u64, PAGE_BYTES).await?.bytes;
    let corrected = (0..u32::BITS).map(|bit| reuse_count ^ (1 << bit));
    let mut candidates = corrected.chain([reuse_count]).map(|reuse_count| Salt {
        segment: id,
        reuse_count,
    });
    Ok(candidates.find(|salt| RecordHeader::decode(&record, *salt).is_ok()))
}
