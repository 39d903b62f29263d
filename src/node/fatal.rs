//! Terminates the process after an error that a running node cannot recover from, and decides which panics are fatal.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::error::Error;
use crate::telemetry::event_log;
use crate::text::storable;

/// The error of a call that has panicked.
pub const PANICKED: &str =
    "the call has panicked, perhaps at a malformed reply: see the node's log";

thread_local! {
    /// Whether this thread runs within [`contain`].
    static IS_CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// Logs the error and exits with its code. Acknowledged writes are durable already; writes in flight may be lost.
pub fn exit(error: &Error) -> ! {
    if event_log::finish(Some(error)) {
        engine::io::close_sockets();
        std::process::exit(error.exit_code().into());
    }
    engine::io::end_process(&format!("hamster: {error}"), error.exit_code())
}

/// Makes a panic abort the process before it unwinds, because the other threads could otherwise serve state that the
/// panic has left inconsistent. A panic within [`contain`] is only logged and counted.
pub fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if IS_CONTAINED.get() {
            report_contained(&panic.to_string());
            return;
        }

        report(panic);
        engine::io::close_sockets();
        std::process::abort();
    }));
}

/// Logs and counts a panic that has failed only one call.
pub fn report_contained(panic: &str) {
    event_log::count_panic();
    tracing::error!(
        thread = std::thread::current().name(),
        panic = storable(panic),
        "a bug made one call fail, but the node is still running: please report it"
    );
}

/// Runs `work` so that a panic does not terminate the process. This also covers the tasks of a tokio runtime on this
/// thread: a task that panics fails without affecting the others. `work` must not change any stored state.
///
/// # Errors
/// Returns [`PANICKED`] if `work` itself panics.
pub fn contain<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    let was_contained = IS_CONTAINED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    IS_CONTAINED.set(was_contained);
    result.map_err(|_| PANICKED.to_owned())
}
