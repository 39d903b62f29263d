//! openraft's client for the other members: replication, votes, snapshots and the transfer of leadership.

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use engine::io::{Instant, now, sleep};
use engine::transport::link::Message;
use futures_lite::future::{self, BoxedLocal};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use openraft::{BasicNode, OptionalSend, RaftNetworkFactory, RaftNetworkV2};

use super::message::{RequestVote, RpcKind, SnapshotAck, TransferLeader, VoteReply};
use super::peers::{
    LEADER_CHECK_INTERVAL, RPC_TIMEOUT, SNAPSHOT_TIMEOUT, call, message, send, unreachable_error,
};
use super::pipeline::{RpcResult, pipeline, send_append, split_append};
use super::protocol::ProtocolState;
use super::snapshot_transfer::{Outbox, Outgoing};
use super::validate;
use crate::consensus::state_machine::SnapshotData;
use crate::consensus::types::{TypeConfig, Vote};
use crate::limits::{SNAPSHOT_CHUNKS_IN_FLIGHT, TRANSFER_STALL_TIMEOUT};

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

    /// Sends a snapshot, resuming at the offset that the member has reached. Returns the member's vote once the member
    /// has installed the snapshot.
    async fn send_snapshot(
        &self,
        vote: Vote,
        last: Option<crate::consensus::types::LogId>,
    ) -> io::Result<Vote> {
        // Do not export a snapshot, or stop purging the log, for a member that is down.
        if !self.shared.peers.connected().contains(&self.number) {
            return Err(io::ErrorKind::NotConnected.into());
        }

        // Keep the log before exporting, so that the entries after the snapshot are not purged in the meantime.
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

        // The stall timeout is counted from the first error, because the installation alone may take longer than the
        // timeout.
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

            // Fail only after a long stall, because openraft then starts again with a later snapshot.
            if failing_since.get_or_insert_with(now).elapsed() >= TRANSFER_STALL_TIMEOUT {
                return Err(error);
            }

            engine::reach!("snapshot-transfer-resumed");
            // Retry immediately if the last attempt made progress. The member drops a chunk that overtakes another
            // chunk, and a pause after each dropped chunk would slow the transfer a hundredfold.
            if !has_advanced {
                sleep(LEADER_CHECK_INTERVAL).await;
            }
        }
    }

    /// Sends the chunk at `offset`. If `offset` is `None`, sends an empty chunk that queries the member's offset.
    /// Returns the chunk's length and a future for its acknowledgement.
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

    /// Queries the member's offset, and sends the chunks from that offset, as many at a time as the member accepts.
    /// Clears `failing_since` whenever a chunk is acknowledged.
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

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        mut request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult {
        // Send only the entries that fit into one message. The result gives the last entry that was sent, and openraft
        // sends the remaining entries again.
        split_append(&mut request);

        let response = async {
            send_append(self.shared.clone(), self.number, request)
                .await?
                .await
        };
        response.await.map_err(|error| unreachable_error(&error))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, RpcResult>, RPCError<TypeConfig>>>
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
            if let Err(error) = &sent
                && error.kind() != io::ErrorKind::NotConnected
            {
                tracing::warn!(%error, "cannot send a snapshot to member {}", self.number);
            }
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
