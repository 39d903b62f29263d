//! A node's statistics, and the [`StatsRegistry`] that holds them. [`crate::metrics`] and `status` read them.
//!
//! Each core updates its own counters, and publishes a [`CoreStats`] about once a second. The admin port and the
//! cluster port read the latest published values, and never have to wait for a core. All counters start at zero with
//! the process. Whether the node is ready is decided in [`crate::health`], not here.

mod cores;
mod jobs;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

#[cfg(test)]
pub use cores::histogram;
pub use cores::{CoreSamples, CoreStats, Latency, PeerStats, RequestCount, StatsWindow};
use engine::io::Instant;
use engine::placement::redundancy::Redundancy;
pub use jobs::{JobProgress, JobStats};
use raft::metadata::ConsumerState;
use raft::state::record::{EncryptionRecord, HistoryRecord, PrefixRecord, UsageRecord};

use super::traffic::Traffic;

/// The name of the job that plans the repair and the movement of shards.
pub const REPAIR_JOB: &str = "planner";

/// The disk and memory usage of the process; `None` where a value cannot be measured.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemStats {
    /// Bytes left on the file system of the data directory.
    pub disk_available_bytes: Option<u64>,
    /// Bytes of that file system that are reserved, and that new objects may not use.
    pub disk_reserve_bytes: u64,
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

/// The history of one bucket.
#[derive(Clone, Debug)]
pub struct HistoryStats {
    /// The bucket.
    pub bucket: String,
    /// The length of the history's window, seconds; 0 while the remaining history is being deleted.
    pub window_s: u64,
    /// The state of the history.
    pub record: HistoryRecord,
    /// Whether a rewind has ended without success and still holds its view, and no other rewind is running.
    pub has_incomplete_rewind: bool,
}

/// Holds a node's latest statistics. Cores and jobs publish to it; the metrics and `status` read
/// it.
pub struct StatsRegistry {
    /// The recent statistics of each core.
    pub cores: CoreSamples,
    /// The traffic by bucket and by key.
    pub traffic: Traffic,
    raft: Mutex<raft::consensus::node::Stats>,
    system: Mutex<SystemStats>,
    keys: Mutex<KeyStats>,
    jobs: Mutex<BTreeMap<&'static str, Arc<JobProgress>>>,
    redundancy: Mutex<Arc<Redundancy>>,
    buckets: Mutex<Vec<(String, UsageRecord)>>,
    prefixes: Mutex<Vec<PrefixRecord>>,
    histories: Mutex<Arc<Vec<HistoryStats>>>,
    consumers: Mutex<Arc<Vec<ConsumerState>>>,
    started: Instant,
    access_log_dropped: AtomicU64,
}

impl StatsRegistry {
    /// Creates a registry for `cores` cores.
    pub fn new(cores: u16) -> Arc<Self> {
        Arc::new(Self {
            cores: CoreSamples::new(cores),
            traffic: Traffic::new(engine::io::now()),
            raft: Mutex::default(),
            system: Mutex::default(),
            keys: Mutex::default(),
            jobs: Mutex::default(),
            redundancy: Mutex::default(),
            buckets: Mutex::default(),
            prefixes: Mutex::default(),
            histories: Mutex::default(),
            consumers: Mutex::default(),
            started: engine::io::now(),
            access_log_dropped: AtomicU64::new(0),
        })
    }

    /// Publishes the Raft group's state.
    pub fn publish_raft(&self, stats: raft::consensus::node::Stats) {
        *self.raft.lock() = stats;
    }

    /// Publishes the disk and memory usage.
    pub fn publish_system(&self, system: SystemStats) {
        *self.system.lock() = system;
    }

    /// Publishes the state of the master keys.
    pub fn publish_keys(&self, keys: KeyStats) {
        *self.keys.lock() = keys;
    }

    /// Publishes the redundancy of the stored blobs.
    pub fn publish_redundancy(&self, redundancy: Redundancy) {
        *self.redundancy.lock() = Arc::new(redundancy);
    }

    /// The redundancy of the stored blobs. It is about a second old.
    pub fn redundancy(&self) -> Arc<Redundancy> {
        self.redundancy.lock().clone()
    }

    /// Publishes the usage of the buckets that have metrics.
    pub fn publish_buckets(&self, buckets: Vec<(String, UsageRecord)>) {
        *self.buckets.lock() = buckets;
    }

    /// The usage of the buckets that have metrics.
    pub fn buckets(&self) -> Vec<(String, UsageRecord)> {
        self.buckets.lock().clone()
    }

    /// Publishes the usage of the tenants and folders that have metrics.
    pub fn publish_prefixes(&self, prefixes: Vec<PrefixRecord>) {
        *self.prefixes.lock() = prefixes;
    }

    /// The usage of the tenants and folders that have metrics.
    pub fn prefixes(&self) -> Vec<PrefixRecord> {
        self.prefixes.lock().clone()
    }

    /// Publishes the histories of all buckets that have one.
    pub fn publish_histories(&self, histories: Vec<HistoryStats>) {
        *self.histories.lock() = Arc::new(histories);
    }

    /// The histories of all buckets that have one. The values are at most a few seconds old.
    pub fn histories(&self) -> Arc<Vec<HistoryStats>> {
        self.histories.lock().clone()
    }

    /// Publishes the consumers of all change logs.
    pub fn publish_consumers(&self, consumers: Vec<ConsumerState>) {
        *self.consumers.lock() = Arc::new(consumers);
    }

    /// The consumers of all change logs. The values are at most a few seconds old.
    pub fn consumers(&self) -> Arc<Vec<ConsumerState>> {
        self.consumers.lock().clone()
    }

    /// Returns the [`JobProgress`] of the job with this name, and creates it on the first call.
    pub fn job(&self, name: &'static str) -> Arc<JobProgress> {
        self.jobs
            .lock()
            .entry(name)
            .or_insert_with(|| Arc::new(JobProgress::new(name)))
            .clone()
    }

    /// Returns the statistics of each job that has run, sorted by name.
    pub fn jobs(&self) -> Vec<JobStats> {
        self.jobs.lock().values().map(|job| job.stats()).collect()
    }

    /// The Raft group's state.
    pub fn raft(&self) -> raft::consensus::node::Stats {
        self.raft.lock().clone()
    }

    /// The disk and memory usage.
    pub fn system(&self) -> SystemStats {
        *self.system.lock()
    }

    /// The state of the master keys.
    pub fn keys(&self) -> KeyStats {
        self.keys.lock().clone()
    }

    /// Time since the process started.
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Counts an access log line that was dropped because the file could not keep up.
    pub fn count_access_log_dropped(&self) {
        self.access_log_dropped.fetch_add(1, Ordering::Relaxed);
    }

    /// Access log lines dropped.
    pub fn access_log_dropped(&self) -> u64 {
        self.access_log_dropped.load(Ordering::Relaxed)
    }
}
