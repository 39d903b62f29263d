//! The interface through which a running node finds, adds and releases the directories of its drives.

use std::path::Path;

use engine::drives::DriveConfig;
use engine::placement::layout::DriveClass;
use raft::state::record::DriveRecord;

use super::IgnoredFlag;
use crate::data_dir::space::Space;
use crate::error::{Error, Result};

/// A drive that is ready to be opened by the cores.
pub struct FoundDrive {
    /// The configuration with which the cores open the drive.
    pub config: DriveConfig,
    /// The records of all drives of the node, for the metadata.
    pub records: Vec<DriveRecord>,
}

/// The file system of a directory that may become a drive.
pub struct FileSystem {
    /// What else is on the same disk, if anything: a drive, the data directory or the root directory.
    pub shares_disk_with: Option<String>,
    /// Its free bytes and its reserve.
    pub space: Space,
    /// Whether the directory is marked as a drive, so that it cannot become a new one.
    pub holds_a_drive: bool,
    /// The class of its disk, if that can be detected.
    pub class: Option<DriveClass>,
}

/// The remarks on a node's drives that `status` shows.
#[derive(Clone, Default)]
pub struct DriveNotes {
    /// A sentence for each disk that several drives share.
    pub shared_disks: Vec<String>,
    /// The flags that are ignored. Missing drives are reported separately.
    pub ignored_flags: Vec<IgnoredFlag>,
}

/// Where a running node finds its drives. The simulator has its own implementation.
///
/// In each method, `in_use` has the numbers of the open drives, and `removed` the numbers of the drives that the
/// metadata shows as removed.
pub trait DriveSource: Send + Sync {
    /// Whether a missing drive is back at its path. The call blocks for as long as the path hangs, but does not delay
    /// other calls.
    fn is_mounted(&self, _old: &DriveConfig) -> bool {
        false
    }

    /// Returns a missing drive that [is mounted](DriveSource::is_mounted).
    ///
    /// # Errors
    /// Fails if the drive is no longer at its path. An empty directory is never formatted.
    fn find_again(
        &self,
        _old: &DriveConfig,
        _in_use: &[u16],
        _removed: &[u32],
    ) -> Result<FoundDrive> {
        Err(Error::refused("this node cannot take drives back"))
    }

    /// Makes an empty directory a new drive, or finds a missing drive in it. The change is durable
    /// on return.
    ///
    /// # Errors
    /// Fails if the directory cannot be used, or if `replaces` is given but the directory is not a new drive.
    fn add(
        &self,
        _path: &Path,
        _replaces: Option<u16>,
        _in_use: &[u16],
        _removed: &[u32],
    ) -> Result<FoundDrive> {
        Err(Error::refused("this node cannot add drives"))
    }

    /// Looks at the file system of a directory that may become a drive.
    ///
    /// # Errors
    /// Fails if the directory does not exist or does not respond.
    fn inspect(&self, _path: &Path) -> Result<FileSystem> {
        Err(Error::refused("this node cannot add drives"))
    }

    /// Durably returns a retired drive to use. Returns the records of all drives.
    fn reinstate(&self, _number: u16) -> Result<Vec<DriveRecord>> {
        Err(Error::refused(
            "this node cannot return a retired drive to use",
        ))
    }

    /// Unlocks the directory of a drive that is closed.
    fn release(&self, _number: u16, _is_removed: bool) {}

    /// Returns the remarks for `status`, without blocking.
    fn notes(&self) -> DriveNotes {
        DriveNotes::default()
    }
}
