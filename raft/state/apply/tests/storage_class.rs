//! Tests of the classes of drives, and of the storage classes that choose them.

use engine::placement::layout::DriveClass;

use super::*;
use crate::limits::LIFECYCLE_DAY_MS as DAY_MS;
use crate::state::generation::{DRIVE_CLASS_GENERATION, OLDEST_GENERATION};
use crate::state::read;
use crate::state::record::{Lifecycle, LifecycleRule, StoredDriveClass, TransitionAction};

fn report_generation(world: &mut World, generation: u32) {
    let drives = (0..2).map(|number| DriveRecord {
        number,
        ..DriveRecord::default()
    });
    let member = MemberRecord {
        generation,
        drives: drives.collect(),
        ..MemberRecord::default()
    };
    world.start(1, member);
}

fn founded_with(generation: u32) -> World {
    let mut world = World::new();
    report_generation(&mut world, generation);
    world.set_bucket("b", Versioning::Enabled);
    world
}

fn set_rule(world: &mut World, transitions: Vec<TransitionAction>, has_minimum_size: bool) {
    let rule = LifecycleRule {
        is_enabled: true,
        transitions,
        ..LifecycleRule::default()
    };
    let lifecycle = Lifecycle {
        rules: vec![rule],
        has_minimum_size,
        ..Lifecycle::default()
    };
    let change = ChangeBucket {
        name: "b".into(),
        setting: Some(Setting::Lifecycle(lifecycle)),
    };
    assert_eq!(world.run(CommandKind::ChangeBucket(change)), Outcome::Done);
}

fn after_days(days: u32, storage_class: &str) -> TransitionAction {
    TransitionAction {
        storage_class: storage_class.to_owned(),
        days: Some(days),
        ..TransitionAction::default()
    }
}

fn transition(version_id: Bytes16, was_current: bool, seen_ms: u64) -> CommandKind {
    CommandKind::Transition(Box::new(Transition {
        bucket: "b".into(),
        key: "k".into(),
        id: version_id,
        was_current,
        seen_ms,
    }))
}

/// Returns a version's storage class, and the class of drives of its blob.
fn classes(world: &World, version_id: Bytes16) -> (Option<String>, DriveClass) {
    let name = key::Name::new("b", "k").unwrap();
    let version = read::version_row(&world.kv.snapshot(), name, &Selector::Id(version_id));
    let version = version.unwrap().unwrap();
    let class = version.blobs[0].group().unwrap().class();
    (version.storage_class, class)
}

#[test]
fn only_a_new_cluster_uses_classes_without_being_asked() {
    let uses_classes = |world: &World| {
        let settings = read::settings(&world.kv.snapshot()).unwrap();
        settings.uses_drive_classes
    };
    assert!(uses_classes(&founded_with(DRIVE_CLASS_GENERATION)));
    let mut upgraded = founded_with(OLDEST_GENERATION);
    let member = read::members(&upgraded.kv.snapshot())
        .unwrap()
        .remove(0)
        .record;
    let start = StartIncarnation {
        node: 1,
        nonce: 2,
        member: Some(MemberRecord {
            generation: DRIVE_CLASS_GENERATION,
            ..member
        }),
        ..StartIncarnation::default()
    };
    upgraded.run(CommandKind::StartIncarnation(Box::new(start)));
    let settings = read::settings(&upgraded.kv.snapshot()).unwrap();
    assert_eq!(settings.generation(), DRIVE_CLASS_GENERATION);
    assert!(!uses_classes(&upgraded));
}

#[test]
fn a_chosen_class_outlasts_the_detected_one() {
    let mut world = founded_with(DRIVE_CLASS_GENERATION);
    let mut change = |number, class: StoredDriveClass, is_detected| {
        let outcome = world.run(CommandKind::ChangeDriveClasses(ChangeDriveClasses {
            node: 1,
            classes: [(number, class.into())].into(),
            is_detected,
        }));
        (outcome == Outcome::Done).then(|| world.applier.derived.layout.drives()[0].class)
    };
    assert_eq!(
        change(0, StoredDriveClass::Ssd, false),
        Some(Some(DriveClass::Ssd))
    );
    assert_eq!(
        change(0, StoredDriveClass::Hdd, true),
        Some(Some(DriveClass::Ssd))
    );
    assert_eq!(
        change(0, StoredDriveClass::Unset, false),
        Some(Some(DriveClass::Hdd))
    );
    assert_eq!(change(7, StoredDriveClass::Ssd, false), None);
}

#[test]
fn a_storage_class_chooses_the_drives_only_once_every_member_knows_how() {
    for (generation, class) in [
        (OLDEST_GENERATION, DriveClass::Ssd),
        (DRIVE_CLASS_GENERATION, DriveClass::Hdd),
    ] {
        let mut world = founded_with(generation);
        let mut command = put("k", 1, None);
        if let CommandKind::PutVersion(put) = &mut command {
            put.version.storage_class = Some("GLACIER".into());
        }
        let first = written(&world.run(command)).version_id;
        assert_eq!(classes(&world, first).1, class);
    }
}

#[test]
fn a_version_takes_the_coldest_class_that_is_due_and_never_a_warmer_one() {
    let mut world = founded_with(DRIVE_CLASS_GENERATION);
    let transitions = vec![after_days(3, "GLACIER"), after_days(1, "STANDARD_IA")];
    set_rule(&mut world, transitions, false);
    let first = written(&world.put("k", 1)).version_id;
    assert_eq!(
        world.run(transition(first, true, 2 * DAY_MS - 1)),
        Outcome::NotExpired
    );
    assert_eq!(
        world.run(transition(first, true, 2 * DAY_MS)),
        Outcome::ExpiryUnconfirmed
    );
    assert_eq!(classes(&world, first), (None, DriveClass::Ssd));

    world.at_ms = 9 * DAY_MS;
    assert_eq!(
        world.run(transition(first, true, 2 * DAY_MS)),
        Outcome::Done
    );
    assert_eq!(
        classes(&world, first),
        (Some("STANDARD_IA".into()), DriveClass::Hdd)
    );
    assert_eq!(
        world.run(transition(first, true, 4 * DAY_MS)),
        Outcome::Done
    );
    assert_eq!(
        world.run(transition(first, true, 2 * DAY_MS)),
        Outcome::NotExpired
    );
    assert_eq!(
        classes(&world, first),
        (Some("GLACIER".into()), DriveClass::Hdd)
    );
}

#[test]
fn a_noncurrent_transition_spares_the_current_and_the_newest_versions() {
    let mut world = founded_with(DRIVE_CLASS_GENERATION);
    let action = TransitionAction {
        is_for_noncurrent: true,
        noncurrent_kept: Some(1),
        ..after_days(0, "GLACIER")
    };
    set_rule(&mut world, vec![action], false);
    let [first, second, third] =
        [1, 2, 3].map(|number| written(&world.put("k", number)).version_id);
    world.at_ms = 9 * DAY_MS;
    let outcomes = [(first, false), (second, false), (third, true)]
        .map(|(id, was_current)| world.run(transition(id, was_current, 9 * DAY_MS)));
    assert_eq!(
        outcomes,
        [Outcome::Done, Outcome::NotExpired, Outcome::NotExpired]
    );
    assert_eq!(classes(&world, first).1, DriveClass::Hdd);
}

#[test]
fn a_minimum_size_keeps_small_objects_in_their_class() {
    let mut world = founded_with(DRIVE_CLASS_GENERATION);
    set_rule(&mut world, vec![after_days(0, "GLACIER")], true);
    let first = written(&world.put("k", 1)).version_id;
    world.at_ms = 9 * DAY_MS;
    assert_eq!(
        world.run(transition(first, true, 9 * DAY_MS)),
        Outcome::NotExpired
    );
}
