//! Tests of exporting and installing snapshots while a node serves requests.

use std::fs::File;
use std::io::{Result as IoResult, Write};
use std::sync::atomic::AtomicUsize;
use std::sync::mpsc;

use engine::io::oneshot;

use super::*;
use crate::consensus::applied_state::AppliedState;
use crate::consensus::applier::Replayer;
use crate::consensus::proposal::Proposal;
use crate::consensus::recovery::Trust;
use crate::consensus::snapshot::{Source, export};
use crate::consensus::types::{Entry, log_id};
use crate::state::command::Command;
use crate::state::kv::Kv;

/// Returns a snapshot stream of a store that has executed these commands, starting at entry 1000.
async fn snapshot_of(commands: Vec<CommandKind>) -> (Source, AppliedState) {
    let kv = Arc::new(MemoryKv::new());
    for (number, kind) in (0..).zip(commands) {
        let command = Command::new(id(number + 1), kind);
        let payload = openraft::EntryPayload::Normal(Proposal::of(5, vec![command]));
        let entry = Entry {
            log_id: log_id(1, 1, 1000 + number),
            payload,
        };
        let mut replayer = Replayer::new(kv.clone()).expect("reads");
        replayer.apply(&[entry]).await.expect("replays");
    }
    let file = tempfile::tempfile().expect("a file");
    let stream = file.try_clone().expect("another handle");
    let mark = export(&kv.snapshot(), Box::new(file)).expect("exports");
    (Box::new(stream), mark)
}

/// Regression: the cores were not notified of an installed snapshot. They served stale cached rows, commands waited for
/// outcomes that never came, and blobs that the snapshot had released were never reclaimed.
#[test]
fn a_snapshot_invalidates_the_cores_caches() {
    let directory = temporary();
    let at = Arc::new(AtomicUsize::new(0));
    on_a_node(
        directory.path(),
        Arc::new(MemoryKv::new()),
        move |core, node, metadata| {
            let at = at.clone();
            async move {
                let released = Rc::new(RefCell::new(Vec::new()));
                let seen = released.clone();
                metadata.start_reclaim(Box::new(move |records| {
                    seen.borrow_mut()
                        .extend(records.iter().map(|record| record.data_id));
                    Box::pin(async { Vec::new() })
                }));
                let key = key_of(core);
                if core == 0 {
                    metadata.commit(create_bucket()).await.expect("commits");
                }
                barrier(&at, 2).await;
                metadata.commit(put(&key, 10)).await.expect("commits");
                let current = async || {
                    metadata
                        .resolve("b", &key, current())
                        .await
                        .expect("reads")
                        .expect("is there")
                };
                assert_eq!(current().await.version_id, id(10));
                // A pending command of an incarnation that the snapshot does not know.
                let (sender, outcome) = oneshot();
                let command_id = metadata.origin().id(99).into();
                let pending = PendingCommand {
                    outcome: sender,
                    give_up_at: None,
                };
                metadata.0.pending.borrow_mut().insert(command_id, pending);
                let deadline = now() + Duration::from_secs(20);
                barrier(&at, 4).await;
                if let Some(node) = &node {
                    let others = [(key_of(0), 20), (key_of(1), 30)]
                        .map(|(key, number)| [put(&key, number), put(&key, number + 1)]);
                    let commands = [create_bucket()]
                        .into_iter()
                        .chain(others.into_iter().flatten());
                    let (source, mark) = snapshot_of(commands.collect()).await;
                    node.applier()
                        .install(source, mark)
                        .await
                        .expect("installs");
                    // No check accepts these rows, because the log does not continue them.
                    metadata.0.progress.durability.set_trust(Trust::Sound);
                }
                barrier(&at, 6).await;
                metadata
                    .wait_for_cores()
                    .await
                    .expect("every core catches up");
                assert_eq!(current().await.version_id, id(21 + 10 * core as u64));
                assert_eq!(
                    outcome.await.expect("gets an outcome"),
                    Err(Error::OutcomeLost)
                );
                // Partition 7 belongs to core 1.
                while core == 1 && !released.borrow().contains(&id(20)) {
                    assert!(now() < deadline, "the blob is not reclaimed");
                    engine::io::sleep(Duration::from_millis(1)).await;
                }
                barrier(&at, 8).await;
            }
        },
    );
}

/// Regression: the orphan sweep took such a shard for abandoned. It cannot look up a shard that repair has moved, so it
/// deleted one to which the snapshot referred.
#[test]
fn a_snapshot_leaves_the_shards_that_peers_have_written_to_the_inventory() {
    let directory = temporary();
    let done = Arc::new(AtomicUsize::new(0));
    on_a_node(
        directory.path(),
        Arc::new(MemoryKv::new()),
        move |_, node, metadata| {
            let done = done.clone();
            async move {
                if let Some(node) = &node {
                    let drives = metadata.0.shards.node_drives();
                    let drive = drives.all().next().expect("has a drive");
                    let shard = engine::drives::UnconfirmedShard {
                        drive: drive.id,
                        partition: 7,
                        data_id: engine::ids::DataId([1; 16]),
                    };
                    assert!(drives.arrivals.begin(shard));
                    drives.arrivals.end(shard);
                    let inventories_requested = drive.disk.orphan_events();

                    let (source, mark) = snapshot_of(vec![create_bucket()]).await;
                    let installed = node.applier().install(source, mark).await;
                    installed.expect("installs");

                    assert!(!drives.arrivals.contains(shard));
                    assert!(drive.disk.orphan_events() > inventories_requested);
                }
                barrier(&done, 2).await;
            }
        },
    );
}

/// A file whose writes block until the channel is closed.
struct BlockedFile(mpsc::Receiver<()>, File);

impl Write for BlockedFile {
    fn write(&mut self, bytes: &[u8]) -> IoResult<usize> {
        while self.0.recv().is_ok() {}
        self.1.write(bytes)
    }

    fn flush(&mut self) -> IoResult<()> {
        self.1.flush()
    }
}

/// Regression: the apply thread exported the rows itself, and executed no commands until it had finished.
#[test]
fn commands_are_executed_while_a_snapshot_is_written() {
    let directory = temporary();
    let done = Arc::new(AtomicUsize::new(0));
    on_a_node(
        directory.path(),
        Arc::new(MemoryKv::new()),
        move |_, node, metadata| {
            let done = done.clone();
            async move {
                if let Some(node) = node {
                    metadata.commit(create_bucket()).await.expect("commits");
                    let (blocker, blocked) = mpsc::channel();
                    let target =
                        Box::new(BlockedFile(blocked, tempfile::tempfile().expect("a file")));
                    let applier = node.applier().clone();
                    let written = spawn(async move { applier.export(target, None).await });
                    for number in 10..20 {
                        metadata
                            .commit(put(&key_of(0), number))
                            .await
                            .expect("commits");
                    }
                    drop(blocker);
                    let mark = written
                        .await
                        .expect("goes on")
                        .expect("writes")
                        .last
                        .expect("has entries");
                    assert!(
                        mark.index < metadata.stats().seen_index,
                        "the snapshot holds the rows as of its start"
                    );
                }
                barrier(&done, 2).await;
            }
        },
    );
}
