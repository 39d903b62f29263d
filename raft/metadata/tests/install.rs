//! Snapshots are written and installed while a node serves.

use std::fs::File;
use std::io::{Result as IoResult, Write};
use std::sync::atomic::AtomicUsize;
use std::sync::mpsc;

use engine::io::oneshot;

use super::*;
use crate::consensus::applier::{Mark, replay};
use crate::consensus::proposal::Proposal;
use crate::consensus::types::{Entry, log_id};
use crate::state::command::Command;
use crate::state::kv::Kv;
use crate::state::snapshot::{Source, export};

/// The stream of a store in which these commands were executed, the first one as entry 1000.
async fn snapshot_of(commands: Vec<Kind>) -> (Source, Mark) {
    let kv = Arc::new(MemoryKv::new());
    for (number, kind) in (0..).zip(commands) {
        let command = Command::new(id(number + 1), kind);
        let payload = openraft::EntryPayload::Normal(Proposal::of(5, vec![command]));
        let entry = Entry { log_id: log_id(1, 1, 1000 + number), payload };
        replay(kv.clone(), &[entry]).await.expect("replays");
    }
    let file = tempfile::tempfile().expect("a file");
    let stream = file.try_clone().expect("another handle");
    let mark = export(&kv.snapshot(), Box::new(file)).expect("exports");
    (Box::new(stream), mark)
}

/// Its cores were told nothing: they answered from the rows of before for as long as these stayed in memory, commands
/// waited for outcomes that never came, and blobs that the snapshot had released were never reclaimed.
#[test]
fn a_snapshot_replaces_what_the_cores_know() {
    let directory = temporary();
    let at = Arc::new(AtomicUsize::new(0));
    on_a_node(directory.path(), Arc::new(MemoryKv::new()), move |core, node, metadata| {
        let at = at.clone();
        async move {
            let released = Rc::new(RefCell::new(Vec::new()));
            let seen = released.clone();
            metadata.start_reclaim(Box::new(move |records| {
                seen.borrow_mut().extend(records.iter().map(|record| record.data_id));
                Box::pin(async { Vec::new() })
            }));
            let key = key_of(core);
            if core == 0 {
                metadata.commit(create_bucket()).await.expect("commits");
            }
            meet(&at, 2).await;
            metadata.commit(put(&key, 10)).await.expect("commits");
            let current =
                async || metadata.resolve("b", &key, current()).await.expect("reads").expect("is there");
            assert_eq!(current().await.version_id, id(10));
            // Its entry is in the snapshot.
            let (sender, outcome) = oneshot();
            let deadline = now() + Duration::from_secs(20);
            metadata
                .0
                .pending
                .borrow_mut()
                .insert(id(99), PendingCommand { outcome: sender, deadline: Some(deadline) });
            meet(&at, 4).await;
            if let Some(node) = &node {
                let others = [key_of(0), key_of(1)].map(|key| [put(&key, 20), put(&key, 21)]);
                let commands = [create_bucket()].into_iter().chain(others.into_iter().flatten());
                let (source, mark) = snapshot_of(commands.collect()).await;
                node.applier().install(source, mark).await.expect("installs");
            }
            meet(&at, 6).await;
            metadata.seen_by_all().await.expect("every core is told");
            assert_eq!(current().await.version_id, id(21));
            assert_eq!(outcome.await.expect("is told"), Err(Error::OutcomeUnknown));
            // Partition 7 belongs to core 1.
            while core == 1 && !released.borrow().contains(&id(20)) {
                assert!(now() < deadline, "the blob is not reclaimed");
                engine::io::sleep(Duration::from_millis(1)).await;
            }
            meet(&at, 8).await;
        }
    });
}

/// A file that is written only once nobody can send to it any more.
struct Late(mpsc::Receiver<()>, File);

impl Write for Late {
    fn write(&mut self, bytes: &[u8]) -> IoResult<usize> {
        while self.0.recv().is_ok() {}
        self.1.write(bytes)
    }

    fn flush(&mut self) -> IoResult<()> {
        self.1.flush()
    }
}

/// The thread that executes commands wrote the rows out itself, and executed nothing until it had written them all.
#[test]
fn commands_are_executed_while_a_snapshot_is_written() {
    let directory = temporary();
    let done = Arc::new(AtomicUsize::new(0));
    on_a_node(directory.path(), Arc::new(MemoryKv::new()), move |_, node, metadata| {
        let done = done.clone();
        async move {
            if let Some(node) = node {
                metadata.commit(create_bucket()).await.expect("commits");
                let (blocker, blocked) = mpsc::channel();
                let target = Box::new(Late(blocked, tempfile::tempfile().expect("a file")));
                let applier = node.applier().clone();
                let written = spawn(async move { applier.export(target).await });
                for number in 10..20 {
                    metadata.commit(put(&key_of(0), number)).await.expect("commits");
                }
                drop(blocker);
                let mark = written.await.expect("goes on").expect("writes").last.expect("has entries");
                assert!(
                    mark.index < metadata.stats().seen_index,
                    "its rows are of the moment at which it began"
                );
            }
            meet(&done, 2).await;
        }
    });
}
