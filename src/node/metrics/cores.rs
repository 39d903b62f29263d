//! The metrics that come from the statistics of the cores. All but those of the peers have the label `core`.

use std::collections::BTreeMap;
use std::sync::Arc;

use engine::transport::link_pool::Peer;
use s3::service::counters::RequestClass;

use super::families::Families;
use super::histograms;
use super::table::{Subjects, metrics};
use crate::telemetry::stats::{CoreStats, PeerStats, StatsRegistry};

pub(super) type Cores = Subjects<Arc<CoreStats>>;

/// Returns the latest statistics of each core that has published any.
pub(super) fn latest(registry: &StatsRegistry) -> Cores {
    let windows = registry.cores.windows();
    let cores = windows.map(|(core, window)| ([core.to_string()], window.latest));
    Subjects::labelled(&["core"], cores)
}

pub(super) fn requests(out: &mut Families, cores: &Cores) {
    metrics! { out, cores;
        /// Finished requests by S3 operation and HTTP status
        counter hamster_requests_total[operation, status] = |core| {
            let requests = core.requests.iter();
            requests.map(|request| ([request.operation.to_owned(), request.status.to_string()], request.count))
        };
        /// Time from the request headers to the last byte of the response, by operation class
        histogram hamster_request_duration_seconds[class] = |core| {
            core.latency.iter().map(|latency| ([latency.class], histograms::latency(&latency.histogram)))
        };
        /// Request body bytes received
        counter hamster_received_bytes_total = |core| core.bytes_in;
        /// Response bytes sent, with headers
        counter hamster_sent_bytes_total = |core| core.bytes_out;

        /// Open S3 connections
        gauge hamster_connections = |core| core.connections_open;
        /// S3 connections evicted or refused because the core was at its connection limit
        counter hamster_connections_refused_total = |core| core.connections_refused;
        /// Requests refused with SlowDown because they had queued for too long
        counter hamster_requests_shed_total[class] = |core| {
            RequestClass::ALL.map(|class| [class.name()]).into_iter().zip(core.requests_shed)
        };
        /// Writes refused with SlowDown because their key had too many commands in flight for 20 s
        counter hamster_commands_shed_total = |core| core.commands_shed;

        /// S3 requests with a wrong signature, access key id or token, other than the throttled ones
        counter hamster_auth_failures_total = |core| core.auth_failures;
        /// S3 requests refused with SlowDown because their address had sent too many wrong credentials
        counter hamster_auth_throttled_total = |core| core.auth_throttled;
        /// TLS handshakes on the S3 port that failed or timed out, including bare TCP health checks
        counter hamster_tls_handshake_failures_total = |core| core.tls_handshake_failures;

        /// Shards that writes did not wait for, and that repair must write later
        counter hamster_straggler_shards_total = |core| core.straggler_shards;

        /// Requests refused for lack of memory, or of disk space to reserve
        counter hamster_memory_refused_total = |core| core.shortages.refused;
        /// Requests of slow clients that were made to release their buffers
        counter hamster_memory_shrunk_total = |core| core.shortages.shrunk;
        /// Requests of slow clients that were aborted to free memory for other requests
        counter hamster_memory_evicted_total = |core| core.shortages.evicted;
    }
}

pub(super) fn storage(out: &mut Families, cores: &Cores) {
    metrics! { out, cores;
        /// Records written by group commits
        counter hamster_commit_records_total = |core| core.store.records;
        /// Records per group commit
        histogram hamster_commit_batch_records = |core| histograms::batch_sizes(&core.store.batch_sizes);
        /// Duration of a group commit's write and data sync
        histogram hamster_commit_duration_seconds = |core| core.store.commit_us.as_ref().map(histograms::latency);
        /// Group commits whose write or data sync failed; the affected segment accepts no more writes
        counter hamster_failed_commits_total = |core| core.store.failed_batches;

        /// Segments by class: log, extent, free (kept for reuse) and damaged (not reused)
        gauge hamster_segments[class] = |core| core.segments().map(|(class, count)| ([class], count));
        /// Bytes of stored records that are still needed
        gauge hamster_live_bytes = |core| core.live_bytes();
        /// Bytes of records in log segments that are no longer needed and not yet reclaimed
        gauge hamster_dead_bytes = |core| core.dead_bytes();
        /// Allocated bytes in extent segments that are free for new extents
        gauge hamster_extent_free_bytes = |core| core.store.extent_free_bytes;
        /// Log segments compacted to reclaim their dead bytes
        counter hamster_compactions_total = |core| core.store.compactions;
        /// Orphaned blobs, left by crashes or abandoned writes, that garbage collection deleted
        counter hamster_orphans_deleted_total = |core| core.store.orphans_deleted;

        /// Entries in the in-memory index of shards
        gauge hamster_index_entries = |core| core.store.index_entries;
        /// Memory used by the index of shards
        gauge hamster_index_bytes = |core| core.store.index_bytes;

        /// Blocks read with a checksum mismatch; the download is aborted unless other nodes have the data
        counter hamster_corrupt_reads_total = |core| core.corrupt_reads;
        /// Damaged regions found in segments, at startup or later
        gauge hamster_damaged_regions = |core| core.store.damaged;
    }
}

/// Adds the metrics of the links to other nodes. They are aggregated over the cores, to limit the number of series in
/// large clusters.
pub(super) fn peers(out: &mut Families, cores: &Cores) {
    let mut peers: BTreeMap<[&str; 2], Peer> = BTreeMap::new();
    for PeerStats { name, link, peer } in cores.all.iter().flat_map(|(_, core)| &core.peers) {
        let merge = |total: &mut Peer| {
            total.is_reachable &= peer.is_reachable;
            total.disk_fault = total.disk_fault.or(peer.disk_fault);
            total.round_trip = total.round_trip.max(peer.round_trip);
            total.traffic += peer.traffic;
        };
        peers.entry([name, link]).and_modify(merge).or_insert(*peer);
    }

    metrics! { out, &Subjects::labelled(&["peer", "link"], peers);
        /// 1 when all cores have a link to the peer
        gauge hamster_peer_up = |peer| peer.is_reachable;
        /// 1 when the peer reports a hung or failing disk
        gauge hamster_peer_disk_fault = |peer| peer.disk_fault.is_some();
        /// Latest ping time, on the slowest core
        gauge hamster_peer_round_trip_seconds = |peer| peer.round_trip;
        /// Bytes sent to the peer
        counter hamster_peer_sent_bytes_total = |peer| peer.traffic.sent;
        /// Bytes received from the peer
        counter hamster_peer_received_bytes_total = |peer| peer.traffic.received;
    }
}

pub(super) fn resources(out: &mut Families, cores: &Cores) {
    metrics! { out, cores;
        /// Entries waiting in each queue
        gauge hamster_queue_depth[queue] = |core| core.queues.iter().map(|(name, depth)| ([*name], *depth));

        /// Body buffer memory in use
        gauge hamster_buffers_used_bytes = |core| core.buffers_used_bytes;
        /// Body buffer memory limit
        gauge hamster_buffers_limit_bytes = |core| core.buffers_limit_bytes;
        /// Memory used by incomplete request headers and queued pipelined requests
        gauge hamster_input_used_bytes = |core| core.input_used_bytes;
        /// Disk space reserved for uploads in progress and not yet written
        gauge hamster_reserved_bytes = |core| core.reserved_bytes;
        /// Time the core spent running tasks
        counter hamster_core_busy_seconds_total = |core| core.busy;

        /// Rows found in the row cache
        counter hamster_metadata_cache_hits_total = |core| core.metadata.rows.hits;
        /// Rows read from the metadata store
        counter hamster_metadata_cache_misses_total = |core| core.metadata.rows.misses;
        /// Short reads, and pieces of long reads, served from the in-memory cache
        counter hamster_blob_cache_hits_total = |core| core.blob_cache_hits;
    }
}
