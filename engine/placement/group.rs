//! Placement groups: all blobs with the same partition, profile, class, drives and known damage. The blobs of a group
//! have the same redundancy and need the same repair, so health and planning are computed per group rather than per
//! blob.

use std::ops::{AddAssign, SubAssign};

use super::layout::DriveClass;
use super::{DriveId, DriveIds, PARTITIONS, Partition, Profile};

const SMALL: u8 = 1;
const PROVISIONAL: u8 = 2;
const OTHER_CLASS: u8 = 4;

/// A placement group. Groups are ordered by partition first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Group {
    /// The partition of the group's blobs.
    pub partition: Partition,
    /// The blobs' profile.
    pub profile: Profile,
    /// Whether the blobs are small, and therefore stored as copies.
    pub is_small: bool,
    /// Whether the blobs are *provisional*: they were written with another profile than the cluster's, normally because
    /// too few drives were writable. Repair re-encodes them.
    pub is_provisional: bool,
    /// Whether the blobs belong on the opposite class of drives from the one that their size implies.
    pub has_other_class: bool,
    /// The shards that their drives have reported as missing or corrupt: bit i is shard i.
    pub damaged: u64,
    /// The drive of each shard; [`DriveId::NONE`] for a shard that was never written.
    pub drives: DriveIds,
}

/// A number of blobs and their total size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlobCount {
    /// The number of blobs.
    pub blobs: u64,
    /// Their total size as clients sent them, bytes.
    pub bytes: u64,
}

impl BlobCount {
    /// One blob of this size.
    pub const fn one(bytes: u64) -> BlobCount {
        BlobCount { blobs: 1, bytes }
    }
}

impl AddAssign for BlobCount {
    fn add_assign(&mut self, other: BlobCount) {
        self.blobs = self.blobs.wrapping_add(other.blobs);
        self.bytes = self.bytes.wrapping_add(other.bytes);
    }
}

impl SubAssign for BlobCount {
    fn sub_assign(&mut self, other: BlobCount) {
        self.blobs = self.blobs.wrapping_sub(other.blobs);
        self.bytes = self.bytes.wrapping_sub(other.bytes);
    }
}

impl Group {
    /// Returns the lowest possible group of a partition, for use as a range bound. It contains no blobs.
    pub fn first_of(partition: Partition) -> Group {
        Group {
            partition,
            profile: Profile { k: 0, m: 0 },
            is_small: false,
            is_provisional: false,
            has_other_class: false,
            damaged: 0,
            drives: DriveIds::new(),
        }
    }

    /// Whether the shard with this index is known to be missing or corrupt.
    pub fn is_damaged(&self, shard: usize) -> bool {
        self.damaged & (1 << shard) != 0
    }

    /// The drives of the shards that were written and are not known to be damaged.
    pub fn intact(&self) -> impl Iterator<Item = DriveId> {
        let shards = self.drives.iter().enumerate();
        shards
            .filter(|(shard, drive)| **drive != DriveId::NONE && !self.is_damaged(*shard))
            .map(|(_, drive)| *drive)
    }

    /// Returns the *margin*: the number of intact shards on `available` drives, minus k. The blobs can lose that many
    /// more shards, and are readable if the margin is not negative.
    pub fn margin(&self, available: impl Fn(DriveId) -> bool) -> i32 {
        self.intact().filter(|drive| available(*drive)).count() as i32 - i32::from(self.profile.k)
    }

    /// Returns the variant of `profile` that applies to this group: whole copies if its blobs are small, otherwise
    /// `profile` itself.
    pub fn variant_of(&self, profile: Profile) -> Profile {
        if self.is_small {
            profile.for_small()
        } else {
            profile
        }
    }

    /// The class of drives on which the blobs belong.
    pub fn class(&self) -> DriveClass {
        let by_size = DriveClass::default_for(self.is_small);
        if self.has_other_class {
            by_size.other()
        } else {
            by_size
        }
    }

    /// The approximate size of one shard of each of `count` blobs, bytes.
    pub fn shard_bytes(&self, count: BlobCount) -> u64 {
        count.bytes.div_ceil(self.profile.k.max(1).into())
    }

    /// Appends the group's stored encoding. No group's encoding is a prefix of another group's.
    ///
    /// | bytes | field (big-endian) |
    /// |---|---|
    /// | 2 | partition |
    /// | 1, 1 | k, m |
    /// | 1 | flags: 1 small, 2 provisional, 4 other class (since generation 9) |
    /// | 1 per 8 shards | `damaged` |
    /// | 4 per shard | the drive |
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut flags = 0;
        if self.is_small {
            flags |= SMALL;
        }
        if self.is_provisional {
            flags |= PROVISIONAL;
        }
        if self.has_other_class {
            flags |= OTHER_CLASS;
        }

        out.extend_from_slice(&self.partition.to_be_bytes());
        out.extend_from_slice(&[self.profile.k, self.profile.m, flags]);
        out.extend_from_slice(&self.damaged.to_be_bytes()[8 - self.drives.len().div_ceil(8)..]);
        for drive in &self.drives {
            out.extend_from_slice(&drive.0.to_be_bytes());
        }
    }

    /// Decodes the group at the start of `bytes`, and returns the bytes after it; `None` if they are malformed.
    pub fn decode(bytes: &[u8]) -> Option<(Group, &[u8])> {
        let (&[high, low, k, m, flags], rest) = bytes.split_first_chunk()?;
        let partition = u16::from_be_bytes([high, low]);
        let profile = Profile { k, m };
        let unknown_flags = flags & !(SMALL | PROVISIONAL | OTHER_CLASS);
        if partition >= PARTITIONS || !profile.is_valid() || unknown_flags != 0 {
            return None;
        }

        let (damaged, rest) = rest.split_at_checked(profile.shards().div_ceil(8))?;
        let (drives, rest) = rest.split_at_checked(4 * profile.shards())?;
        let group = Group {
            partition,
            profile,
            is_small: flags & SMALL != 0,
            is_provisional: flags & PROVISIONAL != 0,
            has_other_class: flags & OTHER_CLASS != 0,
            damaged: damaged
                .iter()
                .fold(0, |mask, byte| (mask << 8) | u64::from(*byte)),
            drives: drives
                .as_chunks()
                .0
                .iter()
                .map(|drive| DriveId(u32::from_be_bytes(*drive)))
                .collect(),
        };
        Some((group, rest))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encoded(group: &Group) -> Vec<u8> {
        let mut out = Vec::new();
        group.encode(&mut out);
        out
    }

    fn groups() -> impl Strategy<Value = Group> {
        let drives = prop::collection::vec(any::<u32>().prop_map(DriveId), 64);
        (
            0..PARTITIONS,
            1..=40u8,
            0..=24u8,
            any::<(bool, bool, bool, u64)>(),
            drives,
        )
            .prop_map(
                |(
                    partition,
                    k,
                    m,
                    (is_small, is_provisional, has_other_class, damaged),
                    drives,
                )| {
                    let profile = Profile { k, m };
                    let shards = usize::from(k + m);
                    let damaged = damaged >> (64 - shards);
                    let drives = drives[..shards].into();
                    Group {
                        partition,
                        profile,
                        is_small,
                        is_provisional,
                        has_other_class,
                        damaged,
                        drives,
                    }
                },
            )
    }

    #[test]
    fn the_stored_form_never_changes() {
        let group = Group {
            partition: 0x0abc,
            profile: Profile { k: 2, m: 1 },
            is_small: false,
            is_provisional: true,
            has_other_class: false,
            damaged: 0b100,
            drives: [DriveId::new(0x0102, 0x0304), DriveId::NONE, DriveId::FIRST][..].into(),
        };
        let golden = [0x0a, 0xbc, 2, 1, 2, 4, 3, 4, 1, 2, 0, 0, 0, 0, 0, 0, 0, 1];
        assert_eq!(encoded(&group), golden);
        let drives = [DriveId::FIRST; 9][..].into();
        let wide = Group {
            profile: Profile { k: 1, m: 8 },
            is_small: true,
            has_other_class: true,
            damaged: 0x102,
            drives,
            ..group
        };
        assert_eq!(
            encoded(&wide)[..11],
            [0x0a, 0xbc, 1, 8, 7, 1, 2, 0, 0, 0, 1]
        );
        // The partition, k, the number of shards and the flags.
        for (at, byte) in [(0, 0x10), (2, 0), (3, 63), (4, 8)] {
            let mut malformed = [&golden[..], &[0; 300]].concat();
            malformed[at] = byte;
            assert_eq!(Group::decode(&malformed), None, "byte {at}");
        }
    }

    proptest! {
        #[test]
        fn a_group_is_decoded_from_its_whole_form_only(group in groups(), rest: Vec<u8>) {
            let bytes = encoded(&group);
            let longer = [&bytes[..], &rest].concat();
            prop_assert_eq!(Group::decode(&longer), Some((group.clone(), &rest[..])));
            prop_assert!((0..bytes.len()).all(|len| Group::decode(&bytes[..len]).is_none()));
            prop_assert!(Group::first_of(group.partition) < group && group < Group::first_of(group.partition + 1));
        }

        #[test]
        fn whatever_decodes_is_encoded_to_the_same_bytes(
            head in [0..=20u8, 0..=255, 0..=5, 0..=5, 0..=8],
            tail: Vec<u8>,
        ) {
            let bytes = [&head[..], &tail].concat();
            if let Some((group, rest)) = Group::decode(&bytes) {
                prop_assert_eq!([&encoded(&group), rest].concat(), bytes);
            }
        }
    }
}
