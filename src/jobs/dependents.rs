//! Finds the blobs that can't be read without a given node, for `can-stop` and `--replaces`.
//!
//! Every result comes from a new scan of all versions and parts, which sees all writes acknowledged before it began.
//! The scan trusts the records: it does not read shards.

use std::collections::BTreeSet;

use engine::io::{self, timeout};
use engine::shard::ClusterView;
use raft::Metadata;
use raft::state::key::{self, RowKey};
use raft::state::record::{BlobRecord, Member, MemberState};

use super::repair::object_name;
use crate::cluster::{ErrorCode, RpcResult};
use crate::limits::SCAN_TIMEOUT;

/// Maximum number of example objects in a result.
const MAX_EXAMPLES: usize = 3;

/// The blobs that have a shard on a node, and fewer than k on the other nodes that are up. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Dependents {
    /// Their number.
    #[prost(uint64, tag = "1")]
    pub blobs: u64,
    /// Their size.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    /// Some of their objects, as `bucket/key`.
    #[prost(string, repeated, tag = "3")]
    pub examples: Vec<String>,
}

impl std::fmt::Display for Dependents {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} blobs ({} bytes, of objects such as {:?})", self.blobs, self.bytes, self.examples)
    }
}

/// Scans all metadata for the blobs that cannot be read without the member with this number.
pub async fn dependents(metadata: &Metadata, cluster: &ClusterView, node: u32) -> RpcResult<Dependents> {
    let unavailable =
        |cause: String| ErrorCode::Unavailable.with(format!("the metadata scan failed: {cause}"));
    let failed = |error: raft::Error| unavailable(error.to_string());
    let others_up = || -> BTreeSet<u32> {
        // A node that is out may be deleting shards that repair has rebuilt elsewhere.
        let is_up = |member: &&Member| {
            !matches!(member.record.state(), MemberState::Out | MemberState::Removed)
                && cluster.is_reachable(member.number)
                && cluster.disk_fault(member.number).is_none()
        };
        let members = metadata.members();
        members.iter().filter(is_up).map(|member| member.number.into()).filter(|up| *up != node).collect()
    };
    metadata.read_barrier().await.map_err(failed)?;
    let (up, mut found, mut last_newest) = (others_up(), Dependents::default(), None);
    let scan = metadata.all_blobs(async |blobs| {
        for (row, blob) in blobs.iter().filter(|(_, blob)| depends_on(blob, node, &up)) {
            // After each pause, the scan visits a key's newest version again.
            let is_newest = matches!(key::decode(row), Ok(RowKey::Newest(_)));
            if is_newest && last_newest.replace(blob.data_id) == Some(blob.data_id) {
                continue;
            }
            found.blobs += 1;
            found.bytes += blob.size;
            if found.examples.len() < MAX_EXAMPLES {
                found
                    .examples
                    .extend(object_name(row).map(|name| format!("{}/{}", name.bucket(), name.key())));
                found.examples.dedup();
            }
        }
        io::yield_if_needed().await;
    });
    let scanned = timeout(SCAN_TIMEOUT, scan).await;
    scanned.map_err(|_| unavailable(format!("it took more than {SCAN_TIMEOUT:?}")))?.map_err(failed)?;
    if !up.is_subset(&others_up()) {
        return Err(unavailable("a node went down during the scan".to_owned()));
    }
    Ok(found)
}

fn depends_on(blob: &BlobRecord, node: u32, others_up: &BTreeSet<u32>) -> bool {
    let remaining = blob.holders().iter().filter(|holder| others_up.contains(holder)).count();
    blob.size > 0 && blob.holders().contains(&node) && remaining < blob.k as usize
}
