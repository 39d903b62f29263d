//! Tests each row of the table in `reconcile.rs`, then starts whole nodes for the states that need recovery work.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex};

use engine::drives::DiskSpace;
use engine::io::{block_on, run_executors};
use engine::shard::ByteStore;
use openraft::BasicNode;
use openraft::storage::IOFlushed;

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

fn applied_at(index: u64) -> StoreContents {
    let membership = StoredMembership::new(Some(log_id(0, 1, 0)), members(&[1]));
    StoreContents {
        applied: AppliedState {
            last: Some(log_id(1, 1, index)),
            membership,
        },
        stray_rows: false,
    }
}

fn one_of_three(index: u64) -> StoreContents {
    let mut found = applied_at(index);
    found.applied.membership = StoredMembership::new(Some(log_id(0, 1, 0)), members(&[1, 2, 3]));
    found
}

/// The expected result of [`decide`]: an action, or substrings of the error message.
type Decision = std::result::Result<StartAction, &'static [&'static str]>;

/// A row of the table: its name, what is found at start-up, and the expected decision.
type Case = (&'static str, LogContents, StoreContents, Decision);

#[test]
fn each_row_with_a_missing_log_or_an_empty_store_is_decided_as_the_table_says() {
    let missing = LogContents::default();
    let empty = StoreContents::default();
    let stray_rows = StoreContents {
        stray_rows: true,
        ..StoreContents::default()
    };
    let founded = LogContents {
        last: Some(log_id(0, 1, 0)),
        ..LogContents::default()
    };
    let cases: Vec<Case> = vec![
        (
            "T1: empty, empty",
            missing.clone(),
            empty.clone(),
            Ok(StartAction::New),
        ),
        (
            "T2: empty, applied",
            missing.clone(),
            applied_at(9),
            Err(&["entry 9", "the log is missing"]),
        ),
        (
            "T3: empty, stray rows",
            missing,
            stray_rows.clone(),
            Err(&["has rows", "the log is missing"]),
        ),
        (
            "T4: only the founding entry, empty",
            founded,
            empty.clone(),
            Ok(StartAction::Apply),
        ),
        (
            "T5: from entry 0, empty",
            log(None, Some(20), None),
            empty.clone(),
            Ok(StartAction::Apply),
        ),
        (
            "T6: from entry 0, stray rows",
            log(None, Some(20), None),
            stray_rows.clone(),
            Ok(StartAction::ClearStore),
        ),
        (
            "T7: only a vote, stray rows",
            log(None, None, None),
            stray_rows.clone(),
            Ok(StartAction::ClearStore),
        ),
        (
            "T8: purged, empty",
            log(Some(0), Some(20), None),
            empty,
            Err(&["empty", "after entry 0"]),
        ),
        (
            "T9: purged, stray rows",
            log(Some(5), Some(20), None),
            stray_rows,
            Err(&["incomplete", "after entry 5"]),
        ),
    ];
    check_decisions(cases);
}

#[test]
fn each_row_with_a_log_and_an_applied_state_is_decided_as_the_table_says() {
    let nine = Some(log_id(1, 1, 9));
    let cases: Vec<Case> = vec![
        (
            "T10: purged beyond applied",
            log(Some(12), Some(20), None),
            applied_at(9),
            Err(&["entry 9", "after entry 12"]),
        ),
        (
            "T11: purged up to applied",
            log(Some(9), Some(20), nine),
            applied_at(9),
            Ok(StartAction::Apply),
        ),
        (
            "T12: starts before applied",
            log(Some(5), Some(20), nine),
            applied_at(9),
            Ok(StartAction::Apply),
        ),
        (
            "T13: ends at applied",
            log(None, Some(9), nine),
            applied_at(9),
            Ok(StartAction::Apply),
        ),
        (
            "T14: a different entry at applied",
            log(Some(5), Some(20), Some(log_id(2, 1, 9))),
            applied_at(9),
            Err(&["entry 9", "differ"]),
        ),
        (
            "T15: ends before applied, one member",
            log(Some(2), Some(7), None),
            applied_at(9),
            Err(&["entry 9", "the log ends at entry 7"]),
        ),
        (
            "T16: ends before applied, several members",
            log(Some(2), Some(7), None),
            one_of_three(9),
            Ok(StartAction::Apply),
        ),
    ];
    check_decisions(cases);
}

fn check_decisions(cases: Vec<Case>) {
    for (row, log, store, wanted) in cases {
        match (decide(&log, &store, 1), wanted) {
            (Ok(start), Ok(wanted)) => assert_eq!(start, wanted, "{row}"),
            (Err(error), Err(words)) => {
                let line = error.to_string();
                let complete = words
                    .iter()
                    .chain(&["hamster recover"])
                    .all(|word| line.contains(word));
                assert!(complete && !line.contains('\n'), "{row}: {line}");
            }
            (other, _) => panic!("{row}: {other:?}"),
        }
    }
}

/// T17: an applied state that does not parse.
#[test]
fn a_corrupt_applied_state_is_refused_with_advice() {
    let kv = MemoryKv::new();
    let refusal = || {
        StoreContents::of(&kv.snapshot())
            .expect_err("refused")
            .to_string()
    };
    put(&kv, APPLIED, b"\x03junk");
    assert!(
        refusal().contains("applied state") && refusal().contains("hamster recover"),
        "{}",
        refusal()
    );
    put(&kv, APPLIED, b"\x01junk");
    assert!(
        refusal().contains("written by an earlier version"),
        "{}",
        refusal()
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
    let mut config = GroupConfig::new(1, dir.join("raft"), DiskSpace::new(dir), 1, on_fatal);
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
            let (node, metadata) = inits.lock().expect("lock").take().expect("one core");
            let mesh = engine::shard::mesh_inits(1).remove(0);
            let bytes = ByteStore::open(mesh, drives, |config| config)
                .await
                .expect("store");
            let metadata = metadata.start(&bytes);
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
            *result.lock().expect("lock") = Some(ended);
            bytes.close().await;
        }
    });
    executors.expect("starts").join().expect("no core fails");
    let result = outcome.lock().expect("lock").take();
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
        StoreContents::of(&half.snapshot())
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
        let mut config = crate::consensus::wal::WalConfig::new(
            dir.path().join("raft"),
            DiskSpace::new(dir.path()),
        );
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
