//! The time during which a command may enter the log.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use engine::io::{Instant, now};

use crate::limits::{COMMAND_TIMEOUT, OUTCOME_TIMEOUT};

/// Tells the commands of a client that the client has left, so that they are not retried. Clones share the flag.
#[derive(Clone, Debug, Default)]
pub struct Abandonment(Arc<AtomicBool>);

impl Abandonment {
    /// Sets whether the client has left.
    pub fn set(&self, has_left: bool) {
        self.0.store(has_left, Ordering::Relaxed);
    }
}

/// The time during which a command may enter the log.
#[derive(Clone, Debug)]
pub struct Lifetime {
    /// No leader appends the command after this time.
    pub(crate) deadline: Instant,
    abandonment: Option<Abandonment>,
}

impl Lifetime {
    /// Begins a lifetime now. It ends early if `abandonment` is set.
    pub(crate) fn begin(abandonment: Option<Abandonment>) -> Lifetime {
        Lifetime { deadline: now() + COMMAND_TIMEOUT, abandonment }
    }

    /// Whether the command's client has left.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.abandonment.as_ref().is_some_and(|abandonment| abandonment.0.load(Ordering::Relaxed))
    }

    /// Whether the command must no longer be proposed.
    pub(crate) fn has_ended(&self, now: Instant) -> bool {
        self.deadline <= now || self.is_abandoned()
    }

    /// The time from which a caller may be told that the outcome is unknown.
    pub(crate) fn give_up_at(&self) -> Instant {
        self.deadline + (OUTCOME_TIMEOUT - COMMAND_TIMEOUT)
    }
}
