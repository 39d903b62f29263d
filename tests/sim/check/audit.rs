//! Checks that committed data is durable at every moment. An audit snapshots all disks at the same instant, as a power
//! loss would leave them, and recovers each on a spare machine. Every shard that a record refers to must exist, and a
//! quorum of the Raft logs must have the last applied entry and a vote for its leader. The cluster is not disturbed.

use engine::io::sim::control::DiskImage;
use engine::placement::DriveId;
use raft::consensus::wal::Wal;
use raft::state::kv::MemoryKv;

use super::blobs::{self, StopState};
use super::replicas::applied_state;
use super::{index, run_in_process};
use crate::drive::{Drive, Loss};
use crate::machine::Machine;

/// The state of a node as a power loss would leave it.
pub struct CrashImage {
    number: u16,
    disk: DiskImage,
    kv: MemoryKv,
    /// The drives whose shards are checked, each with its number of stores.
    drives: Vec<(DriveId, u16, DiskImage)>,
}

impl CrashImage {
    /// Takes the crash image of a machine.
    pub fn of(machine: &Machine, checks_shards: bool) -> CrashImage {
        let disk = DiskImage::of(machine.id).crashed();
        let kv = machine.kv().crash(0);
        let image = |drive: &Drive| {
            if drive.is_system() {
                disk.clone()
            } else {
                DiskImage::of(drive.disk).crashed()
            }
        };
        let intact = machine
            .drives()
            .into_iter()
            .filter(|drive| checks_shards && drive.loss.get() == Loss::None);
        let drives = intact
            .map(|drive| (drive.id, drive.stores, image(&drive)))
            .collect();
        CrashImage {
            number: machine.number,
            disk,
            kv,
            drives,
        }
    }
}

/// Compares the crash images of nodes with the newest `rows` of the same moment.
///
/// # Errors
/// A shard or a log entry was not durable.
pub async fn check(
    spare: &Machine,
    rows: &MemoryKv,
    images: Vec<CrashImage>,
) -> Result<(), String> {
    let applied = applied_state(rows);
    let mut lacking = Vec::new();
    for CrashImage {
        number,
        disk,
        kv,
        drives,
    } in images
    {
        let failed = |what: String| format!("audit: after a power loss at node {number}: {what}");
        for (drive, stores, image) in drives {
            image.install(spare.id);
            let Some(recovered) = index::recover(spare, drive, stores).await else {
                continue;
            };
            let left = StopState {
                settled: false,
                clean: false,
            };
            recovered
                .and_then(|recovered| blobs::check(rows, drive, &recovered, left))
                .map_err(failed)?;
        }
        disk.install(spare.id);
        let config = spare.group().wal;
        let opened = async {
            Wal::open(config, |_| {})
                .await
                .map(|wal| (wal.last(), wal.vote()))
        };
        let Some(opened) = run_in_process(spare, opened).await else {
            continue;
        };
        let (last, vote) = opened.map_err(|error| failed(error.to_string()))?;
        let has_entry = [last, applied_state(&kv).last]
            .into_iter()
            .flatten()
            .any(|last| {
                applied
                    .last
                    .is_none_or(|applied| last >= applied && last.index >= applied.index)
            });
        if !has_entry || vote.map(|vote| vote.leader_id) < applied.last.map(|entry| entry.leader_id)
        {
            lacking.push(u64::from(number));
        }
    }
    // During a joint configuration, the entry may have been committed by the second voter set alone.
    let mut sets = applied.membership.membership().get_joint_config().iter();
    if !sets.any(|voters| {
        2 * lacking.iter().filter(|node| voters.contains(node)).count() < voters.len()
    }) {
        return Err(format!(
            "audit: {:?} is applied, but not durable at nodes {lacking:?}",
            applied.last
        ));
    }
    Ok(())
}
