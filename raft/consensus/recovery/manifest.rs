//! The manifest: a file on every working drive that says which drives hold current copies of the metadata.
//!
//! A copy cannot tell that it was left behind, because its drive hung or was missing at the time. The manifests of the
//! other drives can: the one with the highest number counts.
//!
//! The file has two pages, which are overwritten in turn, so that it needs no free space and survives a torn write. A page
//! holds the magic (8 bytes), the CRC-32C (4) and the length (4) of a [`MirrorManifest`] as protobuf, that message, and zeros.

use std::io;
use std::path::{Path, PathBuf};

use engine::buf::Buf;
use engine::hash::crc32c;
use engine::io::{ALIGNMENT, File, list_or_create_dir, sync_dir};
use prost::Message;

/// The directory of a drive that holds the manifest, and one directory per copy.
pub const DIRECTORY: &str = "metadata";
pub const FILE_NAME: &str = "roster";
/// The last digit is the version of the format.
const MAGIC: &[u8; 8] = b"HAMROST1";

/// Says where a node keeps its metadata. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MirrorManifest {
    /// Grows with each change.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// See [`super::Provenance::timeline`].
    #[prost(fixed64, tag = "2")]
    pub timeline: u64,
    /// The [epoch](crate::state::record::SettingsRecord::epoch) of the metadata, which each recovery raises.
    #[prost(uint32, tag = "3")]
    pub epoch: u32,
    /// The numbers of the drives with a current copy.
    #[prost(uint32, repeated, tag = "4")]
    pub copies: Vec<u32>,
    /// The numbers of the working drives, to all of which the manifest was sent.
    #[prost(uint32, repeated, tag = "5")]
    pub drives: Vec<u32>,
    /// Whether the node is the only voter. Each copy then has every acknowledged write; otherwise it may trail.
    #[prost(bool, tag = "6")]
    pub is_only_voter: bool,
    /// See [`super::Provenance::node`].
    #[prost(bytes = "vec", tag = "7")]
    pub node: Vec<u8>,
    /// The node had applied its log up to this index. A log of the timeline that ends earlier has gone back in time.
    #[prost(uint64, tag = "8")]
    pub applied_index: u64,
}

/// Returns the directory of a timeline's copy on a drive.
pub fn mirror_directory(drive: &Path, timeline: u64) -> PathBuf {
    drive.join(DIRECTORY).join(format!("{timeline:016x}"))
}

/// Lists the timelines that have a directory on a drive.
///
/// # Errors
/// The drive cannot be read.
pub async fn timelines(drive: &Path) -> io::Result<Vec<u64>> {
    let paths = super::checkpoint::list_files(&drive.join(DIRECTORY)).await?;
    let timeline_of = |path: &PathBuf| u64::from_str_radix(path.file_name()?.to_str()?, 16).ok();
    Ok(paths.iter().filter_map(timeline_of).collect())
}

impl MirrorManifest {
    /// Returns the number of the next manifest. It follows the clock, to exceed those on absent drives too.
    pub fn next_number(&self) -> u64 {
        engine::io::unix_ms().max(self.number + 1)
    }

    /// Reads the newest intact page of a drive's manifest; `None` if it has none.
    pub async fn read(drive: &Path) -> Option<MirrorManifest> {
        let path = drive.join(DIRECTORY).join(FILE_NAME);
        let mut manifests = Vec::new();
        for offset in [0, ALIGNMENT as u64] {
            let read = async { File::open(&path).await?.read_at(offset, ALIGNMENT).await };
            match read.await {
                Ok(page) => manifests.extend(MirrorManifest::from_page(&page)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => tracing::warn!(%error, "cannot read {}", path.display()),
            }
        }
        manifests.into_iter().max_by_key(|manifest| manifest.number)
    }

    /// Durably writes the manifest to a drive.
    ///
    /// # Errors
    /// The drive cannot be written.
    pub async fn write(&self, drive: &Path) -> io::Result<()> {
        let directory = drive.join(DIRECTORY);
        let path = directory.join(FILE_NAME);
        let file = match File::open(&path).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                create_directory(drive, &directory).await?;
                let file = File::create(&path).await?;
                sync_dir(&directory).await?;
                file
            }
            opened => opened?,
        };
        // Both pages get the new contents, so that a bad sector cannot uncover an old manifest.
        for offset in [0, ALIGNMENT as u64] {
            file.write_synced(self.to_page(), offset).await?;
        }
        file.close().await
    }

    fn to_page(&self) -> Buf {
        let message = self.encode_to_vec();
        assert!(
            message.len() <= ALIGNMENT - 16,
            "a manifest must fit in one page"
        );
        let mut page = Buf::with_capacity(ALIGNMENT);
        page.extend_from_slice(MAGIC);
        page.extend_from_slice(&crc32c(&message).to_le_bytes());
        page.extend_from_slice(&(message.len() as u32).to_le_bytes());
        page.extend_from_slice(&message);
        page.pad_to(ALIGNMENT);
        page
    }

    fn from_page(page: &[u8]) -> Option<MirrorManifest> {
        let (crc, rest) = page.strip_prefix(MAGIC)?.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let message = rest.get(..u32::from_le_bytes(*length) as usize)?;
        if crc32c(message) != u32::from_le_bytes(*crc) {
            return None;
        }
        MirrorManifest::decode(message).ok()
    }
}

/// Durably creates a directory for copies on a drive, unless the drive is empty, as a bare mount point is.
pub async fn create_directory(drive: &Path, directory: &Path) -> io::Result<()> {
    if super::checkpoint::list_files(drive).await?.is_empty() {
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
        };
        let mut page = manifest.to_page();
        assert_eq!(
            hex::encode(&page[12..43]),
            "1b000000080111020000000000000018032201042a02040530013a01064007"
        );
        assert_eq!(MirrorManifest::from_page(&page), Some(manifest));
        for at in 0..43 {
            page[at] ^= 1;
            assert_eq!(MirrorManifest::from_page(&page), None, "byte {at}");
            page[at] ^= 1;
        }
    }
}
