//! Assembles a node's part in the Raft group: log, store, apply thread, reader threads, proposer.
//!
//! [`assemble`] makes what the cores share before the executors start. [`NodeSeed::start`] then runs on core 0, and
//! [`MetadataSeed::start`] on every core. When a core gets a command's outcome, the command is applied and durable
//! in the log of a quorum.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use engine::io::{
    DiskSpace, Pacer, Receiver, Sender, Writers, mailbox, mailboxes, now, random_u64, sleep, spawn, unix_ms,
};
use engine::transport::link::Message;
use futures_lite::future::BoxedLocal;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use openraft::{BasicNode, Config, Raft, ServerState, SnapshotPolicy};

use super::applier::{self, ApplierHandle, OnFatal};
use super::group::{
    Answers, Fate, Fence, LEADER_PAUSE, Line, Monitor, Network, Outbox, Peers, Shared, Unavailable, tend,
};
use super::log::LogStore;
use super::proposal::Proposal;
use super::proposer::{self, ProposalCounts};
use super::reconcile::{self, LogContents, Start, StoreContents};
use super::role::Role;
use super::state_machine::StateMachine;
use super::types::TypeConfig;
use super::wal::{Wal, WalConfig, WalStats};
use crate::metadata::feed::{Feed, Progress};
use crate::metadata::reads::{self, Readers};
use crate::metadata::{Metadata, MetadataSeed, Process, Submission};
use crate::state::command::{Command, Kind, StartProcess};
use crate::state::kv::Kv;
use crate::state::record::{MemberRecord, SigningRecord};
use crate::state::{key, read};
use crate::{Error, Result};

/// Maximum number of messages queued for one core; each is at most one apply batch.
const FEED_MAILBOX: usize = if cfg!(sim) { 4 } else { 256 };
/// Maximum number of proposals queued for the Raft core.
const SUBMIT_MAILBOX: usize = 8192;
/// A snapshot is taken early once more segments than this are in use.
const MAX_SEGMENTS: usize = 4;
/// Interval between looks at what can be purged.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);
/// The least time between two early snapshots.
const EARLY_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(10);
/// A copy of the only voter's directory waits this long before it serves: members that joined after the copy may dial it.
const COPY_DELAY: Duration = Duration::from_secs(3);

/// How a node takes part in its group.
#[derive(Clone)]
pub struct GroupConfig {
    /// This node's id in the group; 1 for the founder.
    pub node_id: u64,
    /// Whether the node may found the group: only between `init` and the node's first complete start.
    pub founds: bool,
    /// What the node says of itself to others.
    pub member: MemberRecord,
    /// The group's name in log messages.
    pub cluster_name: String,
    /// The log.
    pub wal: WalConfig,
    /// Entries between snapshots; each snapshot frees the log before it for reuse.
    pub snapshot_every: u64,
    /// Number of cores.
    pub cores: usize,
    /// Bytes of version records that all cores together cache.
    pub row_cache_bytes: usize,
    /// Called from any thread when the node must stop: report the line and end the process.
    pub on_fatal: OnFatal,
}

impl GroupConfig {
    /// The usual settings: the log in `directory`, a snapshot every 50,000 entries, 64 MiB of cached rows.
    pub fn new(
        node_id: u64,
        directory: PathBuf,
        disk: Arc<DiskSpace>,
        cores: usize,
        on_fatal: OnFatal,
    ) -> GroupConfig {
        GroupConfig {
            node_id,
            founds: false,
            member: MemberRecord::default(),
            cluster_name: "hamster".to_owned(),
            wal: WalConfig::new(directory, disk),
            snapshot_every: 50_000,
            cores,
            row_cache_bytes: 64 << 20,
            on_fatal,
        }
    }
}

/// The Raft core's part, not yet started.
pub struct NodeSeed {
    config: GroupConfig,
    applier: ApplierHandle,
    store: StoreContents,
    submissions: Receiver<Submission>,
    feeds: Vec<Sender<Feed>>,
    progress: Arc<Progress>,
    process: Arc<Process>,
    writers: Writers,
    readers: Readers,
    /// The group has no other members, and never had since this process started.
    alone: Arc<AtomicBool>,
}

/// Starts the threads over a store and makes the parts of all cores.
///
/// The group feeds every core while it starts, so start the cores' parts too before you wait for it.
///
/// # Errors
/// No thread can be started, or the store can't be read.
pub fn assemble<K: Kv>(config: GroupConfig, kv: Arc<K>) -> Result<(NodeSeed, Vec<MetadataSeed>)> {
    // What the last process left in the store may not be on disk yet, and the log may be purged up to it.
    kv.persist()?;
    let (feeds, receivers) = mailboxes(config.cores, FEED_MAILBOX);
    let progress = Arc::new(Progress::new(config.cores));
    let (submit, submissions) = mailbox(SUBMIT_MAILBOX);
    let node =
        u16::try_from(config.node_id).map_err(|_| Error::Refused("a node has no such id".to_owned()))?;
    let process = Arc::new(Process { node, nonce: random_u64().max(1), incarnation: OnceLock::new() });
    let (disk, on_fatal) = (config.wal.disk.clone(), config.on_fatal.clone());
    let (applier, store) = applier::start(node, kv.clone(), disk, feeds.clone(), progress.clone(), on_fatal)?;
    let readers = reads::start(kv)?;
    let writers = Writers::default();
    let alone = Arc::new(AtomicBool::new(true));
    let cores = receivers
        .into_iter()
        .map(|feed| MetadataSeed {
            feed,
            submit: submit.clone(),
            readers: readers.clone(),
            progress: progress.clone(),
            process: process.clone(),
            alone: alone.clone(),
            writers: writers.clone(),
            cache_bytes: config.row_cache_bytes / config.cores,
        })
        .collect();
    let seed =
        NodeSeed { config, applier, store, submissions, feeds, progress, process, writers, readers, alone };
    Ok((seed, cores))
}

pub(crate) type Group = Raft<TypeConfig, StateMachine>;

/// A running node of the group, on its Raft core.
#[derive(Clone)]
pub struct Node(Rc<Inner>);

struct Inner {
    line: Line,
    monitor: Rc<Monitor>,
    readers: Readers,
    wal: Wal,
    applier: ApplierHandle,
    proposals: Rc<Cell<ProposalCounts>>,
}

/// What a node sees of its group, and what it has done for it.
#[derive(Clone, Debug, Default)]
pub struct Stats {
    /// The current term.
    pub term: u64,
    /// `leader`, `follower`, `candidate`, `learner`, `shutdown`, or `isolated` for a leader that has lost its quorum.
    pub state: Role,
    /// The leader's node id; `None` unless a leader with a quorum has answered recently.
    pub leader: Option<u64>,
    /// Why the metadata cannot serve requests; `None` if it can.
    pub unavailable: Option<Unavailable>,
    /// How far this node's clock is ahead of the cluster's time, milliseconds; negative if it is behind.
    pub clock_skew_ms: i64,
    /// The same, but not 0 where two clocks disagree and no third decides.
    pub possible_clock_skew_ms: i64,
    /// How far the clock of each reachable member is ahead of this node's, milliseconds.
    pub clock_offsets_ms: BTreeMap<u64, i64>,
    /// The members that vote.
    pub voters: Vec<u64>,
    /// Index of the last entry in the log.
    pub last_log: u64,
    /// Index of the last committed entry.
    pub committed: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Index of the last entry that a snapshot holds.
    pub snapshot: u64,
    /// Index of the last purged entry.
    pub purged: u64,
    /// The log.
    pub wal: WalStats,
    /// Entries proposed to the group.
    pub proposals: u64,
    /// Commands in those entries.
    pub commands: u64,
    /// Commands that were refused.
    pub refused: u64,
    /// Batches applied to the store.
    pub apply_batches: u64,
    /// Entries in those batches.
    pub apply_entries: u64,
    /// Entries in the largest of those batches.
    pub apply_largest_batch: u64,
    /// Time that the apply thread was busy, microseconds.
    pub apply_busy_us: u64,
    /// Writes to the store that took more than 10 ms.
    pub kv_stalls: u64,
    /// The longest write to the store, microseconds.
    pub kv_longest_write_us: u64,
}

fn raft_config(config: &GroupConfig) -> Result<Arc<Config>> {
    let settings = Config {
        cluster_name: config.cluster_name.clone(),
        heartbeat_interval: 150,
        // A leader that restarts does not know which of its last entries are committed, and openraft lets it answer reads
        // without them. A new term begins with an entry that reads wait for.
        enable_leader_restore: Some(engine::canary!("restarted-leader-leads-on")),
        // A member that was cut off deposes nobody when it returns.
        enable_pre_vote: Some(true),
        // A follower whose log went backwards stops at the handshake. If it does not, it must not stop the leader.
        allow_log_reversion: Some(true),
        election_timeout_min: 600,
        election_timeout_max: 1000,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.snapshot_every),
        // `bound_log` decides what is purged. Two that decide could contradict each other, which openraft does not expect.
        max_in_snapshot_log_to_keep: u64::MAX,
        ..Config::default()
    };
    settings.validate().map(Arc::new).map_err(|error| Error::Store(error.to_string()))
}

/// The founder's number.
const FOUNDER: u64 = 1;

impl NodeSeed {
    /// Opens the log. If neither log nor store exists, `may_found` must agree.
    ///
    /// # Errors
    /// The log is damaged, the directory is unusable, or log and store do not match; the message is one line that
    /// says what to do.
    pub async fn open(
        mut self,
        may_found: impl Future<Output = Result<()>>,
        peers: Rc<dyn Peers>,
    ) -> Result<Starting> {
        let fatal = |error: std::io::Error| match error.kind() {
            std::io::ErrorKind::InvalidData => Error::Refused(error.to_string()),
            _ => Error::Store(error.to_string()),
        };
        let on_fatal = self.config.on_fatal.clone();
        let wal = Wal::open(self.config.wal.clone(), move |why| on_fatal(why)).await.map_err(fatal)?;
        let contents = log_contents(&wal, &self.store);
        let start = reconcile::decide(&contents, &self.store, self.config.node_id)?;
        match start {
            Start::New => may_found.await?,
            Start::Cleared => self.applier.clear().await.map_err(fatal)?,
            Start::Apply => {}
        }
        if engine::canary!("emptied-founder-founds-again") {
            self.config.founds = self.config.node_id == FOUNDER;
        }
        if start == Start::New && self.config.node_id == FOUNDER && !self.config.founds {
            return Err(Error::stale(
                "it has the founder's identity but no Raft log, and a cluster is founded only once, in the directory where \
                 `hamster init` ran (if that one never served, run `hamster init` on an empty directory)",
            ));
        }
        let machine = StateMachine::new(self.applier.clone(), self.store.mark.clone());
        let (id, folder) = (self.config.node_id, self.config.wal.directory.clone());
        let outbox = Outbox::new(self.applier.clone(), folder.clone());
        let shared = Rc::new(Shared {
            peers,
            alone: self.alone.clone(),
            progress: self.progress.clone(),
            fence: Fence::open(folder.clone(), self.config.on_fatal.clone())?,
            clocks: Default::default(),
        });
        let network = Network { shared: shared.clone(), outbox };
        let group = Raft::new(id, raft_config(&self.config)?, network, LogStore::new(wal.clone()), machine)
            .await
            .map_err(|error| Error::Store(format!("raft: {error}")))?;
        let line = Line { id, group, shared };
        spawn(end_with_group(line.clone(), self.config.on_fatal.clone()));
        let is_initialized = line.group.is_initialized().await.map_err(|error| failed(&error))?;
        if self.config.founds && !is_initialized {
            found(&line, &self.config.member.address).await?;
        }
        // The only voter need not wait for an election timeout.
        if is_initialized && line.is_only_voter() {
            line.group.trigger().elect(false).await.map_err(|error| failed(&error))?;
        }
        let monitor = Monitor::start(line.clone(), wal.clone(), self.config.wal.disk.clone());
        let (applier, readers) = (self.applier.clone(), self.readers.clone());
        let answers = Answers::new(line.clone(), monitor.clone(), readers.clone(), folder);
        let node = Node(Rc::new(Inner { line, monitor, readers, wal, applier, proposals: Rc::default() }));
        Ok(Starting { seed: self, node, answers })
    }

    /// Founds or opens a group of one member, and starts it.
    ///
    /// # Errors
    /// Those of [`NodeSeed::open`] and [`Starting::join`].
    pub async fn start(mut self, may_found: impl Future<Output = Result<()>>) -> Result<Node> {
        self.config.founds = true;
        self.open(may_found, Rc::new(Nobody)).await?.join().await
    }
}

fn failed(error: &dyn std::fmt::Display) -> Error {
    Error::Store(format!("raft: {error}"))
}

/// Founds a group whose only voter is this node.
async fn found(Line { id, group, .. }: &Line, address: &str) -> Result<()> {
    let members = BTreeMap::from([(*id, BasicNode { addr: address.to_owned() })]);
    group.initialize(members).await.map_err(|error| failed(&error))
}

/// Ends the process if openraft fails.
async fn end_with_group(line: Line, on_fatal: OnFatal) {
    while line.is_running() {
        sleep(PURGE_INTERVAL).await;
    }
    let state = line.group.metrics().borrow_watched().running_state.clone();
    if let Some(error) = state.err().filter(|error| !matches!(error, Fatal::Stopped)) {
        on_fatal(&failed(&error).to_string());
    }
}

/// There are no other members.
pub(crate) struct Nobody;

impl Peers for Nobody {
    fn ask(&self, _: u64, _: Message) -> BoxedLocal<std::io::Result<Message>> {
        Box::pin(async { Err(std::io::ErrorKind::NotConnected.into()) })
    }

    fn connected(&self) -> Vec<u64> {
        Vec::new()
    }
}

/// The Raft core's part, which takes part in the group but proposes nothing yet.
pub struct Starting {
    seed: NodeSeed,
    node: Node,
    answers: Answers,
}

impl Starting {
    /// What answers the other members. They are to be answered from now on.
    pub fn answers(&self) -> Answers {
        self.answers.clone()
    }

    /// The node, for its statistics and for stopping it.
    pub fn node(&self) -> Node {
        self.node.clone()
    }

    /// Returns once this node has applied everything that was acknowledged before, and every core has seen it. Waits for a
    /// quorum without a deadline: drop the future to give up.
    ///
    /// # Errors
    /// The group has ended, or another process of this node has started.
    pub async fn join(self) -> Result<Node> {
        let Starting { seed, node, .. } = self;
        let line = &node.0.line;
        if !seed.config.founds && !line.shared.fence.is_confirmed() && line.is_only_voter() {
            sleep(COPY_DELAY).await;
        }
        node.begin_process(&seed).await?;
        // A core that is still behind would answer with a row that a later entry of the log replaced.
        seed.progress.wait().await;
        let pacer = Pacer::new(seed.writers, seed.config.cores);
        let counts = node.0.proposals.clone();
        spawn(proposer::run(line.clone(), seed.submissions, pacer, seed.feeds, counts));
        spawn(tend(line.clone(), seed.readers));
        spawn(bound_log(node.clone(), seed.config.snapshot_every));
        Ok(node)
    }
}

fn log_contents(wal: &Wal, store: &StoreContents) -> LogContents {
    LogContents {
        voted: wal.vote().is_some(),
        purged: wal.purged(),
        last: wal.last(),
        at_mark: store.mark.last.and_then(|applied| wal.id_at(applied.index)),
    }
}

impl Node {
    #[cfg(test)]
    pub(crate) fn applier(&self) -> &ApplierHandle {
        &self.0.applier
    }

    /// Waits for a leader, and until this node has applied all entries that are committed then.
    async fn catch_up(&self) -> Result<()> {
        let Inner { line, monitor, .. } = &*self.0;
        loop {
            line.group.metrics().borrow_watched().running_state.clone().map_err(|error| failed(&error))?;
            let may_ask = line.leader().is_some() && (line.shared.fence.is_open() || line.is_only_voter());
            if may_ask && let Some(index) = monitor.test_quorum().await {
                line.shared.progress.wait_for(index).await;
                return Ok(());
            }
            sleep(LEADER_PAUSE).await;
        }
    }

    /// Commits the start of this process. From then on, apply ignores what earlier ones of this node proposed.
    async fn begin_process(&self, NodeSeed { process, readers, config, .. }: &NodeSeed) -> Result<()> {
        let (line, node, nonce) = (&self.0.line, process.node, process.nonce);
        let fence = &line.shared.fence;
        self.catch_up().await?;
        let (known, member) = (fence.record_start(nonce).await?, Some(config.member.clone()));
        let start = StartProcess { node: node.into(), nonce, member, known, remembers: true };
        let proposal = Proposal::of(unix_ms(), vec![Command::new([0; 16], Kind::StartProcess(start))]);
        while line.propose(proposal.clone()).await != Fate::Committed && line.is_running() {
            sleep(LEADER_PAUSE).await;
        }
        self.catch_up().await?;
        let latest = readers.read(move |view| read::process(view, node)).await?.1.unwrap_or_default();
        if latest.nonce != nonce {
            return Err(fence.mark_stale(&super::incarnation::ran_elsewhere(latest.incarnation)).await);
        }
        process.incarnation.get_or_init(|| latest.incarnation);
        // A follower applies entries before they are durable in its own log.
        self.0.wal.flush().await.map_err(|error| failed(&error))?;
        fence.confirm(nonce, latest.incarnation).await
    }

    /// The cluster's root credential and region, as far as this node has applied the log; `None` if no node has served S3.
    ///
    /// # Errors
    /// The store can't be read.
    pub async fn signing(&self) -> Result<Option<SigningRecord>> {
        Ok(self.0.readers.read(|view| read::record(view, key::SIGNING)).await?.1)
    }

    /// Lets the reads of all cores ask the group's leader, through the Raft core's part of the metadata.
    pub fn serve_reads(&self, metadata: &Metadata) {
        metadata.ask_leader_by(self.0.line.clone());
    }

    /// What the node sees and has done.
    pub fn stats(&self) -> Stats {
        let metrics = self.0.line.group.metrics().borrow_watched().clone();
        let index = |id: Option<super::types::LogId>| id.map_or(0, |id| id.index);
        let applier = self.0.applier.stats();
        let proposals = self.0.proposals.get();
        let unavailable = self.0.monitor.unavailable();
        let has_quorum = matches!(unavailable, None | Some(Unavailable::Behind));
        let time = self.0.line.time();
        Stats {
            unavailable,
            clock_skew_ms: time.skew_ms,
            possible_clock_skew_ms: time.possible_skew_ms,
            clock_offsets_ms: self.0.monitor.clock_offsets(),
            term: metrics.current_term,
            state: match metrics.state {
                ServerState::Learner => Role::Learner,
                ServerState::Follower => Role::Follower,
                ServerState::Candidate => Role::Candidate,
                ServerState::Leader if has_quorum => Role::Leader,
                ServerState::Leader => Role::Isolated,
                ServerState::Shutdown => Role::Shutdown,
            },
            leader: metrics.current_leader.filter(|_| has_quorum),
            voters: metrics.membership_config.membership().voter_ids().collect(),
            last_log: metrics.last_log_index.unwrap_or(0),
            committed: index(metrics.cluster_committed),
            applied: index(metrics.last_applied),
            snapshot: index(metrics.snapshot),
            purged: index(metrics.purged),
            wal: self.0.wal.stats(),
            proposals: proposals.entries,
            commands: proposals.commands,
            refused: proposals.refused,
            apply_batches: applier.batches.load(Ordering::Relaxed),
            apply_entries: applier.entries.load(Ordering::Relaxed),
            apply_largest_batch: applier.largest_batch.load(Ordering::Relaxed),
            apply_busy_us: applier.busy_us.load(Ordering::Relaxed),
            kv_stalls: applier.stalls.load(Ordering::Relaxed),
            kv_longest_write_us: applier.longest_write_us.load(Ordering::Relaxed),
        }
    }

    /// Whether this node leads the group, as far as it knows.
    pub fn leads(&self) -> bool {
        self.0.line.group.metrics().borrow_watched().state == ServerState::Leader
    }

    /// Makes the store durable, so that the log up to there can be purged.
    ///
    /// # Errors
    /// The group has ended.
    pub async fn snapshot(&self) -> Result<()> {
        self.0.line.group.trigger().snapshot().await.map_err(|error| Error::Store(error.to_string()))
    }

    /// Writes all rows of the metadata as of now, as one checked stream.
    ///
    /// # Errors
    /// The store can't be read, or the target can't be written.
    pub async fn export(&self, target: Box<dyn std::io::Write + Send>) -> Result<()> {
        self.0.applier.export(target).await.map(drop).map_err(|error| Error::Store(error.to_string()))
    }

    /// Stops the group's loop and closes the log; what was not acknowledged may be lost.
    ///
    /// # Errors
    /// The log fails to close.
    pub async fn stop(&self) -> Result<()> {
        let failed = |error: &dyn std::fmt::Display| Error::Store(error.to_string());
        self.0.line.group.shutdown().await.map_err(|error| failed(&error))?;
        self.0.wal.clone().close().await.map_err(|error| failed(&error))
    }
}

/// Removes what a snapshot holds from the log, but for its end, from which a member that was away for a moment catches up. When
/// large entries have filled the log, takes a snapshot early and keeps nothing before it.
async fn bound_log(node: Node, kept_entries: u64) {
    let group = &node.0.line.group;
    let (mut last_early, mut purged) = (now(), 0);
    while group.metrics().borrow_watched().running_state.is_ok() {
        sleep(PURGE_INTERVAL).await;
        let log = node.0.wal.stats();
        // On a full disk, the log can go on only in segments that a snapshot frees.
        let is_long = log.segments > MAX_SEGMENTS || log.starved;
        if is_long && last_early.elapsed() >= EARLY_SNAPSHOT_INTERVAL {
            engine::reach!("early-snapshot");
            last_early = now();
            if let Err(error) = node.snapshot().await {
                tracing::warn!("cannot take a snapshot of the metadata: {error}");
            }
        }
        let snapshot = group.metrics().borrow_watched().snapshot.map_or(0, |last| last.index);
        let upto = if is_long { snapshot } else { snapshot.saturating_sub(kept_entries) };
        if upto > purged {
            purged = upto;
            if let Err(error) = group.trigger().purge_log(upto).await {
                tracing::warn!("cannot purge the Raft log up to entry {upto}: {error}");
            }
        }
    }
}
