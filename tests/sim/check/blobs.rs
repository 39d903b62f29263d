//! Checks that metadata and segments agree. Every blob (the bytes of one PUT or part) that metadata refers to is in its
//! core's segments, and every stored blob is referenced or queued for reclaim. Once a node has settled, the reclaim
//! queue is empty.

use std::collections::BTreeSet;

use engine::erasure::Layout;
use engine::limits::SMALL_BLOB_BYTES;
use engine::placement::{Profile, home_core};
use raft::state::key::{RowKey, decode};
use raft::state::kv::MemoryKv;
use raft::state::record::{BlobListRecord, BlobRecord, PartRecord, ReclaimRecord, Record, VersionRecord};

use super::each_row;
use super::index::Recovered;

/// A blob with its home core.
type Blob = (usize, [u8; 16]);

/// Returns the blobs of which a node holds shards, as two sets: referenced by a version or part, and queued for
/// reclaim.
fn known(kv: &MemoryKv, node: u16, cores: usize) -> Result<(BTreeSet<Blob>, BTreeSet<Blob>), String> {
    let (mut referred, mut queued) = (BTreeSet::new(), BTreeSet::new());
    let home = |partition: u32| home_core(u16::try_from(partition).unwrap_or_default(), cores);
    each_row(kv, |key, value| {
        let mut refer = |blob: &BlobRecord| {
            // An empty part has a record and no bytes, and a short blob leaves some shards empty.
            let index = blob.holders().iter().position(|holder| *holder == u32::from(node));
            if index.is_none_or(|place| shard_bytes(blob, place) == 0) {
                return;
            }
            referred.insert((home(blob.partition), blob.data_id.to_bytes()));
        };
        match decode(key)? {
            RowKey::Newest(_) | RowKey::Version(..) => {
                VersionRecord::from_row(value)?.blobs.iter().for_each(refer)
            }
            RowKey::BlobList(..) => BlobListRecord::from_row(value)?.blobs.iter().for_each(refer),
            RowKey::Part(..) => refer(&PartRecord::from_row(value)?.blob),
            RowKey::Reclaim(_) => {
                let blobs = ReclaimRecord::from_row(value)?.blobs;
                let here = blobs.iter().filter(|blob| blob.is_held_by(node));
                queued.extend(here.map(|blob| (home(blob.partition), blob.data_id.to_bytes())));
            }
            _ => {}
        }
        Ok(())
    })?;
    Ok((referred, queued))
}

/// Returns the number of payload bytes in the shard with this index.
fn shard_bytes(blob: &BlobRecord, index: usize) -> u64 {
    if blob.size <= SMALL_BLOB_BYTES as u64 {
        return blob.size;
    }
    let profile = Profile { k: blob.k as u8, m: blob.m as u8 };
    Layout { profile, size: blob.size }.shard_payload(index as u8)
}

/// Calls `with` for each blob that a version or a part refers to.
pub fn each_blob(kv: &MemoryKv, mut with: impl FnMut(&BlobRecord)) -> Result<(), String> {
    each_row(kv, |key, value| {
        match decode(key)? {
            RowKey::Newest(_) | RowKey::Version(..) => {
                VersionRecord::from_row(value)?.blobs.iter().for_each(&mut with)
            }
            RowKey::BlobList(..) => BlobListRecord::from_row(value)?.blobs.iter().for_each(&mut with),
            RowKey::Part(..) => with(&PartRecord::from_row(value)?.blob),
            _ => {}
        }
        Ok(())
    })
}

/// The condition in which a node stopped.
#[derive(Clone, Copy, Debug)]
pub struct StopState {
    /// It had time to reclaim.
    pub settled: bool,
    /// It reported at shutdown that it left no orphans.
    pub clean: bool,
}

/// Compares the rows of a node that was shut down with what recovery found in its segments.
///
/// # Errors
/// A blob is missing or orphaned.
pub fn check(kv: &MemoryKv, node: u16, recovered: &[Recovered], left: StopState) -> Result<(), String> {
    let (referred, queued) = known(kv, node, recovered.len())?;
    let of_core = |(core, found): (usize, &Recovered)| -> Vec<Blob> {
        found.blobs.iter().map(|id| (core, *id)).collect()
    };
    let stored: BTreeSet<Blob> = recovered.iter().enumerate().flat_map(of_core).collect();
    if let Some((core, id)) = referred.difference(&stored).next() {
        let id = hex::encode(id);
        return Err(format!("blob {id} is referenced but missing from the segments of core {core}"));
    }
    if left.settled && !queued.is_empty() {
        return Err(format!("{} blobs are still queued for reclaim", queued.len()));
    }
    let unknown = |blob: &&Blob| !referred.contains(*blob) && !queued.contains(*blob);
    match stored.iter().find(unknown).filter(|_| left.clean) {
        Some((core, id)) => {
            Err(format!("blob {} in the segments of core {core} is an orphan", hex::encode(id)))
        }
        None => Ok(()),
    }
}
