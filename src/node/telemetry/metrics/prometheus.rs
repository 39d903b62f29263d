//! Defines the Prometheus metrics, and renders them from the stats registry. Names start with
//! `hamster_`, values are in base units (seconds, bytes), and per-core metrics have the label
//! `core`.

use std::collections::BTreeMap;
use std::sync::Arc;

use engine::transport::link_pool::Peer;
use raft::Role;

use super::families::{Families, Family};
use super::{CoreStats, KeyStats, PeerStats, StatsRegistry};

/// Upper bounds of the latency buckets, µs.
const LATENCY_BOUNDS_US: [u64; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 5_000_000, 10_000_000,
];
/// Upper bounds of the batch size buckets.
const BATCH_BOUNDS: [u64; 11] = [1, 2, 4, 8, 16, 32, 64, 128, 256, 1024, 4096];

/// Whether the node is ready, which the caller knows and the registry does not.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    /// The node can serve S3.
    Ready,
    /// The node cannot serve S3 now.
    NotReady,
}

/// Renders all metrics in the Prometheus text format.
pub fn render(registry: &StatsRegistry, readiness: Readiness) -> String {
    gather(registry, readiness).text()
}

/// Returns every metric family, including those that have no samples yet.
pub fn gather(registry: &StatsRegistry, readiness: Readiness) -> Families {
    let cores: Vec<(String, Arc<CoreStats>)> = registry
        .cores
        .windows()
        .map(|(core, window)| (core.to_string(), window.latest))
        .collect();
    let mut families = Families::default();
    requests(&mut families, &cores);
    super::traffic::gather(&mut families, &registry.traffic);
    commits(&mut families, &cores);
    storage(&mut families, &cores);
    super::cluster::gather(&mut families, registry);
    super::consumers::gather(&mut families, &registry.consumers());
    peers(&mut families, &cores);
    core_resources(&mut families, &cores);
    raft(&mut families, registry);
    metadata_safety(&mut families, registry);
    raft_log(&mut families, registry);
    keys(&mut families, registry);
    node(&mut families, registry, readiness);
    families
}

type Cores = [(String, Arc<CoreStats>)];

/// Adds one sample per core.
fn sample_cores(family: &mut Family, cores: &Cores, value: impl Fn(&CoreStats) -> f64) {
    for (core, stats) in cores {
        family.sample(&[core], value(stats));
    }
}

/// Adds one sample per core and name.
fn sample_cores_by_name<'a>(
    family: &mut Family,
    cores: &'a Cores,
    values: impl Fn(&'a CoreStats) -> &'a [(&'static str, u64)],
) {
    for (core, stats) in cores {
        for (name, value) in values(stats) {
            family.sample(&[core, name], *value as f64);
        }
    }
}

fn requests(out: &mut Families, cores: &Cores) {
    let help = "Finished requests by S3 operation and HTTP status";
    let family = out.counter(
        "hamster_requests_total",
        help,
        &["core", "operation", "status"],
    );
    for (core, stats) in cores {
        for request in &stats.requests {
            let labels = [core, request.operation, &request.status.to_string()];
            family.sample(&labels, request.count as f64);
        }
    }
    let help = "Time from the request headers to the last byte of the response, by operation class";
    let family = out.histogram("hamster_request_duration_seconds", help, &["core", "class"]);
    for (core, stats) in cores {
        for latency in &stats.latency {
            family.buckets(
                &[core, latency.class],
                &latency.histogram,
                &LATENCY_BOUNDS_US,
                1e6,
            );
        }
    }
    let family = out.counter(
        "hamster_received_bytes_total",
        "Request body bytes received",
        &["core"],
    );
    sample_cores(family, cores, |stats| stats.bytes_in as f64);
    let family = out.counter(
        "hamster_sent_bytes_total",
        "Response bytes sent, with headers",
        &["core"],
    );
    sample_cores(family, cores, |stats| stats.bytes_out as f64);
    let family = out.gauge("hamster_connections", "Open S3 connections", &["core"]);
    sample_cores(family, cores, |stats| stats.connections_open as f64);
    let help = "S3 connections evicted or refused because the core was at its connection limit";
    let family = out.counter("hamster_connections_refused_total", help, &["core"]);
    sample_cores(family, cores, |stats| stats.connections_refused as f64);
    let help = "Requests refused with SlowDown because they had queued for too long";
    let family = out.counter("hamster_requests_shed_total", help, &["core", "class"]);
    for (core, stats) in cores {
        for (class, count) in s3::service::counters::Class::ALL
            .iter()
            .zip(stats.requests_shed)
        {
            family.sample(&[core, class.name()], count as f64);
        }
    }
    let help =
        "Writes refused with SlowDown because their key had too many commands in flight for 20 s";
    let family = out.counter("hamster_commands_shed_total", help, &["core"]);
    sample_cores(family, cores, |stats| stats.commands_shed as f64);
    let help =
        "S3 requests with a wrong signature, access key id or token, other than the throttled ones";
    let family = out.counter("hamster_auth_failures_total", help, &["core"]);
    sample_cores(family, cores, |stats| stats.auth_failures as f64);
    let help = "S3 requests refused with SlowDown because their address had sent too many wrong \
         credentials";
    let family = out.counter("hamster_auth_throttled_total", help, &["core"]);
    sample_cores(family, cores, |stats| stats.auth_throttled as f64);
    let help =
        "TLS handshakes on the S3 port that failed or timed out, including bare TCP health checks";
    let family = out.counter("hamster_tls_handshake_failures_total", help, &["core"]);
    sample_cores(family, cores, |stats| stats.tls_handshake_failures as f64);
    let help = "Shards that writes did not wait for, and left to repair";
    let family = out.counter("hamster_straggler_shards_total", help, &["core"]);
    sample_cores(family, cores, |stats| stats.straggler_shards as f64);
    let help = "Requests refused for lack of memory, or of disk space to reserve";
    let family = out.counter("hamster_memory_refused_total", help, &["core"]);
    sample_cores(family, cores, |stats| stats.shortages.refused as f64);
    let help = "Requests of slow clients that were made to release their buffers";
    let family = out.counter("hamster_memory_shrunk_total", help, &["core"]);
    sample_cores(family, cores, |stats| stats.shortages.shrunk as f64);
    let help = "Requests of slow clients that were aborted to free memory for other requests";
    let family = out.counter("hamster_memory_evicted_total", help, &["core"]);
    sample_cores(family, cores, |stats| stats.shortages.evicted as f64);
}

fn commits(out: &mut Families, cores: &Cores) {
    let family = out.counter(
        "hamster_commit_records_total",
        "Records written by group commits",
        &["core"],
    );
    sample_cores(family, cores, |stats| stats.commit_records as f64);
    let family = out.histogram(
        "hamster_commit_batch_records",
        "Records per group commit",
        &["core"],
    );
    for (core, stats) in cores {
        if let Some(sizes) = &stats.commit_batch_records {
            family.buckets(&[core], sizes, &BATCH_BOUNDS, 1.0);
        }
    }
    let help = "Duration of a group commit's write and data sync";
    let family = out.histogram("hamster_commit_duration_seconds", help, &["core"]);
    for (core, stats) in cores {
        if let Some(times) = &stats.commit_us {
            family.buckets(&[core], times, &LATENCY_BOUNDS_US, 1e6);
        }
    }
    let help = "Group commits whose write or data sync failed; the affected segment accepts no more \
         writes";
    let family = out.counter("hamster_failed_commits_total", help, &["core"]);
    sample_cores(family, cores, |stats| stats.failed_commits as f64);
}

fn storage(out: &mut Families, cores: &Cores) {
    let help = "Segments by class: log, extent, free (kept for reuse) and damaged (not reused)";
    let family = out.gauge("hamster_segments", help, &["core", "class"]);
    sample_cores_by_name(family, cores, |stats| &stats.segments);
    let family = out.gauge(
        "hamster_live_bytes",
        "Bytes of stored records that are still needed",
        &["core"],
    );
    sample_cores(family, cores, |stats| stats.live_bytes as f64);
    let help = "Bytes of log records that are no longer needed and not yet reclaimed";
    let family = out.gauge("hamster_dead_bytes", help, &["core"]);
    sample_cores(family, cores, |stats| stats.dead_bytes as f64);
    let help = "Allocated bytes in extent segments that are free for new extents";
    let family = out.gauge("hamster_extent_free_bytes", help, &["core"]);
    sample_cores(family, cores, |stats| stats.extent_free_bytes as f64);
    let help = "Log segments compacted to reclaim their dead bytes";
    let family = out.counter("hamster_compactions_total", help, &["core"]);
    sample_cores(family, cores, |stats| stats.compactions as f64);
    let help =
        "Orphaned blobs, left by crashes or abandoned writes, that garbage collection deleted";
    let family = out.counter("hamster_orphans_deleted_total", help, &["core"]);
    sample_cores(family, cores, |stats| stats.orphans_deleted as f64);
    let family = out.gauge(
        "hamster_index_entries",
        "Entries in the in-memory index",
        &["core"],
    );
    sample_cores(family, cores, |stats| stats.index_entries as f64);
    let family = out.gauge("hamster_index_bytes", "Memory used by the index", &["core"]);
    sample_cores(family, cores, |stats| stats.index_bytes as f64);
    let help = "Blocks read with a checksum mismatch; the download is aborted unless other nodes have \
         the data";
    let family = out.counter("hamster_corrupt_reads_total", help, &["core"]);
    sample_cores(family, cores, |stats| stats.corrupt_reads as f64);
    let help = "Damaged regions found in segments, at start-up or later";
    let family = out.gauge("hamster_damaged_regions", help, &["core"]);
    sample_cores(family, cores, |stats| stats.damaged as f64);
}

/// Adds the peer metrics, aggregated over the cores to limit the number of series in large
/// clusters.
fn peers(out: &mut Families, cores: &Cores) {
    let mut peers: BTreeMap<(&str, &str), Peer> = BTreeMap::new();
    for PeerStats { name, link, peer } in cores.iter().flat_map(|(_, stats)| &stats.peers) {
        let entry = peers.entry((name, link));
        let merge = |total: &mut Peer| {
            total.is_reachable &= peer.is_reachable;
            total.disk_fault = total.disk_fault.or(peer.disk_fault);
            total.round_trip = total.round_trip.max(peer.round_trip);
            total.traffic += peer.traffic;
        };
        entry.and_modify(merge).or_insert(*peer);
    }
    let sample_peers = |family: &mut Family, value: fn(&Peer) -> Option<f64>| {
        for ((name, link), peer) in &peers {
            family.sample_if_known(&[name, link], value(peer));
        }
    };
    const LABELS: &[&str] = &["peer", "link"];
    let family = out.gauge(
        "hamster_peer_up",
        "1 when all cores have a link to the peer",
        LABELS,
    );
    sample_peers(family, |peer| Some(peer.is_reachable.into()));
    let family = out.gauge(
        "hamster_peer_disk_fault",
        "1 when the peer reports a hung or failing disk",
        LABELS,
    );
    sample_peers(family, |peer| Some(peer.disk_fault.is_some().into()));
    let family = out.gauge(
        "hamster_peer_round_trip_seconds",
        "Latest ping time, on the slowest core",
        LABELS,
    );
    sample_peers(family, |peer| {
        peer.round_trip.map(|time| time.as_secs_f64())
    });
    let family = out.counter(
        "hamster_peer_sent_bytes_total",
        "Bytes sent to the peer",
        LABELS,
    );
    sample_peers(family, |peer| Some(peer.traffic.sent as f64));
    let family = out.counter(
        "hamster_peer_received_bytes_total",
        "Bytes received from the peer",
        LABELS,
    );
    sample_peers(family, |peer| Some(peer.traffic.received as f64));
}

fn core_resources(out: &mut Families, cores: &Cores) {
    let family = out.gauge(
        "hamster_queue_depth",
        "Entries waiting in each queue",
        &["core", "queue"],
    );
    sample_cores_by_name(family, cores, |stats| &stats.queues);
    let family = out.gauge(
        "hamster_buffers_used_bytes",
        "Body buffer memory in use",
        &["core"],
    );
    sample_cores(family, cores, |stats| stats.buffers_used_bytes as f64);
    let family = out.gauge(
        "hamster_buffers_limit_bytes",
        "Body buffer memory limit",
        &["core"],
    );
    sample_cores(family, cores, |stats| stats.buffers_limit_bytes as f64);
    let help = "Memory used by incomplete request headers and queued pipelined requests";
    let family = out.gauge("hamster_input_used_bytes", help, &["core"]);
    sample_cores(family, cores, |stats| stats.input_used_bytes as f64);
    let help = "Disk space reserved for uploads in progress and not yet written";
    let family = out.gauge("hamster_reserved_bytes", help, &["core"]);
    sample_cores(family, cores, |stats| stats.reserved_bytes as f64);
    let family = out.counter(
        "hamster_core_busy_seconds_total",
        "Time the core spent running tasks",
        &["core"],
    );
    sample_cores(family, cores, |stats| stats.busy.as_secs_f64());
    let family = out.counter(
        "hamster_metadata_cache_hits_total",
        "Rows found in the row cache",
        &["core"],
    );
    sample_cores(family, cores, |stats| stats.cache_hits as f64);
    let help = "Rows read from the metadata store";
    let family = out.counter("hamster_metadata_cache_misses_total", help, &["core"]);
    sample_cores(family, cores, |stats| stats.cache_misses as f64);
    let help = "Short reads, and pieces of long reads, served from the in-memory cache";
    let family = out.counter("hamster_blob_cache_hits_total", help, &["core"]);
    sample_cores(family, cores, |stats| stats.blob_cache_hits as f64);
}

fn raft(out: &mut Families, registry: &StatsRegistry) {
    let raft = registry.raft();
    let family = out.gauge(
        "hamster_raft_state",
        "1 for this node's current Raft role",
        &["state"],
    );
    for (role, name) in [
        (Role::Leader, "leader"),
        (Role::Follower, "follower"),
        (Role::Candidate, "candidate"),
        (Role::Learner, "learner"),
        (Role::Isolated, "isolated"),
    ] {
        family.sample(&[name], f64::from(raft.state == role));
    }
    let has_leader = f64::from(raft.leader.is_some());
    out.gauge(
        "hamster_raft_leader_known",
        "1 when this node reaches a leader with a quorum",
        &[],
    )
    .sample(&[], has_leader);
    let help = "How far this node's clock is ahead of the median of the voters' clocks";
    out.gauge("hamster_clock_skew_seconds", help, &[])
        .sample(&[], raft.possible_clock_skew_ms as f64 / 1e3);
    for (name, help, value) in [
        ("hamster_raft_term", "Current Raft term", raft.term),
        (
            "hamster_raft_last_log_index",
            "Index of the last log entry",
            raft.last_log,
        ),
        (
            "hamster_raft_committed_index",
            "Index of the last committed entry",
            raft.committed,
        ),
        (
            "hamster_raft_applied_index",
            "Index of the last applied entry",
            raft.applied,
        ),
        (
            "hamster_raft_snapshot_index",
            "Index of the last entry in a snapshot",
            raft.snapshot,
        ),
    ] {
        out.gauge(name, help, &[]).sample(&[], value as f64);
    }
    let apply_busy = raft.apply_busy_us as f64 / 1e6;
    for (name, help, value) in [
        (
            "hamster_raft_proposals_total",
            "Commands proposed",
            raft.commands as f64,
        ),
        (
            "hamster_raft_proposals_refused_total",
            "Commands refused",
            raft.refused as f64,
        ),
        (
            "hamster_raft_apply_batches_total",
            "Batches of entries applied",
            raft.apply_batches as f64,
        ),
        (
            "hamster_raft_apply_entries_total",
            "Entries applied",
            raft.apply_entries as f64,
        ),
        (
            "hamster_raft_apply_busy_seconds_total",
            "Time the apply thread was busy",
            apply_busy,
        ),
        (
            "hamster_metadata_store_stalls_total",
            "Metadata store writes over 10 ms",
            raft.kv_stalls as f64,
        ),
    ] {
        out.counter(name, help, &[]).sample(&[], value);
    }
    let longest = raft.kv_longest_write_us as f64 / 1e6;
    out.gauge(
        "hamster_metadata_store_stall_max_seconds",
        "Longest metadata store write",
        &[],
    )
    .sample(&[], longest);
}

fn metadata_safety(out: &mut Families, registry: &StatsRegistry) {
    let stats = registry.raft().durability;
    let help = "Current copies of this node's metadata: in its data directory and on its drives";
    out.gauge("hamster_metadata_copies", help, &[])
        .sample(&[], (stats.copies.len() + 1) as f64);
    let help = "Copies of its metadata that this node should have";
    out.gauge("hamster_metadata_copies_wanted", help, &[])
        .sample(&[], (stats.wanted_copies + 1) as f64);
    let help = "1 while this node's metadata has failed its check";
    out.gauge("hamster_metadata_inconsistent", help, &[])
        .sample(&[], f64::from(stats.inconsistency.is_some()));
    let age_seconds = match stats.checked_ms {
        Some(ms) => engine::io::unix_ms().saturating_sub(ms) / 1000,
        None => registry.uptime().as_secs(),
    };
    let help = "Time since this node's metadata passed a check; before the first, the uptime";
    out.gauge("hamster_metadata_check_age_seconds", help, &[])
        .sample(&[], age_seconds as f64);
    let help = "Times the running node has rebuilt its damaged metadata store";
    out.counter("hamster_metadata_rebuilds_total", help, &[])
        .sample(&[], stats.rebuilds as f64);
}

fn raft_log(out: &mut Families, registry: &StatsRegistry) {
    let log = registry.raft().wal;
    let waits = "Times the Raft log waited for its next segment to be prepared";
    for (name, help, value) in [
        (
            "hamster_raft_log_syncs_total",
            "Data syncs of the Raft log",
            log.syncs as f64,
        ),
        (
            "hamster_raft_log_sync_seconds_total",
            "Time spent writing and syncing the Raft log",
            log.flush_us as f64 / 1e6,
        ),
        (
            "hamster_raft_log_written_bytes_total",
            "Bytes written to the Raft log",
            log.bytes as f64,
        ),
        (
            "hamster_raft_log_segment_waits_total",
            waits,
            log.segment_waits as f64,
        ),
    ] {
        out.counter(name, help, &[]).sample(&[], value);
    }
    let segments = log.segments as f64;
    out.gauge("hamster_raft_log_segments", "Segments of the Raft log", &[])
        .sample(&[], segments);
}

fn keys(out: &mut Families, registry: &StatsRegistry) {
    let KeyStats {
        held,
        record,
        pending_blobs,
    } = registry.keys();
    let missing = record.is_some_and(|record| {
        !held.contains(&record.master) || record.retiring.is_some_and(|key| !held.contains(&key))
    });
    let help = "1 when the cluster encrypts with a master key that this node does not have";
    out.gauge("hamster_master_key_missing", help, &[])
        .sample(&[], f64::from(missing));
    let help = "Blobs that still needed the old master key at the last rotation scan; leader only";
    out.gauge("hamster_key_rotation_pending_blobs", help, &[])
        .sample(&[], pending_blobs as f64);
}

fn node(out: &mut Families, registry: &StatsRegistry, readiness: Readiness) {
    let ready = f64::from(readiness == Readiness::Ready);
    out.gauge("hamster_ready", "1 when the node is serving", &[])
        .sample(&[], ready);
    let uptime = registry.uptime().as_secs_f64();
    out.gauge(
        "hamster_uptime_seconds",
        "Time since the process started",
        &[],
    )
    .sample(&[], uptime);
    let system = registry.system();
    let family = out.gauge(
        "hamster_disk_fault",
        "1 when this node's disk is hung or failing",
        &[],
    );
    family.sample(&[], system.disk_fault.is_some().into());
    let help = "Free bytes on the file system of the data directory";
    let family = out.gauge("hamster_disk_available_bytes", help, &[]);
    if let Some(bytes) = system.disk_available_bytes {
        family.sample(&[], bytes as f64);
    }
    let help = "Bytes reserved for deletes and metadata: with less free space, writes are refused with \
         507";
    out.gauge("hamster_disk_reserve_bytes", help, &[])
        .sample(&[], system.disk_reserve_bytes as f64);
    let family = out.gauge(
        "hamster_resident_memory_bytes",
        "Resident memory of the process",
        &[],
    );
    if let Some(bytes) = system.memory_bytes {
        family.sample(&[], bytes as f64);
    }
    let dropped = registry.access_log_dropped() as f64;
    let help = "Access log lines dropped because the file could not keep up";
    out.counter("hamster_access_log_dropped_total", help, &[])
        .sample(&[], dropped);
    let counts = crate::telemetry::event_log::counts();
    let help = "Log events, including those suppressed by rate limits";
    let family = out.counter("hamster_log_events_total", help, &["level", "target"]);
    for ((level, target), count) in &counts.events {
        family.sample(&[&level.as_str().to_lowercase(), target], *count as f64);
    }
    let help = "Event log lines dropped because standard error could not keep up";
    out.counter("hamster_log_dropped_total", help, &[])
        .sample(&[], counts.dropped as f64);
    let help = "Panics in outgoing clients and on the admin port, each of which failed one call";
    out.counter("hamster_panics_total", help, &[])
        .sample(&[], crate::telemetry::event_log::panics() as f64);
    let family = out.gauge("hamster_build_info", "The running version", &["version"]);
    family.sample(&[env!("CARGO_PKG_VERSION")], 1.0);
}

#[cfg(test)]
mod tests {
    use super::super::{Latency, RequestCount, histogram};
    use super::*;

    #[test]
    fn counts_carry_their_core_and_durations_are_seconds() {
        let registry = StatsRegistry::new(2);
        let mut latency = histogram();
        for micros in [90, 900, 900, 20_000_000] {
            latency.saturating_record(micros);
        }
        registry.cores.publish(
            1,
            CoreStats {
                requests: vec![RequestCount {
                    operation: "GetObject",
                    status: 206,
                    count: 4,
                }],
                latency: vec![Latency {
                    class: "get",
                    histogram: latency,
                }],
                segments: vec![("log", 3)],
                ..CoreStats::default()
            },
        );
        let text = render(&registry, Readiness::NotReady);
        for line in [
            "hamster_requests_total{core=\"1\",operation=\"GetObject\",status=\"206\"} 4",
            "hamster_request_duration_seconds_bucket{core=\"1\",class=\"get\",le=\"0.0001\"} 1",
            "hamster_request_duration_seconds_bucket{core=\"1\",class=\"get\",le=\"0.001\"} 3",
            "hamster_request_duration_seconds_bucket{core=\"1\",class=\"get\",le=\"+Inf\"} 4",
            "hamster_request_duration_seconds_count{core=\"1\",class=\"get\"} 4",
            "hamster_segments{core=\"1\",class=\"log\"} 3",
            "hamster_ready 0",
        ] {
            assert!(
                text.lines().any(|printed| printed == line),
                "{line} is not in\n{text}"
            );
        }
        assert!(!text.contains("core=\"0\""), "core 0 published nothing");
    }
}
