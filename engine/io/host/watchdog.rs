//! A watchdog thread that checks that each core's event loop makes progress, and aborts the process with a message when
//! a core has been stuck for too long.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Builder, JoinHandle, park_timeout};
use std::time::{Duration, Instant};

/// The process aborts if a core is awake but starts no round of its event loop for this long.
const STUCK_AFTER: Duration = Duration::from_secs(30);

/// A core's liveness signal for the watchdog.
pub trait Heartbeat: Send + Sync + 'static {
    /// Time between two checks of the cores.
    const INTERVAL: Duration;

    /// Returns the number of event loop rounds started, and whether the core is asleep.
    fn heartbeat(&self) -> (u64, bool);
}

/// The watchdog thread. It stops when this is dropped.
pub struct Watchdog {
    thread: Option<JoinHandle<()>>,
    stop: Arc<AtomicBool>,
}

impl Watchdog {
    /// Starts watching these cores.
    pub fn start<P: Heartbeat>(cores: Vec<Arc<P>>) -> io::Result<Watchdog> {
        let stop = Arc::new(AtomicBool::new(false));
        let seen = stop.clone();
        let thread = Builder::new().name("watchdog".to_owned()).spawn(move || watch(&cores, &seen))?;
        Ok(Watchdog { thread: Some(thread), stop })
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

fn watch<P: Heartbeat>(cores: &[Arc<P>], stop: &AtomicBool) {
    let mut seen: Vec<(u64, Instant)> =
        cores.iter().map(|core| (core.heartbeat().0, Instant::now())).collect();
    while !stop.load(Ordering::Acquire) {
        park_timeout(P::INTERVAL);
        for (number, (core, seen)) in cores.iter().zip(&mut seen).enumerate() {
            let (rounds, asleep) = core.heartbeat();
            if asleep || rounds != seen.0 {
                *seen = (rounds, Instant::now());
            } else if seen.1.elapsed() > STUCK_AFTER {
                report_and_abort(number);
            }
        }
    }
}

#[allow(clippy::print_stderr)]
fn report_and_abort(core: usize) -> ! {
    eprintln!(
        "hamster: core {core} has been stuck in one task for {STUCK_AFTER:?}; \
         aborting the process so that it can be restarted"
    );
    std::process::abort();
}
