//! The drives of this node, as all cores share them: their free space and health, which core owns
//! which store, and the status that is reported to peers.
//!
//! A drive is a directory on a file system of its own. It holds a fixed number of *stores* ([`crate::segment`]), and a
//! shard's partition determines its store. At each startup, the stores of all drives are assigned to the cores
//! round-robin. So the number of cores can change, and there are about as many open log segments as cores or drives,
//! whichever is more.
//!
//! Drives come and go while the node runs. Each opening of a drive gets a new *slot*, so an
//! operation that still refers to an earlier slot fails, and never touches the files of the
//! reopened drive.
//!
//! A drive is *opening* until each of its stores has loaded its index, which takes minutes on a large hard drive. An
//! opening drive has no fault, but it rejects all operations because it does not know yet which shards it holds.

mod block_cache;
mod health;
mod open_files;
mod pending;
mod recent_errors;
mod space;
mod status;
mod sweep_hold;

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub(crate) use block_cache::BlockCache;
pub use block_cache::CachedBytes;
pub use health::{
    Device, DiskFault, FaultCounts, Integrity, IoSource, PROBE_FILE, probe_count, probe_page,
};
pub use open_files::OpenFiles;
pub(crate) use open_files::SegmentKey;
pub use pending::{Arrivals, Suspects, UnconfirmedShard};
pub use recent_errors::RecentErrors;
pub use space::{Claim, Disk, StoreUsage, reserve_for};
pub use status::DriveStatus;
pub use sweep_hold::{Mismatch, SweepHold};

use crate::error::{Error, Result};
use crate::io::{now, sleep, spawn};
use crate::limits::{
    DEFAULT_OPEN_FILES, DRIVE_SLOTS, LEAST_ROOM_BYTES, MIN_OPEN_FILES, REPAIR_HEADROOM_DIVISOR,
    REPAIR_HEADROOM_MAX_BYTES,
};
use crate::placement::{DriveId, Partition, owning_core};

/// How often a task that waits for an opening drive polls it.
pub(crate) const OPENING_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How often the cache of blocks is resized to make room for the index.
const CACHE_RESIZE_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) const NO_FREE_SLOT: Error =
    Error::Busy("the node has opened too many drives; restart it");

/// Returns the *repair headroom* of a file system of this size, in bytes: space that clients may not fill, so that
/// repair and drains can still write shards. It comes on top of the [reserve](reserve_for), which no shard may use.
fn repair_headroom(total_bytes: u64) -> u64 {
    (total_bytes / REPAIR_HEADROOM_DIVISOR).min(REPAIR_HEADROOM_MAX_BYTES)
}

/// A drive to open.
#[derive(Clone, Debug)]
pub struct DriveConfig {
    /// The drive's number on the node; 0 for the data directory.
    pub number: u16,
    /// The drive's directory, free space and health. A drive that is already
    /// [missing](Disk::set_missing) is not opened.
    pub disk: Arc<Disk>,
    /// The number of stores on the drive: at least 1, and never changed.
    pub stores: u16,
}

/// One drive of this node.
#[derive(Debug)]
pub struct NodeDrive {
    /// The drive's id.
    pub id: DriveId,
    /// The drive's directory, free space and health.
    pub disk: Arc<Disk>,
    /// The number of stores on the drive.
    pub stores: usize,
    /// The drive's open segment files.
    pub open_files: Arc<OpenFiles>,
    /// Whether the drive's orphans must not be deleted, because its contents suggest a mistake.
    pub sweep_hold: SweepHold,
    /// The total number of stores of the drives in earlier slots.
    first_store: usize,
    /// The disk's count of lost files when the last complete inventory began; `u64::MAX` before the first.
    verified_losses: AtomicU64,
    /// Whether a lookup by the drive's id finds this slot.
    is_current: AtomicBool,
    /// Whether the drive's stores are closed, or being closed.
    is_closed: AtomicBool,
    /// The number of stores that are not open yet.
    unopened_stores: AtomicUsize,
}

impl NodeDrive {
    /// Whether the drive refuses all operations, because it is missing or closed.
    pub fn is_gone(&self) -> bool {
        self.is_closed.load(Ordering::Acquire) || self.disk.missing_cause().is_some()
    }

    /// Whether the drive is still loading its index.
    pub fn is_opening(&self) -> bool {
        self.unopened_stores.load(Ordering::Acquire) > 0 && !self.is_gone()
    }

    /// Returns the fault of the drive's disk. A drive that takes too long to open counts as hung, so that its shards
    /// are rebuilt elsewhere. It still continues to open, because its shards may be needed.
    pub fn fault(&self) -> Option<DiskFault> {
        let is_overdue = self.is_opening() && self.disk.is_past_opening_deadline();
        self.disk.fault().or(is_overdue.then_some(DiskFault::Hung))
    }

    /// Whether the drive is open and has no fault, so that it knows which shards it has.
    pub fn is_working(&self) -> bool {
        !self.is_opening() && !self.is_gone() && self.disk.fault().is_none()
    }

    /// Records that one of the drive's stores is open.
    pub(crate) fn note_store_opened(&self) {
        let unopened = self.unopened_stores.fetch_sub(1, Ordering::AcqRel);
        debug_assert!(unopened > 0, "a store was opened twice");
    }

    /// Makes the drive refuse all operations.
    pub(crate) fn set_closed(&self) {
        self.is_closed.store(true, Ordering::Release);
    }

    /// The store that holds a partition's shards.
    pub fn store_of(&self, partition: Partition) -> usize {
        usize::from(partition) % self.stores
    }

    /// Whether reads use this drive only if the other drives are not enough.
    pub(crate) fn is_avoided(&self) -> bool {
        let disk = &self.disk;
        !self.is_working() || disk.is_slow() || disk.is_unstable() || disk.is_corrupting()
    }

    /// Records that the drive has completed an *inventory*: it has compared its contents with the shards that the
    /// metadata lists for it, and reported the missing ones. `lost_files` is the value of [`Disk::lost_files`] from
    /// before the comparison.
    pub fn set_verified(&self, lost_files: u64) {
        self.verified_losses.store(lost_files, Ordering::Relaxed);
    }

    /// Returns why the drive's orphan sweep is held; `None` if it is not, or if the drive is gone.
    pub fn held_sweep(&self) -> Option<Mismatch> {
        self.sweep_hold.cause().filter(|_| !self.is_gone())
    }

    /// Whether the drive has not been verified since it was opened, or since it last lost a file.
    pub fn needs_inventory(&self) -> bool {
        self.verified_losses.load(Ordering::Relaxed) != self.disk.lost_files()
    }
}

/// The drives of this node.
#[derive(Debug)]
pub struct NodeDrives {
    /// This node's number.
    pub node: u16,
    /// The disk of the data directory, which holds the metadata.
    pub system: Arc<Disk>,
    /// The shards that peers have stored here and that no applied command references yet.
    pub arrivals: Arrivals,
    /// The shards that reads found missing or corrupt.
    pub suspects: Suspects,
    /// The drives of any node on which a write has just failed.
    pub recent_errors: RecentErrors,
    block_cache: OnceLock<Arc<BlockCache>>,
    /// The memory that the index may take before the cache of blocks has to shrink, bytes.
    index_allowance: AtomicU64,
    slots: Box<[OnceLock<NodeDrive>]>,
    /// The number of slots that are filled.
    filled: AtomicUsize,
    /// Whether the stores may write summaries of their log segments; see [`NodeDrives::allow_summaries`].
    pub(crate) allows_summaries: Arc<AtomicBool>,
    /// Why a store in the data directory could not be opened. The node cannot run without that disk.
    pub(crate) system_error: OnceLock<Error>,
    /// The number of slots that were filled at startup.
    initial: usize,
    cores: usize,
    keeps_headroom: AtomicBool,
    /// Whether the cluster accepts no more metadata; see [`NodeDrives::is_metadata_full`].
    is_metadata_full: AtomicBool,
    /// The number of segment files that all drives together keep open.
    open_files_limit: AtomicUsize,
}

impl NodeDrives {
    /// Describes the drives of a node with this many cores.
    pub fn new(
        node: u16,
        cores: usize,
        system: Arc<Disk>,
        drives: Vec<DriveConfig>,
    ) -> Arc<NodeDrives> {
        let node_drives = NodeDrives {
            node,
            system,
            arrivals: Arrivals::default(),
            suspects: Suspects::default(),
            recent_errors: RecentErrors::default(),
            block_cache: OnceLock::new(),
            index_allowance: AtomicU64::new(0),
            slots: (0..drives.len() + DRIVE_SLOTS)
                .map(|_| OnceLock::new())
                .collect(),
            filled: AtomicUsize::new(0),
            allows_summaries: Arc::default(),
            system_error: OnceLock::new(),
            initial: drives.len(),
            cores,
            keeps_headroom: AtomicBool::new(false),
            is_metadata_full: AtomicBool::new(false),
            open_files_limit: AtomicUsize::new(DEFAULT_OPEN_FILES),
        };

        for config in drives {
            if let Some(slot) = node_drives.fill_slot(config) {
                node_drives.make_current(slot);
            }
        }
        Arc::new(node_drives)
    }

    /// Puts a drive into the next free slot and returns that slot; `None` if all slots are used. Lookups do not find
    /// the drive until [`NodeDrives::make_current`] is called. Only one core may call this.
    pub(crate) fn fill_slot(&self, config: DriveConfig) -> Option<usize> {
        let slot = self.filled.load(Ordering::Acquire);
        let first_store = (0..slot).map(|earlier| self.in_slot(earlier).stores).sum();
        let stores = usize::from(config.stores.max(1));

        self.slots.get(slot)?.get_or_init(|| NodeDrive {
            id: DriveId::new(self.node, config.number),
            disk: config.disk,
            stores,
            open_files: Arc::default(),
            sweep_hold: SweepHold::default(),
            first_store,
            verified_losses: AtomicU64::new(u64::MAX),
            is_current: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            unopened_stores: AtomicUsize::new(stores),
        });

        self.filled.store(slot + 1, Ordering::Release);
        Some(slot)
    }

    /// Checks that another drive can be opened.
    ///
    /// # Errors
    /// Returns [`Error::Busy`] if all slots are used.
    pub fn check_free_slot(&self) -> Result<()> {
        if self.filled.load(Ordering::Acquire) < self.slots.len() {
            Ok(())
        } else {
            Err(NO_FREE_SLOT)
        }
    }

    /// Makes lookups of a drive find this slot instead of an earlier one.
    pub(crate) fn make_current(&self, slot: usize) {
        let earlier = self.slot_of(self.in_slot(slot).id);
        self.in_slot(slot).is_current.store(true, Ordering::Release);
        if let Some(earlier) = earlier {
            self.forget(earlier);
        }
        self.divide_open_files();
    }

    /// Returns the node's cache of blocks. The first call decides its size.
    pub(crate) fn block_cache(&self, bytes_per_core: usize) -> Arc<BlockCache> {
        let create = || Arc::new(BlockCache::new(self.cores * bytes_per_core));
        self.block_cache.get_or_init(create).clone()
    }

    /// Sets the memory that the index may take before the cache of blocks has to shrink, bytes.
    pub fn set_index_allowance(&self, bytes: u64) {
        self.index_allowance.store(bytes, Ordering::Relaxed);
    }

    /// Returns the memory that the indexes of all drives take, bytes.
    pub fn index_bytes(&self) -> u64 {
        self.all().map(|drive| drive.disk.usage().index_bytes).sum()
    }

    /// Returns the most memory that the index can take within the node's budget, in bytes: its allowance plus the whole
    /// block cache. The limit is not enforced, so the index can grow beyond it.
    pub fn index_limit_bytes(&self) -> u64 {
        let cache_bytes = self.block_cache.get().map_or(0, |cache| cache.full_bytes());
        let allowance = self.index_allowance.load(Ordering::Relaxed);
        allowance.saturating_add(cache_bytes)
    }

    /// Periodically shrinks the block cache by the amount by which the index exceeds its allowance.
    async fn make_room_for_index(self: Arc<Self>) {
        loop {
            sleep(CACHE_RESIZE_INTERVAL).await;
            let allowance = self.index_allowance.load(Ordering::Relaxed);
            let excess = self.index_bytes().saturating_sub(allowance);
            if let Some(cache) = self.block_cache.get() {
                cache.shrink_by(excess).await;
            }
        }
    }

    /// Sets the number of segment files that all drives together keep open.
    pub fn set_open_files_limit(&self, limit: usize) {
        self.open_files_limit.store(limit, Ordering::Relaxed);
        self.divide_open_files();
    }

    /// Gives each drive an equal share of the open files.
    fn divide_open_files(&self) {
        let share = self.open_files_limit.load(Ordering::Relaxed) / self.all().count().max(1);
        for drive in self.all() {
            drive.open_files.set_limit(share.max(MIN_OPEN_FILES));
        }
    }

    /// Hides this slot from lookups.
    pub(crate) fn forget(&self, slot: usize) {
        self.in_slot(slot)
            .is_current
            .store(false, Ordering::Release);
    }

    /// Describes a node whose only drive is its data directory, with one store per core.
    pub fn single(node: u16, cores: usize, disk: Arc<Disk>) -> Arc<NodeDrives> {
        let drive = DriveConfig {
            number: 0,
            disk: disk.clone(),
            stores: cores as u16,
        };
        NodeDrives::new(node, cores, disk, vec![drive])
    }

    /// All drives, including the missing ones.
    pub fn all(&self) -> impl Iterator<Item = &NodeDrive> {
        self.current_slots().map(|slot| self.in_slot(slot))
    }

    /// Waits until no drive is opening, but no longer than `limit`.
    ///
    /// # Errors
    /// Fails if the stores in the data directory cannot be opened. Any other drive that fails to open is only marked as
    /// missing.
    pub async fn wait_until_open(&self, limit: Duration) -> Result<()> {
        let began = now();
        while self.all().any(NodeDrive::is_opening) && began.elapsed() < limit {
            if let Some(error) = self.system_error.get() {
                return Err(error.clone());
            }
            sleep(OPENING_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns a drive of this node.
    pub fn get(&self, id: DriveId) -> Option<&NodeDrive> {
        self.slot_of(id).map(|slot| self.in_slot(slot))
    }

    /// Returns the slots of all drives in ascending order. A slot that is being replaced comes before its successor, so
    /// a concurrent iteration always sees at least one of the two.
    pub(crate) fn current_slots(&self) -> impl Iterator<Item = usize> {
        let filled = self.slots.iter().map_while(OnceLock::get).enumerate();
        filled
            .filter(|(_, drive)| drive.is_current.load(Ordering::Acquire))
            .map(|(slot, _)| slot)
    }

    pub(crate) fn slot_of(&self, id: DriveId) -> Option<usize> {
        // Most lookups are for drives of other nodes.
        if id.node() != self.node {
            return None;
        }
        self.current_slots()
            .find(|slot| self.in_slot(*slot).id == id)
    }

    pub(crate) fn in_slot(&self, slot: usize) -> &NodeDrive {
        self.slots[slot]
            .get()
            .unwrap_or_else(|| unreachable!("slot {slot} is not filled"))
    }

    /// The number of slots, filled or not.
    pub(crate) fn slot_count(&self) -> usize {
        self.slots.len()
    }

    /// The number of slots that were filled at startup.
    pub(crate) fn initial_slot_count(&self) -> usize {
        self.initial
    }

    /// The core that owns a store of a drive.
    pub fn core_of(&self, drive: &NodeDrive, store: usize) -> usize {
        owning_core(drive.first_store + store, self.cores)
    }

    /// Forgets the [`Arrivals`] whose writes have ended, and requests an inventory of their drives instead.
    ///
    /// Call it when the metadata was replaced without applying each command, as by a Raft snapshot. An arrival is
    /// normally removed when the command that refers to it is applied. The new metadata may refer to any of these
    /// shards, so their presence in the list no longer shows that they are orphans.
    pub fn leave_arrivals_to_inventory(&self) {
        for shard in self.arrivals.older_than(Duration::ZERO) {
            self.arrivals.remove(shard.drive, shard.data_id);
            if let Some(drive) = self.get(shard.drive) {
                drive.disk.note_orphans();
            }
        }
    }

    /// Lets the stores write [summaries](crate::format::LogSummary) of their log segments. Call it once no node can run
    /// version 0.3 any more.
    pub fn allow_summaries(&self) {
        self.allows_summaries.store(true, Ordering::Relaxed);
    }

    /// Sets whether client writes must leave the [`repair_headroom`] of each drive free. A cluster with a single drive
    /// needs no headroom.
    pub(crate) fn set_keeps_headroom(&self, keeps_headroom: bool) {
        self.keeps_headroom.store(keeps_headroom, Ordering::Relaxed);
    }

    /// Sets the space that new objects must leave free on the disk of the data directory, for a checkpoint and for a
    /// merge of the metadata store. This is in addition to [`Disk::metadata_reserve_bytes`].
    pub fn set_metadata_room_bytes(&self, bytes: u64) {
        self.system.metadata_room.store(bytes, Ordering::Relaxed);
    }

    /// Whether the cluster accepts no more metadata, according to the last call of
    /// [`ClusterView::check_metadata_space`].
    ///
    /// [`ClusterView::check_metadata_space`]: crate::shard::ClusterView::check_metadata_space
    pub fn is_metadata_full(&self) -> bool {
        self.is_metadata_full.load(Ordering::Relaxed)
    }

    pub(crate) fn set_metadata_full(&self, is_full: bool) {
        self.is_metadata_full.store(is_full, Ordering::Relaxed);
    }

    /// Returns the most bytes of new objects that a drive can take without crowding out the metadata. If the data
    /// directory is too full, this is 0 for every drive. Otherwise only the drive that is the data directory has a
    /// limit.
    pub(crate) fn room_beside_metadata(&self, drive: &NodeDrive) -> u64 {
        match self.system.bytes_above_metadata_reserve() {
            0 => 0,
            spare if Arc::ptr_eq(&drive.disk, &self.system) => {
                spare.saturating_add(drive.disk.usage().reusable_bytes)
            }
            _ => u64::MAX,
        }
    }

    /// Returns the status of one of the drives.
    pub fn status(&self, drive: &NodeDrive) -> DriveStatus {
        let disk = &drive.disk;
        let keeps_headroom = self.keeps_headroom.load(Ordering::Relaxed);
        let headroom = if keeps_headroom {
            repair_headroom(disk.total_bytes())
        } else {
            0
        };
        let room = disk
            .room_bytes()
            .saturating_sub(headroom)
            .min(self.room_beside_metadata(drive));

        DriveStatus {
            fault: drive.fault().or(self.system.fault()),
            is_full: room < LEAST_ROOM_BYTES,
            has_repair_room: disk.room_bytes() >= LEAST_ROOM_BYTES,
            room_bytes: Some(room),
            repair_room_bytes: Some(disk.room_bytes()),
            is_verified: !disk.is_rescuing() && !drive.needs_inventory(),
            is_opening: drive.is_opening(),
            is_slow: disk.is_slow(),
            is_unstable: disk.is_unstable(),
            is_corrupting: disk.is_corrupting(),
            may_be_hdd: !disk.is_solid_state(),
            lacks_metadata_space: self.system.lacks_metadata_space(),
        }
    }

    /// Returns the status of all drives, encoded for the reply to a peer's ping; see [`status`].
    pub(crate) fn report(&self) -> Vec<u8> {
        let mut report = Vec::new();
        for drive in self.all() {
            self.status(drive).append_to(&mut report, drive.id.number());
        }
        report
    }

    /// Returns the number of suspect shards on working drives. Suspects on the other drives are verified later.
    pub fn suspects_waiting(&self) -> usize {
        let working = self.all().filter(|drive| drive.is_working());
        working
            .map(|drive| self.suspects.waiting_on(drive.id))
            .sum()
    }

    /// Monitors the data directory, all drives and the memory of their indexes for as long as this core runs. Call it
    /// on one core.
    pub fn start_monitors(self: &Arc<Self>) {
        spawn(self.clone().make_room_for_index());
        self.system.start_monitor(&self.system);
        for drive in self.all() {
            if !Arc::ptr_eq(&drive.disk, &self.system) {
                drive.disk.start_monitor(&self.system);
            }
        }
    }
}
