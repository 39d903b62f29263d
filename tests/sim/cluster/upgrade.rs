//! A rolling upgrade to the latest generation, with rollbacks, during other faults. Apply stops a node at an entry of a
//! later generation, and the monitor reports that exit, so every command that passes the gate too early is found.

use std::rc::Rc;

use engine::io::sim::{Fault, control};
use engine::io::sleep;
use raft::state::generation::GENERATION;
use raft::state::kv::Kv;

use super::faults::up_to;
use super::{Cluster, Node};
use crate::cause::ExitCause;

/// The cluster's generation according to the newest rows.
pub fn generation(cluster: &Cluster) -> u32 {
    raft::state::read::settings(&cluster.rows().snapshot())
        .expect("the rows are valid")
        .generation()
}

/// Restarts some nodes, one after the other: mostly with the new version, and sometimes with the old one again.
pub async fn step(cluster: Rc<Cluster>) {
    let random = &mut control::random();
    for _ in 0..1 + random.index(4) {
        let node = cluster.victim(random);
        let rolls_back = node.generation.get() == GENERATION;
        if generation(&cluster) == GENERATION || (rolls_back && !random.one_in(3)) {
            continue;
        }
        control::record_fault(
            Fault::Operator,
            &format!("member {} changes its version", node.number),
        );
        cluster.generation.set(GENERATION);
        cluster.stop(&node, random);
        node.generation.set(if rolls_back {
            cluster.first_generation
        } else {
            GENERATION
        });
        node.is_rolled_back.set(rolls_back);
        sleep(up_to(&[10, 3000], random)).await;
        cluster.release(&node);
        sleep(up_to(&[10, 3000], random)).await;
    }
}

/// Whether a node has exited because the upgrade ended while it was rolled back. It then gets the new version again.
pub fn is_too_old(cluster: &Cluster, node: &Node, exit: &str) -> bool {
    let is_too_old = ExitCause::parse(exit) == ExitCause::BinaryTooOld && node.is_rolled_back.get();
    if is_too_old {
        node.generation.set(cluster.generation.get());
    }
    is_too_old
}

/// Upgrades the remaining nodes if an upgrade has begun, and checks that the generation rises.
pub async fn finish(cluster: &Cluster) -> Result<(), String> {
    let wanted = cluster.generation.get();
    for node in cluster
        .nodes()
        .iter()
        .filter(|node| node.generation.get() < wanted)
    {
        cluster.stop(node, &mut control::random());
        node.generation.set(wanted);
        cluster.release(node);
        cluster.wait_until_ready().await?;
    }
    cluster.wait_until_ready().await?;
    // A lost member counts with its last generation.
    let has_risen = || generation(cluster) == wanted || cluster.lost.get().is_some();
    let failure = format!("the generation does not become {wanted}");
    cluster.wait_until(has_risen, &failure).await
}
