//! Tests of the cluster's generation, the rotation of the CA, and recovery.

use super::*;
use crate::state::cluster::recovery;
use crate::state::read;
use crate::state::record::{CaPhase, CaRecord, MemberState};

impl World {
    fn start_with(&mut self, node: u32, generation: u32) -> Outcome {
        let member = Some(MemberRecord {
            node_id: id(node.into()),
            name: node.to_string(),
            generation,
            ..Default::default()
        });
        let nonce = generation.into();
        self.run(CommandKind::StartIncarnation(Box::new(StartIncarnation {
            node,
            nonce,
            member,
            ..Default::default()
        })))
    }

    fn generation(&self) -> u32 {
        read::settings(&self.kv.snapshot()).unwrap().generation()
    }

    fn join_with(&mut self, token: u64, member: MemberRecord, join: Join) -> Outcome {
        self.run(CommandKind::Join(Box::new(Join {
            token_id: id(token),
            expires_ms: u64::MAX,
            member: Some(member),
            ..join
        })))
    }

    fn ca(&self) -> CaRecord {
        read::ca(&self.kv.snapshot()).unwrap()
    }

    fn step(&mut self, node: u32, round: u32, step: CaStep) -> Outcome {
        self.run(CommandKind::ChangeCa(ChangeCa {
            step: Some(step),
            round,
            node,
        }))
    }

    /// Lets these members complete the current phase, and returns the phase after that.
    fn complete(&mut self, nodes: &[u32]) -> CaPhase {
        let CaRecord { round, phase, .. } = self.ca();
        nodes.iter().for_each(|node| {
            assert_eq!(
                self.step(*node, round, CaStep::Complete(phase)),
                Outcome::Done
            )
        });
        self.ca().phase()
    }

    fn expel(&mut self, number: u32) {
        let from = MemberState::Active.into();
        let to = MemberState::Removed.into();
        assert_eq!(
            self.run(CommandKind::ChangeMember(ChangeMember { number, from, to })),
            Outcome::Done
        );
    }
}

fn new_node(number: u64, generation: u32) -> MemberRecord {
    MemberRecord {
        node_id: id(number),
        name: number.to_string(),
        generation,
        ..MemberRecord::default()
    }
}

#[test]
fn the_generation_is_the_lowest_of_the_members_and_never_falls() {
    let mut world = World::with_members(&[1, 1, 1]);
    for (node, generation) in [(1, 9), (2, 8), (3, 8), (2, 9), (1, 8), (3, 9)] {
        assert_eq!(
            (world.start_with(node, generation), world.generation()),
            (Outcome::Done, 8)
        );
    }
    let replaces = Join {
        replaces: Some(id(1)),
        ..Join::default()
    };
    assert_eq!(
        world.join_with(1, new_node(4, 8), replaces),
        Outcome::Joined { number: 4 }
    );
    assert_eq!(
        world.generation(),
        8,
        "an old node has replaced the last old one"
    );
    world.start_with(4, 10);
    assert_eq!(world.generation(), 9);
    assert_eq!(world.start_with(2, 8), Outcome::StartRefused);
    assert_eq!(
        world.join_with(2, new_node(5, 8), Join::default()),
        Outcome::JoinRefused(JoinRefusal::TooOld(9))
    );
    world.start_with(2, 10);
    world.expel(3);
    assert_eq!(world.generation(), 10);
}

#[test]
fn each_phase_of_a_rotation_waits_for_all_members_and_a_removal_causes_another_round() {
    let mut world = World::with_members(&[1; 4]);
    let introduce = || CaStep::Introduce("pem".into());
    assert_eq!(
        world.step(1, 1, introduce()),
        Outcome::RecordChanged,
        "not requested"
    );
    world.step(0, 0, CaStep::Request(true));
    world.step(1, 1, introduce());
    assert_eq!(
        world.step(2, 1, introduce()),
        Outcome::RecordChanged,
        "a deposed leader"
    );
    assert_eq!(world.complete(&[1, 2, 2, 4]), CaPhase::Trust);
    world.expel(4);
    assert_eq!(
        world.ca().phase(),
        CaPhase::Idle,
        "the removed node has the new key"
    );
    world.step(1, 2, introduce());
    assert_eq!(
        world.step(3, 1, CaStep::Complete(CaPhase::Trust.into())),
        Outcome::RecordChanged
    );
    assert_eq!(
        [world.complete(&[1, 2, 3]), world.complete(&[1, 2])],
        [CaPhase::Reissue; 2]
    );
    assert_eq!(
        world.step(1, 3, introduce()),
        Outcome::RecordChanged,
        "certificates are in use"
    );
    world.expel(3);
    assert_eq!(
        (world.ca().phase(), world.complete(&[1, 2])),
        (CaPhase::Drop, CaPhase::Idle)
    );
    assert!(world.ca().is_requested && world.ca().is_exposed);
    world.step(2, 3, introduce());
    assert_eq!(
        [(); 3].map(|()| world.complete(&[1, 2])),
        [CaPhase::Reissue, CaPhase::Drop, CaPhase::Idle]
    );
    assert!(!world.ca().is_requested && !world.ca().is_exposed);
}

#[test]
fn a_recovery_detaches_the_other_members_and_skips_their_incarnations_until_they_are_readmitted() {
    let mut world = World::with_members(&[1, 1]);
    let rows = world.kv.snapshot();
    world
        .kv
        .write(
            recovery::recreate_group(
                &rows,
                &read::members(&rows).unwrap()[1],
                9,
                (1, 1),
                0,
                recovery::RecoveryParams::default(),
            )
            .unwrap()
            .0,
        )
        .unwrap();
    world.applier.reset();
    let first = |world: &World| {
        let record = read::members(&world.kv.snapshot())
            .unwrap()
            .remove(0)
            .record;
        (record.state(), record.is_detached, record.public_key)
    };
    let undrain = ChangeTopology {
        node: 1,
        change: TopologyChange::Undrain.into(),
        ..ChangeTopology::default()
    };
    world.run(CommandKind::ChangeTopology(undrain));
    assert_eq!(first(&world), (MemberState::Draining, true, vec![]));
    assert!(
        read::incarnations(&world.kv.snapshot())
            .unwrap()
            .values()
            .all(|number| *number > 60_000)
    );

    let readmit = || Join {
        readmit: true,
        ..Join::default()
    };
    let with_key = |key| MemberRecord {
        public_key: vec![key],
        ..new_node(1, 0)
    };
    assert_eq!(
        world.join_with(1, new_node(3, 0), readmit()),
        Outcome::JoinRefused(JoinRefusal::NotAMember)
    );
    for _retry in 0..2 {
        assert_eq!(
            world.join_with(1, with_key(7), readmit()),
            Outcome::Joined { number: 1 }
        );
    }
    assert_eq!(
        world.join_with(1, with_key(8), readmit()),
        Outcome::JoinRefused(JoinRefusal::TokenUsed)
    );
    assert_eq!(first(&world), (MemberState::Active, false, vec![7]));
}

#[test]
fn a_member_that_returns_with_a_new_key_has_lost_its_copy_of_the_ca_key() {
    let mut world = World::with_members(&[1, 1]);
    for (token, key, is_exposed) in [(1, vec![], false), (2, vec![7], true)] {
        let member = MemberRecord {
            public_key: key,
            ..new_node(1, 0)
        };
        let readmit = Join {
            readmit: true,
            ..Join::default()
        };
        assert_eq!(
            world.join_with(token, member, readmit),
            Outcome::Joined { number: 1 }
        );
        assert_eq!(world.ca().is_exposed, is_exposed);
    }
}
