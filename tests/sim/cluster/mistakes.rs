//! What operators do to a cluster at work, rightly or by mistake: they start nodes on the wrong data directory, add nodes,
//! and lose and replace them.

use std::rc::Rc;
use std::time::Duration;

use engine::io::sim::{Fault, Random, control};
use engine::io::{now, sleep, spawn};

use super::faults::{STOPS_WITHIN, strike, up_to};
use super::{Cluster, NODES_MAX, Node};
use crate::check::availability::RECOVERY;
use crate::check::voters;
use crate::machine::{Directory, Machine, WAL_DIR};

/// The time within which a stale node that reaches all others says what it is, and ends.
const REFUSED_WITHIN: Duration = Duration::from_secs(40);

/// Starts a node on a directory that is not the one it left.
pub async fn wrong_directory(cluster: &Cluster, random: &mut Random) -> Result<(), String> {
    if cluster.lost.get().is_some() {
        // Too few nodes may be left to confirm a directory.
        return Ok(());
    }
    seated(cluster).await?;
    let node = founder_or_any(cluster, random);
    let is_expendable = cluster.expendable(node.clone()).is_some_and(|other| other.id == node.id);
    match random.index(8) {
        0 => move_directory(cluster, &node).await,
        1 => duplicate(cluster, &node).await,
        2 => restore(cluster, &node, Backup::Blocks, random).await,
        3 | 4 => restore(cluster, &node, Backup::Identity, random).await,
        5 if is_expendable => restore(cluster, &node, Backup::LiveFiles, random).await,
        _ => restore(cluster, &node, Backup::Files, random).await,
    }
}

/// Adds a node, perhaps during another fault, or loses one for good.
pub async fn change_members(
    cluster: &Rc<Cluster>,
    faults: &[Fault],
    random: &mut Random,
) -> Result<(), String> {
    seated(cluster).await?;
    let count = cluster.nodes().len();
    let expendable = cluster.expendable(founder_or_any(cluster, random));
    let mut removed = None;
    if let Some(node) = expendable.filter(|_| count >= 3 && !random.one_in(3)) {
        if random.one_in(4) {
            return replace_running(cluster, &node).await;
        }
        lose(cluster, &node, random);
        sleep(up_to(&[100, 10_000, 40_000], random)).await;
        if random.one_in(3) {
            return Ok(());
        }
        removed = Some(node);
    } else if count > NODES_MAX || random.one_in(4) {
        return admit_absent_node(cluster).await;
    }
    control::count(Fault::Membership, "a node joins");
    cluster.is_growing.set(true);
    let fault = spawn(strike(cluster.clone(), faults[random.index(faults.len())]));
    replace_or_grow(cluster).await?;
    fault.await;
    cluster.is_growing.set(false);
    if let Some(node) = removed.filter(|_| random.one_in(2)) {
        control::count(Fault::Membership, "a replaced node is started again");
        node.start();
        never_serves(&node, RECOVERY).await?;
        node.kill();
    }
    Ok(())
}

/// Admits a node that never starts. The others go on as if it were not there.
pub async fn admit_absent_node(cluster: &Cluster) -> Result<(), String> {
    control::count(Fault::Membership, "a node joins and never starts");
    cluster.admit(None).await?;
    cluster.availability.steady().await;
    cluster.probes.write_some(2).await;
    Ok(())
}

/// Lets the Raft log of a node rot while the others run, and starts the node. Whatever it then does, it is replaced.
pub async fn damage_log(cluster: &Cluster, random: &mut Random) -> Result<(), String> {
    seated(cluster).await?;
    let expendable = cluster.expendable(cluster.victim(random));
    let Some(node) = expendable.filter(|_| cluster.nodes().len() >= 3) else { return Ok(()) };
    cluster.stop(&node, random);
    // The node can't know if it loses the end of its log, so the others get the time to share theirs.
    sleep(RECOVERY).await;
    node.stale.set(true);
    for _ in 0..1 + random.index(3) {
        control::rot(node.id, |path| path.starts_with(WAL_DIR));
    }
    node.start();
    cluster.availability.excuse(RECOVERY);
    sleep(RECOVERY).await;
    lose(cluster, &node, random);
    replace_or_grow(cluster).await
}

fn founder_or_any(cluster: &Cluster, random: &mut Random) -> Rc<Node> {
    if random.one_in(3) { cluster.nodes()[0].clone() } else { cluster.victim(random) }
}

/// Waits until all nodes serve and the right ones vote.
async fn seated(cluster: &Cluster) -> Result<(), String> {
    cluster.serves().await?;
    cluster
        .eventually(|| voters::check_settled(&cluster.rows(), &cluster.machines(), cluster.lost.get()))
        .await
}

fn lose(cluster: &Cluster, node: &Node, random: &mut Random) {
    control::count(Fault::Membership, "a machine is lost for good");
    cluster.stop(node, random);
    give_up(cluster, node);
}

fn give_up(cluster: &Cluster, node: &Node) {
    cluster.set_nodes(cluster.nodes().into_iter().filter(|other| other.id != node.id).collect());
    cluster.lost.set(Some(node.number));
}

/// Adds a node, in the place of the lost one if there is one.
async fn replace_or_grow(cluster: &Cluster) -> Result<(), String> {
    cluster.grow(cluster.lost.get()).await?;
    cluster.lost.set(None);
    Ok(())
}

/// Replaces a node that still runs, with all its connections open. From then on it commits nothing.
async fn replace_running(cluster: &Cluster, node: &Node) -> Result<(), String> {
    control::count(Fault::Membership, &format!("the running member {} is replaced", node.number));
    cluster.hold(node);
    let replacement = cluster.admit(Some(node.number)).await?;
    give_up(cluster, node);
    let accepted = cluster.probes.write_at(node.address(), 0, false).await;
    cluster.start_member(replacement).await?;
    cluster.lost.set(None);
    cluster.probes.inspect(0, node.address()).await;
    node.kill();
    accepted.map_or(Ok(()), |_| Err(format!("the removed node {} acknowledges a write", node.number)))
}

/// Copies the directory of a stopped node and starts it on the copy, which is current and must serve.
async fn move_directory(cluster: &Cluster, node: &Node) -> Result<(), String> {
    control::count(Fault::WrongDirectory, "a directory moves to another disk");
    cluster.hold(node);
    node.shut_down(STOPS_WITHIN).await;
    node.install(node.directory().copied());
    cluster.release(node);
    cluster.serves().await
}

/// Starts a copy of a running node on another machine. This excuses no failure, not even at the original.
async fn duplicate(cluster: &Cluster, node: &Node) -> Result<(), String> {
    cluster.availability.steady().await;
    control::count(Fault::WrongDirectory, &format!("a copy of the running member {} starts", node.number));
    let twin = Machine::new(cluster.setup, node.number);
    twin.install(node.directory().copied());
    twin.start();
    is_refused(&twin).await
}

/// What an operator has kept of a directory.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Backup {
    Identity,
    Files,
    /// A copy from the running process. If no peer can prove it stale, it catches up and serves without its newer shards.
    LiveFiles,
    /// A snapshot of the disk. Only other nodes can tell that it is old, so they keep running.
    Blocks,
}

/// Starts a node on an old backup, and puts the right directory back once it is refused.
///
/// Often some voters miss the writes since the backup, and the others are down when it starts: if the stale node voted, it
/// would form a quorum that knows nothing of those writes.
async fn restore(cluster: &Cluster, node: &Node, kind: Backup, random: &mut Random) -> Result<(), String> {
    let voters = voters::sets(&cluster.rows()).pop().unwrap_or_default();
    let mut behind = cluster.others(node, random);
    behind.retain(|other| voters.contains(&other.number.into()));
    if kind == Backup::Blocks || random.one_in(3) {
        behind.clear();
    }
    let witnesses = behind.split_off(behind.len().min((voters.len() - 1) / 2));
    behind.iter().for_each(|other| cluster.stop(other, random));
    if kind == Backup::LiveFiles {
        cluster.hold(node)
    } else {
        cluster.stop(node, random)
    }
    let backup = match kind {
        Backup::Identity => Directory::empty(cluster.setup),
        Backup::Files | Backup::LiveFiles => node.directory().copied(),
        Backup::Blocks => node.directory(),
    };
    cluster.release(node);
    cluster
        .eventually(|| node.is_ready().then_some(()).ok_or(format!("node {} does not serve", node.number)))
        .await?;
    cluster.probes.write_some(3).await;
    sleep(Duration::from_secs(1)).await;

    control::count(Fault::WrongDirectory, &format!("member {} is restored from {kind:?}", node.number));
    cluster.stop(node, random);
    witnesses.iter().for_each(|other| cluster.stop(other, random));
    let current = node.directory();
    node.stale.set(true);
    node.install(backup);
    node.start();
    behind.iter().for_each(|other| cluster.release(other));
    let served = never_serves(node, RECOVERY).await.is_err();
    witnesses.iter().for_each(|other| cluster.release(other));
    if kind == Backup::LiveFiles && (served || never_serves(node, REFUSED_WITHIN).await.is_err()) {
        node.damaged.set(true);
        node.stale.set(false);
        cluster.release(node);
        return Ok(());
    }
    is_refused(node).await?;
    if random.one_in(2) {
        // A service manager tries again.
        node.start();
        is_refused(node).await?;
    }
    node.install(current);
    node.stale.set(false);
    cluster.release(node);
    Ok(())
}

/// Watches a stale or removed node until it ends, for at most `duration`.
async fn never_serves(machine: &Machine, duration: Duration) -> Result<(), String> {
    let end = now() + duration;
    while control::is_running(machine.id) && now() < end {
        if machine.is_ready() {
            return Err(format!("node {} serves from a stale directory", machine.number));
        }
        sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

async fn is_refused(machine: &Machine) -> Result<(), String> {
    never_serves(machine, REFUSED_WITHIN).await?;
    match control::ended(machine.id) {
        Some(why) if why.contains("stale") => Ok(()),
        why => Err(format!("node {} does not say that its directory is stale: {why:?}", machine.number)),
    }
}
