//! Keeps copies of the checkpoint and the log on as many drives as the profile has parity shards, and on at least one.
//!
//! The only voter writes them in parallel with its own log, and applies an entry once they all have it. In a cluster the
//! other nodes are the copies that count, and these trail by up to [`DURABILITY_INTERVAL`].
//!
//! A copy is waited for from before a roster lists it until after a roster has left it out. One that stalls is left out
//! until it has caught up. One whose drive fails, hangs or fills up moves to another drive.

mod follower;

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
use follower::{Follower, copy_entries, remove_copy};
use futures_lite::future;

use super::checkpoint::{Checkpoint, Checkpoints};
use super::roster::{self, Roster};
use super::{DurabilityStats, Provenance, RaftStatus, log_error};
use crate::consensus::feed::Progress;
use crate::consensus::types::LogId;
use crate::consensus::wal::{Wal, WalConfig};
use crate::limits::{COPY_STALL_TIMEOUT, DURABILITY_INTERVAL};
use crate::state::cluster::topology::layout;
use crate::state::record::{Member, SettingsRecord};
use crate::{Error, Result};

/// How long the only voter waits for its copies before it serves without them.
const START_TIMEOUT: Duration = COPY_STALL_TIMEOUT.saturating_mul(5);
/// A drive on which a copy has failed is not tried again for this long. It is also the interval between rosters.
const RETRY_DELAY: Duration = COPY_STALL_TIMEOUT.saturating_mul(5);
/// The greatest length of a copy's log segments. Its log is purged sooner than that of the data directory.
const SEGMENT_BYTES: u64 = 16 << 20;

/// The copies of a node.
pub struct Copies {
    /// The log of the data directory.
    pub primary: Wal,
    checkpoints: Checkpoints,
    drives: Arc<NodeDrives>,
    progress: Arc<Progress>,
    provenance: Provenance,
    followers: RefCell<Vec<Rc<Follower>>>,
    /// The newest roster that was read or written.
    roster: RefCell<Roster>,
    /// The drives to which this process has written that roster.
    informed: RefCell<BTreeSet<u16>>,
    /// When it last tried that.
    informed_at: Cell<Option<Instant>>,
    /// Keeps the writes of rosters to each drive in order.
    roster_turns: RefCell<BTreeMap<u16, Semaphore>>,
    /// Whether apply waits for the copies.
    is_synchronous: Cell<bool>,
    /// Counts the rounds in which trailing copies catch up.
    round: Cell<u64>,
    wanted: Cell<usize>,
    failed_at: RefCell<BTreeMap<u16, Instant>>,
    /// The number of the last roster for which obsolete copies were removed.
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

impl Copies {
    pub fn new(
        primary: Wal,
        checkpoints: Checkpoints,
        drives: Arc<NodeDrives>,
        progress: Arc<Progress>,
        provenance: Provenance,
    ) -> Rc<Copies> {
        Rc::new(Copies {
            primary,
            checkpoints,
            drives,
            progress,
            provenance,
            followers: RefCell::default(),
            roster: RefCell::default(),
            informed: RefCell::default(),
            informed_at: Cell::default(),
            roster_turns: RefCell::default(),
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

    /// Reads the rosters before Raft starts. The only voter then takes over the entries that only its copies have, so
    /// that a log which has gone back in time loses nothing. `epoch` is that of the store; `None` during a
    /// resynchronisation.
    ///
    /// # Errors
    /// [`Error::Lost`] if the data directory is too old for that.
    pub async fn load(&self, epoch: Option<u32>) -> Result<()> {
        self.read_rosters().await;
        let roster = self.roster.borrow().clone();
        let is_same_lineage = roster.lineage == self.provenance.lineage;
        let outdated = || {
            let path = self.drives.system.path().display();
            Error::Lost(format!("{path} is older than the metadata on the drives"))
        };
        if !roster.is_only_voter || epoch.is_none() || self.primary.last().is_none() {
            return Ok(());
        }
        if Some(roster.epoch) > epoch {
            return Err(outdated());
        }
        for drive in self.working_drives() {
            if !is_same_lineage || !roster.copies.contains(&drive.id.number().into()) {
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
        if is_same_lineage && last_index < roster.applied_index {
            return Err(outdated());
        }
        Ok(())
    }

    /// Starts keeping the copies. For the only voter, returns once the rosters are true.
    pub async fn start(self: &Rc<Self>, raft: impl RaftStatus + 'static) {
        let mut topology = Topology::default();
        let deadline = now() + START_TIMEOUT;
        loop {
            self.assign(&mut topology);
            let is_settled =
                |follower: &Rc<Follower>| follower.is_fit() || follower.is_stopped.get();
            let are_settled = self.followers.borrow().iter().all(is_settled);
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
        let lags = |follower: &Follower| follower.is_fit() && self.holds_up(follower, index);
        let have_all = || {
            (!self
                .followers
                .borrow()
                .iter()
                .any(|follower| lags(follower)))
            .then_some(())
        };
        if timeout(COPY_STALL_TIMEOUT, self.advanced.wait_for(have_all))
            .await
            .is_err()
        {
            for follower in self
                .followers
                .borrow()
                .iter()
                .filter(|follower| lags(follower))
            {
                follower.keeps_up.set(false);
            }
        }
    }

    /// Waits until the entry at `index` may be applied. The wait ends, because the manager leaves out a copy that stalls.
    pub async fn wait_for(&self, index: u64) {
        let may_apply = || {
            let followers = self.followers.borrow();
            let is_missing = followers
                .iter()
                .any(|follower| self.holds_up(follower, index));
            (!self.is_synchronous.get() || !is_missing).then_some(())
        };
        self.advanced.wait_for(may_apply).await;
    }

    fn holds_up(&self, follower: &Follower, index: u64) -> bool {
        follower.is_required.get() && follower.matched_index(&self.primary) < index
    }

    /// Returns the index after which some copy needs the log.
    pub fn needed_after(&self) -> Option<u64> {
        let followers = self.followers.borrow();
        let running = followers
            .iter()
            .filter(|follower| !follower.is_stopped.get());
        running
            .filter_map(|follower| follower.durable.get())
            .map(|id| id.index)
            .min()
    }

    /// Adds the state of the copies to `stats`.
    pub fn describe(&self, stats: &mut DurabilityStats) {
        let mut disks = vec![self.drives.system.clone()];
        for follower in self.followers.borrow().iter() {
            let is_listed = self.roster.borrow().copies.contains(&follower.drive.into());
            if is_listed
                && follower.is_required.get()
                && follower.is_fit()
                && follower.disk.fault().is_none()
            {
                stats.copies.push(follower.drive);
                if !disks
                    .iter()
                    .any(|disk| disk.shares_disk_with(&follower.disk))
                {
                    disks.push(follower.disk.clone());
                }
            }
        }
        stats.copies.sort_unstable();
        stats.disks = disks.len();
        stats.wanted_copies = self.wanted.get();
    }

    fn config_for(&self, disk: &Arc<Disk>) -> WalConfig {
        WalConfig {
            directory: roster::copy_directory(disk.path(), self.provenance.lineage),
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
    async fn wait_for_work(&self, follower: &Follower, last: Option<LogId>) {
        let round = self.round.get();
        let is_due = || (self.round.get() != round || follower.is_stopped.get()).then_some(());
        if self.is_synchronous.get() {
            future::or(self.primary.wait_for_more(last), self.work.wait_for(is_due)).await;
        } else if follower.round.replace(round) == round {
            self.work.wait_for(is_due).await;
            follower.round.set(self.round.get());
        }
    }

    fn note_progress(&self) {
        let followers = self.followers.borrow();
        let required = followers
            .iter()
            .filter(|follower| follower.is_required.get());
        let copied = required
            .map(|follower| follower.matched_index(&self.primary))
            .min();
        self.progress
            .durability
            .copied
            .set(copied.unwrap_or(u64::MAX));
        self.advanced.wake_all();
    }

    fn note_failure(&self, follower: &Follower) {
        self.failed_at.borrow_mut().insert(follower.drive, now());
        follower.stop();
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
        let mut followers = self.followers.borrow().clone();
        followers.retain(|follower| follower.is_required.get() || !follower.has_ended.get());
        for follower in followers
            .iter()
            .filter(|follower| !follower.is_stopped.get())
        {
            let works = self
                .working_drives()
                .any(|drive| Arc::ptr_eq(&drive.disk, &follower.disk));
            if !works || follower.is_full() {
                engine::reach!("metadata-copy-given-up");
                self.note_failure(follower);
            }
        }
        let chosen = self.choose(&followers, &topology.layout);
        let mut are_ready = true;
        for drive in &chosen {
            let number = drive.id.number();
            if let Some(follower) = followers.iter().find(|follower| follower.drive == number) {
                are_ready &= follower.is_fit();
            } else {
                are_ready = false;
                let follower = Rc::new(Follower::new(number, drive.disk.clone()));
                followers.push(follower.clone());
                spawn_urgent(follower.run(self.clone()));
            }
        }
        for follower in &followers {
            let is_chosen = chosen
                .iter()
                .any(|drive| drive.id.number() == follower.drive);
            if !is_chosen && (are_ready || !follower.is_fit()) {
                follower.stop();
            }
        }
        self.followers.replace(followers);
    }

    /// Returns the drives that should hold the copies.
    fn choose(&self, followers: &[Rc<Follower>], layout: &Layout) -> Vec<&NodeDrive> {
        let follower_on = |drive: &NodeDrive| {
            followers
                .iter()
                .find(|follower| follower.drive == drive.id.number())
        };
        let is_listed = |drive: &NodeDrive| {
            self.roster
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
        let is_candidate = |drive: &&NodeDrive| match follower_on(drive) {
            Some(follower) => !follower.is_stopped.get(),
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
                let is_new = follower_on(drive).is_none();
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

    /// Lets the copies catch up, and writes a new roster if the last one no longer describes them.
    async fn publish(&self, raft: &impl RaftStatus, topology: &Topology) {
        let is_only_voter = raft.is_only_voter();
        self.is_synchronous
            .update(|was_synchronous| was_synchronous || is_only_voter);
        let followers = self.followers.borrow().clone();
        for follower in followers.iter().filter(|follower| follower.is_fit()) {
            follower.is_required.set(true);
        }
        self.catch_up().await;
        let current = followers
            .iter()
            .filter(|follower| follower.is_required.get() && follower.is_fit());
        let mut roster = Roster {
            number: self.roster.borrow().number,
            lineage: self.provenance.lineage,
            epoch: topology.settings.epoch,
            copies: current.map(|follower| follower.drive.into()).collect(),
            drives: self
                .working_drives()
                .map(|drive| drive.id.number().into())
                .collect(),
            is_only_voter,
            node: self.provenance.node.clone(),
            applied_index: self.roster.borrow().applied_index,
        };
        let is_due = self
            .informed_at
            .get()
            .is_none_or(|at| at.elapsed() >= RETRY_DELAY);
        if is_due || roster != *self.roster.borrow() {
            roster.applied_index = self.progress.applied();
        }
        if roster != *self.roster.borrow() {
            if roster
                .drives
                .iter()
                .any(|drive| !self.roster.borrow().drives.contains(drive))
            {
                self.read_rosters().await;
            }
            roster.number = self.roster.borrow().next_number();
            self.informed.borrow_mut().clear();
            self.write_roster(&roster).await;
            self.roster.replace(roster.clone());
        } else if is_due {
            self.write_roster(&roster).await;
        }
        for follower in &followers {
            follower
                .is_required
                .set(roster.copies.contains(&follower.drive.into()));
        }
        self.is_synchronous.set(is_only_voter);
        self.note_progress();
    }

    async fn read_rosters(&self) {
        let mut reads = Vec::new();
        for drive in self.working_drives() {
            let disk = drive.disk.clone();
            reads.push(spawn(async move {
                unless_faulty(&disk, Roster::read(disk.path()))
                    .await
                    .flatten()
            }));
        }
        for read in reads {
            if let Some(found) = read.await.flatten()
                && found.number > self.roster.borrow().number
            {
                self.roster.replace(found);
            }
        }
    }

    /// Writes a roster to the working drives that lack it. Returns once more than half of them have it, or all have answered.
    async fn write_roster(&self, roster: &Roster) {
        self.informed_at.set(Some(now()));
        let (sender, results) = flume::unbounded();
        for drive in self.working_drives() {
            let number = drive.id.number();
            if self.informed.borrow().contains(&number) {
                continue;
            }
            let disk = drive.disk.clone();
            let roster = roster.clone();
            let sender = sender.clone();
            let turn = self
                .roster_turns
                .borrow_mut()
                .entry(number)
                .or_insert_with(|| Semaphore::new(1))
                .clone();
            spawn_urgent(async move {
                let write = async {
                    let _turn = turn.acquire(1).await;
                    roster.write(disk.path()).await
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
            let has_majority = 2 * self.informed.borrow().len() > roster.drives.len();
            let patience = if has_majority {
                COPY_STALL_TIMEOUT / 20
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
        let roster = self.roster.borrow().clone();
        let is_settled = roster.copies.len() >= self.wanted.get()
            && roster.copies.len() == self.followers.borrow().len();
        if !is_settled || self.swept.replace(roster.number) == roster.number {
            return;
        }
        for drive in self.working_drives() {
            let number = drive.id.number();
            if !self.sweeping.borrow_mut().insert(number) {
                continue;
            }
            let kept = roster
                .copies
                .contains(&number.into())
                .then_some(roster.lineage);
            let path = drive.disk.path().to_owned();
            let copies = self.clone();
            spawn(async move {
                if let Err(error) = remove_copies(&path, kept).await {
                    tracing::warn!(%error, "cannot remove an old copy of the metadata from {}", path.display());
                }
                copies.sweeping.borrow_mut().remove(&number);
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

/// Removes the copies on a drive, except that of the lineage that is `kept`.
async fn remove_copies(drive: &std::path::Path, kept: Option<u64>) -> io::Result<()> {
    for lineage in roster::lineages(drive).await? {
        if Some(lineage) != kept {
            remove_copy(&roster::copy_directory(drive, lineage)).await?;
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
