//! Derives a disk's state from the operation counts of each *tick* (one second). It performs no I/O, and measures time
//! only in ticks. A *probe* is a periodic write to a test file, and a *trial* is a real write in each store of the
//! drive; see [the parent module](super).
//!
//! | state | begins | ends |
//! |---|---|---|
//! | hung | an operation has stalled for [`HUNG_TICKS`] ([`BUSY_STALL_FACTOR`] times as long while busy), and a queue does not explain it | when it completes |
//! | failing | the probe or the Raft log fails in [`FAILING_TICKS`] without a success | with a success |
//! | failing | segment writes fail in [`FAILING_TICKS`] ticks, even if others succeed | when a trial passes, after a back-off |
//! | failing | a segment write fails, and the trial that follows it fails too | when a trial passes, after a back-off |
//! | unstable | the disk has hung or failed repeatedly | after a probation; see [`CircuitBreaker`] |
//! | busy | a disk that may seek has worked off a queue at a healthy hard drive's pace in [`BUSY_TICKS`] | with a tick in which it has not |
//! | slow writes | all writes of segments were slow in [`SLOW_WRITE_TICKS`] | with fast writes, after a while without writes, or when busy |

use super::{DiskFault, IoSource, SOURCES, TICK};
use crate::breaker::{BreakerState, CircuitBreaker, Probe};
use crate::io::Instant;

/// A disk is hung after this many ticks without progress. Including the probe interval and a ping, peers learn of a
/// hang within 9 s.
const HUNG_TICKS: u32 = 6;
/// A stalled operation is stuck, rather than waiting in a queue, once this many probes have succeeded during its stall.
const OVERTAKING_PROBES: u64 = 3;
/// A disk is failing after this many ticks with errors from one source.
const FAILING_TICKS: u32 = 3;
/// Errors are forgotten after this many ticks without one, if real work has succeeded since.
const ERROR_MEMORY_TICKS: u32 = 10;
/// Writes count as slow after this many ticks in which every completed write was slow.
const SLOW_WRITE_TICKS: u32 = 3;
/// Slow writes are forgotten after this many ticks without a write, because new data avoids a slow
/// disk.
const SLOW_MEMORY_TICKS: u32 = 30;
/// A healthy hard drive completes at least this many operations in a tick, even if each seeks, moves a megabyte and is
/// synced.
const BUSY_OPERATIONS: u64 = 20;
/// Operations have waited in a queue if they take this long on average, microseconds. One seek takes a third of it.
const QUEUED_MICROS: u64 = 40_000;
/// A disk is busy after working off a queue for this many ticks in a row. One tick is not enough, because such a tick
/// also follows a stall.
const BUSY_TICKS: u32 = 2;
/// A read is *abandoned* if it is cancelled after a long wait. The disk still executes such a read, but its completion
/// is not counted, so the disk seems to do less than it does. A busy disk therefore still counts as busy for up to this
/// many consecutive ticks with abandoned reads.
const UNSEEN_TICKS: u32 = 3;
/// While a disk is busy, only one in this many ticks counts towards a stall. A sync consists of several transfers, and
/// each of them waits in the disk's queue again, so a sync takes much longer than a single read.
const BUSY_STALL_FACTOR: u32 = 5;

/// The operations of one source during one tick.
#[derive(Clone, Copy, Default)]
pub(super) struct Sample {
    pub(super) in_flight: u64,
    pub(super) succeeded: u64,
    pub(super) failed: u64,
    /// The number of completed operations that were slow.
    pub(super) slow: u64,
    /// The number of operations that were cancelled after a long wait, for example because another drive answered
    /// first.
    pub(super) abandoned: u64,
    /// The total duration of the completed operations, microseconds.
    pub(super) micros: u64,
}

impl Sample {
    pub(super) fn completed(&self) -> u64 {
        self.succeeded + self.failed
    }
}

/// The state of a disk after a tick.
#[derive(Clone, Copy, Default)]
pub(super) struct Verdict {
    pub(super) fault: Option<DiskFault>,
    pub(super) is_unstable: bool,
    pub(super) has_slow_writes: bool,
    /// Whether the disk's queue explains why its operations take long.
    pub(super) is_busy: bool,
    /// Whether a trial is due. Its result must be passed to a later tick.
    pub(super) begins_trial: bool,
}

/// The recent stalls and errors of one source.
#[derive(Default)]
struct SourceState {
    stalled_ticks: u32,
    /// Probes that succeeded during the stall.
    overtaken: u64,
    failed_ticks: u32,
    ticks_since_error: u32,
    /// Whether real work has succeeded since the last error.
    has_worked: bool,
}

#[derive(Default)]
pub(super) struct Detector {
    /// An SSD that is only as fast as a hard drive is slow, not busy.
    pub(super) is_solid_state: bool,
    busy_ticks: u32,
    /// Ticks since the disk was seen to work off a queue.
    unseen_ticks: u32,
    now: Instant,
    sources: [SourceState; SOURCES],
    /// Ticks since a segment write, a write of the Raft log or a probe last completed.
    silent_ticks: u32,
    slow_write_ticks: u32,
    ticks_since_write: u32,
    errors: CircuitBreaker,
    hangs: CircuitBreaker,
    /// Whether the trial in progress is meant to confirm an error, rather than to clear a fault.
    is_confirming: bool,
}

impl Detector {
    /// Processes the samples of one tick. If a trial ended during the tick, `trial` is its result.
    pub(super) fn tick(&mut self, samples: [Sample; SOURCES], trial: Option<Probe>) -> Verdict {
        self.now += TICK;
        let is_busy = self.is_busy(&samples);
        let counts_as_stall = !is_busy || self.busy_ticks.is_multiple_of(BUSY_STALL_FACTOR);
        self.update_sources(&samples, counts_as_stall);

        let is_hung = self.is_hung();
        if is_hung {
            self.hangs.record_failure(self.now);
        } else if self.hangs.begin_probe(self.now) {
            // The stalled operation has completed. It was real work, so it counts as both a passed
            // probe and a success.
            self.hangs.end_probe(Probe::Passed, self.now);
            self.hangs.record_success();
        }

        if let Some(probe) = trial {
            self.end_trial(probe);
        }

        let has_proven_fault =
            self.keeps_failing(IoSource::Probe) || self.keeps_failing(IoSource::RaftLog);
        if self.keeps_failing(IoSource::Segments) {
            self.errors.record_failure(self.now);
        }
        let is_failing = has_proven_fault || self.errors.state() != BreakerState::Closed;
        let fault = if is_hung {
            Some(DiskFault::Hung)
        } else if is_failing {
            Some(DiskFault::Failing)
        } else {
            None
        };

        let writes = &samples[IoSource::Segments as usize];
        if is_busy {
            self.slow_write_ticks = 0;
        }
        Verdict {
            fault,
            is_busy,
            is_unstable: self.errors.keeps_failing(self.now) || self.hangs.keeps_failing(self.now),
            has_slow_writes: self.has_slow_writes(writes),
            begins_trial: !is_hung && !has_proven_fault && self.begin_trial(writes),
        }
    }

    /// Returns whether a trial is due. A trial follows each write error, because on a drive that is rarely written to,
    /// errors alone would never add up to a fault.
    fn begin_trial(&mut self, writes: &Sample) -> bool {
        if self.is_confirming {
            return false;
        }
        self.is_confirming = writes.failed > 0 && self.errors.state() == BreakerState::Closed;
        self.is_confirming || self.errors.begin_probe(self.now)
    }

    fn end_trial(&mut self, probe: Probe) {
        if self.is_confirming {
            self.is_confirming = false;
            if probe == Probe::Failed {
                self.errors.record_failure(self.now);
            }
            return;
        }

        self.errors.end_probe(probe, self.now);
        self.errors.record_success();
        self.sources[IoSource::Segments as usize].failed_ticks = 0;
    }

    /// Returns the length of the longest current stall of any source, in ticks.
    pub(super) fn stalled_ticks(&self) -> u32 {
        self.sources
            .iter()
            .map(|state| state.stalled_ticks)
            .max()
            .unwrap_or(0)
    }

    fn keeps_failing(&self, source: IoSource) -> bool {
        self.sources[source as usize].failed_ticks >= FAILING_TICKS
    }

    fn update_sources(&mut self, samples: &[Sample; SOURCES], counts_as_stall: bool) {
        // Only synced writes show that the disk responds. The apply thread's writes reach only the page cache, and a
        // frozen disk still serves reads.
        let synced = &samples[..IoSource::Metadata as usize];
        let is_silent = synced.iter().all(|sample| sample.completed() == 0);
        self.silent_ticks = if is_silent { self.silent_ticks + 1 } else { 0 };

        for (source, (state, sample)) in self.sources.iter_mut().zip(samples).enumerate() {
            if sample.in_flight > 0 && sample.completed() == 0 {
                state.stalled_ticks += u32::from(counts_as_stall);
                state.overtaken += samples[IoSource::Probe as usize].succeeded;
            } else {
                state.stalled_ticks = 0;
                state.overtaken = 0;
            }

            state.ticks_since_error = if sample.failed > 0 {
                0
            } else {
                state.ticks_since_error + 1
            };
            // Errors are cleared in two ways. A success clears them immediately, except for segment writes, where some
            // files may work while others fail. Errors also expire after a time without one, but those of segment
            // writes only if a real write has succeeded since.
            let has_recovered = sample.succeeded > 0 && source != IoSource::Segments as usize;
            if sample.failed > 0 {
                state.has_worked = false;
            } else if sample.succeeded > 0 && !self.is_confirming {
                state.has_worked = true;
            }

            let may_expire = state.has_worked || source != IoSource::Segments as usize;
            if has_recovered || (may_expire && state.ticks_since_error >= ERROR_MEMORY_TICKS) {
                state.failed_ticks = 0;
            } else if sample.failed > 0 {
                state.failed_ticks += 1;
            }
        }
    }

    fn is_hung(&self) -> bool {
        // A long stall alone may be due to a long queue. It is a hang only if no synced write has completed for as
        // long, or if probes that began later have succeeded.
        self.sources.iter().any(|state| {
            state.stalled_ticks >= HUNG_TICKS
                && (self.silent_ticks >= HUNG_TICKS || state.overtaken >= OVERTAKING_PROBES)
        })
    }

    fn is_busy(&mut self, samples: &[Sample; SOURCES]) -> bool {
        let shard_io = [IoSource::Segments, IoSource::Reads, IoSource::Background]
            .map(|source| samples[source as usize]);
        let operations: u64 = shard_io.iter().map(|sample| sample.succeeded).sum();
        let micros: u64 = shard_io.iter().map(|sample| sample.micros).sum();
        let works_off_queue = operations >= BUSY_OPERATIONS && micros >= operations * QUEUED_MICROS;

        self.unseen_ticks = if works_off_queue {
            0
        } else {
            self.unseen_ticks.saturating_add(1)
        };
        let works_unseen = self.busy_ticks > 0
            && self.unseen_ticks <= UNSEEN_TICKS
            && samples[IoSource::Reads as usize].abandoned > 0;

        self.busy_ticks = if works_off_queue || works_unseen {
            self.busy_ticks + 1
        } else {
            0
        };
        self.busy_ticks >= BUSY_TICKS && !self.is_solid_state
    }

    fn has_slow_writes(&mut self, writes: &Sample) -> bool {
        self.ticks_since_write = if writes.completed() > 0 {
            0
        } else {
            self.ticks_since_write + 1
        };

        if writes.slow < writes.completed() || self.ticks_since_write >= SLOW_MEMORY_TICKS {
            self.slow_write_ticks = 0;
        } else if writes.completed() > 0 {
            self.slow_write_ticks += 1;
        }
        self.slow_write_ticks >= SLOW_WRITE_TICKS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the detector on one letter per tick for each source, in the order of [`IoSource`]: `w`aits, `o`k, `e`rror,
    /// `m`ixed, `s`low, or idle. A trial takes one tick.
    fn run(sources: &[&str], ticks: usize, trial_result: Probe) -> String {
        let sources: [&str; SOURCES] = std::array::from_fn(|at| *sources.get(at).unwrap_or(&"."));
        let mut detector = Detector::default();
        let mut trial = None;
        let verdict = |tick| {
            let samples = sources.map(|source| {
                let is = |letters: &[u8]| {
                    u64::from(letters.contains(&source.as_bytes()[tick % source.len()]))
                };
                Sample {
                    abandoned: 0,
                    in_flight: is(b"w"),
                    succeeded: is(b"oms"),
                    failed: is(b"em"),
                    slow: is(b"s"),
                    micros: 0,
                }
            });
            let verdict = detector.tick(samples, trial);
            trial = verdict.begins_trial.then_some(trial_result);
            match verdict.fault {
                Some(fault) => &fault.name()[..1],
                None if verdict.is_unstable => "u",
                None if verdict.has_slow_writes => "s",
                None => ".",
            }
        };
        (0..ticks).map(verdict).collect()
    }

    fn verdicts<const N: usize>(sources: [&str; N]) -> String {
        run(&sources, 14, Probe::Passed)
    }

    #[test]
    fn an_idle_disk_is_hung_until_the_probe_completes() {
        assert_eq!(verdicts([".", ".", "o.wwwwwwwwo.o."]), ".......hhh....");
    }

    #[test]
    fn a_disk_with_a_long_queue_is_not_hung() {
        assert_eq!(verdicts(["wwwwo", "w", "w"]), "..............");
        assert_eq!(
            verdicts(["o", "wwwwwwwwwo", "wwo.wwwwwwww"]),
            ".............."
        );
    }

    #[test]
    fn a_stuck_raft_log_counts_although_other_writes_complete() {
        assert_eq!(verdicts(["o", "wwwwwwwwoooooo", ".o"]), ".....hhh......");
    }

    #[test]
    fn a_stuck_metadata_store_counts_and_a_working_one_hides_no_hang() {
        assert_eq!(
            verdicts(["o", "o", ".o", "wwwwwwwwoooooo"]),
            ".....hhh......"
        );
        assert_eq!(verdicts([".", "w", "w", "o"]), ".....hhhhhhhhh");
    }

    #[test]
    fn a_stuck_read_counts_although_writes_complete() {
        assert_eq!(
            verdicts(["o", "o", ".o", ".", "wwwwwwwwoooooo"]),
            ".....hhh......"
        );
    }

    #[test]
    fn only_persistent_errors_of_writes_are_a_fault() {
        assert_eq!(verdicts(["eeoooooooooooo", "o", "e.o."]), "..............");
        assert_eq!(verdicts([".", ".", "e.e.e.e.o.o.o."]), "....ffff......");
        assert_eq!(
            verdicts(["o", "o", ".o", ".", "e"]),
            "..............",
            "bad sectors are repaired"
        );
    }

    /// Regression: the fault expired after ten ticks, and each success hid the errors beside it.
    #[test]
    fn segments_that_fail_while_the_probe_works_are_a_fault_until_a_trial_passes() {
        let failed_once = format!("mmm{}", ".".repeat(297));
        assert_eq!(
            run(&[&failed_once, "o", ".o"], 300, Probe::Failed),
            format!(".{}", "f".repeat(299))
        );
        assert_eq!(
            run(&[&failed_once, "o", ".o"], 8, Probe::Passed),
            "..ff...."
        );
    }

    /// Regression: a drive that got a write every 20 s failed each of them, and still counted as healthy.
    #[test]
    fn a_single_error_is_a_fault_if_a_trial_confirms_it() {
        let sources = [".e......", "o", ".o"];
        assert_eq!(run(&sources, 8, Probe::Failed), "..ffffff");
        assert_eq!(run(&sources, 8, Probe::Passed), "........");
    }

    #[test]
    fn rare_errors_add_up_if_nothing_but_trials_succeeds() {
        assert!(run(&["mo..................", "o", ".o"], 60, Probe::Passed).contains('f'));
        assert!(!run(&["eo.o................", "o", ".o"], 60, Probe::Passed).contains('f'));
    }

    #[test]
    fn a_disk_that_fails_or_hangs_again_stays_on_probation() {
        assert_eq!(verdicts(["eee..eee......", "o", ".o"]), "..ff...fffuuuu");
        let hangs_twice = format!("wwwwwwo.wwwwwwo{}", ".".repeat(45));
        let expected = format!(".....h.......h{}{}", "u".repeat(29), ".".repeat(17));
        assert_eq!(run(&[".", ".", &hangs_twice], 60, Probe::Passed), expected);
    }

    /// Returns `b`usy or `s`low for each tick, in which one slow write completes beside a number of reads that take
    /// this long.
    fn under_load(is_solid_state: bool, reads: &[u64], read_ms: u64) -> String {
        let mut detector = Detector {
            is_solid_state,
            ..Detector::default()
        };
        let verdict = |&count: &u64| {
            let mut samples = [Sample::default(); SOURCES];
            samples[IoSource::Segments as usize] = Sample {
                succeeded: 1,
                slow: 1,
                micros: 1_500_000,
                ..Sample::default()
            };
            samples[IoSource::Reads as usize] = Sample {
                succeeded: count,
                micros: count * read_ms * 1000,
                ..Sample::default()
            };
            match detector.tick(samples, None) {
                verdict if verdict.has_slow_writes => 's',
                verdict if verdict.is_busy => 'b',
                _ => '.',
            }
        };
        reads.iter().map(verdict).collect()
    }

    #[test]
    fn a_probe_may_wait_longer_behind_the_reads_of_a_hard_drive_but_not_for_ever() {
        let ticks_until_hung = |is_solid_state| {
            let mut detector = Detector {
                is_solid_state,
                ..Detector::default()
            };
            let mut samples = [Sample::default(); SOURCES];
            samples[IoSource::Probe as usize].in_flight = 1;
            samples[IoSource::Reads as usize].succeeded = 80;
            samples[IoSource::Reads as usize].micros = 80 * 700_000;
            (1..100).find(|_| detector.tick(samples, None).fault == Some(DiskFault::Hung))
        };
        assert_eq!(ticks_until_hung(true), Some(6));
        assert_eq!(ticks_until_hung(false), Some(25));
    }

    #[test]
    fn abandoned_reads_keep_a_disk_busy_only_briefly_and_never_make_it_so() {
        let mut detector = Detector::default();
        let is_busy = [0, 0, 80, 0, 0, 0, 0, 0].map(|succeeded| {
            let mut samples = [Sample::default(); SOURCES];
            samples[IoSource::Reads as usize] = Sample {
                succeeded,
                micros: succeeded * 700_000,
                abandoned: 50,
                ..Sample::default()
            };
            u8::from(detector.tick(samples, None).is_busy)
        });
        assert_eq!(is_busy, [0, 0, 0, 1, 1, 1, 0, 0]);
    }

    #[test]
    fn a_queue_excuses_slow_writes_only_at_the_pace_of_a_healthy_hard_drive() {
        assert_eq!(under_load(false, &[80; 5], 700), ".bbbb");
        assert_eq!(under_load(true, &[80; 5], 700), "..sss", "an SSD");
        assert_eq!(under_load(false, &[8; 5], 700), "..sss", "too few");
        assert_eq!(under_load(false, &[800; 5], 1), "..sss", "no queue");
        assert_eq!(
            under_load(false, &[0, 80, 0, 80, 0], 700),
            "..sss",
            "stalls"
        );
    }

    #[test]
    fn a_disk_whose_probe_is_fast_is_slow_while_all_its_writes_are() {
        assert_eq!(verdicts(["s.s.s.s.o.ssos", "o", ".o"]), "....ssss......");
    }
}
