//! Tells an operator what to do about a drive that has failed or is failing.
//!
//! Every command that the advice suggests must work in the state for which it is suggested. Three limits matter:
//! - `drive replace` rejects a drive that was already replaced.
//! - `drive replace` rejects the path of a drive that is still open.
//! - A drain finishes only if other drives can take the shards.
//!
//! A drive is *dead* if its node is reachable, and the drive has a fault or keeps corrupting shards.
//!
//! The steps contain the placeholders of [`Subject::fill_in`].

use super::Subject;
use crate::health::report::{DiskFault, Drive, DriveState, Member, Status, json_name};

const REPLACE_IN_PLACE: &str = "run `hamster drive replace DRIVE PATH` on NODE";
const REPLACE_ELSEWHERE: &str =
    "mount a new disk at another path, and run `hamster drive replace DRIVE NEW_PATH` on NODE";

/// The next step for a drive that has been replaced, and still holds shards.
pub(super) const AWAIT_REMOVAL: &str = "wait: it has been replaced, and disappears once its shards are on other \
                                        drives. `hamster jobs` shows the progress";

/// The next step for a node whose data directory does not work.
pub(super) const CHECK_DATA_DIR: &str =
    "check dmesg, and the disk of its data directory; if that disk is lost, replace the node";

/// Returns the next step for a drive that has a fault or keeps corrupting shards, or `None` for any other drive.
pub fn dead_drive_step(status: &Status, member: &Member, drive: &Drive) -> Option<String> {
    is_dead(member, drive)
        .then(|| Subject::Drive(member, drive).fill_in(&remedy(status, member, drive)))
}

/// Describes the dead drive with the most shards, and says how to replace it. Ignores the drives of the member
/// `except`, drives that were already replaced, and drives that only report a fault of their node's data directory.
pub fn awaited_replacement(status: &Status, except: &Member) -> Option<String> {
    let others = status
        .counted_members()
        .filter(|member| member.number != except.number);
    let (member, drive) = others
        .flat_map(|member| member.drives.iter().map(move |drive| (member, drive)))
        .filter(|(member, drive)| {
            is_dead(member, drive) && !drive.replaced && !member.shares_fault_with(drive)
        })
        .max_by_key(|(_, drive)| drive.shards)?;

    let state = match drive.fault {
        Some(_) => json_name(drive.fault()),
        None => "corrupting shards".to_owned(),
    };
    let step = Subject::Drive(member, drive).fill_in(&replacement(status, drive));
    Some(format!(
        "drive {} of {} is {state}: if its disk is lost, {step}",
        drive.number, member.name
    ))
}

/// Returns the next step for a drive that has a fault or keeps corrupting shards.
pub(super) fn remedy(status: &Status, member: &Member, drive: &Drive) -> String {
    if member.shares_fault_with(drive) {
        return CHECK_DATA_DIR.to_owned();
    }
    if drive.replaced {
        return after_replacement(status, drive).to_owned();
    }

    let replacement = replacement(status, drive);
    if drive.state() == DriveState::Draining && member.drives.iter().any(is_in_use) {
        return format!(
            "run `hamster remove --node NODE --drive DRIVE` once it holds no shards. If they cannot move, {replacement}"
        );
    }

    let mut step = if drive.fault.is_none() {
        format!(
            "{replacement}. If you have fixed the cause instead, run `hamster scrub` and then `hamster drive add` on \
             its node"
        )
    } else if drive.fault() == DiskFault::Missing {
        format!(
            "mount it, or fix the cause given above. If it has moved, pass its new path to `hamster drive add` on \
             its node. If its disk is lost or was emptied, {replacement}"
        )
    } else {
        format!("check dmesg. If its disk is lost, {replacement}")
    };

    // Suggest a drain only if other drives can take the shards. For a faulty drive, the count of stuck blobs shows
    // that. Shards that cannot leave a corrupting drive count as healthy and never as stuck, so for such a drive, check
    // whether any of its shards can be drained now.
    let data = &status.data;
    let others_can_take_shards = match drive.fault {
        Some(_) => data.stuck.blobs <= data.awaiting_out_delay.blobs,
        None => drive.shards == 0 || data.pending.drain.blobs > 0,
    };
    if others_can_take_shards
        && !has_unreadable_objects(status)
        && member.drives.iter().any(is_in_use)
    {
        step += ". To do without a replacement, run `hamster drain --node NODE --drive DRIVE`";
    }
    step
}

/// Returns the next step for a drive that still works, but shows signs of failing.
pub(super) fn inspection(drive: &Drive) -> String {
    if drive.replaced {
        AWAIT_REMOVAL.to_owned()
    } else {
        format!("check dmesg and its SMART data. If it is failing, {REPLACE_ELSEWHERE}")
    }
}

/// Says where to mount the new disk, and which command to run then.
fn replacement(status: &Status, drive: &Drive) -> String {
    // Three kinds of drive cannot be replaced at their own path: a hung drive cannot be closed, a corrupting drive
    // still has intact shards, and drive 0 is the data directory.
    match drive.fault.map(|_| drive.fault()) {
        Some(DiskFault::Missing) if drive.number != 0 => {
            format!("mount an empty disk in its place, and {REPLACE_IN_PLACE}")
        }
        // A failing disk may still serve reads, so it stays mounted while any object may depend on it.
        Some(DiskFault::Failing) if drive.number != 0 && !has_unreadable_objects(status) => {
            format!(
                "unmount it with --lazy, mount an empty disk in its place, and {REPLACE_IN_PLACE}"
            )
        }
        _ => REPLACE_ELSEWHERE.to_owned(),
    }
}

fn after_replacement(status: &Status, drive: &Drive) -> &'static str {
    if drive.shards > 0 && drive.fault() == DiskFault::Missing && status.data.unavailable.blobs > 0
    {
        "it has been replaced, but some objects cannot be rebuilt now. Bring back the nodes and drives that are \
         down, and mount this disk again if you can. As a last resort, `hamster remove --node NODE --drive DRIVE \
         --force` abandons those objects"
    } else {
        AWAIT_REMOVAL
    }
}

fn is_dead(member: &Member, drive: &Drive) -> bool {
    member.reachable && (drive.fault.is_some() || drive.corrupting)
}

fn is_in_use(drive: &Drive) -> bool {
    drive.state() == DriveState::Active && drive.fault.is_none() && !drive.corrupting
}

fn has_unreadable_objects(status: &Status) -> bool {
    status.data.unavailable.blobs > 0 || status.data.lost.blobs > 0
}
