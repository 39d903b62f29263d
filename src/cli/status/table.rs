//! Formats the status report as text.

use std::time::Duration;

use super::page::Page;
use crate::health::RECENT_ERROR;
use crate::health::Severity;
use crate::health::report::{
    Core, Drive, DriveState, Encryption, Job, Member, MemberState, Status, json_name,
};
use crate::text::{bytes, counted, duration};

const DRIVE_HEADS: [&str; 8] = [
    "node", "drive", "path", "state", "shards", "used", "free", "capacity",
];

/// Formats the status: the verdict, the data, the members and their drives, the jobs, and this node's cores.
pub fn table(status: &Status) -> String {
    let mut page = Page::default();
    health(&mut page, status);
    page.0.push('\n');
    data(&mut page, status);
    cluster(&mut page, status);
    keys(&mut page, status);
    let heads = [
        "member", "name", "host", "zone", "role", "state", "seen by", "contact", "used", "capacity",
    ];
    page.table(
        heads,
        status
            .members
            .iter()
            .map(|member| member_row(status, member)),
    );
    let has_problem = |drive: &Drive| {
        drive.fault.is_some()
            || drive.full
            || drive.slow
            || drive.unstable
            || drive.corrupting
            || drive.state() != DriveState::Active
    };
    if status
        .members
        .iter()
        .any(|member| member.drives.len() > 1 || member.drives.iter().any(has_problem))
    {
        let rows = status
            .members
            .iter()
            .flat_map(|member| member.drives.iter().map(|it| drive_row(member, it)));
        page.table(DRIVE_HEADS, rows);
    }
    drive_counts(&mut page, &status.members, |drive| {
        drive.slow || drive.counts.is_some_and(|it| it.has_faults())
    });
    // The planner is busy whenever one of its jobs is.
    let is_shown = |job: &&Job| {
        job.running && job.name != "planner" || job.error_within(RECENT_ERROR).is_some()
    };
    jobs(
        &mut page,
        status,
        &status.jobs.iter().filter(is_shown).collect::<Vec<_>>(),
    );
    let heads = [
        "node",
        "cluster port",
        "version",
        "lag",
        "req/s",
        "GB/s in",
        "GB/s out",
        "busy",
    ];
    page.table(
        heads,
        status.members.iter().map(|member| load_row(status, member)),
    );
    let heads = [
        "core", "req/s", "GB/s in", "GB/s out", "p50 ms", "p99 ms", "busy", "conns", "queued",
        "live", "dead",
    ];
    page.table(heads, status.cores.iter().map(core_row));
    page.0
}

/// Formats the drives of one member, with their counts and serial numbers.
pub fn drives_of(member: &Member) -> String {
    let mut page = Page::default();
    page.table(
        DRIVE_HEADS,
        member.drives.iter().map(|drive| drive_row(member, drive)),
    );
    drive_counts(&mut page, std::slice::from_ref(member), |_| true);
    for drive in &member.drives {
        let serial = drive
            .serial
            .as_ref()
            .map(|serial| format!("serial number {serial}"));
        for text in serial.iter().chain(&drive.cause) {
            page.paragraph(&format!("drive {}", drive.number), text);
        }
    }
    page.0.trim_start().to_owned()
}

/// Formats all jobs, each with its last error.
pub fn all_jobs(status: &Status) -> String {
    let mut page = Page::default();
    jobs(&mut page, status, &status.jobs.iter().collect::<Vec<_>>());
    for job in &status.jobs {
        if let (Some(error), Some(age_ms)) = (&job.last_error, job.last_error_age_ms) {
            let age = duration(Duration::from_millis(age_ms));
            page.paragraph("error", &format!("{}, {age} ago: {error}", job.name));
        }
    }
    for member in status
        .members
        .iter()
        .filter(|member| member.is_counted() && status.of(member).is_none())
    {
        page.paragraph(
            "note",
            &format!(
                "{} did not respond, so its jobs are not counted",
                member.name
            ),
        );
    }
    page.0.trim_start().to_owned()
}

fn health(page: &mut Page, status: &Status) {
    page.paragraph("health", &json_name(status.health.status()));
    for check in &status.health.checks {
        let label = if check.status() == Severity::Ok {
            "note".to_owned()
        } else {
            json_name(check.status())
        };
        page.paragraph(&format!("  {label}"), &check.message);
        page.paragraph("", &format!("next: {}", check.next_step));
    }
}

fn data(page: &mut Page, status: &Status) {
    let data = &status.data;
    let scope = if data.tolerates.drives > 0 {
        " (drives: of object data, not of metadata)"
    } else {
        ""
    };
    page.paragraph("tolerates", &format!("{}{scope}", data.tolerates));
    let used = bytes(data.used_bytes);
    let free = bytes(data.free_bytes);
    let usable = bytes(data.usable_bytes);
    page.paragraph(
        "space",
        &format!(
            "{used} used, {free} free, room for {usable} of objects, profile {}",
            data.profile
        ),
    );
    let buckets = counted(data.buckets, "bucket");
    let objects = counted(data.objects, "object");
    page.paragraph(
        "data",
        &format!("{buckets}, {objects}, {}", bytes(data.object_bytes)),
    );
    let states = data.by_state().filter(|(_, count)| count.blobs > 0);
    let states: Vec<String> = states
        .map(|(state, count)| format!("{} {state}", count.blobs))
        .collect();
    if !states.is_empty() {
        page.paragraph("blobs", &states.join(", "));
    }
}

fn cluster(page: &mut Page, status: &Status) {
    page.paragraph(
        "cluster",
        &format!(
            "{} ({}), generation {}",
            status.cluster_name, status.cluster_id, status.generation
        ),
    );
    let own = status
        .members
        .iter()
        .find(|member| member.number == status.number);
    let name = own.map_or("", |member| &member.name);
    let io = json_name(status.io());
    let ready = if status.waits_for.is_empty() {
        "ready"
    } else {
        "not ready"
    };
    let uptime = duration(Duration::from_millis(status.uptime_ms));
    page.paragraph(
        "node",
        &format!(
            "{name}, hamster {} on {io}, {ready}, up {uptime}",
            status.version
        ),
    );
    if let Some(raft) = &status.raft {
        let role = json_name(raft.state());
        let term = raft.term;
        let log = format!(
            "log {}, committed {}, applied {}",
            raft.last_log, raft.committed, raft.applied
        );
        page.paragraph(
            "raft",
            &format!("{role} in term {term}, {log}, snapshot {}", raft.snapshot),
        );
    }
}

/// Writes the encryption state, and the nodes that lack a required master key.
fn keys(page: &mut Page, status: &Status) {
    let Some(Encryption {
        master_key: master,
        retiring_key: retiring,
        ..
    }) = &status.encryption
    else {
        return;
    };
    let mut text = format!("AES-256-GCM, master key {master}");
    if !retiring.is_empty() {
        text.push_str(&format!(
            ", replaces {retiring}: {} blobs left",
            status.keys_left()
        ));
    }
    page.paragraph("keys", &text);
    for member in &status.members {
        let lacks = |key: &&String| {
            !key.is_empty()
                && status
                    .of(member)
                    .is_some_and(|it| !it.master_keys.contains(key))
        };
        for key in [master, retiring].into_iter().filter(lacks) {
            page.paragraph(
                "keys",
                &format!(
                    "{} LACKS the master key {key}: start it with that key",
                    member.name
                ),
            );
        }
    }
}

fn member_row(status: &Status, member: &Member) -> [String; 10] {
    let observers: Vec<&Status> = status
        .all()
        .filter(|other| other.number != member.number)
        .collect();
    let reaches = |observer: &&&Status| {
        observer
            .members
            .iter()
            .any(|seen| seen.number == member.number && seen.reachable)
    };
    [
        member.number.to_string(),
        member.name.clone(),
        member.host.clone(),
        member.zone.clone(),
        json_name(member.role()),
        match member.disk_fault {
            _ if member.detached => "detached".to_owned(),
            Some(_) => format!("disk {}", json_name(member.disk_fault())),
            None if member.reachable || member.state() != MemberState::Active => {
                json_name(member.state())
            }
            None => "down".to_owned(),
        },
        match observers.len() {
            0 => "-".to_owned(),
            all => format!("{} of {all}", observers.iter().filter(reaches).count()),
        },
        match member.last_contact_ms {
            _ if member.reachable => "now".to_owned(),
            Some(ms) => format!("{} ago", duration(Duration::from_millis(ms))),
            None => "-".to_owned(),
        },
        bytes(member.drives.iter().map(|drive| drive.used_bytes).sum()),
        bytes(member.capacity_bytes),
    ]
}

fn drive_row(member: &Member, drive: &Drive) -> [String; 8] {
    let condition = match drive.fault {
        _ if !member.reachable => Some("down".to_owned()),
        Some(_) => Some(json_name(drive.fault())),
        None if drive.corrupting => Some("corrupting".to_owned()),
        None if !drive.verified => Some("unverified".to_owned()),
        None if drive.unstable => Some("unstable".to_owned()),
        None if drive.slow => Some("slow".to_owned()),
        None => drive.full.then(|| "full".to_owned()),
    };
    [
        member.name.clone(),
        drive.number.to_string(),
        drive.path.clone(),
        match (drive.state(), condition) {
            (DriveState::Active, Some(condition)) => condition,
            (state, Some(condition)) => format!("{}, {condition}", json_name(state)),
            (state, None) => json_name(state),
        },
        drive.shards.to_string(),
        bytes(drive.used_bytes),
        drive.free_bytes.map_or("-".to_owned(), bytes),
        bytes(drive.capacity_bytes),
    ]
}

/// Lists the counts and the latency of some drives.
fn drive_counts(page: &mut Page, members: &[Member], is_shown: impl Fn(&Drive) -> bool) {
    let millis = |micros: Option<u64>| {
        micros.map_or("-".to_owned(), |micros| {
            format!("{:.1}", micros as f64 / 1e3)
        })
    };
    let mut rows = Vec::new();
    for member in members {
        for drive in &member.drives {
            let Some(counts) = drive.counts.filter(|_| is_shown(drive)) else {
                continue;
            };
            rows.push([
                member.name.clone(),
                drive.number.to_string(),
                drive.device.clone().unwrap_or("-".to_owned()),
                (counts.read_errors + counts.write_errors).to_string(),
                counts.corrupt_shards.to_string(),
                counts.hangs.to_string(),
                counts.slow_operations.to_string(),
                millis(counts.read_latency_us),
                millis(counts.write_latency_us),
            ]);
        }
    }
    if !rows.is_empty() {
        let heads = [
            "node", "drive", "device", "errors", "corrupt", "hangs", "slow", "read ms", "write ms",
        ];
        page.table(heads, rows);
    }
}

fn jobs(page: &mut Page, status: &Status, jobs: &[&Job]) {
    let row = |job: &&Job| {
        let pending = status
            .data
            .pending
            .by_reason()
            .find(|(reason, _)| *reason == job.name);
        [
            job.name.clone(),
            if job.running { "running" } else { "idle" }.to_owned(),
            format!("{} ({})", job.done_blobs, bytes(job.done_bytes)),
            match (pending, job.fraction) {
                (Some((_, left)), _) if left.blobs > 0 => {
                    format!("{} ({})", left.blobs, bytes(left.bytes))
                }
                (_, Some(fraction)) => format!("{:.0} %", 100.0 * (1.0 - fraction)),
                _ => "-".to_owned(),
            },
            format!("{}/s", bytes(job.bytes_per_second as u64)),
            job.eta_seconds
                .map_or("-".to_owned(), |eta| duration(Duration::from_secs(eta))),
            job.errors.to_string(),
        ]
    };
    if !jobs.is_empty() {
        page.table(
            ["job", "state", "done", "left", "rate", "ETA", "errors"],
            jobs.iter().map(row),
        );
    }
}

fn load_row(status: &Status, member: &Member) -> [String; 8] {
    let load = |own: &Status| {
        // `sum` of nothing is -0.0.
        let total = |value: fn(&Core) -> f64| {
            own.cores
                .iter()
                .map(value)
                .fold(0.0, |sum, next| sum + next)
        };
        let committed = status.raft.as_ref().map_or(0, |raft| raft.committed);
        [
            committed
                .saturating_sub(own.raft.as_ref().map_or(0, |raft| raft.applied))
                .to_string(),
            format!("{:.0}", total(|core| core.requests_per_second)),
            format!("{:.3}", total(|core| core.bytes_in_per_second / 1e9)),
            format!("{:.3}", total(|core| core.bytes_out_per_second / 1e9)),
            format!(
                "{:.0} %",
                100.0 * total(|core| core.utilization) / own.cores.len().max(1) as f64
            ),
        ]
    };
    let [lag, requests, received, sent, busy] = status
        .of(member)
        .map_or_else(|| ["-"; 5].map(str::to_owned), load);
    [
        member.name.clone(),
        member.listen.clone(),
        member.version.clone(),
        lag,
        requests,
        received,
        sent,
        busy,
    ]
}

fn core_row(core: &Core) -> [String; 11] {
    [
        core.core.to_string(),
        format!("{:.0}", core.requests_per_second),
        format!("{:.3}", core.bytes_in_per_second / 1e9),
        format!("{:.3}", core.bytes_out_per_second / 1e9),
        format!("{:.2}", core.p50_us as f64 / 1e3),
        format!("{:.2}", core.p99_us as f64 / 1e3),
        format!("{:.0} %", core.utilization * 100.0),
        core.connections.to_string(),
        core.queues
            .iter()
            .map(|queue| queue.count)
            .sum::<u64>()
            .to_string(),
        bytes(core.live_bytes),
        bytes(core.dead_bytes),
    ]
}

#[cfg(test)]
mod tests {
    use super::super::page::WIDTH;
    use super::*;
    use crate::health::report::examples::{cluster, kill, report};
    use crate::health::report::{Count, DiskFault};
    use crate::health::verdict;

    #[test]
    fn the_table_leads_with_the_verdict_and_shows_the_reachability_and_load_of_each_member() {
        let mut status = cluster(3);
        kill(&mut status, 2);
        report(&mut status, 1).cores = vec![
            Core {
                requests_per_second: 200.0,
                ..Core::default()
            };
            2
        ];
        status.data.critical = Count { blobs: 6, bytes: 6 };
        status.health = verdict(&status);
        let text = table(&status);
        let row = |start: &str| {
            text.lines()
                .find(|line| line.starts_with(start))
                .unwrap()
                .to_owned()
        };
        assert!(
            text.starts_with("health    ERROR\n  ERROR   critical: 6 blobs"),
            "{text}"
        );
        assert!(
            row("2 ").contains("1 of 1") && row("n2 ").contains(" 400 "),
            "{text}"
        );
        assert!(
            row("3 ").contains("1 of 2") && row("3 ").contains(" down "),
            "{text}"
        );
        assert!(
            text.contains(" on io_uring, ready") && !text.contains("path"),
            "{text}"
        );
    }

    #[test]
    fn long_names_paths_and_errors_fit_the_width() {
        let mut status = cluster(3);
        for member in &mut status.members {
            member.name = "n".repeat(200) + "-end";
            member.host = "h".repeat(200);
            member.zone = "z".repeat(200);
            member.drives[0].path = "/é".repeat(200);
            member.drives[0].set_fault(DiskFault::Missing);
        }
        let error = Some(format!("\x1b[2J{}", "k".repeat(1000)));
        status.jobs.push(Job {
            last_error: error,
            last_error_age_ms: Some(0),
            ..Job::default()
        });
        status.health = verdict(&status);
        let text = table(&status) + &all_jobs(&status);
        assert!(
            text.lines().all(|line| line.chars().count() <= WIDTH) && !text.contains('\x1b'),
            "{text}"
        );
        assert!(
            text.contains("n-end  h") && text.contains("  missing  "),
            "{text}"
        );
    }
}
