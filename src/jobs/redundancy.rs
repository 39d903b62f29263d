//! Finds the blobs that can't be read without a given node, for `can-stop` and `--replaces`.
//!
//! Every answer comes from a new scan of all versions and parts, which sees all writes acknowledged before it began. The
//! scan trusts the records: it does not read shards.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use engine::io::{self, timeout};
use engine::shard::Fleet;
use futures_lite::future::BoxedLocal;
use raft::Metadata;
use raft::state::key::{self, RowKey};
use raft::state::record::{BlobRecord, Bytes16, Member, MemberState};

use super::repair::name_of;

/// The time limit of a scan.
pub const SCAN_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of objects that an answer names.
const MAX_EXAMPLES: usize = 3;

/// Asks which blobs depend on a node. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct DependentsCall {
    /// The node's number.
    #[prost(uint32, tag = "1")]
    pub node: u32,
}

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

/// Answers a [`DependentsCall`].
pub type Scanner = Rc<dyn Fn(u32) -> BoxedLocal<Result<Dependents, String>>>;

/// The scanner of this node.
pub fn scanner(metadata: Metadata, fleet: Fleet) -> Scanner {
    Rc::new(move |node| {
        let (metadata, fleet) = (metadata.clone(), fleet.clone());
        Box::pin(async move { dependents(&metadata, &fleet, node).await })
    })
}

/// Refuses to replace a member that still answers; or one that holds shards which the others can't rebuild, unless the operator
/// gave `--force`.
///
/// # Errors
/// One line that states what would be lost, or why that is unknown.
pub async fn check_replacement(
    metadata: &Metadata,
    fleet: &Fleet,
    replaces: Option<Bytes16>,
    force: bool,
) -> Result<(), String> {
    let Some(id) = replaces else { return Ok(()) };
    metadata.catch_up().await.map_err(|error| format!("cannot check --replaces: {error}; try again"))?;
    let members = metadata.members();
    let is_replaced =
        |member: &&Member| member.record.node_id == id && member.record.state() != MemberState::Removed;
    // Apply refuses an unknown id, and recognizes a repeated join.
    let Some(member) = members.iter().find(is_replaced) else { return Ok(()) };
    let name = &member.record.name;
    if fleet.is_reachable(member.number) {
        return Err(format!("the node {name} still answers: stop it before it is replaced"));
    }
    let risk = match dependents(metadata, fleet, member.number.into()).await {
        Ok(lost) if lost.blobs == 0 => return Ok(()),
        Ok(lost) => format!("replacing {name} loses {lost}"),
        Err(why) => format!("replacing {name} may lose data ({why})"),
    };
    if force {
        tracing::warn!("{risk}; continuing because of --force");
        return Ok(());
    }
    Err(format!("{risk}: start the nodes that are down and wait for repair, or accept the loss with --force"))
}

async fn dependents(metadata: &Metadata, fleet: &Fleet, node: u32) -> Result<Dependents, String> {
    let failed = |error: raft::Error| format!("the metadata scan failed: {error}");
    let others_up = || -> BTreeSet<u32> {
        // A node that is out may be deleting shards that repair has rebuilt elsewhere.
        let is_up = |member: &&Member| {
            !matches!(member.record.state(), MemberState::Out | MemberState::Removed)
                && fleet.is_reachable(member.number)
                && fleet.disk_fault(member.number).is_none()
        };
        let members = metadata.members();
        members.iter().filter(is_up).map(|member| member.number.into()).filter(|up| *up != node).collect()
    };
    metadata.catch_up().await.map_err(failed)?;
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
                found.examples.extend(name_of(row).map(|name| format!("{}/{}", name.bucket(), name.key())));
                found.examples.dedup();
            }
        }
        io::yield_if_needed().await;
    });
    let scanned = timeout(SCAN_TIMEOUT, scan).await;
    scanned.map_err(|_| format!("the metadata scan took more than {SCAN_TIMEOUT:?}"))?.map_err(failed)?;
    if !up.is_subset(&others_up()) {
        return Err("a node went down during the metadata scan".to_owned());
    }
    Ok(found)
}

fn depends_on(blob: &BlobRecord, node: u32, others_up: &BTreeSet<u32>) -> bool {
    let left = blob.holders().iter().filter(|holder| others_up.contains(holder)).count();
    blob.size > 0 && blob.holders().contains(&node) && left < blob.k as usize
}
