//! Tests of the apply thread.

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Poll, Waker};

use super::*;
use crate::consensus::proposal::Proposal;
use crate::consensus::types::{Membership, log_id};
use crate::state::command::{Command, CreateBucket, Kind};
use crate::state::kv::MemoryKv;

/// The thread of a node with one core.
fn thread<K: Kv>(kv: K, mark: Mark) -> Thread<K> {
    let (applier, stats) = (apply::Applier::new(), Arc::default());
    let (feeds, progress) = (vec![mailbox(1).0], Arc::new(Progress::new(1)));
    Thread {
        node: 1,
        kv: Arc::new(kv),
        disk: DiskSpace::new(""),
        feeds,
        progress,
        mark,
        applier,
        stats,
        nodes: 0,
        narrow: 0,
    }
}

/// A store that checks that the cores know what is written, and to which apply may write while it is synced.
struct Observed {
    kv: MemoryKv,
    progress: Arc<Progress>,
    written_meanwhile: Option<Mark>,
}

impl Kv for Observed {
    type Snapshot = <MemoryKv as Kv>::Snapshot;

    fn snapshot(&self) -> Self::Snapshot {
        self.kv.snapshot()
    }

    fn write(&self, batch: Batch) -> crate::Result<()> {
        assert_eq!(self.progress.announced()[..], [7]);
        self.kv.write(batch)
    }

    fn persist(&self) -> crate::Result<()> {
        self.kv.persist()?;
        let mut batch = Batch::default();
        batch.put(APPLIED, self.written_meanwhile.clone().unwrap_or_default().to_row());
        self.kv.write(batch)
    }

    fn replace(
        &self,
        rows: &mut dyn Iterator<Item = crate::Result<(Vec<u8>, Vec<u8>)>>,
    ) -> crate::Result<()> {
        self.kv.replace(rows)
    }
}

/// The log is purged up to the mark that this returns.
#[test]
fn what_is_written_while_the_store_is_synced_does_not_count_as_durable() {
    let marked = |index| Mark { last: Some(log_id(1, 1, index)), ..Mark::default() };
    let (progress, written_meanwhile) = (Arc::new(Progress::new(1)), Some(marked(9)));
    let thread = thread(Observed { kv: MemoryKv::new(), progress, written_meanwhile }, marked(7));
    let (reply, answer) = oneshot::channel();
    let on_fatal: OnFatal = Arc::new(|why| panic!("{why}"));
    assert!(thread.persist(reply, &on_fatal).is_none());
    assert_eq!(futures_lite::future::block_on(answer).expect("an answer").expect("persists"), marked(7));
}

/// Otherwise a list could show what a read of the same key, which follows it, does not.
#[test]
fn news_is_announced_before_the_store_shows_it() {
    let progress = Arc::new(Progress::new(1));
    let (kv, told) = (MemoryKv::new(), progress.clone());
    let kv = Arc::new(Observed { kv, progress: told, written_meanwhile: None });
    let (feed, mut news) = mailbox(1);
    let (applier, mark, stats) = (apply::Applier::new(), Mark::default(), Arc::default());
    let mut thread = Thread {
        node: 1,
        kv: kv.clone(),
        disk: DiskSpace::new(""),
        feeds: vec![feed],
        progress,
        mark,
        applier,
        stats,
        nodes: 0,
        narrow: 0,
    };
    let create =
        CreateBucket { name: "bucket".to_owned(), owner: "owner".to_owned(), ..CreateBucket::default() };
    let command = Command::new([1; 16], Kind::CreateBucket(create));
    let payload = Payload::Normal(Proposal::of(1, vec![command]));
    let entries = [Entry { log_id: log_id(1, 1, 7), payload }];
    let applied = std::pin::pin!(thread.apply(&entries));
    let applied = applied.poll(&mut Context::from_waker(Waker::noop()));
    assert!(matches!(applied, Poll::Ready(Ok(()))) && news.try_recv().is_some());
    assert!(Mark::read(&kv.snapshot()).expect("reads").last.is_some());
}

/// The mark that openraft keeps came with the snapshot, that of the rows from the rows. Had they differed, entries would
/// have been applied twice or never.
#[test]
fn a_snapshot_whose_rows_are_of_another_moment_is_refused() {
    let marked = |index| Mark { last: Some(log_id(1, 1, index)), ..Mark::default() };
    let from = MemoryKv::new();
    let mut batch = Batch::default();
    batch.put(APPLIED, marked(9).to_row());
    from.write(batch).expect("writes");
    let file = tempfile::tempfile().expect("a file");
    snapshot::export(&from.snapshot(), Box::new(file.try_clone().expect("a handle"))).expect("exports");
    let mut thread = thread(MemoryKv::new(), Mark::default());
    let to = thread.kv.clone();
    for (index, accepted) in [(8, false), (9, true)] {
        let source = Box::new(file.try_clone().expect("a handle"));
        let mark = marked(index);
        let installed = std::pin::pin!(thread.install(source, &mark));
        let installed = installed.poll(&mut Context::from_waker(Waker::noop()));
        assert!(matches!(installed, Poll::Ready(result) if result.is_ok() == accepted));
        assert_eq!(Mark::read(&to.snapshot()).expect("reads").last.is_some(), accepted);
    }
}

#[test]
fn the_bytes_of_the_mark_are_frozen() {
    let nodes = BTreeMap::from([(1, openraft::BasicNode { addr: "a:1".to_owned() })]);
    let members = Membership::new(vec![BTreeSet::from([1])], nodes).expect("a voter that is a node");
    let mark = Mark {
        last: Some(log_id(3, 1, 9)),
        membership: StoredMembership::new(Some(log_id(1, 1, 0)), members),
    };
    assert_eq!(hex::encode(mark.to_row()), GOLDEN);
    assert_eq!(Mark::from_row(&mark.to_row()).expect("decodes"), mark);
    let empty = Mark::default();
    assert_eq!(Mark::from_row(&empty.to_row()).expect("decodes"), empty);
}

#[test]
fn a_truncated_mark_or_one_of_a_later_version_is_refused() {
    let row = Mark { last: Some(log_id(3, 1, 9)), ..Mark::default() }.to_row();
    for len in 0..row.len() {
        assert!(Mark::from_row(&row[..len]).is_err(), "cut at {len}");
    }
    assert!(Mark::from_row(&[&[3], &row[1..]].concat()).is_err());
    assert!(Mark::from_row(&[&row[..], &[0]].concat()).is_err());
}

const GOLDEN: &str = "0201030000000000000001000000000000000900000000000000010100000000000000010000000000000000000000000000000100000001000000010000000000000001000000010000000000000003000000613a31";
