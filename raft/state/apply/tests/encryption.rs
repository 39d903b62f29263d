use super::*;
use crate::state::record::WrappedKey;

const OLD: u64 = 1;
const NEW: u64 = 2;

fn change(from: Option<(u64, Option<u64>)>, to: (u64, Option<u64>)) -> CommandKind {
    let record = |(master, retiring)| EncryptionRecord { master, retiring };
    CommandKind::ChangeEncryption(ChangeEncryption {
        from: from.map(record),
        to: record(to),
    })
}

/// Writes `k` with a blob whose data key is wrapped by `by`: a fingerprint, and whether it is a client's key.
fn put_with(world: &mut World, number: u64, by: Option<(u64, bool)>) -> Outcome {
    let key = by.map(|(by, by_client)| {
        WrappedKey {
            by,
            by_client,
            ..WrappedKey::default()
        }
        .into()
    });
    let mut version = version(number);
    version.blobs[0].key = key;
    let bucket = "b".to_owned();
    let key = "k".to_owned();
    world.run(CommandKind::PutVersion(Box::new(PutVersion {
        bucket,
        key,
        version,
        precondition: None,
    })))
}

#[test]
fn encryption_changes_one_step_at_a_time_and_only_from_the_expected_state() {
    let mut world = World::new();
    assert_eq!(
        world.run(change(None, (OLD, Some(NEW)))),
        Outcome::InvalidRecord
    );
    assert_eq!(world.run(change(None, (OLD, None))), Outcome::Done);
    assert_eq!(
        world.changes,
        [Change::Encryption(EncryptionRecord {
            master: OLD,
            retiring: None
        })]
    );
    assert_eq!(world.run(change(None, (NEW, None))), Outcome::RecordChanged);
    let from = Some((OLD, None));
    assert_eq!(
        world.run(change(from, (NEW, None))),
        Outcome::InvalidRecord,
        "blobs still need the old key"
    );
    assert_eq!(
        world.run(change(from, (OLD, Some(OLD)))),
        Outcome::InvalidRecord
    );
    assert_eq!(world.run(change(from, (NEW, Some(OLD)))), Outcome::Done);
    let from = Some((NEW, Some(OLD)));
    assert_eq!(
        world.run(change(from, (3, Some(NEW)))),
        Outcome::InvalidRecord,
        "one rotation at a time"
    );
    assert_eq!(world.run(change(from, (OLD, None))), Outcome::InvalidRecord);
    assert_eq!(world.run(change(from, (NEW, None))), Outcome::Done);
    world.applier.reset();
    assert_eq!(
        world.run(change(Some((NEW, None)), (OLD, Some(NEW)))),
        Outcome::Done,
        "the settings were stored"
    );
}

#[test]
fn blobs_that_violate_the_encryption_settings_are_refused_and_released() {
    let mut world = World::with_bucket(Versioning::Unversioned);
    assert!(matches!(
        put_with(&mut world, 1, None),
        Outcome::Written { .. }
    ));
    world.run(change(None, (OLD, None)));
    assert_eq!(put_with(&mut world, 2, None), Outcome::NotEncrypted);
    assert_eq!(world.reclaimed_now(), [id(2)]);
    assert!(matches!(
        put_with(&mut world, 3, Some((OLD, false))),
        Outcome::Written { .. }
    ));
    world.run(change(Some((OLD, None)), (NEW, Some(OLD))));
    assert_eq!(
        put_with(&mut world, 4, Some((OLD, false))),
        Outcome::NotEncrypted
    );
    assert!(
        matches!(
            put_with(&mut world, 5, Some((OLD, true))),
            Outcome::Written { .. }
        ),
        "a client's key"
    );
    let upload = UploadRecord {
        upload_id: id(9),
        bucket: "b".into(),
        key: "k".into(),
        ..UploadRecord::default()
    };
    world.run(CommandKind::CreateUpload(Box::new(CreateUpload { upload })));
    let part = PartRecord {
        number: 1,
        blob: blob(7, 5),
        size: 5,
        ..PartRecord::default()
    };
    let bucket = "b".to_owned();
    let key = "k".to_owned();
    let upload_id = id(9);
    let put_part = CommandKind::PutPart(Box::new(PutPart {
        bucket,
        key,
        upload_id,
        part,
    }));
    assert_eq!(world.run(put_part), Outcome::NotEncrypted);
}

#[test]
fn a_rotation_replaces_only_the_key_of_the_named_blob_and_only_if_it_is_still_the_old_one() {
    let mut world = World::with_bucket(Versioning::Unversioned);
    let key = |by, by_client| {
        Some(Box::new(WrappedKey {
            by,
            by_client,
            ..WrappedKey::default()
        }))
    };
    let mut version = version(1);
    let blob = |number, by, by_client| BlobRecord {
        data_id: id(number),
        key: key(by, by_client),
        ..blob(0, 5)
    };
    version.blobs = vec![
        blob(12, OLD, false),
        blob(11, OLD, true),
        blob(13, NEW, false),
        blob(10, OLD, false),
    ];
    version.size = 20;
    let put = PutVersion {
        bucket: "b".into(),
        key: "k".into(),
        version,
        precondition: None,
    };
    world.run(CommandKind::PutVersion(Box::new(put)));
    let name = Name::new("b", "k").unwrap();
    let new = |number| RewrappedKey {
        data_id: id(number),
        key: WrappedKey {
            by: NEW,
            bytes: vec![number as u8],
            ..WrappedKey::default()
        },
    };
    let change = |row, number| {
        let bucket = "b".into();
        let key = "k".into();
        CommandKind::RewrapKeys(Box::new(RewrapKeys {
            bucket,
            key,
            row,
            retiring: OLD,
            new: new(number),
        }))
    };
    assert_eq!(world.run(change(name.newest(), 12)), Outcome::Done);
    assert_eq!(world.changes, [], "its blobs are in other rows");
    for (position, number) in
        (0..4).flat_map(|position| (9..=13).map(move |number| (position, number)))
    {
        assert_eq!(
            world.run(change(name.version_part(id(1), position), number)),
            Outcome::Done
        );
        let changed = Change::Blobs {
            bucket: "b".into(),
            key: "k".into(),
        };
        assert_eq!(
            world.changes,
            Vec::from_iter(
                [(0, 12), (3, 10)]
                    .contains(&(position, number))
                    .then_some(changed)
            )
        );
    }
    let found = crate::state::read::current(&world.kv.snapshot(), name)
        .unwrap()
        .expect("there is one");
    let keys = found.blobs.iter().flat_map(|blob| &blob.key);
    let keys: Vec<_> = keys
        .map(|key| (key.by, key.by_client, key.bytes.clone()))
        .collect();
    assert_eq!(
        keys,
        [
            (NEW, false, vec![12]),
            (OLD, true, vec![]),
            (NEW, false, vec![]),
            (NEW, false, vec![10])
        ]
    );
}
