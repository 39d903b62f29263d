//! The handle to the local Raft instance, through which a node proposes entries and calls the leader.

use std::io;
use std::rc::Rc;

use engine::io::{Instant, now, spawn, timeout, unix_ms};
use engine::transport::link::Message;
use futures_lite::StreamExt;
use futures_lite::future::BoxedLocal;
use openraft::Raft;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::ClientWriteError;
use openraft::raft::WriteOption;

use super::clock::ClusterTime;
use super::deadline::SteadyTime;
use super::message::{ProposalResult, Propose, ProposeReply, RpcKind};
use super::peers::{LEADER_CHECK_INTERVAL, RPC_TIMEOUT, decode_response, message};
use super::protocol::ProtocolState;
use crate::consensus::proposal::Proposal;
use crate::consensus::recovery::RaftStatus;
use crate::consensus::state_machine::StateMachine;
use crate::consensus::types::TypeConfig;
use crate::consensus::wal::Wal;
use crate::state::command::Stamp;

/// A handle to the local Raft instance. Routes proposals and read-index requests to the leader, local or remote.
#[derive(Clone)]
pub struct RaftHandle {
    /// This node's number.
    pub id: u64,
    /// The openraft instance.
    pub group: Raft<TypeConfig, StateMachine>,
    /// This node's log.
    pub wal: Wal,
    /// See [`ProtocolState`].
    pub shared: Rc<ProtocolState>,
}

impl RaftHandle {
    /// Returns whether this node is the only voter, and therefore a quorum on its own.
    pub fn is_only_voter(&self) -> bool {
        self.group.voter_ids().eq([self.id]) && !self.shared.fence.is_catching_up()
    }

    /// Returns the current cluster time.
    pub fn time(&self) -> ClusterTime {
        let metrics = self.group.metrics();
        let metrics = metrics.borrow_watched();
        let voters = metrics.membership_config.membership().get_joint_config();
        self.shared
            .clocks
            .borrow_mut()
            .time(self.id, unix_ms(), voters, now())
    }

    /// Sends a request to `leader`. The call is aborted when the leader changes, because a leader whose disk hangs
    /// keeps its connections open.
    pub(super) async fn call_leader<A: prost::Message + Default>(
        &self,
        leader: u64,
        request: Message,
        expected: RpcKind,
    ) -> io::Result<A> {
        let deadline = now() + RPC_TIMEOUT;
        let mut response = self.shared.peers.call(leader, request);

        while now() < deadline {
            if let Ok(response) = timeout(LEADER_CHECK_INTERVAL, &mut response).await {
                return decode_response(&response?, expected);
            }
            if self.leader() != Some(leader) {
                break;
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    /// Forwards a proposal to the leader.
    async fn forward(
        self,
        leader: u64,
        proposal: Proposal,
        deadline: Option<Instant>,
    ) -> ProposalResult {
        engine::reach!("commands-forwarded");
        let header = Propose {
            deadline: deadline.map(|deadline| self.shared.reading(deadline)),
        };
        let request = message(RpcKind::Propose, &header, proposal.bytes());

        match self
            .call_leader(leader, request, RpcKind::ProposeReply)
            .await
        {
            Ok(ProposeReply { result: outcome }) => {
                ProposalResult::try_from(outcome).unwrap_or(ProposalResult::Unknown)
            }

            // Nothing was sent, so this attempt cannot have reached any log.
            Err(error) if error.kind() == io::ErrorKind::NotConnected => {
                ProposalResult::NotAccepted
            }
            Err(_) => ProposalResult::Unknown,
        }
    }

    /// Returns the last known leader.
    pub fn leader(&self) -> Option<u64> {
        self.group.metrics().borrow_watched().current_leader
    }

    /// Returns whether the local Raft instance is still running.
    pub fn is_running(&self) -> bool {
        self.group.metrics().borrow_watched().running_state.is_ok()
    }

    /// Proposes an entry through the leader, and waits for the result. The entry has no deadline, so it must be
    /// harmless no matter how late it takes effect.
    pub async fn propose(&self, proposal: Proposal) -> ProposalResult {
        self.begin_proposal(proposal, None).await.await
    }

    /// Starts a proposal and returns a future for its result. No leader appends the entry after `deadline`. If this
    /// node is the leader, the entry's position in the log is fixed by the time this function returns.
    pub async fn begin_proposal(
        &self,
        proposal: Proposal,
        deadline: Option<Instant>,
    ) -> BoxedLocal<ProposalResult> {
        match self.leader() {
            Some(leader) if leader != self.id => {
                Box::pin(self.clone().forward(leader, proposal, deadline))
            }
            _ => {
                let deadline =
                    deadline.map(|deadline| self.shared.deadlines.borrow().steady(deadline));
                self.begin_local_proposal(self.id, &proposal, deadline)
                    .await
            }
        }
    }

    /// Appends the entry that member `proposer` has forwarded, and waits for the result.
    pub(super) async fn append_forwarded(
        &self,
        proposer: u64,
        proposal: &Proposal,
        header: Propose,
    ) -> ProposalResult {
        let mut deadline = None;
        if let Some(reading) = header.deadline {
            deadline = self
                .shared
                .deadlines
                .borrow()
                .convert(proposer, reading, now());
            if deadline.is_none() {
                // The proposer's clock is not known yet. The next heartbeat will provide a reading, so the proposer can
                // retry.
                return ProposalResult::NotAccepted;
            }
        }

        self.begin_local_proposal(proposer, proposal, deadline)
            .await
            .await
    }

    /// Adds the leader's stamp to the commands of member `proposer` and appends them to the log, provided that this
    /// node is the leader, the log has room, and the deadline has not passed.
    async fn begin_local_proposal(
        &self,
        proposer: u64,
        proposal: &Proposal,
        deadline: Option<SteadyTime>,
    ) -> BoxedLocal<ProposalResult> {
        // Only the leader has clock readings from a quorum.
        if self.leader() != Some(self.id) {
            return Box::pin(async { ProposalResult::NotAccepted });
        }
        let Some(room) = self.wal.claim_room(proposal.bytes().len()) else {
            return Box::pin(async { ProposalResult::NotAccepted });
        };

        let mut unresolved_entry = None;
        if let Some(deadline) = deadline {
            if !self.shared.deadlines.borrow_mut().admit(deadline, now()) {
                engine::reach!("entry-arrived-after-its-deadline");
                return Box::pin(async { ProposalResult::NotAccepted });
            }
            unresolved_entry = Some(UnresolvedEntry {
                shared: self.shared.clone(),
                deadline,
            });
        }

        let ClusterTime {
            at_ms, passed_ms, ..
        } = self.time();
        let stamp = Stamp {
            at_ms,
            passed_ms,
            proposer: proposer as u32,
            digest: self.shared.progress.digests.latest(),
        };
        let results = self
            .group
            .client_write_many([proposal.stamped(stamp)], WriteOption::default())
            .await;

        // The entry stays in the log even if the caller stops waiting. A separate task therefore awaits the result, and
        // holds the two guards until then.
        let shared = self.shared.clone();
        let result = spawn(async move {
            let _room = room;
            let _unresolved_entry = unresolved_entry;
            let Ok(mut results) = results else {
                return ProposalResult::Unknown;
            };
            match results.next().await {
                Some(Ok(Ok(written))) => {
                    // A learner receives the entry only now, together with the news that it is committed.
                    if shared.learners.borrow().contains(&proposer) {
                        shared.awaited_commits.raise(proposer, written.log_id.index);
                    }
                    ProposalResult::Committed
                }
                Some(Ok(Err(ClientWriteError::ForwardToLeader(_)))) => ProposalResult::NotAccepted,
                // Another leader has replaced the entry in this node's log. The entry may already be committed, or may
                // be committed later.
                _ => ProposalResult::Unknown,
            }
        });
        Box::pin(async { result.await.unwrap_or(ProposalResult::Unknown) })
    }
}

impl RaftStatus for RaftHandle {
    fn is_running(&self) -> bool {
        RaftHandle::is_running(self)
    }

    fn is_only_voter(&self) -> bool {
        RaftHandle::is_only_voter(self)
    }
}

/// A guard that counts an appended entry as *unresolved* (neither committed nor removed from the log) until the guard
/// is dropped.
struct UnresolvedEntry {
    shared: Rc<ProtocolState>,
    deadline: SteadyTime,
}

impl Drop for UnresolvedEntry {
    fn drop(&mut self) {
        self.shared.deadlines.borrow_mut().resolve(self.deadline);
    }
}
