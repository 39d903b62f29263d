use super::*;
use crate::state::record::ReleasedBlob;

const CURRENT: Selector = Selector::Current(true);
const NULL: Selector = Selector::Null(true);

fn if_match(tags: &[&str]) -> Option<Precondition> {
    Some(Precondition {
        if_match: tags.iter().map(|&t| t.to_owned()).collect(),
        ..Default::default()
    })
}

fn if_none_match(tags: &[&str]) -> Option<Precondition> {
    Some(Precondition {
        if_none_match: tags.iter().map(|&t| t.to_owned()).collect(),
        ..Default::default()
    })
}

fn if_match_any() -> Option<Precondition> {
    Some(Precondition {
        if_match_any: true,
        ..Default::default()
    })
}

fn if_absent() -> Option<Precondition> {
    Some(Precondition {
        if_none_match_any: true,
        ..Default::default()
    })
}

fn delete_if(key: &str, selector: Selector, precondition: Option<Precondition>) -> CommandKind {
    let CommandKind::DeleteVersion(delete) = delete(key, selector, 99) else {
        unreachable!()
    };
    CommandKind::DeleteVersion(Box::new(DeleteVersion {
        precondition,
        ..*delete
    }))
}

fn tag(number: u64) -> String {
    version(number).etag()
}

#[test]
fn a_put_replaces_the_only_version_and_releases_its_blob() {
    let mut world = World::with_bucket(Versioning::Unversioned);
    let first = world.put("k", 2);
    assert!(written(&first).null_version);
    assert_eq!(world.reclaimed_now(), []);
    let second = world.put("k", 1);
    assert_eq!(
        world.versions("k"),
        "1n",
        "the later command counts, not the later id"
    );
    assert_eq!(world.reclaimed_now(), [id(2)]);
    let Change::Key {
        bucket,
        key,
        current,
    } = &world.changes[1]
    else {
        panic!("{:?}", world.changes)
    };
    assert_eq!((bucket.as_str(), key.as_str()), ("b", "k"));
    assert_eq!(current.as_deref(), Some(written(&second)));
    let rows: Vec<_> = crate::state::read::reclaim_queue(&world.kv.snapshot(), None, 9)
        .unwrap()
        .0;
    let ReleasedBlob {
        data_id, partition, ..
    } = rows[0].blob;
    assert_eq!((rows.len(), data_id, partition), (1, id(2), 7));
    assert!(
        crate::state::read::reclaim_queue(&world.kv.snapshot(), Some(id(2)), 9)
            .unwrap()
            .0
            .is_empty()
    );
    world.run(CommandKind::Reclaimed(Reclaimed {
        data_ids: vec![id(2), id(77)],
        rows: vec![id(2)],
        node: 0,
    }));
    assert_eq!(world.rows(key::TAG_RECLAIM), 0);
}

#[test]
fn blobs_that_one_entry_releases_share_rows() {
    let mut world = World::with_bucket(Versioning::Unversioned);
    let upload = UploadRecord {
        upload_id: id(1),
        bucket: "b".into(),
        key: "k".into(),
        ..Default::default()
    };
    world.run(CommandKind::CreateUpload(Box::new(CreateUpload { upload })));
    for number in 1..=4 {
        let blob = BlobRecord {
            data_id: id(number),
            ..blob(0, 1)
        };
        let part = PartRecord {
            number: number as u32,
            blob,
            size: 1,
            ..Default::default()
        };
        let bucket = "b".into();
        let key = "k".into();
        world.run(CommandKind::PutPart(Box::new(PutPart {
            bucket,
            key,
            upload_id: id(1),
            part,
        })));
    }
    world.run(CommandKind::AbortUpload(AbortUpload {
        bucket: "b".into(),
        key: "k".into(),
        upload_id: id(1),
    }));
    assert_eq!(
        (world.reclaimed_now().len(), world.rows(key::TAG_RECLAIM)),
        (4, 2)
    );
    let reclaimed = |data_ids, rows| {
        CommandKind::Reclaimed(Reclaimed {
            data_ids,
            rows,
            node: 0,
        })
    };
    world.run(reclaimed(vec![id(3), id(4), id(1)], vec![id(1), id(4)]));
    let left = crate::state::read::reclaim_queue(&world.kv.snapshot(), None, 9)
        .unwrap()
        .0;
    assert_eq!(
        left.iter()
            .map(|left| (left.row, left.blob.data_id))
            .collect::<Vec<_>>(),
        [(id(1), id(2))]
    );
    world.run(reclaimed(vec![id(2)], vec![id(1)]));
    assert_eq!(world.rows(key::TAG_RECLAIM), 0);
}

/// A node that was down still has its shard when it returns.
#[test]
fn a_released_blob_is_known_until_each_of_its_nodes_has_deleted_it() {
    let mut world = World::with_bucket(Versioning::Unversioned);
    let upload = UploadRecord {
        upload_id: id(1),
        bucket: "b".into(),
        key: "k".into(),
        ..Default::default()
    };
    world.run(CommandKind::CreateUpload(Box::new(CreateUpload { upload })));
    let blob = BlobRecord {
        data_id: id(1),
        m: 1,
        drives: vec![1, 2],
        ..blob(0, 1)
    };
    let part = PartRecord {
        number: 1,
        blob,
        size: 1,
        ..Default::default()
    };
    let bucket = "b".into();
    let key = "k".into();
    world.run(CommandKind::PutPart(Box::new(PutPart {
        bucket,
        key,
        upload_id: id(1),
        part,
    })));
    world.run(CommandKind::AbortUpload(AbortUpload {
        bucket: "b".into(),
        key: "k".into(),
        upload_id: id(1),
    }));
    for (node, left) in [(2, 1), (2, 1), (1, 0)] {
        world.run(CommandKind::Reclaimed(Reclaimed {
            data_ids: vec![id(1)],
            rows: vec![id(1)],
            node,
        }));
        assert_eq!(world.rows(key::TAG_RECLAIM), left);
    }
}

#[test]
fn a_new_key_costs_one_read_and_a_row_each_in_versions_index_and_census() {
    struct Reads<R>(R, std::cell::RefCell<Vec<u8>>);
    impl<R: Reader> Reader for Reads<R> {
        fn get(&self, key: &[u8]) -> Result<Option<crate::state::kv::Slice>> {
            self.1.borrow_mut().push(key[0]);
            self.0.get(key)
        }
        fn scan_with_tombstones(
            &self,
            _: &[u8],
            _: &[u8],
            _: &mut crate::state::kv::Visit<'_>,
        ) -> Result<()> {
            panic!("no scan")
        }
    }
    let mut world = World::with_bucket(Versioning::Unversioned);
    world.put("warm", 1);
    let reads = Reads(world.kv.snapshot(), Default::default());
    let mut transaction = world.applier.begin(&reads);
    transaction
        .apply(Command::new([0; 16], put("k", 2, None)), &mut Vec::new())
        .unwrap();
    let tags: Vec<u8> = transaction
        .finish()
        .changes
        .iter()
        .map(|(key, _)| key[0])
        .collect();
    assert_eq!(
        (tags.as_slice(), reads.1.borrow().as_slice()),
        (&b"cpv"[..], &b"v"[..])
    );
}

#[test]
fn a_refused_put_leaves_nothing_behind() {
    let mut world = World::new();
    assert_eq!(world.put("k", 1), Outcome::NoSuchBucket);
    assert_eq!(world.reclaimed_now(), [id(1)]);
    world.set_bucket("b", Versioning::Unversioned);
    for wrong in [
        VersionRecord {
            size: 11,
            ..version(2)
        },
        VersionRecord {
            kind: VersionKind::DeleteMarker.into(),
            ..version(2)
        },
        VersionRecord {
            kind: 77,
            ..version(2)
        },
        VersionRecord {
            has_blob_list: true,
            size: 0,
            ..version(2)
        },
    ] {
        let put = PutVersion {
            bucket: "b".into(),
            key: "k".into(),
            version: wrong,
            precondition: None,
        };
        assert_eq!(
            world.run(CommandKind::PutVersion(Box::new(put))),
            Outcome::InvalidRecord
        );
        assert_eq!(world.reclaimed_now(), [id(2)]);
    }
    assert_eq!(world.rows(key::TAG_VERSION), 0);
}

#[test]
fn preconditions_of_a_put_apply_to_the_current_object() {
    for versioning in [Versioning::Unversioned, Versioning::Enabled] {
        let mut world = World::with_bucket(versioning);
        assert_eq!(world.run(put("k", 1, if_match_any())), Outcome::NoSuchKey);
        assert_eq!(world.reclaimed_now(), [id(1)]);
        assert_eq!(world.run(put("k", 2, if_match(&["x"]))), Outcome::NoSuchKey);
        written(&world.run(put("k", 3, if_absent())));
        assert_eq!(
            world.run(put("k", 4, if_absent())),
            Outcome::PreconditionFailed
        );
        assert_eq!(world.reclaimed_now(), [id(4)]);
        assert_eq!(
            world.run(put("k", 5, if_match(&["x"]))),
            Outcome::PreconditionFailed
        );
        assert_eq!(
            world.run(put("k", 6, if_none_match(&["x", &tag(3)]))),
            Outcome::PreconditionFailed
        );
        written(&world.run(put("k", 7, if_match(&["x", &tag(3)]))));
        written(&world.run(put("k", 8, if_none_match(&[&tag(3)]))));
        written(&world.run(put("k", 9, if_match_any())));
        world.run(delete("k", CURRENT, 10));
        assert_eq!(
            world.run(put("k", 11, if_match_any())),
            Outcome::NoSuchKey,
            "a delete marker is not an object"
        );
        written(&world.run(put("k", 12, if_absent())));
    }
}

#[test]
fn preconditions_of_a_delete_apply_to_what_it_deletes() {
    let mut world = World::with_bucket(Versioning::Enabled);
    assert_eq!(
        world.run(delete_if("k", CURRENT, if_match_any())),
        Outcome::NoSuchKey
    );
    world.put("k", 1);
    world.put("k", 2);
    assert_eq!(
        world.run(delete_if("k", CURRENT, if_match(&[&tag(1)]))),
        Outcome::PreconditionFailed
    );
    assert_eq!(
        world.run(delete_if("k", Selector::Id(id(1)), if_match(&[&tag(2)]))),
        Outcome::PreconditionFailed
    );
    world.run(delete_if("k", Selector::Id(id(1)), if_match(&[&tag(1)])));
    assert_eq!(world.versions("k"), "2");
    let mut world = World::with_bucket(Versioning::Unversioned);
    world.put("k", 1);
    assert_eq!(
        world.run(delete_if("k", CURRENT, if_match(&["x"]))),
        Outcome::PreconditionFailed
    );
    world.run(delete_if("k", CURRENT, if_match(&[&tag(1)])));
    assert_eq!(world.versions("k"), "");
}

#[test]
fn an_unversioned_bucket_deletes_permanently() {
    for selector in [CURRENT, NULL] {
        let mut world = World::with_bucket(Versioning::Unversioned);
        world.put("k", 1);
        let outcome = world.run(delete("k", selector.clone(), 2));
        let deleted = Outcome::Deleted {
            version_id: Some(id(1)),
            null_version: true,
            delete_marker: false,
            existed: true,
        };
        assert_eq!(outcome, deleted);
        assert_eq!(world.reclaimed_now(), [id(1)]);
        assert!(world.changes.contains(&Change::Key {
            bucket: "b".into(),
            key: "k".into(),
            current: None
        }));
        let again = world.run(delete("k", selector, 3));
        let nothing = Outcome::Deleted {
            version_id: None,
            null_version: false,
            delete_marker: false,
            existed: false,
        };
        assert_eq!((again, world.changes.len()), (nothing, 0));
    }
}

#[test]
fn clients_cannot_use_the_id_of_the_null_version() {
    let mut world = World::with_bucket(Versioning::Unversioned);
    world.put("k", 1);
    assert!(matches!(
        world.run(delete("k", Selector::Id(id(1)), 2)),
        Outcome::Deleted { existed: false, .. }
    ));
    let name = Name::new("b", "k").unwrap();
    assert_eq!(
        crate::state::read::version(&world.kv.snapshot(), name, &Selector::Id(id(1))).unwrap(),
        None
    );
    assert!(
        crate::state::read::version(&world.kv.snapshot(), name, &NULL)
            .unwrap()
            .is_some()
    );
}

#[test]
fn a_versioned_bucket_adds_and_removes_versions_and_delete_markers() {
    let mut world = World::with_bucket(Versioning::Enabled);
    world.put("k", 1);
    world.put("k", 2);
    let hidden = world.run(delete("k", CURRENT, 3));
    let marker = Outcome::Deleted {
        version_id: Some(id(3)),
        null_version: false,
        delete_marker: true,
        existed: true,
    };
    assert_eq!(hidden, marker);
    assert_eq!(world.versions("k"), "3d 2 1");
    let name = Name::new("b", "k").unwrap();
    assert_eq!(
        crate::state::read::current(&world.kv.snapshot(), name).unwrap(),
        None
    );
    let newest = crate::state::read::version(&world.kv.snapshot(), name, &CURRENT).unwrap();
    assert!(newest.unwrap().is_delete_marker());
    world.run(delete("k", Selector::Id(id(3)), 4));
    assert_eq!(
        crate::state::read::current(&world.kv.snapshot(), name)
            .unwrap()
            .unwrap()
            .version_id,
        id(2)
    );
    world.run(delete("k", Selector::Id(id(1)), 4));
    assert_eq!(world.reclaimed_now(), [id(1)]);
    assert_eq!(world.versions("k"), "2");
}

#[test]
fn a_suspended_bucket_replaces_the_null_version_only() {
    let mut world = World::with_bucket(Versioning::Unversioned);
    world.put("k", 1);
    world.set_bucket("b", Versioning::Enabled);
    world.put("k", 2);
    world.set_bucket("b", Versioning::Suspended);
    assert_eq!(world.versions("k"), "2 1n");
    world.put("k", 3);
    assert_eq!(
        (world.versions("k").as_str(), world.reclaimed_now()),
        ("3n 2", vec![id(1)])
    );
    let hidden = world.run(delete("k", CURRENT, 4));
    assert!(matches!(
        hidden,
        Outcome::Deleted {
            null_version: true,
            delete_marker: true,
            ..
        }
    ));
    assert_eq!(
        (world.versions("k").as_str(), world.reclaimed_now()),
        ("4nd 2", vec![id(3)])
    );
    world.run(delete("k", NULL, 5));
    assert_eq!(world.versions("k"), "2");
}

/// Regression: apply used the id directly after the newest, which could be that of a deleted version. A client that
/// still had that id then read a different object.
#[test]
fn an_id_from_a_slow_clock_is_moved_after_the_newest_and_not_given_out_twice() {
    let mut world = World::with_bucket(Versioning::Enabled);
    let ids: Vec<Bytes16> = [100, 50, 51, 49]
        .map(|number| written(&world.put("k", number)).version_id)
        .into();
    assert!(ids.is_sorted() && ids[0] == id(100));
    for number in 60..70 {
        let newest = written(&world.put("k", number)).version_id;
        assert!(newest > ids[3]);
        world.run(delete("k", Selector::Id(newest), 1));
        assert!(written(&world.put("k", number + 100)).version_id != newest);
        let newest =
            crate::state::read::newest_row(&world.kv.snapshot(), Name::new("b", "k").unwrap())
                .unwrap();
        world.run(delete("k", Selector::Id(newest.unwrap().version_id), 1));
    }
}

#[test]
fn a_condition_that_holds_conflicts_if_the_object_has_changed() {
    let exists = |base| {
        Some(Precondition {
            if_match_any: true,
            base_version: Some(base),
            ..Default::default()
        })
    };
    let absent = |base| {
        Some(Precondition {
            if_none_match_any: true,
            base_version: Some(base),
            ..Default::default()
        })
    };
    for versioning in [
        Versioning::Unversioned,
        Versioning::Enabled,
        Versioning::Suspended,
    ] {
        let mut world = World::with_bucket(versioning);
        let nothing = Precondition::base_version_of(None);
        written(&world.run(put("k", 1, absent(nothing))));
        assert_eq!(
            world.run(put("k", 2, absent(nothing))),
            Outcome::PreconditionFailed
        );
        written(&world.run(put("k", 3, exists(id(1)))));
        assert_eq!(world.run(put("k", 4, exists(id(1)))), Outcome::Conflict);
        assert_eq!(world.reclaimed_now(), [id(4)]);
        world.run(delete("k", Selector::Current(true), 5));
        assert_eq!(world.run(put("k", 6, exists(id(3)))), Outcome::NoSuchKey);
        assert_eq!(world.run(put("k", 7, absent(id(3)))), Outcome::Conflict);
        written(&world.run(put("k", 8, absent(nothing))));
    }
}
