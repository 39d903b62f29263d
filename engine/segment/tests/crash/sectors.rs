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
                let bytes = std::fs::read(segment_path(data, 3, Class::Log, log)).expect("reads");
                overwrite(data, Class::Log, log, start, &[bytes[start as usize] ^ 4]).await;
            }
            Fault::ZeroedSector => overwrite(data, Class::Log, log, start, &[0; 512]).await,
            Fault::UnreadablePage => open::UNREADABLE.set(Some(start)),
        }
        let store = open(data).await;
        open::UNREADABLE.set(None);
        store
    }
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
            overwrite(data, Class::Log, log, last_page(data), &[0; PAGE_BYTES]).await;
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
            let old_path = segment_path(data, 3, Class::Log, log);
            let new_path = segment_path(data, 3, Class::Log, reused);
            io::rename(&old_path, &new_path).await.expect("renames");
            let store = fault.open(data, reused, 33).await;
            assert_eq!(get(&store, 0).await, None, "{fault:?}");
            store.shutdown().await;
        });
    }
}
