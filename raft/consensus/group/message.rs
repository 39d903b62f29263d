//! The protobuf messages of the Raft RPCs, and their conversions to and from openraft's types.
//!
//! Field numbers and [`RpcKind`] values are frozen. Unknown fields are skipped, so a later version may add fields that
//! earlier versions can safely ignore.

use std::collections::BTreeMap;

use engine::io::unix_ms;
use engine::transport::wire::Fault;
use openraft::raft::{
    AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest, VoteResponse,
};

use crate::consensus::types::{AppendResult, Entry, LeaderId, LogId, TypeConfig, Vote, log_id};
use crate::consensus::wal::record::{Cursor, entry_bytes, put_entry, take_entry};

/// The type of a message. The values follow those of the control calls on the cluster port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum RpcKind {
    /// [`Append`], answered by [`AppendReply`].
    Append = 32,
    /// The response to [`RpcKind::Append`].
    AppendReply = 33,
    /// [`RequestVote`], answered by [`VoteReply`].
    Vote = 34,
    /// A [`RequestVote`] that only tests whether an election would succeed, answered by [`VoteReply`].
    PreVote = 35,
    /// The response to [`RpcKind::Vote`] and [`RpcKind::PreVote`].
    VoteReply = 36,
    /// [`SnapshotChunk`], answered by [`SnapshotAck`].
    Snapshot = 37,
    /// The response to [`RpcKind::Snapshot`].
    SnapshotAck = 38,
    /// Forwards commands to the leader: [`Propose`], followed by an entry encoded as in the log, which the leader
    /// validates and stamps. Answered by [`ProposeReply`].
    Propose = 39,
    /// The response to [`RpcKind::Propose`].
    ProposeReply = 40,
    /// Requests a read index from the leader: [`ReadRequest`], answered by [`ReadIndex`].
    Read = 41,
    /// The response to [`RpcKind::Read`].
    ReadIndex = 42,
    /// Transfers leadership to the receiver: [`TransferLeader`].
    Transfer = 43,
    /// The response to [`RpcKind::Transfer`]: an empty body. The member may still lose the election.
    TransferReply = 44,
    /// Requests a member's state: [`Probe`], answered by [`PeerState`].
    Probe = 45,
    /// The response to [`RpcKind::Probe`].
    PeerState = 46,
}

/// The id of a log entry.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LogIdMessage {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    node: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
}

impl From<LogId> for LogIdMessage {
    fn from(id: LogId) -> LogIdMessage {
        LogIdMessage {
            term: id.leader_id.term,
            node: id.leader_id.node_id,
            index: id.index,
        }
    }
}

impl From<LogIdMessage> for LogId {
    fn from(LogIdMessage { term, node, index }: LogIdMessage) -> LogId {
        log_id(term, node, index)
    }
}

/// A vote: the term, the candidate, and whether a quorum has granted it.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct VoteMessage {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    node: u64,
    #[prost(bool, tag = "3")]
    committed: bool,
}

impl From<Vote> for VoteMessage {
    fn from(
        Vote {
            leader_id,
            committed,
        }: Vote,
    ) -> VoteMessage {
        VoteMessage {
            term: leader_id.term,
            node: leader_id.node_id,
            committed,
        }
    }
}

impl From<VoteMessage> for Vote {
    fn from(
        VoteMessage {
            term,
            node,
            committed,
        }: VoteMessage,
    ) -> Vote {
        Vote {
            leader_id: LeaderId {
                term,
                node_id: node,
            },
            committed,
        }
    }
}

/// A time on the monotonic clock of one process.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ClockReading {
    /// The nonce of the process. Each process has its own clock.
    #[prost(fixed64, tag = "1")]
    pub process: u64,
    /// Nanoseconds since the process started.
    #[prost(uint64, tag = "2")]
    pub nanos: u64,
}

/// Raft's AppendEntries request; a heartbeat if it has no entries. The entries follow the message, encoded as in the
/// log.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Append {
    #[prost(message, required, tag = "1")]
    vote: VoteMessage,
    #[prost(message, optional, tag = "2")]
    previous: Option<LogIdMessage>,
    #[prost(message, optional, tag = "3")]
    committed: Option<LogIdMessage>,
    /// The length of each entry, in bytes.
    #[prost(uint32, repeated, tag = "4")]
    lengths: Vec<u32>,
}

impl Append {
    /// Encodes a request.
    pub fn encode(request: &AppendEntriesRequest<TypeConfig>) -> (Append, Vec<u8>) {
        let mut bytes = Vec::with_capacity(request.entries.iter().map(entry_bytes).sum());
        let mut lengths = Vec::with_capacity(request.entries.len());
        for entry in &request.entries {
            let start = bytes.len();
            put_entry(&mut bytes, entry);
            lengths.push((bytes.len() - start) as u32);
        }

        let append = Append {
            vote: request.vote.into(),
            previous: request.prev_log_id.map(LogIdMessage::from),
            committed: request.leader_commit.map(LogIdMessage::from),
            lengths,
        };
        (append, bytes)
    }

    /// Decodes the request, whose entries are `bytes`.
    ///
    /// # Errors
    /// Returns [`Fault::Body`] if `bytes` does not contain valid entries of the announced lengths.
    pub fn decode_with(self, mut bytes: &[u8]) -> Result<AppendEntriesRequest<TypeConfig>, Fault> {
        let mut entries: Vec<Entry> = Vec::new();
        for length in self.lengths {
            let (encoded, rest) = bytes.split_at_checked(length as usize).ok_or(Fault::Body)?;
            bytes = rest;
            let mut cursor = Cursor(encoded);
            let entry = take_entry(&mut cursor).ok_or(Fault::Body)?;
            if !cursor.0.is_empty() {
                return Err(Fault::Body);
            }
            entries.push(entry);
        }

        Ok(AppendEntriesRequest {
            vote: self.vote.into(),
            prev_log_id: self.previous.map(LogId::from),
            leader_commit: self.committed.map(LogId::from),
            entries,
        })
    }
}

/// The result of an [`Append`]. Numbers are frozen, and 1 is reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
enum AppendStatus {
    /// All entries are in the log.
    Success = 0,
    /// The log does not contain the previous entry.
    Conflict = 2,
    /// The member has seen `vote`, which is higher.
    HigherVote = 3,
}

/// The response to an [`Append`]. Tag 2 is reserved.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct AppendReply {
    #[prost(enumeration = "AppendStatus", tag = "1")]
    status: i32,
    #[prost(message, optional, tag = "3")]
    vote: Option<VoteMessage>,
    /// The member's clock, in milliseconds since 1970.
    #[prost(uint64, optional, tag = "4")]
    pub unix_ms: Option<u64>,
    /// The member's monotonic clock. Earlier versions send none.
    #[prost(message, optional, tag = "5")]
    pub monotonic: Option<ClockReading>,
}

impl From<AppendResult> for AppendReply {
    fn from(result: AppendResult) -> AppendReply {
        let (status, vote) = match result {
            Ok(_) => (AppendStatus::Success, None),
            // Without the hint, the leader finds the last common entry by a binary search.
            Err(AppendError::Conflict { log_id: _, hint: _ }) => (AppendStatus::Conflict, None),
            Err(AppendError::HigherVote(vote)) => (AppendStatus::HigherVote, Some(vote.into())),
        };

        AppendReply {
            status: status.into(),
            vote,
            unix_ms: Some(unix_ms()),
            monotonic: None,
        }
    }
}

impl AppendReply {
    /// Returns the result of the request that this reply answers.
    ///
    /// # Errors
    /// Returns [`Fault::Body`] if the reply is incomplete, or reports a conflict for a request that has no previous
    /// entry.
    pub fn result_of(
        self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult, Fault> {
        let status = AppendStatus::try_from(self.status).map_err(|_| Fault::Body)?;

        Ok(match status {
            AppendStatus::Success => Ok(last_of(request)),
            AppendStatus::Conflict => Err(AppendError::Conflict {
                log_id: request.prev_log_id.ok_or(Fault::Body)?,
                hint: None,
            }),
            AppendStatus::HigherVote => {
                let vote = self.vote.ok_or(Fault::Body)?;
                Err(AppendError::HigherVote(vote.into()))
            }
        })
    }
}

/// Returns the last entry that a member has if it accepts the request.
pub fn last_of(request: &AppendEntriesRequest<TypeConfig>) -> Option<LogId> {
    request
        .entries
        .last()
        .map(|entry| entry.log_id)
        .or(request.prev_log_id)
}

/// Raft's RequestVote request.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct RequestVote {
    #[prost(message, required, tag = "1")]
    vote: VoteMessage,
    #[prost(message, optional, tag = "2")]
    last: Option<LogIdMessage>,
    /// The election is part of a leadership transfer.
    #[prost(bool, tag = "3")]
    transfer: bool,
    /// The vote of the leader that ordered the transfer. Versions up to 0.4 do not send it.
    #[prost(message, optional, tag = "4")]
    transfer_from: Option<VoteMessage>,
}

impl From<VoteRequest<TypeConfig>> for RequestVote {
    fn from(request: VoteRequest<TypeConfig>) -> RequestVote {
        let VoteRequest {
            vote,
            last_log_id,
            leadership_transfer_from,
        } = request;
        RequestVote {
            vote: vote.into(),
            last: last_log_id.map(LogIdMessage::from),
            transfer: leadership_transfer_from.is_some(),
            transfer_from: leadership_transfer_from.map(VoteMessage::from),
        }
    }
}

impl RequestVote {
    /// Converts the request for a voter whose current vote is `own_vote`.
    ///
    /// A voter ignores its leader's lease only if that same leader ordered the transfer. A candidate of version 0.4
    /// does not say which leader ordered it, but always campaigns in the term after that leader's term.
    pub fn for_voter(self, own_vote: Vote) -> VoteRequest<TypeConfig> {
        let vote = Vote::from(self.vote);
        let follows_own_term = vote.leader_id.term.checked_sub(1) == Some(own_vote.leader_id.term);

        let leadership_transfer_from = match self.transfer_from {
            Some(leader) => Some(leader.into()),
            None => (self.transfer && follows_own_term).then_some(own_vote),
        };

        VoteRequest {
            vote,
            last_log_id: self.last.map(LogId::from),
            leadership_transfer_from,
        }
    }
}

/// The response to a [`RequestVote`].
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct VoteReply {
    #[prost(message, required, tag = "1")]
    vote: VoteMessage,
    #[prost(bool, tag = "2")]
    granted: bool,
    #[prost(message, optional, tag = "3")]
    last: Option<LogIdMessage>,
    /// The member's clock, in milliseconds since 1970.
    #[prost(uint64, optional, tag = "4")]
    pub unix_ms: Option<u64>,
}

impl From<VoteResponse<TypeConfig>> for VoteReply {
    fn from(
        VoteResponse {
            vote,
            vote_granted,
            last_log_id,
        }: VoteResponse<TypeConfig>,
    ) -> VoteReply {
        VoteReply {
            vote: vote.into(),
            granted: vote_granted,
            last: last_log_id.map(LogIdMessage::from),
            unix_ms: Some(unix_ms()),
        }
    }
}

impl From<VoteReply> for VoteResponse<TypeConfig> {
    fn from(
        VoteReply {
            vote,
            granted,
            last,
            ..
        }: VoteReply,
    ) -> Self {
        VoteResponse {
            vote: vote.into(),
            vote_granted: granted,
            last_log_id: last.map(LogId::from),
        }
    }
}

/// The header of a snapshot chunk, whose bytes follow the message. An empty chunk queries how many bytes the member
/// has. `number` distinguishes the snapshots of one leader.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SnapshotChunk {
    #[prost(message, required, tag = "1")]
    pub vote: VoteMessage,
    #[prost(fixed64, tag = "2")]
    pub number: u64,
    /// The snapshot's applied state, encoded as its row.
    #[prost(bytes = "vec", tag = "3")]
    pub applied: Vec<u8>,
    /// The snapshot's total length, in bytes.
    #[prost(uint64, tag = "4")]
    pub length: u64,
    /// The offset of this chunk.
    #[prost(uint64, tag = "5")]
    pub offset: u64,
}

/// The response to a [`SnapshotChunk`]: how many bytes of the snapshot the member has.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct SnapshotAck {
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// The member's vote, once it has installed the snapshot or rejected the leader.
    #[prost(message, optional, tag = "2")]
    pub vote: Option<VoteMessage>,
    /// How many chunks the leader may send without waiting for a response. Earlier versions send 0, and accept one
    /// chunk at a time.
    #[prost(uint32, tag = "3")]
    pub window: u32,
}

/// The result of proposing an entry. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum ProposalResult {
    /// No leader accepted the entry, so it will not commit unless it is proposed again.
    NotAccepted = 0,
    /// The entry is committed.
    Committed = 1,
    /// The entry may have reached a log, and may or may not commit.
    Unknown = 2,
}

/// The header of a forwarded entry.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Propose {
    /// The leader must not append the entry once the sender's clock has reached this time. It is absent if the entry
    /// may take effect at any time, or if the sender is an earlier version.
    #[prost(message, optional, tag = "1")]
    pub deadline: Option<ClockReading>,
}

/// The response to [`RpcKind::Propose`].
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ProposeReply {
    #[prost(enumeration = "ProposalResult", tag = "1")]
    pub result: i32,
}

/// Requests a read index.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ReadRequest {
    /// The sender's latest vote. It is absent if the sender may have forgotten a later vote, or runs an earlier
    /// version.
    #[prost(message, optional, tag = "1")]
    pub vote: Option<VoteMessage>,
    /// The sender's monotonic clock. Earlier versions send none.
    #[prost(message, optional, tag = "2")]
    pub monotonic: Option<ClockReading>,
}

/// The response to [`RpcKind::Read`]: the read index, or `None` if the responder is not the leader.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ReadIndex {
    #[prost(uint64, optional, tag = "1")]
    pub index: Option<u64>,
}

/// Requests that a member start an election immediately.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct TransferLeader {
    #[prost(message, required, tag = "1")]
    from: VoteMessage,
    #[prost(uint64, tag = "2")]
    to: u64,
    #[prost(message, optional, tag = "3")]
    last: Option<LogIdMessage>,
}

impl From<TransferLeaderRequest<TypeConfig>> for TransferLeader {
    fn from(request: TransferLeaderRequest<TypeConfig>) -> TransferLeader {
        TransferLeader {
            from: (*request.from_leader()).into(),
            to: *request.to_node_id(),
            last: request.last_log_id().copied().map(LogIdMessage::from),
        }
    }
}

impl From<TransferLeader> for TransferLeaderRequest<TypeConfig> {
    fn from(TransferLeader { from, to, last }: TransferLeader) -> Self {
        TransferLeaderRequest::new(from.into(), to, last.map(LogId::from))
    }
}

/// A set of voters.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Voters {
    #[prost(uint64, repeated, tag = "1")]
    pub members: Vec<u64>,
}

/// Requests a member's state.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Probe {
    /// Requests only the clocks, the vote and [`PeerState::is_fenced`]. Earlier versions ignore this, and send
    /// everything.
    #[prost(bool, tag = "1")]
    pub is_brief: bool,
}

/// A member's state, which every other member polls.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PeerState {
    /// The member's clock, in milliseconds since 1970.
    #[prost(uint64, tag = "1")]
    pub unix_ms: u64,
    #[prost(message, required, tag = "2")]
    pub vote: VoteMessage,
    /// The last entry of the member's log.
    #[prost(message, optional, tag = "3")]
    pub last: Option<LogIdMessage>,
    /// The voters according to the member's log: two sets during joint consensus.
    #[prost(message, repeated, tag = "4")]
    pub voters: Vec<Voters>,
    /// Whether the member's data directory is known to be current.
    #[prost(bool, tag = "5")]
    pub confirmed: bool,
    /// Whether the member has a healthy disk and clock, and is not stopping.
    #[prost(bool, tag = "6")]
    pub can_lead: bool,
    /// From the leader: the last committed index that each member has acknowledged as durable.
    #[prost(btree_map = "uint64, uint64", tag = "7")]
    pub acknowledged: BTreeMap<u64, u64>,
    /// Whether the member has discarded its log and has not caught up yet.
    #[prost(bool, tag = "8")]
    pub is_catching_up: bool,
    /// Whether the member may have forgotten a later vote than `vote`.
    #[prost(bool, tag = "9")]
    pub is_fenced: bool,
    /// The member's monotonic clock. Earlier versions send none.
    #[prost(message, optional, tag = "10")]
    pub monotonic: Option<ClockReading>,
    /// The peers to which the member's links keep failing.
    #[prost(uint64, repeated, tag = "11")]
    pub faulty_links: Vec<u64>,
    /// The subset of `faulty_links` that work again, but are still on probation.
    #[prost(uint64, repeated, tag = "12")]
    pub links_on_probation: Vec<u64>,
}

/// The sender's last known state of the receiver, exchanged in the handshake. The receiver's data directory is stale if
/// it is behind this state.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LastSeen {
    /// The receiver's latest committed incarnation; 0 if none is known.
    #[prost(uint32, tag = "1")]
    pub incarnation: u32,
    /// The nonce of that incarnation.
    #[prost(fixed64, tag = "2")]
    pub nonce: u64,
    /// A committed log index that the receiver has acknowledged as durable.
    #[prost(uint64, tag = "3")]
    pub acknowledged: u64,
    /// The log index of the last membership that the sender has applied.
    #[prost(uint64, tag = "4")]
    pub membership: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the request of node 2 in term 5, after the leader of term 4 has ordered a transfer.
    fn request_of_successor() -> RequestVote {
        RequestVote::from(VoteRequest {
            vote: Vote::new(5, 2),
            last_log_id: None,
            leadership_transfer_from: Some(Vote::new_committed(4, 1)),
        })
    }

    #[test]
    fn a_transfer_names_the_leader_that_ordered_it() {
        let request = request_of_successor();

        let received = request.for_voter(Vote::new_committed(4, 3));

        assert!(request.transfer, "version 0.4 reads only this field");
        assert_eq!(
            received.leadership_transfer_from,
            Some(Vote::new_committed(4, 1))
        );
    }

    #[test]
    fn a_transfer_of_version_0_4_waives_only_the_lease_of_the_previous_term() {
        let transfer = RequestVote {
            transfer_from: None,
            ..request_of_successor()
        };
        let election = RequestVote {
            transfer: false,
            ..transfer
        };
        let previous = Vote::new_committed(4, 1);
        let rival = Vote::new_committed(5, 1);

        assert_eq!(
            transfer.for_voter(previous).leadership_transfer_from,
            Some(previous)
        );
        assert_eq!(transfer.for_voter(rival).leadership_transfer_from, None);
        assert_eq!(election.for_voter(previous).leadership_transfer_from, None);
    }
}
