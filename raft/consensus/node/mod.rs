//! Assembles and starts this node's Raft member: log, store, apply thread, reader threads, proposer.
//!
//! [`assemble`](crate::assemble) creates the shared state before the executors start. [`NodeInit::start`] then runs on
//! core 0 (the Raft core), and [`MetadataInit::start`](crate::MetadataInit::start) on every core. When a core gets a
//! command's outcome, the command is applied and durable in the log of a quorum.

mod stats;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use engine::crypto::KeyRing;
use engine::drives::{Disk, NodeDrives};
use engine::io::{
    Pacer, Receiver, Semaphore, Sender, Writers, mailbox, mailboxes, random_u64, sleep, spawn,
    timeout, unix_ms,
};
use engine::transport::link::Message;
use futures_lite::future::{self, BoxedLocal};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use openraft::{BasicNode, Config, Raft, ServerState, SnapshotPolicy};
pub use stats::Stats;

use super::applied_state::AppliedState;
use super::applier::{self, ApplierHandle, GenerationGuard, OnFatal};
use super::compaction::compact_log;
use super::group::{
    LEADER_RETRY_PAUSE, Monitor, Network, Outbox, Peers, ProposalResult, ProtocolState, RaftHandle,
    RpcHandler, maintain_membership,
};
use super::log::LogStore;
use super::proposal::Proposal;
use super::proposer::{self, ProposalCounts, Submission};
use super::recovery::checker::{Checker, CheckerState, initial_trust};
use super::recovery::checkpoint::Checkpoints;
use super::recovery::fence::Fence;
use super::recovery::freshness::{Evidence, Verdict, judge};
use super::recovery::mirrors::Mirrors;
use super::recovery::rebuild::Rebuilder;
use super::recovery::reconcile::{self, LogContents, StartAction, StoreContents};
use super::recovery::{Provenance, log_error};
use super::state_machine::StateMachine;
use super::wal::{Wal, WalConfig};
use crate::consensus::feed::{Feed, Progress};
use crate::consensus::reader_pool::{self, Readers};
use crate::consensus::snapshot::Target;
use crate::limits::{DURABILITY_INTERVAL, FEED_MAILBOX};
use crate::state::command::{Command, CommandKind, StartIncarnation};
use crate::state::generation::STRETCHED_ROOT_GENERATION;
use crate::state::kv::{Kv, WriteBehind};
use crate::state::record::{BackupRecord, MemberRecord, SigningRecord};
use crate::state::{generation, key, read};
use crate::{Error, Result};

/// Maximum number of proposals queued for the Raft core.
const SUBMIT_MAILBOX: usize = 8192;
/// Interval between checks of whether openraft has failed.
const FAILURE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a starting node waits to apply the log up to a read index before it requests a new
/// index.
const READ_INDEX_RENEWAL: Duration = Duration::from_secs(5);
/// A node that is the only voter and runs on a copied data directory waits this long before it serves. This gives
/// members that joined after the copy was made time to connect.
const COPY_DELAY: Duration = Duration::from_secs(3);

/// This node's Raft configuration.
#[derive(Clone)]
pub struct GroupConfig {
    /// This node's id in the group; 1 for the founder.
    pub node_id: u64,
    /// Whether the node may found (bootstrap) the group. This is allowed only between `init` and the node's first
    /// complete startup.
    pub founds: bool,
    /// Whether the node has discarded its log and its store, and fetches them from the leader again.
    pub resyncs: bool,
    /// The generations that this node supports.
    pub generation: GenerationGuard,
    /// The member record that this node publishes at every startup.
    pub member: MemberRecord,
    /// Replaces `member.signing` in a cluster that still has the fast fingerprints of the root secret that versions 0.3
    /// and 0.4 wrote.
    pub legacy_signing: Option<SigningRecord>,
    /// The group's name in log messages.
    pub cluster_name: String,
    /// The configuration of the log.
    pub wal: WalConfig,
    /// Identifies this node's checkpoints and mirrors.
    pub provenance: Provenance,
    /// This node's master keys, for the mirrors of a cluster that encrypts at rest.
    pub master_keys: Arc<KeyRing>,
    /// A checkpoint is due after this many entries or one full-sized log segment, but only once those entries are also
    /// larger than the last checkpoint.
    pub snapshot_every: u64,
    /// Number of cores.
    pub cores: usize,
    /// The drives of this node.
    pub drives: Arc<NodeDrives>,
    /// The total size of the version records that all cores may cache, in bytes.
    pub row_cache_bytes: usize,
    /// The number of threads for reads that wait for the disk, as limited by the available memory.
    pub cold_readers: usize,
    /// Called from any thread on a fatal error. It must report the message and terminate the process.
    pub on_fatal: OnFatal,
    /// Called instead of `on_fatal` if the store of the running node cannot be rebuilt from its data directory.
    pub on_lost: OnFatal,
}

impl GroupConfig {
    /// Returns the defaults: the log in `directory`, 64 MiB of cached rows, and the data
    /// directory as the only drive.
    pub fn new(
        node_id: u64,
        directory: PathBuf,
        disk: Arc<Disk>,
        cores: usize,
        on_fatal: OnFatal,
    ) -> GroupConfig {
        GroupConfig {
            node_id,
            founds: false,
            resyncs: false,
            generation: GenerationGuard::default(),
            member: MemberRecord::default(),
            legacy_signing: None,
            cluster_name: "hamster".to_owned(),
            drives: NodeDrives::single(node_id as u16, cores, disk.clone()),
            wal: WalConfig::new(directory, disk),
            snapshot_every: 50_000,
            cores,
            row_cache_bytes: 64 << 20,
            cold_readers: reader_pool::COLD_THREADS_MAX,
            provenance: Provenance::default(),
            master_keys: Arc::default(),
            on_lost: on_fatal.clone(),
            on_fatal,
        }
    }
}

/// The state from which the Raft core starts the [`Node`].
pub struct NodeInit {
    config: GroupConfig,
    applier: ApplierHandle,
    store: StoreContents,
    submissions: Receiver<Submission>,
    feeds: Vec<Sender<Feed>>,
    progress: Arc<Progress>,
    process: Arc<LocalIncarnation>,
    writers: Writers,
    readers: Readers,
    /// The group has had no other member since this process started.
    alone: Arc<AtomicBool>,
}

/// One core's ends of the channels to the Raft core and to the apply and reader threads.
pub(crate) struct CoreInit {
    pub(crate) feed: Receiver<Feed>,
    pub(crate) submit: Sender<Submission>,
    pub(crate) readers: Readers,
    pub(crate) progress: Arc<Progress>,
    pub(crate) incarnation: Arc<LocalIncarnation>,
    pub(crate) writers: Writers,
    pub(crate) cache_bytes: usize,
    pub(crate) alone: Arc<AtomicBool>,
}

/// Identifies this incarnation (one run of this node's process) in the ids that it generates.
#[derive(Debug)]
pub(crate) struct LocalIncarnation {
    /// The node's number.
    pub(crate) node: u16,
    /// Chosen randomly at startup; never 0.
    pub(crate) nonce: u64,
    /// The incarnation number. Set once the Raft group has committed it.
    pub(crate) number: OnceLock<u32>,
}

/// Starts the apply and reader threads, and returns the initial state of the Raft core and of every core.
pub(crate) fn start_threads<K: Kv>(
    config: GroupConfig,
    kv: Arc<K>,
) -> Result<(NodeInit, Vec<CoreInit>)> {
    // Persist the store first, because the log may be purged up to the entries that the store contains now. A failure
    // is not fatal: if those entries are lost, a rebuild restores them.
    if let Err(error) = kv.persist() {
        tracing::warn!(%error, "cannot persist the metadata store");
    }

    let kv = Arc::new(WriteBehind::new(kv));
    let (feeds, receivers) = mailboxes(config.cores, FEED_MAILBOX);
    let progress = Arc::new(Progress::new(config.cores));
    let (submit, submissions) = mailbox(SUBMIT_MAILBOX);

    let node = u16::try_from(config.node_id).map_err(|_| {
        Error::Refused(format!(
            "node id {} exceeds the limit of 65535",
            config.node_id
        ))
    })?;
    let process = Arc::new(LocalIncarnation {
        node,
        nonce: random_u64().max(1),
        number: OnceLock::new(),
    });

    let drives = config.drives.clone();
    let on_fatal = config.on_fatal.clone();
    let (applier, store) = applier::start(
        drives,
        kv.clone(),
        feeds.clone(),
        progress.clone(),
        config.generation.clone(),
        on_fatal,
    )?;

    // Raft has a reader of its own, so that a handshake does not wait behind the reads of clients.
    let readers = reader_pool::start(kv, config.cores + 1, config.cold_readers, &progress)?;

    let writers = Writers::default();
    let alone = Arc::new(AtomicBool::new(true));
    let cores = receivers
        .into_iter()
        .zip(&readers)
        .map(|(feed, readers)| CoreInit {
            feed,
            submit: submit.clone(),
            readers: readers.clone(),
            progress: progress.clone(),
            incarnation: process.clone(),
            alone: alone.clone(),
            writers: writers.for_another_core(),
            cache_bytes: config.row_cache_bytes / config.cores,
        })
        .collect();

    let init = NodeInit {
        config,
        applier,
        store,
        submissions,
        feeds,
        progress,
        process,
        writers,
        readers: readers[readers.len() - 1].clone(),
        alone,
    };
    Ok((init, cores))
}

/// A running node of the group, on its Raft core.
#[derive(Clone)]
pub struct Node(Rc<RunningNode>);

struct RunningNode {
    raft: RaftHandle,
    monitor: Rc<Monitor>,
    readers: Readers,
    wal: Wal,
    applier: ApplierHandle,
    outbox: Outbox,
    checker: Rc<Checker>,
    mirrors: Rc<Mirrors>,
    proposals: Rc<Cell<ProposalCounts>>,
}

fn raft_config(config: &GroupConfig) -> Result<Arc<Config>> {
    let settings = Config {
        cluster_name: config.cluster_name.clone(),
        heartbeat_interval: 150,
        // A restarted leader does not know which of its last entries are committed, and openraft would let it serve
        // reads without them. Force a new term instead, which begins with an entry that reads wait for.
        enable_leader_restore: Some(false),
        // Pre-vote keeps a partitioned member from deposing the leader when it reconnects.
        enable_pre_vote: Some(true),
        // A follower whose log has gone backwards normally stops at the handshake. If it is not detected there, it must
        // not stop the leader.
        allow_log_reversion: Some(true),
        // A node that has discarded its log (it is *resynchronising*) does not campaign. The monitor enables elections
        // once the log is long enough to list the current voters.
        enable_elect: !config.resyncs,
        election_timeout_min: 600,
        election_timeout_max: 1000,
        // A leader without a quorum pauses all its requests for this long. Otherwise the voters that it still reaches
        // would keep following it, and refuse to elect another leader.
        quorum_loss_probe_interval: Some(2500),
        snapshot_policy: SnapshotPolicy::Never,
        // Only `compact_log` purges the log. A second policy could contradict it, which openraft does not expect.
        max_in_snapshot_log_to_keep: u64::MAX,
        ..Config::default()
    };

    settings
        .validate()
        .map(Arc::new)
        .map_err(|error| raft_error(&error))
}

/// The id of the node that founds the group.
const FOUNDER: u64 = 1;

impl NodeInit {
    /// Opens the log and starts Raft. If neither the log nor the store exists, fails unless `may_found` succeeds.
    ///
    /// # Errors
    /// Fails if the log is damaged, the directory is unusable, or the log and the store do not match. The message gives
    /// the next step.
    pub async fn open(
        self,
        may_found: impl Future<Output = Result<()>>,
        peers: Rc<dyn Peers>,
    ) -> Result<Starting> {
        let (rebuilder, applied) = self.open_log(may_found).await?;
        let wal = rebuilder.wal.clone();
        let checkpoints = Checkpoints::default();
        let mirrors = self.open_mirrors(&wal, &checkpoints).await?;
        let machine = StateMachine::new(rebuilder.clone(), mirrors.clone(), applied);

        // Create the state that Raft's senders and handlers share.
        let id = self.config.node_id;
        let dir = self.config.wal.directory.clone();
        let outbox = Outbox::new(self.applier.clone(), dir.clone());
        let fence = Fence::open(
            dir.clone(),
            self.config.resyncs,
            self.config.on_fatal.clone(),
        )?;
        let shared = Rc::new(ProtocolState::new(
            peers,
            self.alone.clone(),
            self.progress.clone(),
            fence,
            self.process.nonce,
        ));
        let network = Network {
            shared: shared.clone(),
            outbox: outbox.clone(),
        };

        // Start Raft, and the tasks that it needs from the beginning.
        let group = Raft::new(
            id,
            raft_config(&self.config)?,
            network,
            LogStore::new(wal.clone(), self.applier.prefetcher()),
            machine,
        )
        .await
        .map_err(|error| raft_error(&error))?;
        let raft = RaftHandle {
            id,
            group,
            wal: wal.clone(),
            shared,
        };

        spawn(exit_on_raft_failure(
            raft.clone(),
            self.config.on_fatal.clone(),
        ));
        spawn(rebuilder.clone().watch(raft.clone()));
        spawn(self.applier.write_periodically());

        self.found_or_elect(&raft).await?;
        if !self.config.founds && !raft.is_only_voter() {
            wal.expect_purges();
        }

        let checker = Rc::new(Checker {
            raft: raft.clone(),
            rebuilder,
            readers: self.readers.clone(),
            drives: self.config.drives.clone(),
            provenance: self.config.provenance.clone(),
            entries_between: self.config.snapshot_every,
            checkpoints,
            state: CheckerState::default(),
        });
        let monitor = Monitor::start(raft.clone(), self.config.wal.disk.clone());
        let applier = self.applier.clone();
        let readers = self.readers.clone();
        let handler = RpcHandler::new(raft.clone(), monitor.clone(), readers.clone(), dir)?;

        let node = Node(Rc::new(RunningNode {
            raft,
            monitor,
            readers,
            wal,
            applier,
            outbox,
            checker,
            mirrors,
            proposals: Rc::default(),
        }));
        Ok(Starting {
            init: self,
            node,
            handler,
        })
    }

    async fn found_or_elect(&self, raft: &RaftHandle) -> Result<()> {
        let is_initialized = raft
            .group
            .is_initialized()
            .await
            .map_err(|error| raft_error(&error))?;

        if self.config.founds && !is_initialized {
            bootstrap_group(raft, &self.config.member.address).await?;
        }

        // A node that is the only voter need not wait for an election timeout.
        if is_initialized && raft.is_only_voter() {
            let with_pre_vote = false;
            raft.group
                .trigger()
                .elect(with_pre_vote)
                .await
                .map_err(|error| raft_error(&error))?;
        }
        Ok(())
    }

    async fn open_mirrors(&self, wal: &Wal, checkpoints: &Checkpoints) -> Result<Rc<Mirrors>> {
        let mirrors = Mirrors::new(
            wal.clone(),
            checkpoints.clone(),
            self.config.drives.clone(),
            self.progress.clone(),
            self.config.provenance.clone(),
            self.config.master_keys.clone(),
        );
        mirrors.load(self.config.resyncs).await?;
        Ok(mirrors)
    }

    /// Opens the log, checks that the log and the store may be used together, and rebuilds the store if necessary.
    async fn open_log(
        &self,
        may_found: impl Future<Output = Result<()>>,
    ) -> Result<(Rc<Rebuilder>, AppliedState)> {
        let on_fatal = self.config.on_fatal.clone();
        let wal = Wal::open(self.config.wal.clone(), move |why| on_fatal(why))
            .await
            .map_err(log_error)?;

        let contents = LogContents::of(&wal, &self.store);
        let action = reconcile::decide(&contents, &self.store, self.config.node_id)?;
        let trust = initial_trust(&wal).await.map_err(log_error)?;
        self.progress.durability.set_trust(trust);

        let rebuilder = Rc::new(Rebuilder {
            wal,
            applier: self.applier.clone(),
            progress: self.progress.clone(),
            on_lost: self.config.on_lost.clone(),
            on_fatal: self.config.on_fatal.clone(),
            lock: Semaphore::new(1),
            rebuilds: Cell::new(0),
        });

        // The apply thread answers only after it has read the cluster's state, which may reveal that the store is
        // damaged. In that case, `heal` below rebuilds the store.
        let mut applied = self.applier.applied().await?;
        match &action {
            StartAction::New if self.config.resyncs => {}
            StartAction::New => may_found.await?,
            StartAction::Rebuild(cause) => {
                applied = rebuilder.rebuild_at_start(cause.clone()).await?
            }
            StartAction::Apply => drop(rebuilder.heal().await?),
        }

        // A node without a log must be either founding the cluster, joining it, or resynchronising.
        if action == StartAction::New {
            let evidence = Evidence::NoLog {
                is_founder: self.config.node_id == FOUNDER,
                founds: self.config.founds,
                resyncs: self.config.resyncs,
            };
            if let Verdict::Stale(cause) = judge(evidence) {
                return Err(Error::stale(cause));
            }
        }
        Ok((rebuilder, applied))
    }

    /// Founds or opens a group of one member, and starts it.
    ///
    /// # Errors
    /// Fails like [`NodeInit::open`] and [`Starting::join`].
    pub async fn start(mut self, may_found: impl Future<Output = Result<()>>) -> Result<Node> {
        self.config.founds = true;
        self.open(may_found, Rc::new(NoPeers)).await?.join().await
    }
}

fn raft_error(error: &dyn std::fmt::Display) -> Error {
    Error::Raft(error.to_string())
}

/// Founds a group whose only voter is this node.
async fn bootstrap_group(RaftHandle { id, group, .. }: &RaftHandle, address: &str) -> Result<()> {
    let members = BTreeMap::from([(
        *id,
        BasicNode {
            addr: address.to_owned(),
        },
    )]);
    group
        .initialize(members)
        .await
        .map_err(|error| raft_error(&error))
}

/// Terminates the process if openraft fails.
async fn exit_on_raft_failure(raft: RaftHandle, on_fatal: OnFatal) {
    while raft.is_running() {
        sleep(FAILURE_CHECK_INTERVAL).await;
    }

    let state = raft.group.metrics().borrow_watched().running_state.clone();
    // openraft may report a failure of the state machine as `Fatal::Stopped`, so a stop is normal only if this node
    // requested it.
    if let Err(error) = state
        && !(matches!(error, Fatal::Stopped) && raft.shared.is_shut_down.get())
    {
        on_fatal(&raft_error(&error).to_string());
    }
}

/// The [`Peers`] of a single-node group.
pub(crate) struct NoPeers;

impl Peers for NoPeers {
    fn send(&self, _: u64, _: Message) -> BoxedLocal<std::io::Result<crate::PendingResponse>> {
        Box::pin(async { Err(std::io::ErrorKind::NotConnected.into()) })
    }

    fn round_trip(&self, _: u64) -> Duration {
        Duration::ZERO
    }

    fn call(&self, _: u64, _: Message) -> BoxedLocal<std::io::Result<Message>> {
        Box::pin(async { Err(std::io::ErrorKind::NotConnected.into()) })
    }

    fn connected(&self) -> Vec<u64> {
        Vec::new()
    }
}

/// A node that takes part in Raft but does not propose commands yet.
pub struct Starting {
    init: NodeInit,
    node: Node,
    handler: RpcHandler,
}

impl Starting {
    /// Returns the handler for requests from other members. The caller must serve them from now on.
    pub fn rpc_handler(&self) -> RpcHandler {
        self.handler.clone()
    }

    /// Returns the node, for reading its statistics and stopping it.
    pub fn node(&self) -> Node {
        self.node.clone()
    }

    /// Waits until this node has applied all previously acknowledged commands and every core has seen them, then starts
    /// the proposer. Waits for a quorum without a deadline: drop the future to cancel.
    ///
    /// # Errors
    /// Fails if Raft has stopped, or another incarnation of this node has started.
    pub async fn join(self) -> Result<Node> {
        let Starting { init, node, .. } = self;
        let raft = &node.0.raft;
        if !init.config.founds && !raft.shared.fence.is_confirmed() && raft.is_only_voter() {
            sleep(COPY_DELAY).await;
        }

        let mut is_purging = false;
        // On a full disk, the entries that this node has missed may not all fit into its log. In that case, start
        // purging before the node has caught up.
        let purge_early = async {
            while !raft.wal.awaits_purge() {
                sleep(DURABILITY_INTERVAL).await;
            }
            is_purging = true;
            node.start_checks_and_purges();
            future::pending().await
        };
        future::or(node.commit_incarnation(&init), purge_early).await?;

        // Wait for the cores, because a core that is still behind would serve a row that a later log entry has
        // replaced.
        init.progress.wait().await;

        if !is_purging {
            node.start_checks_and_purges();
        }
        node.0.mirrors.start(raft.clone(), init.process.nonce).await;

        let pacer = Pacer::new(init.writers);
        let counts = node.0.proposals.clone();
        spawn(proposer::run(
            raft.clone(),
            init.submissions,
            pacer,
            init.feeds,
            counts,
        ));
        spawn(maintain_membership(raft.clone(), init.readers));
        Ok(node)
    }
}

impl Node {
    #[cfg(test)]
    pub(crate) fn applier(&self) -> &ApplierHandle {
        &self.0.applier
    }

    fn start_checks_and_purges(&self) {
        let RunningNode {
            checker,
            mirrors,
            outbox,
            ..
        } = &*self.0;
        spawn(checker.clone().run());
        spawn(compact_log(
            checker.clone(),
            mirrors.clone(),
            outbox.clone(),
        ));
    }

    /// Waits for a leader, obtains a read index, and waits until this node has applied the log up to it.
    pub(super) async fn read_barrier(&self) -> Result<()> {
        let RunningNode { raft, monitor, .. } = &*self.0;
        let mut lowest_index = u64::MAX;
        loop {
            raft.group
                .metrics()
                .borrow_watched()
                .running_state
                .clone()
                .map_err(|error| raft_error(&error))?;

            let may_read =
                raft.leader().is_some() && (raft.shared.fence.is_open() || raft.is_only_voter());
            if may_read && let Some(index) = monitor.test_quorum().await {
                // Every index obtained during this call is valid. Wait for the lowest, because a
                // new leader's log may never reach its predecessor's index.
                lowest_index = lowest_index.min(index);
                if timeout(
                    READ_INDEX_RENEWAL,
                    raft.shared.progress.wait_for(lowest_index),
                )
                .await
                .is_ok()
                {
                    return Ok(());
                }
            }
            sleep(LEADER_RETRY_PAUSE).await;
        }
    }

    /// Commits a new incarnation of this node. From then on, apply ignores proposals from the node's earlier
    /// incarnations.
    async fn commit_incarnation(
        &self,
        NodeInit {
            process,
            readers,
            config,
            ..
        }: &NodeInit,
    ) -> Result<()> {
        let raft = &self.0.raft;
        let node = process.node;
        let nonce = process.nonce;
        let fence = &raft.shared.fence;

        self.read_barrier().await?;
        let settings = raft.shared.progress.durability.lock().settings.clone();
        generation::require_recent(settings.raised_generation)?;

        // Record the nonce on disk before proposing it, so that the directory knows every incarnation that may be
        // committed.
        let known_nonces = fence.record_start(nonce).await?;
        let check_known = fence.knows_starts();

        // A new cluster has generation 0 until this command sets it to the generation of the founder.
        let is_legacy = (1..STRETCHED_ROOT_GENERATION).contains(&settings.raised_generation);
        let signing = if is_legacy {
            &config.legacy_signing
        } else {
            &config.member.signing
        };
        let member = Some(MemberRecord {
            generation: config.generation.supported,
            signing: signing.clone(),
            ..config.member.clone()
        });
        let start = StartIncarnation {
            node: node.into(),
            nonce,
            member,
            known_nonces,
            check_known,
        };

        let proposal = Proposal::of(
            unix_ms(),
            vec![Command::new(
                [0; 16],
                CommandKind::StartIncarnation(Box::new(start)),
            )],
        );
        while raft.propose(proposal.clone()).await != ProposalResult::Committed && raft.is_running()
        {
            sleep(LEADER_RETRY_PAUSE).await;
        }

        // Read the committed incarnation back. If it has another nonce, this node's start was not accepted, or was
        // superseded.
        self.read_barrier().await?;
        let read_latest = || readers.read(move |view| read::incarnation(view, node));
        let mut latest = read_latest().await;

        // The read fails if the store was closed as damaged. Rebuild the store, and read once more.
        if let Err(Error::Unavailable(_)) = latest {
            let _healed = self.0.checker.rebuilder.heal().await?;
            latest = read_latest().await;
        }
        let (_, latest) = latest?;
        let latest = latest.unwrap_or_default();

        let evidence = Evidence::StartCommitted {
            own_nonce: nonce,
            latest_nonce: latest.nonce,
            latest_incarnation: latest.incarnation,
        };
        if let Verdict::Stale(cause) = judge(evidence) {
            return Err(fence.mark_stale(cause).await);
        }
        process.number.get_or_init(|| latest.incarnation);

        // Flush the log before confirming the directory, because a follower applies entries before they are durable in
        // its own log.
        self.0
            .wal
            .flush()
            .await
            .map_err(|error| Error::Store(error.to_string()))?;
        fence.confirm(nonce, latest.incarnation).await
    }

    /// Returns the fingerprint of the cluster's root credentials, and its region, from the local store; `None` if no
    /// node has served S3 yet.
    pub async fn signing(&self) -> Result<Option<SigningRecord>> {
        let readers = &self.0.readers;
        let (_, signing) = readers
            .read(|view| read::record(view, key::SIGNING))
            .await?;
        Ok(signing)
    }

    pub(crate) fn raft(&self) -> &RaftHandle {
        &self.0.raft
    }

    /// Returns whether this node believes that it is the leader.
    pub fn is_leader(&self) -> bool {
        self.0.raft.group.metrics().borrow_watched().state == ServerState::Leader
    }

    /// Writes a backup, which is a point-in-time copy of all metadata rows as one checksummed stream. Returns the index
    /// of the last log entry that the backup includes.
    pub async fn export(&self, backup: BackupRecord, target: Target) -> std::io::Result<u64> {
        let applied = self.0.applier.export(target, Some(backup)).await?;
        Ok(applied.last_index())
    }

    /// Declines leadership from now on, and hands it over if this node is the leader. Call this when the node begins to
    /// stop. It takes at most a few seconds.
    pub async fn resign(&self) {
        self.0.monitor.resign().await;
    }

    /// Waits until a file of the log has been removed or replaced. The node must then stop, because its entries are no
    /// longer durable.
    pub async fn wait_for_lost_file(&self) -> std::io::Error {
        self.0.wal.wait_for_lost_file().await
    }

    /// Stops voting and acknowledging entries. Calling this more than once is harmless.
    pub async fn stop_raft(&self) -> Result<()> {
        self.0.raft.shared.is_shut_down.set(true);
        let stopped = self.0.raft.group.shutdown().await;
        stopped.map_err(|error| raft_error(&error))
    }

    /// Stops Raft and closes the log. Unacknowledged commands may be lost.
    pub async fn stop(&self) -> Result<()> {
        let store_error = |error: std::io::Error| Error::Store(error.to_string());
        let closed = async {
            self.stop_raft().await?;
            self.0.mirrors.close().await;
            self.0.wal.clone().close().await.map_err(store_error)
        };

        // A log that has lost a file prepares no more segments, so a write may wait forever.
        let lost = async { Err(store_error(self.wait_for_lost_file().await)) };
        let closed = future::or(closed, lost).await;

        if let Err(error) = self.0.applier.persist().await {
            tracing::warn!(%error, "cannot persist the metadata store; the next startup will replay the log");
        }
        closed
    }
}
