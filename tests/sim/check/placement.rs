//! Checks shard placement. Each shard of a blob is on a different node, and at least k+1 exist. In a healthy cluster
//! every blob is fully redundant and spread over zones and hosts. The rules are implemented again here, so that a bug
//! in the server's version cannot hide.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use engine::limits::SMALL_BLOB_BYTES;
use raft::state::kv::MemoryKv;
use raft::state::record::BlobRecord;

use super::blobs::each_blob;
use crate::machine::Machine;

/// The non-empty blobs, by data id.
pub type Blobs = BTreeMap<[u8; 16], BlobRecord>;

/// The blobs that versions and parts refer to.
pub fn blobs(kv: &MemoryKv) -> Blobs {
    let mut blobs = Blobs::new();
    let mut add =
        |blob: &BlobRecord| blobs.extend((blob.size > 0).then(|| (blob.data_id.to_bytes(), blob.clone())));
    each_blob(kv, &mut add).expect("the rows are valid");
    blobs
}

/// Returns the numbers of data and parity shards of a large blob in a cluster with this many members.
pub fn profile(members: usize) -> (u32, u32) {
    [(1, 0), (1, 1), (2, 1), (2, 1), (3, 2), (4, 2)][members.clamp(1, 6) - 1]
}

/// The number of a blob's shards that these nodes hold.
pub fn shards_on(blob: &BlobRecord, nodes: &[u16]) -> u32 {
    nodes.iter().filter(|node| blob.is_held_by(**node)).count() as u32
}

/// Checks the record of a blob that was written or repaired in a cluster of several nodes.
///
/// # Errors
/// The loss of one node would destroy the blob, or take two of its shards.
pub fn survives_one_loss(blob: &BlobRecord) -> Result<(), String> {
    let holders: Vec<&u32> = blob.holders().iter().filter(|node| **node > 0).collect();
    if holders.len() <= blob.k as usize || BTreeSet::from_iter(&holders).len() < holders.len() {
        return Err(format!("a blob has its shards on too few nodes: {blob:?}"));
    }
    Ok(())
}

/// Checks that a blob is as redundant as the `live` nodes allow in a cluster of size `members`.
///
/// # Errors
/// It is degraded.
pub fn check_redundancy(blob: &BlobRecord, live: &[u16], members: usize) -> Result<(), String> {
    let (k, m) = profile(members);
    let wanted = (if blob.size <= SMALL_BLOB_BYTES as u64 { 1 } else { k }, m);
    // Nothing is re-encoded while there are too few nodes for the profile.
    let has_profile = (blob.k, blob.m) == wanted || (live.len() as u32) < k + m;
    if !has_profile || shards_on(blob, live) < (blob.k + blob.m).min(live.len() as u32) {
        return Err(format!("a blob is degraded though nodes {live:?} are healthy: {blob:?}"));
    }
    Ok(())
}

/// Checks that the `chosen` machines are spread evenly over zones, and within each zone over hosts.
///
/// # Errors
/// Swapping a chosen machine for another would spread them better.
pub fn check_spread(machines: &[Rc<Machine>], chosen: impl Fn(u16) -> bool) -> Result<(), String> {
    let (chosen, others): (Vec<_>, Vec<_>) = machines.iter().partition(|machine| chosen(machine.number));
    let in_zone = |of: &Machine| chosen.iter().filter(|machine| machine.zone == of.zone).count();
    let on_host = |of: &Machine| chosen.iter().filter(|machine| machine.host == of.host).count();
    for (one, other) in chosen.iter().flat_map(|one| others.iter().map(move |other| (one, other))) {
        if in_zone(one) > in_zone(other) + 1 || one.zone == other.zone && on_host(one) > on_host(other) + 1 {
            return Err(format!(
                "node {} on {} instead of node {} on {}",
                one.number, one.host, other.number, other.host
            ));
        }
    }
    Ok(())
}
