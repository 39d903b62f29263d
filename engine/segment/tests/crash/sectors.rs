//! Tests that a bad sector costs only the records that lie in it.

use super::*;

#[derive(Clone, Copy, Debug)]
enum Fault {
    FlippedBit,
    ZeroedSector,
    UnreadablePage,
}

impl Fault {
    const ALL: [Fault; 3] = [
        Fault::FlippedBit,
        Fault::ZeroedSector,
        Fault::UnreadablePage,
    ];

    /// Returns the bytes that the fault destroys if it hits `offset`.
    fn range(self, offset: u64) -> std::ops::Range<u64> {
        let length = match self {
            Fault::FlippedBit => 1,
            Fault::ZeroedSector => 512,
            Fault::UnreadablePage => PAGE_BYTES as u64,
        };
        let start = offset - offset % length;
        start..start + length
    }

    /// Opens the store after the fault has hit a log. A page is unreadable in all logs, and only during this start.
    async fn open(self, data: &Path, log: u32, offset: u64) -> Store {
        let start = self.range(offset).start;
        match self {
            Fault::FlippedBit => {
                let bytes =
                    std::fs::read(segment_path(data, 3, SegmentClass::Log, log)).expect("reads");
                overwrite(
                    data,
                    SegmentClass::Log,
                    log,
                    start,
                    &[bytes[start as usize] ^ 4],
                )
                .await;
            }
            Fault::ZeroedSector => overwrite(data, SegmentClass::Log, log, start, &[0; 512]).await,
            Fault::UnreadablePage => read_range::UNREADABLE.set(Some(start)),
        }
        let store = open(data).await;
        read_range::UNREADABLE.set(None);
        store
    }
}

/// Regression: a start waited for ever for a read that hung, if the drive's probes succeeded.
#[test]
fn a_read_that_hangs_fails_the_opening_and_is_not_taken_for_damage() {
    run(async |data| {
        let store = open(data).await;
        fill(&store, 0..80).await;
        store.shutdown().await;
        drop(store);
        read_range::IS_STALLED.set(true);
        let opened = Store::open(config(data)).await;
        read_range::IS_STALLED.set(false);
        assert!(matches!(opened, Err(crate::Error::DiskStalled)));
        let store = open(data).await;
        assert_eq!(store.report().damaged, 0);
        expect_all(&store, 0..80).await;
        store.shutdown().await;
    });
}

/// S5: the first page does not verify. That used to lose every record of the segment, whether it was sealed or active.
#[test]
fn a_damaged_header_costs_nothing_and_is_restored() {
    for fault in Fault::ALL {
        for blob_in_log in [0, 79] {
            run(async |data| {
                let store = open(data).await;
                fill(&store, 0..80).await;
                let (log, _) = record(&store, blob_in_log);
                store.shutdown().await;
                let store = fault.open(data, log, 17).await;
                assert!(store.report().damaged > 0, "{fault:?}");
                expect_all(&store, 0..80).await;
                let store = reopen(store, data).await;
                assert_eq!(store.report().damaged, 0, "{fault:?}");
                expect_all(&store, 0..80).await;
                store.shutdown().await;
            });
        }
    }
}

/// S27: the active log of version 0.3.
#[test]
fn a_log_without_a_copy_of_its_header_survives_a_flipped_bit_and_gets_one() {
    for offset in [0, 13, 17, 26, 33] {
        run(async |data| {
            let store = open(data).await;
            fill(&store, 0..3).await;
            let (log, _) = record(&store, 0);
            store.shutdown().await;
            overwrite(
                data,
                SegmentClass::Log,
                log,
                last_page(data),
                &[0; PAGE_BYTES],
            )
            .await;
            for fault in Fault::ALL {
                let store = fault.open(data, log, offset).await;
                expect_all(&store, 0..3).await;
                store.shutdown().await;
            }
        });
    }
}

#[test]
fn a_damaged_header_revives_no_record_of_an_earlier_use_of_the_file() {
    for fault in Fault::ALL {
        run(async |data| {
            let (log, _) = sealed(data).await;
            let reused = 0x99;
            let old_path = segment_path(data, 3, SegmentClass::Log, log);
            let new_path = segment_path(data, 3, SegmentClass::Log, reused);
            io::rename(&old_path, &new_path).await.expect("renames");
            let store = fault.open(data, reused, 33).await;
            assert_eq!(get(&store, 0).await, None, "{fault:?}");
            store.shutdown().await;
        });
    }
}

/// Stores the blobs 0 to 9 in two batches of three pages each.
async fn fill_two_batches(store: &Store) {
    for batch in [0..5, 5..10] {
        let mut tasks = Vec::new();
        for n in batch {
            let store = store.clone();
            tasks.push(io::spawn(async move { put(&store, n, 2000).await }));
        }
        for task in tasks {
            task.await;
        }
    }
    assert_eq!(store.stats().batches, 2);
}

/// Damages a log with two batches, and checks the blobs that the fault has not touched.
async fn check_fault(data: &Path, fault: Fault, offset: u64, is_sealed: bool) {
    let store = open(data).await;
    fill_two_batches(&store).await;
    let (log, _) = record(&store, 0);
    let destroyed = fault.range(offset);
    let is_untouched = |n: &u64| {
        let (_, start) = record(&store, *n);
        start >= destroyed.end || start + HEADER_BYTES as u64 + 2000 <= destroyed.start
    };
    let untouched: Vec<u64> = (0..10).filter(is_untouched).collect();
    if is_sealed {
        // The next start seals a log that was abandoned.
        store.parts().writer.fail.set(Some(Fail::Write));
        assert!(store.append_blob(blob(20), &[b"fails"]).await.is_err());
        fill(&store, 21..22).await;
    }
    reopen(store, data).await.shutdown().await;
    let store = fault.open(data, log, offset).await;
    for n in &untouched {
        assert!(store.mark(id(*n)), "{fault:?} at {offset} lost blob {n}");
    }
    let damaged = store.report().damaged;
    fill(&store, 30..31).await;
    let store = reopen(store, data).await;
    assert!(store.report().damaged <= damaged, "{fault:?} at {offset}");
    expect_all(&store, untouched.into_iter().chain(30..31)).await;
    store.shutdown().await;
}

/// Regression: a batch was lost with its first header, and the last batch with any of its bytes, even its padding.
#[test]
fn a_fault_in_any_page_of_a_log_costs_only_the_records_in_it() {
    // The header, two pages of each batch, the page after them, and the last page.
    for page in [0, 1, 2, 4, 6, 7, 63] {
        for fault in Fault::ALL {
            for (offset_in_page, is_sealed) in [(17, false), (4000, false), (17, true)] {
                let offset = page * PAGE_BYTES as u64 + offset_in_page;
                run(async |data| check_fault(data, fault, offset, is_sealed).await);
            }
        }
    }
}
