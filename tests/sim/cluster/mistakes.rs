//! Operator actions on a running cluster, both correct and mistaken: starting a node on the wrong data directory,
//! adding nodes, and losing and replacing nodes.

use std::rc::Rc;
use std::time::Duration;

use engine::io::sim::{Fault, Random, control};
use engine::io::{now, sleep, spawn};

use super::faults::{SHUTDOWN_TIMEOUT, inject, up_to};
use super::{Cluster, NODES_MAX, Node, commands};
use crate::cause::ExitCause;
use crate::check::availability::RECOVERY;
use crate::check::voters;
use crate::drive::Loss;
use crate::machine::{Directory, IncarnationLogFate, Machine, WAL_DIR};
use crate::workload::BlobSize;

/// The time within which a stale node that can reach all others must report that it is stale and exit.
const STALE_EXIT_TIMEOUT: Duration = Duration::from_secs(40);

/// Starts a node on a moved, duplicated, restored or emptied data directory.
pub async fn wrong_directory(cluster: &Cluster, random: &mut Random) -> Result<(), String> {
    if cluster.lost.get().is_some() || cluster.nodes().len() < 2 {
        // Too few nodes may be left to confirm a directory.
        return Ok(());
    }
    wait_for_voters(cluster).await?;
    let node = founder_or_any(cluster, random);
    let is_expendable = cluster
        .expendable(node.clone())
        .is_some_and(|other| other.id == node.id);
    match random.index(8) {
        0 => move_directory(cluster, &node).await,
        1 => duplicate(cluster, &node).await,
        2 => restore(cluster, &node, Backup::Blocks, random).await,
        3 | 4 => restore(cluster, &node, Backup::Identity, random).await,
        5 if is_expendable => restore(cluster, &node, Backup::LiveFiles, random).await,
        _ => restore(cluster, &node, Backup::Files, random).await,
    }
}

/// Adds a node, possibly during another fault, or loses a node permanently.
pub async fn change_members(
    cluster: &Rc<Cluster>,
    faults: &[Fault],
    random: &mut Random,
) -> Result<(), String> {
    wait_for_voters(cluster).await?;
    let count = cluster.nodes().len();
    let expendable = cluster.expendable(founder_or_any(cluster, random));
    let mut removed = None;
    if let Some(node) = expendable
        && count >= 3
        && !random.one_in(3)
    {
        if random.one_in(4) {
            return replace_running(cluster, &node).await;
        }
        lose(cluster, &node, random);
        sleep(up_to(&[100, 10_000, 40_000], random)).await;
        match random.index(4) {
            0 => return Ok(()),
            1 => {
                let fault = spawn(inject(cluster.clone(), faults[random.index(faults.len())]));
                commands::remove_lost(cluster, node.number, random).await?;
                fault.await;
                return Ok(());
            }
            _ => {}
        }
        removed = Some(node);
    } else if count > NODES_MAX || random.one_in(4) {
        return admit_absent_node(cluster).await;
    }
    control::record_fault(Fault::Membership, "a node joins");
    cluster.is_growing.set(true);
    let fault = spawn(inject(cluster.clone(), faults[random.index(faults.len())]));
    replace_or_grow(cluster).await?;
    fault.await;
    cluster.is_growing.set(false);
    if let Some(node) = removed
        && random.one_in(2)
    {
        control::record_fault(Fault::Membership, "a replaced node is started again");
        node.start();
        never_serves(&node, RECOVERY).await?;
        node.kill();
    }
    Ok(())
}

/// Admits a node that never starts. The cluster must keep working without it.
pub async fn admit_absent_node(cluster: &Cluster) -> Result<(), String> {
    control::record_fault(Fault::Membership, "a node joins and never starts");
    cluster.admit(None).await?;
    cluster.availability.wait_until_steady().await;
    cluster.probes.write_some(2).await;
    Ok(())
}

/// Corrupts the Raft log of one node while the others run, and restarts it. The node is then replaced, however it
/// reacts.
pub async fn corrupt_log(cluster: &Cluster, random: &mut Random) -> Result<(), String> {
    wait_for_voters(cluster).await?;
    let expendable = cluster.expendable(cluster.victim(random));
    let Some(node) = expendable else {
        return Ok(());
    };
    if cluster.nodes().len() < 3 {
        return Ok(());
    }
    cluster.stop(&node, random);
    // The node cannot detect the loss of its log's tail, so give the others time to replicate their entries.
    sleep(RECOVERY).await;
    node.stale.set(true);
    for _ in 0..1 + random.index(3) {
        control::flip_bit(node.id, |path| path.starts_with(WAL_DIR));
    }
    node.start();
    cluster.availability.excuse(RECOVERY);
    sleep(RECOVERY).await;
    lose(cluster, &node, random);
    replace_or_grow(cluster).await
}

/// What a node loses of its Raft log.
#[derive(Clone, Copy, PartialEq)]
pub enum LogLoss {
    /// The whole log, and its store.
    Whole,
    /// The last batches. The node has to notice that.
    End,
}

/// Makes a node give up its log and its store, as after damage to one of them. It keeps its shards, and must serve
/// again.
///
/// Often some voters have missed the last writes, and the others are down when the node starts. If it voted, it would
/// form a quorum that lacks those writes.
pub async fn resync(cluster: &Cluster, loss: LogLoss, random: &mut Random) -> Result<(), String> {
    if cluster.lost.get().is_some() || cluster.nodes().len() < 2 {
        return Ok(());
    }
    wait_for_voters(cluster).await?;
    let node = founder_or_any(cluster, random);
    let voters = voters::sets(&cluster.rows()).pop().unwrap_or_default();
    let mut behind = cluster.others(&node, random);
    behind.retain(|other| voters.contains(&other.number.into()));
    if !random.one_in(2) {
        behind.clear();
    }
    let witnesses = behind.split_off(behind.len().min((voters.len() - 1) / 2));
    for other in &behind {
        cluster.stop(other, random);
    }
    sleep(up_to(&[10, 4000], random)).await;
    cluster.probes.write_some(3).await;

    control::record_fault(
        Fault::WrongDirectory,
        &format!("member {} resynchronises", node.number),
    );
    for other in &witnesses {
        cluster.stop(other, random);
    }
    if loss == LogLoss::End {
        // Damage that follows a power cut within moments of the last sync cannot be told from a torn write. Clients
        // keep writing, so the node must get no entries, and no acknowledgements, until its marker is durable.
        let quiet = Duration::from_millis(1500);
        for other in cluster.nodes().iter().filter(|other| other.id != node.id) {
            control::partition_one_way(other.id, node.id, quiet + Duration::from_millis(1));
        }
        cluster
            .impair(std::slice::from_ref(&node), quiet, RECOVERY)
            .await;
    }
    cluster.stop(&node, random);
    node.stale.set(true);
    if loss == LogLoss::Whole {
        let history = if random.one_in(2) {
            IncarnationLogFate::Kept
        } else {
            IncarnationLogFate::Deleted
        };
        node.resync(history);
    } else if super::log_end::damage_and_check(&node, random).await? {
        node.resync(IncarnationLogFate::Kept);
    }
    node.start();
    for other in &behind {
        cluster.release(other);
    }
    sleep(up_to(&[10, 8000], random)).await;
    for other in &witnesses {
        cluster.release(other);
    }
    for _ in 0..random.index(3) {
        sleep(up_to(&[300, 3000], random)).await;
        node.power_off(random);
        node.start();
    }
    // With two voters, or a third one down, the cluster waits for this node.
    let serves = || {
        cluster.availability.excuse(RECOVERY);
        if node.is_ready() {
            return Ok(());
        }
        let exit = control::exit_message(node.id);
        Err(format!(
            "node {} does not resynchronise: {exit:?}",
            node.number
        ))
    };
    cluster.eventually(serves).await?;
    node.stale.set(false);
    cluster.release(&node);
    Ok(())
}

fn founder_or_any(cluster: &Cluster, random: &mut Random) -> Rc<Node> {
    if random.one_in(3) {
        cluster.nodes()[0].clone()
    } else {
        cluster.victim(random)
    }
}

/// Waits until all nodes serve and the voter set has settled.
pub async fn wait_for_voters(cluster: &Cluster) -> Result<(), String> {
    cluster.wait_until_ready().await?;
    cluster
        .eventually(|| {
            voters::check_settled(&cluster.rows(), &cluster.machines(), cluster.lost.get())
        })
        .await
}

fn lose(cluster: &Cluster, node: &Node, random: &mut Random) {
    control::record_fault(Fault::Membership, "a machine is lost permanently");
    cluster.stop(node, random);
    mark_lost(cluster, node);
}

fn mark_lost(cluster: &Cluster, node: &Node) {
    let mut others = cluster.nodes();
    others.retain(|other| other.id != node.id);
    cluster.set_nodes(others);
    cluster.lost.set(Some(node.number));
}

/// Adds a node, which replaces the lost member if there is one.
async fn replace_or_grow(cluster: &Cluster) -> Result<(), String> {
    cluster.grow(cluster.lost.get()).await?;
    cluster.lost.set(None);
    Ok(())
}

/// Replaces a node that is still running with all its connections open. It must commit nothing afterwards.
async fn replace_running(cluster: &Cluster, node: &Node) -> Result<(), String> {
    control::record_fault(
        Fault::Membership,
        &format!("the running member {} is replaced", node.number),
    );
    cluster.hold(node);
    let replacement = cluster.admit(Some(node.number)).await?;
    mark_lost(cluster, node);
    let accepted = cluster
        .probes
        .write_at(node.address(), 0, BlobSize::Small)
        .await;
    cluster.start_member(replacement).await?;
    cluster.lost.set(None);
    cluster.probes.inspect(0, node.address()).await;
    node.kill();
    if accepted.is_some() {
        return Err(format!(
            "the removed node {} acknowledges a write",
            node.number
        ));
    }
    Ok(())
}

/// Copies the directory of a stopped node and starts it on the copy, which is current and must serve.
async fn move_directory(cluster: &Cluster, node: &Node) -> Result<(), String> {
    control::record_fault(Fault::WrongDirectory, "a directory moves to another disk");
    cluster.hold(node);
    node.shut_down(SHUTDOWN_TIMEOUT).await;
    node.install(node.directory().copied());
    cluster.release(node);
    cluster.wait_until_ready().await
}

/// Starts a copy of a running node on another machine. This excuses no failure, not even at the original.
async fn duplicate(cluster: &Cluster, node: &Node) -> Result<(), String> {
    cluster.availability.wait_until_steady().await;
    control::record_fault(
        Fault::WrongDirectory,
        &format!("a copy of the running member {} starts", node.number),
    );
    let twin = Machine::new(cluster.setup, node.number);
    twin.install(node.directory().copied());
    twin.set_identity(node.identity());
    twin.generation.set(node.generation.get());
    twin.start();
    expect_stale_exit(&twin).await
}

/// The kind of backup that a data directory is restored from.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Backup {
    Identity,
    Files,
    /// A file copy taken while the process runs. If no peer can prove it stale, the node catches up and serves without
    /// its newer shards.
    LiveFiles,
    /// A block-level disk snapshot. Only other nodes can detect that it is stale, so they keep running.
    Blocks,
}

/// Starts a node on an old backup, and puts the current directory back once the node has refused the backup.
///
/// Often some voters miss the writes since the backup, and the other voters are down when the node starts. If the stale
/// node voted, it would form a quorum that lacks those writes.
async fn restore(
    cluster: &Cluster,
    node: &Node,
    kind: Backup,
    random: &mut Random,
) -> Result<(), String> {
    let voters = voters::sets(&cluster.rows()).pop().unwrap_or_default();
    let mut behind = cluster.others(node, random);
    behind.retain(|other| voters.contains(&other.number.into()));
    if kind == Backup::Blocks || random.one_in(3) {
        behind.clear();
    }
    let witnesses = behind.split_off(behind.len().min((voters.len() - 1) / 2));
    for other in &behind {
        cluster.stop(other, random);
    }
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
    let failure = format!("node {} does not serve", node.number);
    cluster.wait_until(|| node.is_ready(), &failure).await?;
    cluster.probes.write_some(3).await;
    sleep(Duration::from_secs(1)).await;

    control::record_fault(
        Fault::WrongDirectory,
        &format!("member {} is restored from {kind:?}", node.number),
    );
    cluster.stop(node, random);
    for other in &witnesses {
        cluster.stop(other, random);
    }
    let current = node.directory();
    node.stale.set(true);
    node.install(backup);
    node.start();
    for other in &behind {
        cluster.release(other);
    }
    let served = never_serves(node, RECOVERY).await.is_err();
    for other in &witnesses {
        cluster.release(other);
    }
    if kind == Backup::LiveFiles
        && (served || never_serves(node, STALE_EXIT_TIMEOUT).await.is_err())
    {
        for drive in node.drives() {
            if drive.is_system() {
                node.note_loss(&drive, Loss::Detectable);
            }
        }
        node.stale.set(false);
        cluster.release(node);
        return Ok(());
    }
    expect_stale_exit(node).await?;
    if random.one_in(2) {
        // A service manager tries again.
        node.start();
        expect_stale_exit(node).await?;
    }
    node.install(current);
    node.stale.set(false);
    cluster.release(node);
    Ok(())
}

/// Checks that a stale or removed node does not serve, until it exits or `duration` has passed.
pub(super) async fn never_serves(machine: &Machine, duration: Duration) -> Result<(), String> {
    let end = now() + duration;
    while control::is_running(machine.id) && now() < end {
        if machine.is_ready() {
            return Err(format!(
                "node {} serves from a stale directory",
                machine.number
            ));
        }
        sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

async fn expect_stale_exit(machine: &Machine) -> Result<(), String> {
    never_serves(machine, STALE_EXIT_TIMEOUT).await?;
    let has_other_drives = machine.drives().iter().any(|drive| !drive.is_system());
    match control::exit_message(machine.id) {
        Some(why) if ExitCause::parse(&why) == ExitCause::StaleDirectory => Ok(()),
        // A node that has only its drives left notices that before it asks any peer.
        Some(why) if ExitCause::parse(&why) == ExitCause::MetadataMissing && has_other_drives => {
            Ok(())
        }
        why => Err(format!(
            "node {} does not report that its directory is stale: {why:?}",
            machine.number
        )),
    }
}
