//! Detects a disk that hangs or fails, and its recovery.
//!
//! Writers report their operations with [`DiskSpace::track`], and a periodic probe write checks an idle disk. Once a
//! second the monitor derives the disk's state from the counts. The monitor counts its own ticks rather than time, so a
//! paused process does not mistake the pause for a hang. A disk that completes writes, however long its queue, is busy
//! and not hung. If the probes take long it is *slow*, which is no fault: reads prefer other drives, and writes go on.

use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use super::{ALIGNMENT, DiskSpace, File, sleep, spawn_urgent, sync_dir};
use crate::buf::Buf;

const TICK: Duration = Duration::from_secs(1);
/// The file on each disk that the probe overwrites.
pub const PROBE_FILE: &str = "probe";
/// The offset in [`PROBE_FILE`] of the probe count, which is followed by its complement.
const COUNT_OFFSET: usize = 8;
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// A probe is slow if it takes this long. A hard disk with a full queue needs about a third of it.
const SLOW_PROBE: Duration = Duration::from_millis(500);
/// This many probes in a row make a disk slow, and as many fast ones end that.
const SLOW_PROBES: u32 = 3;
/// Reads of a marker with the wrong contents before the drive counts as missing.
const MARKER_READS: usize = 3;
/// A disk is hung after this many ticks without progress. With the probe's interval and a ping, peers know within 9 s.
const HUNG_TICKS: u32 = 6;
/// A stall of this many ticks is logged.
const SLOW_TICKS: u32 = 3;
/// A stalled write that this many probes have overtaken is stuck rather than queued.
const OVERTAKING_PROBES: u64 = 3;
/// A disk is failing after this many ticks with errors from one source, with no success of that source in between.
const FAILING_TICKS: u32 = 3;
/// Errors expire after this many error-free ticks, because a failing disk gets no shard writes that could show
/// recovery.
const RETRY_TICKS: u32 = 10;

/// Why a disk accepts no writes. The numbers are sent to peers and must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum DiskFault {
    /// Writes do not complete.
    Hung = 1,
    /// Writes return errors, as on a read-only file system.
    Failing = 2,
    /// The drive is absent, unmounted or not the one that belongs there. This lasts until the node restarts.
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
            DiskFault::Missing => "the drive is missing, unmounted or was swapped",
        })
    }
}

/// The origin of a write. Sources are evaluated separately, so that progress in one does not hide a fault in another.
#[derive(Clone, Copy, Debug)]
pub enum WriteSource {
    /// The segments of all cores.
    Segments,
    /// The Raft log.
    RaftLog,
    /// The monitor's probe.
    Probe,
    /// The Raft apply thread, which reads and writes the metadata store.
    Metadata,
}

const SOURCES: usize = 4;

/// The shared state of one disk.
#[derive(Debug, Default)]
pub(super) struct Health {
    sources: [Counters; SOURCES],
    fault: AtomicU8,
    is_slow: AtomicBool,
    /// Why the drive is missing.
    missing: OnceLock<String>,
    /// The file that identifies the drive, and its contents.
    marker: OnceLock<(PathBuf, Vec<u8>)>,
    /// The directories of the drive's stores.
    stores: OnceLock<Vec<PathBuf>>,
    /// The last probe count that is durable on this disk.
    probe_count: AtomicU64,
}

/// Returns the probe count in the contents of a [`PROBE_FILE`]; `None` if it has none or is corrupt.
///
/// The data directory counts its probes, and the other drives repeat its last durable count. So a drive with a higher
/// count shows that the data directory was replaced by an older copy.
pub fn probe_count(file: &[u8]) -> Option<u64> {
    let (count, rest) = file.get(COUNT_OFFSET..)?.split_first_chunk()?;
    Some(u64::from_le_bytes(*count)).filter(|count| rest.starts_with(&(!count).to_le_bytes()))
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

#[derive(Debug, Default)]
struct Counters {
    in_flight: AtomicU64,
    succeeded: AtomicU64,
    failed: AtomicU64,
}

/// Counts an operation as in flight until dropped.
struct InFlight<'a> {
    counters: &'a Counters,
    /// The counter to increment on drop; `None` if the operation was cancelled.
    result: Option<&'a AtomicU64>,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.result.map(|count| count.fetch_add(1, Relaxed));
        self.counters.in_flight.fetch_sub(1, Relaxed);
    }
}

impl DiskSpace {
    /// Returns the disk's current fault, or `None` if it is healthy.
    pub fn fault(&self) -> Option<DiskFault> {
        match self.health.missing.get() {
            Some(_) => Some(DiskFault::Missing),
            None => DiskFault::decode(self.health.fault.load(Relaxed)),
        }
    }

    /// Whether the last probes were slow.
    pub fn is_slow(&self) -> bool {
        self.health.is_slow.load(Relaxed)
    }

    /// Records the duration of a probe. `streak` counts the probes in a row that contradict [`DiskSpace::is_slow`].
    fn note_probe(&self, took: Duration, streak: &mut u32) {
        *streak = if (took >= SLOW_PROBE) == self.is_slow() { 0 } else { *streak + 1 };
        if *streak < SLOW_PROBES {
            return;
        }
        *streak = 0;
        let path = self.path().display();
        match self.health.is_slow.fetch_xor(true, Relaxed) {
            false => {
                tracing::warn!(%path, "the disk is slow: one page takes {took:.1?}; reads prefer other drives")
            }
            true => tracing::info!(%path, "the disk is no longer slow"),
        }
    }

    /// Whether writes do not complete, even if the drive is also missing.
    pub fn is_hung(&self) -> bool {
        self.health.fault.load(Relaxed) == DiskFault::Hung as u8
    }

    /// Takes the drive out of use until the node restarts. Open files may belong to another file system than its path now.
    pub fn set_missing(&self, cause: String) {
        let path = self.path().display();
        if self.health.missing.set(cause.clone()).is_ok() {
            tracing::error!(%path, "a drive is not used: {cause}; the node goes on without it");
        }
    }

    /// Why the drive is missing; `None` if it is not.
    pub fn missing_cause(&self) -> Option<&str> {
        self.health.missing.get().map(String::as_str)
    }

    /// Makes the monitor check that the file with this name still has these contents, of at most a page.
    pub fn expect_marker(&self, name: &str, contents: Vec<u8>) {
        self.health.marker.get_or_init(|| (self.path().join(name), contents));
    }

    /// Makes the monitor check that these directories still exist. Writes to open files succeed even if they do not.
    pub fn expect_stores(&self, directories: Vec<PathBuf>) {
        self.health.stores.get_or_init(|| directories);
    }

    /// Sets the [`probe_count`] from which this disk goes on. Call it before [`DiskSpace::start_monitor`].
    pub fn set_probe_count(&self, count: u64) {
        self.health.probe_count.store(count, Relaxed);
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
        let Some((path, expected)) = self.health.marker.get() else { return Ok(()) };
        // A single bad read proves nothing.
        for _ in 0..MARKER_READS {
            match File::open(path).await {
                Err(error)
                    if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
                {
                    self.set_missing(format!(
                        "{} is gone, so the drive was unmounted or emptied",
                        path.display()
                    ));
                    return Ok(());
                }
                file => {
                    let file = file?;
                    let (read, closed) = (file.read_at(0, ALIGNMENT).await, file.close().await);
                    if closed.and(read)?[..] == expected[..] {
                        return Ok(());
                    }
                }
            }
        }
        self.set_missing(format!("{} has changed, so the drive was swapped or overwritten", path.display()));
        Ok(())
    }

    /// Runs a write or a sync and counts its result. Running out of space does not count as a fault.
    ///
    /// # Errors
    /// Returns the error of `write`.
    pub async fn track<T>(
        &self,
        source: WriteSource,
        write: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let mut in_flight = self.begin(source);
        let result = write.await;
        let Counters { succeeded, failed, .. } = in_flight.counters;
        in_flight.result = Some(if result.as_ref().is_err_and(is_fault) { failed } else { succeeded });
        result
    }

    /// Monitors an operation for a hang until the returned guard is dropped. For operations whose errors are fatal.
    pub fn watch(&self, source: WriteSource) -> impl Drop {
        let mut in_flight = self.begin(source);
        in_flight.result = Some(&in_flight.counters.succeeded);
        in_flight
    }

    fn begin(&self, source: WriteSource) -> InFlight<'_> {
        let counters = &self.health.sources[source as usize];
        counters.in_flight.fetch_add(1, Relaxed);
        InFlight { counters, result: None }
    }

    /// Keeps [`DiskSpace::fault`] and the free space current for as long as this core runs. Call it on one core. `system` is the disk of
    /// the data directory, which may be this one.
    pub fn start_monitor(self: &Arc<DiskSpace>, system: &Arc<DiskSpace>) {
        spawn_urgent(self.clone().probe(system.clone()));
        spawn_urgent(self.clone().monitor());
        spawn_urgent(self.clone().keep_measuring());
    }

    async fn keep_measuring(self: Arc<DiskSpace>) {
        while self.missing_cause().is_none() {
            self.measure().await;
            sleep(TICK).await;
        }
    }

    async fn monitor(self: Arc<DiskSpace>) {
        let mut detector = Detector::default();
        loop {
            sleep(TICK).await;
            let samples = self.health.sources.each_ref().map(|counters| Sample {
                in_flight: counters.in_flight.load(Relaxed),
                succeeded: counters.succeeded.swap(0, Relaxed),
                failed: counters.failed.swap(0, Relaxed),
            });
            self.set_fault(detector.tick(samples));
            if detector.sources.iter().any(|history| history.stalled_ticks == SLOW_TICKS) {
                tracing::warn!(path = %self.path().display(), "the disk is slow: a write has waited for {SLOW_TICKS} s");
            }
        }
    }

    pub(crate) fn set_fault(&self, fault: Option<DiskFault>) {
        if fault == DiskFault::decode(self.health.fault.load(Relaxed)) {
            return;
        }
        self.health.fault.store(DiskFault::encode(fault), Relaxed);

        let path = self.path().display();
        match fault {
            Some(fault) => tracing::error!(%path, "{fault}; it is down for writes; check dmesg"),
            None => tracing::info!(%path, "the disk has recovered, and accepts writes"),
        }
    }

    async fn probe(self: Arc<DiskSpace>, system: Arc<DiskSpace>) {
        let path = self.path().join(PROBE_FILE);
        let (mut open, mut was_failing, mut streak) = (None, false, 0);
        while self.missing_cause().is_none() {
            sleep(PROBE_INTERVAL).await;
            let began = super::now();
            let write = async {
                self.check_marker().await?;
                self.check_stores().await?;
                if self.missing_cause().is_some() {
                    return Ok(());
                }
                let file = match open.take() {
                    Some(file) => file,
                    None => File::create(&path).await?,
                };
                let count = system.health.probe_count.load(Relaxed) + u64::from(Arc::ptr_eq(&self, &system));
                file.write_at(probe_page(count), 0).await?;
                file.sync_data().await?;
                self.set_probe_count(count);
                open = Some(file);
                Ok(())
            };
            let result = self.track(WriteSource::Probe, write).await;
            if !was_failing && let Err(error) = &result {
                tracing::warn!(path = %path.display(), %error, "cannot write the disk probe");
            }
            was_failing = result.is_err();
            self.note_probe(began.elapsed(), &mut streak);
        }
    }
}

fn is_fault(error: &io::Error) -> bool {
    !matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// The writes of one source during one tick.
#[derive(Clone, Copy)]
struct Sample {
    in_flight: u64,
    succeeded: u64,
    failed: u64,
}

/// The recent stalls and errors of one source.
#[derive(Default)]
struct History {
    stalled_ticks: u32,
    /// Probes that succeeded during the stall.
    overtaken: u64,
    failed_ticks: u32,
    ticks_since_error: u32,
}

/// Derives the fault state from the samples of each tick. Performs no I/O.
#[derive(Default)]
struct Detector {
    sources: [History; SOURCES],
    /// Ticks since any write completed.
    silent_ticks: u32,
}

impl Detector {
    fn tick(&mut self, samples: [Sample; SOURCES]) -> Option<DiskFault> {
        let is_silent = |sample: &Sample| sample.succeeded + sample.failed == 0;
        // The apply thread's writes only reach the page cache, so they prove nothing about the disk.
        let synced = &samples[..WriteSource::Metadata as usize];
        self.silent_ticks = if synced.iter().all(is_silent) { self.silent_ticks + 1 } else { 0 };
        for (history, sample) in self.sources.iter_mut().zip(&samples) {
            if sample.in_flight > 0 && is_silent(sample) {
                history.stalled_ticks += 1;
                history.overtaken += samples[WriteSource::Probe as usize].succeeded;
            } else {
                (history.stalled_ticks, history.overtaken) = (0, 0);
            }
            history.ticks_since_error = if sample.failed > 0 { 0 } else { history.ticks_since_error + 1 };
            if sample.succeeded > 0 || history.ticks_since_error >= RETRY_TICKS {
                history.failed_ticks = 0;
            } else if sample.failed > 0 {
                history.failed_ticks += 1;
            }
        }
        let is_hung = |history: &History| {
            history.stalled_ticks >= HUNG_TICKS
                && (self.silent_ticks >= HUNG_TICKS || history.overtaken >= OVERTAKING_PROBES)
        };
        if self.sources.iter().any(is_hung) {
            return Some(DiskFault::Hung);
        }
        self.sources.iter().any(|history| history.failed_ticks >= FAILING_TICKS).then_some(DiskFault::Failing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_slow_after_three_slow_probes_in_a_row_until_three_fast_ones() {
        let (disk, mut streak) = (DiskSpace::new(""), 0);
        let states = [1, 1, 0, 1, 1, 1, 0, 0, 1, 0, 0, 0].map(|seconds| {
            disk.note_probe(Duration::from_secs(seconds), &mut streak);
            u8::from(disk.is_slow())
        });
        assert_eq!(states, [0, 0, 0, 0, 0, 1, 1, 1, 1, 1, 1, 0]);
    }

    /// Runs the detector on one letter per tick for the segments, the Raft log, the probe and optionally the apply
    /// thread: `w`aits, `o`k, `e`rror, or idle.
    fn verdicts<const N: usize>(sources: [&str; N]) -> String {
        let sources: [&str; SOURCES] = std::array::from_fn(|at| *sources.get(at).unwrap_or(&"."));
        let mut detector = Detector::default();
        let verdict = |tick| {
            let samples = sources.map(|source| {
                let is = |letter| u64::from(source.as_bytes()[tick % source.len()] == letter);
                Sample { in_flight: is(b'w'), succeeded: is(b'o'), failed: is(b'e') }
            });
            detector.tick(samples).map_or(".", |fault| &fault.name()[..1])
        };
        (0..14).map(verdict).collect()
    }

    #[test]
    fn an_idle_disk_is_hung_until_the_probe_completes() {
        assert_eq!(verdicts([".", ".", "o.wwwwwwwwo.o."]), ".......hhh....");
    }

    #[test]
    fn a_disk_with_a_long_queue_is_not_hung() {
        assert_eq!(verdicts(["wwwwo", "w", "w"]), "..............");
        assert_eq!(verdicts(["o", "wwwwwwwwwo", "wwo.wwwwwwww"]), "..............");
    }

    #[test]
    fn a_stuck_raft_log_counts_although_other_writes_complete() {
        assert_eq!(verdicts(["o", "wwwwwwwwoooooo", ".o"]), ".....hhh......");
    }

    #[test]
    fn a_stuck_metadata_store_counts_and_a_working_one_hides_no_hang() {
        assert_eq!(verdicts(["o", "o", ".o", "wwwwwwwwoooooo"]), ".....hhh......");
        assert_eq!(verdicts([".", "w", "w", "o"]), ".....hhhhhhhhh");
    }

    #[test]
    fn only_persistent_errors_are_a_fault() {
        assert_eq!(verdicts(["eeo", "o", "e.o."]), "..............");
        assert_eq!(verdicts([".", ".", "e.e.e.e.o.o.o."]), "....ffff......");
    }

    #[test]
    fn segments_that_failed_are_tried_again() {
        assert_eq!(verdicts(["eee...........", "o", ".o"]), "..ffffffffff..");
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
            let directory = crate::shard::harness::directory();
            let (disk, marker) = (DiskSpace::new(directory.path()), directory.path().join("drive"));
            disk.expect_marker("drive", b"drive 1".to_vec());
            contents.inspect(|contents| std::fs::write(&marker, contents).expect("written"));
            crate::io::block_on(disk.check_marker()).expect("executor").expect("checked");
            assert!(disk.missing_cause().unwrap_or("").contains(cause.unwrap_or("")), "{contents:?}");
            std::fs::write(&marker, b"drive 1").expect("written");
            crate::io::block_on(disk.check_marker()).expect("executor").expect("checked");
            disk.set_fault(None);
            assert_eq!(disk.fault(), cause.map(|_| DiskFault::Missing), "{contents:?}");
        }
    }
}
