//! The mirror manifest: a file on every working drive that says which drives hold current [mirrors](super::mirrors) of
//! the metadata. On disk, the file is called `roster`.
//!
//! A mirror cannot detect by itself that it fell behind while its drive was hanging or missing. The manifests on the
//! other drives show this, and the [newest] manifest is authoritative.

use std::io;
use std::path::{Path, PathBuf};

use engine::io::{list_or_create_dir, sync_dir};

use super::checkpoint::list_files;
use super::timeline::{LogTip, TimelineHistory};
use super::twin_page::{self, TwinPageRecord};

/// The directory on a drive that contains the manifest, and one subdirectory per mirror.
pub const DIRECTORY: &str = "metadata";
pub const FILE_NAME: &str = "roster";

/// Records where a node keeps its metadata. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct MirrorManifest {
    /// Increases with each change.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// See [`super::Provenance::timeline`].
    #[prost(fixed64, tag = "2")]
    pub timeline: u64,
    /// The [epoch](crate::state::record::SettingsRecord::epoch) of the metadata, which each recovery raises.
    #[prost(uint32, tag = "3")]
    pub epoch: u32,
    /// The numbers of the drives with a current mirror.
    #[prost(uint32, repeated, tag = "4")]
    pub copies: Vec<u32>,
    /// The numbers of the working drives. The manifest was sent to all of them.
    #[prost(uint32, repeated, tag = "5")]
    pub drives: Vec<u32>,
    /// Whether the node is the only voter. If so, each mirror in `copies` has every acknowledged write. Otherwise the
    /// mirrors may lag behind the node's log.
    #[prost(bool, tag = "6")]
    pub is_only_voter: bool,
    /// See [`super::Provenance::node`].
    #[prost(bytes = "vec", tag = "7")]
    pub node: Vec<u8>,
    /// The index up to which the node had applied its log when it wrote the manifest.
    #[prost(uint64, tag = "8")]
    pub applied_index: u64,
    /// The numbers of the drives with a trailing mirror of the only voter. Commits do not wait for these mirrors, so
    /// the writes of the last second may be missing from them.
    #[prost(uint32, repeated, tag = "9")]
    pub trailing: Vec<u32>,
    /// The timeline history of the node's log; `None` if version 0.4 wrote the manifest.
    #[prost(message, optional, tag = "10")]
    pub history: Option<TimelineHistory>,
}

impl TwinPageRecord for MirrorManifest {
    const MAGIC: &'static [u8; 8] = b"HAMROST1";
}

impl MirrorManifest {
    /// Reads a drive's manifest; `None` if the drive has no intact manifest.
    pub async fn read(drive: &Path) -> Option<MirrorManifest> {
        twin_page::read(&drive.join(DIRECTORY).join(FILE_NAME)).await
    }

    /// Durably writes the manifest to a drive.
    pub async fn write(&self, drive: &Path) -> io::Result<()> {
        let directory = drive.join(DIRECTORY);
        if list_files(&directory).await?.is_empty() {
            create_directory(drive, &directory).await?;
        }

        twin_page::write(&directory, FILE_NAME, self).await
    }

    /// Whether the drive with this number has a mirror, current or trailing.
    pub fn lists(&self, drive: u16) -> bool {
        let drive = u32::from(drive);
        self.copies.contains(&drive) || self.trailing.contains(&drive)
    }

    /// Returns a [`LogTip`] that the node's log had reached when the manifest was written. The log may have gone
    /// further.
    pub fn tip(&self) -> LogTip {
        let history = self.history.clone();
        let history = history.unwrap_or_else(|| TimelineHistory::of_timeline(self.timeline));
        LogTip {
            is_from_manifest: true,
            ..LogTip::new(history, self.applied_index, self.applied_index)
        }
    }
}

/// Returns the newest manifest, which is the one with the highest applied index among those that no operator has
/// abandoned by choosing another timeline. The manifest's number is derived from the wall clock, which may be wrong, so
/// the number only breaks ties.
pub fn newest<'a>(
    manifests: impl Iterator<Item = &'a MirrorManifest> + Clone,
) -> Option<&'a MirrorManifest> {
    let tips: Vec<LogTip> = manifests.clone().map(MirrorManifest::tip).collect();

    manifests.max_by_key(|manifest| {
        let tip = manifest.tip();
        let is_abandoned = tips
            .iter()
            .any(|other| other.has_abandoned(&tip) && !other.contains(&tip));
        (!is_abandoned, manifest.applied_index, manifest.number)
    })
}

/// Returns the directory of a timeline's mirror on a drive.
pub fn mirror_directory(drive: &Path, timeline: u64) -> PathBuf {
    drive.join(DIRECTORY).join(format!("{timeline:016x}"))
}

/// Lists the timelines that have a directory on a drive.
pub async fn timelines(drive: &Path) -> io::Result<Vec<u64>> {
    let paths = list_files(&drive.join(DIRECTORY)).await?;
    let timeline_of = |path: &PathBuf| u64::from_str_radix(path.file_name()?.to_str()?, 16).ok();
    Ok(paths.iter().filter_map(timeline_of).collect())
}

/// Durably creates a directory for mirrors on a drive. Fails if the drive is empty, because it is then probably a mount
/// point with nothing mounted.
pub async fn create_directory(drive: &Path, directory: &Path) -> io::Result<()> {
    if list_files(drive).await?.is_empty() {
        return Err(io::Error::other("the drive is not mounted"));
    }

    list_or_create_dir(directory).await?;
    sync_dir(&drive.join(DIRECTORY)).await?;
    sync_dir(drive).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_are_frozen_and_any_damage_is_noticed() {
        let manifest = MirrorManifest {
            number: 1,
            timeline: 2,
            epoch: 3,
            copies: vec![4],
            drives: vec![4, 5],
            is_only_voter: true,
            node: vec![6],
            applied_index: 7,
            ..MirrorManifest::default()
        };
        let mut page = twin_page::encode(&manifest);
        assert_eq!(
            hex::encode(&page[12..43]),
            "1b000000080111020000000000000018032201042a02040530013a01064007"
        );
        assert_eq!(twin_page::decode(&page), Some(manifest));

        for at in 0..43 {
            page[at] ^= 1;
            assert_eq!(
                twin_page::decode::<MirrorManifest>(&page),
                None,
                "byte {at}"
            );
            page[at] ^= 1;
        }
    }

    #[test]
    fn a_clock_that_went_back_does_not_make_an_old_manifest_the_newest() {
        let manifest = |number, applied_index| MirrorManifest {
            number,
            applied_index,
            ..MirrorManifest::default()
        };
        let manifests = [manifest(9000, 10), manifest(6, 20), manifest(5, 20)];

        assert_eq!(newest(manifests.iter()), Some(&manifests[1]));
    }
}
