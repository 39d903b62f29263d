//! Keeps copies of the checkpoint and the log on as many drives as the profile has parity shards, and on at least one.
//!
//! The only voter writes them in parallel with its own log, and applies an entry once they all have it. In a cluster the
//! other nodes are the copies that count, and these trail by up to [`DURABILITY_INTERVAL`].
//!
//! A copy is waited for from before a manifest lists it until after a manifest has left it out. One that stalls is left out
//! until it has caught up. One whose drive fails, hangs or fills up moves to another drive.

mod mirror;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::drives::{Disk, NodeDrive, NodeDrives};
use engine::io::{Event, Instant, Semaphore, WaitQueue, now, spawn, spawn_urgent, timeout};
use engine::limits::DISK_TIMEOUT;
use engine::placement::layout::{DriveClass, Layout, Role};
use futures_lite::future;
use mirror::{Mirror, copy_entries, remove_mirror};

use super::checkpoint::{Checkpoint, Checkpoints};
use super::manifest::{self, MirrorManifest};
use super::{DurabilityStats, Provenance, RaftStatus, log_error};
use crate::consensus::feed::Progress;
use crate::consensus::types::LogId;
use crate::consensus::wal::{Wal, WalConfig};
use crate::limits::{DURABILITY_INTERVAL, MIRROR_STALL_TIMEOUT};
use crate::state::cluster::topology::layout;
use crate::state::record::{Member, SettingsRecord};
use crate::{Error, Result};

/// How long the only voter waits for its copies before it serves without them.
const START_TIMEOUT: Duration = MIRROR_STALL_TIMEOUT.saturating_mul(5);
/// A drive on which a copy has failed is not tried again for this long. It is also the interval between manifests.
const RETRY_DELAY: Duration = MIRROR_STALL_TIMEOUT.saturating_mul(5);
/// The greatest length of a copy's log segments. Its log is purged sooner than that of the data directory.
const SEGMENT_BYTES: u64 = 16 << 20;

/// The copies of a node.
pub struct Mirrors {
    /// The log of the data directory.
    pub primary: Wal,
    checkpoints: Checkpoints,
    drives: Arc<NodeDrives>,
    progress: Arc<Progress>,
    provenance: Provenance,
    mirrors: RefCell<Vec<Rc<Mirror>>>,
    /// The newest manifest that was read or written.
    manifest: RefCell<MirrorManifest>,
    /// The drives to which this process has written that manifest.
    informed: RefCell<BTreeSet<u16>>,
    /// When it last tried that.
    informed_at: Cell<Option<Instant>>,
    /// Keeps the writes of manifests to each drive in order.
    manifest_turns: RefCell<BTreeMap<u16, Semaphore>>,
    /// Whether apply waits for the mirrors.
    is_synchronous: Cell<bool>,
    /// Counts the rounds in which trailing copies catch up.
    round: Cell<u64>,
    wanted: Cell<usize>,
    failed_at: RefCell<BTreeMap<u16, Instant>>,
    /// The number of the last manifest for which obsolete copies were removed.
    swept: Cell<u64>,
    /// The drives on which obsolete copies are being removed.
    sweeping: RefCell<BTreeSet<u16>>,
    /// Woken when a copy has advanced, or is no longer required.
    advanced: WaitQueue,
    /// Woken for each round, and when a copy is stopped.
    work: WaitQueue,
    attention: Event,
}

/// The cluster's layout, and what it was derived from.
#[derive(Default)]
struct Topology {
    members: Arc<Vec<Member>>,
    settings: SettingsRecord,
    layout: Layout,
}

impl Mirrors {
    pub fn new(
        primary: Wal,
        checkpoints: Checkpoints,
        drives: Arc<NodeDrives>,
        progress: Arc<Progress>,
        provenance: Provenance,
    ) -> Rc<Mirrors> {
        Rc::new(Mirrors {
            primary,
            checkpoints,
            drives,
            progress,
            provenance,
            mirrors: RefCell::default(),
            manifest: RefCell::default(),
            informed: RefCell::default(),
            informed_at: Cell::default(),
            manifest_turns: RefCell::default(),
            is_synchronous: Cell::new(false),
            round: Cell::new(0),
            wanted: Cell::new(0),
            failed_at: RefCell::default(),
            swept: Cell::new(0),
            sweeping: RefCell::default(),
            advanced: WaitQueue::default(),
            work: WaitQueue::default(),
            attention: Event::new(),
        })
    }

    /// Reads the manifests before Raft starts. The only voter then takes over the entries that only its copies have, so
    /// that a log which has gone back in time loses nothing. `epoch` is that of the store; `None` during a
    /// resynchronisation.
    ///
    /// # Errors
    /// [`Error::Lost`] if the data directory is too old for that.
    pub async fn load(&self, epoch: Option<u32>) -> Result<()> {
        self.read_manifests().await;
        let manifest = self.manifest.borrow().clone();
        let is_same_timeline = manifest.timeline == self.provenance.timeline;
        let outdated = || {
            let path = self.drives.system.path().display();
            Error::Lost(format!("{path} is older than the metadata on the drives"))
        };
        if !manifest.is_only_voter || epoch.is_none() || self.primary.last().is_none() {
            return Ok(());
        }
        if Some(manifest.epoch) > epoch {
            return Err(outdated());
        }
        for drive in self.working_drives() {
            if !is_same_timeline || !manifest.copies.contains(&drive.id.number().into()) {
                continue;
            }
            let opened = Wal::open(self.config_for(&drive.disk), |_| ());
            // The copy's own task reports why it cannot be opened.
            let Some(Ok(copy)) = unless_faulty(&drive.disk, opened).await else {
                continue;
            };
            while copy.last() > self.primary.last() {
                if !copy.continues(self.primary.last()) {
                    return Err(outdated());
                }
                if let Some(vote) = copy.vote().filter(|vote| Some(*vote) > self.primary.vote()) {
                    self.primary.save_vote(vote).await.map_err(log_error)?;
                }
                let copied = timeout(DISK_TIMEOUT, copy_entries(&copy, &self.primary)).await;
                copied
                    .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
                    .map_err(log_error)?;
            }
            unless_faulty(&drive.disk, copy.release()).await;
        }
        let last_index = self.primary.last().map_or(0, |last| last.index);
        if is_same_timeline && last_index < manifest.applied_index {
            return Err(outdated());
        }
        Ok(())
    }

    /// Starts keeping the mirrors. For the only voter, returns once the manifests are true.
    pub async fn start(self: &Rc<Self>, raft: impl RaftStatus + 'static) {
        let mut topology = Topology::default();
        let deadline = now() + START_TIMEOUT;
        loop {
            self.assign(&mut topology);
            let is_settled = |mirror: &Rc<Mirror>| mirror.is_fit() || mirror.is_stopped.get();
            let are_settled = self.mirrors.borrow().iter().all(is_settled);
            if are_settled || !raft.is_only_voter() || now() >= deadline {
                break;
            }
            let _ = timeout(DURABILITY_INTERVAL, self.attention.wait()).await;
        }
        self.publish(&raft, &topology).await;
        spawn_urgent(self.clone().manage(raft, topology));
    }

    async fn manage(self: Rc<Self>, raft: impl RaftStatus, mut topology: Topology) {
        while raft.is_running() {
            let wakeup = future::or(
                self.attention.wait(),
                self.progress.durability.copy_now.notified(),
            );
            let _ = timeout(DURABILITY_INTERVAL, wakeup).await;
            self.assign(&mut topology);
            self.publish(&raft, &topology).await;
            if !topology.settings.is_recovering {
                self.sweep();
            }
        }
    }

    /// Brings trailing copies up to date. One that stalls no longer counts as fit.
    pub async fn catch_up(&self) {
        self.round.update(|round| round + 1);
        self.work.wake_all();
        let committed = self.primary.committed().min(self.primary.last());
        let index = committed.map_or(0, |id| id.index);
        let lags = |mirror: &Mirror| mirror.is_fit() && self.holds_up(mirror, index);
        let have_all = || (!self.mirrors.borrow().iter().any(|mirror| lags(mirror))).then_some(());
        if timeout(MIRROR_STALL_TIMEOUT, self.advanced.wait_for(have_all))
            .await
            .is_err()
        {
            for mirror in self.mirrors.borrow().iter().filter(|mirror| lags(mirror)) {
                mirror.keeps_up.set(false);
            }
        }
    }

    /// Waits until the entry at `index` may be applied. The wait ends, because the manager leaves out a copy that stalls.
    pub async fn wait_for(&self, index: u64) {
        let may_apply = || {
            let mirrors = self.mirrors.borrow();
            let is_missing = mirrors.iter().any(|mirror| self.holds_up(mirror, index));
            (!self.is_synchronous.get() || !is_missing).then_some(())
        };
        self.advanced.wait_for(may_apply).await;
    }

    fn holds_up(&self, mirror: &Mirror, index: u64) -> bool {
        mirror.is_required.get() && mirror.matched_index(&self.primary) < index
    }

    /// Returns the index after which some copy needs the log.
    pub fn needed_after(&self) -> Option<u64> {
        let mirrors = self.mirrors.borrow();
        let running = mirrors.iter().filter(|mirror| !mirror.is_stopped.get());
        running
            .filter_map(|mirror| mirror.durable.get())
            .map(|id| id.index)
            .min()
    }

    /// Adds the state of the copies to `stats`.
    pub fn describe(&self, stats: &mut DurabilityStats) {
        let mut disks = vec![self.drives.system.clone()];
        for mirror in self.mirrors.borrow().iter() {
            let is_listed = self.manifest.borrow().copies.contains(&mirror.drive.into());
            if is_listed
                && mirror.is_required.get()
                && mirror.is_fit()
                && mirror.disk.fault().is_none()
            {
                stats.copies.push(mirror.drive);
                if !disks.iter().any(|disk| disk.shares_disk_with(&mirror.disk)) {
                    disks.push(mirror.disk.clone());
                }
            }
        }
        stats.copies.sort_unstable();
        stats.disks = disks.len();
        stats.wanted_copies = self.wanted.get();
    }

    fn config_for(&self, disk: &Arc<Disk>) -> WalConfig {
        WalConfig {
            directory: manifest::mirror_directory(disk.path(), self.provenance.timeline),
            disk: disk.clone(),
            segment_bytes: self.primary.config().segment_bytes.min(SEGMENT_BYTES),
            cache_bytes: 0,
        }
    }

    fn newest_checkpoint(&self) -> Option<Checkpoint> {
        let newest = self.checkpoints.borrow().last().cloned();
        newest.filter(|newest| self.primary.continues(Some(newest.last)))
    }

    /// Waits until a copy that ends at `last` should be written again, or is stopped.
    async fn wait_for_work(&self, mirror: &Mirror, last: Option<LogId>) {
        let round = self.round.get();
        let is_due = || (self.round.get() != round || mirror.is_stopped.get()).then_some(());
        if self.is_synchronous.get() {
            future::or(self.primary.wait_for_more(last), self.work.wait_for(is_due)).await;
        } else if mirror.round.replace(round) == round {
            self.work.wait_for(is_due).await;
            mirror.round.set(self.round.get());
        }
    }

    fn note_progress(&self) {
        let mirrors = self.mirrors.borrow();
        let required = mirrors.iter().filter(|mirror| mirror.is_required.get());
        let copied = required
            .map(|mirror| mirror.matched_index(&self.primary))
            .min();
        self.progress
            .durability
            .copied
            .set(copied.unwrap_or(u64::MAX));
        self.advanced.wake_all();
    }

    fn note_failure(&self, mirror: &Mirror) {
        self.failed_at.borrow_mut().insert(mirror.drive, now());
        mirror.stop();
        self.advanced.wake_all();
        self.wake_manager();
    }

    /// Asks for a new checkpoint after an error that may lie in the data directory's files.
    fn doubt(&self, error: &io::Error) {
        if error.kind() != io::ErrorKind::StorageFull {
            self.progress.durability.lock().wants_check = true;
        }
    }

    fn wake_manager(&self) {
        self.attention.notify();
    }

    fn other_drives(&self) -> impl Iterator<Item = &NodeDrive> {
        let system = &self.drives.system;
        self.drives
            .all()
            .filter(|drive| !Arc::ptr_eq(&drive.disk, system))
    }

    fn working_drives(&self) -> impl Iterator<Item = &NodeDrive> {
        self.other_drives()
            .filter(|drive| !drive.is_gone() && drive.disk.fault().is_none())
    }

    /// Starts copies on the best drives, and stops the others once those are ready.
    fn assign(self: &Rc<Self>, topology: &mut Topology) {
        topology.refresh(&self.progress);
        let parity = usize::from(topology.layout.profile().m);
        self.wanted
            .set(parity.max(1).min(self.other_drives().count()));
        let mut mirrors = self.mirrors.borrow().clone();
        mirrors.retain(|mirror| mirror.is_required.get() || !mirror.has_ended.get());
        for mirror in mirrors.iter().filter(|mirror| !mirror.is_stopped.get()) {
            let works = self
                .working_drives()
                .any(|drive| Arc::ptr_eq(&drive.disk, &mirror.disk));
            if !works || mirror.is_full() {
                engine::reach!("metadata-copy-given-up");
                self.note_failure(mirror);
            }
        }
        let chosen = self.choose(&mirrors, &topology.layout);
        let mut are_ready = true;
        for drive in &chosen {
            let number = drive.id.number();
            if let Some(mirror) = mirrors.iter().find(|mirror| mirror.drive == number) {
                are_ready &= mirror.is_fit();
            } else {
                are_ready = false;
                let mirror = Rc::new(Mirror::new(number, drive.disk.clone()));
                mirrors.push(mirror.clone());
                spawn_urgent(mirror.run(self.clone()));
            }
        }
        for mirror in &mirrors {
            let is_chosen = chosen.iter().any(|drive| drive.id.number() == mirror.drive);
            if !is_chosen && (are_ready || !mirror.is_fit()) {
                mirror.stop();
            }
        }
        self.mirrors.replace(mirrors);
    }

    /// Returns the drives that should hold the mirrors.
    fn choose(&self, mirrors: &[Rc<Mirror>], layout: &Layout) -> Vec<&NodeDrive> {
        let mirror_on = |drive: &NodeDrive| {
            mirrors
                .iter()
                .find(|mirror| mirror.drive == drive.id.number())
        };
        let is_listed = |drive: &NodeDrive| {
            self.manifest
                .borrow()
                .copies
                .contains(&drive.id.number().into())
        };
        let failed_at =
            |drive: &NodeDrive| self.failed_at.borrow().get(&drive.id.number()).copied();
        let checkpoint_bytes = self.newest_checkpoint().map_or(0, |newest| newest.bytes);
        let copy_bytes = |drive: &NodeDrive| {
            checkpoint_bytes + 2 * self.config_for(&drive.disk).max_segment_bytes()
        };
        let has_room = |drive: &NodeDrive| {
            drive.disk.unclaimed_bytes() >= copy_bytes(drive) + drive.disk.metadata_reserve_bytes()
        };
        let is_candidate = |drive: &&NodeDrive| match mirror_on(drive) {
            Some(mirror) => !mirror.is_stopped.get(),
            None => {
                failed_at(drive).is_none_or(|at| at.elapsed() >= RETRY_DELAY)
                    && !self.sweeping.borrow().contains(&drive.id.number())
                    && (is_listed(drive) || has_room(drive))
            }
        };
        let mut candidates: Vec<&NodeDrive> = self.working_drives().filter(is_candidate).collect();
        let system = &self.drives.system;
        let mut used_disks = vec![system];
        let mut chosen = Vec::new();
        while chosen.len() < self.wanted.get() && !candidates.is_empty() {
            candidates.sort_by_cached_key(|drive| {
                let disk = &drive.disk;
                let shares_a_disk = used_disks.iter().any(|used| used.shares_disk_with(disk));
                let is_leaving = layout
                    .drive(drive.id)
                    .is_some_and(|drive| drive.role == Role::Draining);
                let is_sick = disk.is_slow() || disk.is_unstable() || disk.is_corrupting();
                // Volumes of a container may share a disk, and still be lost one at a time.
                let is_beside_data_dir = system
                    .path()
                    .parent()
                    .is_some_and(|parent| disk.path().starts_with(parent));
                let recorded_class = layout.drive(drive.id).and_then(|drive| drive.class);
                let class = recorded_class.or_else(|| disk.device()?.class);
                let is_on_hard_drive = class == Some(DriveClass::Hdd);
                let is_new = mirror_on(drive).is_none();
                let room = self.drives.status(drive).room_bytes;
                let takes_room_of_repair = is_new
                    && !is_listed(drive)
                    && room.is_some_and(|room| room < copy_bytes(drive));
                (
                    shares_a_disk,
                    shares_a_disk && is_beside_data_dir,
                    takes_room_of_repair,
                    is_leaving,
                    is_sick,
                    is_on_hard_drive,
                    is_new,
                    !is_listed(drive),
                    failed_at(drive),
                )
            });
            let best = candidates.remove(0);
            used_disks.push(&best.disk);
            chosen.push(best);
        }
        chosen
    }

    /// Lets the copies catch up, and writes a new manifest if the last one no longer describes them.
    async fn publish(&self, raft: &impl RaftStatus, topology: &Topology) {
        let is_only_voter = raft.is_only_voter();
        self.is_synchronous
            .update(|was_synchronous| was_synchronous || is_only_voter);
        let mirrors = self.mirrors.borrow().clone();
        for mirror in mirrors.iter().filter(|mirror| mirror.is_fit()) {
            mirror.is_required.set(true);
        }
        self.catch_up().await;
        let current = mirrors
            .iter()
            .filter(|mirror| mirror.is_required.get() && mirror.is_fit());
        let mut manifest = MirrorManifest {
            number: self.manifest.borrow().number,
            timeline: self.provenance.timeline,
            epoch: topology.settings.epoch,
            copies: current.map(|mirror| mirror.drive.into()).collect(),
            drives: self
                .working_drives()
                .map(|drive| drive.id.number().into())
                .collect(),
            is_only_voter,
            node: self.provenance.node.clone(),
            applied_index: self.manifest.borrow().applied_index,
        };
        let is_due = self
            .informed_at
            .get()
            .is_none_or(|at| at.elapsed() >= RETRY_DELAY);
        if is_due || manifest != *self.manifest.borrow() {
            manifest.applied_index = self.progress.applied();
        }
        if manifest != *self.manifest.borrow() {
            if manifest
                .drives
                .iter()
                .any(|drive| !self.manifest.borrow().drives.contains(drive))
            {
                self.read_manifests().await;
            }
            manifest.number = self.manifest.borrow().next_number();
            self.informed.borrow_mut().clear();
            self.write_manifest(&manifest).await;
            self.manifest.replace(manifest.clone());
        } else if is_due {
            self.write_manifest(&manifest).await;
        }
        for mirror in &mirrors {
            mirror
                .is_required
                .set(manifest.copies.contains(&mirror.drive.into()));
        }
        self.is_synchronous.set(is_only_voter);
        self.note_progress();
    }

    async fn read_manifests(&self) {
        let mut reads = Vec::new();
        for drive in self.working_drives() {
            let disk = drive.disk.clone();
            reads.push(spawn(async move {
                unless_faulty(&disk, MirrorManifest::read(disk.path()))
                    .await
                    .flatten()
            }));
        }
        for read in reads {
            if let Some(found) = read.await.flatten()
                && found.number > self.manifest.borrow().number
            {
                self.manifest.replace(found);
            }
        }
    }

    /// Writes a manifest to the working drives that lack it. Returns once more than half of them have it, or all have answered.
    async fn write_manifest(&self, manifest: &MirrorManifest) {
        self.informed_at.set(Some(now()));
        let (sender, results) = flume::unbounded();
        for drive in self.working_drives() {
            let number = drive.id.number();
            if self.informed.borrow().contains(&number) {
                continue;
            }
            let disk = drive.disk.clone();
            let manifest = manifest.clone();
            let sender = sender.clone();
            let turn = self
                .manifest_turns
                .borrow_mut()
                .entry(number)
                .or_insert_with(|| Semaphore::new(1))
                .clone();
            spawn_urgent(async move {
                let write = async {
                    let _turn = turn.acquire(1).await;
                    manifest.write(disk.path()).await
                };
                match unless_faulty(&disk, write).await {
                    // The receiver is gone if enough drives were faster.
                    Some(Ok(())) => _ = sender.send(number),
                    Some(Err(error)) => {
                        let path = disk.path().display();
                        tracing::warn!(%error, "cannot record the copies of the metadata on {path}");
                    }
                    None => {}
                }
            });
        }
        drop(sender);
        loop {
            let has_majority = 2 * self.informed.borrow().len() > manifest.drives.len();
            let patience = if has_majority {
                MIRROR_STALL_TIMEOUT / 20
            } else {
                DISK_TIMEOUT
            };
            let Ok(Ok(number)) = timeout(patience, results.recv_async()).await else {
                return;
            };
            self.informed.borrow_mut().insert(number);
        }
    }

    /// Removes the copies that were left behind, once all wanted ones are current.
    fn sweep(self: &Rc<Self>) {
        let manifest = self.manifest.borrow().clone();
        let is_settled = manifest.copies.len() >= self.wanted.get()
            && manifest.copies.len() == self.mirrors.borrow().len();
        if !is_settled || self.swept.replace(manifest.number) == manifest.number {
            return;
        }
        for drive in self.working_drives() {
            let number = drive.id.number();
            if !self.sweeping.borrow_mut().insert(number) {
                continue;
            }
            let kept = manifest
                .copies
                .contains(&number.into())
                .then_some(manifest.timeline);
            let path = drive.disk.path().to_owned();
            let mirrors = self.clone();
            spawn(async move {
                if let Err(error) = remove_mirrors(&path, kept).await {
                    tracing::warn!(%error, "cannot remove an old copy of the metadata from {}", path.display());
                }
                mirrors.sweeping.borrow_mut().remove(&number);
            });
        }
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
}

/// Removes the copies on a drive, except that of the timeline that is `kept`.
async fn remove_mirrors(drive: &std::path::Path, kept: Option<u64>) -> io::Result<()> {
    for timeline in manifest::timelines(drive).await? {
        if Some(timeline) != kept {
            remove_mirror(&manifest::mirror_directory(drive, timeline)).await?;
        }
    }
    Ok(())
}

/// Runs work on a drive, and gives it up if the drive's monitor finds a fault.
async fn unless_faulty<T>(disk: &Disk, work: impl Future<Output = T>) -> Option<T> {
    let mut work = std::pin::pin!(work);
    while disk.fault().is_none() {
        if let Ok(output) = timeout(DURABILITY_INTERVAL, &mut work).await {
            return Some(output);
        }
    }
    None
}
