//! Scripted faults. Each needs a request at one node within a window of a second or so, or a cluster of one size, which
//! random faults and clients would take thousands of seeds to meet. A run plays one scene before its random faults.

use std::rc::Rc;
use std::time::Duration;

use engine::io::sim::{Random, control};
use engine::io::{now, sleep, spawn, timeout};
use futures_lite::future::zip;
use hamster_node::admin::api::{ChangeEncryption, EncryptionRequest};

use super::mistakes::{self, LogLoss};
use super::{Cluster, Node, links};
use crate::check::availability::{DISK_RECOVERY, RECOVERY};
use crate::check::voters;
use crate::operator;
use crate::workload::{BlobSize, Sentinel};

/// The time for which a defect of links lasts. The cluster must serve during its second half.
const LINK_DEFECT_TIME: Duration = Duration::from_secs(28);
/// The most entries between two snapshots with which a scene can afford to leave a follower behind the log.
const SHORT_LOG_ENTRIES: u64 = 20;

/// Plays a random scene that the cluster has enough voters for. `may_encrypt` says that nobody else changes the
/// encryption settings in this run.
pub async fn play(
    cluster: &Rc<Cluster>,
    may_encrypt: bool,
    random: &mut Random,
) -> Result<(), String> {
    mistakes::wait_for_voters(cluster).await?;
    let Some(leader) = cluster.leader_node() else {
        return Ok(());
    };
    let voters = voters::sets(&cluster.rows()).pop().unwrap_or_default();
    let mut followers = cluster.others(&leader, random);
    followers.retain(|node| voters.contains(&node.number.into()));
    let sentinel = Sentinel(cluster.shared.clone());
    if !sentinel.put(leader.address()).await {
        return Ok(());
    }
    if followers.len() >= 2 && cluster.setup.snapshot_every <= SHORT_LOG_ENTRIES && random.one_in(2)
    {
        learn_from_snapshots(cluster, &leader, &followers[0], may_encrypt).await;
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

/// Deletes at `writer` during a fault that ends after `duration`. Whatever the answer is, the delete must not take
/// effect after the next read at `reader`.
async fn check_answer_is_final(
    sentinel: &Sentinel,
    writer: &Node,
    reader: &Node,
    duration: Duration,
) -> Result<(), String> {
    let end = now() + duration;
    let Some(status) = sentinel.delete(writer.address()).await else {
        return Ok(());
    };
    let existed = sentinel.exists(reader.address()).await;
    sleep(end + Duration::from_secs(1) - now()).await;
    if existed == Some(true) && sentinel.exists(reader.address()).await == Some(false) {
        return Err(format!(
            "late write: a delete took effect after its answer {status} and a later read"
        ));
    }
    Ok(())
}

/// Hangs the disks of a bare majority. The leader has the entry, and can confirm reads, but cannot commit before the
/// answer.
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

/// Stops the leader and its clock while the others elect a successor and delete. When it runs again, it is still cut
/// off.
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
        return Err(
            "stale read: a leader that was paused returns an object that its successor has deleted"
                .to_owned(),
        );
    }
    Ok(())
}

/// Lets a follower learn the outcome of its own write, and then that the cluster encrypts, only from snapshots.
async fn learn_from_snapshots(
    cluster: &Rc<Cluster>,
    leader: &Node,
    follower: &Rc<Node>,
    may_encrypt: bool,
) {
    /// A key of the probes that hardly ever changes.
    const KEY: usize = 16;
    // By then the first requests of the other clients, whose commands would be mistaken for this one, have mostly
    // ended.
    sleep(Duration::from_secs(2)).await;
    let write = cluster
        .probes
        .write_at(follower.address(), KEY, BlobSize::Large);
    zip(write, fall_behind_the_log(cluster, leader, follower)).await;
    cluster.probes.inspect(KEY, leader.address()).await;
    if !may_encrypt {
        return;
    }
    // Either request may fail. The second makes the follower's apply compare its settings with those of the others.
    let enable = operator::call::<ChangeEncryption>(follower, &EncryptionRequest { rotate: false });
    let _ = zip(enable, fall_behind_the_log(cluster, leader, follower)).await;
    let _ = operator::call::<ChangeEncryption>(leader, &EncryptionRequest { rotate: true }).await;
}

/// Makes a follower deaf just when it has forwarded a command, until the entries that it lacks are purged.
async fn fall_behind_the_log(cluster: &Rc<Cluster>, leader: &Node, follower: &Rc<Node>) {
    const CUT_OFF: Duration = Duration::from_secs(8);
    if timeout(RECOVERY, control::reached("commands-forwarded"))
        .await
        .is_err()
    {
        return;
    }
    for other in cluster
        .nodes()
        .iter()
        .filter(|other| other.id != follower.id)
    {
        control::partition_one_way(other.id, follower.id, CUT_OFF);
    }
    let fill_log = async {
        for _ in 0..3 * SHORT_LOG_ENTRIES {
            Sentinel(cluster.shared.clone()).put(leader.address()).await;
        }
    };
    zip(
        cluster.impair(std::slice::from_ref(follower), CUT_OFF, RECOVERY),
        fill_log,
    )
    .await;
    sleep(RECOVERY).await;
}
