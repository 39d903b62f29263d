//! The apply thread: owns the metadata store and executes committed commands on it.
//!
//! Commands are executed in log order, in batches. Each batch goes through three steps, in this order:
//!
//! 1. Its changes and the new [`AppliedState`] are staged as one write, which makes them visible to readers.
//! 2. The changes are sent to the cores' change feeds, in log order.
//! 3. The batch is reported as applied.
//!
//! A second thread writes the staged batches to the store ([`WriteBehind`]). It writes several batches at a time, so
//! that they share one wake-up, and the rows that every batch changes are written only once.
//!
//! If the store fails or has a corrupt row, it is closed until it has been rebuilt up to the last applied entry. Any
//! other failure is fatal.

mod replayer;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use engine::drives::{IoSource, NodeDrives};
use engine::ids::Origin;
use engine::io::{Receiver, Sender, mailbox, now, preemption_point, sleep, spawn_worker};
pub use replayer::{Replayer, Store};
use smallvec::SmallVec;
use tokio::sync::oneshot;

use super::applied_state::AppliedState;
use super::prefetch::{PrefetchedRows, Prefetcher, RecentWrites};
use super::proposal::Commands;
use super::recovery::reconcile::StoreContents;
use super::recovery::{Trust, on_thread};
use super::snapshot;
use super::types::{Entry, Payload, StoredMembership};
use crate::consensus::feed::{Applied, Feed, Progress, distribute};
use crate::limits::{APPLY_QUEUE, STORE_WRITE_INTERVAL};
use crate::state::apply::{self, Change};
use crate::state::cluster::census::Census;
use crate::state::command::{CommandKind, Outcome, Stamp};
use crate::state::key::{APPLIED, DIGEST};
use crate::state::kv::{Batch, Kv, Snapshot, WriteBehind};
use crate::state::record::{BackupRecord, BlobRecord, Record, SettingsRecord};
use crate::state::{generation, read};

/// A write to the store counts as a stall if it takes longer than this many microseconds.
const STALL_US: u64 = 10_000;

/// The callback that reports a fatal error and stops the node.
pub type OnFatal = Arc<dyn Fn(&str) + Send + Sync>;

/// Stops a node before it stores data of a generation that it does not support. Also records each new generation in the
/// data directory, before any data of that generation is stored.
#[derive(Clone)]
pub struct GenerationGuard {
    /// The latest generation that this node supports.
    pub supported: u32,
    /// Durably records the cluster's generation in the data directory, which an older binary checks before it opens the
    /// store. This call blocks.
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

        // A store that is empty, or is still replaying old entries, does not contain the cluster's generation yet.
        if settings.raised_generation < generation::OLDEST_GENERATION {
            return Ok(());
        }

        (self.record)(settings.generation())
    }
}

/// Counters of the apply thread since it started.
#[derive(Debug, Default)]
pub struct ApplierStats {
    /// Batches applied.
    pub batches: AtomicU64,
    /// Entries in those batches.
    pub entries: AtomicU64,
    /// Entries in the largest batch.
    pub largest_batch: AtomicU64,
    /// Total time spent applying batches, in microseconds.
    pub busy_us: AtomicU64,
    /// Writes to the store that took more than 10 ms.
    pub stalls: AtomicU64,
    /// The duration of the longest write to the store, in microseconds.
    pub longest_write_us: AtomicU64,
}

type Reply<T> = oneshot::Sender<crate::Result<T>>;

enum ApplyJob {
    Apply(Vec<Entry>, Reply<()>),
    Persist(Reply<AppliedState>),
    Install(snapshot::Source, AppliedState, Reply<AppliedState>),
    Applied(Reply<AppliedState>),
    Rows(Reply<Snapshot>),
    Close(crate::Error, Reply<AppliedState>),
    Reopen(Reply<AppliedState>),
}

/// A [`WriteBehind`] with the type of its store erased.
trait AnyRows: Send + Sync {
    fn damage(&self) -> Option<crate::Error>;
    fn store(&self) -> Arc<dyn Store>;
    fn wanted_room_bytes(&self) -> u64;
}

impl<K: Kv> AnyRows for WriteBehind<K> {
    fn damage(&self) -> Option<crate::Error> {
        self.damage()
    }

    fn store(&self) -> Arc<dyn Store> {
        self.store().clone()
    }

    fn wanted_room_bytes(&self) -> u64 {
        self.store().wanted_room_bytes()
    }
}

/// The Raft core's handle to the apply thread.
#[derive(Clone)]
pub struct ApplierHandle {
    jobs: Sender<ApplyJob>,
    rows: Arc<dyn AnyRows>,
    progress: Arc<Progress>,
    prefetcher: Prefetcher,
    wake_writer: flume::WeakSender<()>,
    stats: Arc<ApplierStats>,
}

impl ApplierHandle {
    async fn call<T>(&self, job: impl FnOnce(Reply<T>) -> ApplyJob) -> crate::Result<T> {
        let (reply, response) = oneshot::channel();
        self.jobs
            .send(job(reply))
            .await
            .map_err(|_| thread_ended())?;
        response.await.map_err(|_| thread_ended())?
    }

    /// Applies entries; returns once they are visible to readers and in the cores' change feeds.
    pub async fn apply(&self, entries: Vec<Entry>) -> crate::Result<()> {
        self.call(|reply| ApplyJob::Apply(entries, reply)).await
    }

    /// Makes the store durable, and returns the applied state that is now durable.
    pub async fn persist(&self) -> crate::Result<AppliedState> {
        self.call(ApplyJob::Persist).await
    }

    /// Writes a point-in-time copy of all rows to `target`, without blocking apply. Fails if the rows are inconsistent.
    pub async fn export(
        &self,
        target: snapshot::Target,
        backup: Option<BackupRecord>,
    ) -> io::Result<AppliedState> {
        let rows = self.rows().await.map_err(io::Error::other)?;
        let progress = self.progress.clone();

        let exported = on_thread("export", async move || {
            let exported = snapshot::export_and_recount(&rows, backup.as_ref(), target)?;

            // If the export found inconsistent rows, request a consistency check (see `recovery::checker`). Never
            // return rows that have failed a check.
            let mut shared = progress.durability.lock();
            shared.wants_check |= exported.hash.is_err();
            match &shared.trust {
                Trust::Suspect(why) | Trust::Inconsistent(why) => {
                    Err(crate::Error::Inconsistent(why.clone()))
                }
                Trust::Unchecked | Trust::Sound => exported.hash.map(|_| exported.applied),
            }
        });
        exported.await.map_err(io::Error::other)
    }

    /// Replaces all rows with the rows of a snapshot that was taken at `state`.
    pub async fn install(
        &self,
        source: snapshot::Source,
        state: AppliedState,
    ) -> crate::Result<AppliedState> {
        self.call(|reply| ApplyJob::Install(source, state, reply))
            .await
    }

    /// Returns how far the log is applied.
    pub async fn applied(&self) -> crate::Result<AppliedState> {
        self.call(ApplyJob::Applied).await
    }

    /// Returns a snapshot of the rows as of the last applied entry, for a long scan.
    pub async fn rows(&self) -> crate::Result<Snapshot> {
        self.call(ApplyJob::Rows).await
    }

    /// Returns the error that closed the store; `None` if the store is open.
    pub fn damage(&self) -> Option<crate::Error> {
        self.rows.damage()
    }

    /// Closes the store, so that all reads and writes fail. Returns how far the log was applied.
    pub async fn close(&self, cause: crate::Error) -> crate::Result<AppliedState> {
        self.call(|reply| ApplyJob::Close(cause, reply)).await
    }

    /// Returns the underlying store. The caller may modify it only while it is closed.
    pub fn store(&self) -> Arc<dyn Store> {
        self.rows.store()
    }

    /// See [`Kv::wanted_room_bytes`].
    pub fn wanted_room_bytes(&self) -> u64 {
        self.rows.wanted_room_bytes()
    }

    /// Reopens a closed store after it has been rebuilt.
    pub async fn reopen(&self) -> crate::Result<AppliedState> {
        self.call(ApplyJob::Reopen).await
    }

    /// Returns a task that ensures that staged batches are written within [`STORE_WRITE_INTERVAL`], even if there are
    /// only a few. This keeps [`Kv::last_written`] current. The task must run on a core, because worker threads have no
    /// timers.
    pub fn write_periodically(&self) -> impl Future<Output = ()> + use<> {
        let progress = self.progress.clone();
        let wake_writer = self.wake_writer.clone();
        async move {
            loop {
                let applied = progress.applied();
                match wake_writer.upgrade() {
                    Some(sender) => wake(&sender),
                    None => return,
                }

                sleep(STORE_WRITE_INTERVAL).await;
                progress.wait_for(applied + 1).await;
            }
        }
    }

    /// Returns the handle to the threads that read rows ahead of apply.
    pub fn prefetcher(&self) -> Prefetcher {
        self.prefetcher.clone()
    }

    /// Returns the thread's counters.
    pub fn stats(&self) -> &ApplierStats {
        &self.stats
    }
}

/// Starts the apply thread and its helper threads. `feeds` has one mailbox per core. A batch that never completes is
/// reported to `drives` as a hang of the data directory.
pub fn start<K: Kv>(
    drives: Arc<NodeDrives>,
    kv: Arc<WriteBehind<K>>,
    feeds: Vec<Sender<Feed>>,
    progress: Arc<Progress>,
    generation: GenerationGuard,
    on_fatal: OnFatal,
) -> crate::Result<(ApplierHandle, StoreContents)> {
    let contents = StoreContents::of(&**kv.store())?;
    if let Some(damage) = &contents.damage {
        kv.close(damage.clone());
    }

    let (jobs, queue) = mailbox(APPLY_QUEUE);
    let stats = Arc::new(ApplierStats::default());
    let (wake_writer, wakeups) = flume::bounded(1);

    let writer = StoreWriter {
        kv: kv.clone(),
        drives: drives.clone(),
        stats: stats.clone(),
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
        wake_writer: wake_writer.clone(),
        drives,
        kv: kv.clone(),
        feeds,
        progress: progress.clone(),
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
            rows: kv,
            progress,
            prefetcher,
            wake_writer: wake_writer.downgrade(),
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
}

impl<K: Kv> StoreWriter<K> {
    /// Runs until the apply thread has exited and all its batches are written.
    async fn run(self, wakeups: flume::Receiver<()>) {
        while wakeups.recv_async().await.is_ok() {
            let _disk_watch = self.drives.system.watch(IoSource::Metadata);
            preemption_point().await;
            let started = now();
            if let Err(error) = self.kv.write_staged() {
                // The failure has closed the store, and the rebuild of the store reports the cause.
                tracing::debug!(%error, "cannot write to the metadata store");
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
    /// This node's drives. Apply notifies them when a command refers to a shard that another node has written here.
    drives: Arc<NodeDrives>,
    generation: GenerationGuard,
}

impl<K: Kv> ApplyThread<K> {
    async fn run(mut self, mut queue: Receiver<ApplyJob>, on_fatal: OnFatal) {
        self.progress.set_applied(self.applied.last_index());
        let published = self.publish_keys().await;
        let published = published.and(self.publish_cluster_state().await);
        let mut fatal_error = self.close_if_damaged(&published);

        while fatal_error.is_none()
            && let Some(job) = queue.recv().await
        {
            fatal_error = match job {
                ApplyJob::Apply(entries, reply) => {
                    let result = self.apply(&entries).await;
                    let fatal_error = self.close_if_damaged(&result);
                    respond(result, reply);
                    fatal_error
                }
                ApplyJob::Persist(reply) => self.persist(reply),
                ApplyJob::Install(source, state, reply) => {
                    respond(self.install(source, &state).await, reply)
                }
                ApplyJob::Applied(reply) => respond(Ok(self.applied.clone()), reply),
                ApplyJob::Rows(reply) => respond(Ok(self.boxed_snapshot()), reply),
                ApplyJob::Close(cause, reply) => {
                    self.kv.close(cause);
                    self.progress.durability.lock().pinned = None;
                    respond(Ok(self.applied.clone()), reply)
                }
                ApplyJob::Reopen(reply) => respond(self.reopen().await, reply),
            };
        }

        // Let the writer thread write the batches that are still staged.
        wake(&self.wake_writer);
        if let Some(error) = fatal_error {
            on_fatal(&error.to_string());
        }
    }

    /// Closes the store after an error that a rebuild may fix. Returns any other error, which is fatal.
    fn close_if_damaged(&self, result: &crate::Result<()>) -> Option<crate::Error> {
        let error = result.as_ref().err()?;
        if let crate::Error::Corrupt { .. } = error {
            self.kv.close(crate::Error::Inconsistent(error.to_string()));
        }
        self.kv.damage().is_none().then(|| error.clone())
    }

    fn boxed_snapshot(&self) -> Snapshot {
        Box::new(self.kv.snapshot())
    }

    async fn publish_keys(&mut self) -> crate::Result<()> {
        let keys: Arc<[_]> = read::keys(&self.kv.snapshot())?
            .into_iter()
            .map(Arc::new)
            .collect();

        for feed in &self.feeds {
            // A send fails only if the core has stopped, in which case it serves no requests.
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

        self.progress.durability.lock().members = members.clone();
        self.progress.durability.lock().settings = settings.clone();
        if encryption.is_some() {
            // Encryption is never turned off. Rows that are still being rebuilt may not have the record yet, and that
            // must not make the mirrors unencrypted.
            self.progress.durability.lock().encryption = encryption;
        }

        // Send the encryption settings last, because they allow a core to start serving.
        for feed in &self.feeds {
            let _ = feed.send(Feed::Settings(settings.clone())).await;
            let _ = feed.send(Feed::Members(members.clone())).await;
            let _ = feed.send(Feed::Encryption(encryption)).await;
        }
        Ok(())
    }

    /// Persists the store on a separate thread, so that apply can continue. Later writes may become durable along with
    /// it, which is harmless.
    fn persist(&self, reply: Reply<AppliedState>) -> Option<crate::Error> {
        let kv = self.kv.clone();
        let state = self.applied.clone();
        let sequence = kv.sequence();
        wake(&self.wake_writer);

        let started = spawn_worker("persist", async move || {
            preemption_point().await;
            let persisted = kv.persist(sequence).await;
            preemption_point().await;
            let state = persisted.map(|()| state);
            respond(state, reply);
        });
        started
            .err()
            .map(|error| crate::Error::thread("persist", error))
    }

    async fn apply(&mut self, mut entries: &[Entry]) -> crate::Result<()> {
        if let Some(last) = self.applied.last {
            // Skip the entries that the store already has. After a crash, the store may be older than the newest
            // checkpoint. A rebuild from that checkpoint during startup then gives the store entries that Raft has not
            // replayed yet.
            let known = entries.partition_point(|entry| entry.log_id.index <= last.index);
            entries = &entries[known..];
            debug_assert!(
                entries
                    .first()
                    .is_none_or(|first| first.log_id.index == last.index + 1),
                "no entry is left out"
            );
        }
        debug_assert!(entries.is_sorted_by(|a, b| a.log_id.index + 1 == b.log_id.index));

        while !entries.is_empty() {
            let count = self.apply_batch(entries).await?;
            entries = &entries[count..];
        }
        Ok(())
    }

    /// Applies `entries` as one batch. Stops after the first entry that begins a consistency check, because all members
    /// must check their rows at exactly that entry. Returns the number of entries applied.
    async fn apply_batch(&mut self, entries: &[Entry]) -> crate::Result<usize> {
        self.kv.wait_for_room().await?;
        let started = now();
        let disk = self.drives.system.clone();
        let disk_watch = disk.watch(IoSource::Metadata);

        // Execute the commands, and charge the access keys for any expensive work.
        let cores = self.feeds.len();
        let mut updates: Vec<Applied> = (0..cores).map(|_| Applied::default()).collect();
        let prefetched = match &self.prefetcher {
            Some(prefetcher) => prefetcher.collect(entries, &self.recent_writes).await,
            None => PrefetchedRows::default(),
        };
        let (mut batch, check_after) = self.execute(entries, prefetched, &mut updates)?;
        if !self.applier.work.excess_bytes.is_empty() {
            let debts = &self.progress.debts;
            debts.charge(&self.applier.work, started, now());
        }

        // The batch records how far the log is applied, so that the rows and their position are written atomically.
        let entries = &entries[..check_after.unwrap_or(entries.len())];
        let last = &entries[entries.len() - 1];
        self.applied.last = Some(last.log_id);
        batch.put(APPLIED, self.applied.to_row());
        if let Some(digest) = self.progress.digests.latest() {
            batch.put(DIGEST, digest.to_row());
        }

        // Announce the updates before staging the batch. A reader that sees the new rows must know to wait for the
        // cores.
        self.progress.announce_batch(&updates, last.log_id.index);
        preemption_point().await;
        self.recent_writes.record(&batch, self.kv.sequence() + 1);
        self.kv.stage(batch);

        // Pin (keep) a snapshot of the rows at exactly this entry, for the consistency check that the entry begins.
        if check_after.is_some() {
            let rows = self.boxed_snapshot();
            self.progress.durability.lock().pinned = Some(rows);
        }
        if self.kv.is_write_due() {
            wake(&self.wake_writer);
        }
        drop(disk_watch);

        if let Some((totals, changed)) = self.applier.census_changes() {
            self.progress.census.update(totals, changed);
        }
        self.progress.census.count_moves(self.applier.take_moves());
        preemption_point().await;
        self.record_stats(entries.len(), started.elapsed().as_micros());

        // Send to core 0 last. That core also waits for the reply to this batch, so one wake-up serves both messages.
        for (mut update, feed) in updates.into_iter().zip(&self.feeds).rev() {
            if update.is_empty() {
                continue;
            }
            update.index = last.log_id.index;
            // A core that has stopped needs no update. A full mailbox blocks apply, and therefore all proposers.
            let _ = feed.send(Feed::Applied(update)).await;
            preemption_point().await;
        }

        // Report the batch as applied only after its updates have been sent.
        self.progress.set_applied(last.log_id.index);
        self.progress.log_signals.raise(&self.applier.changed_logs);
        Ok(entries.len())
    }

    /// Executes `entries`, adds their changes and outcomes to the cores' `updates`, and returns the batch of row
    /// changes. If execution stops at an entry that begins a check, also returns the number of entries executed.
    fn execute(
        &mut self,
        entries: &[Entry],
        prefetched: PrefetchedRows,
        updates: &mut [Applied],
    ) -> crate::Result<(Batch, Option<usize>)> {
        let snapshot = prefetched.over(self.kv.snapshot());
        let mut transaction = self.applier.begin(&snapshot);
        let mut changes = Vec::new();

        for (position, entry) in entries.iter().enumerate() {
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

            transaction.begin_entry(stamp.unwrap_or(Stamp::at(at_ms)))?;
            for command in commands {
                let id = command.command_id;
                let blob = command.kind.as_ref().and_then(blob_with_new_shards);
                let shards = blob.into_iter().flat_map(BlobRecord::shards);
                let origin = Origin::of(id.to_bytes()).map(|(origin, _)| origin);
                // `drives.arrivals` lists only the shards that other nodes have written to this node.
                let is_foreign = origin.is_some_and(|origin| origin.node != self.drives.node);
                let arrived_shards: SmallVec<_, 2> = shards
                    .filter(|shard| is_foreign && shard.drive.node() == self.drives.node)
                    .collect();

                let Some(outcome) = transaction.apply(command, &mut changes)? else {
                    continue;
                };

                for change in &changes {
                    if let Change::Settings(settings) = change {
                        self.generation.check_and_record(settings)?;
                        self.progress.durability.lock().settings = settings.clone();
                    } else if let Change::Members(members) = change {
                        self.progress.durability.lock().members = members.clone();
                    } else if let Change::Encryption(encryption) = change {
                        self.progress.durability.lock().encryption = Some(*encryption);
                    }
                }

                // A command whose outcome is `Stale` neither references nor releases its shards, so they may still
                // become orphans.
                if matches!(outcome, Outcome::Stale(_)) {
                    debug_assert!(changes.is_empty(), "a stale command changes nothing");
                } else {
                    for shard in &arrived_shards {
                        self.drives.arrivals.remove(shard.drive, shard.stored_as);
                    }
                }

                // This node reclaims a blob only if it holds one of the blob's shards.
                changes.retain(|change| match change {
                    Change::Reclaim(released) => released.blob.is_held_by(self.drives.node),
                    _ => true,
                });
                distribute(updates, &mut changes);

                // The outcome goes to the core that proposed the command, if that core is on this node.
                if let Some(origin) = origin
                    && origin.node == self.drives.node
                    && let Some(update) = updates.get_mut(usize::from(origin.core))
                {
                    update.outcomes.push((id, outcome));
                }
            }

            if transaction.is_check_urgent {
                self.progress.durability.lock().is_check_awaited = true;
            }
            if transaction.begins_check {
                return Ok((transaction.finish(), Some(position + 1)));
            }
        }
        Ok((transaction.finish(), None))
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

    async fn reopen(&mut self) -> crate::Result<AppliedState> {
        self.applied = AppliedState::read(&self.kv.store().snapshot())?;

        // As for a batch, announce the update before the new rows become visible.
        for core in 0..self.feeds.len() {
            self.progress.announce(core, self.applied.last_index());
        }
        self.kv.reopen();
        self.adopt_rows().await
    }

    async fn install(
        &mut self,
        source: snapshot::Source,
        expected: &AppliedState,
    ) -> crate::Result<AppliedState> {
        let check_and_announce = |snapshot_state: &AppliedState| {
            if snapshot_state != expected {
                // Otherwise the log would resume at an entry that does not follow the last one applied to the rows.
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

        // The result of the last consistency check, and any snapshot that is pinned (kept) for the next one, do not
        // apply to the new rows.
        self.progress.durability.set_trust(Trust::Unchecked);
        self.progress.durability.lock().pinned = None;

        wake(&self.wake_writer);
        self.applied = self.kv.replace_with(install).await?;
        self.adopt_rows().await
    }

    /// Makes this thread and the cores discard everything that they have cached, after the rows have been replaced.
    async fn adopt_rows(&mut self) -> crate::Result<AppliedState> {
        self.applier.reset();
        self.recent_writes.record_all(self.kv.sequence());

        // This must precede the new applied index, because the orphan sweep trusts the arrivals after a read barrier.
        self.drives.leave_arrivals_to_inventory();

        // A read barrier completes once the cores have seen `Installed`, so the keys, members and settings must reach
        // them first.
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

/// Returns the blob for which a command's proposer has written shards, if there is one.
///
/// That is more than [`CommandKind::new_blob`]: a move writes one new shard for an existing blob. The orphan sweep
/// would delete that shard if apply left it among the arrivals.
fn blob_with_new_shards(command: &CommandKind) -> Option<&BlobRecord> {
    match command {
        CommandKind::ChangeBlob(change) => Some(&change.new),
        other => other.new_blob(),
    }
}

fn wake(writer: &flume::Sender<()>) {
    // This fails if a wake-up is already pending, which is just as good.
    let _ = writer.try_send(());
}

/// Replies to a job; returns the error, if there was one.
fn respond<T>(result: crate::Result<T>, reply: Reply<T>) -> Option<crate::Error> {
    let error = result.as_ref().err().cloned();
    let _ = reply.send(result);
    error
}

fn thread_ended() -> crate::Error {
    crate::Error::Store("the apply thread has stopped".to_owned())
}

#[cfg(test)]
mod tests;
