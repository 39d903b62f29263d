//! Sorts the shards that the placement index lists for one drive by their *place*, the position at which each begins on
//! that drive.
//!
//! The index is ordered by partition, so shards that are neighbours in the index are far apart on the drive. Sorting
//! all entries at once would triple the memory that the node needs per shard. Instead, the caller scans the index and
//! offers each shard to a *window*, which keeps only the first shards after a given place. The next window needs
//! another scan. A window holds a fixed fraction of the shards, so the number of scans does not grow with the drive.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};

use engine::ids::DataId;
use engine::io::ALIGNMENT;
use engine::placement::{DriveId, Partition, Profile};
use engine::shard::{BlobRef, Drive, ExpectedShard, Place};
use raft::state::cluster::index::IndexEntry;

use crate::limits::{DISK_ORDER_MIN_SHARDS, DISK_ORDER_WINDOWS};

/// The fields of a shard that its [`Place`] does not contain. The type is kept small, because a window may hold
/// millions.
struct Details {
    stored_as: DataId,
    size: u64,
    partition: Partition,
    profile: Profile,
    index: u8,
    is_damaged: bool,
}

const _: () = assert!(size_of::<Place>() + size_of::<Details>() <= 60);

/// A shard, as it was at the time of the scan.
#[derive(Clone, Copy)]
pub struct OrderedShard {
    pub place: Place,
    pub shard: ExpectedShard,
    /// Whether the blob's record marked the shard as damaged.
    pub is_damaged: bool,
}

impl OrderedShard {
    /// Returns the shard that an index entry has on a drive, if any. Its place is unknown until [`find_places`] sets
    /// it.
    pub fn on(drive: DriveId, entry: &IndexEntry) -> Option<OrderedShard> {
        let index = entry.group.drives.iter().position(|id| *id == drive)?;
        let address = entry.shard(index);
        let blob = entry.blob();
        Some(OrderedShard {
            place: Place::unknown(blob.data_id),
            shard: ExpectedShard {
                blob,
                stored_as: address.stored_as,
                index: index as u8,
            },
            is_damaged: address.is_damaged,
        })
    }

    /// The approximate number of bytes that the shard occupies on the drive; never 0.
    pub fn cost(&self) -> u64 {
        self.shard.bytes() + ALIGNMENT as u64
    }
}

/// Asks a drive for the places of its shards.
///
/// # Errors
/// Returns the errors of [`Drive::places`], and leaves the shards unchanged in that case.
pub async fn find_places(drive: &Drive, shards: &mut [OrderedShard]) -> engine::Result<()> {
    let expected: Vec<_> = shards.iter().map(|ordered| ordered.shard).collect();
    let places = drive.places(&expected).await?;
    for (ordered, place) in shards.iter_mut().zip(places) {
        ordered.place = place;
    }
    Ok(())
}

/// The first shards in a range of places.
pub struct ShardWindow {
    range: (Bound<Place>, Bound<Place>),
    capacity: usize,
    shards: BTreeMap<Place, Details>,
    /// The last place in the range that has a shard, even if the window had no room for that shard.
    last: Option<Place>,
    /// The sum of [`OrderedShard::cost`] over all shards in the range.
    cost: u64,
    has_overflowed: bool,
}

impl ShardWindow {
    /// Creates an empty window for the shards after the place `after`, up to and including `until`. `total_shards` is
    /// the number of shards in all windows together.
    pub fn new(after: Option<Place>, until: Option<Place>, total_shards: u64) -> ShardWindow {
        ShardWindow {
            range: (
                after.map_or(Bound::Unbounded, Bound::Excluded),
                until.map_or(Bound::Unbounded, Bound::Included),
            ),
            capacity: (total_shards.div_ceil(DISK_ORDER_WINDOWS) as usize)
                .max(DISK_ORDER_MIN_SHARDS),
            shards: BTreeMap::new(),
            last: None,
            cost: 0,
            has_overflowed: false,
        }
    }

    /// Keeps a shard if it is among the first in the range.
    pub fn offer(&mut self, ordered: OrderedShard) {
        if !self.range.contains(&ordered.place) {
            return;
        }

        self.last = self.last.max(Some(ordered.place));
        self.cost += ordered.cost();

        let ExpectedShard {
            blob,
            stored_as,
            index,
        } = ordered.shard;
        let details = Details {
            stored_as,
            size: blob.size,
            partition: blob.partition,
            profile: blob.profile,
            index,
            is_damaged: ordered.is_damaged,
        };

        self.shards.insert(ordered.place, details);
        if self.shards.len() > self.capacity {
            self.shards.pop_last();
            self.has_overflowed = true;
        }
    }

    /// Removes and returns the first shard. Call it only after the scan has ended.
    pub fn pop(&mut self) -> Option<OrderedShard> {
        let (place, details) = self.shards.pop_first()?;
        let blob = BlobRef::new(
            place.data_id(),
            details.partition,
            details.profile,
            details.size,
        );
        Some(OrderedShard {
            place,
            shard: ExpectedShard {
                blob,
                stored_as: details.stored_as,
                index: details.index,
            },
            is_damaged: details.is_damaged,
        })
    }

    /// Whether the range has more shards than the window could hold.
    pub fn has_overflowed(&self) -> bool {
        self.has_overflowed
    }

    /// The last place in the range that has a shard.
    pub fn last(&self) -> Option<Place> {
        self.last
    }

    /// The sum of [`OrderedShard::cost`] over all shards in the range.
    pub fn cost(&self) -> u64 {
        self.cost
    }
}

#[cfg(test)]
mod tests {
    use engine::ids::mix64;

    use super::*;

    fn shard(number: u64) -> OrderedShard {
        let data_id = DataId(u128::from(number).to_be_bytes());
        let place =
            Place::decode(&[&mix64(number).to_be_bytes()[..], &[0; 2], &data_id.0].concat())
                .unwrap();
        let blob = BlobRef::new(data_id, 7, Profile { k: 1, m: 1 }, 1 + number);
        OrderedShard {
            place,
            shard: ExpectedShard {
                blob,
                stored_as: data_id,
                index: 1,
            },
            is_damaged: false,
        }
    }

    #[test]
    fn successive_windows_yield_each_shard_once_and_in_order() {
        let count = 2 * DISK_ORDER_MIN_SHARDS as u64 + 1;
        let mut places = Vec::new();
        for has_more in [true, true, false] {
            let mut window = ShardWindow::new(places.last().copied(), None, count);
            (0..count).for_each(|number| window.offer(shard(number)));
            assert_eq!(window.has_overflowed(), has_more);
            while let Some(next) = window.pop() {
                assert_eq!(next.shard, shard(next.shard.blob.size - 1).shard);
                places.push(next.place);
            }
        }
        assert_eq!(places.len() as u64, count);
        assert!(places.is_sorted_by(|first, second| first < second));
    }

    #[test]
    fn a_window_ignores_the_shards_beyond_its_range() {
        let mut places = [0, 1, 2, 3].map(|number| shard(number).place);
        places.sort();
        let mut window = ShardWindow::new(Some(places[0]), Some(places[2]), 4);
        (0..4).for_each(|number| window.offer(shard(number)));
        let kept = std::iter::from_fn(|| window.pop()).map(|next| next.place);
        assert_eq!(Vec::from_iter(kept), places[1..3]);
        assert_eq!(window.last(), Some(places[2]));
    }
}
