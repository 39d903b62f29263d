//! Decides how many small blobs a core moves at a time.
//!
//! The steps of a batch reach each stage together, so they share messages, syncs and Raft log entries. However,
//! clients' writes queue behind these steps, which all cores of all nodes take concurrently. The batches therefore
//! shrink when commits become slow, like the window of delay-based congestion control.
//!
//! A blob's *weight* is the number of bytes for which it takes [permits](super::BYTES_PER_PERMIT).

use std::cell::Cell;
use std::time::Duration;

use engine::io::Instant;
use engine::limits::SMALL_BLOB_BYTES;
use engine::placement::plan::Action;

use super::{BATCH_PERMITS_MAX, BYTES_PER_PERMIT, Load, step};

/// A small blob is in memory several times during its step, so its size is multiplied by this factor. The largest small
/// blob then takes a whole permit.
const SMALL_WEIGHT_FACTOR: u64 = 4;
/// While commits are fast, this many tiny blobs share a permit. A batch then has 128 blobs.
const BLOBS_PER_PERMIT_MAX: u64 = 8;
/// A commit is slow if it takes this much longer than the fastest commit. A busy Raft log gathers commands for up to 6
/// ms, which must not count as slow.
const QUEUEING_MAX: Duration = Duration::from_millis(8);

/// The current size of one core's batches.
pub(super) struct Batching {
    blobs_per_permit: Cell<u64>,
    fastest_commit: Cell<Duration>,
    changed_at: Cell<Instant>,
}

impl Default for Batching {
    fn default() -> Batching {
        Batching {
            blobs_per_permit: Cell::new(1),
            fastest_commit: Cell::new(Duration::MAX),
            changed_at: Cell::default(),
        }
    }
}

impl Batching {
    /// Returns how many of the blobs with these sizes start together, and their load. A large blob starts alone.
    pub(super) fn next(
        &self,
        action: &Action,
        sizes_bytes: impl Iterator<Item = u64>,
    ) -> (usize, Load) {
        let batch_weight_bytes = BATCH_PERMITS_MAX as u64 * BYTES_PER_PERMIT;
        let least_weight_bytes = BYTES_PER_PERMIT / self.blobs_per_permit.get();
        let mut count = 0;
        let mut load = Load {
            weight_bytes: 0,
            charged_bytes: 0,
        };

        for size_bytes in sizes_bytes {
            let is_small = size_bytes <= SMALL_BLOB_BYTES as u64;
            let weight_bytes = if is_small {
                (size_bytes * SMALL_WEIGHT_FACTOR).max(least_weight_bytes)
            } else {
                size_bytes
            };
            if count > 0 && (!is_small || load.weight_bytes + weight_bytes > batch_weight_bytes) {
                break;
            }

            count += 1;
            load.weight_bytes += weight_bytes;
            load.charged_bytes += step::charge_in_advance(action, size_bytes).unwrap_or(0);
            if !is_small {
                break;
            }
        }
        (count, load)
    }

    /// Adjusts the batch size to the duration of a step's commit.
    pub(super) fn note_commit(&self, began: Instant, ended: Instant) {
        let duration = ended - began;
        self.fastest_commit.update(|fastest| fastest.min(duration));

        // A commit that began before the last adjustment says nothing about the effect of that adjustment.
        if began < self.changed_at.get() {
            return;
        }
        self.changed_at.set(ended);

        let is_slow = duration > self.fastest_commit.get() + QUEUEING_MAX;
        if is_slow && self.blobs_per_permit.get() == 1 {
            // The batches are already as small as possible, so they are not the cause. Another node may have become the
            // leader, so measure the fastest commit again.
            self.fastest_commit.set(duration);
        }

        self.blobs_per_permit.update(|blobs| {
            let changed = if is_slow { blobs / 2 } else { blobs + 1 };
            changed.clamp(1, BLOBS_PER_PERMIT_MAX)
        });
    }
}

#[cfg(test)]
mod tests {
    use engine::placement::DriveId;

    use super::*;

    fn count(batching: &Batching, sizes_bytes: &[u64]) -> usize {
        let action = Action::Move {
            shard: 0,
            to: DriveId::NONE,
        };
        batching.next(&action, sizes_bytes.iter().copied()).0
    }

    fn commit(batching: &Batching, began_ms: u64, duration_ms: u64) {
        let began = Instant(0) + Duration::from_millis(began_ms);
        batching.note_commit(began, began + Duration::from_millis(duration_ms));
    }

    #[test]
    fn batches_of_small_blobs_grow_while_commits_are_fast_and_halve_once_for_a_slow_round() {
        let batching = Batching::default();
        for round in 0..20 {
            commit(&batching, 10 * round, 2);
        }
        assert_eq!(count(&batching, &[100; 256]), 128);
        assert_eq!(count(&batching, &[SMALL_BLOB_BYTES as u64; 256]), 16);
        assert_eq!(count(&batching, &[100, 100, 1 << 20, 100]), 2);
        assert_eq!(count(&batching, &[1 << 20, 100]), 1);

        for _ in 0..128 {
            commit(&batching, 1000, 30);
        }
        assert_eq!(count(&batching, &[100; 256]), 64);
    }

    /// Regression: once the leader had moved to a distant zone, the batches stayed small for good.
    #[test]
    fn batches_grow_again_if_commits_stay_slow_whatever_their_size() {
        let batching = Batching::default();
        commit(&batching, 0, 2);

        for round in 1..20 {
            commit(&batching, 100 * round, 30);
        }
        assert_eq!(count(&batching, &[100; 256]), 128);
    }
}
