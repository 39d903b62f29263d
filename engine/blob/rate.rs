//! Limits the bandwidth of a background job, across all cores of a node.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::io::{self, Instant};

/// The longest single sleep, so that a change of rate takes effect within this time.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// The shortest sleep, so that many waiting tasks do not wake for every few bytes.
const SHORTEST_PAUSE: Duration = Duration::from_millis(1);
/// A limiter that was idle saves up the bytes of this much time, which makes up for late timers.
const BURST: Duration = Duration::from_millis(20);

/// Limits the bytes per second of any number of tasks, on any cores.
#[derive(Debug)]
pub struct RateLimiter {
    bytes_per_second: AtomicU64,
    /// The bytes transferred ahead of the rate, and when that was computed.
    ahead: Mutex<(f64, Instant)>,
}

impl RateLimiter {
    /// Creates a limiter.
    pub fn new(bytes_per_second: u64) -> RateLimiter {
        RateLimiter { bytes_per_second: bytes_per_second.into(), ahead: Mutex::default() }
    }

    /// The rate, bytes per second.
    pub fn rate(&self) -> u64 {
        self.bytes_per_second.load(Ordering::Relaxed)
    }

    /// Changes the rate, bytes per second.
    pub fn set_rate(&self, bytes_per_second: u64) {
        self.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Waits until `bytes` more may be transferred.
    pub async fn acquire(&self, bytes: usize) {
        while let Some(pause) = self.try_acquire(bytes) {
            io::sleep(pause.clamp(SHORTEST_PAUSE, LONGEST_PAUSE)).await;
        }
    }

    /// Takes `bytes` from the budget, or returns how long to wait.
    fn try_acquire(&self, bytes: usize) -> Option<Duration> {
        let rate = self.rate().max(1) as f64;
        let mut state = self.ahead.lock().unwrap_or_else(PoisonError::into_inner);
        let now = io::now();
        let ahead = (state.0 - rate * (now - state.1).as_secs_f64()).max(-rate * BURST.as_secs_f64());
        *state = (if ahead > 0.0 { ahead } else { ahead + bytes as f64 }, now);
        (ahead > 0.0).then(|| Duration::from_secs_f64(ahead / rate))
    }
}
