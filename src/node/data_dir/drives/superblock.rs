//! The superblock is the file that describes how a drive's shards are laid out. [`duplicated`] stores it twice.
//!
//! A *store* is one of the drive's `core-NN` directories. A shard's partition selects its store, so using the wrong
//! number of stores would hide shards. The number of stores on an existing drive is therefore never derived from the
//! machine, and is never guessed for an absent drive.
//!
//! The number is not in the drive's marker, because version 0.4 compares that file byte for byte, and an upgrade can be
//! rolled back.

use std::path::Path;

use crate::data_dir::files::Secrecy;
use crate::data_dir::record::RecordType;
use crate::data_dir::{CORES_MAX, core_dirs, duplicated};
use crate::error::{Error, Result};

const FILE_NAME: &str = "superblock";
const RECORD: RecordType = RecordType {
    tag: *b"supr",
    version: 1,
};

/// The contents of the file. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct Superblock {
    /// The nonce in the marker of the drive that is described.
    #[prost(fixed64, tag = "1")]
    nonce: u64,
    /// The number of the drive's stores.
    #[prost(uint32, tag = "2")]
    stores: u32,
}

/// What is known about a drive's stores without looking at the drive.
#[derive(Clone, Copy)]
pub struct Expectation {
    /// The number in the data directory's list of drives; 0 if the list has none.
    pub recorded: u32,
    /// Whether a recovery rebuilt that list. In that case, version 0.4 saved a guess for each absent drive.
    pub may_be_guess: bool,
    /// The number that the drive gets if it has no stores yet.
    pub if_new: u32,
}

/// Returns the number of stores of the drive with this nonce, and gives the drive a superblock if it has no intact one.
pub fn read_or_create(drive: &Path, nonce: u64, expectation: Expectation) -> Result<u32> {
    let path = drive.join(FILE_NAME);
    let stored: Option<Superblock> = match duplicated::read(RECORD, &path, Secrecy::Public) {
        Err(Error::Damaged(damage)) => {
            tracing::warn!("{damage}, so it is written again; check the disk");
            None
        }
        other => other?,
    };

    let is_valid =
        |found: &Superblock| found.nonce == nonce && (1..=CORES_MAX.into()).contains(&found.stores);
    if let Some(superblock) = stored.filter(is_valid) {
        duplicated::repair(RECORD, &path, &superblock);
        return Ok(superblock.stores);
    }

    let stores = count_stores(drive, expectation)?;
    // A full or read-only drive must stay readable, so a failed write is not an error.
    if let Err(error) = duplicated::write(RECORD, &path, &Superblock { nonce, stores }) {
        tracing::warn!("{error}; the next startup tries again");
    }
    Ok(stores)
}

/// Returns the number of stores in a directory without a superblock: the data directory, a new drive, or a drive from
/// version 0.4.
pub fn count_stores(drive: &Path, expectation: Expectation) -> Result<u32> {
    let directories = core_dirs(drive)?
        .last()
        .map(|last| (*last as u32).saturating_add(1));

    Ok(match (expectation.recorded, directories) {
        (0, directories) => directories.unwrap_or(expectation.if_new),
        // The recorded number may be a guess of version 0.4. That version creates all store directories when it opens a
        // drive. The drive has fewer directories than the guess, so it was never opened with the guess, and the
        // directories give the true number.
        (recorded, Some(directories)) if expectation.may_be_guess && directories < recorded => {
            directories
        }
        // Shards may have been written under the recorded number, and one of the directories may be lost.
        (recorded, _) => recorded,
    })
}
