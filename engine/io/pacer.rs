//! Delays group commits briefly so that batches grow larger.
//!
//! A commit that starts as soon as the previous one ends finds few records, because most writers have not yet submitted
//! their next record. With many writers, a short wait makes batches several times as large, and each batch costs one
//! write, one sync and one round of wake-ups. The wait is measured from the start of the previous batch, so the first
//! batch after a pause does not wait.
//!
//! With few clients, a batch never waits. The writers that it would wait for are then in another stage of their
//! requests, so the core would be idle during the wait.
//!
//! A request counts as a *writer* from the moment its record is certain to be written (its body has arrived) until it
//! has its reply. Its client is expected to send the next record soon afterwards. Requests that only read, or whose
//! bodies have not arrived, do not count, because they may never produce a record.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crossbeam::utils::CachePadded;
use parking_lot::Mutex;

use super::{Event, Instant, requests_in_flight};

/// Batches wait only if the log has this many writers, or its core has this many requests. In measurements, waiting
/// halved the request rate with 8 connections, and saved a quarter of the CPU time with 32.
const BUSY_MIN: usize = 16;
/// Longest time between the starts of two batches while records are waiting.
const INTERVAL_MAX: Duration = Duration::from_millis(6);
/// On a fast drive, the time between two batches is instead limited to the duration of this many commits.
const COMMITS_PER_INTERVAL: u32 = 12;

/// One core's number of writers, in a cache line of its own.
type Counter = Arc<CachePadded<AtomicUsize>>;

/// Counts the writers of one log (the Raft log, or a store's log segments) across all cores. Clones share a counter, so
/// each core should get its own handle from [`Writers::for_another_core`].
#[derive(Clone, Debug)]
pub struct Writers {
    own: Counter,
    all: Arc<Mutex<Vec<Counter>>>,
}

/// A guard that counts a request as a writer until it is dropped. The request is about to queue its record, or waits
/// for its reply.
#[derive(Debug)]
pub struct Writer(Counter);

impl Default for Writers {
    fn default() -> Writers {
        Writers::add_to(Arc::default())
    }
}

impl Writers {
    /// Returns a handle for the same log that has a counter of its own.
    pub fn for_another_core(&self) -> Writers {
        Writers::add_to(self.all.clone())
    }

    fn add_to(all: Arc<Mutex<Vec<Counter>>>) -> Writers {
        let own = Counter::default();
        all.lock().push(own.clone());
        Writers { own, all }
    }

    /// Counts a new writer.
    pub fn enter(&self) -> Writer {
        self.own.fetch_add(1, Ordering::Relaxed);
        Writer(self.own.clone())
    }

    fn count(&self) -> usize {
        let all = self.all.lock();
        all.iter()
            .map(|counter| counter.load(Ordering::Relaxed))
            .sum()
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Decides when the next batch of one log may start.
pub struct Pacer {
    writers: Writers,
    last_batch_start: Cell<Option<Instant>>,
    /// The number of writers when the last batch started. Their clients are expected to write again.
    last_writers: Cell<usize>,
    /// The current limit on the time between two batches. It is a moving average that follows the duration of the
    /// commits.
    interval: Cell<Duration>,
    /// The number of records that the pacer waits for; 0 while it is not waiting.
    awaited_records: Cell<usize>,
    target_reached: Event,
}

impl Pacer {
    /// Creates the pacer of a log.
    pub fn new(writers: Writers) -> Pacer {
        Pacer {
            writers,
            last_batch_start: Cell::default(),
            last_writers: Cell::default(),
            interval: Cell::new(INTERVAL_MAX),
            awaited_records: Cell::default(),
            target_reached: Event::new(),
        }
    }

    /// Returns the target batch size in records: three quarters of the writers, or 0 unless the log or its core is
    /// busy.
    pub fn target_records(&self) -> usize {
        let writers = self.writers.count().max(self.last_writers.get());
        if writers < BUSY_MIN && requests_in_flight() < BUSY_MIN {
            return 0;
        }
        writers * 3 / 4
    }

    /// Returns how long a batch may still wait for more records. The wait ends at most 6 ms after the
    /// previous batch started.
    pub fn time_left(&self) -> Duration {
        self.last_batch_start
            .get()
            .map_or(Duration::ZERO, |last_batch_start| {
                self.interval
                    .get()
                    .saturating_sub(last_batch_start.elapsed())
            })
    }

    /// Waits until the target number of records is queued or [`Pacer::time_left`] has elapsed. `queued` is the number
    /// of records queued so far. Call this method when there is something to write.
    pub async fn wait(&self, queued: usize) {
        let awaited_records = self.target_records();
        if queued >= awaited_records {
            return;
        }

        let time_left = self.time_left();
        if time_left.is_zero() {
            return;
        }

        self.awaited_records.set(awaited_records);
        let _ = super::timeout(time_left, self.target_reached.wait()).await;
        self.awaited_records.set(0);
    }

    /// Reports the number of queued records, and ends the wait if it reaches the target.
    pub fn queued(&self, queued: usize) {
        let awaited_records = self.awaited_records.get();
        if awaited_records > 0 && queued >= awaited_records {
            self.awaited_records.set(0);
            self.target_reached.notify();
        }
    }

    /// Records how long a batch took to become durable. On a drive where a sync takes microseconds, it is not worth
    /// waiting milliseconds for a larger batch.
    pub fn committed(&self, duration: Duration) {
        let suitable = (duration * COMMITS_PER_INTERVAL).min(INTERVAL_MAX);
        self.interval
            .update(|interval| (interval * 7 + suitable) / 8);
    }

    /// Records that a batch starts now, and returns the current time.
    pub fn started(&self) -> Instant {
        let started = super::now();
        self.last_writers.set(self.writers.count());
        self.last_batch_start.set(Some(started));
        started
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;
    use crate::io::{begin_request, block_on};

    #[test]
    fn the_interval_follows_the_duration_of_commits_up_to_its_limit() {
        let pacer = Pacer::new(Writers::default());
        for (commit_us, interval_us) in [(50, 600), (10_000, 6000)] {
            for _ in 0..100 {
                pacer.committed(Duration::from_micros(commit_us));
            }
            assert!(pacer.interval.get().as_micros().abs_diff(interval_us) <= 1);
        }
    }

    #[test]
    fn a_batch_waits_only_if_its_log_or_its_core_is_busy() {
        let writers = Writers::default();
        let pacer = Pacer::new(writers.clone());
        let _first: Vec<_> = (0..8).map(|_| writers.enter()).collect();
        assert_eq!(pacer.target_records(), 0);
        let requests: Vec<_> = (0..BUSY_MIN).map(|_| begin_request()).collect();
        assert_eq!(pacer.target_records(), 6);
        drop(requests);
        let other_core = writers.for_another_core();
        let _more: Vec<_> = (0..8).map(|_| other_core.enter()).collect();
        assert_eq!(pacer.target_records(), 12);
    }

    /// Regression: the pacer waited for every request in flight, so next to sixteen stalled downloads a single small
    /// PUT took 6 ms.
    #[test]
    fn a_batch_waits_for_other_writers_but_not_for_requests_that_write_nothing() {
        block_on(async {
            let writers = Writers::default();
            let pacer = Pacer::new(writers.clone());
            let waits = || {
                pin!(pacer.wait(1)).poll(&mut Context::from_waker(Waker::noop())) == Poll::Pending
            };
            pacer.started();
            let downloads: Vec<_> = (0..16).map(|_| begin_request()).collect();
            let lone = writers.enter();
            assert!(!waits());
            let others: Vec<_> = (0..3).map(|_| writers.enter()).collect();
            assert!(waits());
            drop(others);
            assert!(!waits(), "the other writers were dropped");
            drop((downloads, lone));
        })
        .expect("executor");
    }
}
