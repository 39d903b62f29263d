//! Maps keys to partitions (hash buckets of the keyspace), partitions to the cores of a node, and cluster sizes to
//! erasure-coding profiles. Does no I/O.
//!
//! The partition of a key never changes: its hash is part of the format. The hash is CRC-64/NVME of `bucket 0x00 key`
//! (a bucket name holds no NUL), followed for a part by `0x00` and the part number as a big-endian u16, and mixed by
//! [`mix64`]; the top 12 bits are the partition. The hash need not be cryptographic: a client that overloads one
//! partition slows only itself and the other users of one core.

pub mod ack;
#[cfg(test)]
mod generate;
pub mod group;
pub mod layout;
pub mod plan;
pub mod redundancy;
mod rendezvous;
pub mod spread;

use crc_fast::CrcAlgorithm;
use smallvec::SmallVec;

use crate::ids::mix64;
use crate::limits::CORES_TO_RESERVE_ONE;
use crate::limits::SMALL_BLOB_BYTES;

/// Number of partitions. It never changes.
pub const PARTITIONS: u16 = 4096;

/// One of the [`PARTITIONS`].
pub type Partition = u16;

/// Identifies a drive. The low 16 bits are the number of its node, and the high 16 bits are its number on that node.
/// Drive 0 is the node's data directory. Numbers are never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct DriveId(pub u32);

/// The drives of a blob's shards, in shard order.
pub type DriveIds = SmallVec<DriveId, 8>;

impl DriveId {
    /// Stands for a shard that is on no drive. No node has the number 0.
    pub const NONE: DriveId = DriveId(0);
    /// The data directory of the node that founded the cluster.
    pub const FIRST: DriveId = DriveId(1);

    /// The drive with this number on a node.
    pub const fn new(node: u16, number: u16) -> DriveId {
        DriveId(((number as u32) << 16) | node as u32)
    }

    /// The number of the drive's node.
    pub const fn node(self) -> u16 {
        self.0 as u16
    }

    /// The drive's number on its node.
    pub const fn number(self) -> u16 {
        (self.0 >> 16) as u16
    }
}

impl Ord for DriveId {
    /// By node, then by number.
    fn cmp(&self, other: &DriveId) -> std::cmp::Ordering {
        self.0.rotate_left(16).cmp(&other.0.rotate_left(16))
    }
}

impl PartialOrd for DriveId {
    fn partial_cmp(&self, other: &DriveId) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl std::fmt::Display for DriveId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "drive {} of member {}", self.number(), self.node())
    }
}

/// Partition of an object's key and of its blob.
pub fn partition_of_key(bucket: &str, key: &[u8]) -> Partition {
    hash(&full_name(bucket, key))
}

/// Partition of the blob of one part of a multipart upload. The upload's rows stay in the key's partition.
pub fn partition_of_part(bucket: &str, key: &[u8], part: u16) -> Partition {
    let mut name = full_name(bucket, key);
    name.push(0);
    name.extend_from_slice_copy(&part.to_be_bytes());
    hash(&name)
}

/// Concatenates the bytes to hash. For typical short names, copying is cheaper than hashing incrementally.
fn full_name(bucket: &str, key: &[u8]) -> SmallVec<u8, 256> {
    let mut name = SmallVec::from(bucket.as_bytes());
    name.push(0);
    name.extend_from_slice_copy(key);
    name
}

fn hash(name: &[u8]) -> Partition {
    let crc = crc_fast::checksum(CrcAlgorithm::Crc64Nvme, name);
    (mix64(crc) >> (64 - PARTITIONS.trailing_zeros())) as Partition
}

/// The core that owns a partition on a node with `cores` cores.
///
/// # Panics
/// If `cores` is 0.
pub fn home_core(partition: Partition, cores: usize) -> usize {
    owning_core(partition.into(), cores)
}

/// Whether core 0 only runs Raft on a node with `cores` cores. It then owns no partition and no store.
pub fn is_raft_core_reserved(cores: usize) -> bool {
    cores >= CORES_TO_RESERVE_ONE
}

/// Returns the core that owns a numbered item. Items are assigned to the cores round-robin.
pub(crate) fn owning_core(item: usize, cores: usize) -> usize {
    if is_raft_core_reserved(cores) {
        1 + item % (cores - 1)
    } else {
        item % cores
    }
}

/// How a blob is coded: k data shards and m parity shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Profile {
    /// Data shards.
    pub k: u8,
    /// Parity shards.
    pub m: u8,
}

impl std::fmt::Display for Profile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}+{}", self.k, self.m)
    }
}

impl Profile {
    /// The largest k and m that an operator can choose.
    pub const MAX: Profile = Profile { k: 16, m: 8 };

    /// Whether an operator can choose this profile. Without parity there is only one shard.
    pub const fn is_supported(self) -> bool {
        self.k > 0
            && self.k <= Profile::MAX.k
            && self.m <= Profile::MAX.m
            && (self.m > 0 || self.k == 1)
    }

    /// The basic profile for this many nodes, or for a single node with this many drives (0 counts as 1). If the basic
    /// profile has one parity shard and the nodes have enough drives, the [default](layout::Layout::profile) has twice
    /// as many data and parity shards.
    pub const fn for_nodes(nodes: usize) -> Profile {
        match nodes {
            0 | 1 => Profile { k: 1, m: 0 },
            2 => Profile { k: 1, m: 1 },
            3 | 4 => Profile { k: 2, m: 1 },
            5 => Profile { k: 3, m: 2 },
            _ => Profile { k: 4, m: 2 },
        }
    }

    /// Whether a blob can have this profile. Sets of shards are 64-bit masks.
    pub const fn is_valid(self) -> bool {
        self.k > 0 && self.k as u32 + self.m as u32 <= u64::BITS
    }

    /// The profile of a small blob. It stores m+1 whole copies, and so tolerates the loss of as many shards as `self`.
    pub const fn for_small(self) -> Profile {
        Profile { k: 1, m: self.m }
    }

    /// The profile of a blob of `size` bytes.
    pub const fn for_size(self, size: u64) -> Profile {
        if size <= SMALL_BLOB_BYTES as u64 {
            self.for_small()
        } else {
            self
        }
    }

    /// Number of shards.
    pub const fn shards(self) -> usize {
        self.k as usize + self.m as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_of_known_keys_never_change() {
        let golden = [
            partition_of_key("photos", b"2024/cat.jpg"),
            partition_of_key("a", b""),
            partition_of_key("bucket", "ключ".as_bytes()),
            partition_of_part("photos", b"2024/cat.jpg", 1),
            partition_of_part("photos", b"2024/cat.jpg", 10_000),
        ];
        assert_eq!(golden, [356, 2249, 1397, 3913, 632]);
    }

    #[test]
    fn sequential_keys_spread_evenly_over_partitions_and_cores() {
        let mut counts = vec![0u32; usize::from(PARTITIONS)];
        for index in 0..409_600u32 {
            counts[usize::from(partition_of_key("b", format!("dir/{index:08}").as_bytes()))] += 1;
        }
        assert!(
            counts.iter().all(|count| (40..180).contains(count)),
            "{:?}",
            counts.iter().max()
        );
        let on_core_0 = counts.iter().step_by(3).sum::<u32>();
        assert!((130_000..143_000).contains(&on_core_0));
    }

    #[test]
    fn profiles_follow_the_number_of_nodes() {
        let table = [
            (1, 1, 0),
            (2, 1, 1),
            (3, 2, 1),
            (4, 2, 1),
            (5, 3, 2),
            (6, 4, 2),
            (100, 4, 2),
        ];
        for (nodes, k, m) in table {
            assert_eq!(Profile::for_nodes(nodes), Profile { k, m });
            assert_eq!(Profile::for_nodes(nodes).for_small(), Profile { k: 1, m });
        }
        assert_eq!(Profile::for_nodes(6).shards(), 6);
    }

    #[test]
    fn home_core_is_the_remainder() {
        assert_eq!(home_core(4095, 4), 3);
        assert_eq!(home_core(4095, 1), 0);
    }

    #[test]
    fn core_0_of_a_large_node_owns_no_partition() {
        let mut counts = [0; 9];
        for partition in 0..PARTITIONS {
            counts[home_core(partition, 9)] += 1;
        }
        assert_eq!(counts, [0, 512, 512, 512, 512, 512, 512, 512, 512]);
    }
}
