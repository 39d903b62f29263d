//! Checks the redundancy of the stored blobs.

use std::time::Duration;

use super::Findings;
use crate::health::CheckKind;
use crate::health::report::{Data, DiskFault, DriveState, Member, Status};
use crate::text::duration;

/// Why blobs cannot be repaired or moved now.
pub struct Obstacle {
    /// The cause.
    pub cause: String,
    /// What the operator should do.
    pub next_step: &'static str,
}

pub(super) fn check(findings: &mut Findings, status: &Status) {
    let first = findings.checks.len();
    check_counts(findings, status);
    if let Some(first_step) = step_before_repair(status) {
        for check in &mut findings.checks[first..] {
            first_step.clone_into(&mut check.next_step);
        }
    }
}

/// Returns what the operator must do before any other advice about blobs can work.
fn step_before_repair(status: &Status) -> Option<&'static str> {
    if !status.data.is_current {
        Some(
            "do not stop another node, and first restore the quorum: nothing is repaired without it",
        )
    } else if status.awaits_readmission() {
        Some(
            "do not stop another node. Readmit each node that the recovery left out, and remove only \
             those that are lost: repair waits for that. `hamster damaged` lists unreadable objects",
        )
    } else {
        None
    }
}

fn check_counts(findings: &mut Findings, status: &Status) {
    let data = &status.data;
    if data.lost.blobs > 0 {
        check_lost(findings, status);
    }
    if data.unavailable.blobs > 0 {
        check_unavailable(findings, status);
    }
    let repair_can_help = data.pending.repair.blobs > 0 || data.awaiting_out_delay.blobs > 0;
    if data.critical.blobs > 0 {
        let next_step = if repair_can_help {
            "do not stop another node. Wait for repair (`hamster tune --repair-rate`); if a node or \
             drive is down, bring it back"
        } else {
            "do not stop another node: repair cannot help while nodes or drives are unreachable or \
             full. If this lasts, bring them back or replace them"
        };
        let message = format!("critical: {} with no redundancy left", data.critical);
        findings.add(CheckKind::Critical, message, next_step);
    }
    if data.degraded.blobs > 0 {
        let next_step = if repair_can_help {
            "wait for repair; if a node or drive is down, bring it back"
        } else {
            "repair cannot help while nodes or drives are unreachable or full. If this lasts, bring \
             them back or replace them"
        };
        let message = format!("degraded: {} with less than full redundancy", data.degraded);
        findings.add(CheckKind::Degraded, message, next_step);
    }
    if data.misplaced.blobs > 0 {
        let message = format!(
            "misplaced: {} with shards that share a failure domain or are on a draining drive",
            data.misplaced
        );
        findings.add(CheckKind::Misplaced, message, "wait for the shards to move");
    }
    if data.stuck.blobs > 0 {
        let Obstacle { cause, next_step } = why_stuck(status);
        let message = format!("{} cannot be repaired or moved now: {cause}", data.stuck);
        findings.add(CheckKind::Stuck, message, next_step);
    }
}

fn check_lost(findings: &mut Findings, status: &Status) {
    let next_step = if status.counted_members().any(is_partly_down) {
        "first bring back the nodes or drives that are down, because repair may be able to use \
         their shards; `hamster damaged` lists the objects"
    } else {
        "`hamster damaged` lists the objects that repair cannot rebuild: upload them again, or \
         delete them"
    };
    let message = format!("lost: {} with too few intact shards", status.data.lost);
    findings.add(CheckKind::Lost, message, next_step);
}

fn is_partly_down(member: &Member) -> bool {
    !member.reachable || member.drives.iter().any(|drive| drive.fault.is_some())
}

fn check_unavailable(findings: &mut Findings, status: &Status) {
    let count = status.data.unavailable;
    if status.data.skips_drives {
        findings.add(
            CheckKind::Unavailable,
            format!(
                "unavailable: {count} that this node can read only over failing links, if at all"
            ),
            "fix the network and bring back the nodes or drives that are down; other nodes may \
             still be able to read these objects",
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
    findings.add(
        CheckKind::Unavailable,
        message,
        "bring back the nodes and drives that are down; `hamster damaged` lists the objects",
    );
}

/// Explains why the stuck blobs cannot be repaired or moved.
pub fn why_stuck(status: &Status) -> Obstacle {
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
        Obstacle {
            cause: "nodes that the recovery left out have their shards, or would have to take them"
                .to_owned(),
            next_step: "readmit or remove those nodes",
        }
    } else if any_down {
        outage_obstacle(&status.data)
    } else if status.data.skips_drives {
        Obstacle {
            cause: "some drives are behind a failing link".to_owned(),
            next_step: "check the network between the nodes",
        }
    } else if any_corrupting {
        Obstacle {
            cause: "a drive keeps corrupting shards, and no other drive may take them".to_owned(),
            next_step: "replace it, or add a drive or a node",
        }
    } else if any_full {
        Obstacle {
            cause: "the drives that could take their shards are full".to_owned(),
            next_step: "add a drive or a node, or delete objects",
        }
    } else {
        Obstacle {
            cause: "no drive is left that may take their shards".to_owned(),
            next_step: "bring back or replace the nodes or drives that are out, run \
                        `hamster drain` on them to lower the profile, or add a drive or a node",
        }
    }
}

/// Explains what will happen when a node or drive that is down is marked out.
fn outage_obstacle(data: &Data) -> Obstacle {
    let delay = duration(Duration::from_millis(data.out_delay_ms));
    let repairable = data.awaiting_out_delay;
    if repairable.blobs == 0 {
        Obstacle {
            cause: "a node or drive is down, and no other drive may take its shards".to_owned(),
            next_step: "bring it back, replace it, or add a drive or a node",
        }
    } else if repairable.blobs < data.stuck.blobs {
        Obstacle {
            cause: format!(
                "a node or drive is down; after {delay}, other drives can take the shards of only \
                 {repairable}"
            ),
            next_step: "bring it back, replace it, or add a drive or a node",
        }
    } else {
        Obstacle {
            cause: format!(
                "a node or drive is down, and its shards are rebuilt elsewhere only after {delay}"
            ),
            next_step: "bring it back, or run `hamster drain` on it to rebuild them now",
        }
    }
}
