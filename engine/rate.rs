//! Limits the bandwidth of a background job, across all cores of a node.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::io::{self, Instant};

/// The longest single sleep, so that a change of rate takes effect within this time.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// The shortest sleep, so that many waiting tasks do not wake for every few bytes.
const SHORTEST_PAUSE: Duration = Duration::from_millis(1);
/// An idle limiter accumulates credit for at most this much time. The credit compensates for late timers.
const BURST: Duration = Duration::from_millis(20);

/// Limits the bytes per second of any number of tasks, on any cores. Tasks are served in the order of their arrival, so
/// a task never waits for more than the bytes that were requested before its own.
#[derive(Debug)]
pub struct RateLimiter {
    bytes_per_second: AtomicU64,
    queue: Mutex<Queue>,
}

/// Two running totals of bytes: the bytes requested, and the bytes that the rate has allowed. A request's *ticket* is
/// the total that was requested before it. The request may proceed when the allowed total reaches its ticket.
#[derive(Debug, Default)]
struct Queue {
    requested: f64,
    allowed: f64,
    /// When `allowed` was computed.
    updated: Instant,
}

impl Queue {
    fn advance(&mut self, rate: f64, now: Instant) {
        let earned = rate * (now - self.updated).as_secs_f64();
        let limit = self.requested + rate * BURST.as_secs_f64();
        self.allowed = (self.allowed + earned).min(limit);
        self.updated = now;
    }

    /// Adds a request to the end of the queue, and returns its ticket.
    fn join(&mut self, bytes: usize, rate: f64, now: Instant) -> f64 {
        self.advance(rate, now);
        let ticket = self.requested;
        self.requested += bytes as f64;
        ticket
    }

    /// Returns how long a ticket has to wait at this rate, or `None` if it may proceed.
    fn delay(&mut self, ticket: f64, rate: f64, now: Instant) -> Option<Duration> {
        self.advance(rate, now);
        let bytes_ahead = ticket - self.allowed;
        (bytes_ahead > 0.0).then(|| Duration::from_secs_f64(bytes_ahead / rate))
    }
}

impl RateLimiter {
    /// Creates a limiter.
    pub fn new(bytes_per_second: u64) -> RateLimiter {
        RateLimiter {
            bytes_per_second: bytes_per_second.into(),
            queue: Mutex::default(),
        }
    }

    /// The rate, bytes per second.
    pub fn rate(&self) -> u64 {
        self.bytes_per_second.load(Ordering::Relaxed)
    }

    /// Changes the rate, bytes per second.
    pub fn set_rate(&self, bytes_per_second: u64) {
        self.bytes_per_second
            .store(bytes_per_second, Ordering::Relaxed);
    }

    /// Waits until `bytes` more may be transferred. The bytes count even if the future is dropped.
    pub async fn acquire(&self, bytes: usize) {
        let ticket = self
            .queue
            .lock()
            .join(bytes, self.positive_rate(), io::now());
        while let Some(delay) = self.delay(ticket) {
            io::sleep(delay.clamp(SHORTEST_PAUSE, LONGEST_PAUSE)).await;
        }
    }

    /// Like [`RateLimiter::acquire`], for a thread that may block. Here a rate of 0 stands for no limit.
    pub fn acquire_blocking(&self, bytes: usize) {
        if self.rate() == 0 {
            return;
        }

        let ticket = self
            .queue
            .lock()
            .join(bytes, self.positive_rate(), io::now());
        while self.rate() > 0
            && let Some(delay) = self.delay(ticket)
        {
            std::thread::park_timeout(delay.clamp(SHORTEST_PAUSE, LONGEST_PAUSE));
        }
    }

    fn delay(&self, ticket: f64) -> Option<Duration> {
        self.queue
            .lock()
            .delay(ticket, self.positive_rate(), io::now())
    }

    fn positive_rate(&self) -> f64 {
        self.rate().max(1) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: f64 = 1000.0;

    fn at(seconds: u64) -> Instant {
        Instant::default() + Duration::from_secs(seconds)
    }

    /// Regression: whichever task woke first was served, so a critical repair lost to rebalancing for minutes.
    #[test]
    fn later_requests_do_not_delay_an_earlier_one() {
        let mut queue = Queue::default();
        queue.join(2000, RATE, at(0));
        let early = queue.join(1000, RATE, at(0));
        assert_eq!(
            queue.delay(early, RATE, at(0)),
            Some(Duration::from_secs(2))
        );

        let late = queue.join(1000, RATE, at(2));
        assert_eq!(queue.delay(late, RATE, at(2)), Some(Duration::from_secs(1)));
        assert_eq!(queue.delay(early, RATE, at(2)), None);
    }

    #[test]
    fn a_new_rate_applies_to_requests_that_already_wait() {
        let mut queue = Queue::default();
        queue.join(9000, RATE, at(0));
        let ticket = queue.join(1, RATE, at(0));
        assert_eq!(
            queue.delay(ticket, RATE, at(1)),
            Some(Duration::from_secs(8))
        );
        assert_eq!(
            queue.delay(ticket, 4.0 * RATE, at(1)),
            Some(Duration::from_secs(2))
        );
    }

    #[test]
    fn an_idle_limiter_saves_up_only_a_short_burst() {
        let mut queue = Queue::default();
        let first = queue.join(1020, RATE, at(3600));
        let second = queue.join(1, RATE, at(3600));
        assert_eq!(queue.delay(first, RATE, at(3600)), None);
        assert_eq!(
            queue.delay(second, RATE, at(3600)),
            Some(Duration::from_secs(1))
        );
    }
}
