//! The time during which a command may enter the log.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use engine::io::{Instant, now};

use crate::limits::{COMMAND_TIMEOUT, OUTCOME_TIMEOUT};

/// Tells the proposer that the caller has cancelled a command. Clones share their state.
#[derive(Clone, Debug)]
pub struct CancellationToken(Option<Arc<AtomicBool>>);

impl CancellationToken {
    /// The token of a caller that never cancels.
    pub const NEVER: CancellationToken = CancellationToken(None);

    /// Creates a token that can be cancelled.
    pub fn cancellable() -> CancellationToken {
        CancellationToken(Some(Arc::default()))
    }

    /// Ends the lifetime of this token's commands. A command that a leader has already received may
    /// still take effect.
    pub fn cancel(&self) {
        if let Some(is_cancelled) = &self.0 {
            is_cancelled.store(true, Ordering::Relaxed);
        }
    }

    /// Whether [`CancellationToken::cancel`] was called.
    pub fn is_cancelled(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|is_cancelled| is_cancelled.load(Ordering::Relaxed))
    }
}

/// The time during which a command may enter the log.
#[derive(Clone, Debug)]
pub struct Lifetime {
    /// No leader appends the command after this time.
    pub(crate) deadline: Instant,
    cancellation: CancellationToken,
}

impl Lifetime {
    /// Begins a lifetime now.
    pub(crate) fn begin(cancellation: CancellationToken) -> Lifetime {
        Lifetime {
            deadline: now() + COMMAND_TIMEOUT,
            cancellation,
        }
    }

    /// Whether the command must no longer be proposed.
    pub(crate) fn has_ended(&self, now: Instant) -> bool {
        self.deadline <= now || self.cancellation.is_cancelled()
    }

    /// Returns the earliest time at which the caller may be told that the outcome is unknown.
    pub(crate) fn give_up_at(&self) -> Instant {
        self.deadline + (OUTCOME_TIMEOUT - COMMAND_TIMEOUT)
    }
}
