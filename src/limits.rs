//! Limits that several modules share, and those that the simulator shortens so that its runs reach them.

use std::time::Duration;

/// The time limit of a scan of all metadata for `can-stop` or `--replaces`.
pub const SCAN_TIMEOUT: Duration = Duration::from_secs(600);
