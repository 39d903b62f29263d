//! Keeps mirrors of the checkpoint and the log on the drives, so that a node can be restored from its drives alone. The
//! documentation and `status` call the mirrors "copies of the metadata". The *manifest* on each drive
//! lists them.
//!
//! A node that is the only voter writes its *current* (or *synchronous*) mirrors in parallel with its own log, and
//! applies an entry only when all of them have it. Its other mirrors are *trailing*: they catch up every
//! [`DURABILITY_INTERVAL`]. On a node that is not the only voter, all mirrors catch up at that interval.
//!
//! Invariants:
//! - Commits wait for every mirror that the only voter's manifest lists as current, and deletes of shards wait for
//!   every mirror that a manifest lists. Start waiting before adding a mirror, and stop only after its removal is
//!   durable. As an exception, if most drives cannot be written, the waiting stops anyway, and the node continues
//!   without mirrors.
//! - No drive records an entry as committed before the entry is durable in the data directory. A drive that has more
//!   committed entries therefore proves that the data directory is outdated.
//! - A mirror that stalls is left out of the manifest until it has caught up. If a drive fails, hangs or fills up, its
//!   mirror moves to another drive.
//! - A mirror of another timeline is kept until this node's log contains it, or an operator has confirmed its loss.
//! - A node that does not have the master key for the mirrors leaves them unchanged, and lists none of them in its
//!   manifest.

mod cleanup;
mod leftovers;
mod mirror;
mod publisher;
mod renewal;
mod selection;
mod source;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use cleanup::Cleanup;
use engine::crypto::KeyRing;
use engine::drives::{Disk, NodeDrive, NodeDrives};
use engine::io::{Event, Instant, Semaphore, WaitQueue, now, spawn_urgent, timeout};
use engine::limits::DISK_TIMEOUT;
use engine::placement::layout::{DriveClass, Layout, Role};
use futures_lite::future;
use leftovers::Leftovers;
use mirror::{Mirror, copy_entries};
use publisher::Publisher;
use renewal::Protection;
use selection::{Candidate, Demand, Selection, select};
use source::Source;

use super::checkpoint::Checkpoints;
use super::encryption::decrypt_entries;
use super::manifest::{self, MirrorManifest};
use super::timeline::TimelineHistory;
use super::{DurabilityStats, Provenance, RaftStatus, log_error};
use crate::consensus::feed::Progress;
use crate::consensus::types::LogId;
use crate::consensus::wal::{Wal, WalConfig};
use crate::limits::{DURABILITY_INTERVAL, MIRROR_STALL_TIMEOUT};
use crate::state::cluster::topology::layout;
use crate::state::record::{DriveState, Member, SettingsRecord};
use crate::{Error, Result};

/// How long the only voter waits for its mirrors before it serves without them.
const START_TIMEOUT: Duration = MIRROR_STALL_TIMEOUT.saturating_mul(5);
/// A drive on which a mirror has failed is not tried again for this long. This is also the interval at which an
/// unchanged manifest is refreshed.
const RETRY_DELAY: Duration = MIRROR_STALL_TIMEOUT.saturating_mul(5);
/// The maximum length of a mirror's log segments. A mirror's log is purged sooner than the data directory's log.
const SEGMENT_BYTES: u64 = 16 << 20;

/// The mirrors of a node, and the task that manages them.
pub struct Mirrors {
    source: Source,
    drives: Arc<NodeDrives>,
    provenance: Provenance,
    master_keys: Arc<KeyRing>,
    mirrors: RefCell<Vec<Rc<Mirror>>>,
    selection: RefCell<Selection>,
    failed_at: RefCell<BTreeMap<u16, Instant>>,
    /// See [`DurabilityStats::damaged_mirrors`].
    damaged: Cell<u64>,
    publisher: Publisher,
    /// A mutex that is held from choosing the contents of a manifest until the manifest is written.
    publishing: Semaphore,
    cleanup: Cleanup,
    leftovers: Leftovers,
    wakeups: Wakeups,
}

/// How the manager, the mirrors' tasks and the waiting commits wake each other.
#[derive(Default)]
struct Wakeups {
    /// Counts the rounds in which trailing mirrors catch up.
    round: Cell<u64>,
    /// Woken for each round.
    work: WaitQueue,
    /// Woken when a mirror has advanced, or is no longer required.
    advanced: WaitQueue,
    /// Notified when a mirror has become [fit](Mirror::is_fit) or has failed, in which case the manifest may have to
    /// change.
    manager: Event,
}

/// The cluster's layout, and the members and settings from which it was derived.
#[derive(Default)]
struct Topology {
    members: Arc<Vec<Member>>,
    settings: SettingsRecord,
    layout: Layout,
}

impl Mirrors {
    pub fn new(
        log: Wal,
        checkpoints: Checkpoints,
        drives: Arc<NodeDrives>,
        progress: Arc<Progress>,
        provenance: Provenance,
        master_keys: Arc<KeyRing>,
    ) -> Rc<Mirrors> {
        let source = Source {
            log,
            history: RefCell::default(),
            index_at_startup: Cell::new(0),
            checkpoints,
            progress,
        };
        Rc::new(Mirrors {
            source,
            publisher: Publisher::new(drives.clone()),
            drives,
            provenance,
            master_keys,
            mirrors: RefCell::default(),
            selection: RefCell::default(),
            failed_at: RefCell::default(),
            damaged: Cell::new(0),
            publishing: Semaphore::new(1),
            cleanup: Cleanup::default(),
            leftovers: Leftovers::default(),
            wakeups: Wakeups::default(),
        })
    }

    /// Reads the manifests before Raft starts.
    ///
    /// The only voter then copies into its log any entries that only its mirrors have. A crash may have happened before
    /// those entries reached the log, but it is also possible that the log has lost an acknowledged batch. The two
    /// cases cannot be distinguished.
    ///
    /// # Errors
    /// Returns [`Error::Lost`] if a manifest shows that the data directory is older than the drives. Returns
    /// [`Error::MissingMasterKey`] if the entries to be copied need a key that this node does not have.
    pub async fn load(&self, resyncs: bool) -> Result<()> {
        let source = &self.source;
        let directory = &source.log.config().directory;
        let timeline = self.provenance.timeline;
        let stored = TimelineHistory::read_at_rest(directory, source.last_index()).await;
        let stored = stored.filter(|history| history.timeline == timeline);
        source
            .history
            .replace(stored.unwrap_or_else(|| TimelineHistory::of_timeline(timeline)));

        let manifests = self.publisher.load().await;
        let newest = self.publisher.manifest.borrow().clone();
        if newest.is_only_voter && !resyncs && source.log.last().is_some() {
            // Copy entries only from a branch in this log's own timeline history, no matter how far that branch goes.
            let unbounded = source.tip_at(u64::MAX);
            if newest.timeline == timeline && unbounded.contains(&newest.tip()) {
                self.take_over_entries(&newest).await?;
            }

            let own = source.tip_at(source.last_index());
            let is_newer = |found: &MirrorManifest| !own.supersedes(&found.tip());
            if manifests.iter().any(is_newer) {
                return Err(self.outdated());
            }
        }

        source.index_at_startup.set(source.last_index());
        Ok(())
    }

    /// Starts maintaining the mirrors for the process with this `nonce`, and publishes the first manifest. The only
    /// voter first waits up to [`START_TIMEOUT`] for its mirrors to catch up.
    pub async fn start(self: &Rc<Self>, raft: impl RaftStatus + 'static, nonce: u64) {
        // Record the new branch in the data directory before any mirror receives an entry of that branch.
        let absent_drives =
            separate_drives(&self.drives).count() - working_drives(&self.drives).count();
        let source = &self.source;
        source.complete_history(raft.is_only_voter());
        source.begin_branch(nonce, absent_drives as u32).await;

        let mut topology = Topology::default();
        let deadline = now() + START_TIMEOUT;
        loop {
            self.assign(&mut topology);
            let is_settled = |mirror: &Rc<Mirror>| mirror.is_fit() || mirror.is_stopped.get();
            let are_settled = self.mirrors.borrow().iter().all(is_settled);
            if are_settled || !raft.is_only_voter() || now() >= deadline {
                break;
            }
            let _ = timeout(DURABILITY_INTERVAL, self.wakeups.manager.wait()).await;
        }

        self.publish(&raft).await;
        spawn_urgent(self.clone().manage(raft, topology));
    }

    /// Waits until the entry at `index` may be applied. The wait is bounded, because the manager removes a mirror that
    /// stalls from the manifest.
    pub async fn wait_for(&self, index: u64) {
        let holds_up = |mirror: &Rc<Mirror>| {
            mirror.is_synchronous.get() && mirror.matched_index(&self.source.log) < index
        };
        let may_apply = || (!self.mirrors.borrow().iter().any(holds_up)).then_some(());
        self.wakeups.advanced.wait_for(may_apply).await;
    }

    /// Brings the trailing mirrors up to date after Raft has stopped, and records in the manifest that they are now
    /// current.
    pub async fn close(&self) {
        let closed = async {
            let _turn = self.publishing.acquire(1).await;
            self.catch_up().await;

            // A node that stops before it has published a manifest knows nothing about its mirrors.
            let mut manifest = self.publisher.manifest.borrow().clone();
            if manifest.history.as_ref() != Some(&self.source.history.borrow()) {
                return;
            }

            let mirrors = self.mirrors.borrow().clone();
            let current = mirrors
                .iter()
                .filter(|mirror| mirror.is_required.get() && mirror.is_fit());
            let current: Vec<u32> = current.map(|mirror| mirror.drive.into()).collect();
            if current.is_empty() {
                return;
            }

            manifest.trailing.retain(|drive| !current.contains(drive));
            manifest.copies = current;
            manifest.applied_index = self.source.durably_applied();
            self.publisher.replace(manifest).await;
        };

        if timeout(2 * MIRROR_STALL_TIMEOUT, closed).await.is_err() {
            tracing::warn!(
                "cannot record the shutdown on all drives, because a drive does not respond"
            );
        }
    }

    /// Returns the last index that all running mirrors have. The entries after that index must not be purged yet.
    pub fn needed_after(&self) -> Option<u64> {
        let mirrors = self.mirrors.borrow();
        let running = mirrors.iter().filter(|mirror| !mirror.is_stopped.get());
        let durable = running.filter_map(|mirror| mirror.durable.get());
        durable.map(|id| id.index).min()
    }

    /// Adds the state of the mirrors to `stats`.
    pub fn add_to_stats(&self, stats: &mut DurabilityStats) {
        let manifest = self.publisher.manifest.borrow();
        let mut disks = vec![self.drives.system.clone()];
        let protection = self.source.protection();
        stats.master_key = protection.master_key;

        for mirror in self.mirrors.borrow().iter() {
            if !mirror.has_protection(protection) {
                stats.outdated_mirrors += 1;
            }

            let is_listed = manifest.lists(mirror.drive) && mirror.is_required.get();
            if !is_listed || !mirror.is_fit() || mirror.disk.fault().is_some() {
                continue;
            }
            stats.copies.push(mirror.drive);
            // A scrub is finished only when the mirrors have been read back too.
            stats.scrub_request = stats.scrub_request.min(mirror.scrub_request.get());
            if !disks.iter().any(|disk| disk.shares_disk_with(&mirror.disk)) {
                disks.push(mirror.disk.clone());
            }
        }

        // A drive that has not been inspected yet may hold outdated files too.
        for drive in self.drives_to_inspect() {
            let number = drive.id.number();
            let complies = self.leftovers.complies_with(number, protection);
            if complies != Some(true) {
                stats.outdated_mirrors += 1;
            }
            if complies == Some(false) {
                stats.stranded_mirrors.push(number);
            }
        }

        stats.copies.sort_unstable();
        stats.disks = disks.len();
        stats.damaged_mirrors = self.damaged.get();
        stats.wanted_copies = self.selection.borrow().wanted;
    }

    /// Returns the working drives without a mirror, on which an earlier mirror may have left outdated files.
    fn drives_to_inspect(&self) -> impl Iterator<Item = &NodeDrive> {
        let needs_protection = self.source.protection() != Protection::default();
        working_drives(&self.drives)
            .filter(move |drive| needs_protection && self.mirror_on(drive.id.number()).is_none())
    }

    fn inspect_leftovers(&self) {
        let directory_of = |drive: &NodeDrive| {
            let directory = manifest::mirror_directory(drive.disk.path(), self.provenance.timeline);
            (drive.id.number(), directory)
        };
        let directories = self.drives_to_inspect().map(directory_of).collect();
        self.leftovers
            .inspect(directories, self.source.protection());
    }

    /// Whether this node has the master key with which the mirrors must be written, or they need none.
    fn has_master_key(&self) -> bool {
        let needed = self.source.protection().master_key;
        needed.is_none_or(|key| self.master_keys.get(key).is_some())
    }

    fn outdated(&self) -> Error {
        let path = self.drives.system.path().display();
        Error::Lost(format!("{path} is older than the metadata on the drives"))
    }

    /// Appends the entries that the current mirrors have beyond the end of the data directory's log.
    async fn take_over_entries(&self, manifest: &MirrorManifest) -> Result<()> {
        let own = &self.source.log;
        for drive in working_drives(&self.drives) {
            if !manifest.copies.contains(&drive.id.number().into()) {
                continue;
            }

            // Ignore errors here: the mirror's own task reports why the mirror cannot be opened.
            let opened = Wal::open(self.config_for(&drive.disk), |_| ());
            let Some(Ok(mirror)) = unless_faulty(&drive.disk, opened).await else {
                continue;
            };

            while mirror.last() > own.last() {
                if !mirror.continues(own.last()) {
                    return Err(self.outdated());
                }
                if let Some(vote) = mirror.vote().filter(|vote| Some(*vote) > own.vote()) {
                    own.save_vote(vote).await.map_err(log_error)?;
                }

                let copied = copy_entries(&mirror, own, |entries| {
                    decrypt_entries(entries, &self.master_keys)
                });
                let copied = timeout(DISK_TIMEOUT, copied).await;
                let copied = copied.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
                copied.map_err(|error| error.downcast().unwrap_or_else(log_error))?;
            }
            unless_faulty(&drive.disk, mirror.release()).await;
        }
        Ok(())
    }

    /// Reassigns the mirrors, publishes the manifest and removes old mirrors, until Raft stops.
    async fn manage(self: Rc<Self>, raft: impl RaftStatus, mut topology: Topology) {
        while raft.is_running() {
            let wakeup = future::or(
                self.wakeups.manager.wait(),
                self.source.progress.durability.copy_now.notified(),
            );
            let _ = timeout(DURABILITY_INTERVAL, wakeup).await;

            // Check again after taking the lock, because the manifest must not change after `close`.
            let _turn = self.publishing.acquire(1).await;
            if !raft.is_running() {
                return;
            }
            self.assign(&mut topology);
            self.publish(&raft).await;

            // Remove old mirrors only when all wanted mirrors are in place. Until then, an old mirror may be the best
            // one left.
            let manifest = self.publisher.manifest.borrow();
            let listed = manifest.copies.len() + manifest.trailing.len();
            let is_settled =
                listed >= self.selection.borrow().wanted && listed == self.mirrors.borrow().len();
            if is_settled && !topology.settings.is_recovering && self.has_master_key() {
                self.cleanup.start(&self.drives, &manifest);
            }
        }
    }

    /// Starts mirrors on the best drives. Stops each mirror on another drive once the new mirrors are
    /// [fit](Mirror::is_fit), or immediately if that mirror is not fit itself.
    fn assign(self: &Rc<Self>, topology: &mut Topology) {
        topology.refresh(&self.source.progress);
        self.stop_failed_mirrors();
        let selection = select(&self.demand(topology), self.candidates(topology));

        let mut are_ready = true;
        for drive in working_drives(&self.drives) {
            let number = drive.id.number();
            if selection.drives.contains(&number) {
                let mirror = self
                    .mirror_on(number)
                    .unwrap_or_else(|| self.start_mirror(drive));
                are_ready &= mirror.is_fit();
            }
        }

        for mirror in self.mirrors.borrow().iter() {
            let is_dispensable = are_ready || !mirror.is_fit();
            if !selection.drives.contains(&mirror.drive) && is_dispensable {
                mirror.stop();
            }
        }

        self.selection.replace(selection);
        self.inspect_leftovers();
    }

    /// Forgets the mirrors whose task has finished, and stops the mirrors whose drive has failed or is full.
    fn stop_failed_mirrors(&self) {
        let is_in_use = |mirror: &Rc<Mirror>| mirror.is_required.get() || !mirror.has_ended.get();
        self.mirrors.borrow_mut().retain(is_in_use);

        for mirror in self.mirrors.borrow().iter() {
            let works =
                working_drives(&self.drives).any(|drive| Arc::ptr_eq(&drive.disk, &mirror.disk));
            if !mirror.is_stopped.get() && (!works || mirror.is_full()) {
                engine::reach!("metadata-copy-given-up");
                self.note_failure(mirror);
            }
        }
    }

    fn start_mirror(self: &Rc<Self>, drive: &NodeDrive) -> Rc<Mirror> {
        let scrub_request = self.source.settings().scrub_request;
        let mirror = Rc::new(Mirror::new(
            drive.id.number(),
            drive.disk.clone(),
            scrub_request,
        ));

        self.mirrors.borrow_mut().push(mirror.clone());
        spawn_urgent(mirror.clone().run(self.clone()));
        mirror
    }

    fn mirror_on(&self, drive: u16) -> Option<Rc<Mirror>> {
        let mirrors = self.mirrors.borrow();
        mirrors.iter().find(|mirror| mirror.drive == drive).cloned()
    }

    fn demand(&self, topology: &Topology) -> Demand {
        let staying = |drive: &&NodeDrive| !topology.is_leaving(drive);
        let is_data_dir = |drive: &&NodeDrive| Arc::ptr_eq(&drive.disk, &self.drives.system);
        let data_dir = self.drives.all().filter(staying).find(is_data_dir);
        let class_of_data_dir = data_dir.and_then(|drive| topology.class_of(drive));

        let needs_mirror = |class: &DriveClass| {
            let mut drives = working_drives(&self.drives).filter(staying);
            Some(*class) != class_of_data_dir
                && drives.any(|drive| topology.class_of(drive) == Some(*class))
        };

        // A drive that hangs cannot be closed, so it remains in the node's list after it has been removed. Do not count
        // it.
        let drives = separate_drives(&self.drives)
            .filter(|drive| drive.disk.fault().is_none() || !topology.is_removed(drive));
        Demand {
            parity: topology.layout.profile().m.into(),
            drives: drives.count(),
            is_data_dir_a_drive: data_dir.is_some(),
            classes: DriveClass::ALL.into_iter().filter(needs_mirror).collect(),
        }
    }

    fn candidates(&self, topology: &Topology) -> Vec<Candidate> {
        if !self.has_master_key() {
            return Vec::new();
        }

        let checkpoint_bytes = self
            .source
            .newest_checkpoint()
            .map_or(0, |newest| newest.bytes);
        working_drives(&self.drives)
            .filter_map(|drive| self.to_candidate(drive, topology, checkpoint_bytes))
            .collect()
    }

    /// Describes a drive for the selection; `None` if it cannot hold a mirror now.
    fn to_candidate(
        &self,
        drive: &NodeDrive,
        topology: &Topology,
        checkpoint_bytes: u64,
    ) -> Option<Candidate> {
        let number = drive.id.number();
        let disk = &drive.disk;
        let manifest = self.publisher.manifest.borrow();
        let mirror = self.mirror_on(number);
        let failed_at = self.failed_at.borrow().get(&number).copied();

        let needs_space = mirror.is_none() && !manifest.lists(number);
        let mirror_bytes = checkpoint_bytes + 2 * self.config_for(disk).max_segment_bytes();
        let has_room = disk.unclaimed_bytes() >= mirror_bytes + disk.metadata_reserve_bytes();
        let is_usable = match &mirror {
            Some(mirror) => !mirror.is_stopped.get(),
            None => {
                failed_at.is_none_or(|at| at.elapsed() >= RETRY_DELAY)
                    && !self.cleanup.is_busy(number)
                    && (has_room || !needs_space)
            }
        };
        if !is_usable {
            return None;
        }

        let system = &self.drives.system;
        let on_same_disk =
            separate_drives(&self.drives).filter(|other| other.disk.shares_disk_with(disk));
        let room_bytes = self.drives.status(drive).room_bytes;
        Some(Candidate {
            number,
            class: topology.class_of(drive),
            shares_disk_with: on_same_disk.map(|other| other.id.number()).collect(),
            shares_system_disk: system.shares_disk_with(disk),
            is_beside_data_dir: system
                .path()
                .parent()
                .is_some_and(|parent| disk.path().starts_with(parent)),
            takes_room_of_repair: needs_space && room_bytes.is_some_and(|room| room < mirror_bytes),
            is_leaving: topology.is_leaving(drive),
            is_sick: disk.is_slow() || disk.is_unstable() || disk.is_corrupting(),
            has_running_mirror: mirror.is_some(),
            is_listed: manifest.lists(number),
            is_listed_as_current: manifest.copies.contains(&number.into()),
            failed_at,
        })
    }

    /// Lets the mirrors catch up, and writes a new manifest if the last manifest no longer describes them.
    async fn publish(&self, raft: &impl RaftStatus) {
        let is_only_voter = raft.is_only_voter();

        // Sort the mirrors in the order of the selection, because commits wait for the first mirrors in that order.
        let selection = self.selection.borrow().clone();
        let mut mirrors = self.mirrors.borrow().clone();
        mirrors.sort_by_key(|mirror| {
            let position = selection
                .drives
                .iter()
                .position(|drive| *drive == mirror.drive);
            position.unwrap_or(usize::MAX)
        });

        // Wait for a mirror before the manifest lists it, so that a listed mirror has every commit.
        let fit = mirrors.iter().filter(|mirror| mirror.is_fit());
        for (position, mirror) in fit.enumerate() {
            mirror.is_required.set(true);
            if is_only_voter && position < selection.synchronous {
                mirror.is_synchronous.set(true);
            }
        }
        self.catch_up().await;

        let manifest = self.next_manifest(&mirrors, is_only_voter, selection.synchronous);
        self.publisher.publish(manifest.clone()).await;

        // Only now may commits and deletes stop waiting for the mirrors that were left out.
        for mirror in &mirrors {
            let is_current = manifest.copies.contains(&mirror.drive.into());
            mirror.is_required.set(manifest.lists(mirror.drive));
            mirror.is_synchronous.set(is_only_voter && is_current);
        }
        self.note_progress();
    }

    /// Returns a manifest that lists the `mirrors` that are required and fit. For the only voter, at most `synchronous`
    /// of them are listed as current.
    fn next_manifest(
        &self,
        mirrors: &[Rc<Mirror>],
        is_only_voter: bool,
        synchronous: usize,
    ) -> MirrorManifest {
        let mut copies = Vec::new();
        let mut trailing = Vec::new();
        for mirror in mirrors {
            if !mirror.is_required.get() || !mirror.is_fit() {
                continue;
            }
            let holds_up_commits = mirror.is_synchronous.get() && copies.len() < synchronous;
            if !is_only_voter || holds_up_commits {
                copies.push(mirror.drive.into());
            } else {
                trailing.push(mirror.drive.into());
            }
        }
        copies.sort_unstable();
        trailing.sort_unstable();

        let drives = working_drives(&self.drives).map(|drive| drive.id.number().into());
        MirrorManifest {
            number: 0,
            timeline: self.provenance.timeline,
            epoch: self.source.settings().epoch,
            copies,
            drives: drives.collect(),
            is_only_voter,
            node: self.provenance.node.clone(),
            applied_index: self.source.durably_applied(),
            trailing,
            history: Some(self.source.history.borrow().clone()),
        }
    }

    /// Brings the trailing mirrors up to date. A mirror that stalls no longer counts as fit.
    async fn catch_up(&self) {
        self.wakeups.round.update(|round| round + 1);
        self.wakeups.work.wake_all();

        let log = &self.source.log;
        let index = log.committed().min(log.last()).map_or(0, |id| id.index);
        let lags = |mirror: &Mirror| {
            mirror.is_fit() && mirror.is_required.get() && mirror.matched_index(log) < index
        };
        let none_lags = || (!self.mirrors.borrow().iter().any(|mirror| lags(mirror))).then_some(());
        let caught_up = self.wakeups.advanced.wait_for(none_lags);
        if timeout(MIRROR_STALL_TIMEOUT, caught_up).await.is_ok() {
            return;
        }

        for mirror in self.mirrors.borrow().iter().filter(|mirror| lags(mirror)) {
            mirror.keeps_up.set(false);
        }
    }

    fn config_for(&self, disk: &Arc<Disk>) -> WalConfig {
        WalConfig {
            directory: manifest::mirror_directory(disk.path(), self.provenance.timeline),
            disk: disk.clone(),
            segment_bytes: self.source.log.config().segment_bytes.min(SEGMENT_BYTES),
            cache_bytes: 0,
        }
    }

    /// Waits until a mirror that ends at `last` should be written again, or is stopped.
    async fn wait_for_work(&self, mirror: &Mirror, last: Option<LogId>) {
        let wakeups = &self.wakeups;
        let round = wakeups.round.get();
        let is_due = || (wakeups.round.get() != round || mirror.is_stopped.get()).then_some(());

        if mirror.is_synchronous.get() {
            future::or(
                self.source.log.wait_for_more(last),
                wakeups.work.wait_for(is_due),
            )
            .await;
        } else if mirror.round.replace(round) == round {
            wakeups.work.wait_for(is_due).await;
            mirror.round.set(wakeups.round.get());
        }
    }

    /// Publishes the index that all required mirrors have, and wakes the commits and deletes that wait for it.
    fn note_progress(&self) {
        let mirrors = self.mirrors.borrow();
        let required = mirrors.iter().filter(|mirror| mirror.is_required.get());
        let copied = required
            .map(|mirror| mirror.matched_index(&self.source.log))
            .min();

        self.source
            .progress
            .durability
            .copied
            .set(copied.unwrap_or(u64::MAX));
        self.wakeups.advanced.wake_all();
    }

    fn note_failure(&self, mirror: &Mirror) {
        self.failed_at.borrow_mut().insert(mirror.drive, now());
        mirror.stop();
        self.wakeups.advanced.wake_all();
        self.wakeups.manager.notify();
    }
}

impl Topology {
    fn refresh(&mut self, progress: &Progress) {
        let shared = progress.durability.lock();
        if Arc::ptr_eq(&shared.members, &self.members) && shared.settings == self.settings {
            return;
        }
        self.members = shared.members.clone();
        self.settings = shared.settings.clone();
        drop(shared);

        self.layout = layout(&self.members, &self.settings);
    }

    fn is_leaving(&self, drive: &NodeDrive) -> bool {
        let recorded = self.layout.drive(drive.id);
        recorded.is_some_and(|drive| drive.role == Role::Draining)
    }

    fn is_removed(&self, drive: &NodeDrive) -> bool {
        let owner = self
            .members
            .iter()
            .filter(|member| member.number == drive.id.node());
        owner
            .flat_map(|member| &member.record.drives)
            .any(|record| {
                record.number == u32::from(drive.id.number())
                    && record.state() == DriveState::Removed
            })
    }

    fn class_of(&self, drive: &NodeDrive) -> Option<DriveClass> {
        let recorded = self.layout.drive(drive.id).and_then(|drive| drive.class);
        recorded.or_else(|| drive.disk.device()?.class)
    }
}

/// Returns the drives other than the data directory.
fn separate_drives(drives: &NodeDrives) -> impl Iterator<Item = &NodeDrive> {
    drives
        .all()
        .filter(|drive| !Arc::ptr_eq(&drive.disk, &drives.system))
}

/// Returns the [`separate_drives`] that can be written.
fn working_drives(drives: &NodeDrives) -> impl Iterator<Item = &NodeDrive> {
    separate_drives(drives).filter(|drive| !drive.is_gone() && drive.disk.fault().is_none())
}

/// Runs `work` on a drive. Returns `None` if the drive's monitor finds a fault before the work has finished.
async fn unless_faulty<T>(disk: &Disk, work: impl Future<Output = T>) -> Option<T> {
    let mut work = std::pin::pin!(work);
    while disk.fault().is_none() {
        if let Ok(output) = timeout(DURABILITY_INTERVAL, &mut work).await {
            return Some(output);
        }
    }
    None
}
