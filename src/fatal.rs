//! Exits the process after an error that a running node cannot recover from.

use crate::error::Error;
use crate::telemetry::event_log;

/// Logs the error and exits with its code. Acknowledged writes are durable already; writes in flight may be lost.
pub fn exit(error: &Error) -> ! {
    if event_log::finish(Some(error)) {
        engine::io::close_sockets();
        std::process::exit(error.exit_code().into());
    }
    engine::io::end_process(&format!("hamster: {error}"), error.exit_code())
}
