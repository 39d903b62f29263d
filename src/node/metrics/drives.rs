//! The metrics of this node's drives, and of the classes of drives. They come from the status report.

use super::families::Families;
use super::table::{Subjects, metrics, seconds_from_us};
use crate::health::report::{Class, Drive, DriveCounts, Status, json_name};

/// Adds the metrics of the classes. They have no samples unless objects are placed by class.
pub(super) fn classes(out: &mut Families, status: Option<&Status>) {
    let classes = status.into_iter().flat_map(|status| &status.data.classes);
    let classes = classes.map(|class| ([&class.name], class));
    let drives = own_drives(status);

    metrics! { out, &Subjects::labelled(&["class"], classes);
        /// Space that shards take on this node's drives of each class: ssd or hdd
        gauge hamster_class_used_bytes = |class| sum(drives, class, |drive| drive.used_bytes);
        /// Space for the shards of new objects on this node's drives of each class
        gauge hamster_class_room_bytes = |class| sum(drives, class, |drive| drive.room_bytes.unwrap_or(0));
        /// Size of the whole cluster's blobs that belong on each class
        gauge hamster_class_blob_bytes = |class| class.blobs.bytes;
        /// Size of the blobs that belong on each class, but are on the other class because drives are full or down
        gauge hamster_class_spilled_bytes = |class| class.spilled.bytes;
        /// Further failures that leave every blob of each class readable, as this node sees it
        gauge hamster_class_tolerated_failures[domain] = |class| {
            class.tolerates.by_domain().map(|(domain, count)| ([domain], count))
        };
    }
}

pub(super) fn drives(out: &mut Families, status: Option<&Status>) {
    let drives = own_drives(status).iter();
    let drives = drives.map(|drive| ([drive.number.to_string()], drive));

    metrics! { out, &Subjects::labelled(&["drive"], drives);
        /// 1 for each drive of this node, labelled with its state: active, out or draining
        gauge hamster_drive_state[state] = |drive| [([json_name(drive.state())], 1.0)];
        /// 1 for each drive of this node, with its directory, block device and serial number
        gauge hamster_drive_info[path, device, serial] = |drive| {
            let device = drive.device.as_deref().unwrap_or_default();
            let serial = drive.serial.as_deref().unwrap_or_default();
            [([drive.path.as_str(), device, serial], 1.0)]
        };
        /// 1 when the drive is missing, hung or failing
        gauge hamster_drive_fault = |drive| drive.fault.is_some();

        /// Space that the shards take on the drive
        gauge hamster_drive_used_bytes = |drive| drive.used_bytes;
        /// Free bytes on the file system of the drive
        gauge hamster_drive_free_bytes = |drive| drive.free_bytes;
        /// Space for the shards of new objects on the drive
        gauge hamster_drive_room_bytes = |drive| drive.room_bytes;

        /// 1 when the drive is slow
        gauge hamster_drive_slow = |drive| drive.slow;
        /// 1 when the drive hangs or fails repeatedly
        gauge hamster_drive_unstable = |drive| drive.unstable;
        /// 1 when the drive keeps corrupting shards
        gauge hamster_drive_corrupting = |drive| drive.corrupting;
        /// 1 when the drive has no room for new objects
        gauge hamster_drive_full = |drive| drive.full;

        /// Reads of the drive that failed
        counter hamster_drive_read_errors_total = |drive| counts(drive).read_errors;
        /// Writes and syncs of the drive that failed
        counter hamster_drive_write_errors_total = |drive| counts(drive).write_errors;
        /// Shards found corrupt or unreadable on the drive
        counter hamster_drive_corrupt_shards_total = |drive| counts(drive).corrupt_shards;
        /// Operations of the drive that took a second or more
        counter hamster_drive_slow_operations_total = |drive| counts(drive).slow_operations;
        /// Times that the drive has hung
        counter hamster_drive_hangs_total = |drive| counts(drive).hangs;
        /// Mean duration of the drive's recent reads, and of its writes and syncs
        gauge hamster_drive_latency_seconds[kind] = |drive| [
            (["read"], counts(drive).read_latency_us.map(seconds_from_us)),
            (["write"], counts(drive).write_latency_us.map(seconds_from_us)),
        ];
    }
}

/// Returns this node's drives; none before its first status report.
fn own_drives(status: Option<&Status>) -> &[Drive] {
    let member = status.and_then(super::own_member);
    member.map_or(&[], |member| &member.drives)
}

/// Adds up a value over the drives that belong to `class`.
fn sum(drives: &[Drive], class: &Class, value: fn(&Drive) -> u64) -> u64 {
    drives
        .iter()
        .filter(|drive| drive.class.as_ref() == Some(&class.name))
        .map(value)
        .sum()
}

fn counts(drive: &Drive) -> DriveCounts {
    drive.counts.unwrap_or_default()
}
