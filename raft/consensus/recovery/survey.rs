//! Reads the manifests and the mirrors on the drives of a stopped node, and decides whether they contain all of the
//! node's metadata.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use super::manifest::{self, MirrorManifest};
use super::salvage::SalvageReport;
use super::timeline::{LogTip, TimelineHistory};

/// A directory with a log and its checkpoints.
#[derive(Clone, Debug)]
pub struct LogDirectory {
    /// The directory's path.
    pub path: PathBuf,
    /// Where the log ends.
    pub tip: LogTip,
}

/// The manifest and the mirrors on one drive.
#[derive(Clone, Debug)]
pub struct DriveMetadata {
    /// The drive's number.
    pub number: u32,
    /// The drive's directory.
    pub path: PathBuf,
    /// The manifest, if it is intact.
    pub manifest: Option<MirrorManifest>,
    /// The mirrors, whether or not they are current. There is at most one mirror for each timeline.
    pub mirrors: Vec<LogDirectory>,
}

impl DriveMetadata {
    /// Reads the drive with this number and directory. The caller must set a deadline, because the drive may hang.
    ///
    /// # Errors
    /// Fails if the mirrors cannot be listed.
    pub async fn read(number: u32, path: &Path) -> io::Result<DriveMetadata> {
        let manifest = MirrorManifest::read(path).await;
        let recorded = manifest
            .as_ref()
            .and_then(|manifest| manifest.history.as_ref());

        let mut mirrors = Vec::new();
        for timeline in manifest::timelines(path).await? {
            let path = manifest::mirror_directory(path, timeline);
            let assumed = recorded
                .filter(|history| history.timeline == timeline)
                .cloned();
            let assumed = assumed.unwrap_or_else(|| TimelineHistory::of_timeline(timeline));

            let mut tip = match LogTip::read(&path, assumed).await {
                Ok(Some(tip)) => tip,
                Ok(None) => continue,
                Err(error) => {
                    // Continue without this mirror. The manifest and the other mirrors still show which timelines the
                    // drive has seen.
                    tracing::error!(%error, "cannot read {}; check the drive", path.display());
                    continue;
                }
            };

            if let Some(manifest) = &manifest
                && manifest.timeline == timeline
                && manifest.history.is_none()
            {
                tip.note_manifest_without_history(manifest.applied_index);
            }
            mirrors.push(LogDirectory { path, tip });
        }

        Ok(DriveMetadata {
            number,
            path: path.to_owned(),
            manifest,
            mirrors,
        })
    }

    /// Returns the tips of the drive's mirrors, and the tip that its manifest records.
    pub fn tips(&self) -> impl Iterator<Item = LogTip> {
        let of_mirrors = self.mirrors.iter().map(|mirror| mirror.tip.clone());
        of_mirrors.chain(self.manifest.as_ref().map(MirrorManifest::tip))
    }
}

/// Why recovered metadata may be missing acknowledged writes. Its text completes "writes may be lost, because ...".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages explain the variants")]
pub enum PossibleLoss {
    #[error("other members may have newer metadata")]
    OtherMembers,
    #[error("the disks hold two timelines, each with log entries that the other lacks")]
    DivergentTimelines,
    #[error("the drives hold no copy of the metadata that is known to be current")]
    NoManifest,
    #[error(
        "only {present} of the node's {total} drives were found, and the others may have newer \
         metadata"
    )]
    TooFewDrives { present: usize, total: usize },
    #[error("no drive had a current copy of the metadata")]
    NoCurrentMirror,
    #[error("the current copy of the metadata, on drive {drive}, is missing or damaged")]
    CurrentMirrorLost { drive: u32 },
    #[error(
        "the current copy of the metadata, on drive {drive}, is missing or damaged, and the copy \
         on drive {trailing} may be missing the writes of the last second before the node stopped"
    )]
    OnlyTrailingMirror { drive: u32, trailing: u32 },
    #[error(
        "the copies of the metadata end at log entry {last_index}, but the node had reached entry \
         {reached_index}"
    )]
    LogTooShort { last_index: u64, reached_index: u64 },
    #[error("the metadata is inconsistent ({0})")]
    Inconsistent(String),
}

/// The manifests and the mirrors on a node's drives. A drive that is not in the survey counts as absent.
#[derive(Clone, Debug, Default)]
pub struct DriveSurvey {
    /// The drives. A drive and its clone have the same number.
    pub drives: Vec<DriveMetadata>,
}

impl DriveSurvey {
    /// Returns the newest manifest.
    pub fn manifest(&self) -> Option<&MirrorManifest> {
        manifest::newest(self.drives.iter().flat_map(|drive| &drive.manifest))
    }

    /// Whether the node was the only voter when it last wrote to these drives.
    pub fn is_of_only_voter(&self) -> bool {
        self.manifest()
            .is_some_and(|manifest| manifest.is_only_voter)
    }

    /// Returns the mirrors of all drives.
    pub fn mirrors(&self) -> impl Iterator<Item = &LogDirectory> {
        self.drives.iter().flat_map(|drive| &drive.mirrors)
    }

    /// Returns the tips of all mirrors, and the tips that the manifests record.
    pub fn tips(&self) -> impl Iterator<Item = LogTip> {
        self.drives.iter().flat_map(DriveMetadata::tips)
    }

    /// Returns why a store that was salvaged up to `tip` may be missing acknowledged writes; `None` if the drives prove
    /// that the store has all of them.
    pub fn possible_data_loss(
        &self,
        tip: &LogTip,
        findings: &SalvageReport,
    ) -> Option<PossibleLoss> {
        let Some(manifest) = self.manifest().filter(|manifest| manifest.is_only_voter) else {
            return Some(PossibleLoss::NoManifest);
        };

        // Require more than half of the manifest's drives, so that a newer manifest is not overlooked. Such a manifest
        // would have been written to more than half of the drives that were working at that time.
        let witnesses = self.drives.iter().filter(|drive| drive.manifest.is_some());
        let witnesses: BTreeSet<u32> = witnesses.map(|drive| drive.number).collect();
        let total = manifest.drives.len();
        let present = manifest.drives.iter();
        let present = present.filter(|drive| witnesses.contains(drive)).count();
        if 2 * present <= total {
            return Some(PossibleLoss::TooFewDrives { present, total });
        }

        // Only a current mirror is known to have every acknowledged write.
        if self
            .intact_mirror(&manifest.copies, manifest, findings)
            .is_none()
        {
            let trailing = self.intact_mirror(&manifest.trailing, manifest, findings);
            return Some(match (manifest.copies.first(), trailing) {
                (Some(&drive), Some(trailing)) => {
                    PossibleLoss::OnlyTrailingMirror { drive, trailing }
                }
                (Some(&drive), None) => PossibleLoss::CurrentMirrorLost { drive },
                (None, _) => PossibleLoss::NoCurrentMirror,
            });
        }

        // Check that no mirror or manifest refers to entries that are missing from the salvaged store.
        if let Some(further) = self.tips().find(|other| !tip.supersedes(other)) {
            if further.last_index <= tip.last_index {
                return Some(PossibleLoss::DivergentTimelines);
            }
            return Some(PossibleLoss::LogTooShort {
                last_index: tip.last_index,
                reached_index: further.last_index,
            });
        }

        findings
            .inconsistency
            .clone()
            .map(PossibleLoss::Inconsistent)
    }

    /// Returns one of the drives with these `numbers` whose mirror of the manifest's timeline was salvaged to its
    /// end.
    fn intact_mirror(
        &self,
        numbers: &[u32],
        manifest: &MirrorManifest,
        findings: &SalvageReport,
    ) -> Option<u32> {
        let listed_tip = manifest.tip();
        let is_intact = |mirror: &LogDirectory| {
            // Also compare the tips: the mirror on an old clone of the drive is intact too, but ends before the tip in
            // the manifest.
            mirror.tip.history.timeline == manifest.timeline
                && mirror.tip.contains(&listed_tip)
                && findings.exhausted.contains(&mirror.path)
        };

        let mut listed = self
            .drives
            .iter()
            .filter(|drive| numbers.contains(&drive.number));
        let drive = listed.find(|drive| drive.mirrors.iter().any(is_intact))?;
        Some(drive.number)
    }
}
