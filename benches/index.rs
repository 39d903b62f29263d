//! Benchmarks a core's segment index: inserts, and lookups among a million entries, far more than the CPU caches hold.

use std::hint::black_box;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use engine::ids::{DataId, Origin, mix64};
use engine::segment::{Index, IndexSlot, Key};

const FILL_ENTRIES: u64 = 100_000;
const ENTRIES: u64 = 1_000_000;

/// Returns keys in the order that a core generates them, oldest first.
fn keys(count: u64) -> Vec<Key> {
    let origin = Origin {
        node: 1,
        incarnation: 1,
        core: 0,
    };
    (0..count)
        .map(|number| key(DataId(origin.id(number))))
        .collect()
}

fn key(data_id: DataId) -> Key {
    Key {
        data_id,
        shard: 0,
        extent: 0,
    }
}

fn slot(n: usize) -> IndexSlot {
    IndexSlot {
        segment: 1,
        offset: n as u32,
        length: 4136,
        in_extent: false,
        last: true,
    }
}

fn filled(keys: &[Key]) -> Index {
    let mut index = Index::new();
    for (n, key) in keys.iter().enumerate() {
        index.insert(*key, slot(n));
    }
    index
}

fn fill(c: &mut Criterion) {
    let mut group = c.benchmark_group("index fill");
    let keys = keys(FILL_ENTRIES);
    group
        .throughput(Throughput::Elements(FILL_ENTRIES))
        .sample_size(20);
    group.bench_function("from empty", |b| b.iter(|| filled(black_box(&keys))));
    group.finish();
}

fn of_a_million(c: &mut Criterion) {
    let mut group = c.benchmark_group("index of a million");
    let all = keys(2 * ENTRIES);
    let (present, absent) = all.split_at(ENTRIES as usize);
    let mut index = filled(present);
    // Random order defeats prefetching of both the keys and the tables.
    let mut counter = 0;
    let mut any = move |keys: &[Key]| {
        counter += 1;
        keys[(mix64(counter) % ENTRIES) as usize]
    };
    group.throughput(Throughput::Elements(1));
    group.bench_function("get", |b| {
        b.iter(|| index.get(&any(present)).expect("an entry"))
    });
    group.bench_function("get of an absent one", |b| {
        b.iter(|| index.get(&any(absent)))
    });
    group.bench_function("shard", |b| b.iter(|| index.shard(any(present).data_id, 0)));
    group.bench_function("insert and remove", |b| {
        b.iter(|| {
            let key = any(absent);
            index.insert(key, slot(1));
            index.remove(&key)
        });
    });
    group.finish();
}

criterion_group!(benches, fill, of_a_million);
criterion_main!(benches);
