//! Benchmarks body hashing: MD5 over 1 to 32 streams, SHA-256 over 1 to 16 streams, both stitched, CRC-64/NVME.

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use engine::hash::{ChecksumAlgorithm, ChecksumState, Md5, Sha256, update_many, update_stitched};

/// The payload size of a block, the unit in which a connection submits data for hashing.
const PIECE_BYTES: usize = 65_504;

fn md5(c: &mut Criterion) {
    let mut group = c.benchmark_group("md5");
    let pieces: Vec<Vec<u8>> = (0..32).map(|seed| vec![seed; PIECE_BYTES]).collect();
    for count in [1, 2, 3, 4, 8, 16, 32] {
        group.throughput(Throughput::Bytes((PIECE_BYTES * count) as u64));
        group.bench_function(BenchmarkId::from_parameter(count), |b| {
            let mut states = vec![Md5::new(); count];
            let inputs: Vec<&[u8]> = pieces[..count].iter().map(Vec::as_slice).collect();
            b.iter(|| {
                let mut streams: Vec<&mut Md5> = states.iter_mut().collect();
                update_many(&mut streams, &inputs);
            });
        });
    }
    group.finish();
}

fn sha256_streams(c: &mut Criterion) {
    let mut group = c.benchmark_group("sha256");
    let pieces: Vec<Vec<u8>> = (0..16).map(|seed| vec![seed; PIECE_BYTES]).collect();
    for count in [1, 2, 3, 4, 8, 16] {
        group.throughput(Throughput::Bytes((PIECE_BYTES * count) as u64));
        group.bench_function(BenchmarkId::from_parameter(count), |b| {
            let mut states = vec![Sha256::new(); count];
            let inputs: Vec<&[u8]> = pieces[..count].iter().map(Vec::as_slice).collect();
            b.iter(|| {
                let mut streams: Vec<&mut Sha256> = states.iter_mut().collect();
                update_many(&mut streams, &inputs);
            });
        });
    }
    group.finish();
}

fn stitched(c: &mut Criterion) {
    let mut group = c.benchmark_group("md5 and sha256, stitched");
    let piece = vec![7; PIECE_BYTES];
    let mut md5 = Md5::new();
    let mut sha256 = Sha256::new();
    let mut other_md5 = Md5::new();
    let mut other_sha256 = Sha256::new();
    group.throughput(Throughput::Bytes(PIECE_BYTES as u64));
    group.bench_function("1", |b| {
        b.iter(|| update_stitched([(&mut md5, &mut sha256, &piece)]))
    });
    group.throughput(Throughput::Bytes(2 * PIECE_BYTES as u64));
    group.bench_function("2", |b| {
        b.iter(|| {
            update_stitched([
                (&mut md5, &mut sha256, &piece),
                (&mut other_md5, &mut other_sha256, &piece),
            ])
        });
    });
    group.finish();
}

fn checksums(c: &mut Criterion) {
    let mut group = c.benchmark_group("checksum");
    let piece = vec![7; PIECE_BYTES];
    group.throughput(Throughput::Bytes(PIECE_BYTES as u64));
    for algorithm in [ChecksumAlgorithm::Sha256, ChecksumAlgorithm::Crc64Nvme] {
        group.bench_function(BenchmarkId::from_parameter(format!("{algorithm:?}")), |b| {
            let mut state = ChecksumState::new(algorithm);
            b.iter(|| state.update(&piece));
        });
    }
    group.finish();
}

criterion_group!(benches, md5, sha256_streams, stitched, checksums);
criterion_main!(benches);
