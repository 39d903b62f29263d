//! A set of free ranges in extent segments, indexed by address and by length. Adjacent ranges are joined.

use std::collections::{BTreeMap, BTreeSet};

use super::Reservation;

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
        if let Some((&(_, before), &len)) = self
            .by_address
            .range((segment, 0)..(segment, offset))
            .next_back()
        {
            assert!(before + len <= offset, "free ranges must not overlap");
            if before + len == offset {
                length += self.remove(segment, before);
                offset = before;
            }
        }
        length += self.remove(segment, offset + length);
        self.by_address.insert((segment, offset), length);
        self.by_length.insert((length, segment, offset));
        self.bytes += length;
    }

    /// Removes the range that begins at an address. Returns its length; 0 if there is none.
    fn remove(&mut self, segment: u32, offset: u64) -> u64 {
        let length = self.by_address.remove(&(segment, offset)).unwrap_or(0);
        self.by_length.remove(&(length, segment, offset));
        self.bytes -= length;
        length
    }

    /// Takes at most `most` bytes from the start of the shortest range of at least `least` bytes (best fit).
    pub(super) fn take(&mut self, least: u64, most: u64) -> Option<Reservation> {
        let &(found, segment, offset) = self.by_length.range((least, 0, 0)..).next()?;
        let length = found.min(most);
        self.remove(segment, offset);
        self.add(segment, offset + length, found - length);
        Some(Reservation {
            segment,
            offset,
            length,
            number: 0,
        })
    }

    /// Takes at most `most` bytes from the end of the last range.
    pub(super) fn take_last(&mut self, most: u64) -> Option<Reservation> {
        let (&(segment, offset), &found) = self.by_address.last_key_value()?;
        let length = found.min(most);
        self.remove(segment, offset);
        self.add(segment, offset, found - length);
        Some(Reservation {
            segment,
            offset: offset + found - length,
            length,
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
