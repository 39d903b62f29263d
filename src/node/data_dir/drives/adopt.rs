//! Lets a new or outdated data directory *claim* a node's surviving drives, for `recover` and `join --readmit`. To
//! claim a drive is to record that it belongs to this data directory. A node uses only claimed drives, because an
//! unclaimed drive may still be in use with another data directory.
//!
//! The flags of `serve` do not count as an operator's consent, because they come from a service's environment.
//! `serve` claims drives only after it has restored every acknowledged write from them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use raft::state::record::{DriveRecord, DriveState, MemberRecord};

use super::probe::Marker;
use super::{DataDir, DriveEntry, DrivesRecord, files, probe};
use crate::data_dir::lock::FileLock;
use crate::data_dir::user::Owner;
use crate::error::{Error, Result, note};

/// Returns the id of the node whose drives are in these directories; `None` if none holds a drive.
///
/// # Errors
/// Fails if the drives belong to different nodes, or if no drive is found and a directory cannot be read.
pub fn owner(paths: &[PathBuf]) -> Result<Option<Vec<u8>>> {
    let mut owner = None;
    let mut unreadable = None;
    for (path, marker) in paths
        .iter()
        .zip(probe::for_each(paths.to_vec(), probe::read_marker))
    {
        let marker = match marker {
            Ok(Some(marker)) => marker,
            Ok(None) => continue,
            Err(cause) => {
                unreadable = Some(Error::refused(format!(
                    "cannot use {}: {cause}",
                    path.display()
                )));
                continue;
            }
        };

        let first_owner = owner.get_or_insert_with(|| marker.node.clone());
        if *first_owner != marker.node {
            return Err(Error::usage(format!(
                "{} and the other drives belong to different nodes",
                path.display()
            )));
        }
    }

    match unreadable {
        Some(error) if owner.is_none() => Err(error),
        _ => Ok(owner),
    }
}

/// Returns the numbers of the drives in these directories. [`owner`] reports the directories that
/// cannot be read.
pub fn numbers(paths: &[PathBuf]) -> Vec<u32> {
    let markers = probe::for_each(paths.to_vec(), probe::read_marker);
    markers
        .into_iter()
        .flatten()
        .flatten()
        .map(|marker| marker.number)
        .collect()
}

/// Returns the number of the drive in a directory, if it belongs to the node with this id. Blocks while the drive
/// hangs.
///
/// # Errors
/// Returns the cause if the drive's marker cannot be read.
pub fn number_at(path: &Path, node: &[u8]) -> std::result::Result<Option<u32>, String> {
    let marker = probe::read_marker(path)?;
    Ok(marker
        .filter(|marker| marker.node == node)
        .map(|marker| marker.number))
}

/// Returns the directories that hold a drive of the node with this id, keyed by drive number.
pub fn of_node(paths: &[PathBuf], node: &[u8]) -> BTreeMap<u32, PathBuf> {
    let markers = probe::for_each(paths.to_vec(), probe::read_marker);
    let mut drives = BTreeMap::new();
    for (path, marker) in paths.iter().zip(markers) {
        if let Ok(Some(marker)) = marker
            && marker.node == node
        {
            drives.entry(marker.number).or_insert_with(|| path.clone());
        }
    }
    drives
}

/// Keeps other nodes from using these directories until the result is dropped. Skips those that cannot be opened.
///
/// # Errors
/// Fails if another process has locked one of the directories.
pub fn lock_all(paths: &[PathBuf]) -> Result<Vec<FileLock>> {
    let open = |path: &Path| {
        let directory = File::open(path).map_err(|error| error.to_string())?;
        let metadata = directory.metadata().map_err(|error| error.to_string())?;
        Ok((directory, (metadata.dev(), metadata.ino())))
    };

    let mut inodes = BTreeSet::new();
    let mut locks = Vec::new();
    for (path, opened) in paths.iter().zip(probe::for_each(paths.to_vec(), open)) {
        let Ok((directory, inode)) = opened else {
            continue;
        };

        // Two paths may lead to one directory, and a second lock on it would fail.
        if !inodes.insert(inode) {
            continue;
        }
        let Ok(lock) = FileLock::try_acquire(directory) else {
            return Err(Error::refused(format!(
                "another process uses the drive {}: stop it, or check --data-dir and --drive",
                path.display()
            )));
        };
        locks.push(lock);
    }
    Ok(locks)
}

/// Returns the users who own the drives in these directories. [`owner`] reports the directories
/// that cannot be read.
pub(in crate::data_dir) fn marker_owners(paths: &[PathBuf]) -> Vec<Owner> {
    let owners = probe::for_each(paths.to_vec(), |path| {
        Ok(Owner::of(&path.join(probe::MARKER_FILE)))
    });
    owners.into_iter().flatten().flatten().collect()
}

impl DataDir {
    /// The directories of the drives that the node uses without any `--drive`. The data directory is not included.
    /// Empty if the record cannot be read.
    pub fn drive_paths(&self) -> Vec<PathBuf> {
        let entries = self
            .drive_entries()
            .filter(|entry| !entry.path.is_empty() && !entry.is_unclaimed());
        entries.map(|entry| entry.path.into()).collect()
    }

    /// The numbers and directories of the drives that are on record, but not claimed; empty if the record cannot be
    /// read.
    pub fn unclaimed_drives(&self) -> Vec<(u32, PathBuf)> {
        let unclaimed = self.drive_entries().filter(DriveEntry::is_unclaimed);
        unclaimed
            .map(|entry| (entry.number, entry.path.into()))
            .collect()
    }

    /// The numbers of the drives that are on record and claimed; empty if the record cannot be read.
    pub fn claimed_numbers(&self) -> Vec<u32> {
        let claimed = self.drive_entries().filter(|entry| !entry.is_unclaimed());
        claimed.map(|entry| entry.number).collect()
    }

    /// Returns `paths` without those that hold an unclaimed drive of the node with this id.
    pub fn without_unclaimed(&self, mut paths: Vec<PathBuf>, node: &[u8]) -> Vec<PathBuf> {
        let record = self.read_drives().ok().flatten().unwrap_or_default();
        if !record.is_rebuilt && !record.drives.iter().any(DriveEntry::is_unclaimed) {
            return paths;
        }

        let node = node.to_vec();
        let are_unclaimed = probe::for_each(paths.clone(), move |path| {
            let number = number_at(path, &node)?;
            Ok(number.is_some_and(|number| record.is_unclaimed(number, path)))
        });

        // A drive that cannot be read is reported when it is opened.
        let mut are_unclaimed = are_unclaimed.into_iter();
        paths.retain(|_| are_unclaimed.next() == Some(Ok(false)));
        paths
    }

    fn drive_entries(&self) -> impl Iterator<Item = DriveEntry> {
        self.read_drives()
            .ok()
            .flatten()
            .unwrap_or_default()
            .drives
            .into_iter()
    }

    /// Accepts the drives of this `member` although they may be newer than this directory. If the list of drives is
    /// lost, rebuilds it from the member's record.
    ///
    /// Only the drives in the `given` directories are claimed; a later call can claim more. The paths in the member's
    /// record are not enough: this directory may only be testing a backup, while an intact node uses those drives.
    pub fn adopt_drives(&self, member: &MemberRecord, given: &[PathBuf]) -> Result<()> {
        // Remove the data directory's probe count. `check_age` then has nothing to compare, and accepts newer drives.
        files::remove(&self.path.join(engine::drives::PROBE_FILE))?;
        self.claim_drives(member, given)
    }

    /// Claims the drives of this `member` in the `given` directories, and rebuilds a lost list of drives. Unlike
    /// [`DataDir::adopt_drives`], it keeps the probe count, so startup still refuses a drive that is newer than this
    /// directory.
    pub fn claim_drives(&self, member: &MemberRecord, given: &[PathBuf]) -> Result<()> {
        let stored = match self.read_drives() {
            Err(Error::Damaged(damage)) => {
                note(format_args!("{damage}, so it is rebuilt from the metadata"));
                None
            }
            other => other?,
        };
        let mut list = match stored {
            Some(list) => list,
            None if member.drives.is_empty() => return Ok(()),
            None => rebuild(&member.drives),
        };

        // An outdated list is missing the drives that were added after it was written.
        let known = list.last_number;
        let of_member = rebuild(&member.drives);
        list.last_number = known.max(of_member.last_number);
        list.drives.extend(
            of_member
                .drives
                .into_iter()
                .filter(|entry| entry.number > known),
        );

        for (path, marker) in given
            .iter()
            .zip(probe::for_each(given.to_vec(), probe::read_marker))
        {
            match marker {
                Ok(Some(marker)) if marker.node == member.node_id.to_bytes() => {
                    claim(&mut list, &member.drives, path, &marker)?;
                }
                Ok(Some(_)) => note(format_args!(
                    "{} is not used: it holds a drive of another node",
                    path.display()
                )),
                Ok(None) => {}
                Err(cause) => note(format_args!("{} is not used: {cause}", path.display())),
            }
        }

        self.write_drives(&list)
    }
}

/// Builds a list of drives from a member's record. None of the drives is claimed.
fn rebuild(drives: &[DriveRecord]) -> DrivesRecord {
    let mut list = DrivesRecord {
        is_rebuilt: true,
        ..DrivesRecord::default()
    };
    for drive in drives {
        list.last_number = list.last_number.max(drive.number);
        if drive.state() == DriveState::Removed {
            continue;
        }

        // Only the data directory is drive 0.
        let is_default = drive.number == 0;
        list.drives.push(DriveEntry {
            number: drive.number,
            path: if is_default {
                String::new()
            } else {
                drive.path.clone()
            },
            is_default,
            is_retired: drive.is_retired,
            had_replace_flag: true,

            ..DriveEntry::default()
        });
    }
    list
}

/// Claims the drive at `path`, unless it is claimed already, or the member's `drives` show it as removed.
fn claim(
    list: &mut DrivesRecord,
    drives: &[DriveRecord],
    path: &Path,
    marker: &Marker,
) -> Result<()> {
    let number = marker.number;
    if drives
        .iter()
        .any(|drive| drive.number == number && drive.state() == DriveState::Removed)
    {
        return Ok(());
    }

    let absolute =
        std::path::absolute(path).map_err(|error| files::cannot("find", path, &error))?;
    let path = absolute
        .components()
        .collect::<PathBuf>()
        .display()
        .to_string();

    // The number of stores stays 0 until the drive is opened, and its superblock is read.
    let claimed = DriveEntry {
        number,
        path,
        nonce: marker.nonce,
        had_replace_flag: true,
        ..DriveEntry::default()
    };

    match list.drives.iter_mut().find(|entry| entry.number == number) {
        Some(entry) if entry.is_unclaimed() => {
            *entry = DriveEntry {
                is_retired: entry.is_retired,
                ..claimed
            }
        }
        None if list.is_rebuilt => {
            list.last_number = list.last_number.max(number);
            list.drives.push(claimed);
        }
        _ => {}
    }
    Ok(())
}
