//! Validates Raft messages from peers. openraft and apply assume these conditions, and panic or stop if they are
//! violated. Pure.

use std::io;

use engine::ids::Origin;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};

use crate::consensus::proposal::{FRAME_BYTES, MAX_ENTRY_BYTES, Proposal};
use crate::consensus::types::{LogId, Membership, Payload, TypeConfig, Vote};
use crate::state::command::{Command, CommandKind};

/// Terms and indexes stay below this bound, so that incrementing them cannot overflow.
const COUNTER_MAX: u64 = 1 << 62;

/// Returns an error with the message `violation` unless `holds`.
pub fn require(holds: bool, violation: &str) -> io::Result<()> {
    if holds { Ok(()) } else { Err(io::Error::new(io::ErrorKind::InvalidData, violation)) }
}

/// Checks a vote in a response.
pub fn term(vote: &Vote) -> io::Result<()> {
    require(vote.leader_id.term < COUNTER_MAX, "the term is out of range")
}

/// Checks the vote in a request from member `from` (a leader if `is_leader`, else a candidate), and a log id in that
/// request.
pub fn sender(from: u64, is_leader: bool, vote: &Vote, id: Option<LogId>) -> io::Result<()> {
    term(vote)?;
    require(vote.leader_id.node_id == from && vote.committed == is_leader, "the vote is not the sender's")?;
    let fits = |id: LogId| id.leader_id <= vote.leader_id && id.index < COUNTER_MAX;
    require(id.is_none_or(fits), "a log id is out of range")
}

/// Checks that a membership can form a quorum.
pub fn membership(membership: &Membership) -> io::Result<()> {
    let sets = membership.get_joint_config();
    require(!sets.is_empty() && sets.iter().all(|voters| !voters.is_empty()), "a membership has no voters")
}

/// Checks the entries that member `from` replicates.
pub fn append(from: u64, request: &AppendEntriesRequest<TypeConfig>) -> io::Result<()> {
    let mut last = request.prev_log_id;
    sender(from, true, &request.vote, last)?;
    for entry in &request.entries {
        let is_next = entry.log_id.index == last.map_or(0, |last| last.index + 1);
        require(is_next && Some(entry.log_id) > last, "the entries are not consecutive")?;
        last = Some(entry.log_id);
        match &entry.payload {
            Payload::Blank => {}
            Payload::Normal(proposal) => proposal.validate().map_err(io::Error::other)?,
            Payload::Membership(new) => membership(new)?,
        }
    }
    require(can_share_log(last, request.leader_commit), "the commit index contradicts the entries")?;
    sender(from, true, &request.vote, last.max(request.leader_commit))
}

/// Returns all log ids in a request.
pub fn ids(request: &AppendEntriesRequest<TypeConfig>) -> impl Iterator<Item = LogId> {
    request.entries.iter().map(|entry| entry.log_id).chain(request.prev_log_id).chain(request.leader_commit)
}

/// Facts about one leader's log, taken from its earlier requests.
#[derive(Clone, Copy, Default)]
pub struct Claims {
    /// The last entry up to which this node's log is known to equal the leader's.
    pub matched: Option<LogId>,
    /// The leader's latest committed entry.
    pub commit: Option<LogId>,
}

/// Checks that a leader contradicts neither its earlier requests nor the entries that it shares with this node, whose ids
/// `own` returns. openraft applies up to the commit id without checking that its log holds that entry.
pub fn consistent(
    request: &AppendEntriesRequest<TypeConfig>,
    claims: Claims,
    own: impl Fn(u64) -> Option<LogId>,
) -> io::Result<()> {
    let shared = claims.matched.max(request.prev_log_id.filter(|prev| own(prev.index) == Some(*prev)));
    let commit = claims.commit.max(request.leader_commit);
    let fits = |id: LogId| {
        let is_shared = shared.is_some_and(|shared| id.index <= shared.index);
        [claims.matched, claims.commit, commit].iter().all(|claimed| can_share_log(Some(id), *claimed))
            && (!is_shared || own(id.index).is_none_or(|own| own == id))
    };
    require(ids(request).chain(claims.commit).all(fits), "the leader contradicts its own log")
}

/// Returns whether two ids can be in the same log, where ids ascend with their indexes.
pub fn can_share_log(one: Option<LogId>, other: Option<LogId>) -> bool {
    one.zip(other).is_none_or(|(one, other)| one.cmp(&other) == one.index.cmp(&other.index))
}

/// Checks a follower's response to `request`.
pub fn append_reply(
    request: &AppendEntriesRequest<TypeConfig>,
    response: &AppendEntriesResponse<TypeConfig>,
) -> io::Result<()> {
    let is_possible = match response {
        AppendEntriesResponse::Success => true,
        AppendEntriesResponse::PartialSuccess(_) => false,
        AppendEntriesResponse::Conflict => request.prev_log_id.is_some(),
        AppendEntriesResponse::HigherVote(vote) => term(vote).is_ok() && *vote > request.vote,
    };
    require(is_possible, "the response is not valid for the append request")
}

/// Decodes and checks the commands that member `from` forwards to the leader.
pub fn forwarded(from: u64, entry: &[u8]) -> io::Result<Vec<Command>> {
    let commands = Proposal::from_bytes(entry.to_vec()).take_commands().map_err(io::Error::other)?.commands;
    let mut bytes = FRAME_BYTES;
    for command in &commands {
        require(command.is_known(), "a command is of an unknown kind")?;
        let origin = Origin::of(command.command_id.to_bytes());
        require(
            origin.is_none_or(|(origin, _)| u64::from(origin.node) == from),
            "a forwarded command originates from another node",
        )?;
        if let Some(CommandKind::StartIncarnation(start)) = &command.kind {
            require(u64::from(start.node) == from, "a forwarded command starts another node")?;
        }
        bytes += Proposal::bytes_of(command).map_err(io::Error::other)?;
    }
    require(bytes <= MAX_ENTRY_BYTES, "the forwarded commands exceed the entry size limit")?;
    Ok(commands)
}
