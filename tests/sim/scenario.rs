//! A single-node run. The seed determines the node's configuration, the clients and the faults. The run checks safety
//! under faults, then liveness without them.

use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use engine::io::sim::control::PartitionKind;
use engine::io::sim::{Fault, FaultRates, NetworkRates, Random, control};
use engine::io::{now, sleep, spawn, unix_ms};
use engine::limits::{
    EXTENT_BYTES, EXTENT_SEGMENT_BYTES, KEPT_FREE_EXTENT_BYTES, LOG_SEGMENT_BYTES,
};
use engine::segment::Sizes;
use futures_lite::future::zip;
use hamster_node::startup::core::DRAIN_TIMEOUT;

use crate::check::blobs::StopState;
use crate::client::{SABOTAGE_ONE_IN, SLOW_ONE_IN};
use crate::drive::Loss;
use crate::machine::{Machine, Setup};
use crate::report::Report;
use crate::workload::{KEYS, Op, Shared, Tenants, Worker, abuse};
use crate::{check, operator, reach, teardown};

/// The virtual time within which a node must serve again.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(300);
/// The time within which background work ends: reclaim, compaction, preparation of segments.
const SETTLE_TIME: Duration = Duration::from_secs(60);
/// The time within which an idle node reports that it is idle.
const IDLE_TIME: Duration = Duration::from_secs(5);
/// The maximum duration of the safety phase.
const SAFETY_TIMEOUT: Duration = Duration::from_secs(400);
/// The clients of views and of shared blobs prolong the safety phase up to this duration.
const TENANTS_TIMEOUT: Duration = Duration::from_secs(25);
/// The number of consecutive failed starts after which the supervisor gives up.
const FAILED_STARTS_MAX: u32 = 10;
const CORES_MAX: usize = 3;
/// The maximum number of scheduler steps. A run that takes more is assumed not to terminate.
pub const STEPS_MAX: u64 = 30_000_000;

/// Disk faults that can leave orphans behind, or keep a check from reading the disk.
const DISK_FAULTS: [Fault; 6] = [
    Fault::ReadError,
    Fault::WriteError,
    Fault::SyncError,
    Fault::NoSpace,
    Fault::MisdirectedWrite,
    Fault::BitRot,
];

/// Faults that excuse few failures, so a failure under one of them alone points to a bug.
const REVEALING_FAULTS: [Fault; 8] = [
    Fault::Crash,
    Fault::CrashInRecovery,
    Fault::Pause,
    Fault::WriteError,
    Fault::SyncError,
    Fault::NoSpace,
    Fault::SlowDisk,
    Fault::Cut,
];

/// The file name prefix of extent segments, which hold large blobs.
const EXTENT_PREFIX: &str = "extent-";

/// The state that a node reaches when it reopens a log segment of its previous process.
const REOPENED: &str = "log-continued-at-open";

/// A log segment that has room for the largest small blob, and little more.
const SMALL_LOG_BYTES: u64 = 320 << 10;

/// The parameters of a run, drawn from its seed.
#[derive(Clone)]
struct Params {
    setup: Setup,
    clients: usize,
    operations: usize,
    largest: usize,
    /// The operation that clients choose half of the time.
    favourite: Option<Op>,
    faults: BTreeSet<Fault>,
    /// A factor on all fault rates, in percent.
    intensity: u32,
    /// One request in this many is slow.
    slow_one_in: u64,
    /// Each kind of request sabotage hits one request in this many.
    sabotage_one_in: u64,
    /// Sync errors hit only files whose names have this prefix.
    sync_errors_in: &'static str,
    /// The node encrypts, and its master key is replaced.
    encrypts: bool,
    /// One client reads the views of a bucket and rewinds it, and another one shares blobs.
    has_tenants: bool,
}

/// Draws the parameters of a run. `only` restricts it to one fault; `long` gives it thousands of operations.
fn choose(random: &mut Random, only: Option<Fault>, long: bool) -> Params {
    let long = random.one_in(200) || long;
    let crowd = !long && random.one_in(20);
    let setup = Setup {
        cores: 1 + random.index(CORES_MAX),
        disk_bytes: [96 << 20, 128 << 20, 512 << 20][random.index(3)],
        sizes: Sizes {
            log_segment_bytes: [SMALL_LOG_BYTES, LOG_SEGMENT_BYTES][random.index(2)],
            extent_segment_bytes: [EXTENT_BYTES, EXTENT_SEGMENT_BYTES][random.index(2)],
            kept_free_extent_bytes: [0, KEPT_FREE_EXTENT_BYTES][random.index(2)],
        },
        wal_segment_bytes: [64 << 10, 128 << 10, 1 << 20][random.index(3)],
        snapshot_every: [20, 100, 1000][random.index(3)],
        row_cache_bytes: [2 << 10, 64 << 10, 1 << 20][random.index(3)],
        class_seed: None,
    };
    let all = Fault::SINGLE_NODE;
    let any = all[random.index(all.len())];
    let telling = REVEALING_FAULTS[random.index(REVEALING_FAULTS.len())];
    let faults = match (only, random.below(8)) {
        (Some(fault), _) => BTreeSet::from([fault]),
        (None, 0) => BTreeSet::new(),
        (None, 1) => BTreeSet::from([any]),
        (None, 2..=3) => BTreeSet::from([telling]),
        // Most other faults matter only together with crashes.
        (None, 4..=5) => BTreeSet::from([Fault::Crash, any, telling]),
        (None, _) => all.iter().copied().filter(|_| random.one_in(3)).collect(),
    };
    let (clients, operations) = if long {
        (5, 2000)
    } else if crowd {
        (20 + random.index(40), 10)
    } else {
        (1 + random.index(5), [10, 30, 30, 90, 200][random.index(5)])
    };
    // Their models are exact, so they need the only copy of the data, and a clock that keeps the window.
    let blurs = [Fault::BitRot, Fault::MisdirectedWrite, Fault::Clock];
    let has_tenants = !crowd && !blurs.iter().any(|it| faults.contains(it)) && !random.one_in(10);
    let mut chosen = Params {
        setup,
        clients,
        operations,
        largest: [4 << 10, 200 << 10, 200 << 10, 700 << 10, 3 << 20][random.index(5)],
        // A race between two rare operations needs a run in which they are frequent.
        favourite: random.one_in(2).then(|| Op::any(random)),
        faults,
        intensity: [10, 100, 100, 400][random.index(4)],
        slow_one_in: SLOW_ONE_IN,
        sabotage_one_in: [SABOTAGE_ONE_IN, SABOTAGE_ONE_IN, 6][random.index(3)],
        sync_errors_in: "",
        encrypts: random.one_in(3),
        has_tenants,
    };
    if crowd && random.one_in(2) {
        // Many large blobs are written to the same files at once.
        chosen.setup.cores = 1;
        chosen.largest = 700 << 10;
        if only.is_none() {
            let extra = [
                None,
                Some(Fault::SyncError),
                Some(Fault::Crash),
                Some(Fault::SlowDisk),
            ];
            if let Some(fault) = extra[random.index(extra.len())] {
                chosen.faults.insert(fault);
            }
        }
        // Slow clients put the node under memory pressure.
        chosen.slow_one_in = [SLOW_ONE_IN, 2][random.index(2)];
    }
    if chosen.largest > 200 << 10 && chosen.faults.contains(&Fault::SyncError) && random.one_in(2) {
        // A failed sync of the Raft log stops the node, so few other syncs would get to fail. A failed sync matters
        // most to blobs that are still being written to the same file; other faults would hide its effect.
        chosen.sync_errors_in = EXTENT_PREFIX;
        chosen.faults = BTreeSet::from([Fault::SyncError]);
        chosen.setup.cores = 1;
        chosen.clients = chosen.clients.max(6);
        chosen.favourite = Some(Op::Put);
    }
    chosen
}

/// Runs a scenario in the current world.
pub async fn run(only: Option<Fault>, long: bool) -> Report {
    let mut random = control::random();
    let chosen = choose(&mut random, only, long);
    control::trace(|| {
        let Params {
            setup,
            clients,
            favourite,
            faults,
            ..
        } = &chosen;
        format!("{setup:?}, {clients} clients, favourite {favourite:?}, faults {faults:?}")
    });
    let machine = Rc::new(Machine::new(chosen.setup, 1));
    let keys = 1 + random.index(KEYS.len());
    let keys: Vec<&'static str> = KEYS
        .into_iter()
        .filter(|_| random.index(KEYS.len()) < keys)
        .collect();
    let keys = if keys.is_empty() { vec![KEYS[0]] } else { keys };
    let shared = Rc::new(Shared::new(vec![machine.address()], keys, chosen.largest));
    let mut report = Report::default();
    machine.start();
    if !wait_until_ready(&machine).await {
        report.violations.push(format!(
            "a new node does not start: {:?}",
            control::exit_message(machine.id)
        ));
        return report;
    }
    safety(&chosen, &machine, &shared, &mut random).await;
    let checked = liveness(&machine, &shared, &mut report).await;
    report.verify(checked);
    let history = shared.history.borrow();
    report.add(&history);
    report.verify(check::responses::check(&history));
    // A node that loses the tail of its only Raft log cannot detect the loss.
    if !Machine::is_only_log_damaged() {
        report.verify(check::modified::check(&history));
        match check::linearizability::check(&history, &shared.values.borrow()) {
            Ok(undecided) => report.undecided = undecided,
            Err(violation) => report.violations.push(violation),
        }
    }
    report
}

/// Runs the safety phase: clients work while faults are injected.
async fn safety(chosen: &Params, machine: &Rc<Machine>, shared: &Rc<Shared>, random: &mut Random) {
    let supervisor = spawn(supervise(
        machine.clone(),
        shared.clone(),
        control::random(),
    ));
    let nemesis = spawn(inject_faults(
        chosen.clone(),
        machine.clone(),
        shared.clone(),
        control::random(),
    ));
    if chosen.faults.contains(&Fault::Garbage) {
        for _ in 0..1 + random.index(3) {
            spawn(abuse(shared.clone(), control::random()));
        }
    }
    let operator = chosen.encrypts.then(|| {
        let machines = vec![machine.clone()];
        spawn(operator::encrypt_and_rotate(
            move || machines.clone(),
            shared.clone(),
            chosen.has_tenants,
            control::random(),
        ))
    });
    shared.favourite.set(chosen.favourite);
    shared.slow_one_in.set(chosen.slow_one_in);
    shared.sabotage_one_in.set(chosen.sabotage_one_in);
    shared
        .half_closes
        .set(chosen.faults.contains(&Fault::HalfClose));
    let mut workers = Vec::new();
    for number in 1..=chosen.clients {
        let worker = Worker::new(shared.clone(), number, control::random());
        workers.push(spawn(worker.work(chosen.operations)));
    }
    let mut all = pin!(async {
        for worker in workers {
            worker.await;
        }
    });
    let mut tenants = pin!(async {
        if chosen.has_tenants {
            Tenants::of_one_node(shared, machine).run_briefly().await;
        }
    });
    let (all_ended, tenants_ended) = zip(
        engine::io::timeout(SAFETY_TIMEOUT, &mut all),
        engine::io::timeout(TENANTS_TIMEOUT, &mut tenants),
    )
    .await;
    shared.stop.set(true);
    shared.half_closes.set(false);
    shared.slow_one_in.set(SLOW_ONE_IN);
    nemesis.await;
    supervisor.await;
    if let Some(operator) = operator {
        operator.await;
    }
    // Wait for slow clients to finish or abandon their current operation.
    if all_ended.is_err() {
        let _ = engine::io::timeout(SAFETY_TIMEOUT, all).await;
    }
    if tenants_ended.is_err() {
        let _ = engine::io::timeout(SAFETY_TIMEOUT, tenants).await;
    }
}

fn rates(chosen: &Params, random: &mut Random) -> FaultRates {
    let Params {
        faults,
        intensity,
        sync_errors_in,
        ..
    } = chosen;
    let mut rate = |fault: Fault, usual: u32| {
        let spread = [1, 3, 10, 40][random.index(4)];
        if faults.contains(&fault) {
            usual * spread * intensity / 100
        } else {
            0
        }
    };
    FaultRates {
        read_error: rate(Fault::ReadError, 2000),
        write_error: rate(Fault::WriteError, 500),
        sync_error: rate(
            Fault::SyncError,
            if *sync_errors_in == EXTENT_PREFIX {
                4000
            } else {
                500
            },
        ),
        sync_errors_in,
        misdirected_write: rate(Fault::MisdirectedWrite, 300),
        bit_rot: rate(Fault::BitRot, 300),
        undamaged: None,
        slow: rate(Fault::SlowDisk, 2000),
        late: [10_000, 10_000, 250_000][random.index(3)],
        sync_us: if *sync_errors_in == EXTENT_PREFIX {
            20_000
        } else {
            [0, 2000, 20_000][random.index(3)]
        },
        lag_us: [0, 0, 2000, 20_000][random.index(4)],
        torn: faults.contains(&Fault::TornWrite) || faults.contains(&Fault::Crash),
        lost: faults.contains(&Fault::LostWrite) || faults.contains(&Fault::Crash),
    }
}

/// Injects faults until the clients stop, then clears them.
async fn inject_faults(
    chosen: Params,
    machine: Rc<Machine>,
    shared: Rc<Shared>,
    mut random: Random,
) {
    let Params {
        faults, intensity, ..
    } = &chosen;
    while !shared.stop.get() {
        let mut rates = rates(&chosen, &mut random);
        if random.one_in(3) {
            // A period without disk faults, so that clients make progress.
            let FaultRates {
                late,
                sync_us,
                lag_us,
                torn,
                lost,
                ..
            } = rates;
            rates = FaultRates {
                late,
                sync_us,
                lag_us,
                torn,
                lost,
                ..FaultRates::default()
            };
        }
        control::set_rates(machine.id, rates);
        let network = |fault, usual: u32| {
            if faults.contains(&fault) {
                usual * intensity / 100
            } else {
                0
            }
        };
        control::set_network_rates(NetworkRates {
            cut: network(Fault::Cut, 3000),
            stall: network(Fault::Stall, 3000),
        });
        wait_to_inject(&mut random).await;
        if shared.stop.get() {
            break;
        }
        let faults: Vec<Fault> = faults.iter().copied().collect();
        if let Some(fault) = faults.get(random.index(faults.len().max(1))) {
            inject(*fault, &machine, &mut random).await;
        }
    }
    clear_faults(&machine);
}

/// Waits for a random time, often only until the node acknowledges a write or reaches a randomly chosen state: faults
/// at such moments find the most bugs.
pub async fn wait_to_inject(random: &mut Random) {
    let pause = Duration::from_micros(random.between(100, 40_000) * [1, 5, 25][random.index(3)]);
    if random.one_in(2) {
        return sleep(pause).await;
    }
    let moment = if random.one_in(3) {
        reach::ACKNOWLEDGED
    } else {
        reach::draw(random)
    };
    if engine::io::timeout(pause * 2, control::reached(moment))
        .await
        .is_ok()
    {
        sleep(Duration::from_micros(random.below(300) * random.below(2))).await;
    }
}

/// Clears all faults.
fn clear_faults(machine: &Machine) {
    control::slow_disk(machine.id, None);
    control::set_rates(
        machine.id,
        FaultRates {
            torn: true,
            lost: true,
            ..FaultRates::default()
        },
    );
    control::set_network_rates(NetworkRates::default());
    control::heal();
    control::fill_disk(machine.id, None);
    control::reset_clock(machine.id);
}

/// Injects one momentary fault.
async fn inject(fault: Fault, machine: &Rc<Machine>, random: &mut Random) {
    match fault {
        Fault::Crash | Fault::TornWrite | Fault::LostWrite => {
            crash(machine, fault, random);
            if random.one_in(4) {
                // The next process may rely on data that the crashed process wrote but did not sync.
                let _ =
                    engine::io::timeout(Duration::from_secs(1), control::reached(REOPENED)).await;
                sleep(Duration::from_micros(random.between(1, 50_000))).await;
                crash(machine, Fault::Crash, random);
            }
        }
        Fault::CrashInRecovery => {
            crash(machine, Fault::Crash, random);
            for _ in 0..1 + random.index(3) {
                sleep(Duration::from_micros(random.between(1, 30_000))).await;
                if control::is_running(machine.id) && !machine.is_ready() {
                    crash(machine, Fault::CrashInRecovery, random);
                }
            }
        }
        Fault::Pause if random.one_in(2) => {
            let longest = [10, 100, 1000, 8000][random.index(4)];
            let core = random.index(machine.cores.get());
            control::stall_core(
                machine.id,
                core,
                Duration::from_millis(random.between(1, longest)),
            );
        }
        Fault::Pause => {
            let longest = [10, 100, 1000, 40_000][random.index(4)];
            if !control::is_paused(machine.id) {
                control::pause(
                    machine.id,
                    Duration::from_millis(random.between(1, longest)),
                );
            }
        }
        Fault::Clock => {
            let farthest = [100, 5000, 120_000, 100_000_000][random.index(4)];
            let by = i64::try_from(random.below(farthest)).unwrap_or_default();
            control::move_clock(machine.id, if random.one_in(2) { by } else { -by });
        }
        Fault::NoSpace => {
            control::fill_disk(machine.id, Some(random.below(12 << 20)));
            sleep(Duration::from_millis(random.between(1, 800))).await;
            control::fill_disk(machine.id, None);
        }
        Fault::SlowDisk if random.one_in(3) => {
            let longest = [10, 300, 3000, 20_000][random.index(4)];
            control::slow_disk(
                machine.id,
                Some(Duration::from_millis(random.between(1, longest))),
            );
        }
        // Leave time for progress between partitions.
        Fault::Partition if !control::is_partitioned() && random.one_in(3) => {
            let kind = [
                PartitionKind::ToNodes,
                PartitionKind::ToClients,
                PartitionKind::BothWays,
            ][random.index(3)];
            let longest = [20, 200, 2000, 30_000][random.index(4)];
            control::partition(kind, Duration::from_millis(random.between(1, longest)));
        }
        Fault::BitRot if random.one_in(4) => {
            let _ = control::flip_bit(machine.id, |path| path.starts_with("/data"));
        }
        _ => {}
    }
}

fn crash(machine: &Machine, fault: Fault, random: &mut Random) {
    if !control::is_running(machine.id) {
        return;
    }
    if random.one_in(3) && fault == Fault::Crash {
        control::record_fault(fault, "the process is killed");
        machine.kill();
    } else {
        let recorded = if fault == Fault::CrashInRecovery {
            fault
        } else {
            Fault::Crash
        };
        control::record_fault(recorded, "the power is lost");
        machine.power_off(random);
    }
}

/// Restarts the node whenever it is down, as an operator would. Ends the safety phase if the node keeps failing to
/// start.
async fn supervise(machine: Rc<Machine>, shared: Rc<Shared>, mut random: Random) {
    let mut refused = 0;
    // Only half of the runs have shutdowns: stopping every few seconds keeps longer tasks from finishing.
    let stops = random.one_in(2);
    while !shared.stop.get() {
        sleep(Duration::from_millis(random.between(1, 40))).await;
        if let Err(violation) =
            check::limits::check_busy(&machine).and_then(|()| check::corruption::check(&machine))
        {
            shared.history.borrow_mut().violation(violation);
        }
        if machine.is_ready() {
            refused = 0;
        }
        if !control::is_running(machine.id) {
            if let Some(why) = control::exit_message(machine.id) {
                refused += 1;
                if !had_disk_fault() {
                    shared
                        .history
                        .borrow_mut()
                        .violation(format!("the node exited without a disk fault: {why}"));
                }
            }
            if refused > FAILED_STARTS_MAX {
                shared.stop.set(true);
                return;
            }
            sleep(Duration::from_millis(random.between(0, 300))).await;
            machine.restart(CORES_MAX);
        } else if machine.is_ready() && stops && random.one_in(400) {
            let begun = now();
            let in_order = machine.shut_down(Duration::from_secs(60)).await;
            if now() >= begun + DRAIN_TIMEOUT {
                shared.history.borrow_mut().drain_timed_out = true;
                machine.clean.set(false);
            }
            if in_order && let Err(violation) = check_after_shutdown(&machine).await {
                shared.history.borrow_mut().violation(violation);
            }
        }
    }
}

/// Whether a disk fault may have left orphans behind, or may keep a check from reading the disk.
pub fn had_disk_fault() -> bool {
    DISK_FAULTS
        .iter()
        .any(|fault| control::fault_count(*fault) > 0)
}

/// Checks the disk of a node that was shut down under load, before the next start collects orphans.
async fn check_after_shutdown(machine: &Machine) -> Result<(), String> {
    if control::is_running(machine.id) || had_disk_fault() {
        return Ok(());
    }
    let left = StopState {
        settled: false,
        clean: machine.clean.get(),
    };
    let checked = check::stopped_node(machine, None, left).await;
    if had_disk_fault() {
        Ok(())
    } else {
        checked.map_err(|what| format!("after a shutdown: {what}"))
    }
}

/// Waits until the node is ready. Returns false if it exits or times out.
async fn wait_until_ready(machine: &Machine) -> bool {
    let end = now() + CONVERGE_TIMEOUT;
    while !machine.is_ready() {
        if !control::is_running(machine.id) || now() > end {
            return false;
        }
        sleep(Duration::from_millis(1)).await;
    }
    true
}

/// Why a node does not serve.
enum StartFailure {
    /// Its process runs, but does not become ready.
    Stuck,
    /// Its process exits with this message.
    Refused(String),
}

impl std::fmt::Display for StartFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            StartFailure::Stuck => write!(
                f,
                "the node does not serve {CONVERGE_TIMEOUT:?} after the last fault"
            ),
            StartFailure::Refused(why) => f.write_str(why),
        }
    }
}

/// Starts the node, repeatedly if need be, until it serves.
async fn ensure_ready(machine: &Machine) -> Result<(), StartFailure> {
    for _ in 0..3 {
        if !control::is_running(machine.id) {
            machine.start();
        }
        if wait_until_ready(machine).await {
            return Ok(());
        }
        if control::is_running(machine.id) {
            return Err(StartFailure::Stuck);
        }
    }
    let why = control::exit_message(machine.id).or_else(|| machine.start_error.borrow().clone());
    Err(StartFailure::Refused(why.unwrap_or_default()))
}

/// Reads a key with retries, since a slow client may be aborted under memory pressure. Returns whether a read
/// succeeded.
pub async fn can_get(worker: &mut Worker, key: &'static str) -> bool {
    for _ in 0..5 {
        if worker.get(key).await {
            return true;
        }
        sleep(Duration::from_secs(1)).await;
    }
    worker.get(key).await
}

/// Runs the liveness phase: without faults the node must serve, return every key, and leak nothing.
async fn liveness(
    machine: &Rc<Machine>,
    shared: &Rc<Shared>,
    report: &mut Report,
) -> Result<(), String> {
    clear_faults(machine);
    while control::is_paused(machine.id) {
        sleep(Duration::from_millis(10)).await;
    }
    let damaged =
        control::fault_count(Fault::BitRot) + control::fault_count(Fault::MisdirectedWrite) > 0
            || control::has_bad_pages(machine.id);
    machine.drives()[0].note_loss(if damaged { Loss::Silent } else { Loss::None });
    if control::fault_count(Fault::ReadError) > 0 {
        // Data that was unreadable at one start may be readable at the next, so restart the node.
        machine.kill();
    }
    match ensure_ready(machine).await {
        Ok(()) => {}
        Err(StartFailure::Refused(why)) if damaged => {
            // The only copy is corrupt, so refusing to start is correct.
            report.start_error = Some(why);
            return Ok(());
        }
        Err(failure) => return Err(format!("liveness: the node does not start: {failure}")),
    }
    let mut worker = Worker::new(shared.clone(), 0, control::random());
    for key in shared.keys.clone() {
        if !can_get(&mut worker, key).await && !damaged {
            return Err(format!("liveness: {key:?} can't be read"));
        }
    }
    if !damaged {
        teardown::calm_down(machine).await?;
        let has_expired = async || check::history::check_expired(&machine.kv(), unix_ms() / 1000);
        teardown::eventually(has_expired).await?;
    }
    // The rotation must also cover the parts of open uploads.
    let is_rotated = !damaged && operator::wait_for_rotation(std::slice::from_ref(machine)).await?;
    for _ in 0..3 {
        worker.list().await;
    }
    worker.finish_uploads().await;
    let mut served = false;
    for _ in 0..5 {
        if !served {
            served = worker.can_put_and_get(shared.keys[0]).await;
            sleep(Duration::from_secs(1)).await;
        }
    }
    if !served && !damaged {
        let free = control::free_bytes(machine.id);
        return Err(format!(
            "liveness: the node fails to store and return a new object with {free} bytes free"
        ));
    }
    drop(worker);
    settle_and_stop(machine, shared).await?;
    if !damaged {
        check::log::check(machine).await?;
    }
    machine.lacks_old_key.set(is_rotated);
    match ensure_ready(machine).await {
        Ok(()) => {}
        Err(StartFailure::Refused(why)) if damaged => {
            report.start_error = Some(why);
            return Ok(());
        }
        Err(failure) => return Err(format!("liveness: the last start: {failure}")),
    }
    if is_rotated {
        let mut worker = Worker::new(shared.clone(), 0, control::random());
        for key in shared.keys.clone() {
            worker.get(key).await;
        }
        worker.check_versions().await;
        worker.check_owners().await;
    }
    sleep(SETTLE_TIME).await;
    check::limits::check_no_leak(machine).await?;
    check::limits::check_orphans(machine, shared.history.borrow().unknown_writes)?;
    check::corruption::check(machine)?;
    let stored = check::limits::stored(machine);
    if !machine.shut_down(Duration::from_secs(120)).await {
        return Err("liveness: the node does not shut down".to_owned());
    }
    let left = StopState {
        settled: true,
        clean: true,
    };
    check::stopped_node(machine, stored, left).await?;
    if damaged {
        return Ok(());
    }
    teardown::run(std::slice::from_ref(machine), &mut control::random()).await
}

/// Lets the node settle, reads every key again, and then shuts the process down or kills it.
async fn settle_and_stop(machine: &Machine, shared: &Rc<Shared>) -> Result<(), String> {
    // Check for leaks in the process that did the work: a restart would hide them.
    sleep(SETTLE_TIME).await;
    check::limits::check_no_leak(machine).await?;
    check::limits::check_orphans(machine, shared.history.borrow().unknown_writes)?;
    // Reclaim and compaction must not have lost or changed any object.
    shared.is_idle.set(true);
    for _ in 0..machine.cores.get() {
        let mut worker = Worker::new(shared.clone(), 0, control::random());
        for key in shared.keys.clone() {
            worker.get(key).await;
        }
        worker.list().await;
        worker.check_versions().await;
        worker.check_owners().await;
    }
    sleep(IDLE_TIME).await;
    if control::random().one_in(2) {
        let stored = check::limits::stored(machine);
        if !machine.shut_down(Duration::from_secs(120)).await {
            return Err("liveness: the settled node does not shut down".to_owned());
        }
        let left = StopState {
            settled: true,
            clean: machine.clean.get(),
        };
        check::stopped_node(machine, stored, left).await?;
    } else {
        // The start after a crash collects the orphans of writes with unknown outcome.
        machine.kill();
    }
    Ok(())
}
