//! The per-core executor: one thread pinned to a CPU, one io_uring, and a queue of ready tasks.
//!
//! Each round of the event loop runs the ready tasks, then submits new entries and fetches completions in one system
//! call. An idle core blocks in that same call. To wake a task of a sleeping core, another thread writes to the core's
//! doorbell, an eventfd that the ring polls.
//!
//! Each round begins with the urgent tasks, so they wait for at most one time slice, however many other tasks are ready.
//! It ends with a short slice for [bulk work](bulk_turn), so a small request does not queue behind every large transfer.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::io;
use std::os::fd::OwnedFd;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering, fence};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use crossbeam::queue::SegQueue;
use rustix::event::{EventfdFlags, eventfd};
use slab::Slab;

use super::batching::EventBatcher;
use super::driver::Driver;
use super::timer::Timers;
use crate::io::Instant;
use crate::io::host::cores::{self, Executor, Executors};
use crate::io::host::direct_file::FileOperations;
use crate::io::host::now;
use crate::io::host::watchdog::Heartbeat;

/// How long tasks run before the core polls for I/O events again, and before [`yield_if_needed`] yields.
const SLICE: Duration = Duration::from_micros(500);
/// How long bulk work runs in each round. With [`SLICE`], it gives that work its share of a busy core.
const BULK_SLICE: Duration = Duration::from_micros(150);
/// The clock is read once per this many polls of tasks.
const POLLS_PER_CLOCK_READ: u32 = 16;

/// A task that is ready.
type Runnable = async_task::Runnable<Priority>;

/// Which queue a task joins when it is ready.
#[derive(Clone, Copy)]
enum Priority {
    Ordinary,
    Urgent,
}

/// The tasks that are ready to run.
#[derive(Default)]
struct ReadyQueues {
    ordinary: VecDeque<Runnable>,
    urgent: VecDeque<Runnable>,
}

impl ReadyQueues {
    fn is_empty(&self) -> bool {
        self.ordinary.is_empty() && self.urgent.is_empty()
    }
}

thread_local! {
    static CURRENT: RefCell<Option<Rc<Core>>> = const { RefCell::new(None) };
}

/// The part of a core that other threads may touch.
pub struct Remote {
    /// Tasks of this core that other threads have woken.
    woken: SegQueue<Runnable>,
    asleep: AtomicBool,
    doorbell: OwnedFd,
    /// Number of rounds begun, which shows the watchdog that the core is alive.
    rounds: AtomicU64,
}

impl Remote {
    /// Wakes the core if it sleeps.
    fn ring_doorbell(&self) {
        // Pairs with the fence in `poll_io`: either we see that the core sleeps, or it sees the queued task.
        fence(Ordering::SeqCst);
        if self.asleep.swap(false, Ordering::SeqCst) {
            // The counter is never read. It can't overflow in the life of a process, and each write is an event.
            let _ = rustix::io::write(&self.doorbell, &1_u64.to_ne_bytes());
        }
    }

    /// Queues a task that was woken by any thread.
    fn schedule(self: &Arc<Self>, runnable: Runnable) {
        let mut runnable = Some(runnable);
        let _ = CURRENT.try_with(|current| {
            if let Some(core) = current.borrow().as_ref()
                && Arc::ptr_eq(&core.remote, self)
                && let Some(runnable) = runnable.take()
            {
                core.enqueue(runnable);
            }
        });
        if let Some(runnable) = runnable {
            self.woken.push(runnable);
            self.ring_doorbell();
        }
    }
}

impl Heartbeat for Remote {
    const INTERVAL: Duration = Duration::from_secs(1);

    fn heartbeat(&self) -> (u64, bool) {
        (
            self.rounds.load(Ordering::Relaxed),
            self.asleep.load(Ordering::Relaxed),
        )
    }
}

impl Executor for Remote {
    fn new() -> io::Result<Remote> {
        let doorbell = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Remote {
            woken: SegQueue::new(),
            asleep: AtomicBool::new(false),
            doorbell,
            rounds: AtomicU64::new(0),
        })
    }

    fn run<T>(
        self: Arc<Self>,
        future: impl Future<Output = T>,
        started: impl FnOnce(io::Result<()>),
    ) -> Option<T> {
        let core = match Core::new(self) {
            Ok(core) => Rc::new(core),
            Err(error) => {
                started(Err(error));
                return None;
            }
        };
        assert!(
            CURRENT.replace(Some(core.clone())).is_none(),
            "this thread already has an executor"
        );
        let _guard = ExitGuard(core.clone());
        started(Ok(()));
        Some(core.run(future))
    }
}

/// The executor of this thread.
pub struct Core {
    remote: Arc<Remote>,
    ready: RefCell<ReadyQueues>,
    /// A waker of each unfinished task, so that the tasks can be cancelled when the executor stops.
    tasks: RefCell<Slab<Waker>>,
    pub timers: RefCell<Timers>,
    pub driver: RefCell<Driver>,
    pub files: FileOperations,
    batcher: EventBatcher,
    round_began: Cell<Instant>,
    /// Whether a task has found the time slice over, and yielded.
    was_preempted: Cell<bool>,
    /// The tasks that wait in [`bulk_turn`].
    bulk_waiters: RefCell<VecDeque<Waker>>,
    bulk_slice_end: Cell<Instant>,
    wakers: Cell<Vec<Waker>>,
}

/// Calls `body` with this thread's executor, if it has one.
pub fn try_with<R>(body: impl FnOnce(&Core) -> R) -> Option<R> {
    CURRENT
        .try_with(|current| current.borrow().as_ref().map(|core| body(core)))
        .ok()
        .flatten()
}

/// Calls `body` with this thread's executor.
///
/// # Panics
/// If this thread has no executor.
pub fn with<R>(body: impl FnOnce(&Core) -> R) -> R {
    try_with(body)
        .unwrap_or_else(|| panic!("tasks, timers and I/O need an executor on this thread"))
}

/// The waker of the main future that an executor runs to completion.
struct MainWaker {
    remote: Arc<Remote>,
    woken: AtomicBool,
}

impl Wake for MainWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.woken.store(true, Ordering::Release);
        self.remote.ring_doorbell();
    }
}

impl Core {
    fn new(remote: Arc<Remote>) -> io::Result<Core> {
        let driver = Driver::new(&remote.doorbell)?;
        Ok(Core {
            remote,
            files: FileOperations::default(),
            ready: RefCell::default(),
            tasks: RefCell::default(),
            timers: RefCell::default(),
            driver: RefCell::new(driver),
            batcher: EventBatcher::default(),
            round_began: Cell::new(now()),
            was_preempted: Cell::new(false),
            bulk_waiters: RefCell::default(),
            bulk_slice_end: Cell::default(),
            wakers: Cell::default(),
        })
    }

    fn run<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        let main = Arc::new(MainWaker {
            remote: self.remote.clone(),
            woken: AtomicBool::new(true),
        });
        let waker = Waker::from(main.clone());
        loop {
            self.remote.rounds.fetch_add(1, Ordering::Relaxed);
            self.round_began.set(now());
            if main.woken.swap(false, Ordering::Acquire)
                && let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(&waker))
            {
                return value;
            }
            self.run_ready();
            self.run_bulk();
            self.poll_io(|| {
                main.woken.load(Ordering::Acquire) || !self.bulk_waiters.borrow().is_empty()
            });
        }
    }

    /// Runs ready tasks until none is left or the time slice is over.
    fn run_ready(&self) {
        // Urgent tasks that become ready meanwhile do not go first: they could starve the others,
        // and would send smaller batches.
        let urgent = self.ready.borrow().urgent.len();
        for _ in 0..urgent {
            let Some(runnable) = self.ready.borrow_mut().urgent.pop_front() else {
                break;
            };
            runnable.run();
        }
        self.was_preempted.set(false);
        let mut polls = 0_u32;
        while let Some(runnable) = self.next_ready() {
            runnable.run();
            polls += 1;
            if self.was_preempted.get()
                || (polls.is_multiple_of(POLLS_PER_CLOCK_READ) && self.slice_is_over())
            {
                return;
            }
        }
    }

    /// Runs the tasks that wait for a turn of bulk work, until its slice is over.
    fn run_bulk(&self) {
        if self.bulk_waiters.borrow().is_empty() {
            return;
        }
        self.bulk_slice_end.set(now() + BULK_SLICE);
        while now() < self.bulk_slice_end.get() {
            let Some(waker) = self.bulk_waiters.borrow_mut().pop_front() else {
                break;
            };
            let position = self.ready.borrow().ordinary.len();
            waker.wake();
            let woken = self.ready.borrow_mut().ordinary.remove(position);
            if let Some(runnable) = woken {
                runnable.run();
            }
        }
        self.bulk_slice_end.take();
    }

    fn next_ready(&self) -> Option<Runnable> {
        let mut ready = self.ready.borrow_mut();
        ready
            .ordinary
            .pop_front()
            .or_else(|| ready.urgent.pop_front())
    }

    fn enqueue(&self, runnable: Runnable) {
        let mut ready = self.ready.borrow_mut();
        match runnable.metadata() {
            Priority::Ordinary => ready.ordinary.push_back(runnable),
            Priority::Urgent => ready.urgent.push_back(runnable),
        }
    }

    fn slice_is_over(&self) -> bool {
        now() - self.round_began.get() > SLICE
    }

    /// Ends a round: polls for I/O events, blocking if no task is ready, and queues the woken tasks.
    fn poll_io(&self, more_to_do: impl Fn() -> bool) {
        let mut wakers = self.wakers.take();
        let result = if !self.ready.borrow().is_empty() || more_to_do() {
            self.driver.borrow_mut().poll_events(&mut wakers)
        } else {
            self.remote.asleep.store(true, Ordering::SeqCst);
            // Pairs with the fence in `ring_doorbell`.
            fence(Ordering::SeqCst);
            let result = if self.remote.woken.is_empty() && !more_to_do() {
                let timeout = self.timers.borrow().next().map(|at| at - now());
                let batch = self.batcher.next();
                let result = self.driver.borrow_mut().wait(timeout, batch, &mut wakers);
                if batch.is_some() {
                    self.batcher.record(wakers.len());
                }
                result
            } else {
                self.driver.borrow_mut().poll_events(&mut wakers)
            };
            self.remote.asleep.store(false, Ordering::Relaxed);
            result
        };
        if let Err(error) = result {
            // Without events a core can do nothing, not even shut down in order.
            panic!("waiting for I/O events failed: {error}");
        }
        self.timers.borrow_mut().expire(now(), &mut wakers);
        for waker in wakers.drain(..) {
            waker.wake();
        }
        self.wakers.set(wakers);
        while let Some(runnable) = self.remote.woken.pop() {
            self.enqueue(runnable);
        }
    }

    /// Cancels every task, dropping its future on the thread that owns it.
    fn cancel_tasks(&self) {
        while !self.tasks.borrow().is_empty() {
            let wakers: Vec<Waker> = self
                .tasks
                .borrow()
                .iter()
                .map(|(_, waker)| waker.clone())
                .collect();
            for waker in wakers {
                waker.wake();
            }
            while let Some(runnable) = self.next_ready().or_else(|| self.remote.woken.pop()) {
                drop(runnable);
            }
        }
    }

    fn spawn<T: 'static>(
        &self,
        future: impl Future<Output = T> + 'static,
        priority: Priority,
    ) -> async_task::Task<T, Priority> {
        let mut tasks = self.tasks.borrow_mut();
        let slot = tasks.vacant_entry();
        let entry = TaskEntry(slot.key());
        let future = async move {
            let _entry = entry;
            future.await
        };
        let remote = self.remote.clone();
        let builder = async_task::Builder::new().metadata(priority);
        // SAFETY: the future is made, run and dropped on this thread only: a runnable is run by the executor of the
        // thread that spawned it, or dropped there by `cancel_tasks`, which leaves no unfinished task; future and
        // output are 'static; the schedule function is Send, Sync and 'static.
        let (runnable, task) = unsafe {
            builder.spawn_unchecked(move |_| future, move |runnable| remote.schedule(runnable))
        };
        slot.insert(runnable.waker());
        drop(tasks);
        runnable.schedule();
        task
    }
}

/// A task's entry in the list of unfinished tasks. It is removed when the task's future is dropped.
struct TaskEntry(usize);

impl Drop for TaskEntry {
    fn drop(&mut self) {
        // Dropping the last waker destroys the task, which must not happen while the list is borrowed.
        let waker = try_with(|core| core.tasks.borrow_mut().try_remove(self.0));
        drop(waker);
    }
}

/// Cancels the tasks and unregisters the executor from its thread, on return or on a panic.
struct ExitGuard(Rc<Core>);

impl Drop for ExitGuard {
    fn drop(&mut self) {
        self.0.cancel_tasks();
        CURRENT.set(None);
        self.0.remote.asleep.store(true, Ordering::Relaxed);
    }
}

/// Starts `cores` pinned executors. Each runs the future that `main(core)` builds on it. There may
/// be more executors than the machine has CPUs.
///
/// # Errors
/// The ring cannot be set up (io_uring is forbidden, the limit on locked memory is too low), or a thread cannot be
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
/// The ring cannot be set up.
pub fn block_on<T>(future: impl Future<Output = T>) -> io::Result<T> {
    cores::block_on::<Remote, T>(future)
}

/// A future for a task's result. Dropping it detaches the task.
pub struct JoinHandle<T>(Option<async_task::FallibleTask<T, Priority>>);

impl<T> Future for JoinHandle<T> {
    type Output = Option<T>;
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        match &mut self.0 {
            Some(task) => Pin::new(task).poll(cx),
            None => Poll::Ready(None),
        }
    }
}

impl<T> Drop for JoinHandle<T> {
    fn drop(&mut self) {
        if let Some(task) = self.0.take() {
            task.detach();
        }
    }
}

/// Starts a task on this core, once the caller yields. It runs to completion whether or not the handle is kept.
pub fn spawn<T: 'static>(future: impl Future<Output = T> + 'static) -> JoinHandle<T> {
    spawn_task(Box::pin(future), Priority::Ordinary)
}

/// Like [`spawn`], for a task that must not wait behind the requests of clients: consensus, liveness and administration.
pub fn spawn_urgent<T: 'static>(future: impl Future<Output = T> + 'static) -> JoinHandle<T> {
    spawn_task(Box::pin(future), Priority::Urgent)
}

/// Takes a trait object, so that the code of a task is compiled once for each type of output, and not for each future.
fn spawn_task<T: 'static>(
    future: Pin<Box<dyn Future<Output = T>>>,
    priority: Priority,
) -> JoinHandle<T> {
    let task = with(|core| core.spawn(future, priority));
    JoinHandle(Some(task.fallible()))
}

/// Lets other tasks run if this round has used up its time slice. Call it in every loop over ready data.
pub async fn yield_if_needed() {
    if with(Core::slice_is_over) {
        with(|core| core.was_preempted.set(true));
        crate::io::yield_now().await;
    }
}

/// Waits until this core has time for bulk work, which runs after the other tasks of a round. Call it before each step of
/// a large transfer.
pub async fn bulk_turn() {
    let mut has_waited = false;
    poll_fn(|cx| {
        if has_waited || now() < with(|core| core.bulk_slice_end.get()) {
            return Poll::Ready(());
        }
        has_waited = true;
        with(|core| core.bulk_waiters.borrow_mut().push_back(cx.waker().clone()));
        Poll::Pending
    })
    .await;
}
