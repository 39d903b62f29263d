//! Tests of blobs that are sharded over several nodes, each with its own directory.

use std::ops::Range;
use std::time::Duration;

use super::BlobWriter;
use crate::blob::read::{BlobReader, read_to_vec};
use crate::blob::rebuild::tests::rebuild;
use crate::blob::{Verdict, verify_shard};
use crate::budget::BudgetClass;
use crate::hash::Plan;
use crate::ids::DataId;
use crate::io;
use crate::limits::{EXTENT_BYTES, SMALL_BLOB_BYTES, SPACE_BUDGET_BYTES};
use crate::placement::Profile;
use crate::segment::{self, Location};
use crate::shard::test_harness::{directory, fill, flip, holders, keep, pattern, place, start};
use crate::shard::{BlobRef, Drive, Hold, Holder, ShardStore};

const PARTITION: u16 = 7;

/// Runs a test over the nodes that a profile needs, and one more.
pub(super) fn on_nodes<F: Future<Output = ()>>(
    nodes: usize,
    test: impl FnOnce(Profile, Vec<ShardStore>, ShardStore) -> F,
) {
    let directories: Vec<_> = (0..=nodes).map(|_| directory()).collect();
    io::block_on(async {
        let mut stores = Vec::new();
        for (node, directory) in (1..).zip(&directories) {
            let store = start(node, directory.path()).await;
            store.allow_small_shards();
            stores.push(store);
        }
        let profile = Profile::for_nodes(nodes);
        test(
            profile,
            stores[..profile.shards()].to_vec(),
            stores[nodes].clone(),
        )
        .await;
        for store in stores {
            store.home().segments().shutdown().await;
        }
    })
    .expect("executor");
}

async fn write(
    profile: Profile,
    stores: &[ShardStore],
    id: u8,
    payload: &[u8],
    known: bool,
) -> BlobRef {
    let store = &stores[0];
    let size = known.then_some(payload.len() as u64);
    let plan = Plan {
        md5: true,
        ..Plan::default()
    };
    let holder = store.budget().holder();
    let placement = place(profile, stores).expect("one node per shard");
    let mut writer = BlobWriter::new(
        store,
        placement,
        &holder,
        PARTITION,
        DataId([id; 16]),
        size,
        plan,
    )
    .expect("writer");
    fill(&mut writer, payload, 50_000).await.expect("written");
    let (finished, digests) = writer.finish().await.expect("finished");
    assert_eq!(
        digests.md5,
        Some(<[u8; 16]>::from(<md5::Md5 as md5::Digest>::digest(payload)))
    );
    keep(finished).await
}

async fn read(stores: &[ShardStore], blob: BlobRef, range: Range<u64>) -> crate::Result<Vec<u8>> {
    let nodes = holders(stores);
    read_to_vec(&stores[0], &nodes, blob, None, range, 100 << 20).await
}

#[test]
fn a_blob_is_read_back_whichever_shards_are_lost() {
    let around_small = [SMALL_BLOB_BYTES - 1, SMALL_BLOB_BYTES, SMALL_BLOB_BYTES + 1];
    read_back_whichever_shards_are_lost(&[&[0, 1, 4096][..], &around_small, &[1_500_000]].concat());
}

/// Takes minutes in a debug build.
#[test]
#[ignore = "slow: tests/run full --long runs it optimised"]
fn a_large_blob_is_read_back_whichever_shards_are_lost() {
    read_back_whichever_shards_are_lost(&[
        1 << 20,
        (5 << 20) - 1,
        8 << 20,
        (64 << 20) - 1,
        (64 << 20) + 1,
    ]);
}

fn read_back_whichever_shards_are_lost(lengths: &[usize]) {
    for nodes in [2, 3, 5, 6] {
        on_nodes(nodes, async |profile, stores, empty| {
            for (id, length) in (1..).zip(lengths.iter().copied()) {
                let payload = pattern(length);
                let blob = write(profile, &stores, id, &payload, id % 2 == 0).await;
                let stores = &stores[..blob.profile.shards()];
                let tolerable = |lost: &u32| lost.count_ones() <= blob.profile.m.into();
                for lost in (0..1 << stores.len()).filter(tolerable) {
                    let mut left = stores.to_vec();
                    for shard in (0..left.len()).filter(|shard| lost >> shard & 1 == 1) {
                        left[shard] = empty.clone();
                    }
                    // Read the whole blob if no shard or the maximum is lost; otherwise a different range each time.
                    let whole = lost == 0 || lost.count_ones() == blob.profile.m.into();
                    let begin = length * lost as usize * 7 / 700 % length.max(1);
                    let range = if whole {
                        0..length
                    } else {
                        begin..length.min(begin + 200_000)
                    };
                    let found = read(&left, blob, range.start as u64..range.end as u64).await;
                    let found = found
                        .unwrap_or_else(|error| panic!("{length} bytes without {lost:b}: {error}"));
                    assert!(
                        found == payload[range.clone()],
                        "{range:?} of {length} bytes without {lost:b}"
                    );
                }
            }
        });
    }
}

#[test]
fn more_lost_shards_than_parity_are_an_error() {
    on_nodes(3, async |profile, stores, empty| {
        let blob = write(profile, &stores, 1, &pattern(300_000), true).await;
        let left = [empty.clone(), empty, stores[2].clone()];
        assert!(read(&left, blob, 0..300_000).await.is_err());
    });
}

/// Regression: the shards on the other nodes were leaked, and not even a clean start scanned for them.
#[test]
fn a_blob_that_one_node_cannot_store_is_deleted_at_the_others() {
    on_nodes(3, async |profile, stores, _| {
        let payload = pattern(3_000_000);
        let writer = async |id, size: usize| {
            let placement = place(profile, &stores).expect("one node per shard");
            let store = &stores[0];
            let id = DataId([id; 16]);
            let holder = store.budget().holder();
            let writer = BlobWriter::new(
                store,
                placement,
                &holder,
                PARTITION,
                id,
                Some(size as u64),
                Plan::default(),
            );
            let mut writer = writer.expect("writer");
            fill(&mut writer, &payload[..size], usize::MAX)
                .await
                .expect("written");
            writer
        };
        let large = writer(1, payload.len()).await;
        let (small, _) = writer(2, 4096).await.finish().await.expect("framed");
        stores[1].home().segments().shutdown().await;
        assert!(large.finish().await.is_err() && small.store().await.is_err());
        let deadline = io::now() + Duration::from_secs(10);
        for (id, node) in [(1, 0), (1, 2), (2, 0)] {
            while stores[node]
                .first_drive()
                .locate(PARTITION, DataId([id; 16]), node as u8, Hold::All)
                .await
                .is_ok()
            {
                assert!(io::now() < deadline, "node {node} still has blob {id}");
                io::sleep(Duration::from_millis(5)).await;
            }
        }
    });
}

/// Regression: the partial block was spilled to the first copy, so the write failed with that drive although it had its
/// quorum.
#[test]
fn a_stalled_upload_of_three_copies_survives_the_loss_of_the_local_one() {
    on_nodes(3, async |_, stores, empty| {
        let payload = pattern(1_000_000);
        let (before, after) = payload.split_at(700_000);
        let store = &stores[0];
        let placement = place(Profile { k: 1, m: 2 }, &stores).expect("one node per shard");
        let mut writer = BlobWriter::new(
            store,
            placement,
            &store.budget().holder(),
            PARTITION,
            DataId([1; 16]),
            Some(payload.len() as u64),
            Plan::default(),
        )
        .expect("writer");
        store.home().segments().shutdown().await;
        fill(&mut writer, before, 50_000).await.expect("written");
        writer.park().await.expect("parked");
        fill(&mut writer, after, 50_000).await.expect("written");
        let blob = keep(writer.finish().await.expect("finished").0).await;
        let left = [empty, stores[1].clone(), stores[2].clone()];
        assert!(read(&left, blob, 0..u64::MAX).await.expect("read") == payload);
    });
}

#[test]
fn a_corrupt_block_is_restored_and_its_shard_reported() {
    on_nodes(6, async |profile, stores, _| {
        for (id, length, corrupt) in [(1, 2_000_000, [1, 4]), (2, 100_000, [2, 1])] {
            let payload = pattern(length);
            let blob = write(profile, &stores, id, &payload, true).await;
            let nodes = &stores[..blob.profile.shards()];
            assert!(read(nodes, blob, 0..u64::MAX).await.expect("read") == payload);
            assert!(stores[0].take_suspects().is_empty(), "{length} bytes");
            for index in corrupt {
                let shard = if length > SMALL_BLOB_BYTES {
                    index as u8
                } else {
                    0
                };
                let located = nodes[index]
                    .first_drive()
                    .locate(PARTITION, blob.data_id, shard, Hold::All)
                    .await;
                flip(
                    &nodes[index].first_drive(),
                    0,
                    &located.expect("there").locations[0],
                    70_000,
                )
                .await;
            }
            assert!(read(nodes, blob, 0..u64::MAX).await.expect("read") == payload);
            let suspects = stores[0].take_suspects();
            assert!(
                suspects
                    .iter()
                    .any(|suspect| suspect.drive == nodes[corrupt[0]].first_drive().id()),
                "{length} bytes"
            );
            for suspect in suspects {
                assert_eq!(suspect.data_id, blob.data_id);
                assert!(
                    corrupt
                        .iter()
                        .any(|index| nodes[*index].first_drive().id() == suspect.drive),
                    "{suspect:?}"
                );
            }
        }
    });
}

#[test]
fn lost_blocks_are_not_reconstructed_from_corrupt_ones() {
    on_nodes(6, async |profile, stores, empty| {
        let payload = pattern(2_000_000);
        let blob = write(profile, &stores, 1, &payload, true).await;
        for corrupt in [1, 4] {
            let located = stores[corrupt]
                .first_drive()
                .locate(PARTITION, blob.data_id, corrupt as u8, Hold::All)
                .await
                .expect("there");
            flip(
                &stores[corrupt].first_drive(),
                0,
                &located.locations[0],
                70_000,
            )
            .await;
            let left = [std::slice::from_ref(&empty), &stores[1..]].concat();
            assert!(
                read(&left, blob, 0..u64::MAX).await.expect("read") == payload,
                "shard {corrupt} is corrupt"
            );
            flip(
                &stores[corrupt].first_drive(),
                0,
                &located.locations[0],
                70_000,
            )
            .await;
        }
    });
}

#[test]
fn a_shard_is_rebuilt_from_intact_blocks_only() {
    on_nodes(6, async |profile, stores, empty| {
        for (id, length, lost, corrupt) in [(1, 2_000_000, 1, 2), (2, 100_000, 2, 0)] {
            let payload = pattern(length);
            let blob = write(profile, &stores, id, &payload, true).await;
            let mut nodes = stores[..blob.profile.shards()].to_vec();
            let shard = if length > SMALL_BLOB_BYTES {
                corrupt as u8
            } else {
                0
            };
            let located = nodes[corrupt]
                .first_drive()
                .locate(PARTITION, blob.data_id, shard, Hold::All)
                .await;
            flip(
                &nodes[corrupt].first_drive(),
                0,
                &located.expect("there").locations[0],
                70_000,
            )
            .await;
            nodes[lost] = empty.clone();
            let mut shards = holders(&nodes);
            shards[lost] = rebuild(&empty, &shards, blob, lost as u8, &empty.first_drive())
                .await
                .expect("rebuilt")
                .0;
            // The new shard is needed: as many others as possible are missing.
            let needed = usize::from(blob.profile.k);
            let sound = (0..nodes.len()).filter(|place| ![lost, corrupt].contains(place));
            for place in sound.collect::<Vec<_>>().into_iter().skip(needed - 1) {
                shards[place] = empty.clone().into();
            }
            let found = read_to_vec(&stores[0], &shards, blob, None, 0..u64::MAX, usize::MAX).await;
            assert!(found.expect("read") == payload, "{length} bytes");
        }
    });
}

/// Each shard of a long blob has several extents. The number of extents is higher while much space
/// is reserved.
#[test]
fn a_piece_ends_with_its_extent() {
    on_nodes(3, async |profile, stores, _| {
        let payload = pattern(2 * EXTENT_BYTES as usize + 3_000_000);
        let others = stores[0].budget().holder();
        for (id, reserved) in [(1, 0), (2, SPACE_BUDGET_BYTES / 4)] {
            let held = others
                .try_acquire(BudgetClass::Space, reserved)
                .expect("space");
            let blob = write(profile, &stores, id, &payload, true).await;
            drop(held);
            for middle in [2 << 20, 6 << 20, 2 * EXTENT_BYTES] {
                let range = middle - 1_900_000..middle + 2_500_000;
                let found = read(&stores, blob, range.clone()).await.expect("read");
                assert!(
                    found == payload[range.start as usize..range.end as usize],
                    "{range:?}"
                );
            }
        }
    });
}

/// Returns where a drive keeps the shard with this index.
async fn location(holder: &Holder, blob: BlobRef, index: u8) -> Location {
    let Drive::Local(drive) = &holder.drive else {
        panic!("the drive is local");
    };
    let id = holder.stored_as.unwrap_or(blob.data_id);
    let located = drive.locate(PARTITION, id, index, Hold::Extents).await;
    located.expect("there").locations[0]
}

#[test]
fn a_small_shard_takes_one_sync_and_is_rebuilt_into_a_log() {
    for nodes in [3, 6] {
        on_nodes(nodes, async |profile, stores, spare| {
            let payload = pattern(256 << 10);
            let blob = write(profile, &stores, 1, &payload, true).await;
            for store in &stores {
                let stats = store.home().segments().stats();
                assert_eq!((stats.batches, stats.extent_syncs), (1, 0));
                let marked = store.first_drive().mark([(PARTITION, blob.data_id)]).await;
                assert_eq!(marked.expect("marked").missing, []);
            }
            let mut shards = holders(&stores);
            for index in 0..profile.shards() as u8 {
                shards[usize::from(index)] = spare.clone().into();
                let rebuilt = rebuild(&spare, &shards, blob, index, &spare.first_drive()).await;
                let (holder, _) = rebuilt.expect("rebuilt");
                assert_eq!(
                    location(&holder, blob, index).await.class,
                    segment::SegmentClass::Log
                );
                let verdict = verify_shard(&spare, &holder, blob, index).await;
                assert!(matches!(verdict, Ok(Verdict::Intact(_))), "{verdict:?}");
                shards[usize::from(index)] = holder;
            }
            let found = read_to_vec(&spare, &shards, blob, None, 0..u64::MAX, usize::MAX).await;
            assert!(found.expect("read") == payload);
        });
    }
}

#[test]
fn the_size_of_the_shards_decides_where_they_are_stored() {
    on_nodes(6, async |profile, stores, _| {
        let cases = [
            (512 << 10, true, segment::SegmentClass::Log),
            (600 << 10, true, segment::SegmentClass::Extent),
            (200_000, false, segment::SegmentClass::Log),
            // The first stripe has left before the end is known.
            (300_000, false, segment::SegmentClass::Extent),
        ];
        for (id, (length, is_known, class)) in (1..).zip(cases) {
            let payload = pattern(length);
            let blob = write(profile, &stores, id, &payload, is_known).await;
            for (index, holder) in (0..).zip(holders(&stores)) {
                assert_eq!(
                    location(&holder, blob, index).await.class,
                    class,
                    "{length}"
                );
            }
            assert!(read(&stores, blob, 0..u64::MAX).await.expect("read") == payload);
        }
    });
}

#[test]
fn a_read_of_small_shards_outlasts_their_deletion_and_the_reuse_of_their_logs() {
    on_nodes(3, async |profile, stores, _| {
        let payload = pattern(256 << 10);
        let blob = write(profile, &stores, 0, &payload, true).await;
        let holder = stores[0].budget().holder();
        let mut reader = BlobReader::new(
            &stores[0],
            &holders(&stores),
            &holder,
            blob,
            None,
            0..u64::MAX,
        );
        let mut found = reader
            .next()
            .await
            .expect("read")
            .expect("a block")
            .to_vec();
        reader.release().await;
        for id in 1..100 {
            write(profile, &stores, id, &payload, true).await;
            for store in &stores {
                let earlier = vec![DataId([id - 1; 16])];
                store
                    .first_drive()
                    .delete(PARTITION, earlier)
                    .await
                    .expect("deleted");
                store.home().segments().reclaim().await.expect("reclaimed");
            }
        }
        assert!(stores[0].home().segments().stats().compactions > 1);
        while let Some(block) = reader.next().await.expect("read") {
            found.extend_from_slice(block);
        }
        assert!(found == payload);
        assert!(stores[0].take_suspects().is_empty());
    });
}

#[test]
fn a_read_that_begins_in_the_cache_outlasts_the_deletion_of_its_blob() {
    on_nodes(3, async |profile, stores, _| {
        let payload = pattern(3_000_000);
        let blob = write(profile, &stores, 1, &payload, true).await;
        let store = &stores[0];
        let holder = store.budget().holder();
        let open = |range| {
            BlobReader::new(store, &holders(&stores), &holder, blob, None, range).through_cache()
        };
        for _ in 0..2 {
            let mut reader = open(0..1_500_000);
            while reader.next().await.expect("read").is_some() {}
        }
        assert_eq!(store.cache_hits(), 0);
        let mut reader = open(70_001..2_900_000);
        let mut found = reader.fill().await.expect("read")[..5].to_vec();
        reader.consume(5);
        for store in &stores {
            store
                .first_drive()
                .delete(PARTITION, vec![blob.data_id])
                .await
                .expect("deleted");
        }
        while let Some(block) = reader.next().await.expect("read") {
            found.extend_from_slice(block);
            if found.len() < 300_000 {
                reader.release().await;
            }
        }
        assert!(found == payload[70_001..2_900_000]);
        assert!(store.cache_hits() > 1);
    });
}

#[test]
fn the_writes_of_a_shard_do_not_shrink_with_more_data_shards() {
    for nodes in [3, 5, 6] {
        on_nodes(nodes, async |profile, stores, _| {
            let store = &stores[0];
            let placement = place(profile, &stores).expect("one node per shard");
            let holder = store.budget().holder();
            let id = DataId([1; 16]);
            let writer = BlobWriter::new(
                store,
                placement,
                &holder,
                PARTITION,
                id,
                Some(64 << 20),
                Plan::default(),
            );
            let mut writer = writer.expect("writer");
            fill(&mut writer, &pattern(300_000), usize::MAX)
                .await
                .expect("written");
            let limit = writer.filling.as_ref().expect("a buffer").limit;
            assert_eq!(limit / usize::from(profile.k), 512 << 10);
        });
    }
}
