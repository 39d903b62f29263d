//! Checks that metadata and segments agree. Every shard that metadata refers to is in its store on its drive, and every
//! stored shard is referenced or queued for reclaim. Once a node has settled, the reclaim queue has nothing of its
//! drives.

use std::collections::BTreeSet;

use engine::erasure::StripeLayout;
use engine::limits::SMALL_BLOB_BYTES;
use engine::placement::{DriveId, Profile};
use raft::state::key::{RowKey, decode};
use raft::state::kv::MemoryKv;
use raft::state::record::{
    BlobRecord, PartRecord, ReclaimRecord, Record, ReleasedBlob, RetainedBlob, VersionRecord,
};

use super::each_row;
use super::index::Recovered;

/// A shard's store, and the id under which it is stored there.
type Shard = (usize, [u8; 16]);

/// Returns the shards on a drive that versions and parts refer to.
pub fn referred(kv: &MemoryKv, drive: DriveId, stores: usize) -> Result<BTreeSet<Shard>, String> {
    let mut referred = BTreeSet::new();
    each_blob(kv, |blob| {
        // An empty part has a record and no bytes, and a short blob leaves some shards empty.
        for (at, shard) in blob.shards().enumerate() {
            if shard.drive == drive && shard_bytes(blob, at) > 0 {
                referred.insert((blob.partition as usize % stores, shard.stored_as.0));
            }
        }
    })?;
    Ok(referred)
}

/// Returns the reclaim queue.
pub fn released(kv: &MemoryKv) -> Result<Vec<ReleasedBlob>, String> {
    let mut released = Vec::new();
    each_row(kv, |key, value| {
        if let RowKey::Reclaim(_) = decode(key)? {
            released.extend(ReclaimRecord::from_row(value)?.blobs);
        }
        Ok(())
    })?;
    Ok(released)
}

/// Returns the number of payload bytes in the shard with this index.
fn shard_bytes(blob: &BlobRecord, index: usize) -> u64 {
    if blob.size <= SMALL_BLOB_BYTES as u64 {
        return blob.size;
    }
    let profile = Profile {
        k: blob.k as u8,
        m: blob.m as u8,
    };
    StripeLayout {
        profile,
        size: blob.size,
    }
    .shard_payload(index as u8)
}

/// Calls `with` for each blob that a version, a part or a history refers to.
pub fn each_blob(kv: &MemoryKv, mut with: impl FnMut(&BlobRecord)) -> Result<(), String> {
    each_row(kv, |key, value| {
        match decode(key)? {
            RowKey::Newest(_) | RowKey::Version(..) => {
                for blob in &VersionRecord::from_row(value)?.blobs {
                    with(blob);
                }
            }
            RowKey::VersionPart(..) => with(&BlobRecord::from_row(value)?),
            RowKey::RetainedBlob(..) => with(&RetainedBlob::from_row(value)?.blob),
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
    /// It knew of no orphans that were left to collect.
    pub clean: bool,
}

/// Compares the rows of a node that was shut down with what recovery found in the stores of a drive.
///
/// # Errors
/// A shard is missing or orphaned.
pub fn check(
    kv: &MemoryKv,
    drive: DriveId,
    recovered: &[Recovered],
    left: StopState,
) -> Result<(), String> {
    let referred = referred(kv, drive, recovered.len())?;
    let here = released(kv)?
        .into_iter()
        .filter(|blob| blob.drives().any(|other| other == drive));
    let queued: BTreeSet<Shard> = here
        .map(|blob| {
            (
                blob.partition as usize % recovered.len(),
                blob.data_id.to_bytes(),
            )
        })
        .collect();
    let mut stored = BTreeSet::<Shard>::new();
    for (store, found) in recovered.iter().enumerate() {
        stored.extend(found.blobs.iter().map(|id| (store, *id)));
    }
    if let Some((store, id)) = referred.difference(&stored).next() {
        let id = hex::encode(id);
        return Err(format!(
            "shard {id} is referenced but missing from store {store} of {drive}"
        ));
    }
    if let Some((_, id)) = referred.intersection(&queued).next() {
        return Err(format!(
            "shard {} on {drive} is referenced and queued for reclaim",
            hex::encode(id)
        ));
    }
    if left.settled && !queued.is_empty() {
        return Err(format!(
            "{} shards on {drive} are still queued for reclaim",
            queued.len()
        ));
    }
    let unknown = |shard: &&Shard| !referred.contains(*shard) && !queued.contains(*shard);
    if left.clean
        && let Some((store, id)) = stored.iter().find(unknown)
    {
        let id = hex::encode(id);
        return Err(format!(
            "shard {id} in store {store} of {drive} is an orphan"
        ));
    }
    Ok(())
}
