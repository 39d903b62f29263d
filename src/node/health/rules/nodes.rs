//! Checks the members, the links between them, and what each reports about itself.

use std::time::Duration;

use super::replacement::CHECK_DATA_DIR;
use super::{Observations, Subject};
use crate::health::links::{faulty_links, most_frequent_end};
use crate::health::report::{LinkFault, Member, MemberState, Status, Wait};
use crate::health::{Check, CheckKind};
use crate::text::{counted, duration};

/// The usual causes of a network fault, which a next step tells the operator to check.
const NETWORK_FAULTS: &str = "routes, firewalls, MTU, packet loss, cables and bandwidth";

/// Reports a member that is not both up and active.
pub(super) fn check_state(found: &mut Observations, status: &Status, member: &Member) {
    let name = &member.name;
    match member.state() {
        MemberState::Unknown => {}
        // A member that has lost its metadata also sees itself as joining.
        MemberState::Joining if member.reachable => found.add(
            CheckKind::NodeJoining,
            format!("{name} is running, and has yet to catch up with the cluster's metadata"),
            "wait; if this lasts, see its log",
        ),
        MemberState::Joining => found.add(
            CheckKind::NodeJoining,
            format!("{name} was admitted, but has not started serving yet"),
            "start it, or run `hamster remove --node NODE`",
        ),
        MemberState::Leaving => found.add(
            CheckKind::NodeLeaving,
            format!("{name} will be removed once it has given up its vote"),
            "wait, or run `hamster undrain --node NODE`",
        ),
        _ if member.detached => found.add(
            CheckKind::NodeDetached,
            format!("{name} was detached by `hamster recover`, and its shards are not used"),
            "if it has survived, run `hamster join --readmit` on it; otherwise run \
             `hamster remove --node NODE --force`",
        ),
        _ if !member.reachable => report_outage(found, status, member),
        MemberState::Out => found.add(
            CheckKind::NodeOut,
            format!("{name} is marked out"),
            "wait: it becomes active when the leader reaches it",
        ),
        MemberState::Draining => {
            let shards: u64 = member.drives.iter().map(|drive| drive.shards).sum();
            found.add(
                CheckKind::NodeDraining,
                format!("{name} is draining, and holds {}", counted(shards, "shard")),
                "run `hamster remove --node NODE` once it holds no shards",
            );
        }
        MemberState::Active => {}
    }
}

fn report_outage(found: &mut Observations, status: &Status, member: &Member) {
    let name = &member.name;
    let mut message = match member.last_contact_ms.filter(|ms| *ms >= 1000) {
        Some(ms) => {
            let downtime = duration(Duration::from_millis(ms));
            format!("{name} has been down for {downtime}")
        }
        None => format!("{name} is down"),
    };
    if member.state() == MemberState::Out {
        message += ", and is marked out";
    }

    let witnesses = peers_that_see(status, member, |view| view.reachable);
    let next_step = if !witnesses.is_empty() {
        message += &format!(", although {} can reach it", witnesses.join(", "));
        &format!("check the network between it and this node: {NETWORK_FAULTS}")
    } else if status.data.is_current && member.state() == MemberState::Draining {
        "start it; if it is lost, run `hamster remove --node NODE`"
    } else if status.data.is_current {
        "start it; if it is lost, replace it with `hamster join --replaces`, or drain it and run \
         `hamster remove --node NODE`"
    } else {
        "start the nodes that are down, and check the network. If most voters are permanently lost, or the cluster \
         was recovered from another node, see `hamster help recover`"
    };
    found.add(CheckKind::NodeDown, message, next_step);
}

/// Returns the names of the members in whose own reports `member` meets a condition.
fn peers_that_see<'a>(
    status: &'a Status,
    member: &Member,
    condition: fn(&Member) -> bool,
) -> Vec<&'a str> {
    let mut names = Vec::new();
    for peer in status.counted_members() {
        let view = status
            .of(peer)
            .and_then(|report| report.member(member.number));
        if view.is_some_and(condition) {
            names.push(peer.name.as_str());
        }
    }
    names
}

/// Reports a reachable member that did not send its report, or that other members cannot reach.
pub(super) fn check_contact(found: &mut Observations, status: &Status, member: &Member) {
    let name = &member.name;
    if status.asked_peers && status.of(member).is_none() {
        found.add(
            CheckKind::NodeSilent,
            format!("{name} is connected, but did not report its state in time"),
            "check its load and its log",
        );
    }

    let cut_off_peers = peers_that_see(status, member, |view| !view.reachable);
    if !cut_off_peers.is_empty() {
        found.add(
            CheckKind::Partition,
            format!("{name} cannot be reached by {}", cut_off_peers.join(", ")),
            format!("check the network between them: {NETWORK_FAULTS}"),
        );
    }
}

/// Reports the faulty links. All faulty links of one node form one check, because that node's own network is their
/// likely cause.
pub(super) fn check_links<'a>(found: &mut Observations<'a>, status: &'a Status) {
    let mut links = faulty_links(status);
    while let Some(node) = most_frequent_end(&links) {
        let mut others = Vec::new();
        let mut problem = "data moves much more slowly than between other nodes";
        for ([first, second], fault) in links.extract_if(.., |ends, _| ends.contains(&node)) {
            others.push(if first == node { second } else { first });
            if fault == LinkFault::Unstable {
                problem = "connections break or time out";
            }
        }

        found.subject = Subject::Links([&[node], &others[..]].concat());
        if let [other] = others[..] {
            found.add(
                CheckKind::LinkFaulty,
                format!("the link between {node} and {other} is faulty: {problem}"),
                format!("check the network between them: {NETWORK_FAULTS}"),
            );
        } else {
            let others = others.join(", ");
            found.add(
                CheckKind::LinkFaulty,
                format!("the links between {node} and {others} are faulty: {problem}"),
                format!("check the network of {node}: {NETWORK_FAULTS}"),
            );
        }
    }
}

/// Reports the problems that only the member itself can find.
pub(super) fn check_own_report(found: &mut Observations, member: &Member, report: &Status) {
    let name = &member.name;
    if !report.waits_for.is_empty() {
        let next_step = match report.wait() {
            Wait::Fault if member.disk_fault.is_some() => CHECK_DATA_DIR,
            Wait::Fault => "see its log if this lasts",
            Wait::Quorum | Wait::Start => "wait; if this lasts, see its log",
        };
        found.add(
            CheckKind::NodeNotReady,
            format!(
                "{name} is NOT READY: it waits for {}",
                report.waits_for.join(", ")
            ),
            next_step,
        );
    }

    for check in &report.warning_checks {
        let named_check = Check {
            message: format!("{name}: {}", check.message),
            ..check.clone()
        };
        found.add_check(CheckKind::NodeWarning, named_check);
    }

    for note in &report.drive_notes {
        found.add(
            CheckKind::SharedFileSystem,
            format!("{name}: {note}"),
            "give each drive its own disk",
        );
    }

    if report.suspect_shards > 0 {
        let shards = counted(report.suspect_shards, "shard");
        found.add(
            CheckKind::SuspectShards,
            format!("{name} is verifying {shards} that reads could not use"),
            "wait: repair rebuilds any damaged shards",
        );
    }
}
