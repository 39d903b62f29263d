//! Handles SIGTERM and SIGINT: the first signal starts a graceful shutdown, the second exits the process immediately.

use std::sync::LazyLock;

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::error::{Error, Result};
use crate::latch::{Latch, latch};

/// Returns a latch that opens when the first signal arrives. The first call installs the handler. All calls return the
/// same latch, so that a signal is not lost if it arrives between two phases of startup.
pub fn watch() -> Result<Latch> {
    static SHUTDOWN: LazyLock<Result<Latch>> = LazyLock::new(start);
    SHUTDOWN.clone()
}

/// Starts the thread that handles signals, which lives as long as the process.
fn start() -> Result<Latch> {
    let mut signals = Signals::new([SIGTERM, SIGINT])
        .map_err(|error| Error::refused(format!("cannot watch for signals: {error}")))?;

    let (opener, shutdown) = latch();
    let spawned = engine::io::spawn_thread("signals", move || {
        let mut closed = Some(opener);
        for signal in signals.forever() {
            // The first signal drops the opener, which opens the latch.
            if closed.take().is_none() {
                engine::io::close_sockets();
                // A shell reports this status for a process that a signal has terminated.
                std::process::exit(128 + signal);
            }
        }
    });

    spawned.map_err(|error| {
        Error::refused(format!(
            "cannot start a thread ({error}): raise `ulimit -u`"
        ))
    })?;
    Ok(shutdown)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: a node with `--peer` ignored a SIGTERM that arrived while it was joining.
    #[test]
    fn a_later_phase_of_the_start_sees_an_earlier_signal() {
        let forming = watch().unwrap();
        signal_hook::low_level::raise(SIGTERM).unwrap();
        futures_lite::future::block_on(forming.wait());
        assert!(watch().unwrap().is_open());
    }
}
