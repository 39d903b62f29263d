//! Publishes this node's view of the cluster's health for the metrics, and logs each change once. It asks no peer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use engine::drives::DiskFault;
use engine::io::{now, sleep, timeout};
use engine::placement::DriveId;

use super::Admin;
use super::status::{self, Health, Severity, Status, json_name};
use crate::limits::REPORT_INTERVAL;
use crate::telemetry::metrics::{ClusterStats, DriveStats};

/// For this long after the start, the verdict is not logged: the links and the drives' checks are not complete yet.
const START_GRACE: Duration = Duration::from_secs(5);
/// The timeout of reading the scrub's progress.
const READ_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs for as long as the core runs.
pub async fn run(admin: Admin) {
    let (mut verdict, mut faults, mut scrub_finished_ms) = Default::default();
    loop {
        let cluster = &admin.peers.cluster;
        for member in admin
            .peers
            .members()
            .iter()
            .filter(|member| cluster.is_reachable(member.number))
        {
            admin.last_contact.borrow_mut().insert(member.number, now());
        }
        if let Ok(Ok(scrubs)) = timeout(READ_TIMEOUT, admin.metadata.scrubs()).await {
            scrub_finished_ms = scrubs
                .get(&cluster.number())
                .map(|it| it.last_finished_ms)
                .filter(|ms| *ms > 0);
        }
        let status = status::local(&admin);
        let scrub_interval = admin.metadata.settings().scrub_interval();
        admin.stats.publish_cluster(ClusterStats {
            scrub_finished_ms,
            scrub_interval,
            ..stats(&status)
        });
        log_drive_faults(&admin, &mut faults);
        if admin.stats.uptime() > START_GRACE {
            log_verdict(&status.health, &mut verdict);
        }
        sleep(REPORT_INTERVAL).await;
    }
}

fn drive_stats(drive: &status::Drive) -> DriveStats {
    let counts = drive.counts.unwrap_or_default();
    let mut history = engine::drives::DriveHistory::default();
    history.read_errors = counts.read_errors;
    history.write_errors = counts.write_errors;
    history.corrupt_shards = counts.corrupt_shards;
    history.slow_operations = counts.slow_operations;
    history.hangs = counts.hangs;
    DriveStats {
        number: drive.number,
        path: drive.path.clone(),
        device: drive.device.clone(),
        serial: drive.serial.clone(),
        state: json_name(drive.state()),
        has_fault: drive.fault.is_some(),
        is_slow: drive.slow,
        is_unstable: drive.unstable,
        is_corrupting: drive.corrupting,
        used_bytes: drive.used_bytes,
        free_bytes: drive.free_bytes,
        room_bytes: drive.room_bytes,
        history,
        read_latency_us: counts.read_latency_us,
        write_latency_us: counts.write_latency_us,
    }
}

fn stats(status: &Status) -> ClusterStats {
    let mut checks = BTreeMap::new();
    for check in &status.health.checks {
        // The worst comes first.
        checks.entry(check.name.clone()).or_insert(check.status);
    }
    let own = status
        .members
        .iter()
        .filter(|member| member.number == status.number);
    let drives = own.flat_map(|member| &member.drives).map(drive_stats);
    ClusterStats {
        health: status.health.status,
        checks,
        tolerates: status.data.tolerates.by_domain().into(),
        drives: drives.collect(),
        generation: status.generation,
        members: (
            status.members.len(),
            status.raft.as_ref().map_or(0, |raft| raft.voters.len()),
        ),
        ..ClusterStats::default()
    }
}

/// Logs the verdict if its problems are not the `logged` ones.
fn log_verdict(health: &Health, logged: &mut BTreeSet<String>) {
    let problems = health
        .checks
        .iter()
        .filter(|check| check.status() != Severity::Ok);
    let names: BTreeSet<String> = problems.map(|check| check.name.clone()).collect();
    if names == *logged {
        return;
    }
    let checks = names
        .iter()
        .map(String::as_str)
        .collect::<Vec<_>>()
        .join(",");
    match health.status() {
        Severity::Ok => tracing::info!("the cluster's health is OK"),
        other => tracing::warn!(
            checks,
            "the cluster's health is {}: see `hamster status`",
            json_name(other)
        ),
    }
    *logged = names;
}

/// Logs each drive of a peer whose fault is not the `logged` one.
fn log_drive_faults(admin: &Admin, logged: &mut BTreeMap<DriveId, Option<DiskFault>>) {
    let cluster = &admin.peers.cluster;
    for id in cluster
        .layout()
        .drives()
        .iter()
        .map(|drive| drive.id)
        .filter(|id| id.node() != cluster.number())
    {
        // A link that is new has carried no report yet.
        let Some(status) = cluster
            .drive_status(id)
            .filter(|it| it.fault.is_some() || it.is_verified)
        else {
            continue;
        };
        if logged.insert(id, status.fault).flatten() == status.fault {
            continue;
        }
        let node = id.node();
        let drive = id.number();
        match status.fault {
            Some(fault) => tracing::warn!(
                node,
                drive,
                "a peer is down for writes on one drive: {fault}"
            ),
            None => tracing::info!(node, drive, "a peer's disk works again"),
        }
    }
}
