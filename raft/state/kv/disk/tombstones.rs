//! Decides when a tree has enough tombstones to justify a full merge, and drops tombstones in the last level.
//!
//! A tombstone is stored as an empty value. The native tombstones of `lsm-tree` are not used, because its iterators
//! skip any number of them in a single step, so the duration of a scan would have no bound.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lsm_tree::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};

use crate::state::kv::Yielder;

/// The file in a tree's directory that keeps the number of tombstones across restarts, as a decimal number. It is only
/// a hint.
const COUNT_FILE: &str = "tombstones";
/// A full merge is due once one in this many stored values is a tombstone.
const VALUES_PER_TOMBSTONE: u64 = 4;
/// A busy tree waits for at least this many tombstones, because a full merge also flushes the write buffer early.
const BUSY_TOMBSTONES_MIN: u64 = 250_000;
const IDLE_TOMBSTONES_MIN: u64 = 1000;
/// A full merge is also due once scans have stepped over this many tombstones for each stored value. By then the scans
/// have wasted about half of the time that a full merge takes.
const SCANNED_PER_VALUE: u64 = 2;
const SCANNED_MIN: u64 = 1_000_000;

/// The counts of a tree's tombstones, from which the flushing thread decides when to drop them.
#[derive(Clone, Copy, Debug)]
pub struct Garbage {
    /// The number of stored values, including the tombstones.
    pub values: u64,
    /// The number of tombstones that were written since the last full merge began.
    pub written: u64,
    /// How often scans have stepped over a tombstone since the last full merge ended.
    pub scanned: u64,
}

impl Garbage {
    pub fn is_worth_a_full_merge(self, is_idle: bool) -> bool {
        let written_min = if is_idle {
            IDLE_TOMBSTONES_MIN
        } else {
            BUSY_TOMBSTONES_MIN
        };
        self.written >= written_min.max(self.values / VALUES_PER_TOMBSTONE)
            || self.scanned >= SCANNED_MIN.max(self.values * SCANNED_PER_VALUE)
    }
}

/// Returns the number that [`save_count`] saved, or 0 if it was lost. In that case, scans that step over the tombstones
/// still trigger a full merge.
pub fn load_count(directory: &Path) -> u64 {
    let text = std::fs::read_to_string(directory.join(COUNT_FILE)).unwrap_or_default();
    text.parse().map_or(0, |count: u64| count.min(u64::MAX / 2))
}

pub fn save_count(directory: &Path, count: u64) {
    if let Err(error) = std::fs::write(directory.join(COUNT_FILE), count.to_string()) {
        tracing::debug!(%error, "cannot save the number of the store's tombstones");
    }
}

/// The compaction filter of every merge, which drops tombstones in the last level. It is also the only place where a
/// merge can yield its CPU, or be cancelled.
#[derive(Clone, Default)]
pub struct MergeFilter {
    /// While this is set, every merge fails with [`std::io::ErrorKind::StorageFull`].
    pub is_cancelled: Arc<AtomicBool>,
    yielder: Yielder,
}

impl Factory for MergeFilter {
    fn name(&self) -> &str {
        "drop tombstones"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(self.clone())
    }
}

impl CompactionFilter for MergeFilter {
    fn filter_item(
        &mut self,
        item: ItemAccessor<'_>,
        context: &Context,
    ) -> lsm_tree::Result<Verdict> {
        self.yielder.count_row();
        if self.is_cancelled.load(Ordering::Relaxed) {
            let cancelled =
                std::io::Error::new(std::io::ErrorKind::StorageFull, "it was cancelled");
            return Err(cancelled.into());
        }

        if context.is_last_level && item.value()?.is_empty() {
            Ok(Verdict::Remove)
        } else {
            Ok(Verdict::Keep)
        }
    }
}
