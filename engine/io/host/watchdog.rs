//! A watchdog thread that checks that each core's event loop makes progress. It reports a core that
//! is blocked, and aborts the process with a message if the core stays blocked.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{Builder, JoinHandle, park_timeout};
use std::time::Duration;

/// Time between two checks of the cores.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A core is blocked if it is awake but starts no round of its event loop for this long.
const BLOCKED_AFTER: Duration = Duration::from_secs(10);
/// The process aborts once a core has been blocked for this long.
const STUCK_AFTER: Duration = Duration::from_secs(30);

/// The number of blocked cores of this process.
static BLOCKED_CORES: AtomicUsize = AtomicUsize::new(0);

/// Whether a core of this process has been stuck in one task or system call for ten seconds.
pub fn is_core_blocked() -> bool {
    BLOCKED_CORES.load(Ordering::Relaxed) > 0
}

/// A core's liveness signal for the watchdog.
pub trait Heartbeat: Send + Sync + 'static {
    /// Returns the number of event loop rounds started, and whether the core is asleep.
    fn heartbeat(&self) -> (u64, bool);
}

/// The watchdog thread. It stops when this value is dropped.
pub struct Watchdog {
    thread: Option<JoinHandle<()>>,
    stop: Arc<AtomicBool>,
}

impl Watchdog {
    /// Starts watching these cores.
    pub fn start<P: Heartbeat>(cores: Vec<Arc<P>>) -> io::Result<Watchdog> {
        let stop = Arc::new(AtomicBool::new(false));
        let seen = stop.clone();
        let thread = Builder::new()
            .name("watchdog".to_owned())
            .spawn(move || watch(&cores, &seen))?;
        Ok(Watchdog {
            thread: Some(thread),
            stop,
        })
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            let _ = thread.join();
        }
    }
}

/// The watchdog's record of one core. It counts checks rather than measuring time, so that a pause of the whole process
/// does not count as a stall.
#[derive(Default)]
struct Progress {
    rounds: u64,
    stalled: Duration,
}

impl Progress {
    fn update(&mut self, (rounds, is_asleep): (u64, bool)) {
        if is_asleep || rounds != self.rounds {
            *self = Progress {
                rounds,
                stalled: Duration::ZERO,
            };
        } else {
            self.stalled += CHECK_INTERVAL;
        }
    }
}

fn watch<P: Heartbeat>(cores: &[Arc<P>], stop: &AtomicBool) {
    let mut progress: Vec<Progress> = cores.iter().map(|_| Progress::default()).collect();
    let mut reported = 0;

    while !stop.load(Ordering::Acquire) {
        park_timeout(CHECK_INTERVAL);
        for (number, (core, progress)) in cores.iter().zip(&mut progress).enumerate() {
            progress.update(core.heartbeat());
            if progress.stalled > STUCK_AFTER {
                report_and_abort(number);
            }
        }

        let blocked = progress
            .iter()
            .filter(|core| core.stalled >= BLOCKED_AFTER)
            .count();
        BLOCKED_CORES.fetch_add(blocked, Ordering::Relaxed);
        BLOCKED_CORES.fetch_sub(reported, Ordering::Relaxed);
        reported = blocked;
    }

    BLOCKED_CORES.fetch_sub(reported, Ordering::Relaxed);
}

#[allow(clippy::print_stderr)]
fn report_and_abort(core: usize) -> ! {
    super::close_sockets();
    let seconds = STUCK_AFTER.as_secs();
    eprintln!(
        "hamster: core {core} has been stuck in one task for {seconds}s; \
         aborting the process so that it can be restarted"
    );
    std::process::abort();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::{block_on, is_core_blocked, sleep};

    #[test]
    fn a_blocked_core_is_reported_until_it_goes_on() {
        let step = Duration::from_millis(50);
        let test = async {
            // The watchdog would abort the process if it did not report the core first.
            while !is_core_blocked() {
                std::thread::sleep(step);
            }
            while is_core_blocked() {
                sleep(step).await;
            }
        };
        block_on(async { crate::io::timeout(2 * STUCK_AFTER, test).await })
            .expect("executor")
            .expect("in time");
    }
}
