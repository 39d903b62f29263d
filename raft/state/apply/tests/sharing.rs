//! Tests of shared blobs: copies, and what happens to one owner while the other changes. After every command, `World`
//! checks that the index lists exactly the owners, and that no referenced shard is queued for reclaim.

use proptest::prelude::*;

use super::rewinds::rewind_to;
use super::views::{
    KEYS, WINDOW_S, check_view, expire, history_rows, next_second, present, put_two_blobs,
    set_history, state, tag, with_window,
};
use super::*;
use crate::limits::OWNERS_FOR_COPIES_MAX;
use crate::state::cluster::recount;
use crate::state::read;
use crate::state::record::{DroppedSpan, WrappedKey};

fn without_window() -> World {
    let mut world = with_window(Versioning::Unversioned);
    set_history(&mut world, 0, 0);
    world
}

fn current(world: &World, key: &str) -> Option<VersionRecord> {
    read::current(&world.kv.snapshot(), Name::new("b", key).unwrap()).unwrap()
}

/// Returns the command that copies the present object of `from`, or an object that does not exist.
fn copy(world: &World, from: &str, to: &str, number: u64) -> CopyVersion {
    let source = current(world, from).unwrap_or_default();
    CopyVersion {
        bucket: "b".into(),
        key: to.into(),
        version: VersionRecord {
            version_id: id(number),
            size: source.size,
            md5: source.md5,
            part_count: source.part_count,
            ..VersionRecord::default()
        },
        precondition: None,
        source: BlobSource::all_of("b", from, &source),
    }
}

impl World {
    fn copy(&mut self, from: &str, to: &str, number: u64) -> Outcome {
        self.run(CommandKind::CopyVersion(Box::new(copy(
            self, from, to, number,
        ))))
    }

    fn remove(&mut self, key: &str) -> Vec<Bytes16> {
        self.run(delete(key, Selector::Current(true), 0));
        self.reclaimed_now()
    }

    /// Begins the upload with this number, and copies the first blob of `from` to each of its parts 1 and 2.
    fn copy_parts(&mut self, from: &str, to: &str, number: u64) {
        let upload = UploadRecord {
            upload_id: id(number),
            bucket: "b".into(),
            key: to.into(),
            ..UploadRecord::default()
        };
        self.run(CommandKind::CreateUpload(Box::new(CreateUpload { upload })));

        let source = copy(self, from, to, number).source;
        for part_number in [1, 2] {
            self.run(CommandKind::CopyPart(Box::new(CopyPart {
                bucket: "b".into(),
                key: to.into(),
                upload_id: id(number),
                part: PartRecord {
                    number: part_number,
                    size: 10,
                    md5: id(number),
                    ..PartRecord::default()
                },
                source: BlobSource {
                    count: 1,
                    ..source.clone()
                },
            })));
        }
    }

    /// Completes an upload of `copy_parts` with its first part alone.
    fn complete_first_part(&mut self, key: &str, number: u64) -> Outcome {
        self.run(CommandKind::CompleteUpload(Box::new(CompleteUpload {
            bucket: "b".into(),
            key: key.into(),
            upload_id: id(number),
            parts: vec![CompletedPart {
                number: 1,
                md5: id(number),
                checksum: Vec::new(),
            }],
            version_id: id(number),
            ..CompleteUpload::default()
        })))
    }
}

#[test]
fn only_the_last_owner_releases_the_shards() {
    for [first, last] in [["a", "c"], ["c", "a"]] {
        let mut world = without_window();
        world.put("a", 1);
        written(&world.copy("a", "c", 2));

        assert_eq!(world.remove(first), []);
        assert_eq!(world.remove(last), [id(1)]);
    }
}

#[test]
fn a_copy_onto_its_own_source_keeps_the_shards() {
    let mut world = without_window();
    world.put("a", 1);

    written(&world.copy("a", "a", 2));
    assert_eq!(world.reclaimed_now(), []);

    // The completion releases the second part and the source, which are the blob's only other owners.
    world.copy_parts("a", "a", 3);
    written(&world.complete_first_part("a", 3));
    assert_eq!(world.reclaimed_now(), []);
    assert_eq!(world.remove("a"), [id(1)]);
}

#[test]
fn a_refused_copy_changes_nothing() {
    let mut world = without_window();
    world.put("a", 1);
    let conditional = CommandKind::CopyVersion(Box::new(CopyVersion {
        precondition: Some(Precondition {
            if_match_any: true,
            ..Precondition::default()
        }),
        ..copy(&world, "a", "c", 2)
    }));
    let bucket = read::bucket(&world.kv.snapshot(), "b").unwrap().unwrap();
    let expired = conditional.clone().under(Authority {
        bucket: bucket.access_version,
        expires_ms: Some(0),
        ..Authority::default()
    });
    let before = world.all_rows();

    assert_eq!(world.run(conditional), Outcome::NoSuchKey);
    assert_eq!(world.run(expired), Outcome::CredentialsExpired);
    assert_eq!(world.all_rows(), before);
}

#[test]
fn a_copy_of_a_source_that_has_been_replaced_is_refused() {
    let mut world = without_window();
    world.put("a", 1);
    let late = CommandKind::CopyVersion(Box::new(copy(&world, "a", "c", 3)));
    world.put("a", 2);

    assert_eq!(world.run(late), Outcome::CannotShare);
}

#[test]
fn clients_cannot_use_up_the_owners_that_a_rewind_needs() {
    let mut world = with_window(Versioning::Unversioned);
    world.put("a", 1);
    for number in 2..=OWNERS_FOR_COPIES_MAX as u64 {
        written(&world.copy("a", &format!("copy {number}"), number));
    }
    assert_eq!(world.copy("a", "c", 100), Outcome::CannotShare);

    let second = next_second(&mut world);
    world.remove("a");
    rewind_to(&mut world, second, 200);
    assert_eq!(present(&world)["a"].0, [id(1)]);
}

#[test]
fn a_re_encoding_reaches_every_owner_and_leaves_each_its_own_fields() {
    let mut world = without_window();
    let mut encrypted = put("a", 1, None);
    encrypted.new_blob_mut().unwrap().key = Some(Box::default());
    world.run(encrypted);
    world.copy_parts("a", "c", 2);
    written(&world.complete_first_part("c", 2));

    // The owner that the repair has read is gone by the time of its commit.
    let (row, old) = referenced_blobs(&world.kv.snapshot()).remove(0);
    world.remove("a");
    let new = BlobRecord {
        data_id: id(9),
        ..old.clone()
    };
    assert_eq!(world.run(change_blob(&row, &old, &new)), Outcome::Done);
    assert_eq!(world.reclaimed_now(), [id(1)]);

    let blob = current(&world, "c").unwrap().blobs.remove(0);
    assert_eq!((blob.data_id, blob.part_number), (id(9), 1));
    assert_eq!(blob.md5, Some(id(2)));
    assert_eq!(blob.encrypted_as().0, id(1).to_bytes());
}

#[test]
fn a_blob_whose_key_is_being_retired_is_not_shared() {
    let mut world = without_window();
    let old = EncryptionRecord {
        master: 1,
        retiring: None,
    };
    let rotating = EncryptionRecord {
        master: 2,
        retiring: Some(1),
    };
    let change = |from, to| CommandKind::ChangeEncryption(ChangeEncryption { from, to });
    world.run(change(None, old));
    let mut encrypted = put("c", 1, None);
    encrypted.new_blob_mut().unwrap().key = Some(Box::new(WrappedKey {
        by: 1,
        ..WrappedKey::default()
    }));
    world.run(encrypted);
    written(&world.copy("c", "b0", 2));

    world.run(change(Some(old), rotating));
    assert_eq!(world.copy("c", "a", 3), Outcome::CannotShare);
}

#[test]
fn a_recount_notices_a_lost_owner_and_a_new_index_accepts_the_loss() {
    let mut world = without_window();
    world.put("a", 1);
    world.copy("a", "c", 2);
    world.copy_parts("a", "b0", 3);

    for (row, _) in referenced_blobs(&world.kv.snapshot()) {
        let kv = world.kv.fork();
        let mut batch = Batch::default();
        batch.delete(&row[..]);
        kv.write(batch).unwrap();
        assert!(recount::check(&kv.snapshot()).is_err());

        kv.write(recount::reindex(&kv.snapshot()).unwrap()).unwrap();
        recount::check(&kv.snapshot()).unwrap();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn copies_rewinds_and_drops_keep_every_view_exact_and_all_space_returns(
        steps in prop::collection::vec(
            (0..22_u8, 0..KEYS.len(), any::<prop::sample::Index>(), any::<prop::sample::Index>()),
            1..70,
        ),
    ) {
        let mut world = with_window(Versioning::Unversioned);
        set_history(&mut world, 100 * WINDOW_S, 0);
        let mut views = BTreeMap::from([(world.at_ms / 1000, present(&world))]);

        for (number, (step, key, choice, other_choice)) in (1..).map(|it| 10 * it).zip(steps) {
            let key = KEYS[key];
            let other_key = *choice.get(&KEYS);
            let seconds = Vec::from_iter(views.keys().copied());
            let second = *choice.get(&seconds);

            match step {
                0..3 => _ = world.put(key, number),
                3 => _ = world.run(put_two_blobs(key, number)),
                4..7 => _ = world.copy(other_key, key, number),
                7 => {
                    world.copy_parts(other_key, key, number);
                    world.complete_first_part(key, number);
                }
                8 | 9 => _ = world.run(delete(key, Selector::Current(true), number)),
                10 => {
                    let newest = read::newest_row(&world.kv.snapshot(), Name::new("b", key).unwrap());
                    let id = newest.unwrap().unwrap_or_default().version_id;
                    world.run(delete(key, Selector::Id(id), 0));
                }
                11 => _ = world.run(tag(key)),
                12 => _ = world.run(change_versioning("b", Versioning::Enabled)),
                13 => {
                    // A repair moves a shard.
                    let blobs = referenced_blobs(&world.kv.snapshot());
                    if !blobs.is_empty() {
                        let (row, old) = choice.get(&blobs);
                        let stored_as = engine::ids::DataId(id(number).to_bytes());
                        let new = old.with_shard(0, DriveId::FIRST, stored_as);
                        prop_assert_eq!(world.run(change_blob(row, old, &new)), Outcome::Done);
                    }
                }
                14 | 15 => {
                    views.insert(world.at_ms / 1000 + 1, present(&world));
                    rewind_to(&mut world, second, number);
                    let restored = present(&world).into_iter();
                    let first_blobs = |(key, (blobs, is_tagged)): (String, (Vec<Bytes16>, bool))| {
                        (key, blobs[0], is_tagged)
                    };
                    prop_assert_eq!(
                        Vec::from_iter(restored.map(first_blobs)),
                        Vec::from_iter(views[&second].clone().into_iter().map(first_blobs))
                    );
                }
                16 => {
                    let span = DroppedSpan { after_s: second, until_s: *other_choice.get(&seconds) };
                    let drop = DropHistory { bucket: "b".into(), span, rows: history_rows(&world) };
                    world.run(CommandKind::DropHistory(drop));
                    views.retain(|second, _| !span.contains(*second));
                }
                _ => _ = views.insert(next_second(&mut world), present(&world)),
            }
        }
        for (second, expected) in &views {
            check_view(&world, *second, expected);
        }

        // Delete every version and upload, and let the history expire.
        for row in world.all_rows().into_keys() {
            if let RowKey::Upload(name, upload_id) = key::decode(&row).unwrap() {
                let abort = AbortUpload { bucket: "b".into(), key: name.key().into(), upload_id };
                world.run(CommandKind::AbortUpload(abort));
            }
        }
        for key in KEYS {
            let name = Name::new("b", key).unwrap();
            while let Some(newest) = read::newest_row(&world.kv.snapshot(), name).unwrap() {
                let is_null = newest.null_version;
                let selector = if is_null { Selector::Null(true) } else { Selector::Id(newest.version_id) };
                world.run(delete(key, selector, 0));
            }
        }
        world.at_ms += 200_000 * WINDOW_S;
        expire(&mut world);
        prop_assert_eq!(world.rows(key::TAG_INDEX), 0);
        prop_assert_eq!(state(&world).map(|state| (state.rows, state.bytes)), Some((0, 0)));
    }
}
