//! Collects the facts for the [rules of `/health/settled`](crate::health::settling), and publishes the result. Runs on
//! the Raft core.
//!
//! A node has *settled* when nothing on its side makes it unsafe to stop the next node. A node that has just started
//! must meet all conditions. Once it has settled, it no longer waits for drives to open, and it tolerates a missing
//! link for a few seconds, because every restart of a peer breaks a link.

use std::collections::BTreeSet;
use std::time::Duration;

use engine::drives::NodeDrive;
use engine::io::{Instant, now, sleep};
use engine::placement::plan::{Condition, Topology};
use engine::transport::wire;
use prost::Message;
use raft::state::record::{Member, MemberState};

use super::Admin;
use super::api::{GetStatus, ProtobufOperation, StatusRequest};
use super::status::tolerance::accepts_writes;
use crate::cluster::{ErrorCode, RpcResult};
use crate::health::report::Status;
use crate::health::settling::{Debts, NODES_TO_STOP_ONE, Obstacle};
use crate::limits::SETTLING_INTERVAL;

/// A node that has settled tolerates a missing link for this long. After that, it queries the leader about the link at
/// this interval.
const LINK_PATIENCE: Duration = Duration::from_secs(3);
/// An obstacle is logged once the node has waited this long. An ordinary restart settles sooner.
const LOG_DELAY: Duration = Duration::from_secs(10);

/// Checks whether this node has settled.
pub struct SettlingMonitor {
    admin: Admin,
    /// Whether the node has passed the check at least once since startup.
    has_settled: bool,
    /// When a missing link is examined next; `None` while all links work.
    examine_links_at: Option<Instant>,
    /// The result of the last examination of the links.
    link_obstacle: Option<Obstacle>,
    last_scan: Option<Scan>,
    /// When the node began to wait for an obstacle; `None` while there is no obstacle.
    waiting_since: Option<Instant>,
    logged: Option<Obstacle>,
}

/// The result of a scan of the census, with the inputs for which it is valid.
struct Scan {
    topology: Topology,
    groups_version: u64,
    obstacle: Option<Obstacle>,
}

impl SettlingMonitor {
    /// Creates the monitor of this node.
    pub fn new(admin: Admin) -> SettlingMonitor {
        SettlingMonitor {
            admin,
            has_settled: false,
            examine_links_at: None,
            link_obstacle: None,
            last_scan: None,
            waiting_since: None,
            logged: None,
        }
    }

    /// Repeats the check every `SETTLING_INTERVAL`. Never returns.
    pub async fn run(mut self) {
        let health = self.admin.monitoring.health.clone();
        loop {
            sleep(SETTLING_INTERVAL).await;
            // A node that cannot serve fails the check anyway.
            if !health.is_ready() {
                continue;
            }

            match self.find_obstacle().await {
                Ok(obstacle) => {
                    self.has_settled |= obstacle.is_none();
                    self.log(obstacle.as_ref());
                    health.set_obstacle(obstacle);
                }
                // Keep the last result. The node monitor reports a missing quorum.
                Err(error) => {
                    tracing::debug!("cannot check whether this node has settled: {error}")
                }
            }
        }
    }

    async fn find_obstacle(&mut self) -> RpcResult<Option<Obstacle>> {
        // Do not wait for a drive that hangs while it opens, because the cluster does not rely on such a drive.
        let is_opening = |drive: &NodeDrive| drive.is_opening() && drive.fault().is_none();
        if !self.has_settled && self.admin.drives().all().any(is_opening) {
            return Ok(Some(Obstacle::OpeningDrive));
        }

        let members = self.admin.peers.members();
        if let Some(obstacle) = self.membership_obstacle(&members) {
            return Ok(Some(obstacle));
        }
        if let Some(obstacle) = self.link_obstacle(&members).await {
            return Ok(Some(obstacle));
        }

        self.storage_obstacle(&members).await
    }

    fn membership_obstacle(&self, members: &[Member]) -> Option<Obstacle> {
        let own_number = self.admin.peers.number();
        let own = members.iter().find(|member| member.number == own_number);
        let own_state = own.map_or(MemberState::Joining, |own| own.record.state());
        if matches!(own_state, MemberState::Joining | MemberState::Out) {
            return Some(Obstacle::Activation);
        }

        // A replaced member remains a voter for a moment, but its vote is useless, so it is not counted.
        let voters = self.admin.group.stats().voters;
        let counted = || members.iter().filter(|member| member.record.is_counted());
        let useful_voters = counted().filter(|member| voters.contains(&member.number.into()));
        let needs_vote = !voters.contains(&own_number.into())
            && counted().count() >= NODES_TO_STOP_ONE
            && useful_voters.count() < NODES_TO_STOP_ONE;
        needs_vote.then_some(Obstacle::Vote)
    }

    /// Finds a member that the leader can reach but this node cannot.
    async fn link_obstacle(&mut self, members: &[Member]) -> Option<Obstacle> {
        let leader = self.admin.group.stats().leader;
        let leader = members
            .iter()
            .find(|member| Some(member.number.into()) == leader);
        let Some(leader) = leader else {
            return self.link_obstacle.clone();
        };

        let is_missing = |member: &&Member| {
            self.is_responsible_for_link(member, leader) && !self.has_working_link(member)
        };
        let missing: Vec<&Member> = members.iter().filter(is_missing).collect();
        if missing.is_empty() {
            self.examine_links_at = None;
            self.link_obstacle = None;
            return None;
        }

        let due_at = *self.examine_links_at.get_or_insert(now() + LINK_PATIENCE);
        if !self.has_settled || now() >= due_at {
            self.link_obstacle = self.examine_links(leader, &missing).await;
            self.examine_links_at = Some(now() + LINK_PATIENCE);
        }
        self.link_obstacle.clone()
    }

    /// Whether this node must fail the check while its link to `member` does not work. A node that has not settled yet
    /// is responsible for all its links. After that, only one end of each link is responsible: the follower on a link
    /// to the leader, and otherwise the member with the higher number.
    fn is_responsible_for_link(&self, member: &Member, leader: &Member) -> bool {
        let own_number = self.admin.peers.number();
        if member.number == own_number || !member.record.is_counted() {
            return false;
        }
        if !self.has_settled {
            return true;
        }
        own_number != leader.number
            && (member.number == leader.number || member.number < own_number)
    }

    /// Whether every core has a data link to a member, and those links have no fault.
    fn has_working_link(&self, member: &Member) -> bool {
        let cluster = &self.admin.peers.cluster;
        if !cluster.is_reachable(member.number) || cluster.link_fault(member.number).is_some() {
            return false;
        }

        let cores = &self.admin.monitoring.stats.cores;
        (0..cores.count()).all(|core| {
            cores.window(core).is_some_and(|window| {
                let mut links = window.latest.peers.iter();
                links.any(|link| link.is_working_data_link_to(member.number))
            })
        })
    }

    /// Asks the leader whether it can reach any of the `missing` members, which this node cannot reach.
    async fn examine_links(&self, leader: &Member, missing: &[&Member]) -> Option<Obstacle> {
        let obstacle = |member: &Member| Obstacle::Link(member.record.name.clone());
        if missing.iter().any(|member| member.number == leader.number) {
            return Some(obstacle(leader));
        }

        match self.members_reached_by(leader).await {
            Ok(reached) => missing
                .iter()
                .find(|member| reached.contains(&member.number.into()))
                .map(|member| obstacle(member)),
            Err(error) => {
                tracing::debug!("cannot ask the leader about its links: {error}");
                // A leader that is too busy to respond must not make settled followers fail the check.
                if self.has_settled {
                    self.link_obstacle.clone()
                } else {
                    Some(obstacle(leader))
                }
            }
        }
    }

    /// Returns the numbers of the members to which a node has a working link.
    async fn members_reached_by(&self, node: &Member) -> RpcResult<BTreeSet<u64>> {
        let peers = &self.admin.peers;
        if node.number == peers.number() {
            let raft_links = peers.peers();
            let faulty = raft_links.faulty_links();
            let connected = raft_links.connected().into_iter();
            return Ok(connected.filter(|peer| !faulty.contains(peer)).collect());
        }

        let request = StatusRequest { local_only: true };
        let message = wire::encode(GetStatus::KIND, |out| request.encode_raw(out));
        let dialler = peers.dialler();
        let call = dialler.call::<Status>(&node.record, &message, GetStatus::KIND + 1);
        let status = call
            .await
            .map_err(|error| ErrorCode::Unavailable.with(error.to_string()))?;

        let members = status.members.iter();
        let reached = members.filter(|member| member.reachable && member.link_fault.is_none());
        Ok(reached.map(|member| member.number.into()).collect())
    }

    /// Checks whether stopping the next node must wait until this node has restored shards, or has room for new shards.
    async fn storage_obstacle(&mut self, members: &[Member]) -> RpcResult<Option<Obstacle>> {
        let counted = members.iter().filter(|member| member.record.is_counted());
        let numbers: BTreeSet<u16> = counted.map(|member| member.number).collect();
        if numbers.len() < NODES_TO_STOP_ONE {
            return Ok(None);
        }

        let cluster = self.admin.peers.cluster.clone();
        let newest_member = numbers.last().copied().unwrap_or_default();
        let running = || {
            let numbers = numbers.iter().copied();
            BTreeSet::from_iter(numbers.filter(|number| cluster.is_reachable(*number)))
        };
        if let Some(scan) = &self.last_scan
            && self.is_still_valid(scan, &running())
        {
            return Ok(scan.obstacle.clone());
        }

        // The barrier makes sure that the census has the shards that a drive has reported as missing.
        let topology = self.admin.current_topology().await?;
        let running = running();
        let census = self.admin.metadata.census();
        let groups_version = census.versions().groups;

        let mut debts = Debts::new(&topology, &running, newest_member);
        census
            .for_each(|_| true, |group, _| debts.add(&group))
            .await;
        let owing_room = nodes_that_owe_room(&topology, &running);
        for node in &owing_room {
            debts.add_debtor(*node);
        }

        let obstacle = if !debts.must_wait(cluster.number()) {
            None
        } else if owing_room.contains(&cluster.number()) {
            Some(Obstacle::Room)
        } else {
            Some(Obstacle::Shards)
        };
        self.last_scan = Some(Scan {
            topology,
            groups_version,
            obstacle: obstacle.clone(),
        });
        Ok(obstacle)
    }

    /// Whether another scan would give the same result.
    fn is_still_valid(&self, scan: &Scan, running: &BTreeSet<u16>) -> bool {
        let topology = self.admin.peers.cluster.topology();

        // Skip the scan if the published redundancy shows that a node can fail. That figure is a second old, so it is
        // used only to confirm that there is still no obstacle. It may delay the start of a wait, but never ends a
        // wait.
        let tolerance = self.admin.monitoring.stats.redundancy().tolerance;
        let tolerates_a_node = tolerance.is_none_or(|tolerance| tolerance.nodes > 0);
        if self.has_settled
            && scan.obstacle.is_none()
            && tolerates_a_node
            && nodes_that_owe_room(&topology, running).is_empty()
        {
            return true;
        }

        scan.groups_version == self.admin.metadata.census().versions().groups
            && scan.topology == topology
    }

    /// Logs each obstacle of a long wait once, and the end of that wait.
    fn log(&mut self, obstacle: Option<&Obstacle>) {
        let Some(obstacle) = obstacle else {
            self.waiting_since = None;
            if self.logged.take().is_some() {
                tracing::info!("this node has settled");
            }
            return;
        };

        let waiting_since = self.waiting_since.get_or_insert_with(now);
        if waiting_since.elapsed() > LOG_DELAY && self.logged.as_ref() != Some(obstacle) {
            tracing::info!(
                "this node serves requests, but fails /health/settled so that no other node is \
                 stopped: it waits for {obstacle}"
            );
            self.logged = Some(obstacle.clone());
        }
    }
}

/// Returns the running nodes that have no drive that accepts new shards. The set is empty unless stopping a node would
/// make all writes fail.
fn nodes_that_owe_room(topology: &Topology, running: &BTreeSet<u16>) -> BTreeSet<u16> {
    let mut without_room = running.clone();
    for (drive, condition) in topology.layout.drives().iter().zip(&topology.conditions) {
        // A drive that is opening, or is behind a faulty link, is an obstacle of another kind.
        if matches!(
            condition,
            Condition::Up | Condition::Opening | Condition::FaultyLink
        ) {
            without_room.remove(&drive.id.node());
        }
    }

    let ends_writes = |node: &u16| !accepts_writes(topology, |drive| drive.node() == *node);
    let is_room_needed = !without_room.is_empty()
        && accepts_writes(topology, |_| false)
        && running.iter().any(ends_writes);
    if is_room_needed {
        without_room
    } else {
        BTreeSet::new()
    }
}
