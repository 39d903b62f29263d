//! The final phase of a multi-node run. Without faults the cluster must converge: every key is readable at every node,
//! every blob is fully redundant, the voter set is correct, and no memory or disk space has leaked.

use std::time::Duration;

use engine::io::sim::{Fault, Random, control};
use engine::io::sleep;

use super::faults::SHUTDOWN_TIMEOUT;
use super::{Cluster, FAST_REPAIR, Node};
use crate::check::blobs::StopState;
use crate::check::replicas::applied_state;
use crate::check::{self, placement, voters};
use crate::operator;
use crate::scenario::can_get;
use crate::workload::{Worker, race};

/// The time within which an idle cluster deletes its unreferenced shards and reports that.
const SETTLE_TIME: Duration = Duration::from_secs(30);
/// The number of bits that the corruption test flips on one node's disk.
const FLIPPED_BITS: usize = 30;
/// After this many passes over all keys, reads must find no more corruption.
const READ_PASSES_MAX: usize = 8;

/// Checks a cluster whose faults and clients have ended, and shuts it down.
pub async fn run(cluster: &Cluster, random: &mut Random) -> Result<(), String> {
    let (machines, lost) = (cluster.machines(), cluster.lost.get());
    machines.iter().for_each(|machine| machine.set_repair_rate(FAST_REPAIR));
    cluster.wait_until_ready().await?;
    cluster.availability.wait_until_steady().await;
    cluster.eventually(|| voters::check_settled(&cluster.rows(), &machines, lost)).await?;
    cluster.eventually(|| check_redundancy(cluster)).await?;
    check_reads(cluster).await?;
    check_new_blobs(cluster).await?;
    match random.index(6) {
        0 => {
            cluster.availability.is_flooded.set(true);
            race(&cluster.shared).await?;
            cluster.availability.is_flooded.set(false);
        }
        1 | 2 => cluster.probes.stampede().await?,
        _ => {}
    }
    cluster.eventually(|| cluster.nodes().iter().try_for_each(|node| check_idle(node, lost))).await?;
    if lost.is_none() && operator::wait_for_rotation(&machines).await? {
        restart_without_old_key(cluster).await?;
    }
    if let Some(node) = cluster.expendable(cluster.victim(random)) {
        match random.index(4) {
            0 => check_read_repair(cluster, &node).await?,
            1 | 2 if machines.len() >= 3 => check_node_loss(cluster, &node, random).await?,
            _ => {}
        }
    }
    sleep(SETTLE_TIME).await;
    check_redundancy(cluster)?;
    let newest = applied_state(&cluster.rows()).last;
    let agrees = || machines.iter().all(|machine| applied_state(&machine.kv()).last >= newest);
    cluster.eventually(|| agrees().then_some(()).ok_or("a node does not apply the log".to_owned())).await?;
    shut_down(cluster).await
}

fn check_redundancy(cluster: &Cluster) -> Result<(), String> {
    let live: Vec<u16> = cluster.nodes().iter().map(|node| node.number).collect();
    let members = live.len() + usize::from(cluster.lost.get().is_some());
    placement::blobs(&cluster.rows())
        .values()
        .try_for_each(|blob| placement::check_redundancy(blob, &live, members))
}

/// Checks that a node holds no resources, is ready, and reports no degraded blob unless a member is lost.
fn check_idle(node: &Node, lost: Option<u16>) -> Result<(), String> {
    check::limits::check_idle(node).map_err(|what| format!("node {}: {what}", node.number))?;
    let Some(registry) = node.registry() else { return Ok(()) };
    let counts =
        (0..registry.cores()).filter_map(|core| registry.window(core)).map(|span| span.latest.repair);
    let degraded: u64 = counts.map(|counts| counts.degraded.blobs + counts.critical.blobs).sum();
    let waits_for = registry.waits_for();
    if degraded > 0 && lost.is_none() || !waits_for.is_empty() {
        return Err(format!(
            "node {} reports {degraded} degraded blobs and waits for {waits_for:?}",
            node.number
        ));
    }
    Ok(())
}

/// Checks that every key can be read at every healthy node.
async fn check_reads(cluster: &Cluster) -> Result<(), String> {
    let shared = &cluster.shared;
    cluster.availability.wait_until_steady().await;
    shared.is_idle.set(true);
    let all = shared.addresses.take();
    for node in cluster.nodes().iter().filter(|node| node.is_healthy()) {
        shared.addresses.replace(vec![node.address()]);
        let mut worker = Worker::new(shared.clone(), 0, control::random());
        for key in shared.keys.clone() {
            if !can_get(&mut worker, key).await {
                return Err(format!("liveness: {key:?} can't be read at node {}", node.number));
            }
        }
        worker.check_versions().await;
        cluster.probes.read_all(node.address()).await?;
    }
    shared.addresses.replace(all);
    shared.is_idle.set(false);
    Ok(())
}

/// Checks that new blobs are fully redundant immediately, and spread over the failure domains.
async fn check_new_blobs(cluster: &Cluster) -> Result<(), String> {
    let before = placement::blobs(&cluster.rows());
    cluster.probes.write_some(5).await;
    check_redundancy(cluster)?;
    for (_, blob) in placement::blobs(&cluster.rows()).iter().filter(|(id, _)| !before.contains_key(*id)) {
        placement::check_spread(&cluster.machines(), |node| blob.is_held_by(node))
            .map_err(|what| format!("placement: a new blob has a shard at {what}: {blob:?}"))?;
    }
    Ok(())
}

/// Restarts all nodes with only the new master key, and reads every key.
async fn restart_without_old_key(cluster: &Cluster) -> Result<(), String> {
    for node in cluster.nodes() {
        cluster.hold(&node);
        node.shut_down(SHUTDOWN_TIMEOUT).await;
        node.lacks_old_key.set(true);
        cluster.release(&node);
        cluster.wait_until_ready().await?;
    }
    check_reads(cluster).await
}

/// Checks that every key can be read with m nodes down. This reads parity and rebuilt shards, which may be unread so
/// far.
async fn check_node_loss(cluster: &Cluster, node: &Node, random: &mut Random) -> Result<(), String> {
    let others = cluster.others(node, random);
    let (_, m) = placement::profile(others.len() + 1);
    let (victims, left) = others.split_at(m as usize - 1);
    let victims: Vec<&Node> = victims.iter().map(|victim| &**victim).chain([node]).collect();
    control::record_fault(Fault::Crash, "as many nodes crash as the profile tolerates");
    victims.iter().for_each(|victim| cluster.stop(victim, random));
    check_reads(cluster).await?;
    // A read must not give up on a slow shard that has no substitute.
    let (latency, duration) = (Duration::from_millis(random.between(10, 120)), Duration::from_secs(3));
    left[1..].iter().for_each(|holder| control::delay(holder.id, left[0].id, latency, duration));
    cluster.probes.read_all(left[0].address()).await?;
    victims.iter().for_each(|victim| cluster.release(victim));
    cluster.wait_until_ready().await
}

/// Corrupts large blobs at one node. Checks that every key stays readable, and that the corruption found by reads is
/// repaired.
async fn check_read_repair(cluster: &Cluster, victim: &Node) -> Result<(), String> {
    victim.damaged.set(true);
    for _ in 0..FLIPPED_BITS {
        control::flip_bit(victim.id, |path| path.to_string_lossy().contains("extent-"));
    }
    let found =
        || cluster.machines().iter().map(|machine| check::corruption::corrupt_reads(machine)).sum::<u64>();
    // Each pass may read from other nodes, and find more corruption.
    for _ in 0..READ_PASSES_MAX {
        let before = found();
        check_reads(cluster).await?;
        sleep(SETTLE_TIME / 2).await;
        if found() == before {
            return Ok(());
        }
    }
    Err("corruption found by reads is not repaired".to_owned())
}

/// Shuts all nodes down, and compares their segments and logs with their rows.
async fn shut_down(cluster: &Cluster) -> Result<(), String> {
    for node in cluster.nodes() {
        cluster.hold(&node);
        if !node.shut_down(SHUTDOWN_TIMEOUT).await {
            return Err(format!("liveness: node {} does not shut down", node.number));
        }
    }
    for node in cluster.nodes() {
        let failed = |what| format!("node {}: {what}", node.number);
        // The next start may find a batch whose write or sync failed, and collects its orphans then.
        let tidy = node.clean.get() || node.may_exit_until.get() == Default::default();
        // A shard is known to be an orphan only if its writer confirms it or has been removed.
        let tidy = tidy && cluster.lost.get().is_none();
        check::stopped_node(&node, node.damaged.get(), &[], StopState { settled: true, clean: tidy })
            .await
            .map_err(failed)?;
        check::log::check(&node).await.map_err(failed)?;
    }
    Ok(())
}
