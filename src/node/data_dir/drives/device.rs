//! Finds the class, name and serial number of a drive's block device, so that an operator can tell which disk to pull.
//! The sources are sysfs (sysfs-block(5)) and udev's database, neither of which queries the hardware.

use engine::placement::layout::DriveClass;
use std::path::Path;

use engine::drives::Device;
use rustix::fs::{major, minor};
use sha2::{Digest, Sha256};

use super::Volume;

/// The names of the disks whose `rotational` flag says nothing about the hardware behind them.
const VIRTUAL_DISKS: [&str; 5] = ["vd", "xvd", "loop", "nbd", "rbd"];

/// Describes the device of a file system.
pub fn describe(volume: &Volume) -> Device {
    Device {
        disks: volume.disks.iter().copied().collect(),
        class: class_under(Path::new("/"), volume.disks.iter().copied()),
        ..describe_under(Path::new("/"), volume.device)
    }
}

/// Returns the class of a file system on these disks, which is the class of the slowest disk.
fn class_under(root: &Path, disks: impl Iterator<Item = u64>) -> Option<DriveClass> {
    let classes: Vec<_> = disks.map(|disk| class_of_disk(root, disk)).collect();
    if classes.contains(&Some(DriveClass::Hdd)) {
        Some(DriveClass::Hdd)
    } else if classes.is_empty() || classes.contains(&None) {
        None
    } else {
        Some(DriveClass::Ssd)
    }
}

fn class_of_disk(root: &Path, disk: u64) -> Option<DriveClass> {
    let id = format!("{}:{}", major(disk), minor(disk));
    let sysfs = root.join("sys/dev/block").join(id).canonicalize().ok()?;
    let name = sysfs.file_name()?.to_str()?;
    if VIRTUAL_DISKS.iter().any(|prefix| name.starts_with(prefix)) {
        return None;
    }

    match read_text(&sysfs.join("queue/rotational"))?.trim() {
        "0" => Some(DriveClass::Ssd),
        "1" => Some(DriveClass::Hdd),
        _ => None,
    }
}

fn describe_under(root: &Path, number: u64) -> Device {
    let id = format!("{}:{}", major(number), minor(number));
    let sysfs = root.join("sys/dev/block").join(&id).canonicalize().ok();
    let boot_id = read_text(&root.join("proc/sys/kernel/random/boot_id"));

    let udev = read_text(&root.join(format!("run/udev/data/b{id}"))).unwrap_or_default();
    let udev_serial = udev
        .lines()
        .find_map(|line| line.strip_prefix("E:ID_SERIAL_SHORT="));

    Device {
        name: sysfs
            .as_ref()
            .and_then(|path| Some(path.file_name()?.to_str()?.to_owned())),
        serial: udev_serial
            .map(printable)
            .or_else(|| serial(sysfs.as_ref()?)),
        file_system_id: boot_id.map_or(0, |boot_id| {
            let digest = Sha256::digest(format!("{boot_id} {id}"));
            digest
                .iter()
                .take(8)
                .fold(0, |id, byte| (id << 8) | u64::from(*byte))
        }),
        ..Device::default()
    }
}

/// Returns the serial number of a disk, or of the disk that holds a partition.
fn serial(device: &Path) -> Option<String> {
    let disk = if device.join("partition").exists() {
        device.parent()?
    } else {
        device
    };

    // virtio and NVMe devices expose the serial number as text.
    let text = ["serial", "device/serial"]
        .iter()
        .find_map(|name| read_text(&disk.join(name)));
    text.or_else(|| scsi_serial(disk))
        .map(|text| printable(&text))
        .filter(|text| !text.is_empty())
}

/// Returns the serial number of a SCSI or SATA disk, which follows a header of four bytes.
fn scsi_serial(disk: &Path) -> Option<String> {
    let page = std::fs::read(disk.join("device/vpd_pg80")).ok()?;
    Some(String::from_utf8_lossy(page.get(4..)?).into_owned())
}

fn read_text(path: &Path) -> Option<String> {
    std::fs::read_to_string(path)
        .ok()
        .filter(|text| !text.trim().is_empty())
}

fn printable(text: &str) -> String {
    text.chars().filter(char::is_ascii_graphic).collect()
}

#[cfg(test)]
mod tests {
    use rustix::fs::makedev;

    use super::*;

    #[test]
    fn a_file_system_has_the_class_of_its_slowest_disk() {
        let root = tempfile::tempdir().unwrap();
        let links = root.path().join("sys/dev/block");
        std::fs::create_dir_all(&links).unwrap();
        for (minor, name, rotational) in
            [(1, "nvme0n1", "0\n"), (2, "sda", "1\n"), (3, "vda", "1\n")]
        {
            let disk = root.path().join("sys/devices").join(name);
            std::fs::create_dir_all(disk.join("queue")).unwrap();
            std::fs::write(disk.join("queue/rotational"), rotational).unwrap();
            std::os::unix::fs::symlink(disk, links.join(format!("8:{minor}"))).unwrap();
        }
        let class = |minors: &[u32]| {
            class_under(root.path(), minors.iter().map(|minor| makedev(8, *minor)))
        };
        assert_eq!(class(&[1]), Some(DriveClass::Ssd));
        assert_eq!(class(&[1, 2]), Some(DriveClass::Hdd));
        assert_eq!(class(&[2, 3]), Some(DriveClass::Hdd));
        for unknown in [&[][..], &[3], &[1, 3], &[4]] {
            assert_eq!(class(unknown), None, "{unknown:?}");
        }
    }

    #[test]
    fn a_partition_has_its_own_name_and_the_serial_number_of_its_disk() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, bytes: &[u8]| {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, bytes).unwrap();
        };
        assert_eq!(
            describe_under(root.path(), makedev(8, 17)),
            Device::default()
        );
        write("sys/devices/sdb/sdb1/partition", b"1\n");
        write("sys/devices/sdb/device/vpd_pg80", b"\0\x80\0\x0a  WD-12345");
        write("sys/dev/block/other", b"");
        write("proc/sys/kernel/random/boot_id", b"one\n");
        std::os::unix::fs::symlink(
            "../../devices/sdb/sdb1",
            root.path().join("sys/dev/block/8:17"),
        )
        .unwrap();
        let device = describe_under(root.path(), makedev(8, 17));
        assert_eq!(
            (device.name.as_deref(), device.serial.as_deref()),
            (Some("sdb1"), Some("WD-12345"))
        );
        assert_ne!(
            device.file_system_id,
            describe_under(root.path(), makedev(8, 18)).file_system_id
        );
        write(
            "run/udev/data/b8:17",
            b"E:ID_BUS=ata\nE:ID_SERIAL_SHORT=ABC\n",
        );
        write("proc/sys/kernel/random/boot_id", b"another machine\n");
        let other = describe_under(root.path(), makedev(8, 17));
        assert_eq!(other.serial.as_deref(), Some("ABC"));
        assert_ne!(other.file_system_id, device.file_system_id);
    }
}
