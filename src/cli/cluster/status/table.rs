//! Formats the status report as text.

use std::time::Duration;

use hamster_node::health::report::{
    Class, Core, Drive, DriveState, Encryption, IoBackend, Job, Member, MemberState, Status,
    WritePath, json_name,
};
use hamster_node::health::{RECENT_ERROR, Severity};
use hamster_node::telemetry::stats::REPAIR_JOB;
use hamster_node::text::{bytes, counted, duration};

use super::findings::write_health;
use super::page::Page;
use super::rules::{self, write_rules};

const NODE_HEADS: [&str; 10] = [
    "node", "host", "zone", "role", "state", "used", "capacity", "req/s", "traffic", "busy",
];
const CORE_HEADS: [&str; 11] = [
    "core", "req/s", "in/s", "out/s", "p50 ms", "p99 ms", "busy", "conns", "queued", "live", "dead",
];
const JOB_HEADS: [&str; 7] = ["job", "state", "done", "left", "rate", "ETA", "errors"];
const DRIVE_HEADS: [&str; 8] = [
    "node", "drive", "path", "state", "shards", "used", "free", "capacity",
];

const CLASSED_DRIVE_HEADS: [&str; 9] = [
    "node", "drive", "class", "path", "state", "shards", "used", "free", "capacity",
];
const CLASS_HEADS: [&str; 8] = [
    "class",
    "drives",
    "used",
    "free",
    "room",
    "profile",
    "small",
    "tolerates",
];

/// Which drives and rules `status` lists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ListedRows {
    All,
    /// Only the drives and rules that have a problem, to save space on the screen.
    Faulty,
}

/// Writes the status: the verdict, the data, the nodes and their drives, the rules and the jobs.
pub fn write_status(page: &mut Page, status: &Status, listed: ListedRows) {
    write_health(page, &status.health);

    page.text.push('\n');
    write_data(page, status);
    write_cluster(page, status);
    write_write_paths(page, status);
    write_keys(page, status);
    write_classes(page, &status.data.classes);

    let members = &status.members;
    let mut by_name: Vec<&Member> = members.iter().collect();

    // Sort by length first, so that node2 comes before node10.
    by_name.sort_by_key(|member| (member.name.len(), &member.name));
    let member_rows = by_name.into_iter().map(|member| {
        let is_faulty = !member.reachable || member.disk_fault.is_some();
        (
            node_row(status, member),
            is_faulty.then_some(Severity::Error),
        )
    });
    page.marked_table(NODE_HEADS, member_rows);

    if members.iter().any(has_notable_drives) {
        write_drives(page, members, listed);
    }
    write_drive_counts(page, members, |drive| {
        drive.slow || drive.counts.is_some_and(|counts| counts.has_faults())
    });

    write_rules(
        page,
        status
            .rules
            .iter()
            .filter(|rule| listed == ListedRows::All || rules::has_problem(rule)),
    );
    let notable_jobs: Vec<&Job> = status.jobs.iter().filter(|job| is_notable(job)).collect();
    write_jobs(page, status, &notable_jobs);
}

/// Writes a row for each core of these nodes.
pub fn write_cores(page: &mut Page, status: &Status, members: &[&Member]) {
    let mut rows = Vec::new();
    for member in members {
        let cores = status
            .of(member)
            .into_iter()
            .flat_map(|report| &report.cores);
        rows.extend(cores.map(|core| core_row(member, core)));
    }
    page.table(CORE_HEADS, rows);
    for member in members.iter().filter(|member| status.of(member).is_none()) {
        let note = format!(
            "{} did not respond, so its cores are not shown",
            member.name
        );
        page.paragraph("note", &note);
    }
}

fn write_classes(page: &mut Page, classes: &[Class]) {
    if classes.is_empty() {
        return;
    }

    let rows = classes.iter().map(|class| {
        let mut profile = class.profile.clone().unwrap_or("-".to_owned());
        if let Some(narrowed) = &class.narrowed_profile {
            profile += &format!(", now {narrowed}");
        }

        let row = [
            class.name.clone(),
            class.drives.to_string(),
            bytes(class.used_bytes),
            bytes(class.free_bytes),
            class.usable_bytes.map_or("shared".to_owned(), bytes),
            profile,
            class.small_profile.clone().unwrap_or("-".to_owned()),
            format!(
                "{} or {}",
                counted(class.tolerates.drives, "drive"),
                counted(class.tolerates.nodes, "node")
            ),
        ];
        (row, (class.spilled.blobs > 0).then_some(Severity::Warn))
    });
    page.marked_table(CLASS_HEADS, rows);
}

/// A drive with its member, and the colour of its row.
type ListedDrive<'a> = (&'a Member, &'a Drive, Option<Severity>);

fn write_drives(page: &mut Page, members: &[Member], listed: ListedRows) {
    let mut drives = Vec::new();
    for member in members {
        for drive in &member.drives {
            if drive.fault.is_some() || drive.corrupting {
                drives.push((member, drive, Some(Severity::Error)));
            } else if has_problem(drive) {
                drives.push((member, drive, Some(Severity::Warn)));
            } else if listed == ListedRows::All {
                drives.push((member, drive, None));
            }
        }
    }

    if !drives.is_empty() {
        write_drive_table(page, &drives);
    }
}

/// Writes a table of drives, with a column for their class if any has one.
fn write_drive_table(page: &mut Page, drives: &[ListedDrive<'_>]) {
    if drives.iter().all(|(_, drive, _)| drive.class.is_none()) {
        let rows = drives
            .iter()
            .map(|(member, drive, mark)| (drive_row(member, drive), *mark));
        page.marked_table(DRIVE_HEADS, rows);
        return;
    }

    let rows = drives.iter().map(|(member, drive, mark)| {
        let [node, number, path, state, shards, used, free, capacity] = drive_row(member, drive);
        let class = drive.class.clone().unwrap_or("-".to_owned());
        let row = [
            node, number, class, path, state, shards, used, free, capacity,
        ];
        (row, *mark)
    });
    page.marked_table(CLASSED_DRIVE_HEADS, rows);
}

/// Whether the table of drives would add anything to the member's own row.
fn has_notable_drives(member: &Member) -> bool {
    member.drives.len() > 1 || member.drives.iter().any(has_problem)
}

fn has_problem(drive: &Drive) -> bool {
    drive.fault.is_some()
        || drive.opening
        || drive.full
        || drive.slow
        || drive.unstable
        || drive.corrupting
        || drive.state() != DriveState::Active
}

/// Whether `status` lists the job: it is running, or has failed recently.
fn is_notable(job: &Job) -> bool {
    // The job `REPAIR_JOB` plans the work of the other repair jobs, and runs whenever one of them does, so its row
    // would add nothing.
    let is_working = job.running && job.name != REPAIR_JOB;
    is_working || job.error_within(RECENT_ERROR).is_some()
}

/// Formats the drives of one member, with their counts and serial numbers.
pub fn drives_of(member: &Member) -> String {
    let mut page = Page::default();
    let drives: Vec<_> = member
        .drives
        .iter()
        .map(|drive| (member, drive, None))
        .collect();
    write_drive_table(&mut page, &drives);
    write_drive_counts(&mut page, std::slice::from_ref(member), |_| true);

    for drive in &member.drives {
        let label = format!("drive {}", drive.number);
        if let Some(serial) = &drive.serial {
            page.paragraph(&label, &format!("serial number {serial}"));
        }
        if let Some(cause) = &drive.cause {
            page.paragraph(&label, cause);
        }
        if let Some(step) = &drive.next_step {
            page.paragraph(&label, &format!("next: {step}"));
        }
    }
    page.text.trim_start().to_owned()
}

/// Formats the jobs, each with its last error. An idle job with nothing to report is listed only if `shows_idle` is
/// set.
pub fn jobs(status: &Status, shows_idle: bool) -> String {
    let mut page = Page::default();
    let has_work_left = |job: &Job| {
        let mut pending = status.data.pending.by_reason();
        pending.any(|(reason, count)| reason == job.name && count.blobs > 0)
    };

    let (listed, idle): (Vec<&Job>, Vec<&Job>) = status
        .jobs
        .iter()
        .partition(|job| shows_idle || job.running || job.errors > 0 || has_work_left(job));
    write_jobs(&mut page, status, &listed);
    if !idle.is_empty() {
        page.text.push('\n');
        page.paragraph(
            "idle",
            &format!("{}, which --all lists", counted(idle.len() as u64, "job")),
        );
    }

    for job in &status.jobs {
        if let (Some(error), Some(age_ms)) = (&job.last_error, job.last_error_age_ms) {
            let age = duration(Duration::from_millis(age_ms));
            page.paragraph("error", &format!("{}, {age} ago: {error}", job.name));
        }
    }

    if !status.data.is_current {
        page.paragraph(
            "note",
            "jobs wait while this node has no quorum: see `hamster status`",
        );
    } else if status.data.stuck.blobs > 0 {
        page.paragraph(
            "note",
            "some objects cannot be repaired or moved now: see `hamster status`",
        );
    }

    for member in &status.members {
        if member.is_counted() && status.of(member).is_none() {
            let note = format!(
                "{} did not respond, so its jobs are not counted",
                member.name
            );
            page.paragraph("note", &note);
        }
    }
    page.text.trim_start().to_owned()
}

/// Writes where the metadata is stored, and the time since the last check on the node that was checked least recently.
fn write_metadata(page: &mut Page, status: &Status) {
    let reports = status.members.iter().filter_map(|member| status.of(member));
    let nodes: Vec<_> = reports
        .filter_map(|report| report.metadata.as_ref())
        .collect();

    let mut text = match nodes.len() {
        0 => return,
        1 => "in 1 data directory".to_owned(),
        count => format!("in {count} data directories"),
    };
    let drives: usize = nodes.iter().map(|node| node.copies.len()).sum();
    if drives > 0 {
        text += &format!(" and on {}", counted(drives as u64, "drive"));
    }

    let ages: Option<Vec<u64>> = nodes.iter().map(|node| node.check_age_ms).collect();
    match ages.and_then(|ages| ages.into_iter().max()) {
        Some(ms) => text += &format!(", checked {} ago", duration(Duration::from_secs(ms / 1000))),
        None => text += ", not checked yet",
    }
    page.paragraph("metadata", &text);
}

fn write_data(page: &mut Page, status: &Status) {
    let data = &status.data;
    page.paragraph("tolerates", &data.tolerates.to_string());
    write_metadata(page, status);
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

    let has_other_profile = |class: &Class| {
        class
            .profile
            .as_ref()
            .is_some_and(|own| *own != data.profile)
    };
    if let Some(class) = data.classes.iter().find(|class| has_other_profile(class)) {
        page.paragraph(
            "",
            &format!(
                "this estimate assumes that the drives of the class {} hold objects of that class; objects that \
                 overflow to those drives keep the profile {}, so a different amount of them fits",
                class.name, data.profile
            ),
        );
    }

    let buckets = counted(data.buckets, "bucket");
    let objects = counted(data.objects, "object");
    page.paragraph(
        "data",
        &format!("{buckets}, {objects}, {}", bytes(data.object_bytes)),
    );
    if let Some(history) = &data.history {
        let buckets = counted(history.buckets, "bucket");
        page.paragraph("history", &format!("{} in {buckets}", bytes(history.bytes)));
    }
}

fn write_cluster(page: &mut Page, status: &Status) {
    page.paragraph(
        "cluster",
        &format!("{} ({})", status.cluster_name, status.cluster_id),
    );

    let own_member = status.member(status.number);
    let name = own_member.map_or("", |member| &member.name);
    let io = match status.io() {
        IoBackend::Glommio => "glommio",
        IoBackend::IoUring => "io_uring with its own executor",
        IoBackend::Epoll => "epoll with its own executor",
    };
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

/// The maximum number of drives that are listed by name as using threads.
const NAMED_DRIVES_MAX: usize = 3;

/// Writes which I/O interface the drives use for writes. If they use both, lists the drives that use threads.
fn write_write_paths(page: &mut Page, status: &Status) {
    let mut on_ring = 0_u64;
    let mut on_threads = Vec::new();
    for member in &status.members {
        for drive in &member.drives {
            match drive.write_path.map(WritePath::try_from) {
                Some(Ok(WritePath::IoUring)) => on_ring += 1,
                Some(Ok(WritePath::Threads)) => {
                    on_threads.push(format!("drive {} of {}", drive.number, member.name));
                }
                Some(Err(_)) | None => {}
            }
        }
    }

    let ring = format!("through io_uring on {}", counted(on_ring, "drive"));
    let text = match (on_ring, on_threads.len()) {
        (0, 0) => return,
        (_, 0) => ring,
        (0, count) => format!("through threads on {}", counted(count as u64, "drive")),
        (_, count) if count <= NAMED_DRIVES_MAX => {
            format!("{ring}, through threads on {}", on_threads.join(", "))
        }
        (_, count) => format!("{ring}, through threads on {count}, which --json lists"),
    };
    page.paragraph("writes", &text);
}

/// Writes the encryption state, and the nodes that are missing a required master key.
fn write_keys(page: &mut Page, status: &Status) {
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
            ", replaces {retiring}: {} objects or parts left",
            status.keys_left()
        ));
    }
    page.paragraph("keys", &text);

    for member in &status.members {
        // Skip a node that is not ready, because its health finding already mentions the key.
        let Some(report) = status
            .of(member)
            .filter(|report| report.waits_for.is_empty())
        else {
            continue;
        };
        for key in [master, retiring] {
            if !key.is_empty() && !report.master_keys.contains(key) {
                let name = &member.name;
                page.paragraph(
                    "keys",
                    &format!("{name} is MISSING the master key {key}: start it with that key"),
                );
            }
        }
    }
}

fn node_row(status: &Status, member: &Member) -> [String; 10] {
    let [requests, traffic, busy] = match status.of(member) {
        Some(report) => load_cells(&report.cores),
        None => ["-"; 3].map(str::to_owned),
    };
    [
        member.name.clone(),
        member.host.clone(),
        member.zone.clone(),
        json_name(member.role()),
        node_state(status, member),
        bytes(member.drives.iter().map(|drive| drive.used_bytes).sum()),
        bytes(member.capacity_bytes),
        requests,
        traffic,
        busy,
    ]
}

fn node_state(status: &Status, member: &Member) -> String {
    let is_waiting = status
        .of(member)
        .is_some_and(|report| !report.waits_for.is_empty());
    if member.detached {
        "detached".to_owned()
    } else if member.disk_fault.is_some() {
        format!("disk {}", json_name(member.disk_fault()))
    } else if member.state() != MemberState::Active {
        json_name(member.state())
    } else if !member.reachable {
        "down".to_owned()
    } else if is_waiting {
        "not ready".to_owned()
    } else {
        "active".to_owned()
    }
}

fn drive_row(member: &Member, drive: &Drive) -> [String; 8] {
    [
        member.name.clone(),
        drive.number.to_string(),
        drive.path.clone(),
        drive_state(member, drive),
        drive.shards.to_string(),
        bytes(drive.used_bytes),
        drive.free_bytes.map_or("-".to_owned(), bytes),
        bytes(drive.capacity_bytes),
    ]
}

fn drive_state(member: &Member, drive: &Drive) -> String {
    match (drive.state(), worst_condition(member, drive)) {
        (DriveState::Active, Some(condition)) => condition,
        (state, Some(condition)) => format!("{}, {condition}", json_name(state)),
        (state, None) => json_name(state),
    }
}

/// Returns the most serious problem of a drive, if it has any.
fn worst_condition(member: &Member, drive: &Drive) -> Option<String> {
    let condition = if !member.reachable {
        "down"
    } else if member.shares_fault_with(drive) {
        return Some(format!("node's disk {}", json_name(drive.fault())));
    } else if drive.fault.is_some() {
        return Some(json_name(drive.fault()));
    } else if drive.opening {
        "opening"
    } else if drive.corrupting {
        "corrupting"
    } else if !drive.verified {
        "unverified"
    } else if drive.unstable {
        "unstable"
    } else if drive.slow {
        "slow"
    } else if drive.full {
        "full"
    } else {
        return None;
    };
    Some(condition.to_owned())
}

/// Lists the fault counts and the latency of the drives that `is_shown` selects.
fn write_drive_counts(page: &mut Page, members: &[Member], is_shown: impl Fn(&Drive) -> bool) {
    let mut rows = Vec::new();
    for member in members {
        for drive in member.drives.iter().filter(|drive| is_shown(drive)) {
            let Some(counts) = drive.counts else {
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

fn millis(micros: Option<u64>) -> String {
    match micros {
        Some(micros) => format!("{:.1}", micros as f64 / 1e3),
        None => "-".to_owned(),
    }
}

fn write_jobs(page: &mut Page, status: &Status, jobs: &[&Job]) {
    if !jobs.is_empty() {
        page.table(JOB_HEADS, jobs.iter().map(|job| job_row(status, job)));
    }
}

fn job_row(status: &Status, job: &Job) -> [String; 7] {
    let state = if job.running { "running" } else { "idle" };
    let pending = status
        .data
        .pending
        .by_reason()
        .find(|(reason, _)| *reason == job.name);
    let remaining_work = match (pending, job.fraction) {
        (Some((_, remaining_work)), _) if remaining_work.blobs > 0 => {
            format!("{} ({})", remaining_work.blobs, bytes(remaining_work.bytes))
        }
        (_, Some(fraction)) if job.running || fraction > 0.0 => {
            format!("{:.0} %", 100.0 * (1.0 - fraction))
        }
        _ => "-".to_owned(),
    };

    [
        job.name.clone(),
        state.to_owned(),
        format!("{} ({})", job.done_blobs, bytes(job.done_bytes)),
        remaining_work,
        format!("{}/s", bytes(job.bytes_per_second as u64)),
        job.eta_seconds
            .map_or("-".to_owned(), |eta| duration(Duration::from_secs(eta))),
        job.errors.to_string(),
    ]
}

/// Formats the requests, the traffic in both directions and the utilisation of a node's cores.
fn load_cells(cores: &[Core]) -> [String; 3] {
    let traffic = total(cores, |core| {
        core.bytes_in_per_second + core.bytes_out_per_second
    });
    let busy_percent = 100.0 * total(cores, |core| core.utilization) / cores.len().max(1) as f64;
    [
        request_rate(total(cores, |core| core.requests_per_second)),
        format!("{}/s", bytes(traffic as u64)),
        format!("{busy_percent:.0} %"),
    ]
}

/// Formats requests per second. A low rate gets a decimal place, so that it does not look like zero.
fn request_rate(rate: f64) -> String {
    if rate > 0.0 && rate < 10.0 {
        format!("{rate:.1}")
    } else {
        format!("{rate:.0}")
    }
}

fn total(cores: &[Core], value: fn(&Core) -> f64) -> f64 {
    // `sum` would return -0.0 for no cores, which prints as "-0".
    cores.iter().map(value).fold(0.0, |sum, next| sum + next)
}

fn core_row(member: &Member, core: &Core) -> [String; 11] {
    [
        format!("{}/{}", member.name, core.core),
        request_rate(core.requests_per_second),
        bytes(core.bytes_in_per_second as u64),
        bytes(core.bytes_out_per_second as u64),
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
    use hamster_node::health::report::DiskFault;
    use hamster_node::health::report::examples::{cluster, kill, report};
    use hamster_node::health::verdict;

    use super::super::page::WIDTH;
    use super::*;

    fn table(status: &Status) -> String {
        let mut page = Page::default();
        write_status(&mut page, status, ListedRows::All);
        page.text
    }

    #[test]
    fn each_node_is_listed_once_and_light_traffic_is_visible() {
        let mut status = cluster(3);
        kill(&mut status, 2);
        report(&mut status, 1).cores = vec![Core {
            requests_per_second: 0.4,
            bytes_in_per_second: 512.0,
            bytes_out_per_second: 2048.0,
            ..Core::default()
        }];
        status.health = verdict(&status);
        let text = table(&status);
        let nodes = "
node  host  zone  role    state   used  capacity  req/s  traffic    busy
n1    h1    z1    leader  active  0 B   0 B       0      0 B/s      0 %
n2    h2    z2    voter   active  0 B   0 B       0.4    2.5 KiB/s  0 %
n3    h3    z3    voter   down    0 B   0 B       -      -          -
";
        assert!(
            text.starts_with("health    WARN\n") && text.ends_with(nodes),
            "{text}"
        );

        let mut page = Page::default();
        write_cores(&mut page, &status, &Vec::from_iter(&status.members));
        let cores = "
core  req/s  in/s   out/s    p50 ms  p99 ms  busy  conns  queued  live  dead
n2/0  0.4    512 B  2.0 KiB  0.00    0.00    0 %   0      0       0 B   0 B
note      n3 did not respond, so its cores are not shown
";
        assert_eq!(page.text, cores);
    }

    #[test]
    fn a_drive_is_not_blamed_for_the_disk_of_the_data_directory() {
        let mut member = cluster(1).members.remove(0);
        member.drives[0].set_fault(DiskFault::Hung);
        assert_eq!(drive_state(&member, &member.drives[0]), "hung");
        member.set_disk_fault(DiskFault::Hung);
        assert_eq!(drive_state(&member, &member.drives[0]), "node's disk hung");
        member.drives[0].set_fault(DiskFault::Missing);
        assert_eq!(drive_state(&member, &member.drives[0]), "missing");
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
        let text = table(&status) + &jobs(&status, true);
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
