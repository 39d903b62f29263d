//! Finds the blobs that cannot be read without some drives, for `can-stop`, `remove --force` and `--replaces`.

use std::collections::BTreeSet;
use std::fmt;

use engine::placement::DriveId;
use engine::placement::group::{BlobCount, Group};
use engine::placement::layout::Role;
use engine::placement::plan::Topology;
use raft::state::census::depends_on;
use raft::state::key::object_name;

use super::Admin;
use super::status::Count;
use crate::cluster::RpcResult;

/// Maximum number of example objects.
const MAX_EXAMPLES: usize = 3;

/// The blobs that need some drives.
pub struct Dependents {
    /// Their number and size.
    pub count: BlobCount,
    /// Some of their objects, as `bucket/key`.
    pub examples: BTreeSet<String>,
}

impl fmt::Display for Dependents {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (count, examples) = (Count::from(self.count), Vec::from_iter(&self.examples));
        write!(out, "{count} of objects such as {examples:?}")
    }
}

/// Whether other shards can be rebuilt from a drive: it is verified, and not out.
pub fn is_dependable(topology: &Topology, id: DriveId) -> bool {
    topology.is_verified(id) && topology.layout.drive(id).is_some_and(|drive| drive.role != Role::Out)
}

/// Returns the drives that are down or not verified, as commands name them.
pub fn unverified_drives(topology: &Topology) -> Vec<u32> {
    let drives = topology.layout.drives().iter().map(|drive| drive.id);
    drives.filter(|id| !topology.is_verified(*id)).map(|id| id.0).collect()
}

/// Counts the blobs that have an intact shard on the `leaving` drives, and fewer than k on the other `available` ones. The
/// caller has passed a read barrier.
pub async fn find(
    admin: &Admin,
    leaving: impl Fn(DriveId) -> bool,
    available: impl Fn(DriveId) -> bool,
) -> RpcResult<Dependents> {
    let (mut count, mut groups) = (BlobCount::default(), Vec::new());
    let visit = |group: Group, blobs| {
        // A drive that was added a moment ago exists, although it is not `available` yet.
        let layout = admin.peers.cluster.layout();
        if depends_on(&group, &leaving, |drive| layout.position(drive).is_some(), &available) {
            count += blobs;
            groups.extend((groups.len() < MAX_EXAMPLES).then_some(group));
        }
    };
    admin.metadata.census().for_each(|_| true, visit).await;
    let mut examples = BTreeSet::new();
    for group in &groups {
        let (blobs, _) = admin.metadata.blobs_of(group, None).await?;
        let name = blobs.first().and_then(|(_, (row, _))| object_name(row));
        examples.extend(name.map(|name| format!("{}/{}", name.bucket(), name.key())));
    }
    Ok(Dependents { count, examples })
}
