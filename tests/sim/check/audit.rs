//! Committed means durable, at every moment. An audit takes snapshots of all disks at once, as a loss of power would leave
//! them, and recovers each on a spare machine. Every shard that a record names must be there, and a quorum of the logs must
//! have the last applied entry and a vote for its leader. The cluster runs on undisturbed.

use engine::io::sim::control::DiskImage;
use raft::consensus::wal::Wal;
use raft::state::kv::MemoryKv;

use super::blobs::{self, Left};
use super::replicas::mark;
use super::{in_a_process, index};
use crate::machine::Machine;

/// What a loss of power would leave of a node.
pub struct Remains {
    number: u16,
    disk: DiskImage,
    kv: MemoryKv,
    checks_shards: bool,
}

impl Remains {
    /// The remains of a machine now.
    pub fn of(machine: &Machine, checks_shards: bool) -> Remains {
        let (disk, kv) = (DiskImage::of(machine.id).crashed(), machine.kv().crash(0));
        Remains { number: machine.number, disk, kv, checks_shards }
    }
}

/// Compares the remains of nodes with the newest `rows` of the same moment.
///
/// # Errors
/// A shard or a log entry was not durable.
pub async fn check(spare: &Machine, rows: &MemoryKv, remains: Vec<Remains>) -> Result<(), String> {
    let applied = mark(rows);
    let mut lacking = Vec::new();
    for Remains { number, disk, kv, checks_shards } in remains {
        let failed = |what: String| format!("audit: after a loss of power at node {number}: {what}");
        disk.install(spare.id);
        if checks_shards && let Some(recovered) = index::recover(spare).await {
            let left = Left { settled: false, tidy: false };
            recovered.and_then(|recovered| blobs::check(rows, number, &recovered, left)).map_err(failed)?;
        }
        let config = spare.group().wal;
        let opened = async { Wal::open(config, |_| {}).await.map(|wal| (wal.last(), wal.vote())) };
        let Some(opened) = in_a_process(spare, opened).await else { continue };
        let (last, vote) = opened.map_err(|error| failed(error.to_string()))?;
        let has_entry = [last, mark(&kv).last]
            .into_iter()
            .flatten()
            .any(|last| applied.last.is_none_or(|applied| last >= applied && last.index >= applied.index));
        if !has_entry || vote.map(|vote| vote.leader_id) < applied.last.map(|entry| entry.leader_id) {
            lacking.push(u64::from(number));
        }
    }
    // The entry may have been committed by the second set alone.
    let mut sets = applied.membership.membership().get_joint_config().iter();
    if !sets.any(|voters| 2 * lacking.iter().filter(|node| voters.contains(node)).count() < voters.len()) {
        return Err(format!("audit: {:?} is applied, but not durable at nodes {lacking:?}", applied.last));
    }
    Ok(())
}
