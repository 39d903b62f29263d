//! Takes a row from one replica of a settled cluster. No recount covers that row, so only the comparison can find it.

use engine::io::sim::Random;
use raft::state::generation::CHECK_GENERATION;
use raft::state::key;
use raft::state::kv::{Kv, Reader};

use super::{Cluster, settle, upgrade};
use crate::metadata::lose_row;

/// Leaves a cluster whose replicas are equal again. The monitor has stopped.
pub async fn run(cluster: &Cluster, random: &mut Random) -> Result<(), String> {
    if cluster.nodes().len() < 2 || upgrade::generation(cluster) < CHECK_GENERATION {
        return Ok(());
    }
    // After this, every node has a checkpoint.
    settle::scrub(cluster).await?;
    cluster.is_recovered.set(true);
    cluster.availability.set_servers(Vec::new());
    let victim = cluster.victim(random);
    let Some(row) = lose_row(&victim, key::TOKENS, random)? else {
        return Ok(());
    };
    victim.is_diverged.set(true);
    let report = settle::scrub(cluster).await?;
    victim.is_diverged.set(false);
    if let Some(why) = report
        .nodes
        .iter()
        .find_map(|node| node.inconsistency.as_ref())
    {
        return Err(format!("a rebuild has not ended an inconsistency: {why}"));
    }
    if victim.kv().snapshot().get(&row) == Ok(None) {
        return Err(format!(
            "member {} still lacks a row after a scrub",
            victim.number
        ));
    }
    Ok(())
}
