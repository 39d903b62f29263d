//! Detects when a disk hangs, fails, becomes slow or corrupts data, and when it recovers.
//!
//! Operations are reported with [`Disk::track`]. A periodic *probe* writes a test file, so that an idle disk is checked
//! too. Once a second, the monitor passes the counts to the [`detector`]. A long queue alone does not make a disk hung:
//! an operation counts as stuck only if no synced write completes, or if later probes overtake it.
//!
//! A failed probe proves a fault, but a successful probe does not prove that the segment files can be written. A disk
//! whose segment writes have failed must therefore pass a *trial*, which is a real write in each of its stores.
//!
//! A drive's *marker* is the file that identifies it. Each probe first checks the marker, which reveals a drive that
//! was unmounted or swapped.

mod counters;
mod detector;
mod fault_counts;
mod turns;

use crate::placement::layout::DriveClass;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use counters::{Counters, Counts};
use detector::{Detector, Sample, Verdict};
pub use fault_counts::{FaultCounts, Integrity};
use parking_lot::Mutex;
use turns::{LONGEST_PAUSE, Turns};

use super::Disk;
use crate::breaker::Probe;
use crate::buf::Buf;
use crate::io::{ALIGNMENT, File, Instant, now, sleep, spawn_urgent, sync_dir};

const TICK: Duration = Duration::from_secs(1);
/// The file on each disk that the probe overwrites.
pub const PROBE_FILE: &str = "probe";
/// The offset in [`PROBE_FILE`] of the probe count, which is followed by its complement.
const COUNT_OFFSET: usize = 8;
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// How long [`Disk::confirm_working`] waits for the next probe.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a disk counts as being read in disk order after a *move* (the copying or rebuilding of a shard) has read it
/// in that way. This exceeds the delay after which moved shards are deleted.
const ORDERED_READ_MEMORY: Duration = Duration::from_secs(5);
/// An operation that is cancelled after this long counts as *abandoned*. That normally means that a read of another
/// shard has answered first.
const ABANDONED_AFTER: Duration = Duration::from_millis(900);
/// After an operation is abandoned, reads prefer other drives for this long.
const CONGESTION: Duration = Duration::from_millis(500);
/// A probe is slow if it takes this long, unless the disk is busy.
const SLOW_PROBE: Duration = Duration::from_millis(500);
/// A disk counts as slow after this many slow probes in a row, and recovers after as many fast
/// probes.
const SLOW_PROBES: u32 = 3;
/// A drive counts as missing once this many reads of its marker have returned the wrong contents.
const MARKER_READS: usize = 3;
/// A stall of this many ticks is logged.
const SLOW_TICKS: u32 = 3;
/// An operation is slow if it takes this long.
const SLOW_OPERATION: Duration = Duration::from_secs(1);
/// Each tick with operations contributes one part in this many to the mean latency.
const LATENCY_SMOOTHING: u64 = 4;

/// Why a disk accepts no writes. The numbers are sent to peers and must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum DiskFault {
    /// Writes do not complete.
    Hung = 1,
    /// Writes return errors, as on a read-only file system.
    Failing = 2,
    /// The drive is absent or unmounted, or another drive is at its path. This fault lasts until the drive is opened
    /// again.
    Missing = 3,
}

impl DiskFault {
    /// Returns the one-word name that `status` shows.
    pub fn name(self) -> &'static str {
        match self {
            DiskFault::Hung => "hung",
            DiskFault::Failing => "failing",
            DiskFault::Missing => "missing",
        }
    }

    pub(crate) fn encode(fault: Option<DiskFault>) -> u8 {
        fault.map_or(0, |fault| fault as u8)
    }

    pub(crate) fn decode(number: u8) -> Option<DiskFault> {
        match number {
            0 => None,
            1 => Some(DiskFault::Hung),
            3 => Some(DiskFault::Missing),
            _ => Some(DiskFault::Failing),
        }
    }
}

impl fmt::Display for DiskFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DiskFault::Hung => "the disk is hung: writes do not complete",
            DiskFault::Failing => "the disk is failing or read-only: writes return errors",
            DiskFault::Missing => "the drive is missing, unmounted or swapped",
        })
    }
}

/// The origin of an operation. Sources are evaluated separately, so that progress in one does not hide a fault in
/// another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoSource {
    /// The writes to the segments of all cores.
    Segments,
    /// The Raft log.
    RaftLog,
    /// The monitor's probe.
    Probe,
    /// The Raft apply thread, which reads and writes the metadata store.
    Metadata,
    /// The reads of shards for clients.
    Reads,
    /// The reads of shards for the scrub, repair, drains and rebalancing. They take turns with the other sources.
    Background,
}

const SOURCES: usize = 6;

/// The block device of a disk, as far as the system reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Device {
    /// The device's name, such as `sdb1`.
    pub name: Option<String>,
    /// The serial number of the hardware.
    pub serial: Option<String>,
    /// Identifies the file system, even across nodes that share it; 0 if unknown.
    pub file_system_id: u64,
    /// The device numbers of the whole disks that hold the file system.
    pub disks: Vec<u64>,
    /// `Hdd` if any of the disks is a hard drive, and `Ssd` if all are SSDs.
    pub class: Option<DriveClass>,
}

/// The progress of a trial.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Trial {
    #[default]
    None,
    Due,
    Ended(Probe),
}

/// The shared state of one disk.
#[derive(Debug, Default)]
pub(super) struct DiskHealth {
    sources: [Counters; SOURCES],
    fault: AtomicU8,
    has_slow_probes: AtomicBool,
    has_slow_writes: AtomicBool,
    /// Whether the disk's queue explains why its operations take long ([`Verdict::is_busy`]).
    is_busy: AtomicBool,
    is_unstable: AtomicBool,
    /// Caches part of [`FaultCounts::integrity`], so that the placement of each write needs no lock.
    is_corrupting: AtomicBool,
    fault_counts: Mutex<FaultCounts>,
    trial: Mutex<Trial>,
    turns: Mutex<Turns>,
    /// When a move last read small shards in disk order.
    ordered_read_at: Mutex<Option<Instant>>,
    device: OnceLock<Device>,
    /// Whether the monitor has been asked to stop.
    is_stopped: AtomicBool,
    /// Whether the probe task is still running.
    is_probing: AtomicBool,
    /// Why the drive is missing.
    missing: OnceLock<String>,
    /// Why the missing drive could not be reopened when it last reappeared.
    refusal: Mutex<Option<String>>,
    /// The file that identifies the drive, and its contents.
    marker: OnceLock<(PathBuf, Vec<u8>)>,
    /// The directories of the drive's stores.
    stores: OnceLock<Vec<PathBuf>>,
    /// The last probe count that is durable on this disk.
    probe_count: AtomicU64,
    /// The [`Instant`] at which the last fault-free probe began.
    good_probe_began: AtomicU64,
    /// The [`Instant`] until which the disk is [congested](Disk::is_congested); 0 if it never was.
    congested_until: AtomicU64,
}

/// Returns the probe count in the contents of a [`PROBE_FILE`]; `None` if it has none or is corrupt.
///
/// The data directory counts its probes, and the other drives record its last durable count. So if a drive has a higher
/// count than the data directory, the data directory was replaced by an older copy.
pub fn probe_count(file: &[u8]) -> Option<u64> {
    let (count, rest) = file.get(COUNT_OFFSET..)?.split_first_chunk()?;
    let count = u64::from_le_bytes(*count);
    let is_intact = rest.starts_with(&(!count).to_le_bytes());
    is_intact.then_some(count)
}

/// Returns the contents of a [`PROBE_FILE`] with this count.
pub fn probe_page(count: u64) -> Buf {
    let mut page = Buf::with_capacity(ALIGNMENT);
    for word in [0, count, !count] {
        page.extend_from_slice(&word.to_le_bytes());
    }
    page.extend_from_slice(&[0; ALIGNMENT][page.len()..]);
    page
}

/// Counts an operation as in flight until dropped.
struct InFlight<'a> {
    congested_until: &'a AtomicU64,
    counters: &'a Counts,
    /// The counter to increment on drop; `None` if the operation was cancelled.
    result: Option<&'a AtomicU64>,
    began: Instant,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        if let Some(count) = self.result {
            let took = self.began.elapsed();
            self.counters
                .micros
                .fetch_add(took.as_micros() as u64, Relaxed);
            if took >= SLOW_OPERATION {
                self.counters.slow.fetch_add(1, Relaxed);
            }
            count.fetch_add(1, Relaxed);
        } else if self.began.elapsed() >= ABANDONED_AFTER {
            self.counters.abandoned.fetch_add(1, Relaxed);
            self.congested_until.store((now() + CONGESTION).0, Relaxed);
        }

        self.counters.in_flight.fetch_sub(1, Relaxed);
    }
}

/// Counts a background read as in flight until dropped.
pub(crate) struct BackgroundRead<'a>(&'a DiskHealth);

impl Drop for BackgroundRead<'_> {
    fn drop(&mut self) {
        let begun = |source: IoSource| self.0.sources[source as usize].begun();
        let other_operations = || begun(IoSource::Reads) + begun(IoSource::Segments);
        self.0.turns.lock().end_read(now(), other_operations);
    }
}

impl Disk {
    /// Returns the disk's current fault, or `None` if it is healthy.
    pub fn fault(&self) -> Option<DiskFault> {
        match self.health.missing.get() {
            Some(_) => Some(DiskFault::Missing),
            None => DiskFault::decode(self.health.fault.load(Relaxed)),
        }
    }

    /// Whether the last probes, or all recent writes, were slow.
    pub fn is_slow(&self) -> bool {
        self.health.has_slow_probes.load(Relaxed) || self.health.has_slow_writes.load(Relaxed)
    }

    /// Whether the disk has hung or failed repeatedly, and has not worked for long enough since to be trusted again.
    pub fn is_unstable(&self) -> bool {
        self.health.is_unstable.load(Relaxed)
    }

    /// Whether the drive's integrity is [`Integrity::Corrupting`].
    pub fn is_corrupting(&self) -> bool {
        self.health.is_corrupting.load(Relaxed)
    }

    /// Returns the mean duration of a source's recent operations; `None` before the first.
    pub fn latency(&self, source: IoSource) -> Option<Duration> {
        let micros = self.health.sources[source as usize]
            .latency_micros
            .load(Relaxed);
        (micros > 0).then(|| Duration::from_micros(micros))
    }

    /// Returns the drive's lifetime fault counts.
    pub fn fault_counts(&self) -> FaultCounts {
        *self.health.fault_counts.lock()
    }

    /// Changes the drive's fault counts, and logs any change of its integrity.
    pub fn update_fault_counts(&self, change: impl FnOnce(&mut FaultCounts)) {
        let mut counts = self.health.fault_counts.lock();
        let before = counts.integrity();
        change(&mut counts);
        let after = counts.integrity();
        self.health
            .is_corrupting
            .store(after == Integrity::Corrupting, Relaxed);
        drop(counts);

        if after == before {
            return;
        }

        let path = self.path().display();
        match after {
            Integrity::Suspect => {
                tracing::error!(%path, "the drive has many corrupt shards and will be scrubbed")
            }
            Integrity::Corrupting => {
                tracing::error!(%path, "writes avoid the drive because it keeps corrupting shards; replace it")
            }
            Integrity::Sound | Integrity::Scarred => {
                tracing::info!(%path, "the drive is not currently suspected of corrupting shards")
            }
        }
    }

    /// Returns the block device; `None` unless it was set.
    pub fn device(&self) -> Option<&Device> {
        self.health.device.get()
    }

    /// Whether the disk is known to need no seeks. Any other disk, such as a virtual one, is treated as a hard drive,
    /// because the I/O order and pace for a hard drive are safe on every disk.
    pub fn is_solid_state(&self) -> bool {
        let detected = self.device().and_then(|device| device.class);
        self.declared_class.load().or(detected) == Some(DriveClass::Ssd)
    }

    /// Whether an operation was just abandoned after a long wait. Such an operation stays in the disk's queue while its
    /// client continues, so the queue would grow without limit if reads kept arriving. Congestion does not count as a
    /// fault.
    pub(crate) fn is_congested(&self) -> bool {
        let until = self.health.congested_until.load(Relaxed);
        until != 0 && now() < Instant(until)
    }

    /// Sets the block device, once.
    pub fn set_device(&self, device: Device) {
        self.health.device.get_or_init(|| device);
    }

    /// Returns whether a trial is due. If so, the caller must run one and call [`Disk::end_trial`].
    pub(crate) fn begin_trial(&self) -> bool {
        let mut trial = self.health.trial.lock();
        let is_due = *trial == Trial::Due;
        if is_due {
            *trial = Trial::None;
        }
        is_due
    }

    /// Records the result of a trial.
    pub(crate) fn end_trial(&self, probe: Probe) {
        *self.health.trial.lock() = Trial::Ended(probe);
    }

    /// Takes the result of a trial that has ended.
    fn take_trial_result(&self) -> Option<Probe> {
        let mut trial = self.health.trial.lock();
        let Trial::Ended(probe) = *trial else {
            return None;
        };
        *trial = Trial::None;
        Some(probe)
    }

    /// Records the duration of a probe. `streak` counts the consecutive probes that contradict the current verdict of
    /// slow or not slow.
    fn note_probe(&self, duration: Duration, streak: &mut u32) {
        let was_slow = self.health.has_slow_probes.load(Relaxed);
        let is_slow = duration >= SLOW_PROBE && !self.health.is_busy.load(Relaxed);
        *streak = if is_slow == was_slow { 0 } else { *streak + 1 };
        if *streak < SLOW_PROBES {
            return;
        }

        *streak = 0;
        self.health.has_slow_probes.store(!was_slow, Relaxed);
        let path = self.path().display();
        if was_slow {
            tracing::info!(%path, "the disk is no longer slow");
        } else {
            let millis = duration.as_millis();
            tracing::warn!(
                %path,
                "the disk is slow (a probe took {millis} ms), so requests prefer other drives"
            );
        }
    }

    /// Whether writes do not complete, even if the drive is also missing.
    pub fn is_hung(&self) -> bool {
        self.health.fault.load(Relaxed) == DiskFault::Hung as u8
    }

    /// Takes the drive out of use until it is opened again with a new `Disk`. The drive's path may no longer lead to
    /// the file system that holds its open files.
    pub fn set_missing(&self, cause: String) {
        let path = self.path().display();
        if self.health.missing.set(cause.clone()).is_ok() {
            tracing::error!(%path, "the node continues without this drive: {cause}");
        }
    }

    /// Why the drive is missing; `None` if it is not.
    pub fn missing_cause(&self) -> Option<&str> {
        self.health.missing.get().map(String::as_str)
    }

    /// Records why a missing drive that is mounted again cannot be reopened.
    pub fn set_refusal(&self, cause: String) {
        *self.health.refusal.lock() = Some(cause);
    }

    /// Returns why the missing drive could not be reopened, as last recorded by [`Disk::set_refusal`].
    pub fn refusal(&self) -> Option<String> {
        self.health.refusal.lock().clone()
    }

    /// Makes the monitor check that the file with this name still has these contents, which must fit in one page.
    pub fn expect_marker(&self, name: &str, contents: Vec<u8>) {
        self.health
            .marker
            .get_or_init(|| (self.path().join(name), contents));
    }

    /// Makes the monitor check that these directories still exist. Writes would not reveal their deletion, because
    /// writes to open files keep succeeding.
    pub fn expect_stores(&self, directories: Vec<PathBuf>) {
        self.health.stores.get_or_init(|| directories);
    }

    /// Sets the [`probe_count`] from which this disk continues. Call it before
    /// [`Disk::start_monitor`].
    pub fn set_probe_count(&self, count: u64) {
        self.health.probe_count.store(count, Relaxed);
    }

    /// Checks now whether the drive's path still leads to the drive. If not, the drive becomes missing.
    pub(crate) async fn is_mounted(&self) -> io::Result<bool> {
        if self.missing_cause().is_none() {
            self.check_marker().await?;
        }
        Ok(self.missing_cause().is_none())
    }

    /// Marks the drive as missing if the directory of a store is gone.
    async fn check_stores(&self) -> io::Result<()> {
        for path in self.health.stores.get().into_iter().flatten() {
            match sync_dir(path).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    self.set_missing(format!("{} was deleted", path.display()))
                }
                result => result?,
            }
        }
        Ok(())
    }

    /// Marks the drive as missing if its marker is gone or has changed.
    async fn check_marker(&self) -> io::Result<()> {
        let Some((path, expected)) = self.health.marker.get() else {
            return Ok(());
        };

        // A single bad read proves nothing.
        for _ in 0..MARKER_READS {
            let file = match File::open(path).await {
                Ok(file) => file,
                Err(error) if is_gone(&error) => {
                    self.set_missing(format!(
                        "{} is gone, so the drive was unmounted or emptied",
                        path.display()
                    ));
                    return Ok(());
                }
                Err(error) => return Err(error),
            };
            let read = file.read_at(0, ALIGNMENT).await;
            file.close().await?;
            if read?[..] == expected[..] {
                return Ok(());
            }
        }

        self.set_missing(format!(
            "{} has changed, so the drive was swapped or overwritten",
            path.display()
        ));
        Ok(())
    }

    /// Runs an operation and counts its result. Running out of space does not count as a fault.
    ///
    /// # Errors
    /// Returns the error of `operation`.
    pub async fn track<T>(
        &self,
        source: IoSource,
        operation: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let mut in_flight = self.begin(source);
        let result = operation.await;

        let Counts {
            succeeded, failed, ..
        } = in_flight.counters;
        in_flight.result = Some(if result.as_ref().is_err_and(is_fault) {
            failed
        } else {
            succeeded
        });
        result
    }

    /// Monitors an operation for a hang until the returned guard is dropped. For operations whose errors are fatal.
    pub fn watch(&self, source: IoSource) -> impl Drop {
        let mut in_flight = self.begin(source);
        in_flight.result = Some(&in_flight.counters.succeeded);
        in_flight
    }

    /// Waits, for at most a second, until a background read may begin. Keep the returned guard until the read has
    /// finished.
    pub(crate) async fn background_turn(&self) -> BackgroundRead<'_> {
        let deadline = now() + LONGEST_PAUSE;
        loop {
            let start = self.health.turns.lock().start;
            let pause = start.min(deadline) - now();
            if pause.is_zero() {
                break;
            }
            sleep(pause).await;
        }

        self.health.turns.lock().begin_read(now());
        BackgroundRead(&self.health)
    }

    /// Records that moves are reading small shards in disk order.
    pub(crate) fn note_ordered_read(&self) {
        *self.health.ordered_read_at.lock() = Some(now());
    }

    /// Whether moves have read shards in disk order within the last [`ORDERED_READ_MEMORY`].
    pub(crate) fn is_read_in_order(&self) -> bool {
        let read_at = *self.health.ordered_read_at.lock();
        read_at.is_some_and(|at| at.elapsed() < ORDERED_READ_MEMORY)
    }

    fn begin(&self, source: IoSource) -> InFlight<'_> {
        let counters = self.health.sources[source as usize].of_this_thread();
        counters.in_flight.fetch_add(1, Relaxed);
        InFlight {
            congested_until: &self.health.congested_until,
            counters,
            result: None,
            began: now(),
        }
    }

    /// Keeps [`Disk::fault`] and the free space current for as long as this core runs. Call it on one core. `system` is
    /// the disk of the data directory, which may be this one.
    pub fn start_monitor(self: &Arc<Disk>, system: &Arc<Disk>) {
        self.health.is_probing.store(true, Relaxed);
        spawn_urgent(self.clone().probe(system.clone()));
        spawn_urgent(self.clone().monitor());
        spawn_urgent(self.clone().keep_measuring());
    }

    /// Stops the monitor of a drive that is closed.
    pub(crate) fn stop_monitor(&self) {
        self.health.is_stopped.store(true, Relaxed);
    }

    /// Waits for a probe that begins after this call, and returns whether it has found the disk working. A disk that
    /// has no monitor counts as working.
    pub(crate) async fn confirm_working(&self) -> bool {
        let called_at = now();
        while self.is_probing() && Instant(self.health.good_probe_began.load(Relaxed)) < called_at {
            if self.fault().is_some() || called_at.elapsed() > CONFIRMATION_TIMEOUT {
                return false;
            }
            sleep(TICK / 10).await;
        }
        self.fault().is_none()
    }

    /// Whether the probe may still have its file open.
    pub(crate) fn is_probing(&self) -> bool {
        self.health.is_probing.load(Relaxed)
    }

    fn is_in_use(&self) -> bool {
        self.missing_cause().is_none() && !self.health.is_stopped.load(Relaxed)
    }

    async fn keep_measuring(self: Arc<Disk>) {
        let mut first_device = None;
        while self.is_in_use() {
            // Detect a drive that was swapped for a copy of itself. The copy has the same marker, while the open files
            // still belong to the original. Only the device number reveals such a swap.
            if let Some(size) = self.measure_size().await
                && *first_device.get_or_insert(size.device) != size.device
                && self.health.marker.get().is_some()
            {
                self.set_missing(
                    "another file system is at its path, so the drive was unmounted or swapped"
                        .to_owned(),
                );
            }
            sleep(TICK).await;
        }
    }

    async fn monitor(self: Arc<Disk>) {
        let mut detector = Detector::default();
        while !self.health.is_stopped.load(Relaxed) || self.is_probing() {
            sleep(TICK).await;
            let samples = self.health.sources.each_ref().map(Counters::sample);
            detector.is_solid_state = self.is_solid_state();
            let verdict = detector.tick(samples, self.take_trial_result());

            self.health.is_busy.store(verdict.is_busy, Relaxed);
            self.add_to_fault_counts(&samples, verdict);
            self.set_fault(verdict.fault);
            if verdict.begins_trial {
                *self.health.trial.lock() = Trial::Due;
            }

            let path = self.path().display();
            let was_unstable = self.health.is_unstable.swap(verdict.is_unstable, Relaxed);
            if verdict.is_unstable && !was_unstable {
                tracing::warn!(%path, "the disk keeps hanging or failing, so requests prefer other drives");
            }

            let had_slow_writes = self
                .health
                .has_slow_writes
                .swap(verdict.has_slow_writes, Relaxed);
            if verdict.has_slow_writes && !had_slow_writes {
                let seconds = SLOW_OPERATION.as_secs();
                tracing::warn!(%path, "the disk is slow: each write takes {seconds} s or more");
            }

            if detector.stalled_ticks() == SLOW_TICKS && !verdict.is_busy {
                tracing::warn!(%path, "the disk is slow: an operation has waited for {SLOW_TICKS} s");
            }
        }
    }

    /// Adds the samples of a tick to the drive's fault counts. Call it before the fault is updated, so that it can
    /// detect the start of a hang.
    fn add_to_fault_counts(&self, samples: &[Sample; SOURCES], verdict: Verdict) {
        let segments = samples[IoSource::Segments as usize];
        let raft_log = samples[IoSource::RaftLog as usize];
        let reads = samples[IoSource::Reads as usize];
        let background = samples[IoSource::Background as usize];
        let begins_to_hang = verdict.fault == Some(DiskFault::Hung) && !self.is_hung();

        self.update_fault_counts(|counts| {
            counts.read_errors += reads.failed + background.failed;
            counts.write_errors += segments.failed + raft_log.failed;
            counts.slow_operations += reads.slow + background.slow + segments.slow + raft_log.slow;
            counts.hangs += u64::from(begins_to_hang);
        });
    }

    pub(crate) fn set_fault(&self, fault: Option<DiskFault>) {
        if fault == DiskFault::decode(self.health.fault.load(Relaxed)) {
            return;
        }
        self.health.fault.store(DiskFault::encode(fault), Relaxed);

        let path = self.path().display();
        match fault {
            Some(fault) => {
                tracing::error!(%path, "the drive is down for writes ({fault}); check dmesg")
            }
            // The probes of a missing drive write nothing, so their success proves nothing.
            None if self.missing_cause().is_some() => {}
            None => tracing::info!(%path, "the drive has recovered and accepts writes again"),
        }
    }

    /// Opens the probe file. A missing file is created only after the marker has been checked,
    /// because after a hang the path may lead to another disk or to a bare mount point.
    async fn open_probe_file(&self, path: &Path) -> io::Result<File> {
        match File::open_to_overwrite(path).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.check_marker().await?;
                if self.missing_cause().is_some() {
                    Err(error)
                } else {
                    File::create(path).await
                }
            }
            file => file,
        }
    }

    /// Checks that the drive is still the right one, and writes and syncs the probe file. `open_file`
    /// keeps the file between probes, unless one fails.
    async fn write_probe(
        &self,
        path: &Path,
        open_file: &mut Option<File>,
        system: &Disk,
    ) -> io::Result<()> {
        self.check_marker().await?;
        self.check_stores().await?;
        if self.missing_cause().is_some() {
            return Ok(());
        }

        let file = match open_file.take() {
            Some(file) => file,
            None => self.open_probe_file(path).await?,
        };

        // Only the data directory advances the count; see `probe_count`.
        let is_system = std::ptr::eq(self, system);
        let count = system.health.probe_count.load(Relaxed) + u64::from(is_system);
        file.write_at(probe_page(count), 0).await?;
        file.sync_data().await?;

        self.set_probe_count(count);
        *open_file = Some(file);
        Ok(())
    }

    async fn probe(self: Arc<Disk>, system: Arc<Disk>) {
        let path = self.path().join(PROBE_FILE);
        let mut open_file = None;
        let mut was_failing = false;

        let mut streak = 0;
        loop {
            sleep(PROBE_INTERVAL).await;
            if !self.is_in_use() {
                break;
            }

            let began = now();
            let write = self.write_probe(&path, &mut open_file, &system);
            let result = self.track(IoSource::Probe, write).await;

            if !was_failing && let Err(error) = &result {
                tracing::warn!(
                    path = %path.display(),
                    %error,
                    "cannot write the file that tests the disk; check the drive"
                );
            }
            was_failing = result.is_err();
            if !result.as_ref().is_err_and(is_fault) {
                self.health.good_probe_began.store(began.0, Relaxed);
            }
            self.note_probe(began.elapsed(), &mut streak);
        }

        drop(open_file);
        self.health.is_probing.store(false, Relaxed);
    }
}

fn is_gone(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
    )
}

fn is_fault(error: &io::Error) -> bool {
    !matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_slow_after_three_slow_probes_in_a_row_until_three_fast_ones() {
        let disk = Disk::new("");
        let mut streak = 0;
        let states = [1, 1, 0, 1, 1, 1, 0, 0, 1, 0, 0, 0].map(|seconds| {
            disk.note_probe(Duration::from_secs(seconds), &mut streak);
            u8::from(disk.is_slow())
        });
        assert_eq!(states, [0, 0, 0, 0, 0, 1, 1, 1, 1, 1, 1, 0]);
    }

    #[test]
    fn a_drive_is_missing_for_good_once_its_marker_is_gone_or_differs() {
        let found: [(Option<&[u8]>, Option<&str>); 5] = [
            (Some(b"drive 1"), None),
            (None, Some("is gone")),
            (Some(b"drive 2"), Some("has changed")),
            (Some(b"drive 10"), Some("has changed")),
            (Some(b""), Some("has changed")),
        ];
        for (contents, cause) in found {
            let directory = crate::shard::test_harness::directory();
            let disk = Disk::new(directory.path());
            let marker = directory.path().join("drive");
            disk.expect_marker("drive", b"drive 1".to_vec());
            contents.inspect(|contents| std::fs::write(&marker, contents).expect("written"));
            crate::io::block_on(disk.check_marker())
                .expect("executor")
                .expect("checked");
            assert!(
                disk.missing_cause()
                    .unwrap_or("")
                    .contains(cause.unwrap_or("")),
                "{contents:?}"
            );
            std::fs::write(&marker, b"drive 1").expect("written");
            crate::io::block_on(disk.check_marker())
                .expect("executor")
                .expect("checked");
            disk.set_fault(None);
            assert_eq!(
                disk.fault(),
                cause.map(|_| DiskFault::Missing),
                "{contents:?}"
            );
        }
    }
}
