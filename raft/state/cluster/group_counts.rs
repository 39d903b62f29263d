//! The table in which the census keeps the count of each placement group, indexed by partition.

use std::fmt;

use engine::placement::group::{BlobCount, Group};
use engine::placement::{PARTITIONS, Partition};

/// The counts of the groups that have blobs.
#[derive(Clone, PartialEq, Eq)]
pub struct GroupCounts {
    /// The groups of each partition, in order. A healthy cluster has one or two.
    partitions: Box<[Vec<(Group, BlobCount)>]>,
    len: usize,
}

impl GroupCounts {
    /// Returns the number of groups.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns all groups, in order.
    pub fn iter(&self) -> impl Iterator<Item = &(Group, BlobCount)> {
        self.partitions.iter().flatten()
    }

    /// Returns the groups of a partition, in order.
    pub fn of_partition(&self, partition: Partition) -> &[(Group, BlobCount)] {
        &self.partitions[usize::from(partition)]
    }

    /// Returns a group's count, which is zero if it has no blobs.
    pub fn get(&self, group: &Group) -> BlobCount {
        let counts = self.of_partition(group.partition);
        match counts.binary_search_by(|(other, _)| other.cmp(group)) {
            Ok(position) => counts[position].1,
            Err(_) => BlobCount::default(),
        }
    }

    /// Sets a group's count. Returns whether that adds or removes the group.
    pub fn set(&mut self, group: Group, count: BlobCount) -> bool {
        let old_len = self.len;
        let counts = &mut self.partitions[usize::from(group.partition)];
        match counts.binary_search_by(|(other, _)| other.cmp(&group)) {
            Ok(position) if count.blobs == 0 => {
                counts.remove(position);
                self.len -= 1;
            }
            Ok(position) => counts[position].1 = count,
            Err(_) if count.blobs == 0 => {}
            Err(position) => {
                counts.reserve_exact(1);
                counts.insert(position, (group, count));
                self.len += 1;
            }
        }
        self.len != old_len
    }

    /// Adds to a group's count.
    pub fn add(&mut self, group: Group, more: BlobCount) {
        let mut count = self.get(&group);
        count += more;
        self.set(group, count);
    }
}

impl Default for GroupCounts {
    fn default() -> GroupCounts {
        GroupCounts {
            partitions: vec![Vec::new(); PARTITIONS.into()].into(),
            len: 0,
        }
    }
}

impl fmt::Debug for GroupCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}
