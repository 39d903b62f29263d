//! Verifies checksums that `lsm-tree` 3.1 writes, but does not check before it trusts the bytes.
//!
//! The file `current` refers to the tree's *manifest*, which lists its tables. If `current` were missing, `lsm-tree`
//! would create an empty tree. A flipped bit in the manifest would hide tables, and a flipped bit in a table's list of
//! sections would make `lsm-tree` allocate many gigabytes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use lsm_tree::Table;
use rustix::fs::{Advice, fadvise};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use super::io_error;
use crate::{Error, Result};

/// The longest list of sections, bytes. A table has fewer than ten.
const SECTIONS_BYTES_MAX: u64 = 4096;
const FINGERPRINTS_FILE: &str = "fingerprints";
/// A fingerprint covers this many bytes at the end of a table. That is more than the table's description takes, even
/// with two keys of the maximum length.
const FINGERPRINT_BYTES: u64 = 8192;

/// Verifies the files of the tree in `directory`, and removes tables that cannot be opened safely. If the tree needs a
/// removed table, opening the tree then fails.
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

/// Reads a table from the disk, and compares its XXH3 with the one in the manifest.
pub fn verify_table(table: &Table) -> Result<()> {
    if hash_on_disk(&table.path).map_err(io_error)? != table.checksum().into_u128() {
        let cause = format!("{} has a wrong checksum", table.path.display());
        return Err(Error::StoreDamaged(cause));
    }
    Ok(())
}

/// The fingerprints of a tree's tables, with which startup recognises each table without reading all of it.
///
/// The manifest has only the checksum of the whole file. A table's *fingerprint* ties that checksum to the file's
/// length and its last bytes, which include the table's id and time of creation. Each block has a checksum of its own,
/// which every read verifies. The list of fingerprints is only a cache: a table that is not in the list is read in
/// full.
pub struct Fingerprints {
    /// The file with the list, in which each fingerprint takes eight bytes.
    path: PathBuf,
    by_table: BTreeMap<u64, u64>,
}

impl Fingerprints {
    /// Checks that the `tables` of the tree in `directory` are the files that its manifest refers to.
    pub fn identify<'a>(
        directory: &Path,
        tables: impl Iterator<Item = &'a Table>,
    ) -> Result<Fingerprints> {
        let path = directory.join(FINGERPRINTS_FILE);
        let stored = std::fs::read(&path).unwrap_or_default();
        let (stored, _) = stored.as_chunks();
        let known: BTreeSet<u64> = stored.iter().copied().map(u64::from_le_bytes).collect();

        let mut by_table = BTreeMap::new();
        for table in tables {
            let fingerprint = fingerprint_of(table).map_err(io_error)?;
            if !known.contains(&fingerprint) {
                verify_table(table)?;
            }
            by_table.insert(table.id(), fingerprint);
        }

        let fingerprints = Fingerprints { path, by_table };
        if !fingerprints.by_table.values().all(|it| known.contains(it)) {
            fingerprints.save();
        }
        Ok(fingerprints)
    }

    /// Replaces the list with the fingerprints of these tables. Tables that are new to the list were just written, and
    /// are not verified.
    pub fn update<'a>(&mut self, tables: impl Iterator<Item = &'a Table>) {
        let mut by_table = BTreeMap::new();
        for table in tables {
            let known = self.by_table.get(&table.id()).copied();
            match known.map_or_else(|| fingerprint_of(table), Ok) {
                Ok(fingerprint) => drop(by_table.insert(table.id(), fingerprint)),
                Err(error) => tracing::warn!(%error, "cannot read {}", table.path.display()),
            }
        }

        self.by_table = by_table;
        self.save();
    }

    /// Overwrites the file in place, so that most fingerprints survive a crash. The file is not synced.
    fn save(&self) {
        let bytes: Vec<u8> = self
            .by_table
            .values()
            .flat_map(|it| it.to_le_bytes())
            .collect();
        let write = || {
            let file = File::options()
                .write(true)
                .create(true)
                .truncate(false)
                .open(&self.path)?;
            file.write_all_at(&bytes, 0)?;
            file.set_len(bytes.len() as u64)
        };

        if let Err(error) = write() {
            tracing::debug!(%error, "cannot write {}, so the next startup is slower", self.path.display());
        }
    }
}

fn fingerprint_of(table: &Table) -> io::Result<u64> {
    let file = File::open(&*table.path)?;
    let length = file.metadata()?.len();
    let mut end = vec![0; length.min(FINGERPRINT_BYTES) as usize];
    let offset = length - end.len() as u64;
    file.read_exact_at(&mut end, offset)?;

    let mut hasher = Xxh3Default::new();
    hasher.update(&table.checksum().into_u128().to_le_bytes());
    hasher.update(&length.to_le_bytes());
    hasher.update(&end);
    Ok(hasher.digest())
}

fn hash_on_disk(path: &Path) -> io::Result<u128> {
    let mut file = File::open(path)?;
    // Drop the cached pages, so that the bytes come from the disk.
    fadvise(&file, 0, None, Advice::DontNeed)?;

    let mut hasher = Xxh3Default::new();
    let mut buffer = vec![0; 128 << 10];
    loop {
        let length = file.read(&mut buffer)?;
        if length == 0 {
            return Ok(hasher.digest128());
        }
        hasher.update(&buffer[..length]);
        std::thread::yield_now();
    }
}

/// Verifies the manifest's checksum. The file `current` holds the manifest's number (8 bytes) and its XXH3 (16 bytes).
fn has_intact_manifest(directory: &Path) -> io::Result<bool> {
    let current = File::open(directory.join("current"))?;
    let number = u64::from_le_bytes(read_at(&current, 0)?);
    let checksum = u128::from_le_bytes(read_at(&current, 8)?);
    let manifest = std::fs::read(directory.join(format!("v{number}")))?;
    Ok(xxh3_128(&manifest) == checksum)
}

/// Verifies the checksum of a table's list of sections. A table ends with that list's XXH3 (16 bytes), offset (8 bytes)
/// and length (8 bytes).
fn has_intact_sections(path: &Path) -> io::Result<bool> {
    let table = File::open(path)?;
    let Some(trailer) = table.metadata()?.len().checked_sub(32) else {
        return Ok(false);
    };
    let checksum = u128::from_le_bytes(read_at(&table, trailer)?);
    let offset = u64::from_le_bytes(read_at(&table, trailer + 16)?);
    let length = u64::from_le_bytes(read_at(&table, trailer + 24)?);

    // Check the length before allocating, because it may be corrupt.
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
