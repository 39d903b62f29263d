//! The drives, on any node, on which a write from this node has just failed. A drive counts as failing only after
//! several seconds of errors. A client retries sooner than that, and its retry should avoid the drive.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::io::{Instant, now};
use crate::placement::DriveId;

/// For this long after an error, writes prefer other drives. It must be short, so that a broken
/// drive is retried often enough for its errors to add up to a fault.
const AVOID_FOR: Duration = Duration::from_secs(3);

/// The drives with recent write errors, and until when each is avoided. All cores share it.
#[derive(Debug, Default)]
pub struct RecentErrors {
    expiries: Mutex<BTreeMap<DriveId, Instant>>,
    /// The latest expiry, so that no write takes the lock while all drives work.
    last_expiry: AtomicU64,
}

impl RecentErrors {
    /// Records that a write to a drive has returned an error.
    pub(crate) fn add(&self, drive: DriveId) {
        let expiry = now() + AVOID_FOR;
        self.expiries.lock().insert(drive, expiry);
        self.last_expiry.fetch_max(expiry.0, Ordering::Relaxed);
    }

    /// Returns the drives that writes should avoid now.
    pub(crate) fn drives(&self) -> Vec<DriveId> {
        let time = now();
        if self.last_expiry.load(Ordering::Relaxed) <= time.0 {
            return Vec::new();
        }

        let mut expiries = self.expiries.lock();
        expiries.retain(|_, expiry| *expiry > time);
        expiries.keys().copied().collect()
    }
}
