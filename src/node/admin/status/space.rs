//! Computes how much clients can still store, from the room of each drive. Does no I/O.

use std::collections::BTreeMap;

use engine::placement::Profile;

use crate::health::report::{Drive, DriveState, Member};

/// The free space of the cluster.
#[derive(Debug, PartialEq, Eq)]
pub struct Space {
    /// The free bytes of the active drives' file systems, each counted once.
    pub free_bytes: u64,
    /// The bytes of large objects that fit with the full profile.
    pub usable_bytes: u64,
    /// The number of drives whose room was counted.
    pub drives: usize,
}

/// A failure domain over which the shards of a blob are spread.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Domain {
    Node(u32),
    SharedDisk(u32),
    FileSystem(u64),
}

/// Sums the space of the active drives that `is_counted` selects, as far as their nodes have reported it. Drives on the
/// same file system each get an equal share of it, so that adding the spaces of two classes counts nothing twice.
pub fn of(members: &[Member], profile: Profile, is_counted: impl Fn(&Drive) -> bool) -> Space {
    fn active_drives(member: &Member) -> impl Iterator<Item = &Drive> {
        member
            .drives
            .iter()
            .filter(|drive| drive.state() == DriveState::Active && drive.free_bytes.is_some())
    }

    let mut drives_per_file_system: BTreeMap<u64, u64> = BTreeMap::new();
    for drive in members
        .iter()
        .flat_map(active_drives)
        .filter(|drive| drive.file_system_id != 0)
    {
        *drives_per_file_system
            .entry(drive.file_system_id)
            .or_default() += 1;
    }
    let share = |drive: &Drive, bytes: Option<u64>| {
        bytes.unwrap_or(0)
            / drives_per_file_system
                .get(&drive.file_system_id)
                .copied()
                .unwrap_or(1)
    };

    // A single node spreads shards over its disks in the same way as a cluster spreads them over its nodes.
    let is_single_node = members
        .iter()
        .filter(|member| active_drives(member).next().is_some())
        .count()
        == 1;

    let mut domains: BTreeMap<Domain, Vec<u64>> = BTreeMap::new();
    for member in members {
        for drive in active_drives(member).filter(|drive| is_counted(drive) && !drive.corrupting) {
            let domain = match drive.disk_group {
                _ if !is_single_node => Domain::Node(member.number),
                0 => Domain::FileSystem(drive.file_system_id),
                group => Domain::SharedDisk(group),
            };
            let room = share(drive, drive.room_bytes.or(drive.free_bytes));
            domains.entry(domain).or_default().push(room);
        }
    }

    // From here on, "node" stands for any such failure domain. Each entry lists the room of the domain's drives.
    let nodes: Vec<Vec<u64>> = domains.into_values().collect();
    Space {
        free_bytes: members
            .iter()
            .flat_map(active_drives)
            .filter(|drive| is_counted(drive))
            .map(|drive| share(drive, drive.free_bytes))
            .sum(),
        usable_bytes: usable_bytes(&nodes, profile),
        drives: nodes.iter().map(Vec::len).sum(),
    }
}

/// Returns the bytes that fit if each drive takes at most one shard of a blob, and the shards are
/// spread evenly over the nodes. If too few drives are known, blobs have fewer data shards.
fn usable_bytes(nodes: &[Vec<u64>], profile: Profile) -> u64 {
    let drives: usize = nodes.iter().map(Vec::len).sum();
    let shards = profile.shards().min(drives);
    let Some(k) = shards.checked_sub(profile.m.into()).filter(|k| *k > 0) else {
        return 0;
    };

    // Find the lowest limit of shards per node with which a blob fits.
    let per_node = (1..=shards)
        .find(|limit| shards_held(nodes, *limit) >= shards)
        .unwrap_or(shards);

    // Find the largest shard size that fits, one bit at a time.
    let mut shard_bytes: u64 = 0;
    for bit in (0..u64::BITS).rev() {
        let larger = shard_bytes | (1 << bit);
        if bytes_held(nodes, per_node, larger) >= shards as u128 * u128::from(larger) {
            shard_bytes = larger;
        }
    }
    shard_bytes.saturating_mul(k as u64)
}

/// Returns how many shards of a blob the nodes can hold, with at most `per_node` on each.
fn shards_held(nodes: &[Vec<u64>], per_node: usize) -> usize {
    nodes.iter().map(|rooms| rooms.len().min(per_node)).sum()
}

/// Returns the bytes that the nodes can hold, with at most `shard_bytes` on a drive and `per_node`
/// times that on a node.
fn bytes_held(nodes: &[Vec<u64>], per_node: usize, shard_bytes: u64) -> u128 {
    let node_limit = per_node as u128 * u128::from(shard_bytes);
    let mut total = 0;
    for rooms in nodes {
        let room: u128 = rooms
            .iter()
            .map(|room| u128::from(shard_bytes.min(*room)))
            .sum();
        total += room.min(node_limit);
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::report::examples::cluster;

    #[test]
    fn usable_space_is_what_fits_after_parity_on_the_fullest_domain() {
        let usable = |nodes: &[&[u64]], k, m| {
            usable_bytes(
                &nodes.iter().map(|rooms| rooms.to_vec()).collect::<Vec<_>>(),
                Profile { k, m },
            )
        };
        assert_eq!(usable(&[&[100]], 1, 0), 100);
        assert_eq!(usable(&[&[100], &[100], &[100]], 2, 1), 200);
        assert_eq!(usable(&[&[10], &[100], &[100]], 2, 1), 20);
        assert_eq!(usable(&[&[90], &[90], &[90], &[90]], 2, 1), 240);
        assert_eq!(
            usable(&[&[100, 100], &[10], &[100]], 2, 1),
            20,
            "a node takes only one of three shards"
        );
        assert_eq!(usable(&[&[100], &[100]], 2, 1), 100, "one node is down");
        assert_eq!(usable(&[], 2, 1), 0);
    }

    #[test]
    fn a_file_system_counts_once_however_many_drives_and_nodes_share_it() {
        let mut members = cluster(4).members;
        members[1..]
            .iter_mut()
            .for_each(|member| member.drives[0].file_system_id = 7);
        assert!(
            of(&members, Profile { k: 1, m: 0 }, |_| true)
                .free_bytes
                .abs_diff(2 << 40)
                < 3
        );
    }
}
