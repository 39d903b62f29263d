//! A multi-node run. Nodes join one by one, clients use any of them, and rounds of faults and operator mistakes follow.
//! The cluster must always stay linearizable, and must serve whenever enough nodes are healthy.

mod commands;
mod consumers;
mod divergence;
mod drives;
mod faults;
mod links;
mod log_end;
mod loss;
mod mistakes;
mod monitor;
mod promises;
mod recovery;
mod rotation;
mod scenes;
mod settle;
mod upgrade;

use std::cell::{Cell, RefCell};
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::buf::Buf;
use engine::io::sim::{Fault, FaultRates, Random, control};
use engine::io::{Instant, JoinHandle, now, sleep, spawn, timeout, unix_ms};
use engine::limits::{
    EXTENT_BYTES, EXTENT_SEGMENT_BYTES, KEPT_FREE_EXTENT_BYTES, LOG_SEGMENT_BYTES,
};
use engine::segment::Sizes;
use engine::transport::link::{Link, Message};
use raft::consensus::proposal::Proposal;
use raft::state::command::{Command, CommandKind, Join};
use raft::state::generation::{GENERATION, OLDEST_GENERATION};
use raft::state::kv::{Kv, MemoryKv};
use raft::state::record::{Bytes16, MemberRecord};

use crate::check::availability::{Availability, RECOVERY};
use crate::check::data_ids::DataIds;
use crate::check::replicas::Replicas;
use crate::machine::{CLUSTER, Machine, Setup, WAL_DIR, address};
use crate::report::Report;
use crate::workload::{self, KEYS, Probes, Shared, Tenants, Worker};
use crate::{check, operator};

/// One seed in this many is a multi-node run.
const ONE_IN: u64 = 4;
/// The maximum initial size of a cluster.
pub const NODES_MAX: usize = 6;
const CORES_MAX: usize = 2;
/// The virtual time within which a cluster without faults must reach any expected state.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(180);
/// The time within which the slowest client must finish its operation.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(1800);
/// The state reached just before a fault begins or ends. Clients wait for it, so that they are active then.
const FAULT_BOUNDARY: &str = "turning-point";
/// A repair rate high enough to delay nothing, in bytes per second.
const FAST_REPAIR: u64 = 20 << 20;

/// Whether a seed is a multi-node run.
pub fn is_chosen(seed: u64) -> bool {
    seed % ONE_IN == 2
}

/// A machine and the faults that currently affect it.
struct Node {
    machine: Rc<Machine>,
    /// The timing of its disk and tasks without faults.
    usual_rates: FaultRates,
    /// The number of faults that control its process. While this is zero, the monitor keeps the node running.
    held: Cell<u32>,
    /// The number of faults that keep it from serving though it runs.
    impaired: Cell<u32>,
    /// Until this time, a disk fault excuses an exit of its process.
    may_exit_until: Cell<Instant>,
    /// One of its drives may have lost shards.
    damaged: Cell<bool>,
    /// An operator is draining it.
    is_leaving: Cell<bool>,
    /// An operator has drained it at some time, and the command may have been delayed.
    may_drain: Cell<bool>,
    /// It was removed, and its machine destroyed.
    is_gone: Cell<bool>,
    /// Its current data directory may lack acknowledged writes.
    stale: Cell<bool>,
    /// An operator has started an older version after a newer one, which the cluster may refuse.
    is_rolled_back: Cell<bool>,
    /// Its applied index at the monitor's last check.
    applied: Cell<u64>,
}

impl Deref for Node {
    type Target = Machine;

    fn deref(&self) -> &Machine {
        &self.machine
    }
}

impl Node {
    /// Excuses an exit of its process until at least this time.
    fn excuse_exit_until(&self, end: Instant) {
        self.may_exit_until.update(|until| until.max(end));
    }
    fn is_healthy(&self) -> bool {
        control::is_running(self.id) && self.held.get() + self.impaired.get() == 0
    }
}

struct Cluster {
    setup: Setup,
    /// The number of zones, and of hosts in each, that nodes are drawn from.
    domains: (u64, u64),
    /// The most drives that a new node has besides its data directory.
    most_drives: u64,
    repair_rate: u64,
    /// The latest generation that a new node supports.
    generation: Cell<u32>,
    /// The generation with which the cluster has begun, and to which a rollback returns.
    first_generation: u32,
    /// The members that were started and are not lost.
    nodes: RefCell<Vec<Rc<Node>>>,
    /// The number of the node that joined last.
    last: Cell<u16>,
    /// A member that is lost and was not replaced.
    lost: Cell<Option<u16>>,
    /// An operator is removing that member.
    is_removing_lost: Cell<bool>,
    /// A node is about to join.
    is_growing: Cell<bool>,
    /// The number of faults under which a node keeps losing data.
    losing: Cell<u32>,
    /// The number of checks in progress that take the cluster at its word. No further data is lost meanwhile.
    promises: Cell<u32>,
    /// Whether clients work whose requests may take long.
    is_loaded: Cell<bool>,
    /// The last time at which such clients worked while only one node had drives that were not draining.
    was_alone: Cell<Option<Instant>>,
    /// The cluster is being recovered, which breaks the rules that the monitor checks.
    is_recovered: Cell<bool>,
    shared: Rc<Shared>,
    probes: Rc<Probes>,
    availability: Rc<Availability>,
    replicas: RefCell<Replicas>,
    data_ids: RefCell<DataIds>,
}

/// Forwards a join proposal to the node `at`, as another member would.
async fn propose(at: &Machine, join: Join) -> std::io::Result<()> {
    let link = Link::start(operator::connect(at, 2).await?, |_| ());
    let proposal = Proposal::of(
        unix_ms(),
        vec![Command::new([0; 16], CommandKind::Join(Box::new(join)))],
    );
    let mut bulk = Buf::with_capacity(proposal.bytes().len());
    bulk.extend_from_slice(proposal.bytes());
    let response = link
        .call(Message {
            kind: 39,
            body: Vec::new(),
            bulk,
        })
        .await;
    response.map(drop).map_err(std::io::Error::other)
}

impl Cluster {
    fn new(count: usize, random: &mut Random) -> Cluster {
        let keys = KEYS
            .into_iter()
            .take(1 + random.index(KEYS.len()))
            .collect();
        // Shards of the largest blobs span several extents, which is slow to simulate.
        let largest = if random.one_in(16) {
            6 << 20
        } else {
            [4 << 10, 200 << 10, 700 << 10][random.index(3)]
        };
        let availability = Rc::new(Availability::default());
        let mut shared = Shared::new(Vec::new(), keys, largest);
        shared.availability = Some(availability.clone());
        let shared = Rc::new(shared);
        let generation = if random.one_in(2) {
            OLDEST_GENERATION + random.below((GENERATION - OLDEST_GENERATION).into()) as u32
        } else {
            GENERATION
        };
        Cluster {
            setup: choose(random),
            domains: (random.between(1, 4), [2, 3, 1000][random.index(3)]),
            most_drives: if count == 1 {
                3
            } else {
                [0, 2, 3][random.index(3)]
            },
            repair_rate: [64 << 10, 512 << 10, FAST_REPAIR][random.index(3)],
            generation: Cell::new(generation),
            first_generation: generation,
            is_recovered: Cell::default(),
            nodes: RefCell::default(),
            last: Cell::default(),
            lost: Cell::default(),
            is_removing_lost: Cell::default(),
            is_growing: Cell::default(),
            losing: Cell::default(),
            promises: Cell::default(),
            is_loaded: Cell::default(),
            was_alone: Cell::default(),
            probes: Probes::new(&shared, &availability),
            shared,
            availability,
            replicas: RefCell::default(),
            data_ids: RefCell::default(),
        }
    }

    fn nodes(&self) -> Vec<Rc<Node>> {
        self.nodes.borrow().clone()
    }

    fn machines(&self) -> Vec<Rc<Machine>> {
        self.nodes
            .borrow()
            .iter()
            .map(|node| node.machine.clone())
            .collect()
    }

    fn set_nodes(&self, nodes: Vec<Rc<Node>>) {
        self.shared
            .addresses
            .replace(nodes.iter().map(|node| node.address()).collect());
        self.nodes.replace(nodes);
        self.availability.excuse(RECOVERY);
    }

    /// Returns all nodes except `node`, in random order.
    fn others(&self, node: &Node, random: &mut Random) -> Vec<Rc<Node>> {
        let mut others = self.nodes();
        others.retain(|other| other.id != node.id);
        others.sort_by_cached_key(|_| random.number());
        others
    }

    /// Returns the node that proposed the newest applied entry.
    fn leader(&self) -> Option<u64> {
        check::replicas::applied_state(&self.rows())
            .last
            .map(|entry| entry.leader_id.node_id)
    }

    /// Draws a node, often the leader.
    fn victim(&self, random: &mut Random) -> Rc<Node> {
        let leader = self.leader_node();
        let nodes = self.nodes();
        let prefers_leader = leader.is_some() && random.one_in(3);
        // Recorded seeds depend on this draw even when the leader is chosen.
        let any = nodes[random.index(nodes.len())].clone();
        match leader {
            Some(leader) if prefers_leader => leader,
            _ => any,
        }
    }

    /// Returns the node of [`Cluster::leader`], unless that is lost or removed.
    fn leader_node(&self) -> Option<Rc<Node>> {
        let leader = self.leader()?;
        self.nodes()
            .into_iter()
            .find(|node| u64::from(node.number) == leader)
    }

    /// Returns the newest metadata that any node has applied. Call it before a node loses rows.
    fn rows(&self) -> Arc<MemoryKv> {
        let mut replicas = self.replicas.borrow_mut();
        for node in self.nodes.borrow().iter() {
            self.shared.verify(replicas.observe(node));
        }
        replicas.newest()
    }

    /// Checks the data ids in the rows of every node.
    fn check_data_ids(&self) -> Result<(), String> {
        let mut data_ids = self.data_ids.borrow_mut();
        self.nodes()
            .iter()
            .try_for_each(|node| data_ids.observe(&node.kv()))
    }

    fn is_running(&self, number: u16) -> bool {
        self.nodes
            .borrow()
            .iter()
            .any(|node| node.number == number && control::is_running(node.id))
    }

    /// Draws a zone, and a host in it.
    fn draw_labels(&self, random: &mut Random) -> (String, String) {
        let zone = format!("zone-{}", random.below(self.domains.0));
        let host = format!("{zone}-host-{}", random.below(self.domains.1));
        (zone, host)
    }

    fn has_failed(&self) -> bool {
        !self.shared.history.borrow().violations.is_empty()
    }

    /// Waits until a check passes.
    async fn eventually(&self, check: impl Fn() -> Result<(), String>) -> Result<(), String> {
        let began = now();
        while let Err(what) = check() {
            if began.elapsed() > CONVERGE_TIMEOUT || self.has_failed() {
                return Err(format!("liveness: {what}"));
            }
            sleep((began.elapsed() / 8).clamp(Duration::from_millis(1), Duration::from_secs(1)))
                .await;
        }
        Ok(())
    }

    /// Waits until a condition holds. `failure` describes the violation if it never does.
    async fn wait_until(&self, condition: impl Fn() -> bool, failure: &str) -> Result<(), String> {
        self.eventually(|| {
            if condition() {
                Ok(())
            } else {
                Err(failure.to_owned())
            }
        })
        .await
    }

    /// Waits until every node serves.
    async fn wait_until_ready(&self) -> Result<(), String> {
        self.eventually(|| match self.nodes().iter().find(|node| !node.is_ready()) {
            Some(node) => Err(format!(
                "node {} does not serve: {:?}",
                node.number,
                control::exit_message(node.id)
            )),
            None => Ok(()),
        })
        .await
    }

    /// Adds a new machine as a member, optionally replacing a lost member, without starting it.
    async fn admit(&self, replaces: Option<u16>) -> Result<Machine, String> {
        let number = self.last.get() + 1;
        let mut random = control::random();
        self.last.set(number);
        // A founder that may stay alone needs several drives for any redundancy.
        let least_drives = if number == 1 && self.most_drives == 3 {
            2
        } else {
            0
        };
        let drives = random.between(least_drives, self.most_drives + 1) as u16;
        let mut machine = Machine::with_drives(self.setup, number, drives);
        (machine.zone, machine.host) = self.draw_labels(&mut random);
        machine.capacity_bytes = random.between(1, 4) << 40;
        machine.repair_rate = Some(self.repair_rate);
        control::trace(|| {
            format!(
                "member {number} joins on machine {}, {}, {drives} drives",
                machine.id, machine.host
            )
        });
        let member = MemberRecord {
            node_id: Bytes16::from(u128::from(number).to_be_bytes()),
            name: format!("node-{number}"),
            address: address(machine.id, CLUSTER).to_string(),
            capacity_bytes: machine.capacity_bytes,
            host: machine.host.clone(),
            zone: machine.zone.clone(),
            ..MemberRecord::default()
        };
        let join = Join {
            token_id: Bytes16::from(u128::from(number).to_be_bytes()),
            expires_ms: u64::MAX,
            replaces: replaces.map(|lost| Bytes16::from(u128::from(lost).to_be_bytes())),
            ..Join::default()
        };
        let end = now() + CONVERGE_TIMEOUT;
        let members = || raft::state::read::members(&self.rows().snapshot()).unwrap_or_default();
        while number > 1 && !members().iter().any(|member| member.number == number) {
            if now() > end {
                return Err(format!(
                    "liveness: node {number} was not admitted to the cluster in time"
                ));
            }
            let member = Some(MemberRecord {
                generation: self.generation.get(),
                ..member.clone()
            });
            let at = self.victim(&mut random);
            let proposal = propose(
                &at,
                Join {
                    member,
                    ..join.clone()
                },
            );
            let _ = timeout(Duration::from_secs(5), proposal).await;
            sleep(Duration::from_millis(100)).await;
        }
        machine.generation.set(self.generation.get());
        if let Some(issuer) = rotation::members(self).first() {
            machine.enrol(issuer, &members());
        }
        Ok(machine)
    }

    /// Adds a node, optionally replacing a lost member, and waits until all nodes serve.
    async fn grow(&self, replaces: Option<u16>) -> Result<(), String> {
        self.start_member(self.admit(replaces).await?).await
    }

    /// Starts a machine that was admitted, and waits until all nodes serve.
    async fn start_member(&self, machine: Machine) -> Result<(), String> {
        let node = Rc::new(Node {
            machine: Rc::new(machine),
            usual_rates: delays(&mut control::random()),
            held: Cell::default(),
            impaired: Cell::default(),
            may_exit_until: Cell::default(),
            damaged: Cell::default(),
            is_leaving: Cell::default(),
            may_drain: Cell::default(),
            is_gone: Cell::default(),
            stale: Cell::default(),
            is_rolled_back: Cell::default(),
            applied: Cell::default(),
        });
        control::set_rates(node.id, node.usual_rates);
        for drive in node.drives() {
            control::set_rates(drive.disk, node.usual_rates);
        }
        node.start();
        self.set_nodes([self.nodes(), vec![node]].concat());
        self.wait_until_ready().await
    }
}

/// Draws the fault-free timing of a node, which provokes races: some operations, syncs and tasks take longer than
/// others. A power loss drops unsynced data.
pub fn delays(random: &mut Random) -> FaultRates {
    FaultRates {
        late: [10_000, 250_000][random.index(2)],
        sync_us: [0, 2000, 20_000][random.index(3)],
        lag_us: [0, 0, 2000, 20_000][random.index(4)],
        torn: true,
        lost: true,
        undamaged: Some(WAL_DIR),
        ..FaultRates::default()
    }
}

/// Draws the configuration of a node.
pub fn choose(random: &mut Random) -> Setup {
    Setup {
        cores: 1 + random.index(CORES_MAX),
        disk_bytes: 512 << 20,
        sizes: Sizes {
            log_segment_bytes: LOG_SEGMENT_BYTES,
            extent_segment_bytes: [EXTENT_BYTES, EXTENT_SEGMENT_BYTES][random.index(2)],
            kept_free_extent_bytes: [0, KEPT_FREE_EXTENT_BYTES][random.index(2)],
        },
        wal_segment_bytes: [128 << 10, 1 << 20][random.index(2)],
        snapshot_every: [20, 100, 1000][random.index(3)],
        row_cache_bytes: [2 << 10, 64 << 10, 1 << 20][random.index(3)],
        class_seed: (!random.one_in(3)).then(|| random.below(u64::MAX)),
    }
}

/// Runs a scenario in the current world. `only` restricts it to one fault, and `nodes` sets the initial size.
pub async fn run(only: Option<Fault>, nodes: Option<usize>) -> Report {
    let mut random = control::random();
    let count = nodes.unwrap_or([1, 2, 3, 3, 3, 4, 4, 5, NODES_MAX][random.index(9)]);
    let cluster = Rc::new(Cluster::new(count, &mut random));
    let faults = only.map_or_else(|| faults::choose(count, &mut random), |fault| vec![fault]);
    control::trace(|| format!("{count} nodes, {:?}, faults {faults:?}", cluster.setup));
    spawn(monitor::run(cluster.clone()));
    let phases = async {
        cluster.grow(None).await?;
        // The blobs that are written while nodes join are then encrypted, and repair re-encodes them during the
        // rotation.
        let encryption = random.one_in(2).then(|| {
            let machines = cluster.clone();
            spawn(operator::encrypt_and_rotate(
                move || machines.machines(),
                cluster.shared.clone(),
                true,
                control::random(),
            ))
        });
        form(&cluster, count, &faults, &mut random).await?;
        safety(&cluster, &faults, only.is_none(), encryption, &mut random).await?;
        if cluster.has_failed() {
            Ok(())
        } else {
            settle::run(&cluster, &mut random).await
        }
    };
    cluster.shared.verify(phases.await);
    let mut report = Report {
        nodes: count,
        joins: u64::from(cluster.last.get()) - 1,
        elections: check::replicas::applied_state(&cluster.rows())
            .last
            .map_or(0, |entry| entry.leader_id.term),
        required: cluster.availability.required(),
        ..Report::default()
    };
    let history = cluster.shared.history.borrow();
    report.add(&history);
    // A run that ended early has operations in flight, which the histories lack.
    if report.violations.is_empty() {
        report.verify(check::responses::check_required(report.required));
        report.verify(check::modified::check(&history));
        match check::linearizability::check(&history, &cluster.shared.values.borrow()) {
            Ok(undecided) => report.undecided = undecided,
            Err(violation) => report.violations.push(violation),
        }
    }
    report
}

/// Lets the others join the founder. Objects that are written meanwhile have to be re-encoded later.
async fn form(
    cluster: &Cluster,
    count: usize,
    faults: &[Fault],
    random: &mut Random,
) -> Result<(), String> {
    cluster.probes.create_bucket().await?;
    for _ in 1..count {
        if faults.contains(&Fault::Membership) && random.one_in(6) {
            mistakes::admit_absent_node(cluster).await?;
        }
        if random.one_in(3) {
            cluster.probes.write_some(3).await;
        }
        cluster.grow(None).await?;
    }
    cluster.probes.write_some(8).await;
    Ok(())
}

/// Runs the safety phase: clients work during several rounds of faults.
async fn safety(
    cluster: &Rc<Cluster>,
    faults: &[Fault],
    plays_a_scene: bool,
    encryption: Option<JoinHandle<()>>,
    random: &mut Random,
) -> Result<(), String> {
    let shared = &cluster.shared;
    cluster.is_loaded.set(true);
    shared
        .favourite
        .set(random.one_in(2).then(|| workload::Op::any(random)));
    shared.half_closes.set(faults.contains(&Fault::HalfClose));
    let (clients, bursts) = if random.one_in(12) {
        (20, 3)
    } else {
        (1 + random.index(5), 16)
    };
    let mut tasks: Vec<_> = (1..=clients)
        .map(|number| spawn(work(shared.clone(), number, bursts)))
        .collect();
    tasks.push(spawn(cluster.probes.clone().run()));
    tasks.push(spawn(monitor::audit(cluster.clone())));
    if faults.contains(&Fault::Clock) || random.one_in(4) {
        tasks.push(spawn(workload::test_retention(
            shared.clone(),
            cluster.availability.clone(),
        )));
    }
    if faults.contains(&Fault::Clock) || random.one_in(2) {
        tasks.push(spawn(tenants(cluster).run()));
    }
    if !random.one_in(4) {
        tasks.push(spawn(tenants(cluster).share_blobs(usize::MAX)));
    }
    if faults.contains(&Fault::Garbage) {
        tasks.push(spawn(workload::abuse(shared.clone(), control::random())));
    }
    if random.one_in(2) {
        tasks.push(spawn(rotation::rotate(cluster.clone())));
    }
    let may_encrypt = encryption.is_none();
    if let Some(encryption) = encryption {
        tasks.push(encryption);
    }
    if plays_a_scene {
        scenes::play(cluster, may_encrypt, random).await?;
    }
    for _ in 0..2 + random.index(8) {
        let upgrade = random
            .one_in(3)
            .then(|| spawn(upgrade::step(cluster.clone())));
        faults::round(cluster, faults, random, upgrade).await?;
        if cluster.has_failed() {
            return Ok(());
        }
    }
    shared.stop.set(true);
    shared.half_closes.set(false);
    // No more slow requests: an idle cluster takes long to simulate.
    shared.slow_one_in.set(0);
    for task in tasks {
        timeout(CLIENT_TIMEOUT, task)
            .await
            .map_err(|_| "liveness: a client operation timed out")?;
    }
    cluster.is_loaded.set(false);
    Ok(())
}

/// Runs a client that works in bursts, mostly just before a fault begins or ends.
async fn work(shared: Rc<Shared>, number: usize, bursts: usize) {
    let mut random = control::random();
    for _ in 0..bursts {
        Worker::new(shared.clone(), number, control::random())
            .work(1 + random.index(8))
            .await;
        if shared.stop.get() {
            return;
        }
        let longest = Duration::from_millis(random.below(12_000));
        let _ = timeout(longest, control::reached(FAULT_BOUNDARY)).await;
    }
}

/// Returns the clients that each use a bucket of their own.
fn tenants(cluster: &Rc<Cluster>) -> Rc<Tenants> {
    let cluster = cluster.clone();
    Rc::new(Tenants {
        shared: cluster.shared.clone(),
        availability: cluster.availability.clone(),
        machines: Box::new(move || cluster.machines()),
    })
}
