//! Starts one thread per core, pins it to a CPU and runs an executor on it.

use std::future::Future;
use std::io;
use std::sync::{Arc, mpsc};

use super::watchdog::{Heartbeat, Watchdog};
use crate::io::Fallback;

/// The part of a core that other threads may touch, and how to run its executor.
pub trait Executor: Heartbeat + Sized {
    /// Creates the state of a core whose executor has not started.
    ///
    /// # Errors
    /// The system has no free descriptor.
    fn new() -> io::Result<Self>;

    /// Runs an executor on this thread until `future` completes. Calls `started` with the result of the set-up, and
    /// returns `None` if the set-up failed.
    fn run<T>(
        self: Arc<Self>,
        future: impl Future<Output = T>,
        started: impl FnOnce(io::Result<()>),
    ) -> Option<T>;
}

/// Running executors; [`Executors::join`] waits for all of their futures.
pub struct Executors {
    threads: Vec<std::thread::JoinHandle<()>>,
    _watchdog: Watchdog,
}

impl Executors {
    /// Waits until every core's future has ended.
    pub fn join(self) -> io::Result<()> {
        let mut result = Ok(());
        for thread in self.threads {
            if thread.join().is_err() {
                result = Err(io::Error::other("a core's task panicked"));
            }
        }
        result
    }

    /// Starts `cores` pinned executors. Each runs the future that `main(core)` builds on it.
    pub fn start<E: Executor, G, F>(cores: usize, main: G) -> io::Result<Executors>
    where
        G: Fn(usize) -> F + Clone + Send + 'static,
        F: Future<Output = ()> + 'static,
    {
        let mut executors = Vec::with_capacity(cores);
        let mut threads = Vec::with_capacity(cores);
        for core in 0..cores {
            let executor = Arc::new(E::new()?);
            executors.push(executor.clone());
            let main = main.clone();
            let (sender, started) = mpsc::channel();
            let body = move || {
                if let Err(error) = pin_to_cpu(core) {
                    Fallback::NoPinning.enable(&format!(
                        "sched_setaffinity failed: {error}; allow it in the sandbox"
                    ));
                }
                executor.run(async move { main(core).await }, move |result| {
                    // The receiver waits for this message, so the send cannot fail.
                    let _ = sender.send(result);
                });
            };
            threads.push(
                std::thread::Builder::new()
                    .name(format!("core-{core}"))
                    .spawn(body)?,
            );
            started.recv().unwrap_or_else(|_| {
                Err(io::Error::other("a core's thread exited during start-up"))
            })?;
        }
        Ok(Executors {
            threads,
            _watchdog: Watchdog::start(executors)?,
        })
    }
}

/// Runs one future to completion on its own executor on this thread.
pub fn block_on<E: Executor, T>(future: impl Future<Output = T>) -> io::Result<T> {
    let mut result = Ok(());
    let executor = Arc::new(E::new()?);
    let _watchdog = Watchdog::start(vec![executor.clone()])?;
    let value = executor.run(future, |started| result = started);
    result?;
    Ok(value.unwrap_or_else(|| unreachable!("a started executor returns a value")))
}

/// Pins this thread to one of the CPUs that the process may use, unless a cgroup quota grants only a share of them: all
/// containers of a machine would then compete for its first CPUs.
fn pin_to_cpu(core: usize) -> io::Result<()> {
    use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
    let allowed = sched_getaffinity(None)?;
    let cpus: Vec<usize> = (0..CpuSet::MAX_CPU)
        .filter(|cpu| allowed.is_set(*cpu))
        .collect();
    if std::thread::available_parallelism()?.get() < cpus.len() {
        return Ok(());
    }
    let mut own = CpuSet::new();
    own.set(cpus[core % cpus.len()]);
    Ok(sched_setaffinity(None, &own)?)
}
