//! Remembers long runs of tombstones, so that scans seek past them.
//!
//! The store drops a tombstone only when a merge moves it to the last level, which may never happen for a prefix that
//! was filled and then emptied. A scan that encounters a long run reports where the run begins. Another thread then
//! measures the run and records it as a *gap*. A later write into a gap splits the gap. Gaps are kept in memory only,
//! and forgetting a gap only makes scans slower.

use std::ops::ControlFlow;

use super::{Reader, Slice, Visit};
use crate::Result;
use crate::limits::{GAP_TOMBSTONES_MIN, GAPS_MAX, STEPS_BEFORE_SEEK};

/// A range of keys without rows, from `start` (inclusive) to `end` (exclusive).
#[derive(Clone)]
struct Gap {
    start: Slice,
    end: Slice,
    /// The gap with the lowest number is the oldest, and is forgotten first.
    number: u64,
}

/// The known gaps among the rows at one point in time.
#[derive(Clone)]
pub(super) struct Gaps {
    /// The gaps, in key order. No two gaps touch.
    sorted: Vec<Gap>,
    next_number: u64,
    reports: flume::Sender<Vec<u8>>,
}

impl Gaps {
    /// Creates an empty set. Scans send the first key of each long run of tombstones to `reports`.
    pub(super) fn new(reports: flume::Sender<Vec<u8>>) -> Gaps {
        Gaps {
            sorted: Vec::new(),
            next_number: 0,
            reports,
        }
    }

    /// Asks for the run of tombstones at `first_key` to be measured.
    pub(super) fn report(&self, first_key: &[u8]) {
        // If the queue is full, a later scan reports the run again.
        let _ = self.reports.try_send(first_key.to_vec());
    }

    pub(super) fn clear(&mut self) {
        self.sorted.clear();
    }

    /// Returns the position of the first gap that ends after `key`.
    fn position(&self, key: &[u8]) -> usize {
        self.sorted.partition_point(|gap| gap.end[..] <= *key)
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        let next = self.sorted.get(self.position(key));
        next.is_some_and(|gap| gap.start[..] <= *key)
    }

    /// Records that there is no row from `start` (inclusive) to `end` (exclusive).
    pub(super) fn insert(&mut self, mut start: Slice, mut end: Slice) {
        if start >= end {
            return;
        }

        // Merge the new gap with every gap that it overlaps or touches.
        let first = self.sorted.partition_point(|gap| gap.end < start);
        let after_last = self.sorted.partition_point(|gap| gap.start <= end);
        for touching in self.sorted.drain(first..after_last) {
            start = start.min(touching.start);
            end = end.max(touching.end);
        }

        let number = self.next_number;
        self.next_number += 1;
        self.sorted.insert(first, Gap { start, end, number });

        if self.sorted.len() > GAPS_MAX {
            let oldest = self.sorted.iter().map(|gap| gap.number).min();
            self.sorted.retain(|gap| Some(gap.number) != oldest);
        }
    }

    /// Removes a key from the gap that [contains](Gaps::contains) it. If there is no room for both halves, the whole
    /// gap is forgotten, so that refilling one prefix does not displace the gaps of all other prefixes.
    pub(super) fn split_at(&mut self, key: &Slice) {
        engine::reach!("gap-split");
        let Gap { start, end, .. } = self.sorted.remove(self.position(key));
        if self.sorted.len() + 2 <= GAPS_MAX {
            self.insert(start, key.clone());
            self.insert(key_after(key), end);
        }
    }

    /// Like [`Reader::scan_with_tombstones`], but leaves out the gaps. Calls `on_long_run` with the first key of each
    /// long run of tombstones.
    pub(super) fn scan(
        &self,
        rows: &impl Reader,
        start: &[u8],
        end: &[u8],
        on_long_run: impl Fn(&[u8]),
        visit: &mut Visit<'_>,
    ) -> Result<()> {
        let mut run = TombstoneRun::default();
        let mut gaps = self.sorted[self.position(start)..]
            .iter()
            .take_while(|gap| gap.start[..] < *end);
        let mut from = start;

        while from < end {
            let gap = gaps.next();
            let to = gap.map_or(end, |gap| &gap.start);
            let mut flow = ControlFlow::Continue(());
            if from < to {
                rows.scan_with_tombstones(from, to, &mut |key, value| {
                    if value.is_empty() {
                        run.extend(key, 1, &on_long_run);
                    } else {
                        run.cost = 0;
                    }
                    flow = visit(key, value)?;
                    Ok(flow)
                })?;
            }

            let Some(gap) = gap.filter(|_| flow.is_continue()) else {
                break;
            };
            engine::reach!("scan-skips-a-gap");
            run.extend(&gap.start, STEPS_BEFORE_SEEK, &on_long_run);
            from = &gap.end;
        }
        Ok(())
    }
}

/// Returns the lowest key that is greater than `key`.
pub(super) fn key_after(key: &[u8]) -> Slice {
    [key, &[0]].concat().into()
}

/// The tombstones and gaps that a scan has passed since its last row.
#[derive(Default)]
struct TombstoneRun {
    first_key: Vec<u8>,
    /// The cost of passing the run, measured in steps from one row to the next.
    cost: usize,
}

impl TombstoneRun {
    fn extend(&mut self, key: &[u8], cost: usize, on_long_run: impl Fn(&[u8])) {
        if self.cost == 0 {
            key.clone_into(&mut self.first_key);
        }

        let was_short = self.cost < GAP_TOMBSTONES_MIN;
        self.cost += cost;
        if was_short && self.cost >= GAP_TOMBSTONES_MIN {
            on_long_run(&self.first_key);
        }
    }
}
