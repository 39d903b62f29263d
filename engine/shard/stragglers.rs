//! Limits how often a write is committed without waiting for its slowest shards, the *stragglers*.
//!
//! A write that has its quorum gives the other shards a grace period, and then leaves them to repair (Pan et al.,
//! "Facebook's Tectonic Filesystem", FAST '21). This hides the latency of a node that stalls briefly. But a node that
//! is always slow, or an overload, must not cause endless repair. So each early commit spends credit, which only other
//! writes earn.

use std::cell::Cell;
use std::time::Duration;

use crate::io::{Permit, Semaphore};
use crate::limits::{SMALL_BLOB_BYTES, STRAGGLER_BYTES, STRAGGLER_GRACE};

/// In the long run, one in this many writes may be committed early.
const WRITES_PER_EARLY_COMMIT: u32 = 10;
/// The number of writes in a row that may be committed early.
const BURST: u32 = 512;
/// The grace period grows by the time in which repair would read the blob at this rate, bytes per microsecond.
const REPAIR_BYTES_PER_US: u64 = 100;
/// The minimum amount of memory that is charged for a straggler, bytes.
const LEAST_BYTES: u64 = 8 << 10;

/// Returns how long to wait for the stragglers of a blob of `size` bytes, whose quorum took `quorum_time`.
pub(super) fn grace_period(quorum_time: Duration, size: u64) -> Duration {
    STRAGGLER_GRACE + 2 * quorum_time + Duration::from_micros(size / REPAIR_BYTES_PER_US)
}

/// One core's budget of early commits.
pub(super) struct StragglerBudget {
    /// The remaining credit, in writes.
    credit: Cell<u32>,
    memory: Semaphore,
    /// The number of shards that were left behind.
    pub(super) left_behind: Cell<u64>,
}

impl Default for StragglerBudget {
    fn default() -> StragglerBudget {
        StragglerBudget {
            credit: Cell::new(BURST * WRITES_PER_EARLY_COMMIT),
            memory: Semaphore::new(STRAGGLER_BYTES),
            left_behind: Cell::new(0),
        }
    }
}

impl StragglerBudget {
    /// Earns the credit of one write.
    pub(super) fn count_write(&self) {
        self.credit
            .update(|credit| (credit + 1).min(BURST * WRITES_PER_EARLY_COMMIT));
    }

    /// Allows an early commit that leaves `count` shards of a blob of `size` bytes behind. The permit must be held
    /// until their writes have ended.
    pub(super) fn try_spend(&self, count: usize, size: u64) -> Option<Permit> {
        let remaining = self.credit.get().checked_sub(WRITES_PER_EARLY_COMMIT)?;
        // Charge at most the size of a small blob, because the blocks of a large blob stay charged to the memory budget
        // of request bodies.
        let bytes = size.clamp(LEAST_BYTES, SMALL_BLOB_BYTES as u64) as usize;
        let permit = self.memory.try_acquire(count * bytes)?;

        self.credit.set(remaining);
        self.left_behind.update(|shards| shards + count as u64);
        Some(permit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_always_slow_costs_the_repair_of_a_tenth_of_the_writes() {
        let budget = StragglerBudget::default();
        let is_early = |_: &u32| {
            budget.count_write();
            budget.try_spend(1, 4096).is_some()
        };
        assert_eq!((0..BURST).filter(is_early).count(), BURST as usize);
        let early = (0..10_000).filter(is_early).count();
        assert!((1000..1100).contains(&early), "{early}");
    }

    #[test]
    fn stragglers_that_never_end_hold_limited_memory() {
        let budget = StragglerBudget::default();
        let spend = || budget.try_spend(1, SMALL_BLOB_BYTES as u64);
        let permits: Vec<Permit> = std::iter::from_fn(spend).collect();
        assert_eq!(permits.len(), STRAGGLER_BYTES / SMALL_BLOB_BYTES);
        drop(permits);
        assert!(spend().is_some());
    }
}
