//! Reads what the drives of a stopped node say about its metadata, and judges whether they hold all of it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use super::manifest::{self, MirrorManifest};
use crate::consensus::recovery::salvage::Findings;

/// The manifest and the copies on one drive.
pub struct DriveMetadata {
    manifest: Option<MirrorManifest>,
    timelines: Vec<u64>,
}

impl DriveMetadata {
    /// Reads the drive with this directory. The caller must set a deadline, because the drive may hang.
    ///
    /// # Errors
    /// The copies cannot be listed.
    pub async fn read(path: &Path) -> io::Result<DriveMetadata> {
        let manifest = MirrorManifest::read(path).await;
        let timelines = manifest::timelines(path).await?;
        Ok(DriveMetadata {
            manifest,
            timelines,
        })
    }
}

/// The manifests and the copies on a node's drives.
#[derive(Default)]
pub struct DriveSurvey {
    /// The newest manifest.
    pub manifest: Option<MirrorManifest>,
    /// The drives that have any manifest, by number.
    pub witnesses: BTreeMap<u32, PathBuf>,
    /// The copies of each timeline: the number of the drive, and the directory.
    copies: BTreeMap<u64, Vec<(u32, PathBuf)>>,
}

impl DriveSurvey {
    /// Adds the drive with this number and directory. A drive that is never added counts as absent.
    pub fn add(&mut self, number: u32, path: PathBuf, metadata: DriveMetadata) {
        for timeline in metadata.timelines {
            let copy = (number, manifest::mirror_directory(&path, timeline));
            self.copies.entry(timeline).or_default().push(copy);
        }
        if metadata.manifest.is_some() {
            self.witnesses.insert(number, path);
        }
        let both = [self.manifest.take(), metadata.manifest]
            .into_iter()
            .flatten();
        self.manifest = both.max_by_key(|manifest| manifest.number);
    }

    /// Returns the directories of the copies, current or not, by timeline.
    pub fn directories(&self) -> BTreeMap<u64, Vec<PathBuf>> {
        let mut directories = BTreeMap::new();
        for (timeline, copies) in &self.copies {
            directories.insert(
                *timeline,
                copies.iter().map(|(_, path)| path.clone()).collect(),
            );
        }
        directories
    }

    /// Returns why a store may lack acknowledged writes; `None` if the drives prove that it has them all.
    pub fn possible_data_loss(&self, findings: &Findings) -> Option<String> {
        let Some(manifest) = self
            .manifest
            .as_ref()
            .filter(|manifest| manifest.is_only_voter)
        else {
            return Some("the drives hold no copy that is known to be current".to_owned());
        };
        // A newer manifest reached more than half of the drives that worked then.
        let present = manifest
            .drives
            .iter()
            .filter(|drive| self.witnesses.contains_key(drive))
            .count();
        if 2 * present <= manifest.drives.len() {
            return Some(format!(
                "only {present} of its {} drives were found, and the others may have newer metadata",
                manifest.drives.len()
            ));
        }
        let mut copies = self.copies.get(&manifest.timeline).into_iter().flatten();
        if !copies.any(|(drive, path)| {
            manifest.copies.contains(drive) && findings.exhausted.contains(path)
        }) {
            return Some(match manifest.copies.first() {
                Some(drive) => format!(
                    "the current copy of the metadata, on drive {drive}, is missing or damaged"
                ),
                None => "no drive had a current copy of the metadata".to_owned(),
            });
        }
        if findings.last_index < manifest.applied_index {
            return Some(format!(
                "the copies end at log entry {}, but the node had reached entry {}",
                findings.last_index, manifest.applied_index
            ));
        }
        findings
            .inconsistency
            .as_ref()
            .map(|why| format!("the metadata is inconsistent ({why})"))
    }
}
