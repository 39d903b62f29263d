//! Tests of replicas: versions that bring their own ids.

use proptest::prelude::*;

use super::*;
use crate::limits::LIFECYCLE_DAY_MS as DAY_MS;
use crate::state::generation::SHORT_WALK_GENERATION;
use crate::state::read;
use crate::state::record::{BucketLock, DefaultRetention, Lifecycle, LifecycleRule, LockMode};

fn replica_of(number: u64, is_null: bool) -> Option<Precondition> {
    let import = Import {
        modified_ms: number,
        is_null,
        follows: None,
        replica_id: Some(id(number)),
        replica_alias: None,
    };
    Some(Precondition {
        import: Some(Box::new(import)),
        ..Precondition::default()
    })
}

fn change_bucket(world: &mut World, setting: Setting) {
    let change = ChangeBucket {
        name: "b".into(),
        setting: Some(setting),
    };
    assert_eq!(world.run(CommandKind::ChangeBucket(change)), Outcome::Done);
}

proptest! {
    #[test]
    fn replicas_form_the_same_history_in_any_order_and_with_repetitions(
        order in Just(vec![1, 1, 2, 3, 3, 4, 4, 5]).prop_shuffle(),
    ) {
        let mut world = World::with_bucket(Versioning::Enabled);
        let mut seen = Vec::new();
        for (proposed, number) in (100..).zip(order) {
            let precondition = replica_of(number, number == 1);
            let command = if number == 3 {
                CommandKind::DeleteVersion(Box::new(DeleteVersion {
                    bucket: "b".into(),
                    key: "k".into(),
                    selector: Some(Selector::Current(true)),
                    marker_version_id: id(proposed),
                    precondition,
                    bypasses_governance: false,
                }))
            } else {
                put("k", proposed, precondition)
            };
            let is_refused = world.run(command) == Outcome::ReplicaRefused(ReplicaRefusal::Exists);
            prop_assert_eq!(is_refused, seen.contains(&number));
            seen.push(number);
        }
        prop_assert_eq!(world.versions("k"), "5 4 3d 2 1n");
    }
}

#[test]
fn a_replica_replaces_nothing_and_searches_only_so_far() {
    let mut world = World::with_bucket(Versioning::Unversioned);
    world.put("k", 10);
    let refused = Outcome::ReplicaRefused;
    assert_eq!(
        world.run(put("k", 100, replica_of(11, false))),
        refused(ReplicaRefusal::NoVersioning)
    );
    world.run(change_versioning("b", Versioning::Enabled));
    assert_eq!(
        world.run(put("k", 101, replica_of(11, true))),
        refused(ReplicaRefusal::OtherNullVersion)
    );
    for number in 11..20 {
        world.put("k", number);
    }
    assert_eq!(
        world.run(put("k", 102, replica_of(9, true))),
        refused(ReplicaRefusal::OtherNullVersion)
    );
    world.upgrade_to(SHORT_WALK_GENERATION);
    assert_eq!(
        world.run(put("k", 103, replica_of(9, false))),
        refused(ReplicaRefusal::TooManyNewerVersions)
    );
    assert_eq!(world.versions("k"), "19 18 17 16 15 14 13 12 11 10n");
    let mut hinted = replica_of(9, false);
    let import = hinted
        .as_mut()
        .and_then(|precondition| precondition.import.as_mut());
    import.unwrap().follows = Some(Selector::Id(id(11)));
    world.run(put("k", 104, hinted));
    assert_eq!(world.versions("k"), "19 18 17 16 15 14 13 12 11 10n 9");
}

/// Entries of earlier generations must give the rows that they gave when they were first applied.
#[test]
fn a_replica_of_an_earlier_generation_passes_many_versions() {
    let mut world = World::with_bucket(Versioning::Enabled);
    world.run_all((10..30).map(|number| put("k", number, None)).collect());
    world.upgrade_to(SHORT_WALK_GENERATION - 1);

    world.run(put("k", 100, replica_of(9, false)));
    assert!(world.versions("k").ends_with(" 11 10 9"));
}

#[test]
fn a_replica_gets_the_default_retention_of_its_bucket() {
    let mut world = World::with_bucket(Versioning::Enabled);
    let default = DefaultRetention {
        mode: LockMode::Compliance.into(),
        days: 1,
        ..DefaultRetention::default()
    };
    change_bucket(
        &mut world,
        Setting::ObjectLock(BucketLock {
            default: Some(default),
        }),
    );
    world.run(put("k", 100, replica_of(1, false)));
    assert_eq!(
        world.run(delete("k", Selector::Id(id(1)), 0)),
        Outcome::ObjectLocked
    );
}

/// A key that may only write could otherwise have lifecycle rules delete a version at once.
#[test]
fn a_backdated_replica_does_not_age_its_predecessor() {
    let mut world = World::with_bucket(Versioning::Enabled);
    let rule = LifecycleRule {
        is_enabled: true,
        noncurrent_days: Some(30),
        ..LifecycleRule::default()
    };
    let rules = vec![rule];
    change_bucket(
        &mut world,
        Setting::Lifecycle(Lifecycle {
            rules,
            ..Lifecycle::default()
        }),
    );
    world.put("k", 1);
    world.at_ms = 100 * DAY_MS;
    world.run(put("k", 100, replica_of(2, false)));
    let newest = read::current(&world.kv.snapshot(), Name::new("b", "k").unwrap());
    assert_eq!(newest.unwrap().unwrap().modified_ms, 2);
    for (day, outcome) in [(129, Outcome::NotExpired), (132, Outcome::Done)] {
        world.at_ms = day * DAY_MS;
        let expire = Expire {
            bucket: "b".into(),
            key: "k".into(),
            id: id(1),
            seen_ms: world.at_ms,
            ..Expire::default()
        };
        assert_eq!(world.run(CommandKind::Expire(Box::new(expire))), outcome);
    }
}
