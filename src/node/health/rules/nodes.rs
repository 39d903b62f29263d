//! Checks the members, the links between them, and what each reports about itself.

use std::time::Duration;

use super::Findings;
use crate::health::links::{faulty_links, most_frequent_end};
use crate::health::report::{LinkFault, Member, MemberState, Status};
use crate::health::{Check, CheckKind};
use crate::text::{counted, duration};

/// Reports a member that is not both up and active.
pub(super) fn check_state(findings: &mut Findings, status: &Status, member: &Member) {
    let name = &member.name;
    let remove = format!("`hamster remove --node {name}`");
    match member.state() {
        MemberState::Unknown => {}
        // A member that has lost its metadata sees itself in this state too.
        MemberState::Joining if member.reachable => findings.add(
            CheckKind::NodeJoining,
            format!("{name} is running, and has yet to catch up with the cluster's metadata"),
            "wait; if this lasts, see its log",
        ),
        MemberState::Joining => findings.add(
            CheckKind::NodeJoining,
            format!("{name} was admitted, and has not served yet"),
            format!("start it, or run {remove}"),
        ),
        MemberState::Leaving => findings.add(
            CheckKind::NodeLeaving,
            format!("{name} will be removed once it has given up its vote"),
            format!("wait, or run `hamster undrain --node {name}`"),
        ),
        _ if member.detached => findings.add(
            CheckKind::NodeDetached,
            format!("{name} was left out by `hamster recover`, and its shards are not used"),
            format!(
                "if it has survived, run `hamster join --readmit` on it; otherwise run \
                 `hamster remove --node {name} --force`"
            ),
        ),
        _ if !member.reachable && !status.data.is_current => findings.add(
            CheckKind::NodeDown,
            describe_outage(member),
            "start it; without a quorum, it can be neither replaced nor removed",
        ),
        _ if !member.reachable => findings.add(
            CheckKind::NodeDown,
            describe_outage(member),
            format!("start it; if it is lost, replace it, or drain it and run {remove}"),
        ),
        MemberState::Out => findings.add(
            CheckKind::NodeOut,
            format!("{name} is marked out"),
            "wait: it becomes active when the leader reaches it",
        ),
        MemberState::Draining => {
            let shards: u64 = member.drives.iter().map(|drive| drive.shards).sum();
            findings.add(
                CheckKind::NodeDraining,
                format!("{name} is draining, and holds {}", counted(shards, "shard")),
                format!("run {remove} once it holds none"),
            );
        }
        MemberState::Active => {}
    }
}

fn describe_outage(member: &Member) -> String {
    let mut message = format!("{} is down", member.name);
    if let Some(ms) = member.last_contact_ms {
        message += &format!(" for {}", duration(Duration::from_millis(ms)));
    }
    if member.state() == MemberState::Out {
        message += ", and marked out";
    }
    message
}

/// Reports a reachable member that did not send its report, or that other members cannot reach.
pub(super) fn check_contact(findings: &mut Findings, status: &Status, member: &Member) {
    let name = &member.name;
    if status.asked_peers && status.of(member).is_none() {
        findings.add(
            CheckKind::NodeSilent,
            format!("{name} is connected, but did not report its state in time"),
            "check its load and its log",
        );
    }
    let mut cut_off_peers = Vec::new();
    for peer in status.counted_members() {
        let peer_view = status
            .of(peer)
            .and_then(|report| report.member(member.number));
        if peer_view.is_some_and(|peer_view| !peer_view.reachable) {
            cut_off_peers.push(peer.name.as_str());
        }
    }
    if !cut_off_peers.is_empty() {
        findings.add(
            CheckKind::Partition,
            format!("{name} cannot be reached by {}", cut_off_peers.join(", ")),
            "check the routes and firewalls between them",
        );
    }
}

/// Reports the faulty links. The links of one node are reported together, since its own network is
/// their likely cause.
pub(super) fn check_links(findings: &mut Findings, status: &Status) {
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
        let causes = "MTU, packet loss, cables and bandwidth";
        if let [other] = others[..] {
            findings.add(
                CheckKind::LinkFaulty,
                format!("the link between {node} and {other} is faulty: {problem}"),
                format!("check the network between them: {causes}"),
            );
        } else {
            let others = others.join(", ");
            findings.add(
                CheckKind::LinkFaulty,
                format!("the links between {node} and {others} are faulty: {problem}"),
                format!("check the network of {node}: {causes}"),
            );
        }
    }
}

/// Reports the problems that only the node called `name` can find.
pub(super) fn check_own_report(findings: &mut Findings, name: &str, report: &Status) {
    if !report.waits_for.is_empty() {
        findings.add(
            CheckKind::NodeNotReady,
            format!(
                "{name} is NOT READY: it waits for {}",
                report.waits_for.join(", ")
            ),
            "see its log if this lasts",
        );
    }
    for check in &report.warning_checks {
        findings.checks.push(Check {
            message: format!("{name}: {}", check.message),
            ..check.clone()
        });
    }
    for note in &report.drive_notes {
        findings.add(
            CheckKind::SharedFileSystem,
            format!("{name}: {note}"),
            "give each drive its own disk",
        );
    }
    if report.suspect_shards > 0 {
        let shards = counted(report.suspect_shards, "shard");
        findings.add(
            CheckKind::SuspectShards,
            format!("{name} is verifying {shards} that reads could not use"),
            "wait: repair rebuilds any damaged shards",
        );
    }
}
