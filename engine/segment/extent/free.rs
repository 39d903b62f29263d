//! A set of free ranges in extent segments, indexed by address and by length. Adjacent ranges are joined.

use std::collections::{BTreeMap, BTreeSet};

/// Space reserved for one extent. Its holder must either publish or release it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reservation {
    /// Extent segment.
    pub segment: u32,
    /// Offset of the first block, bytes; a multiple of 4096.
    pub offset: u64,
    /// Bytes that may be written, a multiple of 4096.
    pub length: u64,
    /// Distinguishes successive reservations of the same range. 0 for a range that no writer holds.
    pub(super) number: u64,
}

#[derive(Debug, Default)]
pub(super) struct FreeRanges {
    /// Lengths by segment and offset.
    by_address: BTreeMap<(u32, u64), u64>,
    /// Length, segment and offset.
    by_length: BTreeSet<(u64, u32, u64)>,
    bytes: u64,
}

impl FreeRanges {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn add(&mut self, segment: u32, mut offset: u64, mut length: u64) {
        if length == 0 {
            return;
        }
        debug_assert!(
            self.by_address
                .range((segment, offset)..(segment, offset + length))
                .next()
                .is_none(),
            "free ranges must not overlap"
        );

        // Join the range with the free ranges that touch it on either side.
        if let Some((&(_, previous_offset), &previous_length)) = self
            .by_address
            .range((segment, 0)..(segment, offset))
            .next_back()
        {
            assert!(
                previous_offset + previous_length <= offset,
                "free ranges must not overlap"
            );
            if previous_offset + previous_length == offset {
                length += self.remove(segment, previous_offset);
                offset = previous_offset;
            }
        }
        length += self.remove(segment, offset + length);

        self.by_address.insert((segment, offset), length);
        self.by_length.insert((length, segment, offset));
        self.bytes += length;
        debug_assert_eq!(self.by_address.len(), self.by_length.len());
    }

    /// Removes the range that begins at an address. Returns its length; 0 if there is none.
    fn remove(&mut self, segment: u32, offset: u64) -> u64 {
        let length = self.by_address.remove(&(segment, offset)).unwrap_or(0);
        self.by_length.remove(&(length, segment, offset));
        self.bytes -= length;
        length
    }

    /// Takes at most `max_length` bytes from the start of the shortest range of at least `min_length` bytes (best fit).
    pub(super) fn take(&mut self, min_length: u64, max_length: u64) -> Option<Reservation> {
        let &(free_length, segment, offset) = self.by_length.range((min_length, 0, 0)..).next()?;
        let length = free_length.min(max_length);
        self.remove(segment, offset);
        self.add(segment, offset + length, free_length - length);
        Some(Reservation {
            segment,
            offset,
            length,
            number: 0,
        })
    }

    /// Takes at most `max_length` bytes from the end of the last range.
    pub(super) fn take_last(&mut self, max_length: u64) -> Option<Reservation> {
        let (&(segment, offset), &free_length) = self.by_address.last_key_value()?;
        let length = free_length.min(max_length);
        self.remove(segment, offset);
        self.add(segment, offset, free_length - length);
        Some(Reservation {
            segment,
            offset: offset + free_length - length,
            length,
            number: 0,
        })
    }

    /// Takes at most `max_length` free bytes from the end of a segment, which is at `end`. The range that is taken
    /// begins at a multiple of `step`.
    pub(super) fn take_tail(
        &mut self,
        segment: u32,
        end: u64,
        max_length: u64,
        step: u64,
    ) -> Option<Reservation> {
        let mut ranges = self.by_address.range((segment, 0)..(segment, end));
        let (&(_, start), &length) = ranges.next_back()?;
        let offset = (end - length.min(max_length)).next_multiple_of(step);
        if start + length != end || offset >= end {
            return None;
        }

        self.remove(segment, start);
        self.add(segment, start, offset - start);
        Some(Reservation {
            segment,
            offset,
            length: end - offset,
            number: 0,
        })
    }

    /// Takes all ranges of a segment.
    pub(super) fn take_segment(&mut self, segment: u32) -> Vec<Reservation> {
        let ranges = self.by_address.range((segment, 0)..=(segment, u64::MAX));
        let ranges: Vec<_> = ranges
            .map(|(&(_, offset), &length)| Reservation {
                segment,
                offset,
                length,
                number: 0,
            })
            .collect();
        for range in &ranges {
            self.remove(segment, range.offset);
        }
        ranges
    }
}
