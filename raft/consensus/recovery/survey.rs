//! Reads what the drives of a stopped node say about its metadata, and judges whether they hold all of it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use super::roster::{self, Roster};
use crate::consensus::recovery::salvage::Findings;

/// The roster and the copies on one drive.
pub struct DriveMetadata {
    roster: Option<Roster>,
    lineages: Vec<u64>,
}

impl DriveMetadata {
    /// Reads the drive with this directory. The caller must set a deadline, because the drive may hang.
    ///
    /// # Errors
    /// The copies cannot be listed.
    pub async fn read(path: &Path) -> io::Result<DriveMetadata> {
        let roster = Roster::read(path).await;
        let lineages = roster::lineages(path).await?;
        Ok(DriveMetadata { roster, lineages })
    }
}

/// The rosters and the copies on a node's drives.
#[derive(Default)]
pub struct DriveSurvey {
    /// The newest roster.
    pub roster: Option<Roster>,
    /// The drives that have any roster, by number.
    pub witnesses: BTreeMap<u32, PathBuf>,
    /// The copies of each lineage: the number of the drive, and the directory.
    copies: BTreeMap<u64, Vec<(u32, PathBuf)>>,
}

impl DriveSurvey {
    /// Adds the drive with this number and directory. A drive that is never added counts as absent.
    pub fn add(&mut self, number: u32, path: PathBuf, metadata: DriveMetadata) {
        for lineage in metadata.lineages {
            let copy = (number, roster::copy_directory(&path, lineage));
            self.copies.entry(lineage).or_default().push(copy);
        }
        if metadata.roster.is_some() {
            self.witnesses.insert(number, path);
        }
        let both = [self.roster.take(), metadata.roster].into_iter().flatten();
        self.roster = both.max_by_key(|roster| roster.number);
    }

    /// Returns the directories of the copies, current or not, by lineage.
    pub fn directories(&self) -> BTreeMap<u64, Vec<PathBuf>> {
        let mut directories = BTreeMap::new();
        for (lineage, copies) in &self.copies {
            directories.insert(
                *lineage,
                copies.iter().map(|(_, path)| path.clone()).collect(),
            );
        }
        directories
    }

    /// Returns why a store may lack acknowledged writes; `None` if the drives prove that it has them all.
    pub fn doubt(&self, findings: &Findings) -> Option<String> {
        let Some(roster) = self.roster.as_ref().filter(|roster| roster.is_only_voter) else {
            return Some("the drives hold no copy that is known to be current".to_owned());
        };
        // A newer roster reached more than half of the drives that worked then.
        let present = roster
            .drives
            .iter()
            .filter(|drive| self.witnesses.contains_key(drive))
            .count();
        if 2 * present <= roster.drives.len() {
            return Some(format!(
                "only {present} of its {} drives were found, and the others may have newer metadata",
                roster.drives.len()
            ));
        }
        let mut copies = self.copies.get(&roster.lineage).into_iter().flatten();
        if !copies
            .any(|(drive, path)| roster.copies.contains(drive) && findings.exhausted.contains(path))
        {
            return Some(match roster.copies.first() {
                Some(drive) => format!(
                    "the current copy of the metadata, on drive {drive}, is missing or damaged"
                ),
                None => "no drive had a current copy of the metadata".to_owned(),
            });
        }
        if findings.last_index < roster.applied_index {
            return Some(format!(
                "the copies end at log entry {}, but the node had reached entry {}",
                findings.last_index, roster.applied_index
            ));
        }
        findings
            .inconsistency
            .as_ref()
            .map(|why| format!("the metadata is inconsistent ({why})"))
    }
}
