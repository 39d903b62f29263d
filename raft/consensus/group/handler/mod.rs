//! The server side of the Raft RPCs. Every request is validated first, and every wait has a deadline.
//!
//! A request may be cancelled at any await, but Raft continues to process whatever it has been given. A handler
//! therefore either records a request before passing it to Raft, or runs as a separate task.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{io, iter};

use engine::io::{Instant, Semaphore, now, spawn, spawn_worker, timeout};
use engine::transport::link::Message;
use engine::transport::wire::{self, Fault};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{
    AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};

use super::decoder::Decoder;
use super::message::{
    Append, AppendReply, LastSeen, Probe, ProposeReply, ReadIndex, ReadRequest, RequestVote,
    RpcKind, SnapshotAck, SnapshotChunk, TransferLeader, VoteReply, last_of,
};
use super::peers::{RPC_TIMEOUT, SNAPSHOT_TIMEOUT, decode, message};
use super::read_index::Witness;
use super::snapshot_transfer::Incoming;
use super::validate::{Claims, SenderRole};
use super::{Monitor, RaftHandle, validate};
use crate::consensus::applied_state::AppliedState;
use crate::consensus::proposal::Proposal;
use crate::consensus::reader_pool::Readers;
use crate::consensus::recovery::freshness::{Evidence, OwnState, PeerClaim, Verdict, judge};
use crate::consensus::snapshot;
use crate::consensus::state_machine::SnapshotData;
use crate::consensus::types::{LogId, Payload, TypeConfig, Vote};
use crate::consensus::wal::record::{HEADER_BYTES, entry_bytes};
use crate::state::read;

/// If no known member has confirmed a new or copied data directory within this time, the node believes an unknown peer
/// that claims that the directory is stale. All the members that this node knows may have been replaced.
const MEMBERS_WAIT: Duration = Duration::from_secs(20);

/// Handles Raft requests from other members.
#[derive(Clone)]
pub struct RpcHandler(Rc<HandlerState>);

struct HandlerState {
    raft: RaftHandle,
    monitor: Rc<Monitor>,
    readers: Readers,
    decoder: Decoder,
    /// Held while the entries of an append are decoded, so that pipelined requests keep their order.
    decoding: Semaphore,
    started: Instant,
    leader: RefCell<Leader>,
    /// The directory in which an incoming snapshot is spooled.
    dir: PathBuf,
    incoming: RefCell<Option<Incoming>>,
    /// Held while a chunk is handled, so that pipelined chunks are written in order, and no chunk
    /// is handled during an installation.
    spooling: Semaphore,
    /// The last snapshot that was received in full.
    installed: Cell<Option<InstalledSnapshot>>,
}

/// An installed snapshot, remembered in case the leader missed the acknowledgement.
#[derive(Clone, Copy)]
struct InstalledSnapshot {
    number: u64,
    leader: Vote,
    ack: SnapshotAck,
}

/// The information from the append requests of the latest leader.
#[derive(Default)]
struct Leader {
    vote: Option<Vote>,
    claims: Claims,
    /// The latest entry that this leader or an earlier leader has reported as committed.
    committed: Option<LogId>,
}

impl RpcHandler {
    /// Creates the handler. Call this at startup, because [`MEMBERS_WAIT`] is counted from this call.
    pub(crate) fn new(
        raft: RaftHandle,
        monitor: Rc<Monitor>,
        readers: Readers,
        dir: PathBuf,
    ) -> crate::Result<RpcHandler> {
        Ok(RpcHandler(Rc::new(HandlerState {
            raft,
            monitor,
            readers,
            decoder: Decoder::start()?,
            decoding: Semaphore::new(1),
            started: now(),
            leader: RefCell::default(),
            dir,
            incoming: RefCell::default(),
            spooling: Semaphore::new(1),
            installed: Cell::default(),
        })))
    }

    /// Returns this node's last known state of a member, for the handshake with that member.
    pub async fn last_seen(&self, member: u16) -> io::Result<LastSeen> {
        let rows = self
            .0
            .readers
            .read(move |view| Ok((read::incarnation(view, member)?, AppliedState::read(view)?)));
        let (_, (latest, applied)) = rows.await.map_err(io::Error::other)?;

        let latest = latest.unwrap_or_default();
        Ok(LastSeen {
            incarnation: latest.incarnation,
            nonce: latest.nonce,
            acknowledged: self.0.monitor.acknowledged(member.into()),
            membership: applied.membership.log_id().map_or(0, |id| id.index),
        })
    }

    /// Checks the data directory against a peer's last known state of this node. Call this before handling any other
    /// message from the peer. `is_member` says whether this node knows the peer as a member.
    ///
    /// # Errors
    /// Fails if the directory is stale, which also terminates the process. Also fails if the peer claims that the
    /// directory is stale, and this node rejects the claim.
    pub async fn check_last_seen(&self, last_seen: &LastSeen, is_member: bool) -> io::Result<()> {
        let HandlerState { raft, monitor, .. } = &*self.0;
        let fence = &raft.shared.fence;
        let claim = PeerClaim {
            is_member,
            incarnation: last_seen.incarnation,
            nonce: last_seen.nonce,
            acknowledged: last_seen.acknowledged,
            membership: last_seen.membership,
        };

        let incarnations = fence.reliable_incarnations();
        let last_log = monitor.last_log().map_or(0, |id| id.index);
        let membership = *raft
            .group
            .metrics()
            .borrow_watched()
            .membership_config
            .log_id();
        let mut own_state = OwnState {
            incarnations: incarnations.as_ref(),
            log_index: last_log.max(raft.shared.progress.applied()),
            membership: membership.map(|id| id.index),
            is_only_voter: raft.is_only_voter(),
            has_started: fence.started().is_some(),
            resyncs: fence.resyncs(),
            may_hear_members: fence.is_open() || self.0.started.elapsed() < MEMBERS_WAIT,
            is_confirmed_by_quorum: false,
        };

        let mut verdict = judge(Evidence::Peer(claim, own_state));
        // Whether the quorum has confirmed this node costs a read of the store, so look it up only if it can change the
        // verdict.
        if matches!(verdict, Verdict::Stale(_)) && !own_state.is_only_voter && self.is_current() {
            own_state.is_confirmed_by_quorum =
                fence.started() == Some(self.last_seen(raft.id as u16).await?.nonce);
            verdict = judge(Evidence::Peer(claim, own_state));
        }

        self.enforce(verdict).await
    }

    /// Fails unless the verdict allows this node to talk to the peer. Terminates the process if the data directory is
    /// stale.
    async fn enforce(&self, verdict: Verdict) -> io::Result<()> {
        match verdict {
            Verdict::Fresh | Verdict::Unconfirmed => Ok(()),
            Verdict::Disputed(dispute) => Err(io::Error::other(dispute.to_string())),
            Verdict::Stale(cause) => Err(self.0.raft.shared.fence.stop_as_stale(cause).await),
        }
    }

    /// Returns whether this node has recently caught up with a leader, and so knows the current members.
    pub fn is_current(&self) -> bool {
        self.0.monitor.unavailable().is_none()
    }

    /// Handles a request from member `from` and returns the response.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::WouldBlock`] if this node is not taking part in Raft at the moment. Any other error
    /// means that the request is invalid or has timed out.
    pub async fn handle(&self, from: u16, request: Message) -> io::Result<Message> {
        let kind = wire::kind(request.kind)?;
        self.0.raft.shared.alone.store(false, Ordering::Release);

        let limit = if kind == RpcKind::Snapshot {
            SNAPSHOT_TIMEOUT
        } else {
            RPC_TIMEOUT
        };
        let response = timeout(limit, self.dispatch(from.into(), kind, request)).await;
        let response = response.map_err(|_| io::ErrorKind::TimedOut)?;

        let cause = response
            .as_ref()
            .err()
            .and_then(|error| error.get_ref()?.downcast_ref());
        // Data of a newer generation stops this node only if it comes from a leader, because only a leader's log shows
        // which generation the cluster has reached.
        if let (RpcKind::Append | RpcKind::Snapshot, Some(error @ crate::Error::TooOld { .. })) =
            (kind, cause)
        {
            self.0.raft.shared.fence.stop_unless_started(error);
        }
        response
    }

    async fn dispatch(&self, from: u64, kind: RpcKind, request: Message) -> io::Result<Message> {
        let raft = &self.0.raft;
        let body = &request.body[..];
        let bulk = &request.bulk[..];
        Ok(match kind {
            RpcKind::Append => {
                let append = decode::<Append>(body)?.decode_with(bulk)?;
                let reply = self.append(from, append).await?;
                message(RpcKind::AppendReply, &reply, &[])
            }
            RpcKind::Vote | RpcKind::PreVote => {
                let own_vote = raft.group.metrics().borrow_watched().vote;
                let request = decode::<RequestVote>(body)?.for_voter(own_vote);
                let reply = self.vote(from, kind, request).await?;
                message(RpcKind::VoteReply, &reply, &[])
            }
            RpcKind::Snapshot => {
                let chunk = decode(body)?;
                let handler = self.clone();
                // Use a task, so that cancelling the request cannot separate writing a chunk or
                // installing the snapshot from recording that it was done.
                let task =
                    spawn(async move { handler.receive_chunk(from, chunk, &request.bulk).await });
                let ack = task.await.ok_or(io::ErrorKind::WouldBlock)?;
                message(RpcKind::SnapshotAck, &ack?, &[])
            }
            RpcKind::Propose => {
                let proposal = Proposal::from_bytes(bulk.to_vec());
                self.0.decoder.decode_ahead(iter::once(&proposal)).await?;
                validate::forwarded(from, &proposal)?;

                let result = raft.append_forwarded(from, &proposal, decode(body)?).await;
                message(
                    RpcKind::ProposeReply,
                    &ProposeReply {
                        result: result.into(),
                    },
                    &[],
                )
            }
            RpcKind::Read => {
                let request: ReadRequest = decode(body)?;
                if let Some(reading) = request.monotonic {
                    raft.shared
                        .deadlines
                        .borrow_mut()
                        .detect_pause(from, reading, now());
                }

                // The sender's vote counts as its confirmation of this node's leadership.
                let vote = request.vote.map(Vote::from);
                let witness = vote.map(|vote| Witness {
                    member: from,
                    leader: vote.leader_id,
                });

                let index = raft.local_read_index(witness).await;
                if let Some(index) = index {
                    raft.shared.awaited_commits.raise(from, index);
                }
                message(RpcKind::ReadIndex, &ReadIndex { index }, &[])
            }
            RpcKind::Transfer => {
                let request: TransferLeaderRequest<TypeConfig> =
                    decode::<TransferLeader>(body)?.into();
                validate::sender(
                    from,
                    SenderRole::Leader,
                    request.from_leader(),
                    request.last_log_id().copied(),
                )?;
                self.check_leader(request.from_leader(), []).await?;

                let result = raft
                    .group
                    .handle_transfer_leader(request)
                    .await
                    .map_err(|error| raft_stopped(&error))?;
                result.map_err(|error| io::Error::other(error.to_string()))?;
                message(RpcKind::TransferReply, &(), &[])
            }
            RpcKind::Probe if decode::<Probe>(body)?.is_brief => {
                message(RpcKind::PeerState, &self.0.monitor.brief_state(), &[])
            }
            RpcKind::Probe => message(RpcKind::PeerState, &self.0.monitor.state(), &[]),
            kind => return Err(Fault::Kind(kind as u16).into()),
        })
    }

    /// Checks that this node may follow a leader whose log contains `ids`. Terminates the process if the leader is
    /// current and its log contradicts an entry that this node knows to be committed.
    async fn check_leader(
        &self,
        vote: &Vote,
        ids: impl IntoIterator<Item = LogId>,
    ) -> io::Result<()> {
        let RaftHandle { id, shared, .. } = &self.0.raft;
        validate::require(
            vote.leader_id.node_id != *id,
            "the sender claims to be this node",
        )?;
        if !shared.fence.allows_vote(vote) {
            return Err(io::ErrorKind::WouldBlock.into());
        }

        // A deposed leader need not have the entries that its successor committed.
        if Some(*vote) < self.0.leader.borrow().vote {
            return Ok(());
        }

        let monitor = &self.0.monitor;
        // The second id comes from the latest append request, which Raft may not have handled yet, or may have
        // rejected.
        let committed = [
            monitor.committed_before(vote, None),
            monitor.committed_before(vote, self.0.leader.borrow().committed),
        ];
        for id in ids {
            let agrees = committed
                .iter()
                .all(|committed_id| validate::can_share_log(Some(id), *committed_id));
            if !agrees {
                let verdict = judge(Evidence::LeaderContradicts(id.index));
                return Box::pin(self.enforce(verdict)).await;
            }
        }
        Ok(())
    }

    async fn append(
        &self,
        from: u64,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> io::Result<AppendReply> {
        let turn = self.0.decoding.acquire(1).await;
        let proposals = request
            .entries
            .iter()
            .filter_map(|entry| match &entry.payload {
                Payload::Normal(proposal) => Some(proposal),
                Payload::Blank | Payload::Membership(_) => None,
            });
        self.0.decoder.decode_ahead(proposals).await?;
        drop(turn);

        validate::append(from, &request)?;
        let vote = request.vote;
        self.check_leader(&vote, validate::ids(&request)).await?;

        // Reserve room in the log before Raft sees the entries. Heartbeats need no room.
        let _room = if request.entries.is_empty() {
            None
        } else {
            let records = request
                .entries
                .iter()
                .map(|entry| HEADER_BYTES + entry_bytes(entry));
            let room = self.0.raft.wal.claim_room(records.sum());
            Some(room.ok_or(io::ErrorKind::WouldBlock)?)
        };

        // Record the request before passing it to Raft, because this future may be cancelled while Raft handles it.
        self.record_append(&request)?;
        let last = last_of(&request);
        let response = self
            .0
            .raft
            .group
            .append_entries(request)
            .await
            .map_err(|error| raft_stopped(&error))?;

        let mut leader = self.0.leader.borrow_mut();
        if response.is_ok() && leader.vote == Some(vote) {
            leader.claims.accepted(last);
        }

        // openraft answers a heartbeat without waiting for the log. If the log is stuck, the leader would still count
        // this node as up and never replace it, so fail the request instead.
        if response.is_ok() && self.0.monitor.is_log_stuck() {
            return Err(io::ErrorKind::WouldBlock.into());
        }

        let mut reply = AppendReply::from(response);
        reply.monotonic = Some(self.0.raft.shared.reading(now()));
        Ok(reply)
    }

    /// Checks a request against its leader's earlier requests, and records its claims.
    fn record_append(&self, request: &AppendEntriesRequest<TypeConfig>) -> io::Result<()> {
        let monitor = &self.0.monitor;
        let mut leader = self.0.leader.borrow_mut();
        let vote = Some(request.vote);
        if vote < leader.vote || vote < self.0.raft.wal.vote() {
            // Raft rejects the requests of a deposed leader, so there is nothing to record.
            return Ok(());
        }

        if leader.vote == vote {
            leader.claims.add(request, |index| monitor.id_at(index))?;
        } else {
            let mut claims = leader.claims.inherited();
            claims.add(request, |index| monitor.id_at(index))?;
            leader.vote = vote;
            leader.claims = claims;
        }

        leader.committed = leader
            .committed
            .max(last_of(request).min(request.leader_commit));
        Ok(())
    }

    async fn vote(
        &self,
        from: u64,
        kind: RpcKind,
        request: VoteRequest<TypeConfig>,
    ) -> io::Result<VoteReply> {
        let RaftHandle {
            id, group, shared, ..
        } = &self.0.raft;
        validate::require(from != *id, "the sender claims to be this node")?;
        validate::sender(
            from,
            SenderRole::Candidate,
            &request.vote,
            request.last_log_id,
        )?;

        // A fenced node supports no vote below its *floor*, the highest vote that it may have forgotten. A pre-vote is
        // not binding, so the floor does not restrict its term. This lets a candidate raise its term above the floor.
        let is_allowed = kind == RpcKind::PreVote || shared.fence.allows_vote(&request.vote);
        if !is_allowed || !shared.fence.allows_log(request.last_log_id) {
            let vote = group.metrics().borrow_watched().vote;
            let is_granted = false;
            return Ok(VoteResponse::new(vote, None, is_granted).into());
        }

        let response = match kind {
            RpcKind::PreVote => group.pre_vote(request).await,
            _ => group.vote(request).await,
        };
        response
            .map(VoteReply::from)
            .map_err(|error| raft_stopped(&error))
    }

    /// Adds a chunk to the incoming snapshot, and installs the snapshot once it is complete.
    async fn receive_chunk(
        &self,
        from: u64,
        chunk: SnapshotChunk,
        bytes: &[u8],
    ) -> io::Result<SnapshotAck> {
        let vote = Vote::from(chunk.vote);
        validate::sender(from, SenderRole::Leader, &vote, None)?;
        self.check_leader(&vote, []).await?;
        let _permit = self.0.spooling.acquire(1).await;

        // If this snapshot is already installed, the leader has missed the acknowledgement, so repeat it.
        if let Some(InstalledSnapshot {
            number,
            leader,
            ack,
        }) = self.0.installed.get()
            && number == chunk.number
            && leader == vote
        {
            engine::reach!("snapshot-acknowledged-again");
            // The leader counts the response towards its lease, so check with a heartbeat that Raft still accepts that
            // leader.
            let heartbeat = AppendEntriesRequest {
                vote,
                prev_log_id: None,
                entries: Vec::new(),
                leader_commit: None,
            };
            let response = self
                .0
                .raft
                .group
                .append_entries(heartbeat)
                .await
                .map_err(|error| raft_stopped(&error))?;
            return match response {
                Err(AppendError::HigherVote(higher)) => Ok(SnapshotAck {
                    vote: Some(higher.into()),
                    ..ack
                }),
                _ => Ok(ack),
            };
        }

        // Write the chunk. A chunk of a different snapshot discards the transfer in progress.
        let transfer_in_progress = self
            .0
            .incoming
            .take()
            .filter(|incoming| incoming.matches(&chunk));
        let mut incoming = match transfer_in_progress {
            Some(incoming) => incoming,
            None => Incoming::begin(&chunk, &self.0.dir).await?,
        };
        let ack = incoming.write_chunk(&chunk, bytes).await?;
        let Some((state, rows)) = incoming.complete() else {
            *self.0.incoming.borrow_mut() = Some(incoming);
            return Ok(ack);
        };

        // The snapshot is complete. Validate it before it replaces any rows.
        validate::sender(from, SenderRole::Leader, &vote, state.last)?;
        validate::membership(state.membership.membership())?;
        validate::require(
            *state.membership.log_id() <= state.last,
            "the membership is later than the snapshot",
        )?;
        validate::require(
            verify(Box::new(rows.clone())).await? == state,
            "the snapshot has the wrong applied state",
        )?;
        self.check_leader(&vote, state.last).await?;

        engine::reach!("snapshot-received");
        tracing::info!(
            "installing a metadata snapshot of {} bytes from member {from}",
            ack.bytes
        );
        let meta = SnapshotMetaOf::<TypeConfig> {
            last_log_id: state.last,
            last_membership: state.membership,
        };
        let snapshot = SnapshotOf::<TypeConfig, SnapshotData> {
            meta,
            snapshot: SnapshotData::received(Box::new(rows)),
        };
        let group = &self.0.raft.group;
        let installed = group
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(|error| raft_stopped(&error))?;

        let ack = SnapshotAck {
            vote: Some(installed.vote.into()),
            ..ack
        };
        self.0.installed.set(Some(InstalledSnapshot {
            number: chunk.number,
            leader: vote,
            ack,
        }));
        Ok(ack)
    }
}

/// Verifies a received snapshot on another thread. This is done before the installation, because corruption found
/// during the installation would stop the node.
async fn verify(mut rows: snapshot::Source) -> io::Result<AppliedState> {
    let (reply, result) = tokio::sync::oneshot::channel();
    spawn_worker("verify", async move || {
        // A send fails only if the caller has stopped waiting.
        let _ = reply.send(snapshot::verify(&mut rows));
    })?;

    result
        .await
        .map_err(io::Error::other)?
        .map_err(io::Error::other)
}

fn raft_stopped(error: &dyn std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::WouldBlock, error.to_string())
}

#[cfg(test)]
mod tests;
