//! Tests of a bucket's history: its views against a model, its limit, its expiry, and the work of a listing.

use std::cell::Cell;

use proptest::prelude::*;

use super::history::Counting;
use super::*;
use crate::limits::STEPS_BEFORE_SEEK;
use crate::state::catalog::history::view::{self, BucketView, split_name};
use crate::state::generation::GENERATION;
use crate::state::read;
use crate::state::record::{HistoryRecord, Tag, Tags};

pub(super) const KEYS: [&str; 5] = ["a", "b/1", "b/2", "b0", "c"];
pub(super) const WINDOW_S: u64 = 10;

/// The ids of an object's blobs, and whether it has tags.
type Object = (Vec<Bytes16>, bool);
pub(super) type Objects = BTreeMap<String, Object>;

pub(super) fn set_history(world: &mut World, window_s: u64, limit_bytes: u64) -> Outcome {
    world.run(CommandKind::ChangeHistory(ChangeHistory {
        bucket: "b".into(),
        window_s: Some(window_s),
        limit_bytes: Some(limit_bytes),
        is_confirmed: true,
    }))
}

pub(super) fn with_window(versioning: Versioning) -> World {
    let mut world = World::new();
    let member = MemberRecord {
        generation: GENERATION,
        drives: vec![DriveRecord::default()],
        ..MemberRecord::default()
    };
    world.start(1, member);
    world.set_bucket("b", versioning);
    assert_eq!(set_history(&mut world, WINDOW_S, 0), Outcome::Done);
    world
}

pub(super) fn state(world: &World) -> Option<HistoryRecord> {
    view::history(&world.kv.snapshot(), "b").unwrap()
}

/// Advances the time to the next second and seals it. Returns that second.
pub(super) fn next_second(world: &mut World) -> u64 {
    world.at_ms += 1000;
    world.run(CommandKind::SealHistory(SealHistory { bucket: "b".into() }));
    world.at_ms / 1000
}

/// Returns the keys of all rows of the history, undo records first.
pub(super) fn history_rows(world: &World) -> Vec<Vec<u8>> {
    let is_of_history =
        |row: &Vec<u8>| [key::TAG_UNDO_RECORD, key::TAG_RETAINED_BLOB].contains(&row[0]);
    world.all_rows().into_keys().filter(is_of_history).collect()
}

/// Offers every row for expiry, however young.
pub(super) fn expire(world: &mut World) {
    world.run(CommandKind::ExpireHistory(ExpireHistory {
        bucket: "b".into(),
        seen_ms: u64::MAX,
        rows: history_rows(world),
    }));
}

pub(super) fn tag(key: &str) -> CommandKind {
    let tag = Tag {
        key: "t".into(),
        value: String::new(),
    };
    CommandKind::ChangeVersion(Box::new(ChangeVersion {
        bucket: "b".into(),
        key: key.into(),
        selector: Some(Selector::Current(true)),
        change: Some(VersionChange::Tags(Tags { all: vec![tag] })),
        ..ChangeVersion::default()
    }))
}

pub(super) fn put_two_blobs(key: &str, number: u64) -> CommandKind {
    let mut kind = put(key, number, None);
    if let CommandKind::PutVersion(put) = &mut kind {
        put.version.size *= 2;
        put.version.part_count = 2;
        put.version.blobs.extend(version(number + 1_000_000).blobs);
    }
    kind
}

fn objects(read: impl Fn(&str) -> Option<VersionRecord>) -> Objects {
    let describe = |key: &str| {
        let version = read(key)?;
        let blobs = version.blobs.iter().map(|blob| blob.data_id).collect();
        Some((key.to_owned(), (blobs, version.tags.is_some())))
    };
    KEYS.into_iter().filter_map(describe).collect()
}

pub(super) fn present(world: &World) -> Objects {
    objects(|key| read::current(&world.kv.snapshot(), Name::new("b", key).unwrap()).unwrap())
}

pub(super) fn viewed(world: &World, second: u64) -> Objects {
    let rows = world.kv.snapshot();
    let view = BucketView::open(&rows, "b", second).unwrap();
    objects(|key| view.object(key).unwrap())
}

/// Lists a view in pages of `max` entries.
fn listed(rows: &impl Reader, second: u64, delimiter: Option<&str>, max: usize) -> Vec<String> {
    let view = BucketView::open(rows, "b", second).unwrap();
    let mut names = Vec::new();
    let mut marker = Some(String::new());
    while let Some(after) = marker {
        let query = list::Query {
            delimiter,
            marker: &after,
            max,
            ..list::Query::default()
        };
        let page = list::run_to_end(|cursor| list::objects(&view, "b", query, cursor)).unwrap();
        names.extend(page.entries.into_iter().map(|entry| match entry {
            list::Listed::Row(object) => object.key,
            list::Listed::CommonPrefix(prefix) => prefix,
        }));
        marker = page.next;
    }
    names
}

pub(super) fn check_view(world: &World, second: u64, expected: &Objects) {
    assert_eq!(viewed(world, second), *expected, "at {second}");
    let mut keys = Vec::from_iter(expected.keys().cloned());
    assert_eq!(listed(&world.kv.snapshot(), second, None, 2), keys);
    for key in keys.iter_mut().filter(|key| key.starts_with("b/")) {
        key.truncate(2);
    }
    keys.dedup();
    assert_eq!(listed(&world.kv.snapshot(), second, Some("/"), 1), keys);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn every_view_shows_the_bucket_as_it_was_and_all_space_returns(
        steps in prop::collection::vec((0..16_u8, 0..KEYS.len(), any::<prop::sample::Index>()), 1..80),
    ) {
        let mut world = with_window(Versioning::Unversioned);
        let mut views = BTreeMap::from([(world.at_ms / 1000, Objects::new())]);
        let mut written_ids = Vec::new();
        for (number, (step, key, choice)) in (1..).zip(steps) {
            let key = KEYS[key];
            let command = match step {
                0..4 => put(key, number, None),
                4 => put_two_blobs(key, number),
                5 | 6 => delete(key, Selector::Current(true), number),
                7 => delete(key, Selector::Null(true), 0),
                8 | 9 if !written_ids.is_empty() => {
                    let (key, id) = *choice.get(&written_ids);
                    delete(key, Selector::Id(id), 0)
                }
                10 => tag(key),
                11 => change_versioning("b", *choice.get(&[Versioning::Enabled, Versioning::Suspended])),
                12 => {
                    expire(&mut world);
                    continue;
                }
                _ => {
                    // The next change or the seal below begins this second.
                    world.at_ms += 1000;
                    views.insert(world.at_ms / 1000, present(&world));
                    continue;
                }
            };
            if let Outcome::Written { version: written } = world.run(command) {
                written_ids.push((key, written.version_id));
            }
        }
        let second = next_second(&mut world);
        views.insert(second, present(&world));
        let oldest_s = state(&world).unwrap().oldest_s;
        prop_assert!(oldest_s <= second.saturating_sub(WINDOW_S).max(1));
        for (second, expected) in views.range(oldest_s..) {
            check_view(&world, *second, expected);
        }
        world.at_ms += 1000 * WINDOW_S;
        expire(&mut world);
        prop_assert_eq!(history_rows(&world), Vec::<Vec<u8>>::new());
        prop_assert_eq!(state(&world).map(|state| (state.rows, state.bytes)), Some((0, 0)));
    }
}

#[test]
fn a_page_reads_a_few_rows_of_each_key_however_often_it_was_overwritten() {
    const OVERWRITES: u64 = 1000;
    let mut world = with_window(Versioning::Unversioned);
    let mut commands = Vec::new();
    for round in 0..OVERWRITES {
        for (number, key) in (round * 10..).zip(KEYS) {
            commands.push((1000 * (round + 1), put(key, number + 1, None)));
        }
    }
    world.run_at(commands);
    for second in [2, OVERWRITES / 2, OVERWRITES] {
        let rows = Counting(world.kv.snapshot(), Cell::new(0));
        assert_eq!(listed(&rows, second, None, 1000), KEYS);
        assert!(rows.1.get() <= KEYS.len() * (2 * STEPS_BEFORE_SEEK + 6));
        assert_eq!(viewed(&world, second)["a"].0, [id((second - 2) * 10 + 1)]);
    }
}

#[test]
fn a_second_that_is_not_sealed_or_has_expired_has_no_view() {
    let mut world = with_window(Versioning::Unversioned);
    let has_view =
        |world: &World, second| BucketView::open(&world.kv.snapshot(), "b", second).is_ok();
    assert!(has_view(&world, 1) && !has_view(&world, 0) && !has_view(&world, 2));
    world.at_ms = 1000 * (WINDOW_S + 5);
    expire(&mut world);
    assert!(!has_view(&world, 4) && has_view(&world, 5));
}

#[test]
fn a_full_history_refuses_what_would_add_an_object_to_it() {
    let mut world = with_window(Versioning::Unversioned);
    world.put("a", 1);
    set_history(&mut world, WINDOW_S, 1);
    next_second(&mut world);
    for command in [
        put("a", 2, None),
        delete("a", Selector::Current(true), 0),
        tag("a"),
    ] {
        assert_eq!(
            world.run(command),
            Outcome::HistoryRefused(HistoryRefusal::Full)
        );
    }
    written(&world.put("c", 3));
    assert_eq!(present(&world)["a"], (vec![id(1)], false));
}

#[test]
fn only_an_operator_ends_a_history_and_the_next_bucket_of_its_name_has_none() {
    let mut world = with_window(Versioning::Unversioned);
    world.put("a", 1);
    let second = next_second(&mut world);
    world.run(delete("a", Selector::Current(true), 0));
    let shorten = CommandKind::ChangeHistory(ChangeHistory {
        bucket: "b".into(),
        window_s: Some(WINDOW_S - 1),
        ..ChangeHistory::default()
    });
    assert_eq!(
        world.run(shorten),
        Outcome::HistoryRefused(HistoryRefusal::WouldShorten)
    );
    let delete_bucket = CommandKind::DeleteBucket(DeleteBucket {
        name: "b".into(),
        ..DeleteBucket::default()
    });
    let refusal = Outcome::HistoryRefused(HistoryRefusal::HasHistory);
    assert_eq!(world.run(delete_bucket.clone()), refusal);

    set_history(&mut world, 0, 0);
    assert_eq!(world.run(delete_bucket.clone()), refusal);
    set_history(&mut world, WINDOW_S, 0);
    assert!(!state(&world).unwrap().has_view(second));
    set_history(&mut world, 0, 0);
    expire(&mut world);
    assert_eq!(world.reclaimed_now(), [id(1)]);
    assert_eq!(state(&world), None);
    assert_eq!(world.run(delete_bucket), Outcome::Done);
}

#[test]
fn a_purged_key_is_absent_from_earlier_views() {
    let mut world = with_window(Versioning::Unversioned);
    world.put("a", 1);
    let second = next_second(&mut world);
    world.put("a", 2);
    let purge = |world: &mut World, rows: &[Vec<u8>]| {
        world.run(CommandKind::PurgeHistory(PurgeHistory {
            bucket: "b".into(),
            rows: rows.to_vec(),
        }));
        world.reclaimed_now()
    };
    let rows = history_rows(&world);
    assert_eq!(
        purge(&mut world, &rows[rows.len() - 1..]),
        [],
        "an undo record shows the blob"
    );
    assert_eq!(purge(&mut world, &rows), [id(1)]);
    assert_eq!(viewed(&world, second), Objects::new());
    assert_eq!(present(&world)["a"].0, [id(2)]);
}

#[test]
fn no_new_bucket_can_take_the_name_of_a_view() {
    let name = "a--at-b--at-20270102t140000z";
    assert_eq!(split_name(name), Some(("a--at-b", "20270102t140000z")));
    for other in [
        "a--at-20270102t1400z",
        "a--at-20270102t140000zz",
        "a--at-2027010xt140000z",
    ] {
        assert_eq!(split_name(other), None);
    }
    let create = CommandKind::CreateBucket(CreateBucket {
        name: name.into(),
        ..CreateBucket::default()
    });
    assert_eq!(
        with_window(Versioning::Unversioned).run(create),
        Outcome::HistoryRefused(HistoryRefusal::NameOfView)
    );
}

#[test]
fn a_new_bucket_has_the_default_window_from_its_creation_unless_it_names_another() {
    let mut world = with_window(Versioning::Unversioned);
    let default = CommandKind::ChangeSettings(Box::new(ChangeSettings {
        default_history_window_s: Some(60),
        ..ChangeSettings::default()
    }));
    assert_eq!(world.run(default), Outcome::Done);
    world.at_ms += 5000;

    for (name, requested_s, window_s) in [("c", None, 60), ("d", Some(5), 5), ("e", Some(0), 0)] {
        let create = CommandKind::CreateBucket(CreateBucket {
            name: name.into(),
            history_window_s: requested_s,
            ..CreateBucket::default()
        });
        assert_eq!(world.run(create), Outcome::Done);

        let rows = world.kv.snapshot();
        let bucket = read::bucket(&rows, name).unwrap().unwrap();
        let oldest_s = view::history(&rows, name).unwrap().map(|it| it.oldest_s);
        assert_eq!(bucket.history_window_s, window_s);
        assert_eq!(oldest_s, (window_s > 0).then_some(bucket.created_ms / 1000));
    }
}
