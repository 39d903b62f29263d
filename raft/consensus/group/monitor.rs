//! Monitors the Raft group's health from this node: probes the other members, tests whether reads work, and transfers
//! leadership when this node stops, or its disk, clock or network is faulty.
//!
//! The responses to the probes also open the [`fence`](crate::consensus::recovery::fence), which keeps a new or copied
//! data directory out of Raft until enough voters have answered.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::drives::Disk;
use engine::io::{Instant, now, sleep, spawn, spawn_urgent, timeout, unix_ms};
use engine::limits::BREAKER_BACKOFF;
use openraft::async_runtime::WatchReceiver;

use super::RaftHandle;
use super::message::{PeerState, Probe, Voters};
use super::succession::{self, RequiredLinkHealth};
use crate::consensus::types::{LogId, Vote};
use crate::limits::PROBE_INTERVAL;

/// Interval between probes while the data directory is new or a copy, and is not yet known to be current.
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum time between two calls of [`crate::consensus::recovery::fence::Fence::invalidate_copies`], each of which
/// costs two syncs.
const COPY_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The quorum counts as lost after this long without a read index. An election takes less time than this.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(4);
/// The node counts as behind if it needs this long to apply the log up to a read index. Reads time out after the same
/// time.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stopping node waits for its successor to be elected.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a stopping node checks whether its successor was elected.
const HANDOVER_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// A leader transfers leadership if its clock differs from the cluster time by more than this many milliseconds.
const LEADER_SKEW_MS: u64 = 30_000;

/// Why this node's metadata cannot serve requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unavailable {
    /// The data directory is new or a copy, and too few voters have answered.
    Unconfirmed,
    /// No leader with a quorum answers.
    NoQuorum,
    /// This node has not applied the committed entries.
    Behind,
    /// The metadata store was damaged, and is being rebuilt.
    Rebuilding,
    /// The metadata has failed its consistency check.
    Inconsistent,
}

impl fmt::Display for Unavailable {
    /// Completes the sentence "the node waits for ...".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unconfirmed => {
                "a quorum of the other voters to confirm this new or copied data directory (start \
                 the other members; if the log shows that they refuse this node's key, run \
                 `hamster join --readmit`; if most have lost their logs, see `hamster help recover`)"
            }
            Self::NoQuorum => {
                "a quorum (no leader with a majority of the voters responds, so start the \
                 members that are down; if the log shows that they refuse this node's key, run \
                 `hamster join --readmit`)"
            }
            Self::Inconsistent => {
                "metadata that passes its check (start all members; if this persists, see \
                 `hamster help recover`)"
            }
            Self::Rebuilding => "the rebuild of its damaged metadata store",
            Self::Behind => "the Raft log (this node is behind the leader)",
        })
    }
}

/// This node's view of the group's health.
pub struct Monitor {
    raft: RaftHandle,
    disk: Arc<Disk>,
    /// When the leader last returned a read index.
    quorum_at: Cell<Option<Instant>>,
    /// The oldest read index that is not applied yet, and when it was received.
    awaited: Cell<(u64, Instant)>,
    /// See [`PeerState::acknowledged`].
    acknowledged: RefCell<BTreeMap<u64, u64>>,
    /// For each member that answered the last probe, how far its clock is ahead of this node's, in milliseconds.
    offsets: RefCell<BTreeMap<u64, i64>>,
    is_stopping: Cell<bool>,
    /// When this node first noticed that it is the leader; `None` if it is not the leader.
    leads_since: Cell<Option<Instant>>,
}

impl Monitor {
    /// Starts the monitoring tasks, which run until Raft stops.
    pub fn start(raft: RaftHandle, disk: Arc<Disk>) -> Rc<Monitor> {
        let monitor = Rc::new(Monitor {
            raft,
            disk,
            quorum_at: Cell::default(),
            awaited: Cell::default(),
            acknowledged: RefCell::default(),
            offsets: RefCell::default(),
            is_stopping: Cell::new(false),
            leads_since: Cell::default(),
        });

        spawn_urgent(monitor.clone().watch_peers());
        spawn_urgent(monitor.clone().watch_quorum());
        spawn(monitor.clone().invalidate_copies());
        monitor
    }

    /// Returns why reads would fail now; `None` if they work.
    pub fn unavailable(&self) -> Option<Unavailable> {
        let (index, since) = self.awaited.get();
        if self.is_rebuilding() {
            Some(Unavailable::Rebuilding)
        } else if self.raft.is_only_voter() {
            None
        } else if !self.raft.shared.fence.is_open() {
            Some(Unavailable::Unconfirmed)
        } else if self
            .quorum_at
            .get()
            .is_none_or(|answered_at| answered_at.elapsed() > QUORUM_TIMEOUT)
        {
            Some(Unavailable::NoQuorum)
        } else {
            let is_behind =
                self.raft.shared.progress.applied() < index && since.elapsed() > APPLY_TIMEOUT;
            is_behind.then_some(Unavailable::Behind)
        }
    }

    /// Returns why S3 requests would fail now; `None` if they work.
    pub fn unavailable_to_clients(&self) -> Option<Unavailable> {
        let has_failed = self.raft.shared.progress.durability.has_failed_check();
        match self.unavailable() {
            // Report the failed check instead of the lag. A leader that has failed its check sends no snapshots, which
            // can block all commits.
            None | Some(Unavailable::Behind) if has_failed => Some(Unavailable::Inconsistent),
            other => other,
        }
    }

    fn is_rebuilding(&self) -> bool {
        self.raft.shared.progress.durability.lock().is_rebuilding
    }

    /// Returns whether reads fail because their read index is not committed, although a quorum answers. Reads that fail
    /// because apply is slow do not count.
    fn waits_for_a_commit(&self) -> bool {
        let (awaited, _) = self.awaited.get();
        let committed = self.raft.group.metrics().borrow_watched().local_committed;
        self.unavailable() == Some(Unavailable::Behind)
            && committed.is_none_or(|id| id.index < awaited)
    }

    /// Requests a read index from the leader, and records the result for [`Monitor::unavailable`].
    pub async fn test_quorum(&self) -> Option<u64> {
        let index = self.raft.read_index().await.ok()?;
        self.quorum_at.set(Some(now()));

        let (awaited, since) = self.awaited.get();
        if self.raft.shared.progress.applied() >= awaited {
            self.awaited.set((index, now()));
        } else if index < awaited {
            // A new leader's log may never reach the awaited index. Wait for the lower index instead, but keep the time
            // at which the node fell behind.
            self.awaited.set((index, since));
        }
        Some(index)
    }

    async fn watch_quorum(self: Rc<Self>) {
        while self.raft.is_running() {
            self.test_quorum().await;
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Rewrites the incarnation log after the vote or the Raft log changes, so that earlier copies of the data
    /// directory are detected as copies. A node that is the only voter skips this, because a copy of its directory is
    /// allowed to start anyway.
    async fn invalidate_copies(self: Rc<Self>) {
        let fence = &self.raft.shared.fence;
        let mut recorded = None;
        while self.raft.is_running() {
            let state = Some((self.raft.wal.vote(), self.raft.wal.last()));
            if state == recorded || fence.started().is_none() || self.raft.is_only_voter() {
                sleep(PROBE_INTERVAL / 2).await;
                continue;
            }

            match fence.invalidate_copies().await {
                Ok(()) => recorded = state,
                Err(error) => {
                    tracing::warn!(
                        "cannot update the file that detects stale copies of the data directory: {error}"
                    )
                }
            }
            sleep(COPY_INTERVAL).await;
        }
    }

    /// Returns how far each reachable member's clock is ahead of this node's, in milliseconds.
    pub fn clock_offsets(&self) -> BTreeMap<u64, i64> {
        self.offsets.borrow().clone()
    }

    /// Returns the last entry of this node's log or snapshot.
    pub fn last_log(&self) -> Option<LogId> {
        self.raft
            .wal
            .last()
            .max(self.raft.group.metrics().borrow_watched().last_applied)
    }

    /// Returns the id of the entry at `index` in this node's log.
    pub fn id_at(&self, index: u64) -> Option<LogId> {
        self.raft.wal.id_at(index)
    }

    /// Returns a committed entry that the leader with `vote` must have; `None` if that leader has been deposed.
    /// `accepted` is the commit index from the last append request, which openraft reports only later.
    pub fn committed_before(&self, vote: &Vote, accepted: Option<LogId>) -> Option<LogId> {
        let metrics = self.raft.group.metrics();
        let metrics = metrics.borrow_watched();

        // A membership change proves that the previous membership is committed, because Raft allows only one
        // uncommitted change at a time.
        let membership = metrics
            .committed_membership_config
            .log_id()
            .filter(|id| id.index > 0);
        let committed = self
            .raft
            .wal
            .committed()
            .max(metrics.last_applied)
            .max(membership)
            .max(accepted);

        let is_current_leader = Some(*vote) >= self.raft.wal.vote();
        if is_current_leader { committed } else { None }
    }

    /// Returns the last committed index that a member is known to have acknowledged.
    pub fn acknowledged(&self, member: u64) -> u64 {
        self.note_acknowledged(&self.state());
        self.acknowledged
            .borrow()
            .get(&member)
            .copied()
            .unwrap_or(0)
    }

    fn note_acknowledged(&self, state: &PeerState) {
        let mut acknowledged = self.acknowledged.borrow_mut();
        let last_index = self.last_log().map_or(0, |id| id.index);
        // Ignore an index beyond this node's log: it cannot be checked, so it must not be passed on to other members.
        // Also ignore a member number that does not fit into 16 bits, because no member has such a number.
        let plausible_indexes = state
            .acknowledged
            .range(..=u64::from(u16::MAX))
            .filter(|(_, index)| **index <= last_index);
        for (member, index) in plausible_indexes {
            let highest_index = acknowledged.entry(*member).or_default();
            *highest_index = (*highest_index).max(*index);
        }
    }

    /// Returns this node's response to a brief probe.
    pub(super) fn brief_state(&self) -> PeerState {
        let vote = self
            .raft
            .wal
            .vote()
            .unwrap_or_else(|| self.raft.group.metrics().borrow_watched().vote);
        PeerState {
            unix_ms: unix_ms(),
            vote: vote.into(),
            monotonic: Some(self.raft.shared.reading(now())),
            is_fenced: self.raft.trusted_vote().is_none(),
            ..PeerState::default()
        }
    }

    /// Returns this node's response to a probe.
    pub(super) fn state(&self) -> PeerState {
        let brief = self.brief_state();
        let can_lead = self.fault().is_none();
        let last = self.last_log();

        let metrics = self.raft.group.metrics();
        let metrics = metrics.borrow_watched();
        let voters = metrics
            .membership_config
            .membership()
            .get_joint_config()
            .iter();
        let acknowledged = metrics
            .replication
            .iter()
            .flatten()
            .filter_map(|(member, matched)| {
                let committed = (*matched).min(metrics.local_committed)?;
                Some((*member, committed.index))
            });

        PeerState {
            last: last.map(Into::into),
            voters: voters
                .map(|set| Voters {
                    members: set.iter().copied().collect(),
                })
                .collect(),
            confirmed: self.raft.shared.fence.is_confirmed(),
            can_lead,
            faulty_links: self.raft.shared.peers.faulty_links(),
            links_on_probation: self.raft.shared.peers.links_on_probation(),
            is_catching_up: self.raft.shared.fence.is_catching_up(),
            acknowledged: acknowledged.collect(),
            ..brief
        }
    }

    /// Returns why this node should not be the leader, if there is a reason.
    fn fault(&self) -> Option<String> {
        if self.is_stopping.get() {
            return Some("it is stopping".to_owned());
        }
        if self.is_rebuilding() {
            return Some(crate::error::REBUILDING.to_owned());
        }
        if let Some(fault) = self.disk.fault() {
            return Some(fault.to_string());
        }
        let skew_ms = self.raft.time().skew_ms.unsigned_abs();
        if skew_ms > LEADER_SKEW_MS {
            return Some(format!(
                "its clock differs from the cluster's time by {} s",
                skew_ms / 1000
            ));
        }
        None
    }

    /// Returns whether the log has entries that cannot become durable, because its disk hangs or has failed.
    pub(super) fn is_log_stuck(&self) -> bool {
        let wal = &self.raft.wal;
        wal.last_durable() < wal.last() && self.disk.fault().is_some()
    }

    async fn watch_peers(self: Rc<Self>) {
        let fence = &self.raft.shared.fence;
        while self.raft.is_running() {
            let states = self.probe_all().await;
            self.offsets
                .borrow_mut()
                .retain(|member, _| states.contains_key(member));

            self.transfer_leadership_if_faulty(&states).await;
            for state in states.values() {
                self.note_acknowledged(state);
            }

            fence.try_open(&states);
            // A node that has discarded its log may campaign again once it has caught up. Pass the last applied entry:
            // by the time an entry is applied, openraft has adopted the voters in it.
            if fence.note_log(self.raft.group.metrics().borrow_watched().last_applied) {
                engine::reach!("resynchronised");
                let may_campaign = !self.is_stopping.get();
                self.raft.group.runtime_config().elect(may_campaign);
            }

            let interval = if fence.is_open() {
                PROBE_INTERVAL
            } else {
                CONFIRMATION_INTERVAL
            };
            sleep(interval).await;
        }
    }

    /// Returns the states of the members that answer, and of this node.
    async fn probe_all(self: &Rc<Self>) -> BTreeMap<u64, PeerState> {
        let members = self.raft.shared.peers.connected();
        let probes: Vec<_> = members
            .iter()
            .map(|member| spawn_urgent(self.clone().probe(*member)))
            .collect();

        let mut states = BTreeMap::new();
        for (member, probe) in members.into_iter().zip(probes) {
            if let Some(state) = probe.await.flatten() {
                states.insert(member, state);
            }
        }

        states.insert(self.raft.id, self.state());
        states
    }

    async fn probe(self: Rc<Self>, member: u64) -> Option<PeerState> {
        let state = self
            .raft
            .shared
            .probe(member, Probe::default(), PROBE_TIMEOUT)
            .await?;
        self.offsets
            .borrow_mut()
            .insert(member, state.unix_ms.wrapping_sub(unix_ms()).cast_signed());
        Some(state)
    }

    /// Declines leadership from now on. If this node is the leader, it hands over and waits until its successor is
    /// elected, so that the clients of other nodes need not wait for an election timeout.
    pub async fn resign(self: &Rc<Self>) {
        self.is_stopping.set(true);
        // Disable elections. Otherwise openraft would let this node campaign again if the transfer takes too long.
        self.raft.group.runtime_config().elect(false);

        let id = self.raft.id;
        if self.raft.leader() != Some(id) {
            return;
        }

        let states = self.probe_all().await;
        if !self.transfer_leadership_if_faulty(&states).await {
            return;
        }

        let elected = async {
            while self.raft.leader().is_none_or(|leader| leader == id) {
                sleep(HANDOVER_CHECK_INTERVAL).await;
            }
        };
        if timeout(HANDOVER_TIMEOUT, elected).await.is_err() {
            tracing::warn!(
                "no other member has taken over leadership yet; the other voters will elect a \
                 leader"
            );
        }
    }

    /// Decides how healthy the links of a successor must be. This node has been the leader for `tenure`, and should
    /// hand over.
    fn demand_on_successor(&self, tenure: Duration) -> RequiredLinkHealth {
        // Give a new leader time to commit, because its predecessor may have caused the stall.
        if tenure > APPLY_TIMEOUT && self.waits_for_a_commit() {
            RequiredLinkHealth::Any
        } else if self.fault().is_some() {
            RequiredLinkHealth::Working
        } else if tenure > BREAKER_BACKOFF.longest {
            RequiredLinkHealth::Better
        } else {
            RequiredLinkHealth::Sound
        }
    }

    /// If this node is the leader but should not be, transfers leadership to a healthy voter. Returns whether a
    /// transfer was started.
    async fn transfer_leadership_if_faulty(&self, states: &BTreeMap<u64, PeerState>) -> bool {
        let RaftHandle { id, group, .. } = &self.raft;
        if self.raft.leader() != Some(*id) {
            self.leads_since.set(None);
            return false;
        }
        let leads_since = self.leads_since.get().unwrap_or_else(now);
        self.leads_since.set(Some(leads_since));

        let voters: BTreeSet<u64> = group.voter_ids().collect();
        let fault = match self.fault() {
            Some(fault) => fault,
            None if succession::has_sound_quorum(*id, &voters, states) => return false,
            None => "its links to the other voters keep failing".to_owned(),
        };

        // Do nothing if another member has a higher vote. A node whose disk hangs cannot record that it was deposed,
        // and may only believe that it is still the leader.
        let own_vote = group.metrics().borrow_watched().vote;
        if states
            .values()
            .any(|state| Vote::from(state.vote) > own_vote)
        {
            return false;
        }

        let demand = self.demand_on_successor(leads_since.elapsed());
        let Some(successor) = succession::successor(*id, demand, &voters, states) else {
            return false;
        };

        if self.is_stopping.get() {
            tracing::info!("this node hands leadership to member {successor}: {fault}");
        } else {
            tracing::warn!("this node hands leadership to member {successor}: {fault}");
        }

        let has_begun = matches!(
            timeout(PROBE_TIMEOUT, group.trigger().transfer_leader(successor)).await,
            Ok(Ok(()))
        );
        if !has_begun {
            tracing::warn!(
                "cannot transfer leadership, because Raft does not respond; the other voters will \
                 elect a leader"
            );
        }
        has_begun
    }
}
