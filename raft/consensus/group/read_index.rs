//! The read index: the log index that a node must have applied before a linearisable read may proceed (Ongaro,
//! "Consensus: Bridging Theory and Practice", section 6.4).
//!
//! The leader returns an index only after a quorum has confirmed, since the read began, that it knows of no later
//! leader. This check uses no clock, so a leader whose machine was paused cannot serve a stale read. A follower's
//! request carries the follower's vote, and therefore counts as its confirmation. With three voters, the leader then
//! needs to query no other member.

use std::collections::BTreeSet;
use std::time::Duration;

use engine::io::{now, sleep, spawn_urgent, timeout};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::linearizable_read::LinearizerOption;

use super::message::{Probe, ReadIndex, ReadRequest, RpcKind};
use super::peers::message;
use super::protocol::Answer;
use super::{LEADER_RETRY_PAUSE, RaftHandle};
use crate::consensus::types::{LeaderId, Vote};
use crate::{Error, Result};

/// How long a read waits for a leader to return a read index.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(2);

/// A member's statement that it has voted for no later leader than `leader`.
#[derive(Clone, Copy)]
pub(super) struct Witness {
    pub member: u64,
    pub leader: LeaderId,
}

impl RaftHandle {
    /// Returns the read index for a read that begins now.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if no leader answers in time.
    pub async fn read_index(&self) -> Result<u64> {
        let index = async {
            loop {
                let index = match self.leader() {
                    Some(leader) if leader == self.id => self.local_read_index(None).await,
                    Some(leader) => self.request_read_index(leader).await,
                    None => None,
                };
                match index {
                    Some(index) => return index,
                    None => sleep(LEADER_RETRY_PAUSE).await,
                }
            }
        };

        timeout(READ_INDEX_TIMEOUT, index).await.map_err(|_| {
            engine::reach!("read-without-a-leader");
            Error::Unavailable("the cluster has no leader")
        })
    }

    async fn request_read_index(&self, leader: u64) -> Option<u64> {
        let request = ReadRequest {
            vote: self.trusted_vote().map(Into::into),
            monotonic: Some(self.shared.reading(now())),
        };
        let request = message(RpcKind::Read, &request, &[]);

        let response: ReadIndex = self
            .call_leader(leader, request, RpcKind::ReadIndex)
            .await
            .ok()?;
        response.index
    }

    /// Returns this node's latest vote; `None` if it has never voted, or may have forgotten a later vote.
    pub(super) fn trusted_vote(&self) -> Option<Vote> {
        self.wal
            .vote()
            .filter(|vote| self.shared.fence.allows_vote(vote))
    }

    /// Returns the read index if this node is the leader and a quorum confirms it. The `witness`
    /// must have sent its vote after the read began.
    pub(super) async fn local_read_index(&self, witness: Option<Witness>) -> Option<u64> {
        let leader = self.group.metrics().borrow_watched().vote.leader_id;
        if leader.node_id != self.id || !self.confirm(leader, witness).await {
            return None;
        }

        // Check for overdue entries before reading the commit index. An overdue entry that was resolved before this
        // check is then covered by that index.
        let has_overdue = self.shared.deadlines.borrow().has_overdue(now());

        // This is the leader's own confirmation. It costs no message while openraft's lease is valid.
        let sends_heartbeat_if_stale = true;
        let (read_log_id, _) = self
            .group
            .get_read_log_id(LinearizerOption::new(None, sends_heartbeat_if_stale))
            .await
            .ok()?;
        if *read_log_id.committed_leader_id() != leader {
            return None;
        }
        if !has_overdue {
            return Some(read_log_id.index());
        }

        // A client was told that the outcome of its write is unknown. That write must not appear after this read, so
        // the read waits for the whole log.
        engine::reach!("read-waits-for-an-overdue-entry");
        let last = self
            .group
            .with_raft_state(|state| state.log_ids.last().copied())
            .await
            .ok()
            .flatten()?;
        (last.leader_id == leader).then_some(last.index)
    }

    /// Returns whether a quorum, including this node, confirms after this call that it has not
    /// voted for a later leader.
    async fn confirm(&self, leader: LeaderId, witness: Option<Witness>) -> bool {
        let confirmations = &self.shared.confirmations;
        confirmations.latest_round.update(|round| round + 1);
        let round = confirmations.latest_round.get();

        loop {
            let answered = confirmations.answered.notified();
            let Some(unanswered) = self.missing_confirmations(leader, round, witness) else {
                return true;
            };
            if unanswered.is_empty() {
                return false;
            }
            for voter in unanswered {
                self.start_confirmation(voter);
            }
            answered.await;
        }
    }

    /// Returns `None` if a quorum has confirmed `round`. Otherwise returns the voters that have not answered in that
    /// round yet.
    fn missing_confirmations(
        &self,
        leader: LeaderId,
        round: u64,
        witness: Option<Witness>,
    ) -> Option<BTreeSet<u64>> {
        let answers = self.shared.confirmations.voters.borrow();
        let metrics = self.group.metrics();
        let metrics = metrics.borrow_watched();

        let mut has_quorum = true;
        // There are two sets of voters during joint consensus.
        let voter_sets = metrics.membership_config.membership().get_joint_config();
        for voters in voter_sets {
            let mut confirmed = 0;
            for &voter in voters {
                let answer = answers.get(&voter).copied().unwrap_or_default();
                let is_witness = witness
                    .is_some_and(|witness| witness.member == voter && witness.leader <= leader);
                let has_answered =
                    answer.round >= round && answer.leader.is_some_and(|voted| voted <= leader);
                if voter == self.id || is_witness || has_answered {
                    confirmed += 1;
                }
            }
            has_quorum &= confirmed > voters.len() / 2;
        }

        if has_quorum {
            return None;
        }

        let other_voters = voter_sets
            .iter()
            .flatten()
            .copied()
            .filter(|voter| *voter != self.id);
        Some(
            other_voters
                .filter(|voter| answers.get(voter).is_none_or(|answer| answer.round < round))
                .collect(),
        )
    }

    /// Probes a voter, unless a probe of that voter is already in flight.
    fn start_confirmation(&self, voter: u64) {
        let mut answers = self.shared.confirmations.voters.borrow_mut();
        let answer = answers.entry(voter).or_default();
        if answer.is_probe_in_flight {
            return;
        }
        answer.is_probe_in_flight = true;
        drop(answers);

        let raft = self.clone();
        spawn_urgent(async move {
            let confirmations = &raft.shared.confirmations;

            // Read the round before sending the probe, because the response counts only for rounds that began earlier.
            let round = confirmations.latest_round.get();
            let state = raft
                .shared
                .probe(voter, Probe { is_brief: true }, READ_INDEX_TIMEOUT)
                .await;

            let leader = match state {
                Some(state) if !state.is_fenced => Some(Vote::from(state.vote).leader_id),
                _ => None,
            };
            confirmations.voters.borrow_mut().insert(
                voter,
                Answer {
                    round,
                    leader,
                    is_probe_in_flight: false,
                },
            );
            confirmations.answered.notify_waiters();
        });
    }
}
