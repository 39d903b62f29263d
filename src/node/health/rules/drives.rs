//! Checks the drives of a member that is up.

use engine::limits::RESERVE_BYTES;

use super::Observations;
use super::replacement::{AWAIT_REMOVAL, inspection, remedy};
use crate::health::CheckKind;
use crate::health::node::FREE_DATA_DIR;
use crate::health::report::{DiskFault, Drive, DriveState, HeldSweep, Member, MemberState, Status};
use crate::text::{bytes, counted};

/// A drive is almost full when less than one twentieth of the space for its shards is free.
const ALMOST_FULL_DIVISOR: u64 = 20;
/// A drive is also almost full when it has less than this many bytes of room, unless the drive is very small.
const ALMOST_FULL_BYTES: u64 = 64 << 20;
/// A very small drive is almost full when less than one quarter of the space for its shards is free.
const SMALL_ALMOST_FULL_DIVISOR: u64 = 4;

/// Reports a drive's past corruption, a hold on its orphan sweep, and its most serious current problem.
pub(super) fn check(found: &mut Observations, status: &Status, member: &Member, drive: &Drive) {
    let name = drive_name(member, drive);

    if let Some(counts) = drive.counts
        && counts.recently_corrupt
        && !drive.corrupting
    {
        let shards = counted(counts.corrupt_shards, "corrupt shard");
        found.add(
            CheckKind::DriveHadCorruption,
            format!("{name} has had {shards}"),
            inspection(drive),
        );
    }

    if let Some(held) = &drive.held_sweep {
        report_held_sweep(found, status, held, &name);
    }

    report_current_problem(found, status, member, drive, &name);
}

/// Reports only the most serious of a drive's problems. The branches are in the order of severity.
fn report_current_problem(
    found: &mut Observations,
    status: &Status,
    member: &Member,
    drive: &Drive,
    name: &str,
) {
    let make_room = "add a drive or a node, enlarge this drive, or delete objects";

    if drive.fault.is_some() {
        found.add(
            CheckKind::DriveFault,
            describe_fault(drive, name),
            remedy(status, member, drive),
        );
    } else if drive.opening {
        let progress = match drive.opened_percent {
            Some(percent) => format!(" ({percent} % done)"),
            None => String::new(),
        };
        found.add(
            CheckKind::DriveOpening,
            format!("{name} is opening{progress}"),
            "wait: its shards need no repair, and can be read once the drive has loaded its index",
        );
    } else if drive.corrupting {
        found.add(
            CheckKind::DriveCorrupting,
            format!(
                "{name} keeps corrupting shards, so they move to other drives where there is room"
            ),
            remedy(status, member, drive),
        );
    } else if is_unverified(status, member, drive) {
        found.add(
            CheckKind::DriveUnverified,
            format!("{name} has not checked its contents since it was opened or lost a file"),
            "wait: its shards do not count towards redundancy until the check is complete. If this lasts, read its \
             node's log before you stop that node",
        );
        // Report a full drive too, because the records of a removed log cannot be copied on it.
        if drive.full {
            found.add(CheckKind::DriveFull, format!("{name} is full"), make_room);
        }
    } else if drive.state() == DriveState::Draining {
        // A node that drains as a whole has one note for all of its drives.
        if member.state() != MemberState::Draining {
            found.add(
                CheckKind::DriveDraining,
                format!(
                    "{name} is draining, and holds {}",
                    counted(drive.shards, "shard")
                ),
                if drive.replaced {
                    AWAIT_REMOVAL
                } else {
                    "run `hamster remove --node NODE --drive DRIVE` once it holds no shards"
                },
            );
        }
    } else if drive.state() == DriveState::Out && member.state() != MemberState::Out {
        // An unstable drive stays out, however well it works between its faults.
        let next_step = if drive.unstable {
            inspection(drive)
        } else {
            "wait: it is working again, and will become active shortly".to_owned()
        };
        found.add(
            CheckKind::DriveOut,
            format!("{name} is marked out"),
            next_step,
        );
    } else if drive.unstable {
        let message = format!("{name} hangs or fails repeatedly: requests prefer other drives");
        found.add(CheckKind::DriveUnstable, message, inspection(drive));
    } else if drive.slow {
        let message = format!("{name} is slow: requests prefer other drives");
        found.add(CheckKind::DriveSlow, message, inspection(drive));
    } else if drive.full
        && status
            .of(member)
            .is_some_and(|report| report.lacks_metadata_space)
    {
        found.add(
            CheckKind::DriveFull,
            format!(
                "{name} accepts no new objects, because the disk of the data directory is full"
            ),
            FREE_DATA_DIR,
        );
    } else if drive.full {
        found.add(CheckKind::DriveFull, format!("{name} is full"), make_room);
    } else if let Some(free_bytes) = drive.free_bytes
        && is_almost_full(drive, free_bytes)
    {
        let message = format!("{name} is almost full: {} are free", bytes(free_bytes));
        found.add(CheckKind::DriveAlmostFull, message, make_room);
    }
}

fn report_held_sweep(found: &mut Observations, status: &Status, held: &HeldSweep, name: &str) {
    let message = format!(
        "{name} {}. That suggests a wrong disk or outdated metadata, so the unreferenced shards are kept",
        held.describe()
    );
    let release = if status.is_recovering {
        "confirm the recovery, and then run `hamster recover --confirm` again on the drive's node"
    } else {
        "run `hamster recover --confirm` on the drive's node"
    };
    let next_step = format!(
        "check that the right disk is mounted, and that neither the disk nor the metadata is an old copy. This \
         clears by itself once the missing shards are rebuilt. To delete the unreferenced shards sooner, {release}"
    );
    found.add(CheckKind::SweepHeld, message, next_step);
}

fn describe_fault(drive: &Drive, name: &str) -> String {
    let fault = match drive.fault() {
        DiskFault::Missing => "missing",
        DiskFault::Hung if drive.opening => "hung, because it opens too slowly",
        DiskFault::Hung => "hung",
        DiskFault::Failing => "failing or read-only",
    };

    match &drive.cause {
        Some(cause) => format!("{name} is {fault}: {cause}"),
        None => format!("{name} is {fault}"),
    }
}

fn is_almost_full(drive: &Drive, free_bytes: u64) -> bool {
    let room = drive
        .room_bytes
        .unwrap_or(free_bytes.saturating_sub(RESERVE_BYTES));
    let shard_space = free_bytes.saturating_add(drive.used_bytes);
    let least_room = ALMOST_FULL_BYTES.min(shard_space / SMALL_ALMOST_FULL_DIVISOR);
    room < least_room.max(shard_space / ALMOST_FULL_DIVISOR)
}

/// Whether a drive has not checked its contents yet. Prefers the report of the drive's own node, because a failing link
/// may keep this node from learning that the check has finished.
fn is_unverified(status: &Status, member: &Member, drive: &Drive) -> bool {
    match status.of(member) {
        Some(report) => report
            .own_drive(drive.number)
            .is_some_and(|reported_drive| !reported_drive.verified),
        None => !drive.verified && !status.asked_peers && member.link_fault.is_none(),
    }
}

/// Names a drive so that an operator can find its disk.
fn drive_name(member: &Member, drive: &Drive) -> String {
    let mut location = drive.path.clone();
    if let Some(device) = &drive.device {
        location += &format!(", device {device}");
    }
    if let Some(serial) = &drive.serial {
        location += &format!(", serial number {serial}");
    }
    format!("drive {} of {} ({location})", drive.number, member.name)
}
