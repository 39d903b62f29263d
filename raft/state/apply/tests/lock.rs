//! Tests that no command can circumvent Object Lock.

use super::*;
use crate::state::record::{
    BucketLock, DefaultRetention, LockMode, ObjectLock, Retention, Tag, Tags,
};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
const CURRENT: Selector = Selector::Current(true);

/// Bucket `b` with Object Lock, at time 1000.
fn locking() -> World {
    let mut world = World::new();
    let create = CreateBucket {
        name: "b".into(),
        object_lock: true,
        ..CreateBucket::default()
    };
    assert_eq!(world.run(CommandKind::CreateBucket(create)), Outcome::Done);
    world
}

fn until(mode: LockMode, until_ms: u64) -> Option<Retention> {
    Some(Retention {
        mode: mode.into(),
        until_ms,
    })
}

fn put_locked(number: u64, lock: ObjectLock) -> CommandKind {
    let version = VersionRecord {
        lock: Some(lock),
        ..version(number)
    };
    CommandKind::PutVersion(Box::new(PutVersion {
        bucket: "b".into(),
        key: "k".into(),
        version,
        precondition: None,
    }))
}

fn change(selector: Selector, change: VersionChange) -> CommandKind {
    CommandKind::ChangeVersion(Box::new(ChangeVersion {
        expected: None,
        as_of_ms: None,
        bucket: "b".into(),
        key: "k".into(),
        selector: Some(selector),
        change: Some(change),
    }))
}

fn retain(retention: Option<Retention>, bypasses_governance: bool) -> CommandKind {
    change(
        CURRENT,
        VersionChange::Retention(ChangeRetention {
            retention,
            bypasses_governance,
        }),
    )
}

fn delete_version(number: u64, bypasses_governance: bool) -> CommandKind {
    let CommandKind::DeleteVersion(delete) = delete("k", Selector::Id(id(number)), 99) else {
        unreachable!()
    };
    CommandKind::DeleteVersion(Box::new(DeleteVersion {
        bypasses_governance,
        ..*delete
    }))
}

fn set_default(mode: LockMode, days: u32) -> CommandKind {
    let default = Some(DefaultRetention {
        mode: mode.into(),
        days,
        years: 0,
    });
    let setting = Some(Setting::ObjectLock(BucketLock { default }));
    CommandKind::ChangeBucket(ChangeBucket {
        name: "b".into(),
        setting,
    })
}

#[test]
fn no_command_deletes_what_compliance_retains() {
    let mut world = locking();
    let lock = ObjectLock {
        retention: until(LockMode::Compliance, 5000),
        legal_hold: None,
    };
    written(&world.run(put_locked(1, lock)));
    world.at_ms = 4999;
    let mut refused = |kind: CommandKind, outcome: Outcome| assert_eq!(world.run(kind), outcome);
    refused(delete_version(1, false), Outcome::ObjectLocked);
    refused(delete_version(1, true), Outcome::ObjectLocked);
    refused(retain(None, true), Outcome::ObjectLocked);
    refused(
        retain(until(LockMode::Compliance, 4999), true),
        Outcome::ObjectLocked,
    );
    refused(
        retain(until(LockMode::Governance, 9000), true),
        Outcome::ObjectLocked,
    );
    refused(
        change_versioning("b", Versioning::Suspended),
        Outcome::LockNeedsVersioning,
    );
    refused(
        CommandKind::DeleteBucket(DeleteBucket {
            name: "b".into(),
            ..Default::default()
        }),
        Outcome::BucketNotEmpty,
    );
    // These commands add versions on top of the locked version, but do not remove it.
    world.put("k", 2);
    world.run(delete("k", Selector::Null(true), 3));
    world.run(delete("k", CURRENT, 3));
    assert_eq!(world.versions("k"), "3d 2 1");
    assert_eq!(world.run(delete_version(1, true)), Outcome::ObjectLocked);
    world.at_ms = 5000;
    assert!(matches!(
        world.run(delete_version(1, false)),
        Outcome::Deleted { existed: true, .. }
    ));
}

#[test]
fn governance_mode_can_be_bypassed() {
    let mut world = locking();
    let lock = ObjectLock {
        retention: until(LockMode::Governance, 5000),
        legal_hold: None,
    };
    written(&world.run(put_locked(1, lock)));
    assert_eq!(world.run(delete_version(1, false)), Outcome::ObjectLocked);
    assert_eq!(world.run(retain(None, false)), Outcome::ObjectLocked);
    assert_eq!(
        world.run(retain(until(LockMode::Compliance, 6000), false)),
        Outcome::ObjectLocked
    );
    written(&world.run(retain(until(LockMode::Governance, 6000), false)));
    written(&world.run(retain(until(LockMode::Governance, 2000), true)));
    assert!(matches!(
        world.run(delete_version(1, true)),
        Outcome::Deleted { existed: true, .. }
    ));
}

#[test]
fn a_legal_hold_never_expires_and_cannot_be_bypassed() {
    let mut world = locking();
    world.put("k", 1);
    written(&world.run(change(CURRENT, VersionChange::LegalHold(true))));
    world.at_ms = u64::MAX;
    assert_eq!(world.run(delete_version(1, true)), Outcome::ObjectLocked);
    // Changing the retention does not lift the hold.
    written(&world.run(retain(None, true)));
    assert_eq!(world.run(delete_version(1, true)), Outcome::ObjectLocked);
    written(&world.run(change(Selector::Id(id(1)), VersionChange::LegalHold(false))));
    assert!(matches!(
        world.run(delete_version(1, false)),
        Outcome::Deleted { existed: true, .. }
    ));
}

#[test]
fn new_objects_get_the_default_retention_unless_they_bring_their_own() {
    let mut world = locking();
    assert_eq!(
        world.run(set_default(LockMode::Compliance, 2)),
        Outcome::Done
    );
    let retention = |outcome: &Outcome| written(outcome).lock.and_then(|lock| lock.retention);
    let default = until(LockMode::Compliance, 1000 + 2 * DAY_MS);
    assert_eq!(retention(&world.put("k", 1)), default);
    let held = ObjectLock {
        retention: None,
        legal_hold: Some(true),
    };
    let kept = world.run(put_locked(2, held));
    assert_eq!(
        written(&kept).lock,
        Some(ObjectLock {
            retention: default,
            legal_hold: Some(true)
        })
    );
    let own = until(LockMode::Governance, 7000);
    assert_eq!(
        retention(&world.run(put_locked(
            3,
            ObjectLock {
                retention: own,
                legal_hold: None
            }
        ))),
        own
    );
    // A delete marker is not an object.
    world.run(delete("k", CURRENT, 4));
    assert!(matches!(
        world.run(delete_version(4, false)),
        Outcome::Deleted {
            delete_marker: true,
            ..
        }
    ));
}

#[test]
fn a_completed_upload_gets_the_lock_of_its_beginning_or_the_default() {
    for lock in [
        None,
        Some(ObjectLock {
            retention: until(LockMode::Governance, 7000),
            legal_hold: None,
        }),
    ] {
        let mut world = locking();
        world.run(set_default(LockMode::Compliance, 1));
        let upload = UploadRecord {
            upload_id: id(50),
            bucket: "b".into(),
            key: "k".into(),
            lock,
            ..UploadRecord::default()
        };
        assert_eq!(
            world.run(CommandKind::CreateUpload(Box::new(CreateUpload { upload }))),
            Outcome::Done
        );
        let blob = BlobRecord {
            data_id: id(7),
            ..blob(0, 9)
        };
        let part = PartRecord {
            number: 1,
            blob,
            size: 9,
            md5: id(7),
            ..PartRecord::default()
        };
        let bucket = "b".to_owned();
        let key = "k".to_owned();
        let upload_id = id(50);
        let put = PutPart {
            bucket: bucket.clone(),
            key: key.clone(),
            upload_id,
            part,
        };
        assert_eq!(
            world.run(CommandKind::PutPart(Box::new(put))),
            Outcome::Done
        );
        let parts = vec![CompletedPart {
            number: 1,
            md5: id(7),
            checksum: Vec::new(),
        }];
        let complete = CompleteUpload {
            bucket,
            key,
            upload_id,
            parts,
            version_id: id(60),
            ..CompleteUpload::default()
        };
        let completed = world.run(CommandKind::CompleteUpload(Box::new(complete)));
        let expected = lock
            .and_then(|lock| lock.retention)
            .or(until(LockMode::Compliance, 1000 + DAY_MS));
        assert_eq!(
            written(&completed).lock.and_then(|lock| lock.retention),
            expected
        );
        assert_eq!(world.run(delete_version(60, false)), Outcome::ObjectLocked);
    }
}

#[test]
fn only_a_bucket_with_versioning_can_have_locks() {
    let mut world = World::with_bucket(Versioning::Unversioned);
    assert_eq!(
        world.run(set_default(LockMode::Governance, 1)),
        Outcome::LockNeedsVersioning
    );
    let lock = ObjectLock {
        retention: until(LockMode::Governance, 5000),
        legal_hold: None,
    };
    assert_eq!(world.run(put_locked(1, lock)), Outcome::NoObjectLock);
    assert_eq!(world.reclaimed_now(), [id(1)]);
    world.put("k", 2);
    assert_eq!(
        world.run(retain(until(LockMode::Governance, 5000), false)),
        Outcome::NoObjectLock
    );
    assert_eq!(
        world.run(change(CURRENT, VersionChange::LegalHold(true))),
        Outcome::NoObjectLock
    );
    world.run(change_versioning("b", Versioning::Enabled));
    assert_eq!(
        world.run(set_default(LockMode::Governance, 1)),
        Outcome::Done
    );
    // Versions written before Object Lock was enabled can be locked too.
    written(&world.run(change(Selector::Null(true), VersionChange::LegalHold(true))));
    assert_eq!(
        world.run(delete("k", Selector::Null(true), 9)),
        Outcome::ObjectLocked
    );
    world.put("k", 3);
    assert_eq!(
        world.run(delete("k", Selector::Null(true), 9)),
        Outcome::ObjectLocked
    );
    assert_eq!(world.versions("k"), "3 2n");
}

/// Of two nodes, one has a clock that is a thousand days ahead.
#[test]
fn no_single_clock_ends_a_retention() {
    let mut world = locking();
    let lock = ObjectLock {
        retention: until(LockMode::Compliance, DAY_MS),
        legal_hold: None,
    };
    written(&world.run(put_locked(1, lock)));
    let stamp = |passed_ms| Stamp {
        passed_ms,
        ..Stamp::at(1000 * DAY_MS)
    };
    for kind in [delete_version(1, true), retain(None, true)] {
        assert_eq!(
            world.run_stamped(stamp(DAY_MS - 1), kind),
            Some(Outcome::ObjectLocked)
        );
    }
    let deleted = world.run_stamped(stamp(DAY_MS), delete_version(1, false));
    assert!(matches!(
        deleted,
        Some(Outcome::Deleted { existed: true, .. })
    ));
}

#[test]
fn tags_change_in_place_for_any_version() {
    let mut world = World::with_bucket(Versioning::Enabled);
    world.put("k", 1);
    world.put("k", 2);
    let tags = Tags {
        all: vec![Tag {
            key: "a".into(),
            value: "b".into(),
        }],
    };
    for (selector, announced) in [(Selector::Id(id(1)), false), (CURRENT, true)] {
        let changed = world.run(change(selector, VersionChange::Tags(tags.clone())));
        assert_eq!(written(&changed).tags, Some(tags.clone()));
        assert_eq!(
            !world.changes.is_empty(),
            announced,
            "the cores know only the newest version"
        );
    }
    assert_eq!(
        written(&world.run(change(CURRENT, VersionChange::Tags(Tags::default())))).tags,
        None
    );
    assert_eq!(world.versions("k"), "2 1");
    world.run(delete("k", CURRENT, 3));
    assert_eq!(
        world.run(change(CURRENT, VersionChange::Tags(tags))),
        Outcome::NoSuchKey
    );
}
