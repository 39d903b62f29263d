//! Fault injection for multi-node runs. Faults come in rounds of up to three that overlap, on any nodes, so quorum may
//! be lost.
//!
//! Only two limits apply, beyond which no cluster can be correct: at most one node loses data, and at most one clock at
//! a time is far off.

use std::rc::Rc;
use std::time::Duration;

use engine::drives::PROBE_FILE;
use engine::io::sim::control::PartitionKind;
use engine::io::sim::{Fault, FaultRates, NetworkRates, Random, control};
use engine::io::{JoinHandle, now, sleep, spawn, timeout};

use super::mistakes::LogLoss;
use super::{CORES_MAX, Cluster, FAULT_BOUNDARY, Node, commands, drives, links, mistakes};
use crate::check::availability::{DISK_RECOVERY, RECOVERY};
use crate::drive::{Drive, Loss, is_segment};
use crate::machine::WAL_DIR;
use crate::scenario::wait_to_inject;

/// The faults that find the most bugs. Runs draw them more often than the others.
const FREQUENT: [Fault; 16] = [
    Fault::FrozenClock,
    Fault::BadLink,
    Fault::Crash,
    Fault::Crash,
    Fault::Partition,
    Fault::Partition,
    Fault::Pause,
    Fault::Delay,
    Fault::Clock,
    Fault::HungDisk,
    Fault::WrongDirectory,
    Fault::Membership,
    Fault::Drive,
    Fault::Drive,
    Fault::Operator,
    Fault::Operator,
];
/// The time within which a node must shut down, with or without a quorum. No fault lasts that long.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(120);
/// The time within which all nodes learn that a full disk has free space again.
const SPACE_RECOVERY: Duration = Duration::from_secs(25);
/// A partition that outlasts every timeout of a request.
const LONG_PARTITION: Duration = Duration::from_secs(70);
const TEN_YEARS_MS: u64 = 10 * 365 * 24 * 3600 * 1000;

/// Draws the faults of a run that begins with this many nodes. A single node has faults of its drives, and often grows.
pub fn choose(nodes: usize, random: &mut Random) -> Vec<Fault> {
    let count = [1, 2, 3, 5, 10][random.index(5)];
    let mut draw = |from: &[Fault]| from[random.index(from.len())];
    let mut faults: Vec<Fault> = (0..count)
        .map(|index| {
            draw(if index % 2 == 0 {
                &FREQUENT
            } else {
                &Fault::ALL
            })
        })
        .collect();
    if nodes == 1 {
        faults.extend([Fault::Drive, draw(&[Fault::Membership, Fault::Operator])]);
    }
    faults
}

/// Injects some of these faults, and returns when they have ended. A step of an `upgrade` overlaps
/// with all faults except those that change a node's directory or the membership.
pub async fn round(
    cluster: &Rc<Cluster>,
    faults: &[Fault],
    random: &mut Random,
    mut upgrade: Option<JoinHandle<()>>,
) -> Result<(), String> {
    let first = faults[random.index(faults.len())];
    let is_exclusive = matches!(
        first,
        Fault::WrongDirectory | Fault::Membership | Fault::BitRot | Fault::DamagedLogEnd
    );
    if is_exclusive && let Some(step) = upgrade.take() {
        step.await;
    }
    match first {
        Fault::WrongDirectory | Fault::BitRot if random.one_in(3) => {
            mistakes::resync(cluster, LogLoss::Whole, random).await?
        }
        Fault::DamagedLogEnd => mistakes::resync(cluster, LogLoss::End, random).await?,
        Fault::WrongDirectory => mistakes::wrong_directory(cluster, random).await?,
        Fault::Membership => mistakes::change_members(cluster, faults, random).await?,
        Fault::BitRot if random.one_in(4) => mistakes::corrupt_log(cluster, random).await?,
        first => {
            let mut strikes = vec![spawn(inject(cluster.clone(), first))];
            for _ in 0..[0, 0, 1, 2][random.index(4)] {
                sleep(up_to(&[1, 2000, 2000, 30_000], random)).await;
                let next = faults[random.index(faults.len())];
                strikes.push(spawn(inject(cluster.clone(), next)));
            }
            for strike in strikes {
                strike.await;
            }
        }
    }
    if let Some(step) = upgrade {
        step.await;
    }
    sleep(up_to(&[10, 1000, 3000, 15_000], random)).await;
    Ok(())
}

/// Draws a duration below a randomly chosen limit.
pub fn up_to(limits_ms: &[u64], random: &mut Random) -> Duration {
    let limit_ms = limits_ms[random.index(limits_ms.len())];
    Duration::from_micros(random.between(1, 1000 * limit_ms))
}

/// Sleeps for the duration of a fault, and wakes the clients just before it ends.
pub async fn wait_out(duration: Duration) {
    let lead = duration.min(Duration::from_millis(50));
    sleep(duration - lead).await;
    control::reach(FAULT_BOUNDARY);
    sleep(lead).await;
}

/// Injects one fault at a sensitive moment, and returns when it has ended.
pub async fn inject(cluster: Rc<Cluster>, fault: Fault) {
    let random = &mut control::random();
    control::reach(FAULT_BOUNDARY);
    wait_to_inject(random).await;
    let node = cluster.victim(random);
    for _ in 0..random.index(2) * random.index(12) {
        let _ = timeout(Duration::from_millis(300), control::wait_for_send(node.id)).await;
    }
    if node.is_gone.get() {
        return;
    }
    let short = up_to(&[20, 300, 3000, 3000, 15_000], random);
    // Long enough that the other nodes must serve, and often that this node is marked out and its shards are rebuilt.
    let any = if random.one_in(4) {
        Duration::from_millis(random.between(15_000, 40_000))
    } else {
        short
    };
    match fault {
        Fault::Crash if random.one_in(5) => shut_down(&cluster, &node, any).await,
        Fault::Crash | Fault::TornWrite | Fault::LostWrite => {
            crash(&cluster, node, any, random).await
        }
        Fault::CrashInRecovery => {
            for _ in 0..2 + random.index(3) {
                control::record_fault(
                    if node.is_ready() { Fault::Crash } else { fault },
                    "a node crashes repeatedly",
                );
                cluster.stop(&node, random);
                sleep(short / 4).await;
                cluster.release(&node);
                sleep(up_to(&[30, 300, 2000], random)).await;
            }
        }
        Fault::Pause if random.one_in(3) => {
            control::stall_core(node.id, random.index(node.cores.get()), short);
            cluster.intermittent(short, DISK_RECOVERY).await;
        }
        Fault::Pause => {
            control::pause(node.id, any);
            cluster.impair(&[node], any, RECOVERY).await;
        }
        Fault::Clock => move_clock(&cluster, &node, any, random).await,
        Fault::FrozenClock => {
            cluster.shared.history.borrow_mut().begin_freeze();
            control::freeze(node.id, any);
            cluster.impair(&[node], any, RECOVERY).await;
            cluster.shared.history.borrow_mut().end_freeze();
        }
        Fault::BadLink => links::inject(&cluster, node, random).await,
        Fault::Partition if random.one_in(16) => {
            partition(&cluster, node, LONG_PARTITION, random).await
        }
        Fault::Partition => partition(&cluster, node, any, random).await,
        Fault::Delay => delay(&cluster, &node, short, random).await,
        Fault::Cut | Fault::Stall => {
            let rate = [300, 3000, 20_000][random.index(3)];
            let (cut, stall) = if fault == Fault::Cut {
                (rate, 0)
            } else {
                (0, rate)
            };
            control::set_network_rates(NetworkRates { cut, stall });
            cluster.intermittent(short, RECOVERY).await;
            control::set_network_rates(NetworkRates::default());
        }
        Fault::HungDisk | Fault::ReadOnlyDisk => {
            stop_disk(&cluster, node, fault, any, random).await
        }
        Fault::SlowDisk => disturb_disk(&cluster, &node, fault, any, random).await,
        Fault::NoSpace | Fault::WriteError | Fault::SyncError => {
            disturb_disk(&cluster, &node, fault, short, random).await
        }
        Fault::ReadError | Fault::MisdirectedWrite | Fault::BitRot => {
            damage_drive(&cluster, node, fault, short, random).await
        }
        Fault::Drive => drives::inject(&cluster, node, any, random).await,
        Fault::Operator => {
            let acted = commands::act(&cluster, node, random).await;
            cluster.shared.verify(acted);
        }
        // Clients cause the first two throughout a run. The others get a round of their own.
        Fault::HalfClose
        | Fault::Garbage
        | Fault::WrongDirectory
        | Fault::Membership
        | Fault::DamagedLogEnd => {}
    }
}

impl Cluster {
    /// Kills a node or cuts its power. It stays down until [`Cluster::release`].
    pub(super) fn stop(&self, node: &Node, random: &mut Random) {
        self.hold(node);
        self.rows();
        if random.one_in(3) {
            node.kill()
        } else {
            node.power_off(random)
        }
    }

    /// Takes control of a node's process until [`Cluster::release`].
    pub(super) fn hold(&self, node: &Node) {
        node.held.update(|count| count + 1);
        self.availability.excuse(RECOVERY);
    }

    /// Starts a node again, unless another fault keeps it down.
    pub(super) fn release(&self, node: &Node) {
        node.held.update(|count| count - 1);
        self.availability.excuse(if node.impaired.get() > 0 {
            DISK_RECOVERY
        } else {
            RECOVERY
        });
        if node.held.get() == 0 && !control::is_running(node.id) && !node.is_gone.get() {
            node.restart(CORES_MAX);
        }
    }

    /// Waits out a fault that keeps `nodes` from serving. The other nodes must serve after `recovery`.
    pub(super) async fn impair(&self, nodes: &[Rc<Node>], duration: Duration, recovery: Duration) {
        for node in nodes {
            node.impaired.update(|count| count + 1);
        }
        self.availability.excuse(recovery);
        wait_out(duration).await;
        for node in nodes {
            node.impaired.update(|count| count - 1);
        }
        self.availability.excuse(recovery);
    }

    /// Waits out a fault under which any request may fail.
    pub(super) async fn intermittent(&self, duration: Duration, recovery: Duration) {
        self.availability.excuse(duration + recovery);
        wait_out(duration).await;
    }
}

/// Crashes a node, and sometimes several or all at the same moment. They restart one by one.
async fn crash(cluster: &Cluster, node: Rc<Node>, duration: Duration, random: &mut Random) {
    let mut victims = cluster.others(&node, random);
    victims.truncate([0, 0, 0, 1, victims.len() / 2, victims.len()][random.index(6)]);
    victims.insert(random.index(victims.len() + 1), node);
    for victim in &victims {
        control::record_fault(Fault::Crash, "a node crashes");
        cluster.stop(victim, random);
    }
    let Some((slowest, others)) = victims.split_last() else {
        return;
    };
    for victim in others {
        sleep(up_to(&[10, 1000, 5000], random)).await;
        cluster.release(victim);
    }
    wait_out(duration).await;
    cluster.release(slowest);
}

async fn shut_down(cluster: &Cluster, node: &Node, duration: Duration) {
    control::record_fault(Fault::Crash, "a node is shut down");
    cluster.hold(node);
    let began = now();
    node.shut_down(SHUTDOWN_TIMEOUT).await;
    if began.elapsed() > SHUTDOWN_TIMEOUT {
        cluster
            .shared
            .violation(format!("liveness: node {} does not shut down", node.number));
    }
    cluster.availability.excuse(RECOVERY);
    wait_out(duration).await;
    cluster.release(node);
}

/// Partitions a node or a group from the rest in one or both directions, or cuts random routes, or cuts off the
/// clients.
async fn partition(cluster: &Cluster, node: Rc<Node>, duration: Duration, random: &mut Random) {
    let mut others = cluster.others(&node, random);
    let outside = if random.one_in(3) {
        1 + random.index(others.len())
    } else {
        others.len()
    };
    let mut group = others.split_off(outside.min(others.len()));
    group.push(node);
    let way = random.index(8);
    if way == 0 || others.is_empty() {
        control::partition(
            [PartitionKind::ToNodes, PartitionKind::ToClients][random.index(2)],
            duration / 4,
        );
        return cluster.intermittent(duration / 4, RECOVERY).await;
    }
    let is_partial = way < 3;
    for (inside, outside) in group
        .iter()
        .flat_map(|one| others.iter().map(|other| (one.id, other.id)))
    {
        for (from, to, open_in) in [(inside, outside, 3), (outside, inside, 4)] {
            if way != open_in && !(is_partial && random.one_in(2)) {
                control::partition_one_way(from, to, duration);
            }
        }
    }
    // A node that joins meanwhile reaches both sides.
    if is_partial || cluster.is_growing.get() {
        return cluster.intermittent(duration, RECOVERY).await;
    }
    let minority = if group.len() > others.len() {
        &others
    } else {
        &group
    };
    cluster.impair(minority, duration, RECOVERY).await;
}

/// Delays the messages from a node, or the messages to it.
async fn delay(cluster: &Cluster, node: &Node, duration: Duration, random: &mut Random) {
    let latency = up_to(&[100, 500, 1000, 4000], random);
    let outwards = random.one_in(2);
    let others = cluster.others(node, random);
    for other in &others[random.index(2) * random.index(others.len())..] {
        let (from, to) = if outwards {
            (node.id, other.id)
        } else {
            (other.id, node.id)
        };
        control::delay(from, to, latency, duration + latency);
    }
    cluster
        .intermittent(duration + latency, RECOVERY + latency)
        .await;
}

/// Gives every clock a skew of up to a second, or sets one far off for a time.
async fn move_clock(cluster: &Cluster, node: &Node, duration: Duration, random: &mut Random) {
    let wrong_until = &cluster.availability.wrong_clock_until;
    if now() <= wrong_until.get() {
        return;
    }
    if random.one_in(4) {
        for node in cluster.nodes() {
            control::reset_clock(node.id);
            control::move_clock(node.id, random.below(2000).cast_signed() - 1000);
        }
        return;
    }
    // A single node has no other clock to go by.
    if cluster.may_be_alone() {
        return;
    }
    let farthest_ms = [25_000, 25_000, 600_000, TEN_YEARS_MS, TEN_YEARS_MS][random.index(5)];
    let by_ms = random.between(farthest_ms / 4, farthest_ms).cast_signed();
    let duration = duration + Duration::from_secs(2);
    wrong_until.set(now() + duration + RECOVERY);
    control::move_clock(node.id, if random.one_in(3) { -by_ms } else { by_ms });
    // The node may hand over its leadership, but it goes on serving.
    cluster.availability.excuse(RECOVERY);
    wait_out(duration).await;
    let nodes = cluster.nodes();
    let is_outvoted =
        nodes.len() >= 3 && nodes.iter().all(|node| node.is_healthy()) && by_ms > 60_000;
    if is_outvoted
        && cluster.availability.is_steady_since(now())
        && cluster.leader() == Some(node.number.into())
    {
        cluster.shared.violation(format!(
            "node {} leads though its clock is {by_ms} ms off",
            node.number
        ));
    }
    cluster.availability.excuse(RECOVERY);
    control::reset_clock(node.id);
}

/// Draws the disk that a fault hits: a drive with a disk of its own, or `None` for the disk of the data directory.
fn any_disk(node: &Node, random: &mut Random) -> Option<Rc<Drive>> {
    let drive = node.any_drive(random);
    if drive.is_system() || random.one_in(4) {
        return None;
    }
    Some(drive)
}

/// Makes a disk hang or refuse all changes. Only the disk of the data directory keeps its node from serving.
async fn stop_disk(
    cluster: &Cluster,
    node: Rc<Node>,
    fault: Fault,
    duration: Duration,
    random: &mut Random,
) {
    let drive = any_disk(&node, random);
    let disk = drive.as_ref().map_or(node.id, |drive| drive.disk);
    if fault == Fault::HungDisk {
        control::hang_disk(disk, duration);
    } else if let Some(drive) = &drive
        && random.one_in(2)
    {
        // Only the writes of data fail, so only real work shows the fault.
        let probe = crate::drive::path(drive.id).join(PROBE_FILE);
        control::make_read_only(disk, duration, Some(probe.display().to_string().leak()));
        cluster.availability.hide_drive_fault(duration);
    } else {
        control::make_read_only(disk, duration, random.one_in(2).then_some(WAL_DIR));
    }
    if let Some(drive) = drive {
        return cluster.impair_drive(&drive, duration).await;
    }
    if fault == Fault::ReadOnlyDisk {
        // A node that cannot write its Raft log exits. Otherwise it keeps running, and must get no shards.
        node.excuse_exit_until(now() + duration + DISK_RECOVERY);
    }
    cluster.impair(&[node], duration, DISK_RECOVERY).await;
}

/// Makes a disk full or slow, or makes some of its writes or syncs fail.
async fn disturb_disk(
    cluster: &Cluster,
    node: &Node,
    fault: Fault,
    duration: Duration,
    random: &mut Random,
) {
    let drive = any_disk(node, random);
    let duration = duration + Duration::from_secs(1);
    let disk = drive.as_ref().map_or(node.id, |drive| drive.disk);
    match drive {
        Some(drive) => drive.may_be_missing.set(true),
        None if fault == Fault::SlowDisk => {}
        None => node.excuse_exit_until(now() + duration + DISK_RECOVERY),
    }
    match fault {
        Fault::NoSpace => {
            control::fill_disk(disk, Some(random.below(12 << 20)));
            cluster.intermittent(duration, SPACE_RECOVERY).await;
            control::fill_disk(disk, None);
        }
        Fault::SlowDisk => {
            control::slow_disk(disk, Some(duration));
            cluster.intermittent(duration, DISK_RECOVERY).await;
        }
        _ => {
            control::set_rates(disk, error_rates(node, fault, random));
            cluster.intermittent(duration, DISK_RECOVERY).await;
            control::set_rates(disk, node.usual_rates);
        }
    }
}

/// Makes a drive corrupt data, or fail to read it. The other shards mask corruption at once, so it excuses no failure.
async fn damage_drive(
    cluster: &Cluster,
    node: Rc<Node>,
    fault: Fault,
    duration: Duration,
    random: &mut Random,
) {
    let Some((node, drive)) = cluster.expendable_drive(node, random) else {
        return;
    };
    if cluster.may_be_alone() || (fault == Fault::BitRot && random.one_in(3)) {
        return drives::corrupt(&node, &drive, 1 + random.index(20), is_segment);
    }
    node.note_loss(&drive, Loss::Silent);
    drive.may_be_missing.set(true);
    cluster.losing.update(|count| count + 1);
    control::set_rates(drive.disk, error_rates(&node, fault, random));
    if fault.damages() {
        wait_out(duration + Duration::from_secs(1)).await;
    } else {
        let duration = duration + Duration::from_secs(1);
        if drive.is_system() {
            node.excuse_exit_until(now() + duration + DISK_RECOVERY);
        }
        cluster.intermittent(duration, DISK_RECOVERY).await;
    }
    control::set_rates(drive.disk, node.usual_rates);
    if !drive.is_system() {
        drive.write_marker();
    }
    cluster.losing.update(|count| count - 1);
}

/// Draws the rates at which a fraction of a disk's operations fail or corrupt data.
fn error_rates(node: &Node, fault: Fault, random: &mut Random) -> FaultRates {
    let mut rates = node.usual_rates;
    let rate = [10_000, 50_000, 300_000][random.index(3)];
    match fault {
        Fault::WriteError => rates.write_error = rate,
        Fault::SyncError => rates.sync_error = rate,
        Fault::ReadError => rates.read_error = rate,
        Fault::MisdirectedWrite => rates.misdirected_write = rate,
        _ => rates.bit_rot = rate,
    }
    rates.sync_errors_in = ["", "extent-", "log-"][random.index(3)];
    rates
}
