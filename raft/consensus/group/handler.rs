//! Handles the Raft messages of other members. Every message is validated first, and every wait has a deadline.

use std::cell::{Cell, RefCell};
use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use engine::io::{Instant, now, spawn_worker, timeout};
use engine::transport::link::Message;
use engine::transport::wire::{self, Fault};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest, VoteResponse};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};

use super::message::{
    Append, Appended, Ballot, Handover, Held, Kind, Piece, Proposed, ReadIndex, Voted, Witness,
};
use super::network::{RPC_TIMEOUT, SNAPSHOT_TIMEOUT, decode, message};
use super::transfer::Incoming;
use super::validate::Claims;
use super::{Line, Monitor, validate};
use crate::consensus::applier::Mark;
use crate::consensus::digest;
use crate::consensus::proposal::Proposal;
use crate::consensus::state_machine::SnapshotData;
use crate::consensus::types::{LogId, TypeConfig, Vote};
use crate::metadata::reads::Readers;
use crate::state::{read, snapshot};

/// A member that has just started withholds its vote for this long: a leader's read lease may rest on its previous process.
const VOTES_AFTER: Duration = Duration::from_secs(1);

/// A new or copied directory that no known member has confirmed for this long believes a stranger who calls it stale: the
/// members that it knows may all have been replaced.
const MEMBERS_WAIT: Duration = Duration::from_secs(20);

/// Answers the requests of other members.
#[derive(Clone)]
pub struct Answers(Rc<Inner>);

struct Inner {
    line: Line,
    monitor: Rc<Monitor>,
    readers: Readers,
    started: Instant,
    /// The latest entry that a successful append has committed here.
    committed: Cell<Option<LogId>>,
    /// The leader of the latest append, and its claims so far.
    claims: Cell<Option<(Vote, Claims)>>,
    /// Where a snapshot is collected.
    folder: PathBuf,
    incoming: RefCell<Option<Incoming>>,
}

impl Answers {
    /// Answers for this node, whose process has just started.
    pub(crate) fn new(line: Line, monitor: Rc<Monitor>, readers: Readers, folder: PathBuf) -> Answers {
        Answers(Rc::new(Inner {
            line,
            monitor,
            readers,
            started: now(),
            committed: Cell::default(),
            claims: Cell::default(),
            folder,
            incoming: RefCell::default(),
        }))
    }

    /// This node's knowledge of a member, for the handshake with that member.
    ///
    /// # Errors
    /// The store can't be read.
    pub async fn witness(&self, member: u16) -> io::Result<Witness> {
        let rows = self.0.readers.read(move |view| Ok((read::process(view, member)?, Mark::read(view)?)));
        let (_, (process, mark)) = rows.await.map_err(io::Error::other)?;
        let process = process.unwrap_or_default();
        Ok(Witness {
            incarnation: process.incarnation,
            nonce: process.nonce,
            acknowledged: self.0.monitor.acknowledged(member.into()),
            membership: mark.membership.log_id().map_or(0, |id| id.index),
        })
    }

    /// Compares a peer's knowledge of this node with the data directory. Call it before any other message of the peer.
    /// `is_member` says whether this node knows the peer.
    ///
    /// # Errors
    /// The directory is stale; the process ends then. Or the peer calls it stale, and is not believed.
    pub async fn check_witness(&self, witness: &Witness, is_member: bool) -> io::Result<()> {
        let Inner { line, monitor, .. } = &*self.0;
        let fence = &line.shared.fence;
        let log_index = monitor.last_log().map_or(0, |id| id.index).max(line.shared.progress.applied());
        let membership = line.group.metrics().borrow_watched().membership_config.log_id().map(|id| id.index);
        // No membership is committed without the only voter.
        let has_grown = line.is_only_voter() && membership < Some(witness.membership);
        let outgrown = || has_grown.then(|| "it is a copy from before the cluster grew".to_owned());
        let Some(cause) = fence.staleness(witness, log_index).or_else(outgrown) else { return Ok(()) };
        // The peer may have joined after a backup from which all members were restored. If the peer is right, the members tell.
        let may_hear_members = fence.is_open() || self.0.started.elapsed() < MEMBERS_WAIT;
        if !is_member && !line.is_only_voter() && may_hear_members {
            return Err(io::Error::other(
                "the caller is no member here, and knows a later state of this node: either this node's directory is stale, or the \
                 cluster was restored from a backup; then empty the caller's data directory",
            ));
        }
        // One faulty peer must not stop the cluster.
        if !line.is_only_voter()
            && self.is_current()
            && fence.started() == Some(self.witness(line.id as u16).await?.nonce)
        {
            return Err(io::Error::other(
                "the peer calls this node stale, but the quorum knows it as current",
            ));
        }
        Err(fence.stop_as_stale(&cause).await)
    }

    /// Whether this node has recently caught up with a leader, and so knows the members.
    pub fn is_current(&self) -> bool {
        self.0.monitor.unavailable().is_none()
    }

    /// Answers a message of member `from`.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if this node takes no part in Raft now. Otherwise the message is invalid, or timed out.
    pub async fn answer(&self, from: u16, request: Message) -> io::Result<Message> {
        let kind = wire::kind(request.kind)?;
        self.0.line.shared.alone.store(false, Ordering::Release);
        let limit = if kind == Kind::Snapshot { SNAPSHOT_TIMEOUT } else { RPC_TIMEOUT };
        let response = timeout(limit, self.dispatch(from.into(), kind, &request.body, &request.bulk)).await;
        response.map_err(|_| io::ErrorKind::TimedOut)?
    }

    async fn dispatch(&self, from: u64, kind: Kind, body: &[u8], bulk: &[u8]) -> io::Result<Message> {
        let line = &self.0.line;
        Ok(match kind {
            Kind::Append => message(
                Kind::Appended,
                &self.append(from, decode::<Append>(body)?.decode_with(bulk)?).await?,
                &[],
            ),
            Kind::Vote | Kind::PreVote => {
                message(Kind::Voted, &self.vote(from, kind, decode::<Ballot>(body)?.into()).await?, &[])
            }
            Kind::Snapshot => {
                message(Kind::Held, &Box::pin(self.take_piece(from, decode(body)?, bulk)).await?, &[])
            }
            Kind::Propose => {
                let proposal = Proposal::of(0, validate::forwarded(from, bulk)?);
                let fate = line.begin_here(from, &proposal).await.await;
                message(Kind::Proposed, &Proposed { fate: fate.into() }, &[])
            }
            Kind::Read => message(Kind::ReadIndex, &ReadIndex { index: line.read_index_here().await }, &[]),
            Kind::Transfer => {
                let request: TransferLeaderRequest<TypeConfig> = decode::<Handover>(body)?.into();
                validate::sender(from, true, request.from_leader(), request.last_log_id().copied())?;
                self.check_leader(request.from_leader(), []).await?;
                let result =
                    line.group.handle_transfer_leader(request).await.map_err(|error| ended(&error))?;
                result.map_err(|error| io::Error::other(error.to_string()))?;
                message(Kind::Transferred, &(), &[])
            }
            Kind::Probe => message(Kind::PeerState, &self.0.monitor.state(), &[]),
            kind => return Err(Fault::Kind(kind as u16).into()),
        })
    }

    /// Checks that this node may follow a leader whose log holds `ids`. Ends the process if the leader is current and its log
    /// contradicts an entry that this node knows as committed.
    async fn check_leader(&self, vote: &Vote, ids: impl IntoIterator<Item = LogId>) -> io::Result<()> {
        let Line { id, shared, .. } = &self.0.line;
        validate::require(vote.leader_id.node_id != *id, "the sender claims to be this node")?;
        if !shared.fence.allows_vote(vote) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let committed = self.0.monitor.committed_before(vote, self.0.committed.get());
        match ids.into_iter().find(|id| !validate::are_of_one_log(Some(*id), committed)) {
            Some(id) => Err(Box::pin(shared.fence.stop_as_stale(&digest::diverged(id.index))).await),
            None => Ok(()),
        }
    }

    async fn append(&self, from: u64, request: AppendEntriesRequest<TypeConfig>) -> io::Result<Appended> {
        validate::append(from, &request)?;
        let (vote, commit) = (request.vote, request.leader_commit);
        self.check_leader(&vote, validate::ids(&request)).await?;
        let claims = || {
            self.0
                .claims
                .get()
                .filter(|(leader, _)| *leader == vote)
                .map(|(_, claims)| claims)
                .unwrap_or_default()
        };
        validate::consistent(&request, claims(), |index| self.0.monitor.id_at(index))?;
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        let response = self.0.line.group.append_entries(request).await.map_err(|error| ended(&error))?;
        let matched = last.filter(|_| response.is_success());
        self.0.committed.set(self.0.committed.get().max(matched.min(commit)));
        if self.0.claims.get().is_none_or(|(leader, _)| leader <= vote) {
            let before = claims();
            let claims = Claims { matched: before.matched.max(matched), commit: before.commit.max(commit) };
            self.0.claims.set(Some((vote, claims)));
        }
        Ok(response.into())
    }

    async fn vote(&self, from: u64, kind: Kind, request: VoteRequest<TypeConfig>) -> io::Result<Voted> {
        let Line { id, group, shared } = &self.0.line;
        validate::require(from != *id, "the sender claims to be this node")?;
        validate::sender(from, false, &request.vote, request.last_log_id)?;
        let mut is_early = !request.leadership_transfer && self.0.started.elapsed() < VOTES_AFTER;
        if engine::canary!("vote-right-after-a-restart") {
            is_early = false;
        }
        engine::reach!("vote-withheld-after-a-restart", is_early);
        // A pre-vote binds no one, and lets a candidate raise its term above the floor.
        let is_allowed = kind == Kind::PreVote || shared.fence.allows_vote(&request.vote);
        if is_early || !is_allowed || !shared.fence.allows_log(request.last_log_id) {
            let vote = group.metrics().borrow_watched().vote;
            return Ok(VoteResponse::new(vote, None, false).into());
        }
        let voted = match kind {
            Kind::PreVote => group.pre_vote(request).await,
            _ => group.vote(request).await,
        };
        voted.map(Voted::from).map_err(|error| ended(&error))
    }

    /// Adds a piece to the snapshot that it belongs to, and installs the snapshot if it is complete.
    async fn take_piece(&self, from: u64, piece: Piece, bytes: &[u8]) -> io::Result<Held> {
        let vote = Vote::from(piece.vote);
        validate::sender(from, true, &vote, None)?;
        self.check_leader(&vote, []).await?;
        let known = self.0.incoming.take().filter(|incoming| incoming.is_of(&piece));
        let mut incoming = match known {
            Some(incoming) => incoming,
            None => Incoming::begin(&piece, &self.0.folder).await?,
        };
        let held = incoming.take(&piece, bytes).await?;
        let Some((mark, rows)) = incoming.complete() else {
            *self.0.incoming.borrow_mut() = Some(incoming);
            return Ok(held);
        };
        validate::sender(from, true, &vote, mark.last)?;
        validate::membership(mark.membership.membership())?;
        validate::require(
            *mark.membership.log_id() <= mark.last,
            "the membership is later than the snapshot",
        )?;
        validate::require(verify(Box::new(rows.clone())).await? == mark, "the snapshot has another mark")?;
        self.check_leader(&vote, mark.last).await?;
        engine::reach!("snapshot-received");
        tracing::info!("installing a metadata snapshot of {} bytes from member {from}", held.bytes);
        let meta = SnapshotMetaOf::<TypeConfig> { last_log_id: mark.last, last_membership: mark.membership };
        let snapshot =
            SnapshotOf::<TypeConfig, SnapshotData> { meta, snapshot: SnapshotData::received(Box::new(rows)) };
        let group = &self.0.line.group;
        let installed = group.install_full_snapshot(vote, snapshot).await.map_err(|error| ended(&error))?;
        Ok(Held { vote: Some(installed.vote.into()), ..held })
    }
}

/// Verifies a received snapshot on another thread. Damage that is found during the installation ends the node.
async fn verify(mut rows: snapshot::Source) -> io::Result<Mark> {
    let (reply, result) = tokio::sync::oneshot::channel();
    spawn_worker("verify", async move || drop(reply.send(snapshot::verify(&mut rows))))?;
    result.await.map_err(io::Error::other)?.map_err(io::Error::other)
}

fn ended(error: &dyn std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::WouldBlock, error.to_string())
}

#[cfg(test)]
mod tests;
