//! Benchmarks erasure coding: computing the parity of a stripe, and rebuilding one block from the others.

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use engine::erasure::{encode, rebuild};
use engine::limits::BLOCK_PAYLOAD_BYTES;
use engine::placement::Profile;

const PROFILE: Profile = Profile { k: 4, m: 2 };

fn stripes(c: &mut Criterion) {
    let data: Vec<Vec<u8>> = (0..PROFILE.k)
        .map(|shard| vec![shard; BLOCK_PAYLOAD_BYTES])
        .collect();
    let data: Vec<&[u8]> = data.iter().map(Vec::as_slice).collect();
    let mut parity = vec![vec![0; BLOCK_PAYLOAD_BYTES]; PROFILE.m.into()];
    let mut group = c.benchmark_group("erasure");
    group.throughput(Throughput::Bytes((BLOCK_PAYLOAD_BYTES * data.len()) as u64));
    group.bench_function("encode", |b| {
        b.iter(|| {
            let mut parity: Vec<&mut [u8]> = parity.iter_mut().map(Vec::as_mut_slice).collect();
            encode(PROFILE, &data, &mut parity)
        });
    });
    let known: Vec<(u8, &[u8])> = (1..)
        .zip(data[1..].iter().copied().chain([&parity[0][..]]))
        .collect();
    let mut out = vec![0; BLOCK_PAYLOAD_BYTES];
    group.throughput(Throughput::Bytes(BLOCK_PAYLOAD_BYTES as u64));
    group.bench_function("rebuild", |b| {
        b.iter(|| rebuild(PROFILE, &known, 0, &mut out))
    });
    group.finish();
}

criterion_group!(benches, stripes);
criterion_main!(benches);
