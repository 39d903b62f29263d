//! Tests that a damaged log segment is freed, and not before what it holds is safe.

use super::*;
use crate::format::PAGE_BYTES;
use crate::segment::damaged::MAX_ATTEMPTS;

const LENGTH: usize = 5000;

fn log_of(store: &Store, n: u64) -> u32 {
    store.locate(id(n), 0).expect("is stored")[0].segment
}

fn log_path(data: &Path, log: u32) -> PathBuf {
    segment_path(data, 3, SegmentClass::Log, log)
}

/// Stores blobs with the numbers from `first` on, until the active log is full. Returns the numbers in that log.
async fn fill_log(store: &Store, first: u64) -> std::ops::Range<u64> {
    let log = put(store, first, LENGTH).await.segment;
    let mut next = first + 1;
    while put(store, next, LENGTH).await.segment == log {
        next += 1;
    }
    store.parts().quiesce().await;
    first..next
}

async fn delete(store: &Store, numbers: impl Iterator<Item = u64>) {
    let ids: Vec<DataId> = numbers.map(id).collect();
    store.delete(&ids).await.expect("deletes");
}

/// Opens a store whose first log is worth compacting, and holds the live blobs 0 to 2. Returns the location of blob 0.
async fn open_with_sparse_log(data: &Path) -> (Store, Location) {
    let store = open(data).await;
    let blobs = fill_log(&store, 0).await;
    delete(&store, blobs.skip(3)).await;
    let location = store.locate(id(0), 0).expect("is stored")[0];
    (store, location)
}

async fn corrupt(data: &Path, log: u32, offset: u64) {
    overwrite(data, SegmentClass::Log, log, offset, b"rot").await;
}

/// Lets the pause before the next compaction of each damaged log pass.
async fn retry(store: &Store) {
    store.shared().state_mut().damaged.end_pauses();
    reclaim_all(store).await;
}

/// Regression: the segment stayed for ever, and nothing told repair about the shard.
#[test]
fn a_log_with_a_corrupt_shard_is_freed_once_repair_has_deleted_the_shard() {
    run(async |data| {
        let (store, damaged) = open_with_sparse_log(data).await;
        let log = damaged.segment;
        corrupt(data, log, damaged.offset + 100).await;

        reclaim_all(&store).await;
        retry(&store).await;
        assert_eq!(
            [0, 1, 2].map(|n| log_of(&store, n) == log),
            [true, false, false]
        );
        assert_eq!([0, 1, 2].map(|n| store.mark(id(n))), [false, true, true]);
        assert_eq!(
            (store.report().damaged, store.disk().orphan_events()),
            (1, 1)
        );

        delete(&store, 0..2).await;
        reclaim_all(&store).await;
        assert_eq!(stage(&store, log), None);
        assert!(!io::file_exists(&log_path(data, log)));
        assert_eq!(store.stats().free_log_segments, 0, "the file is not reused");

        let store = reopen(store, data).await;
        assert_eq!((get(&store, 0).await, get(&store, 1).await), (None, None));
        expect(&store, 2, LENGTH).await;
        store.shutdown().await;
    });
}

/// Regression: the range of every later tombstone included the damaged segment.
#[test]
fn a_shard_that_is_never_repaired_keeps_only_the_tombstones_of_its_own_log() {
    run(async |data| {
        let (store, damaged) = open_with_sparse_log(data).await;
        corrupt(data, damaged.segment, damaged.offset + 100).await;
        reclaim_all(&store).await;

        // The damaged log still has the old record of this blob.
        delete(&store, 1..2).await;
        let mut needed_bytes = Vec::new();
        for round in 1..=4 {
            let blobs = fill_log(&store, 100 * round).await;
            delete(&store, blobs.start..=blobs.end).await;
            reclaim_all(&store).await;
            needed_bytes.push(store.stats().log_live_bytes);
        }
        assert_eq!(needed_bytes[2], needed_bytes[3], "{needed_bytes:?}");

        let entries = store.stats().index_entries;
        let store = reopen(store, data).await;
        assert_eq!(
            (get(&store, 1).await, store.stats().index_entries),
            (None, entries)
        );
        store.shutdown().await;
    });
}

#[test]
fn a_read_error_that_passes_costs_no_shard_and_no_space() {
    run(async |data| {
        let (store, unreadable) = open_with_sparse_log(data).await;
        read_range::UNREADABLE.set(Some(unreadable.offset));
        reclaim_all(&store).await;
        read_range::UNREADABLE.set(None);
        assert_eq!(log_of(&store, 0), unreadable.segment);

        retry(&store).await;
        assert_eq!(stage(&store, unreadable.segment), None);
        assert!(store.mark(id(0)));
        let store = reopen(store, data).await;
        expect(&store, 0, LENGTH).await;
        store.shutdown().await;
    });
}

/// No read looks at these bytes, so repair would never replace their shards.
#[test]
fn a_corrupt_publish_record_or_record_header_is_written_again() {
    run(async |data| {
        let store = open(data).await;
        put_large(&store, 1000, 1, 70_000).await;
        let framed = crate::frame::frame(&body(1001, 70_000), id(1001), 0);
        let small = store
            .append_blob(blob(1001), &[&framed])
            .await
            .expect("appends");
        delete(&store, fill_log(&store, 0).await).await;
        corrupt(data, small.segment, PAGE_BYTES as u64 + 20).await;
        corrupt(data, small.segment, small.offset - 20).await;

        reclaim_all(&store).await;
        assert_eq!(
            (stage(&store, small.segment), store.report().damaged),
            (None, 2)
        );
        let store = reopen(store, data).await;
        expect(&store, 1000, 70_000).await;
        assert!(get(&store, 1001).await == Some(framed));
        store.shutdown().await;
    });
}

/// Opens a store whose second log holds only the tombstone of blob 0, and destroys that log's contents. Returns
/// the log and its former bytes.
async fn open_with_unreadable_tombstone(data: &Path) -> (Store, u32, Vec<u8>) {
    let store = open(data).await;
    let spilled = fill_log(&store, 0).await.end;
    let log = log_of(&store, spilled);
    delete(&store, 0..1).await;
    let filler = fill_log(&store, 100).await;
    delete(&store, filler.chain([spilled])).await;

    let intact = std::fs::read(log_path(data, log)).expect("reads");
    overwrite(data, SegmentClass::Log, log, 0, &vec![0; intact.len()]).await;
    (store, log, intact)
}

/// Regression: the segment was freed without its tombstones.
#[test]
fn a_tombstone_that_cannot_be_read_for_a_while_is_not_dropped() {
    run(async |data| {
        let (store, log, intact) = open_with_unreadable_tombstone(data).await;
        reclaim_all(&store).await;
        assert_eq!(stage(&store, log), Some(Stage::Damaged));

        overwrite(data, SegmentClass::Log, log, 0, &intact).await;
        retry(&store).await;
        assert_eq!(stage(&store, log), None);
        let store = reopen(store, data).await;
        assert_eq!(get(&store, 0).await, None);
        store.shutdown().await;
    });
}

#[test]
fn a_tombstone_that_stays_unreadable_does_not_keep_its_log_for_ever() {
    run(async |data| {
        let (store, log, _) = open_with_unreadable_tombstone(data).await;
        for _ in 1..MAX_ATTEMPTS {
            retry(&store).await;
            assert_eq!(stage(&store, log), Some(Stage::Damaged));
        }
        retry(&store).await;
        assert_eq!(stage(&store, log), None);
        store.shutdown().await;
    });
}

#[test]
fn a_log_that_startup_found_damaged_is_freed_only_when_no_shard_is_missing() {
    run(async |data| {
        let store = open(data).await;
        for n in 0..6 {
            put(&store, n, LENGTH).await;
        }
        delete(&store, 0..1).await;
        let hidden = store.locate(id(2), 0).expect("is stored")[0];
        store.shutdown().await;
        corrupt(data, hidden.segment, hidden.offset + 100).await;

        let store = open(data).await;
        store.end_withholding();
        retry(&store).await;
        assert!(!store.mark(id(2)) && store.withholds_space());
        assert_eq!(log_of(&store, 1), hidden.segment);

        store.release_damaged_logs();
        reclaim_all(&store).await;
        assert!(!io::file_exists(&log_path(data, hidden.segment)) && !store.withholds_space());

        let store = reopen(store, data).await;
        assert_eq!((store.report().damaged, get(&store, 0).await), (0, None));
        for n in [1, 3, 4, 5] {
            expect(&store, n, LENGTH).await;
        }
        store.shutdown().await;
    });
}
