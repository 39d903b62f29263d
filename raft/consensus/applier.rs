//! The thread that owns the metadata store and executes committed commands on it.
//!
//! Promises: commands are executed in log order. A batch of them is written to the store in one write, together
//! with the mark of what was applied. Only then are the cores told, in log order, and only after that is the batch
//! reported as applied. Only this thread writes the store. Any failure ends the node: a store that is ahead of or
//! behind what the cores were told could not be trusted.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use engine::ids::Origin;
use engine::io::{DiskSpace, Receiver, Sender, WriteSource, mailbox, now, preemption_point, spawn_worker};
use engine::placement::home_core;
use tokio::sync::oneshot;

use super::proposal::{Commands, Stamp};
use super::reconcile::StoreContents;
use super::types::{Entry, LogId, Payload, StoredMembership};
use super::wal::record::{Cursor, log_id_bytes, put_membership, take_membership};
use crate::metadata::feed::{Applied, Feed, Progress, distribute, partition_of};
use crate::state::apply::{self, Change};
use crate::state::command::{ChangeBlob, Kind};
use crate::state::key::{APPLIED, DIGEST};
use crate::state::kv::{Batch, Kv, Reader};
use crate::state::record::{Member, Record};
use crate::state::{read, snapshot};

/// Maximum number of batches queued for the thread; openraft hands over one at a time.
const QUEUE: usize = if cfg!(sim) { 2 } else { 16 };
/// A write to the store that takes longer than this counts as a stall, microseconds.
const STALL_US: u64 = 10_000;
/// The layout of the rows, too. Version 1 had rows of its own for current versions.
const APPLIED_VERSION: u8 = 2;
const OLD_LAYOUT: &str = "the metadata store was written by an earlier version, which this one does not read: copy the \
                          objects from a node of that version to one of this";

/// Tells the node that it can't go on.
pub type OnFatal = Arc<dyn Fn(&str) + Send + Sync>;

/// The mark of what the store holds.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Mark {
    /// The last entry that was applied.
    pub last: Option<LogId>,
    /// The last membership that was applied.
    pub membership: StoredMembership,
}

impl Mark {
    /// Encodes the `s/applied` row: the version; two log ids, each behind a byte that says whether it is present;
    /// the membership.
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
    /// The bytes are not a mark of this version.
    pub fn from_row(row: &[u8]) -> crate::Result<Mark> {
        let parse = || {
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
            let [last, set_by] = ids;
            cursor.0.is_empty().then(|| Mark { last, membership: StoredMembership::new(set_by, membership) })
        };
        if row.first() == Some(&1) {
            return Err(crate::Error::Refused(OLD_LAYOUT.to_owned()));
        }
        parse().ok_or(crate::Error::Corrupt { what: "applied mark", why: "it does not parse" })
    }

    /// The mark in a store.
    ///
    /// # Errors
    /// The store fails, or its mark is damaged.
    pub fn read(reader: &(impl Reader + ?Sized)) -> crate::Result<Mark> {
        reader.get(APPLIED)?.map_or(Ok(Mark::default()), |row| Mark::from_row(&row))
    }
}

/// What the thread has done since it started.
#[derive(Debug, Default)]
pub struct ApplierStats {
    /// Batches written to the store.
    pub batches: AtomicU64,
    /// Entries in them.
    pub entries: AtomicU64,
    /// Entries of the largest batch.
    pub largest_batch: AtomicU64,
    /// Time spent on executing and writing, microseconds.
    pub busy_us: AtomicU64,
    /// Writes to the store that took more than 10 ms.
    pub stalls: AtomicU64,
    /// The longest write to the store, microseconds.
    pub longest_write_us: AtomicU64,
}

type Reply<T> = oneshot::Sender<crate::Result<T>>;

enum Job {
    Apply(Vec<Entry>, Reply<()>),
    Persist(Reply<Mark>),
    Export(snapshot::Target, Reply<Mark>),
    Install(snapshot::Source, Mark, Reply<Mark>),
    Clear(Reply<()>),
}

/// A handle to the thread, for the core that hosts the group.
#[derive(Clone)]
pub struct ApplierHandle {
    jobs: Sender<Job>,
    stats: Arc<ApplierStats>,
}

impl ApplierHandle {
    async fn ask<T>(&self, job: impl FnOnce(Reply<T>) -> Job) -> io::Result<T> {
        let (reply, answer) = oneshot::channel();
        let ended = || io::Error::other("the apply thread has ended");
        self.jobs.send(job(reply)).await.map_err(|_| ended())?;
        answer.await.map_err(|_| ended())?.map_err(io::Error::other)
    }

    /// Executes entries; returns once the store holds them and the cores have been told.
    pub async fn apply(&self, entries: Vec<Entry>) -> io::Result<()> {
        self.ask(|reply| Job::Apply(entries, reply)).await
    }

    /// Makes the store's contents durable, and returns their mark.
    pub async fn persist(&self) -> io::Result<Mark> {
        self.ask(Job::Persist).await
    }

    /// Writes all rows as of now, while entries go on being applied.
    pub async fn export(&self, target: snapshot::Target) -> io::Result<Mark> {
        self.ask(|reply| Job::Export(target, reply)).await
    }

    /// Replaces all rows by those of a snapshot that was taken at `mark`.
    pub async fn install(&self, source: snapshot::Source, mark: Mark) -> io::Result<Mark> {
        self.ask(|reply| Job::Install(source, mark, reply)).await
    }

    /// Deletes all rows.
    pub async fn clear(&self) -> io::Result<()> {
        self.ask(Job::Clear).await
    }

    /// What the thread has done.
    pub fn stats(&self) -> &ApplierStats {
        &self.stats
    }
}

/// Starts the thread of node `node` over a store. `feeds` has one mailbox per core. A batch that does not end
/// counts as a hang of `disk`.
///
/// # Errors
/// No thread can be started, or the store can't be read.
pub fn start<K: Kv>(
    node: u16,
    kv: Arc<K>,
    disk: Arc<DiskSpace>,
    feeds: Vec<Sender<Feed>>,
    progress: Arc<Progress>,
    on_fatal: OnFatal,
) -> crate::Result<(ApplierHandle, StoreContents)> {
    let found = StoreContents::of(&kv.snapshot())?;
    let (jobs, queue) = mailbox(QUEUE);
    let stats = Arc::new(ApplierStats::default());
    let thread = Thread {
        node,
        kv,
        disk,
        feeds,
        progress,
        mark: found.mark.clone(),
        applier: apply::Applier::new(),
        stats: stats.clone(),
        nodes: 0,
        narrow: 0,
    };
    spawn_worker("apply", move || thread.run(queue, on_fatal))
        .map_err(|error| crate::Error::Store(format!("can't start the apply thread: {error}")))?;
    Ok((ApplierHandle { jobs, stats }, found))
}

struct Thread<K> {
    node: u16,
    kv: Arc<K>,
    disk: Arc<DiskSpace>,
    feeds: Vec<Sender<Feed>>,
    progress: Arc<Progress>,
    mark: Mark,
    applier: apply::Applier,
    stats: Arc<ApplierStats>,
    /// Number of members.
    nodes: usize,
    /// Blobs of less than full width in the batch.
    narrow: u64,
}

/// The members that count for the profile.
fn members_left(members: &[Member]) -> usize {
    members.iter().filter(|member| member.record.is_counted()).count()
}

impl<K: Kv> Thread<K> {
    async fn run(mut self, mut queue: Receiver<Job>, on_fatal: OnFatal) {
        self.progress.apply(self.mark.last.map_or(0, |last| last.index));
        if let Err(error) = self.tell_cluster().await {
            return on_fatal(&error.to_string());
        }
        while let Some(job) = queue.recv().await {
            let failed = match job {
                Job::Apply(entries, reply) => answer(self.apply(&entries).await, reply),
                Job::Persist(reply) => self.persist(reply, &on_fatal),
                Job::Export(target, reply) => {
                    self.export(target, reply);
                    None
                }
                Job::Install(source, mark, reply) => answer(self.install(source, &mark).await, reply),
                Job::Clear(reply) => answer(self.clear(), reply),
            };
            if let Some(error) = failed {
                on_fatal(&error.to_string());
                return;
            }
        }
    }

    /// Tells every core which members there are, and how the cluster encrypts. Later it learns of changes only.
    async fn tell_cluster(&mut self) -> crate::Result<()> {
        let rows = self.kv.snapshot();
        let (members, encryption) = (Arc::new(read::members(&rows)?), read::encryption(&rows)?);
        self.progress.digests.load(&rows)?;
        drop(rows);
        self.nodes = members_left(&members);
        for feed in &self.feeds {
            let _ = feed.send(Feed::Members(members.clone())).await;
            let _ = feed.send(Feed::Encryption(encryption)).await;
        }
        Ok(())
    }

    /// Persists on a separate thread so that apply goes on. What apply writes meanwhile may just become durable
    /// early.
    fn persist(&self, reply: Reply<Mark>, on_fatal: &OnFatal) -> Option<crate::Error> {
        let (kv, mark, on_fatal) = (self.kv.clone(), self.mark.clone(), on_fatal.clone());
        let persist = async move || {
            preemption_point().await;
            let skipped = engine::canary!("snapshot-without-persist");
            let persisted = if skipped { Ok(()) } else { kv.persist() };
            preemption_point().await;
            let late = engine::canary!("mark-read-after-the-sync");
            let mark = persisted.and_then(|()| if late { Mark::read(&kv.snapshot()) } else { Ok(mark) });
            if let Some(error) = answer(mark, reply) {
                on_fatal(&error.to_string());
            }
        };
        let started = spawn_worker("persist", persist);
        started.err().map(|error| crate::Error::Store(format!("can't start the persist thread: {error}")))
    }

    /// Writes out all rows on a separate thread. A failure harms nobody else, since the target is not the store.
    fn export(&self, target: snapshot::Target, reply: Reply<Mark>) {
        let rows = self.kv.snapshot();
        let export = async move || drop(reply.send(snapshot::export(&rows, target)));
        if let Err(error) = spawn_worker("export", export) {
            tracing::error!("cannot start a thread to export a snapshot: {error}");
        }
    }

    async fn apply(&mut self, entries: &[Entry]) -> crate::Result<()> {
        let Some(last) = entries.last() else { return Ok(()) };
        let (started, disk) = (now(), self.disk.clone());
        let uses_disk = disk.watch(WriteSource::Metadata);
        let cores = self.feeds.len();
        let mut updates: Vec<Applied> = (0..cores).map(|_| Applied::default()).collect();
        let mut batch = self.execute(entries, &mut updates)?;
        self.mark.last = Some(last.log_id);
        batch.put(APPLIED, self.mark.to_row());
        if let Some(digest) = self.progress.digests.latest() {
            batch.put(DIGEST, digest.to_row());
        }
        let announce = || {
            for (core, _) in updates.iter().enumerate().filter(|(_, update)| !update.is_empty()) {
                self.progress.announce(core, last.log_id.index);
            }
        };
        let late = engine::canary!("news-announced-late");
        if !late {
            announce();
        }
        preemption_point().await;
        let writing = now();
        self.kv.write(batch)?;
        drop(uses_disk);
        self.progress.add_narrow(std::mem::take(&mut self.narrow));
        preemption_point().await;
        if late {
            announce();
        }
        self.count(entries.len(), writing.elapsed().as_micros(), started.elapsed().as_micros());
        // Core 0 comes last: it also waits for the reply to this batch, and so is woken once for both.
        for (mut update, feed) in updates.into_iter().zip(&self.feeds).rev() {
            if update.is_empty() {
                continue;
            }
            update.index = last.log_id.index;
            // A core that has ended needs no update. A full mailbox holds up apply, and with it all proposers.
            let _ = feed.send(Feed::Applied(update)).await;
            preemption_point().await;
        }
        self.progress.apply(last.log_id.index);
        Ok(())
    }

    fn execute(&mut self, entries: &[Entry], updates: &mut [Applied]) -> crate::Result<Batch> {
        let snapshot = self.kv.snapshot();
        let mut session = self.applier.begin(&snapshot);
        let mut changes = Vec::new();
        for entry in entries {
            let proposal = match &entry.payload {
                Payload::Blank => continue,
                Payload::Membership(membership) => {
                    self.mark.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                    continue;
                }
                Payload::Normal(proposal) => proposal,
            };
            let Commands { at_ms, commands, stamp, .. } = proposal.take_commands()?;
            if let Some(stamp) = stamp {
                self.progress.digests.add(entry.log_id.index, proposal.bytes(), stamp.digest)?;
            }
            session.begin_entry(stamp.unwrap_or(Stamp::at(at_ms)))?;
            for command in commands {
                let id = command.command_id;
                let partition = command.kind.as_ref().and_then(partition_of).unwrap_or_default();
                self.narrow +=
                    u64::from(command.kind.as_ref().is_some_and(|kind| kind.is_narrow(self.nodes)));
                if let Some(Kind::ChangeBlob(ChangeBlob { old, new, .. })) = &command.kind
                    && old.data_id == new.data_id
                    && old.is_held_by(self.node)
                    && !new.is_held_by(self.node)
                {
                    // The sweep that this starts waits until the command is applied.
                    self.progress.note_moved_away();
                }
                let Some(outcome) = session.apply(command, &mut changes)? else { continue };
                changes.retain(|change| {
                    if let Change::Members(members) = change {
                        self.nodes = members_left(members);
                    }
                    !matches!(change, Change::Reclaim(released) if !released.blob.is_held_by(self.node))
                });
                distribute(updates, home_core(partition, updates.len()), &mut changes);
                if let Some((origin, _)) =
                    Origin::of(id.to_bytes()).filter(|(origin, _)| origin.node == self.node)
                    && let Some(update) = updates.get_mut(usize::from(origin.core))
                {
                    update.outcomes.push((id, outcome));
                }
            }
        }
        Ok(session.finish())
    }

    fn count(&self, entries: usize, write_us: u128, all_us: u128) {
        let (entries, write_us) = (entries as u64, u64::try_from(write_us).unwrap_or(u64::MAX));
        let stats = &self.stats;
        stats.batches.fetch_add(1, Ordering::Relaxed);
        stats.entries.fetch_add(entries, Ordering::Relaxed);
        stats.largest_batch.fetch_max(entries, Ordering::Relaxed);
        stats.busy_us.fetch_add(u64::try_from(all_us).unwrap_or(u64::MAX), Ordering::Relaxed);
        stats.longest_write_us.fetch_max(write_us, Ordering::Relaxed);
        if write_us > STALL_US {
            stats.stalls.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn clear(&mut self) -> crate::Result<()> {
        self.kv.replace(&mut std::iter::empty())?;
        self.applier.reset();
        self.mark = Mark::default();
        self.progress.digests.load(&self.kv.snapshot())
    }

    async fn install(&mut self, source: snapshot::Source, expected: &Mark) -> crate::Result<Mark> {
        let index = |mark: &Mark| mark.last.map_or(0, |id| id.index);
        self.mark = snapshot::install(&*self.kv, source, |mark| {
            if mark != expected {
                // The log would go on somewhere else than the rows end.
                return Err(crate::Error::Corrupt {
                    what: "snapshot",
                    why: "its rows are of another moment",
                });
            }
            (0..self.feeds.len()).for_each(|core| self.progress.announce(core, index(mark)));
            Ok(())
        })?;
        self.applier.reset();
        for feed in self.feeds.iter().rev() {
            let _ = feed.send(Feed::Installed(index(&self.mark))).await;
        }
        self.tell_cluster().await?;
        self.progress.add_narrow(1);
        self.progress.note_moved_away();
        self.progress.apply(index(&self.mark));
        Ok(self.mark.clone())
    }
}

/// Executes entries on a store as the thread does, one by one, for the checks of a simulated node.
///
/// # Errors
/// The store can't be read.
#[cfg(any(sim, test))]
pub async fn replay<K: Kv>(kv: Arc<K>, entries: &[Entry]) -> crate::Result<()> {
    let mark = Mark::read(&kv.snapshot())?;
    // The only core has ended, so nobody is told.
    let (feeds, progress) = (vec![mailbox(1).0], Arc::new(Progress::new(1)));
    let (applier, stats) = (apply::Applier::new(), Arc::default());
    progress.digests.load(&kv.snapshot())?;
    let mut thread = Thread {
        node: 0,
        kv,
        disk: DiskSpace::new(""),
        feeds,
        progress,
        mark,
        applier,
        stats,
        nodes: 0,
        narrow: 0,
    };
    for entry in entries {
        thread.apply(std::slice::from_ref(entry)).await?;
    }
    Ok(())
}

/// Replies to a job; returns the error, if there was one.
fn answer<T>(result: crate::Result<T>, reply: Reply<T>) -> Option<crate::Error> {
    let failed = result.as_ref().err().cloned();
    let _ = reply.send(result);
    failed
}

#[cfg(test)]
mod tests;
