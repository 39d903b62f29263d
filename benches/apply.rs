//! Benchmarks applying Raft log entries of PUT commands, as followers and the leader do. Rows are in memory and the
//! batch is not written, so that only the commands are measured.

use std::hint::black_box;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use raft::consensus::proposal::Proposal;
use raft::state::apply::Applier;
use raft::state::command::{Command, CommandKind, CreateBucket, Outcome, PutVersion};
use raft::state::kv::{Kv, MemoryKv};
use raft::state::record::{BlobRecord, Bytes16, ObjectHeaders, VersionRecord};

#[global_allocator]
static ALLOCATOR: engine::buf::Allocator = engine::buf::Allocator;

const NOW_MS: u64 = 1_750_000_000_000;
const KEYS: u64 = 100_000;
/// Commands in one entry.
const GROUP: u64 = 64;

fn command(number: u64, kind: CommandKind) -> Command {
    Command::new(id(number), kind)
}

fn id(number: u64) -> [u8; 16] {
    u128::from(number).to_be_bytes()
}

/// A PUT of key `key`, the `number`th command.
fn put(key: u64, number: u64) -> Command {
    let data_id = Bytes16::from(id(number));
    let headers = ObjectHeaders {
        content_type: Some("image/jpeg".into()),
        ..ObjectHeaders::default()
    };
    let version = VersionRecord {
        version_id: data_id,
        modified_ms: NOW_MS + number,
        size: 4096,
        md5: data_id,
        headers: Some(headers),
        blobs: vec![BlobRecord {
            data_id,
            size: 4096,
            partition: (key % 4096) as u32,
            k: 1,
            ..BlobRecord::default()
        }],
        ..VersionRecord::default()
    };
    let key = format!("photos/2025/{key:08}.jpg");
    command(
        number,
        CommandKind::PutVersion(Box::new(PutVersion {
            bucket: "photos".into(),
            key,
            version,
            precondition: None,
        })),
    )
}

fn apply(applier: &mut Applier, kv: &MemoryKv, entry: &[u8]) -> raft::state::kv::Batch {
    let snapshot = kv.snapshot();
    let mut session = applier.begin(&snapshot);
    let mut changes = Vec::new();
    let entry = Proposal::from_bytes(entry.to_vec())
        .take_commands()
        .expect("commands");
    session
        .begin_entry(raft::state::command::Stamp::at(entry.at_ms))
        .expect("a time");
    for command in entry.commands {
        let outcome = session.apply(command, &mut changes).expect("an outcome");
        assert!(
            matches!(outcome, Some(Outcome::Written { .. } | Outcome::Done)),
            "{outcome:?}"
        );
    }
    black_box(&changes);
    session.finish()
}

fn puts(c: &mut Criterion) {
    let kv = MemoryKv::new();
    let mut applier = Applier::new();
    let bucket = CreateBucket {
        name: "photos".into(),
        owner: "owner".into(),
        ..CreateBucket::default()
    };
    let mut commands = vec![command(0, CommandKind::CreateBucket(bucket))];
    commands.extend((1..=KEYS).map(|n| put(2 * n, n)));
    for some in commands.chunks(1024) {
        let batch = apply(
            &mut applier,
            &kv,
            Proposal::of(NOW_MS, some.to_vec()).bytes(),
        );
        kv.write(batch).expect("rows in memory");
    }

    let mut group = c.benchmark_group("apply put");
    group.throughput(Throughput::Elements(GROUP));
    // Spread over the rows: new keys lie between old ones.
    let step = KEYS / GROUP;
    for (name, odd) in [("new key", 1), ("overwrite", 0)] {
        let group_of = |n| put(2 * (n * step + 1) + odd, KEYS + 1 + n);
        let entry = Proposal::of(NOW_MS, (0..GROUP).map(group_of).collect());
        group.bench_function(name, |b| {
            b.iter(|| apply(&mut applier, &kv, black_box(entry.bytes())))
        });
    }
    group.finish();
}

criterion_group!(benches, puts);
criterion_main!(benches);
