//! Scripted faults. Each needs a request at one node within a window of a second or so, or a cluster of one size, which random
//! faults and clients would take thousands of seeds to meet. A run plays one scene before its random faults.

use std::rc::Rc;
use std::time::Duration;

use engine::io::sim::{Random, control};
use engine::io::{now, sleep, spawn};

use super::mistakes::{self, LogLoss};
use super::{Cluster, Node, links};
use crate::check::availability::{DISK_RECOVERY, RECOVERY};
use crate::check::voters;
use crate::workload::Sentinel;

/// The time for which a defect of links lasts. The cluster must serve during its second half.
const LINK_DEFECT_TIME: Duration = Duration::from_secs(28);

/// Plays a random scene that the cluster has enough voters for.
pub async fn play(cluster: &Rc<Cluster>, random: &mut Random) -> Result<(), String> {
    mistakes::wait_for_voters(cluster).await?;
    let leader = cluster.nodes().into_iter().find(|node| Some(node.number.into()) == cluster.leader());
    let Some(leader) = leader else { return Ok(()) };
    let voters = voters::sets(&cluster.rows()).pop().unwrap_or_default();
    let mut followers = cluster.others(&leader, random);
    followers.retain(|node| voters.contains(&node.number.into()));
    let sentinel = Sentinel(cluster.shared.clone());
    if !sentinel.put(leader.address()).await {
        return Ok(());
    }
    let scene = match followers.len() {
        0 => 0,
        1 => random.index(2),
        2 | 3 => random.index(5),
        _ => random.index(8),
    };
    match scene {
        0 => stall_the_commit(cluster, &sentinel, &leader, &followers, random).await,
        1 => delay_the_proposal(cluster, &sentinel, &leader, &followers[0]).await,
        2 => freeze_the_leader(cluster, &sentinel, leader, &followers[0]).await,
        3 => mistakes::resync(cluster, LogLoss::End, random).await,
        4 => {
            links::lose_large_packets(cluster, followers[0].clone(), LINK_DEFECT_TIME).await;
            Ok(())
        }
        _ => {
            links::leave_one_voter(cluster, leader, LINK_DEFECT_TIME, random).await;
            Ok(())
        }
    }
}

/// Deletes at `writer` during a fault that ends after `duration`. Whatever the answer is, the delete must not take effect
/// after the next read at `reader`.
async fn check_answer_is_final(
    sentinel: &Sentinel,
    writer: &Node,
    reader: &Node,
    duration: Duration,
) -> Result<(), String> {
    let end = now() + duration;
    let Some(status) = sentinel.delete(writer.address()).await else { return Ok(()) };
    let existed = sentinel.exists(reader.address()).await;
    sleep(end + Duration::from_secs(1) - now()).await;
    if existed == Some(true) && sentinel.exists(reader.address()).await == Some(false) {
        return Err(format!("late write: a delete took effect after its answer {status} and a later read"));
    }
    Ok(())
}

/// Hangs the disks of a bare majority. The leader has the entry, and can confirm reads, but cannot commit before the answer.
async fn stall_the_commit(
    cluster: &Cluster,
    sentinel: &Sentinel,
    leader: &Node,
    followers: &[Rc<Node>],
    random: &mut Random,
) -> Result<(), String> {
    let duration = Duration::from_millis(random.between(4000, 6000));
    cluster.availability.excuse(duration + DISK_RECOVERY);
    control::hang_disk(leader.id, duration);
    for follower in &followers[..followers.len() / 2] {
        control::hang_disk(follower.id, duration);
    }
    check_answer_is_final(sentinel, leader, leader, duration).await
}

/// Delays what a follower sends to the leader more and more, until its links are given up and its write fails.
async fn delay_the_proposal(
    cluster: &Cluster,
    sentinel: &Sentinel,
    leader: &Node,
    follower: &Node,
) -> Result<(), String> {
    const STEP: Duration = Duration::from_millis(400);
    const STEPS: u32 = 11;
    let latency = STEP * STEPS;
    cluster.availability.excuse(3 * latency + RECOVERY);
    // A sudden delay would break the links at once.
    for step in 1..=STEPS {
        control::delay(follower.id, leader.id, STEP * step, latency);
        sleep(STEP).await;
    }
    check_answer_is_final(sentinel, follower, leader, latency).await
}

/// Stops the leader and its clock while the others elect a successor and delete. When it runs again, it is still cut off.
async fn freeze_the_leader(
    cluster: &Rc<Cluster>,
    sentinel: &Sentinel,
    leader: Rc<Node>,
    follower: &Node,
) -> Result<(), String> {
    let frozen = RECOVERY + Duration::from_secs(1);
    let cut_off = frozen + Duration::from_secs(2);
    let thaw = now() + frozen;
    let address = leader.address();
    cluster.shared.history.borrow_mut().begin_freeze();
    control::freeze(leader.id, frozen);
    for other in cluster.nodes().iter().filter(|other| other.id != leader.id) {
        links::separate(&leader, other, cut_off);
    }
    let impaired = cluster.clone();
    let fault = spawn(async move { impaired.impair(&[leader], cut_off, RECOVERY).await });
    sleep(RECOVERY - Duration::from_secs(1)).await;
    let is_deleted = sentinel.delete(follower.address()).await == Some(204);
    sleep(thaw - now()).await;
    let exists = sentinel.exists(address).await;
    fault.await;
    cluster.shared.history.borrow_mut().end_freeze();
    if is_deleted && exists == Some(true) {
        return Err("stale read: a leader that was paused returns an object that its successor has deleted"
            .to_owned());
    }
    Ok(())
}
