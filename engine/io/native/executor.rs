//! The state of a core, and our own executor, which runs the core where glommio cannot start. A core is one thread
//! pinned to a CPU, with one io_uring or epoll instance.
//!
//! Each round of the event loop runs the ready tasks, then submits new entries and fetches completions in one system
//! call. An idle core blocks in that same call. To wake a task of a sleeping core, another thread writes to the core's
//! doorbell, an eventfd that the ring polls.
//!
//! Each round begins with the urgent tasks, so they wait for at most one time slice, however many other tasks are
//! ready. The round ends with a short slice for [bulk work](bulk_turn), so that a small request does not queue behind
//! every large transfer.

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
use super::file::FileOperations;
use super::timer::Timers;
use crate::io::Instant;
use crate::io::host::cores::Executor;
use crate::io::host::watchdog::Heartbeat;
use crate::io::host::{now, recent_time};

/// How long tasks run before the core polls for I/O events again, and before [`yield_if_needed`] yields.
const SLICE: Duration = Duration::from_micros(500);
/// How long bulk work runs in each round. Its ratio to [`SLICE`] determines the share of a busy core that bulk work
/// gets.
const BULK_SLICE: Duration = Duration::from_micros(150);
/// The clock is read once per this many polls of tasks.
const POLLS_PER_CLOCK_READ: u32 = 16;

/// A task that is ready.
type Runnable = async_task::Runnable<Priority>;

/// Which queue a task joins when it is ready.
#[derive(Clone, Copy)]
pub enum Priority {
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

/// The part of a core's state that other threads may access.
pub struct Remote {
    /// Tasks of this core that other threads have woken.
    woken: SegQueue<Runnable>,
    asleep: AtomicBool,
    pub doorbell: OwnedFd,
    /// Number of rounds begun, which shows the watchdog that the core is alive.
    rounds: AtomicU64,
}

impl Remote {
    /// Wakes the core if it sleeps.
    pub fn ring_doorbell(&self) {
        // Pairs with the fence in `may_sleep`: either this thread sees that the core sleeps, or the core sees the
        // queued task.
        fence(Ordering::SeqCst);
        if self.asleep.swap(false, Ordering::SeqCst) {
            // The eventfd's counter is never read. It cannot overflow in the life of a process, and each write causes
            // an event.
            let _ = rustix::io::write(&self.doorbell, &1_u64.to_ne_bytes());
        }
    }

    /// Announces that the core is about to sleep, so that other threads ring the doorbell from now on. Then returns
    /// whether the core may sleep, which it may not if `has_work` finds work that arrived before the announcement.
    pub fn may_sleep(&self, has_work: impl FnOnce() -> bool) -> bool {
        self.asleep.store(true, Ordering::SeqCst);
        // Pairs with the fence in `ring_doorbell`.
        fence(Ordering::SeqCst);
        !has_work()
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

        // On any other thread, hand the task over to its core.
        if let Some(runnable) = runnable {
            self.woken.push(runnable);
            self.ring_doorbell();
        }
    }
}

impl Heartbeat for Remote {
    fn heartbeat(&self) -> (u64, bool) {
        (
            self.rounds.load(Ordering::Relaxed),
            self.asleep.load(Ordering::Relaxed),
        )
    }
}

impl Executor for Remote {
    type Resources = Driver;

    fn new() -> io::Result<Remote> {
        let doorbell = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Remote {
            woken: SegQueue::new(),
            asleep: AtomicBool::new(false),
            doorbell,
            rounds: AtomicU64::new(0),
        })
    }

    fn set_up(&self) -> io::Result<Driver> {
        Driver::new(&self.doorbell)
    }

    fn run<T>(self: Arc<Self>, driver: Driver, future: impl Future<Output = T>) -> T {
        let entered = Core::enter(self, driver);
        entered.0.run(future)
    }
}

/// The state of this thread's core. If glommio runs the tasks, `ready` and `tasks` stay empty.
pub struct Core {
    remote: Arc<Remote>,
    ready: RefCell<ReadyQueues>,
    /// A waker of each unfinished task, so that the tasks can be cancelled when the executor stops.
    tasks: RefCell<Slab<Waker>>,
    pub timers: RefCell<Timers>,
    pub driver: RefCell<Driver>,
    pub files: FileOperations,
    pub batcher: EventBatcher,
    round_began: Cell<Instant>,
    /// The number of polls of tasks in this time slice.
    polls: Cell<u32>,
    /// Whether the current time slice is known to be over.
    was_preempted: Cell<bool>,
    /// The tasks that wait in [`bulk_turn`].
    bulk_waiters: RefCell<VecDeque<Waker>>,
    /// `None` outside the slice for bulk work.
    bulk_slice_end: Cell<Option<Instant>>,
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
    /// Gives this thread a core, until the guard is dropped.
    ///
    /// # Panics
    /// If the thread already has a core.
    pub fn enter(remote: Arc<Remote>, driver: Driver) -> ExitGuard {
        let core = Rc::new(Core {
            remote,
            files: FileOperations::default(),
            ready: RefCell::default(),
            tasks: RefCell::default(),
            timers: RefCell::default(),
            driver: RefCell::new(driver),
            batcher: EventBatcher::default(),
            round_began: Cell::new(now()),
            polls: Cell::new(0),
            was_preempted: Cell::new(false),
            bulk_waiters: RefCell::default(),
            bulk_slice_end: Cell::default(),
            wakers: Cell::default(),
        });

        assert!(
            CURRENT.replace(Some(core.clone())).is_none(),
            "this thread already has an executor"
        );
        ExitGuard(core)
    }

    fn run<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        let main = Arc::new(MainWaker {
            remote: self.remote.clone(),
            woken: AtomicBool::new(true),
        });
        let waker = Waker::from(main.clone());

        loop {
            self.begin_round();
            if main.woken.swap(false, Ordering::Acquire)
                && let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(&waker))
            {
                return value;
            }

            self.run_ready();
            self.run_bulk();
            self.poll_io(|| main.woken.load(Ordering::Acquire) || self.has_bulk_work());
        }
    }

    /// Begins a round of the event loop, and its time slice.
    pub fn begin_round(&self) {
        self.remote.rounds.fetch_add(1, Ordering::Relaxed);
        // The previous round has just read the clock for its timers, so the clock need not be read again.
        self.round_began.set(recent_time());
        self.polls.set(0);
        self.was_preempted.set(false);
    }

    /// Counts a poll of a task, and returns whether the time slice is over.
    pub fn count_poll(&self) -> bool {
        self.polls.update(|polls| polls + 1);
        if self.polls.get().is_multiple_of(POLLS_PER_CLOCK_READ) && self.slice_is_over() {
            self.was_preempted.set(true);
        }
        self.was_preempted.get()
    }

    /// Runs ready tasks until none is left or the time slice is over.
    fn run_ready(&self) {
        // Only the urgent tasks that are ready now go first. If those that become ready meanwhile did too, they could
        // starve the other tasks. They would also run more often, and send their messages in smaller batches.
        let urgent = self.ready.borrow().urgent.len();
        for _ in 0..urgent {
            let Some(runnable) = self.ready.borrow_mut().urgent.pop_front() else {
                break;
            };
            runnable.run();
        }

        self.was_preempted.set(false);
        while let Some(runnable) = self.next_ready() {
            runnable.run();
            if self.count_poll() {
                return;
            }
        }
    }

    /// Runs the tasks that wait for a turn of bulk work, until the slice for bulk work is over.
    fn run_bulk(&self) {
        while let Some(waker) = self.next_bulk_turn() {
            // Waking the task appends it to the queue. Take it out again, to run it ahead of the other ready tasks.
            let position = self.ready.borrow().ordinary.len();
            waker.wake();
            let woken = self.ready.borrow_mut().ordinary.remove(position);
            if let Some(runnable) = woken {
                runnable.run();
            }
        }
        self.end_bulk_slice();
    }

    /// Whether a task waits in [`bulk_turn`].
    pub fn has_bulk_work(&self) -> bool {
        !self.bulk_waiters.borrow().is_empty()
    }

    /// Returns the waker of the next task that waits in [`bulk_turn`], unless the slice for bulk work is over. The
    /// first call in a round begins that slice.
    pub fn next_bulk_turn(&self) -> Option<Waker> {
        if !self.has_bulk_work() {
            return None;
        }

        match self.bulk_slice_end.get() {
            None => self.bulk_slice_end.set(Some(now() + BULK_SLICE)),
            Some(end) if now() >= end => return None,
            Some(_) => {}
        }
        self.bulk_waiters.borrow_mut().pop_front()
    }

    /// Makes all further bulk work wait for the next round.
    pub fn end_bulk_slice(&self) {
        self.bulk_slice_end.set(None);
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
        let is_idle = self.ready.borrow().is_empty() && !more_to_do();
        let has_work = || !self.remote.woken.is_empty() || more_to_do();
        if is_idle && self.remote.may_sleep(has_work) {
            self.wait_for_events(self.time_to_next_timer(), self.batcher.next());
        } else {
            self.poll_events();
        }

        while let Some(runnable) = self.remote.woken.pop() {
            self.enqueue(runnable);
        }
    }

    /// Returns the time until the earliest timer is due.
    pub fn time_to_next_timer(&self) -> Option<Duration> {
        self.timers.borrow().next().map(|at| at - now())
    }

    /// Wakes the tasks whose events have arrived or whose timers are due.
    pub fn poll_events(&self) {
        self.wake_tasks(Driver::poll_events);
    }

    /// Like [`Core::poll_events`], but first waits as [`Driver::wait`] does.
    pub fn wait_for_events(&self, timeout: Option<Duration>, batch: Option<(usize, Duration)>) {
        self.wake_tasks(|driver, wakers| {
            driver.wait(timeout, batch, wakers)?;
            if batch.is_some() {
                self.batcher.record(wakers.len());
            }
            Ok(())
        });
    }

    fn wake_tasks(&self, fetch: impl FnOnce(&mut Driver, &mut Vec<Waker>) -> io::Result<()>) {
        let mut wakers = self.wakers.take();
        let fetched = fetch(&mut self.driver.borrow_mut(), &mut wakers);
        self.remote.asleep.store(false, Ordering::Relaxed);
        if let Err(error) = fetched {
            // Without events, a core can do nothing, not even shut down cleanly.
            panic!("waiting for I/O events failed: {error}");
        }

        self.timers.borrow_mut().expire(now(), &mut wakers);
        for waker in wakers.drain(..) {
            waker.wake();
        }
        self.wakers.set(wakers);
    }

    /// Cancels every task, dropping its future on the thread that owns it.
    fn cancel_tasks(&self) {
        while !self.tasks.borrow().is_empty() {
            // Wake every task, so that it joins a ready queue. Dropping its runnable then drops its future.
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

    /// Queues a new task.
    pub fn spawn<T: 'static>(
        &self,
        future: impl Future<Output = T> + 'static,
        priority: Priority,
    ) -> JoinHandle<T> {
        let mut tasks = self.tasks.borrow_mut();
        let slot = tasks.vacant_entry();
        let entry = TaskEntry(slot.key());
        let future = async move {
            let _entry = entry;
            future.await
        };

        let remote = self.remote.clone();
        let builder = async_task::Builder::new().metadata(priority);
        // SAFETY: the future is created, run and dropped only on this thread. A runnable is either run by the executor
        // of the thread that spawned it, or dropped on that thread by `cancel_tasks`, which leaves no unfinished task.
        // The future and its output are 'static, and the schedule function is Send, Sync and 'static.
        let (runnable, task) = unsafe {
            builder.spawn_unchecked(move |_| future, move |runnable| remote.schedule(runnable))
        };

        slot.insert(runnable.waker());
        drop(tasks);
        runnable.schedule();
        JoinHandle(Some(task.fallible()))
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
pub struct ExitGuard(pub Rc<Core>);

impl Drop for ExitGuard {
    fn drop(&mut self) {
        self.0.cancel_tasks();
        CURRENT.set(None);
        self.0.remote.asleep.store(true, Ordering::Relaxed);
    }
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

/// Lets other tasks run if this round has used up its time slice. Call it in every loop over ready data.
pub async fn yield_if_needed() {
    if with(Core::slice_is_over) {
        with(|core| core.was_preempted.set(true));
        crate::io::yield_now().await;
    }
}

/// Waits until this core has time for bulk work, which runs after the other tasks of a round. Call this function before
/// each step of a large transfer.
pub async fn bulk_turn() {
    let mut has_waited = false;
    poll_fn(|cx| {
        let slice_end = with(|core| core.bulk_slice_end.get());
        if has_waited || slice_end.is_some_and(|end| now() < end) {
            return Poll::Ready(());
        }

        has_waited = true;
        with(|core| core.bulk_waiters.borrow_mut().push_back(cx.waker().clone()));
        Poll::Pending
    })
    .await;
}
