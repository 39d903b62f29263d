//! The timer queue of one core, ordered by deadline. The earliest deadline is the executor's timeout when it waits for
//! I/O.

use std::collections::BTreeMap;
use std::task::Waker;

use crate::io::Instant;

/// The wakers of sleeping tasks, by deadline and timer id.
#[derive(Default)]
pub struct Timers {
    waiting: BTreeMap<(Instant, u64), Waker>,
    last_id: u64,
}

impl Timers {
    /// Returns the earliest deadline.
    pub fn next(&self) -> Option<Instant> {
        self.waiting.first_key_value().map(|((at, _), _)| *at)
    }

    /// Allocates a timer id.
    pub fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Sets a timer, or replaces its waker.
    pub fn insert(&mut self, at: Instant, id: u64, waker: Waker) {
        self.waiting.insert((at, id), waker);
    }

    /// Cancels a timer and returns its waker.
    pub fn remove(&mut self, at: Instant, id: u64) -> Option<Waker> {
        self.waiting.remove(&(at, id))
    }

    /// Removes the timers that are due and appends their wakers to `wakers`.
    pub fn expire(&mut self, now: Instant, wakers: &mut Vec<Waker>) {
        while let Some(first) = self.waiting.first_entry()
            && first.key().0 <= now
        {
            wakers.push(first.remove());
        }
    }
}
