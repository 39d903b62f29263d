//! Accounting of the free space of a file system, shared by all cores whose files grow on it.
//!
//! A writer *claims* space before it grows a file. A claim is granted only if it leaves the requested *reserve* free,
//! however many files grow concurrently. The file system's own count of free bytes does not include growth in progress;
//! the claims do.
//!
//! Asking a file system for its free space can hang, so the query runs on the drive's threads, and
//! all other code uses the last result.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crossbeam::atomic::AtomicCell;

use super::health::DiskHealth;
use crate::io::{FileSystemSize, Instant, Isolation, isolate, measure_file_system, now};
use crate::limits::{
    DISK_TIMEOUT, FIRST_GROWTH_BYTES, GROWTH_DIVISOR, MIN_RESERVE_BYTES, OPENING_STEP_TIMEOUT,
    RESERVE_BYTES, RESERVE_DIVISOR,
};
use crate::placement::layout::DriveClass;

/// Returns the free bytes that new data must leave for deletes and metadata on a file system of this size. A
/// `total_bytes` of 0 means that the size is unknown.
pub fn reserve_for(total_bytes: u64) -> u64 {
    if total_bytes == 0 {
        return RESERVE_BYTES;
    }
    (total_bytes / RESERVE_DIVISOR).clamp(MIN_RESERVE_BYTES, RESERVE_BYTES)
}

/// The disk space used inside the files of stores, and the memory of their indexes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreUsage {
    /// The space that the shards take, with their headers, checksums and padding, bytes.
    pub live_bytes: u64,
    /// The space that is allocated on the disk and free for new extents, bytes.
    pub reusable_bytes: u64,
    /// The memory of the index, including the bookkeeping for segments and extents, bytes.
    pub index_bytes: u64,
}

/// The free space, claims and health of one file system.
#[derive(Debug)]
pub struct Disk {
    path: PathBuf,
    /// Bytes that files are about to grow by.
    claimed: AtomicU64,
    /// The free bytes at the last measurement; `u64::MAX` before the first, and if it failed.
    free: AtomicU64,
    total: AtomicU64,
    /// The bytes that new objects must leave for a checkpoint of the metadata and for a merge of its store.
    pub(super) metadata_room: AtomicU64,
    /// The sums of [`StoreUsage`].
    live: AtomicU64,
    reusable: AtomicU64,
    index: AtomicU64,
    /// How often a failed write or delete may have left an orphan.
    orphan_events: AtomicU64,
    /// How often a store has abandoned a segment file that was removed or replaced.
    lost_files: AtomicU64,
    /// The number of log segments whose files were removed while open, and whose records have not been copied yet. That
    /// copying is called a *rescue*.
    rescues: AtomicU64,
    /// The number of log segments that the stores found when they opened, and how many of those they have replayed.
    logs_found: AtomicU64,
    logs_replayed: AtomicU64,
    /// The [`Instant`] after which opening the stores is overdue; `u64::MAX` until they begin to open.
    opening_deadline: AtomicU64,
    /// The class that an operator has given the disk.
    pub(super) declared_class: AtomicCell<Option<DriveClass>>,
    pub(super) health: DiskHealth,
    _threads: Isolation,
}

/// Bytes that a file is about to grow by. [`Claim::settle`] it once the file has grown or has failed to grow.
#[derive(Debug)]
pub struct Claim {
    disk: Arc<Disk>,
    bytes: u64,
}

impl Disk {
    /// Creates the accounting for the file system that holds `path`, and gives that directory threads of its own. All
    /// writers in it must share one instance.
    pub fn new(path: impl Into<PathBuf>) -> Arc<Disk> {
        let path = path.into();
        Arc::new(Disk {
            _threads: isolate(&path),
            path,
            claimed: AtomicU64::new(0),
            free: AtomicU64::new(u64::MAX),
            total: AtomicU64::new(0),
            metadata_room: AtomicU64::new(0),
            live: AtomicU64::new(0),
            reusable: AtomicU64::new(0),
            index: AtomicU64::new(0),
            orphan_events: AtomicU64::new(0),
            lost_files: AtomicU64::new(0),
            rescues: AtomicU64::new(0),
            logs_found: AtomicU64::new(0),
            logs_replayed: AtomicU64::new(0),
            opening_deadline: AtomicU64::new(u64::MAX),
            declared_class: AtomicCell::new(None),
            health: DiskHealth::default(),
        })
    }

    /// Returns a directory on the file system.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the failure of one disk is known to harm both file systems.
    pub fn shares_disk_with(&self, other: &Disk) -> bool {
        let (Some(own), Some(other)) = (self.device(), other.device()) else {
            return false;
        };
        own.disks.iter().any(|disk| other.disks.contains(disk))
    }

    /// Claims `bytes`. Returns `None` if that would leave fewer than `reserve` bytes free.
    pub async fn claim(self: &Arc<Disk>, bytes: u64, reserve: u64) -> Option<Claim> {
        let needed_bytes = |already_claimed: u64| {
            already_claimed
                .saturating_add(bytes)
                .saturating_add(reserve)
        };

        // Check before claiming. A claim that does not fit must not be counted even briefly, because concurrent smaller
        // claims that do fit would be rejected.
        if self.measure().await < needed_bytes(self.claimed.load(Ordering::Acquire)) {
            return None;
        }

        let already_claimed = self.claimed.fetch_add(bytes, Ordering::AcqRel);
        let claim = Claim {
            disk: self.clone(),
            bytes,
        };

        // Measure again after claiming. Another writer may have grown its file and released its claim since the first
        // measurement. Its bytes are then neither in `already_claimed` nor in that measurement.
        (self.measure().await >= needed_bytes(already_claimed)).then_some(claim)
    }

    /// Returns the bytes that are free and not claimed, according to the last measurement. The monitor measures every
    /// second.
    pub fn unclaimed_bytes(&self) -> u64 {
        self.free
            .load(Ordering::Relaxed)
            .saturating_sub(self.claimed.load(Ordering::Relaxed))
    }

    /// Returns the free bytes at the last measurement; `None` before the first, and if it failed.
    pub fn free_bytes(&self) -> Option<u64> {
        let free = self.free.load(Ordering::Relaxed);
        (free != u64::MAX).then_some(free)
    }

    /// Asks the file system for its free bytes, and returns them; `u64::MAX` if the query fails.
    pub async fn measure(&self) -> u64 {
        self.measure_size()
            .await
            .map_or(u64::MAX, |size| size.free_bytes)
    }

    /// Like [`Disk::measure`], but returns the whole result; `None` if the query fails.
    pub(super) async fn measure_size(&self) -> Option<FileSystemSize> {
        let size = measure_file_system(&self.path).await.ok();
        self.total
            .store(size.map_or(0, |size| size.total_bytes), Ordering::Relaxed);
        // If the query fails, allow writes: they fail anyway if the disk is full, and the probe reports a fault.
        self.free.store(
            size.map_or(u64::MAX, |size| size.free_bytes),
            Ordering::Relaxed,
        );
        size
    }

    /// Returns the size of the file system at the last measurement, bytes; 0 before the first.
    pub fn total_bytes(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    /// Returns the free bytes that new data leaves for deletes and metadata, by the last measurement.
    pub fn reserve_bytes(&self) -> u64 {
        reserve_for(self.total_bytes())
    }

    /// Returns the part of the reserve that is kept for metadata, bytes. Even the new log segments that deletes need
    /// must leave it free.
    pub fn metadata_reserve_bytes(&self) -> u64 {
        self.reserve_bytes() / 2
    }

    /// Returns the part of the metadata reserve that the Raft log must leave free for the metadata store, bytes.
    pub fn metadata_store_reserve_bytes(&self) -> u64 {
        self.metadata_reserve_bytes() / 2
    }

    /// Returns the most that a file should grow ahead of its use, bytes: a power of two that suits the size of the file
    /// system.
    pub fn max_growth_bytes(&self) -> u64 {
        let share = match self.total_bytes() {
            0 => u64::MAX,
            total_bytes => total_bytes / GROWTH_DIVISOR,
        };
        1 << share.max(FIRST_GROWTH_BYTES).ilog2()
    }

    /// Returns the sum of what the stores on the disk have last published.
    pub fn usage(&self) -> StoreUsage {
        StoreUsage {
            live_bytes: self.live.load(Ordering::Relaxed),
            reusable_bytes: self.reusable.load(Ordering::Relaxed),
            index_bytes: self.index.load(Ordering::Relaxed),
        }
    }

    /// Replaces a store's previously published usage, `old`, with `new`.
    pub(crate) fn replace_usage(&self, old: StoreUsage, new: StoreUsage) {
        // Additions wrap, so this also subtracts.
        self.live.fetch_add(
            new.live_bytes.wrapping_sub(old.live_bytes),
            Ordering::Relaxed,
        );
        self.reusable.fetch_add(
            new.reusable_bytes.wrapping_sub(old.reusable_bytes),
            Ordering::Relaxed,
        );
        self.index.fetch_add(
            new.index_bytes.wrapping_sub(old.index_bytes),
            Ordering::Relaxed,
        );
    }

    /// Returns how many bytes of new shards fit without using the reserve for deletes and metadata. Claims are not
    /// subtracted, because the growth in progress is also for new shards.
    pub fn room_bytes(&self) -> u64 {
        let free = self.free.load(Ordering::Relaxed);
        free.saturating_sub(self.reserve_bytes())
            .saturating_add(self.reusable.load(Ordering::Relaxed))
    }

    /// For the disk of the data directory: returns the free bytes beyond what the Raft log, the metadata store and a
    /// checkpoint need to keep processing deletes.
    pub(super) fn bytes_above_metadata_reserve(&self) -> u64 {
        let free = self.free.load(Ordering::Relaxed);
        free.saturating_sub(self.metadata_reserve_bytes())
            .saturating_sub(self.metadata_room.load(Ordering::Relaxed))
    }

    /// For the disk of the data directory: returns the free bytes below which the node refuses new objects.
    pub fn data_dir_reserve_bytes(&self) -> u64 {
        let room_bytes = self.metadata_room.load(Ordering::Relaxed);
        self.reserve_bytes()
            .max(self.metadata_reserve_bytes() + room_bytes)
    }

    /// For the disk of the data directory: whether it is too full for the metadata of new objects.
    pub fn lacks_metadata_space(&self) -> bool {
        self.bytes_above_metadata_reserve() == 0
    }

    /// For the disk of the data directory: whether the node should free any space that its metadata can do without,
    /// before it has to reject new objects. The margin is enough for the writes during one paced checkpoint.
    pub fn is_near_metadata_reserve(&self) -> bool {
        self.bytes_above_metadata_reserve() < self.metadata_room.load(Ordering::Relaxed) / 2
    }

    /// Overrides the class that the kernel reports for the disk. `None` removes the override.
    pub fn declare_class(&self, class: Option<DriveClass>) {
        self.declared_class.store(class);
    }

    /// Records that a store has to replay this many log segments before it is open.
    pub(crate) fn note_logs_found(&self, count: usize) {
        self.logs_found.fetch_add(count as u64, Ordering::Relaxed);
    }

    pub(crate) fn note_log_replayed(&self) {
        self.logs_replayed.fetch_add(1, Ordering::Relaxed);
        self.note_opening_step();
    }

    /// Records that a store has begun to open, or has finished a step such as one file.
    ///
    /// Each step extends the deadline by [`OPENING_STEP_TIMEOUT`], to at most [`DISK_TIMEOUT`] from now. This detects
    /// both a stall and very slow progress. A deadline that has passed is never extended.
    pub(crate) fn note_opening_step(&self) {
        if self.is_past_opening_deadline() {
            return;
        }

        let latest = now() + DISK_TIMEOUT;
        let extend = |deadline| latest.min(Instant(deadline) + OPENING_STEP_TIMEOUT).0;
        self.opening_deadline
            .update(Ordering::Relaxed, Ordering::Relaxed, extend);
    }

    pub(super) fn is_past_opening_deadline(&self) -> bool {
        now() > Instant(self.opening_deadline.load(Ordering::Relaxed))
    }

    /// Returns how much of the index the stores have loaded, percent.
    pub fn opened_percent(&self) -> u32 {
        let replayed = self.logs_replayed.load(Ordering::Relaxed);
        let found = self.logs_found.load(Ordering::Relaxed);
        (replayed * 100 / found.max(1)).min(100) as u32
    }

    /// Records that the disk may hold an orphan: a shard that no record will ever reference.
    pub fn note_orphans(&self) {
        self.orphan_events.fetch_add(1, Ordering::AcqRel);
    }

    /// Records that shards may have been lost with a segment file. The drive is unverified until its next inventory.
    pub(crate) fn note_lost_file(&self) {
        // This makes the inventory also track the shards whose writes are not committed yet.
        self.note_orphans();
        self.lost_files.fetch_add(1, Ordering::AcqRel);
    }

    /// How often a segment file was abandoned because it had been removed or replaced.
    pub fn lost_files(&self) -> u64 {
        self.lost_files.load(Ordering::Acquire)
    }

    /// Records that a restart would lose the records of a removed log segment, until [`Disk::end_rescue`] is called.
    pub(crate) fn begin_rescue(&self) {
        self.rescues.fetch_add(1, Ordering::AcqRel);
    }

    pub(crate) fn end_rescue(&self) {
        self.rescues.fetch_sub(1, Ordering::AcqRel);
    }

    /// Whether some records exist only in a log segment whose file has been removed but is still open.
    pub fn is_rescuing(&self) -> bool {
        self.rescues.load(Ordering::Acquire) > 0
    }

    /// How often [`Disk::note_orphans`] was called.
    pub fn orphan_events(&self) -> u64 {
        self.orphan_events.load(Ordering::Acquire)
    }
}

impl Claim {
    /// Measures the free space again, so that it reflects the growth, and then releases the claim.
    pub async fn settle(self) {
        self.disk.measure().await;
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.disk.claimed.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;
    use crate::drives::{DriveConfig, NodeDrives};

    #[test]
    fn new_objects_leave_room_for_the_metadata_and_a_checkpoint() {
        const GIB: u64 = 1 << 30;
        let system = Disk::new("data");
        system
            .free
            .store(system.metadata_reserve_bytes() + 3 * GIB, Ordering::Relaxed);
        let other = Disk::new("drive");
        other.free.store(RESERVE_BYTES + 9 * GIB, Ordering::Relaxed);
        let configs = (0..)
            .zip([system.clone(), other])
            .map(|(number, disk)| DriveConfig {
                number,
                disk,
                stores: 1,
            });
        let drives = NodeDrives::new(1, 1, system, configs.collect());
        for (checkpoint, rooms) in [(2 * GIB, [GIB, 9 * GIB]), (3 * GIB, [0, 0])] {
            drives.set_metadata_room_bytes(checkpoint);
            assert!(drives.system.data_dir_reserve_bytes() > checkpoint);
            for (drive, room) in drives.all().zip(rooms) {
                let status = drives.status(drive);
                assert_eq!(status.room_bytes, Some(room));
                assert_eq!(status.is_full, room == 0);
                assert!(status.has_repair_room);
            }
        }
    }

    #[test]
    fn the_reserve_and_the_steps_of_growth_shrink_with_the_file_system() {
        let disk = Disk::new("drive");
        for (total_mib, reserve_mib, growth_mib) in [(24, 16, 1), (192, 64, 2), (4096, 256, 64)] {
            disk.total.store(total_mib << 20, Ordering::Relaxed);
            assert_eq!(disk.reserve_bytes(), reserve_mib << 20);
            assert_eq!(disk.max_growth_bytes(), growth_mib << 20);
        }
    }

    #[test]
    fn claims_of_all_cores_together_leave_the_reserve() {
        let directory =
            tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).expect("temporary directory");
        let space = Disk::new(directory.path());
        let free = block_on(space.measure());
        // Other processes use the disk too, so the claims are orders of magnitude larger than their likely usage.
        let step = free / 16;
        let reserve = free / 2;
        let claims: Vec<_> = std::thread::scope(|threads| {
            let cores: Vec<_> = (0..12)
                .map(|_| threads.spawn(|| block_on(space.claim(step, reserve))))
                .collect();
            cores
                .into_iter()
                .filter_map(|core| core.join().expect("ran"))
                .collect()
        });
        assert!(
            (6..=8).contains(&claims.len()),
            "{} of 8 claims fit",
            claims.len()
        );
        assert!(space.unclaimed_bytes() < reserve + 3 * step);
        assert!(
            block_on(space.claim(step, reserve / 4)).is_some(),
            "a smaller reserve leaves room for more claims"
        );
        drop(claims);
        assert!(
            block_on(space.claim(step, reserve)).is_some(),
            "a dropped claim frees its bytes"
        );
    }

    /// Regression: claims were counted before they were refused. On a nearly full disk, one core's claim for a whole
    /// segment made the much smaller claim of another core fail.
    #[test]
    fn a_claim_that_is_too_large_does_not_get_others_refused() {
        let directory =
            tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).expect("temporary directory");
        let space = Disk::new(directory.path());
        let free = block_on(space.measure());
        let done = std::sync::atomic::AtomicBool::new(false);
        let fitted = std::thread::scope(|threads| {
            threads.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    assert!(block_on(space.claim(free, free / 2)).is_none());
                }
            });
            let fitted = (0..5000)
                .filter(|_| block_on(space.claim(1, free / 2)).is_some())
                .count();
            done.store(true, Ordering::Relaxed);
            fitted
        });
        assert_eq!(fitted, 5000);
    }
}
