//! Tests that the cost of a command does not depend on the history of its key or bucket.

use std::cell::Cell;

use super::*;
use crate::state::kv::{Slice, Visit};

/// Counts the rows and tombstones that are read.
pub(super) struct Counting<R>(pub R, pub Cell<usize>);

impl<R: Reader> Reader for Counting<R> {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>> {
        self.1.set(self.1.get() + 1);
        self.0.get(key)
    }

    fn scan_with_tombstones(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<()> {
        self.0.scan_with_tombstones(start, end, &mut |key, value| {
            self.1.set(self.1.get() + 1);
            visit(key, value)
        })
    }
}

/// Executes a command, which may read only a few rows.
pub(super) fn run_bounded(world: &mut World, kind: CommandKind) -> Outcome {
    let reader = Counting(world.kv.snapshot(), Cell::new(0));
    let mut transaction = world.applier.begin(&reader);
    world.changes.clear();
    let outcome = transaction
        .apply(Command::new([0; 16], kind), &mut world.changes)
        .unwrap()
        .unwrap();
    world.kv.write(transaction.finish()).unwrap();
    assert!(
        reader.1.get() <= 12,
        "{} rows read for {outcome:?}",
        reader.1.get()
    );
    outcome
}

fn with_versions(count: u64) -> World {
    let mut world = World::with_bucket(Versioning::Enabled);
    world.run_all((1..=count).map(|number| put("k", number, None)).collect());
    world
}

fn remove(world: &mut World, numbers: impl IntoIterator<Item = u64>) {
    for number in numbers {
        let outcome = run_bounded(world, delete("k", Selector::Id(id(number)), 0));
        assert!(matches!(outcome, Outcome::Deleted { existed: true, .. }));
    }
}

fn fence(number: u64) -> CommandKind {
    CommandKind::ChangeBucket(ChangeBucket {
        name: "b".into(),
        setting: Some(Setting::DeleteFence(id(number))),
    })
}

fn delete_bucket(fence: u64) -> CommandKind {
    CommandKind::DeleteBucket(DeleteBucket {
        name: "b".into(),
        fence: Some(id(fence)),
        uploads: Vec::new(),
    })
}

/// Deleting newest first was quadratic: each delete stepped over the tombstones of all earlier ones.
#[test]
fn versions_and_then_their_bucket_are_deleted_in_any_order() {
    let orders: [Vec<u64>; 3] = [
        (1..=100).rev().collect(),
        (1..=100).collect(),
        (2..=100).chain([1]).collect(),
    ];
    for order in orders {
        let mut world = with_versions(100);
        remove(&mut world, order);
        world.run(fence(1));
        assert_eq!(run_bounded(&mut world, delete_bucket(1)), Outcome::Done);
        assert_eq!(world.rows(key::TAG_VERSION), 0);
    }
}

#[test]
fn a_repeated_complete_skips_deleted_versions() {
    let mut world = with_versions(100);
    remove(&mut world, 2..100);
    let complete = CompleteUpload {
        bucket: "b".into(),
        key: "k".into(),
        ..Default::default()
    };
    assert_eq!(
        run_bounded(&mut world, CommandKind::CompleteUpload(Box::new(complete))),
        Outcome::NoSuchUpload
    );
}

#[test]
fn versions_stored_without_links_mix_with_linked_ones() {
    let mut world = World::with_bucket(Versioning::Enabled);
    let mut batch = Batch::default();
    let name = Name::new("b", "k").unwrap();
    (1..100).for_each(|number| batch.put(name.version(id(number)), version(number).to_row()));
    batch.put(name.newest(), version(100).to_row());
    world.kv.write(batch).unwrap();
    run_bounded(&mut world, put("k", 101, None));
    remove(
        &mut world,
        (1..40).chain([99, 100, 101]).chain((42..99).rev()),
    );
    assert_eq!(world.versions("k"), "41 40");
}

#[test]
fn a_write_after_the_emptiness_check_keeps_the_bucket() {
    let upload = UploadRecord {
        bucket: "b".into(),
        key: "k".into(),
        ..Default::default()
    };
    let upload = CommandKind::CreateUpload(Box::new(CreateUpload { upload }));
    for write in [
        put("k", 1, None),
        delete("k", Selector::Current(true), 1),
        upload,
    ] {
        let outcomes = with_versions(0).run_all(vec![fence(1), write, fence(2), delete_bucket(1)]);
        assert_eq!(outcomes[3], Outcome::FenceCleared);
    }
    assert_eq!(
        with_versions(0).run_all(vec![fence(1), fence(2), delete_bucket(1)])[2],
        Outcome::Done
    );
}

#[test]
fn a_version_id_that_the_client_knows_is_kept_or_the_write_is_refused() {
    let known = |number| {
        put(
            "k",
            number,
            Some(Precondition {
                keeps_version_id: true,
                ..Default::default()
            }),
        )
    };
    let mut world = with_versions(1);
    assert_eq!(written(&world.run(known(5))).version_id, id(5));
    assert_eq!(world.run(known(4)), Outcome::VersionIdUnusable);
    assert_eq!(world.reclaimed_now(), [id(4)]);
    world.run(change_versioning("b", Versioning::Suspended));
    assert_eq!(world.run(known(6)), Outcome::VersionIdUnusable);
}
