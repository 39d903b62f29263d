//! Tests of the apply thread.

use std::task::{Context, Poll, Waker};

use super::*;
use crate::consensus::proposal::Proposal;
use crate::consensus::types::log_id;
use crate::state::command::{Command, CommandKind, CreateBucket};
use crate::state::kv::{MemoryKv, Reader};

/// Creates the apply thread's state for a node with one core.
fn thread<K: Kv>(kv: K, applied: AppliedState) -> ApplyThread<K> {
    ApplyThread::offline(Arc::new(kv), applied)
}

/// A store that simulates a write by apply during a sync.
struct Observed {
    kv: MemoryKv,
    written_meanwhile: Option<AppliedState>,
}

impl Kv for Observed {
    type Snapshot = <MemoryKv as Kv>::Snapshot;

    fn snapshot(&self) -> Self::Snapshot {
        self.kv.snapshot()
    }

    fn write(&self, batch: Batch) -> crate::Result<()> {
        self.kv.write(batch)
    }

    fn persist(&self) -> crate::Result<()> {
        self.kv.persist()?;
        let mut batch = Batch::default();
        batch.put(
            APPLIED,
            self.written_meanwhile.clone().unwrap_or_default().to_row(),
        );
        self.kv.write(batch)
    }

    fn replace(
        &self,
        rows: &mut dyn Iterator<Item = crate::Result<(Vec<u8>, Vec<u8>)>>,
    ) -> crate::Result<()> {
        self.kv.replace(rows)
    }
}

/// The log is purged up to the applied state that `persist` returns.
#[test]
fn a_write_during_a_sync_does_not_count_as_durable() {
    let applied_at = |index| AppliedState {
        last: Some(log_id(1, 1, index)),
        ..AppliedState::default()
    };
    let written_meanwhile = Some(applied_at(9));
    let thread = thread(
        Observed {
            kv: MemoryKv::new(),
            written_meanwhile,
        },
        applied_at(7),
    );
    let (reply, response) = oneshot::channel();
    assert!(thread.persist(reply).is_none());
    assert_eq!(
        futures_lite::future::block_on(response)
            .expect("replies")
            .expect("persists"),
        applied_at(7)
    );
}

#[test]
fn a_batch_is_visible_and_answered_before_the_store_has_it() {
    let store = Arc::new(MemoryKv::new());
    let (feed, mut updates) = mailbox(1);
    let mut thread = ApplyThread {
        feeds: vec![feed],
        ..ApplyThread::offline(store.clone(), AppliedState::default())
    };
    let create = CreateBucket {
        name: "bucket".to_owned(),
        owner: "owner".to_owned(),
        ..CreateBucket::default()
    };
    let command = Command::new([1; 16], CommandKind::CreateBucket(create));
    let payload = Payload::Normal(Proposal::of(1, vec![command]));
    let entries = [Entry {
        log_id: log_id(1, 1, 7),
        payload,
    }];
    futures_lite::future::block_on(thread.apply(&entries)).expect("applies");
    assert!(updates.try_recv().is_some());
    assert_eq!(thread.progress.announced()[..], [7]);

    let last_index = |rows: &dyn Reader| AppliedState::read(rows).expect("reads").last_index();
    assert_eq!(last_index(&thread.kv.snapshot()), 7);
    assert_eq!(last_index(&store.snapshot()), 0);
    thread.kv.write_staged().expect("writes");
    assert_eq!(last_index(&store.snapshot()), 7);
}

/// Regression: a rebuild during a start could take the store beyond the entry at which Raft resumed. The entries in
/// between were then executed on rows that already had them.
#[test]
fn entries_that_a_rebuilt_store_already_has_are_skipped() {
    let applied = AppliedState {
        last: Some(log_id(1, 1, 7)),
        ..AppliedState::default()
    };
    let mut thread = thread(MemoryKv::new(), applied);
    let entries = [6, 7, 8].map(|index| {
        let create = CreateBucket {
            name: format!("bucket-{index}"),
            ..CreateBucket::default()
        };
        let command = Command::new([1; 16], CommandKind::CreateBucket(create));
        Entry {
            log_id: log_id(1, 1, index),
            payload: Payload::Normal(Proposal::of(1, vec![command])),
        }
    });
    futures_lite::future::block_on(thread.apply(&entries[..1])).expect("skips");
    assert_eq!(thread.applied.last_index(), 7);
    futures_lite::future::block_on(thread.apply(&entries[1..])).expect("applies");
    assert_eq!(thread.applied.last_index(), 8);
    assert_eq!(thread.progress.census.totals().buckets, 1);
}

/// openraft takes the applied state from the snapshot's metadata, the store takes it from the rows. If the two
/// differed, entries would be applied twice or never.
#[test]
fn a_snapshot_with_a_mismatched_applied_state_is_refused() {
    let applied_at = |index| AppliedState {
        last: Some(log_id(1, 1, index)),
        ..AppliedState::default()
    };
    let from = MemoryKv::new();
    let mut batch = Batch::default();
    batch.put(APPLIED, applied_at(9).to_row());
    from.write(batch).expect("writes");
    let file = tempfile::tempfile().expect("a file");
    snapshot::export(
        &from.snapshot(),
        Box::new(file.try_clone().expect("a handle")),
    )
    .expect("exports");
    let mut thread = thread(MemoryKv::new(), AppliedState::default());
    let to = thread.kv.clone();
    for (index, accepted) in [(8, false), (9, true)] {
        let source = Box::new(file.try_clone().expect("a handle"));
        let state = applied_at(index);
        let installed = std::pin::pin!(thread.install(source, &state));
        let installed = installed.poll(&mut Context::from_waker(Waker::noop()));
        assert!(matches!(installed, Poll::Ready(result) if result.is_ok() == accepted));
        assert_eq!(
            AppliedState::read(&to.snapshot())
                .expect("reads")
                .last
                .is_some(),
            accepted
        );
    }
}
