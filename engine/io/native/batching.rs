//! Batches I/O events on a busy core.
//!
//! A core that runs a round of its event loop for every packet, message and completed write spends more time on rounds
//! than on requests. So while many requests are in flight, a core with no ready task waits briefly for a batch of
//! events. With few requests it wakes on the first event, so a single client sees no delay.

use std::cell::Cell;
use std::time::Duration;

use crate::io::host::requests_in_flight;

/// A core waits for a batch of events only if at least this many requests are in flight.
const REQUESTS_MIN: usize = 6;
/// How long a core waits for a batch. After this time, a single event wakes it.
const BATCH_TIMEOUT: Duration = Duration::from_micros(100);

/// Maximum back-off after unsuccessful batch waits, in rounds.
const MAX_SKIPPED: u32 = 64;

/// Decides when a core waits for a batch of events. The requests in flight may all be waiting for slow clients, so
/// batching backs off exponentially: after a wait that yields at most one event, the next rounds do not batch.
#[derive(Default)]
pub struct EventBatcher {
    /// The current back-off: the number of rounds without batching.
    skip: Cell<u32>,
    skipped: Cell<u32>,
}

impl EventBatcher {
    /// Returns the batch size and timeout for the next wait, or `None` to wake on the first event.
    pub fn next(&self) -> Option<(usize, Duration)> {
        let requests = requests_in_flight();
        if requests < REQUESTS_MIN {
            return None;
        }

        if self.skipped.get() < self.skip.get() {
            self.skipped.set(self.skipped.get() + 1);
            return None;
        }

        Some((requests, BATCH_TIMEOUT))
    }

    /// Records how many events a batch wait yielded, and adjusts the back-off.
    pub fn record(&self, events: usize) {
        self.skipped.set(0);
        self.skip.set(if events > 1 {
            0
        } else {
            (2 * self.skip.get() + 1).min(MAX_SKIPPED)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::{RequestInFlight, begin_request};

    /// Regression: next to requests with stalled clients, each step of any other request took 100 microseconds longer.
    #[test]
    fn batching_backs_off_after_waits_that_yield_one_event() {
        let _stalled: Vec<RequestInFlight> = (0..REQUESTS_MIN).map(|_| begin_request()).collect();
        let batcher = EventBatcher::default();
        for skipped in [1, 3, 7] {
            assert!(batcher.next().is_some());
            batcher.record(1);
            assert!((0..skipped).all(|_| batcher.next().is_none()));
        }
        assert!(batcher.next().is_some());
        batcher.record(2);
        assert!(batcher.next().is_some(), "a batch resets the back-off");
    }
}
