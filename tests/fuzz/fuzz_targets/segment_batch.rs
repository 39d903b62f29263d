//! Fuzzes the recovery of a log segment: the input chooses which batches are written and how they are corrupted.
//! Recovery returns only entries that were written, and loses nothing from an intact batch.
#![no_main]

use engine::format::*;
use engine::hash::crc32c;
use engine::ids::DataId;
use engine::limits::MAX_BATCH_BYTES;
use engine::segment::{BatchAction, ParsedBatch, decide, later_batch, read_batch};
use hamster_fuzz::{Source, bounded};
use libfuzzer_sys::fuzz_target;

const SALT: Salt = Salt {
    segment: 9,
    reuse_nonce: 4,
};

/// One generated batch: its byte range, and the entries that its replay must return.
struct Batch {
    start: usize,
    end: usize,
    entries: Vec<SegmentEntry>,
}

/// Writes one record and returns its expected entries. The caller pads the batch.
fn record(plan: &mut Source<'_>, number: u32, out: &mut Vec<u8>) -> Vec<SegmentEntry> {
    let at = out.len();
    let kind = plan.byte() % 3;
    let extent = u16::from(plan.byte());
    let last = plan.flag();
    let data_id = DataId(plan.array());
    let tombstones: Vec<Tombstone> = (0..plan.byte() % 4)
        .map(|more| Tombstone {
            data_id: DataId([more; 16]),
            oldest: plan.u32(),
            newest: plan.u32(),
        })
        .collect();
    let place = Publish {
        segment: plan.u32(),
        offset: 4096 * u64::from(plan.u16()),
        length: plan.u32(),
    };
    let (kind, body) = match kind {
        0 => {
            let length = usize::from(plan.u16() % 6000);
            (RecordKind::Blob, plan.take(length).to_vec())
        }
        1 => (RecordKind::Delete, encode_tombstones(&tombstones)),
        _ => (RecordKind::Publish, place.encode().to_vec()),
    };
    let header = RecordHeader {
        kind,
        blob: BlobHeader {
            data_id,
            extent,
            last,
            ..BlobHeader::default()
        },
        body_bytes: body.len() as u32,
        body_crc: crc32c(&body),
        batch: number,
        batch_bytes: 0,
    };
    out.resize(at + HEADER_BYTES, 0);
    header.encode(SALT, &mut out[at..]);
    out.extend_from_slice(&body);
    out.resize(out.len().next_multiple_of(8), 0);
    let record = at as u64;
    let entry = |kind| {
        vec![SegmentEntry {
            data_id,
            shard: 0,
            extent,
            last,
            record,
            kind,
        }]
    };
    match kind {
        RecordKind::Blob => entry(EntryKind::Blob {
            length: body.len() as u32,
        }),
        RecordKind::Publish => entry(EntryKind::Publish(place)),
        RecordKind::Delete => tombstones
            .into_iter()
            .map(|tombstone| SegmentEntry::tombstone(tombstone, record))
            .collect(),
    }
}

/// Scans a whole segment, as `engine/segment/load.rs` does with a file.
fn scan(bytes: &[u8]) -> (Vec<SegmentEntry>, usize, bool) {
    let mut entries = Vec::new();
    let mut damaged = 0;
    let mut number = 0;
    let mut at = PAGE_BYTES;
    while at < bytes.len() {
        let window = &bytes[at..bytes.len().min(at + MAX_BATCH_BYTES)];
        let Ok(found) = read_batch(window, at as u64, SALT) else {
            return (entries, damaged, false);
        };
        let above = match &found {
            ParsedBatch::Partial { number: there, .. } => number.max(*there),
            _ => number,
        };
        let later = bytes.get(at + PAGE_BYTES..);
        let later = later.and_then(|rest| later_batch(rest, (at + PAGE_BYTES) as u64, SALT, above));
        match decide(found, at as u64, SALT.segment, number, later) {
            BatchAction::Replay {
                number: there,
                entries: more,
                bad,
                next,
            } => {
                assert!(next as usize > at, "recovery makes no progress");
                assert!(there >= number, "batch numbers decrease");
                number = there;
                at = next as usize;
                damaged += bad.len();
                entries.extend(more);
            }
            BatchAction::Salvage {
                number: there,
                entries: more,
                next,
            } => {
                assert!(next as usize > at, "recovery makes no progress");
                number = there;
                at = next as usize;
                damaged += 1;
                entries.extend(more);
            }
            BatchAction::End { torn } => return (entries, damaged, torn),
        }
    }
    (entries, damaged, false)
}

fn run(plan: &mut Source<'_>) {
    let mut bytes = vec![0; PAGE_BYTES];
    let mut batches: Vec<Batch> = Vec::new();
    for number in 1..=1 + u32::from(plan.byte() % 4) {
        let start = bytes.len();
        let records = 1 + plan.byte() % 4;
        let entries = (0..records)
            .flat_map(|_| record(plan, number, &mut bytes))
            .collect();
        bytes.resize(bytes.len().next_multiple_of(PAGE_BYTES), 0);
        let length = (bytes.len() - start) as u32;
        RecordHeader::put_in_batch(&mut bytes[start..], SALT, number, length);
        batches.push(Batch {
            start,
            end: bytes.len(),
            entries,
        });
    }
    bytes.resize(bytes.len() + PAGE_BYTES * usize::from(plan.byte() % 3), 0);

    let all: Vec<SegmentEntry> = batches
        .iter()
        .flat_map(|batch| batch.entries.clone())
        .collect();
    assert_eq!(
        scan(&bytes),
        (all.clone(), 0, false),
        "an undamaged segment"
    );

    let mut touched = Vec::new();
    for _ in 0..plan.byte() % 4 {
        let at = PAGE_BYTES + plan.u32() as usize % (bytes.len() - PAGE_BYTES);
        let mask = plan.byte();
        bytes[at] ^= mask;
        touched.extend((mask != 0).then_some(at));
    }
    let cut = if plan.flag() {
        plan.u32() as usize % bytes.len()
    } else {
        0
    };
    bytes.truncate(bytes.len() - cut);

    let (found, _, _) = scan(&bytes);
    let mut rest = all.iter();
    assert!(
        found.iter().all(|entry| rest.any(|other| other == entry)),
        "not what was written: {found:?}"
    );
    for batch in &batches {
        let whole = batch.end <= bytes.len()
            && !touched
                .iter()
                .any(|at| (batch.start..batch.end).contains(at));
        assert!(
            !whole || batch.entries.iter().all(|entry| found.contains(entry)),
            "an untouched batch is lost"
        );
    }
}

fuzz_target!(|data: &[u8]| {
    let mut plan = Source(data);
    if plan.flag() {
        bounded(1 << 20, || run(&mut plan));
    } else {
        let _ = read_batch(plan.0, 4096, SALT);
        let _ = later_batch(plan.0, 4096, SALT, 0);
    }
});
