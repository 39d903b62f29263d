//! The space allocator for extent segments: tracks which ranges are reserved, published or free. No I/O. All ranges are
//! 4096-aligned.
//!
//! There are two kinds of free ranges. *Backed* ranges have disk blocks allocated, so a write into them can't run out
//! of space. *Sparse* ranges may be holes (they were punched out, or their state is unknown since a restart) and are
//! allocated before use. Reservations take the best fit among the backed ranges.
//!
//! On btrfs, a hole frees no space until the whole allocation that contains it is unused. On that file system, free
//! ranges therefore stay backed, and only the ends of files are cut off.
//!
//! A segment is *sealed* after a failed sync, or if btrfs would not overwrite its file in place. A sealed segment
//! receives no new extents, so it empties over time.
//!
//! The free ranges of all segments are indexed together, and totals are kept current, so that the cost of an operation
//! does not grow with the number of segments or extents.

mod free;

use std::collections::{BTreeMap, BTreeSet};

use free::FreeRanges;
pub use free::Reservation;

use super::index::Key;
use crate::io::align_up;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RangeState {
    /// Held by a writer, under the reservation with this number.
    Reserved(u64),
    /// The publish record is queued. The record may reach the disk even if its batch fails, so after a failure the
    /// space stays taken until the next startup.
    Publishing,
    /// Holds an extent. Its publish record lies in log segment `log`.
    Published { key: Key, log: u32 },
    /// Deleted, but the delete is not durable yet.
    Deleting,
    /// Deleted durably, but still being read.
    Deleted,
}

#[derive(Debug)]
struct TakenRange {
    length: u64,
    state: RangeState,
    pins: u32,
}

#[derive(Debug, Default)]
struct FreeSpace {
    backed: FreeRanges,
    sparse: FreeRanges,
}

#[derive(Debug, Default)]
struct Segment {
    /// Length of the file.
    file_bytes: u64,
    /// The file is missing or was replaced, so no space is reserved in it.
    missing: bool,
    /// A data sync of the file has failed, or the file uses copy-on-write. Nothing more is reserved or published in it
    /// until the next startup.
    sealed: bool,
    /// Recovery may have missed extents of this segment, so no space is reserved in it or punched
    /// out of it.
    withheld: bool,
    taken: BTreeMap<u64, TakenRange>,
}

impl Segment {
    fn is_usable(&self) -> bool {
        !self.missing && !self.sealed && !self.withheld
    }

    /// Whether any part of a range is taken.
    fn overlaps_taken(&self, offset: u64, length: u64) -> bool {
        let last = self.taken.range(..offset + length).next_back();
        last.is_some_and(|(start, taken)| start + taken.length > offset)
    }
}

#[derive(Debug, Default)]
pub(super) struct Extents {
    segments: BTreeMap<u32, Segment>,
    /// The free ranges of the usable segments. `unusable` has those of missing, sealed and withheld segments.
    usable: FreeSpace,
    unusable: FreeSpace,
    /// The segments whose sparse ranges may still be allocated on disk.
    untrimmed: BTreeSet<u32>,
    sealed: BTreeSet<u32>,
    /// Whether holes are avoided. If so, the segments that are not sealed have no holes, and none are punched.
    avoids_holes: bool,
    taken_bytes: u64,
    taken_ranges: usize,
    /// The number of the last reservation.
    last_reservation: u64,
}

/// The totals over a store's extent segments.
pub(super) struct ExtentTotals {
    pub(super) segments: usize,
    /// The number of reservations and extents.
    pub(super) taken_ranges: usize,
    /// Bytes that are reserved or hold extents.
    pub(super) taken_bytes: u64,
    /// Bytes inside the files that are free for new extents.
    pub(super) free_bytes: u64,
}

impl Extents {
    /// Registers a segment whose file is `file_bytes` long. Unclaimed ranges become free in
    /// [`Extents::finish_recovery`] or, for a new segment, in [`Extents::grow`].
    pub(super) fn add_segment(&mut self, id: u32, file_bytes: u64) {
        self.insert_segment(
            id,
            Segment {
                file_bytes,
                ..Segment::default()
            },
        );
    }

    /// Registers a segment to which a publish record refers, but whose file does not exist.
    fn add_missing_segment(&mut self, id: u32) {
        self.insert_segment(
            id,
            Segment {
                missing: true,
                ..Segment::default()
            },
        );
    }

    fn insert_segment(&mut self, id: u32, segment: Segment) {
        let old = self.segments.insert(id, segment);
        assert!(old.is_none(), "extent segment {id} was added twice");
        self.untrimmed.insert(id);
    }

    /// Notes that the files are [`crate::io::SpaceReuse::OverwriteOnly`], so that holes are punched only into sealed
    /// segments.
    pub(super) fn avoid_holes(&mut self) {
        self.avoids_holes = true;
    }

    pub(super) fn avoids_holes(&self) -> bool {
        self.avoids_holes
    }

    fn free_space(&mut self, id: u32) -> &mut FreeSpace {
        if self.segments.get(&id).is_some_and(Segment::is_usable) {
            &mut self.usable
        } else {
            &mut self.unusable
        }
    }

    /// Changes whether a segment is usable, and moves its free ranges accordingly.
    fn change(&mut self, id: u32, change: impl FnOnce(&mut Segment)) {
        let FreeSpace { backed, sparse } = self.free_space(id);
        let backed = backed.take_segment(id);
        let sparse = sparse.take_segment(id);

        if let Some(segment) = self.segments.get_mut(&id) {
            change(segment);
        }

        for range in backed {
            self.add_backed(range);
        }
        for range in sparse {
            self.add_sparse(range);
        }
    }

    /// Whether no part of a range is taken, so that the range may be in a free list.
    fn is_untaken(&self, range: Reservation) -> bool {
        self.segments
            .get(&range.segment)
            .is_some_and(|segment| !segment.overlaps_taken(range.offset, range.length))
    }

    fn taken_mut(&mut self, segment: u32, offset: u64) -> Option<&mut TakenRange> {
        self.segments.get_mut(&segment)?.taken.get_mut(&offset)
    }

    /// Removes a taken range without freeing it.
    fn remove_taken(&mut self, segment: u32, offset: u64) -> Option<TakenRange> {
        let taken = self.segments.get_mut(&segment)?.taken.remove(&offset)?;
        self.taken_bytes -= taken.length;
        self.taken_ranges -= 1;
        Some(taken)
    }

    fn free(&mut self, segment: u32, offset: u64) {
        if let Some(taken) = self.remove_taken(segment, offset) {
            self.free_space(segment)
                .backed
                .add(segment, offset, taken.length);
        }
    }

    /// The highest segment id, including missing segments; 0 if there are none.
    pub(super) fn newest_id(&self) -> u32 {
        self.segments.last_key_value().map_or(0, |(id, _)| *id)
    }

    pub(super) fn has_segment(&self, id: u32) -> bool {
        self.segments.contains_key(&id)
    }

    /// Reserves a backed range.
    pub(super) fn reserve(&mut self, length: u64) -> Option<Reservation> {
        let length = align_up(length);
        let Reservation {
            segment, offset, ..
        } = self.usable.backed.take(length, length)?;
        debug_assert!(self.in_file(segment, offset + length));

        self.last_reservation += 1;
        self.take(
            segment,
            offset,
            length,
            RangeState::Reserved(self.last_reservation),
        );
        Some(Reservation {
            segment,
            offset,
            length,
            number: self.last_reservation,
        })
    }

    /// Removes a sparse range of `min_bytes` to `max_bytes` bytes from the free list, so that the caller can allocate
    /// it on disk. The caller must return the range with [`Extents::add_backed`] or [`Extents::add_sparse`].
    pub(super) fn take_sparse(&mut self, min_bytes: u64, max_bytes: u64) -> Option<Reservation> {
        self.usable.sparse.take(min_bytes, max_bytes)
    }

    /// Adds a free range that has space on disk.
    pub(super) fn add_backed(&mut self, range: Reservation) {
        debug_assert!(self.is_untaken(range), "{range:?} is taken");
        self.free_space(range.segment)
            .backed
            .add(range.segment, range.offset, range.length);
    }

    /// Adds a free range that may have no space on disk.
    pub(super) fn add_sparse(&mut self, range: Reservation) {
        debug_assert!(self.is_untaken(range), "{range:?} is taken");
        self.free_space(range.segment)
            .sparse
            .add(range.segment, range.offset, range.length);
    }

    fn take(&mut self, segment: u32, offset: u64, length: u64, state: RangeState) {
        if let Some(segment) = self.segments.get_mut(&segment) {
            debug_assert!(!segment.overlaps_taken(offset, length));
            let old = segment.taken.insert(
                offset,
                TakenRange {
                    length,
                    state,
                    pins: 0,
                },
            );
            assert!(old.is_none(), "the range is already taken");
            self.taken_bytes += length;
            self.taken_ranges += 1;
        }
    }

    /// Returns the id and length of a segment that can grow by `step`, if there is one. Usually this is the newest
    /// segment.
    pub(super) fn growable(&self, step: u64, limit: u64) -> Option<(u32, u64)> {
        self.segments
            .iter()
            .rfind(|(_, segment)| segment.is_usable() && segment.file_bytes + step <= limit)
            .map(|(id, segment)| (*id, segment.file_bytes))
    }

    /// Notes that a segment's file became longer. The added range is backed.
    pub(super) fn grow(&mut self, id: u32, new_length: u64) {
        if let Some(segment) = self.segments.get_mut(&id) {
            let old_length = std::mem::replace(&mut segment.file_bytes, new_length);
            debug_assert!(!segment.overlaps_taken(old_length, new_length - old_length));
            self.free_space(id)
                .backed
                .add(id, old_length, new_length - old_length);
        }
    }

    /// Whether a range ends where its segment's file ends.
    pub(super) fn is_tail(&self, range: Reservation) -> bool {
        self.segments
            .get(&range.segment)
            .is_some_and(|segment| segment.file_bytes == range.offset + range.length)
    }

    /// Notes that a free range at the end of a segment's file was cut off.
    pub(super) fn shrink(&mut self, tail: Reservation) {
        debug_assert!(self.is_tail(tail) && self.is_untaken(tail));
        if let Some(segment) = self.segments.get_mut(&tail.segment) {
            segment.file_bytes = tail.offset;
        }
    }

    /// Releases a writer's reservation, and returns whether it was still held. A reservation that has been published is
    /// ignored, because its range may belong to another writer by now.
    pub(super) fn release(&mut self, reservation: Reservation) -> bool {
        let was_reserved = self.is_reserved(reservation);
        if was_reserved {
            self.free(reservation.segment, reservation.offset);
        }
        was_reserved
    }

    /// Frees a range regardless of its state.
    #[cfg(test)]
    pub(super) fn forget(&mut self, reservation: Reservation) {
        self.free(reservation.segment, reservation.offset);
    }

    /// Whether a writer holds this reservation.
    pub(super) fn is_reserved(&self, reservation: Reservation) -> bool {
        let taken = self
            .segments
            .get(&reservation.segment)
            .and_then(|segment| segment.taken.get(&reservation.offset));
        taken.is_some_and(|taken| taken.state == RangeState::Reserved(reservation.number))
    }

    /// Seals a segment, so that nothing more is reserved or published in it. Extents that are already published remain.
    /// The usual reason is a failed sync, which may have lost any write since the last successful sync. Startup also
    /// seals the files that use copy-on-write, and those that are too short for their extents.
    pub(super) fn seal(&mut self, id: u32) {
        crate::reach!("extent-segment-sealed");
        self.change(id, |segment| segment.sealed = true);
        self.sealed.insert(id);
    }

    /// Stops using a segment whose file was removed or replaced. Its extents remain, but count as outside their file.
    pub(super) fn set_missing(&mut self, id: u32) {
        self.change(id, |segment| {
            segment.missing = true;
            segment.sealed = true;
        });
    }

    pub(super) fn is_missing(&self, id: u32) -> bool {
        self.segments
            .get(&id)
            .is_some_and(|segment| segment.missing)
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = u32> {
        self.segments.keys().copied()
    }

    /// Returns the keys of the extents in segment `id` whose publish records lie in the log segment `holder`.
    pub(super) fn published_in(&self, id: u32, holder: u32) -> Vec<Key> {
        let Some(segment) = self.segments.get(&id) else {
            return Vec::new();
        };
        let key_of = |range: &TakenRange| match range.state {
            RangeState::Published { key, log } if log == holder => Some(key),
            _ => None,
        };
        segment.taken.values().filter_map(key_of).collect()
    }

    pub(super) fn is_sealed(&self, id: u32) -> bool {
        self.segments.get(&id).is_some_and(|segment| segment.sealed)
    }

    /// Notes that the publish record of a reserved range is about to be queued. Its writer can't release it any more.
    pub(super) fn publishing(&mut self, reservation: Reservation) {
        debug_assert!(self.is_reserved(reservation));
        if let Some(taken) = self.taken_mut(reservation.segment, reservation.offset) {
            taken.state = RangeState::Publishing;
        }
    }

    /// Notes that a publish record became durable in log segment `log`. Frees the reservation's unused tail.
    pub(super) fn published(&mut self, segment: u32, offset: u64, length: u64, key: Key, log: u32) {
        let Some(taken) = self.taken_mut(segment, offset) else {
            return;
        };
        debug_assert_eq!(taken.state, RangeState::Publishing);

        let used_bytes = align_up(length);
        assert!(
            used_bytes <= taken.length,
            "an extent must fit its reservation"
        );
        let unused_bytes = taken.length - used_bytes;
        *taken = TakenRange {
            length: used_bytes,
            state: RangeState::Published { key, log },
            pins: taken.pins,
        };

        self.taken_bytes -= unused_bytes;
        self.free_space(segment)
            .backed
            .add(segment, offset + used_bytes, unused_bytes);
    }

    /// Replays a publish record. The record supersedes the older extents that it overlaps. Returns their keys, each
    /// with the log segment of its publish record.
    pub(super) fn replay(
        &mut self,
        segment: u32,
        offset: u64,
        length: u64,
        key: Key,
        log: u32,
    ) -> Vec<(Key, u32)> {
        if !self.has_segment(segment) {
            crate::reach!("extent-file-missing");
            self.add_missing_segment(segment);
        }

        let end = offset + align_up(length);
        let mut superseded = Vec::new();
        if let Some(extent_segment) = self.segments.get(&segment) {
            let overlapping: Vec<u64> = extent_segment
                .taken
                .range(..end)
                .rev()
                .take_while(|(start, taken)| **start + taken.length > offset)
                .map(|(start, _)| *start)
                .collect();
            for start in overlapping {
                if let Some(TakenRange {
                    state: RangeState::Published { key, log },
                    ..
                }) = self.remove_taken(segment, start)
                {
                    superseded.push((key, log));
                }
            }
        }

        self.take(
            segment,
            offset,
            end - offset,
            RangeState::Published { key, log },
        );
        superseded
    }

    /// Whether a range that ends at `end` lies within its file.
    pub(super) fn in_file(&self, segment: u32, end: u64) -> bool {
        self.segments
            .get(&segment)
            .is_some_and(|segment| !segment.missing && end <= segment.file_bytes)
    }

    /// Returns the key of an extent and the log segment of its publish record.
    pub(super) fn publisher(&self, segment: u32, offset: u64) -> Option<(Key, u32)> {
        match self.segments.get(&segment)?.taken.get(&offset)?.state {
            RangeState::Published { key, log } => Some((key, log)),
            _ => None,
        }
    }

    /// Notes that the publish record was copied to another log segment.
    pub(super) fn republished(&mut self, segment: u32, offset: u64, new_log: u32) {
        if let Some(taken) = self.taken_mut(segment, offset)
            && let RangeState::Published { log, .. } = &mut taken.state
        {
            *log = new_log;
        }
    }

    /// Begins a delete: the extent is dead, but its space is not yet free. Returns the log segment that holds its
    /// publish record.
    pub(super) fn begin_delete(&mut self, segment: u32, offset: u64) -> Option<u32> {
        let taken = self.taken_mut(segment, offset)?;
        match taken.state {
            RangeState::Published { log, .. } => {
                taken.state = RangeState::Deleting;
                Some(log)
            }
            _ => None,
        }
    }

    /// Completes a delete that has become durable. The space is freed once its last reader has finished.
    pub(super) fn end_delete(&mut self, id: u32, offset: u64) {
        let Some(taken) = self.taken_mut(id, offset) else {
            return;
        };
        debug_assert_eq!(taken.state, RangeState::Deleting);
        if taken.state == RangeState::Deleting {
            taken.state = RangeState::Deleted;
            crate::reach!("extent-deleted-while-read", taken.pins > 0);
            if taken.pins == 0 {
                self.free(id, offset);
            }
        }
    }

    /// Replays a delete. Returns the log segment that holds the extent's publish record.
    pub(super) fn replay_delete(&mut self, segment: u32, offset: u64) -> Option<u32> {
        match self.remove_taken(segment, offset)?.state {
            RangeState::Published { log, .. } => Some(log),
            _ => None,
        }
    }

    /// Completes the recovery of a segment, in which the ranges that no publish record has claimed become free. They
    /// count as sparse, unless their file is known to have no holes. If `damaged` is set, recovery may have missed
    /// publish records, so all free space is withheld.
    pub(super) fn finish_recovery(&mut self, id: u32, damaged: bool) {
        let Some(segment) = self.segments.get_mut(&id) else {
            return;
        };
        segment.withheld = damaged;

        let space = if segment.is_usable() {
            &mut self.usable
        } else {
            &mut self.unusable
        };
        let free = if self.avoids_holes && !segment.sealed {
            &mut space.backed
        } else {
            &mut space.sparse
        };

        // Free the gaps between the extents, and then the rest of the file. An extent may lie beyond the end of a
        // damaged file.
        let mut gap_start = 0;
        for (offset, taken) in &segment.taken {
            if *offset > gap_start {
                free.add(
                    id,
                    gap_start,
                    (*offset).min(segment.file_bytes).saturating_sub(gap_start),
                );
            }
            gap_start = gap_start.max(offset + taken.length);
        }
        free.add(id, gap_start, segment.file_bytes.saturating_sub(gap_start));
    }

    pub(super) fn withholds_space(&self) -> bool {
        self.segments.values().any(|segment| segment.withheld)
    }

    /// Releases the withheld space. The caller has established that all extents are known.
    pub(super) fn end_withholding(&mut self) {
        let withheld: Vec<u32> = self
            .segments
            .iter()
            .filter(|(_, segment)| segment.withheld)
            .map(|(id, _)| *id)
            .collect();
        for id in withheld {
            self.change(id, |segment| segment.withheld = false);
        }
    }

    pub(super) fn pin(&mut self, segment: u32, offset: u64) -> bool {
        let Some(taken) = self.taken_mut(segment, offset) else {
            return false;
        };
        taken.pins += 1;
        true
    }

    pub(super) fn unpin(&mut self, id: u32, offset: u64) {
        let Some(taken) = self.taken_mut(id, offset) else {
            return;
        };
        assert!(taken.pins > 0, "unpinned an extent that is not pinned");
        taken.pins -= 1;
        if taken.pins == 0 && taken.state == RangeState::Deleted {
            crate::reach!("extent-freed-by-its-last-reader");
            self.free(id, offset);
        }
    }

    /// Free bytes that have space on disk and can be reserved.
    pub(super) fn backed_bytes(&self) -> u64 {
        self.usable.backed.bytes()
    }

    /// Removes ranges from the free lists, so that the caller can punch holes for them:
    /// - the backed ranges that exceed `keep_bytes` in total,
    /// - every backed range of a sealed segment,
    /// - if `untrimmed` is set, the sparse ranges that may still be allocated on disk.
    ///
    /// The caller must return the ranges with [`Extents::add_sparse`].
    pub(super) fn take_for_punching(
        &mut self,
        keep_bytes: u64,
        untrimmed: bool,
    ) -> Vec<Reservation> {
        let mut ranges = Vec::new();
        while !self.avoids_holes && self.backed_bytes() > keep_bytes {
            let excess = self.backed_bytes() - keep_bytes;
            ranges.extend(self.usable.backed.take_last(align_up(excess)));
        }

        let may_punch = |id: &u32| {
            self.segments
                .get(id)
                .is_some_and(|segment| !segment.missing && !segment.withheld)
        };
        for id in self.sealed.iter().filter(|id| may_punch(id)) {
            ranges.extend(self.unusable.backed.take_segment(*id));
        }

        if untrimmed {
            let trimmed: Vec<u32> = self.untrimmed.extract_if(.., may_punch).collect();
            for id in trimmed {
                ranges.extend(self.free_space(id).sparse.take_segment(id));
            }
        }
        ranges
    }

    /// If holes are avoided, removes the free ends of files from the free list, but leaves `keep_bytes` in the list.
    /// Each end begins at a multiple of `step`. The caller must return the ranges with [`Extents::shrink`] or
    /// [`Extents::add_backed`].
    pub(super) fn take_tails(&mut self, keep_bytes: u64, step: u64) -> Vec<Reservation> {
        let mut tails = Vec::new();
        let backed = &mut self.usable.backed;
        for (&id, segment) in self.segments.iter().rev() {
            let excess = backed.bytes().saturating_sub(keep_bytes);
            if !self.avoids_holes || excess == 0 {
                break;
            }
            tails.extend(backed.take_tail(id, segment.file_bytes, excess, step));
        }
        tails
    }

    /// Returns the totals over all extent segments.
    pub(super) fn totals(&self) -> ExtentTotals {
        ExtentTotals {
            segments: self.segments.len(),
            taken_ranges: self.taken_ranges,
            taken_bytes: self.taken_bytes,
            free_bytes: self.usable.backed.bytes() + self.usable.sparse.bytes(),
        }
    }
}

#[cfg(test)]
mod tests;
