//! The time during which a command may enter the log.

use engine::io::{Instant, now};

use crate::limits::{COMMAND_TIMEOUT, OUTCOME_TIMEOUT};

/// The time during which a command may enter the log.
#[derive(Clone, Copy, Debug)]
pub struct Lifetime {
    /// No leader appends the command after this time.
    pub(crate) deadline: Instant,
}

impl Lifetime {
    /// Begins a lifetime now.
    pub(crate) fn begin() -> Lifetime {
        Lifetime { deadline: now() + COMMAND_TIMEOUT }
    }

    /// Whether the command must no longer be proposed.
    pub(crate) fn has_ended(self, now: Instant) -> bool {
        self.deadline <= now
    }

    /// The time from which a caller may be told that the outcome is unknown.
    pub(crate) fn give_up_at(self) -> Instant {
        self.deadline + (OUTCOME_TIMEOUT - COMMAND_TIMEOUT)
    }
}
