//! The apply thread: owns the metadata store and executes committed commands on it.
//!
//! Commands are executed in log order. Each batch is staged as one write, together with the [`AppliedState`], which makes it
//! visible to readers. Only then are the changes sent to the cores' change feeds, in log order, and only after that is the
//! batch reported as applied. A second thread writes the staged batches to the store ([`WriteBehind`]).
//!
//! Any failure is fatal: a store that is ahead of or behind the change feeds could not be trusted.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use engine::drives::{IoSource, NodeDrives};
use engine::ids::Origin;
use engine::io::{Receiver, Sender, mailbox, now, preemption_point, spawn_worker};
use engine::placement::home_core;
use smallvec::SmallVec;
use tokio::sync::oneshot;

use super::prefetch::{PrefetchedRows, Prefetcher, RecentWrites};
use super::proposal::Commands;
use super::reconcile::StoreContents;
use super::snapshot;
use super::types::{Entry, LogId, Payload, StoredMembership};
use super::wal::record::{Cursor, log_id_bytes, put_membership, take_membership};
use crate::consensus::feed::{Applied, Feed, Progress, distribute};
use crate::limits::APPLY_QUEUE;
use crate::state::apply::{self, Change};
use crate::state::cluster::census::Census;
use crate::state::command::Stamp;
use crate::state::command::{CommandKind, Outcome};
use crate::state::key::{APPLIED, DIGEST};
use crate::state::kv::{Batch, Kv, Reader, WriteBehind};
use crate::state::record::BlobRecord;
use crate::state::record::{BackupRecord, Record, SettingsRecord};
use crate::state::{generation, read};

/// A write to the store that takes longer than this counts as a stall, microseconds.
const STALL_US: u64 = 10_000;
/// The version of the applied-state row, and of the row layout as a whole. Version 1 had separate rows for current
/// object versions, and version 2 had no placement index.
const APPLIED_VERSION: u8 = 3;
const OLD_LAYOUT: &str = "cannot read a metadata store that was written by an earlier version: \
    run that version, and copy the objects to a new cluster";

/// The callback that reports a fatal error and stops the node.
pub type OnFatal = Arc<dyn Fn(&str) + Send + Sync>;

/// Stops a node before it stores data of a generation that it does not support, and records each
/// new generation in the data directory first.
#[derive(Clone)]
pub struct GenerationGuard {
    /// The latest generation that this node supports.
    pub supported: u32,
    /// Durably records the cluster's generation in the data directory, where an older binary looks first. Blocks.
    pub record: Arc<dyn Fn(u32) -> crate::Result<()> + Send + Sync>,
}

impl Default for GenerationGuard {
    fn default() -> Self {
        GenerationGuard {
            supported: generation::GENERATION,
            record: Arc::new(|_| Ok(())),
        }
    }
}

impl GenerationGuard {
    fn check_and_record(&self, settings: &SettingsRecord) -> crate::Result<()> {
        generation::require(settings.generation(), self.supported)?;
        // An empty store, or one that replays old entries, does not show the cluster's generation yet.
        if settings.raised_generation < generation::OLDEST_GENERATION {
            return Ok(());
        }
        (self.record)(settings.generation())
    }
}

/// How far the log has been applied to the store.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AppliedState {
    /// The last entry that was applied.
    pub last: Option<LogId>,
    /// The last membership that was applied.
    pub membership: StoredMembership,
}

impl AppliedState {
    /// Returns the index of the last applied entry; 0 if there is none.
    pub(crate) fn last_index(&self) -> u64 {
        self.last.map_or(0, |last| last.index)
    }

    /// Encodes the `s/applied` row: the version; two log ids, each preceded by a presence byte; the membership.
    pub fn to_row(&self) -> Vec<u8> {
        let mut row = vec![APPLIED_VERSION];
        for id in [&self.last, self.membership.log_id()] {
            row.push(u8::from(id.is_some()));
            row.extend(id.as_ref().map(log_id_bytes).unwrap_or_default());
        }
        put_membership(&mut row, self.membership.membership());
        row
    }

    /// Decodes a row.
    ///
    /// # Errors
    /// The row is corrupt or has another version.
    pub fn from_row(row: &[u8]) -> crate::Result<AppliedState> {
        if matches!(row.first(), Some(1 | 2)) {
            return Err(crate::Error::Refused(OLD_LAYOUT.to_owned()));
        }
        AppliedState::parse(row).ok_or(crate::Error::Corrupt {
            what: "applied state",
            why: "it does not parse",
        })
    }

    fn parse(row: &[u8]) -> Option<AppliedState> {
        let mut cursor = Cursor(row);
        if cursor.byte()? != APPLIED_VERSION {
            return None;
        }
        let mut ids = [None, None];
        for id in &mut ids {
            if cursor.byte()? != 0 {
                *id = Some(cursor.log_id()?);
            }
        }
        let membership = take_membership(&mut cursor)?;
        if !cursor.0.is_empty() {
            return None;
        }
        let [last, membership_log_id] = ids;
        Some(AppliedState {
            last,
            membership: StoredMembership::new(membership_log_id, membership),
        })
    }

    /// Reads the applied state from a store; returns the default if there is none.
    ///
    /// # Errors
    /// The store fails, or the row is corrupt.
    pub fn read(reader: &(impl Reader + ?Sized)) -> crate::Result<AppliedState> {
        reader
            .get(APPLIED)?
            .map_or(Ok(AppliedState::default()), |row| {
                AppliedState::from_row(&row)
            })
    }
}

/// Counters of the apply thread since it started.
#[derive(Debug, Default)]
pub struct ApplierStats {
    /// Batches applied.
    pub batches: AtomicU64,
    /// Entries in those batches.
    pub entries: AtomicU64,
    /// Entries of the largest batch.
    pub largest_batch: AtomicU64,
    /// Time spent on applying them, microseconds.
    pub busy_us: AtomicU64,
    /// Writes to the store that took more than 10 ms.
    pub stalls: AtomicU64,
    /// The longest write to the store, microseconds.
    pub longest_write_us: AtomicU64,
}

type Reply<T> = oneshot::Sender<crate::Result<T>>;

enum ApplyJob {
    Apply(Vec<Entry>, Reply<()>),
    Persist(Reply<AppliedState>),
    Export(snapshot::Target, Option<BackupRecord>, Reply<AppliedState>),
    Install(snapshot::Source, AppliedState, Reply<AppliedState>),
    Clear(Reply<()>),
    Flush(Reply<()>),
}

/// The Raft core's handle to the apply thread.
#[derive(Clone)]
pub struct ApplierHandle {
    jobs: Sender<ApplyJob>,
    prefetcher: Prefetcher,
    stats: Arc<ApplierStats>,
}

impl ApplierHandle {
    async fn call<T>(&self, job: impl FnOnce(Reply<T>) -> ApplyJob) -> io::Result<T> {
        let (reply, response) = oneshot::channel();
        self.jobs
            .send(job(reply))
            .await
            .map_err(|_| thread_ended())?;
        let result = response.await.map_err(|_| thread_ended())?;
        result.map_err(io::Error::other)
    }

    /// Applies entries; returns once they are visible to readers and in the cores' change feeds.
    pub async fn apply(&self, entries: Vec<Entry>) -> io::Result<()> {
        self.call(|reply| ApplyJob::Apply(entries, reply)).await
    }

    /// Makes the store durable, and returns the applied state that is now durable.
    pub async fn persist(&self) -> io::Result<AppliedState> {
        self.call(ApplyJob::Persist).await
    }

    /// Writes a point-in-time copy of all rows to `target`, without blocking apply.
    pub async fn export(
        &self,
        target: snapshot::Target,
        backup: Option<BackupRecord>,
    ) -> io::Result<AppliedState> {
        self.call(|reply| ApplyJob::Export(target, backup, reply))
            .await
    }

    /// Replaces all rows with the rows of a snapshot that was taken at `state`.
    pub async fn install(
        &self,
        source: snapshot::Source,
        state: AppliedState,
    ) -> io::Result<AppliedState> {
        self.call(|reply| ApplyJob::Install(source, state, reply))
            .await
    }

    /// Deletes all rows.
    pub async fn clear(&self) -> io::Result<()> {
        self.call(ApplyJob::Clear).await
    }

    /// Waits until all applied entries are written to the store, though not synced.
    pub async fn flush(&self) -> io::Result<()> {
        self.call(ApplyJob::Flush).await
    }

    /// Returns the threads that read rows ahead of apply.
    pub fn prefetcher(&self) -> Prefetcher {
        self.prefetcher.clone()
    }

    /// Returns the thread's counters.
    pub fn stats(&self) -> &ApplierStats {
        &self.stats
    }
}

/// Starts the apply thread. `feeds` has one mailbox per core. A batch that never completes is
/// reported to `drives` as a hang of the data directory.
///
/// # Errors
/// The thread can't be started, or the store can't be read.
pub fn start<K: Kv>(
    drives: Arc<NodeDrives>,
    kv: Arc<WriteBehind<K>>,
    feeds: Vec<Sender<Feed>>,
    progress: Arc<Progress>,
    generation: GenerationGuard,
    on_fatal: OnFatal,
) -> crate::Result<(ApplierHandle, StoreContents)> {
    let contents = StoreContents::of(&kv.snapshot())?;
    let (jobs, queue) = mailbox(APPLY_QUEUE);
    let stats = Arc::new(ApplierStats::default());
    let (wake_writer, wakeups) = flume::bounded(1);
    let writer = StoreWriter {
        kv: kv.clone(),
        drives: drives.clone(),
        stats: stats.clone(),
        on_fatal: on_fatal.clone(),
    };
    spawn_worker("store-write", move || writer.run(wakeups))
        .map_err(|error| crate::Error::thread("store-write", error))?;
    let scanned = kv.clone();
    spawn_worker("find-gaps", move || scanned.find_gaps())
        .map_err(|error| crate::Error::thread("find-gaps", error))?;
    let prefetcher = Prefetcher::start(&kv, feeds.len())?;
    let thread = ApplyThread {
        prefetcher: Some(prefetcher.clone()),
        recent_writes: RecentWrites::default(),
        wake_writer,
        drives,
        kv,
        feeds,
        progress,
        applied: contents.applied.clone(),
        applier: apply::Applier::new(),
        stats: stats.clone(),
        generation,
    };
    spawn_worker("apply", move || thread.run(queue, on_fatal))
        .map_err(|error| crate::Error::thread("apply", error))?;
    Ok((
        ApplierHandle {
            jobs,
            prefetcher,
            stats,
        },
        contents,
    ))
}

/// The thread that writes staged batches to the store.
struct StoreWriter<K> {
    kv: Arc<WriteBehind<K>>,
    drives: Arc<NodeDrives>,
    stats: Arc<ApplierStats>,
    on_fatal: OnFatal,
}

impl<K: Kv> StoreWriter<K> {
    /// Runs until the apply thread has ended, and all its batches are written.
    async fn run(self, wakeups: flume::Receiver<()>) {
        while wakeups.recv_async().await.is_ok() {
            let _disk_watch = self.drives.system.watch(IoSource::Metadata);
            preemption_point().await;
            let started = now();
            if let Err(error) = self.kv.write_staged() {
                return (self.on_fatal)(&error.to_string());
            }
            let write_us = u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX);
            self.stats
                .longest_write_us
                .fetch_max(write_us, Ordering::Relaxed);
            if write_us > STALL_US {
                self.stats.stalls.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

struct ApplyThread<K> {
    /// `None` outside a running node.
    prefetcher: Option<Prefetcher>,
    recent_writes: RecentWrites,
    wake_writer: flume::Sender<()>,
    kv: Arc<WriteBehind<K>>,
    feeds: Vec<Sender<Feed>>,
    progress: Arc<Progress>,
    applied: AppliedState,
    applier: apply::Applier,
    stats: Arc<ApplierStats>,
    /// This node's drives. Apply tells them when a command references a shard that has arrived.
    drives: Arc<NodeDrives>,
    generation: GenerationGuard,
}

impl<K: Kv> ApplyThread<K> {
    /// Creates the state for applying entries outside a running node. The caller writes the staged batches, and updates for
    /// the cores are discarded.
    fn offline(store: Arc<K>, applied: AppliedState) -> ApplyThread<K> {
        let (feed, _) = mailbox(1);
        let (wake_writer, _) = flume::bounded(1);
        ApplyThread {
            prefetcher: None,
            recent_writes: RecentWrites::default(),
            wake_writer,
            drives: NodeDrives::single(0, 1, engine::drives::DiskSpace::new("")),
            kv: Arc::new(WriteBehind::new(store)),
            feeds: vec![feed],
            progress: Arc::new(Progress::new(1)),
            applied,
            applier: apply::Applier::new(),
            stats: Arc::default(),
            generation: GenerationGuard::default(),
        }
    }

    async fn run(mut self, mut queue: Receiver<ApplyJob>, on_fatal: OnFatal) {
        self.progress.set_applied(self.applied.last_index());
        if let Err(error) = self
            .publish_keys()
            .await
            .and(self.publish_cluster_state().await)
        {
            return on_fatal(&error.to_string());
        }
        while let Some(job) = queue.recv().await {
            let fatal_error = match job {
                ApplyJob::Apply(entries, reply) => respond(self.apply(&entries).await, reply),
                ApplyJob::Persist(reply) => self.persist(reply, &on_fatal),
                ApplyJob::Export(target, backup, reply) => {
                    self.export(target, backup, reply);
                    None
                }
                ApplyJob::Install(source, state, reply) => {
                    respond(self.install(source, &state).await, reply)
                }
                ApplyJob::Clear(reply) => respond(self.clear().await, reply),
                ApplyJob::Flush(reply) => respond(self.kv.flush().await, reply),
            };
            if let Some(error) = fatal_error {
                on_fatal(&error.to_string());
                return;
            }
        }
    }

    async fn publish_keys(&mut self) -> crate::Result<()> {
        let keys: Arc<[_]> = read::keys(&self.kv.snapshot())?
            .into_iter()
            .map(Arc::new)
            .collect();
        for feed in &self.feeds {
            // A send fails only if the core has ended, and then it serves no request.
            let _ = feed.send(Feed::Keys(keys.clone())).await;
        }
        Ok(())
    }

    /// Sends every core the current members and encryption settings. After this, cores receive only changes.
    async fn publish_cluster_state(&mut self) -> crate::Result<()> {
        let rows = self.kv.snapshot();
        let members = Arc::new(read::members(&rows)?);
        let encryption = read::encryption(&rows)?;
        self.progress.digests.load(&rows)?;
        let settings = read::settings(&rows)?;
        self.generation.check_and_record(&settings)?;
        self.progress.census.replace(Census::load(&rows)?);
        drop(rows);
        for feed in &self.feeds {
            let _ = feed.send(Feed::Settings(settings.clone())).await;
            let _ = feed.send(Feed::Members(members.clone())).await;
            let _ = feed.send(Feed::Encryption(encryption)).await;
        }
        Ok(())
    }

    /// Persists the store on a separate thread, so that apply continues. Concurrent writes may become durable early,
    /// which is harmless.
    fn persist(&self, reply: Reply<AppliedState>, on_fatal: &OnFatal) -> Option<crate::Error> {
        let kv = self.kv.clone();
        let state = self.applied.clone();
        let on_fatal = on_fatal.clone();
        let started = spawn_worker("persist", async move || {
            preemption_point().await;
            let persisted = kv.persist().await;
            preemption_point().await;
            let state = persisted.map(|()| state);
            if let Some(error) = respond(state, reply) {
                on_fatal(&error.to_string());
            }
        });
        started
            .err()
            .map(|error| crate::Error::thread("persist", error))
    }

    /// Exports all rows on a separate thread. A failure is not fatal, since it does not affect the store.
    fn export(
        &self,
        target: snapshot::Target,
        backup: Option<BackupRecord>,
        reply: Reply<AppliedState>,
    ) {
        let rows = self.kv.snapshot();
        let started = spawn_worker("export", async move || {
            let exported = match &backup {
                Some(backup) => snapshot::export_backup(&rows, backup, target),
                None => snapshot::export(&rows, target),
            };
            // A send fails only if the caller has stopped waiting.
            let _ = reply.send(exported);
        });
        if let Err(error) = started {
            tracing::error!("cannot start a thread to export a snapshot: {error}");
        }
    }

    async fn apply(&mut self, entries: &[Entry]) -> crate::Result<()> {
        let Some(last) = entries.last() else {
            return Ok(());
        };
        self.kv.wait_for_room().await?;
        let started = now();
        let disk = self.drives.system.clone();
        let disk_watch = disk.watch(IoSource::Metadata);
        let cores = self.feeds.len();
        let mut updates: Vec<Applied> = (0..cores).map(|_| Applied::default()).collect();
        let prefetched = match &self.prefetcher {
            Some(prefetcher) => prefetcher.collect(entries, &self.recent_writes).await,
            None => PrefetchedRows::default(),
        };
        let mut batch = self.execute(entries, prefetched, &mut updates)?;
        self.applied.last = Some(last.log_id);
        batch.put(APPLIED, self.applied.to_row());
        if let Some(digest) = self.progress.digests.latest() {
            batch.put(DIGEST, digest.to_row());
        }
        self.progress.announce_batch(&updates, last.log_id.index);
        preemption_point().await;
        self.recent_writes.record(&batch, self.kv.sequence() + 1);
        self.kv.stage(batch);
        // If this fails, a wake-up is pending already, or the writer has reported a fatal error.
        let _ = self.wake_writer.try_send(());
        drop(disk_watch);
        if let Some((totals, changed)) = self.applier.census_changes() {
            self.progress.census.update(totals, changed);
        }
        self.progress.census.count_moves(self.applier.take_moves());
        preemption_point().await;
        self.record_stats(entries.len(), started.elapsed().as_micros());
        // Send to core 0 last: it also waits for the reply to this batch, so one wake-up serves
        // both.
        for (mut update, feed) in updates.into_iter().zip(&self.feeds).rev() {
            if update.is_empty() {
                continue;
            }
            update.index = last.log_id.index;
            // A core that has stopped needs no update. A full mailbox blocks apply, and with it all proposers.
            let _ = feed.send(Feed::Applied(update)).await;
            preemption_point().await;
        }
        self.progress.set_applied(last.log_id.index);
        self.progress.log_signals.raise(&self.applier.changed_logs);
        Ok(())
    }

    fn execute(
        &mut self,
        entries: &[Entry],
        prefetched: PrefetchedRows,
        updates: &mut [Applied],
    ) -> crate::Result<Batch> {
        let snapshot = prefetched.over(self.kv.snapshot());
        let mut session = self.applier.begin(&snapshot);
        let mut changes = Vec::new();
        for entry in entries {
            let proposal = match &entry.payload {
                Payload::Blank => continue,
                Payload::Membership(membership) => {
                    self.applied.membership =
                        StoredMembership::new(Some(entry.log_id), membership.clone());
                    continue;
                }
                Payload::Normal(proposal) => proposal,
            };
            let Commands {
                at_ms,
                commands,
                stamp,
                generation,
            } = proposal.take_commands()?;
            generation::require(generation, self.generation.supported)?;
            if let Some(stamp) = stamp {
                self.progress
                    .digests
                    .add(entry.log_id.index, proposal.bytes(), stamp.digest)?;
            }
            session.begin_entry(stamp.unwrap_or(Stamp::at(at_ms)))?;
            for command in commands {
                let id = command.command_id;
                let partition = command
                    .kind
                    .as_ref()
                    .and_then(|kind| kind.scope().partition())
                    .unwrap_or_default();
                let shards = command
                    .kind
                    .as_ref()
                    .and_then(CommandKind::new_blob)
                    .into_iter()
                    .flat_map(BlobRecord::shards);
                let origin = Origin::of(id.to_bytes()).map(|(origin, _)| origin);
                // The arrivals list only the shards that other nodes have written here.
                let is_foreign = origin.is_some_and(|origin| origin.node != self.drives.node);
                let arrived_shards: SmallVec<[_; 2]> = shards
                    .filter(|shard| is_foreign && shard.drive.node() == self.drives.node)
                    .collect();
                let Some(outcome) = session.apply(command, &mut changes)? else {
                    continue;
                };
                for change in &changes {
                    if let Change::Settings(settings) = change {
                        self.generation.check_and_record(settings)?;
                    }
                }
                // The shards of a stale command are neither referenced nor released, so they may still become orphans.
                if !matches!(outcome, Outcome::Stale(_)) {
                    for shard in &arrived_shards {
                        self.drives.arrivals.remove(shard.drive, shard.stored_as);
                    }
                }
                // This node reclaims only the blobs of which it holds a shard.
                changes.retain(|change| match change {
                    Change::Reclaim(released) => released.blob.is_held_by(self.drives.node),
                    _ => true,
                });
                distribute(updates, home_core(partition, updates.len()), &mut changes);
                if let Some(origin) = origin
                    && origin.node == self.drives.node
                    && let Some(update) = updates.get_mut(usize::from(origin.core))
                {
                    update.outcomes.push((id, outcome));
                }
            }
        }
        Ok(session.finish())
    }

    fn record_stats(&self, entries: usize, total_us: u128) {
        let entries = entries as u64;
        let stats = &self.stats;
        stats.batches.fetch_add(1, Ordering::Relaxed);
        stats.entries.fetch_add(entries, Ordering::Relaxed);
        stats.largest_batch.fetch_max(entries, Ordering::Relaxed);
        stats.busy_us.fetch_add(
            u64::try_from(total_us).unwrap_or(u64::MAX),
            Ordering::Relaxed,
        );
    }

    /// Drops all that is known about the rows, after they were replaced.
    fn forget_rows(&mut self) {
        self.applier.reset();
        self.recent_writes.record_all(self.kv.sequence());
    }

    async fn clear(&mut self) -> crate::Result<()> {
        self.kv
            .replace_with(|store| store.replace(&mut std::iter::empty()))
            .await?;
        self.forget_rows();
        self.applied = AppliedState::default();
        self.progress.census.replace(Census::default());
        self.progress.digests.load(&self.kv.snapshot())
    }

    async fn install(
        &mut self,
        source: snapshot::Source,
        expected: &AppliedState,
    ) -> crate::Result<AppliedState> {
        let check_and_announce = |snapshot_state: &AppliedState| {
            if snapshot_state != expected {
                // The log would resume at a different entry from the last one applied to the rows.
                return Err(crate::Error::Corrupt {
                    what: "snapshot",
                    why: "its rows do not match the announced applied state",
                });
            }
            for core in 0..self.feeds.len() {
                self.progress.announce(core, snapshot_state.last_index());
            }
            Ok(())
        };
        let install = |store: &K| snapshot::install(store, source, check_and_announce);
        self.applied = self.kv.replace_with(install).await?;
        self.forget_rows();
        // A read barrier ends when the cores have seen `Installed`, so the keys, members and settings must reach them first.
        self.publish_keys().await?;
        self.publish_cluster_state().await?;
        for feed in self.feeds.iter().rev() {
            let _ = feed.send(Feed::Installed(self.applied.last_index())).await;
        }
        self.progress.set_applied(self.applied.last_index());
        self.progress.log_signals.raise_all();
        Ok(self.applied.clone())
    }
}

/// Applies entries to a store one by one, as the apply thread does. Used by a recovery and by tests.
///
/// # Errors
/// The store can't be read.
pub async fn replay<K: Kv>(kv: Arc<K>, entries: &[Entry]) -> crate::Result<()> {
    let applied = AppliedState::read(&kv.snapshot())?;
    let mut thread = ApplyThread::offline(kv, applied);
    thread.progress.digests.load(&thread.kv.snapshot())?;
    for entry in entries {
        thread.apply(std::slice::from_ref(entry)).await?;
        thread.kv.write_staged()?;
    }
    Ok(())
}

/// Replies to a job; returns the error, if there was one.
fn respond<T>(result: crate::Result<T>, reply: Reply<T>) -> Option<crate::Error> {
    let error = result.as_ref().err().cloned();
    let _ = reply.send(result);
    error
}

fn thread_ended() -> io::Error {
    io::Error::other("the apply thread has stopped")
}

#[cfg(test)]
mod tests;
