//! Limits that several modules share, and those that differ in the simulator, mostly so that its short runs reach them.

use std::time::Duration;

use engine::backoff::Backoff;

/// The time limit of resolving the name of another server, and of connecting to it.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit of one request to an OpenID Connect issuer.
pub const ISSUER_REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// The time limit of fetching an issuer's keys, which takes two such requests.
pub const ISSUER_FETCH_TIMEOUT: Duration = ISSUER_REQUEST_TIMEOUT
    .saturating_mul(2)
    .saturating_add(Duration::from_secs(2));
/// How often an idle job checks whether an event has given it work.
pub const JOB_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause of a job after errors.
pub const JOB_BACKOFF: Backoff = Backoff::new(
    JOB_POLL_INTERVAL,
    Duration::from_secs(if cfg!(sim) { 4 } else { 16 }),
);
/// The pause before repair retries a group whose blobs have failed. A change of the topology ends the pause.
pub const REPAIR_BACKOFF: Backoff = Backoff::new(
    JOB_POLL_INTERVAL,
    Duration::from_secs(if cfg!(sim) { 8 } else { 600 }),
);
/// Maximum number of small blobs that one core repairs at the same time. Larger blobs count several times.
pub const REPAIR_CONCURRENCY: usize = if cfg!(sim) { 2 } else { 64 };
/// Maximum number of neighbouring shards that repair reads from a hard drive together.
pub const REPAIR_BATCH_BLOBS: usize = if cfg!(sim) { 3 } else { 128 };
/// Maximum number of suspect shards that are verified at the same time.
pub const VERIFY_CONCURRENCY: usize = if cfg!(sim) { 2 } else { 32 };
/// A job that reads a drive in the order of the disk sorts the drive's shards in this many windows. Each window needs a
/// scan of the placement index, and about 100 bytes of memory per shard.
pub const DISK_ORDER_WINDOWS: u64 = if cfg!(sim) { 4 } else { 16 };
/// The minimum capacity of such a window, in shards. It is lower in test builds, so that small drives need several
/// windows.
pub const DISK_ORDER_MIN_SHARDS: usize = if cfg!(sim) {
    8
} else if cfg!(debug_assertions) {
    1 << 10
} else {
    1 << 14
};
/// How long startup waits for the drives to open. Most drives open sooner, so no request finds a drive that is not open
/// yet. Simulated drives open in milliseconds.
pub const OPENING_WAIT: Duration = Duration::from_millis(if cfg!(sim) { 20 } else { 5000 });
/// How often writers are queried about shards that no record refers to, and how old such a shard must be.
pub const ORPHAN_GC_INTERVAL: Duration = Duration::from_secs(if cfg!(sim) { 3 } else { 10 });
/// The minimum time between two inventories of a drive after failed writes. Each inventory scans the placement index.
pub const INVENTORY_INTERVAL: Duration = Duration::from_secs(if cfg!(sim) { 5 } else { 60 });
/// The longest time between two inventories of a drive that keeps space until its missing shards are repaired.
pub const HIDDEN_RETRY_DELAY: Duration = Duration::from_secs(if cfg!(sim) { 20 } else { 600 });
/// Interval between reports of the core's counters.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(if cfg!(sim) { 10 } else { 1 });
/// Interval between health checks.
pub const HEALTH_INTERVAL: Duration = Duration::from_millis(if cfg!(sim) { 1000 } else { 250 });
/// The interval at which a node checks whether it has settled.
pub const SETTLING_INTERVAL: Duration = Duration::from_millis(if cfg!(sim) { 10_000 } else { 500 });
/// A page of `hamster damaged` ends once it has this many blobs.
pub const DAMAGED_PAGE_BLOBS: usize = if cfg!(sim) { 5 } else { 512 };
/// The maximum number of stores on a new drive. Each store has its own log, so more stores would only make the group
/// commits smaller.
pub const STORES_PER_DRIVE_MAX: u32 = 4;
/// The free space that a new node needs above the reserve, for the first files of its stores and its metadata, bytes.
pub const FIRST_FILES_BYTES: u64 = 24 << 20;
/// The lowest limit that a change log may be given. One request can make this many changes.
pub const CHANGE_LOG_LIMIT_MIN: u64 = if cfg!(sim) { 1 } else { 1000 };
/// The lease of a watcher with a cursor is renewed about this often.
pub const WATCH_RENEWAL_INTERVAL: Duration = Duration::from_secs(if cfg!(sim) { 10 } else { 600 });
/// How long a watcher can resume from its cursor after disconnecting.
pub const RESUME_WINDOW: Duration = Duration::from_secs(if cfg!(sim) { 120 } else { 24 * 3600 });
/// How far a listener, which has no cursor, may fall behind.
pub const LISTEN_WINDOW: Duration = Duration::from_secs(if cfg!(sim) { 15 } else { 120 });
/// Another node takes over a consumer whose target has been failing for this long, because the fault may lie in the
/// network of the consumer's current node.
pub const OUTAGE_PATIENCE: Duration = Duration::from_secs(if cfg!(sim) { 15 } else { 60 });
/// The pause between two attempts at a failing target.
pub const TARGET_BACKOFF: Backoff = Backoff::new(
    Duration::from_millis(250),
    Duration::from_secs(if cfg!(sim) { 4 } else { 15 }),
);
/// The maximum number of notifications that a consumer reads at a time.
pub const NOTIFICATION_PAGE_EVENTS: usize = if cfg!(sim) { 8 } else { 1024 };
/// The number of requests that a consumer sends to a webhook or to Kafka at the same time.
pub const NOTIFICATION_CONCURRENCY: usize = if cfg!(sim) { 2 } else { 16 };
/// A replicated object of at least this many bytes would delay the others, so such objects have their own queue and
/// threads.
pub const LARGE_COPY_BYTES: u64 = if cfg!(sim) { 100 << 10 } else { 4 << 20 };
/// The maximum number of events that replication reads at a time.
pub const REPLICATION_PAGE_EVENTS: usize = if cfg!(sim) { 4 } else { 256 };
/// The maximum number of events that a replication rule has read and not finished.
pub const REPLICATION_WINDOW_EVENTS: usize = if cfg!(sim) { 8 } else { 2048 };
/// The number of keys from the change log that a replication rule works on at the same time.
pub const LOGGED_COPY_CONCURRENCY: usize = if cfg!(sim) { 3 } else { 32 };
/// The same limit for the deferred keys that are waiting, and separately for the deferred keys that have failed.
pub const DEFERRED_COPY_CONCURRENCY: usize = if cfg!(sim) { 2 } else { 8 };
/// The same limit for the keys from a listing.
pub const SCANNED_COPY_CONCURRENCY: usize = if cfg!(sim) { 2 } else { 16 };
/// The pause between two passes over a few failed copies, until one of them succeeds.
pub const COPY_BACKOFF: Backoff = Backoff::new(
    Duration::from_secs(2),
    Duration::from_secs(if cfg!(sim) { 8 } else { 60 }),
);
/// The longest pause between two passes over many failed copies.
pub const COPY_RETRY_PAUSE_MAX: Duration = Duration::from_secs(if cfg!(sim) { 30 } else { 3600 });
/// A replica that seems to work is probed this often, to detect replication loops and replaced buckets.
pub const REPLICA_PROBE_INTERVAL: Duration = Duration::from_secs(if cfg!(sim) { 10 } else { 30 });
