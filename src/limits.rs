//! Limits that several modules share, and those that are smaller in the simulator, so that its short runs reach them.

use std::time::Duration;

/// The time limit of a scan of all metadata for `can-stop` or `--replaces`.
pub const SCAN_TIMEOUT: Duration = Duration::from_secs(600);

/// Maximum number of `RewrapKeys` commands in flight.
pub const REWRAP_CONCURRENCY: usize = if cfg!(sim) { 2 } else { 64 };
/// Maximum number of keys in one `RewrapKeys` command, at about 100 bytes each.
pub const KEYS_PER_COMMAND: usize = if cfg!(sim) { 2 } else { 5000 };
/// The minimum time between two orphan collections, each of which scans all records.
pub const ORPHAN_GC_INTERVAL: Duration = Duration::from_secs(if cfg!(sim) { 5 } else { 60 });
/// The minimum pause between two scans of the repair job.
pub const REPAIR_PAUSE_MIN: Duration = Duration::from_secs(if cfg!(sim) { 5 } else { 10 });
/// Maximum number of small blobs that one core repairs at the same time. Large ones are repaired one by one.
pub const REPAIR_CONCURRENCY: usize = if cfg!(sim) { 2 } else { 16 };
/// Interval between reports of the core's counters.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(if cfg!(sim) { 10 } else { 1 });
/// Interval between health checks.
pub const HEALTH_INTERVAL: Duration = Duration::from_millis(if cfg!(sim) { 1000 } else { 250 });
