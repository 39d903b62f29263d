//! The per-core interface to the replicated metadata: commits commands through Raft and serves linearizable reads.
//!
//! Each key has a *home core*: the core that owns its partition, proposes its commands and caches its current object. A
//! method whose name ends in `_here` runs on the calling core, and does not forward the work to the home core.
//!
//! Guarantees:
//! - Every read sees all writes that were acknowledged before the read began.
//! - A command returns once it is durable, applied, and seen by its home core.
//! - A command that has returned, even with an error, either takes effect before every later command and read, or never
//!   takes effect. This is strict linearizability (Aguilera and Frølund, "Strict Linearizability and the Power of
//!   Aborting").
//!
//! Where possible, a key's current object is served from the home core's cache. The *change feed*, a channel from the
//! apply thread to each core, keeps that cache current. It has nothing to do with a bucket's change log. Reader threads
//! read everything else from the store.
//!
//! A linearizable read first passes the [*read barrier*](Metadata::read_barrier): it waits until this node has applied
//! every write that was acknowledged before the read began. In a single-node group, every acknowledgement has passed
//! through this node, so the barrier normally needs no message. A method whose name begins with `local_` skips the
//! barrier.
//!
//! The general methods for reading the store differ as follows:
//!
//! | method | read barrier | then waits for all cores | threads |
//! |---|---|---|---|
//! | `read_latest`, `read_latest_with_index` | yes | yes | point reads |
//! | `scan_latest` | yes | yes | clients' scans |
//! | `read_and_await_cores` | no | yes | point reads |
//! | `read_applied` | no | no | point reads |
//! | `read_in_background`, `scan_for_job` | no | no | background jobs |
//!
//! Pending commands, cached rows and buckets, and the in-memory reclaim queue are all bounded.

mod admission;
pub mod audit;
mod blobs;
mod buckets;
pub mod cache;
mod cache_key;
mod changes;
mod delete_bucket;
mod history;
mod home;
mod index;
mod keys;
mod listing;
mod read_index;
mod reclaim;
mod search;
mod usage;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

pub use blobs::Resolved;
pub use buckets::BucketState;
use cache::{Cache, CacheStats};
use cache_key::CacheKey;
pub use changes::{ConsumerState, EventPage, LogState};
use engine::FixedState;
use engine::ids::{DataId, Origin};
use engine::io::{
    Event, Instant, OneshotSender, Semaphore, Sender, Writers, spawn, spawn_urgent, timeout,
};
use engine::placement::DriveId;
use engine::placement::{home_core, partition_of_key};
use engine::shard::{Lane, Responder, ShardStore, SmallBlob};
use hashbrown::HashMap;
pub use history::{ChangeFilter, HistoryState, ViewRefusal, Window};
pub use index::IndexCursor;
pub use keys::KeyTable;
pub use listing::ListQuery;
pub use reclaim::BlobReclaimer;
pub use usage::KeyQuota;

use crate::consensus::debts::Debts;
use crate::consensus::feed::Progress;
use crate::consensus::lifetime::{CancellationToken, Lifetime};
use crate::consensus::node::{self, CoreInit, GroupConfig, LocalIncarnation, NodeInit};
use crate::consensus::proposer::Submission;
use crate::consensus::reader_pool::{self, Readers};
use crate::state::apply::Applier;
use crate::state::audit::Actor;
use crate::state::command::{Command, CommandKind, Join, Outcome, Selector};
use crate::state::key::Name;
use crate::state::kv::Kv;
use crate::state::read;
use crate::state::record::{
    BucketRecord, Bytes16, EncryptionRecord, Member, MemberState, SettingsRecord, UploadRecord,
    VersionRecord,
};
use crate::{Error, Result};

/// Maximum number of pending commands per core.
const MAX_PENDING: usize = 8192;
/// How long a read waits for this node and its cores to catch up with the change feed.
const FEED_TIMEOUT: Duration = Duration::from_secs(5);
/// Memory for the buckets that each core caches, bytes.
const BUCKET_CACHE_BYTES: usize = 16 << 20;

/// A request from one core to another. A [`Lifetime`] is the time during which a command may still enter the log.
pub(crate) enum CoreRequest {
    Commit(Box<(Option<Box<Actor>>, CommandKind, Lifetime)>),
    ProposeUntilResolved(Box<(CommandKind, Lifetime)>),
    Resolve { name: CacheKey, selector: Selector },
    StoreAndCommit(Box<(DriveId, SmallBlob, CommandKind, CancellationToken)>),
    ResolveLocated { name: CacheKey, selector: Selector },
    ReadIndex,
}

/// The reply to a [`CoreRequest`].
pub(crate) enum CoreReply {
    Outcome(Result<Outcome>),
    Version(Result<Option<Arc<VersionRecord>>>),
    Resolved(Result<Resolved>),
    Index(Result<u64>),
}

/// The inputs for one core's [`Metadata`], created before the executors start.
pub struct MetadataInit(CoreInit);

/// Starts the apply and reader threads, and returns the startup state of the Raft core and of every core.
///
/// Apply sends to every core's change feed during startup, so start each [`MetadataInit`] before waiting for the node.
///
/// # Errors
/// Fails if a thread cannot be started, or if the store cannot be read.
pub fn assemble<K: Kv>(config: GroupConfig, kv: Arc<K>) -> Result<(NodeInit, Vec<MetadataInit>)> {
    let (node, cores) = node::start_threads(config, kv)?;
    Ok((node, cores.into_iter().map(MetadataInit).collect()))
}

struct PendingCommand {
    outcome: OneshotSender<Result<Outcome>>,
    /// When the command fails with [`Error::OutcomeUnknown`]; `None` to wait indefinitely.
    give_up_at: Option<Instant>,
}

/// The caches, pending commands and channels of one core.
struct CoreMetadata {
    core: usize,
    cores: usize,
    submit: Sender<Submission>,
    readers: Readers,
    progress: Arc<Progress>,
    /// Counts the writers on all cores whose commands are headed for the log. A writer is counted on its caller's core,
    /// so that a batch also waits for commands that are still on their way to their home cores.
    writers: Writers,
    /// Notified once the feed has delivered the access keys, the settings, the members and the encryption settings.
    loaded: Event,
    shards: ShardStore,
    /// Current objects of this core's keys. The cache key is the bucket, a NUL, and the object key.
    rows: RefCell<Cache<VersionRecord>>,
    buckets: RefCell<Cache<BucketRecord>>,
    buckets_version: Cell<u64>,
    replicated: changes::ReplicatedCache,
    keys: KeyTable,
    pending: RefCell<HashMap<Bytes16, PendingCommand, FixedState>>,
    pending_permits: Semaphore,
    seen_index: Cell<u64>,
    incarnation: Arc<LocalIncarnation>,
    /// The numbers of this core's next command and next blob.
    next_command: Cell<u64>,
    next_blob: Cell<u64>,
    reclaim: reclaim::Queue,
    members: RefCell<Arc<Vec<Member>>>,
    settings: RefCell<Rc<SettingsRecord>>,
    /// Called whenever the members or the settings change.
    members_watcher: OnceCell<MembersWatcher>,
    encryption: Cell<Option<EncryptionRecord>>,
    /// Set while no other node can commit, so that reads need no read index.
    alone: Arc<AtomicBool>,
    read_index_queue: read_index::ReadIndexQueue,
}

type MembersWatcher = Box<dyn Fn(&[Member], &SettingsRecord)>;

/// One core's handle to the metadata. Cloning shares it; it stays on its core.
#[derive(Clone)]
pub struct Metadata(Rc<CoreMetadata>);

/// One core's metadata statistics.
#[derive(Clone, Copy, Debug, Default)]
pub struct MetadataStats {
    /// The cache of current objects.
    pub rows: CacheStats,
    /// The bucket cache.
    pub buckets: CacheStats,
    /// Commands that wait for their outcome.
    pub pending: usize,
    /// Unreferenced blobs whose shards are waiting to be deleted.
    pub reclaim_queue: usize,
    /// The last log index that this core has seen.
    pub seen_index: u64,
}

impl MetadataInit {
    /// Starts the metadata tasks on the current core, using that core's shard store.
    pub fn start(self, shards: &ShardStore) -> Metadata {
        let MetadataInit(init) = self;
        let inner = CoreMetadata {
            core: shards.core(),
            cores: shards.cores(),
            submit: init.submit,
            readers: init.readers,
            progress: init.progress,
            writers: init.writers,
            loaded: Event::new(),
            shards: shards.clone(),
            rows: RefCell::new(Cache::new(init.cache_bytes, weigh_version)),
            buckets: RefCell::new(Cache::new(BUCKET_CACHE_BYTES, BucketRecord::memory_bytes)),
            buckets_version: Cell::new(0),
            replicated: changes::ReplicatedCache::default(),
            keys: KeyTable::default(),
            pending: RefCell::default(),
            pending_permits: Semaphore::new(MAX_PENDING),
            seen_index: Cell::new(0),
            incarnation: init.incarnation,
            next_command: Cell::new(0),
            // A random start keeps ids distinct even if a restored data directory repeats an incarnation number. The
            // start has 61 bits, which leaves room to count within the 62 bits that an id has for its number.
            next_blob: Cell::new(engine::io::random_u64() >> 3),
            reclaim: reclaim::Queue::default(),
            members: RefCell::default(),
            settings: RefCell::default(),
            members_watcher: OnceCell::new(),
            encryption: Cell::default(),
            alone: init.alone,
            read_index_queue: read_index::ReadIndexQueue::default(),
        };

        let metadata = Metadata(Rc::new(inner));
        let weak = Rc::downgrade(&metadata.0);
        shards.set_handler(move |request, responder| {
            if let Some(core) = weak.upgrade() {
                Metadata(core).handle_request(request, responder);
            }
        });

        spawn_urgent(metadata.clone().consume_feed(init.feed));
        spawn(metadata.clone().expire_pending());
        metadata
    }
}

fn weigh_version(version: &VersionRecord) -> usize {
    let blobs = version.blobs.len() * size_of::<crate::state::record::BlobRecord>();
    size_of::<VersionRecord>() + blobs + prost::Message::encoded_len(version)
}

impl Metadata {
    /// The home core of a key.
    pub fn home_of(&self, bucket: &str, key: &str) -> usize {
        home_core(partition_of_key(bucket, key.as_bytes()), self.0.cores)
    }

    /// Sends a request to another core. Returns `None` if that core has stopped.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if the core is too busy to accept the request.
    async fn call(&self, core: usize, request: CoreRequest) -> Result<Option<CoreReply>> {
        let lane = match request {
            CoreRequest::Resolve { .. }
            | CoreRequest::ResolveLocated { .. }
            | CoreRequest::ReadIndex => Lane::Read,
            CoreRequest::Commit(_)
            | CoreRequest::ProposeUntilResolved(_)
            | CoreRequest::StoreAndCommit(_) => Lane::Write,
        };

        match self.0.shards.request(core, lane, request).await {
            Err(engine::Error::Busy(why)) => Err(Error::Unavailable(why)),
            reply => Ok(reply.ok()),
        }
    }

    /// Starts handling a request from another core.
    fn handle_request(&self, request: CoreRequest, responder: Responder) {
        let metadata = self.clone();
        match request {
            CoreRequest::Commit(command) => {
                spawn(async move {
                    let (actor, kind, lifetime) = *command;
                    let outcome = metadata.propose_as(actor, kind, lifetime).await;
                    responder.send(CoreReply::Outcome(outcome));
                });
            }
            CoreRequest::ProposeUntilResolved(command) => {
                spawn(async move {
                    let (kind, lifetime) = *command;
                    let outcome = metadata.propose_until_resolved_here(kind, lifetime).await;
                    responder.send(CoreReply::Outcome(outcome));
                });
            }
            CoreRequest::StoreAndCommit(write) => {
                spawn(async move {
                    let (drive, blob, kind, cancellation) = *write;
                    let outcome = metadata
                        .store_and_commit_here(drive, blob, kind, cancellation)
                        .await;
                    responder.send(CoreReply::Outcome(outcome));
                });
            }
            CoreRequest::ReadIndex => {
                spawn(async move {
                    responder.send(CoreReply::Index(metadata.read_index().await));
                });
            }
            CoreRequest::ResolveLocated { name, selector } => {
                if let Some(hit) = metadata.cached(name.as_bytes(), &selector) {
                    return responder
                        .send(CoreReply::Resolved(Ok(metadata.with_location(Some(hit)))));
                }

                spawn(async move {
                    let (bucket, key) = name.split();
                    let version = metadata.resolve_here(bucket, key, &selector).await;
                    responder.send(CoreReply::Resolved(
                        version.map(|version| metadata.with_location(version)),
                    ));
                });
            }
            CoreRequest::Resolve { name, selector } => {
                if let Some(hit) = metadata.cached(name.as_bytes(), &selector) {
                    return responder.send(CoreReply::Version(Ok(Some(hit))));
                }

                spawn(async move {
                    let (bucket, key) = name.split();
                    responder.send(CoreReply::Version(
                        metadata.resolve_here(bucket, key, &selector).await,
                    ));
                });
            }
        }
    }

    /// Returns the node, incarnation and core that this core's ids encode.
    ///
    /// # Panics
    /// If the node has not started. An id generated without an incarnation number could be reused after a restart.
    fn origin(&self) -> Origin {
        let LocalIncarnation {
            node,
            number: incarnation,
            ..
        } = &*self.0.incarnation;
        let incarnation = *incarnation
            .get()
            .expect("ids are generated only after the node has started");

        Origin {
            node: *node,
            incarnation,
            core: u16::try_from(self.0.core).expect("a node has fewer than 65,536 cores"),
        }
    }

    /// Returns the number of this incarnation of the node. An incarnation is one run of the node's process.
    ///
    /// # Panics
    /// If the node has not started.
    pub fn incarnation(&self) -> u32 {
        self.origin().incarnation
    }

    /// Returns the random number that identifies this incarnation to its peers.
    pub fn nonce(&self) -> u64 {
        self.0.incarnation.nonce
    }

    /// Generates an id for a new blob that this node writes.
    ///
    /// # Panics
    /// If the node has not started.
    pub fn new_data_id(&self) -> DataId {
        let number = self.0.next_blob.get();
        self.0.next_blob.set(number + 1);
        DataId(self.origin().id(number))
    }

    /// Proposes a command through its home core, and waits for its outcome.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if the command will never be executed. After [`Error::OutcomeUnknown`], the
    /// command either takes effect before every later command and read, or never takes effect. [`Error::OutcomeLost`]
    /// means that the command was executed or cancelled, but this node missed the outcome. After
    /// [`Error::UpgradeIncomplete`] or [`Error::MetadataFull`], the command was not proposed.
    pub async fn commit(&self, kind: CommandKind) -> Result<Outcome> {
        self.commit_cancellable(kind, CancellationToken::NEVER)
            .await
    }

    /// Like [`Metadata::commit`], but the command is no longer proposed once its token is cancelled.
    ///
    /// # Errors
    /// Fails as [`Metadata::commit`] does.
    pub fn commit_cancellable(
        &self,
        kind: CommandKind,
        cancellation: CancellationToken,
    ) -> impl Future<Output = Result<Outcome>> {
        self.commit_cancellable_as(None, kind, cancellation)
    }

    /// Like [`Metadata::commit`], but the audit log attributes the command to `actor` instead of the cluster itself.
    ///
    /// # Errors
    /// Fails as [`Metadata::commit`] does.
    pub async fn commit_as(&self, actor: &Actor, kind: CommandKind) -> Result<Outcome> {
        let actor = Some(Box::new(actor.clone()));
        self.commit_cancellable_as(actor, kind, CancellationToken::NEVER)
            .await
    }

    /// Combines [`Metadata::commit_cancellable`] and [`Metadata::commit_as`].
    ///
    /// # Errors
    /// Fails as [`Metadata::commit`] does.
    pub async fn commit_cancellable_as(
        &self,
        actor: Option<Box<Actor>>,
        kind: CommandKind,
        cancellation: CancellationToken,
    ) -> Result<Outcome> {
        let home = self.home_of_command(&kind);
        let lifetime = Lifetime::begin(cancellation);
        let _writer = self.0.writers.enter();

        if home == self.0.core {
            return self.propose_as(actor, kind, lifetime).await;
        }
        match self
            .call(home, CoreRequest::Commit(Box::new((actor, kind, lifetime))))
            .await?
        {
            Some(CoreReply::Outcome(outcome)) => outcome,
            _ => Err(Error::OutcomeUnknown),
        }
    }

    /// Like [`Metadata::commit`], but waits for as long as the command may still be executed.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if the command will never be executed, [`Error::OutcomeLost`] if it was executed
    /// or cancelled but its outcome was missed, and [`Error::OutcomeUnknown`] if the node is stopping.
    async fn propose_until_resolved(
        &self,
        kind: CommandKind,
        lifetime: Lifetime,
    ) -> Result<Outcome> {
        let home = self.home_of_command(&kind);
        // The proposer delays a batch of commands until the writers that are registered in `writers` have submitted
        // theirs. A repair does not register, so that a client's write does not wait for the next batch of repairs.
        let is_repair = matches!(kind, CommandKind::ChangeBlob(_));
        let _writer = (!is_repair).then(|| self.0.writers.enter());

        if home == self.0.core {
            return self.propose_until_resolved_here(kind, lifetime).await;
        }
        match self
            .call(
                home,
                CoreRequest::ProposeUntilResolved(Box::new((kind, lifetime))),
            )
            .await?
        {
            Some(CoreReply::Outcome(outcome)) => outcome,
            _ => Err(Error::OutcomeUnknown),
        }
    }

    /// Returns the cluster's members as far as this core knows them, including removed members.
    pub fn members(&self) -> Arc<Vec<Member>> {
        self.0.members.borrow().clone()
    }

    /// Returns the cluster's encryption settings as far as this core knows them; `None` if encryption is off. Apply
    /// refuses new blobs that do not match the settings.
    pub fn encryption(&self) -> Option<EncryptionRecord> {
        self.0.encryption.get()
    }

    /// Waits until this core has received the stored access keys, members and settings. Call it once, before the core
    /// serves requests. Once the Raft group has started, those records are already in the core's mailbox.
    pub async fn wait_until_loaded(&self) {
        self.0.loaded.wait().await;
    }

    /// Calls `watcher` with the members and the settings now and after each change. The watcher must not own this
    /// `Metadata`, which would create a reference cycle.
    pub fn watch_members(&self, watcher: impl Fn(&[Member], &SettingsRecord) + 'static) {
        watcher(&self.members(), &self.settings());
        let was_unset = self.0.members_watcher.set(Box::new(watcher)).is_ok();
        debug_assert!(was_unset, "a members watcher is already set");
    }

    fn set_members(&self, members: Arc<Vec<Member>>) {
        if let Some(watcher) = self.0.members_watcher.get() {
            watcher(&members, &self.settings());
        }
        self.0.members.replace(members);
    }

    /// Returns each node's latest incarnation number. No command from an earlier incarnation, or from a node that is
    /// missing from the result, will ever be executed.
    pub async fn incarnations(&self) -> Result<BTreeMap<u16, u32>> {
        let (mut incarnations, members) = self
            .scan_latest(|view| Ok(Some((read::incarnations(view)?, read::members(view)?))))
            .await?;

        for member in &members {
            if member.record.state() == MemberState::Removed {
                incarnations.remove(&member.number);
            }
        }
        Ok(incarnations)
    }

    /// Returns the outcome that a join would have now, without changing anything.
    pub async fn preview_join(&self, join: Join) -> Result<Option<Outcome>> {
        let command = Command::new([0; 16], CommandKind::Join(Box::new(join)));
        let (_, outcome) = self
            .read_latest_with_index(move |view| {
                Applier::new().begin(view).apply(command, &mut Vec::new())
            })
            .await?;
        Ok(outcome)
    }

    /// Returns the [`Debts`] of the access keys. A key's *debt* measures the work that its expensive commands have
    /// caused in apply. If the debt is too high, the key's later writes must wait.
    pub fn debts(&self) -> &Arc<Debts> {
        &self.0.progress.debts
    }

    /// Returns this core's copy of the access keys.
    pub fn keys(&self) -> &KeyTable {
        &self.0.keys
    }

    /// Returns this core's copy of the cluster's settings.
    pub fn settings(&self) -> Rc<SettingsRecord> {
        self.0.settings.borrow().clone()
    }

    /// Returns the cluster's [generation](crate::state::generation), as far as this core knows it. The generation never
    /// decreases.
    pub fn generation(&self) -> u32 {
        self.0.settings.borrow().generation()
    }

    fn set_settings(&self, settings: SettingsRecord) {
        self.0.progress.raise_generation(settings.generation());
        self.0.settings.replace(Rc::new(settings));
        self.set_members(self.members());
    }

    /// Returns the core that must commit a command, or the current core if any core may.
    pub fn home_of_command(&self, kind: &CommandKind) -> usize {
        match kind.scope().partition() {
            Some(partition) => home_core(partition, self.0.cores),
            None => self.0.core,
        }
    }

    /// Returns the selected version, possibly a delete marker. [`Selector::Current`] selects the newest version.
    ///
    /// # Errors
    /// Fails if the bucket name or the key is invalid, if no leader responds, or if the store cannot be read.
    pub async fn resolve(
        &self,
        bucket: &str,
        key: &str,
        selector: Selector,
    ) -> Result<Option<Arc<VersionRecord>>> {
        self.read_barrier().await?;
        self.resolve_after_barrier(bucket, key, selector).await
    }

    /// Returns the selected version from the key's home core. The caller must already have passed the read barrier.
    ///
    /// # Errors
    /// Fails if the bucket name or the key is invalid, if the home core is too busy, or if the store cannot be read.
    pub async fn resolve_after_barrier(
        &self,
        bucket: &str,
        key: &str,
        selector: Selector,
    ) -> Result<Option<Arc<VersionRecord>>> {
        let home = self.home_of(bucket, key);
        if home == self.0.core {
            return self.resolve_here(bucket, key, &selector).await;
        }

        let request = CoreRequest::Resolve {
            name: CacheKey::new(bucket, key),
            selector,
        };
        match self.call(home, request).await? {
            Some(CoreReply::Version(version)) => version,
            _ => Err(Error::Unavailable(crate::error::STOPPING)),
        }
    }

    /// Runs `read` on a reader thread after a read barrier, so that `read` sees every write that was acknowledged
    /// before this call. `read` is normally a function of [`crate::state::read`], and must read only a few rows.
    ///
    /// # Errors
    /// Fails if no leader responds, or if `read` fails.
    pub async fn read_latest<T: Send + 'static>(
        &self,
        read: impl FnOnce(&reader_pool::View<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (_, output) = self.read_latest_with_index(read).await?;
        Ok(output)
    }

    /// Runs `read` on a reader thread without a read barrier. It needs no quorum, and `read` sees only the entries that
    /// this node has applied.
    pub async fn read_applied<T: Send + 'static>(
        &self,
        read: impl FnOnce(&reader_pool::View<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (_, output) = self.0.readers.read(read).await?;
        Ok(output)
    }

    /// Runs `read` on the threads for background jobs, so that no client waits for it, and without a read barrier.
    /// `read` may scan as many rows as one [`crate::state::kv::ScanBudget`] allows.
    pub async fn read_in_background<T: Send + 'static>(
        &self,
        read: impl FnOnce(&reader_pool::View<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.0.readers.background(read).await
    }

    /// Like [`Metadata::read_latest`], but also returns the last log index that was applied to the rows.
    pub(crate) async fn read_latest_with_index<T: Send + 'static>(
        &self,
        read: impl FnOnce(&reader_pool::View<'_>) -> Result<T> + Send + 'static,
    ) -> Result<(u64, T)> {
        self.read_barrier().await?;
        self.read_and_await_cores(read).await
    }

    /// Runs a scan in chunks after a read barrier (see [`Readers::scan`]), and then waits until every core has caught
    /// up.
    async fn scan_latest<T: Send + 'static>(
        &self,
        chunk: impl FnMut(&reader_pool::View<'_>) -> Result<Option<T>> + Send + 'static,
    ) -> Result<T> {
        self.read_barrier().await?;
        let output = self.0.readers.scan(chunk).await?;
        self.after_cores_catch_up(output).await
    }

    /// Reads this node's applied state without a read barrier, then waits until every core has caught up with that
    /// state. Without that wait, a version returned here could be missing from the client's next response, if that
    /// response came from a core that lags behind the change feed.
    async fn read_and_await_cores<T: Send + 'static>(
        &self,
        read: impl FnOnce(&reader_pool::View<'_>) -> Result<T> + Send + 'static,
    ) -> Result<(u64, T)> {
        let output = self.0.readers.read(read).await?;
        self.after_cores_catch_up(output).await
    }

    /// Returns the result of a store read once every core has caught up with it.
    async fn after_cores_catch_up<T>(&self, output: T) -> Result<T> {
        self.wait_for_cores().await?;
        Ok(output)
    }

    /// Waits until every core has processed all updates that apply has sent to the change feeds so far.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if a core does not catch up in time.
    pub async fn wait_for_cores(&self) -> Result<()> {
        let progress = &self.0.progress;
        engine::reach!(
            "read-waits-for-a-late-core",
            !progress.reached(&progress.announced())
        );
        timeout(FEED_TIMEOUT, progress.wait()).await.map_err(|_| {
            engine::reach!("a-core-is-behind");
            Error::Unavailable("a core lags behind the change feed")
        })
    }

    /// Returns an upload in progress, after a read barrier.
    ///
    /// # Errors
    /// Fails if the bucket name or the key is invalid, if no leader responds, or if the store cannot be read.
    pub async fn upload(
        &self,
        bucket: &str,
        key: &str,
        id: Bytes16,
    ) -> Result<Option<Arc<UploadRecord>>> {
        let bucket = bucket.to_owned();
        let key = key.to_owned();
        let (_, upload) = self
            .read_latest_with_index(move |view| read::upload(view, Name::new(&bucket, &key)?, id))
            .await?;
        Ok(upload.map(Arc::new))
    }

    /// Returns this core's statistics.
    pub fn stats(&self) -> MetadataStats {
        MetadataStats {
            rows: self.0.rows.borrow().stats(),
            buckets: self.0.buckets.borrow().stats(),
            pending: self.0.pending.borrow().len(),
            reclaim_queue: self.0.reclaim.len(),
            seen_index: self.0.seen_index.get(),
        }
    }
}

#[cfg(test)]
mod tests;
