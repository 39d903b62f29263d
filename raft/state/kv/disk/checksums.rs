//! Verifies the checksums that `lsm-tree` 3.1 writes, but does not check before it trusts the bytes.
//!
//! Without `current` it would create an empty tree. A flipped bit in the manifest would hide tables, and one in a
//! table's list of sections would make it allocate many gigabytes.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use lsm_tree::{AbstractTree, AnyTree};
use rustix::fs::{Advice, fadvise};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use super::io_error;
use crate::{Error, Result};

/// The longest list of sections, bytes. A table has fewer than ten.
const SECTIONS_BYTES_MAX: u64 = 4096;

/// Verifies the files of the tree in `directory`, and removes tables that cannot be opened safely. If the tree needs
/// one of those, opening it then fails.
pub fn verify(directory: &Path) -> Result<()> {
    if !has_intact_manifest(directory).map_err(io_error)? {
        let cause = "its manifest has a wrong checksum";
        return Err(Error::StoreDamaged(cause.to_owned()));
    }
    for path in engine::io::read_dir(&directory.join("tables")).map_err(io_error)? {
        if !has_intact_sections(&path).map_err(io_error)? {
            std::fs::remove_file(&path).map_err(io_error)?;
        }
    }
    Ok(())
}

/// Reads each table from the disk, and compares its XXH3 with the one in the manifest.
pub fn verify_tables(tree: &AnyTree) -> Result<()> {
    for table in tree.current_version().iter_tables() {
        if hash_on_disk(&table.path).map_err(io_error)? != table.checksum().into_u128() {
            let cause = format!("{} has a wrong checksum", table.path.display());
            return Err(Error::StoreDamaged(cause));
        }
    }
    Ok(())
}

fn hash_on_disk(path: &Path) -> io::Result<u128> {
    let mut file = File::open(path)?;
    fadvise(&file, 0, None, Advice::DontNeed)?;
    let mut hasher = Xxh3Default::new();
    let mut buffer = vec![0; 128 << 10];
    loop {
        let length = file.read(&mut buffer)?;
        if length == 0 {
            return Ok(hasher.digest128());
        }
        hasher.update(&buffer[..length]);
    }
}

/// `current` holds the number of the manifest (8 bytes), and its XXH3 (16).
fn has_intact_manifest(directory: &Path) -> io::Result<bool> {
    let current = File::open(directory.join("current"))?;
    let number = u64::from_le_bytes(read_at(&current, 0)?);
    let checksum = u128::from_le_bytes(read_at(&current, 8)?);
    let manifest = std::fs::read(directory.join(format!("v{number}")))?;
    Ok(xxh3_128(&manifest) == checksum)
}

/// A table ends with the XXH3 (16 bytes), the offset (8) and the length (8) of its list of sections.
fn has_intact_sections(path: &Path) -> io::Result<bool> {
    let table = File::open(path)?;
    let Some(trailer) = table.metadata()?.len().checked_sub(32) else {
        return Ok(false);
    };
    let checksum = u128::from_le_bytes(read_at(&table, trailer)?);
    let offset = u64::from_le_bytes(read_at(&table, trailer + 16)?);
    let length = u64::from_le_bytes(read_at(&table, trailer + 24)?);
    if length > SECTIONS_BYTES_MAX || offset.saturating_add(length) > trailer {
        return Ok(false);
    }
    let mut sections = vec![0; length as usize];
    table.read_exact_at(&mut sections, offset)?;
    Ok(xxh3_128(&sections) == checksum)
}

fn read_at<const N: usize>(file: &File, offset: u64) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}
