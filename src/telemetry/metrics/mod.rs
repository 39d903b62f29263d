//! A node's statistics: the snapshots that each core publishes, and the [`StatsRegistry`] that holds them.
//!
//! Each core updates its own counters, and publishes a [`CoreStats`] about once a second. The admin port and the
//! cluster port read the latest snapshot and never touch a core. All counters start at zero with the process. The rates
//! and percentiles of `status` cover a sliding window, which starts at the oldest of `WINDOW_SAMPLES` retained
//! snapshots.
//!
//! Metrics, dashboard, alert rules and `docs/MONITORING.md` must agree: `monitoring_tests.rs` compares them.

mod cluster;
mod families;
mod jobs;
#[cfg(test)]
mod monitoring_tests;
mod prometheus;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

pub use cluster::{ClusterStats, DriveStats};
use engine::budget::Shortages;
use engine::io::Instant;
use engine::placement::redundancy::Redundancy;
use engine::transport::link_pool::Peer;
use hdrhistogram::Histogram;
pub use jobs::{JobProgress, JobStats};
pub use prometheus::render;
use raft::state::record::EncryptionRecord;
use raft::state::record::UsageRecord;

/// How often a snapshot is retained, to become the start of a window.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The number of retained snapshots: a window is 5 to 10 seconds long.
const WINDOW_SAMPLES: usize = 2;

/// A snapshot of one core's gauges, and of its counters since the process started.
#[derive(Clone, Debug, Default)]
pub struct CoreStats {
    /// When the snapshot was taken.
    pub at: Instant,
    /// Finished requests by S3 operation and HTTP status.
    pub requests: Vec<RequestCount>,
    /// Request latency in µs by class of operation; the classes are few (`get`, `put`, `list`, …).
    pub latency: Vec<Latency>,
    /// Bytes of request bodies.
    pub bytes_in: u64,
    /// Bytes of responses, heads included.
    pub bytes_out: u64,
    /// Connections open now.
    pub connections_open: u64,
    /// Connections refused at the connection limit.
    pub connections_refused: u64,
    /// Requests that were refused because they had queued for too long, by class.
    pub requests_shed: [u64; 5],
    /// Commands that were refused because their key had too many in flight for too long.
    pub commands_shed: u64,
    /// S3 requests with wrong credentials.
    pub auth_failures: u64,
    /// S3 requests that were refused because their address had sent too many wrong credentials.
    pub auth_throttled: u64,
    /// How often requests ran short of memory or disk space.
    pub shortages: Shortages,
    /// Bytes of incomplete request heads and pipelined requests that are charged to the memory budget.
    pub input_used_bytes: u64,
    /// Bytes of disk space that are reserved for bodies in progress and not yet written.
    pub reserved_bytes: u64,
    /// The length of each queue now (`metadata`, `commit`, …).
    pub queues: Vec<(&'static str, u64)>,
    /// Records written by group commits.
    pub commit_records: u64,
    /// Records in each group commit.
    pub commit_batch_records: Option<Histogram<u64>>,
    /// Write and data sync of each group commit, µs.
    pub commit_us: Option<Histogram<u64>>,
    /// Group commits whose write or data sync failed.
    pub failed_commits: u64,
    /// Segments by class (`log`, `extent`, `free`).
    pub segments: Vec<(&'static str, u64)>,
    /// Bytes of records that are still needed.
    pub live_bytes: u64,
    /// The part of `live_bytes` that is in extents.
    pub extent_live_bytes: u64,
    /// Bytes of log records that wait to be reclaimed.
    pub dead_bytes: u64,
    /// Bytes allocated in extent segments and free for new extents.
    pub extent_free_bytes: u64,
    /// Log segments rewritten to reclaim their dead bytes.
    pub compactions: u64,
    /// Blobs deleted by orphan garbage collection.
    pub orphans_deleted: u64,
    /// Entries of the index.
    pub index_entries: u64,
    /// Memory of the index, bytes.
    pub index_bytes: u64,
    /// Bytes of the buffer pool in use.
    pub buffers_used_bytes: u64,
    /// Bytes the buffer pool may reach.
    pub buffers_limit_bytes: u64,
    /// Time in which the core ran tasks.
    pub busy: Duration,
    /// Time since the core started.
    pub total: Duration,
    /// Blocks read whose checksum does not match.
    pub corrupt_reads: u64,
    /// Damaged regions found in segments, at start-up or later.
    pub damaged: u64,
    /// Rows found in the row cache.
    pub cache_hits: u64,
    /// Rows read from the metadata store.
    pub cache_misses: u64,
    /// Small objects served from the blob cache.
    pub blob_cache_hits: u64,
    /// The state of this core's links to the other nodes.
    pub peers: Vec<PeerStats>,
}

/// The statistics of a core's links to another node.
#[derive(Clone, Debug)]
pub struct PeerStats {
    /// The node's name.
    pub name: String,
    /// The kind of link: `data` for object data, `raft` for Raft messages.
    pub link: &'static str,
    /// Reachability, round-trip time and traffic.
    pub peer: Peer,
}

/// Finished requests of one operation with one status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestCount {
    /// The S3 operation, as AWS names it.
    pub operation: &'static str,
    /// The HTTP status.
    pub status: u16,
    /// The number of requests.
    pub count: u64,
}

/// Latencies of one class of operations.
#[derive(Clone, Debug)]
pub struct Latency {
    /// The class.
    pub class: &'static str,
    /// Microseconds.
    pub histogram: Histogram<u64>,
}

/// Creates a histogram for tests: 1 to 10⁹, two significant digits.
#[cfg(test)]
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_max(1_000_000_000, 2).expect("the bounds are in order")
}

/// The disk and memory usage of the process; `None` where a value cannot be measured.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemStats {
    /// Bytes left on the file system of the data directory.
    pub disk_available_bytes: Option<u64>,
    /// The fault, if any, that keeps that file system from accepting writes.
    pub disk_fault: Option<engine::drives::DiskFault>,
    /// Resident memory of the process.
    pub memory_bytes: Option<u64>,
}

/// This node's master keys, and the cluster's encryption settings.
#[derive(Clone, Debug, Default)]
pub struct KeyStats {
    /// The fingerprints of the keys that this node has.
    pub held: Vec<u64>,
    /// The cluster's encryption settings; `None` if encryption is off.
    pub record: Option<EncryptionRecord>,
    /// The number of blobs that still needed the old master key at the last scan of a key rotation.
    pub pending_blobs: u64,
}

/// The problems of this node, each a phrase with the next step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// The things that the node needs before it can serve S3.
    pub waits_for: Vec<String>,
    /// Problems that do not keep the node from serving.
    pub warnings: Vec<String>,
}

/// Holds a node's latest statistics and health. Cores publish to it; metrics, status and health checks read it.
pub struct StatsRegistry {
    cores: Vec<Mutex<Window>>,
    raft: Mutex<raft::consensus::node::Stats>,
    system: Mutex<SystemStats>,
    keys: Mutex<KeyStats>,
    jobs: Mutex<BTreeMap<&'static str, Arc<JobProgress>>>,
    redundancy: Mutex<Arc<Redundancy>>,
    cluster: Mutex<Option<ClusterStats>>,
    buckets: Mutex<Vec<(String, UsageRecord)>>,
    waits_for: Mutex<Vec<String>>,
    health: Mutex<Health>,
    started: Instant,
    access_log_dropped: std::sync::atomic::AtomicU64,
}

#[derive(Default)]
struct Window {
    latest: Option<Arc<CoreStats>>,
    samples: VecDeque<Arc<CoreStats>>,
}

/// A core's latest snapshot, and the snapshot at the start of its window.
#[derive(Clone, Debug)]
pub struct StatsWindow {
    /// The start of the window; `None` where the window starts with the process.
    pub earlier: Option<Arc<CoreStats>>,
    /// The end of the window.
    pub latest: Arc<CoreStats>,
}

impl StatsRegistry {
    /// Creates a registry for `cores` cores, which reports the node as not ready.
    pub fn new(cores: u16) -> Arc<Self> {
        Arc::new(Self {
            cores: (0..cores).map(|_| Mutex::default()).collect(),
            raft: Mutex::default(),
            system: Mutex::default(),
            keys: Mutex::default(),
            jobs: Mutex::default(),
            redundancy: Mutex::default(),
            cluster: Mutex::default(),
            buckets: Mutex::default(),
            waits_for: Mutex::new(vec!["start".to_owned()]),
            health: Mutex::default(),
            started: engine::io::now(),
            access_log_dropped: std::sync::atomic::AtomicU64::new(0),
        })
    }

    /// Publishes a core's snapshot.
    pub fn publish(&self, core: u16, stats: CoreStats) {
        let stats = Arc::new(stats);
        let mut window = lock(&self.cores[usize::from(core)]);
        if window
            .samples
            .back()
            .is_none_or(|sample| stats.at - sample.at >= SAMPLE_INTERVAL)
        {
            window.samples.push_back(Arc::clone(&stats));
            if window.samples.len() > WINDOW_SAMPLES {
                window.samples.pop_front();
            }
        }
        window.latest = Some(stats);
    }

    /// Publishes the Raft group's state.
    pub fn publish_raft(&self, stats: raft::consensus::node::Stats) {
        *lock(&self.raft) = stats;
    }

    /// Publishes the disk and memory usage.
    pub fn publish_system(&self, system: SystemStats) {
        *lock(&self.system) = system;
    }

    /// Publishes the state of the master keys.
    pub fn publish_keys(&self, keys: KeyStats) {
        *lock(&self.keys) = keys;
    }

    /// Publishes the redundancy of the stored blobs.
    pub fn publish_redundancy(&self, redundancy: Redundancy) {
        *lock(&self.redundancy) = Arc::new(redundancy);
    }

    /// The redundancy of the stored blobs, about a second ago.
    pub fn redundancy(&self) -> Arc<Redundancy> {
        lock(&self.redundancy).clone()
    }

    /// Publishes the usage of the buckets that have metrics.
    pub fn publish_buckets(&self, buckets: Vec<(String, UsageRecord)>) {
        *lock(&self.buckets) = buckets;
    }

    /// Publishes the cluster's health.
    pub fn publish_cluster(&self, cluster: ClusterStats) {
        *lock(&self.cluster) = Some(cluster);
    }

    /// The cluster's health; `None` until it was first published.
    pub fn cluster(&self) -> Option<ClusterStats> {
        lock(&self.cluster).clone()
    }

    /// Returns where the job with this name reports its progress.
    pub fn job(&self, name: &'static str) -> Arc<JobProgress> {
        lock(&self.jobs)
            .entry(name)
            .or_insert_with(|| Arc::new(JobProgress::new(name)))
            .clone()
    }

    /// Returns a snapshot of each job that has run, by name.
    pub fn jobs(&self) -> Vec<JobStats> {
        lock(&self.jobs).values().map(|job| job.stats()).collect()
    }

    /// Publishes the node's problems.
    pub fn publish_health(&self, health: Health) {
        *lock(&self.health) = health;
    }

    /// The node's problems.
    pub fn health(&self) -> Health {
        lock(&self.health).clone()
    }

    /// Sets the steps of the node's start or shutdown that keep it from being ready.
    pub fn set_waits_for(&self, steps: Vec<String>) {
        *lock(&self.waits_for) = steps;
    }

    /// Returns the conditions that keep the node from being ready; empty if it is ready.
    pub fn waits_for(&self) -> Vec<String> {
        let steps = lock(&self.waits_for).clone();
        [steps, self.health().waits_for].concat()
    }

    /// The number of cores.
    pub fn cores(&self) -> u16 {
        self.cores.len() as u16
    }

    /// A core's window; `None` before its first snapshot.
    pub fn window(&self, core: u16) -> Option<StatsWindow> {
        let window = lock(&self.cores[usize::from(core)]);
        let latest = window.latest.clone()?;
        let earlier = window
            .samples
            .front()
            .filter(|sample| sample.at < latest.at)
            .cloned();
        Some(StatsWindow { earlier, latest })
    }

    /// The Raft group's state.
    pub fn raft(&self) -> raft::consensus::node::Stats {
        lock(&self.raft).clone()
    }

    /// The disk and memory usage.
    pub fn system(&self) -> SystemStats {
        *lock(&self.system)
    }

    /// The state of the master keys.
    pub fn keys(&self) -> KeyStats {
        lock(&self.keys).clone()
    }

    /// Time since the process started.
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Counts an access log line that was dropped because the file could not keep up.
    pub fn count_access_log_dropped(&self) {
        self.access_log_dropped
            .fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    }

    /// Access log lines dropped.
    pub fn access_log_dropped(&self) -> u64 {
        self.access_log_dropped
            .load(std::sync::atomic::Ordering::Relaxed)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> CoreStats {
        CoreStats {
            at: Instant(seconds * 1_000_000_000),
            bytes_in: seconds,
            ..CoreStats::default()
        }
    }

    #[test]
    fn a_window_is_five_to_ten_seconds_long() {
        let registry = StatsRegistry::new(1);
        assert!(registry.window(0).is_none());
        for second in 100..130 {
            registry.publish(0, at(second));
            let window = registry.window(0).unwrap();
            assert_eq!(window.latest.bytes_in, second);
            if second > 105 {
                let length = second - window.earlier.unwrap().bytes_in;
                assert!((5..=10).contains(&length), "{length} s at {second}");
            }
        }
    }

    #[test]
    fn a_node_is_not_ready_until_it_waits_for_nothing() {
        let registry = StatsRegistry::new(1);
        assert_eq!(registry.waits_for(), ["start"]);
        registry.set_waits_for(vec![]);
        assert!(registry.waits_for().is_empty());
    }
}
