//! Formats the status report as text.

use std::fmt::Write;

use serde::Serialize;

use crate::admin::status::{Core, Encryption, Member, MemberState, NamedCount, Status};

/// Formats the status as human-readable text.
pub fn table(status: &Status) -> String {
    let mut out = String::new();
    let ready = match status.waits_for.as_slice() {
        [] => "ready".to_owned(),
        waits => format!("waits for {}", waits.join(", ")),
    };
    let uptime = jiff::SignedDuration::from_secs((status.uptime_ms / 1000) as i64);
    // Writing to a String can't fail.
    let _ = writeln!(
        out,
        "cluster {} ({}), hamster {} on {}, {ready}, up {uptime:#}",
        status.cluster_name,
        status.cluster_id,
        status.version,
        name(status.io())
    );
    if let Some(raft) = &status.raft {
        let _ = writeln!(
            out,
            "raft    {} in term {}, log {}, committed {}, applied {}, snapshot {}",
            name(raft.state()),
            raft.term,
            raft.last_log,
            raft.committed,
            raft.applied,
            raft.snapshot
        );
    }
    keys(&mut out, status);
    problems(&mut out, status);
    out.push('\n');
    let heads = [
        "member",
        "name",
        "id",
        "cluster port",
        "host",
        "zone",
        "capacity",
        "version",
        "role",
        "state",
        "seen by",
        "lag",
        "req/s",
        "GB/s in",
        "GB/s out",
        "busy",
        "stored",
    ];
    columns(&mut out, &heads, status.members.iter().map(|member| member_row(status, member)).collect());
    repair(&mut out, status);
    out.push('\n');
    let heads = [
        "core", "req/s", "GB/s in", "GB/s out", "p50 ms", "p99 ms", "busy", "conns", "queues", "segments",
        "live", "dead",
    ];
    columns(&mut out, &heads, status.cores.iter().map(core_row).collect());
    out
}

/// Writes the nodes that are not ready, and the warnings of all nodes that responded.
fn problems(out: &mut String, status: &Status) {
    for node in status.all() {
        let member = status.members.iter().find(|member| member.number == node.number);
        let name = member.map_or("a node", |member| &member.name);
        if node.number != status.number && !node.waits_for.is_empty() {
            let _ = writeln!(out, "health  {name} is NOT READY: it waits for {}", node.waits_for.join(", "));
        }
        for warning in &node.warnings {
            let _ = writeln!(out, "health  {name}: {warning}");
        }
    }
}

/// Writes the encryption state, and the nodes that lack a required master key.
fn keys(out: &mut String, status: &Status) {
    let Some(Encryption { master_key: master, retiring_key: retiring, .. }) = &status.encryption else {
        return;
    };
    let _ = write!(out, "keys    AES-256-GCM, master key {master}");
    if !retiring.is_empty() {
        let _ = write!(out, ", replaces {retiring}: {} blobs left", status.keys_left());
    }
    out.push('\n');
    let needed = || [master, retiring].into_iter().filter(|key| !key.is_empty());
    for node in status.all() {
        let name = status.members.iter().find(|member| member.number == node.number);
        for lacking in needed().filter(|key| !node.master_keys.contains(key)) {
            let name = name.map_or("a node", |member| &member.name);
            let _ = writeln!(out, "keys    {name} LACKS the master key {lacking}: start it with that key");
        }
    }
}

/// Writes the counts of degraded and critical blobs, and the repair backlog of all nodes that responded. Omits zeros.
fn repair(out: &mut String, status: &Status) {
    let sum = |value: fn(&Core) -> u64| status.cores.iter().map(value).sum::<u64>();
    let (degraded, critical) = (sum(|core| core.degraded_blobs), sum(|core| core.critical_blobs));
    if degraded > 0 {
        let size = bytes(sum(|core| core.degraded_bytes));
        let _ = writeln!(out, "\ndata    degraded: {degraded} blobs ({size}) are not fully redundant");
    }
    if critical > 0 {
        let size = bytes(sum(|core| core.critical_bytes));
        let _ = writeln!(
            out,
            "\ndata    CRITICAL: {critical} blobs ({size}) have no redundancy left; start the nodes that are down, or \
             wait for repair"
        );
    }
    let cores = || status.all().flat_map(|node| &node.cores);
    let (blobs, left) = cores().fold((0, 0), |(blobs, left), core| {
        (blobs + core.repair_pending_blobs, left + core.repair_pending_bytes)
    });
    if blobs > 0 {
        let rate: f64 = cores().map(|core| core.repaired_bytes_per_second).sum();
        let eta =
            if rate > 0.0 { format!(", {:.0} min left", left as f64 / rate / 60.0) } else { String::new() };
        let _ = writeln!(out, "\nrepair  {blobs} blobs, {}, {}/s{eta}", bytes(left), bytes(rate as u64));
    }
}

fn member_row(status: &Status, member: &Member) -> Vec<String> {
    // The queried node's own entry has no nested status; its status is the top-level one.
    let own = member.status.as_deref().unwrap_or(status);
    let responded = member.status.is_some() || status.number == member.number;
    let cores = if responded { &own.cores[..] } else { &[] };
    // `sum` of nothing is -0.0.
    let total = |value: fn(&Core) -> f64| cores.iter().map(value).fold(0.0, |sum, next| sum + next);
    let sum = |value: fn(&Core) -> f64| {
        if responded { format!("{:.3}", total(value)) } else { "-".to_owned() }
    };
    let others = |other: &&Status| other.number != member.number;
    let observers: Vec<&Status> = status.all().filter(others).collect();
    let reaches = |observer: &&&Status| {
        observer.members.iter().any(|seen| seen.number == member.number && seen.reachable)
    };
    let committed = status.raft.as_ref().map_or(0, |raft| raft.committed);
    let applied = own.raft.as_ref().map_or(0, |raft| raft.applied);
    let seen = match observers.len() {
        0 => "-".to_owned(),
        all => format!("{} of {all}", observers.iter().filter(reaches).count()),
    };
    let if_responded = |text: String| if responded { text } else { "-".to_owned() };
    vec![
        member.number.to_string(),
        member.name.clone(),
        member.node_id.clone(),
        member.listen.clone(),
        member.host.clone(),
        member.zone.clone(),
        bytes(member.capacity_bytes),
        member.version.clone(),
        name(member.role()),
        match member.disk_fault {
            Some(_) => format!("disk {}", name(member.disk_fault())),
            None if member.reachable || member.state() != MemberState::Active => name(member.state()),
            None => "down".to_owned(),
        },
        seen,
        if_responded(committed.saturating_sub(applied).to_string()),
        if_responded(format!("{:.0}", total(|core| core.requests_per_second))),
        sum(|core| core.bytes_in_per_second / 1e9),
        sum(|core| core.bytes_out_per_second / 1e9),
        if_responded(format!("{:.0} %", 100.0 * total(|core| core.utilization) / cores.len().max(1) as f64)),
        if_responded(bytes(cores.iter().map(|core| core.live_bytes).sum())),
    ]
}

fn core_row(core: &Core) -> Vec<String> {
    let list = |list: &[NamedCount]| match list {
        [] => "-".to_owned(),
        list => list.iter().map(|one| format!("{} {}", one.name, one.count)).collect::<Vec<_>>().join(", "),
    };
    vec![
        core.core.to_string(),
        format!("{:.0}", core.requests_per_second),
        format!("{:.3}", core.bytes_in_per_second / 1e9),
        format!("{:.3}", core.bytes_out_per_second / 1e9),
        format!("{:.2}", core.p50_us as f64 / 1e3),
        format!("{:.2}", core.p99_us as f64 / 1e3),
        format!("{:.0} %", core.utilization * 100.0),
        core.connections.to_string(),
        list(&core.queues),
        list(&core.segments),
        bytes(core.live_bytes),
        bytes(core.dead_bytes),
    ]
}

/// Returns the name that an enum has in the JSON output.
fn name(value: impl Serialize) -> String {
    serde_json::json!(value).as_str().unwrap_or_default().to_owned()
}

/// Writes left-aligned columns, two spaces apart, each as wide as its longest cell.
fn columns(out: &mut String, heads: &[&str], rows: Vec<Vec<String>>) {
    let heads = heads.iter().map(|head| (*head).to_owned()).collect::<Vec<_>>();
    let width =
        |at: usize| rows.iter().chain([&heads]).map(|row| row[at].chars().count()).max().unwrap_or_default();
    let widths: Vec<usize> = (0..heads.len()).map(width).collect();
    for row in [&heads].into_iter().chain(&rows) {
        let line = row
            .iter()
            .zip(&widths)
            .fold(String::new(), |line, (cell, width)| line + &format!("{cell:<width$}  "));
        out.push_str(line.trim_end());
        out.push('\n');
    }
}

/// Formats a number of bytes with a binary unit.
pub fn bytes(count: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut value = count as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 { format!("{count} B") } else { format!("{value:.1} {}", UNITS[unit]) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_shows_the_reachability_and_load_of_each_member() {
        let node = |number: u32, reached: [bool; 3]| Status {
            number,
            members: (1..)
                .zip(reached)
                .map(|(number, reachable)| Member { number, reachable, ..Member::default() })
                .collect(),
            cores: vec![
                Core {
                    requests_per_second: 100.0 * f64::from(number),
                    critical_blobs: 3,
                    ..Core::default()
                };
                2
            ],
            ..Status::default()
        };
        let mut status = node(1, [true, true, false]);
        status.members[1].status = Some(Box::new(node(2, [true, true, true])));
        let text = table(&status);
        let row = |start: &str| text.lines().find(|line| line.starts_with(start)).unwrap().to_owned();
        assert!(row("1 ").contains("1 of 1") && row("1 ").contains(" 200 "), "{text}");
        assert!(row("2 ").contains("1 of 1") && row("2 ").contains(" 400 "), "{text}");
        assert!(row("3 ").contains("1 of 2"), "{text}");
        assert!(text.contains(" on io_uring, ready") && row("0 ").contains(" 100 "), "{text}");
        assert!(text.contains("CRITICAL: 6 blobs") && !text.contains("degraded"), "{text}");
    }
}
