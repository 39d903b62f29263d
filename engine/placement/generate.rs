//! Test helpers: layouts and groups, written by hand or generated.

use std::rc::Rc;

use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::group::Group;
use super::layout::{DriveClass, Layout, LayoutDrive, Policy, Role};
use super::plan::{Condition, Topology};
use super::{DriveId, DriveIds, PARTITIONS, Profile};

pub(super) fn profile(k: u8, m: u8) -> Profile {
    Profile { k, m }
}

/// An active drive whose node is a machine of its own.
pub(super) fn drive(node: u16, number: u16, zone: &str) -> LayoutDrive {
    let id = DriveId::new(node, number);
    let host = format!("host {node}");
    LayoutDrive {
        id,
        weight: 1 << 40,
        zone: zone.to_owned(),
        host,
        ..LayoutDrive::default()
    }
}

/// Equal drives in one zone. `counts` gives the number of drives for each node.
pub(super) fn nodes(counts: &[u16]) -> Vec<LayoutDrive> {
    let of_node =
        |(node, count): (u16, &u16)| (0..*count).map(move |number| drive(node, number, "a"));
    (1..).zip(counts).flat_map(of_node).collect()
}

/// Gives all drives of a node a role.
pub(super) fn with_role(mut drives: Vec<LayoutDrive>, node: u16, role: Role) -> Vec<LayoutDrive> {
    for drive in &mut drives {
        if drive.id.node() == node {
            drive.role = role;
        }
    }
    drives
}

/// A layout with the default profile.
pub(super) fn layout(drives: Vec<LayoutDrive>) -> Layout {
    Layout::new(drives, Policy::default())
}

pub(super) fn layout_with_classes(drives: Vec<LayoutDrive>) -> Layout {
    let policy = Policy {
        uses_classes: true,
        ..Policy::default()
    };
    Layout::new(drives, policy)
}

pub(super) fn pinned(drives: Vec<LayoutDrive>, profile: Profile) -> Layout {
    Layout::new(
        drives,
        Policy {
            pinned: Some(profile),
            ..Policy::default()
        },
    )
}

pub(super) fn healthy(drives: Vec<LayoutDrive>) -> Topology {
    Topology::healthy(Rc::new(layout(drives)))
}

/// An undamaged group of large blobs on the first drives of these nodes.
pub(super) fn group(k: u8, m: u8, nodes: &[u16]) -> Group {
    let drives = nodes.iter().map(|node| DriveId::new(*node, 0)).collect();
    Group {
        profile: profile(k, m),
        drives,
        ..Group::first_of(7)
    }
}

impl Topology {
    /// Changes the condition of all drives of a node.
    pub(super) fn with(mut self, node: u16, condition: Condition) -> Topology {
        for (drive, old) in self.layout.drives().iter().zip(&mut self.conditions) {
            if drive.id.node() == node {
                *old = condition;
            }
        }
        self
    }
}

pub(super) fn profiles() -> impl Strategy<Value = Profile> {
    let all = [
        (1, 0),
        (1, 1),
        (1, 2),
        (2, 1),
        (2, 2),
        (3, 1),
        (3, 2),
        (3, 3),
        (4, 2),
        (2, 4),
        (4, 4),
        (6, 3),
        (8, 4),
    ];
    select(all.map(|(k, m)| profile(k, m)).to_vec())
}

/// Up to nine nodes with up to four drives each, in up to four zones. Nodes may share a host, and drives a file system.
/// Half of the layouts use classes.
pub(super) fn layouts() -> impl Strategy<Value = Layout> {
    layouts_of(9, 4, any::<bool>())
}

/// Layouts of up to `nodes` nodes with up to `drives` drives each. If `are_nested`, every host lies in one zone.
pub(super) fn layouts_of(
    nodes: usize,
    drives: usize,
    are_nested: impl Strategy<Value = bool>,
) -> impl Strategy<Value = Layout> {
    let role = |active| prop_oneof![active => Just(Role::Active), 1 => Just(Role::Out), 1 => Just(Role::Draining)];
    let file_system = prop::option::weighted(0.2, 0..2u32);
    let class = prop::option::weighted(0.9, select(&DriveClass::ALL[..]));
    let drives = prop::collection::vec(
        (
            prop_oneof![1..5u64, any::<u64>()],
            role(20),
            file_system,
            class,
        ),
        1..=drives,
    );
    let nodes = prop::collection::vec((0..12u8, 0..4u8, role(12), drives), 1..=nodes);
    let labels = (1..=4u8, any::<bool>(), are_nested);
    let settings = (prop::option::of(profiles()), any::<bool>(), any::<bool>());

    (nodes, labels, settings).prop_map(
        |(nodes, (zones, shares_hosts, is_nested), (pinned, optimizes, uses_classes))| {
            let mut all = Vec::new();
            for (node, (zone, host, node_role, drives)) in (1..).zip(nodes) {
                for (number, (weight, role, file_system, class)) in (0..).zip(drives) {
                    let plain = drive(node, number, &(zone % zones).to_string());
                    let host = match (shares_hosts, is_nested) {
                        (false, _) => plain.host.clone(),
                        (true, true) => format!("{}.{host}", plain.zone),
                        (true, false) => host.to_string(),
                    };
                    let role = if node_role == Role::Active {
                        role
                    } else {
                        node_role
                    };
                    all.push(LayoutDrive {
                        weight,
                        host,
                        role,
                        file_system,
                        class,
                        ..plain
                    });
                }
            }

            let policy = Policy {
                pinned,
                uses_classes,
                ..Policy::default()
            };
            let profile = Layout::new(all.clone(), policy).profile();
            Layout::new(
                all,
                Policy {
                    optimize_to: optimizes.then_some(profile),
                    ..policy
                },
            )
        },
    )
}

/// Layouts whose drives are in any condition.
pub(super) fn topologies() -> impl Strategy<Value = Topology> {
    let others = select(vec![
        Condition::Down,
        Condition::Faulty,
        Condition::FaultyLink,
        Condition::Opening,
        Condition::Full,
        Condition::AlmostFull,
        Condition::Corrupting,
    ]);
    let state = (
        prop_oneof![8 => Just(Condition::Up), 1 => others],
        prop::bool::weighted(0.05),
    );

    (layouts(), prop::collection::vec(state, 36)).prop_map(|(layout, states)| {
        let states = || layout.drives().iter().zip(&states);
        let unverified = states()
            .filter(|(_, state)| state.1)
            .map(|(drive, _)| drive.id)
            .collect();
        let conditions = states().map(|(_, state)| state.0).collect();
        Topology {
            layout: Rc::new(layout),
            conditions,
            unverified,
        }
    })
}

/// The random choices from which a group can be built for any layout.
#[derive(Clone, Debug)]
pub(super) struct GroupSeed {
    partition: u16,
    /// `None` stands for the layout's profile.
    profile: Option<Profile>,
    is_small: bool,
    is_provisional: bool,
    has_other_class: bool,
    /// For each shard, its drive and its fate.
    shards: Vec<(Index, u8)>,
}

pub(super) fn group_seeds() -> impl Strategy<Value = GroupSeed> {
    let flags = (
        prop::bool::weighted(0.2),
        prop::bool::weighted(0.1),
        any::<bool>(),
    );
    let shards = prop::collection::vec((any::<Index>(), 0..30u8), 12);
    (0..PARTITIONS, prop::option::of(profiles()), flags, shards).prop_map(
        |(partition, profile, (is_small, is_provisional, has_other_class), shards)| GroupSeed {
            partition,
            profile,
            is_small,
            is_provisional,
            has_other_class,
            shards,
        },
    )
}

impl GroupSeed {
    /// Returns a group as an earlier layout may have left it: its shards are on any distinct drives, and some are
    /// damaged, were never written, or are on a drive that was removed.
    pub(super) fn in_layout(&self, layout: &Layout) -> Group {
        let profile = self.profile.unwrap_or(layout.profile());
        let profile = if self.is_small {
            profile.for_small()
        } else {
            profile
        };

        let mut free: Vec<DriveId> = layout.drives().iter().map(|drive| drive.id).collect();
        let mut drives = DriveIds::new();
        let mut damaged = 0;
        for (shard, (pick, fate)) in (0..).zip(&self.shards[..profile.shards()]) {
            damaged |= u64::from(*fate > 27) << shard;
            drives.push(match fate {
                27 => DriveId::NONE,
                _ if *fate == 26 || free.is_empty() => DriveId::new(99, shard),
                _ => free.swap_remove(pick.index(free.len())),
            });
        }

        let GroupSeed {
            partition,
            is_small,
            is_provisional,
            has_other_class,
            ..
        } = *self;
        Group {
            partition,
            profile,
            is_small,
            is_provisional,
            has_other_class,
            damaged,
            drives,
        }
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

/// Names a drive's zone (level 0), host (1), node (2) or file system (3), without [`Layout::domains`].
pub(super) fn domain(layout: &Layout, id: DriveId, level: usize) -> String {
    let drive = layout.drive(id).expect("in the layout");
    match (level, drive.file_system) {
        (0, _) => drive.zone.clone(),
        (1, _) => drive.host.clone(),
        (2, _) => id.node().to_string(),
        (_, Some(file_system)) => format!("{}.{file_system}", id.node()),
        (_, None) => id.to_string(),
    }
}
