//! The statistics that each core publishes about once a second. One published [`CoreStats`] is called a sample.
//!
//! The rates and percentiles of `status` cover a sliding window, which begins at the oldest of `WINDOW_SAMPLES`
//! retained samples and ends at the latest sample.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use engine::budget::Shortages;
use engine::io::Instant;
use engine::segment;
use engine::transport::link_pool::Peer;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use raft::metadata::MetadataStats;

/// How often a sample is retained, to become the beginning of a window.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The number of retained samples, which makes a window 5 to 10 seconds long.
const WINDOW_SAMPLES: usize = 2;

/// A sample of one core's gauges, and of its counters since the process started.
#[derive(Clone, Debug, Default)]
pub struct CoreStats {
    /// When the sample was taken.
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
    /// Commands that were refused because their access key had too many commands in flight for too long.
    pub commands_shed: u64,
    /// S3 requests with wrong credentials.
    pub auth_failures: u64,
    /// S3 requests that were refused because their address had sent too many wrong credentials.
    pub auth_throttled: u64,
    /// TLS handshakes on the S3 port that failed or timed out.
    pub tls_handshake_failures: u64,
    /// Shards that writes did not wait for, and left to repair.
    pub straggler_shards: u64,
    /// How often requests ran short of memory or disk space.
    pub shortages: Shortages,
    /// Bytes of incomplete request heads and pipelined requests that are charged to the memory
    /// budget.
    pub input_used_bytes: u64,
    /// Bytes of disk space that are reserved for bodies in progress and not yet written.
    pub reserved_bytes: u64,
    /// The current length of each queue (`bytes`, `commit`, `hash` and `reclaim`).
    pub queues: Vec<(&'static str, u64)>,
    /// The statistics of the core's segment stores, summed over the drives.
    pub store: segment::Stats,
    /// The statistics of the core's handle to the metadata.
    pub metadata: MetadataStats,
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
    /// Reads served from the cache of blocks.
    pub blob_cache_hits: u64,
    /// The state of this core's links to the other nodes.
    pub peers: Vec<PeerStats>,
}

impl CoreStats {
    /// The number of segments in each class.
    pub fn segments(&self) -> [(&'static str, u64); 4] {
        [
            ("log", self.store.log_segments as u64),
            ("damaged", self.store.damaged_log_segments as u64),
            ("free", self.store.free_log_segments as u64),
            ("extent", self.store.extent_segments as u64),
        ]
    }

    /// Bytes of records that are still needed, in log segments and in extents.
    pub fn live_bytes(&self) -> u64 {
        self.store.log_live_bytes + self.store.extent_live_bytes
    }

    /// Bytes of log records that wait to be reclaimed.
    pub fn dead_bytes(&self) -> u64 {
        self.store
            .log_used_bytes
            .saturating_sub(self.store.log_live_bytes)
    }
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

impl PeerStats {
    /// Whether these statistics describe the links for object data to `member`, and one of those links works.
    pub fn is_working_data_link_to(&self, member: u16) -> bool {
        self.link == "data" && self.peer.node == member && self.peer.is_reachable
    }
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

/// The recent samples of all cores.
pub struct CoreSamples(Vec<Mutex<Window>>);

#[derive(Default)]
struct Window {
    latest: Option<Arc<CoreStats>>,
    samples: VecDeque<Arc<CoreStats>>,
}

/// A core's latest sample, and the sample at the beginning of its window.
#[derive(Clone, Debug)]
pub struct StatsWindow {
    /// The beginning of the window; `None` if the window begins with the process.
    pub earlier: Option<Arc<CoreStats>>,
    /// The end of the window.
    pub latest: Arc<CoreStats>,
}

impl CoreSamples {
    pub(super) fn new(cores: u16) -> Self {
        CoreSamples((0..cores).map(|_| Mutex::default()).collect())
    }

    /// The number of cores.
    pub fn count(&self) -> u16 {
        self.0.len() as u16
    }

    /// Publishes a core's sample.
    pub fn publish(&self, core: u16, stats: CoreStats) {
        let stats = Arc::new(stats);
        let mut window = self.0[usize::from(core)].lock();

        let newest = window.samples.back();
        if newest.is_none_or(|sample| stats.at - sample.at >= SAMPLE_INTERVAL) {
            window.samples.push_back(Arc::clone(&stats));
            if window.samples.len() > WINDOW_SAMPLES {
                window.samples.pop_front();
            }
        }
        window.latest = Some(stats);
    }

    /// Returns a core's window; `None` before its first sample.
    pub fn window(&self, core: u16) -> Option<StatsWindow> {
        let window = self.0[usize::from(core)].lock();
        let latest = window.latest.clone()?;
        let oldest = window.samples.front();
        let earlier = oldest.filter(|sample| sample.at < latest.at).cloned();
        Some(StatsWindow { earlier, latest })
    }

    /// Returns the number and the window of each core that has published a sample.
    pub fn windows(&self) -> impl Iterator<Item = (u16, StatsWindow)> {
        (0..self.count()).filter_map(|core| Some((core, self.window(core)?)))
    }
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
        let samples = CoreSamples::new(1);
        assert!(samples.window(0).is_none());
        for second in 100..130 {
            samples.publish(0, at(second));
            let window = samples.window(0).unwrap();
            assert_eq!(window.latest.bytes_in, second);
            if second > 105 {
                let length = second - window.earlier.unwrap().bytes_in;
                assert!((5..=10).contains(&length), "{length} s at {second}");
            }
        }
    }
}
