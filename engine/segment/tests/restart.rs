//! Starts after a clean shutdown. `shutdown` stands for a crash here, because it leaves the logs as they are.

use super::*;

/// S28: sealed by a clean shutdown.
#[test]
fn a_closed_store_scans_no_log_and_continues_its_last_one() {
    run(async |data| {
        let mut store = open(data).await;
        let first = put(&store, 0, 5000).await;
        for n in 1..6 {
            store.close().await;
            store = open(data).await;
            assert_eq!((store.report().scanned, store.report().from_footer), (0, 1));
            // Every other start appends nothing.
            if n % 2 == 1 {
                assert_eq!(put(&store, n, 5000).await.segment, first.segment);
            }
        }
        store.delete(&[id(0)]).await.expect("delete");
        // The old footer must not hide the batches that were appended since.
        let store = reopen(store, data).await;
        let report = store.report();
        assert_eq!(
            (report.from_footer, report.damaged, report.torn_tails),
            (0, 0, 0)
        );
        assert_eq!(get(&store, 0).await, None);
        for n in [1, 3, 5] {
            expect(&store, n, 5000).await;
        }
        store.shutdown().await;
    });
}

/// S29: sealed by a clean shutdown, and followed by another log.
#[test]
fn a_closed_log_is_not_continued_behind_a_later_one() {
    run(async |data| {
        let store = open(data).await;
        let first = put(&store, 0, 5000).await;
        store.close().await;
        let path = segment_path(data, 3, SegmentClass::Log, first.segment);
        let closed = std::fs::read(&path).expect("reads");
        let store = open(data).await;
        let later = put(&store, 1, 245_000).await;
        assert_ne!(later.segment, first.segment);
        store.shutdown().await;
        std::fs::write(&path, closed).expect("writes");
        let store = open(data).await;
        assert_eq!(stage(&store, first.segment), Some(Stage::Sealed));
        assert!(put(&store, 2, 5000).await.segment >= later.segment);
        store.shutdown().await;
    });
}

/// Regression: the start took back the footer, which had the only intact copy of the record, and the next crash lost
/// it.
#[test]
fn a_closed_log_with_a_damaged_batch_keeps_its_footer() {
    run(async |data| {
        let store = open(data).await;
        let first = put(&store, 0, 5000).await;
        store.close().await;
        let path = segment_path(data, 3, SegmentClass::Log, first.segment);
        let mut bytes = std::fs::read(&path).expect("reads");
        bytes[4096..][..16].fill(0);
        std::fs::write(&path, bytes).expect("writes");
        let store = open(data).await;
        assert_ne!(put(&store, 1, 5000).await.segment, first.segment);
        let store = reopen(store, data).await;
        expect(&store, 0, 5000).await;
        store.shutdown().await;
    });
}

/// Regression: if the drive lost the write that removes the trailer, all batches since that start were discarded.
#[test]
fn the_stale_trailer_of_a_continued_log_hides_no_batch() {
    run(async |data| {
        let store = open(data).await;
        let first = put(&store, 0, 5000).await;
        store.close().await;
        let path = segment_path(data, 3, SegmentClass::Log, first.segment);
        let closed = std::fs::read(&path).expect("reads");
        let store = open(data).await;
        put(&store, 1, 5000).await;
        store.shutdown().await;
        let mut bytes = std::fs::read(&path).expect("reads");
        let last_page = bytes.len() - 4096;
        bytes[last_page..].copy_from_slice(&closed[last_page..]);
        std::fs::write(&path, bytes).expect("writes");
        let store = open(data).await;
        expect(&store, 1, 5000).await;
        store.shutdown().await;
    });
}
