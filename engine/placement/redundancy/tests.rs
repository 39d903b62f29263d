use proptest::prelude::*;

use super::*;
use crate::placement::generate::{
    domain, drive, group, group_seeds, healthy, nodes, topologies, with_role,
};
use crate::placement::plan::Condition;

fn assess(topology: &Topology, group: &Group) -> Assessment {
    topology.assess(&Topology::healthy(topology.layout.clone()), group)
}

/// Tries every set of failed domains of a level. Returns the size below that of the smallest set that loses the blobs.
fn brute_force(topology: &Topology, group: &Group, level: usize) -> u32 {
    let counts = |(shard, drive): &(usize, &DriveId)| {
        group.damaged >> shard & 1 == 0
            && [
                Condition::Up,
                Condition::Full,
                Condition::AlmostFull,
                Condition::Corrupting,
            ]
            .contains(&topology.condition(**drive))
            && !topology.unverified.contains(drive)
    };
    let shards = group.drives.iter().enumerate().filter(counts);
    let shards: Vec<String> = shards
        .map(|(_, drive)| domain(&topology.layout, *drive, level))
        .collect();
    // A domain is numbered by its first shard.
    let domains: Vec<usize> = shards
        .iter()
        .filter_map(|own| shards.iter().position(|other| other == own))
        .collect();
    let is_fatal = |failed: &u32| {
        domains
            .iter()
            .filter(|domain| failed >> **domain & 1 == 0)
            .count()
            < group.profile.k.into()
    };
    let smallest = (0..1 << shards.len())
        .filter(is_fatal)
        .map(u32::count_ones)
        .min();
    smallest
        .expect("losing everything is fatal")
        .saturating_sub(1)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]
    #[test]
    fn the_tolerance_is_what_trying_every_failure_gives(topology in topologies(), seed in group_seeds()) {
        let group = seed.in_layout(&topology.layout);
        let [zones, hosts, nodes, drives] = [0, 1, 2, 3].map(|level| brute_force(&topology, &group, level));
        prop_assert_eq!(assess(&topology, &group).tolerance, Tolerance { drives, nodes, hosts, zones });
    }

    #[test]
    fn a_further_failure_never_improves_the_state(topology in topologies(), seed in group_seeds(), node in 1..10u16) {
        let group = seed.in_layout(&topology.layout);
        let state = assess(&topology, &group).state;
        let damaged = Group { damaged: group.damaged | 1, ..group.clone() };
        prop_assert!(assess(&topology, &damaged).state >= state);
        prop_assert!(assess(&topology.with(node, Condition::Down), &group).state >= state);
    }
}

#[test]
fn the_table_of_states() {
    let five = healthy(nodes(&[1; 5]));
    let wide = group(3, 2, &[1, 2, 3, 4, 5]);
    let down = |nodes: &[u16]| {
        nodes
            .iter()
            .fold(five.clone(), |all, node| all.with(*node, Condition::Down))
    };
    let damaged = |damaged| Group {
        damaged,
        ..wide.clone()
    };
    let zones = healthy(
        (1..)
            .zip(["a", "a", "b", "c"])
            .map(|(node, zone)| drive(node, 0, zone))
            .collect(),
    );
    let table = [
        (five.clone(), wide.clone(), State::Healthy),
        (
            five.clone().with(1, Condition::Full),
            wide.clone(),
            State::Healthy,
        ),
        (healthy(nodes(&[1; 9])), wide.clone(), State::Healthy),
        (
            healthy(with_role(nodes(&[1; 6]), 1, Role::Draining)),
            wide.clone(),
            State::Misplaced,
        ),
        (zones.clone(), group(2, 1, &[1, 2, 3]), State::Misplaced),
        (
            zones.with(4, Condition::Down),
            group(2, 1, &[1, 2, 3]),
            State::Misplaced,
        ),
        (
            five.clone().with(1, Condition::Faulty),
            wide.clone(),
            State::Degraded,
        ),
        (five.clone(), damaged(0b1), State::Degraded),
        (five.clone(), group(3, 2, &[1, 2, 0, 4, 5]), State::Degraded),
        (five.clone(), group(2, 1, &[1, 2, 3]), State::Degraded),
        (down(&[1]), damaged(0b1), State::Degraded),
        (down(&[2]), damaged(0b1), State::Critical),
        (five.clone(), group(1, 0, &[1]), State::Critical),
        (healthy(nodes(&[1])), group(1, 0, &[1]), State::Healthy),
        (down(&[1, 2, 3]), wide.clone(), State::Unavailable),
        (down(&[5]), damaged(0b11), State::Unavailable),
        (five.clone(), damaged(0b111), State::Lost),
        (five.clone(), group(3, 2, &[1, 2, 0, 8, 9]), State::Lost),
    ];
    for (row, (topology, group, state)) in table.iter().enumerate() {
        assert_eq!(assess(topology, group).state, *state, "row {row}");
    }
}

/// Regression: with one of three nodes down, `status` promised a rebuild after the out delay.
#[test]
fn a_drive_that_opens_lowers_the_tolerance_but_degrades_nothing() {
    let group = group(2, 1, &[1, 2, 3]);
    let one = healthy(nodes(&[1, 1, 1, 1])).with(1, Condition::Opening);
    let assessment = assess(&one, &group);
    assert_eq!(assessment.state, State::Healthy);
    assert_eq!(assessment.tolerance, Tolerance::default());
    assert!(assessment.work.is_none() && !assessment.awaits_out_delay);

    let two = one.with(2, Condition::Opening);
    assert_eq!(assess(&two, &group).state, State::Unavailable);
}

#[test]
fn a_rebuild_is_awaited_only_if_a_drive_can_take_the_shard() {
    let awaits = |counts: &[u16]| {
        assess(
            &healthy(nodes(counts)).with(2, Condition::Down),
            &group(2, 1, &[1, 2, 3]),
        )
        .awaits_out_delay
    };
    assert!(awaits(&[1; 4]));
    assert!(!awaits(&[1; 3]));
    assert!(!awaits(&[4; 3]), "no node may hold two shards");
}

#[test]
fn the_sum_has_the_lowest_tolerance_of_each_kind_and_the_shards_of_each_drive() {
    let topology = healthy(
        (1..)
            .zip(["a", "a", "a", "b", "b"])
            .map(|(node, zone)| drive(node, 0, zone))
            .collect(),
    );
    let wide = group(3, 2, &[1, 2, 3, 4, 5]);
    let holed = group(1, 2, &[1, 0, 4]);
    let mut sum = Redundancy::default();
    for (group, count) in [
        (
            &wide,
            BlobCount {
                blobs: 2,
                bytes: 3000,
            },
        ),
        (&holed, BlobCount::one(50)),
    ] {
        sum.add(group, count, assess(&topology, group));
    }
    assert_eq!(
        sum.tolerance,
        Some(Tolerance {
            drives: 1,
            nodes: 1,
            hosts: 1,
            zones: 0
        })
    );
    assert_eq!(
        (sum.count(State::Healthy).blobs, sum.count(State::Degraded)),
        (2, BlobCount::one(50))
    );
    assert_eq!(
        (sum.work[Reason::Repair as usize], sum.other_profile),
        (BlobCount::one(50), BlobCount::one(50))
    );
    let drives: Vec<_> = sum
        .drives
        .iter()
        .map(|(drive, count)| (drive.0, count.blobs, count.bytes))
        .collect();
    assert_eq!(
        drives,
        [
            (1, 3, 1050),
            (2, 2, 1000),
            (3, 2, 1000),
            (4, 3, 1050),
            (5, 2, 1000)
        ]
    );
}
