//! Starts that read summaries. `shutdown` stands for a crash.

use std::path::PathBuf;
use std::sync::atomic::AtomicBool;

use super::*;
use crate::limits::PIECES_PER_SUMMARY;

/// Four of these fill a log.
const LENGTH: usize = 56_000;
const BLOBS: u64 = 50;

async fn open_summarising(data: &Path) -> Store {
    let config = Config {
        allows_summaries: Arc::new(AtomicBool::new(true)),
        ..config(data)
    };
    Store::open(config).await.expect("open")
}

async fn summarise(store: &Store) {
    reclaim_all(store).await;
    store.check_files().await.expect("checked");
    while store
        .parts()
        .summariser
        .summarise_once()
        .await
        .expect("summarised")
    {}
}

fn summary_files(data: &Path) -> Vec<PathBuf> {
    let mut paths = io::read_dir(&core_dir(data, 3)).expect("lists");
    paths.retain(|path| names::Span::parse(path).is_some());
    paths
}

fn log_of(store: &Store, n: u64) -> u32 {
    store.locate(id(n), 0).expect("stored")[0].segment
}

/// Returns a store with one summary, which has small blobs, a large one and a delete.
async fn summarised(data: &Path) -> Store {
    let store = open_summarising(data).await;
    put_large(&store, 1000, 2, 70_000).await;
    for n in 0..BLOBS {
        put(&store, n, LENGTH).await;
        if n == 20 {
            store.delete(&[id(1)]).await.expect("delete");
        }
    }
    summarise(&store).await;
    assert_eq!(summary_files(data).len(), 1);
    store
}

async fn expect_contents(store: &Store) {
    assert_eq!(store.report().damaged, 0);
    assert_eq!(get(store, 1).await, None);
    assert_eq!(get(store, 1000).await.expect("large").len(), 140_000);
    for n in (0..BLOBS).filter(|n| *n != 1) {
        expect(store, n, LENGTH).await;
    }
}

/// S30: in a summary.
#[test]
fn a_start_after_a_crash_reads_no_summarised_log_and_finds_the_same() {
    run(async |data| {
        let store = summarised(data).await;
        let before = store.stats();
        let store = reopen(store, data).await;
        let report = store.report();
        assert_eq!(report.from_footer, 0);
        assert_eq!(report.from_summary, before.log_segments - 1);
        let after = store.stats();
        assert_eq!(after.log_used_bytes, before.log_used_bytes);
        assert_eq!(after.log_live_bytes, before.log_live_bytes);
        assert_eq!(after.extent_live_bytes, before.extent_live_bytes);
        expect_contents(&store).await;
        store.shutdown().await;
    });
}

#[test]
fn a_store_gets_summaries_only_once_they_are_allowed() {
    run(async |data| {
        let store = open(data).await;
        for n in 0..BLOBS {
            put(&store, n, LENGTH).await;
        }
        summarise(&store).await;
        assert_eq!(summary_files(data).len(), 0);
        store.close().await;

        let store = open_summarising(data).await;
        let active = log_of(&store, BLOBS - 1);
        summarise(&store).await;
        assert_eq!(put(&store, BLOBS, 100).await.segment, active);
        let store = reopen(store, data).await;
        assert!(store.report().from_summary >= PIECES_PER_SUMMARY);
        expect(&store, BLOBS, 100).await;
        store.shutdown().await;
    });
}

/// S31: the summary is damaged.
#[test]
fn a_damaged_summary_loses_nothing_and_is_written_again() {
    let damages: [fn(&mut Vec<u8>); 4] = [
        |bytes| bytes[100] ^= 1,
        |bytes| bytes[4] = 2,
        |bytes| bytes.fill(0),
        |bytes| bytes.truncate(50),
    ];
    for damage in damages {
        run(async |data| {
            summarised(data).await.shutdown().await;
            let path = &summary_files(data)[0];
            let mut bytes = std::fs::read(path).expect("reads");
            damage(&mut bytes);
            std::fs::write(path, bytes).expect("writes");

            let store = open_summarising(data).await;
            assert_eq!(store.report().from_summary, 0);
            expect_contents(&store).await;
            summarise(&store).await;
            let store = reopen(store, data).await;
            assert_eq!(store.report().from_footer, 0);
            expect_contents(&store).await;
            store.shutdown().await;
        });
    }
}

#[test]
fn a_summary_that_comes_back_revives_no_deleted_blob() {
    run(async |data| {
        let store = summarised(data).await;
        let path = &summary_files(data)[0];
        let old = std::fs::read(path).expect("reads");
        let deleted: Vec<DataId> = (0..40).map(id).collect();
        store.delete(&deleted).await.expect("delete");
        summarise(&store).await;
        assert!(!path.exists(), "most of it was dead");
        store.shutdown().await;
        std::fs::write(path, old).expect("writes");

        let store = open(data).await;
        assert_eq!(store.stats().index_entries, 10 + 2);
        for n in 40..BLOBS {
            expect(&store, n, LENGTH).await;
        }
        store.shutdown().await;
    });
}

#[test]
fn a_log_that_was_removed_or_replaced_is_not_taken_from_the_summary() {
    run(async |data| {
        let store = summarised(data).await;
        let [removed, replaced] =
            [10, 30].map(|n| segment_path(data, 3, SegmentClass::Log, log_of(&store, n)));
        store.shutdown().await;
        let other = data.join("other");
        std::fs::write(&other, vec![0; 256 << 10]).expect("writes");
        std::fs::rename(other, replaced).expect("renames");
        std::fs::remove_file(removed).expect("removes");

        let store = open(data).await;
        assert_eq!(store.report().damaged, 1);
        assert!(!store.mark(id(10)) && !store.mark(id(30)));
        expect(&store, 20, LENGTH).await;
        store.shutdown().await;
    });
}

#[test]
fn a_summarised_log_that_was_overwritten_in_place_is_found_by_the_check_of_the_files() {
    run(async |data| {
        let store = summarised(data).await;
        let path = segment_path(data, 3, SegmentClass::Log, log_of(&store, 0));
        store.shutdown().await;
        std::fs::write(path, vec![0; 256 << 10]).expect("writes");

        let store = open(data).await;
        // Each check reads back only a few logs, and the first begins at a random one.
        for _ in 0..store.stats().log_segments {
            store.check_files().await.expect("checked");
        }
        reclaim_all(&store).await;
        assert!(!store.mark(id(0)));
        assert_eq!(store.disk().lost_files(), 1);
        assert_eq!(get(&store, 1000).await.expect("large").len(), 140_000);
        store.shutdown().await;
    });
}

/// The summary would hide the new batches from a later start that can read it.
#[test]
fn a_log_that_a_summary_covers_is_not_continued_and_its_id_is_not_used_again() {
    for kept_logs in [0, 1] {
        run(async |data| {
            let store = summarised(data).await;
            let first = segment_path(data, 3, SegmentClass::Log, log_of(&store, 0));
            store.shutdown().await;
            let summary = &summary_files(data)[0];
            let span = names::Span::parse(summary).expect("a summary");
            std::fs::write(summary, b"").expect("writes");
            // Without its trailer, the first log looks like an active one.
            let mut unsealed = std::fs::read(&first).expect("reads");
            unsealed[252 << 10..].fill(0);
            for path in io::read_dir(&core_dir(data, 3)).expect("lists") {
                if path != *summary {
                    std::fs::remove_file(path).expect("removes");
                }
            }
            if kept_logs == 1 {
                std::fs::write(first, unsealed).expect("writes");
            }

            let store = open(data).await;
            assert!(put(&store, 2000, 100).await.segment > span.last);
            store.shutdown().await;
        });
    }
}
