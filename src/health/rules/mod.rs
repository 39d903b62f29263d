//! The health verdict: a pure function of a status report. `status`, the metrics and the event log all show its result.
//!
//! ERROR means that requests fail, or that one more failure loses data which should be redundant. WARN means that something
//! is down, faulty or not fully redundant. A check with the status OK is a note, and needs no action.

use std::collections::BTreeMap;
use std::time::Duration;

use engine::limits::RESERVE_BYTES;

use super::report::{Data, DiskFault, Drive, DriveState, LinkFault, Member, MemberState, Status};
use super::{Health, Severity};
use crate::limits::JOB_BACKOFF_MAX;
use crate::text::{bytes, counted, duration};

/// A job's error counts for this long. A job that keeps failing fails again within it.
pub const RECENT_ERROR: Duration = JOB_BACKOFF_MAX.saturating_mul(2);
/// A node that could not be reached for longer than this is down, and no longer has a faulty link, milliseconds.
const FLAPPING_GAP_MS: u64 = 10_000;
/// A drive is almost full when less than this part of the space for its shards is free: one twentieth.
const ALMOST_FULL_DIVISOR: u64 = 20;
/// So is one with less room than this, bytes.
const ALMOST_FULL_BYTES: u64 = 64 << 20;

/// Judges the cluster by everything that the report holds, including the reports of peers.
pub fn verdict(status: &Status) -> Health {
    let mut health = Health::default();
    service(&mut health, status);
    links(&mut health, status);
    blobs(&mut health, status);
    for member in &status.members {
        liveness(&mut health, status, member);
        status
            .of(member)
            .into_iter()
            .for_each(|report| own_report(&mut health, &member.name, report));
        if member.reachable && member.is_counted() {
            member
                .drives
                .iter()
                .for_each(|it| drive(&mut health, status, member, it));
        }
    }
    for job in &status.jobs {
        if let Some(error) = job.error_within(RECENT_ERROR) {
            let message = format!("the job {} has failed, and tries again: {error}", job.name);
            health.add(
                Severity::Warn,
                "job_failing",
                message,
                "see `hamster jobs` and that node's log",
            );
        }
    }
    maintenance(&mut health, status);
    notes(&mut health, status);
    health
        .checks
        .sort_by_key(|check| std::cmp::Reverse(check.status));
    health
}

/// Says why no step can be taken for blobs that need one, and what the operator should do.
pub fn why_stuck(status: &Status) -> (String, &'static str) {
    let counted = || status.members.iter().filter(|member| member.is_counted());
    let drives =
        || counted().flat_map(|member| member.drives.iter().map(move |drive| (member, drive)));
    let active = || drives().filter(|(_, drive)| drive.state() == DriveState::Active);
    if counted().any(|member| member.detached) {
        (
            "their shards are on nodes that the recovery left out".to_owned(),
            "readmit or remove those nodes",
        )
    } else if active().any(|(member, drive)| !member.reachable || drive.fault.is_some()) {
        let Data {
            awaiting_out_delay,
            stuck,
            out_delay_ms,
            ..
        } = status.data;
        let delay = duration(Duration::from_millis(out_delay_ms));
        if awaiting_out_delay.blobs == 0 {
            let why = "a node or drive is down, and no other drive may take its shards".to_owned();
            (why, "bring it back, replace it, or add a drive or a node")
        } else if awaiting_out_delay.blobs < stuck.blobs {
            let why = format!(
                "a node or drive is down; after {delay}, other drives can take the shards of only {awaiting_out_delay}"
            );
            (why, "bring it back, replace it, or add a drive or a node")
        } else {
            let why = format!(
                "a node or drive is down, and its shards are rebuilt elsewhere only after {delay}"
            );
            (
                why,
                "bring it back, or run `hamster drain` on it to rebuild them now",
            )
        }
    } else if status.data.skips_drives {
        (
            "some drives are behind a failing link".to_owned(),
            "check the network between the nodes",
        )
    } else if active().any(|(_, drive)| drive.corrupting) {
        (
            "a drive keeps corrupting shards, and no other may take them".to_owned(),
            "replace it, or add a drive or a node",
        )
    } else if active().any(|(_, drive)| drive.full) {
        (
            "the drives that could take their shards are full".to_owned(),
            "add a drive or a node, or delete objects",
        )
    } else {
        let next_step = "bring back or replace what is out, add a drive or a node, or run `hamster drain` on what is out \
                         to lower the profile";
        (
            "no drive is left that may take their shards".to_owned(),
            next_step,
        )
    }
}

fn service(health: &mut Health, status: &Status) {
    if !status.data.is_current {
        let message = "this node is starting or has no quorum, so it serves no requests and its counts may be stale";
        let next_step = "start the voters that are down, and check the network; if most are lost for good, or another node \
                         was recovered, see `hamster help recover`";
        health.add(Severity::Error, "no_quorum", message, next_step);
    } else if !status.members.iter().any(|member| status.is_ready(member)) {
        health.add(
            Severity::Error,
            "no_node_ready",
            "no node is ready",
            "give the nodes what they wait for",
        );
    }
    if !status.data.accepts_writes {
        let message = "new objects cannot be stored: too few drives work and have room";
        let next_step =
            "bring back the nodes and drives that are down, add a drive, or delete objects";
        health.add(Severity::Error, "writes_impossible", message, next_step);
    }
}

fn blobs(health: &mut Health, status: &Status) {
    use Severity::{Error, Warn};
    let data = &status.data;
    let is_down = |member: &Member| {
        !member.reachable || member.drives.iter().any(|drive| drive.fault.is_some())
    };
    let restore = match status
        .members
        .iter()
        .filter(|member| member.is_counted())
        .any(is_down)
    {
        true => {
            "first bring back what is down, whose shards may still repair them; `hamster damaged` lists the objects"
        }
        false => {
            "`hamster damaged` lists those that repair cannot piece together: upload them again, or delete them"
        }
    };
    let mut bring_back =
        "bring back the nodes and drives that are down; `hamster damaged` lists the objects";
    let mut unreadable = "that cannot be read now";
    let mut drives = status.members.iter().flat_map(|member| &member.drives);
    if drives.any(|drive| drive.fault.is_some() && drive.fault() != DiskFault::Missing) {
        unreadable = "that can be read only from faulty drives, if at all";
    }
    if data.skips_drives {
        unreadable = "that this node can read only over failing links, if at all";
        bring_back = "mend the network and bring back what is down; other nodes may still read these objects";
    }
    let mut hurry = "stop no other node; bring back what is down, or wait for repair (`hamster tune --repair-rate`)";
    let mut wait = "bring back what is down, or wait for repair";
    if data.pending.repair.blobs == 0 && data.awaiting_out_delay.blobs == 0 {
        hurry = "stop no other node; bring back or replace what is down or full: repair cannot help before";
        wait = "bring back or replace what is down or full: repair cannot help before";
    }
    let shares = "with shards that share a failure domain or are on a draining drive";
    for (severity, name, count, meaning, next_step) in [
        (
            Error,
            "lost",
            data.lost,
            "with too few intact shards",
            restore,
        ),
        (
            Error,
            "unavailable",
            data.unavailable,
            unreadable,
            bring_back,
        ),
        (
            Error,
            "critical",
            data.critical,
            "with no redundancy left",
            hurry,
        ),
        (
            Warn,
            "degraded",
            data.degraded,
            "with less than full redundancy",
            wait,
        ),
        (
            Warn,
            "misplaced",
            data.misplaced,
            shares,
            "wait for the shards to move",
        ),
    ] {
        if count.blobs > 0 {
            health.add(
                severity,
                name,
                format!("{name}: {count} {meaning}"),
                next_step,
            );
        }
    }
    if data.stuck.blobs > 0 {
        let (why, next_step) = why_stuck(status);
        health.add(
            Warn,
            "stuck",
            format!("{} cannot be repaired or moved now: {why}", data.stuck),
            next_step,
        );
    }
}

fn liveness(health: &mut Health, status: &Status, member: &Member) {
    let name = &member.name;
    let remove = format!("`hamster remove --node {name}`");
    match member.state() {
        MemberState::Unknown => {}
        // A member that has lost its metadata sees itself in this state too.
        MemberState::Joining if member.reachable => {
            let message =
                format!("{name} is running, and has yet to catch up with the cluster's metadata");
            health.add(
                Severity::Ok,
                "node_joining",
                message,
                "wait; if this lasts, see its log",
            );
        }
        MemberState::Joining => {
            let message = format!("{name} was admitted, and has not served yet");
            health.add(
                Severity::Ok,
                "node_joining",
                message,
                format!("start it, or run {remove}"),
            );
        }
        MemberState::Leaving => {
            let message = format!("{name} is being removed, once it has given up its vote");
            health.add(
                Severity::Ok,
                "node_leaving",
                message,
                format!("wait, or run `hamster undrain --node {name}`"),
            );
        }
        _ if member.detached => {
            let message =
                format!("{name} was left out by `hamster recover`, and its shards are not used");
            let next_step = format!(
                "if it has survived, run `hamster join --readmit` on it; otherwise run {remove}"
            );
            health.add(Severity::Warn, "node_detached", message, next_step);
        }
        state if !member.reachable => {
            let since = member
                .last_contact_ms
                .map(|ms| format!(" for {}", duration(Duration::from_millis(ms))));
            let out = if state == MemberState::Out {
                ", and marked out"
            } else {
                ""
            };
            let next_step =
                format!("start it; if it is lost, replace it, or drain it and run {remove}");
            let message = format!("{name} is down{}{out}", since.unwrap_or_default());
            health.add(Severity::Warn, "node_down", message, next_step);
        }
        MemberState::Out => {
            let next_step = "wait: it becomes active when the leader reaches it";
            health.add(
                Severity::Warn,
                "node_out",
                format!("{name} is marked out"),
                next_step,
            );
        }
        MemberState::Draining => {
            let shards = counted(
                member.drives.iter().map(|drive| drive.shards).sum::<u64>(),
                "shard",
            );
            let message = format!("{name} is draining, and holds {shards}");
            health.add(
                Severity::Ok,
                "node_draining",
                message,
                format!("run {remove} once it holds none"),
            );
        }
        MemberState::Active => {}
    }
    if !member.reachable || !member.is_counted() {
        return;
    }
    if status.asked_peers && status.of(member).is_none() {
        let message = format!("{name} is connected, but did not report its state in time");
        health.add(
            Severity::Warn,
            "node_silent",
            message,
            "check its load and its log",
        );
    }
    let misses = |report: &Status| {
        report
            .members
            .iter()
            .any(|it| it.number == member.number && !it.reachable)
    };
    let cut_off = status
        .members
        .iter()
        .filter(|peer| peer.is_counted() && status.of(peer).is_some_and(misses));
    let names: Vec<&str> = cut_off.map(|peer| &peer.name[..]).collect();
    if !names.is_empty() {
        let message = format!("{name} cannot be reached by {}", names.join(", "));
        health.add(
            Severity::Warn,
            "partition",
            message,
            "check the routes and firewalls between them",
        );
    }
}

/// Returns the faulty links that any node reports, by the names of their ends.
pub fn faulty_links(status: &Status) -> BTreeMap<[&str; 2], LinkFault> {
    let mut faulty = BTreeMap::new();
    for from in &status.members {
        let Some(report) = status.of(from) else {
            continue;
        };
        for to in report.members.iter().filter(|to| to.link_fault.is_some()) {
            if to.last_contact_ms.is_none_or(|ms| ms > FLAPPING_GAP_MS) {
                continue;
            }
            let mut ends = [from.name.as_str(), to.name.as_str()];
            ends.sort_unstable();
            faulty.insert(ends, to.link_fault());
        }
    }
    faulty
}

/// Returns the links between these members that are faulty or down, by the names of their ends.
pub fn bad_links<'a>(
    status: &'a Status,
    members: &[&'a Member],
) -> BTreeMap<[&'a str; 2], LinkFault> {
    let mut faulty = faulty_links(status);
    for from in members {
        let Some(report) = status.of(from) else {
            continue;
        };
        for to in report.members.iter().filter(|to| !to.reachable) {
            let mut ends = [from.name.as_str(), to.name.as_str()];
            ends.sort_unstable();
            faulty.insert(ends, LinkFault::Unstable);
        }
    }
    faulty.retain(|ends, _| {
        ends.iter()
            .all(|end| members.iter().any(|member| member.name == *end))
    });
    faulty
}

/// Returns how many of these members would have to be left out for the others to reach each other, and have no faulty link.
pub fn count_badly_linked(status: &Status, members: &[&Member]) -> usize {
    let mut faulty = bad_links(status, members);
    let mut count = 0;
    while let Some(node) = most_frequent_end(&faulty) {
        faulty.retain(|ends, _| !ends.contains(&node));
        count += 1;
    }
    count
}

/// Names the faulty links. Those of one node are reported together, since its own network is their likely cause.
fn links(health: &mut Health, status: &Status) {
    let mut faulty = faulty_links(status);
    while let Some(node) = most_frequent_end(&faulty) {
        let mut others = Vec::new();
        let mut problem = "data moves much more slowly than between other nodes";
        for (ends, fault) in faulty.extract_if(.., |ends, _| ends.contains(&node)) {
            others.push(if ends[0] == node { ends[1] } else { ends[0] });
            if fault == LinkFault::Unstable {
                problem = "connections break or time out";
            }
        }
        let (subject, place) = match others[..] {
            [other] => (
                format!("the link between {node} and {other} is"),
                "between them".to_owned(),
            ),
            _ => (
                format!("the links between {node} and {} are", others.join(", ")),
                format!("of {node}"),
            ),
        };
        let next_step =
            format!("check the network {place}: MTU, packet loss, cables and bandwidth");
        health.add(
            Severity::Warn,
            "link_faulty",
            format!("{subject} faulty: {problem}"),
            next_step,
        );
    }
}

/// Returns the node that is an end of the most links.
fn most_frequent_end<'a>(links: &BTreeMap<[&'a str; 2], LinkFault>) -> Option<&'a str> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for end in links.keys().flatten() {
        *counts.entry(end).or_default() += 1;
    }
    counts
        .into_iter()
        .rev()
        .max_by_key(|(_, count)| *count)
        .map(|(node, _)| node)
}

fn own_report(health: &mut Health, name: &str, report: &Status) {
    if !report.waits_for.is_empty() {
        let message = format!(
            "{name} is NOT READY: it waits for {}",
            report.waits_for.join(", ")
        );
        health.add(
            Severity::Warn,
            "node_not_ready",
            message,
            "see its log if this lasts",
        );
    }
    for warning in &report.warnings {
        let with_advice = warning
            .strip_suffix(')')
            .and_then(|rest| rest.split_once(" ("));
        let (problem, advice) = with_advice.unwrap_or((warning, "see its log"));
        let (severity, check) = if report.fallbacks.contains(warning) {
            (Severity::Ok, "fallback")
        } else {
            (Severity::Warn, "node_warning")
        };
        health.add(severity, check, format!("{name}: {problem}"), advice);
    }
    for note in &report.drive_notes {
        health.add(
            Severity::Ok,
            "shared_file_system",
            format!("{name}: {note}"),
            "give each drive its own disk",
        );
    }
    if report.suspect_shards > 0 {
        let message = format!(
            "{name} is verifying {} that reads could not use",
            counted(report.suspect_shards, "shard")
        );
        health.add(
            Severity::Warn,
            "suspect_shards",
            message,
            "wait: repair rebuilds those that are damaged",
        );
    }
}

/// Whether a drive has yet to check its contents. Its own node knows best: over a failing link, the news may just not have arrived.
fn is_unverified(status: &Status, member: &Member, drive: &Drive) -> bool {
    let Some(report) = status.of(member) else {
        return !drive.verified && !status.asked_peers && member.link_fault.is_none();
    };
    let own = report
        .members
        .iter()
        .filter(|it| it.number == member.number);
    own.flat_map(|it| &it.drives)
        .any(|it| it.number == drive.number && !it.verified)
}

/// Names a drive so that an operator can find its disk.
fn drive_name(member: &Member, drive: &Drive) -> String {
    let device = drive
        .device
        .as_ref()
        .map(|device| format!(", device {device}"))
        .unwrap_or_default();
    let serial = drive
        .serial
        .as_ref()
        .map(|serial| format!(", serial number {serial}"))
        .unwrap_or_default();
    format!(
        "drive {} of {} ({}{device}{serial})",
        drive.number, member.name, drive.path
    )
}

fn drive(health: &mut Health, status: &Status, member: &Member, drive: &Drive) {
    let name = drive_name(member, drive);
    let flags = format!("--node {} --drive {}", member.name, drive.number);
    let replace = format!(
        "check dmesg and its SMART data; if it is failing, run `hamster drain {flags}` and replace it"
    );
    if let Some(counts) = drive
        .counts
        .filter(|counts| counts.recently_corrupt && !drive.corrupting)
    {
        let message = format!(
            "{name} has had {}",
            counted(counts.corrupt_shards, "corrupt shard")
        );
        health.add(Severity::Ok, "drive_had_corruption", message, &replace);
    }
    let mut warn = |check, problem: &str, next_step: &str| {
        health.add(
            Severity::Warn,
            check,
            format!("{name} {problem}"),
            next_step,
        );
    };
    let is_low = |free: &u64| {
        let room = drive
            .room_bytes
            .unwrap_or(free.saturating_sub(RESERVE_BYTES));
        room < (free.saturating_add(drive.used_bytes) / ALMOST_FULL_DIVISOR).max(ALMOST_FULL_BYTES)
    };
    let make_room = "add a drive or a node, enlarge it, or delete objects";
    if drive.fault.is_some() {
        let (fault, action) = match drive.fault() {
            DiskFault::Missing => (
                "missing",
                "mount it, or do what its cause says; at another path, give that to `hamster drive add` on its node",
            ),
            DiskFault::Hung => ("hung", "check dmesg"),
            DiskFault::Failing => ("failing or read-only", "check dmesg"),
        };
        let cause = drive
            .cause
            .as_ref()
            .map(|cause| format!(": {cause}"))
            .unwrap_or_default();
        let next_step = format!(
            "{action}; if it is lost, replace it, or run `hamster drain {flags}` and remove it"
        );
        warn("drive_fault", &format!("is {fault}{cause}"), &next_step);
    } else if drive.corrupting {
        let next_step = format!(
            "replace it, or run `hamster drain {flags}` and remove it; if the cause is mended, run `hamster scrub`, and then `hamster drive add` on its node"
        );
        warn(
            "drive_corrupting",
            "keeps corrupting shards, so they move to other drives where there is room",
            &next_step,
        );
    } else if is_unverified(status, member, drive) {
        warn(
            "drive_unverified",
            "has not checked its contents since the start",
            "wait: until then its shards do not count",
        );
    } else if drive.state() == DriveState::Draining {
        if member.state() != MemberState::Draining {
            let message = format!(
                "{name} is draining, and holds {}",
                counted(drive.shards, "shard")
            );
            health.add(
                Severity::Ok,
                "drive_draining",
                message,
                format!("run `hamster remove {flags}` once it holds none"),
            );
        }
    } else if drive.state() == DriveState::Out && member.state() != MemberState::Out {
        warn(
            "drive_out",
            "is marked out",
            "wait: it works again, and becomes active shortly",
        );
    } else if drive.unstable {
        warn(
            "drive_unstable",
            "hangs or fails again and again: requests prefer other drives",
            &replace,
        );
    } else if drive.slow {
        warn(
            "drive_slow",
            "is slow: requests prefer other drives",
            &replace,
        );
    } else if drive.full {
        warn("drive_full", "is full", make_room);
    } else if let Some(free) = drive.free_bytes.filter(is_low) {
        warn(
            "drive_almost_full",
            &format!("is almost full: {} are free", bytes(free)),
            make_room,
        );
    }
}

/// Reports a recovery, an upgrade and a rotation of the CA that are not complete.
fn maintenance(health: &mut Health, status: &Status) {
    if status.is_recovering {
        let repair = if status.members.iter().any(|member| member.detached) {
            "repair, "
        } else {
            ""
        };
        let message = format!(
            "the cluster was recovered: {repair}garbage collection and automatic backups are off"
        );
        let next_step = "readmit the surviving nodes, check `hamster damaged`, then run `hamster recover --confirm`";
        health.add(Severity::Warn, "recovery_unconfirmed", message, next_step);
    }
    let release = |member: &Member| (member.generation, member.version.clone());
    let started = || status.members.iter().filter(|member| member.is_counted());
    let latest = status
        .members
        .iter()
        .map(|member| member.generation)
        .max()
        .unwrap_or(0);
    let behind = status
        .members
        .iter()
        .filter(|member| member.generation < latest);
    let behind: Vec<&str> = behind.map(|member| &member.name[..]).collect();
    if !behind.is_empty() {
        let message = format!(
            "an upgrade is in progress: generation {latest} waits for {}",
            behind.join(", ")
        );
        let next_step = "upgrade them one by one, after `hamster can-stop`; until the last one is, any node can be rolled back";
        health.add(Severity::Ok, "upgrade", message, next_step);
    } else if started().map(release).min() != started().map(release).max() {
        let message =
            "an upgrade is in progress: the nodes run different versions of the same generation";
        health.add(
            Severity::Ok,
            "upgrade",
            message,
            "upgrade them one by one, after `hamster can-stop`",
        );
    }
    if let Some(rotation) = &status.ca.rotation {
        let message = format!("the CA is being replaced: {rotation}");
        health.add(
            Severity::Ok,
            "ca_rotation",
            message,
            "wait: every member must be up for it",
        );
    } else if status.ca.is_exposed {
        let next_step = "if that machine is not trusted, change any HAMSTER_CLUSTER_SECRET, then run `hamster rotate-ca`";
        health.add(
            Severity::Ok,
            "ca_exposed",
            "a removed node or a lost data directory has a copy of the CA's key",
            next_step,
        );
    }
}

fn notes(health: &mut Health, status: &Status) {
    let data = &status.data;
    let mut note = |name, message: &str, next_step: &str| {
        health.add(Severity::Ok, name, message, next_step);
    };
    let staying = |member: &&Member| member.is_counted() && member.state() != MemberState::Draining;
    match &status.members.iter().filter(staying).collect::<Vec<_>>()[..] {
        [only] if only.drives.len() > 1 => note(
            "single_node",
            "this is a single node: its metadata still depends on the data directory, whose loss loses every object",
            "keep the data directory on mirrored storage, or grow to three nodes",
        ),
        [_] => note(
            "single_drive",
            "this is a single node with one drive: it tolerates no failure",
            "for redundancy, add drives with `hamster serve --drive`, or nodes with `hamster join`",
        ),
        [_, _] => note(
            "two_nodes",
            "with two nodes, requests fail while either is down",
            "add a third node",
        ),
        _ => {}
    }
    if let Some(pinned) = data
        .pinned_profile
        .as_ref()
        .filter(|pinned| **pinned != data.profile)
    {
        let message = format!(
            "the drives cannot hold the pinned profile {pinned}, so {} applies",
            data.profile
        );
        note(
            "pinned_profile",
            &message,
            "add drives or nodes, or run `hamster profile auto`",
        );
    }
    if let Some(default) = &data.weaker_default {
        let message = format!(
            "the profile stays {}, because the default {default} would tolerate fewer failures",
            data.profile
        );
        note(
            "kept_profile",
            &message,
            "even out the drives, hosts and zones, or accept that with `hamster profile auto`",
        );
    }
    if data.other_profile.blobs > 0 {
        let message = format!(
            "{} with another profile than {}",
            data.other_profile, data.profile
        );
        note(
            "other_profile",
            &message,
            "`hamster optimize` re-encodes those that repair leaves as they are",
        );
    }
    if data.pending.rebalance.blobs > 0 {
        let message = format!(
            "rebalancing {} to even out the drives",
            data.pending.rebalance
        );
        note(
            "rebalance",
            &message,
            "none: it runs at the lowest priority",
        );
    }
}

#[cfg(test)]
mod tests;
