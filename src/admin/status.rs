//! The output of `hamster status`: gathered on the node from the board, sent over the cluster port, printed as a table
//! or as JSON.

use std::fmt::Write;

use hdrhistogram::Histogram;
use raft::state::record::EncryptionRecord;
use serde::Serialize;

use crate::config::master_keys::shown;
use crate::identity::NodeRecord;
use crate::telemetry::metrics::{Board, CoreStats, Latency, Span};

/// A node's answer to the status call. Field numbers are frozen.
#[derive(Clone, PartialEq, prost::Message, Serialize)]
pub struct Status {
    /// The version that runs.
    #[prost(string, tag = "1")]
    pub version: String,
    /// The cluster's id.
    #[prost(string, tag = "2")]
    pub cluster_id: String,
    /// The cluster's name.
    #[prost(string, tag = "3")]
    pub cluster_name: String,
    /// Milliseconds since the node started.
    #[prost(uint64, tag = "4")]
    pub uptime_ms: u64,
    /// What the node waits for before it is ready.
    #[prost(string, repeated, tag = "5")]
    pub waits_for: Vec<String>,
    /// The members of the cluster.
    #[prost(message, repeated, tag = "6")]
    pub members: Vec<Member>,
    /// The cores of this node.
    #[prost(message, repeated, tag = "7")]
    pub cores: Vec<Core>,
    /// The Raft group as this node sees it.
    #[prost(message, optional, tag = "8")]
    pub raft: Option<Raft>,
    /// This node's number in the cluster.
    #[prost(uint32, tag = "9")]
    pub number: u32,
    /// How the cluster encrypts; absent if it does not.
    #[prost(message, optional, tag = "10")]
    pub encryption: Option<Encryption>,
    /// The fingerprints of the master keys that this node has.
    #[prost(string, repeated, tag = "11")]
    pub master_keys: Vec<String>,
    /// Problems that do not keep the node from serving.
    #[prost(string, repeated, tag = "20")]
    pub warnings: Vec<String>,
}

/// How the cluster encrypts. Master keys are named by their fingerprints.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize)]
pub struct Encryption {
    /// The master key for new blobs.
    #[prost(string, tag = "1")]
    pub master: String,
    /// The one before, while blobs may still need it.
    #[prost(string, tag = "2")]
    pub retiring: String,
    /// How many blobs needed that one at the last look, at the node that leads the group.
    #[prost(uint64, tag = "3")]
    pub left: u64,
}

impl Encryption {
    /// As a record has it.
    pub fn of(record: EncryptionRecord, left: u64) -> Encryption {
        let retiring = record.retiring.map(shown).unwrap_or_default();
        Encryption { master: shown(record.master), retiring, left }
    }
}

/// A member of the cluster.
#[derive(Clone, PartialEq, prost::Message, Serialize)]
pub struct Member {
    /// The node's id.
    #[prost(string, tag = "1")]
    pub node_id: String,
    /// Its name.
    #[prost(string, tag = "2")]
    pub name: String,
    /// Its cluster port.
    #[prost(string, tag = "3")]
    pub listen: String,
    /// Its machine.
    #[prost(string, tag = "4")]
    pub host: String,
    /// Its zone.
    #[prost(string, tag = "5")]
    pub zone: String,
    /// Its capacity in bytes.
    #[prost(uint64, tag = "6")]
    pub capacity_bytes: u64,
    /// Its role in the Raft group: leader, voter or learner.
    #[prost(string, tag = "7")]
    pub role: String,
    /// Its number.
    #[prost(uint32, tag = "8")]
    pub number: u32,
    /// The version that it last started with.
    #[prost(string, tag = "9")]
    pub version: String,
    /// What it does in the cluster: joining, active, out or draining.
    #[prost(string, tag = "10")]
    pub state: String,
    /// Whether the node that answers can reach it.
    #[prost(bool, tag = "11")]
    pub reachable: bool,
    /// `hung` or `failing` while its disk takes no writes.
    #[prost(string, optional, tag = "13")]
    pub disk_fault: Option<String>,
    /// What it says of itself; absent where it was not asked, or did not answer in time.
    #[prost(message, optional, boxed, tag = "12")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<Box<Status>>,
    /// Its pinned public key, in hex.
    #[prost(string, tag = "20")]
    pub public_key: String,
}

/// One core. Rates and latencies cover the last 5 to 10 seconds, unless a field says otherwise.
#[derive(Clone, PartialEq, prost::Message, Serialize)]
pub struct Core {
    /// Its number.
    #[prost(uint32, tag = "1")]
    pub core: u32,
    /// Finished requests per second.
    #[prost(double, tag = "2")]
    pub requests_per_second: f64,
    /// Bytes of request bodies per second.
    #[prost(double, tag = "3")]
    pub bytes_in_per_second: f64,
    /// Bytes of responses per second, heads included.
    #[prost(double, tag = "4")]
    pub bytes_out_per_second: f64,
    /// Median latency, µs.
    #[prost(uint64, tag = "5")]
    pub p50_us: u64,
    /// 99th percentile of latency, µs.
    #[prost(uint64, tag = "6")]
    pub p99_us: u64,
    /// Share of time in which the core ran tasks.
    #[prost(double, tag = "7")]
    pub busy_share: f64,
    /// Open connections.
    #[prost(uint64, tag = "8")]
    pub connections: u64,
    /// Current length of each queue.
    #[prost(message, repeated, tag = "9")]
    pub queues: Vec<Named>,
    /// Current number of segments by class.
    #[prost(message, repeated, tag = "10")]
    pub segments: Vec<Named>,
    /// Bytes of records that are still needed.
    #[prost(uint64, tag = "11")]
    pub live_bytes: u64,
    /// Bytes that wait to be reclaimed.
    #[prost(uint64, tag = "12")]
    pub dead_bytes: u64,
    /// Finished requests since the start.
    #[prost(uint64, tag = "13")]
    pub requests_total: u64,
    /// Latency by class of operation.
    #[prost(message, repeated, tag = "14")]
    pub classes: Vec<Class>,
    /// Blobs that wait for repair by this core.
    #[prost(uint64, tag = "15")]
    pub repair_blobs: u64,
    /// Their bytes.
    #[prost(uint64, tag = "16")]
    pub repair_bytes: u64,
    /// Bytes of blobs repaired a second.
    #[prost(double, tag = "17")]
    pub repaired_per_second: f64,
    /// Blobs of this core's partitions, wherever they are, that lack shards but can lose another one.
    #[prost(uint64, tag = "18")]
    pub reduced_blobs: u64,
    /// Their bytes.
    #[prost(uint64, tag = "19")]
    pub reduced_bytes: u64,
    /// Those that can't lose another one.
    #[prost(uint64, tag = "20")]
    pub critical_blobs: u64,
    /// Their bytes.
    #[prost(uint64, tag = "21")]
    pub critical_bytes: u64,
}

/// A named number.
#[derive(Clone, PartialEq, prost::Message, Serialize)]
pub struct Named {
    /// The name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The number.
    #[prost(uint64, tag = "2")]
    pub count: u64,
}

/// The latency of a class of operations on one core.
#[derive(Clone, PartialEq, prost::Message, Serialize)]
pub struct Class {
    /// The class.
    #[prost(string, tag = "1")]
    pub class: String,
    /// Requests per second.
    #[prost(double, tag = "2")]
    pub requests_per_second: f64,
    /// Median latency, µs.
    #[prost(uint64, tag = "3")]
    pub p50_us: u64,
    /// 99th percentile of latency, µs.
    #[prost(uint64, tag = "4")]
    pub p99_us: u64,
}

/// The Raft group.
#[derive(Clone, PartialEq, prost::Message, Serialize)]
pub struct Raft {
    /// This node's role.
    #[prost(string, tag = "1")]
    pub state: String,
    /// The term.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// The last entry in the log.
    #[prost(uint64, tag = "3")]
    pub last_log: u64,
    /// The last committed entry.
    #[prost(uint64, tag = "4")]
    pub committed: u64,
    /// The last applied entry.
    #[prost(uint64, tag = "5")]
    pub applied: u64,
    /// The last entry in a snapshot.
    #[prost(uint64, tag = "6")]
    pub snapshot: u64,
}

/// The status of the node that `record` describes, with the members that it knows: none before its group has started.
pub fn gather(record: &NodeRecord, board: &Board, mut members: Vec<Member>) -> Status {
    let (raft, keys) = (board.raft(), board.keys());
    if members.is_empty() {
        members.push(Member {
            node_id: record.node_id().to_string(),
            name: record.node_name.clone(),
            listen: record.listen.clone(),
            host: record.host.clone(),
            zone: record.zone.clone(),
            capacity_bytes: record.capacity_bytes,
            number: record.number().into(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            reachable: true,
            ..Member::default()
        });
    }
    for member in &mut members {
        let number = Some(u64::from(member.number));
        let votes = raft.voters.iter().any(|voter| Some(*voter) == number);
        let role = if raft.leader == number { "leader" } else { ["learner", "voter"][usize::from(votes)] };
        role.clone_into(&mut member.role);
    }
    Status {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_id: record.cluster_id().to_string(),
        cluster_name: record.cluster_name.clone(),
        number: record.number().into(),
        uptime_ms: board.uptime().as_millis() as u64,
        waits_for: board.waits_for(),
        warnings: board.health().warnings,
        members,
        cores: (0..board.cores())
            .filter_map(|core| board.span(core).map(|span| of_core(core, &span)))
            .collect(),
        raft: Some(Raft {
            state: raft.state.to_owned(),
            term: raft.term,
            last_log: raft.last_log,
            committed: raft.committed,
            applied: raft.applied,
            snapshot: raft.snapshot,
        }),
        encryption: keys.record.map(|record| Encryption::of(record, keys.left)),
        master_keys: keys.held.into_iter().map(shown).collect(),
    }
}

impl Status {
    /// How many blobs needed the old master key at the last look of a rotation.
    pub fn keys_left(&self) -> u64 {
        self.all()
            .filter_map(|status| status.encryption.as_ref())
            .map(|encryption| encryption.left)
            .max()
            .unwrap_or(0)
    }

    /// The statuses of all nodes that have answered.
    fn all(&self) -> impl Iterator<Item = &Status> {
        [self].into_iter().chain(self.members.iter().filter_map(|member| member.status.as_deref()))
    }
}

fn of_core(core: u16, span: &Span) -> Core {
    let latest = &*span.latest;
    let nothing = CoreStats::default();
    let earlier = span.earlier.as_deref().unwrap_or(&nothing);
    // Without an earlier snapshot the window begins with the process.
    let window = span.earlier.as_ref().map_or(latest.total, |earlier| latest.at - earlier.at);
    let seconds = window.as_secs_f64().max(1e-3);
    let rate = |now: u64, then: u64| now.saturating_sub(then) as f64 / seconds;

    let mut all: Option<Histogram<u64>> = None;
    let mut classes = Vec::new();
    for latency in &latest.latency {
        let recent = since(latency, earlier);
        classes.push(Class {
            class: latency.class.to_owned(),
            requests_per_second: recent.len() as f64 / seconds,
            p50_us: recent.value_at_quantile(0.5),
            p99_us: recent.value_at_quantile(0.99),
        });
        match &mut all {
            Some(all) => drop(all.add(&recent)),
            None => all = Some(recent),
        }
    }
    let quantile = |at: f64| all.as_ref().map_or(0, |all| all.value_at_quantile(at));
    let total = latest.total.saturating_sub(earlier.total).as_secs_f64();
    let busy = latest.busy.saturating_sub(earlier.busy).as_secs_f64();
    Core {
        core: u32::from(core),
        requests_per_second: rate(finished(latest), finished(earlier)),
        bytes_in_per_second: rate(latest.bytes_in, earlier.bytes_in),
        bytes_out_per_second: rate(latest.bytes_out, earlier.bytes_out),
        p50_us: quantile(0.5),
        p99_us: quantile(0.99),
        busy_share: if total > 0.0 { (busy / total).min(1.0) } else { 0.0 },
        connections: latest.connections_open,
        queues: named(&latest.queues),
        segments: named(&latest.segments),
        live_bytes: latest.live_bytes,
        dead_bytes: latest.dead_bytes,
        requests_total: finished(latest),
        repair_blobs: latest.repair.waiting.blobs,
        repair_bytes: latest.repair.waiting.bytes,
        repaired_per_second: rate(latest.repair.repaired.bytes, earlier.repair.repaired.bytes),
        reduced_blobs: latest.repair.reduced.blobs,
        reduced_bytes: latest.repair.reduced.bytes,
        critical_blobs: latest.repair.critical.blobs,
        critical_bytes: latest.repair.critical.bytes,
        classes,
    }
}

/// The latencies that a class recorded since an earlier snapshot.
fn since(latency: &Latency, earlier: &CoreStats) -> Histogram<u64> {
    let mut recent = latency.histogram.clone();
    if let Some(before) = earlier.latency.iter().find(|before| before.class == latency.class)
        && recent.subtract(&before.histogram).is_err()
    {
        // The histograms don't match; then all latencies since the start are the better answer.
        recent.clone_from(&latency.histogram);
    }
    recent
}

fn finished(stats: &CoreStats) -> u64 {
    stats.requests.iter().map(|request| request.count).sum()
}

fn named(pairs: &[(&'static str, u64)]) -> Vec<Named> {
    pairs.iter().map(|(name, count)| Named { name: (*name).to_owned(), count: *count }).collect()
}

/// The status as text for people.
pub fn table(status: &Status) -> String {
    let mut out = String::new();
    let ready = match status.waits_for.as_slice() {
        [] => "ready".to_owned(),
        waits => format!("waits for {}", waits.join(", ")),
    };
    let hours = status.uptime_ms as f64 / 3_600_000.0;
    // Writing to a String can't fail.
    let _ = writeln!(
        out,
        "cluster {} ({}), hamster {}, {ready}, up {hours:.1} h",
        status.cluster_name, status.cluster_id, status.version
    );
    if let Some(raft) = &status.raft {
        let _ = writeln!(
            out,
            "raft    {} in term {}, log {}, committed {}, applied {}, snapshot {}",
            if raft.state.is_empty() { "starting" } else { &raft.state },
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
        "reached by",
        "behind",
        "req/s",
        "GB/s in",
        "GB/s out",
        "busy",
        "live",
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

/// The nodes that are not ready, and the warnings of all nodes that have answered.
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

/// How the cluster encrypts, and which nodes can't take part in it.
fn keys(out: &mut String, status: &Status) {
    let Some(Encryption { master, retiring, .. }) = &status.encryption else { return };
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

/// Blobs that are not as wide as they should be, and what is left to repair on all nodes that have answered, if anything.
fn repair(out: &mut String, status: &Status) {
    let sum = |value: fn(&Core) -> u64| status.cores.iter().map(value).sum::<u64>();
    for (name, blobs, left) in [
        ("reduced", sum(|core| core.reduced_blobs), sum(|core| core.reduced_bytes)),
        ("CRITICAL", sum(|core| core.critical_blobs), sum(|core| core.critical_bytes)),
    ] {
        if blobs > 0 {
            let _ = writeln!(out, "\nwidth   {name}: {blobs} blobs, {}", bytes(left));
        }
    }
    let cores = || status.all().flat_map(|node| &node.cores);
    let (blobs, left) =
        cores().fold((0, 0), |(blobs, left), core| (blobs + core.repair_blobs, left + core.repair_bytes));
    if blobs > 0 {
        let rate: f64 = cores().map(|core| core.repaired_per_second).sum();
        let eta =
            if rate > 0.0 { format!(", {:.0} min left", left as f64 / rate / 60.0) } else { String::new() };
        let _ = writeln!(out, "\nrepair  {blobs} blobs, {}, {}/s{eta}", bytes(left), bytes(rate as u64));
    }
}

fn member_row(status: &Status, member: &Member) -> Vec<String> {
    // Whoever answers says nothing of itself in its own row.
    let own = member.status.as_deref().unwrap_or(status);
    let answers = member.status.is_some() || status.number == member.number;
    let cores = if answers { &own.cores[..] } else { &[] };
    let sum = |value: fn(&Core) -> f64| {
        if answers { format!("{:.3}", cores.iter().map(value).sum::<f64>()) } else { "-".to_owned() }
    };
    let others = |other: &&Status| other.number != member.number;
    let witnesses: Vec<&Status> = status.all().filter(others).collect();
    let reaches = |witness: &&&Status| {
        witness.members.iter().any(|seen| seen.number == member.number && seen.reachable)
    };
    let committed = status.raft.as_ref().map_or(0, |raft| raft.committed);
    let applied = own.raft.as_ref().map_or(0, |raft| raft.applied);
    let seen = match witnesses.len() {
        0 => "-".to_owned(),
        all => format!("{} of {all}", witnesses.iter().filter(reaches).count()),
    };
    let unless_silent = |text: String| if answers { text } else { "-".to_owned() };
    vec![
        member.number.to_string(),
        member.name.clone(),
        member.node_id.clone(),
        member.listen.clone(),
        member.host.clone(),
        member.zone.clone(),
        bytes(member.capacity_bytes),
        member.version.clone(),
        member.role.clone(),
        match &member.disk_fault {
            Some(fault) => format!("disk {fault}"),
            None if member.reachable || member.state != "active" => member.state.clone(),
            None => "down".to_owned(),
        },
        seen,
        unless_silent(committed.saturating_sub(applied).to_string()),
        unless_silent(format!("{:.0}", cores.iter().map(|core| core.requests_per_second).sum::<f64>())),
        sum(|core| core.bytes_in_per_second / 1e9),
        sum(|core| core.bytes_out_per_second / 1e9),
        unless_silent(format!(
            "{:.0} %",
            100.0 * cores.iter().map(|core| core.busy_share).sum::<f64>() / cores.len().max(1) as f64
        )),
        unless_silent(bytes(cores.iter().map(|core| core.live_bytes).sum())),
    ]
}

fn core_row(core: &Core) -> Vec<String> {
    let list = |list: &[Named]| match list {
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
        format!("{:.0} %", core.busy_share * 100.0),
        core.connections.to_string(),
        list(&core.queues),
        list(&core.segments),
        bytes(core.live_bytes),
        bytes(core.dead_bytes),
    ]
}

/// Left-aligned columns, two spaces apart, as wide as their longest cell.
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
mod tests;
