//! Thread pools for blocking calls. Infrequent file operations always run here; reads, writes and syncs do only where
//! io_uring is unavailable.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

type Call = Box<dyn FnOnce() + Send>;

/// A pool grows if calls wait this long while no thread takes any.
const STUCK_AFTER: Duration = Duration::from_millis(250);
/// The size to which a pool can grow.
const MAX_THREADS: usize = 512;

/// The threads for rare calls.
static RARE: ThreadPool = ThreadPool { name: "blocking", threads: 2, calls: OnceLock::new() };
/// The threads for reads without io_uring. They are separate, so that reads go on while writes hang. The cores' memory budgets
/// bound the queue.
#[cfg(not(feature = "glommio"))]
pub static FILE_READS: ThreadPool = ThreadPool { name: "file-read", threads: 8, calls: OnceLock::new() };
/// The threads for writes and syncs without io_uring. The cores' memory budgets bound the queue.
#[cfg(not(feature = "glommio"))]
pub static FILE_WRITES: ThreadPool = ThreadPool { name: "file-write", threads: 16, calls: OnceLock::new() };

/// A pool of threads that run calls in FIFO order.
pub struct ThreadPool {
    name: &'static str,
    threads: usize,
    calls: OnceLock<flume::Sender<Call>>,
}

impl ThreadPool {
    /// Starts the threads. They inherit the caller's CPU affinity, so call this before a core is pinned; otherwise the
    /// calls of all cores would run on one CPU.
    ///
    /// # Errors
    /// A thread cannot be spawned.
    pub fn start(&self) -> io::Result<&flume::Sender<Call>> {
        if let Some(calls) = self.calls.get() {
            return Ok(calls);
        }
        let (sender, receiver) = flume::unbounded::<Call>();
        let workers = Workers { name: self.name, calls: receiver, taken: Arc::default(), count: 0 }
            .add(self.threads)?;
        std::thread::Builder::new().name(format!("{}-pool", self.name)).spawn(move || workers.supervise())?;
        // If two threads get here at the same time, one set of worker threads ends together with its sender.
        Ok(self.calls.get_or_init(|| sender))
    }

    /// Runs `call` on one of the threads and waits for its result. Once polled, it runs even if the future is dropped.
    pub async fn run<T: Send + 'static>(
        &self,
        call: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, result) = flume::bounded(1);
        let call = move || {
            let result = catch_unwind(AssertUnwindSafe(call));
            let _ = sender.send(result.unwrap_or_else(|_| Err(io::Error::other("a blocking call panicked"))));
        };
        let gone = || io::Error::other("the thread pool for blocking calls has stopped");
        self.start()?.send(Box::new(call)).map_err(|_| gone())?;
        result.recv_async().await.map_err(|_| gone())?
    }
}

/// The threads of a pool.
struct Workers {
    name: &'static str,
    calls: flume::Receiver<Call>,
    /// The number of calls that the threads have taken from the queue.
    taken: Arc<AtomicU64>,
    count: usize,
}

impl Workers {
    fn add(mut self, threads: usize) -> io::Result<Workers> {
        for _ in 0..threads {
            let (calls, taken) = (self.calls.clone(), self.taken.clone());
            let body = move || {
                for call in calls.iter() {
                    taken.fetch_add(1, Ordering::Relaxed);
                    call();
                }
            };
            std::thread::Builder::new().name(format!("{}-{}", self.name, self.count)).spawn(body)?;
            self.count += 1;
        }
        Ok(self)
    }

    /// Adds threads whenever all are stuck, so that calls to a hung drive do not block those to other drives.
    fn supervise(mut self) {
        let mut stuck_at = None;
        while self.count < MAX_THREADS && !self.calls.is_disconnected() {
            std::thread::park_timeout(STUCK_AFTER);
            let waiting_at = (!self.calls.is_empty()).then(|| self.taken.load(Ordering::Relaxed));
            if std::mem::replace(&mut stuck_at, waiting_at) == waiting_at && waiting_at.is_some() {
                let more = self.calls.len().clamp(2, 32).min(MAX_THREADS - self.count);
                match self.add(more) {
                    Ok(workers) => self = workers,
                    Err(error) => return tracing::error!(%error, "cannot add threads for file operations"),
                }
            }
        }
    }
}

/// Starts the threads for rare calls; see [`ThreadPool::start`].
///
/// # Errors
/// A thread cannot be spawned.
pub fn start() -> io::Result<()> {
    RARE.start().map(drop)
}

/// Runs a rare call on another thread and waits for its result.
pub async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    RARE.run(call).await
}

/// Drops `value` on another thread.
pub fn drop_in_background<T: Send + 'static>(value: T) {
    if let Ok(calls) = RARE.start() {
        let _ = calls.send(Box::new(move || drop(value)));
    }
}

#[cfg(test)]
mod tests {
    use rustix::thread::sched_getaffinity;

    use super::*;
    use crate::io::run_executors;

    /// Regression: threads that a pinned core started, such as the pool at its first call, competed for that core's CPU.
    #[test]
    fn blocking_calls_and_new_threads_run_on_all_cpus() {
        let (sender, cpus) = std::sync::mpsc::channel();
        let cores = run_executors(1, move |_| {
            let sender = sender.clone();
            async move {
                let allowed = blocking(|| Ok(sched_getaffinity(None)?.count())).await;
                sender.send(allowed.expect("called")).expect("waited for");
                let report =
                    move || sender.send(sched_getaffinity(None).expect("known").count()).expect("waited for");
                crate::io::spawn_thread("helper", report).expect("started");
            }
        });
        cores.expect("started").join().expect("ended");
        assert_eq!(cpus.iter().collect::<Vec<_>>(), [sched_getaffinity(None).expect("known").count(); 2]);
    }

    /// Otherwise the calls to one hung drive would block those to all other drives.
    #[test]
    fn a_pool_whose_threads_are_all_stuck_grows() {
        static POOL: ThreadPool = ThreadPool { name: "stuck", threads: 2, calls: OnceLock::new() };
        let (release, released) = flume::unbounded::<()>();
        let (done, finished) = flume::unbounded();
        let calls = POOL.start().expect("started");
        // More than one round of growth adds.
        for _ in 0..40 {
            let released = released.clone();
            calls.send(Box::new(move || released.iter().for_each(drop))).expect("queued");
        }
        calls.send(Box::new(move || done.send(()).expect("waited for"))).expect("queued");
        finished.recv_timeout(Duration::from_secs(60)).expect("the last call runs");
        drop(release);
    }
}
