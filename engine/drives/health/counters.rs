//! Counts the operations of one I/O source on one disk. Every read updates three counters, so the threads are spread
//! over several sets of counters to reduce contention.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use crossbeam::utils::CachePadded;

use super::LATENCY_SMOOTHING;
use super::detector::Sample;

/// The number of sets of counters. They are assigned to threads round-robin.
const SETS: usize = 32;

static NEXT_SET: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static SET: usize = NEXT_SET.fetch_add(1, Relaxed) % SETS;
}

/// One set of counters, which some of the threads share.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) in_flight: AtomicU64,
    pub(super) succeeded: AtomicU64,
    pub(super) failed: AtomicU64,
    pub(super) slow: AtomicU64,
    pub(super) abandoned: AtomicU64,
    pub(super) micros: AtomicU64,
}

#[derive(Debug, Default)]
pub(super) struct Counters {
    sets: Box<[CachePadded<Counts>; SETS]>,
    /// The mean duration of recent operations; 0 before the first operation.
    pub(super) latency_micros: AtomicU64,
}

impl Counters {
    pub(super) fn of_this_thread(&self) -> &Counts {
        &self.sets[SET.with(|set| *set)]
    }

    /// The number of operations that are in flight, or have succeeded since the last sample.
    pub(super) fn begun(&self) -> u64 {
        let begun =
            |counts: &Counts| counts.in_flight.load(Relaxed) + counts.succeeded.load(Relaxed);
        self.sets.iter().map(|counts| begun(counts)).sum()
    }

    /// Returns the counts since the last call and resets them. Also updates the mean latency.
    pub(super) fn sample(&self) -> Sample {
        let mut sample = Sample::default();
        for counts in self.sets.iter() {
            sample.in_flight += counts.in_flight.load(Relaxed);
            sample.succeeded += counts.succeeded.swap(0, Relaxed);
            sample.failed += counts.failed.swap(0, Relaxed);
            sample.slow += counts.slow.swap(0, Relaxed);
            sample.abandoned += counts.abandoned.swap(0, Relaxed);
            sample.micros += counts.micros.swap(0, Relaxed);
        }

        if let Some(mean) = sample.micros.checked_div(sample.completed()) {
            let before = match self.latency_micros.load(Relaxed) {
                0 => mean,
                before => before,
            };
            let smoothed = (before * (LATENCY_SMOOTHING - 1) + mean) / LATENCY_SMOOTHING;
            self.latency_micros.store(smoothed, Relaxed);
        }
        sample
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_takes_the_counts_of_all_threads() {
        let counters = Counters::default();
        std::thread::scope(|threads| {
            for _ in 0..40 {
                threads.spawn(|| {
                    counters.of_this_thread().in_flight.fetch_add(1, Relaxed);
                    counters.of_this_thread().failed.fetch_add(2, Relaxed);
                });
            }
        });
        for failed in [80, 0] {
            let sample = counters.sample();
            assert_eq!((sample.in_flight, sample.failed), (40, failed));
        }
    }
}
