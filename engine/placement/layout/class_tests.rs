use std::rc::Rc;

use proptest::prelude::*;

use super::*;
use crate::placement::generate::{layout_with_classes, layouts, nodes, profile};
use crate::placement::group::Group;
use crate::placement::plan::{Action, Condition, Reason, Topology};
use crate::placement::{PARTITIONS, Partition};

/// Nodes whose first drive is an SSD, and whose other drives are hard drives.
fn mixed(counts: &[u16]) -> Layout {
    let mut drives = nodes(counts);
    for drive in &mut drives {
        let is_first = drive.id.number() == 0;
        drive.class = Some(if is_first {
            DriveClass::Ssd
        } else {
            DriveClass::Hdd
        });
    }
    layout_with_classes(drives)
}

fn new_group(
    layout: &Layout,
    partition: Partition,
    is_small: bool,
    has_other_class: bool,
) -> Group {
    let mut group = Group {
        is_small,
        has_other_class,
        ..Group::first_of(partition)
    };
    let placed = layout
        .for_group(&group)
        .place(partition, layout.wanted_profile(&group), |_| true);
    (group.profile, group.drives) = placed.expect("the drives can hold a blob");
    group
}

fn classes(layout: &Layout, drives: &[DriveId]) -> BTreeSet<DriveClass> {
    let class = |id: &DriveId| layout.drive(*id).unwrap().effective_class();
    drives.iter().map(class).collect()
}

#[test]
fn each_class_gets_its_blobs_and_fills_its_drives_evenly() {
    let layout = mixed(&[5, 5, 5]);
    let mut shards: BTreeMap<DriveId, u32> = BTreeMap::new();
    for partition in 0..PARTITIONS {
        for (is_small, has_other_class) in [(true, false), (true, true), (false, true)] {
            let group = new_group(&layout, partition, is_small, has_other_class);
            assert_eq!(classes(&layout, &group.drives), [group.class()].into());
        }
        for drive in new_group(&layout, partition, false, false).drives {
            *shards.entry(drive).or_default() += 1;
        }
    }
    let share = u32::from(PARTITIONS) * 6 / 12;
    assert_eq!(shards.len(), 12);
    assert!(
        shards
            .values()
            .all(|count| count.abs_diff(share) < share / 10),
        "{shards:?}"
    );
}

#[test]
fn a_class_with_few_drives_keeps_the_parity_or_shares_its_blobs() {
    let class_profiles = |counts| DriveClass::ALL.map(|class| mixed(counts).class_profile(class));
    assert_eq!(
        class_profiles(&[3, 3, 3]),
        [Some(profile(1, 2)), Some(profile(4, 2))]
    );
    assert_eq!(class_profiles(&[2, 2, 2]), [Some(profile(1, 2)); 2]);
    // All hard drives are on one node.
    assert_eq!(class_profiles(&[2, 1, 1]), [Some(profile(2, 1)), None]);
    let single = mixed(&[6]);
    let copies = new_group(&single, 1, true, false).drives;
    assert_eq!((copies.len(), copies[0]), (3, DriveId::new(1, 0)));
}

#[test]
fn a_full_class_spills_and_takes_its_blobs_back() {
    let layout = Rc::new(mixed(&[3, 3, 3]));
    let is_hard_drive = |id: DriveId| id.number() > 0;
    let mut group = new_group(&layout, 5, true, false);
    let spilled = layout
        .for_group(&group)
        .place(5, group.profile, is_hard_drive);
    let (profile, drives) = spilled.unwrap();
    assert!(layout.is_as_safe((profile, &drives), (group.profile, &group.drives)));
    group.drives = drives;

    let healthy = Topology::healthy(layout.clone());
    let mut full = healthy.clone();
    for (drive, condition) in layout.drives().iter().zip(&mut full.conditions) {
        if !is_hard_drive(drive.id) {
            *condition = Condition::AlmostFull;
        }
    }
    let assessment = full.assess(&healthy, &group);
    assert!(assessment.is_outside_class && assessment.work.is_none());
    for _ in 0..group.drives.len() {
        let step = healthy.plan(&group).unwrap();
        assert_eq!(step.reason, Reason::Transition);
        (group.profile, group.drives) = step.action.outcome(&group);
    }
    assert_eq!(healthy.plan(&group), None);
    assert!(!healthy.assess(&healthy, &group).is_outside_class);
}

#[test]
fn a_drain_narrows_a_class_rather_than_fill_the_other() {
    let before = mixed(&[2; 6]);
    let group = new_group(&before, 5, false, false);
    let mut drives = before.drives().to_vec();
    drives[before.position(group.drives[0]).unwrap()].role = Role::Draining;
    let after = Rc::new(layout_with_classes(drives));
    let step = Topology::healthy(after.clone()).plan(&group).unwrap();
    let Action::Reencode { profile: new, to } = &step.action else {
        panic!("{step:?}");
    };
    assert_eq!((step.reason, *new), (Reason::Drain, profile(3, 2)));
    assert_eq!(classes(&after, to), [DriveClass::Hdd].into());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3000))]

    /// Either class may be wholly unwritable, as when it is full or lost.
    #[test]
    fn a_class_stops_no_write_and_never_lowers_fault_tolerance(
        layout in layouts(),
        partition in 0..PARTITIONS,
        class in prop::sample::select(&DriveClass::ALL[..]),
        is_small: bool,
        unwritable in prop::option::of(prop::sample::select(&DriveClass::ALL[..])),
    ) {
        let is_writable = |id| Some(layout.drive(id).unwrap().effective_class()) != unwritable;
        let place = |layout: &Layout| {
            let large = layout.profile();
            layout.place(partition, if is_small { large.for_small() } else { large }, is_writable)
        };
        let plain = place(&layout);
        let by_class = place(layout.for_class(class, is_small));
        prop_assert_eq!(plain.is_some(), by_class.is_some());
        if let (Some(plain), Some(by_class)) = (plain, by_class) {
            let tolerated = layout.tolerated_by((by_class.0, &by_class.1));
            // Wider domains come first, as they do for the choice of thresholds.
            prop_assert!(tolerated >= layout.tolerated_by((plain.0, &plain.1)), "{plain:?} {by_class:?}");
            prop_assert_eq!(plain.0.m, by_class.0.m);
            if unwritable.is_none() && layout.drives().iter().all(|drive| drive.role != Role::Out) {
                prop_assert!(layout.is_as_safe((by_class.0, &by_class.1), (plain.0, &plain.1)));
            }
        }
    }
}
