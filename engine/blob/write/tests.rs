use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use crate::blob::read::read_to_vec;
use crate::frame::frame;
use crate::limits::{AMPLE_BODY_BYTES, BODY_BUDGET_BYTES};
use crate::limits::{BLOCK_TRAILER_BYTES, EXTENT_BLOCKS, SPACE_BUDGET_BYTES};
use crate::shard::test_harness::{fill, keep, on_one_core, pattern, place, reader, write};
use crate::shard::{Hold, LocatedShard};

const LIMIT: usize = 1 << 30;

fn writer(shards: &ShardStore, id: u8, size: Option<u64>, plan: Plan) -> Box<BlobWriter> {
    let data_id = DataId([id; 16]);
    BlobWriter::new(
        shards,
        Placement::local(&shards.first_drive()),
        &shards.budget().holder(),
        7,
        data_id,
        size,
        plan,
    )
    .expect("writer")
}

#[test]
fn small_blobs_are_returned_framed_and_are_stored_with_their_commit() {
    on_one_core(|shards| async move {
        for (id, len) in [0, 1, 4096, 65_504, 65_505, SMALL_BLOB_BYTES]
            .into_iter()
            .enumerate()
        {
            for known in [false, true] {
                let id = (2 * id + usize::from(known)) as u8 + 1;
                let payload = pattern(len);
                let (finished, digests) = write(&shards, 7, id, &payload, known).await;
                assert_eq!(
                    digests.md5,
                    Some(<::md5::Md5 as ::md5::Digest>::digest(&payload).into())
                );
                let blob = finished.blob_ref();
                let Finished::Small {
                    blob: small, held, ..
                } = finished
                else {
                    panic!("{len} bytes are small")
                };
                assert_eq!(small.framed[..], frame(&payload, DataId([id; 16]), 0));
                assert_eq!(
                    (small.header.partition, small.header.payload_bytes),
                    (7, len as u64)
                );
                let memory = small.framed.capacity();
                shards
                    .first_drive()
                    .store(small.into())
                    .await
                    .expect("stored");
                // Regression: the memory left the budget before the blob was stored, so a slow disk made it unbounded.
                assert_eq!(BODY_BUDGET_BYTES - shards.budget_free(), memory);
                drop(held);
                assert_eq!(shards.budget_free(), BODY_BUDGET_BYTES);
                let back = read_to_vec(
                    &shards,
                    &[shards.clone().into()],
                    blob,
                    None,
                    0..u64::MAX,
                    LIMIT,
                )
                .await
                .expect("read");
                assert_eq!(back, payload);
            }
        }
    });
}

#[test]
fn large_blobs_are_published_and_read_back() {
    on_one_core(|shards| async move {
        let one_extent = EXTENT_BLOCKS * BLOCK_PAYLOAD_BYTES;
        let lens = [
            SMALL_BLOB_BYTES + 1,
            262_016,
            262_017,
            5 << 20,
            one_extent,
            one_extent + 70_000,
        ];
        for (id, len) in lens.into_iter().enumerate() {
            for known in [false, true] {
                if len >= one_extent && known == (len == one_extent) {
                    continue;
                }
                let id = (2 * id + usize::from(known)) as u8 + 1;
                let payload = pattern(len);
                let (finished, digests) = write(&shards, 7, id, &payload, known).await;
                assert_eq!(
                    digests.md5,
                    Some(<::md5::Md5 as ::md5::Digest>::digest(&payload).into())
                );
                assert!(
                    matches!(finished, Finished::Stored(_)),
                    "{len} bytes are large"
                );
                let blob = keep(finished).await;
                assert_eq!(blob.size, len as u64);
                let back = read_to_vec(
                    &shards,
                    &[shards.clone().into()],
                    blob,
                    None,
                    0..u64::MAX,
                    LIMIT,
                )
                .await
                .expect("read");
                assert!(back == payload, "{len} bytes differ");
            }
        }
        assert_eq!(shards.budget_free(), BODY_BUDGET_BYTES);
    });
}

#[test]
fn a_body_reserves_an_extent_with_its_first_block_and_gives_back_what_it_has_written() {
    on_one_core(|shards| async move {
        let reserved = || shards.budget().held(BudgetClass::Space) as u64;
        let mut blob = writer(&shards, 1, Some(EXTENT_BYTES), Plan::default());
        let mut seen = Vec::new();
        while blob.received() < 20 << 20 {
            let count = blob.space().await.expect("space").len();
            blob.advance(count).await.expect("advanced");
            seen.push(reserved());
        }
        assert_eq!(seen[0], 0, "nothing is written yet");
        let most = *seen.iter().max().expect("some");
        assert!(
            (EXTENT_BYTES - (1 << 20)..EXTENT_BYTES).contains(&most),
            "{most}"
        );
        assert!(*seen.last().expect("some") <= EXTENT_BYTES - (18 << 20));
        drop(blob);
        assert_eq!(reserved(), 0);
        let other = shards.budget().holder();
        let mut blob = writer(&shards, 2, Some(1 << 20), Plan::default());
        let all = other
            .try_acquire(BudgetClass::Space, SPACE_BUDGET_BYTES)
            .expect("space");
        let open = |id| {
            let holder = shards.budget().holder();
            let size = Some(SMALL_BLOB_BYTES as u64 + id);
            BlobWriter::new(
                &shards,
                Placement::local(&shards.first_drive()),
                &holder,
                7,
                DataId([9; 16]),
                size,
                Plan::default(),
            )
        };
        assert!(
            matches!(open(1), Err(Error::Busy(_))),
            "it is refused before it is received"
        );
        assert!(open(0).is_ok(), "a small blob reserves nothing");
        let refused = loop {
            let count = blob.space().await.expect("space").len();
            if let Err(error) = blob.advance(count).await {
                break error;
            }
        };
        assert!(matches!(refused, Error::Busy(_)));
        drop((blob, all));
        let (finished, _) = write(&shards, 7, 3, &pattern(1 << 20), true).await;
        assert_eq!(reserved(), 0);
        drop(finished);
    });
}

#[test]
fn extents_are_no_longer_than_what_came_before_while_much_space_is_reserved() {
    on_one_core(|shards| async move {
        let reserved = || shards.budget().held(BudgetClass::Space);
        let other = shards.budget().holder();
        let others = other
            .try_acquire(BudgetClass::Space, SPACE_BUDGET_BYTES / 4)
            .expect("space");
        let mut blob = writer(&shards, 1, Some(100 << 20), Plan::default());
        let mut most = 0;
        while blob.received() < 3 << 20 {
            let count = blob.space().await.expect("space").len();
            blob.advance(count).await.expect("advanced");
            most = most.max(reserved() - others.bytes());
        }
        assert!(most <= 2 << 20, "{most}");
        drop(blob);
        let payload = pattern(11_000_000);
        let (finished, _) = write(&shards, 7, 2, &payload, false).await;
        let blob = keep(finished).await;
        let located = shards
            .first_drive()
            .locate(7, blob.data_id, 0, Hold::All)
            .await
            .expect("there");
        let lengths: Vec<u32> = located
            .locations
            .iter()
            .map(|location| location.length >> 20)
            .collect();
        assert_eq!(lengths, [1, 2, 4, 3]);
        for from in (0..payload.len()).step_by(700_000) {
            let range = from..payload.len().min(from + 1_500_000);
            let wanted = range.start as u64..range.end as u64;
            let stores = &[shards.clone().into()];
            let found = read_to_vec(&shards, stores, blob, None, wanted, LIMIT)
                .await
                .expect("read");
            assert!(found == payload[range.clone()], "{range:?}");
        }
    });
}

#[test]
fn a_blob_of_unknown_size_takes_no_more_space_than_one_of_known_size() {
    on_one_core(|shards| async move {
        let _finished = write(&shards, 7, 1, &pattern(300_000), false).await;
        let located = shards
            .first_drive()
            .locate(7, DataId([1; 16]), 0, Hold::Extents)
            .await
            .expect("located");
        assert_eq!(u64::from(located.locations[0].length), framed_len(300_000));
        let taken = shards.home().segments().stats().extent_live_bytes;
        assert_eq!(taken, io::align_up(framed_len(300_000)));
    });
}

/// Records that a future that was polled by hand has been woken.
#[derive(Default)]
struct Woken(AtomicBool);

impl std::task::Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

async fn settled(shards: &ShardStore) -> u64 {
    // Writes in flight hold their space and their share of the budget until they end.
    while shards.budget_free() < BODY_BUDGET_BYTES {
        io::yield_now().await;
        io::sleep(std::time::Duration::from_millis(1)).await;
    }
    shards.home().release_leases();
    shards.home().segments().stats().extent_live_bytes
}

#[test]
fn an_abandoned_blob_releases_everything() {
    on_one_core(|shards| async move {
        let payload = pattern(9 << 20);
        for size in [None, Some(20 << 20)] {
            // The last write may complete before the blob is abandoned. That proves nothing, so the test retries.
            let abandoned_in_time = async || {
                let mut writer = writer(&shards, 1, size, Plan::default());
                fill(&mut writer, &payload, usize::MAX)
                    .await
                    .expect("written");
                assert!(shards.home().segments().stats().extent_live_bytes > 0);
                drop(writer);
                let writes = shards.budget_free() < BODY_BUDGET_BYTES;
                shards.home().release_leases();
                let held = shards.home().segments().stats().extent_live_bytes;
                assert!(
                    held > 0 || !writes,
                    "another blob must not get the space while writes to it are in flight"
                );
                assert_eq!(settled(&shards).await, 0);
                let located = shards
                    .first_drive()
                    .locate(7, DataId([1; 16]), 0, Hold::Extents)
                    .await;
                assert_eq!(located.unwrap_err(), Error::NotFound);
                writes
            };
            let mut tries = 0;
            while !abandoned_in_time().await {
                tries += 1;
                assert!(tries < 100, "no write was ever in flight");
            }
        }
    });
}

#[test]
fn a_blob_whose_writer_is_dropped_while_it_finishes_is_deleted_again() {
    on_one_core(|shards| async move {
        let mut writer = writer(&shards, 1, None, Plan::default());
        fill(&mut writer, &pattern(3 << 20), usize::MAX)
            .await
            .expect("written");
        let mut finish = Box::pin(writer.finish());
        std::future::poll_fn(|cx| {
            assert!(finish.as_mut().poll(cx).is_pending());
            std::task::Poll::Ready(())
        })
        .await;
        drop(finish);
        let mut waited = 0;
        while settled(&shards).await > 0 {
            io::sleep(std::time::Duration::from_millis(5)).await;
            waited += 1;
            assert!(waited < 2000, "the blob is still there");
        }
        assert_eq!(
            shards
                .first_drive()
                .locate(7, DataId([1; 16]), 0, Hold::Extents)
                .await
                .unwrap_err(),
            Error::NotFound
        );
    });
}

#[test]
fn a_stored_blob_that_is_not_kept_is_deleted_again() {
    on_one_core(|shards| async move {
        let (kept, _) = write(&shards, 7, 1, &pattern(300_000), true).await;
        keep(kept).await;
        let before = settled(&shards).await;
        assert!(before > 0);
        let (finished, _) = write(&shards, 7, 2, &pattern(300_000), true).await;
        let Finished::Stored(stored) = finished else {
            panic!("the blob is large")
        };
        stored.discard().await;
        assert_eq!(settled(&shards).await, before);
        drop(write(&shards, 7, 3, &pattern(300_000), true).await);
        let mut waited = 0;
        while settled(&shards).await > before {
            io::sleep(std::time::Duration::from_millis(5)).await;
            waited += 1;
            assert!(waited < 2000, "the blob is still there");
        }
    });
}

/// Regression: a blob that was stored just as its writer was cancelled leaked. The storing task saw a waiter, but the
/// waiter never took the result.
#[test]
fn a_blob_whose_writer_leaves_without_taking_the_result_is_deleted_again() {
    on_one_core(|shards| async move {
        let mut writer = writer(&shards, 1, None, Plan::default());
        fill(&mut writer, &pattern(3 << 20), usize::MAX)
            .await
            .expect("written");
        let mut finish = Box::pin(writer.finish());
        let woken = Arc::new(Woken::default());
        let waker = woken.clone().into();
        assert!(
            finish
                .as_mut()
                .poll(&mut std::task::Context::from_waker(&waker))
                .is_pending()
        );
        while !woken.0.load(Ordering::Relaxed) {
            io::sleep(std::time::Duration::from_millis(1)).await;
        }
        drop(finish);
        let mut waited = 0;
        while settled(&shards).await > 0 {
            io::sleep(std::time::Duration::from_millis(5)).await;
            waited += 1;
            assert!(waited < 2000, "the blob is still there");
        }
    });
}

#[test]
fn more_or_fewer_bytes_than_announced_are_refused() {
    on_one_core(|shards| async move {
        let open = || writer(&shards, 1, Some(10), Plan::default());
        let mut writer = open();
        assert_eq!(writer.space().await.expect("space").len(), 10);
        assert!(matches!(writer.advance(11).await, Err(Error::Invalid(_))));
        let mut writer = open();
        fill(&mut writer, &[1; 9], 3).await.expect("written");
        assert!(matches!(writer.finish().await, Err(Error::Invalid(_))));
        let mut writer = open();
        fill(&mut writer, &[1; 10], 3).await.expect("written");
        assert_eq!(writer.space().await.expect("space").len(), 0);
        assert_eq!(
            writer.finish().await.expect("finished").0.blob_ref().size,
            10
        );
    });
}

#[test]
fn a_writer_that_was_interrupted_takes_no_more_bytes() {
    on_one_core(|shards| async move {
        let plan = Plan {
            md5: true,
            ..Plan::default()
        };
        // Another request is in flight, so that the hash waits for others.
        let _both = (io::begin_request(), io::begin_request());
        let mut writer = writer(&shards, 1, None, plan);
        let blocks = pattern(SLICE_BLOCKS * BLOCK_PAYLOAD_BYTES);
        let mut fill = Box::pin(fill(&mut writer, &blocks, usize::MAX));
        std::future::poll_fn(|cx| {
            assert!(fill.as_mut().poll(cx).is_pending(), "waits for its hash");
            std::task::Poll::Ready(())
        })
        .await;
        drop(fill);
        assert!(matches!(writer.space().await, Err(Error::Invalid(_))));
        assert!(writer.finish().await.is_err());
    });
}

#[test]
fn a_profile_needs_as_many_nodes_as_it_has_shards() {
    on_one_core(|shards| async move {
        let fits =
            |k, m, nodes: usize| place(Profile { k, m }, &vec![shards.clone(); nodes]).is_ok();
        assert!(fits(2, 1, 3) && fits(1, 0, 1));
        assert!(!fits(2, 1, 2) && !fits(2, 1, 4) && !fits(0, 1, 1));
    });
}

#[test]
fn many_slow_writers_and_readers_share_the_budget_and_all_finish() {
    const CLIENTS: u8 = 250;
    on_one_core(|shards| async move {
        let payload = Rc::new(pattern(1_000_000));
        let least = Rc::new(Cell::new(usize::MAX));
        let mut tasks = Vec::new();
        for id in 1..=CLIENTS {
            let shards = shards.clone();
            let payload = payload.clone();
            let least = least.clone();
            tasks.push(io::spawn(async move {
                let mut writer = writer(&shards, id, Some(1_000_000), Plan::default());
                for piece in payload.chunks(40_000) {
                    fill(&mut writer, piece, usize::MAX).await?;
                    least.set(least.get().min(shards.budget_free()));
                    io::yield_now().await;
                }
                let blob = keep(writer.finish().await?.0).await;
                let mut reader = reader(&shards, blob, 0..u64::MAX);
                let mut at = 0;
                while let Some(piece) = reader.next().await? {
                    assert!(piece == &payload[at..at + piece.len()]);
                    at += piece.len();
                    io::yield_now().await;
                }
                assert_eq!(at, payload.len());
                Ok::<_, Error>(())
            }));
        }
        for task in tasks {
            task.await.expect("ran").expect("written and read");
        }
        assert!(
            least.get() < BODY_BUDGET_BYTES / 3,
            "the budget was tight: {} free",
            least.get()
        );
        assert_eq!(shards.budget_free(), BODY_BUDGET_BYTES);
    });
}

/// Regression: thousands of new uploads held 256 KiB each, which forced other requests to use small pieces.
#[test]
fn a_long_body_begins_with_one_block_while_memory_is_not_ample() {
    on_one_core(|shards| async move {
        let first_buffer = async |id| {
            let free = shards.budget_free();
            let mut writer = writer(&shards, id, Some(64 << 20), Plan::default());
            writer.space().await.expect("memory");
            free - shards.budget_free()
        };
        assert_eq!(first_buffer(1).await, SLICE_BLOCKS * BLOCK_BYTES);
        let other = shards.budget().holder();
        let used = BODY_BUDGET_BYTES - AMPLE_BODY_BYTES + 1;
        let _held = other.try_acquire(BudgetClass::Large, used).expect("memory");
        assert_eq!(first_buffer(2).await, BLOCK_BYTES);
    });
}

#[test]
fn a_stalled_body_holds_less_than_a_page_or_what_has_arrived_if_it_is_small() {
    on_one_core(|shards| async move {
        let payload = pattern(5 << 20);
        for (size, kept) in [
            (Some(5 << 20), ALIGNMENT),
            (Some(100_000), 40 << 10),
            (None, ALIGNMENT),
        ] {
            let mut writer = writer(&shards, 1, size, Plan::default());
            let arrived = if size == Some(100_000) {
                40_000
            } else {
                700_000
            };
            fill(&mut writer, &payload[..arrived], 50_000)
                .await
                .expect("written");
            writer.park().await.expect("parked");
            assert!(!writer.has_buffer());
            // The memory of writes in flight is released when they complete.
            while BODY_BUDGET_BYTES - shards.budget_free() > kept {
                io::sleep(std::time::Duration::from_millis(1)).await;
            }
            assert_eq!(writer.received(), arrived as u64);
        }
        assert_eq!(settled(&shards).await, 0);
    });
}

proptest::proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig::with_cases(8))]
    #[test]
    fn a_blob_that_was_parked_anywhere_holds_what_was_sent(
        len in proptest::prop_oneof![1usize..140_000, 140_000usize..3_000_000],
        known in proptest::bool::ANY,
        steps in proptest::collection::vec((1usize..200_000, proptest::bool::ANY), 1..40),
    ) {
        on_one_core(|shards| async move {
            let payload = pattern(len);
            let plan = Plan { md5: true, ..Plan::default() };
            let size = known.then_some(len as u64);
            let mut writer = writer(&shards, 1, size, plan);
            let mut rest = &payload[..];
            for (step, park) in steps.into_iter().cycle() {
                let count = step.min(rest.len());
                fill(&mut writer, &rest[..count], usize::MAX).await.expect("written");
                rest = &rest[count..];
                if park {
                    writer.park().await.expect("parked");
                }
                if rest.is_empty() {
                    break;
                }
            }
            let (finished, digests) = writer.finish().await.expect("finished");
            assert_eq!(digests.md5, Some(<::md5::Md5 as ::md5::Digest>::digest(&payload).into()));
            let blob = keep(finished).await;
            let back = read_to_vec(&shards, &[shards.clone().into()], blob, None, 0..u64::MAX, LIMIT)
                .await
                .expect("read");
            assert!(back == payload, "{len} bytes differ");
            assert_eq!(shards.budget_free(), BODY_BUDGET_BYTES);
        });
    }
}

#[test]
fn a_body_that_was_parked_at_its_end_has_room_for_its_trailer() {
    on_one_core(|shards| async move {
        let payload = pattern(3 * BLOCK_PAYLOAD_BYTES);
        let lengths = [
            1,
            ALIGNMENT,
            2 * ALIGNMENT - BLOCK_TRAILER_BYTES + 1,
            3 * ALIGNMENT - 1,
            3 * ALIGNMENT + 1,
        ];
        let lengths = lengths
            .into_iter()
            .flat_map(|len| [len, len + 2 * BLOCK_PAYLOAD_BYTES]);
        for (id, len) in (1..).zip(lengths) {
            let mut writer = writer(&shards, id, None, Plan::default());
            fill(&mut writer, &payload[..len], usize::MAX)
                .await
                .expect("written");
            writer.park().await.expect("parked");
            let (finished, _) = writer.finish().await.expect("finished");
            let blob = keep(finished).await;
            let back = read_to_vec(
                &shards,
                &[shards.clone().into()],
                blob,
                None,
                0..u64::MAX,
                LIMIT,
            )
            .await
            .expect("read");
            assert!(back == payload[..len], "{len} bytes differ");
        }
    });
}

#[test]
fn a_body_whose_spilled_bytes_are_lost_is_refused() {
    on_one_core(|shards| async move {
        let payload = pattern(300_000);
        for corrupt in [false, true] {
            let mut writer = writer(&shards, 1, Some(300_000), Plan::default());
            fill(&mut writer, &payload[..230_000], usize::MAX)
                .await
                .expect("written");
            writer.park().await.expect("parked");
            if corrupt {
                let mut page = Buf::with_capacity(ALIGNMENT);
                page.pad_to(ALIGNMENT);
                page.set_len(ALIGNMENT);
                let holder = shards.budget().holder();
                let shard = writer.shards[0].as_local().expect("on this node");
                shard
                    .spill(&holder, EXTENT_BYTES, 0, page)
                    .await
                    .expect("written");
            }
            let written = fill(&mut writer, &payload[230_000..], usize::MAX).await;
            assert_eq!(matches!(written, Err(Error::Busy(_))), corrupt);
        }
    });
}

#[test]
fn blobs_that_end_together_share_their_syncs() {
    const BLOBS: u8 = 24;
    on_one_core(|shards| async move {
        let mut writers = Vec::new();
        for id in 1..=BLOBS {
            let size = Some(300_000);
            let mut writer = writer(&shards, id, size, Plan::default());
            fill(&mut writer, &pattern(300_000), usize::MAX)
                .await
                .expect("written");
            writers.push(writer);
        }
        let tasks: Vec<_> = writers
            .into_iter()
            .map(|writer| io::spawn(writer.finish()))
            .collect();
        for task in tasks {
            task.await.expect("ran").expect("stored");
        }
        // How many share a sync depends on the speed of the disk.
        let syncs = shards.home().segments().stats().extent_syncs;
        assert!(syncs < u64::from(BLOBS), "{syncs} syncs for {BLOBS} blobs");
    });
}

/// Regression: a failed sync affected only the blob that waited for it. The pages of another blob in the same file were
/// lost too, but the next sync succeeded and acknowledged that blob.
#[test]
fn a_failed_sync_fails_every_unsynced_blob_and_no_other() {
    on_one_core(|shards| async move {
        // With this many requests in flight, the end of a body waits for its sync before it is hashed.
        let _requests: Vec<_> = (0..5).map(|_| io::begin_request()).collect();
        let plan = Plan {
            md5: true,
            ..Plan::default()
        };
        let payload = pattern(3 << 20);
        let _finished = write(&shards, 7, 1, &payload, true).await;
        let segment = |located: &LocatedShard| located.locations[0].segment;
        let poisoned = segment(
            &shards
                .first_drive()
                .locate(7, DataId([1; 16]), 0, Hold::Extents)
                .await
                .expect("published"),
        );
        let mut writers = Vec::new();
        for id in 2..=4 {
            let size = Some(payload.len() as u64);
            let mut writer = writer(&shards, id, size, plan);
            fill(&mut writer, &payload, usize::MAX)
                .await
                .expect("written");
            writers.push(writer);
        }
        shards.home().segments().fail_next_extent_sync();
        for writer in writers {
            let finished = io::timeout(std::time::Duration::from_secs(60), writer.finish()).await;
            assert!(
                finished.expect("it does not wait for ever").is_err(),
                "the pages of this blob may be lost"
            );
        }
        // Their publish records may have been written all the same: then they are deleted again.
        for id in 2..=4 {
            let found = shards
                .first_drive()
                .locate(7, DataId([id; 16]), 0, Hold::Extents)
                .await;
            assert_eq!(found.err(), Some(Error::NotFound));
        }
        assert_eq!(shards.first_drive().disk().orphan_events(), 0);
        // Published blobs stay, and new blobs go to another segment.
        let _finished = write(&shards, 7, 5, &payload, true).await;
        for id in [1, 5] {
            let located = shards
                .first_drive()
                .locate(7, DataId([id; 16]), 0, Hold::Extents)
                .await
                .expect("published");
            assert_eq!(segment(&located) == poisoned, id == 1);
        }
        assert_eq!(
            settled(&shards).await,
            2 * io::align_up(framed_len(3 << 20)),
            "the other blobs released their space"
        );
    });
}
