//! Monitors a cluster throughout its run: restarts nodes, determines which nodes must serve, and checks the invariants
//! that hold at all times.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::io::sim::{Random, control};
use engine::io::{now, sleep, timeout};
use raft::state::kv::MemoryKv;
use raft::state::record::MemberState;

use super::{Cluster, Node};
use crate::check::audit::CrashImage;
use crate::check::availability::RECOVERY;
use crate::check::placement::{self, Blobs};
use crate::check::{self, voters};
use crate::machine::Machine;
use crate::reach;

const INTERVAL: Duration = Duration::from_millis(100);
/// A node that lags by more log entries than this is still catching up.
const FAR_BEHIND: u64 = 50;

/// Monitors the cluster until the run ends or finds a violation.
pub async fn run(cluster: Rc<Cluster>) {
    let (mut rows, mut blobs, mut random) = (cluster.rows(), Blobs::new(), control::random());
    // The number of intervals since two nodes first served.
    let mut several_for = 0;
    while !cluster.has_failed() {
        sleep(INTERVAL).await;
        let (newest, nodes) = (cluster.rows(), cluster.nodes());
        if !Arc::ptr_eq(&rows, &newest) {
            cluster.shared.verify(voters::check_change(&rows, &newest));
            let before = std::mem::replace(&mut blobs, placement::blobs(&newest));
            let is_placed = |id, holders| before.get(id).is_none_or(|old| old.holders() != holders);
            for (id, blob) in &blobs {
                if is_placed(id, blob.holders()) && (blob.m > 0 || several_for > 10) {
                    cluster.shared.verify(placement::survives_one_loss(blob));
                }
            }
            rows = newest;
        }
        several_for += u32::from(several_for > 0 || nodes.iter().filter(|node| node.is_ready()).count() > 1);
        for node in &nodes {
            cluster.shared.verify(supervise(&cluster, node, &mut random));
        }
        cluster.shared.verify(update_availability(&cluster, &rows, &blobs));
    }
}

/// Checks a running node, or restarts a node that has exited.
fn supervise(cluster: &Cluster, node: &Node, random: &mut Random) -> Result<(), String> {
    // The time that a starting node needs grows with the log that it has to apply.
    let index = |kv: &MemoryKv| check::replicas::applied_state(kv).last.map_or(0, |last| last.index);
    let applied = index(&node.kv());
    if node.applied.replace(applied) < applied
        && !node.is_ready()
        && applied + FAR_BEHIND < index(&cluster.rows())
    {
        cluster.availability.excuse(RECOVERY);
    }
    // Recovery reads a segment with read errors page by page.
    let waits_for = |step: &str| {
        control::is_running(node.id)
            && node.registry().is_some_and(|registry| registry.waits_for().iter().any(|it| it == step))
    };
    if node.damaged.get() && waits_for("segments") {
        cluster.availability.excuse(RECOVERY);
    }
    // A node that shuts down receives shards until its process ends, which slow clients can delay by 20 s.
    if waits_for("its shutdown") {
        cluster.availability.excuse(RECOVERY);
    }
    if control::is_running(node.id) || node.held.get() > 0 {
        return check::limits::check_busy(node).and_then(|()| check::corruption::check(node));
    }
    if let Some(why) = control::exit_message(node.id).filter(|_| now() > node.may_exit_until.get()) {
        return Err(format!("node {} exited without a disk fault: {why}", node.number));
    }
    if node.impaired.get() == 0 {
        cluster.availability.excuse(RECOVERY);
    }
    if random.one_in(8) {
        node.start();
    }
    Ok(())
}

/// Passes the nodes that must serve to the availability check, and checks the readiness that nodes report.
fn update_availability(cluster: &Cluster, rows: &MemoryKv, blobs: &Blobs) -> Result<(), String> {
    let mut healthy = cluster.nodes();
    let members = healthy.len() + usize::from(cluster.lost.get().is_some());
    healthy.retain(|node| node.is_healthy());
    let intact: Vec<u16> =
        healthy.iter().filter(|node| !node.damaged.get()).map(|node| node.number).collect();
    if blobs.values().any(|blob| placement::shards_on(blob, &intact) < blob.k) {
        cluster.availability.lacked_shards_at.set(now());
    }
    // A change of the voters may be in force before any node has applied it, so any node that is down may be a voter.
    let down = members - healthy.len();
    let has_quorum = voters::sets(rows).iter().all(|voters| {
        let present = healthy.iter().filter(|node| voters.contains(&node.number.into())).count();
        2 * present > voters.len() && 2 * down < voters.len()
    });
    let runs = |voter: &&u64| {
        cluster.nodes().iter().any(|node| **voter == u64::from(node.number) && control::is_running(node.id))
    };
    let lacks_quorum =
        voters::sets(rows).iter().all(|voters| 2 * voters.iter().filter(runs).count() <= voters.len());
    let is_ready = |node: &Node| {
        node.is_ready() && node.registry().is_some_and(|registry| registry.waits_for().is_empty())
    };
    if lacks_quorum
        && cluster.availability.is_steady_since(now())
        && let Some(node) = healthy
            .iter()
            .find(|node| is_ready(node) && cluster.nodes().iter().all(|other| other.impaired.get() == 0))
    {
        return Err(format!("node {} reports that it is ready without a quorum", node.number));
    }
    healthy.retain(|_| has_quorum);
    cluster.availability.set_servers(healthy.iter().map(|node| node.address()).collect());
    for node in healthy.iter().filter(|_| cluster.availability.is_steady_since(now())) {
        let (number, state) = (node.number, voters::state(rows, node.number.into()));
        // A node whose clock is far off serves, but asks load balancers to avoid it.
        let has_excuse = node.is_ready() && now() < cluster.availability.wrong_clock_until.get();
        if !(is_ready(node) || has_excuse) || state != Some(MemberState::Active) {
            let waits_for = node.registry().map(|registry| registry.waits_for());
            return Err(format!(
                "availability: the healthy node {number} is {state:?} and waits for {waits_for:?}"
            ));
        }
    }
    Ok(())
}

/// Runs durability audits at random times until the clients stop, mostly just after a write or a repair.
pub async fn audit(cluster: Rc<Cluster>) {
    let (spare, mut random) = (Machine::new(cluster.setup, 0), control::random());
    while !cluster.shared.stop.get() {
        sleep(Duration::from_millis(random.below(8000))).await;
        let repaired = control::reached(["shard-rebuilt", "blob-written-anew"][random.index(2)]);
        if timeout(Duration::from_secs(3), repaired).await.is_ok() {
            sleep(Duration::from_millis(random.below(50))).await;
        } else {
            let _ = timeout(Duration::from_secs(1), control::reached(reach::ACKNOWLEDGED)).await;
        }
        let (rows, nodes) = (cluster.rows(), cluster.nodes());
        let current = nodes.iter().filter(|node| !node.stale.get());
        let remains =
            current.map(|node| CrashImage::of(node, !node.damaged.get() && random.one_in(2))).collect();
        cluster.shared.verify(check::audit::check(&spare, &rows, remains).await);
    }
}
