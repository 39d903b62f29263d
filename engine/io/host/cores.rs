//! Starts one thread per core, pins it to a CPU and runs an executor on it.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvError};
use std::thread::{Builder, JoinHandle};

use super::watchdog::{Heartbeat, Watchdog};
use crate::io::Fallback;

/// The part of a core's state that other threads may access, and the methods that run the core's executor.
pub trait Executor: Heartbeat + Sized {
    /// The kernel resources that an executor needs, such as its rings. They stay on the thread that set them up.
    type Resources;

    /// Creates the state of a core whose executor has not started.
    ///
    /// # Errors
    /// Fails if the system has no free file descriptor.
    fn new() -> io::Result<Self>;

    /// Acquires the resources for running an executor on this thread.
    ///
    /// # Errors
    /// Fails if the kernel or a sandbox forbids one of the resources, or if a limit of the process is too low.
    fn set_up(&self) -> io::Result<Self::Resources>;

    /// Runs an executor on this thread until `future` completes.
    fn run<T>(self: Arc<Self>, resources: Self::Resources, future: impl Future<Output = T>) -> T;
}

/// Running executors; [`Executors::join`] waits for all of their futures.
pub struct Executors {
    threads: Vec<JoinHandle<()>>,
    _watchdog: Watchdog,
}

impl Executors {
    /// Waits until every core's future has completed.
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
    ///
    /// # Errors
    /// Fails if a thread or an executor cannot be set up. In that case, `main` has not been called for any core and all
    /// threads have exited, so the caller can try another kind of executor.
    pub fn start<E: Executor, G, F>(cores: usize, main: G) -> io::Result<Executors>
    where
        G: Fn(usize) -> F + Clone + Send + 'static,
        F: Future<Output = ()> + 'static,
    {
        let executors: Vec<Arc<E>> = (0..cores)
            .map(|_| E::new().map(Arc::new))
            .collect::<io::Result<_>>()?;

        // If a later step fails, dropping the waiting cores terminates their threads.
        let mut waiting = Vec::with_capacity(cores);
        for (core, executor) in executors.iter().enumerate() {
            waiting.push(WaitingCore::set_up(core, executor.clone(), main.clone())?);
        }
        let watchdog = Watchdog::start(executors)?;

        Ok(Executors {
            threads: waiting.into_iter().map(WaitingCore::release).collect(),
            _watchdog: watchdog,
        })
    }
}

/// The thread of a core whose executor is set up, and which waits until the other cores' executors are set up too.
/// Dropping this value terminates the thread without running anything.
struct WaitingCore {
    thread: Option<JoinHandle<()>>,
    should_run: mpsc::Sender<bool>,
}

impl WaitingCore {
    fn set_up<E: Executor, F: Future<Output = ()>>(
        core: usize,
        executor: Arc<E>,
        main: impl Fn(usize) -> F + Send + 'static,
    ) -> io::Result<WaitingCore> {
        let (report_set_up, set_up_result) = mpsc::channel();
        let (should_run, decision) = mpsc::channel();
        let body = move || {
            if let Err(error) = pin_to_cpu(core) {
                Fallback::NoPinning.enable(&format!(
                    "sched_setaffinity failed: {error}; allow it in the sandbox"
                ));
            }

            // The receiver waits for the result, so neither send can fail.
            match executor.set_up() {
                Err(error) => drop(report_set_up.send(Err(error))),
                Ok(resources) => {
                    drop(report_set_up.send(Ok(())));
                    if decision.recv() == Ok(true) {
                        executor.run(resources, async move { main(core).await });
                    }
                }
            }
        };

        let thread = Builder::new().name(format!("core-{core}")).spawn(body)?;
        let waiting = WaitingCore {
            thread: Some(thread),
            should_run,
        };

        match set_up_result.recv() {
            Ok(result) => result.map(|()| waiting),
            Err(RecvError) => Err(io::Error::other("a core's thread exited during startup")),
        }
    }

    /// Lets the core run, and returns its thread.
    fn release(mut self) -> JoinHandle<()> {
        self.should_run.send(true).expect("the thread waits");
        self.thread.take().expect("a core is released only once")
    }
}

impl Drop for WaitingCore {
    fn drop(&mut self) {
        if let Some(thread) = self.thread.take() {
            // If its set-up failed, the thread has already exited, and `set_up` has returned that error.
            let _ = self.should_run.send(false);
            let _ = thread.join();
        }
    }
}

/// An executor that is set up on this thread, to run one future.
pub struct LocalCore<E: Executor> {
    executor: Arc<E>,
    resources: E::Resources,
    _watchdog: Watchdog,
}

impl<E: Executor> LocalCore<E> {
    /// Sets up the executor. Fails if [`Executor::set_up`] fails.
    pub fn set_up() -> io::Result<LocalCore<E>> {
        let executor = Arc::new(E::new()?);
        Ok(LocalCore {
            resources: executor.set_up()?,
            _watchdog: Watchdog::start(vec![executor.clone()])?,
            executor,
        })
    }

    /// Runs `future` to completion.
    pub fn run<T>(self, future: impl Future<Output = T>) -> T {
        self.executor.run(self.resources, future)
    }
}

/// Pins this thread to one of the CPUs that the process may use. Does nothing if a cgroup quota grants only a share of
/// those CPUs, because all containers on a machine would then compete for its first CPUs.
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
