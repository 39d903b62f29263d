//! The client side of the Raft RPCs: replication, votes, snapshots, probes and forwarded proposals. Every request has a
//! deadline.
//!
//! The implementation of [`Peers`] connects to the members and authenticates them.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use engine::buf::Buf;
use engine::io::{Instant, now, sleep, spawn, timeout, unix_ms};
use engine::transport::link::Message;
use engine::transport::wire::Fault;
use futures_lite::StreamExt;
use futures_lite::future::{self, BoxedLocal};
use openraft::async_runtime::WatchReceiver;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{
    ClientWriteError, RPCError, ReplicationClosed, StreamingError, Unreachable,
};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use openraft::{BasicNode, OptionalSend, RaftNetworkFactory, RaftNetworkV2};

use super::clock::{Clocks, ClusterTime};
use super::deadline::{Deadlines, SteadyTime};
use super::message::{
    ClockReading, PeerState, Probe, ProposalResult, Propose, ProposeReply, RequestVote, RpcKind,
    SnapshotAck, TransferLeader, VoteReply,
};
use super::pipeline::{AppendResult, AwaitedCommits, last_of, pipeline, send_append, split_append};
use super::read_index::Confirmations;
use super::snapshot_transfer::{Outbox, Outgoing};
use super::{Fence, validate};
use crate::consensus::feed::Progress;
use crate::consensus::node::Group;
use crate::consensus::proposal::Proposal;
use crate::consensus::state_machine::SnapshotData;
use crate::consensus::types::{TypeConfig, Vote};
use crate::consensus::wal::Wal;
use crate::limits::{SNAPSHOT_CHUNKS_IN_FLIGHT, TRANSFER_STALL_TIMEOUT};
use crate::state::command::Stamp;

/// The timeout of a request to a member. The member may have to sync its log first.
pub(super) const RPC_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of a snapshot chunk. The response to the last chunk is sent only after the snapshot is installed.
pub(super) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3600);
/// Interval at which a pending request to the leader checks whether the leader has changed.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Pause between attempts to reach the leader.
pub(crate) const LEADER_RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The response to a request that has been sent.
pub type PendingResponse = BoxedLocal<io::Result<Message>>;

/// The transport to the other members.
pub trait Peers {
    /// Sends a request to a member and returns the response.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotConnected`] if nothing was sent. Any other error: the connection broke before the response
    /// arrived.
    fn call(&self, member: u64, request: Message) -> BoxedLocal<io::Result<Message>>;

    /// Like [`Peers::call`], but completes as soon as no later request can overtake this one.
    ///
    /// # Errors
    /// As [`Peers::call`].
    fn send(&self, member: u64, request: Message) -> BoxedLocal<io::Result<PendingResponse>>;

    /// Returns the round-trip time to a member without queueing; zero if it is unknown.
    fn round_trip(&self, member: u64) -> Duration;

    /// Returns the other members that are currently connected.
    fn connected(&self) -> Vec<u64>;

    /// Returns the other members to which this node's links keep failing.
    fn faulty_links(&self) -> Vec<u64> {
        Vec::new()
    }

    /// Returns the members among those to which the links work again, but are still on probation.
    fn links_on_probation(&self) -> Vec<u64> {
        Vec::new()
    }
}

/// The state that this member's senders and handlers share.
pub struct ProtocolState {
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
    /// The leader's rounds of confirmation for reads.
    pub(super) confirmations: Confirmations,
    /// The commits that the leader must announce at once.
    pub(super) awaited_commits: AwaitedCommits,
    /// The deadlines of commands.
    pub(super) deadlines: RefCell<Deadlines>,
    /// The nonce of this process.
    process: u64,
}

impl ProtocolState {
    /// Creates the state of a member that has exchanged no message yet.
    pub fn new(
        peers: Rc<dyn Peers>,
        alone: Arc<AtomicBool>,
        progress: Arc<Progress>,
        fence: Fence,
        process: u64,
    ) -> ProtocolState {
        ProtocolState {
            peers,
            alone,
            progress,
            fence,
            clocks: RefCell::default(),
            confirmations: Confirmations::default(),
            awaited_commits: AwaitedCommits::default(),
            deadlines: RefCell::default(),
            process,
        }
    }

    /// Requests a member's state, and records its clock. Returns `None` if it does not answer within `limit`.
    pub(super) async fn probe(
        &self,
        member: u64,
        probe: Probe,
        limit: Duration,
    ) -> Option<PeerState> {
        let request = message(RpcKind::Probe, &probe, &[]);
        let sent = self.steady_now();
        let state = call(&*self.peers, member, request, RpcKind::PeerState, limit).await;
        let state: PeerState = state
            .inspect_err(|error| tracing::debug!("cannot probe member {member}: {error}"))
            .ok()?;
        self.record_clock(member, Some(state.unix_ms));
        self.record_monotonic(member, state.monotonic, sent);
        Some(state)
    }

    /// Returns a time of this process's monotonic clock as a message.
    pub(super) fn reading(&self, time: Instant) -> ClockReading {
        ClockReading {
            process: self.process,
            nanos: time.as_nanos(),
        }
    }

    /// Returns the current time on the clock against which this node checks deadlines.
    pub(super) fn steady_now(&self) -> SteadyTime {
        self.deadlines.borrow().steady(now())
    }

    /// Records the monotonic clock in a member's response to a request that was sent at `sent`.
    pub(super) fn record_monotonic(
        &self,
        member: u64,
        reading: Option<ClockReading>,
        sent: SteadyTime,
    ) {
        if let Some(reading) = reading {
            self.deadlines
                .borrow_mut()
                .record_response(member, reading, sent, now());
        }
    }

    /// Records the clock reading in a member's response. Earlier versions send none.
    pub(super) fn record_clock(&self, member: u64, unix_ms: Option<u64>) {
        if let Some(unix_ms) = unix_ms {
            self.clocks.borrow_mut().record(member, unix_ms, now());
        }
    }
}

pub(super) fn message(kind: RpcKind, body: &impl prost::Message, bytes: &[u8]) -> Message {
    let mut bulk = if bytes.is_empty() {
        Buf::empty()
    } else {
        Buf::with_capacity(bytes.len())
    };
    bulk.extend_from_slice(bytes);
    Message {
        kind: kind as u16,
        body: body.encode_to_vec(),
        bulk,
    }
}

pub(super) async fn call<A: prost::Message + Default>(
    peers: &dyn Peers,
    member: u64,
    request: Message,
    expected: RpcKind,
    limit: Duration,
) -> io::Result<A> {
    let response = within(limit, peers.call(member, request)).await?;
    decode_response(&response, expected)
}

/// Like [`call`], but returns the future of the response as soon as the next request may be sent. `limit` covers both waits.
pub(super) async fn send<A: prost::Message + Default + 'static>(
    peers: &dyn Peers,
    member: u64,
    request: Message,
    expected: RpcKind,
    limit: Duration,
) -> io::Result<BoxedLocal<io::Result<A>>> {
    let deadline = now() + limit;
    let response = within(limit, peers.send(member, request)).await?;
    Ok(Box::pin(async move {
        let response = within(deadline - now(), response).await?;
        decode_response(&response, expected)
    }))
}

/// Awaits an operation, and fails with [`io::ErrorKind::TimedOut`] if it takes longer than `limit`.
async fn within<T>(
    limit: Duration,
    operation: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    timeout(limit, operation)
        .await
        .map_err(|_| io::ErrorKind::TimedOut)?
}

fn decode_response<A: prost::Message + Default>(
    response: &Message,
    expected: RpcKind,
) -> io::Result<A> {
    if response.kind != expected as u16 {
        return Err(Fault::Kind(response.kind).into());
    }
    Ok(decode(&response.body)?)
}

pub(super) fn decode<M: prost::Message + Default>(body: &[u8]) -> Result<M, Fault> {
    M::decode(body).map_err(|_| Fault::Body)
}

/// Creates openraft's client for each member.
pub struct Network {
    /// See [`ProtocolState`].
    pub shared: Rc<ProtocolState>,
    /// The source of snapshots for members that need one.
    pub outbox: Outbox,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, _: &BasicNode) -> PeerClient {
        self.shared.alone.store(false, Ordering::Release);
        PeerClient {
            number: target,
            shared: self.shared.clone(),
            outbox: self.outbox.clone(),
        }
    }
}

/// The RPC client for one other member.
pub struct PeerClient {
    number: u64,
    shared: Rc<ProtocolState>,
    outbox: Outbox,
}

impl PeerClient {
    async fn call<A: prost::Message + Default>(
        &self,
        request: Message,
        expected: RpcKind,
    ) -> Result<A, RPCError<TypeConfig>> {
        let response = call(
            &*self.shared.peers,
            self.number,
            request,
            expected,
            RPC_TIMEOUT,
        )
        .await;
        response.map_err(|error| unreachable_error(&error))
    }

    /// Requests a vote or a pre-vote, unless this node may have forgotten a later vote or log entry.
    async fn request_vote(
        &self,
        kind: RpcKind,
        request: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let fence = &self.shared.fence;
        if !fence.allows_log(request.last_log_id)
            || (kind == RpcKind::Vote && !fence.allows_campaign(&request.vote))
        {
            return Err(unreachable_error(&io::Error::other(
                "this node's data directory is not confirmed yet",
            )));
        }
        let reply: VoteReply = self
            .call(
                message(kind, &RequestVote::from(request), &[]),
                RpcKind::VoteReply,
            )
            .await?;
        self.shared.record_clock(self.number, reply.unix_ms);
        let response = VoteResponse::from(reply);
        validate::term(&response.vote).map_err(|error| unreachable_error(&error))?;
        Ok(response)
    }

    /// Sends a snapshot, resuming at the member's offset; returns the member's vote once it has installed the snapshot.
    async fn send_snapshot(
        &self,
        vote: Vote,
        last: Option<crate::consensus::types::LogId>,
    ) -> io::Result<Vote> {
        // Do not export a snapshot, or stop purging the log, for a member that is down.
        if !self.shared.peers.connected().contains(&self.number) {
            return Err(io::ErrorKind::NotConnected.into());
        }
        let _transfer = self.outbox.keep_log(self.number, last);
        let snapshot = self.outbox.snapshot(last).await?;
        if snapshot
            .last()
            .is_some_and(|last| last.leader_id > vote.leader_id)
        {
            return Err(io::Error::other(
                "cannot send a snapshot that contains entries of a later leader",
            ));
        }
        // Counted from the first error, because the installation alone may take longer than the timeout.
        let mut failing_since = None;
        loop {
            let error = match self.send_chunks(vote, &snapshot, &mut failing_since).await {
                Ok(vote) => return validate::term(&vote).map(|()| vote),
                Err(error) => error,
            };
            let has_advanced = failing_since.is_none();
            if has_advanced {
                tracing::warn!(
                    %error,
                    "the snapshot transfer to member {} was interrupted and will resume",
                    self.number
                );
            }
            // Give up only after a long stall: openraft then starts again with a later snapshot.
            if failing_since.get_or_insert_with(now).elapsed() >= TRANSFER_STALL_TIMEOUT {
                tracing::warn!(
                    %error,
                    "cannot send a snapshot to member {}: see that member's log",
                    self.number
                );
                return Err(error);
            }
            engine::reach!("snapshot-transfer-resumed");
            // A chunk that overtakes another is dropped. A pause after each such chunk would slow the transfer a hundredfold.
            if !has_advanced {
                sleep(LEADER_CHECK_INTERVAL).await;
            }
        }
    }

    /// Sends the chunk at `offset`, or for `None` an empty chunk that asks for the member's offset.
    /// Returns the chunk's length and the future of its acknowledgement.
    async fn send_chunk(
        &self,
        vote: Vote,
        snapshot: &Outgoing,
        offset: Option<u64>,
    ) -> io::Result<(u64, BoxedLocal<io::Result<SnapshotAck>>)> {
        let (chunk, bytes) = snapshot.chunk(vote, offset).await?;
        let chunk = message(RpcKind::Snapshot, &chunk, &bytes);
        let ack = send::<SnapshotAck>(
            &*self.shared.peers,
            self.number,
            chunk,
            RpcKind::SnapshotAck,
            SNAPSHOT_TIMEOUT,
        )
        .await?;
        Ok((bytes.len() as u64, ack))
    }

    /// Asks for the member's offset and sends the chunks from there on, as many at a time as the
    /// member accepts. Clears `failing_since` whenever a chunk is acknowledged.
    async fn send_chunks(
        &self,
        vote: Vote,
        snapshot: &Outgoing,
        failing_since: &mut Option<Instant>,
    ) -> io::Result<Vote> {
        let (_, response) = self.send_chunk(vote, snapshot, None).await?;
        let mut ack = response.await?;
        let mut next_offset = ack.bytes.min(snapshot.length());
        let mut in_flight = VecDeque::new();
        loop {
            if let Some(vote) = ack.vote {
                return Ok(vote.into());
            }
            while in_flight.len() < (ack.window as usize).clamp(1, SNAPSHOT_CHUNKS_IN_FLIGHT)
                && next_offset < snapshot.length()
            {
                let (length, response) = self.send_chunk(vote, snapshot, Some(next_offset)).await?;
                next_offset += length;
                in_flight.push_back((next_offset, response));
                engine::reach!("snapshot-chunks-pipelined", in_flight.len() > 1);
            }
            let (end, response) = in_flight
                .pop_front()
                .ok_or_else(|| io::Error::other("the member did not install the snapshot"))?;
            ack = response.await?;
            if ack.bytes != end && ack.vote.is_none() {
                return Err(io::Error::other(
                    "the member expects a different chunk of the snapshot",
                ));
            }
            *failing_since = None;
        }
    }
}

pub(super) fn unreachable_error(error: &io::Error) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(error))
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        mut request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        let is_whole = split_append(&mut request).is_none();
        let last = last_of(&request);
        let response = async {
            send_append(self.shared.clone(), self.number, request)
                .await?
                .await
        };
        Ok(
            match response.await.map_err(|error| unreachable_error(&error))? {
                AppendEntriesResponse::Success if !is_whole => {
                    AppendEntriesResponse::PartialSuccess(last)
                }
                response => response,
            },
        )
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendResult>, RPCError<TypeConfig>>>
    where
        S: futures_lite::Stream<Item = AppendEntriesRequest<TypeConfig>>
            + OptionalSend
            + Unpin
            + 'static,
    {
        let results: BoxStream<'s, _> = Box::pin(pipeline(self.shared.clone(), self.number, input));
        Box::pin(async { Ok(results) })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(RpcKind::Vote, request).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(RpcKind::PreVote, request).await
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
        let () = self
            .call(
                message(RpcKind::Transfer, &TransferLeader::from(request), &[]),
                RpcKind::TransferReply,
            )
            .await?;
        Ok(Ok(()))
    }
}

/// A handle to the local Raft instance. Routes proposals and read-index requests to the leader, local or remote.
#[derive(Clone)]
pub struct RaftHandle {
    /// This node's number.
    pub id: u64,
    /// The openraft instance.
    pub group: Group,
    /// This node's log.
    pub wal: Wal,
    /// See [`ProtocolState`].
    pub shared: Rc<ProtocolState>,
}

impl RaftHandle {
    /// Returns whether this node is the only voter, and so a quorum on its own.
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

    /// Sends `leader` a request. Aborts when the leader changes, because a leader whose disk hangs keeps its
    /// connections open.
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

    /// Proposes an entry through the leader, and waits for the result. The entry has no deadline, so it must be harmless
    /// however late it takes effect.
    pub async fn propose(&self, proposal: Proposal) -> ProposalResult {
        self.begin_proposal(proposal, None).await.await
    }

    /// Starts a proposal and returns a future for its result. No leader appends the entry after `deadline`. On the leader,
    /// the entry's order in the log is fixed on return.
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
                // The next heartbeat brings a reading of the proposer's clock.
                return ProposalResult::NotAccepted;
            }
        }
        self.begin_local_proposal(proposer, proposal, deadline)
            .await
            .await
    }

    /// Stamps the commands of member `proposer`, and appends them to the log if this node leads and the deadline has not
    /// passed.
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
            .client_write_many([proposal.stamped(stamp)])
            .await;
        // The entry stays in the log even if the caller stops waiting, so a separate task awaits
        // the result.
        let result = spawn(async move {
            let _room = room;
            let _unresolved_entry = unresolved_entry;
            let Ok(mut results) = results else {
                return ProposalResult::Unknown;
            };
            match results.next().await {
                Some(Ok(Ok(_))) => ProposalResult::Committed,
                Some(Ok(Err(ClientWriteError::ForwardToLeader(_)))) => ProposalResult::NotAccepted,
                // Another leader has replaced the entry in this node's log. It may have been committed, or may be
                // later.
                _ => ProposalResult::Unknown,
            }
        });
        Box::pin(async { result.await.unwrap_or(ProposalResult::Unknown) })
    }
}

/// A guard that counts an appended entry as unresolved until the guard is dropped.
struct UnresolvedEntry {
    shared: Rc<ProtocolState>,
    deadline: SteadyTime,
}

impl Drop for UnresolvedEntry {
    fn drop(&mut self) {
        self.shared.deadlines.borrow_mut().resolve(self.deadline);
    }
}
