//! The end of a cluster's run. Without faults it converges: every key can be read everywhere, every blob is fully redundant,
//! the right nodes vote, and nothing is left over in memory or on disk.

use std::time::Duration;

use engine::io::sim::{Fault, Random, control};
use engine::io::sleep;

use super::faults::STOPS_WITHIN;
use super::{Cluster, FAST_REPAIR, Node};
use crate::check::blobs::Left;
use crate::check::replicas::mark;
use crate::check::{self, placement, voters};
use crate::operator;
use crate::scenario::can_get;
use crate::workload::{Worker, race};

/// The time within which a cluster at rest has deleted what nobody wants, and has reported that.
const SETTLES_WITHIN: Duration = Duration::from_secs(30);
/// How much of a node's disk rots.
const FLIPPED_BITS: usize = 30;
/// After so many reads of everything, nothing that they can find is damaged any more.
const READS_OF_ROT: usize = 8;

/// Checks a cluster whose faults and clients have ended, and shuts it down.
pub async fn run(cluster: &Cluster, random: &mut Random) -> Result<(), String> {
    let (machines, lost) = (cluster.machines(), cluster.lost.get());
    machines.iter().for_each(|machine| machine.set_repair_rate(FAST_REPAIR));
    cluster.serves().await?;
    cluster.availability.steady().await;
    cluster.eventually(|| voters::check_settled(&cluster.rows(), &machines, lost)).await?;
    cluster.eventually(|| is_redundant(cluster)).await?;
    can_read(cluster).await?;
    places_new_blobs(cluster).await?;
    match random.index(6) {
        0 => {
            cluster.availability.is_flooded.set(true);
            race(&cluster.shared).await?;
            cluster.availability.is_flooded.set(false);
        }
        1 | 2 => cluster.probes.stampede().await?,
        _ => {}
    }
    cluster.eventually(|| cluster.nodes().iter().try_for_each(|node| is_idle(node, lost))).await?;
    if lost.is_none() && operator::end_rotation(&machines).await? {
        without_old_key(cluster).await?;
    }
    if let Some(node) = cluster.expendable(cluster.victim(random)) {
        match random.index(4) {
            0 => heals(cluster, &node).await?,
            1 | 2 if machines.len() >= 3 => survives(cluster, &node, random).await?,
            _ => {}
        }
    }
    sleep(SETTLES_WITHIN).await;
    is_redundant(cluster)?;
    let newest = mark(&cluster.rows()).last;
    let agrees = || machines.iter().all(|machine| mark(&machine.kv()).last >= newest);
    cluster.eventually(|| agrees().then_some(()).ok_or("a node does not apply the log".to_owned())).await?;
    shut_down(cluster).await
}

fn is_redundant(cluster: &Cluster) -> Result<(), String> {
    let live: Vec<u16> = cluster.nodes().iter().map(|node| node.number).collect();
    let members = live.len() + usize::from(cluster.lost.get().is_some());
    placement::blobs(&cluster.rows())
        .values()
        .try_for_each(|blob| placement::is_redundant(blob, &live, members))
}

/// A node holds no resources, is ready, and reports no degraded blob unless a member is lost.
fn is_idle(node: &Node, lost: Option<u16>) -> Result<(), String> {
    check::limits::resting(node).map_err(|what| format!("node {}: {what}", node.number))?;
    let Some(board) = node.board() else { return Ok(()) };
    let counts = (0..board.cores()).filter_map(|core| board.span(core)).map(|span| span.latest.repair);
    let degraded: u64 = counts.map(|counts| counts.reduced.blobs + counts.critical.blobs).sum();
    let waits_for = board.waits_for();
    if degraded > 0 && lost.is_none() || !waits_for.is_empty() {
        return Err(format!(
            "node {} reports {degraded} degraded blobs and waits for {waits_for:?}",
            node.number
        ));
    }
    Ok(())
}

/// Every key can be read at every healthy node.
async fn can_read(cluster: &Cluster) -> Result<(), String> {
    let shared = &cluster.shared;
    cluster.availability.steady().await;
    shared.at_rest.set(true);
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
    shared.at_rest.set(false);
    Ok(())
}

/// New blobs are fully redundant at once, and spread over the failure domains.
async fn places_new_blobs(cluster: &Cluster) -> Result<(), String> {
    let before = placement::blobs(&cluster.rows());
    cluster.probes.write_some(5).await;
    is_redundant(cluster)?;
    for (_, blob) in placement::blobs(&cluster.rows()).iter().filter(|(id, _)| !before.contains_key(*id)) {
        placement::is_spread(&cluster.machines(), |node| blob.is_held_by(node))
            .map_err(|what| format!("placement: a new blob has a shard at {what}: {blob:?}"))?;
    }
    Ok(())
}

/// Starts all nodes again, with the new master key alone.
async fn without_old_key(cluster: &Cluster) -> Result<(), String> {
    for node in cluster.nodes() {
        cluster.hold(&node);
        node.shut_down(STOPS_WITHIN).await;
        node.lacks_old_key.set(true);
        cluster.release(&node);
        cluster.serves().await?;
    }
    can_read(cluster).await
}

/// Every key can be read without m nodes. That reads parity and rebuilt shards, which nothing else may have read.
async fn survives(cluster: &Cluster, node: &Node, random: &mut Random) -> Result<(), String> {
    let others = cluster.others(node, random);
    let (_, m) = placement::profile(others.len() + 1);
    let (victims, left) = others.split_at(m as usize - 1);
    let victims: Vec<&Node> = victims.iter().map(|victim| &**victim).chain([node]).collect();
    control::count(Fault::Crash, "as many nodes crash as the profile tolerates");
    victims.iter().for_each(|victim| cluster.stop(victim, random));
    can_read(cluster).await?;
    // A shard that comes later than usual is still the only one.
    let (latency, duration) = (Duration::from_millis(random.between(10, 120)), Duration::from_secs(3));
    left[1..].iter().for_each(|holder| control::delay(holder.id, left[0].id, latency, duration));
    cluster.probes.read_all(left[0].address()).await?;
    victims.iter().for_each(|victim| cluster.release(victim));
    cluster.serves().await
}

/// Large blobs rot at one node. Every key can be read all the same, and what the reads have found is repaired.
async fn heals(cluster: &Cluster, rotten: &Node) -> Result<(), String> {
    rotten.damaged.set(true);
    for _ in 0..FLIPPED_BITS {
        control::rot(rotten.id, |path| path.to_string_lossy().contains("extent-"));
    }
    let found = || cluster.machines().iter().map(|machine| check::rot::found(machine)).sum::<u64>();
    // Each time, reads may ask other nodes, and find more.
    for _ in 0..READS_OF_ROT {
        let before = found();
        can_read(cluster).await?;
        sleep(SETTLES_WITHIN / 2).await;
        if found() == before {
            return Ok(());
        }
    }
    Err("damage that reads have found is not repaired".to_owned())
}

/// Shuts all nodes down, and compares their segments and logs with their rows.
async fn shut_down(cluster: &Cluster) -> Result<(), String> {
    for node in cluster.nodes() {
        cluster.hold(&node);
        if !node.shut_down(STOPS_WITHIN).await {
            return Err(format!("liveness: node {} does not shut down", node.number));
        }
    }
    for node in cluster.nodes() {
        let failed = |what| format!("node {}: {what}", node.number);
        // A batch whose write or sync failed may be found by the next start, which then sweeps.
        let tidy = node.clean.get() || node.may_end_until.get() == Default::default();
        // Only its writer or that node's removal tells that a shard is an orphan.
        let tidy = tidy && cluster.lost.get().is_none();
        check::rest(&node, node.damaged.get(), &[], Left { settled: true, tidy }).await.map_err(failed)?;
        check::log::check(&node).await.map_err(failed)?;
    }
    Ok(())
}
