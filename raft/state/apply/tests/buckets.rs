use super::*;

fn create(name: &str, owner: &str) -> CommandKind {
    CommandKind::CreateBucket(CreateBucket {
        name: name.into(),
        owner: owner.into(),
        ..CreateBucket::default()
    })
}

fn remove(name: &str) -> CommandKind {
    CommandKind::DeleteBucket(DeleteBucket {
        name: name.into(),
        ..Default::default()
    })
}

#[test]
fn a_bucket_is_created_once_and_deleted_once() {
    let mut world = World::new();
    assert_eq!(world.run(create("x", "o")), Outcome::Done);
    let Change::Bucket {
        name,
        record: Some(record),
    } = &world.changes[0]
    else {
        panic!("{:?}", world.changes)
    };
    assert_eq!(
        (name.as_str(), record.created_ms, record.owner.as_str()),
        ("x", 1000, "o")
    );
    assert_eq!(
        world.run(create("x", "o")),
        Outcome::BucketAlreadyExists { same_owner: true }
    );
    assert_eq!(
        world.run(create("x", "p")),
        Outcome::BucketAlreadyExists { same_owner: false }
    );
    assert_eq!(world.run(remove("x")), Outcome::Done);
    assert_eq!(
        world.changes,
        [Change::Bucket {
            name: "x".into(),
            record: None
        }]
    );
    assert_eq!(world.run(remove("x")), Outcome::NoSuchBucket);
    assert_eq!(world.rows(key::TAG_BUCKET), 0);
}

#[test]
fn commands_of_one_batch_see_each_other() {
    let mut world = World::new();
    let outcomes = world.run_all(vec![
        create("b", "o"),
        put("k", 1, None),
        remove("b"),
        put("k", 2, None),
    ]);
    assert_eq!(outcomes[0], Outcome::Done);
    assert_eq!(written(&outcomes[1]).version_id, id(1));
    assert_eq!(outcomes[2], Outcome::BucketNotEmpty);
    assert_eq!(written(&outcomes[3]).version_id, id(2));
    assert_eq!(world.versions("k"), "2n");
    let outcomes = world.run_all(vec![
        delete("k", Selector::Current(true), 9),
        remove("b"),
        put("k", 3, None),
    ]);
    assert_eq!(outcomes[1..], [Outcome::Done, Outcome::NoSuchBucket]);
    assert_eq!(world.rows(key::TAG_RECLAIM), 3, "nothing is left behind");
}

#[test]
fn names_that_cannot_be_in_row_keys_are_refused() {
    let mut world = World::with_bucket(Versioning::Unversioned);
    for name in ["", "b\0", &"b".repeat(256)] {
        assert_eq!(world.run(create(name, "o")), Outcome::InvalidKey);
        assert_eq!(world.run(remove(name)), Outcome::InvalidKey);
    }
    for key in ["", "k\0", &"k".repeat(1025)] {
        assert_eq!(world.put(key, 1), Outcome::InvalidKey);
        assert_eq!(
            world.reclaimed_now(),
            [id(1)],
            "a refused write leaves nothing behind"
        );
        assert_eq!(
            world.run(delete(key, Selector::Current(true), 2)),
            Outcome::InvalidKey
        );
    }
}

#[test]
fn a_bucket_with_a_delete_marker_is_not_empty() {
    let mut world = World::with_bucket(Versioning::Enabled);
    world.run(delete("k", Selector::Current(true), 1));
    assert_eq!(world.run(remove("b")), Outcome::BucketNotEmpty);
    world.run(delete("k", Selector::Id(id(1)), 2));
    assert_eq!(world.run(remove("b")), Outcome::Done);
}

#[test]
fn deleting_a_bucket_ends_its_uploads() {
    let mut world = World::with_bucket(Versioning::Unversioned);
    world.set_bucket("c", Versioning::Unversioned);
    for (bucket, number) in [("b", 1), ("c", 2)] {
        let upload = UploadRecord {
            upload_id: id(number),
            bucket: bucket.into(),
            key: "k".into(),
            ..Default::default()
        };
        world.run(CommandKind::CreateUpload(Box::new(CreateUpload { upload })));
        let part = PartRecord {
            number: 1,
            blob: BlobRecord {
                data_id: id(number),
                ..blob(0, 1)
            },
            size: 1,
            ..Default::default()
        };
        let put = PutPart {
            bucket: bucket.into(),
            key: "k".into(),
            upload_id: id(number),
            part,
        };
        assert_eq!(
            world.run(CommandKind::PutPart(Box::new(put))),
            Outcome::Done
        );
    }
    assert_eq!(world.run(remove("b")), Outcome::Done);
    assert_eq!(world.reclaimed_now(), [id(1)]);
    assert!(world.changes.contains(&Change::Upload {
        upload_id: id(1),
        open: false
    }));
    assert_eq!(
        world.rows(key::TAG_UPLOAD),
        2,
        "those of the other bucket stay"
    );
}

#[test]
fn a_command_of_an_unknown_kind_stops_the_node() {
    let mut world = World::new();
    let snapshot = world.kv.snapshot();
    let mut transaction = world.applier.begin(&snapshot);
    let command = Command {
        kind: None,
        ..Default::default()
    };
    assert!(matches!(
        transaction.apply(command, &mut Vec::new()),
        Err(Error::Refused(_))
    ));
    let command = Command::new([0; 16], CommandKind::DeleteVersion(Box::default()));
    assert!(matches!(
        transaction.apply(command, &mut Vec::new()),
        Err(Error::Refused(_))
    ));
    assert!(transaction.finish().is_empty());
}

#[test]
fn a_corrupt_row_is_an_error_not_an_outcome() {
    let mut world = World::with_bucket(Versioning::Unversioned);
    let mut batch = Batch::default();
    batch.put(Name::new("b", "k").unwrap().newest(), vec![9]);
    world.kv.write(batch).unwrap();
    let snapshot = world.kv.snapshot();
    let command = Command::new([0; 16], put("k", 1, None));
    let result = world
        .applier
        .begin(&snapshot)
        .apply(command, &mut Vec::new());
    assert!(matches!(result, Err(crate::Error::Corrupt { .. })));
}

#[test]
fn versioning_can_be_suspended_but_not_undone() {
    let mut world = World::new();
    assert_eq!(
        world.run(change_versioning("b", Versioning::Enabled)),
        Outcome::NoSuchBucket
    );
    world.run(create("b", "o"));
    world.put("k", 1);
    for state in [Versioning::Enabled, Versioning::Suspended] {
        assert_eq!(world.run(change_versioning("b", state)), Outcome::Done);
        let [
            Change::Bucket {
                record: Some(record),
                ..
            },
        ] = &world.changes[..]
        else {
            panic!("{:?}", world.changes)
        };
        assert_eq!(
            (
                record.versioning(),
                record.owner.as_str(),
                record.created_ms
            ),
            (state, "o", 1000)
        );
    }
    assert_eq!(
        world.run(change_versioning("b", Versioning::Unversioned)),
        Outcome::InvalidRecord
    );
    assert_eq!(world.versions("k"), "1n");
}

fn create_numbered(world: &mut World, numbers: std::ops::Range<u64>) -> Vec<Outcome> {
    let create = |number| {
        CommandKind::CreateBucket(CreateBucket {
            name: format!("b{number}"),
            ..CreateBucket::default()
        })
    };
    world.run_all(numbers.map(create).collect())
}

#[test]
fn an_upgrade_leaves_room_for_as_many_buckets_as_the_cluster_has() {
    use crate::limits::BUCKET_LIMIT;
    use crate::state::generation::BUCKET_LIMIT_GENERATION;

    for (existing, limit) in [(1, BUCKET_LIMIT), (BUCKET_LIMIT + 1, 2 * BUCKET_LIMIT + 2)] {
        let mut world = World::new();
        let mut outcomes = create_numbered(&mut world, 0..existing);
        world.upgrade_to(BUCKET_LIMIT_GENERATION);
        outcomes.extend(create_numbered(&mut world, existing..limit + 1));

        assert_eq!(outcomes.pop(), Some(Outcome::BucketLimitReached { limit }));
        assert!(outcomes.iter().all(|outcome| *outcome == Outcome::Done));
    }
}

/// Regression: apply kept up to 4,096 buckets in memory, whatever their size.
#[test]
fn apply_caches_only_so_many_bytes_of_buckets() {
    let mut world = World::new();
    create_numbered(&mut world, 0..20);

    let change = |number| {
        CommandKind::ChangeBucket(ChangeBucket {
            name: format!("b{number}"),
            setting: Some(Setting::Policy("p".repeat(CACHED_BUCKET_BYTES / 18))),
        })
    };
    world.run_all((0..20).map(change).collect());

    let cached = world.applier.buckets.values();
    let cached_bytes: usize = cached.map(|bucket| bucket.memory_bytes()).sum();
    assert!(cached_bytes < CACHED_BUCKET_BYTES);
    assert_eq!(cached_bytes, world.applier.bucket_bytes);
}
