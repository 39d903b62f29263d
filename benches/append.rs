//! Benchmarks durable appends to a core's log on a real disk. A single writer pays one sync per append; concurrent
//! writers share syncs (group commit).

use std::path::Path;
use std::time::Duration;

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use engine::drives::Disk;
use engine::format::BlobHeader;
use engine::frame::frame;
use engine::ids::{DataId, Origin};
use engine::io;
use engine::segment::{Config, Store};

#[global_allocator]
static ALLOCATOR: engine::buf::Allocator = engine::buf::Allocator;

const PAYLOAD_BYTES: usize = 4096;

/// A request to run and time a number of rounds.
struct Sample {
    rounds: u64,
    reply: flume::Sender<Duration>,
}

/// Appends sequentially, as one connection does.
async fn write(store: Store, writer: u32, rounds: u64) {
    let origin = Origin {
        incarnation: writer,
        ..Origin::default()
    };
    let body = frame(&[7; PAYLOAD_BYTES], DataId::default(), 0);
    for number in 0..rounds {
        let blob = BlobHeader {
            data_id: DataId(origin.id(number)),
            k: 1,
            last: true,
            blocks: 1,
            payload_bytes: PAYLOAD_BYTES as u64,
            ..BlobHeader::default()
        };
        store.append_blob(blob, &[&body]).await.expect("an append");
    }
}

/// Runs the requested rounds on an executor that outlives the samples: opening a store fills segments with zeros.
async fn serve(directory: &Path, writers: u64, requests: flume::Receiver<Sample>) {
    let store = Store::open(Config::new(&Disk::new(directory), 0))
        .await
        .expect("a store");
    let mut tasks = 0;
    while let Ok(Sample { rounds, reply }) = requests.recv_async().await {
        let start = io::now();
        let running: Vec<_> = (0..writers)
            .map(|_| {
                tasks += 1;
                io::spawn(write(store.clone(), tasks, rounds))
            })
            .collect();
        for task in running {
            task.await.expect("a writer");
        }
        reply.send(start.elapsed()).expect("the benchmark");
    }
    store.shutdown().await;
}

fn append(c: &mut Criterion) {
    let mut group = c.benchmark_group("append 4 KiB");
    group
        .sample_size(20)
        .measurement_time(Duration::from_secs(3));
    for writers in [1, 64] {
        let directory =
            tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary directory");
        let (sender, requests) = flume::bounded::<Sample>(1);
        let path = directory.path().to_owned();
        let body = move || io::block_on(serve(&path, writers, requests)).expect("an executor");
        let core = io::spawn_thread("core", body).expect("a thread");
        group.throughput(Throughput::Elements(writers));
        group.bench_function(BenchmarkId::new("writers", writers), |b| {
            b.iter_custom(|rounds| {
                let (reply, replies) = flume::bounded(1);
                sender.send(Sample { rounds, reply }).expect("the core");
                replies.recv().expect("the core")
            });
        });
        drop(sender);
        core.join().expect("the core");
    }
    group.finish();
}

criterion_group!(benches, append);
criterion_main!(benches);
