//! Validates Raft messages from peers. openraft and apply assume the conditions that are checked here, and would panic
//! or stop if they were violated. This module does no I/O.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::RangeInclusive;

use engine::ids::Origin;
use openraft::raft::{AppendEntriesRequest, AppendError};

use crate::consensus::proposal::{Commands, Proposal, generation_of};
use crate::consensus::types::{
    AppendResult, LeaderId, LogId, Membership, Payload, TypeConfig, Vote,
};
use crate::state::command::CommandKind;

/// Terms and indexes stay below this bound, so that incrementing them cannot overflow.
const COUNTER_MAX: u64 = 1 << 62;
/// The number of leaders whose entries [`Claims`] remembers.
const CLAIMED_LEADERS_MAX: usize = 256;

/// Returns an error with the message `violation` if `holds` is false.
pub fn require(holds: bool, violation: &str) -> io::Result<()> {
    if holds {
        Ok(())
    } else {
        Err(io::Error::new(io::ErrorKind::InvalidData, violation))
    }
}

/// Checks a vote in a response.
pub fn term(vote: &Vote) -> io::Result<()> {
    require(
        vote.leader_id.term < COUNTER_MAX,
        "the term is out of range",
    )
}

/// The role in which a member sends a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SenderRole {
    Leader,
    Candidate,
}

/// Checks the vote in a request from member `from`, and a log id in that request.
pub fn sender(from: u64, role: SenderRole, vote: &Vote, id: Option<LogId>) -> io::Result<()> {
    term(vote)?;
    // Only a leader's vote has been granted by a quorum.
    let is_leader = role == SenderRole::Leader;
    require(
        vote.leader_id.node_id == from && vote.committed == is_leader,
        "the vote is not the sender's",
    )?;

    let is_in_range = id.is_none_or(|id| id.leader_id <= vote.leader_id && id.index < COUNTER_MAX);
    require(is_in_range, "a log id is out of range")
}

/// Checks that a membership can form a quorum.
pub fn membership(membership: &Membership) -> io::Result<()> {
    let sets = membership.get_joint_config();
    require(
        !sets.is_empty() && sets.iter().all(|voters| !voters.is_empty()),
        "a membership has no voters",
    )
}

/// Checks the entries that member `from` replicates.
pub fn append(from: u64, request: &AppendEntriesRequest<TypeConfig>) -> io::Result<()> {
    let mut last = request.prev_log_id;
    sender(from, SenderRole::Leader, &request.vote, last)?;

    for entry in &request.entries {
        let is_next = entry.log_id.index == last.map_or(0, |last| last.index + 1);
        require(
            is_next && Some(entry.log_id) > last,
            "the entries are not consecutive",
        )?;
        last = Some(entry.log_id);
        match &entry.payload {
            Payload::Blank => {}
            Payload::Normal(proposal) => proposal.validate().map_err(io::Error::other)?,
            Payload::Membership(new) => membership(new)?,
        }
    }

    require(
        can_share_log(last, request.leader_commit),
        "the commit index contradicts the entries",
    )?;
    let highest = last.max(request.leader_commit);
    sender(from, SenderRole::Leader, &request.vote, highest)
}

/// Returns all log ids in a request.
pub fn ids(request: &AppendEntriesRequest<TypeConfig>) -> impl Iterator<Item = LogId> {
    request
        .entries
        .iter()
        .map(|entry| entry.log_id)
        .chain(request.prev_log_id)
        .chain(request.leader_commit)
}

/// The claims that one leader's requests have made about its log.
///
/// A request is recorded before Raft handles it. The checks of the next request therefore do not depend on whether the
/// earlier request has been answered, is still waiting for the disk, or was cancelled.
#[derive(Default)]
pub struct Claims {
    /// The lowest and the highest index that was claimed for the entries of each leader.
    indexes: BTreeMap<LeaderId, RangeInclusive<u64>>,
    /// The last entry up to which this node's log is known to equal the leader's.
    shared: Option<LogId>,
    /// The leader's latest committed entry.
    commit: Option<LogId>,
}

impl Claims {
    /// Records a request. Fails if the request contradicts the leader's earlier requests, or an entry that the leader
    /// shares with this node. `local_id_at` returns the id at an index of this node's log.
    ///
    /// This check is needed because openraft applies entries up to the commit id without checking that its log contains
    /// that entry.
    pub fn add(
        &mut self,
        request: &AppendEntriesRequest<TypeConfig>,
        local_id_at: impl Fn(u64) -> Option<LogId>,
    ) -> io::Result<()> {
        const CONTRADICTION: &str = "the leader contradicts its own log";

        let mut shared = self.shared;
        if let Some(previous) = request.prev_log_id
            && local_id_at(previous.index) == Some(previous)
        {
            shared = shared.max(Some(previous));
        }

        for id in ids(request).chain(self.commit) {
            let is_shared = shared.is_some_and(|shared| id.index <= shared.index);
            require(
                !is_shared || local_id_at(id.index).is_none_or(|local_id| local_id == id),
                CONTRADICTION,
            )?;
            require(self.insert(id), CONTRADICTION)?;
        }

        self.shared = shared;
        self.commit = self.commit.max(request.leader_commit);
        Ok(())
    }

    /// Returns the claims about committed entries, which the next leader must not contradict
    /// either.
    pub fn inherited(&self) -> Claims {
        let mut indexes = BTreeMap::new();
        if let Some(commit) = self.commit {
            for (leader, claimed) in self.indexes.range(..=commit.leader_id) {
                indexes.insert(*leader, *claimed.start()..=commit.index.min(*claimed.end()));
            }
        }
        Claims {
            indexes,
            shared: None,
            commit: self.commit,
        }
    }

    /// Records that Raft has accepted the leader's entries up to `last`.
    pub fn accepted(&mut self, last: Option<LogId>) {
        self.shared = self.shared.max(last);
    }

    /// Adds an id. Returns false if that id cannot be in the same log as the ids added before.
    fn insert(&mut self, id: LogId) -> bool {
        let earlier = self.indexes.range(..id.leader_id).next_back();
        let later = self
            .indexes
            .range((Excluded(id.leader_id), Unbounded))
            .next();
        if earlier.is_some_and(|(_, indexes)| *indexes.end() >= id.index)
            || later.is_some_and(|(_, indexes)| *indexes.start() <= id.index)
        {
            return false;
        }

        let indexes = self
            .indexes
            .entry(id.leader_id)
            .or_insert(id.index..=id.index);
        *indexes = id.index.min(*indexes.start())..=id.index.max(*indexes.end());
        if self.indexes.len() > CLAIMED_LEADERS_MAX {
            self.indexes.pop_first();
        }
        true
    }
}

/// Returns whether two ids can be in the same log. Within one log, ids ascend with their indexes.
pub fn can_share_log(one: Option<LogId>, other: Option<LogId>) -> bool {
    one.zip(other)
        .is_none_or(|(one, other)| one.cmp(&other) == one.index.cmp(&other.index))
}

/// Checks a follower's response to `request`.
pub fn append_reply(
    request: &AppendEntriesRequest<TypeConfig>,
    result: &AppendResult,
) -> io::Result<()> {
    let is_possible = match result {
        Ok(_) | Err(AppendError::Conflict { .. }) => true,
        Err(AppendError::HigherVote(vote)) => term(vote).is_ok() && *vote > request.vote,
    };
    require(
        is_possible,
        "the response is not valid for the append request",
    )
}

/// Checks an entry that member `from` forwards to the leader. The entry's bytes are then appended to the log unchanged.
pub fn forwarded(from: u64, proposal: &Proposal) -> io::Result<()> {
    proposal
        .inspect(|entry| forwarded_commands(from, entry))
        .map_err(io::Error::other)??;
    require(
        proposal.can_be_stamped(),
        "a forwarded entry is too large, or of an earlier version",
    )
}

fn forwarded_commands(from: u64, entry: &Commands) -> io::Result<()> {
    require(entry.stamp.is_none(), "a forwarded entry has a stamp")?;
    require(
        entry.generation >= generation_of(entry.commands.iter()),
        "a forwarded entry understates its generation",
    )?;

    for command in &entry.commands {
        require(command.is_known(), "a command is of an unknown kind")?;
        let origin = Origin::of(command.command_id.to_bytes());
        require(
            origin.is_none_or(|(origin, _)| u64::from(origin.node) == from),
            "a forwarded command originates from another node",
        )?;
        if let Some(CommandKind::StartIncarnation(start)) = &command.kind {
            require(
                u64::from(start.node) == from,
                "a forwarded command starts an incarnation of another node",
            )?;
        }
    }
    Ok(())
}
