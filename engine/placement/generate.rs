//! Test helpers: layouts and groups, written by hand or generated.

use std::rc::Rc;

use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::group::Group;
use super::layout::{Layout, LayoutDrive, Role};
use super::plan::{Condition, Topology};
use super::{DriveId, DriveIds, PARTITIONS, Profile};

pub(super) fn profile(k: u8, m: u8) -> Profile {
    Profile { k, m }
}

/// An active drive whose node is a machine of its own.
pub(super) fn drive(node: u16, number: u16, zone: &str) -> LayoutDrive {
    let (id, host) = (DriveId::new(node, number), format!("host {node}"));
    LayoutDrive { id, weight: 1 << 40, zone: zone.to_owned(), host, role: Role::Active }
}

/// Equal drives in one zone: `counts` has their number for each node.
pub(super) fn nodes(counts: &[u16]) -> Vec<LayoutDrive> {
    let of_node = |(node, count): (u16, &u16)| (0..*count).map(move |number| drive(node, number, "a"));
    (1..).zip(counts).flat_map(of_node).collect()
}

/// Gives all drives of a node a role.
pub(super) fn with_role(mut drives: Vec<LayoutDrive>, node: u16, role: Role) -> Vec<LayoutDrive> {
    drives.iter_mut().filter(|drive| drive.id.node() == node).for_each(|drive| drive.role = role);
    drives
}

pub(super) fn healthy(drives: Vec<LayoutDrive>) -> Topology {
    Topology::healthy(Rc::new(Layout::new(drives, None, None)))
}

/// An undamaged group of large blobs on the first drives of these nodes.
pub(super) fn group(k: u8, m: u8, nodes: &[u16]) -> Group {
    let drives = nodes.iter().map(|node| DriveId::new(*node, 0)).collect();
    Group { profile: profile(k, m), drives, ..Group::first_of(7) }
}

impl Topology {
    /// Changes the condition of all drives of a node.
    pub(super) fn with(mut self, node: u16, condition: Condition) -> Topology {
        let drives = self.layout.drives().iter().zip(&mut self.conditions);
        drives.filter(|(drive, _)| drive.id.node() == node).for_each(|(_, old)| *old = condition);
        self
    }
}

pub(super) fn profiles() -> impl Strategy<Value = Profile> {
    let all = [(1, 0), (1, 1), (1, 2), (2, 1), (2, 2), (3, 1), (3, 2), (3, 3), (4, 2), (6, 3), (8, 4)];
    select(all.map(|(k, m)| profile(k, m)).to_vec())
}

/// Up to nine nodes with up to four drives each, in up to three zones. Nodes may share a host.
pub(super) fn layouts() -> impl Strategy<Value = Layout> {
    let role =
        |active| prop_oneof![active => Just(Role::Active), 1 => Just(Role::Out), 1 => Just(Role::Draining)];
    let drives = prop::collection::vec((prop_oneof![1..5u64, any::<u64>()], role(20)), 1..=4);
    let nodes = prop::collection::vec((0..6u8, 0..4u8, role(12), drives), 1..10);
    let settings = (1..=3u8, any::<bool>(), prop::option::of(profiles()), any::<bool>());
    (nodes, settings).prop_map(|(nodes, (zones, shares_hosts, pinned, optimizes))| {
        let mut all = Vec::new();
        for (node, (zone, host, node_role, drives)) in (1..).zip(nodes) {
            for (number, (weight, role)) in (0..).zip(drives) {
                let plain = drive(node, number, &(zone % zones).to_string());
                let host = if shares_hosts { host.to_string() } else { plain.host.clone() };
                let role = if node_role == Role::Active { role } else { node_role };
                all.push(LayoutDrive { weight, host, role, ..plain });
            }
        }
        let profile = Layout::new(all.clone(), pinned, None).profile();
        Layout::new(all, pinned, optimizes.then_some(profile))
    })
}

/// Layouts whose drives are in any condition.
pub(super) fn topologies() -> impl Strategy<Value = Topology> {
    let others = select(vec![Condition::Down, Condition::Faulty, Condition::Skipped, Condition::Full]);
    let state = (prop_oneof![8 => Just(Condition::Up), 1 => others], prop::bool::weighted(0.05));
    (layouts(), prop::collection::vec(state, 36)).prop_map(|(layout, states)| {
        let states = || layout.drives().iter().zip(&states);
        let unverified = states().filter(|(_, state)| state.1).map(|(drive, _)| drive.id).collect();
        let conditions = states().map(|(_, state)| state.0).collect();
        Topology { layout: Rc::new(layout), conditions, unverified }
    })
}

/// The random choices that make a group for any layout.
#[derive(Clone, Debug)]
pub(super) struct GroupSeed {
    partition: u16,
    /// `None` for the layout's.
    profile: Option<Profile>,
    is_small: bool,
    is_provisional: bool,
    /// For each shard, its drive and its fate.
    shards: Vec<(Index, u8)>,
}

pub(super) fn group_seeds() -> impl Strategy<Value = GroupSeed> {
    let flags = (prop::bool::weighted(0.2), prop::bool::weighted(0.1));
    let shards = prop::collection::vec((any::<Index>(), 0..30u8), 12);
    (0..PARTITIONS, prop::option::of(profiles()), flags, shards).prop_map(
        |(partition, profile, (is_small, is_provisional), shards)| GroupSeed {
            partition,
            profile,
            is_small,
            is_provisional,
            shards,
        },
    )
}

impl GroupSeed {
    /// Returns a group as an earlier layout may have left it: its shards are on any distinct drives, and some are
    /// damaged, were never written, or are on a drive that was removed.
    pub(super) fn in_layout(&self, layout: &Layout) -> Group {
        let profile = self.profile.unwrap_or(layout.profile());
        let profile = if self.is_small { profile.for_small() } else { profile };
        let mut free: Vec<DriveId> = layout.drives().iter().map(|drive| drive.id).collect();
        let (mut drives, mut damaged) = (DriveIds::new(), 0);
        for (shard, (pick, fate)) in (0..).zip(&self.shards[..profile.shards()]) {
            damaged |= u64::from(*fate > 27) << shard;
            drives.push(match fate {
                27 => DriveId::NONE,
                _ if *fate == 26 || free.is_empty() => DriveId::new(99, shard),
                _ => free.swap_remove(pick.index(free.len())),
            });
        }
        let GroupSeed { partition, is_small, is_provisional, .. } = *self;
        Group { partition, profile, is_small, is_provisional, damaged, drives }
    }
}

/// The numbers of shards that share each zone, each host and each node, largest first.
pub(super) fn spread(layout: &Layout, drives: &[DriveId]) -> [Vec<usize>; 3] {
    [0, 1, 2].map(|level| {
        let mut domains: Vec<_> = drives.iter().map(|id| domain(layout, *id, level)).collect();
        domains.sort();
        let mut sizes: Vec<usize> = domains.chunk_by(String::eq).map(<[_]>::len).collect();
        sizes.sort_by(|a, b| b.cmp(a));
        sizes
    })
}

/// Names a drive's zone (level 0), host (1), node (2) or itself (3), without [`Layout::domains`].
pub(super) fn domain(layout: &Layout, id: DriveId, level: usize) -> String {
    let drive = layout.drive(id).expect("in the layout");
    [drive.zone.clone(), drive.host.clone(), id.node().to_string(), id.number().to_string()][..=level]
        .join("/")
}
