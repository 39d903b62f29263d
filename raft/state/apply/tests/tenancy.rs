//! Tests of the commands for access keys, quotas and lifecycle.

use super::*;
use crate::limits::LIFECYCLE_DAY_MS as DAY_MS;
use crate::state::read;
use crate::state::record::{
    KeyPair, Lifecycle, LifecycleRule, ObjectLock, Tag, Tags, Usage, UsageRecord,
};

/// Bucket `b` with this rule, in a cluster of the generation that has these commands.
fn with_rule(versioning: Versioning, rule: LifecycleRule) -> World {
    let mut world = World::new();
    world.start(
        1,
        MemberRecord {
            generation: 6,
            ..MemberRecord::default()
        },
    );
    world.set_bucket("b", versioning);
    set_rule(
        &mut world,
        LifecycleRule {
            is_enabled: true,
            ..rule
        },
    );
    world
}

fn set_rule(world: &mut World, rule: LifecycleRule) {
    let setting = Some(Setting::Lifecycle(Lifecycle {
        rules: vec![rule],
        ..Lifecycle::default()
    }));
    assert_eq!(
        world.run(CommandKind::ChangeBucket(ChangeBucket {
            name: "b".into(),
            setting
        })),
        Outcome::Done
    );
}

fn after_a_day() -> LifecycleRule {
    LifecycleRule {
        days: Some(1),
        noncurrent_days: Some(1),
        ..LifecycleRule::default()
    }
}

fn expire(number: u64, was_current: bool, seen_ms: u64) -> CommandKind {
    let bucket = "b".into();
    let key = "k".into();
    let marker_version_id = id(99);
    let expire = Expire {
        bucket,
        key,
        id: id(number),
        was_current,
        marker_version_id,
        seen_ms,
        ..Expire::default()
    };
    CommandKind::Expire(Box::new(expire))
}

fn usage(world: &World) -> UsageRecord {
    read::record(&world.kv.snapshot(), &key::usage("b"))
        .unwrap()
        .unwrap_or_default()
}

fn change_usage(change: ChangeUsage) -> CommandKind {
    CommandKind::ChangeUsage(ChangeUsage {
        bucket: "b".into(),
        ..change
    })
}

#[test]
fn a_version_expires_only_when_the_job_and_a_quorum_of_clocks_have_passed_its_midnight() {
    let mut world = with_rule(Versioning::Unversioned, after_a_day());
    world.put("k", 1);
    let due = 2 * DAY_MS;
    let mut at = |passed_ms, seen_ms| {
        world.run_stamped(
            Stamp {
                passed_ms,
                ..Stamp::at(due)
            },
            expire(1, true, seen_ms),
        )
    };
    assert_eq!(at(due - 1, u64::MAX), Some(Outcome::ExpiryUnconfirmed));
    assert_eq!(at(u64::MAX, due - 1), Some(Outcome::NotExpired));
    assert_eq!(at(due, due), Some(Outcome::Done));
    assert_eq!(
        (world.versions("k"), usage(&world).usage),
        (String::new(), Usage::default())
    );
}

#[test]
fn a_candidate_stays_if_it_or_the_rules_have_changed_since_the_scan() {
    let changes: [fn(&mut World); 3] = [
        |world| drop(world.put("k", 2)),
        |world| set_rule(world, after_a_day()),
        |world| {
            let tags = Tags {
                all: vec![Tag {
                    key: "keep".into(),
                    value: String::new(),
                }],
            };
            world.run(CommandKind::ChangeVersion(Box::new(ChangeVersion {
                bucket: "b".into(),
                key: "k".into(),
                selector: Some(Selector::Current(true)),
                change: Some(VersionChange::Tags(tags)),
                expected: None,
                as_of_ms: None,
            })));
        },
    ];
    for change in changes {
        let mut world = with_rule(Versioning::Unversioned, after_a_day());
        world.put("k", 1);
        change(&mut world);
        world.at_ms = 9 * DAY_MS;
        assert_eq!(world.run(expire(1, true, 9 * DAY_MS)), Outcome::NotExpired);
        assert_eq!(usage(&world).usage.objects, 1);
    }
}

#[test]
fn a_noncurrent_version_stays_if_it_has_become_current_or_is_among_those_kept() {
    let mut world = with_rule(
        Versioning::Enabled,
        LifecycleRule {
            noncurrent_kept: Some(1),
            ..after_a_day()
        },
    );
    (1..=4).for_each(|number| drop(world.put("k", number)));
    world.at_ms = 9 * DAY_MS;
    assert_eq!(world.run(expire(3, false, 9 * DAY_MS)), Outcome::NotExpired);
    assert_eq!(world.run(expire(1, false, 9 * DAY_MS)), Outcome::Done);
    for newest in [4, 3] {
        world.run(delete("k", Selector::Id(id(newest)), 0));
        assert_eq!(world.run(expire(2, false, 9 * DAY_MS)), Outcome::NotExpired);
    }
    assert_eq!(world.versions("k"), "2");
}

#[test]
fn a_locked_version_gets_a_delete_marker_and_stays() {
    let mut world = with_rule(Versioning::Enabled, after_a_day());
    let setting = Some(Setting::ObjectLock(Default::default()));
    world.run(CommandKind::ChangeBucket(ChangeBucket {
        name: "b".into(),
        setting,
    }));
    let version = VersionRecord {
        lock: Some(ObjectLock {
            retention: None,
            legal_hold: Some(true),
        }),
        ..version(1)
    };
    let put = PutVersion {
        bucket: "b".into(),
        key: "k".into(),
        version,
        precondition: None,
    };
    written(&world.run(CommandKind::PutVersion(Box::new(put))));
    world.at_ms = 9 * DAY_MS;
    assert_eq!(world.run(expire(1, true, u64::MAX)), Outcome::Done);
    world.at_ms = 99 * DAY_MS;
    assert_eq!(world.run(expire(1, false, u64::MAX)), Outcome::ObjectLocked);
    assert_eq!(
        world.run(expire(99, true, u64::MAX)),
        Outcome::NotExpired,
        "the marker hides a version"
    );
    assert_eq!(world.versions("k"), "99d 1");
}

#[test]
fn a_quota_holds_within_a_batch_and_allows_writes_that_add_nothing() {
    let mut world = with_rule(Versioning::Unversioned, after_a_day());
    world.run(change_usage(ChangeUsage {
        quota_bytes: Some(25),
        ..ChangeUsage::default()
    }));
    let outcomes = world.run_all(vec![
        put("a", 1, None),
        put("b", 2, None),
        put("c", 3, None),
    ]);
    assert_eq!(
        (&outcomes[2], world.reclaimed_now()),
        (&Outcome::QuotaExceeded, vec![id(3)])
    );
    world.run(change_usage(ChangeUsage {
        quota_objects: Some(1),
        ..ChangeUsage::default()
    }));
    written(&world.put("a", 4));
    world.run(delete("a", Selector::Current(true), 5));
    assert_eq!(world.put("a", 6), Outcome::QuotaExceeded);
    assert_eq!(
        usage(&world).usage,
        Usage {
            objects: 1,
            object_bytes: 10,
            ..Usage::default()
        }
    );
}

#[test]
fn the_contents_of_an_older_bucket_are_added_once() {
    let mut world = World::with_bucket(Versioning::Unversioned);
    world.run_all(vec![put("a", 1, None), put("b", 2, None)]);
    assert!(
        !world.all_rows().contains_key(&key::usage("b")),
        "an older member would not write the row"
    );
    world.start(
        1,
        MemberRecord {
            generation: 6,
            ..MemberRecord::default()
        },
    );
    world.run(delete("a", Selector::Current(true), 3));
    assert!(!usage(&world).is_counted);
    let initial = Some(Box::new(Usage {
        objects: 2,
        object_bytes: 20,
        ..Usage::default()
    }));
    world.run_all(vec![
        change_usage(ChangeUsage {
            initial,
            ..ChangeUsage::default()
        });
        2
    ]);
    assert_eq!(
        usage(&world).usage,
        Usage {
            objects: 1,
            object_bytes: 10,
            ..Usage::default()
        }
    );
}

#[test]
fn keys_have_unique_ids_and_an_update_cannot_undo_a_revocation() {
    let mut world = World::new();
    let record = |name: &str, id: &str| {
        let pairs = vec![KeyPair {
            access_key_id: id.into(),
            ..KeyPair::default()
        }];
        Some(KeyRecord {
            name: name.into(),
            pairs,
            ..KeyRecord::default()
        })
    };
    let mut change =
        |name: &str, old, new| match world.run(CommandKind::ChangeKey(Box::new(ChangeKey {
            name: name.into(),
            old,
            new,
            revoked: Vec::new(),
        }))) {
            Outcome::KeyRefused(why) => Some(why),
            outcome => (outcome != Outcome::Done).then(|| panic!("{outcome:?}")),
        };
    assert_eq!(change("a", None, record("a", "1")), None);
    assert_eq!(
        change("a", None, record("a", "2")),
        Some(KeyRefusal::Changed)
    );
    assert_eq!(
        change("b", None, record("b", "1")),
        Some(KeyRefusal::IdTaken)
    );
    assert_eq!(change("a", None, None), None);
    assert_eq!(
        change("a", record("a", "1"), record("a", "2")),
        Some(KeyRefusal::NotFound)
    );
    assert_eq!(change("b", None, record("b", "1")), None);
}

/// Regression: a tenant shed its quota by deleting its bucket and creating it again.
#[test]
fn a_quota_outlives_its_bucket_once_every_member_keeps_it() {
    for (generation, is_kept) in [(7, false), (8, true)] {
        let mut world = World::new();
        world.start(
            1,
            MemberRecord {
                generation,
                ..MemberRecord::default()
            },
        );
        let create = CommandKind::CreateBucket(CreateBucket {
            name: "b".into(),
            ..CreateBucket::default()
        });
        let delete = CommandKind::DeleteBucket(DeleteBucket {
            name: "b".into(),
            ..DeleteBucket::default()
        });
        let limit = change_usage(ChangeUsage {
            quota_bytes: Some(9),
            ..ChangeUsage::default()
        });
        world.run_all(vec![
            create.clone(),
            limit,
            delete.clone(),
            create.clone(),
            delete,
        ]);
        world.run(create);
        assert_eq!(world.put("k", 1) == Outcome::QuotaExceeded, is_kept);
    }
}

/// Regression: the quota of a deleted bucket could be neither changed nor removed.
#[test]
fn a_name_without_a_bucket_can_have_a_quota_once_every_member_allows_that() {
    let limit = |bytes| {
        change_usage(ChangeUsage {
            quota_bytes: Some(bytes),
            ..ChangeUsage::default()
        })
    };
    let mut world = World::new();
    world.start(
        1,
        MemberRecord {
            generation: 7,
            ..MemberRecord::default()
        },
    );
    assert_eq!(world.run(limit(9)), Outcome::NoSuchBucket);

    let mut world = World::new();
    world.start(
        1,
        MemberRecord {
            generation: 8,
            ..MemberRecord::default()
        },
    );
    let count = change_usage(ChangeUsage {
        initial: Some(Box::default()),
        ..ChangeUsage::default()
    });
    assert_eq!(world.run(count), Outcome::NoSuchBucket);
    assert_eq!(
        world.run_all(vec![limit(9), limit(0)]),
        [Outcome::Done, Outcome::Done]
    );
    assert!(!world.all_rows().contains_key(&key::usage("b")));
    let create = CommandKind::CreateBucket(CreateBucket {
        name: "b".into(),
        ..CreateBucket::default()
    });
    world.run_all(vec![limit(9), create]);
    assert_eq!(world.put("k", 1), Outcome::QuotaExceeded);
}
