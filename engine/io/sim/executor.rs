//! The simulator's task scheduler. The seed decides which ready task runs next; each step (one poll) advances virtual
//! time slightly.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use super::control;
use super::world::{
    self, Event, ProcessId, World, current, current_process, run_as, try_with, with,
};
use crate::io::{OneshotReceiver, oneshot};

/// The longest virtual time that a step takes, in nanoseconds.
const STEP_NS: u64 = 2_000;
/// A woken OS thread runs within the shorter of these times, or occasionally within the longer one.
const THREAD_LAG: [Duration; 2] = [Duration::from_micros(60), Duration::from_millis(8)];
/// The longest pause of a preempted thread, which occurs rarely.
const PREEMPTED: Duration = Duration::from_millis(200);
/// One task in this many is sluggish: it runs late whenever it is woken, so that other tasks get far ahead of it.
const SLUGGISH_ONE_IN: u64 = 16;

type Body = Pin<Box<dyn Future<Output = ()>>>;

struct Task {
    /// `None` while the task is being polled.
    body: Option<Body>,
    waker: Waker,
    process: ProcessId,
    core: usize,
    kind: TaskKind,
    is_sluggish: bool,
    queued: bool,
}

/// A task that was taken out of the world to be polled.
struct PickedTask {
    id: u64,
    process: ProcessId,
    core: usize,
    body: Body,
    waker: Waker,
}

/// What a task simulates.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TaskKind {
    OnCore,
    Thread,
}

/// All tasks of the world.
#[derive(Default)]
pub struct Tasks {
    all: BTreeMap<u64, Task>,
    ready: Vec<u64>,
    last_id: u64,
    requests_in_flight: BTreeMap<(ProcessId, usize), Rc<Cell<usize>>>,
}

thread_local! {
    /// Tasks that were woken but are not queued yet. They are kept outside the world, because a waker may be called
    /// while the world is borrowed.
    static WOKEN: RefCell<Vec<u64>> = const { RefCell::new(Vec::new()) };
}

struct TaskWaker(u64);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let _ = WOKEN.try_with(|woken| woken.borrow_mut().push(self.0));
    }
}

/// Saves the list of woken tasks while `body` runs another world, whose tasks have the same ids, and then restores it.
pub fn without_woken_tasks<R>(body: impl FnOnce() -> R) -> R {
    let woken = WOKEN.take();
    let result = body();
    WOKEN.set(woken);
    result
}

/// The panic payload of a process that exits.
struct Exited;

/// Writes a line for the operator to the trace.
pub fn log_line(line: &str) {
    with(|world| world.trace(|| format!("process {}: {line}", current_process())));
}

/// Exits the current process with a message for the operator.
pub fn end_process(line: &str, _code: u8) -> ! {
    let (process, _) = current();
    with(|world| {
        world.trace(|| format!("process {process} exits: {line}"));
        if let Some(node) = world.node_of(process) {
            world.nodes[node].exit_message = Some(line.to_owned());
        }
    });
    resume_unwind(Box::new(Exited))
}

impl World {
    fn add_task(&mut self, process: ProcessId, core: usize, kind: TaskKind, body: Body) {
        self.tasks.last_id += 1;
        let id = self.tasks.last_id;
        let waker = Waker::from(Arc::new(TaskWaker(id)));
        waker.wake_by_ref();

        let is_sluggish = self.random.one_in(SLUGGISH_ONE_IN);
        let task = Task {
            body: Some(body),
            waker,
            process,
            core,
            kind,
            is_sluggish,
            queued: false,
        };
        self.tasks.all.insert(id, task);
    }

    /// Queues the woken tasks.
    fn take_woken(&mut self) {
        let woken = WOKEN.with(|woken| std::mem::take(&mut *woken.borrow_mut()));
        for id in woken {
            let Some(task) = self.tasks.all.get_mut(&id) else {
                continue;
            };
            if std::mem::replace(&mut task.queued, true) {
                continue;
            }

            let process = task.process;
            let is_thread = task.kind == TaskKind::Thread;
            let is_sluggish = task.is_sluggish;
            let longest = if is_thread {
                THREAD_LAG[usize::from(self.random.one_in(32))]
            } else if is_sluggish && let Some(node) = self.node_of(process) {
                Duration::from_micros(self.nodes[node].rates.lag_us.into())
            } else {
                Duration::ZERO
            };

            if longest.is_zero() {
                self.tasks.ready.push(id);
                continue;
            }
            let lag = self.delay(Duration::ZERO, longest);
            self.after(
                lag,
                Event::Run(Box::new(move |world| world.tasks.ready.push(id))),
            );
        }
    }

    /// Runs the events that are due.
    fn run_due(&mut self) {
        while let Some(first) = self.events.first_entry()
            && first.key().0 <= self.now
        {
            match first.remove() {
                Event::Wake(waker) => waker.wake(),
                Event::Run(change) => change(self),
            }
        }
    }

    /// Picks a random ready task whose core is not paused.
    fn pick(&mut self) -> Option<PickedTask> {
        while !self.tasks.ready.is_empty() {
            let index = self.random.index(self.tasks.ready.len());
            let id = self.tasks.ready.swap_remove(index);
            let Some(task) = self.tasks.all.get(&id) else {
                continue;
            };

            let process = task.process;
            let core = task.core;
            let until = self
                .node_of(process)
                .map_or(0, |node| self.nodes[node].paused_until(core));
            if until > self.now {
                self.at(
                    until,
                    Event::Run(Box::new(move |world| world.tasks.ready.push(id))),
                );
                continue;
            }

            let Some(task) = self.tasks.all.get_mut(&id) else {
                continue;
            };
            task.queued = false;
            let waker = task.waker.clone();
            let body = task.body.take();
            if let Some(body) = body {
                return Some(PickedTask {
                    id,
                    process,
                    core,
                    body,
                    waker,
                });
            }
        }
        None
    }

    /// Removes all tasks of a process and returns them.
    pub fn take_tasks(&mut self, process: ProcessId) -> Vec<(usize, Body)> {
        self.tasks
            .requests_in_flight
            .retain(|(owner, _), _| *owner != process);
        self.tasks
            .all
            .extract_if(.., |_, task| task.process == process)
            .filter_map(|(_, task)| Some((task.core, task.body?)))
            .collect()
    }
}

/// Polls one task, advancing time as needed. Returns false if no task is ready and no event is scheduled.
pub fn step() -> bool {
    let picked = with(|world| {
        world.steps += 1;
        world.now += 1 + world.random.below(STEP_NS);

        loop {
            world.take_woken();
            world.run_due();
            world.take_woken();
            if let Some(picked) = world.pick() {
                world.hash_number(picked.id);
                return Some(picked);
            }
            // Only events are left: jump to the time of the next one.
            let (&(next_event_at, _), _) = world.events.first_key_value()?;
            world.now = world.now.max(next_event_at);
        }
    });

    let Some(PickedTask {
        id,
        process,
        core,
        mut body,
        waker,
    }) = picked
    else {
        return false;
    };

    let polled = run_as(process, core, || {
        catch_unwind(AssertUnwindSafe(|| {
            body.as_mut().poll(&mut Context::from_waker(&waker))
        }))
    });
    match polled {
        Ok(Poll::Pending) => put_back(id, process, core, body),
        Ok(Poll::Ready(())) => {
            with(|world| world.tasks.all.remove(&id));
            run_as(process, core, || drop(body));
        }
        Err(payload) => handle_panic(payload, process, core, body),
    }
    true
}

fn put_back(id: u64, process: ProcessId, core: usize, body: Body) {
    let mut body = Some(body);
    with(|world| {
        if let Some(task) = world.tasks.all.get_mut(&id) {
            task.body = body.take();
        }
    });
    // If the process was killed while the task ran, the body was not put back, and is dropped here.
    run_as(process, core, || drop(body));
}

fn handle_panic(payload: Box<dyn Any + Send>, process: ProcessId, core: usize, body: Body) {
    if !payload.is::<Exited>() {
        resume_unwind(payload);
    }

    run_as(process, core, || drop(body));
    if let Some(node) = with(|world| world.node_of(process)) {
        control::kill(node);
    }
}

/// A future for a task's result. Dropping it detaches the task.
pub struct JoinHandle<T>(OneshotReceiver<T>);

impl<T> Future for JoinHandle<T> {
    type Output = Option<T>;
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        Pin::new(&mut self.0).poll(cx).map(Result::ok)
    }
}

fn spawn_on<T: 'static>(
    core: usize,
    kind: TaskKind,
    future: impl Future<Output = T> + 'static,
) -> JoinHandle<T> {
    let (sender, receiver) = oneshot();
    let (process, _) = current();
    let mut body: Option<Body> = Some(Box::pin(async move { sender.send(future.await) }));

    try_with(|world| {
        if world.is_alive(process)
            && let Some(body) = body.take()
        {
            world.add_task(process, core, kind, body);
        }
    });
    // If the process was killed, the task was not added and is dropped here.
    drop(body);
    JoinHandle(receiver)
}

/// Starts a task on this core. It runs to completion whether or not the handle is kept.
pub fn spawn<T: 'static>(future: impl Future<Output = T> + 'static) -> JoinHandle<T> {
    let (_, core) = current();
    spawn_on(core, TaskKind::OnCore, future)
}

/// Starts a task that simulates an OS thread and runs one future to completion.
pub fn spawn_worker<F: Future<Output = ()> + 'static>(
    _name: &str,
    body: impl FnOnce() -> F + Send + 'static,
) -> io::Result<()> {
    spawn_on(usize::MAX, TaskKind::Thread, body());
    Ok(())
}

/// Simulates preemption with a random pause. Call it in workers wherever other threads could see intermediate state.
pub async fn preemption_point() {
    let pause = with(|world| {
        // The thread may use the disk next, so a slow disk delays it too.
        let slow = world
            .node_of(current_process())
            .and_then(|node| world.slow_delay(node));
        let longest = match world.random.below(12) {
            0 => PREEMPTED,
            1..3 => THREAD_LAG[1],
            _ => THREAD_LAG[0],
        };

        if slow.is_none() && world.random.one_in(4) {
            return Some(world.delay(Duration::ZERO, longest));
        }
        slow
    });

    if let Some(pause) = pause {
        super::sleep(pause).await;
    }
}

/// Always fails: a simulated process has no OS threads.
pub fn spawn_thread(
    name: &str,
    _body: impl FnOnce() + Send + 'static,
) -> io::Result<std::thread::JoinHandle<()>> {
    Err(io::Error::new(
        io::ErrorKind::Unsupported,
        format!("cannot spawn thread {name}: a simulated process has no threads"),
    ))
}

/// Running executors; [`Executors::join`] waits for all of their futures.
pub struct Executors(Rc<Cell<usize>>);

impl Executors {
    /// Waits until every core's future has completed.
    pub fn join(self) -> io::Result<()> {
        while self.0.get() > 0 {
            if !step() {
                return Err(io::Error::other(
                    "deadlock: the cores wait, but no event is scheduled",
                ));
            }
        }
        Ok(())
    }

    /// Whether a core's future is still running.
    pub fn is_running(&self) -> bool {
        self.0.get() > 0
    }
}

/// Starts `cores` executors in this process. Each runs the future that `main(core)` builds on it.
pub fn run_executors<G, F>(cores: usize, main: G) -> io::Result<Executors>
where
    G: Fn(usize) -> F + Clone + Send + 'static,
    F: Future<Output = ()> + 'static,
{
    let running_cores = Rc::new(Cell::new(cores));
    for core in 0..cores {
        let main = main.clone();
        let running_cores = running_cores.clone();
        spawn_on(core, TaskKind::OnCore, async move {
            main(core).await;
            running_cores.set(running_cores.get() - 1);
        });
    }
    Ok(Executors(running_cores))
}

struct MainWaker(AtomicBool);

impl Wake for MainWaker {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs one future to completion in a new simulation with one node and no faults. For tests.
pub fn block_on<T>(future: impl Future<Output = T>) -> io::Result<T> {
    let before = world::replace(Some(World::new(1)));
    let node = control::add_node(1 << 40);
    let process = control::start(node, current_process);

    let main = Arc::new(MainWaker(AtomicBool::new(true)));
    let waker = Waker::from(main.clone());
    let mut future = Box::pin(future);

    let value = loop {
        if main.0.swap(false, Ordering::Relaxed)
            && let Poll::Ready(value) = run_as(process, 0, || {
                future.as_mut().poll(&mut Context::from_waker(&waker))
            })
        {
            break Ok(value);
        }
        if !step() {
            break Err(io::Error::other(
                "deadlock: the future waits, but no event is scheduled",
            ));
        }
    };

    run_as(process, 0, || drop(future));
    control::kill(node);
    drop(world::replace(before));
    value
}

/// Runs the simulation until a task has finished, for at most `steps` steps.
pub fn drive<T>(handle: JoinHandle<T>, steps: u64) -> Result<T, &'static str> {
    let mut handle = std::pin::pin!(handle);
    let mut cx = Context::from_waker(Waker::noop());
    let end = with(|world| world.steps).saturating_add(steps);
    loop {
        if let Poll::Ready(value) = handle.as_mut().poll(&mut cx) {
            return value.ok_or("the task was cancelled");
        }
        if !step() {
            return Err("deadlock: all tasks wait, but no event is scheduled");
        }
        if with(|world| world.steps) > end {
            return Err("the run exceeded its step limit");
        }
    }
}

/// Yields at random, to simulate the end of a time slice.
pub async fn yield_if_needed() {
    if with(|world| world.random.one_in(8)) {
        crate::io::yield_now().await;
    }
}

/// Counts a request as in flight on this core until dropped.
pub struct RequestInFlight(Rc<Cell<usize>>);

fn requests() -> Rc<Cell<usize>> {
    with(|world| {
        world
            .tasks
            .requests_in_flight
            .entry(current())
            .or_default()
            .clone()
    })
}

/// Counts a request as in flight until the returned guard is dropped.
pub fn begin_request() -> RequestInFlight {
    let requests = requests();
    requests.set(requests.get() + 1);
    RequestInFlight(requests)
}

/// Returns the number of requests in flight on this core.
pub fn requests_in_flight() -> usize {
    requests().get()
}

impl Drop for RequestInFlight {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

/// Does nothing, because a simulated process always closes its sockets when it exits.
pub fn close_sockets() {}

/// Returns false: a simulated core cannot block.
pub fn is_core_blocked() -> bool {
    false
}
