use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use proptest::prelude::*;

use super::*;
use crate::drives::NodeDrives;
use crate::io::run_executors;
use crate::limits::BODY_BUDGET_BYTES;
use crate::shard::mesh_inits;
use crate::shard::test_harness::{
    directory, flip, keep, on_one_core, open, pattern, reader, write,
};

const LIMIT: usize = 1 << 30;

/// Writes a payload and stores the blob, small or large.
async fn stored(shards: &ShardStore, partition: u16, id: u8, payload: &[u8]) -> BlobRef {
    let (finished, _) = write(shards, partition, id, payload, true).await;
    keep(finished).await
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4))]
    #[test]
    fn every_range_reads_the_bytes_that_were_written(
        len in prop_oneof![1usize..131_072, 131_073usize..3_000_000],
        ranges in prop::collection::vec((any::<prop::sample::Index>(), 0usize..2_000_000), 30),
    ) {
        on_one_core(|shards| async move {
            let payload = pattern(len);
            let blob = stored(&shards, 3, 1, &payload).await;
            for (start, count) in ranges {
                let start = start.index(len + 1);
                let end = (start + count).min(len);
                let range = start as u64..(start + count) as u64;
                let back = read_to_vec(&shards, &[shards.clone().into()], blob, None, range, LIMIT)
                    .await
                    .expect("read");
                assert!(back == payload[start..end], "{start}..{end} of {len}");
            }
            assert_eq!(shards.budget_free(), BODY_BUDGET_BYTES);
        });
    }
}

#[test]
fn a_small_range_of_a_large_blob_reads_one_block() {
    on_one_core(|shards| async move {
        let blob = stored(&shards, 3, 1, &pattern(5 << 20)).await;
        let mut reader = reader(&shards, blob, 1_000_000..1_004_096);
        assert_eq!(
            reader.next().await.expect("read").map(<[u8]>::len),
            Some(4096)
        );
        let piece = reader.piece.as_ref().expect("a piece");
        assert_eq!(piece.bufs[0].len(), BLOCK_BYTES);
        assert!(reader.ahead.is_empty());
        assert_eq!(reader.next().await, Ok(None));
    });
}

#[test]
fn a_flipped_byte_is_found_in_its_block_and_in_no_other() {
    on_one_core(|shards| async move {
        for len in [100_000, 5 << 20] {
            let payload = pattern(len);
            let id = (len % 251) as u8;
            let blob = stored(&shards, 3, id, &payload).await;
            let located = shards
                .first_drive()
                .locate(3, DataId([id; 16]), 0, Hold::Extents)
                .await
                .expect("located");
            flip(&shards.first_drive(), 0, &located.locations[0], 65_536 + 10).await;
            drop(located);
            let whole = read_to_vec(
                &shards,
                &[shards.clone().into()],
                blob,
                None,
                0..len as u64,
                LIMIT,
            )
            .await;
            assert_eq!(whole, Err(Error::Corrupt(Corrupt::Block(1))), "{len} bytes");
            let first = read_to_vec(
                &shards,
                &[shards.clone().into()],
                blob,
                None,
                0..65_504,
                LIMIT,
            )
            .await
            .expect("intact");
            assert_eq!(first, payload[..65_504]);
        }
        // The piece that was being read ahead arrives first.
        while shards.budget_free() < BODY_BUDGET_BYTES {
            io::sleep(std::time::Duration::from_millis(1)).await;
        }
    });
}

#[test]
fn a_small_record_that_moved_is_located_again() {
    on_one_core(|shards| async move {
        let payload = pattern(10_000);
        let blob = stored(&shards, 3, 1, &payload).await;
        // As if the location known to the caller held other bytes by now.
        let other = pattern(10_000);
        stored(&shards, 3, 2, &other).await;
        let stale = shards
            .first_drive()
            .locate(3, DataId([2; 16]), 0, Hold::Extents)
            .await
            .expect("located");
        let back = read_to_vec(
            &shards,
            &[shards.clone().into()],
            blob,
            Some(stale),
            0..u64::MAX,
            LIMIT,
        )
        .await
        .expect("read");
        assert_eq!(back, payload);
        shards
            .first_drive()
            .delete(3, vec![DataId([1; 16])])
            .await
            .expect("deleted");
        let gone = read_to_vec(
            &shards,
            &[shards.clone().into()],
            blob,
            None,
            0..u64::MAX,
            LIMIT,
        )
        .await;
        assert_eq!(gone, Err(Error::NotFound));
    });
}

/// Simulates a record that moves each time its reader waits for a slow client. Regression: the second move was treated
/// as corruption, and the response was aborted.
#[test]
fn a_small_record_that_moves_again_is_located_again() {
    on_one_core(|shards| async move {
        let payload = pattern(100_000);
        let blob = stored(&shards, 3, 1, &payload).await;
        let mut reader = reader(&shards, blob, 0..u64::MAX);
        let mut back = Vec::new();
        for other in [2, 3] {
            stored(&shards, 3, other, &pattern(100_000)).await;
            let stale = shards
                .first_drive()
                .locate(3, DataId([other; 16]), 0, Hold::Extents)
                .await
                .expect("located");
            if let Source::Whole(ShardReader::Local(shard)) = &reader.source {
                shard.set_location(stale);
            }
            back.extend_from_slice(reader.next().await.expect("read").expect("bytes"));
            reader.release().await;
        }
        assert!(back == payload);
        assert_eq!(shards.corrupt_reads(), 0);
    });
}

#[test]
fn a_blob_deleted_while_it_is_read_can_be_read_to_its_end() {
    on_one_core(|shards| async move {
        let payload = pattern(6 << 20);
        let blob = stored(&shards, 3, 1, &payload).await;
        let mut reader = reader(&shards, blob, 0..u64::MAX);
        let mut back = reader.next().await.expect("read").expect("bytes").to_vec();
        shards
            .first_drive()
            .delete(3, vec![blob.data_id])
            .await
            .expect("deleted");
        // If its space were free, the next blob would take it.
        stored(&shards, 3, 2, &vec![0; 6 << 20]).await;
        while let Some(piece) = reader.next().await.expect("read") {
            back.extend_from_slice(piece);
        }
        assert!(back == payload);
        drop(reader);
        shards.home().release_leases();
        shards
            .first_drive()
            .delete(3, vec![DataId([2; 16])])
            .await
            .expect("deleted");
        assert_eq!(shards.home().segments().stats().extent_live_bytes, 0);
    });
}

/// Deletes blob 0 and overwrites the segment that held it: writes more than a log segment holds, then the same amount
/// again, which reuses a free segment.
async fn delete_and_write_over(shards: &ShardStore) {
    for _ in 0..2 {
        let others = (1..=200).map(|id| {
            let shards = shards.clone();
            io::spawn(async move { stored(&shards, 3, id, &vec![0xff; 100_000]).await })
        });
        for other in others.collect::<Vec<_>>() {
            other.await.expect("stored");
        }
        shards
            .first_drive()
            .delete(3, (0..=200).map(|id| DataId([id; 16])).collect())
            .await
            .expect("deleted");
        while shards.home().segments().reclaim().await.expect("reclaimed") {}
    }
}

/// Regression: the response to a slow client was aborted if its buffer was released and the object was then replaced.
#[test]
fn a_small_blob_deleted_while_it_is_read_can_be_read_to_its_end() {
    for deleted_before in [false, true] {
        on_one_core(|shards| async move {
            let payload = pattern(100_000);
            let blob = stored(&shards, 3, 0, &payload).await;
            let mut reader = reader(&shards, blob, 0..u64::MAX);
            let mut back = reader.next().await.expect("read").expect("bytes").to_vec();
            if deleted_before {
                shards
                    .first_drive()
                    .delete(3, vec![blob.data_id])
                    .await
                    .expect("deleted");
            }
            reader.release().await;
            assert_eq!(reader.holds_next(), deleted_before);
            delete_and_write_over(&shards).await;
            while let Some(piece) = reader.next().await.expect("read") {
                back.extend_from_slice(piece);
            }
            assert!(back == payload);
        });
    }
}

#[test]
fn a_held_small_blob_can_be_read_after_its_segment_was_emptied() {
    for hold in [Hold::All, Hold::Extents] {
        on_one_core(|shards| async move {
            let payload = pattern(100_000);
            let blob = stored(&shards, 3, 0, &payload).await;
            let located = shards
                .first_drive()
                .locate(3, blob.data_id, 0, hold)
                .await
                .expect("located");
            delete_and_write_over(&shards).await;
            let read = read_to_vec(
                &shards,
                &[shards.clone().into()],
                blob,
                Some(located),
                0..u64::MAX,
                LIMIT,
            )
            .await;
            match hold {
                Hold::All => assert!(read.expect("held") == payload),
                Hold::Extents => assert_eq!(read, Err(Error::NotFound)),
            }
        });
    }
}

#[test]
fn blobs_of_other_cores_are_written_and_read_through_local_handles() {
    let directory = directory();
    let drives = NodeDrives::single(1, 2, crate::drives::Disk::new(directory.path()));
    let inits = Arc::new(Mutex::new(
        mesh_inits(2).into_iter().map(Some).collect::<Vec<_>>(),
    ));
    let done = Arc::new(AtomicUsize::new(0));
    let counted = done.clone();
    let executors = run_executors(2, move |core| {
        let init = inits.lock()[core].take().expect("once");
        let drives = drives.clone();
        let done = counted.clone();
        async move {
            let shards = open(init, drives).await;
            for (step, len) in [5_000, 3 << 20, 130_000, 9 << 20].into_iter().enumerate() {
                for partition in [0, 1] {
                    let payload = pattern(len);
                    let id = (16 * step + 4 * core + partition as usize) as u8 + 1;
                    let blob = stored(&shards, partition, id, &payload).await;
                    let located = shards
                        .first_drive()
                        .locate(partition, blob.data_id, 0, Hold::Extents)
                        .await
                        .expect("located");
                    assert_eq!(located.store, usize::from(partition));
                    let back = read_to_vec(
                        &shards,
                        &[shards.clone().into()],
                        blob,
                        Some(located),
                        0..u64::MAX,
                        LIMIT,
                    )
                    .await;
                    assert!(back.expect("read") == payload);
                    if step % 2 == 1 {
                        shards
                            .first_drive()
                            .delete(partition, vec![blob.data_id])
                            .await
                            .expect("deleted");
                    }
                }
            }
            done.fetch_add(1, Ordering::SeqCst);
            while done.load(Ordering::SeqCst) < 2 {
                io::sleep(std::time::Duration::from_millis(1)).await;
            }
            shards.home().segments().shutdown().await;
        }
    });
    executors.expect("executors").join().expect("join");
    assert_eq!(done.load(Ordering::SeqCst), 2);
}

#[test]
fn a_released_reader_holds_nothing_and_continues_where_it_was() {
    on_one_core(|shards| async move {
        for len in [100_000, 5 << 20] {
            let payload = pattern(len);
            let blob = stored(&shards, 3, (len % 251) as u8, &payload).await;
            let mut reader = reader(&shards, blob, 1000..u64::MAX);
            let mut back = Vec::new();
            let mut step = 1;
            loop {
                let slice = reader.fill().await.expect("read");
                let count = slice.len().min(step);
                back.extend_from_slice(&slice[..count]);
                reader.consume(count);
                if count == 0 {
                    break;
                }
                if step % 3 == 0 {
                    reader.release().await;
                    while shards.budget_free() < BODY_BUDGET_BYTES {
                        // Wait for the read-ahead to complete.
                        io::sleep(std::time::Duration::from_millis(1)).await;
                    }
                }
                step += 7000;
            }
            assert!(back == payload[1000..], "{len} bytes differ");
        }
    });
}
