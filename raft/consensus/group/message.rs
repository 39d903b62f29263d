//! What the members of the group send each other, as protobuf messages.
//!
//! Promise: field numbers and the numbers of kinds are frozen. Unknown fields are skipped, so a later version may add
//! some as long as earlier ones need not know them.

use std::collections::BTreeMap;

use engine::io::unix_ms;
use engine::transport::wire::Fault;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, TransferLeaderRequest, VoteRequest, VoteResponse,
};

use crate::consensus::types::{Entry, LeaderId, LogId, TypeConfig, Vote, log_id};
use crate::consensus::wal::record::{Cursor, put_entry, take_entry};

/// What a message is. The numbers continue those of the cluster port's control calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Kind {
    /// [`Append`], answered by [`Appended`].
    Append = 32,
    /// The answer to [`Kind::Append`].
    Appended = 33,
    /// [`Ballot`], answered by [`Voted`].
    Vote = 34,
    /// [`Ballot`] of an election that has not begun, answered by [`Voted`].
    PreVote = 35,
    /// The answer to both.
    Voted = 36,
    /// [`Piece`], answered by [`Held`].
    Snapshot = 37,
    /// The answer to [`Kind::Snapshot`].
    Held = 38,
    /// Asks the leader to propose commands: an empty body, followed by an entry as in the log, which the leader
    /// validates and stamps. Answered by [`Proposed`].
    Propose = 39,
    /// The answer to [`Kind::Propose`].
    Proposed = 40,
    /// Asks the leader up to which entry a read must see the log: an empty body, answered by [`ReadIndex`].
    Read = 41,
    /// The answer to [`Kind::Read`].
    ReadIndex = 42,
    /// Asks a member to take over from the leader: [`Handover`].
    Transfer = 43,
    /// The answer to [`Kind::Transfer`]: an empty body. The member may yet lose the election.
    Transferred = 44,
    /// Asks a member for its state: an empty body, answered by [`PeerState`].
    Probe = 45,
    /// The answer to [`Kind::Probe`].
    PeerState = 46,
}

/// The id of a log entry.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Position {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    node: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
}

impl From<LogId> for Position {
    fn from(id: LogId) -> Position {
        Position { term: id.leader_id.term, node: id.leader_id.node_id, index: id.index }
    }
}

impl From<Position> for LogId {
    fn from(Position { term, node, index }: Position) -> LogId {
        log_id(term, node, index)
    }
}

/// A vote: for whom, and whether a quorum has cast it.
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
    fn from(Vote { leader_id, committed }: Vote) -> VoteMessage {
        VoteMessage { term: leader_id.term, node: leader_id.node_id, committed }
    }
}

impl From<VoteMessage> for Vote {
    fn from(VoteMessage { term, node, committed }: VoteMessage) -> Vote {
        Vote { leader_id: LeaderId { term, node_id: node }, committed }
    }
}

/// Entries for a member's log, or none as a sign of life. They follow the message, encoded as in the log.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Append {
    #[prost(message, required, tag = "1")]
    vote: VoteMessage,
    #[prost(message, optional, tag = "2")]
    previous: Option<Position>,
    #[prost(message, optional, tag = "3")]
    committed: Option<Position>,
    /// The length of each entry, bytes.
    #[prost(uint32, repeated, tag = "4")]
    lengths: Vec<u32>,
}

impl Append {
    /// Encodes a request.
    pub fn encode(request: &AppendEntriesRequest<TypeConfig>) -> (Append, Vec<u8>) {
        let mut bytes = Vec::new();
        let encode = |entry: &Entry| {
            let start = bytes.len();
            put_entry(&mut bytes, entry);
            (bytes.len() - start) as u32
        };
        let lengths = request.entries.iter().map(encode).collect();
        let append = Append {
            vote: request.vote.into(),
            previous: request.prev_log_id.map(Position::from),
            committed: request.leader_commit.map(Position::from),
            lengths,
        };
        (append, bytes)
    }

    /// Decodes the request, whose entries are `bytes`.
    ///
    /// # Errors
    /// [`Fault::Body`].
    pub fn decode_with(self, mut bytes: &[u8]) -> Result<AppendEntriesRequest<TypeConfig>, Fault> {
        let decode = |length: u32| {
            let entry;
            (entry, bytes) = bytes.split_at_checked(length as usize).ok_or(Fault::Body)?;
            let mut cursor = Cursor(entry);
            take_entry(&mut cursor).filter(|_| cursor.0.is_empty()).ok_or(Fault::Body)
        };
        Ok(AppendEntriesRequest {
            vote: self.vote.into(),
            prev_log_id: self.previous.map(LogId::from),
            leader_commit: self.committed.map(LogId::from),
            entries: self.lengths.into_iter().map(decode).collect::<Result<_, _>>()?,
        })
    }
}

/// How an [`Append`] ended. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
enum Ending {
    /// All entries are in the log.
    Success = 0,
    /// Those up to `position` are.
    Partial = 1,
    /// The log does not hold the entry before them.
    Conflict = 2,
    /// The member has seen `vote`, which is higher.
    HigherVote = 3,
}

/// What became of an [`Append`].
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Appended {
    #[prost(enumeration = "Ending", tag = "1")]
    ending: i32,
    #[prost(message, optional, tag = "2")]
    position: Option<Position>,
    #[prost(message, optional, tag = "3")]
    vote: Option<VoteMessage>,
    /// The member's clock, milliseconds since 1970.
    #[prost(uint64, optional, tag = "4")]
    pub unix_ms: Option<u64>,
}

impl From<AppendEntriesResponse<TypeConfig>> for Appended {
    fn from(response: AppendEntriesResponse<TypeConfig>) -> Appended {
        let (ending, position, vote) = match response {
            AppendEntriesResponse::Success => (Ending::Success, None, None),
            AppendEntriesResponse::PartialSuccess(last) => (Ending::Partial, last.map(Position::from), None),
            AppendEntriesResponse::Conflict => (Ending::Conflict, None, None),
            AppendEntriesResponse::HigherVote(vote) => (Ending::HigherVote, None, Some(vote.into())),
        };
        Appended { ending: ending.into(), position, vote, unix_ms: Some(unix_ms()) }
    }
}

impl TryFrom<Appended> for AppendEntriesResponse<TypeConfig> {
    type Error = Fault;

    fn try_from(appended: Appended) -> Result<Self, Fault> {
        Ok(match Ending::try_from(appended.ending).map_err(|_| Fault::Body)? {
            Ending::Success => AppendEntriesResponse::Success,
            Ending::Partial => AppendEntriesResponse::PartialSuccess(appended.position.map(LogId::from)),
            Ending::Conflict => AppendEntriesResponse::Conflict,
            Ending::HigherVote => AppendEntriesResponse::HigherVote(appended.vote.ok_or(Fault::Body)?.into()),
        })
    }
}

/// Asks for a member's vote.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Ballot {
    #[prost(message, required, tag = "1")]
    vote: VoteMessage,
    #[prost(message, optional, tag = "2")]
    last: Option<Position>,
    /// The leader has asked the candidate to take over.
    #[prost(bool, tag = "3")]
    transfer: bool,
}

impl From<VoteRequest<TypeConfig>> for Ballot {
    fn from(request: VoteRequest<TypeConfig>) -> Ballot {
        let VoteRequest { vote, last_log_id, leadership_transfer } = request;
        Ballot { vote: vote.into(), last: last_log_id.map(Position::from), transfer: leadership_transfer }
    }
}

impl From<Ballot> for VoteRequest<TypeConfig> {
    fn from(Ballot { vote, last, transfer }: Ballot) -> Self {
        VoteRequest { vote: vote.into(), last_log_id: last.map(LogId::from), leadership_transfer: transfer }
    }
}

/// The answer to a [`Ballot`].
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Voted {
    #[prost(message, required, tag = "1")]
    vote: VoteMessage,
    #[prost(bool, tag = "2")]
    granted: bool,
    #[prost(message, optional, tag = "3")]
    last: Option<Position>,
    /// The member's clock, milliseconds since 1970.
    #[prost(uint64, optional, tag = "4")]
    pub unix_ms: Option<u64>,
}

impl From<VoteResponse<TypeConfig>> for Voted {
    fn from(VoteResponse { vote, vote_granted, last_log_id }: VoteResponse<TypeConfig>) -> Voted {
        Voted {
            vote: vote.into(),
            granted: vote_granted,
            last: last_log_id.map(Position::from),
            unix_ms: Some(unix_ms()),
        }
    }
}

impl From<Voted> for VoteResponse<TypeConfig> {
    fn from(Voted { vote, granted, last, .. }: Voted) -> Self {
        VoteResponse { vote: vote.into(), vote_granted: granted, last_log_id: last.map(LogId::from) }
    }
}

/// A piece of the rows of a snapshot, which follows the message; an empty one asks how much the member has. Several snapshots of
/// one leader have different numbers.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Piece {
    #[prost(message, required, tag = "1")]
    pub vote: VoteMessage,
    #[prost(fixed64, tag = "2")]
    pub number: u64,
    /// What the rows hold, as in their row of the mark.
    #[prost(bytes = "vec", tag = "3")]
    pub mark: Vec<u8>,
    /// Bytes of all pieces.
    #[prost(uint64, tag = "4")]
    pub length: u64,
    /// Where this one begins.
    #[prost(uint64, tag = "5")]
    pub offset: u64,
}

/// How much of a snapshot a member has.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Held {
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// Its vote, once it has installed the snapshot or refused its leader.
    #[prost(message, optional, tag = "2")]
    pub vote: Option<VoteMessage>,
}

/// What became of commands. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Fate {
    /// Nobody has taken them, and nobody will unless they are proposed again.
    NotTaken = 0,
    /// They are committed.
    Committed = 1,
    /// They are in somebody's log, or were.
    Unknown = 2,
}

/// The answer to [`Kind::Propose`].
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Proposed {
    #[prost(enumeration = "Fate", tag = "1")]
    pub fate: i32,
}

/// The index up to which a read must see the log. `None` if the member that was asked does not lead.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ReadIndex {
    #[prost(uint64, optional, tag = "1")]
    pub index: Option<u64>,
}

/// Asks a member to call an election at once.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Handover {
    #[prost(message, required, tag = "1")]
    from: VoteMessage,
    #[prost(uint64, tag = "2")]
    to: u64,
    #[prost(message, optional, tag = "3")]
    last: Option<Position>,
}

impl From<TransferLeaderRequest<TypeConfig>> for Handover {
    fn from(request: TransferLeaderRequest<TypeConfig>) -> Handover {
        Handover {
            from: (*request.from_leader()).into(),
            to: *request.to_node_id(),
            last: request.last_log_id().copied().map(Position::from),
        }
    }
}

impl From<Handover> for TransferLeaderRequest<TypeConfig> {
    fn from(Handover { from, to, last }: Handover) -> Self {
        TransferLeaderRequest::new(from.into(), to, last.map(LogId::from))
    }
}

/// A set of voters.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Voters {
    #[prost(uint64, repeated, tag = "1")]
    pub members: Vec<u64>,
}

/// A member's state, which every other member polls.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PeerState {
    /// Its clock, milliseconds since 1970.
    #[prost(uint64, tag = "1")]
    pub unix_ms: u64,
    #[prost(message, required, tag = "2")]
    pub vote: VoteMessage,
    /// The end of its log.
    #[prost(message, optional, tag = "3")]
    pub last: Option<Position>,
    /// The voters by its log: two sets during a change.
    #[prost(message, repeated, tag = "4")]
    pub voters: Vec<Voters>,
    /// Its directory is known to be current.
    #[prost(bool, tag = "5")]
    pub confirmed: bool,
    /// Its disk and its clock work.
    #[prost(bool, tag = "6")]
    pub can_lead: bool,
    /// From the leader: the last committed index that each member has acknowledged as durable.
    #[prost(btree_map = "uint64, uint64", tag = "7")]
    pub acknowledged: BTreeMap<u64, u64>,
}

/// The sender's knowledge of the receiver, exchanged in the handshake. The receiver's directory is stale if it knows less.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Witness {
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
