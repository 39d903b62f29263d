//! Tests of rewinds: what they compare, whose changes they leave alone, the views that they hold, and what a thief can
//! do.

use super::views::{
    KEYS, WINDOW_S, expire, history_rows, next_second, present, set_history, state, tag, viewed,
    with_window,
};
use super::*;
use crate::state::catalog::history::changes::{Effect, KeyChange};
use crate::state::catalog::history::difference::DifferenceKind;
use crate::state::catalog::history::rewind::KeyOutcome;
use crate::state::catalog::history::view::BucketView;
use crate::state::record::{
    CallerKind, Checksum, ChecksumType, DroppedSpan, Lifecycle, LifecycleRule, RewindRecord,
    RewindState,
};

/// Seals the next second, and returns a rewind that an operator on a node would start after a preview at that second.
fn new_rewind(world: &mut World, to_s: u64) -> RewindRecord {
    let started_s = next_second(world);
    RewindRecord {
        id: id(started_s),
        to_s,
        started_s,
        caller: Some(Caller::new(CallerKind::RewindOnNode, "")),
        ..RewindRecord::default()
    }
}

fn save(rewind: &RewindRecord) -> SaveRewind {
    SaveRewind {
        bucket: "b".into(),
        rewind: rewind.clone(),
        ..SaveRewind::default()
    }
}

fn start(world: &mut World, rewind: &RewindRecord) -> Outcome {
    world.run(CommandKind::SaveRewind(Box::new(SaveRewind {
        is_new: true,
        ..save(rewind)
    })))
}

fn end(world: &mut World, rewind: &RewindRecord, state: RewindState) {
    let mut save = save(rewind);
    save.rewind.set_state(state);
    assert_eq!(
        world.run(CommandKind::SaveRewind(Box::new(save))),
        Outcome::Done
    );
}

fn rewind_keys(world: &mut World, rewind: &RewindRecord, keys: &[&str], number: u64) -> Outcome {
    let keys = keys.iter().map(|key| KeyToRewind {
        key: (*key).to_owned(),
        version_id: id(number),
    });
    world.run(CommandKind::RewindKeys(RewindKeys {
        bucket: "b".into(),
        rewind_id: rewind.id,
        keys: keys.collect(),
    }))
}

/// Runs a whole rewind, which begins with the next second. Its versions get the id `number`.
pub(super) fn rewind_to(world: &mut World, to_s: u64, number: u64) {
    let rewind = new_rewind(world, to_s);
    assert_eq!(start(world, &rewind), Outcome::Done);
    rewind_keys(world, &rewind, &KEYS, number);
    end(world, &rewind, RewindState::Finished);
}

/// Runs a write of a client with this key, under the bucket's present policy.
fn run_as(world: &mut World, key_name: &str, write: CommandKind) {
    let bucket = crate::state::read::bucket(&world.kv.snapshot(), "b").unwrap();
    let command = write.under(Authority {
        bucket: bucket.unwrap().access_version,
        caller: Some(Box::new(Caller::new(CallerKind::Key, key_name))),
        ..Authority::default()
    });
    assert!(!matches!(world.run(command), Outcome::Stale(_)));
}

/// Returns a world in which the key `a` was overwritten, and the second before that.
fn after_an_overwrite() -> (World, u64) {
    let mut world = with_window(Versioning::Unversioned);
    world.put("a", 1);
    let to_s = next_second(&mut world);
    world.put("a", 2);
    (world, to_s)
}

fn has_view_after_the_window(world: &mut World, second: u64) -> bool {
    world.at_ms += 10_000 * WINDOW_S;
    expire(world);
    state(world).unwrap().has_view(second)
}

fn expiration_rule() -> CommandKind {
    let rule = LifecycleRule {
        id: "all".into(),
        is_enabled: true,
        date_ms: Some(0),
        ..LifecycleRule::default()
    };
    CommandKind::ChangeBucket(ChangeBucket {
        name: "b".into(),
        setting: Some(Setting::Lifecycle(Lifecycle {
            rules: vec![rule],
            ..Lifecycle::default()
        })),
    })
}

fn changes(world: &World) -> Vec<(Effect, String)> {
    let undo_records = world.all_rows().into_iter().filter_map(|(row, value)| {
        let RowKey::UndoRecord(name, second) = key::decode(&row).unwrap() else {
            return None;
        };
        KeyChange::of_undo_record(name.key(), second, &value).unwrap()
    });
    Vec::from_iter(undo_records.map(|change| (change.effect, change.caller.to_string())))
}

#[test]
fn a_rewind_sees_only_differences_and_those_include_the_checksum() {
    let mut world = with_window(Versioning::Unversioned);
    for (number, key) in (1..).zip(&KEYS[..4]) {
        world.put(key, number);
    }
    let to_s = next_second(&mut world);
    world.run(delete("a", Selector::Current(true), 0));
    world.put("c", 12);
    let other_checksum = engine::hash::Checksum::of(engine::hash::ChecksumAlgorithm::Crc32, b"");
    let other_checksum = Checksum::new(&other_checksum, ChecksumType::FullObject);
    for (key, md5, checksum) in [("b0", 4, None), ("b/1", 2, Some(other_checksum))] {
        let mut same_md5 = put(key, 20 + md5, None);
        if let CommandKind::PutVersion(put) = &mut same_md5 {
            put.version.md5 = id(md5);
            put.version.checksum = checksum;
        }
        world.run(same_md5);
    }
    let mut rewind = new_rewind(&mut world, to_s);
    world.run(tag("b/2"));
    world.put("new since the preview", 30);

    let rows = world.kv.snapshot();
    let view = BucketView::open(&rows, "b", to_s).unwrap();
    let (differences, next) = view.differences(&rewind).unwrap();
    let found = differences
        .iter()
        .map(|it| (it.key.as_str(), it.kind, it.overtaken_by.is_some()));
    assert_eq!(
        Vec::from_iter(found),
        [
            ("a", DifferenceKind::Deleted, false),
            ("b/1", DifferenceKind::Changed, false),
            ("b/2", DifferenceKind::Changed, true),
            ("c", DifferenceKind::Created, false),
        ]
    );
    assert_eq!(next, None);

    rewind.keeps_new = true;
    rewind.after = "b/1".into();
    assert_eq!(view.differences(&rewind).unwrap().0, differences[2..3]);
}

#[test]
fn a_rewind_overrules_a_lifecycle_rule_but_not_a_client_within_the_same_second() {
    for is_written_again in [false, true] {
        let mut world = with_window(Versioning::Unversioned);
        world.run(expiration_rule());
        world.put("a", 1);
        let to_s = next_second(&mut world);
        let rewind = new_rewind(&mut world, to_s);
        start(&mut world, &rewind);

        world.run(CommandKind::Expire(Box::new(Expire {
            bucket: "b".into(),
            key: "a".into(),
            id: id(1),
            was_current: true,
            seen_ms: u64::MAX,
            ..Expire::default()
        })));
        let last_change = changes(&world).pop().unwrap();
        assert_eq!(
            last_change,
            (Effect::Deleted, "lifecycle rule \"all\"".into())
        );

        let mut expected = KeyOutcome::Restored;
        if is_written_again {
            world.put("a", 2);
            expected = KeyOutcome::Overtaken;
        }
        assert_eq!(
            rewind_keys(&mut world, &rewind, &["a"], 3),
            Outcome::Rewound(vec![expected])
        );
        assert_eq!(viewed(&world, rewind.started_s)["a"].0, [id(1)]);
    }
}

#[test]
fn a_view_is_held_until_its_rewind_succeeds_whatever_other_rewinds_do() {
    let (mut world, to_s) = after_an_overwrite();
    let mut failing = new_rewind(&mut world, to_s);
    start(&mut world, &failing);
    assert_eq!(
        start(&mut world, &failing),
        Outcome::HistoryRefused(HistoryRefusal::RewindRunning)
    );
    failing.failed = 1;
    end(&mut world, &failing, RewindState::Finished);

    // A thief completes a rewind of no keys to the same view, and one of all keys to a later view.
    let mut narrow = new_rewind(&mut world, to_s);
    narrow.prefix = "nothing".into();
    start(&mut world, &narrow);
    end(&mut world, &narrow, RewindState::Finished);
    rewind_to(&mut world, narrow.started_s, 3);
    assert!(has_view_after_the_window(&mut world, to_s));

    rewind_to(&mut world, to_s, 4);
    assert!(!has_view_after_the_window(&mut world, to_s));
    assert_eq!(present(&world)["a"].0, [id(1)]);
}

#[test]
fn a_cancelled_rewind_holds_its_view_until_it_is_given_up() {
    let (mut world, to_s) = after_an_overwrite();
    let rewind = new_rewind(&mut world, to_s);
    start(&mut world, &rewind);
    end(&mut world, &rewind, RewindState::Cancelled);
    assert!(has_view_after_the_window(&mut world, to_s));

    let drop = CommandKind::DropHistory(DropHistory {
        bucket: "b".into(),
        span: DroppedSpan {
            after_s: to_s - 1,
            until_s: to_s,
        },
        rows: history_rows(&world),
    });
    assert_eq!(
        world.run(drop),
        Outcome::HistoryRefused(HistoryRefusal::ViewIsHeld)
    );

    world.run(CommandKind::SaveRewind(Box::new(SaveRewind {
        gives_up: true,
        ..save(&rewind)
    })));
    assert!(!has_view_after_the_window(&mut world, to_s));
}

#[test]
fn the_rewinds_of_a_thief_neither_release_a_held_view_nor_prevent_a_rewind_on_a_node() {
    let (mut world, to_s) = after_an_overwrite();
    let operators = new_rewind(&mut world, to_s);
    start(&mut world, &operators);
    end(&mut world, &operators, RewindState::Cancelled);

    let mut refusals = 0;
    for number in 0..10 {
        let thiefs = RewindRecord {
            id: id(1000 + number),
            prefix: format!("x{number}"),
            caller: Some(Caller::new(CallerKind::RewindByKey, "thief")),
            ..operators.clone()
        };
        match start(&mut world, &thiefs) {
            Outcome::Done => end(&mut world, &thiefs, RewindState::Cancelled),
            Outcome::HistoryRefused(HistoryRefusal::TooManyHeldViews) => refusals += 1,
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(refusals, 3);

    let succeeding = RewindRecord {
        id: id(1500),
        caller: Some(Caller::new(CallerKind::RewindByKey, "thief")),
        ..operators.clone()
    };
    assert_eq!(start(&mut world, &succeeding), Outcome::Done);
    end(&mut world, &succeeding, RewindState::Finished);

    let another = RewindRecord {
        id: id(2000),
        prefix: "a".into(),
        ..operators.clone()
    };
    assert_eq!(start(&mut world, &another), Outcome::Done);
    end(&mut world, &another, RewindState::Finished);
    assert!(has_view_after_the_window(&mut world, to_s));
}

#[test]
fn only_a_rewind_from_a_node_passes_a_full_history_and_only_a_node_raises_the_limit() {
    let full = KeyOutcome::Refused(Outcome::HistoryRefused(HistoryRefusal::Full));
    for (kind, expected) in [
        (CallerKind::RewindByKey, full),
        (CallerKind::RewindOnNode, KeyOutcome::Restored),
    ] {
        let (mut world, to_s) = after_an_overwrite();
        set_history(&mut world, WINDOW_S, 1);
        for limit_bytes in [0, 2] {
            let raise = CommandKind::ChangeHistory(ChangeHistory {
                bucket: "b".into(),
                limit_bytes: Some(limit_bytes),
                ..ChangeHistory::default()
            });
            assert_eq!(
                world.run(raise),
                Outcome::HistoryRefused(HistoryRefusal::WouldRaiseLimit)
            );
        }

        let mut rewind = new_rewind(&mut world, to_s);
        rewind.caller = Some(Caller::new(kind, ""));
        start(&mut world, &rewind);
        assert_eq!(
            rewind_keys(&mut world, &rewind, &["a"], 3),
            Outcome::Rewound(vec![expected])
        );
    }
}

#[test]
fn a_harmful_setting_stops_a_rewind_unless_the_operator_has_seen_that_very_change() {
    let refusal = Outcome::HistoryRefused(HistoryRefusal::SettingsChanged);
    let (mut world, to_s) = after_an_overwrite();
    run_as(&mut world, "thief", expiration_rule());
    let changed_ms = world.at_ms;

    let mut rewind = new_rewind(&mut world, to_s);
    assert_eq!(start(&mut world, &rewind), refusal);
    rewind.accepted_settings_ms = changed_ms;
    assert_eq!(start(&mut world, &rewind), Outcome::Done);

    let mut other_rule = expiration_rule();
    if let CommandKind::ChangeBucket(change) = &mut other_rule
        && let Some(Setting::Lifecycle(lifecycle)) = &mut change.setting
    {
        lifecycle.revision = 1;
    }
    run_as(&mut world, "thief", other_rule);
    assert_eq!(rewind_keys(&mut world, &rewind, &["a"], 3), refusal);
}

#[test]
fn the_history_names_the_caller_of_each_change_until_a_purge() {
    let mut world = with_window(Versioning::Unversioned);
    run_as(&mut world, "app", put("a", 1, None));
    let to_s = next_second(&mut world);
    run_as(&mut world, "thief", put("a", 2, None));
    next_second(&mut world);
    run_as(&mut world, "thief", delete("a", Selector::Current(true), 0));
    rewind_to(&mut world, to_s, 3);

    assert_eq!(
        changes(&world),
        [
            (Effect::Created, "key app".into()),
            (Effect::Overwritten, "key thief".into()),
            (Effect::Deleted, "key thief".into()),
            (Effect::Created, "a rewind on a node".into()),
        ]
    );

    world.run(CommandKind::PurgeHistory(PurgeHistory {
        bucket: "b".into(),
        rows: history_rows(&world),
    }));
    assert_eq!(changes(&world), []);
}

#[test]
fn dropping_a_span_frees_the_junk_and_keeps_the_objects_from_before() {
    let (mut world, after_s) = after_an_overwrite();
    for number in [3, 4] {
        next_second(&mut world);
        world.put("a", number);
    }
    let until_s = next_second(&mut world);

    world.run(CommandKind::DropHistory(DropHistory {
        bucket: "b".into(),
        span: DroppedSpan { after_s, until_s },
        rows: history_rows(&world),
    }));

    assert_eq!(world.reclaimed_now(), [id(2), id(3)]);
    assert_eq!(viewed(&world, after_s)["a"].0, [id(1)]);
    assert!(BucketView::open(&world.kv.snapshot(), "b", after_s + 1).is_err());
}
