use super::*;
use crate::state::record::{MemberRecord, MemberState, SigningRecord};

/// Joins node `node` with token `token`, which expires at 5000.
fn join(world: &mut World, token: u64, node: u64, name: &str) -> Outcome {
    let member = MemberRecord {
        node_id: id(node),
        name: name.into(),
        ..MemberRecord::default()
    };
    let token_id = id(token);
    let replaces = None;
    world.run(CommandKind::Join(Box::new(Join {
        token_id,
        expires_ms: 5000,
        member: Some(member),
        replaces,
        ..Join::default()
    })))
}

#[test]
fn a_node_takes_the_place_and_the_name_of_the_member_that_it_replaces() {
    let mut world = World::new();
    join(&mut world, 1, 10, "a");
    let mut replace = |token: u64, node: u64, replaced: u64| {
        let member = Some(MemberRecord {
            node_id: id(node),
            name: "a".into(),
            ..MemberRecord::default()
        });
        let replaces = Some(id(replaced));
        world.run(CommandKind::Join(Box::new(Join {
            token_id: id(token),
            expires_ms: 5000,
            member,
            replaces,
            ..Join::default()
        })))
    };
    assert_eq!(
        replace(2, 11, 12),
        Outcome::JoinRefused(JoinRefusal::ReplacesNonMember)
    );
    assert_eq!(replace(2, 11, 10), Outcome::Joined { number: 2 });
    assert_eq!(
        replace(3, 12, 10),
        Outcome::JoinRefused(JoinRefusal::ReplacesNonMember),
        "it has been replaced"
    );
    let states = crate::state::read::members(&world.kv.snapshot()).unwrap();
    let states: Vec<MemberState> = states.iter().map(|member| member.record.state()).collect();
    assert_eq!(states, [MemberState::Removed, MemberState::Joining]);
}

#[test]
fn a_token_admits_one_node_once_and_in_time() {
    let mut world = World::new();
    assert_eq!(join(&mut world, 1, 10, "a"), Outcome::Joined { number: 1 });
    assert_eq!(
        join(&mut world, 1, 10, "a"),
        Outcome::Joined { number: 1 },
        "a retry after a lost response"
    );
    assert_eq!(
        join(&mut world, 1, 11, "b"),
        Outcome::JoinRefused(JoinRefusal::TokenUsed)
    );
    assert_eq!(
        join(&mut world, 2, 11, "a"),
        Outcome::JoinRefused(JoinRefusal::NameTaken)
    );
    assert_eq!(
        join(&mut world, 2, 11, "b"),
        Outcome::Joined { number: 2 },
        "a refusal does not use it up"
    );
    world.at_ms = 5000;
    assert_eq!(
        join(&mut world, 3, 12, "c"),
        Outcome::JoinRefused(JoinRefusal::TokenExpired)
    );
}

#[test]
fn a_members_state_changes_only_from_the_expected_one_and_its_number_is_never_given_out_again() {
    let mut world = World::new();
    join(&mut world, 1, 10, "a");
    serve(&mut world, 1, 0);
    let change = |world: &mut World, from: MemberState, to: MemberState| {
        world.run(CommandKind::ChangeMember(ChangeMember {
            number: 1,
            from: from.into(),
            to: to.into(),
        }))
    };
    let active = MemberState::Active;
    let out = MemberState::Out;
    let removed = MemberState::Removed;
    assert_eq!(change(&mut world, active, out), Outcome::Done);
    assert_eq!(change(&mut world, active, out), Outcome::RecordChanged);
    assert_eq!(change(&mut world, out, removed), Outcome::Done);
    assert_eq!(change(&mut world, removed, active), Outcome::RecordChanged);
    assert_eq!(
        join(&mut world, 2, 10, "a"),
        Outcome::JoinRefused(JoinRefusal::Removed)
    );
    assert_eq!(
        join(&mut world, 3, 11, "a"),
        Outcome::Joined { number: 2 },
        "its name is free"
    );
}

/// Starts a member with a root credential.
fn serve(world: &mut World, node: u32, credential: u64) {
    let signing = Some(SigningRecord {
        credential,
        region: "r".into(),
        is_stretched: false,
    });
    let member = Some(MemberRecord {
        signing,
        ..MemberRecord::default()
    });
    world.run(CommandKind::StartIncarnation(Box::new(StartIncarnation {
        node,
        nonce: 1,
        member,
        ..StartIncarnation::default()
    })));
}

/// A request of node `node` with the one-byte key `key`.
fn request(token: u64, node: u64, key: u8) -> Join {
    let name = node.to_string();
    let public_key = vec![key];
    let member = Some(MemberRecord {
        node_id: id(node),
        name,
        public_key,
        ..MemberRecord::default()
    });
    Join {
        token_id: id(token),
        expires_ms: 5000,
        member,
        ..Join::default()
    }
}

/// Regression: with a used token and a member's id, an attacker could obtain that member's certificate.
#[test]
fn a_members_id_is_admitted_only_with_its_key() {
    let mut world = World::new();
    let mut join =
        |token, node, key| world.run(CommandKind::Join(Box::new(request(token, node, key))));
    assert_eq!(join(1, 10, 1), Outcome::Joined { number: 1 });
    assert_eq!(join(1, 10, 9), Outcome::JoinRefused(JoinRefusal::TokenUsed));
    assert_eq!(join(2, 10, 9), Outcome::JoinRefused(JoinRefusal::IdTaken));
    assert_eq!(
        join(2, 10, 1),
        Outcome::Joined { number: 1 },
        "a retry with a new token"
    );
    assert_eq!(join(2, 11, 2), Outcome::JoinRefused(JoinRefusal::TokenUsed));
}

#[test]
fn the_tokens_and_commands_of_a_removed_member_are_refused() {
    let mut world = World::with_bucket(Versioning::Unversioned);
    let from = |proposer| Stamp {
        proposer,
        ..Stamp::at(1000)
    };
    world.run(CommandKind::Join(Box::new(request(1, 10, 1))));
    assert!(world.run_stamped(from(1), put("k", 1, None)).is_some());
    let replacement = Join {
        replaces: Some(id(10)),
        issuer: vec![1],
        force: true,
        ..request(2, 11, 2)
    };
    assert_eq!(
        world.run(CommandKind::Join(Box::new(replacement))),
        Outcome::Joined { number: 2 }
    );
    let late = Join {
        issuer: vec![1],
        ..request(3, 12, 3)
    };
    assert_eq!(
        world.run(CommandKind::Join(Box::new(late))),
        Outcome::JoinRefused(JoinRefusal::IssuerRemoved)
    );
    for (proposer, is_executed) in [(1, false), (7, false), (2, true)] {
        assert_eq!(
            world
                .run_stamped(from(proposer), put("k", 2, None))
                .is_some(),
            is_executed
        );
    }
}

#[test]
fn the_root_credential_changes_once_all_members_have_the_new_one() {
    let mut world = World::new();
    for (node, credential, agreed) in [(1, 5, 5), (2, 6, 5), (3, 6, 5), (1, 6, 6)] {
        serve(&mut world, node, credential);
        let row: Option<SigningRecord> =
            crate::state::read::record(&world.kv.snapshot(), key::SIGNING).unwrap();
        assert_eq!(row.unwrap().credential, agreed);
    }
}

/// Starts a member of this generation with a legacy fingerprint.
fn serve_at(world: &mut World, node: u32, generation: u32, credential: u64) {
    let member = MemberRecord {
        generation,
        signing: Some(SigningRecord {
            credential,
            ..SigningRecord::default()
        }),
        ..MemberRecord::default()
    };
    world.run(CommandKind::StartIncarnation(Box::new(StartIncarnation {
        node,
        nonce: 1,
        member: Some(member),
        ..StartIncarnation::default()
    })));
}

#[test]
fn a_legacy_fingerprint_is_converted_in_every_record_that_has_it() {
    use crate::state::command::ConvertFingerprint;
    use crate::state::read;

    let mut world = World::new();
    for (node, credential) in [(1, 5), (2, 5), (3, 6)] {
        serve_at(&mut world, node, crate::limits::GENERATION, credential);
    }

    // The second command finds nothing to convert.
    for fingerprint in [50, 51] {
        let node = 1;
        let command = ConvertFingerprint { node, fingerprint };
        world.run(CommandKind::ConvertFingerprint(command));
    }

    let rows = world.kv.snapshot();
    let members = read::members(&rows).unwrap().into_iter();
    let agreed: Option<SigningRecord> = read::record(&rows, key::SIGNING).unwrap();
    let signings = members.map(|member| member.record.signing).chain([agreed]);
    let fingerprints: Vec<(u64, bool)> = signings
        .flatten()
        .map(|signing| (signing.credential, signing.is_stretched))
        .collect();
    assert_eq!(
        fingerprints,
        [(50, true), (50, true), (6, false), (50, true)]
    );
}
