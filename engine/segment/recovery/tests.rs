//! Tests of the table in `mod.rs`, on batches built in memory.

use proptest::prelude::*;

use super::super::batch::{NewRecord, PendingEntry, Queue};
use super::*;
use crate::format::BlobHeader;
use crate::io::Semaphore;

const SALT: Salt = Salt {
    segment: 4,
    reuse_nonce: 2,
};

fn id(n: u8) -> DataId {
    DataId([n; 16])
}

fn batch_of(number: u32, ids: &[u8], length: usize) -> Vec<u8> {
    let queue = Queue::new(1 << 20);
    let room = Semaphore::new(1 << 20);
    for &n in ids {
        let body = vec![n; length];
        let blob = BlobHeader {
            data_id: id(n),
            last: true,
            ..BlobHeader::default()
        };
        let record = NewRecord {
            kind: RecordKind::Blob,
            blob,
            body: &[&body],
        };
        let permit = room.try_acquire(1).expect("free");
        let fresh = |record| SegmentEntry {
            data_id: id(n),
            shard: 0,
            extent: 0,
            last: true,
            record,
            kind: EntryKind::Blob { length: 0 },
        };
        assert!(
            queue
                .push(&record, Some(permit), |at, pending| pending
                    .push(PendingEntry::new(fresh(at))))
                .is_ok()
        );
    }
    let mut batch = queue.take().expect("one");
    batch.finish(SALT, number).to_vec()
}

fn ids(entries: &[SegmentEntry]) -> Vec<DataId> {
    entries.iter().map(|entry| entry.data_id).collect()
}

/// B1: a whole batch. B6: an older batch. B7: an older batch before a later one.
#[test]
fn a_whole_batch_with_a_higher_number_is_replayed_and_an_older_one_is_the_end() {
    let bytes = batch_of(3, &[1, 2], 1000);
    let read = || read_batch(&bytes, 4096, SALT).expect("readable");
    let BatchAction::Replay {
        number,
        entries,
        bad,
        next,
    } = decide(read(), 4096, 4, 2, None)
    else {
        panic!("not replayed")
    };
    assert_eq!(
        (number, ids(&entries), bad.len(), next),
        (3, vec![id(1), id(2)], 0, 4096 + 4096)
    );
    assert_eq!(
        decide(read(), 4096, 4, 3, None),
        BatchAction::End { torn: false }
    );
    assert!(matches!(
        decide(read(), 4096, 4, 3, Some(8192)),
        BatchAction::Replay {
            number: 3,
            next: 8192,
            ..
        }
    ));
}

/// B2: the end. B3: a lost header.
#[test]
fn a_missing_header_is_the_end_unless_a_later_batch_follows() {
    assert_eq!(
        decide(ParsedBatch::Nothing, 4096, 4, 2, None),
        BatchAction::End { torn: false }
    );
    let BatchAction::Replay {
        number: 2,
        entries,
        bad,
        next: 16384,
    } = decide(ParsedBatch::Nothing, 4096, 4, 2, Some(16384))
    else {
        panic!("not damage")
    };
    assert_eq!((entries.len(), bad[0].offset), (0, 4096));
}

/// B4: a torn tail.
#[test]
fn a_last_batch_without_a_valid_record_is_discarded() {
    let mut bytes = batch_of(3, &[1], 3000);
    bytes[500] ^= 1;
    let parsed = read_batch(&bytes, 4096, SALT).expect("readable");
    assert_eq!(
        decide(parsed, 4096, 4, 2, None),
        BatchAction::End { torn: true }
    );
}

#[test]
fn the_rest_of_a_batch_that_was_replaced_is_not_replayed() {
    let bytes = batch_of(3, &[1, 2, 3], 3000);
    let parsed = read_batch(&bytes[4096..], 8192, SALT).expect("readable");
    assert_eq!(
        decide(parsed, 8192, 4, 3, None),
        BatchAction::End { torn: false }
    );
}

/// B9: torn, or damage. B5: damage.
#[test]
fn a_partial_batch_keeps_its_valid_records_and_is_damage_if_a_later_batch_follows() {
    let mut bytes = batch_of(3, &[1, 2, 3], 3000);
    bytes[3500] ^= 1;
    let read = || read_batch(&bytes, 4096, SALT).expect("readable");
    let BatchAction::Salvage { entries, .. } = decide(read(), 4096, 4, 2, None) else {
        panic!("not salvaged")
    };
    assert_eq!(ids(&entries), [id(1), id(3)]);
    let BatchAction::Replay { entries, bad, .. } = decide(read(), 4096, 4, 2, Some(65536)) else {
        panic!("not damage")
    };
    assert_eq!(ids(&entries), [id(1), id(3)]);
    assert_eq!((bad.len(), bad[0].data_id), (1, Some(id(2))));
}

#[test]
fn a_later_batch_is_found_by_number_and_salt() {
    let mut bytes = vec![0; 8192];
    bytes.extend(batch_of(7, &[1], 100));
    assert_eq!(later_batch(&bytes, 4096, SALT, 6), Some(12288));
    assert_eq!(later_batch(&bytes, 4096, SALT, 7), None);
    assert_eq!(
        later_batch(&bytes, 4096, Salt { segment: 5, ..SALT }, 0),
        None
    );
}

#[test]
fn a_batch_cut_by_the_end_of_the_file_is_partial() {
    let bytes = batch_of(1, &[1, 2], 3000);
    assert!(matches!(
        read_batch(&bytes[..4096], 0, SALT),
        Ok(ParsedBatch::Partial { .. })
    ));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// However a batch is damaged, every record replayed from it is one that was written.
    #[test]
    fn no_damage_yields_a_wrong_record(
        places in proptest::collection::vec((any::<prop::sample::Index>(), 1..=255u8), 1..5),
    ) {
        let mut bytes = batch_of(1, &[1, 2, 3, 4], 900);
        let clean = match read_batch(&bytes, 0, SALT) {
            Ok(ParsedBatch::Whole { entries, .. }) => entries,
            other => panic!("{other:?}"),
        };
        for (at, flip) in &places {
            let at = at.index(bytes.len());
            bytes[at] ^= flip;
        }
        let parsed = read_batch(&bytes, 0, SALT);
        if let Ok(ParsedBatch::Whole { entries, .. } | ParsedBatch::Partial { entries, .. }) = parsed {
            prop_assert!(entries.iter().all(|entry| clean.contains(entry)), "{entries:?}");
        }
    }

    #[test]
    fn the_scanner_survives_any_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..9000)) {
        let _ = read_batch(&bytes, 4096, SALT);
        let _ = later_batch(&bytes, 4096, SALT, 0);
    }
}
