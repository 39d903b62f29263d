//! Removes the mirrors that the manifest no longer lists.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::rc::Rc;

use engine::drives::NodeDrives;
use engine::io::{remove_file, spawn, sync_dir};

use super::working_drives;
use crate::consensus::recovery::checkpoint::list_files;
use crate::consensus::recovery::manifest::{self, MirrorManifest};
use crate::consensus::recovery::timeline::{LogTip, TimelineHistory};

/// Tracks the removals that have been started.
#[derive(Default)]
pub struct Cleanup {
    /// The number of the last manifest for which mirrors were removed.
    last_manifest: Cell<u64>,
    /// The drives on which mirrors are being removed.
    busy_drives: Rc<RefCell<BTreeSet<u16>>>,
}

impl Cleanup {
    /// Whether files are still being removed from this drive. No mirror may start on the drive until that has finished.
    pub fn is_busy(&self, drive: u16) -> bool {
        self.busy_drives.borrow().contains(&drive)
    }

    /// Starts removing the mirrors that `manifest` does not list, unless that was already done for this manifest.
    pub fn start(&self, drives: &NodeDrives, manifest: &MirrorManifest) {
        if self.last_manifest.replace(manifest.number) == manifest.number {
            return;
        }

        for drive in working_drives(drives) {
            let number = drive.id.number();
            if !self.busy_drives.borrow_mut().insert(number) {
                continue;
            }

            let path = drive.disk.path().to_owned();
            let manifest = manifest.clone();
            let busy_drives = self.busy_drives.clone();
            spawn(async move {
                if let Err(error) = remove_unlisted(number, &path, &manifest).await {
                    let path = path.display();
                    tracing::warn!(%error, "cannot remove an old copy of the metadata from {path}: check the drive");
                }
                busy_drives.borrow_mut().remove(&number);
            });
        }
    }
}

/// Removes the files of a mirror.
pub async fn remove_mirror(directory: &Path) -> io::Result<()> {
    let paths = list_files(directory).await?;
    for path in &paths {
        remove_file(path).await?;
    }

    if !paths.is_empty() {
        sync_dir(directory).await?;
    }
    Ok(())
}

/// Removes the obsolete mirrors from one drive. A mirror of another timeline is kept until this node's log supersedes
/// that mirror.
async fn remove_unlisted(number: u16, drive: &Path, manifest: &MirrorManifest) -> io::Result<()> {
    for timeline in manifest::timelines(drive).await? {
        let directory = manifest::mirror_directory(drive, timeline);
        let is_obsolete = if timeline == manifest.timeline {
            !manifest.lists(number)
        } else {
            let tip = LogTip::read(&directory, TimelineHistory::of_timeline(timeline)).await?;
            tip.is_none_or(|tip| manifest.tip().supersedes(&tip))
        };

        if is_obsolete {
            remove_mirror(&directory).await?;
        }
    }
    Ok(())
}
