//! The metrics of the cluster's health, the stored blobs, this node's drives and its jobs.

use std::collections::BTreeMap;
use std::time::Duration;

use engine::drives::FaultCounts;
use engine::placement::plan::Reason;
use engine::placement::redundancy::State;

use super::families::Families;
use super::{Identity, JobStats, StatsRegistry};

/// The cluster's health as this node sees it without asking its peers.
#[derive(Clone, Debug, Default)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct ClusterStats {
    pub identity: Identity,
    /// The verdict: 0 for OK, 1 for WARN, 2 for ERROR.
    pub health: i32,
    /// The verdict of each check that has a finding.
    pub checks: BTreeMap<String, i32>,
    /// The tolerated failures, by domain.
    pub tolerates: Vec<(&'static str, u32)>,
    pub drives: Vec<DriveStats>,
    /// The classes of drives; none unless objects are placed by class.
    pub classes: Vec<ClassStats>,
    /// When this node last completed a scrub pass, milliseconds since 1970.
    pub scrub_finished_ms: Option<u64>,
    /// The time that a pass of the continuous scrub should take.
    pub scrub_interval: Duration,
    pub generation: u32,
    /// The number of members.
    pub members: usize,
    /// The number of members that vote.
    pub voters: usize,
}

/// The drives of one class in the whole cluster, and the blobs that belong on them.
#[derive(Clone, Debug)]
pub struct ClassStats {
    /// `ssd` or `hdd`.
    pub name: String,
    /// The size of the blobs as clients sent them, bytes.
    pub blob_bytes: u64,
    /// The size of those that have spilled to the other class, bytes.
    pub spilled_bytes: u64,
    /// The failures that the blobs tolerate, by domain.
    pub tolerates: Vec<(&'static str, u32)>,
    /// The space that shards take on this node's drives of the class, bytes.
    pub own_used_bytes: u64,
    /// The room of those drives for the shards of new objects, bytes.
    pub own_room_bytes: u64,
}

/// One drive of this node.
#[derive(Clone, Debug)]
pub struct DriveStats {
    /// Its number.
    pub number: u32,
    /// Its directory.
    pub path: String,
    /// The name of its block device, if the system reports it.
    pub device: Option<String>,
    /// The serial number of its hardware, if the system reports it.
    pub serial: Option<String>,
    /// `active`, `out` or `draining`.
    pub state: String,
    /// Whether it is missing, hung or failing.
    pub has_fault: bool,
    /// Whether the drive's operations take much too long.
    pub is_slow: bool,
    /// Whether it hangs or fails again and again.
    pub is_unstable: bool,
    /// Whether it keeps corrupting shards.
    pub is_corrupting: bool,
    /// Whether it has no room for new objects.
    pub is_full: bool,
    /// The space that its shards take, bytes.
    pub used_bytes: u64,
    /// The free space of its file system, bytes; `None` if it cannot be measured.
    pub free_bytes: Option<u64>,
    /// Its room for the shards of new objects, bytes; `None` if it cannot be measured.
    pub room_bytes: Option<u64>,
    /// The counts of its faults.
    pub history: FaultCounts,
    /// The mean duration of its recent reads, microseconds.
    pub read_latency_us: Option<u64>,
    /// The mean duration of its recent writes and syncs, microseconds.
    pub write_latency_us: Option<u64>,
}

/// Adds the families of this module.
pub(super) fn gather(out: &mut Families, registry: &StatsRegistry) {
    // Before the first verdict there are no samples, rather than samples that look healthy.
    let cluster = registry.cluster();
    super::identity::gather(out, cluster.as_ref().map(|cluster| &cluster.identity));
    health(out, cluster.as_ref());
    let class_stats = cluster.as_ref().map_or(&[][..], |cluster| &cluster.classes);
    blobs(out, registry, !class_stats.is_empty());
    classes(out, class_stats);
    super::usage::buckets(out, &registry.buckets.lock().clone());
    super::usage::prefixes(out, &registry.prefixes.lock().clone());
    let histories = registry.histories();
    let history_bytes: u64 = histories.iter().map(|history| history.record.bytes).sum();
    let help = "Size of the histories of all buckets, without redundancy";
    out.gauge("hamster_history_bytes", help, &[])
        .sample(&[], history_bytes as f64);
    drives(out, cluster.as_ref().map_or(&[], |cluster| &cluster.drives));
    jobs(out, &registry.jobs());
    let help = "When this node last completed a scrub pass, in seconds since 1970";
    let family = out.gauge("hamster_scrub_finished_timestamp_seconds", help, &[]);
    let finished_ms = cluster
        .as_ref()
        .and_then(|cluster| cluster.scrub_finished_ms);
    family.sample_if_known(&[], finished_ms.map(|ms| ms as f64 / 1e3));
    let family = out.gauge(
        "hamster_scrub_interval_seconds",
        "Time that a scrub pass should take",
        &[],
    );
    family.sample_if_known(
        &[],
        cluster.map(|cluster| cluster.scrub_interval.as_secs_f64()),
    );
}

fn health(out: &mut Families, cluster: Option<&ClusterStats>) {
    let help = "The cluster's health as this node sees it: 0 OK, 1 WARN, 2 ERROR";
    let family = out.gauge("hamster_health_status", help, &[]);
    family.sample_if_known(&[], cluster.map(|cluster| cluster.health.into()));
    let help = "The cluster's generation, which rises when the last member is upgraded";
    let family = out.gauge("hamster_cluster_generation", help, &[]);
    family.sample_if_known(&[], cluster.map(|cluster| cluster.generation.into()));
    let family = out.gauge(
        "hamster_members",
        "Members of the cluster: voters and learners",
        &["role"],
    );
    if let Some(cluster) = cluster {
        let learners = cluster.members.saturating_sub(cluster.voters);
        family.sample(&["voter"], cluster.voters as f64);
        family.sample(&["learner"], learners as f64);
    }
    let help = "Each health check that has a finding: 0 note, 1 WARN, 2 ERROR";
    let family = out.gauge("hamster_health_check", help, &["check"]);
    for (name, status) in cluster.iter().flat_map(|cluster| &cluster.checks) {
        family.sample(&[name], (*status).into());
    }
    let help = "Further failures of drives, nodes, hosts or zones that leave every object readable, as \
         this node sees it; take the minimum of all nodes";
    let family = out.gauge("hamster_tolerated_failures", help, &["domain"]);
    for (domain, count) in cluster.iter().flat_map(|cluster| &cluster.tolerates) {
        family.sample(&[domain], (*count).into());
    }
}

fn blobs(out: &mut Families, registry: &StatsRegistry, has_classes: bool) {
    let redundancy = registry.redundancy();
    let pending = Reason::ALL
        .into_iter()
        .zip(redundancy.work)
        .filter(|(reason, _)| has_classes || *reason != Reason::Transition);

    let family = out.gauge(
        "hamster_blobs",
        "Blobs of the whole cluster, by state",
        &["state"],
    );
    for (state, count) in State::ALL.into_iter().zip(redundancy.states) {
        family.sample(&[state.name()], count.blobs as f64);
    }
    let family = out.gauge(
        "hamster_blob_bytes",
        "Size of those blobs as clients sent them",
        &["state"],
    );
    for (state, count) in State::ALL.into_iter().zip(redundancy.states) {
        family.sample(&[state.name()], count.bytes as f64);
    }

    let help =
        "Blobs of the whole cluster that can be repaired, moved or re-encoded now, by reason";
    let family = out.gauge("hamster_pending_blobs", help, &["reason"]);
    for (reason, count) in pending.clone() {
        family.sample(&[reason.name()], count.blobs as f64);
    }
    let family = out.gauge(
        "hamster_pending_bytes",
        "Size of the pending blobs",
        &["reason"],
    );
    for (reason, count) in pending {
        family.sample(&[reason.name()], count.bytes as f64);
    }
}

fn classes(out: &mut Families, classes: &[ClassStats]) {
    let mut gauge = |name, help, value: fn(&ClassStats) -> u64| {
        let family = out.gauge(name, help, &["class"]);
        for class in classes {
            family.sample(&[&class.name], value(class) as f64);
        }
    };
    gauge(
        "hamster_class_used_bytes",
        "Space that shards take on this node's drives of each class: ssd or hdd",
        |class| class.own_used_bytes,
    );
    gauge(
        "hamster_class_room_bytes",
        "Room of those drives for the shards of new objects",
        |class| class.own_room_bytes,
    );
    gauge(
        "hamster_class_blob_bytes",
        "Size of the whole cluster's blobs that belong on each class",
        |class| class.blob_bytes,
    );
    gauge(
        "hamster_class_spilled_bytes",
        "Size of those that stay on the other class, because drives are full or down",
        |class| class.spilled_bytes,
    );
    let family = out.gauge(
        "hamster_class_tolerated_failures",
        "Further failures that leave every blob of each class readable, as this node sees it",
        &["class", "domain"],
    );
    for class in classes {
        for (domain, count) in &class.tolerates {
            family.sample(&[&class.name, domain], (*count).into());
        }
    }
}

fn drives(out: &mut Families, drives: &[DriveStats]) {
    let help = "1 for each drive of this node, labelled with its state: active, out or draining";
    let family = out.gauge("hamster_drive_state", help, &["drive", "state"]);
    for drive in drives {
        family.sample(&[&drive.number.to_string(), &drive.state], 1.0);
    }
    let help = "1 for each drive of this node, with its directory, block device and serial number";
    let family = out.gauge(
        "hamster_drive_info",
        help,
        &["drive", "path", "device", "serial"],
    );
    for drive in drives {
        let device = drive.device.as_deref().unwrap_or_default();
        let serial = drive.serial.as_deref().unwrap_or_default();
        family.sample(
            &[&drive.number.to_string(), &drive.path, device, serial],
            1.0,
        );
    }
    let mut gauge = |name, help, value: fn(&DriveStats) -> Option<u64>| {
        let family = out.gauge(name, help, &["drive"]);
        for drive in drives {
            let number = drive.number.to_string();
            family.sample_if_known(&[&number], value(drive).map(|value| value as f64));
        }
    };
    gauge(
        "hamster_drive_fault",
        "1 when the drive is missing, hung or failing",
        |drive| Some(drive.has_fault.into()),
    );
    gauge(
        "hamster_drive_used_bytes",
        "Space that the shards take on the drive",
        |drive| Some(drive.used_bytes),
    );
    gauge(
        "hamster_drive_free_bytes",
        "Free bytes on the file system of the drive",
        |drive| drive.free_bytes,
    );
    gauge(
        "hamster_drive_room_bytes",
        "Room for the shards of new objects on the drive",
        |drive| drive.room_bytes,
    );
    gauge("hamster_drive_slow", "1 when the drive is slow", |drive| {
        Some(drive.is_slow.into())
    });
    gauge(
        "hamster_drive_unstable",
        "1 when the drive hangs or fails again and again",
        |drive| Some(drive.is_unstable.into()),
    );
    gauge(
        "hamster_drive_corrupting",
        "1 when the drive keeps corrupting shards",
        |drive| Some(drive.is_corrupting.into()),
    );
    gauge(
        "hamster_drive_full",
        "1 when the drive has no room for new objects",
        |drive| Some(drive.is_full.into()),
    );
    drive_counts(out, drives);
}

fn drive_counts(out: &mut Families, drives: &[DriveStats]) {
    let mut counter = |name, help, value: fn(&FaultCounts) -> u64| {
        let family = out.counter(name, help, &["drive"]);
        for drive in drives {
            family.sample(&[&drive.number.to_string()], value(&drive.history) as f64);
        }
    };
    counter(
        "hamster_drive_read_errors_total",
        "Reads of the drive that failed",
        |history| history.read_errors,
    );
    counter(
        "hamster_drive_write_errors_total",
        "Writes and syncs of the drive that failed",
        |history| history.write_errors,
    );
    counter(
        "hamster_drive_corrupt_shards_total",
        "Shards found corrupt or unreadable on the drive",
        |history| history.corrupt_shards,
    );
    counter(
        "hamster_drive_slow_operations_total",
        "Operations of the drive that took a second or more",
        |history| history.slow_operations,
    );
    counter(
        "hamster_drive_hangs_total",
        "Times that the drive has hung",
        |history| history.hangs,
    );
    let help = "Mean duration of the drive's recent reads, and of its writes and syncs";
    let family = out.gauge("hamster_drive_latency_seconds", help, &["drive", "kind"]);
    for drive in drives {
        let number = drive.number.to_string();
        for (kind, micros) in [
            ("read", drive.read_latency_us),
            ("write", drive.write_latency_us),
        ] {
            family.sample_if_known(&[&number, kind], micros.map(|micros| micros as f64 / 1e6));
        }
    }
}

fn jobs(out: &mut Families, jobs: &[JobStats]) {
    let mut counter = |name, help, value: fn(&JobStats) -> u64| {
        let family = out.counter(name, help, &["name"]);
        for job in jobs {
            family.sample(&[job.name], value(job) as f64);
        }
    };
    counter(
        "hamster_job_done_blobs_total",
        "Blobs that the job has completed on this node",
        |job| job.done.blobs,
    );
    counter(
        "hamster_job_done_bytes_total",
        "Size of the completed blobs",
        |job| job.done.bytes,
    );
    counter(
        "hamster_job_read_bytes_total",
        "Bytes of shards that the job has read",
        |job| job.read_bytes,
    );
    counter(
        "hamster_job_written_bytes_total",
        "Bytes of shards that the job has written",
        |job| job.written_bytes,
    );
    counter(
        "hamster_job_errors_total",
        "Errors of the job; failed work is retried",
        |job| job.errors,
    );
}
