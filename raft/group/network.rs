//! Questions from one member of the group to another, and the answers.
//!
//! Left to others: how members are reached ([`Peers`]), and that a message comes from a member.

use std::cell::RefCell;
use std::future::Future;
use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use engine::buf::Buf;
use engine::io::{Instant, now, sleep, timeout, unix_ms};
use engine::limits::LINK_BULK_BYTES;
use engine::peer::link::Message;
use engine::peer::wire::{self, Fault};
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
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::{BasicNode, OptionalSend, RaftNetworkFactory, RaftNetworkV2};

use super::message::{
    Append, Appended, Ballot, Fate, Handover, Held, Kind, Piece, Proposed, ReadIndex, Voted,
};
use super::transfer::{Incoming, Outbox};
use crate::node::Group;
use crate::proposal::Proposal;
use crate::state_machine::SnapshotData;
use crate::types::{TypeConfig, Vote};
use crate::wal::record::{MAX_PAYLOAD_BYTES, entry_bytes};
use crate::{Error, Result};

// Entries that do not fit one message follow in the next.
const _: () = assert!(MAX_PAYLOAD_BYTES <= LINK_BULK_BYTES);
/// A leader that a quorum answered this recently is certainly still the leader: others wait twice as long for it before
/// they call an election, and clocks do not differ that much in speed.
const READ_LEASE: Duration = Duration::from_millis(500);
/// A member that has just started votes for nobody for so long. It may have answered the leader before, who counts on it.
const VOTES_AFTER: Duration = Duration::from_secs(1);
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

    /// Records the address of a member.
    fn locate(&self, member: u64, address: &str);
}

fn message(kind: Kind, body: &impl prost::Message, bytes: &[u8]) -> Message {
    let mut bulk = if bytes.is_empty() { Buf::empty() } else { Buf::with_capacity(bytes.len()) };
    bulk.extend_from_slice(bytes);
    Message { kind: kind as u16, body: body.encode_to_vec(), bulk }
}

async fn ask<A: prost::Message + Default>(
    peers: &dyn Peers,
    member: u64,
    question: Message,
    expected: Kind,
) -> io::Result<A> {
    let answer = peers.ask(member, question).await?;
    if answer.kind != expected as u16 {
        return Err(Fault::Kind(answer.kind).into());
    }
    Ok(decode(&answer.body)?)
}

fn decode<M: prost::Message + Default>(body: &[u8]) -> Result<M, Fault> {
    M::decode(body).map_err(|_| Fault::Body)
}

/// How openraft reaches the members.
pub struct Network {
    /// The other members.
    pub peers: Rc<dyn Peers>,
    /// What is sent to members that need a snapshot.
    pub outbox: Outbox,
    /// Cleared before the first message to another member.
    pub alone: Arc<AtomicBool>,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Member;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Member {
        self.alone.store(false, Ordering::Release);
        self.peers.locate(target, &node.addr);
        Member { number: target, peers: self.peers.clone(), outbox: self.outbox.clone() }
    }
}

/// Another member.
pub struct Member {
    number: u64,
    peers: Rc<dyn Peers>,
    outbox: Outbox,
}

impl Member {
    async fn ask<A: prost::Message + Default>(
        &self,
        question: Message,
        expected: Kind,
    ) -> Result<A, RPCError<TypeConfig>> {
        let answer = ask(&*self.peers, self.number, question, expected).await;
        answer.map_err(|error| unreachable(&error))
    }

    /// Sends what the member lacks of a snapshot; returns its vote once it has installed it.
    async fn send_snapshot(&self, vote: Vote, last: Option<crate::types::LogId>) -> io::Result<Vote> {
        let rows = self.outbox.rows(last).await?;
        if rows.last().is_some_and(|last| last.leader_id > vote.leader_id) {
            return Err(io::Error::other("another leader has written to this node's rows"));
        }
        let mut offset = None;
        loop {
            let (piece, bytes) = rows.piece(vote, offset).await?;
            let piece = message(Kind::Snapshot, &piece, &bytes);
            let held: Held = ask(&*self.peers, self.number, piece, Kind::Held).await?;
            if let Some(vote) = held.vote {
                return Ok(vote.into());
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
        let fits = |entry: &&crate::types::Entry| {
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
        let voted: Voted = self.ask(message(Kind::Vote, &Ballot::from(request), &[]), Kind::Voted).await?;
        Ok(voted.into())
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let voted: Voted = self.ask(message(Kind::PreVote, &Ballot::from(request), &[]), Kind::Voted).await?;
        Ok(voted.into())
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

/// Answers the questions of other members.
#[derive(Clone)]
pub struct Answers(Rc<Answering>);

struct Answering {
    line: Line,
    started: Instant,
    alone: Arc<AtomicBool>,
    /// Where a snapshot is collected.
    folder: PathBuf,
    incoming: RefCell<Option<Incoming>>,
}

impl Answers {
    /// Answers for this node, whose process has just started.
    pub(crate) fn new(line: Line, alone: Arc<AtomicBool>, folder: PathBuf) -> Answers {
        let incoming = RefCell::default();
        Answers(Rc::new(Answering { line, started: now(), alone, folder, incoming }))
    }

    /// Answers a member's message.
    ///
    /// # Errors
    /// It can't be read, or this node's group has ended.
    pub async fn answer(&self, question: Message) -> io::Result<Message> {
        let Message { kind, body, bulk } = question;
        let body = &body[..];
        let group = &self.0.line.group;
        self.0.alone.store(false, Ordering::Release);
        match wire::kind(kind)? {
            Kind::Append => {
                let request = decode::<Append>(body)?.decode_with(&bulk)?;
                let response = group.append_entries(request).await.map_err(|error| ended(&error))?;
                Ok(message(Kind::Appended, &Appended::from(response), &[]))
            }
            kind @ (Kind::Vote | Kind::PreVote) => {
                Ok(message(Kind::Voted, &self.vote(kind, decode::<Ballot>(body)?.into()).await?, &[]))
            }
            Kind::Snapshot => Ok(message(Kind::Held, &self.take_piece(decode(body)?, &bulk).await?, &[])),
            Kind::Propose => {
                let commands =
                    Proposal::from_bytes(bulk.to_vec()).take_commands().map_err(|_| Fault::Body)?;
                let fate = self.0.line.begin_here(Proposal::of(unix_ms(), commands.commands)).await.await;
                Ok(message(Kind::Proposed, &Proposed { fate: fate.into() }, &[]))
            }
            Kind::Read => {
                let index = self.0.line.read_index_here().await;
                Ok(message(Kind::ReadIndex, &ReadIndex { index }, &[]))
            }
            Kind::Transfer => {
                let request = decode::<Handover>(body)?.into();
                // If it refuses, the leader leads on.
                let _ = group.handle_transfer_leader(request).await.map_err(|error| ended(&error))?;
                Ok(message(Kind::Transferred, &(), &[]))
            }
            kind => Err(Fault::Kind(kind as u16).into()),
        }
    }

    async fn vote(&self, kind: Kind, request: VoteRequest<TypeConfig>) -> io::Result<Voted> {
        let group = &self.0.line.group;
        let early = !request.leadership_transfer && self.0.started.elapsed() < VOTES_AFTER;
        if early && !engine::canary!("vote-right-after-a-restart") {
            engine::reach!("vote-withheld-after-a-restart");
            let vote = group.metrics().borrow_watched().vote;
            return Ok(VoteResponse::new(vote, None, false).into());
        }
        let voted = match kind {
            Kind::PreVote => group.pre_vote(request).await,
            _ => group.vote(request).await,
        };
        voted.map(Voted::from).map_err(|error| ended(&error))
    }

    /// Adds a piece to the snapshot that it belongs to, and installs that if it is complete.
    async fn take_piece(&self, piece: Piece, bytes: &[u8]) -> io::Result<Held> {
        let vote = Vote::from(piece.vote);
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
        if mark.last.is_some_and(|last| last.leader_id > vote.leader_id) {
            return Err(Fault::Body.into());
        }
        engine::reach!("snapshot-received");
        let meta = SnapshotMetaOf::<TypeConfig> { last_log_id: mark.last, last_membership: mark.membership };
        let snapshot =
            SnapshotOf::<TypeConfig, SnapshotData> { meta, snapshot: SnapshotData::received(Box::new(rows)) };
        let group = &self.0.line.group;
        let installed = group.install_full_snapshot(vote, snapshot).await.map_err(|error| ended(&error))?;
        Ok(Held { vote: Some(installed.vote.into()), ..held })
    }
}

fn ended(error: &dyn std::fmt::Display) -> io::Error {
    io::Error::other(error.to_string())
}

/// Has another member propose an entry.
async fn forward(peers: &dyn Peers, leader: u64, proposal: &Proposal) -> Fate {
    engine::reach!("commands-forwarded");
    match ask(peers, leader, message(Kind::Propose, &(), proposal.bytes()), Kind::Proposed).await {
        Ok(Proposed { fate }) => Fate::try_from(fate).unwrap_or(Fate::Unknown),
        Err(error) if error.kind() == io::ErrorKind::NotConnected => Fate::NotTaken,
        Err(_) => Fate::Unknown,
    }
}

/// The way to the group's leader, wherever it is.
#[derive(Clone)]
pub struct Line {
    /// This node's number.
    pub id: u64,
    /// This node's part of the group.
    pub group: Group,
    /// The other members.
    pub peers: Rc<dyn Peers>,
}

impl Line {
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
            Some(leader) if leader != self.id => {
                let peers = self.peers.clone();
                Box::pin(async move { forward(&*peers, leader, &proposal).await })
            }
            _ => self.begin_here(proposal).await,
        }
    }

    async fn begin_here(&self, proposal: Proposal) -> BoxedLocal<Fate> {
        let answers = self.group.client_write_many([proposal]).await;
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
                        let answer = ask(&*self.peers, leader, question, Kind::ReadIndex).await;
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
    async fn read_index_here(&self) -> Option<u64> {
        if engine::canary!("lease-outlives-the-leader") {
            return self.group.metrics().borrow_watched().last_applied.map(|id| id.index);
        }
        let option = LinearizerOption::new(Some(READ_LEASE), true);
        let (read, _) = self.group.get_read_log_id(option).await.ok()?;
        Some(read.log_id().index)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use engine::io::{DiskSpace, run_executors};

    use super::*;
    use crate::kv::MemoryKv;
    use crate::node::{GroupConfig, Nobody, assemble};

    /// The leader may count on what it answered before, and still read without asking anybody.
    #[test]
    fn a_member_that_has_just_started_votes_for_nobody() {
        let directory = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).expect("temporary directory");
        let on_fatal = Arc::new(|why: &str| panic!("{why}"));
        let disk = DiskSpace::new(directory.path());
        let config = GroupConfig::new(2, directory.path().join("raft"), disk, 1, on_fatal);
        let (seed, _cores) = assemble(config, Arc::new(MemoryKv::new())).expect("assembles");
        let seed = Arc::new(Mutex::new(Some(seed)));
        let executors = run_executors(1, move |_| {
            let seed = seed.lock().expect("lock").take().expect("one core");
            async move {
                let starting = seed.open(async { Ok(()) }, Rc::new(Nobody)).await.expect("opens");
                let is_granted = async |term| {
                    let request = VoteRequest::new(Vote::new(term, 3), None);
                    let question = message(Kind::Vote, &Ballot::from(request), &[]);
                    let answer = starting.answers().answer(question).await.expect("answers");
                    VoteResponse::from(decode::<Voted>(&answer.body).expect("reads")).vote_granted
                };
                assert!(!is_granted(5).await);
                sleep(VOTES_AFTER).await;
                assert!(is_granted(6).await);
            }
        });
        executors.expect("starts").join().expect("no core fails");
    }
}
