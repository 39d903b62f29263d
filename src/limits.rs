//! Limits that several modules share.

use std::time::Duration;

/// The time limit of a scan of all metadata for `can-stop` or `--replaces`.
pub const SCAN_TIMEOUT: Duration = Duration::from_secs(600);
