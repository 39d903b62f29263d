//! Finds the files of stopped mirrors that do not have the [`Protection`] that the cluster requires.
//!
//! A mirror stops when its drive fills up or fails, which can also happen in the middle of a [renewal](super::renewal).
//! Its files then remain until enough other mirrors are in place. Those files may contain unencrypted object names, and
//! restoring from them may need the earlier master key.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use engine::io::spawn;

use super::renewal::Protection;
use crate::consensus::recovery::checkpoint::list_files;

/// The results of inspecting the working drives that have no running mirror.
#[derive(Default)]
pub struct Leftovers {
    by_drive: Rc<RefCell<BTreeMap<u16, Inspection>>>,
}

#[derive(Clone, Copy, Default)]
struct Inspection {
    is_running: bool,
    /// `None` until the first inspection has finished.
    found: Option<Found>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Found {
    Nothing,
    Mirror(Protection),
    /// The directory cannot be read.
    Unknown,
}

impl Found {
    fn complies_with(self, protection: Protection) -> bool {
        self == Found::Nothing || self == Found::Mirror(protection)
    }
}

impl Leftovers {
    /// Starts inspecting the mirror `directories`, which are keyed by drive number, except those already known to have
    /// this protection. Forgets the results for all other drives.
    pub fn inspect(&self, directories: BTreeMap<u16, PathBuf>, protection: Protection) {
        let mut by_drive = self.by_drive.borrow_mut();
        by_drive.retain(|drive, _| directories.contains_key(drive));

        for (drive, directory) in directories {
            let inspection = by_drive.entry(drive).or_default();
            let complies = |found: Found| found.complies_with(protection);
            if inspection.is_running || inspection.found.is_some_and(complies) {
                continue;
            }
            inspection.is_running = true;

            // A drive may hang, so each drive is inspected by a separate task.
            let by_drive = self.by_drive.clone();
            spawn(async move {
                let found = find(&directory).await.unwrap_or_else(|error| {
                    tracing::warn!(%error, "cannot read {}", directory.display());
                    Found::Unknown
                });
                if let Some(inspection) = by_drive.borrow_mut().get_mut(&drive) {
                    inspection.is_running = false;
                    inspection.found = Some(found);
                }
            });
        }
    }

    /// Whether the files on this drive have the protection; `None` if the drive has not been inspected yet.
    pub fn complies_with(&self, drive: u16, protection: Protection) -> Option<bool> {
        let found = self.by_drive.borrow().get(&drive)?.found?;
        Some(found.complies_with(protection))
    }
}

async fn find(directory: &Path) -> io::Result<Found> {
    if list_files(directory).await?.is_empty() {
        return Ok(Found::Nothing);
    }
    Ok(Found::Mirror(Protection::read(directory).await))
}
