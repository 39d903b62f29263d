//! Fences a node off from Raft while its data directory may have lost a vote or a log entry.
//!
//! The [`freshness`](crate::consensus::recovery::freshness) table decides whether the directory can be
//! trusted. If the directory is stale, the process exits, and the node refuses to start again.
//!
//! A new or copied directory is *unconfirmed*: it may be stale, although nothing proves it. The node takes no part in
//! Raft until it has heard from enough voters to intersect every quorum that it may have been part of. The highest vote
//! and log entry among those voters are the node's [`Floor`], and the node acts as if it had cast that vote and held
//! that log. This follows the recovery protocol of Liskov and Cowling, "Viewstamped Replication Revisited", section
//! 4.3. The directory is confirmed once the node has applied its own *start*, the command that commits its new
//! incarnation.
//!
//! A node that *resynchronises* has discarded a damaged log or store. It is unconfirmed too, and its short log is not a
//! sign of staleness. Until its log has reached the floor, the log may list an earlier set of voters, so the node does
//! not campaign.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use engine::io::{Semaphore, timeout};

use crate::consensus::applier::OnFatal;
use crate::consensus::group::message::{PeerState, Voters};
use crate::consensus::recovery::freshness::incarnations::IncarnationLog;
use crate::consensus::recovery::freshness::{Cause, Evidence, Verdict, judge};
use crate::consensus::types::{LeaderId, LogId, Vote};
use crate::{Error, Result};

/// How long a stale node tries to record that it is stale.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);

/// The highest vote and the latest log entry that a node may have forgotten.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Floor {
    vote: Option<LeaderId>,
    log: Option<LogId>,
}

/// This node's permission to take part in Raft.
pub struct Fence {
    dir: PathBuf,
    incarnations: RefCell<IncarnationLog>,
    /// Serialises writes of the incarnation log.
    writing: Semaphore,
    /// `None` while the node is fenced off.
    floor: Cell<Option<Floor>>,
    /// The nonce of this incarnation, once its start is applied.
    started: Cell<Option<u64>>,
    /// Whether this incarnation began without the log that the node once had.
    resyncs: bool,
    /// Whether the node is resynchronising, and its log has not reached the floor yet.
    is_catching_up: Cell<bool>,
    /// False if the incarnation log was lost together with the Raft log. Apply then accepts this node's start without
    /// checking that the directory knows the previous start.
    knows_starts: bool,
    on_fatal: OnFatal,
}

fn disk_failed(error: &io::Error) -> Error {
    Error::Store(format!(
        "cannot access the incarnation log in the Raft directory: {error}"
    ))
}

impl Fence {
    /// Reads the incarnation log from the directory of the Raft log.
    ///
    /// # Errors
    /// Fails if the incarnation log cannot be read, or shows that the directory is stale.
    pub fn open(dir: PathBuf, resyncs: bool, on_fatal: OnFatal) -> Result<Fence> {
        let stored_incarnations =
            IncarnationLog::read(&dir).map_err(|error| disk_failed(&error))?;
        let verdict = judge(Evidence::Start {
            incarnations: stored_incarnations.as_ref(),
            resyncs,
        });
        if let Verdict::Stale(cause) = verdict {
            return Err(Error::stale(cause));
        }

        let mut incarnations = stored_incarnations.unwrap_or_default();
        incarnations.unconfirmed = verdict == Verdict::Unconfirmed;
        let knows_starts = !resyncs || incarnations.has_served();
        let is_catching_up = Cell::new(resyncs);
        let floor = Cell::new((!incarnations.unconfirmed).then(Floor::default));
        let incarnations = RefCell::new(incarnations);
        let writing = Semaphore::new(1);
        Ok(Fence {
            dir,
            incarnations,
            writing,
            floor,
            started: Cell::default(),
            resyncs,
            is_catching_up,
            knows_starts,
            on_fatal,
        })
    }

    /// Whether the incarnation log shows which incarnations ran on this directory.
    pub fn knows_starts(&self) -> bool {
        self.knows_starts
    }

    /// Whether the node is resynchronising, and its log has not reached the floor yet.
    pub fn is_catching_up(&self) -> bool {
        self.is_catching_up.get()
    }

    /// Records that the node's log ends with `last`. Returns whether the node has just caught up.
    pub fn note_log(&self, last: Option<LogId>) -> bool {
        if !self.allows_log(last) {
            return false;
        }
        self.is_catching_up.replace(false)
    }

    /// Returns the nonce of this incarnation; `None` until its start is applied.
    pub fn started(&self) -> Option<u64> {
        self.started.get()
    }

    /// Whether the directory is known to be current.
    pub fn is_confirmed(&self) -> bool {
        !self.incarnations.borrow().unconfirmed
    }

    /// Whether the node takes part in Raft.
    pub fn is_open(&self) -> bool {
        self.floor.get().is_some()
    }

    /// Opens the fence if `states`, which include this node's, are enough to determine a floor.
    pub fn try_open(&self, states: &BTreeMap<u64, PeerState>) {
        if !self.is_open() && self.incarnations.borrow().stale.is_empty() {
            self.floor.set(floor(states));
        }
    }

    /// Whether the node may follow, or vote for, the leader or candidate in `vote`.
    pub fn allows_vote(&self, vote: &Vote) -> bool {
        self.floor
            .get()
            .is_some_and(|floor| Some(vote.leader_id) >= floor.vote)
    }

    /// Whether the node may campaign for `vote`. The floor's own vote is excluded, because the node may already have
    /// been the leader under that vote.
    pub fn allows_campaign(&self, vote: &Vote) -> bool {
        self.floor
            .get()
            .is_some_and(|floor| Some(vote.leader_id) > floor.vote)
    }

    /// Whether the node may help to elect a candidate, itself included, whose log ends with `last`.
    pub fn allows_log(&self, last: Option<LogId>) -> bool {
        self.floor.get().is_some_and(|floor| last >= floor.log)
    }

    /// Whether this incarnation began without the log that the node once had.
    pub fn resyncs(&self) -> bool {
        self.resyncs
    }

    /// Returns the incarnation log; `None` if it was lost together with the Raft log, and so proves nothing.
    pub fn reliable_incarnations(&self) -> Option<IncarnationLog> {
        (self.knows_starts || self.is_confirmed()).then(|| self.incarnations.borrow().clone())
    }

    /// Durably records an incarnation whose start is about to be proposed. Returns the nonces of all recorded
    /// incarnations.
    pub async fn record_start(&self, nonce: u64) -> Result<Vec<u64>> {
        self.incarnations.borrow_mut().record(nonce, 0);
        self.save().await?;
        Ok(self.incarnations.borrow().nonces())
    }

    /// Durably records that the start was applied, which confirms the directory.
    pub async fn confirm(&self, nonce: u64, incarnation: u32) -> Result<()> {
        self.incarnations.borrow_mut().record(nonce, incarnation);
        self.incarnations.borrow_mut().unconfirmed = false;
        self.started.set(Some(nonce));
        self.save().await
    }

    /// Rewrites the incarnation log, which gives it a new file identity. An earlier copy of the directory is then still
    /// recognised as a copy if it is written over the directory in place, as by `cp -a backup/. data/`.
    pub async fn invalidate_copies(&self) -> Result<()> {
        self.save().await
    }

    /// Takes the node out of Raft, and records that its directory is stale. Returns the error for the operator.
    pub async fn mark_stale(&self, cause: Cause) -> Error {
        self.floor.set(None);
        self.incarnations.borrow_mut().stale = cause.to_string();

        let saved = timeout(RECORD_TIMEOUT, self.save()).await;
        if let Err(error) =
            saved.unwrap_or_else(|_| Err(disk_failed(&io::ErrorKind::TimedOut.into())))
        {
            tracing::error!("cannot record that the data directory is stale: {error}");
        }

        Error::stale(cause)
    }

    /// Marks the directory as stale, and terminates the process.
    pub async fn stop_as_stale(&self, cause: Cause) -> io::Error {
        let error = self.mark_stale(cause).await;
        (self.on_fatal)(&error.to_string());
        io::Error::other(error)
    }

    /// Terminates the process with `error`, unless this incarnation's start has been applied. Once the start is
    /// applied, the cluster's generation cannot rise above the generation that this node supports, so only a faulty
    /// peer can send data that is too new.
    pub fn stop_unless_started(&self, error: &Error) {
        if self.started().is_none() {
            (self.on_fatal)(&error.to_string());
        }
    }

    async fn save(&self) -> Result<()> {
        let _permit = self.writing.acquire(1).await;
        let incarnations = self.incarnations.borrow().clone();
        incarnations
            .write(&self.dir)
            .await
            .map_err(|error| disk_failed(&error))
    }
}

/// Returns the floor of an unconfirmed node. Returns `None` until either all voters have responded, or enough confirmed
/// voters to intersect every quorum.
fn floor(states: &BTreeMap<u64, PeerState>) -> Option<Floor> {
    // Ignore nodes that are resynchronising: they cannot report the votes and entries they lost.
    let states: BTreeMap<&u64, &PeerState> = states
        .iter()
        .filter(|(_, state)| !state.is_catching_up)
        .collect();

    // Take the set of voters from the member with the latest log.
    let latest = states
        .values()
        .max_by_key(|state| state.last.map(LogId::from))?;
    let have_enough_responded = latest.voters.iter().all(|Voters { members }| {
        let responses = members.iter().filter_map(|voter| states.get(voter));
        let confirmed = responses.clone().filter(|state| state.confirmed).count();
        confirmed >= members.len().div_ceil(2) || responses.count() == members.len()
    });
    if latest.voters.is_empty() || !have_enough_responded {
        return None;
    }

    // Take the floor from the voters only. An entry that only learners have was never committed, and it is possible
    // that no candidate has it.
    let voters = latest
        .voters
        .iter()
        .flat_map(|set| &set.members)
        .filter_map(|voter| states.get(voter));
    Some(Floor {
        vote: voters
            .clone()
            .map(|state| Vote::from(state.vote).leader_id)
            .max(),
        log: voters.filter_map(|state| state.last.map(LogId::from)).max(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::types::log_id;

    /// Returns the floor's log index. Members 1, 2, … are given as (last index, number of voters, confirmed).
    fn floor_of(members: &[(u64, u64, bool)]) -> Option<u64> {
        let state = |&(index, voters, confirmed): &(u64, u64, bool)| PeerState {
            last: Some(log_id(1, 1, index).into()),
            voters: vec![Voters {
                members: (1..=voters).collect(),
            }],
            confirmed,
            ..PeerState::default()
        };
        floor(&(1..).zip(members.iter().map(state)).collect()).map(|floor| floor.log.unwrap().index)
    }

    #[test]
    fn a_copy_waits_for_voters_that_intersect_every_quorum() {
        assert_eq!(floor_of(&[(5, 1, false)]), Some(5), "a single node");
        assert_eq!(
            floor_of(&[(5, 3, false), (5, 3, true)]),
            None,
            "the third may have more"
        );
        assert_eq!(
            floor_of(&[(5, 3, false), (5, 3, true), (9, 3, true)]),
            Some(9)
        );
        assert_eq!(
            floor_of(&[(5, 3, false), (6, 3, false), (5, 3, false)]),
            Some(6),
            "all were copied"
        );
        assert_eq!(
            floor_of(&[(5, 3, false), (5, 3, true), (9, 5, true)]),
            None,
            "the cluster has grown"
        );
        assert_eq!(
            floor_of(&[(5, 5, false), (5, 5, true), (9, 5, true), (7, 5, true)]),
            Some(9)
        );
        assert_eq!(
            floor_of(&[(5, 5, false), (5, 5, false), (9, 5, true), (7, 5, true)]),
            None
        );
    }

    #[test]
    fn a_node_that_resynchronises_trusts_neither_its_own_log_nor_another_such_node() {
        let state = |voters, is_catching_up: bool| PeerState {
            last: Some(log_id(1, 1, voters).into()),
            voters: vec![Voters {
                members: (1..=voters).collect(),
            }],
            confirmed: !is_catching_up,
            is_catching_up,
            ..PeerState::default()
        };
        let opens =
            |states: &[PeerState]| floor(&(1..).zip(states.iter().cloned()).collect()).is_some();
        assert!(
            !opens(&[state(1, true)]),
            "the founder has replayed only the time when it was alone"
        );
        assert!(
            !opens(&[state(3, true), state(3, true), state(3, false)]),
            "those two were a quorum"
        );
        assert!(opens(&[state(1, true), state(3, false), state(3, false)]));
    }
}
