//! Finds the physical disks under a directory, through btrfs, partitions, device-mapper and md. It reads only sysfs, so
//! it needs no access to `/dev`. A file system that sysfs does not list, such as NFS or a ZFS dataset, counts as a
//! separate disk.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{major, makedev, minor};

/// `f_type` in statfs(2).
const BTRFS_MAGIC: u32 = 0x9123_683e;

/// A file system and the disks that hold it. It is valid only while the file system is mounted, so do not store it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    /// The number of the file system's device. It is equal for directories that share their space, such as subvolumes.
    pub device: u64,
    /// The device numbers of the whole disks.
    pub(super) disks: BTreeSet<u64>,
}

impl Volume {
    /// Returns the volume under a path. It blocks for as long as that path hangs.
    pub fn of(path: &Path) -> io::Result<Volume> {
        let device = std::fs::metadata(path)?.dev();
        let is_btrfs = rustix::fs::statfs(path)?.f_type as u32 == BTRFS_MAGIC;
        let btrfs_id = is_btrfs.then_some(rustix::fs::statvfs(path)?.f_fsid as u32);

        let volume = Volume::find(Path::new("/sys"), device, btrfs_id);
        Ok(volume.unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "cannot find a directory's disk in \
                 /sys, so its file system counts as a separate disk");
            Volume::whole_disk(device)
        }))
    }

    /// Whether the failure of one disk can harm both volumes.
    pub fn shares_disk_with(&self, other: &Volume) -> bool {
        !self.disks.is_disjoint(&other.disks)
    }

    /// Returns the largest logical sector size of the disks; `None` if sysfs lists none of them.
    pub fn sector_bytes(&self) -> io::Result<Option<u64>> {
        let mut largest = None;
        for &disk in &self.disks {
            let entry = format!("/sys/dev/block/{}:{}", major(disk), minor(disk));
            let text = match std::fs::read_to_string(format!("{entry}/queue/logical_block_size")) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                text => text?,
            };
            largest = largest.max(Some(text.trim().parse().map_err(io::Error::other)?));
        }
        Ok(largest)
    }

    fn whole_disk(device: u64) -> Volume {
        Volume {
            device,
            disks: BTreeSet::from([device]),
        }
    }

    fn find(sysfs: &Path, device: u64, btrfs_id: Option<u32>) -> io::Result<Volume> {
        let members = match btrfs_id {
            Some(id) => btrfs_members(sysfs, id)?,
            None => {
                let entry = sysfs.join(format!("dev/block/{}:{}", major(device), minor(device)));
                Vec::from_iter(entry.try_exists()?.then_some(entry))
            }
        };
        let Some(first) = members.iter().min() else {
            return Ok(Volume::whole_disk(device));
        };

        Ok(Volume {
            device: device_number(first)?,
            disks: disks_under(members)?,
        })
    }
}

/// Returns the sysfs entries of the devices of the btrfs whose `f_fsid` has `id` as its first half.
fn btrfs_members(sysfs: &Path, id: u32) -> io::Result<Vec<PathBuf>> {
    for entry in list(&sysfs.join("fs/btrfs"))? {
        if btrfs_id_of(&entry) == Some(id) {
            return list(&entry.join("devices"));
        }
    }
    Err(io::Error::other("its btrfs is not listed"))
}

/// Computes the first half of `f_fsid` from the UUID in a sysfs entry's name, as the kernel's `btrfs_statfs` does. The
/// second half differs between subvolumes.
fn btrfs_id_of(entry: &Path) -> Option<u32> {
    let digits = entry.file_name()?.to_str()?.replace('-', "");
    let uuid = u128::from_str_radix(&digits, 16).ok()?;
    Some(((uuid >> 96) ^ (uuid >> 32)) as u32)
}

/// Follows block devices down to the whole disks.
fn disks_under(mut entries: Vec<PathBuf>) -> io::Result<BTreeSet<u64>> {
    let mut disks = BTreeSet::new();
    while let Some(entry) = entries.pop() {
        let mut entry = entry.canonicalize()?;
        if entry.join("partition").try_exists()? {
            entry.pop();
        }

        let lower_devices = list(&entry.join("slaves"))?;
        if lower_devices.is_empty() {
            disks.insert(device_number(&entry)?);
        }
        entries.extend(lower_devices);
    }
    Ok(disks)
}

fn device_number(entry: &Path) -> io::Result<u64> {
    let text = std::fs::read_to_string(entry.join("dev"))?;
    let (major, minor) = text.trim().split_once(':').ok_or(ErrorKind::InvalidData)?;
    let major = major.parse().map_err(io::Error::other)?;
    let minor = minor.parse().map_err(io::Error::other)?;
    Ok(makedev(major, minor))
}

/// Lists a directory that need not exist.
fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match std::fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_dir::drives::{Drive, Drives};

    /// The block devices of a machine. Each has its position as its minor number.
    const DEVICES: [&str; 8] = ["a", "a/1", "a/2", "b", "c", "lvm", "md", "md/1"];
    const BTRFS: &str = "fs/btrfs/00000001-0000-0000-0000-000400000009";

    fn sysfs() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        let link = |name: &str, target: &str| {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::os::unix::fs::symlink(root.path().join(target), path).unwrap();
        };
        for (minor, name) in DEVICES.into_iter().enumerate() {
            let entry = root.path().join(name);
            std::fs::create_dir(&entry).unwrap();
            std::fs::write(entry.join("dev"), format!("8:{minor}\n")).unwrap();
            if name.contains('/') {
                std::fs::write(entry.join("partition"), "1\n").unwrap();
            }
            link(&format!("dev/block/8:{minor}"), name);
        }
        link("lvm/slaves/a2", "a/2");
        link("md/slaves/lvm", "lvm");
        link("md/slaves/b", "b");
        link(&format!("{BTRFS}/devices/a1"), "a/1");
        link(&format!("{BTRFS}/devices/c"), "c");
        root
    }

    fn volume(name: &str) -> Volume {
        let minor = DEVICES.iter().position(|device| *device == name).unwrap();
        Volume::find(sysfs().path(), makedev(8, minor as u32), None).unwrap()
    }

    /// Returns the group and the recorded capacity of drives of 60 bytes on these devices.
    fn records(names: &[&str]) -> Vec<(u32, u64)> {
        let mut drives = Drives::default();
        for (number, name) in (1..).zip(names) {
            drives.all.push(Drive {
                number,
                path: PathBuf::new(),
                stores: 1,
                is_retired: false,
                marker: None,
                size: Ok(60),
                volume: Some(volume(name)),
                lock: None,
            });
        }
        let record = |drive| (drives.disk_group_of(drive), drives.recorded_capacity(drive));
        drives.all.iter().map(record).collect()
    }

    #[test]
    fn partitions_and_logical_volumes_share_their_disk_but_not_their_space() {
        assert_eq!(records(&["a/1", "lvm", "c"]), [(2, 120), (2, 120), (0, 60)]);
        assert_eq!(records(&["a/1", "a/1"]), [(2, 60), (2, 60)]);
        assert_eq!(
            records(&["a/1", "a/1", "a/2"]),
            [(2, 90), (2, 90), (2, 180)]
        );
    }

    #[test]
    fn a_volume_on_two_disks_joins_their_drives() {
        assert_eq!(records(&["a/1", "b"]), [(0, 60); 2]);
        assert_eq!(records(&["a/1", "b", "md/1"]), [(2, 180); 3]);
    }

    #[test]
    fn subvolumes_are_one_volume_on_all_disks_of_their_btrfs() {
        let find = |minor, id| Volume::find(sysfs().path(), makedev(0, minor), id).unwrap();
        let subvolume = find(40, Some(5));
        assert_eq!(subvolume, find(41, Some(5)));
        let shares = ["a/2", "b", "c"].map(|name| subvolume.shares_disk_with(&volume(name)));
        assert_eq!(shares, [true, false, true]);
        assert!(!find(40, None).shares_disk_with(&find(41, None)));
    }
}
