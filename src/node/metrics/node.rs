//! The metrics of this node's background jobs, its master keys and its process.

use super::families::Families;
use super::table::{Subjects, metrics, seconds_from_ms};
use crate::health::{LocalReport, NodeHealth};
use crate::telemetry::event_log;
use crate::telemetry::stats::{JobStats, KeyStats, StatsRegistry};

pub(super) fn jobs(out: &mut Families, jobs: &[JobStats]) {
    let jobs = jobs.iter().map(|job| ([job.name], job));

    metrics! { out, &Subjects::labelled(&["name"], jobs);
        /// Blobs that the job has completed on this node
        counter hamster_job_done_blobs_total = |job| job.done.blobs;
        /// Size of the blobs that the job has completed on this node
        counter hamster_job_done_bytes_total = |job| job.done.bytes;
        /// Bytes of shards that the job has read
        counter hamster_job_read_bytes_total = |job| job.read_bytes;
        /// Bytes of shards that the job has written
        counter hamster_job_written_bytes_total = |job| job.written_bytes;
        /// Errors of the job; failed work is retried
        counter hamster_job_errors_total = |job| job.errors;
    }
}

pub(super) fn scrub(out: &mut Families, report: Option<&LocalReport>) {
    metrics! { out, &Subjects::optional(report);
        /// When this node last completed a scrub pass, in seconds since 1970
        gauge hamster_scrub_finished_timestamp_seconds = |report| report.scrub_finished_ms.map(seconds_from_ms);
        /// Time that a scrub pass should take
        gauge hamster_scrub_interval_seconds = |report| report.scrub_interval;
    }
}

pub(super) fn master_keys(out: &mut Families, keys: &KeyStats) {
    metrics! { out, &Subjects::one(keys);
        /// 1 when the cluster encrypts with a master key that this node does not have
        gauge hamster_master_key_missing = |keys| {
            let is_missing = |key: u64| !keys.held.contains(&key);
            keys.record.is_some_and(|record| is_missing(record.master) || record.retiring.is_some_and(is_missing))
        };
        /// Blobs that still needed the old master key at the last rotation scan; leader only
        gauge hamster_key_rotation_pending_blobs = |keys| keys.pending_blobs;
    }
}

pub(super) fn process(out: &mut Families, registry: &StatsRegistry, health: &NodeHealth) {
    let system = registry.system();
    let log = event_log::counts();

    metrics! { out, &Subjects::one(());
        /// 1 when the node is serving
        gauge hamster_ready = |_| health.is_ready();
        /// Time since the process started
        gauge hamster_uptime_seconds = |_| registry.uptime();

        /// 1 when the disk of this node's data directory is hung or failing
        gauge hamster_disk_fault = |_| system.disk_fault.is_some();
        /// Free bytes on the file system of the data directory
        gauge hamster_disk_available_bytes = |_| system.disk_available_bytes;
        /// Bytes reserved for deletes and metadata: with less free space, writes are refused with 507
        gauge hamster_disk_reserve_bytes = |_| system.disk_reserve_bytes;
        /// Resident memory of the process
        gauge hamster_resident_memory_bytes = |_| system.memory_bytes;

        /// Access log lines dropped because the file could not keep up
        counter hamster_access_log_dropped_total = |_| registry.access_log_dropped();
        /// Log events, including those suppressed by rate limits
        counter hamster_log_events_total[level, target] = |_| {
            log.events.iter().map(|((level, target), count)| ([level.as_str().to_lowercase(), target.clone()], *count))
        };
        /// Event log lines dropped because standard error could not keep up
        counter hamster_log_dropped_total = |_| log.dropped;
        /// Panics in outgoing clients and on the admin port, each of which made one call fail
        counter hamster_panics_total = |_| event_log::panics();

        /// The running version
        gauge hamster_build_info[version] = |_| [([env!("CARGO_PKG_VERSION")], 1.0)];
    }
}
