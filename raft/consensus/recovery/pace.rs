//! Slows down the writing, copying and verification of checkpoints, so that clients hardly notice them.
//!
//! The work runs in short *turns*, and rests between them. It does not rest while anything is waiting for a checkpoint.

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use engine::io::{Instant, now, sleep};

use crate::limits::CHECKPOINT_PAUSE_FACTOR;

/// The minimum length of a turn.
const TURN: Duration = Duration::from_millis(1);
/// The maximum length of a rest. A turn that was long because it waited for a slow disk has hardly delayed other work.
const REST_MAX: Duration = Duration::from_millis(100);
/// Work does not rest for this long after it starts, so that a small store is not delayed.
const HEAD_START: Duration = Duration::from_millis(50);

/// Indicates whether the work on checkpoints is urgent. Clones share that state.
#[derive(Clone, Default)]
pub struct Urgency(Arc<AtomicBool>);

impl Urgency {
    /// Returns a new, independent urgency that is set. Use it for work that a caller is waiting for.
    pub fn always() -> Urgency {
        Urgency(Arc::new(AtomicBool::new(true)))
    }

    pub fn set(&self, is_urgent: bool) {
        self.0.store(is_urgent, Ordering::Relaxed);
    }

    pub fn is_urgent(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// The turns of one piece of work.
pub struct Pace {
    urgency: Urgency,
    turn_began: Instant,
}

impl Pace {
    pub fn new(urgency: &Urgency) -> Pace {
        Pace {
            urgency: urgency.clone(),
            turn_began: now() + HEAD_START,
        }
    }

    /// Rests if the turn is over.
    pub async fn rest(&mut self) {
        if let Some(rest) = self.end_turn() {
            sleep(rest).await;
        }
    }

    /// Like [`Pace::rest`], but blocks the thread.
    fn rest_blocking(&mut self) {
        if let Some(rest) = self.end_turn() {
            std::thread::park_timeout(rest);
        }
    }

    fn end_turn(&mut self) -> Option<Duration> {
        let now = now();
        if now < self.turn_began + TURN {
            return None;
        }

        let mut rest = ((now - self.turn_began) * CHECKPOINT_PAUSE_FACTOR).min(REST_MAX);
        if self.urgency.is_urgent() {
            rest = Duration::ZERO;
        }
        self.turn_began = now + rest;
        (!rest.is_zero()).then_some(rest)
    }
}

/// A stream that is paced by blocking in its reads and writes. The time between two calls also counts as work.
pub struct Paced<S> {
    stream: S,
    pace: Pace,
}

impl<S> Paced<S> {
    pub fn new(stream: S, urgency: &Urgency) -> Paced<S> {
        let pace = Pace::new(urgency);
        Paced { stream, pace }
    }
}

impl<S: Read> Read for Paced<S> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.pace.rest_blocking();
        self.stream.read(buf)
    }
}

impl<S: Write> Write for Paced<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.pace.rest_blocking();
        self.stream.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

impl<S: Seek> Seek for Paced<S> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.stream.seek(to)
    }
}
