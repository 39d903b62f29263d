//! Tests of versions that are imported from another server.

use super::*;
use crate::state::command::Import;
use crate::state::read;
use crate::state::record::{BucketLock, DefaultRetention, LockMode, ObjectLock};

fn import(modified_ms: u64, is_null: bool, follows: Option<Selector>) -> Option<Precondition> {
    Some(Precondition {
        import: Some(Box::new(Import {
            modified_ms,
            is_null,
            follows,
            replica_id: None,
            replica_alias: None,
        })),
        ..Precondition::default()
    })
}

fn marker(selector: Selector, number: u64, precondition: Option<Precondition>) -> CommandKind {
    let CommandKind::DeleteVersion(delete) = delete("k", selector, number) else {
        unreachable!()
    };
    CommandKind::DeleteVersion(Box::new(DeleteVersion {
        precondition,
        ..*delete
    }))
}

#[test]
fn a_history_keeps_its_times_and_its_null_version_and_is_not_written_twice() {
    for versioning in [Versioning::Enabled, Versioning::Suspended] {
        let mut world = World::with_bucket(versioning);
        for command in [
            put("k", 1, import(10, true, None)),
            put("k", 2, import(20, false, Some(Selector::Null(true)))),
            marker(
                Selector::Current(true),
                3,
                import(40, false, Some(Selector::Id(id(2)))),
            ),
        ] {
            world.run(command);
        }
        for stale in [None, Some(Selector::Null(true)), Some(Selector::Id(id(2)))] {
            assert_eq!(
                world.run(put("k", 4, import(50, false, stale))),
                Outcome::PreconditionFailed
            );
        }
        let rows = world.kv.snapshot();
        let found = |number| {
            let version = read::version_row(&rows, Name::new("b", "k").unwrap(), &number)
                .unwrap()
                .unwrap();
            (version.modified_ms, version.is_delete_marker())
        };
        let all = [
            Selector::Null(true),
            Selector::Id(id(2)),
            Selector::Id(id(3)),
        ]
        .map(found);
        assert_eq!(all, [(10, false), (20, false), (40, true)]);
    }
}

#[test]
fn an_import_neither_deletes_nor_loses_versions_in_a_bucket_without_versioning() {
    let mut world = World::with_bucket(Versioning::Unversioned);
    world.put("k", 1);
    let follows = || Some(Selector::Null(true));
    assert_eq!(
        world.run(put("k", 2, import(5, false, follows()))),
        Outcome::PreconditionFailed
    );
    assert_eq!(
        world.run(marker(
            Selector::Current(true),
            3,
            import(5, true, follows())
        )),
        Outcome::PreconditionFailed
    );
    assert_eq!(
        written(&world.run(put("k", 4, import(5, true, follows())))).modified_ms,
        5
    );
}

#[test]
fn an_import_gets_no_default_retention_and_replaces_no_locked_version() {
    let mut world = World::with_bucket(Versioning::Enabled);
    let default = Some(DefaultRetention {
        mode: LockMode::Compliance.into(),
        days: 1,
        years: 0,
    });
    let setting = Some(Setting::ObjectLock(BucketLock { default }));
    assert_eq!(
        world.run(CommandKind::ChangeBucket(ChangeBucket {
            name: "b".into(),
            setting
        })),
        Outcome::Done
    );
    let lock = Some(ObjectLock {
        retention: None,
        legal_hold: Some(true),
    });
    let version = VersionRecord { lock, ..version(1) };
    let precondition = import(5, true, None);
    let held = PutVersion {
        bucket: "b".into(),
        key: "k".into(),
        version,
        precondition,
    };
    assert_eq!(
        written(&world.run(CommandKind::PutVersion(Box::new(held)))).lock,
        lock
    );
    let null = || import(6, true, Some(Selector::Null(true)));
    assert_eq!(world.run(put("k", 2, null())), Outcome::ObjectLocked);
    assert_eq!(
        world.run(marker(Selector::Current(true), 3, null())),
        Outcome::ObjectLocked
    );
    world.put("k", 4);
    assert_eq!(
        world.run(put("k", 5, import(7, true, Some(Selector::Id(id(4)))))),
        Outcome::ObjectLocked
    );
}
