//! Decides whether a node has *settled*. A settled node has no unfinished work that would make it unsafe to stop
//! another node. This module does no I/O.
//!
//! An orchestrator stops the next node once all nodes pass `/health/settled`. It also sends no requests to a node that
//! fails that check. The rules therefore keep two promises:
//! - While stopping one node would make readable objects unreadable, at least one node is down or has not settled.
//! - A single failure never makes all nodes fail the check. No node waits for a node that is down. After its startup,
//!   the leader waits for no link. At most half of the running nodes, rounded up, wait for shards or room.
//!
//! A blob is *endangered* if stopping one node would make it unreadable. A running node *owes* a shard if it should
//! hold the shard, but cannot provide it or has not verified it yet. A *debtor* is a node that owes a shard of an
//! endangered blob, or room for new blobs.

use std::collections::BTreeSet;
use std::fmt;

use engine::placement::DriveId;
use engine::placement::group::Group;
use engine::placement::plan::{Condition, Reason, Topology};

/// The smallest cluster that can stop a node. A smaller cluster loses its quorum whichever node stops.
pub const NODES_TO_STOP_ONE: usize = 3;

/// Why a node has not settled. Its `Display` completes the sentence "the node waits for ...".
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The node has not examined its state yet.
    FirstCheck,
    /// A drive that the node was started with is still loading its index.
    OpeningDrive,
    /// The node has just joined or is marked out, so it gets no new shards.
    Activation,
    /// The node has no vote, although the cluster has too few voters to lose one.
    Vote,
    /// The node has no working link to the member with this name, although the leader has one.
    Link(String),
    /// Stopping one more node would make objects unreadable, and this node owes shards of those objects.
    Shards,
    /// Stopping one more node would make it impossible to store new objects, and no drive of this node accepts them.
    Room,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Obstacle::FirstCheck => out.write_str("its first check of the cluster"),
            Obstacle::OpeningDrive => out.write_str("its drives to open"),
            Obstacle::Activation => out.write_str("the leader to mark it as active"),
            Obstacle::Vote => out.write_str("the leader to make it a voter"),
            Obstacle::Link(peer) => write!(
                out,
                "a working link to {peer} (check the network and DNS between the two nodes)"
            ),
            Obstacle::Shards => out.write_str(
                "its shards to be verified or rebuilt, because some objects would be unreadable \
                 without one more node (`hamster status` shows the progress, or what repair needs)",
            ),
            Obstacle::Room => out.write_str(
                "a working drive with room, because new objects could not be stored without one more node \
                 (`hamster status` says what to do)",
            ),
        }
    }
}

/// Finds the debtors: the nodes that owe shards of endangered blobs.
pub struct Debts<'a> {
    topology: &'a Topology,
    /// The members that this node reaches, including itself.
    running: &'a BTreeSet<u16>,
    /// The member that joined last. Shards that have no drive are charged to this member, because it usually replaces
    /// the member that held them.
    newest_member: u16,
    debtors: BTreeSet<u16>,
}

/// The state of one shard of a group.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shard {
    /// The shard is intact on the given node, or that node cannot be observed. A node that cannot be observed fails the
    /// check by itself.
    Present(u16),
    /// The given node is running, but cannot provide the shard or has not verified it yet.
    Owed(u16),
    /// The shard was never written, or its drive was removed.
    WithoutDrive,
}

impl<'a> Debts<'a> {
    /// Starts with no debtors. Call [`Self::add`] for each placement group.
    pub fn new(topology: &'a Topology, running: &'a BTreeSet<u16>, newest_member: u16) -> Self {
        Debts {
            topology,
            running,
            newest_member,
            debtors: BTreeSet::new(),
        }
    }

    /// Examines the blobs of one placement group.
    pub fn add(&mut self, group: &Group) {
        if !self.is_endangered(group) {
            return;
        }

        let mut is_whole = true;
        for index in 0..group.drives.len() {
            let debtor = match self.shard(group, index) {
                Shard::Present(_) => continue,
                Shard::Owed(node) => node,
                Shard::WithoutDrive => self.newest_member,
            };
            self.debtors.insert(debtor);
            is_whole = false;
        }

        // A blob that has all its shards is endangered in two cases: it was written before the cluster grew, or it has
        // no parity. Only in the first case is there work to wait for, and the planner then has a step for the blob.
        if is_whole
            && let Some(step) = self.topology.plan(group)
            && step.reason <= Reason::Spread
        {
            self.debtors.insert(self.newest_member);
        }
    }

    /// Adds a node that owes the cluster room for new blobs.
    pub fn add_debtor(&mut self, node: u16) {
        self.debtors.insert(node);
    }

    /// Whether a node must fail the check. If there are too many debtors, the oldest members pass, so that clients are
    /// still served. One node that fails the check is enough to keep the orchestrator from stopping the others.
    pub fn must_wait(&self, node: u16) -> bool {
        let running = self.running.len();
        let limit = running.div_ceil(2).min(running.saturating_sub(1));
        let newest_first = self.debtors.iter().rev();
        newest_first.take(limit).any(|debtor| *debtor == node)
    }

    fn is_endangered(&self, group: &Group) -> bool {
        // Ignore lost blobs, because waiting cannot bring them back.
        let exists = |drive| self.topology.layout.position(drive).is_some();
        if group.margin(exists) < 0 {
            return false;
        }

        let shards = || (0..group.drives.len()).map(|index| self.shard(group, index));
        let present = shards()
            .filter(|shard| matches!(shard, Shard::Present(_)))
            .count();
        let count_on = |node: u16| {
            shards()
                .filter(|shard| *shard == Shard::Present(node))
                .count()
        };
        let holders = group.drives.iter().map(|drive| drive.node());
        let most_on_one_node = holders.map(count_on).max().unwrap_or(0);

        present - most_on_one_node < group.profile.k.into()
    }

    fn shard(&self, group: &Group, index: usize) -> Shard {
        let drive = group.drives[index];
        if self.topology.layout.position(drive).is_none() {
            return Shard::WithoutDrive;
        }

        let is_intact = self.topology.is_verified(drive) && !group.is_damaged(index);
        if is_intact || !self.is_observed(drive) {
            Shard::Present(drive.node())
        } else {
            Shard::Owed(drive.node())
        }
    }

    fn is_observed(&self, drive: DriveId) -> bool {
        self.running.contains(&drive.node())
            && self.topology.condition(drive) != Condition::FaultyLink
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use engine::placement::Profile;
    use engine::placement::layout::{Layout, LayoutDrive, Policy};

    use super::*;

    /// Returns a healthy topology in which each of these nodes has one drive and a host of its own.
    fn topology(nodes: &[u16]) -> Topology {
        let drive = |node: &u16| LayoutDrive {
            id: DriveId::new(*node, 0),
            weight: 1 << 40,
            host: format!("h{node}"),
            ..LayoutDrive::default()
        };
        let drives = nodes.iter().map(drive).collect();
        Topology::healthy(Rc::new(Layout::new(drives, Policy::default())))
    }

    /// Returns a group with `k` data shards, and one shard on each of these nodes.
    fn group(k: u8, nodes: &[u16]) -> Group {
        let m = nodes.len() as u8 - k;
        Group {
            profile: Profile { k, m },
            drives: nodes.iter().map(|node| DriveId::new(*node, 0)).collect(),
            ..Group::first_of(Default::default())
        }
    }

    fn damaged(group: &Group, shard: usize) -> Group {
        Group {
            damaged: group.damaged | 1 << shard,
            ..group.clone()
        }
    }

    /// Returns the running nodes that fail the check.
    fn waiting(topology: &Topology, running: &[u16], groups: &[Group]) -> Vec<u16> {
        let newest = topology.layout.drives().iter().map(|drive| drive.id.node());
        let running = running.iter().copied().collect();
        let mut debts = Debts::new(topology, &running, newest.max().unwrap());
        for group in groups {
            debts.add(group);
        }

        let nodes = running.iter().copied();
        nodes.filter(|node| debts.must_wait(*node)).collect()
    }

    #[test]
    fn a_replacement_waits_for_the_shards_of_the_lost_member() {
        let nodes = [1, 2, 4, 5];
        let lost = [group(2, &[1, 2, 3])];
        assert_eq!(waiting(&topology(&nodes), &nodes, &lost), [5]);

        let rebuilt = [group(2, &[1, 2, 4])];
        assert!(waiting(&topology(&nodes), &nodes, &rebuilt).is_empty());
    }

    #[test]
    fn nobody_waits_for_a_node_that_is_down_or_for_lost_blobs() {
        let whole = group(2, &[1, 2, 3]);
        let lost = damaged(&damaged(&whole, 0), 1);
        assert!(waiting(&topology(&[1, 2, 3]), &[1, 2, 3], &[lost]).is_empty());

        let mut without_third = topology(&[1, 2, 3]);
        without_third.conditions[2] = Condition::Down;
        assert!(waiting(&without_third, &[1, 2], &[whole]).is_empty());
    }

    #[test]
    fn nobody_waits_for_a_repair_that_the_next_stop_does_not_need() {
        let nodes = [1, 2, 3, 4, 5, 6];
        let degraded = damaged(&group(4, &nodes), 0);
        let critical = damaged(&degraded, 1);
        assert!(waiting(&topology(&nodes), &nodes, &[degraded]).is_empty());
        assert_eq!(waiting(&topology(&nodes), &nodes, &[critical]), [1, 2]);
    }

    /// Tries every combination of five states for each of three nodes.
    #[test]
    fn some_node_waits_exactly_if_a_stop_would_cost_objects_and_never_all() {
        let nodes = [1, 2, 3];
        let whole = group(2, &nodes);

        for combination in 0..5_usize.pow(3) {
            let mut topology = topology(&nodes);
            let mut groups = vec![whole.clone()];
            for (index, drive) in whole.drives.iter().enumerate() {
                match combination / 5_usize.pow(index as u32) % 5 {
                    0 => {}
                    1 => groups.push(damaged(&whole, index)),
                    2 => topology.unverified.push(*drive),
                    3 => topology.conditions[index] = Condition::Faulty,
                    _ => topology.conditions[index] = Condition::Opening,
                }
            }

            let costs_objects = |node: &u16| {
                let remains = |drive: DriveId| drive.node() != *node && topology.is_verified(drive);
                groups.iter().any(|group| group.margin(remains) < 0)
            };
            let waiting = waiting(&topology, &nodes, &groups);
            assert_eq!(!waiting.is_empty(), nodes.iter().any(costs_objects));
            assert!(waiting.len() < nodes.len());
        }
    }
}
