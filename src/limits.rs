//! Limits that several modules share, and those that are smaller in the simulator, so that its short runs reach them.

use std::time::Duration;

/// How often an idle job checks whether an event has given it work.
pub const JOB_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause of a job after errors.
pub const JOB_BACKOFF_MAX: Duration = Duration::from_secs(if cfg!(sim) { 4 } else { 16 });
/// The longest pause before repair tries a group again whose blobs have failed. A change of the topology ends it.
pub const REPAIR_BACKOFF_MAX: Duration = Duration::from_secs(if cfg!(sim) { 8 } else { 600 });
/// Maximum number of small blobs that one core repairs at the same time. Larger blobs count several times.
pub const REPAIR_CONCURRENCY: usize = if cfg!(sim) { 2 } else { 64 };
/// Maximum number of suspect shards that are verified at the same time.
pub const VERIFY_CONCURRENCY: usize = if cfg!(sim) { 2 } else { 32 };
/// Maximum number of blobs that the scrub reads at the same time.
pub const SCRUB_CONCURRENCY: usize = if cfg!(sim) { 2 } else { 8 };
/// How often writers are asked about shards that no record names, and how old such a shard must be.
pub const ORPHAN_GC_INTERVAL: Duration = Duration::from_secs(if cfg!(sim) { 3 } else { 10 });
/// The minimum time between two inventories of a drive after failed writes, each of which scans the placement index.
pub const INVENTORY_INTERVAL: Duration = Duration::from_secs(if cfg!(sim) { 5 } else { 60 });
/// Delay before the next search for a shard that is hidden by damage. Space that it may occupy is withheld meanwhile.
pub const HIDDEN_RETRY_DELAY: Duration = Duration::from_secs(if cfg!(sim) { 20 } else { 600 });
/// Interval between reports of the core's counters.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(if cfg!(sim) { 10 } else { 1 });
/// Interval between health checks.
pub const HEALTH_INTERVAL: Duration = Duration::from_millis(if cfg!(sim) { 1000 } else { 250 });
/// A page of `hamster damaged` ends once it has this many blobs.
pub const DAMAGED_PAGE_BLOBS: usize = if cfg!(sim) { 5 } else { 512 };
/// The most stores of a new drive. Each has a log of its own, so more would only divide the group commits.
pub const STORES_PER_DRIVE_MAX: u32 = 4;
