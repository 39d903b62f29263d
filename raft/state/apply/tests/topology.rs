//! Tests of the operator's changes to nodes, drives and settings, and of the checks that protect data from them.

use TopologyChange::{Drain, MarkIn, MarkOut, Remove, Undrain};
use engine::placement::Profile;
use engine::placement::group::BlobCount;
use engine::placement::layout::{Layout, Role};

use super::*;
use crate::state::read;
use crate::state::record::{DriveState, MemberState, ProfileRecord};

fn change(node: u32, drive: Option<u32>, change: TopologyChange) -> ChangeTopology {
    ChangeTopology {
        node,
        drive,
        change: change.into(),
        ..ChangeTopology::default()
    }
}

fn agreed(change: ChangeTopology) -> ChangeTopology {
    ChangeTopology {
        may_lower_profile: true,
        ..change
    }
}

fn lowers(from: usize, to: usize) -> Result<(), TopologyRefusal> {
    Err(TopologyRefusal::LowersProfile {
        from: Profile::for_nodes(from),
        to: Profile::for_nodes(to),
    })
}

impl World {
    /// Executes a command, and checks that it changes nothing if it is refused.
    fn operate(&mut self, kind: CommandKind) -> Result<(), TopologyRefusal> {
        let before = self.all_rows();
        match self.run(kind) {
            Outcome::Done => Ok(()),
            Outcome::TopologyRefused(refusal) => {
                assert_eq!((self.all_rows(), &self.changes), (before, &Vec::new()));
                Err(refusal)
            }
            other => panic!("{other:?}"),
        }
    }

    fn change(&mut self, change: ChangeTopology) -> Result<(), TopologyRefusal> {
        self.operate(CommandKind::ChangeTopology(change))
    }

    fn set(&mut self, change: ChangeSettings) -> Result<(), TopologyRefusal> {
        self.operate(CommandKind::ChangeSettings(Box::new(change)))
    }

    fn pin(&mut self, k: u32, m: u32) -> Result<(), TopologyRefusal> {
        self.set(ChangeSettings {
            profile: Some(ProfileRecord { k, m }),
            ..ChangeSettings::default()
        })
    }

    fn member(&self, node: usize) -> MemberRecord {
        read::members(&self.kv.snapshot())
            .unwrap()
            .remove(node - 1)
            .record
    }

    fn layout(&self) -> &Layout {
        &self.applier.derived.layout
    }

    fn replace(&mut self, node: u64, unavailable_drives: &[u32], force: bool) -> Outcome {
        let member = Some(MemberRecord {
            node_id: id(100 + node),
            name: node.to_string(),
            generation: 8,
            ..MemberRecord::default()
        });
        let token_id = id(node);
        let replaces = Some(id(node));
        let unavailable_drives = unavailable_drives.to_vec();
        let join = Join {
            token_id,
            expires_ms: 5000,
            member,
            replaces,
            unavailable_drives,
            force,
            ..Join::default()
        };
        self.run(CommandKind::Join(Box::new(join)))
    }
}

#[test]
fn a_node_or_drive_is_removed_only_once_it_is_empty_or_by_force() {
    for drive in [None, Some(1)] {
        let mut world = World::with_members(&[1, 1, 1, 2]);
        world.run(put_on("k", 1, &[DriveId(1), DriveId::new(4, 1)]));
        let remove = change(4, drive, Remove);
        let held = TopologyRefusal::HoldsShards(BlobCount::one(10));
        assert_eq!(world.change(remove.clone()), Err(held));
        assert_eq!(world.change(change(4, drive, Drain)), Ok(()));
        assert_eq!(world.change(agreed(remove.clone())), Err(held));
        assert_eq!(
            world.change(change(4, Some(0), Remove)),
            Ok(()),
            "its other drive is empty"
        );
        // A write that was placed before the drain commits just before or just after the removal.
        let late = |number| put_on("k", number, &[DriveId(1), DriveId::new(4, 1)]);
        let delete = delete("k", Selector::Current(true), 9);
        let remove = CommandKind::ChangeTopology(remove);
        let outcomes = world.run_all(vec![
            delete.clone(),
            late(2),
            remove.clone(),
            delete,
            remove,
            late(3),
        ]);
        assert_eq!(outcomes[2], Outcome::TopologyRefused(held));
        assert_eq!(outcomes[4..], [Outcome::Done, Outcome::LayoutChanged]);
        assert_eq!(
            world.change(ChangeTopology {
                force: true,
                ..agreed(change(1, None, Remove))
            }),
            Ok(())
        );
    }
    let mut world = World::with_members(&[1; 4]);
    world.run(put_on("k", 1, &[DriveId(1), DriveId(4)]));
    assert_eq!(
        world.change(ChangeTopology {
            force: true,
            ..change(4, None, Remove)
        }),
        Ok(())
    );
    assert_eq!(world.member(4).state(), MemberState::Leaving);
}

#[test]
fn lowering_the_profile_needs_consent_and_the_last_drive_stays() {
    let mut world = World::with_members(&[1; 4]);
    assert_eq!(world.change(change(4, None, Drain)), Ok(()));
    // Two operators who each saw four nodes.
    assert_eq!(world.change(change(3, None, Drain)), lowers(3, 2));
    assert_eq!(world.change(change(3, Some(0), Drain)), lowers(3, 2));
    assert_eq!(
        world.change(ChangeTopology {
            force: true,
            ..change(3, None, Remove)
        }),
        lowers(3, 2)
    );
    let accepted_profile = Some(crate::state::command::StatedProfile {
        profile: Profile::for_nodes(3).into(),
        has_several_nodes: true,
    });
    let stale = ChangeTopology {
        accepted_profile,
        ..agreed(change(3, None, Drain))
    };
    assert_eq!(
        world.change(stale),
        lowers(3, 2),
        "the operator was shown another profile"
    );
    assert_eq!(world.change(agreed(change(3, None, Drain))), Ok(()));
    assert_eq!(world.change(change(3, None, Drain)), Ok(()), "a repetition");
    assert_eq!(world.change(agreed(change(2, None, Drain))), Ok(()));
    for last in [
        change(1, None, Drain),
        change(1, Some(0), Drain),
        change(1, None, Remove),
    ] {
        assert_eq!(
            world.change(ChangeTopology {
                force: true,
                ..agreed(last)
            }),
            Err(TopologyRefusal::LastDrive)
        );
    }
    assert_eq!(world.change(change(2, None, Undrain)), Ok(()));
    assert_eq!(world.layout().profile(), Profile::for_nodes(2));
    // The drives of one node hold a wider profile, but do not survive its loss.
    assert_eq!(
        World::with_members(&[6, 1]).change(change(2, None, Drain)),
        lowers(2, 6)
    );
    let mut pinned = World::with_members(&[2, 2, 2]);
    assert_eq!(pinned.pin(4, 2), Ok(()));
    assert_eq!(pinned.change(change(1, Some(1), Drain)), lowers(6, 3));
}

#[test]
fn a_change_is_refused_if_another_has_come_first_since_its_consequences_were_worked_out() {
    let mut world = World::with_members(&[2, 2, 2]);
    let expected_drives = crate::state::cluster::topology::staying_drives(world.layout());
    let [first, second] = [1, 2].map(|node| ChangeTopology {
        expected_drives: expected_drives.clone(),
        ..change(node, Some(1), Drain)
    });
    assert_eq!(world.change(change(3, Some(1), MarkOut)), Ok(()));
    assert_eq!(
        world.change(first.clone()),
        Ok(()),
        "a drive that is out stays"
    );
    assert_eq!(world.change(first), Ok(()), "a repetition");
    assert_eq!(world.change(second), Err(TopologyRefusal::DrivesChanged));
}

#[test]
fn removal_of_a_drive_is_final_and_marking_it_out_or_in_does_not_undo_a_drain() {
    let mut world = World::with_members(&[4]);
    let steps = [
        (MarkOut, DriveState::Out),
        (Undrain, DriveState::Out),
        (MarkIn, DriveState::Active),
        (Drain, DriveState::Draining),
        (MarkOut, DriveState::Draining),
        (MarkIn, DriveState::Draining),
        (Undrain, DriveState::Active),
        (Remove, DriveState::Removed),
    ];
    for (step, state) in steps {
        assert_eq!(
            (
                world.change(change(1, Some(2), step)),
                world.member(1).drives[2].state()
            ),
            (Ok(()), state)
        );
    }
    for unknown in [
        change(1, Some(2), Undrain),
        change(1, Some(9), Drain),
        change(2, None, Drain),
        change(65_537, None, Drain),
    ] {
        assert_eq!(world.change(unknown), Err(TopologyRefusal::NotFound));
    }
}

#[test]
fn a_node_is_replaced_only_if_its_blobs_can_be_rebuilt_without_it() {
    let would_lose = |blobs| {
        Outcome::JoinRefused(JoinRefusal::WouldLoseData(BlobCount {
            blobs,
            bytes: 10 * blobs,
        }))
    };
    let mut world = World::with_members(&[1, 1, 1]);
    world.run_all(vec![
        put_on("k", 1, &[1, 2].map(DriveId)),
        put_on("l", 2, &[1, 3].map(DriveId)),
    ]);
    assert_eq!(world.replace(1, &[2, 3], false), would_lose(2));
    world.change(change(2, Some(0), MarkOut)).unwrap();
    assert_eq!(world.replace(1, &[], false), would_lose(1));
    world.change(change(2, Some(0), MarkIn)).unwrap();
    let (row, old) = referenced_blobs(&world.kv.snapshot()).remove(1);
    world.run(change_blob(
        &row,
        &old,
        &BlobRecord {
            damaged: 0b10,
            ..old.clone()
        },
    ));
    assert_eq!(
        world.replace(1, &[], false),
        would_lose(1),
        "the other copy is damaged"
    );
    assert_eq!(world.replace(2, &[], false), Outcome::Joined { number: 4 });
    assert_eq!(
        world.layout().profile(),
        Profile::for_nodes(3),
        "the replacement counts before it serves"
    );
    assert_eq!(
        world.replace(1, &[], false),
        would_lose(2),
        "the second replacement comes before the repair"
    );
    assert_eq!(world.replace(1, &[], true), Outcome::Joined { number: 5 });
    assert_eq!(
        world.replace(3, &[], false),
        Outcome::Joined { number: 6 },
        "what is lost cannot be lost again"
    );
}

#[test]
fn a_replacement_counts_with_the_drives_of_its_predecessor_until_it_has_reported_its_own() {
    let mut world = World::with_members(&[4, 4, 4]);
    for node in 1..=3 {
        let reported = MemberRecord {
            generation: 8,
            ..world.member(node as usize)
        };
        world.start(node, reported);
    }
    assert_eq!(world.pin(8, 4), Ok(()));
    assert_eq!(world.replace(2, &[], false), Outcome::Joined { number: 4 });
    assert_eq!(world.layout().profile(), Profile { k: 8, m: 4 });
}

#[test]
fn a_profile_is_pinned_only_if_it_fits() {
    let mut world = World::with_members(&[2, 2, 2]);
    for (k, m) in [(5, 2), (3, 1), (1, 0), (258, 1), (2, 257), (17, 8)] {
        assert_eq!(
            world.pin(k, m),
            Err(TopologyRefusal::ProfileDoesNotFit),
            "{k}+{m}"
        );
    }
    assert_eq!(
        (world.pin(3, 2), world.layout().profile()),
        (Ok(()), Profile { k: 3, m: 2 })
    );
    assert_eq!(
        (world.pin(0, 0), world.layout().profile()),
        (Ok(()), Profile { k: 2, m: 1 })
    );
}

#[test]
fn settings_change_one_at_a_time_and_a_late_end_does_not_cancel_the_next_optimization() {
    let mut world = World::with_members(&[2, 2, 2]);
    world
        .set(ChangeSettings {
            repair_rate: Some(5),
            out_delay_ms: Some(6),
            ..ChangeSettings::default()
        })
        .unwrap();
    world
        .set(ChangeSettings {
            out_delay_ms: Some(0),
            scrub: Some(true),
            ..ChangeSettings::default()
        })
        .unwrap();
    let expected = SettingsRecord {
        repair_rate: 5,
        scrub_request: 1,
        ..SettingsRecord::default()
    };
    assert_eq!(
        (read::settings(&world.kv.snapshot()), &world.changes[..]),
        (Ok(expected.clone()), &[Change::Settings(expected)][..])
    );
    let start = ChangeSettings {
        optimize: Some(true),
        ..ChangeSettings::default()
    };
    let end = |k, m| ChangeSettings {
        end_optimize: Some(ProfileRecord { k, m }),
        ..ChangeSettings::default()
    };
    world.set(start.clone()).unwrap();
    assert!(world.layout().is_optimizing());
    world.pin(4, 2).unwrap();
    assert!(
        !world.layout().is_optimizing(),
        "nobody has asked for this profile"
    );
    for (change, is_optimizing) in [(start, true), (end(2, 1), true), (end(4, 2), false)] {
        assert_eq!(
            (world.set(change), world.layout().is_optimizing()),
            (Ok(()), is_optimizing)
        );
    }
}

#[test]
fn a_start_adds_drives_and_keeps_the_operators_states_and_labels() {
    let mut world = World::new();
    let drive = |number, capacity_bytes| DriveRecord {
        number,
        path: format!("/{capacity_bytes}"),
        capacity_bytes,
        ..DriveRecord::default()
    };
    let report = |drives: &[DriveRecord]| MemberRecord {
        zone: "flag".into(),
        host: "h".into(),
        drives: drives.to_vec(),
        ..MemberRecord::default()
    };
    world.start(
        1,
        report(&[drive(1, 10), drive(2, 20), drive(3, 30), drive(4, 40)]),
    );
    world.change(agreed(change(1, Some(1), Drain))).unwrap();
    world.change(agreed(change(1, Some(2), Remove))).unwrap();
    let labels = ChangeLabels {
        node: 1,
        zone: Some("tuned".into()),
        host: None,
        capacity_bytes: Some(240),
    };
    world.operate(CommandKind::ChangeLabels(labels)).unwrap();
    // Drive 3 is missing, and drive 4 is not named.
    world.start(
        1,
        report(&[drive(1, 11), drive(2, 21), drive(3, 0), drive(5, 50)]),
    );
    let member = world.member(1);
    assert_eq!(
        (
            &member.zone[..],
            &member.host[..],
            &member.drives[0].path[..]
        ),
        ("tuned", "h", "/11")
    );
    let drives: Vec<_> = world
        .layout()
        .drives()
        .iter()
        .map(|it| (it.id.number(), it.role, it.weight))
        .collect();
    assert_eq!(
        drives,
        [
            (1, Role::Draining, 22),
            (3, Role::Active, 60),
            (4, Role::Active, 80),
            (5, Role::Active, 100)
        ]
    );
    for (is_retired, state) in [
        (true, DriveState::Draining),
        (true, DriveState::Draining),
        (false, DriveState::Active),
    ] {
        world.start(
            1,
            report(&[DriveRecord {
                is_retired,
                ..drive(3, 30)
            }]),
        );
        assert_eq!(world.member(1).drives[2].state(), state);
    }
    world.start(2, MemberRecord::default());
    for (step, state) in [
        (Drain, MemberState::Draining),
        (Remove, MemberState::Leaving),
    ] {
        world.change(agreed(change(2, None, step))).unwrap();
        world.start(2, MemberRecord::default());
        assert_eq!(world.member(2).state(), state);
    }
}

#[test]
fn a_forced_removal_loses_no_more_than_was_accepted() {
    let forced = |node| ChangeTopology {
        force: true,
        ..agreed(change(node, Some(0), Remove))
    };
    let loses = Err(TopologyRefusal::WouldLoseData(BlobCount::one(10)));
    let mut world = World::with_members(&[1; 4]);
    world.run(put_on("k", 1, &[DriveId(3), DriveId(4)]));
    assert_eq!(
        world.change(ChangeTopology {
            unavailable_drives: vec![3],
            ..forced(4)
        }),
        loses
    );
    // Two operators who each saw the other copy.
    assert_eq!(
        [world.change(forced(4)), world.change(forced(3))],
        [Ok(()), loses]
    );
    assert_eq!(
        world.change(ChangeTopology {
            accepted_loss: 1,
            ..forced(3)
        }),
        Ok(())
    );
}

#[test]
fn damaged_shards_depend_on_a_drive_that_may_still_repair_them() {
    use engine::placement::group::Group;

    use crate::state::cluster::census::{depends_on, depends_on_legacy};
    let drives = (1..=3).map(DriveId).collect();
    let group = Group {
        profile: Profile { k: 2, m: 1 },
        drives,
        damaged: 0b011,
        ..Group::first_of(0)
    };
    let is_third = |drive| drive == DriveId(3);
    assert!(depends_on(
        &group,
        is_third,
        |_| true,
        |drive| !is_third(drive)
    ));
    assert!(
        depends_on(&group, is_third, |_| true, |_| true),
        "the damage may be in different stripes"
    );
    assert!(!depends_on_legacy(&group, is_third, |_| true, |_| true));
    assert!(
        !depends_on(&group, is_third, is_third, |_| false),
        "the other drives were removed"
    );
}

/// Regression: the missing drive counted as a second file system, so the others could take no write.
#[test]
fn a_missing_drive_stays_on_the_file_system_of_the_drives_that_it_has_shared_one_with() {
    let mut world = World::with_members(&[3]);
    let mut start = |drives: [(u64, u32); 3]| {
        let record = |(number, (capacity_bytes, file_system))| DriveRecord {
            number,
            capacity_bytes,
            file_system,
            ..DriveRecord::default()
        };
        let drives = (0..).zip(drives).map(record).collect();
        let generation = crate::state::generation::GENERATION;
        world.start(
            1,
            MemberRecord {
                drives,
                generation,
                ..MemberRecord::default()
            },
        );
        Vec::from_iter(world.member(1).drives.iter().map(|drive| drive.file_system))
    };
    // The first start raises the generation.
    start([(9, 1); 3]);
    assert_eq!(start([(9, 1); 3]), [1, 1, 1]);
    assert_eq!(start([(0, 0), (9, 2), (9, 2)]), [2, 2, 2]);
    assert_eq!(start([(0, 0), (0, 0), (9, 0)]), [2, 2, 2]);
    assert_eq!(start([(9, 0); 3]), [0, 0, 0]);
}
