//! Links that half work: they lose large packets, flap, are slow, or connect the leader to only one voter.

use std::rc::Rc;
use std::time::Duration;

use engine::io::sim::control::{self, LinkDefect};
use engine::io::sim::{Fault, Random};
use engine::io::{now, sleep};

use super::faults::up_to;
use super::{Cluster, Node};

/// The time that a cluster gets to notice a bad link, which takes several failures, or to use it again after the
/// back-off.
const LINK_RECOVERY: Duration = Duration::from_secs(14);

/// Gives the links of a node a defect, and returns when it has ended.
pub async fn inject(cluster: &Cluster, node: Rc<Node>, random: &mut Random) {
    let duration = Duration::from_millis(random.between(5000, 35_000));
    if let Some(leader) = cluster.leader_node()
        && cluster.nodes().len() >= 5
        && random.one_in(2)
    {
        return leave_one_voter(cluster, leader, duration, random).await;
    }
    // While the link is on trial, requests may fail and need a retry.
    match random.index(4) {
        0 => flap(cluster, &node, duration, random).await,
        1 => {
            control::damage_links(
                node.id,
                LinkDefect::Slow(random.between(10_000, 60_000)),
                duration,
            );
            cluster.intermittent(duration, LINK_RECOVERY).await;
        }
        _ => lose_large_packets(cluster, node, duration).await,
    }
}

/// This defect fails every probe, so it must do no more harm than a node that is down.
pub async fn lose_large_packets(cluster: &Cluster, node: Rc<Node>, duration: Duration) {
    control::damage_links(node.id, LinkDefect::LosesLargePackets, duration);
    impair(cluster, &[node], duration).await;
}

async fn impair(cluster: &Cluster, nodes: &[Rc<Node>], duration: Duration) {
    // A node that joins meanwhile is not part of the fault.
    if cluster.is_growing.get() {
        return cluster.intermittent(duration, LINK_RECOVERY).await;
    }
    cluster.impair(nodes, duration, LINK_RECOVERY).await;
}

/// Cuts the routes between two nodes.
pub fn separate(one: &Node, other: &Node, duration: Duration) {
    control::partition_one_way(one.id, other.id, duration);
    control::partition_one_way(other.id, one.id, duration);
}

/// Cuts a node off again and again.
async fn flap(cluster: &Cluster, node: &Node, duration: Duration, random: &mut Random) {
    control::record_fault(
        Fault::BadLink,
        &format!("the links of member {} flap", node.number),
    );
    let end = now() + duration;
    while now() < end {
        let down = up_to(&[1500, 3000], random);
        let up = up_to(&[500, 3000], random);
        cluster.availability.excuse(down + up + LINK_RECOVERY);
        for other in &cluster.others(node, random) {
            separate(node, other, down);
        }
        sleep(down + up).await;
    }
}

/// Cuts one node off, and the leader from all others but one. The remaining nodes must elect a leader, although that
/// one still hears the old.
pub async fn leave_one_voter(
    cluster: &Cluster,
    leader: Rc<Node>,
    duration: Duration,
    random: &mut Random,
) {
    control::record_fault(Fault::BadLink, "the leader reaches only one member");
    let others = cluster.others(&leader, random);
    let absent = others[0].clone();
    for other in &cluster.others(&absent, random) {
        separate(&absent, other, duration);
    }
    for other in &others[2..] {
        separate(&leader, other, duration);
    }
    impair(cluster, &[leader, absent], duration).await;
}
