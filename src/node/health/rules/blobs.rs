//! Checks the redundancy of the stored blobs. A blob is *stuck* if it needs to be repaired or moved, but that is not
//! possible now.

use std::time::Duration;

use super::Observations;
use crate::health::CheckKind;
use crate::health::report::{Data, DiskFault, DriveState, Member, Status};
use crate::text::duration;

/// Why blobs cannot be repaired or moved now.
pub struct RepairObstacle {
    /// A sentence that gives the reason.
    pub cause: String,
    /// What the operator should do.
    pub next_step: &'static str,
    /// The kinds of checks that identify the nodes, drives or links that cause the obstacle.
    pub(super) reported_by: &'static [CheckKind],
}

/// The checks that report a node or drive that is down.
const OUTAGES: &[CheckKind] = &[CheckKind::NodeDown, CheckKind::DriveFault];

pub(super) fn check(found: &mut Observations, status: &Status) {
    let first = found.all.len();
    check_counts(found, status);

    // If repair cannot run at all, that advice replaces the next step of every check that was just added.
    if let Some(first_step) = step_before_repair(status) {
        for observation in &mut found.all[first..] {
            first_step.clone_into(&mut observation.check.next_step);
        }
    }
}

/// Returns what the operator must do before any other advice about blobs can work.
fn step_before_repair(status: &Status) -> Option<&'static str> {
    if !status.data.is_current {
        Some("first restore the quorum: nothing is repaired without it")
    } else if status.awaits_readmission() {
        Some("first readmit or remove the detached nodes: repair is paused until then")
    } else {
        None
    }
}

fn check_counts(found: &mut Observations, status: &Status) {
    let data = &status.data;
    if data.lost.blobs > 0 {
        check_lost(found, status);
    }
    if data.unavailable.blobs > 0 {
        check_unavailable(found, status);
    }

    let await_repair = "wait for repair: `hamster jobs` shows its progress";
    if data.critical.blobs > 0 {
        let message = format!("critical: {} with no redundancy left", data.critical);
        found.add(CheckKind::Critical, message, await_repair);
    }
    if data.degraded.blobs > 0 {
        let message = format!("degraded: {} with less than full redundancy", data.degraded);
        found.add(CheckKind::Degraded, message, await_repair);
    }
    if data.misplaced.blobs > 0 {
        let message = format!(
            "misplaced: {} with shards that share a failure domain or are on a draining drive",
            data.misplaced
        );
        found.add(CheckKind::Misplaced, message, "wait for the shards to move");
    }

    if data.stuck.blobs > 0 {
        let RepairObstacle {
            cause, next_step, ..
        } = why_stuck(status);
        let affected = data.critical.blobs + data.degraded.blobs + data.misplaced.blobs;
        let message = if data.stuck.blobs == affected {
            format!("nothing can be repaired or moved now: {cause}")
        } else {
            format!("{} cannot be repaired or moved now: {cause}", data.stuck)
        };
        found.add(CheckKind::Stuck, message, next_step);
    }
}

fn check_lost(found: &mut Observations, status: &Status) {
    let next_step = if status.counted_members().any(is_partly_down) {
        "first bring back the nodes or drives that are down, because repair may be able to use \
         their shards; `hamster damaged` lists the objects"
    } else {
        "check that the right disks are mounted, and not older copies of them. If the disks are right, `hamster \
         damaged` lists the objects that repair cannot rebuild: upload them again, or delete them"
    };
    let message = format!("lost: {} with too few intact shards", status.data.lost);
    found.add(CheckKind::Lost, message, next_step);
}

fn is_partly_down(member: &Member) -> bool {
    !member.reachable || member.drives.iter().any(|drive| drive.fault.is_some())
}

fn has_opening_drive(status: &Status) -> bool {
    let mut drives = status.members.iter().flat_map(|member| &member.drives);
    drives.any(|drive| drive.opening)
}

fn check_unavailable(found: &mut Observations, status: &Status) {
    let count = status.data.unavailable;
    if status.data.skips_drives {
        found.add(
            CheckKind::Unavailable,
            format!(
                "unavailable: {count} that this node can read only over failing links, if at all"
            ),
            "fix the network and bring back the nodes or drives that are down; other nodes may \
             still be able to read these objects",
        );
        return;
    }

    if has_opening_drive(status) && !status.counted_members().any(is_partly_down) {
        found.add(
            CheckKind::Unavailable,
            format!("unavailable: {count} that cannot be read until drives have opened"),
            "wait for the drives to open",
        );
        return;
    }

    let mut drives = status.members.iter().flat_map(|member| &member.drives);
    let has_faulty_drive =
        drives.any(|drive| drive.fault.is_some() && drive.fault() != DiskFault::Missing);
    let message = if has_faulty_drive {
        format!("unavailable: {count} that can be read only from faulty drives, if at all")
    } else {
        format!("unavailable: {count} that cannot be read now")
    };
    found.add(
        CheckKind::Unavailable,
        message,
        "bring back the nodes and drives that are down",
    );
}

/// Explains why the stuck blobs cannot be repaired or moved.
pub fn why_stuck(status: &Status) -> RepairObstacle {
    let mut any_down = false;
    let mut any_corrupting = false;
    let mut any_full = false;
    for member in status.counted_members() {
        for drive in &member.drives {
            if drive.state() == DriveState::Active {
                any_down |= !member.reachable || drive.fault.is_some();
                any_corrupting |= drive.corrupting;
                any_full |= drive.full;
            }
        }
    }

    if status.counted_members().any(|member| member.detached) {
        RepairObstacle {
            cause: "detached nodes hold the shards, or are needed to store them".to_owned(),
            next_step: "readmit or remove those nodes",
            reported_by: &[CheckKind::NodeDetached],
        }
    } else if any_down {
        outage_obstacle(&status.data)
    } else if status.data.skips_drives {
        RepairObstacle {
            cause: "some drives are behind a failing link".to_owned(),
            next_step: "check the network between the nodes",
            reported_by: &[CheckKind::LinkFaulty],
        }
    } else if has_opening_drive(status) {
        RepairObstacle {
            cause: "drives are still opening".to_owned(),
            next_step: "wait for the drives to open",
            reported_by: &[CheckKind::DriveOpening],
        }
    } else if any_corrupting {
        RepairObstacle {
            cause: "a drive keeps corrupting shards, and no other drive may take them".to_owned(),
            next_step: "replace that drive with `hamster drive replace`, or add a drive or a node",
            reported_by: &[CheckKind::DriveCorrupting],
        }
    } else if any_full {
        RepairObstacle {
            cause: "the drives that could take the shards are full".to_owned(),
            next_step: "add a drive or a node, or delete objects",
            reported_by: &[CheckKind::DriveFull],
        }
    } else if status.has_joining_member() {
        RepairObstacle {
            cause: "the new node has not started serving yet".to_owned(),
            next_step: "start the new node",
            reported_by: &[],
        }
    } else {
        RepairObstacle {
            cause: "no drive is left that may take the shards".to_owned(),
            next_step: "bring back the nodes or drives that are out, or replace them with `hamster join --replaces` \
                        or `hamster drive replace`. Alternatively, run `hamster drain` on them to lower the profile, \
                        or add a drive or a node",
            reported_by: OUTAGES,
        }
    }
}

/// Explains why blobs are stuck while a node or drive is down, and whether marking it out will help.
fn outage_obstacle(data: &Data) -> RepairObstacle {
    let delay = duration(Duration::from_millis(data.out_delay_ms));
    let repairable = data.awaiting_out_delay;
    let replace = "bring back the node or drive that is down, replace it with `hamster join --replaces` or \
                   `hamster drive replace`, or add a drive or a node";

    let (cause, next_step) = if repairable.blobs == 0 {
        (
            "no other drive may take the missing shards".to_owned(),
            replace,
        )
    } else if repairable.blobs < data.stuck.blobs {
        let cause = format!(
            "even after {delay} of downtime, other drives can take the missing shards of only {repairable}"
        );
        (cause, replace)
    } else {
        (
            format!("missing shards are rebuilt elsewhere only after {delay} of downtime"),
            "bring back the node or drive that is down, or run `hamster drain` on it to rebuild its shards now",
        )
    };

    RepairObstacle {
        cause,
        next_step,
        reported_by: OUTAGES,
    }
}
