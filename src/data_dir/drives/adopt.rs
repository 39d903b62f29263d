//! Gives a node's surviving drives to a data directory that is new or older, for `recover` and `join --readmit`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use raft::state::record::{DriveRecord, DriveState};

use super::{DRIVES_FILE, DRIVES_RECORD, DataDir, DrivesRecord, Known, Secrecy, files, probe, record};
use crate::data_dir::user::Owner;
use crate::error::{Error, Result};

/// Returns the id of the node whose drives are in these directories; `None` if none holds a drive.
///
/// # Errors
/// A directory cannot be read, or they belong to different nodes.
pub fn owner(paths: &[PathBuf]) -> Result<Option<Vec<u8>>> {
    let mut owner = None;
    for (path, marker) in paths.iter().zip(probe::for_each(paths.to_vec(), probe::read_marker)) {
        let marker =
            marker.map_err(|cause| Error::refused(format!("cannot use {}: {cause}", path.display())))?;
        if marker.is_some_and(|marker| *owner.get_or_insert(marker.node.clone()) != marker.node) {
            return Err(Error::usage(format!(
                "{} belongs to another node than the other drives",
                path.display()
            )));
        }
    }
    Ok(owner)
}

/// Returns the numbers of the drives in these directories. [`owner`] reports those that cannot be read.
pub fn numbers(paths: &[PathBuf]) -> Vec<u32> {
    let markers = probe::for_each(paths.to_vec(), probe::read_marker);
    markers.into_iter().flatten().flatten().map(|marker| marker.number).collect()
}

/// Returns the users who own the drives in these directories. [`owner`] reports those that cannot be read.
pub(in crate::data_dir) fn marker_owners(paths: &[PathBuf]) -> Vec<Owner> {
    let owners = probe::for_each(paths.to_vec(), |path| Ok(Owner::of(&path.join(probe::MARKER_FILE))));
    owners.into_iter().flatten().flatten().collect()
}

impl DataDir {
    /// The directories of the drives that a start uses without any `--drive`, except for the data directory; empty if the record
    /// cannot be read.
    pub fn drive_paths(&self) -> Vec<PathBuf> {
        let file = self.path.join(DRIVES_FILE);
        let list = files::read(&file, Secrecy::Secret)
            .and_then(|bytes| record::decode(DRIVES_RECORD, &bytes, &file));
        let list: DrivesRecord = list.unwrap_or_default();
        list.drives
            .into_iter()
            .filter(|known| !known.path.is_empty() && !known.is_unclaimed())
            .map(|known| known.path.into())
            .collect()
    }

    /// Accepts the node's drives although they may be newer than this directory. If the list of drives is lost, rebuilds it
    /// from the node's member record. Of those drives it claims only the ones that are in the `given` directories: the paths in
    /// the record may lead to the drives of a node that is intact, while this directory only tests a backup.
    pub fn adopt_drives(&self, drives: &[DriveRecord], given: &[PathBuf]) -> Result<()> {
        files::remove(&self.path.join(engine::io::PROBE_FILE))?;
        if self.has_started() || drives.is_empty() {
            return Ok(());
        }
        let markers = probe::for_each(given.to_vec(), probe::read_marker);
        let mut claims = BTreeMap::new();
        for (path, marker) in given.iter().zip(markers) {
            let marker =
                marker.map_err(|cause| Error::refused(format!("cannot use {}: {cause}", path.display())))?;
            if let Some(marker) = marker {
                let path = std::path::absolute(path).map_err(|error| files::cannot("find", path, &error))?;
                claims.entry(marker.number).or_insert((path.components().collect::<PathBuf>(), marker.nonce));
            }
        }
        let known = |drive: &DriveRecord| {
            // Only the data directory is drive 0.
            let is_default = drive.number == 0;
            let (path, nonce) = match claims.get(&drive.number) {
                _ if is_default => (String::new(), 0),
                Some((path, nonce)) => (path.display().to_string(), *nonce),
                None => (drive.path.clone(), 0),
            };
            Known {
                number: drive.number,
                path,
                nonce,
                is_default,
                is_retired: drive.is_retired,
                ..Known::default()
            }
        };
        let list = DrivesRecord {
            drives: drives.iter().filter(|drive| drive.state() != DriveState::Removed).map(known).collect(),
            last_number: drives.iter().map(|drive| drive.number).max().unwrap_or(0),
        };
        files::replace_secret(&self.path.join(DRIVES_FILE), &record::encode(DRIVES_RECORD, &list))
    }
}
