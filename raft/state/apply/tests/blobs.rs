//! Tests of moving, damaging and re-encoding blobs, and of the census.

use engine::ids::DataId;

use super::*;
use crate::state::cluster::index;
use crate::state::read;

const A: DriveId = DriveId::new(1, 0);
const B: DriveId = DriveId::new(2, 0);
const C: DriveId = DriveId::new(3, 0);
const C1: DriveId = DriveId::new(3, 1);

fn moved(blob: &BlobRecord, shard: usize, to: DriveId, stored_as: u64) -> BlobRecord {
    blob.with_shard(shard, to, DataId(id(stored_as).to_bytes()))
}

fn reencoded(blob: &BlobRecord, data_id: u64, drives: &[DriveId]) -> BlobRecord {
    let mut new = BlobRecord {
        data_id: id(data_id),
        m: drives.len() as u32 - 1,
        ..blob.clone()
    };
    new.set_drives(drives);
    new
}

/// Returns a cluster of three nodes, in which `k` has blob 1 on A and B; and that blob's row and record.
fn with_blob() -> (World, Vec<u8>, BlobRecord) {
    let mut world = World::with_members(&[1, 1, 2]);
    written(&world.run(put_on("k", 1, &[A, B])));
    let (row, blob) = referenced_blobs(&world.kv.snapshot()).remove(0);
    (world, row, blob)
}

impl World {
    fn only_blob(&self) -> BlobRecord {
        let [(_, blob)] = &referenced_blobs(&self.kv.snapshot())[..] else {
            panic!("not one blob")
        };
        blob.clone()
    }

    /// The shards in the stored reclaim queue, in order.
    fn queued(&self) -> Vec<Shard> {
        let queue = read::reclaim_queue(&self.kv.snapshot(), None, usize::MAX)
            .unwrap()
            .0;
        // The cores learn of exactly what is stored.
        assert!(
            self.changes
                .iter()
                .all(|change| !matches!(change, Change::Reclaim(entry) if !queue.contains(entry)))
        );
        let mut shards: Vec<Shard> = queue
            .iter()
            .flat_map(|entry| entry.blob.drives().map(|drive| (entry.blob.data_id, drive)))
            .collect();
        shards.sort();
        shards
    }
}

#[test]
fn each_move_releases_only_the_old_shard_and_no_release_overwrites_another() {
    let (mut world, row, old) = with_blob();
    let first = moved(&old, 0, C, 2);
    assert_eq!(world.run(change_blob(&row, &old, &first)), Outcome::Done);
    assert_eq!(
        (world.only_blob(), world.queued()),
        (first.clone(), vec![(id(1), A)])
    );
    assert!(world.changes.contains(&Change::Blobs {
        bucket: "b".into(),
        key: "k".into()
    }));
    // Back to the drive that has not yet deleted its old shard.
    let second = moved(&first, 0, A, 3);
    assert_eq!(world.run(change_blob(&row, &first, &second)), Outcome::Done);
    assert_eq!(world.queued(), [(id(1), A), (id(2), C)]);
    world.run(delete("k", Selector::Current(true), 9));
    assert_eq!(
        world.queued(),
        [(id(1), A), (id(1), B), (id(2), C), (id(3), A)]
    );
    assert_eq!(index::find(&world.kv.snapshot(), 7, id(1)), Ok(None));
}

#[test]
fn a_change_by_an_outdated_record_releases_only_its_own_new_shards() {
    let (mut world, row, old) = with_blob();
    let damaged = BlobRecord {
        damaged: 1,
        ..old.clone()
    };
    assert_eq!(world.run(change_blob(&row, &old, &damaged)), Outcome::Done);
    for late in [
        damaged.clone(),
        moved(&old, 1, C, 2),
        reencoded(&old, 3, &[A, C]),
    ] {
        assert_eq!(
            world.run(change_blob(&row, &old, &late)),
            Outcome::RecordChanged
        );
    }
    assert_eq!(
        (world.only_blob(), world.queued()),
        (damaged.clone(), vec![(id(2), C), (id(3), A), (id(3), C)])
    );
    let (mut world, row, old) = with_blob();
    world.run(change_blob(&row, &old, &damaged));
    assert_eq!(
        world.run(change_blob(&row, &damaged, &moved(&damaged, 0, A, 4))),
        Outcome::Done
    );
    assert_eq!(
        (world.only_blob().damaged, world.queued()),
        (0, vec![(id(1), A)])
    );
}

#[test]
fn a_reencoded_blob_releases_all_old_shards_under_whichever_ids() {
    let (mut world, row, old) = with_blob();
    let first = moved(&old, 1, C, 2);
    let new = reencoded(&first, 3, &[A, B]);
    let outcomes = world.run_all(vec![
        change_blob(&row, &old, &first),
        change_blob(&row, &first, &new),
    ]);
    assert_eq!((outcomes, world.only_blob()), (vec![Outcome::Done; 2], new));
    assert_eq!(world.queued(), [(id(1), A), (id(1), B), (id(2), C)]);
}

#[test]
fn a_change_of_the_size_or_through_the_row_of_another_key_is_refused() {
    let (mut world, row, old) = with_blob();
    let longer = BlobRecord {
        size: 11,
        ..reencoded(&old, 2, &[A, B])
    };
    assert_eq!(
        world.run(change_blob(&row, &old, &longer)),
        Outcome::RecordChanged
    );
    let CommandKind::ChangeBlob(mut change) = change_blob(&row, &old, &moved(&old, 0, C, 3)) else {
        unreachable!()
    };
    change.key = "other".into();
    assert_eq!(
        world.run(CommandKind::ChangeBlob(change)),
        Outcome::RecordChanged
    );
    assert_eq!(world.only_blob(), old);
}

/// A write that began on a single node used to be acknowledged after a second node had joined.
#[test]
fn with_several_nodes_a_blob_that_depends_on_one_of_them_is_refused() {
    let (mut world, row, old) = with_blob();
    assert_eq!(world.run(put_on("k", 2, &[C, C1])), Outcome::LayoutChanged);
    assert_eq!(
        world.run(change_blob(&row, &old, &reencoded(&old, 3, &[A]))),
        Outcome::RecordChanged
    );
    assert_eq!(
        (world.only_blob(), world.queued()),
        (old, vec![(id(2), C), (id(2), C1), (id(3), A)])
    );
    written(&World::with_members(&[2]).run(put_on("k", 1, &[A, DriveId::new(1, 1)])));
}

#[test]
fn nothing_is_written_or_moved_to_a_removed_drive_and_nothing_is_queued_for_it() {
    let (mut world, row, old) = with_blob();
    world.run(force_remove(C1));
    assert_eq!(world.run(put_on("k", 2, &[A, C1])), Outcome::LayoutChanged);
    for new in [moved(&old, 0, C1, 3), reencoded(&old, 4, &[B, C1])] {
        assert_eq!(
            world.run(change_blob(&row, &old, &new)),
            Outcome::RecordChanged
        );
    }
    assert_eq!(
        (world.only_blob(), world.queued()),
        (old.clone(), vec![(id(2), A), (id(4), B)])
    );
    // A blob that still names a removed drive can be repaired.
    world.run(force_remove(B));
    let damaged = BlobRecord {
        damaged: 1,
        ..old.clone()
    };
    assert_eq!(world.run(change_blob(&row, &old, &damaged)), Outcome::Done);
    assert_eq!(
        world.run(change_blob(&row, &damaged, &moved(&damaged, 1, C, 5))),
        Outcome::Done
    );
    assert_eq!(world.queued().len(), 2);
}

#[test]
fn a_blob_is_provisional_while_it_lacks_the_profile_that_the_cluster_had_at_its_commit() {
    let mut world = World::with_members(&[1; 5]);
    world.run(put_on("k", 1, &[A, B]));
    let (row, old) = referenced_blobs(&world.kv.snapshot()).remove(0);
    assert!(old.is_provisional);
    assert_eq!(
        world.run(change_blob(&row, &old, &reencoded(&old, 2, &[A, B, C]))),
        Outcome::Done
    );
    assert!(!world.only_blob().is_provisional);
}

#[test]
fn moving_one_part_of_many_rewrites_only_small_rows() {
    let mut world = World::with_members(&[1, 1, 2]);
    let part = |number| reencoded(&blob(0, 10), number, &[A, B]);
    let version = VersionRecord {
        size: 3000,
        blobs: (1..=300).map(part).collect(),
        ..version(1)
    };
    let put = PutVersion {
        bucket: "b".into(),
        key: "k".into(),
        version,
        precondition: None,
    };
    written(&world.run(CommandKind::PutVersion(Box::new(put))));
    let (row, old) = referenced_blobs(&world.kv.snapshot()).remove(257);
    let before = world.all_rows();
    let new = moved(&old, 0, C, 999);
    assert_eq!(world.run(change_blob(&row, &old, &new)), Outcome::Done);
    let changed: Vec<_> = world
        .all_rows()
        .into_iter()
        .filter(|(key, value)| before.get(key) != Some(value))
        .collect();
    assert_eq!(
        changed.iter().map(|(key, _)| key[0]).collect::<Vec<_>>(),
        b"cgpw"
    );
    assert!(changed.iter().all(|(_, value)| value.len() < 200));
    let current = read::current(&world.kv.snapshot(), Name::new("b", "k").unwrap())
        .unwrap()
        .unwrap();
    assert_eq!(
        current.blobs,
        (1..=300)
            .map(|number| if number == 258 {
                new.clone()
            } else {
                part(number)
            })
            .collect::<Vec<_>>()
    );
}

#[test]
fn the_rows_of_the_census_do_not_grow_with_the_history() {
    let mut world = World::with_members(&[1, 1, 2]);
    let drives = [[A, B], [B, C], [C1, A]];
    for round in 0..10 {
        world.run_all(
            (1..=50)
                .map(|at| put_on("k", 50 * round + at, &drives[at as usize % 3]))
                .collect(),
        );
        // Commands that change only the totals.
        let create = CommandKind::CreateBucket(CreateBucket {
            name: "c".into(),
            ..Default::default()
        });
        let delete = CommandKind::DeleteBucket(DeleteBucket {
            name: "c".into(),
            ..Default::default()
        });
        world.run_all([create, delete].into_iter().cycle().take(50).collect());
        assert!(
            world.rows(key::TAG_CENSUS) <= 10,
            "{} rows",
            world.rows(key::TAG_CENSUS)
        );
    }
}
