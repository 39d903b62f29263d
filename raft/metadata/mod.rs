//! The metadata, as each core sees it.
//!
//! Promises: every read sees everything that was acknowledged before it began. A command is answered once it is
//! durable, applied, and seen by its home core. A key's current object is read from the home core's memory where
//! possible, which only apply's feed changes; everything else is read from the store by threads. In a group of one,
//! every acknowledgement has passed through this node, so reads need no index from a leader.
//!
//! Bounded: commands that wait for their outcome, cached rows and buckets, blobs that wait for reclaim.

mod bytes;
pub mod cache;
mod delete_bucket;
pub(crate) mod feed;
mod home;
mod listing;
mod read_index;
pub mod reads;
mod reclaim;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub use bytes::Resolved;
use cache::{Cache, CacheStats};
use engine::FixedState;
use engine::ids::{DataId, Origin};
use engine::io::{Instant, OneshotSender, Receiver, Semaphore, Sender, Writers, spawn, timeout};
use engine::placement::{home_core, partition_of_key};
use engine::shard::{Asker, ByteStore, Lane, SmallBlob};
use feed::{Feed, Progress, partition_of};
use hashbrown::HashMap;
pub use listing::ListQuery;
use reads::Readers;
pub use reclaim::{BlobPlace, Reclaimer};

use crate::state::apply::Applier;
use crate::state::command::{Command, Join, Kind, Outcome, Selector};
use crate::state::key::Name;
use crate::state::read;
use crate::state::read::UploadState;
use crate::state::record::{
    BucketRecord, Bytes16, EncryptionRecord, Member, MemberState, UploadRecord, VersionRecord,
};
use crate::{Error, Result};

/// Maximum number of commands of one core that wait for their outcome.
const MAX_PENDING: usize = 8192;
/// A command without an outcome is given up after this long; it may still be executed.
const OUTCOME_PATIENCE: Duration = Duration::from_secs(if cfg!(sim) { 1 } else { 30 });
/// A core that has not followed the feed for this long is stuck.
const FEED_PATIENCE: Duration = Duration::from_secs(5);
/// Memory for the buckets that each core caches, bytes.
const BUCKET_CACHE_BYTES: usize = 4 << 20;

/// A command on its way to the Raft core.
#[derive(Debug)]
pub struct Submission {
    /// The command.
    pub command: Box<Command>,
    /// The bytes that it adds to an entry.
    pub bytes: usize,
    /// The core that waits for its outcome.
    pub core: usize,
}

/// A request from one core to another.
pub(crate) enum Request {
    Commit(Box<Kind>),
    SeeThrough(Box<Kind>),
    Resolve { bucket: String, key: String, selector: Selector },
    StoreAndCommit(Box<(SmallBlob, Kind)>),
    ResolveLocated { bucket: String, key: String, selector: Selector },
    ReadIndex,
}

/// The reply to a [`Request`].
pub(crate) enum Reply {
    Outcome(Result<Outcome>),
    Version(Result<Option<Arc<VersionRecord>>>),
    Resolved(Result<Resolved>),
    Index(Result<u64>),
}

/// One core's part, made before the executors start.
pub struct MetadataSeed {
    pub(crate) feed: Receiver<Feed>,
    pub(crate) submit: Sender<Submission>,
    pub(crate) readers: Readers,
    pub(crate) progress: Arc<Progress>,
    pub(crate) process: Arc<Process>,
    pub(crate) writers: Writers,
    pub(crate) cache_bytes: usize,
    pub(crate) alone: Arc<AtomicBool>,
}

/// What names this process in the ids that it makes.
#[derive(Debug)]
pub(crate) struct Process {
    /// The node's number.
    pub(crate) node: u16,
    /// Drawn at the start, never 0.
    pub(crate) nonce: u64,
    /// Known once the group has committed it.
    pub(crate) incarnation: OnceLock<u32>,
}

struct PendingCommand {
    outcome: OneshotSender<Result<Outcome>>,
    /// When whoever waits is told that the outcome is not known yet; `None` if they wait until it is.
    deadline: Option<Instant>,
}

struct Inner {
    core: usize,
    cores: usize,
    submit: Sender<Submission>,
    readers: Readers,
    progress: Arc<Progress>,
    /// The writers whose commands go to the log, on all cores.
    writers: Writers,
    bytes: ByteStore,
    /// Current objects of this core's keys, by bucket NUL key.
    rows: RefCell<Cache<VersionRecord>>,
    buckets: RefCell<Cache<BucketRecord>>,
    pending: RefCell<HashMap<Bytes16, PendingCommand, FixedState>>,
    room: Semaphore,
    seen: Cell<u64>,
    process: Arc<Process>,
    /// The numbers of this core's next command and next blob.
    next_command: Cell<u64>,
    next_blob: Cell<u64>,
    reclaim: reclaim::Queue,
    members: RefCell<Arc<Vec<Member>>>,
    /// Told of the members at each change.
    members_watcher: OnceCell<MembersWatcher>,
    encryption: Cell<Option<EncryptionRecord>>,
    /// No other node commits anything, so this one knows it all.
    alone: Arc<AtomicBool>,
    waiting: read_index::Waiting,
}

type MembersWatcher = Box<dyn Fn(&[Member])>;

/// One core's view of the metadata. Cloning shares it; it stays on its core.
#[derive(Clone)]
pub struct Metadata(Rc<Inner>);

/// What a core's part has done.
#[derive(Clone, Copy, Debug, Default)]
pub struct MetadataStats {
    /// Current objects in memory.
    pub rows: CacheStats,
    /// Buckets in memory.
    pub buckets: CacheStats,
    /// Commands that wait for their outcome.
    pub pending: usize,
    /// Blobs that wait for reclaim.
    pub reclaim_queue: usize,
    /// Reads that wait for a reader thread.
    pub reads_waiting: usize,
    /// The last log index that this core has seen.
    pub seen_index: u64,
}

impl MetadataSeed {
    /// Starts the part on its core, over the core's part of the byte store.
    pub fn start(self, bytes: &ByteStore) -> Metadata {
        let inner = Inner {
            core: bytes.core(),
            cores: bytes.cores(),
            submit: self.submit,
            readers: self.readers,
            progress: self.progress,
            writers: self.writers,
            bytes: bytes.clone(),
            rows: RefCell::new(Cache::new(self.cache_bytes, weigh_version)),
            buckets: RefCell::new(Cache::new(BUCKET_CACHE_BYTES, |bucket| {
                size_of::<BucketRecord>() + prost::Message::encoded_len(bucket)
            })),
            pending: RefCell::default(),
            room: Semaphore::new(MAX_PENDING),
            seen: Cell::new(0),
            process: self.process,
            next_command: Cell::new(0),
            next_blob: Cell::new(0),
            reclaim: reclaim::Queue::default(),
            members: RefCell::default(),
            members_watcher: OnceCell::new(),
            encryption: Cell::default(),
            alone: self.alone,
            waiting: read_index::Waiting::default(),
        };
        let metadata = Metadata(Rc::new(inner));
        let part = Rc::downgrade(&metadata.0);
        bytes.answer(move |request, asker| {
            if let Some(part) = part.upgrade() {
                Metadata(part).answer(request, asker);
            }
        });
        spawn(metadata.clone().follow(self.feed));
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

    /// Asks another core; `None` if it has ended, or has no room for a read.
    async fn ask(&self, core: usize, request: Request) -> Option<Reply> {
        let lane = match request {
            Request::Resolve { .. } | Request::ResolveLocated { .. } | Request::ReadIndex => Lane::Read,
            Request::Commit(_) | Request::SeeThrough(_) | Request::StoreAndCommit(_) => Lane::Write,
        };
        match self.0.bytes.ask(core, lane, request).await {
            Err(engine::Error::Busy(why)) if lane == Lane::Write => {
                Some(Reply::Outcome(Err(Error::Unavailable(why))))
            }
            reply => reply.ok(),
        }
    }

    /// Starts what another core requests of this one.
    fn answer(&self, request: Request, asker: Asker) {
        let metadata = self.clone();
        match request {
            Request::Commit(kind) => drop(spawn(async move {
                asker.send(Reply::Outcome(metadata.commit_here(*kind).await));
            })),
            Request::SeeThrough(kind) => drop(spawn(async move {
                asker.send(Reply::Outcome(metadata.see_through_here(*kind).await));
            })),
            Request::StoreAndCommit(both) => drop(spawn(async move {
                let (blob, kind) = *both;
                asker.send(Reply::Outcome(metadata.store_and_commit_here(blob, kind).await));
            })),
            Request::ReadIndex => drop(spawn(async move {
                asker.send(Reply::Index(metadata.read_index().await));
            })),
            Request::ResolveLocated { bucket, key, selector } => {
                if let Some(hit) =
                    Name::new(&bucket, &key).ok().and_then(|name| metadata.cached(name, &selector))
                {
                    return asker.send(Reply::Resolved(Ok(metadata.located(Some(hit)))));
                }
                spawn(async move {
                    let version = metadata.resolve_here(&bucket, &key, &selector).await;
                    asker.send(Reply::Resolved(version.map(|version| metadata.located(version))));
                });
            }
            Request::Resolve { bucket, key, selector } => {
                if let Some(hit) =
                    Name::new(&bucket, &key).ok().and_then(|name| metadata.cached(name, &selector))
                {
                    return asker.send(Reply::Version(Ok(Some(hit))));
                }
                spawn(async move {
                    asker.send(Reply::Version(metadata.resolve_here(&bucket, &key, &selector).await));
                });
            }
        }
    }

    /// What this core's ids name.
    ///
    /// # Panics
    /// If the node has not started: an id of a process without a number would be given out again by the next one.
    fn origin(&self) -> Origin {
        let Process { node, incarnation, .. } = &*self.0.process;
        let incarnation = *incarnation.get().expect("ids are made once the node has started");
        Origin { node: *node, incarnation, core: u16::try_from(self.0.core).unwrap_or_default() }
    }

    /// The number of this process among those of the node.
    ///
    /// # Panics
    /// If the node has not started.
    pub fn incarnation(&self) -> u32 {
        self.origin().incarnation
    }

    /// A random number that identifies this process to its peers.
    pub fn nonce(&self) -> u64 {
        self.0.process.nonce
    }

    /// An id for a new blob that this node writes.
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
    /// [`Error::Unavailable`]: nothing was done. [`Error::OutcomeUnknown`]: the command may have been executed, or
    /// may still be.
    pub async fn commit(&self, kind: Kind) -> Result<Outcome> {
        let home = self.home_of_command(&kind);
        if home == self.0.core {
            return self.commit_here(kind).await;
        }
        match self.ask(home, Request::Commit(Box::new(kind))).await {
            Some(Reply::Outcome(outcome)) => outcome,
            _ => Err(Error::OutcomeUnknown),
        }
    }

    /// Like [`Metadata::commit`], but waits for as long as the command may still be executed.
    ///
    /// # Errors
    /// [`Error::Unavailable`]: nothing was done, nor ever will be. [`Error::OutcomeLost`]: the command was executed.
    /// [`Error::OutcomeUnknown`]: this process is ending.
    pub async fn see_through(&self, kind: Kind) -> Result<Outcome> {
        let home = self.home_of_command(&kind);
        if home == self.0.core {
            return self.see_through_here(kind).await;
        }
        match self.ask(home, Request::SeeThrough(Box::new(kind))).await {
            Some(Reply::Outcome(outcome)) => outcome,
            _ => Err(Error::OutcomeUnknown),
        }
    }

    /// The cluster's members, including those that were removed, as far as this core knows.
    pub fn members(&self) -> Arc<Vec<Member>> {
        self.0.members.borrow().clone()
    }

    /// How the cluster encrypts, as far as this core knows; `None` if it does not. Apply refuses what is not encrypted like
    /// that.
    pub fn encryption(&self) -> Option<EncryptionRecord> {
        self.0.encryption.get()
    }

    /// Tells `watcher` of the members now and at each change. It must not own this metadata, which keeps it.
    pub fn watch_members(&self, watcher: impl Fn(&[Member]) + 'static) {
        watcher(&self.members());
        let first = self.0.members_watcher.set(Box::new(watcher)).is_ok();
        debug_assert!(first, "one watcher");
    }

    fn set_members(&self, members: Arc<Vec<Member>>) {
        if let Some(watcher) = self.0.members_watcher.get() {
            watcher(&members);
        }
        self.0.members.replace(members);
    }

    /// The number of each node's latest process, as of now. No command of an earlier one will ever be executed, nor any of a
    /// node that is missing here.
    ///
    /// # Errors
    /// This node can't find out.
    pub async fn processes(&self) -> Result<BTreeMap<u16, u32>> {
        let read = |view: &reads::View<'_>| Ok(Some((read::processes(view)?, read::members(view)?)));
        let (mut processes, members) = self.scan_store(read).await?;
        let removed = members.iter().filter(|member| member.record.state() == MemberState::Removed);
        removed.for_each(|member| {
            processes.remove(&member.number);
        });
        Ok(processes)
    }

    /// The outcome that a join would have now. Changes nothing.
    ///
    /// # Errors
    /// No leader answers, or the store can't be read.
    pub async fn preview_join(&self, join: Join) -> Result<Option<Outcome>> {
        let command = Command::new([0; 16], Kind::Join(join));
        let preview =
            move |view: &reads::View<'_>| Applier::new().begin(view).apply(command, &mut Vec::new());
        Ok(self.read_store(preview).await?.1)
    }

    /// How many blobs of less than full width this node has heard of since its start, whatever became of them.
    pub fn narrow_blobs(&self) -> u64 {
        self.0.progress.narrow()
    }

    /// Changes when repair may have rebuilt a shard of this node elsewhere, which leaves an orphan here.
    pub fn shards_moved_away(&self) -> u64 {
        self.0.progress.moved_away()
    }

    /// The core on which a command must be committed: this one, if any may do it.
    pub fn home_of_command(&self, kind: &Kind) -> usize {
        partition_of(kind).map_or(self.0.core, |partition| home_core(partition, self.0.cores))
    }

    /// The version that a request names, possibly a delete marker; for [`Selector::Current`] the newest.
    ///
    /// # Errors
    /// No key can have this name, or the store can't be read.
    pub async fn resolve(
        &self,
        bucket: &str,
        key: &str,
        selector: Selector,
    ) -> Result<Option<Arc<VersionRecord>>> {
        self.catch_up().await?;
        let home = self.home_of(bucket, key);
        if home == self.0.core {
            return self.resolve_here(bucket, key, &selector).await;
        }
        let request = Request::Resolve { bucket: bucket.to_owned(), key: key.to_owned(), selector };
        match self.ask(home, request).await {
            Some(Reply::Version(version)) => version,
            _ => Err(Error::Unavailable("the key's core has ended")),
        }
    }

    /// A bucket; every core keeps those in memory that it was asked for. That one is absent is read from the store each
    /// time: another core may have seen its creation already, and let a client write to it.
    ///
    /// # Errors
    /// The store can't be read.
    pub async fn bucket(&self, name: &str) -> Result<Option<Arc<BucketRecord>>> {
        self.catch_up().await?;
        self.bucket_seen(name).await
    }

    /// Like [`Metadata::bucket`], but one that another node has just deleted may still be there: for writers, whose
    /// command is refused then.
    ///
    /// # Errors
    /// The store can't be read.
    pub async fn known_bucket(&self, name: &str) -> Result<Option<Arc<BucketRecord>>> {
        match self.cached_bucket(name) {
            None => self.bucket(name).await,
            known => Ok(known),
        }
    }

    fn cached_bucket(&self, name: &str) -> Option<Arc<BucketRecord>> {
        self.0.buckets.borrow_mut().get(name.as_bytes()).flatten()
    }

    /// A bucket as far as this node has seen the log.
    async fn bucket_seen(&self, name: &str) -> Result<Option<Arc<BucketRecord>>> {
        if let Some(known) = self.cached_bucket(name) {
            return Ok(Some(known));
        }
        if crate::state::key::check_bucket(name).is_err() {
            return Ok(None);
        }
        self.0.buckets.borrow_mut().begin_read(name.as_bytes());
        let owned = name.to_owned();
        let found = self.read_seen(move |view| read::bucket(view, &owned)).await;
        let mut buckets = self.0.buckets.borrow_mut();
        match found {
            Ok((index, record)) => Ok(buckets.end_read(name.as_bytes(), Some((index, record.map(Arc::new))))),
            Err(error) => {
                buckets.end_read(name.as_bytes(), None);
                Err(error)
            }
        }
    }

    /// Reads the store, which holds everything that was acknowledged anywhere before this call.
    pub(crate) async fn read_store<T: Send + 'static>(
        &self,
        read: impl FnOnce(&reads::View<'_>) -> Result<T> + Send + 'static,
    ) -> Result<(u64, T)> {
        self.catch_up().await?;
        self.read_seen(read).await
    }

    /// Like [`Metadata::read_store`] for a scan; see [`Readers::scan`].
    async fn scan_store<T: Send + 'static>(
        &self,
        turn: impl FnMut(&reads::View<'_>) -> Result<Option<T>> + Send + 'static,
    ) -> Result<T> {
        self.catch_up().await?;
        let found = self.0.readers.scan(turn).await?;
        self.publish(found).await
    }

    /// Reads the store as far as this node has seen the log, then waits until every core knows at least as much as was
    /// read. Otherwise a version seen here could be missing in the next answer, from a core that apply's update has not
    /// reached yet.
    async fn read_seen<T: Send + 'static>(
        &self,
        read: impl FnOnce(&reads::View<'_>) -> Result<T> + Send + 'static,
    ) -> Result<(u64, T)> {
        let found = self.0.readers.read(read).await?;
        self.publish(found).await
    }

    /// Returns the result of a read once every core knows at least as much.
    async fn publish<T>(&self, found: T) -> Result<T> {
        if !engine::canary!("reads-do-not-wait") {
            self.seen_by_all().await?;
        }
        Ok(found)
    }

    /// Waits until every core has seen all news that was announced before.
    async fn seen_by_all(&self) -> Result<()> {
        let progress = &self.0.progress;
        engine::reach!("read-waits-for-a-late-core", !progress.reached(&progress.announced()));
        timeout(FEED_PATIENCE, progress.wait()).await.map_err(|_| {
            engine::reach!("a-core-is-behind");
            Error::Unavailable("a core is behind")
        })
    }

    /// An upload in progress.
    ///
    /// # Errors
    /// No key can have this name, or the store can't be read.
    pub async fn upload(&self, bucket: &str, key: &str, id: Bytes16) -> Result<Option<Arc<UploadRecord>>> {
        let (bucket, key) = (bucket.to_owned(), key.to_owned());
        let found = self.read_store(move |view| read::upload(view, Name::new(&bucket, &key)?, id)).await?;
        Ok(found.1.map(Arc::new))
    }

    /// What became of an upload; see [`read::upload_state`].
    ///
    /// # Errors
    /// No key can have this name, or the store can't be read.
    pub async fn upload_state(&self, bucket: &str, key: &str, id: Bytes16) -> Result<Option<UploadState>> {
        if let Some(upload) = self.upload(bucket, key, id).await? {
            return Ok(Some(UploadState::Open(Arc::unwrap_or_clone(upload))));
        }
        let (bucket, key) = (bucket.to_owned(), key.to_owned());
        self.scan_store(move |view| read::upload_state(view, Name::new(&bucket, &key)?, id).map(Some)).await
    }

    /// What this part has done.
    pub fn stats(&self) -> MetadataStats {
        MetadataStats {
            rows: self.0.rows.borrow().stats(),
            buckets: self.0.buckets.borrow().stats(),
            pending: self.0.pending.borrow().len(),
            reclaim_queue: self.0.reclaim.len(),
            reads_waiting: self.0.readers.depth(),
            seen_index: self.0.seen.get(),
        }
    }
}

#[cfg(test)]
mod tests;
