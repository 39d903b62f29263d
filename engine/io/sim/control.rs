//! The API that tests use to drive a simulation: start and kill nodes, inject faults, and inspect the resulting state.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::disk::{Completion, Disk, Losses, OpenMode, Unsynced, WHOLE_FILE};
use super::executor::{drive, spawn};
use super::faults::{Fault, FaultRates};
pub use super::net::LinkDefect;
use super::net::NetworkRates;
use super::random::Random;
pub use super::world::Trace;
use super::world::{self, FrozenTime, Node, NodeId, ProcessId, Stop, World, nanos, run_as, with};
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
    /// Number of requests that the memory budget evicted.
    pub evictions: u64,
    /// How often each state marked with [`crate::reach!`] was reached.
    pub reached: BTreeMap<&'static str, u64>,
    /// The first error reported by an [observer of deletions](super::durable::observe_deletions).
    pub unsafe_deletion: Option<String>,
}

/// Runs `main` outside all nodes in a new simulation, for at most `steps` steps. `planted` names the compiled-in bug to
/// enable.
///
/// # Errors
/// Fails if the run deadlocks or exceeds the step limit.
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
    Summary {
        steps: world.steps,
        hash: world.hash,
        time: Duration::from_nanos(world.now),
        faults: Fault::ALL
            .iter()
            .map(|fault| (*fault, world.counts.get(fault).copied().unwrap_or(0)))
            .collect(),
        evictions: world.evictions,
        reached: world.reached.clone(),
        unsafe_deletion: world.unsafe_deletion.clone(),
    }
}

/// Leaks the world after a panic, because its contents may not be safe to drop. Returns the summary of the run.
pub fn abandon() -> Summary {
    let Some(world) = world::replace(None) else {
        return summary(&World::new(0));
    };
    let summary = summary(&world);
    std::mem::forget(world);
    summary
}

/// Returns the number of machines and additional disks.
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

/// Mounts an additional disk of `disk_bytes` bytes on a machine. The disk-related functions of this module accept the
/// returned id in place of a machine's id.
pub fn add_disk(node: NodeId, mount: &Path, disk_bytes: u64) -> NodeId {
    let disk = add_node(disk_bytes);
    with(|world| world.nodes[node].mounts.push((mount.to_owned(), disk)));
    disk
}

/// Replaces a disk with an empty disk of `disk_bytes` bytes. No process may be using the old disk.
pub fn replace_disk(disk: NodeId, disk_bytes: u64) {
    with(|world| {
        world.nodes[disk].disk = Disk::new(disk_bytes);
        world.trace(|| format!("disk {disk} is replaced"));
    });
}

/// How an additional disk is attached to its machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attachment {
    /// The disk is mounted and works.
    Mounted,
    /// The disk's mount point is empty, but files that are already open continue to work.
    Unmounted,
    /// The disk's mount point is empty, and every operation on an open file fails.
    Unplugged,
}

/// Mounts, unmounts or unplugs an additional disk. It keeps its contents.
pub fn attach(disk: NodeId, attachment: Attachment) {
    with(|world| {
        world.nodes[disk].is_unmounted = attachment != Attachment::Mounted;
        world.nodes[disk].is_dead = attachment == Attachment::Unplugged;
        world.trace(|| format!("disk {disk} is {attachment:?}"));
    });
}

/// Durably writes whole pages to the start of a file, immediately and without faults.
///
/// # Errors
/// Fails if the disk is full.
pub fn write_file(disk: NodeId, path: &Path, pages: &[u8]) -> std::io::Result<()> {
    with(|world| {
        let World {
            nodes, random, now, ..
        } = world;
        let disk = &mut nodes[disk].disk;

        let directory = path.parent().unwrap_or(path);
        disk.make_directory(directory);
        let mode = match disk.find(path) {
            Some(_) => OpenMode::Existing,
            None => OpenMode::Create,
        };
        let file = disk.open(path, mode, *now)?;

        let write = disk.begin_write(file, 0, pages.into())?;
        disk.end_write(write, Completion::Whole, random);
        disk.sync(file, WHOLE_FILE, disk.writes());
        disk.close(file);
        disk.sync_entry(path);
        Ok(())
    })
}

/// Durably creates a directory and its parents, immediately and without faults.
pub fn make_directory(disk: NodeId, path: &Path) {
    with(|world| {
        world.nodes[disk].disk.make_directory(path);
        world.nodes[disk].disk.sync_entry(path);
    });
}

/// Durably removes the files whose paths match `filter`. Files that are already open continue to work.
pub fn remove_files(disk: NodeId, mut filter: impl FnMut(&Path) -> bool) {
    with(|world| {
        let files = world.nodes[disk].disk.files();
        for (path, _) in files.into_iter().filter(|(path, _)| filter(path)) {
            world.trace(|| format!("disk {disk} loses {}", path.display()));
            let disk = &mut world.nodes[disk].disk;
            disk.remove(&path).expect("it was listed");
            disk.sync_entry(&path);
        }
    });
}

/// A block-level snapshot of a disk. Writes that were not synced are still not durable in it.
#[derive(Clone)]
pub struct DiskImage(Disk);

impl DiskImage {
    /// Captures the disk of a machine as it would be if its process were killed now.
    pub fn of(node: NodeId) -> DiskImage {
        with(|world| {
            let mut disk = world.nodes[node].disk.clone();
            disk.kill(&mut world.random);
            disk.pages_taken = 0;
            DiskImage(disk)
        })
    }

    /// Creates the image of an empty disk of `disk_bytes` bytes.
    pub fn empty(disk_bytes: u64) -> DiskImage {
        DiskImage(Disk::new(disk_bytes))
    }

    /// Returns a synced file-level copy: the same contents in files with new identities.
    pub fn copied(mut self) -> DiskImage {
        with(|world| {
            self.0.power_off(Unsynced::KEPT, &mut world.random);
            self.0.set_birth_times(world.now);
        });
        self
    }

    /// Returns the image as it would be after a power loss.
    pub fn crashed(mut self) -> DiskImage {
        with(|world| self.0.power_off(Unsynced::LOST_OR_TORN, &mut world.random));
        self
    }

    /// Installs this image as the disk of a machine. No process may be running on that machine.
    pub fn install(self, node: NodeId) {
        assert!(!is_running(node), "the disk is in use");
        with(|world| world.nodes[node].disk = self.0);
    }
}

/// Starts a process on a machine. `body` runs as its first core.
pub fn start<T>(node: NodeId, body: impl FnOnce() -> T) -> T {
    let process = with(|world| {
        assert!(
            world.nodes[node].process.is_none(),
            "node {node} already runs a process"
        );

        world.processes += 1;
        let process = world.processes;
        world.nodes[node].process = Some(process);
        world.nodes[node].exit_message = None;
        world.nodes[node].is_off = false;
        world.nodes[node].observer = None;
        world.trace(|| format!("node {node}: process {process} starts"));
        process
    });

    run_as(process, 0, body)
}

fn stop(node: NodeId, how: Stop) -> Option<ProcessId> {
    let process = with(|world| {
        let process = world.nodes[node].process?;
        for disk in world.disks_of(node) {
            let World { nodes, random, .. } = &mut *world;
            nodes[disk].disk.kill(random);
        }

        // From here on, the process's tasks see no disk, not even while they are being dropped.
        world.nodes[node].process = None;
        world.hang_up(process, how);
        world.trace(|| format!("node {node}: process {process} has stopped"));
        Some(process)
    })?;

    for (core, body) in with(|world| world.take_tasks(process)) {
        run_as(process, core, || drop(body));
    }
    Some(process)
}

/// Kills the process of a machine. Its completed writes survive, even if unsynced.
pub fn kill(node: NodeId) {
    stop(node, Stop::Killed);
}

/// Cuts the power of a machine. Unsynced writes may be lost or torn, if the machine's fault rates allow that.
pub fn power_off(node: NodeId) {
    stop(node, Stop::PowerLoss);
    with(|world| {
        world.nodes[node].is_off = true;
        for disk in world.disks_of(node) {
            let World { nodes, random, .. } = &mut *world;
            let rates = nodes[disk].rates;
            let unsynced = Unsynced {
                may_be_lost: rates.lost,
                may_be_torn: rates.torn,
            };
            let Losses { lost, torn } = nodes[disk].disk.power_off(unsynced, random);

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

/// Returns the message with which the last process of a machine exited.
pub fn exit_message(node: NodeId) -> Option<String> {
    with(|world| world.nodes[node].exit_message.clone())
}

/// Pauses one core of a machine for `duration`.
pub fn stall_core(node: NodeId, core: usize, duration: Duration) {
    with(|world| {
        let until = world.now + nanos(duration);
        world.nodes[node].stalled = (core, until);
        world.fault(Fault::Pause, || {
            format!("core {core} of node {node} for {duration:?}")
        });
    });
}

/// Pauses a machine for `duration`.
pub fn pause(node: NodeId, duration: Duration) {
    with(|world| {
        let until = world.now + nanos(duration);
        world.nodes[node].paused_until = until.max(world.nodes[node].paused_until);
        world.fault(Fault::Pause, || format!("node {node} for {duration:?}"));
    });
}

/// Pauses a machine for `duration` as a hypervisor does, so that its monotonic clock stands still. Does nothing if the
/// machine is already paused.
pub fn freeze(node: NodeId, duration: Duration) {
    if is_paused(node) {
        return;
    }

    pause(node, duration);
    with(|world| {
        let machine = &mut world.nodes[node];
        let earlier = machine.frozen.lag(world.now);
        machine.frozen = FrozenTime {
            earlier,
            from: world.now,
            until: machine.paused_until,
        };
        world.fault(Fault::FrozenClock, || {
            format!("node {node} for {duration:?}")
        });
    });
}

/// Applies a defect to the links between a machine and all other machines, for `duration`.
pub fn damage_links(node: NodeId, defect: LinkDefect, duration: Duration) {
    with(|world| {
        world
            .network
            .defects
            .insert(node, (defect, world.now + duration.as_nanos() as u64));
        world.fault(Fault::BadLink, || {
            format!("node {node} for {duration:?}: {defect:?}")
        });
    });
}

/// Whether a machine is paused.
pub fn is_paused(node: NodeId) -> bool {
    with(|world| world.nodes[node].paused_until > world.now)
}

/// Makes the disk of a machine, and the threads that use it, slow for `duration`. `None` makes them fast again.
pub fn slow_disk(node: NodeId, duration: Option<Duration>) {
    with(|world| {
        world.nodes[node].slow_until = world.now + duration.map_or(0, nanos);
        if let Some(duration) = duration {
            world.fault(Fault::SlowDisk, || format!("node {node} for {duration:?}"));
        }
    });
}

/// Makes the disk of a machine hang: it completes no new operation for `duration`.
pub fn hang_disk(node: NodeId, duration: Duration) {
    with(|world| {
        let until = world.now + duration.as_nanos() as u64;
        world.nodes[node].hung_until = until.max(world.nodes[node].hung_until);
        world.fault(Fault::HungDisk, || format!("node {node} for {duration:?}"));
    });
}

/// Makes the disk of a machine read-only for `duration`, except for the directory `writable`.
pub fn make_read_only(node: NodeId, duration: Duration, writable: Option<&'static str>) {
    with(|world| {
        let until = world.now + duration.as_nanos() as u64;
        let (previous_until, _) = world.nodes[node].read_only;
        world.nodes[node].read_only = (until.max(previous_until), writable);
        world.fault(Fault::ReadOnlyDisk, || {
            format!("node {node} for {duration:?}, except {writable:?}")
        });
    });
}

/// Shifts the wall clock of a machine by `by_ms` milliseconds.
pub fn move_clock(node: NodeId, by_ms: i64) {
    with(|world| {
        world.nodes[node].clock_ms += by_ms;
        let (lowest, highest) = world.clock_offsets_ms;
        let offset = world.nodes[node].clock_ms;
        world.clock_offsets_ms = (lowest.min(offset), highest.max(offset));
        world.fault(Fault::Clock, || format!("node {node} by {by_ms} ms"));
    });
}

/// Returns the largest difference between any two wall clock offsets so far.
pub fn clock_spread() -> Duration {
    let (lowest, highest) = with(|world| world.clock_offsets_ms);
    Duration::from_millis(highest.abs_diff(lowest))
}

/// Resets the wall clock of a machine to the right time.
pub fn reset_clock(node: NodeId) {
    with(|world| world.nodes[node].clock_ms = 0);
}

/// Returns a machine's Unix time and its clock offset, both in milliseconds.
pub fn wall_clock(node: NodeId) -> (u64, i64) {
    with(|world| (world.wall_clock(node), world.nodes[node].clock_ms))
}

/// Fills a machine's disk until `left_bytes` bytes are free, as another program might. `None` frees that space again.
pub fn fill_disk(node: NodeId, left_bytes: Option<u64>) {
    with(|world| {
        let disk = &mut world.nodes[node].disk;
        disk.pages_taken = 0;
        if let Some(bytes) = left_bytes {
            disk.pages_taken = disk.free_bytes().saturating_sub(bytes) / super::disk::PAGE;
            world.fault(Fault::NoSpace, || {
                format!("node {node} has {bytes} bytes left")
            });
        }
    });
}

/// Returns the free bytes on a machine's disk.
pub fn free_bytes(node: NodeId) -> u64 {
    with(|world| world.nodes[node].disk.free_bytes())
}

/// Returns the files in a directory of a disk, each with the space that it occupies, in bytes.
pub fn allocated_bytes(disk: NodeId, directory: &Path) -> Vec<(PathBuf, u64)> {
    with(|world| {
        let disk = &world.nodes[disk].disk;
        let files = disk.files().into_iter();
        files
            .filter(|(path, _)| path.parent() == Some(directory))
            .map(|(path, file)| (path, disk.allocated_bytes(file)))
            .collect()
    })
}

/// Returns the lowest free space of a disk, in bytes, among the current value and the values that the machine observed
/// during the last `ago`.
pub fn least_free_bytes(node: NodeId, ago: Duration) -> u64 {
    with(|world| {
        let disk = &world.nodes[node].disk;
        let since = world.now.saturating_sub(nanos(ago));
        let seen = disk
            .free_seen
            .iter()
            .rev()
            .take_while(|(time, _)| *time >= since);
        seen.map(|(_, free)| *free)
            .min()
            .unwrap_or(u64::MAX)
            .min(disk.free_bytes())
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
    /// From clients to nodes.
    ToNodes,
    /// From nodes to clients.
    ToClients,
    /// Both directions.
    BothWays,
}

/// Partitions nodes from clients for `duration`. Data sent in the meantime arrives afterwards.
pub fn partition(kind: PartitionKind, duration: Duration) {
    with(|world| {
        for node in 0..world.nodes.len() {
            if !matches!(kind, PartitionKind::ToClients) {
                world.partition_one_way(None, Some(node), duration);
            }
            if !matches!(kind, PartitionKind::ToNodes) {
                world.partition_one_way(Some(node), None, duration);
            }
        }
        world.fault(Fault::Partition, || format!("{kind:?} for {duration:?}"));
    });
}

/// Blocks the traffic from one machine to another for `duration`. The data arrives afterwards.
pub fn partition_one_way(from: NodeId, to: NodeId, duration: Duration) {
    with(|world| {
        world.partition_one_way(Some(from), Some(to), duration);
        world.fault(Fault::Partition, || {
            format!("from node {from} to node {to} for {duration:?}")
        });
    });
}

/// Adds `latency` to everything that one machine sends to another during `duration`.
pub fn delay(from: NodeId, to: NodeId, latency: Duration, duration: Duration) {
    with(|world| {
        let until = world.now + duration.as_nanos() as u64;
        world
            .network
            .delays
            .insert((Some(from), Some(to)), (latency, until));
        world.fault(Fault::Delay, || {
            format!("{latency:?} from node {from} to node {to} for {duration:?}")
        });
    });
}

/// Waits until a machine has sent something to another machine.
pub async fn wait_for_send(node: NodeId) {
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

/// Whether faults have damaged a file under `directory`.
pub fn is_damaged(directory: &Path) -> bool {
    with(|world| world.damaged.iter().any(|path| path.starts_with(directory)))
}

/// Whether a machine's disk has pages that can't be read.
pub fn has_bad_pages(node: NodeId) -> bool {
    with(|world| world.nodes[node].disk.has_bad_pages())
}

/// Counts a fault that the test itself caused.
pub fn record_fault(fault: Fault, detail: &str) {
    with(|world| world.fault(fault, || detail.to_owned()));
}

/// Returns how often a fault has happened.
pub fn fault_count(fault: Fault) -> u64 {
    with(|world| world.counts.get(&fault).copied().unwrap_or(0))
}

/// Returns the time since a fault last happened.
pub fn time_since(fault: Fault) -> Option<Duration> {
    with(|world| {
        world
            .last
            .get(&fault)
            .map(|time| Duration::from_nanos(world.now - time))
    })
}

/// Counts a request that the memory budget evicted.
pub fn record_eviction() {
    with(|world| world.evictions += 1);
}

/// Returns the number of requests that the memory budget evicted.
pub fn evictions() -> u64 {
    with(|world| world.evictions)
}

/// Records that a state marked with `reach!` was reached, and wakes the tasks that wait for it. This does not affect
/// the trace hash.
pub fn reach(name: &'static str) {
    world::try_with(|world| {
        *world.reached.entry(name).or_default() += 1;
        world.trace(|| format!("reached {name}"));
        for (_, waiter) in world
            .awaited
            .extract_if(.., |(awaited, _)| *awaited == name)
        {
            waiter.send(());
        }
    });
}

/// Returns how often a marked state was reached.
pub fn reach_count(name: &str) -> u64 {
    with(|world| world.reached.get(name).copied().unwrap_or(0))
}

/// Waits until a process reaches this state.
pub async fn reached(name: &'static str) {
    let (sender, receiver) = oneshot();
    with(|world| world.awaited.push((name, sender)));
    let _ = receiver.await;
}

/// Returns a separate random generator, seeded from the world's.
pub fn random() -> Random {
    with(|world| Random::new(world.random.number()))
}

/// Prints a line of the readable trace, if that is enabled.
pub fn trace(line: impl FnOnce() -> String) {
    with(|world| world.trace(line));
}

/// Sets how long a disk retries an unreadable page before it reports the error.
pub fn set_retry_time(node: NodeId, time: Duration) {
    with(|world| world.nodes[node].retry_time = time);
}

/// Makes a written page unreadable, in a random file whose path matches `filter`.
pub fn spoil_page(node: NodeId, filter: impl Fn(&Path) -> bool) {
    if let Some((file, offset)) = flip_any_bit(node, filter) {
        with(|world| world.nodes[node].disk.mark_bad(file, offset));
        record_fault(Fault::ReadError, "that page cannot be read");
    }
}

/// Flips a bit in a random file whose path matches `filter`. Returns whether a bit was flipped.
pub fn flip_bit(node: NodeId, filter: impl Fn(&Path) -> bool) -> bool {
    flip_any_bit(node, filter).is_some()
}

/// Like [`flip_bit`], but returns the file and the offset of the changed byte.
fn flip_any_bit(
    node: NodeId,
    filter: impl Fn(&Path) -> bool,
) -> Option<(super::disk::FileId, u64)> {
    with(|world| {
        let files: Vec<_> = world.nodes[node]
            .disk
            .files()
            .into_iter()
            .filter(|(path, _)| filter(path))
            .collect();

        let World { nodes, random, .. } = &mut *world;
        let index = random.index(files.len().max(1));
        let (path, file) = files.get(index)?;
        let length = nodes[node].disk.length(*file);
        let offset = nodes[node].disk.flip_bit(*file, 0, length, random)?;

        world.damaged.insert(path.clone());
        world.fault(Fault::BitRot, || format!("{} at {offset}", path.display()));
        Some((*file, offset))
    })
}
