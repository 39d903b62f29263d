//! Tracks the stage and the live bytes of each log segment, and selects segments for compaction. No I/O.
//!
//! A segment is compacted when less than half of it is live. Live records are the blobs and publish records that the
//! index points to, and the tombstones that are still needed.
//!
//! **A tombstone is needed while any other log segment that may hold a record of the deleted blob is in use.** Without
//! the tombstone, the next startup would replay that record and find the blob again. The tombstone stores the range of
//! such segments. Usually the range is only the segment of the deleted record.
//!
//! A segment is *shadowed* if it holds older copies of records, because it is being compacted or was being compacted
//! when the process exited. Shadowed segments extend the range of every new tombstone. A damaged segment may remain for
//! a long time, so it extends only the ranges of the blobs that its footer lists.
//!
//! The totals and the order of compaction are updated with each change, so that no operation visits all segments. To
//! make this possible, a needed tombstone is filed under one existing segment of its range. That segment proves that
//! the tombstone is needed, and is called its *witness*. The tombstone is examined again only when its witness is
//! removed.

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::DataId;

/// The stage of a log segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// Being appended to.
    Active,
    /// Full. Its footer is being written, so the file must not be reused yet.
    Sealing,
    /// Full, with a footer.
    Sealed,
    /// Has no footer, and is no longer appended to, because a write failed or the file has vanished. Recovery scans it.
    Unsealed,
    /// Damaged. [`super::damaged`] decides when it is compacted. Its file is never reused.
    Damaged,
    /// Being compacted.
    Compacting,
    /// Holds no live records. It is reused once its last reader has finished.
    Dead,
}

impl Stage {
    fn may_become(self, next: Stage) -> bool {
        use Stage::{Active, Compacting, Damaged, Dead, Sealed, Sealing, Unsealed};
        match self {
            Active => matches!(next, Sealing | Unsealed),
            Sealing => matches!(next, Sealed | Unsealed),
            // At run time, the next stage is always `Compacting`. Only recovery chooses one of the other stages.
            Sealed | Unsealed => matches!(next, Compacting | Active | Sealing | Unsealed),
            Compacting => matches!(next, Dead | Damaged | Sealed | Unsealed),
            Damaged => next == Compacting,
            Dead => false,
        }
    }
}

#[derive(Debug)]
pub(super) struct LogSegment {
    pub(super) reuse_nonce: u32,
    pub(super) length: u64,
    pub(super) stage: Stage,
    /// Bytes of batches.
    pub(super) used: u64,
    /// Bytes of records that the index points to.
    pub(super) live: u64,
    /// Bytes of the tombstones that are needed. `witnesses` has the segments under which they are filed.
    tombstones: u64,
    witnesses: BTreeSet<u32>,
    pub(super) pins: u32,
}

impl LogSegment {
    fn needed(&self) -> u64 {
        self.live + self.tombstones
    }

    /// Returns the share of the segment that is needed, in thousandths. Returns `None` if the segment may not be
    /// compacted.
    fn rank(&self) -> Option<u64> {
        matches!(self.stage, Stage::Sealed | Stage::Unsealed)
            .then(|| self.needed() * 1000 / self.used.max(1))
    }
}

/// The segments that may hold records of a deleted blob, from the first to the last.
type TombstoneRange = (u32, u32);

#[derive(Default)]
pub(super) struct Logs {
    segments: BTreeMap<u32, LogSegment>,
    shadowed: BTreeSet<u32>,
    /// The segments that are shadowed only for some blobs, with the sorted ids of those blobs.
    shadowed_blobs: BTreeMap<u32, Vec<DataId>>,
    /// Bytes of needed tombstones. The outer key is the witness. The inner key is the segment that holds the
    /// tombstones, with their range.
    tombstones: BTreeMap<u32, BTreeMap<(u32, TombstoneRange), u64>>,
    /// The segments that may be compacted, emptiest first.
    ranked: BTreeSet<(u64, u32)>,
    dead: BTreeSet<u32>,
    damaged: usize,
    length: u64,
    used: u64,
    needed: u64,
}

/// The totals over a store's log segments.
pub(super) struct LogTotals {
    pub(super) intact_segments: usize,
    pub(super) damaged_segments: usize,
    /// The lengths of the files, bytes.
    pub(super) file_bytes: u64,
    /// Bytes of batches.
    pub(super) used_bytes: u64,
    /// Bytes that compaction would have to copy.
    pub(super) needed_bytes: u64,
}

/// The bytes that one tombstone takes in a log segment.
const TOMBSTONE_COST: u64 = 24;

impl Logs {
    pub(super) fn add(&mut self, id: u32, reuse_nonce: u32, length: u64, stage: Stage) {
        let segment = LogSegment {
            reuse_nonce,
            length,
            stage: Stage::Active,
            used: 0,
            live: 0,
            tombstones: 0,
            witnesses: BTreeSet::new(),
            pins: 0,
        };

        let old = self.segments.insert(id, segment);
        assert!(old.is_none(), "log segment {id} was added twice");
        self.length += length;
        debug_assert_ne!(stage, Stage::Dead);
        self.change(id, |segment| segment.stage = stage);
    }

    pub(super) fn get(&self, id: u32) -> Option<&LogSegment> {
        self.segments.get(&id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, &LogSegment)> {
        self.segments.iter().map(|(id, segment)| (*id, segment))
    }

    /// Returns the totals over all log segments.
    pub(super) fn totals(&self) -> LogTotals {
        LogTotals {
            intact_segments: self.segments.len() - self.damaged,
            damaged_segments: self.damaged,
            file_bytes: self.length,
            used_bytes: self.used,
            needed_bytes: self.needed,
        }
    }

    /// Changes a segment, and updates the totals and the order of compaction accordingly.
    fn change(&mut self, id: u32, change: impl FnOnce(&mut LogSegment)) {
        let Some(segment) = self.segments.get_mut(&id) else {
            return;
        };

        let old_used = segment.used;
        let old_needed = segment.needed();
        let rank = segment.rank();
        self.damaged -= usize::from(segment.stage == Stage::Damaged);

        change(segment);
        debug_assert!(segment.stage != Stage::Dead || segment.live == 0);

        self.damaged += usize::from(segment.stage == Stage::Damaged);
        self.used = self.used - old_used + segment.used;
        self.needed = self.needed - old_needed + segment.needed();

        let new_rank = segment.rank();
        if new_rank != rank {
            if let Some(rank) = rank {
                self.ranked.remove(&(rank, id));
            }
            if let Some(rank) = new_rank {
                self.ranked.insert((rank, id));
            }
        }
    }

    pub(super) fn set_stage(&mut self, id: u32, stage: Stage) {
        self.change(id, |segment| {
            let old = std::mem::replace(&mut segment.stage, stage);
            debug_assert!(old.may_become(stage), "segment {id}: {old:?} to {stage:?}");
        });
        if stage == Stage::Dead {
            self.dead.insert(id);
        }
    }

    /// Removes a segment whose file is no longer a log segment.
    pub(super) fn remove(&mut self, id: u32) -> Option<LogSegment> {
        self.forget_tombstones(id);
        self.change(id, |segment| {
            segment.stage = Stage::Dead;
            segment.used = 0;
            segment.live = 0;
        });
        self.shadowed.remove(&id);
        self.shadowed_blobs.remove(&id);
        self.dead.remove(&id);
        let removed = self.segments.remove(&id)?;
        debug_assert_eq!(removed.pins, 0, "segment {id} is still being read");
        self.length -= removed.length;

        // File the tombstones that this segment witnessed under another witness. Those without one are no longer
        // needed.
        for ((holder, range), bytes) in self.tombstones.remove(&id).unwrap_or_default() {
            self.change(holder, |segment| {
                segment.tombstones -= bytes;
                segment.witnesses.remove(&id);
            });
            self.file_tombstones(holder, range, bytes);
        }
        Some(removed)
    }

    /// Stops counting the tombstones in a segment as needed.
    pub(super) fn forget_tombstones(&mut self, id: u32) {
        let mut witnesses = BTreeSet::new();
        self.change(id, |segment| {
            segment.tombstones = 0;
            witnesses = std::mem::take(&mut segment.witnesses);
        });

        for witness in witnesses {
            if let Some(filed) = self.tombstones.get_mut(&witness) {
                // `extract_if` removes only the entries that are iterated over.
                let segment_keys = (id, (0, 0))..=(id, (u32::MAX, u32::MAX));
                filed.extract_if(segment_keys, |_, _| true).for_each(drop);
            }
        }
    }

    /// Returns the number of tombstones in a segment that are needed.
    pub(super) fn needed_tombstones(&self, id: u32) -> u64 {
        self.get(id)
            .map_or(0, |segment| segment.tombstones / TOMBSTONE_COST)
    }

    pub(super) fn add_used(&mut self, id: u32, bytes: u64) {
        self.change(id, |segment| segment.used += bytes);
    }

    pub(super) fn add_live(&mut self, id: u32, bytes: u64) {
        self.change(id, |segment| segment.live += bytes);
    }

    pub(super) fn sub_live(&mut self, id: u32, bytes: u64) {
        self.change(id, |segment| {
            assert!(
                segment.live >= bytes,
                "segment {id}: {bytes} dead > {} live bytes",
                segment.live
            );
            segment.live -= bytes;
        });
    }

    pub(super) fn shadow(&mut self, id: u32) {
        if self.segments.contains_key(&id) && !self.shadowed_blobs.contains_key(&id) {
            self.shadowed.insert(id);
        }
    }

    /// Makes a shadowed, sealed segment extend only the tombstones of `blobs`. The list must have every blob with a
    /// record in the segment.
    pub(super) fn limit_shadow(&mut self, id: u32, mut blobs: Vec<DataId>) {
        if self.shadowed.remove(&id) {
            blobs.sort_unstable();
            self.shadowed_blobs.insert(id, blobs);
        }
    }

    /// Returns the segment range for a tombstone of a blob whose records lie in `oldest..=newest`.
    pub(super) fn tombstone_range(&self, blob: DataId, oldest: u32, newest: u32) -> (u32, u32) {
        let for_all_blobs = self
            .shadowed
            .first()
            .into_iter()
            .chain(self.shadowed.last());
        let for_this_blob = self
            .shadowed_blobs
            .iter()
            .filter(|(_, blobs)| blobs.binary_search(&blob).is_ok())
            .map(|(id, _)| id);
        for_all_blobs
            .chain(for_this_blob)
            .fold((oldest, newest), |(oldest, newest), id| {
                (oldest.min(*id), newest.max(*id))
            })
    }

    /// Counts a tombstone in segment `id`. The earlier segments must have been added.
    pub(super) fn add_tombstone(&mut self, id: u32, (oldest, newest): TombstoneRange) {
        self.file_tombstones(id, (oldest, newest.min(id)), TOMBSTONE_COST);
    }

    /// Counts `bytes` of tombstones in segment `id` as needed, if their range has a witness.
    fn file_tombstones(&mut self, id: u32, range: TombstoneRange, bytes: u64) {
        if !self.segments.contains_key(&id) {
            return;
        }
        let Some(witness) = self.witness(id, range) else {
            return;
        };

        let filed = self.tombstones.entry(witness).or_default();
        *filed.entry((id, range)).or_default() += bytes;
        self.change(id, |segment| {
            segment.tombstones += bytes;
            segment.witnesses.insert(witness);
        });
    }

    /// Returns a segment other than `id` that lies in the range.
    fn witness(&self, id: u32, (oldest, newest): TombstoneRange) -> Option<u32> {
        if oldest > newest {
            return None;
        }
        self.segments
            .range(oldest..=newest)
            .map(|(other, _)| *other)
            .find(|other| *other != id)
    }

    /// Whether a tombstone in segment `id` with this range is still needed once `id` is removed.
    pub(super) fn tombstone_needed(&self, id: u32, range: TombstoneRange) -> bool {
        self.witness(id, range).is_some()
    }

    /// Bytes that the active segment still has for batches and its footer.
    pub(super) fn active_room(&self) -> u64 {
        self.segments
            .values()
            .rfind(|segment| segment.stage == Stage::Active)
            .map_or(0, |segment| segment.length.saturating_sub(segment.used))
    }

    /// Bytes of a segment that compaction would have to copy.
    pub(super) fn needed_bytes(&self, id: u32) -> u64 {
        self.segments.get(&id).map_or(0, LogSegment::needed)
    }

    /// Returns the segment with the smallest live share, if that share is below `percent` percent.
    pub(super) fn victim(&self, percent: u64) -> Option<u32> {
        self.ranked
            .first()
            .filter(|(rank, _)| *rank < percent * 10)
            .map(|(_, id)| *id)
    }

    pub(super) fn pin(&mut self, id: u32) -> bool {
        let Some(segment) = self.segments.get_mut(&id) else {
            return false;
        };
        segment.pins += 1;
        true
    }

    /// Removes a reader. Returns whether the segment can now be reused.
    pub(super) fn unpin(&mut self, id: u32) -> bool {
        let Some(segment) = self.segments.get_mut(&id) else {
            return false;
        };
        assert!(
            segment.pins > 0,
            "unpinned log segment {id}, which is not pinned"
        );
        segment.pins -= 1;
        segment.pins == 0 && segment.stage == Stage::Dead
    }

    /// Returns the dead segments that have no readers.
    pub(super) fn reusable(&self) -> Vec<u32> {
        self.dead
            .iter()
            .copied()
            .filter(|id| self.get(*id).is_some_and(|segment| segment.pins == 0))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn logs(ids: &[u32]) -> Logs {
        let mut logs = Logs::default();
        for &id in ids {
            logs.add(id, 1, 1 << 20, Stage::Sealed);
        }
        logs
    }

    #[test]
    fn a_tombstone_is_needed_while_another_segment_may_hold_a_record_of_the_blob() {
        let mut logs = logs(&[1, 2, 3]);
        assert!(logs.tombstone_needed(3, (1, 1)));
        assert!(
            !logs.tombstone_needed(3, (3, 3)),
            "a record in the tombstone's own segment goes with it"
        );
        assert!(logs.tombstone_needed(3, (2, 3)));
        assert!(
            logs.tombstone_needed(1, (1, 2)),
            "the range includes its end"
        );
        logs.remove(1);
        assert!(!logs.tombstone_needed(3, (1, 1)));
    }

    #[test]
    fn a_segment_being_rewritten_extends_the_range_of_new_tombstones() {
        let mut logs = logs(&[1, 2, 3, 4]);
        let blob = DataId([1; 16]);
        assert_eq!(logs.tombstone_range(blob, 3, 3), (3, 3));
        logs.shadow(2);
        assert_eq!(logs.tombstone_range(blob, 3, 3), (2, 3));
        assert_eq!(logs.tombstone_range(blob, 1, 1), (1, 2));
        logs.remove(2);
        assert_eq!(logs.tombstone_range(blob, 3, 3), (3, 3));
    }

    #[test]
    fn a_limited_shadow_extends_only_the_ranges_of_its_blobs() {
        let mut logs = logs(&[1, 2, 3]);
        let [inside, outside] = [1, 2].map(|byte| DataId([byte; 16]));
        logs.shadow(1);
        logs.limit_shadow(1, vec![DataId([9; 16]), DataId([8; 16]), inside]);
        // Each further compaction shadows the segment again.
        logs.shadow(1);
        assert_eq!(logs.tombstone_range(inside, 3, 3), (1, 3));
        assert_eq!(logs.tombstone_range(outside, 3, 3), (3, 3));
        logs.remove(1);
        assert_eq!(logs.tombstone_range(inside, 3, 3), (3, 3));
    }

    #[test]
    fn the_emptiest_segment_below_half_is_rewritten_first_and_a_damaged_one_is_not_ranked() {
        let mut logs = logs(&[1, 2, 3, 4]);
        for (id, live) in [(1, 50), (2, 40), (3, 10), (4, 0)] {
            logs.add_used(id, 100);
            logs.add_live(id, live);
        }
        logs.set_stage(4, Stage::Compacting);
        logs.set_stage(4, Stage::Damaged);
        assert_eq!(logs.totals().damaged_segments, 1);
        assert_eq!(logs.victim(50), Some(3));
        logs.remove(3);
        assert_eq!(logs.victim(50), Some(2));
        logs.remove(2);
        assert_eq!(logs.victim(50), None);
        assert_eq!(logs.victim(90), Some(1));
    }

    #[test]
    fn tombstones_count_as_live_while_they_are_needed() {
        let mut logs = logs(&[1, 2]);
        logs.add_used(2, 100);
        logs.add_used(1, 100);
        logs.add_live(1, 100);
        for _ in 0..3 {
            logs.add_tombstone(2, (1, u32::MAX));
        }
        assert_eq!((logs.needed_bytes(2), logs.victim(50)), (72, None));
        logs.remove(1);
        assert_eq!((logs.needed_bytes(2), logs.victim(50)), (0, Some(2)));
    }

    proptest::proptest! {
        #[test]
        fn the_running_totals_equal_a_recount(
            steps in proptest::collection::vec((0..4, 1_u32..9, 1_u32..9, 0_u32..4), 0..60),
        ) {
            let mut logs = logs(&[1, 2, 3, 4, 5, 6, 7, 8]);
            let mut tombstones = Vec::new();
            for (kind, id, oldest, width) in steps {
                if kind == 0 {
                    logs.remove(id);
                } else {
                    logs.add_tombstone(id, (oldest, oldest + width));
                    tombstones.push((id, (oldest, id.min(oldest + width))));
                }
                let needed = |id| {
                    let kept = tombstones.iter().filter(|it| it.0 == id && logs.tombstone_needed(id, it.1));
                    kept.count() as u64 * TOMBSTONE_COST
                };
                proptest::prop_assert!(logs.iter().all(|(id, _)| logs.needed_bytes(id) == needed(id)));
                proptest::prop_assert_eq!(
                    logs.totals().needed_bytes,
                    logs.iter().map(|(id, _)| needed(id)).sum::<u64>()
                );
            }
        }
    }
}
