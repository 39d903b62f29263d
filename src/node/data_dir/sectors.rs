//! Refuses a directory on a disk whose logical sectors are larger than the pages that Hamster writes.
//!
//! Direct I/O of a page fails on such a disk. The page cache would accept the page, but write its whole sector, so a
//! power cut could destroy the neighbouring pages that were synced and acknowledged earlier.

use std::io::{self, ErrorKind};
use std::path::Path;

use engine::io::ALIGNMENT;

use super::drives::Volume;

const SECTOR_BYTES_MAX: u64 = ALIGNMENT as u64;

/// Checks the disks that hold a directory, or on which it would be created. Writes nothing, and blocks while the path
/// hangs.
///
/// # Errors
/// Returns the reason why the directory cannot be used, as the end of a sentence.
pub fn check(path: &Path) -> Result<(), String> {
    match oversized_sector_bytes(path) {
        Ok(None) => Ok(()),
        Ok(Some(bytes)) => Err(format!(
            "its disk has logical sectors of {bytes} bytes, and Hamster can write safely only to \
             sectors of up to {SECTOR_BYTES_MAX}. Use another disk, or format this one with \
             smaller sectors after copying its files elsewhere"
        )),
        Err(error) => Err(format!("its file system cannot be queried: {error}")),
    }
}

fn oversized_sector_bytes(path: &Path) -> io::Result<Option<u64>> {
    for directory in std::path::absolute(path)?.ancestors() {
        let block_bytes = match rustix::fs::statvfs(directory).map_err(io::Error::from) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            // The caller gets the same error when it accesses the directory, and gives better advice for it.
            Err(_) => break,
            Ok(stat) => stat.f_bsize,
        };

        // The blocks of a file system are never smaller than the sectors of its disks, so small blocks prove that the
        // sectors are small enough.
        if block_bytes <= SECTOR_BYTES_MAX {
            break;
        }
        let sector_bytes = Volume::of(directory)?.sector_bytes()?;
        return Ok(sector_bytes.filter(|bytes| *bytes > SECTOR_BYTES_MAX));
    }
    Ok(None)
}
