//! Tests each row of the table in `mod.rs`, then starts whole nodes for the states that need recovery work.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use engine::drives::Disk;
use engine::io::{block_on, run_executors};
use engine::shard::ShardStore;
use openraft::BasicNode;
use openraft::storage::IOFlushed;
use parking_lot::Mutex;

use super::*;
use crate::assemble;
use crate::consensus::node::GroupConfig;
use crate::consensus::types::{Entry, Membership, Payload, StoredMembership, log_id};
use crate::consensus::wal::Wal;
use crate::state::command::{CommandKind, CreateBucket};
use crate::state::key::APPLIED;
use crate::state::kv::{Batch, Kv, MemoryKv};

fn members(ids: &[u64]) -> Membership {
    let nodes: BTreeMap<u64, BasicNode> =
        ids.iter().map(|id| (*id, BasicNode::default())).collect();
    Membership::new(vec![BTreeSet::from_iter(ids.iter().copied())], nodes)
        .expect("voters that are nodes")
}

fn log(purged: Option<u64>, last: Option<u64>, at_applied: Option<LogId>) -> LogContents {
    let id = |index| log_id(1, 1, index);
    LogContents {
        voted: true,
        purged: purged.map(id),
        last: last.map(id),
        at_applied,
    }
}

fn applied_at(index: u64, voters: &[u64]) -> StoreContents {
    let applied = AppliedState {
        last: Some(log_id(1, 1, index)),
        membership: StoredMembership::new(Some(log_id(0, 1, 0)), members(voters)),
    };
    StoreContents {
        once_applied: applied.clone(),
        applied,
        damage: None,
    }
}

#[test]
fn each_row_is_decided_as_the_table_says() {
    let check = |row: &str, log: LogContents, store: &StoreContents, expected: &str| {
        let decision = format!("{:?}", decide(&log, store, 1));
        assert!(decision.contains(expected), "{row}: {decision}");
    };
    let missing = LogContents::default;
    let empty = StoreContents::default();
    let kv = MemoryKv::new();
    put(&kv, APPLIED, b"\x03junk");
    let damaged = StoreContents::of(&kv).expect("reads");
    let alone = applied_at(9, &[1]);
    let unflushed = StoreContents {
        applied: AppliedState::default(),
        ..alone.clone()
    };
    let nine = Some(log_id(1, 1, 9));
    check("T1: new", missing(), &empty, "Ok(New)");
    for store in [&alone, &damaged, &unflushed] {
        check("T2: no log", missing(), store, "the log is missing");
    }
    check(
        "T3: whole log",
        log(None, Some(20), None),
        &empty,
        "Ok(Apply)",
    );
    for (purged, last) in [(Some(9), 20), (Some(5), 20), (None, 9)] {
        check(
            "T4: usual",
            log(purged, Some(last), nine),
            &alone,
            "Ok(Apply)",
        );
    }
    check(
        "T5: no store",
        log(Some(0), Some(20), None),
        &empty,
        "Rebuild",
    );
    check(
        "an old store",
        log(Some(12), Some(20), None),
        &alone,
        "Rebuild",
    );
    check("T6: damage", log(None, Some(20), None), &damaged, "Rebuild");
    let foreign = log(Some(5), Some(20), Some(log_id(2, 1, 9)));
    check("T7: foreign", foreign, &alone, "differ at entry 9");
    let short = || log(Some(2), Some(7), None);
    for store in [&alone, &unflushed] {
        check("T8: old log", short(), store, "the log ends at entry 7");
    }
    check(
        "T9: snapshot",
        short(),
        &applied_at(9, &[1, 2, 3]),
        "Ok(Apply)",
    );
}

fn put(kv: &MemoryKv, key: &[u8], value: &[u8]) {
    let mut batch = Batch::default();
    batch.put(key, value);
    kv.write(batch).expect("writes");
}

fn create_bucket(number: u8) -> CommandKind {
    CommandKind::CreateBucket(CreateBucket {
        name: format!("b{number}"),
        owner: "o".to_owned(),
        ..CreateBucket::default()
    })
}

/// Starts a node of one core, creates some buckets, and stops it. Returns its buckets, or why it did not start.
fn start(dir: &Path, kv: &Arc<MemoryKv>, create: u8, may_found: bool) -> Result<Vec<u8>> {
    let on_fatal = Arc::new(|why: &str| panic!("{why}"));
    let mut config = GroupConfig::new(1, dir.join("raft"), Disk::new(dir), 1, on_fatal);
    config.wal.segment_bytes = 256 << 10;
    let drives = config.drives.clone();
    let (node, mut cores) = assemble(config, kv.clone())?;
    let inits = Arc::new(Mutex::new(Some((node, cores.remove(0)))));
    let outcome = Arc::new(Mutex::new(None));
    let result = outcome.clone();
    let executors = run_executors(1, move |_| {
        let inits = inits.clone();
        let result = result.clone();
        let drives = drives.clone();
        async move {
            let (node, metadata) = inits.lock().take().expect("one core");
            let mesh = engine::shard::mesh_inits(1).remove(0);
            let shards = ShardStore::open(mesh, drives, |config| config)
                .await
                .expect("store");
            let metadata = metadata.start(&shards);
            let refusal = Error::Refused("blobs are there".to_owned());
            let may_found = async move { if may_found { Ok(()) } else { Err(refusal) } };
            let ended = match node.start(may_found).await {
                Err(error) => Err(error),
                Ok(node) => {
                    for number in 0..create {
                        metadata
                            .commit(create_bucket(number))
                            .await
                            .expect("commits");
                    }
                    let mut buckets = Vec::new();
                    for number in 0..20 {
                        let found = metadata.bucket(&format!("b{number}")).await.expect("reads");
                        buckets.extend(found.map(|_| number));
                    }
                    node.stop().await.map(|()| buckets)
                }
            };
            *result.lock() = Some(ended);
            shards.close().await;
        }
    });
    executors.expect("starts").join().expect("no core fails");
    let result = outcome.lock().take();
    result.expect("the core has ended")
}

fn temp_dir() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).expect("temporary directory")
}

#[test]
fn a_half_replaced_store_is_rebuilt_from_the_log() {
    let dir = temp_dir();
    let kv = Arc::new(MemoryKv::new());
    assert_eq!(start(dir.path(), &kv, 3, true), Ok(vec![0, 1, 2]));
    // An interrupted replacement leaves some rows of another state, and no applied state.
    let half = Arc::new(MemoryKv::new());
    for number in 5..9 {
        let record = kv
            .snapshot()
            .get(&crate::state::key::bucket("b0").expect("name"))
            .expect("reads")
            .expect("is there");
        put(
            &half,
            &crate::state::key::bucket(&format!("b{number}")).expect("name"),
            &record,
        );
    }
    assert_eq!(
        start(dir.path(), &half, 0, true),
        Ok(vec![0, 1, 2]),
        "no stray row is left"
    );
    assert!(
        StoreContents::of(&*half)
            .expect("reads")
            .applied
            .last
            .is_some()
    );
}

#[test]
fn a_lost_log_or_store_is_refused_every_time_without_a_write() {
    let dir = temp_dir();
    let kv = Arc::new(MemoryKv::new());
    start(dir.path(), &kv, 2, true).expect("starts");
    std::fs::rename(dir.path().join("raft"), dir.path().join("kept")).expect("renames");
    for _ in 0..2 {
        let line = start(dir.path(), &kv, 0, true)
            .expect_err("refused")
            .to_string();
        assert!(line.contains("the log is missing"), "{line}");
    }
    std::fs::remove_dir_all(dir.path().join("raft")).expect("removes");
    std::fs::rename(dir.path().join("kept"), dir.path().join("raft")).expect("renames");
    assert_eq!(start(dir.path(), &kv, 0, true), Ok(vec![0, 1]));
}

/// Regression: a node that had lost both log and store founded a new group. Orphan garbage collection then deleted all
/// of its blobs, because no record referred to them.
#[test]
fn a_group_is_not_founded_without_permission() {
    let dir = temp_dir();
    let kv = Arc::new(MemoryKv::new());
    for _ in 0..2 {
        let line = start(dir.path(), &kv, 0, false)
            .expect_err("refused")
            .to_string();
        assert!(line.contains("blobs are there"), "{line}");
    }
    assert_eq!(start(dir.path(), &kv, 1, true), Ok(vec![0]));
}

#[test]
fn a_group_with_only_its_founding_entry_durable_gets_a_leader() {
    let dir = temp_dir();
    let kv = Arc::new(MemoryKv::new());
    block_on(async {
        let mut config =
            crate::consensus::wal::WalConfig::new(dir.path().join("raft"), Disk::new(dir.path()));
        config.segment_bytes = 256 << 10;
        let wal = Wal::open(config, |why| panic!("{why}"))
            .await
            .expect("opens");
        let founding = Entry {
            log_id: log_id(0, 1, 0),
            payload: Payload::Membership(members(&[1])),
        };
        wal.append([founding], IOFlushed::noop()).expect("appends");
        wal.close().await.expect("closes");
    })
    .expect("executor");
    assert_eq!(start(dir.path(), &kv, 1, false), Ok(vec![0]));
}
