//! Requests from this member of the group to the others. Every request has a deadline.
//!
//! Left to others: how members are reached ([`Peers`]), and that a message comes from a member.

use std::cell::RefCell;
use std::future::Future;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use engine::buf::Buf;
use engine::io::{now, sleep, timeout, unix_ms};
use engine::limits::LINK_BULK_BYTES;
use engine::transport::link::Message;
use engine::transport::wire::Fault;
use futures_lite::StreamExt;
use futures_lite::future::{self, BoxedLocal};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use openraft::{BasicNode, OptionalSend, RaftNetworkFactory, RaftNetworkV2};

use super::clock::{Clocks, ClusterTime};
use super::message::{Append, Appended, Ballot, Fate, Handover, Held, Kind, Proposed, ReadIndex, Voted};
use super::transfer::Outbox;
use super::{Fence, validate};
use crate::consensus::node::Group;
use crate::consensus::proposal::{Proposal, Stamp};
use crate::consensus::state_machine::SnapshotData;
use crate::consensus::types::{TypeConfig, Vote};
use crate::consensus::wal::record::{MAX_PAYLOAD_BYTES, entry_bytes};
use crate::metadata::feed::Progress;
use crate::{Error, Result};

// Entries that do not fit one message follow in the next.
const _: () = assert!(MAX_PAYLOAD_BYTES <= LINK_BULK_BYTES);
/// A leader that a quorum answered this recently is certainly still the leader: others wait twice as long for it before
/// they call an election, and clocks do not differ that much in speed.
const READ_LEASE: Duration = Duration::from_millis(500);
/// The deadline of a request to a member. The member may have to sync its log first.
pub(super) const RPC_TIMEOUT: Duration = Duration::from_secs(10);
/// The deadline of a piece of a snapshot. The response to the last piece follows the installation.
pub(super) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3600);
/// Interval at which a request to the leader checks whether another member leads by now.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a question to the leader may look for one.
const LEADER_PATIENCE: Duration = Duration::from_secs(2);
/// Pause before the leader is looked for again.
pub(crate) const LEADER_PAUSE: Duration = Duration::from_millis(10);

/// The other members, as far as they can be reached.
pub trait Peers {
    /// Sends a member a message and returns its answer.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotConnected`] if nothing was sent. Any other: the connection broke before the answer came.
    fn ask(&self, member: u64, question: Message) -> BoxedLocal<io::Result<Message>>;

    /// The other members to which a connection works now.
    fn connected(&self) -> Vec<u64>;
}

/// The state that this member's senders and handlers share.
pub struct Shared {
    /// The other members.
    pub peers: Rc<dyn Peers>,
    /// Cleared before the first message to or from another member.
    pub alone: Arc<AtomicBool>,
    /// How far the log is applied.
    pub progress: Arc<Progress>,
    /// This node's permission to take part in Raft.
    pub fence: Fence,
    /// The members' clocks.
    pub clocks: RefCell<Clocks>,
}

impl Shared {
    /// Records the clock reading in a member's response. Earlier versions send none.
    pub(super) fn record_clock(&self, member: u64, unix_ms: Option<u64>) {
        if let Some(unix_ms) = unix_ms {
            self.clocks.borrow_mut().record(member, unix_ms, now());
        }
    }
}

pub(super) fn message(kind: Kind, body: &impl prost::Message, bytes: &[u8]) -> Message {
    let mut bulk = if bytes.is_empty() { Buf::empty() } else { Buf::with_capacity(bytes.len()) };
    bulk.extend_from_slice(bytes);
    Message { kind: kind as u16, body: body.encode_to_vec(), bulk }
}

pub(super) async fn ask<A: prost::Message + Default>(
    peers: &dyn Peers,
    member: u64,
    question: Message,
    expected: Kind,
    limit: Duration,
) -> io::Result<A> {
    let answer = timeout(limit, peers.ask(member, question)).await.map_err(|_| io::ErrorKind::TimedOut)??;
    decode_response(&answer, expected)
}

fn decode_response<A: prost::Message + Default>(answer: &Message, expected: Kind) -> io::Result<A> {
    if answer.kind != expected as u16 {
        return Err(Fault::Kind(answer.kind).into());
    }
    Ok(decode(&answer.body)?)
}

pub(super) fn decode<M: prost::Message + Default>(body: &[u8]) -> Result<M, Fault> {
    M::decode(body).map_err(|_| Fault::Body)
}

/// How openraft reaches the members.
pub struct Network {
    /// See [`Shared`].
    pub shared: Rc<Shared>,
    /// What is sent to members that need a snapshot.
    pub outbox: Outbox,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Member;

    async fn new_client(&mut self, target: u64, _: &BasicNode) -> Member {
        self.shared.alone.store(false, Ordering::Release);
        Member { number: target, shared: self.shared.clone(), outbox: self.outbox.clone() }
    }
}

/// Another member.
pub struct Member {
    number: u64,
    shared: Rc<Shared>,
    outbox: Outbox,
}

impl Member {
    async fn ask<A: prost::Message + Default>(
        &self,
        question: Message,
        expected: Kind,
    ) -> Result<A, RPCError<TypeConfig>> {
        let answer = ask(&*self.shared.peers, self.number, question, expected, RPC_TIMEOUT).await;
        answer.map_err(|error| unreachable(&error))
    }

    /// Asks for a vote or a pre-vote, unless this node may have forgotten a later vote or log entry.
    async fn request_vote(
        &self,
        kind: Kind,
        request: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let fence = &self.shared.fence;
        if !fence.allows_log(request.last_log_id)
            || kind == Kind::Vote && !fence.allows_campaign(&request.vote)
        {
            return Err(unreachable(&io::Error::other("this node's data directory is not confirmed yet")));
        }
        let voted: Voted = self.ask(message(kind, &Ballot::from(request), &[]), Kind::Voted).await?;
        self.shared.record_clock(self.number, voted.unix_ms);
        let response = VoteResponse::from(voted);
        validate::term(&response.vote).map_err(|error| unreachable(&error))?;
        Ok(response)
    }

    /// Sends what the member lacks of a snapshot; returns its vote once it has installed it.
    async fn send_snapshot(
        &self,
        vote: Vote,
        last: Option<crate::consensus::types::LogId>,
    ) -> io::Result<Vote> {
        let rows = self.outbox.rows(last).await?;
        if rows.last().is_some_and(|last| last.leader_id > vote.leader_id) {
            return Err(io::Error::other("another leader has written to this node's rows"));
        }
        let mut offset = None;
        loop {
            let (piece, bytes) = rows.piece(vote, offset).await?;
            let piece = message(Kind::Snapshot, &piece, &bytes);
            let held: Held =
                ask(&*self.shared.peers, self.number, piece, Kind::Held, SNAPSHOT_TIMEOUT).await?;
            if let Some(vote) = held.vote.map(Vote::from) {
                return validate::term(&vote).map(|()| vote);
            }
            offset = Some(held.bytes.min(rows.length()));
        }
    }
}

fn unreachable(error: &io::Error) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(error))
}

impl RaftNetworkV2<TypeConfig> for Member {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        mut request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut bytes = 0;
        let fits = |entry: &&crate::consensus::types::Entry| {
            bytes += entry_bytes(entry);
            bytes <= LINK_BULK_BYTES
        };
        let fitting = request.entries.iter().take_while(fits).count();
        // Simulated entries are too small to fill a message.
        let fitting = if cfg!(sim) { fitting.min(8) } else { fitting };
        let is_whole = fitting == request.entries.len();
        request.entries.truncate(fitting);
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        let (append, entries) = Append::encode(&request);
        let appended: Appended = self.ask(message(Kind::Append, &append, &entries), Kind::Appended).await?;
        let response =
            AppendEntriesResponse::try_from(appended).map_err(|fault| unreachable(&fault.into()))?;
        validate::appended(&request, &response).map_err(|error| unreachable(&error))?;
        self.shared.record_clock(self.number, appended.unix_ms);
        Ok(match response {
            AppendEntriesResponse::Success if !is_whole => AppendEntriesResponse::PartialSuccess(last),
            response => response,
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(Kind::Vote, request).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(Kind::PreVote, request).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let sent = async {
            let sent = self.send_snapshot(vote, snapshot.meta.last_log_id).await;
            sent.map(SnapshotResponse::new)
                .map_err(|error| StreamingError::Unreachable(Unreachable::new(&error)))
        };
        future::or(sent, async { Err(StreamingError::Closed(cancel.await)) }).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let () = self.ask(message(Kind::Transfer, &Handover::from(request), &[]), Kind::Transferred).await?;
        Ok(Ok(()))
    }
}

/// The way to the group's leader, wherever it is.
#[derive(Clone)]
pub struct Line {
    /// This node's number.
    pub id: u64,
    /// This node's part of the group.
    pub group: Group,
    /// See [`Shared`].
    pub shared: Rc<Shared>,
}

impl Line {
    /// Whether this node is a quorum by itself.
    pub fn is_only_voter(&self) -> bool {
        self.group.voter_ids().eq([self.id])
    }

    /// The cluster's time now.
    pub fn time(&self) -> ClusterTime {
        let metrics = self.group.metrics();
        let metrics = metrics.borrow_watched();
        let voters = metrics.membership_config.membership().get_joint_config();
        self.shared.clocks.borrow_mut().time(self.id, unix_ms(), voters, now())
    }

    /// Sends `leader` a request. Gives up when another member leads: a leader whose disk hangs keeps its connections.
    async fn ask_leader<A: prost::Message + Default>(
        &self,
        leader: u64,
        request: Message,
        expected: Kind,
    ) -> io::Result<A> {
        let deadline = now() + RPC_TIMEOUT;
        let mut response = self.shared.peers.ask(leader, request);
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

    /// Has another member propose an entry.
    async fn forward(self, leader: u64, proposal: Proposal) -> Fate {
        engine::reach!("commands-forwarded");
        match self.ask_leader(leader, message(Kind::Propose, &(), proposal.bytes()), Kind::Proposed).await {
            Ok(Proposed { fate }) => Fate::try_from(fate).unwrap_or(Fate::Unknown),
            Err(error) if error.kind() == io::ErrorKind::NotConnected => Fate::NotTaken,
            Err(_) => Fate::Unknown,
        }
    }

    /// The leader that this node knows of.
    pub fn leader(&self) -> Option<u64> {
        self.group.metrics().borrow_watched().current_leader
    }

    /// Whether this node still takes part in the group.
    pub fn is_running(&self) -> bool {
        self.group.metrics().borrow_watched().running_state.is_ok()
    }

    /// Has the leader propose an entry. Returns what became of it once that is known.
    pub async fn propose(&self, proposal: Proposal) -> Fate {
        self.begin(proposal).await.await
    }

    /// Begins to propose an entry. If this node leads, the entry has its place in the log when this returns.
    pub async fn begin(&self, proposal: Proposal) -> BoxedLocal<Fate> {
        match self.leader() {
            Some(leader) if leader != self.id => Box::pin(self.clone().forward(leader, proposal)),
            _ => self.begin_here(self.id, &proposal).await,
        }
    }

    /// Stamps the commands of member `proposer`, and appends them to the log if this node leads.
    pub(super) async fn begin_here(&self, proposer: u64, proposal: &Proposal) -> BoxedLocal<Fate> {
        // Only a leader has heard the clocks of a quorum.
        if self.leader() != Some(self.id) {
            return Box::pin(async { Fate::NotTaken });
        }
        let ClusterTime { at_ms, passed_ms, .. } = self.time();
        let stamp = Stamp {
            at_ms,
            passed_ms,
            proposer: proposer as u32,
            digest: self.shared.progress.digests.latest(),
        };
        let answers = self.group.client_write_many([proposal.stamped(stamp)]).await;
        Box::pin(async move {
            let Ok(mut answers) = answers else { return Fate::Unknown };
            match answers.next().await {
                Some(Ok(Ok(_))) => Fate::Committed,
                Some(Ok(Err(ClientWriteError::ForwardToLeader(_)))) => Fate::NotTaken,
                // Another leader has replaced the entry in this node's log. It may have been committed, or still be.
                _ => Fate::Unknown,
            }
        })
    }

    /// The index up to which a read that begins now must see the log.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no leader answers in time.
    pub async fn read_index(&self) -> Result<u64> {
        let index = async {
            loop {
                let index = match self.leader() {
                    Some(leader) if leader == self.id => self.read_index_here().await,
                    Some(leader) => {
                        let question = message(Kind::Read, &(), &[]);
                        let answer = self.ask_leader(leader, question, Kind::ReadIndex).await;
                        answer.ok().and_then(|ReadIndex { index }| index)
                    }
                    None => None,
                };
                match index {
                    Some(index) => return index,
                    None => sleep(LEADER_PAUSE).await,
                }
            }
        };
        timeout(LEADER_PATIENCE, index).await.map_err(|_| {
            engine::reach!("read-without-a-leader");
            Error::Unavailable("the group has no leader")
        })
    }

    /// The same, if this node leads.
    pub(super) async fn read_index_here(&self) -> Option<u64> {
        if engine::canary!("lease-outlives-the-leader") {
            return self.group.metrics().borrow_watched().last_applied.map(|id| id.index);
        }
        let option = LinearizerOption::new(Some(READ_LEASE), true);
        let (read, _) = self.group.get_read_log_id(option).await.ok()?;
        Some(read.log_id().index)
    }
}
