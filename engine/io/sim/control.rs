//! How a test controls the world: it starts machines, kills them, and looks at what is left.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use super::disk::{Disk, Losses};
use super::executor::{drive, spawn};
use super::faults::{Fault, FaultRates};
use super::net::NetworkRates;
use super::random::Random;
pub use super::world::Trace;
use super::world::{self, Node, NodeId, ProcessId, World, run_as, with};
use crate::io::oneshot;

/// Summary of a run.
#[derive(Clone, Debug)]
pub struct Summary {
    /// Number of task polls.
    pub steps: u64,
    /// The hash of everything that happened.
    pub hash: u64,
    /// Virtual time.
    pub time: Duration,
    /// Faults by kind.
    pub faults: Vec<(Fault, u64)>,
    /// Requests that were told to end because memory was short.
    pub ended_for_memory: u64,
    /// How often each state was reached that the code marks with [`crate::reach!`].
    pub reached: BTreeMap<&'static str, u64>,
}

/// Runs `main` outside all nodes, in the world of a seed, for at most `steps` steps. `planted` is the compiled-in bug
/// that this world has.
///
/// # Errors
/// The run did not end: everything waits, or it goes on forever.
pub fn run<T: 'static>(
    seed: u64,
    steps: u64,
    trace: Trace,
    planted: Option<&'static str>,
    main: impl Future<Output = T> + 'static,
) -> (Result<T, &'static str>, Summary) {
    let mut fresh = World::new(seed);
    fresh.traced = trace;
    fresh.planted = planted;
    let before = world::replace(Some(fresh));
    let handle = spawn(main);
    let result = drive(handle, steps);
    for node in 0..with(|world| world.nodes.len()) {
        kill(node);
    }
    // Tasks outside the nodes are dropped while the world still exists, because they may touch it.
    drop(with(|world| world.take_tasks(0)));
    let summary = with(|world| summary(world));
    drop(world::replace(before));
    (result, summary)
}

fn summary(world: &World) -> Summary {
    let counted = |fault: &Fault| (*fault, world.counts.get(fault).copied().unwrap_or(0));
    Summary {
        steps: world.steps,
        hash: world.hash,
        time: Duration::from_nanos(world.now),
        faults: Fault::ALL.iter().map(counted).collect(),
        ended_for_memory: world.ended_for_memory,
        reached: world.reached.clone(),
    }
}

/// Leaks a world in which something panicked: what it holds may not be safe to drop.
pub fn abandon() -> Summary {
    let Some(world) = world::replace(None) else { return summary(&World::new(0)) };
    let summary = summary(&world);
    std::mem::forget(world);
    summary
}

/// Number of machines and further disks.
pub fn nodes() -> usize {
    with(|world| world.nodes.len())
}

/// Adds a machine with a disk of `disk_bytes` bytes.
pub fn add_node(disk_bytes: u64) -> NodeId {
    with(|world| {
        world.nodes.push(Node::new(disk_bytes));
        world.nodes.len() - 1
    })
}

/// Mounts another disk of `disk_bytes` bytes on a machine. What is said of the machine's own disk by its number can be said
/// of this one by the number returned.
pub fn add_disk(node: NodeId, folder: &Path, disk_bytes: u64) -> NodeId {
    let disk = add_node(disk_bytes);
    with(|world| world.nodes[node].mounts.push((folder.to_owned(), disk)));
    disk
}

/// Puts an empty disk of `disk_bytes` bytes in the place of one. No process may be using it.
pub fn replace_disk(disk: NodeId, disk_bytes: u64) {
    with(|world| {
        world.nodes[disk].disk = Disk::new(disk_bytes);
        world.trace(|| format!("disk {disk} is replaced"));
    });
}

/// A block-level snapshot of a disk. Writes that were not synced are still not durable in it.
#[derive(Clone)]
pub struct DiskImage(Disk);

impl DiskImage {
    /// The disk of a machine as it would be if its process were killed now.
    pub fn of(node: NodeId) -> DiskImage {
        with(|world| {
            let mut disk = world.nodes[node].disk.clone();
            disk.kill(&mut world.random);
            disk.pages_taken = 0;
            DiskImage(disk)
        })
    }

    /// An empty disk of `disk_bytes` bytes.
    pub fn empty(disk_bytes: u64) -> DiskImage {
        DiskImage(Disk::new(disk_bytes))
    }

    /// A synced file-level copy: the same contents in files with other identities.
    pub fn copied(mut self) -> DiskImage {
        with(|world| {
            self.0.power_off(false, false, &mut world.random);
            self.0.set_birth_times(world.now);
        });
        self
    }

    /// The disk after a loss of power.
    pub fn crashed(mut self) -> DiskImage {
        with(|world| self.0.power_off(true, true, &mut world.random));
        self
    }

    /// Makes this the disk of a machine on which no process runs.
    pub fn install(self, node: NodeId) {
        assert!(!is_running(node), "the disk is in use");
        with(|world| world.nodes[node].disk = self.0);
    }
}

/// Starts a process on a machine. `body` runs as its first core.
pub fn start<T>(node: NodeId, body: impl FnOnce() -> T) -> T {
    let process = with(|world| {
        assert!(world.nodes[node].process.is_none(), "one process at a time");
        world.processes += 1;
        let process = world.processes;
        world.nodes[node].process = Some(process);
        world.nodes[node].ended = None;
        world.nodes[node].is_off = false;
        world.trace(|| format!("node {node}: process {process} starts"));
        process
    });
    run_as(process, 0, body)
}

fn stop(node: NodeId, silently: bool) -> Option<ProcessId> {
    let process = with(|world| {
        let process = world.nodes[node].process?;
        for disk in world.disks_of(node) {
            let World { nodes, random, .. } = &mut *world;
            nodes[disk].disk.kill(random);
        }
        // From here on its tasks see no disk, even while they are dropped.
        world.nodes[node].process = None;
        world.hang_up(process, silently);
        world.trace(|| format!("node {node}: process {process} is gone"));
        Some(process)
    })?;
    for (core, body) in with(|world| world.take_tasks(process)) {
        run_as(process, core, || drop(body));
    }
    Some(process)
}

/// Kills the process of a machine. What it wrote stays.
pub fn kill(node: NodeId) {
    stop(node, false);
}

/// Cuts the power of a machine. What was not synced may be lost or torn, as its fault rates allow.
pub fn power_off(node: NodeId) {
    stop(node, true);
    with(|world| {
        world.nodes[node].is_off = true;
        for disk in world.disks_of(node) {
            let World { nodes, random, .. } = &mut *world;
            let FaultRates { lost, torn, .. } = nodes[disk].rates;
            let Losses { lost, torn } = nodes[disk].disk.power_off(lost, torn, random);
            for _ in 0..lost {
                world.fault(Fault::LostWrite, || format!("disk {disk}"));
            }
            for _ in 0..torn {
                world.fault(Fault::TornWrite, || format!("disk {disk}"));
            }
        }
    });
}

/// Whether a process runs on a machine.
pub fn is_running(node: NodeId) -> bool {
    with(|world| world.nodes[node].process.is_some())
}

/// Why the last process of a machine ended itself.
pub fn ended(node: NodeId) -> Option<String> {
    with(|world| world.nodes[node].ended.clone())
}

/// Makes one core of a machine stand still for `duration`.
pub fn stall_core(node: NodeId, core: usize, duration: Duration) {
    with(|world| {
        let until = world.now + u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        world.nodes[node].stalled = (core, until);
        world.fault(Fault::Pause, || format!("core {core} of node {node} for {duration:?}"));
    });
}

/// Makes a machine stand still for `duration`.
pub fn pause(node: NodeId, duration: Duration) {
    with(|world| {
        let until = world.now + u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        world.nodes[node].paused_until = until.max(world.nodes[node].paused_until);
        world.fault(Fault::Pause, || format!("node {node} for {duration:?}"));
    });
}

/// Whether a machine stands still.
pub fn is_paused(node: NodeId) -> bool {
    with(|world| world.nodes[node].paused_until > world.now)
}

/// Makes the disk of a machine, and the threads that use it, slow for a time; `None` makes it fast again.
pub fn slow_disk(node: NodeId, duration: Option<Duration>) {
    with(|world| {
        let nanos = duration.map_or(0, |duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
        world.nodes[node].slow_until = world.now + nanos;
        if let Some(duration) = duration {
            world.fault(Fault::SlowDisk, || format!("node {node} for {duration:?}"));
        }
    });
}

/// Makes the disk of a machine complete no new operation for `duration`.
pub fn hang_disk(node: NodeId, duration: Duration) {
    with(|world| {
        let until = world.now + duration.as_nanos() as u64;
        world.nodes[node].hung_until = until.max(world.nodes[node].hung_until);
        world.fault(Fault::HungDisk, || format!("node {node} for {duration:?}"));
    });
}

/// Makes the disk of a machine refuse every change for `duration`, except in the folder `writable`.
pub fn make_read_only(node: NodeId, duration: Duration, writable: Option<&'static str>) {
    with(|world| {
        let until = world.now + duration.as_nanos() as u64;
        world.nodes[node].read_only = (until.max(world.nodes[node].read_only.0), writable);
        world.fault(Fault::ReadOnlyDisk, || format!("node {node} for {duration:?}, except {writable:?}"));
    });
}

/// Moves the wall clock of a machine, milliseconds.
pub fn move_clock(node: NodeId, by_ms: i64) {
    with(|world| {
        world.nodes[node].clock_ms += by_ms;
        let ((lowest, highest), offset) = (world.clock_offsets_ms, world.nodes[node].clock_ms);
        world.clock_offsets_ms = (lowest.min(offset), highest.max(offset));
        world.fault(Fault::Clock, || format!("node {node} by {by_ms} ms"));
    });
}

/// The largest difference between two offsets that wall clocks have had so far.
pub fn clock_spread() -> Duration {
    with(|world| Duration::from_millis(world.clock_offsets_ms.1.abs_diff(world.clock_offsets_ms.0)))
}

/// Resets the wall clock of a machine to the right time.
pub fn reset_clock(node: NodeId) {
    with(|world| world.nodes[node].clock_ms = 0);
}

/// The time by the wall clock of a machine, milliseconds since 1970, and how far that clock is ahead.
pub fn wall_clock(node: NodeId) -> (u64, i64) {
    with(|world| (world.wall_clock(node), world.nodes[node].clock_ms))
}

/// Fills a machine's disk up to `left_bytes` free bytes, as if another program did; `None` frees the space again.
pub fn fill_disk(node: NodeId, left_bytes: Option<u64>) {
    with(|world| {
        let disk = &mut world.nodes[node].disk;
        disk.pages_taken = 0;
        if let Some(bytes) = left_bytes {
            disk.pages_taken = disk.free_bytes().saturating_sub(bytes) / super::disk::PAGE;
            world.fault(Fault::NoSpace, || format!("node {node} has {bytes} bytes left"));
        }
    });
}

/// Free bytes on a machine's disk.
pub fn free_bytes(node: NodeId) -> u64 {
    with(|world| world.nodes[node].disk.free_bytes())
}

/// The least free bytes that a machine has seen on its disk in the time before now.
pub fn least_free_bytes(node: NodeId, ago: Duration) -> u64 {
    with(|world| {
        let (disk, since) = (&world.nodes[node].disk, world.now.saturating_sub(ago.as_nanos() as u64));
        let seen = disk.free_seen.iter().rev().take_while(|(at, _)| *at >= since);
        seen.map(|(_, free)| *free).min().unwrap_or(u64::MAX).min(disk.free_bytes())
    })
}

/// Sets how often the faults of a machine's disk occur.
pub fn set_rates(node: NodeId, rates: FaultRates) {
    with(|world| world.nodes[node].rates = rates);
}

/// Sets how often the faults of the network occur.
pub fn set_network_rates(rates: NetworkRates) {
    with(|world| world.network.rates = rates);
}

/// The directions that a partition blocks.
#[derive(Clone, Copy, Debug)]
pub enum PartitionKind {
    /// Nodes don't hear clients.
    ToNodes,
    /// Clients don't hear nodes.
    ToClients,
    /// Neither hears the other.
    BothWays,
}

/// Partitions nodes from clients for `duration`. What is sent in the meantime arrives later.
pub fn partition(kind: PartitionKind, duration: Duration) {
    with(|world| {
        for node in 0..world.nodes.len() {
            if !matches!(kind, PartitionKind::ToClients) {
                world.cut_off(None, Some(node), duration);
            }
            if !matches!(kind, PartitionKind::ToNodes) {
                world.cut_off(Some(node), None, duration);
            }
        }
        world.fault(Fault::Partition, || format!("{kind:?} for {duration:?}"));
    });
}

/// Lets nothing that one machine sends to another arrive for `duration`. It arrives later.
pub fn cut_off(from: NodeId, to: NodeId, duration: Duration) {
    with(|world| {
        world.cut_off(Some(from), Some(to), duration);
        world.fault(Fault::Partition, || format!("from node {from} to node {to} for {duration:?}"));
    });
}

/// Adds `latency` to everything that one machine sends to another during `duration`.
pub fn delay(from: NodeId, to: NodeId, latency: Duration, duration: Duration) {
    with(|world| {
        let until = world.now + duration.as_nanos() as u64;
        world.network.delays.insert((Some(from), Some(to)), (latency, until));
        world.fault(Fault::Delay, || format!("{latency:?} from node {from} to node {to} for {duration:?}"));
    });
}

/// Waits until a machine has sent something to another machine.
pub async fn sent(node: NodeId) {
    let (sender, receiver) = oneshot();
    with(|world| world.nodes[node].awaits_send.push(sender));
    let _ = receiver.await;
}

/// Whether a partition is in effect.
pub fn is_partitioned() -> bool {
    with(|world| world.is_partitioned())
}

/// Ends all partitions.
pub fn heal() {
    with(super::world::World::heal);
}

/// Whether faults have damaged a file under `folder`.
pub fn is_damaged(folder: &Path) -> bool {
    with(|world| world.damaged.iter().any(|path| path.starts_with(folder)))
}

/// Whether a machine's disk has pages that can't be read.
pub fn has_bad_pages(node: NodeId) -> bool {
    with(|world| world.nodes[node].disk.has_bad_pages())
}

/// Counts a fault that the test itself caused.
pub fn count(fault: Fault, what: &str) {
    with(|world| world.fault(fault, || what.to_owned()));
}

/// How often a fault has happened.
pub fn counted(fault: Fault) -> u64 {
    with(|world| world.counts.get(&fault).copied().unwrap_or(0))
}

/// How long ago a fault last happened.
pub fn age(fault: Fault) -> Option<Duration> {
    with(|world| world.last.get(&fault).map(|at| Duration::from_nanos(world.now - at)))
}

/// Notes that a request was told to end because memory was short.
pub fn note_ended_for_memory() {
    with(|world| world.ended_for_memory += 1);
}

/// How many requests were told to end because memory was short.
pub fn ended_for_memory() -> u64 {
    with(|world| world.ended_for_memory)
}

/// Counts that a state was reached, and tells who waits for it. The trace does not cover it.
pub fn reach(name: &'static str) {
    world::try_with(|world| {
        *world.reached.entry(name).or_default() += 1;
        world.trace(|| format!("reached {name}"));
        for (_, waiter) in world.awaited.extract_if(.., |(awaited, _)| *awaited == name) {
            waiter.send(());
        }
    });
}

/// Waits until a process reaches this state.
pub async fn reached(name: &'static str) {
    let (sender, receiver) = oneshot();
    with(|world| world.awaited.push((name, sender)));
    let _ = receiver.await;
}

/// A separate stream of random numbers, seeded by the world.
pub fn random() -> Random {
    with(|world| Random::new(world.random.number()))
}

/// Prints a line of the readable trace, if one is wanted.
pub fn trace(line: impl FnOnce() -> String) {
    with(|world| world.trace(line));
}

/// Flips a bit of a file on a machine's disk. `of` selects the files by path. Returns whether a bit was flipped.
pub fn rot(node: NodeId, of: impl Fn(&Path) -> bool) -> bool {
    with(|world| {
        let files: Vec<_> = world.nodes[node].disk.files().into_iter().filter(|(path, _)| of(path)).collect();
        let World { nodes, random, .. } = &mut *world;
        let place = random.index(files.len().max(1));
        let Some((path, file)) = files.get(place) else { return false };
        let length = nodes[node].disk.length(*file);
        let Some(at) = nodes[node].disk.flip_bit(*file, 0, length, random) else { return false };
        world.damaged.insert(path.clone());
        world.fault(Fault::BitRot, || format!("{} at {at}", path.display()));
        true
    })
}
