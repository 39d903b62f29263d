//! The state of one simulation run, called the world: virtual time, randomness, nodes, scheduled events and the trace.
//!
//! The seed determines the whole state. Only one thread accesses the world, through [`with`]. No task is polled and no
//! future is dropped while the world is borrowed. The trace hash covers every step, every byte read from or written to
//! a disk, and every byte that the network delivers.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::task::Waker;
use std::time::Duration;

use super::disk::Disk;
use super::durable::Observer;
use super::executor::Tasks;
use super::faults::{Fault, FaultRates};
use super::net::Network;
use super::random::Random;
use crate::io::OneshotSender;

/// How much tracing a run does.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Trace {
    /// No tracing: the hash does not cover transferred bytes.
    None,
    /// The full trace hash.
    Hash,
    /// The full trace hash, and a line for each notable event on standard error.
    Readable,
}

/// Identifies a simulated OS process, from start to exit. 0 stands for the clients, which run outside the nodes.
pub type ProcessId = u64;
/// Identifies a simulated machine. Its disk and clock outlive its processes.
pub type NodeId = usize;

/// Latency range of a slow disk operation.
pub const SLOW: [Duration; 2] = [Duration::from_millis(5), Duration::from_secs(2)];

/// The wall clock time at which the world begins (2026-01-01), in milliseconds since 1970.
const EPOCH_MS: u64 = 1_767_225_600_000;

/// Why a process stops.
#[derive(Clone, Copy)]
pub enum Stop {
    /// The process is killed, and its machine resets its connections immediately.
    Killed,
    /// The machine loses power, which its peers notice only after a while.
    PowerLoss,
}

/// Converts a duration to the world's unit of time.
pub fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// A scheduled event.
pub enum Event {
    /// Wakes the task that waits for this time.
    Wake(Waker),
    /// Applies a change to the world, such as a disk completion or a network delivery.
    Run(Box<dyn FnOnce(&mut World)>),
}

/// A simulated machine, or an additional disk mounted on a machine.
pub struct Node {
    pub disk: Disk,
    /// Additional disks, with their mount points.
    pub mounts: Vec<(PathBuf, NodeId)>,
    /// Whether this disk is unmounted. Paths under its mount point then refer to the machine's own disk.
    pub is_unmounted: bool,
    /// The process that currently runs on the machine.
    pub process: Option<ProcessId>,
    /// The machine's tasks do not run before this time.
    pub paused_until: u64,
    /// The pauses during which the machine's monotonic clock stood still.
    pub frozen: FrozenTime,
    /// A stalled core, and the time before which its tasks do not run.
    pub stalled: (usize, u64),
    /// How far the machine's wall clock is ahead of the world's, in milliseconds.
    pub clock_ms: i64,
    /// The message with which the machine's last process exited.
    pub exit_message: Option<String>,
    /// How often the disk's faults occur.
    pub rates: FaultRates,
    /// The disk is slow until this time.
    pub slow_until: u64,
    /// The disk completes no operation before this time.
    pub hung_until: u64,
    /// The disk retries an unreadable page for this long before it reports the error.
    pub retry_time: Duration,
    /// The disk is read-only until this time, except for this directory.
    pub read_only: (u64, Option<&'static str>),
    /// Every read, write and sync of the disk fails.
    pub is_dead: bool,
    /// The tasks that wait for this machine's next message to another machine.
    pub awaits_send: Vec<OneshotSender<()>>,
    /// The machine has no power.
    pub is_off: bool,
    /// The observer that is notified of each deletion by the machine's process.
    pub observer: Option<Observer>,
}

/// The time during which a machine's monotonic clock stood still, in nanoseconds.
#[derive(Clone, Copy, Default)]
pub struct FrozenTime {
    /// The total duration of all pauses before the latest one.
    pub earlier: u64,
    /// The beginning of the latest pause.
    pub from: u64,
    /// The end of the latest pause.
    pub until: u64,
}

impl FrozenTime {
    /// Returns how far the clock is behind the world's at `now`.
    pub fn lag(self, now: u64) -> u64 {
        self.earlier + now.clamp(self.from, self.until) - self.from
    }
}

impl Node {
    /// Creates a node with an empty disk of `disk_bytes` bytes.
    pub fn new(disk_bytes: u64) -> Node {
        Node {
            disk: Disk::new(disk_bytes),
            mounts: Vec::new(),
            is_unmounted: false,
            process: None,
            paused_until: 0,
            frozen: FrozenTime::default(),
            stalled: (0, 0),
            clock_ms: 0,
            exit_message: None,
            rates: FaultRates::default(),
            slow_until: 0,
            hung_until: 0,
            retry_time: Duration::ZERO,
            read_only: (0, None),
            is_dead: false,
            awaits_send: Vec::new(),
            is_off: false,
            observer: None,
        }
    }

    /// Returns the time before which a core's tasks do not run.
    pub fn paused_until(&self, core: usize) -> u64 {
        let (stalled, until) = self.stalled;
        if core == stalled {
            until.max(self.paused_until)
        } else {
            self.paused_until
        }
    }
}

/// The state of one simulation run.
pub struct World {
    pub now: u64,
    pub random: Random,
    pub steps: u64,
    pub hash: u64,
    pub tasks: Tasks,
    pub events: BTreeMap<(u64, u64), Event>,
    last_event_id: u64,
    pub nodes: Vec<Node>,
    pub processes: ProcessId,
    pub network: Network,
    /// How often each fault has happened.
    pub counts: BTreeMap<Fault, u64>,
    /// When each fault last happened.
    pub last: BTreeMap<Fault, u64>,
    /// Number of requests that the memory budget evicted.
    pub evictions: u64,
    /// How often each marked state was reached.
    pub reached: BTreeMap<&'static str, u64>,
    /// The marked states that tasks wait for, each with its waiter.
    pub awaited: Vec<(&'static str, OneshotSender<()>)>,
    /// The tracing level.
    pub traced: Trace,
    /// The name of the planted bug, if any.
    pub planted: Option<&'static str>,
    /// The lowest and the highest offset that any wall clock has had, in milliseconds.
    pub clock_offsets_ms: (i64, i64),
    /// Files that faults have damaged.
    pub damaged: BTreeSet<PathBuf>,
    /// The first error reported by an [`Observer`].
    pub unsafe_deletion: Option<String>,
}

thread_local! {
    static WORLD: RefCell<Option<World>> = const { RefCell::new(None) };
    /// The process and core whose task is being polled.
    static CURRENT: Cell<(ProcessId, usize)> = const { Cell::new((0, 0)) };
}

/// Calls `body` with this thread's world, if it has one that is not in use.
pub fn try_with<R>(body: impl FnOnce(&mut World) -> R) -> Option<R> {
    WORLD
        .try_with(|world| world.try_borrow_mut().ok()?.as_mut().map(body))
        .ok()
        .flatten()
}

/// Calls `body` with this thread's world.
///
/// # Panics
/// If this thread has no world.
pub fn with<R>(body: impl FnOnce(&mut World) -> R) -> R {
    try_with(body)
        .unwrap_or_else(|| panic!("this thread has no simulation world, or it is already borrowed"))
}

/// Makes `world` this thread's world and returns the previous one.
pub fn replace(world: Option<World>) -> Option<World> {
    WORLD.with(|slot| slot.replace(world))
}

/// Returns the current process and core.
pub fn current() -> (ProcessId, usize) {
    CURRENT.get()
}

/// Returns the process whose task is being polled.
pub fn current_process() -> ProcessId {
    let (process, _) = current();
    process
}

/// Runs `body` as a core of a process.
pub fn run_as<R>(process: ProcessId, core: usize, body: impl FnOnce() -> R) -> R {
    struct Restore((ProcessId, usize));
    impl Drop for Restore {
        fn drop(&mut self) {
            CURRENT.set(self.0);
        }
    }

    let _restore = Restore(CURRENT.replace((process, core)));
    body()
}

impl World {
    /// Creates an empty world from a seed.
    pub fn new(seed: u64) -> World {
        World {
            now: 0,
            random: Random::new(seed),
            steps: 0,
            hash: seed,
            tasks: Tasks::default(),
            events: BTreeMap::new(),
            last_event_id: 0,
            nodes: Vec::new(),
            processes: 0,
            network: Network::default(),
            counts: BTreeMap::new(),
            last: BTreeMap::new(),
            evictions: 0,
            reached: BTreeMap::new(),
            awaited: Vec::new(),
            traced: Trace::None,
            planted: None,
            clock_offsets_ms: (0, 0),
            damaged: BTreeSet::new(),
            unsafe_deletion: None,
        }
    }

    /// Schedules an event after `delay` and returns its key.
    pub fn after(&mut self, delay: Duration, event: Event) -> (u64, u64) {
        self.at(self.now.saturating_add(nanos(delay)), event)
    }

    /// Schedules an event at a time and returns its key.
    pub fn at(&mut self, time: u64, event: Event) -> (u64, u64) {
        self.last_event_id += 1;
        let key = (time.max(self.now), self.last_event_id);
        self.events.insert(key, event);
        key
    }

    /// Returns a random duration between `shortest` and `longest`.
    pub fn delay(&mut self, shortest: Duration, longest: Duration) -> Duration {
        Duration::from_nanos(self.random.between(nanos(shortest), nanos(longest)))
    }

    /// Returns a long latency for one in three operations while the node's disk is slow; otherwise `None`.
    pub fn slow_delay(&mut self, node: NodeId) -> Option<Duration> {
        let slow = self.nodes[node].slow_until > self.now && self.random.one_in(3);
        slow.then(|| self.delay(SLOW[0], SLOW[1]))
    }

    /// Returns the node that a process runs on.
    pub fn node_of(&self, process: ProcessId) -> Option<NodeId> {
        self.nodes
            .iter()
            .position(|node| process != 0 && node.process == Some(process))
    }

    /// Returns the disk that holds `path` on a machine.
    pub fn disk_at(&self, node: NodeId, path: &Path) -> NodeId {
        let mounted = self.nodes[node]
            .mounts
            .iter()
            .find(|(mount, _)| path.starts_with(mount));
        mounted
            .map(|(_, disk)| *disk)
            .filter(|disk| !self.nodes[*disk].is_unmounted)
            .unwrap_or(node)
    }

    /// Returns all disks of a machine, the root disk first.
    pub fn disks_of(&self, node: NodeId) -> Vec<NodeId> {
        std::iter::once(node)
            .chain(self.nodes[node].mounts.iter().map(|(_, disk)| *disk))
            .collect()
    }

    /// Returns the monotonic time of the current process, in nanoseconds.
    pub fn monotonic(&self) -> u64 {
        match self.node_of(current_process()) {
            Some(node) => self.now - self.nodes[node].frozen.lag(self.now),
            None => self.now,
        }
    }

    /// Returns the Unix time in milliseconds by the wall clock of a process.
    pub fn unix_ms(&self, process: ProcessId) -> u64 {
        self.node_of(process)
            .map_or(EPOCH_MS + self.now / 1_000_000, |node| {
                self.wall_clock(node)
            })
    }

    /// Returns the Unix time in milliseconds by the wall clock of a machine.
    pub fn wall_clock(&self, node: NodeId) -> u64 {
        (EPOCH_MS + self.now / 1_000_000).saturating_add_signed(self.nodes[node].clock_ms)
    }

    /// Whether a process is running. The clients (process 0) always count as running.
    pub fn is_alive(&self, process: ProcessId) -> bool {
        process == 0 || self.node_of(process).is_some()
    }

    /// Adds a number to the hash of the trace.
    pub fn hash_number(&mut self, number: u64) {
        self.hash = (self.hash ^ number ^ self.now.rotate_left(17))
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .rotate_left(23);
    }

    /// Adds bytes to the trace hash, if tracing is enabled.
    pub fn hash_bytes(&mut self, bytes: &[u8]) {
        if self.traced == Trace::None {
            return;
        }
        self.hash_number(crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Nvme, bytes));
    }

    /// Prints a line of the readable trace, if that is enabled.
    pub fn trace(&self, line: impl FnOnce() -> String) {
        if self.traced == Trace::Readable {
            use std::io::Write;
            let seconds = self.now / 1_000_000_000;
            let micros = self.now / 1000 % 1_000_000;
            let node = self
                .node_of(current_process())
                .map_or_else(|| "-".to_owned(), |node| node.to_string());

            let _ = writeln!(
                std::io::stderr(),
                "{seconds:5}.{micros:06} {node} {}",
                line()
            );
        }
    }

    /// Records a fault that happened.
    pub fn fault(&mut self, fault: Fault, detail: impl FnOnce() -> String) {
        *self.counts.entry(fault).or_default() += 1;
        self.last.insert(fault, self.now);
        self.hash_number(fault as u64);
        self.trace(|| format!("FAULT {}: {}", fault.name(), detail()));
    }
}
