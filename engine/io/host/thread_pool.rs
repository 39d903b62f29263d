//! A bounded pool of threads for blocking calls. Threads start when they are needed, and exit after they have been idle
//! for a while.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::spawn_thread;

/// A thread exits after it has been idle for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

type Call = Box<dyn FnOnce() + Send>;

/// Threads that run calls in FIFO order. The queue has no limit of its own, so the callers must limit it.
pub struct ThreadPool(Arc<PoolInner>);

struct PoolInner {
    name: &'static str,
    threads_max: usize,
    state: Mutex<PoolState>,
    queued: Condvar,
}

#[derive(Default)]
struct PoolState {
    calls: VecDeque<Call>,
    threads: usize,
    /// The number of threads that are not running a call.
    idle: usize,
}

impl ThreadPool {
    /// Creates a pool that has no threads yet.
    pub fn new(name: &'static str, threads_max: usize) -> ThreadPool {
        ThreadPool(Arc::new(PoolInner {
            name,
            threads_max,
            state: Mutex::default(),
            queued: Condvar::new(),
        }))
    }

    /// Runs `call` on one of the threads and waits for its result. Once the future has been polled, `call` runs even if
    /// the future is dropped.
    ///
    /// # Errors
    /// Fails if `call` fails, or if the pool's first thread cannot be started.
    pub async fn run<T: Send + 'static>(
        &self,
        call: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, result) = flume::bounded(1);
        self.submit(Box::new(move || {
            // The caller may have stopped waiting.
            let _ = sender.send(call());
        }))?;
        result.recv_async().await.map_err(|_| panicked())?
    }

    /// Queues `call` immediately, and returns a future of its result. Dropping the future cancels the call. A call that
    /// is still queued then never starts, and a running call can detect the cancellation by calling its argument.
    ///
    /// # Errors
    /// Fails if the pool's first thread cannot be started, or if the call panics.
    pub fn run_cancellable<T, F>(&self, call: F) -> impl Future<Output = io::Result<T>> + use<T, F>
    where
        T: Send + 'static,
        F: FnOnce(&dyn Fn() -> bool) -> T + Send + 'static,
    {
        let (sender, result) = flume::bounded(1);
        let submitted = self.submit(Box::new(move || {
            let is_cancelled = || sender.is_disconnected();
            if !is_cancelled() {
                // The caller may have stopped waiting.
                let _ = sender.send(call(&is_cancelled));
            }
        }));

        async move {
            submitted?;
            result.recv_async().await.map_err(|_| panicked())
        }
    }

    /// Drops `value` on one of the threads.
    pub fn drop_in_background<T: Send + 'static>(&self, value: T) {
        if let Err(error) = self.submit(Box::new(move || drop(value))) {
            tracing::warn!(%error, "cannot start a thread to close a file, so the core closed it");
        }
    }

    fn submit(&self, call: Call) -> io::Result<()> {
        let mut state = self.0.lock();
        if state.calls.len() >= state.idle && state.threads < self.0.threads_max {
            let shared = self.0.clone();
            match spawn_thread(self.0.name, move || shared.work()) {
                Ok(_) => {
                    state.threads += 1;
                    state.idle += 1;
                }
                Err(error) if state.threads == 0 => return Err(error),
                Err(error) => tracing::warn!(
                    pool = self.0.name,
                    %error,
                    "cannot add a thread, so calls may wait longer; check the limit on threads (`ulimit -u`)"
                ),
            }
        }

        state.calls.push_back(call);
        drop(state);
        self.0.queued.notify_one();
        Ok(())
    }
}

fn panicked() -> io::Error {
    io::Error::other("a blocking call panicked")
}

impl PoolInner {
    fn lock(&self) -> MutexGuard<'_, PoolState> {
        self.state.lock()
    }

    fn work(&self) {
        let mut state = self.lock();
        loop {
            self.queued
                .wait_while_for(&mut state, |state| state.calls.is_empty(), IDLE_TIMEOUT);
            state.idle -= 1;
            let Some(call) = state.calls.pop_front() else {
                state.threads -= 1;
                return;
            };

            drop(state);
            // A panic drops the call's sender, which is how the caller learns of it.
            let _ = catch_unwind(AssertUnwindSafe(call));
            state = self.lock();
            state.idle += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use rustix::thread::sched_getaffinity;

    use super::*;
    use crate::io::run_executors;

    /// Regression: threads that a pinned core started competed for that core's CPU.
    #[test]
    fn threads_that_a_core_starts_run_on_all_cpus() {
        let (sender, cpus) = std::sync::mpsc::channel();
        let cores = run_executors(1, move |_| {
            let sender = sender.clone();
            async move {
                let allowed = ThreadPool::new("test", 1)
                    .run(|| Ok(sched_getaffinity(None)?.count()))
                    .await;
                sender.send(allowed.expect("called")).expect("waited for");
            }
        });
        cores.expect("started").join().expect("ended");
        assert_eq!(
            cpus.iter().collect::<Vec<_>>(),
            [sched_getaffinity(None).expect("known").count()]
        );
    }

    #[test]
    fn a_call_that_is_cancelled_in_the_queue_never_begins() {
        let pool = ThreadPool::new("test", 1);
        let (release, released) = flume::unbounded::<()>();
        let (begin, begun) = flume::unbounded();
        let first = pool.run_cancellable(move |_| released.iter().count());
        drop(pool.run_cancellable(move |_| begin.send(())));
        drop(release);
        futures_lite::future::block_on(first).expect("ended");
        assert_eq!(begun.iter().count(), 0);
    }

    #[test]
    fn calls_run_side_by_side_up_to_the_limit_and_then_wait() {
        let pool = ThreadPool::new("test", 3);
        let (release, released) = flume::unbounded::<()>();
        let (begin, begun) = flume::unbounded();
        for _ in 0..10 {
            let released = released.clone();
            let begin = begin.clone();
            let call = move || {
                begin.send(()).expect("waited for");
                released.iter().for_each(drop);
            };
            pool.submit(Box::new(call)).expect("queued");
        }
        let wait_for_one = || {
            begun
                .recv_timeout(Duration::from_secs(60))
                .expect("a call begins")
        };
        (0..3).for_each(|_| wait_for_one());
        assert_eq!(pool.0.lock().calls.len(), 7);
        assert_eq!(pool.0.lock().threads, 3);
        drop(release);
        (3..10).for_each(|_| wait_for_one());
    }
}
