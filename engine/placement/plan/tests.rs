use proptest::prelude::*;

use super::*;
use crate::placement::generate::{
    drive, group, group_seeds, healthy, layout, layouts, layouts_of, nodes, profile, spread,
    topologies, with_role,
};
use crate::placement::layout::Policy;
use crate::placement::redundancy::{State, Tolerance};

/// The group that a step puts its blobs into.
fn after(group: &Group, action: &Action) -> Group {
    let mut next = group.clone();
    match action {
        Action::Move { shard, to } => {
            (next.drives[*shard], next.damaged) = (*to, next.damaged & !(1 << shard))
        }
        Action::Reencode { profile, to } => {
            next = Group {
                profile: *profile,
                drives: to.clone(),
                damaged: 0,
                is_provisional: false,
                ..next
            };
        }
    }
    next
}

fn tolerance(topology: &Topology, group: &Group) -> Tolerance {
    Topology {
        unverified: Vec::new(),
        ..topology.clone()
    }
    .assess(topology, group)
    .tolerance
}

fn check_move(topology: &Topology, group: &Group, step: &Step, shard: usize) {
    let layout = &topology.layout;
    let next = after(group, &step.action);
    let old = tolerance(topology, group);
    let new = tolerance(topology, &next);
    assert!(next.margin(|drive| topology.is_available(drive)) >= step.margin);
    let on_node = next.intact().filter(|drive| drive.node() == step.node());
    let staying = on_node.filter(|id| {
        layout
            .drive(*id)
            .is_some_and(|drive| drive.role != Role::Out)
    });
    // The last resort rewrites a shard where it is, so it adds none to a node that has too many.
    let is_last_resort = group.is_damaged(shard)
        && next.drives == group.drives
        && topology.condition(group.drives[shard]) == Condition::Corrupting;
    if layout.has_several_nodes() && !is_last_resort {
        assert!(staying.count() <= group.profile.m.max(1).into());
    }
    if group.is_damaged(shard) || !topology.is_available(group.drives[shard]) {
        assert!(new.zones >= old.zones && new.hosts >= old.hosts && new.nodes >= old.nodes);
    }
    if step.reason > Reason::Drain {
        assert_eq!(
            step.margin,
            i32::from(group.profile.m),
            "an optional step waits for repair"
        );
        // A shard may join another on a node to leave a crowded zone or host, but one node can still be lost.
        assert!(
            new.nodes >= old.nodes.min(layout.has_several_nodes().into()),
            "{old:?} to {new:?}"
        );
        let is_flat = spread(
            layout,
            &layout
                .drives()
                .iter()
                .map(|drive| drive.id)
                .collect::<Vec<_>>(),
        );
        if is_flat[0].len() == 1 && is_flat[1] == is_flat[2] {
            assert!(new.nodes >= old.nodes, "{old:?} to {new:?}");
        }
        assert!(new.zones >= old.zones, "{old:?} to {new:?}");
    }
    let is_all_up = (layout.drives().iter().zip(&topology.conditions))
        .all(|(drive, condition)| drive.role != Role::Active || *condition == Condition::Up);
    if matches!(step.reason, Reason::Rebalance | Reason::Transition)
        || (step.reason == Reason::Spread && !is_all_up)
    {
        let widest_first = |it: Tolerance| [it.zones, it.hosts, it.nodes, it.drives];
        assert!(widest_first(new) >= widest_first(old), "{old:?} to {new:?}");
    }
}

/// Follows the planner to its end, and checks each step. Returns the last group.
fn follow(topology: &Topology, mut group: Group) -> Group {
    let layout = &topology.layout;
    for _ in 0..100 {
        let Some(step) = topology.plan(&group) else {
            return group;
        };
        let next = after(&group, &step.action);
        let written: Vec<DriveId> = next
            .drives
            .iter()
            .copied()
            .filter(|id| *id != DriveId::NONE)
            .collect();
        assert!(
            (1..written.len()).all(|at| !written[..at].contains(&written[at])),
            "{next:?}"
        );
        let targets = match &step.action {
            Action::Move { shard, to } => {
                check_move(topology, &group, &step, *shard);
                std::slice::from_ref(to)
            }
            Action::Reencode { profile, to } => {
                assert_eq!(
                    (*profile, to.len()),
                    (layout.wanted_profile(&group), profile.shards())
                );
                let is_forced = !layout.may_keep(group.profile, group.variant_of(layout.profile()));
                let is_transition = reencode_reason(layout, &group) == Some(Reason::Transition);
                if is_transition {
                    assert!(layout.is_as_safe((*profile, to), (group.profile, &group.drives)));
                }
                assert!(
                    layout.required_parity() > group.profile.m
                        || group.is_provisional
                        || is_forced
                        || is_transition
                        || layout.is_optimizing()
                );
                to
            }
        };
        for target in targets {
            let is_in_place = matches!(
                step.action,
                Action::Move { shard, to } if group.is_damaged(shard) && group.drives[shard] == to
            );
            match topology.condition(*target) {
                Condition::AlmostFull => assert!(step.reason <= Reason::Drain, "{step:?}"),
                Condition::Corrupting => assert!(is_in_place, "{step:?}"),
                condition => assert_eq!(condition, Condition::Up),
            }
            assert_eq!(
                layout.drive(*target).map(|drive| drive.role),
                Some(Role::Active)
            );
        }
        group = next;
    }
    panic!("the steps do not end: {group:?}");
}

fn sorted(drives: &[DriveId]) -> Vec<DriveId> {
    let mut drives = drives.to_vec();
    drives.sort();
    drives
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3000))]

    #[test]
    fn the_steps_end_and_none_does_harm(topology in topologies(), seed in group_seeds()) {
        follow(&topology, seed.in_layout(&topology.layout));
    }

    #[test]
    fn a_readable_group_ends_whole_on_the_drives_that_a_new_blob_would_get(
        layout in layouts_of(9, 4, Just(true)),
        seed in group_seeds(),
    ) {
        let group = seed.in_layout(&layout);
        let topology = Topology::healthy(Rc::new(layout));
        let is_readable = group.margin(|drive| topology.is_available(drive)) >= 0;
        let end = follow(&topology, group);
        let layout = &topology.layout;
        let own = layout
            .for_group(&end)
            .choose(end.partition, end.profile, |at| layout.drives()[at].role == Role::Active);
        let wanted = layout.wanted_profile(&end);
        if is_readable && own.len() == end.profile.shards() {
            prop_assert_eq!(end.damaged, 0);
            // A group may wait until its class can take it as a whole, or keep more shards there than a new blob gets.
            let outside = |drives| layout.for_group(&end).count_outside_class(drives);
            if reencode_reason(layout, &end) != Some(Reason::Transition) && outside(&end.drives) >= outside(&own) {
                prop_assert_eq!(sorted(&end.drives), sorted(&own));
            }
        }
        if is_readable && layout.drives().iter().all(|drive| drive.role != Role::Out) && !own.is_empty() {
            prop_assert_eq!(topology.assess(&topology, &end).state, State::Healthy);
            prop_assert!(
                end.profile.m >= layout.required_parity() && (end.profile == wanted || !layout.is_optimizing())
            );
        }
    }

    #[test]
    fn a_new_blob_needs_no_step(layout in layouts(), partition in 0..4096u16, is_small: bool, has_other_class: bool) {
        let topology = Topology::healthy(Rc::new(layout));
        let is_active = |id| topology.layout.drive(id).is_some_and(|drive| drive.role == Role::Active);
        let kind = Group { is_small, has_other_class, ..Group::first_of(partition) };
        let wanted = topology.layout.wanted_profile(&kind);
        let placed = topology.layout.for_group(&kind).place(partition, wanted, is_active);
        if let Some((profile, drives)) = placed.filter(|(profile, _)| *profile == wanted) {
            let group = Group { profile, drives, ..kind };
            prop_assert_eq!(topology.plan(&group), None);
        }
    }
}

fn reason(topology: &Topology, group: &Group) -> Option<Reason> {
    topology.plan(group).map(|step| step.reason)
}

#[test]
fn a_shard_on_a_node_that_is_down_waits_until_the_node_is_out() {
    let group = group(2, 1, &[1, 2, 3]);
    assert_eq!(
        healthy(nodes(&[1; 4]))
            .with(2, Condition::Down)
            .plan(&group),
        None
    );
    let step = healthy(with_role(nodes(&[1; 4]), 2, Role::Out))
        .plan(&group)
        .expect("a step");
    let action = Action::Move {
        shard: 1,
        to: DriveId(4),
    };
    assert_eq!(
        (step.node(), step),
        (
            4,
            Step {
                reason: Reason::Repair,
                margin: 0,
                action
            }
        )
    );
    assert_eq!(
        healthy(with_role(nodes(&[4; 3]), 2, Role::Out)).plan(&group),
        None,
        "no node may hold two"
    );
}

#[test]
fn only_a_lost_shard_is_rebuilt_while_a_drive_of_its_group_opens() {
    let pair = group(1, 1, &[1, 2]);
    let draining = healthy(with_role(nodes(&[1, 1, 1]), 2, Role::Draining));
    assert!(draining.plan(&pair).is_some());
    assert_eq!(draining.with(2, Condition::Opening).plan(&pair), None);

    let damaged = Group {
        damaged: 1,
        ..group(1, 2, &[1, 2, 3])
    };
    let opening = healthy(nodes(&[1, 1, 1])).with(2, Condition::Opening);
    assert_eq!(reason(&opening, &damaged), Some(Reason::Repair));
}

#[test]
fn a_damaged_shard_is_rebuilt_in_place_if_no_other_drive_is_free() {
    let topology = healthy(nodes(&[1; 3]));
    let group = Group {
        damaged: 0b10,
        ..group(2, 1, &[1, 2, 3])
    };
    assert_eq!(
        topology.plan(&group).expect("a step").action,
        Action::Move {
            shard: 1,
            to: DriveId(2)
        }
    );
    assert_eq!(topology.clone().with(2, Condition::Full).plan(&group), None);
    assert_eq!(
        topology.with(3, Condition::Down).plan(&group),
        None,
        "too few sources"
    );
}

/// A blob from the time when the cluster had one node exceeds the limit of shards per node.
#[test]
fn a_rotten_shard_is_rebuilt_in_place_on_a_node_that_has_too_many_shards() {
    let mut topology = healthy(nodes(&[2, 1])).with(2, Condition::Full);
    topology.conditions[1] = Condition::Corrupting;
    let mut pair = group(1, 1, &[1, 1]);
    pair.drives[1] = DriveId::new(1, 1);
    let damaged = Group {
        damaged: 0b10,
        ..pair.clone()
    };
    assert_eq!(follow(&topology, damaged), pair);
}

#[test]
fn draining_a_dead_node_is_a_repair_and_comes_first() {
    let topology = healthy(with_role(nodes(&[1; 4]), 2, Role::Draining));
    let group = group(2, 1, &[1, 2, 3]);
    let [alive, dead] = [Condition::Up, Condition::Down].map(|condition| {
        topology
            .clone()
            .with(2, condition)
            .plan(&group)
            .expect("a step")
    });
    assert_eq!((alive.reason, dead.reason), (Reason::Drain, Reason::Repair));
    assert!(dead.priority() < alive.priority() && dead.action == alive.action);
}

#[test]
fn reencoding_is_automatic_only_if_it_adds_parity_or_undoes_a_degraded_write() {
    let reencodes = |topology: &Topology, group: &Group| {
        topology
            .plan(group)
            .filter(|step| matches!(step.action, Action::Reencode { .. }))
            .map(|step| step.reason)
    };
    let three = healthy(nodes(&[1; 3]));
    let pair = group(1, 1, &[1, 2]);
    assert_eq!(reencodes(&three, &group(1, 0, &[1])), Some(Reason::Repair));
    assert_eq!(reencodes(&three, &pair), None);
    assert_eq!(
        reencodes(
            &three,
            &Group {
                is_provisional: true,
                ..pair.clone()
            }
        ),
        Some(Reason::Repair)
    );
    let optimizing = |to| {
        let policy = Policy {
            optimize_to: Some(to),
            ..Policy::default()
        };
        Topology::healthy(Rc::new(Layout::new(nodes(&[1; 3]), policy)))
    };
    assert_eq!(
        reencodes(&optimizing(profile(2, 1)), &pair),
        Some(Reason::Optimize)
    );
    assert_eq!(
        reencodes(
            &optimizing(profile(2, 1)),
            &Group {
                is_small: true,
                ..pair.clone()
            }
        ),
        None
    );
    assert_eq!(
        reencodes(&optimizing(profile(4, 2)), &pair),
        None,
        "it was asked for another profile"
    );
    let wide = group(2, 1, &[1, 2, 3]);
    assert_eq!(
        reencodes(&healthy(nodes(&[2; 3])), &wide),
        None,
        "the parity of 4+2 is optional"
    );
    assert_eq!(
        reencodes(&healthy(with_role(nodes(&[1; 3]), 3, Role::Out)), &wide),
        None
    );
    assert_eq!(
        reencodes(
            &healthy(with_role(nodes(&[1; 3]), 3, Role::Draining)),
            &wide
        ),
        Some(Reason::Drain)
    );
}

#[test]
fn repair_chooses_the_zone_that_lacks_a_shard_and_spread_restores_it_later() {
    let drives: Vec<_> = (1..)
        .zip(["a", "a", "b", "c"])
        .map(|(node, zone)| drive(node, 0, zone))
        .collect();
    for partition in 0..50 {
        let holed = Group {
            partition,
            ..group(2, 1, &[1, 3, 0])
        };
        let topology = healthy(drives.clone());
        assert_eq!(
            topology.plan(&holed).expect("a step").action,
            Action::Move {
                shard: 2,
                to: DriveId(4)
            }
        );
        let crowded = follow(&topology.clone().with(4, Condition::Down), holed);
        assert_eq!(sorted(&crowded.drives), [1, 2, 3].map(DriveId));
        assert_eq!(reason(&topology, &crowded), Some(Reason::Spread));
        assert_eq!(tolerance(&topology, &follow(&topology, crowded)).zones, 1);
    }
}

/// Regression: two of the six shards went to one node, so the blob tolerated one failure where the drain had promised
/// two.
#[test]
fn a_drain_reencodes_a_blob_that_would_tolerate_fewer_failures_than_a_new_one() {
    let group = group(4, 2, &[1, 2, 3, 4, 5, 6]);
    let topology = healthy(with_role(nodes(&[2; 6]), 6, Role::Draining));
    assert_eq!(reason(&topology, &group), Some(Reason::Drain));
    let end = follow(&topology, group);
    assert_eq!(
        (end.profile, tolerance(&topology, &end).nodes),
        (profile(3, 2), 2)
    );
    // On three nodes, both profiles tolerate one failure.
    assert!(
        healthy(nodes(&[2; 3]))
            .layout
            .may_keep(profile(4, 2), profile(2, 1))
    );
}

/// Regression: a third zone had 4+2 blobs rewritten with less parity, and nodes of two versions left a repair to each
/// other.
#[test]
fn a_profile_that_fits_is_kept_if_the_new_one_is_worse_in_any_respect() {
    let mut drives = nodes(&[2; 4]);
    for drive in &mut drives {
        drive.zone = ["a", "a", "b", "c"][usize::from(drive.id.node()) - 1].to_owned();
    }
    drives.pop();
    assert!(layout(drives).may_keep(profile(4, 2), profile(2, 1)));
    assert!(!layout(nodes(&[2; 5])).may_keep(profile(4, 2), profile(3, 2)));
}

/// Regression: the new shards shared a zone, because the only drive of the third zone was full.
#[test]
fn optimize_waits_for_a_drive_without_which_it_would_lower_the_tolerance() {
    let drives = (1..)
        .zip(["a", "a", "b", "c"])
        .map(|(node, zone)| drive(node, 0, zone))
        .collect();
    let wanted = Some(profile(2, 1));
    let layout = Layout::new(
        drives,
        Policy {
            pinned: wanted,
            optimize_to: wanted,
            ..Policy::default()
        },
    );
    let topology = Topology::healthy(Rc::new(layout));
    let pair = group(1, 1, &[1, 3]);
    assert_eq!(reason(&topology, &pair), Some(Reason::Optimize));
    assert_ne!(
        reason(&topology.with(4, Condition::Full), &pair),
        Some(Reason::Optimize)
    );
}

/// Regression: while other nodes were full or down, a drain put two of three copies on one node.
#[test]
fn a_drain_waits_for_a_drive_without_which_it_would_lower_the_tolerance() {
    let topology = healthy(with_role(nodes(&[1, 2, 1, 1]), 3, Role::Draining));
    let copies = group(1, 2, &[1, 2, 3]);
    assert_eq!(
        tolerance(&topology, &follow(&topology, copies.clone())).nodes,
        2
    );
    for condition in [Condition::Full, Condition::Down] {
        let hindered = topology.clone().with(4, condition);
        assert_eq!(hindered.plan(&copies), None);
        assert_eq!(
            hindered.clone().with(1, Condition::Down).plan(&copies),
            None
        );
        let lost = hindered.with(3, Condition::Down);
        assert_eq!(
            reason(&lost, &copies),
            Some(Reason::Repair),
            "a missing copy does not wait"
        );
    }
}

#[test]
fn a_drain_that_reencodes_waits_for_such_a_drive_too() {
    let topology = healthy(with_role(nodes(&[2; 6]), 6, Role::Draining));
    let wide = group(4, 2, &[1, 2, 3, 4, 5, 6]);
    assert_eq!(reason(&topology, &wide), Some(Reason::Drain));
    for condition in [Condition::Full, Condition::Down] {
        assert_eq!(topology.clone().with(5, condition).plan(&wide), None);
    }
    let critical = topology.with(4, Condition::Down).with(5, Condition::Down);
    assert_eq!(reason(&critical, &wide), Some(Reason::Repair));
}
