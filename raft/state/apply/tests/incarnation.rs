use engine::ids::Origin;

use super::*;

/// Starts the next incarnation of node 1.
fn start(world: &mut World, nonce: u64) -> Outcome {
    world.run(CommandKind::StartIncarnation(Box::new(StartIncarnation {
        node: 1,
        nonce,
        ..StartIncarnation::default()
    })))
}

/// Applies a command that core 2 of node 1 proposed as its `number`th.
fn apply(world: &mut World, incarnation: u32, number: u64, kind: CommandKind) -> Option<Outcome> {
    let snapshot = world.kv.snapshot();
    let mut transaction = world.applier.begin(&snapshot);
    world.changes.clear();
    transaction.begin_entry(Stamp::at(5)).unwrap();
    let id = Origin {
        node: 1,
        incarnation,
        core: 2,
    }
    .id(number);
    let outcome = transaction
        .apply(Command::new(id, kind), &mut world.changes)
        .unwrap();
    let batch = transaction.finish();
    world.kv.write(batch).unwrap();
    outcome
}

/// Regression: the first of two PUTs was repeated after its blob had been reclaimed. Apply found the blob neither in a
/// version nor in the reclaim queue, and made it the current object again.
#[test]
fn a_repeated_command_does_not_bring_back_a_blob_whose_bytes_are_gone() {
    let mut world = World::with_bucket(Versioning::Unversioned);
    start(&mut world, 7);
    written(&apply(&mut world, 1, 0, put("k", 1, None)).unwrap());
    written(&apply(&mut world, 1, 1, put("k", 2, None)).unwrap());
    assert_eq!(world.reclaimed_now(), [id(1)]);
    apply(
        &mut world,
        1,
        2,
        CommandKind::Reclaimed(Reclaimed {
            data_ids: vec![id(1)],
            rows: vec![id(1)],
            node: 0,
        }),
    )
    .unwrap();
    for restarted in [false, true] {
        if restarted {
            world.applier.reset();
        }
        assert_eq!(apply(&mut world, 1, 0, put("k", 1, None)), None);
        assert_eq!(
            (world.versions("k").as_str(), world.changes.len()),
            ("2n", 0)
        );
    }
}

#[test]
fn a_command_of_a_superseded_incarnation_is_ignored() {
    let mut world = World::with_bucket(Versioning::Unversioned);
    assert_eq!(
        apply(&mut world, 1, 0, put("k", 1, None)),
        None,
        "the incarnation has not started"
    );
    start(&mut world, 7);
    start(&mut world, 7);
    written(&apply(&mut world, 1, 0, put("k", 1, None)).expect("the incarnation started once"));
    start(&mut world, 8);
    assert_eq!(apply(&mut world, 1, 1, put("k", 2, None)), None);
    written(&apply(&mut world, 2, 0, put("k", 3, None)).unwrap());
    assert_eq!(
        crate::state::read::incarnation(&world.kv.snapshot(), 1)
            .unwrap()
            .unwrap()
            .incarnation,
        2
    );
}

/// The log in such a directory may lack entries that the node has acknowledged.
#[test]
fn an_incarnation_on_an_emptied_or_older_data_directory_is_refused() {
    let mut world = World::new();
    let mut start = |nonce: u64, known: &[u64]| {
        let start = StartIncarnation {
            node: 1,
            nonce,
            known_nonces: known.to_vec(),
            check_known: true,
            member: None,
        };
        world.run(CommandKind::StartIncarnation(Box::new(start)))
    };
    assert_eq!(start(5, &[]), Outcome::Done, "the first start");
    assert_eq!(
        start(5, &[]),
        Outcome::Done,
        "a retry after a lost response"
    );
    assert_eq!(start(6, &[]), Outcome::StartRefused, "emptied");
    assert_eq!(start(7, &[4, 5]), Outcome::Done);
    assert_eq!(start(8, &[5]), Outcome::StartRefused, "an older copy");
}

/// Regression: a version had its request's start time. A PUT with a slow body, or one on a core whose clock had
/// jumped back, made an object look older than the one it replaced, and If-Modified-Since hid it.
#[test]
fn last_modified_goes_back_only_after_a_wrong_clock() {
    for versioning in [
        Versioning::Unversioned,
        Versioning::Enabled,
        Versioning::Suspended,
    ] {
        let mut world = World::with_bucket(versioning);
        let mut times = Vec::new();
        for (number, at_ms) in [
            (1, 1000),
            (2, 900),
            (3, 1000),
            (4, 1200),
            (5, 0),
            (6, 900_000),
            (7, 1300),
        ] {
            world.at_ms = at_ms;
            times.push(written(&world.put("k", number)).modified_ms);
            world.applier.reset();
        }
        assert_eq!(times, [1000, 1000, 1000, 1200, 1200, 900_000, 1300]);
    }
}
