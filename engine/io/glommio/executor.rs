//! Runs glommio's executor on a core's thread, with task tracking, an orderly shutdown, and a heartbeat that keeps it
//! awake.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use glommio::timer::Timer;
use glommio::{LocalExecutor, LocalExecutorBuilder, Placement};
use slab::Slab;

use super::waker::with_proxy_waker;
use crate::io::host::cores::{self, Executor, Executors};
use crate::io::host::direct_file::FileOperations;
use crate::io::host::watchdog::Heartbeat;
use crate::io::yield_now;

/// Below 10 ms glommio loses wake-ups when it is preempted before it has run anything.
const PREEMPT_TIMER: Duration = Duration::from_millis(10);
/// Each executor locks this much memory three times, so it has to be small. With less than 512 KiB glommio reports that
/// the limit is too low even where a user may lock 8 MiB.
const IO_MEMORY_BYTES: usize = 512 << 10;
/// Submission entries of each of the executor's three rings.
const RING_DEPTH: usize = 512;
/// Ring set-up may fail with ENOMEM just after another process ended: the kernel frees locked memory late.
const SETUP_ATTEMPTS: u32 = 6;

thread_local! {
    static CURRENT: RefCell<Option<Rc<Core>>> = const { RefCell::new(None) };
}

/// The state of this thread's executor, including the tasks and operations that must finish before it stops.
#[derive(Default)]
struct Core {
    ending: Cell<bool>,
    /// The unfinished tasks, each with its waker once it has run.
    tasks: RefCell<Slab<Option<Waker>>>,
    files: FileOperations,
}

/// Whether this thread has an executor.
pub fn is_running() -> bool {
    CURRENT
        .try_with(|current| current.borrow().is_some())
        .unwrap_or(false)
}

fn current() -> Rc<Core> {
    CURRENT
        .with(|current| current.borrow().clone())
        .unwrap_or_else(|| panic!("tasks, timers and I/O need an executor on this thread"))
}

impl Core {
    /// Sets `ending`, then wakes the tasks until none is left. A task that is polled while `ending`
    /// is set drops its future and returns `None`, so waking a task cancels it.
    async fn shut_down(&self) {
        self.ending.set(true);
        while !self.tasks.borrow().is_empty() {
            let wakers: Vec<Waker> = self
                .tasks
                .borrow()
                .iter()
                .filter_map(|(_, waker)| waker.clone())
                .collect();
            for waker in wakers {
                waker.wake();
            }
            yield_now().await;
        }
    }
}

/// A task's entry in the list of unfinished tasks.
struct TaskEntry {
    core: Rc<Core>,
    key: usize,
}

impl TaskEntry {
    fn keep_waker(&self, cx: &Context<'_>) {
        self.core.tasks.borrow_mut()[self.key].get_or_insert_with(|| cx.waker().clone());
    }
}

impl Drop for TaskEntry {
    fn drop(&mut self) {
        self.core.tasks.borrow_mut().remove(self.key);
    }
}

/// A future for a task's result. Dropping it detaches the task.
pub struct JoinHandle<T>(glommio::task::JoinHandle<Option<T>>);

impl<T> Future for JoinHandle<T> {
    type Output = Option<T>;
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        Pin::new(&mut self.0).poll(cx).map(Option::flatten)
    }
}

/// Starts a task on this core, once the caller yields. It runs to completion whether or not the handle is kept.
pub fn spawn<T: 'static>(future: impl Future<Output = T> + 'static) -> JoinHandle<T> {
    let core = current();
    let key = core.tasks.borrow_mut().insert(None);
    let entry = TaskEntry { core, key };
    let task = async move {
        let entry = entry;
        let mut future = pin!(future);
        let cancellable = poll_fn(|cx| {
            if entry.core.ending.get() {
                return Poll::Ready(None);
            }
            entry.keep_waker(cx);
            future.as_mut().poll(cx).map(Some)
        });
        with_proxy_waker(pin!(cancellable)).await
    };
    // `spawn_local` would run the task at once, inside the caller, which may hold a borrow that the task needs.
    let queued = glommio::spawn_local_into(task, glommio::executor().current_task_queue());
    JoinHandle(
        queued
            .unwrap_or_else(|error| unreachable!("the current task queue exists: {error}"))
            .detach(),
    )
}

/// Calls `body` with this core's record of its file operations.
pub fn with_file_operations<R>(body: impl FnOnce(&FileOperations) -> R) -> R {
    body(&current().files)
}

/// A future that completes at its deadline.
pub struct Sleep {
    deadline: Instant,
    timer: Timer,
}

impl Future for Sleep {
    type Output = ();
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        // glommio registers a timer again at each poll. The reset removes the previous registration.
        let left = self.deadline.saturating_duration_since(Instant::now());
        self.timer.reset(left);
        Pin::new(&mut self.timer).poll(cx).map(drop)
    }
}

/// Waits for `duration`.
pub fn sleep(duration: Duration) -> Sleep {
    Sleep {
        deadline: Instant::now() + duration,
        timer: Timer::new(duration),
    }
}

/// Lets other tasks run if this one has used up its time slice. Call it in every loop over ready data.
pub async fn yield_if_needed() {
    glommio::executor().yield_if_needed().await;
}

/// The part of a core that other threads may touch: its heartbeat, which the watchdog wakes.
#[derive(Default)]
pub struct Remote {
    beats: AtomicU64,
    waker: Mutex<Option<Waker>>,
    ended: AtomicBool,
}

impl Remote {
    fn waker(&self) -> std::sync::MutexGuard<'_, Option<Waker>> {
        self.waker.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts the watchdog's wake-ups. Each wake-up makes the executor check for runnable tasks.
    fn beat(self: Arc<Self>) -> impl Future<Output = ()> {
        poll_fn(move |cx| {
            self.beats.fetch_add(1, Ordering::Relaxed);
            *self.waker() = Some(cx.waker().clone());
            Poll::Pending
        })
    }
}

impl Heartbeat for Remote {
    const INTERVAL: Duration = Duration::from_millis(5);

    fn heartbeat(&self) -> (u64, bool) {
        let waker = self.waker().take();
        if let Some(waker) = waker {
            waker.wake();
        }
        (
            self.beats.load(Ordering::Relaxed),
            self.ended.load(Ordering::Relaxed),
        )
    }
}

impl Executor for Remote {
    fn new() -> io::Result<Remote> {
        Ok(Remote::default())
    }

    fn run<T>(
        self: Arc<Self>,
        future: impl Future<Output = T>,
        started: impl FnOnce(io::Result<()>),
    ) -> Option<T> {
        let executor = match set_up() {
            Ok(executor) => executor,
            Err(error) => {
                started(Err(error));
                return None;
            }
        };
        let core = Rc::new(Core::default());
        assert!(
            CURRENT.replace(Some(core.clone())).is_none(),
            "this thread already has an executor"
        );
        let _guard = ExitGuard(self.clone());
        started(Ok(()));
        Some(executor.run(async move {
            drop(spawn(self.beat()));
            let value = with_proxy_waker(pin!(future)).await;
            core.shut_down().await;
            value
        }))
    }
}

/// Unregisters the executor from its thread, on return or on a panic.
struct ExitGuard(Arc<Remote>);

impl Drop for ExitGuard {
    fn drop(&mut self) {
        self.0.ended.store(true, Ordering::Relaxed);
        drop(self.0.waker().take());
        CURRENT.set(None);
    }
}

fn set_up() -> io::Result<LocalExecutor> {
    let mut attempt = 0;
    loop {
        let made = LocalExecutorBuilder::new(Placement::Unbound)
            .io_memory(IO_MEMORY_BYTES)
            .ring_depth(RING_DEPTH)
            .preempt_timer(PREEMPT_TIMER)
            .make();
        match made.map_err(io::Error::from) {
            Err(error)
                if error.kind() == io::ErrorKind::OutOfMemory && attempt < SETUP_ATTEMPTS =>
            {
                attempt += 1;
                std::thread::sleep(Duration::from_millis(20 << attempt));
            }
            made => return made,
        }
    }
}

/// Starts `cores` pinned executors. Each runs the future that `main(core)` builds on it. There may
/// be more executors than the machine has CPUs.
///
/// # Errors
/// The rings cannot be set up (io_uring is forbidden, the limit on locked memory is too low), or a thread cannot be
/// started.
pub fn run_executors<G, F>(cores: usize, main: G) -> io::Result<Executors>
where
    G: Fn(usize) -> F + Clone + Send + 'static,
    F: Future<Output = ()> + 'static,
{
    Executors::start::<Remote, G, F>(cores, main)
}

/// Runs one future to completion on its own executor on this thread. For tests and tools.
///
/// # Errors
/// The rings cannot be set up.
pub fn block_on<T>(future: impl Future<Output = T>) -> io::Result<T> {
    cores::block_on::<Remote, T>(future)
}
