//! Tests that a write is executed only under the authority that allowed it.

use super::*;
use crate::state::read;
use crate::state::record::{KeyPair, PublicAccessBlock, Tag, Tags};

/// A cluster of this generation with the buckets `b` and `source`, and the key `app`.
fn cluster(generation: u32) -> World {
    let mut world = World::new();
    world.start(
        1,
        MemberRecord {
            generation,
            ..MemberRecord::default()
        },
    );
    run_as(&mut world, 1, create_bucket("b"));
    run_as(&mut world, 2, create_bucket("source"));
    run_as(&mut world, 3, create_key());
    world
}

/// Executes a command with an id of its own, which must succeed.
fn run_as(world: &mut World, number: u64, kind: CommandKind) {
    let snapshot = world.kv.snapshot();
    let mut transaction = world.applier.begin(&snapshot);
    transaction.begin_entry(Stamp::at(world.at_ms)).unwrap();
    let outcome = transaction
        .apply(Command::new(id(number), kind), &mut Vec::new())
        .unwrap();
    assert_eq!(outcome, Some(Outcome::Done));
    world.kv.write(transaction.finish()).unwrap();
}

fn create_bucket(name: &str) -> CommandKind {
    CommandKind::CreateBucket(CreateBucket {
        name: name.into(),
        ..CreateBucket::default()
    })
}

fn change_bucket(name: &str, setting: Setting) -> CommandKind {
    CommandKind::ChangeBucket(ChangeBucket {
        name: name.into(),
        setting: Some(setting),
    })
}

fn create_key() -> CommandKind {
    let new = KeyRecord {
        name: "app".into(),
        pairs: vec![KeyPair::default()],
        ..KeyRecord::default()
    };
    CommandKind::ChangeKey(Box::new(ChangeKey {
        name: "app".into(),
        old: None,
        new: Some(new),
        revoked: Vec::new(),
    }))
}

fn revoke_key() -> CommandKind {
    CommandKind::ChangeKey(Box::new(ChangeKey {
        name: "app".into(),
        old: None,
        new: None,
        revoked: Vec::new(),
    }))
}

/// The authority of a copy by `app` from `source` to `b`, by the current rows.
fn authority(world: &World) -> Authority {
    let rows = world.kv.snapshot();
    let [bucket, source] =
        ["b", "source"].map(|name| read::bucket(&rows, name).unwrap().unwrap().access_version);
    let key = read::keys(&rows).unwrap().remove(0);
    Authority {
        has_session_policy: false,
        requester: None,
        member_key: None,
        caller: None,
        keys: vec![AccessVersion {
            name: key.name,
            version: key.access_version,
        }],
        bucket,
        source: Some(AccessVersion {
            name: "source".into(),
            version: source,
        }),
        expires_ms: None,
    }
}

#[test]
fn a_write_is_handed_back_with_its_blob_if_a_record_that_allowed_it_has_changed() {
    let delete_bucket = CommandKind::DeleteBucket(DeleteBucket {
        name: "b".into(),
        ..DeleteBucket::default()
    });
    let block = PublicAccessBlock {
        block_acls: true,
        ..PublicAccessBlock::default()
    };
    let tags = Tags {
        all: vec![Tag {
            key: "a".into(),
            value: "b".into(),
        }],
    };
    for (between, is_stale) in [
        (vec![], false),
        (vec![change_bucket("b", Setting::LegacyTags(tags))], false),
        (
            vec![change_bucket("b", Setting::Policy(String::new()))],
            false,
        ),
        (
            vec![change_bucket("b", Setting::Policy("deny".into()))],
            true,
        ),
        (
            vec![change_bucket("b", Setting::PublicAccessBlock(block))],
            true,
        ),
        (
            vec![change_bucket("source", Setting::Policy("deny".into()))],
            true,
        ),
        (vec![delete_bucket, create_bucket("b")], true),
        (vec![revoke_key()], true),
        (vec![revoke_key(), create_key()], true),
    ] {
        // The applier's caches must give the same result as its rows.
        for restarts in [false, true] {
            let mut world = cluster(8);
            let write = put("k", 1, None).under(authority(&world));
            for (number, kind) in (10..).zip(between.clone()) {
                run_as(&mut world, number, kind);
            }
            if restarts {
                world.applier.reset();
            }
            let outcome = world.run(write);
            assert_eq!(
                outcome == Outcome::Stale(Box::new(put("k", 1, None))),
                is_stale,
                "{between:?}"
            );
            assert_eq!(world.versions("k").is_empty(), is_stale);
            assert_eq!(world.reclaimed_now(), []);
        }
    }
}

#[test]
fn a_write_is_refused_once_a_quorum_of_clocks_has_passed_the_expiry_of_its_credentials() {
    let mut world = cluster(8);
    let authority = Authority {
        expires_ms: Some(5000),
        ..authority(&world)
    };
    let early = Stamp {
        passed_ms: 4999,
        ..Stamp::at(9000)
    };
    let outcome = world.run_stamped(early, put("k", 1, None).under(authority.clone()));
    assert!(matches!(outcome, Some(Outcome::Written { .. })));
    world.at_ms = 5000;
    assert_eq!(
        world.run(put("k", 2, None).under(authority)),
        Outcome::CredentialsExpired
    );
    assert_eq!(world.reclaimed_now(), [id(2)]);
}

#[test]
fn records_get_no_access_version_while_a_member_would_not_store_it() {
    let mut world = cluster(7);
    run_as(
        &mut world,
        10,
        change_bucket("b", Setting::Policy("deny".into())),
    );
    let authority = authority(&world);
    assert_eq!([authority.bucket, authority.keys[0].version], [None, None]);
}

/// Regression: a revoked administrator's request, which had waited for an issuer, created a role.
#[test]
fn an_admin_command_needs_its_key_or_its_member_and_ignores_the_policy_of_its_bucket() {
    let watch = CommandKind::WatchBucket(WatchBucket {
        bucket: "b".into(),
        lease_ms: 1000,
        is_resumable: true,
    });
    let stale = Outcome::Stale(Box::new(watch.clone()));
    let mut world = cluster(9);
    let of_key = Authority {
        keys: authority(&world).keys,
        ..Authority::default()
    };
    let of_stranger = Authority {
        member_key: Some(vec![7; 32]),
        ..Authority::default()
    };
    let command = watch.clone().under(of_key);
    assert_eq!(command.generation(), 9);
    assert_eq!(world.run(command.clone()), Outcome::Done);
    run_as(&mut world, 10, revoke_key());
    assert_eq!(world.run(command), stale);
    assert_eq!(world.run(watch.under(of_stranger)), stale);
}
