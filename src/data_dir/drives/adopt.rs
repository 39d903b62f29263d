//! Gives a node's surviving drives to a data directory that is new or older, for `recover` and `join --readmit`.

use std::path::PathBuf;

use raft::state::record::{DriveRecord, DriveState};

use super::{DRIVES_FILE, DRIVES_RECORD, DataDir, DrivesRecord, Known, Secrecy, files, probe, record};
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

impl DataDir {
    /// The directories of the drives on record, except for the data directory; empty if the record cannot be read.
    pub fn drive_paths(&self) -> Vec<PathBuf> {
        let file = self.path.join(DRIVES_FILE);
        let list = files::read(&file, Secrecy::Secret)
            .and_then(|bytes| record::decode(DRIVES_RECORD, &bytes, &file));
        let list: DrivesRecord = list.unwrap_or_default();
        list.drives
            .into_iter()
            .filter(|known| !known.path.is_empty())
            .map(|known| known.path.into())
            .collect()
    }

    /// Accepts the node's drives although they may be newer than this directory. If the list of drives is lost, rebuilds it
    /// from the node's member record. `given` are directories at which the drives may be now.
    pub fn adopt_drives(&self, drives: &[DriveRecord], given: &[PathBuf]) -> Result<()> {
        files::remove(&self.path.join(engine::io::PROBE_FILE))?;
        if self.has_started() || drives.is_empty() {
            return Ok(());
        }
        let markers = probe::for_each(given.to_vec(), probe::read_marker);
        let moved_to = |number| {
            let at =
                markers.iter().position(|it| matches!(it, Ok(Some(marker)) if marker.number == number))?;
            Some(std::path::absolute(&given[at]).ok()?.components().collect::<PathBuf>().to_str()?.to_owned())
        };
        let known = |drive: &DriveRecord| {
            // Only the data directory is drive 0.
            let is_default = drive.number == 0;
            let path =
                if is_default { String::new() } else { moved_to(drive.number).unwrap_or(drive.path.clone()) };
            Known { number: drive.number, path, is_default, is_retired: drive.is_retired, ..Known::default() }
        };
        let list = DrivesRecord {
            drives: drives.iter().filter(|drive| drive.state() != DriveState::Removed).map(known).collect(),
            last_number: drives.iter().map(|drive| drive.number).max().unwrap_or(0),
        };
        files::replace_secret(&self.path.join(DRIVES_FILE), &record::encode(DRIVES_RECORD, &list))
    }
}
