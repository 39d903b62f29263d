//! Finds the [`Salt`] and the length of a log segment, without which none of its records can be verified.
//!
//! Both ends of the file hold the salt and the length, and either end is enough. The first page has the header. The
//! last page has a copy of the header, until the footer's trailer takes its place.
//!
//! The salt could also be computed from a record's checksum, but this module never does so. In a reused file, that
//! record might be left over from an earlier use, and all other old records would then verify with the result.

use super::read_range::read;
use crate::error::{Corrupt, Error, Result};
use crate::format::{FooterTrailer, PAGE_BYTES, RecordHeader, Salt, SegmentHeader};
use crate::io::{self, File};

/// The smallest log segment has room for the header, one batch and the last page.
const MIN_LOG_BYTES: u64 = 3 * PAGE_BYTES as u64;

/// The cause that is reported for a file with the intact header of another store or segment.
pub(super) const MISPLACED: Corrupt = Corrupt::Field("segment id");

/// The parameters that are needed to read a log segment.
pub(super) struct Identity {
    pub(super) salt: Salt,
    /// The length that the file should have, bytes.
    pub(super) length: u64,
    /// The damage in the first page, if there is any.
    pub(super) header_damage: Option<Corrupt>,
}

/// Identifies the file that is named as log segment `id` of `core`.
///
/// # Errors
/// Returns [`Error::Corrupt`] if the file is a different segment or both of its ends are damaged, and
/// [`Error::Unsupported`] if a newer version wrote it.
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

    // The header is unusable. Take the length from the file, and look for the salt elsewhere.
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

/// Returns the salt in the last page. It may be the salt of an earlier use of the file.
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

/// Returns the salt in a damaged header, with at most one bit corrected, if the first record verifies with it. This is
/// needed for the unsealed logs of version 0.3, which wrote no copy of the header.
async fn salt_in_damaged_header(file: &File, id: u32, header: &[u8]) -> Result<Option<Salt>> {
    let Some(reuse_nonce) = SegmentHeader::unverified_reuse_nonce(header) else {
        return Ok(None);
    };

    let record = read(file, PAGE_BYTES as u64, PAGE_BYTES).await?.bytes;
    let corrected = (0..u32::BITS).map(|bit| reuse_nonce ^ (1 << bit));
    let mut candidates = corrected.chain([reuse_nonce]).map(|reuse_nonce| Salt {
        segment: id,
        reuse_nonce,
    });
    Ok(candidates.find(|salt| RecordHeader::decode(&record, *salt).is_ok()))
}
