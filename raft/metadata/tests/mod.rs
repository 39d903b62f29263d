//! Tests of a complete single node over the in-memory store: on-disk log, Raft group, apply thread and cores.

use std::path::Path;

use engine::drives::Disk;
use engine::io::{Receiver, now, run_executors};
use parking_lot::Mutex;

mod buckets;
mod index;
mod install;
mod pacing;
mod reclaim;

use super::*;
use crate::assemble;
use crate::consensus::feed::Feed;
use crate::consensus::node::{GroupConfig, Node, NodeInit};
use crate::state::apply::Change;
use crate::state::command::{
    Authority, CommandKind, CreateBucket, DeleteBucket, DeleteVersion, PutVersion,
};
use crate::state::kv::MemoryKv;
use crate::state::record::{BlobRecord, VersionKind};

const CORES: usize = 2;

fn config(directory: &Path) -> GroupConfig {
    let mut config = GroupConfig::new(
        1,
        directory.join("raft"),
        Disk::new(directory),
        CORES,
        Arc::new(|why: &str| panic!("{why}")),
    );
    config.wal.segment_bytes = 256 << 10;
    config.snapshot_every = 20;
    config
}

fn id(number: u64) -> Bytes16 {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&number.to_be_bytes());
    Bytes16::from(bytes)
}

fn put(key: &str, number: u64) -> CommandKind {
    let blob = BlobRecord {
        data_id: id(number),
        size: 5,
        partition: 7,
        k: 1,
        ..BlobRecord::default()
    };
    let version = VersionRecord {
        version_id: id(number),
        kind: VersionKind::Object.into(),
        modified_ms: number,
        size: 5,
        blobs: vec![blob],
        ..VersionRecord::default()
    };
    CommandKind::PutVersion(Box::new(PutVersion {
        bucket: "b".to_owned(),
        key: key.to_owned(),
        version,
        precondition: None,
    }))
}

fn create_bucket() -> CommandKind {
    CommandKind::CreateBucket(CreateBucket {
        name: "b".to_owned(),
        owner: "o".to_owned(),
        ..CreateBucket::default()
    })
}

/// Returns a key whose home is `core`.
fn key_of(core: usize) -> String {
    let home = |key: &String| home_core(partition_of_key("b", key.as_bytes()), CORES);
    (0..)
        .map(|n| format!("k{n}"))
        .find(|key| home(key) == core)
        .expect("a key")
}

fn current() -> Selector {
    Selector::Current(true)
}

/// Runs `test` on each core of a node, with the node itself on core 0.
fn on_a_node<F>(
    directory: &Path,
    kv: Arc<MemoryKv>,
    test: impl Fn(usize, Option<Node>, Metadata) -> F + Clone + Send + 'static,
) where
    F: Future<Output = ()> + 'static,
{
    on_a_node_with_late_cores(directory, kv, |_| Duration::ZERO, test);
}

/// Like [`on_a_node`], but delays each core's change feed by `late(core)`.
fn on_a_node_with_late_cores<F>(
    directory: &Path,
    kv: Arc<MemoryKv>,
    late: impl Fn(usize) -> Duration + Clone + Send + 'static,
    test: impl Fn(usize, Option<Node>, Metadata) -> F + Clone + Send + 'static,
) where
    F: Future<Output = ()> + 'static,
{
    let config = config(directory);
    let drives = config.drives.clone();
    let (node, cores) = assemble(config, kv).expect("assembles");
    let seeds = cores
        .into_iter()
        .zip(engine::shard::mesh_inits(CORES))
        .map(Some)
        .collect();
    type Seeds = (
        Option<NodeInit>,
        Vec<Option<(MetadataInit, engine::shard::ShardStoreInit)>>,
    );
    let shared: Arc<Mutex<Seeds>> = Arc::new(Mutex::new((Some(node), seeds)));
    run_executors(CORES, move |core| {
        let shared = shared.clone();
        let test = test.clone();
        let drives = drives.clone();
        let late = late.clone();
        async move {
            let (mut seed, mesh) = shared.lock().1[core].take().expect("one seed a core");
            seed.0.feed = delayed(seed.0.feed, late(core));
            let shards = ShardStore::open(mesh, drives, |config| config)
                .await
                .expect("store");
            let metadata = seed.start(&shards);
            let node = if core == 0 {
                shared.lock().0.take()
            } else {
                None
            };
            let node = match node {
                Some(seed) => Some(seed.start(async { Ok(()) }).await.expect("starts")),
                None => None,
            };
            test(core, node, metadata).await;
            shards.close().await;
        }
    })
    .expect("executors start")
    .join()
    .expect("no core fails");
}

/// Delays each message of a feed.
fn delayed(mut feed: Receiver<Feed>, by: Duration) -> Receiver<Feed> {
    if by.is_zero() {
        return feed;
    }
    let (sender, receiver) = engine::io::mailbox(100);
    spawn(async move {
        while let Some(message) = feed.recv().await {
            engine::io::sleep(by).await;
            let _ = sender.send(message).await;
        }
    });
    receiver
}

fn temporary() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).expect("temporary directory")
}

/// A barrier: returns on each core once all cores have reached it. Panics after a timeout if a core has failed.
async fn barrier(count: &std::sync::atomic::AtomicUsize, target: usize) {
    count.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
    let deadline = now() + Duration::from_secs(60);
    while count.load(std::sync::atomic::Ordering::SeqCst) < target {
        assert!(now() < deadline, "another core did not reach the barrier");
        engine::io::sleep(Duration::from_millis(1)).await;
    }
}

/// Regression: two writes of one key applied in one batch had the same index, and the later one was treated as stale.
/// The cache then held a version that had already been replaced.
#[test]
fn the_last_of_several_writes_applied_together_is_read() {
    let directory = temporary();
    let done = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    on_a_node(
        directory.path(),
        Arc::new(MemoryKv::new()),
        move |core, node, metadata| {
            let done = done.clone();
            async move {
                if let Some(node) = node {
                    overwrite_concurrently(core, &metadata).await;
                    let stats = node.stats();
                    assert!(
                        stats.commands > stats.proposals,
                        "writes were applied together: {stats:?}"
                    );
                }
                barrier(&done, 2).await;
            }
        },
    );
}

/// Repeatedly overwrites one of this core's keys from concurrent writers, and checks after each round that a read
/// matches the store.
async fn overwrite_concurrently(core: usize, metadata: &Metadata) {
    metadata.commit(create_bucket()).await.expect("commits");
    let key = key_of(core);
    for round in 1..50 {
        let writers: Vec<_> = (0..4)
            .map(|n| {
                let metadata = metadata.clone();
                let command = put(&key, round * 10 + n);
                spawn(async move { metadata.commit(command).await.expect("commits") })
            })
            .collect();
        for writer in writers {
            writer.await.expect("runs");
        }
        let known = metadata
            .resolve("b", &key, current())
            .await
            .expect("reads")
            .expect("is there");
        let name = key.clone();
        let stored =
            move |view: &reader_pool::View<'_>| read::current(view, Name::new("b", &name)?);
        let (_, stored) = metadata
            .read_latest_with_index(stored)
            .await
            .expect("reads");
        assert_eq!(Some(&*known), stored.as_ref());
    }
}

#[test]
fn a_write_is_immediately_visible_on_all_cores() {
    let directory = temporary();
    let at = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    on_a_node(
        directory.path(),
        Arc::new(MemoryKv::new()),
        move |core, node, metadata| {
            let at = at.clone();
            async move {
                if core == 0 {
                    assert_eq!(metadata.bucket("b").await.expect("reads"), None);
                    barrier(&at, 2).await;
                    assert_eq!(
                        metadata.commit(create_bucket()).await.expect("commits"),
                        Outcome::Done
                    );
                    barrier(&at, 4).await;
                    for number in 10..110 {
                        let key = format!("k{}", number % 20);
                        let outcome = metadata.commit(put(&key, number)).await.expect("commits");
                        assert!(matches!(outcome, Outcome::Written { .. }), "{outcome:?}");
                        let found = metadata
                            .resolve("b", &key, current())
                            .await
                            .expect("reads")
                            .expect("is there");
                        assert_eq!(found.version_id, id(number));
                    }
                    barrier(&at, 6).await;
                } else {
                    // The bucket's absence is cached, and must not outlast the command.
                    assert_eq!(metadata.bucket("b").await.expect("reads"), None);
                    barrier(&at, 2).await;
                    barrier(&at, 4).await;
                    assert!(metadata.bucket("b").await.expect("reads").is_some());
                    barrier(&at, 6).await;
                    let query = ListQuery {
                        bucket: "b".to_owned(),
                        max: 1000,
                        ..ListQuery::default()
                    };
                    assert_eq!(
                        metadata
                            .list_objects(query)
                            .await
                            .expect("lists")
                            .entries
                            .len(),
                        20
                    );
                    for number in 0..20 {
                        let key = format!("k{number}");
                        let found = metadata.resolve("b", &key, current()).await.expect("reads");
                        let latest = if number < 10 {
                            100 + number
                        } else {
                            80 + number
                        };
                        assert_eq!(found.map(|found| found.version_id), Some(id(latest)));
                        let by_id = metadata
                            .resolve("b", &key, Selector::Id(id(latest)))
                            .await
                            .expect("reads");
                        assert_eq!(by_id, None, "a null version has no id for clients");
                    }
                    assert_eq!(
                        metadata
                            .resolve("b", "absent", current())
                            .await
                            .expect("reads"),
                        None
                    );
                }
                barrier(&at, 8).await;
                if let Some(node) = node {
                    let stats = node.stats();
                    assert_eq!((stats.state, stats.leader), (crate::Role::Leader, Some(1)));
                    assert!(
                        stats.applied >= 101 && stats.wal.syncs > 0 && stats.leader.is_some(),
                        "{stats:?}"
                    );
                    node.stop().await.expect("stops");
                }
            }
        },
    );
}

#[test]
fn a_restart_finds_everything_acknowledged_even_if_the_store_lost_what_was_not_persisted() {
    let directory = temporary();
    let kv = Arc::new(MemoryKv::new());
    let write = move |core: usize, node: Option<Node>, metadata: Metadata| async move {
        let Some(node) = node else { return };
        assert_eq!(core, 0);
        metadata.commit(create_bucket()).await.expect("commits");
        let writers: Vec<_> = (0..20_u64)
            .map(|writer| {
                let metadata = metadata.clone();
                engine::io::spawn(async move {
                    for round in 0..25 {
                        let number = 100 + writer * 25 + round;
                        metadata
                            .commit(put(&format!("k{number}"), number))
                            .await
                            .expect("commits");
                    }
                })
            })
            .collect();
        for writer in writers {
            writer.await.expect("ends");
        }
        // A checkpoint is due after 20 entries, and the first has the index 0.
        let began = engine::io::now();
        while node.stats().snapshot < 19 {
            assert!(began.elapsed().as_secs() < 60, "{:?}", node.stats());
            engine::io::sleep(Duration::from_millis(10)).await;
        }
        node.stop().await.expect("stops");
        let stats = node.stats();
        assert!(
            stats.apply_batches < 501 && stats.proposals < 501,
            "{stats:?}"
        );
    };
    // Core 1 must live for as long as core 0 sends it requests.
    let done = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let both = move |core, node, metadata| {
        let write = write;
        let done = done.clone();
        async move {
            write(core, node, metadata).await;
            barrier(&done, 2).await;
        }
    };
    on_a_node(directory.path(), kv.clone(), both);
    // The store keeps half of its unpersisted batches, or none; the log has the rest.
    for keep in [kv.unpersisted() / 2, 0] {
        let done = Arc::new(std::sync::atomic::AtomicUsize::new(0));
        let read = move |core, node: Option<Node>, metadata: Metadata| {
            let done = done.clone();
            async move {
                if core == 0 {
                    for number in 100..600 {
                        let key = format!("k{number}");
                        let found = metadata.resolve("b", &key, current()).await.expect("reads");
                        assert_eq!(
                            found.map(|found| found.version_id),
                            Some(id(number)),
                            "{key}"
                        );
                    }
                }
                barrier(&done, 2).await;
                if let Some(node) = node {
                    node.stop().await.expect("stops");
                }
            }
        };
        on_a_node(directory.path(), Arc::new(kv.crash(keep)), read);
    }
}

/// Regression: after a machine crash, a core served reads before it had processed the replayed log. It returned a row
/// that a later entry, acknowledged before the crash, had replaced.
#[test]
fn a_restarted_node_serves_once_every_core_has_seen_the_log() {
    const WRITES: u64 = 300;
    let directory = temporary();
    let kv = Arc::new(MemoryKv::new());
    let done = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    on_a_node(directory.path(), kv.clone(), move |_, node, metadata| {
        let done = done.clone();
        async move {
            if let Some(node) = node {
                metadata.commit(create_bucket()).await.expect("commits");
                for number in 10..10 + WRITES {
                    metadata
                        .commit(put(&key_of(1), number))
                        .await
                        .expect("commits");
                }
                node.stop().await.expect("stops");
            }
            barrier(&done, 2).await;
        }
    });
    let late = |core| Duration::from_millis(if core == 1 { 100 } else { 0 });
    let done = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    on_a_node_with_late_cores(
        directory.path(),
        Arc::new(kv.crash(0)),
        late,
        move |_, node, metadata| {
            let done = done.clone();
            async move {
                if node.is_some() {
                    // By now the first message of several has arrived.
                    engine::io::sleep(Duration::from_millis(150)).await;
                    let shown = metadata
                        .resolve("b", &key_of(1), current())
                        .await
                        .expect("reads")
                        .expect("is there");
                    assert_eq!(shown.version_id, id(9 + WRITES));
                }
                barrier(&done, 2).await;
            }
        },
    );
}

#[test]
fn refusals_of_a_command_are_outcomes_and_a_bad_name_is_an_error() {
    let directory = temporary();
    let at = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    on_a_node(
        directory.path(),
        Arc::new(MemoryKv::new()),
        move |core, node, metadata| {
            let at = at.clone();
            async move {
                if core == 0 {
                    assert_eq!(
                        metadata.commit(put("k", 5)).await.expect("commits"),
                        Outcome::NoSuchBucket
                    );
                    metadata.commit(create_bucket()).await.expect("commits");
                    let again = metadata.commit(create_bucket()).await.expect("commits");
                    assert_eq!(again, Outcome::BucketAlreadyExists { same_owner: true });
                    metadata.commit(put("k", 10)).await.expect("commits");
                    let delete = DeleteBucket {
                        name: "b".to_owned(),
                        ..Default::default()
                    };
                    let delete = || CommandKind::DeleteBucket(delete.clone());
                    assert_eq!(
                        metadata.commit(delete()).await.expect("commits"),
                        Outcome::BucketNotEmpty
                    );
                    let delete_object = DeleteVersion {
                        bucket: "b".to_owned(),
                        key: "k".to_owned(),
                        selector: Some(Selector::Current(true)),
                        marker_version_id: id(20),
                        ..DeleteVersion::default()
                    };
                    metadata
                        .commit(CommandKind::DeleteVersion(Box::new(delete_object)))
                        .await
                        .expect("commits");
                    assert_eq!(
                        metadata.resolve("b", "k", current()).await.expect("reads"),
                        None
                    );
                    assert_eq!(
                        metadata.commit(delete()).await.expect("commits"),
                        Outcome::Done
                    );
                    assert!(matches!(
                        metadata.resolve("b", "", current()).await,
                        Err(Error::InvalidName(_))
                    ));
                }
                barrier(&at, 2).await;
                drop(node);
            }
        },
    );
}

#[test]
fn updates_go_to_the_home_core_and_buckets_to_all() {
    let mut updates: Vec<crate::consensus::feed::Applied> =
        (0..4).map(|_| Default::default()).collect();
    let mut changes = vec![
        Change::Bucket {
            name: "b".to_owned(),
            record: None,
        },
        Change::Key {
            bucket: "b".to_owned(),
            key: "k".to_owned(),
            current: None,
        },
    ];
    let home = home_core(put("k", 1).scope().partition().expect("has a key"), 4);
    assert_eq!(
        home,
        home_core(partition_of_key("b", b"k"), 4),
        "a command's home is its key's"
    );
    crate::consensus::feed::distribute(&mut updates, &mut changes);
    for (core, updates) in updates.iter().enumerate() {
        assert_eq!(updates.changes.len(), if core == home { 2 } else { 1 });
    }
}

#[test]
fn each_key_of_a_command_is_updated_at_its_own_home_core() {
    use crate::consensus::feed::{Applied, distribute, may_receive};

    let mut updates: Vec<Applied> = (0..4).map(|_| Applied::default()).collect();
    let change = |number: u32| Change::Blobs {
        bucket: "b".to_owned(),
        key: number.to_string(),
    };
    distribute(&mut updates, &mut (0..100).map(change).collect());

    for (core, update) in updates.iter().enumerate() {
        assert!(!update.changes.is_empty());
        assert!(update.changes.iter().all(|it| may_receive(core, 4, it)));
    }
}

/// Regression: apply refused such a bucket after reading 20,000 rows, as often as a client asked.
#[test]
fn a_bucket_is_deleted_although_its_uploads_have_more_parts_than_one_command_deletes() {
    use crate::state::command::{CreateUpload, PutPart};
    use crate::state::record::{PartRecord, UploadRecord};

    async fn fill_upload(metadata: &Metadata, upload_id: Bytes16) {
        let upload = UploadRecord {
            upload_id,
            bucket: "b".into(),
            key: "k".into(),
            ..Default::default()
        };
        metadata
            .commit(CommandKind::CreateUpload(Box::new(CreateUpload { upload })))
            .await
            .expect("commits");
        let mut commits = Vec::new();
        for number in 1..=10_000 {
            let blob = crate::state::record::tests::blob(0, 0);
            let part = PartRecord {
                number,
                blob,
                ..Default::default()
            };
            let put = PutPart {
                bucket: "b".into(),
                key: "k".into(),
                upload_id,
                part,
            };
            let metadata = metadata.clone();
            commits.push(spawn(async move {
                metadata.commit(CommandKind::PutPart(Box::new(put))).await
            }));
            if commits.len() == 500 {
                for commit in commits.drain(..) {
                    assert_eq!(commit.await, Some(Ok(Outcome::Done)));
                }
            }
        }
    }

    let directory = temporary();
    let finished = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    on_a_node(
        directory.path(),
        Arc::new(MemoryKv::new()),
        move |core, node, metadata| {
            let finished = finished.clone();
            async move {
                if core == 0 {
                    metadata.commit(create_bucket()).await.expect("commits");
                    fill_upload(&metadata, id(1)).await;
                    fill_upload(&metadata, id(2)).await;
                    let bucket = metadata.bucket("b").await.expect("reads").expect("exists");
                    let authority = Authority {
                        bucket: bucket.access_version,
                        ..Authority::default()
                    };
                    assert_eq!(
                        metadata
                            .delete_bucket("b", &authority, &Default::default())
                            .await,
                        Ok(Outcome::Done)
                    );
                }
                barrier(&finished, 2).await;
                drop(node);
            }
        },
    );
}
