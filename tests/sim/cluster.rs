//! A run with several nodes: they join one after the other, clients use any of them, and rounds of faults and operator
//! mistakes follow. Whatever happens, the nodes answer as one; whenever enough of them are healthy, they serve.

mod faults;
mod mistakes;
mod monitor;
mod settle;

use std::cell::{Cell, RefCell};
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::buf::Buf;
use engine::io::sim::{Fault, FaultRates, Random, control};
use engine::io::{Instant, now, sleep, spawn, timeout, unix_ms};
use engine::limits::{EXTENT_BYTES, EXTENT_SEGMENT_BYTES, KEPT_FREE_EXTENT_BYTES, LOG_SEGMENT_BYTES};
use engine::segment::Sizes;
use engine::transport::link::{Link, Message};
use raft::consensus::proposal::Proposal;
use raft::state::command::{Command, Join, Kind};
use raft::state::kv::{Kv, MemoryKv};
use raft::state::record::{Bytes16, MemberRecord};

use crate::check;
use crate::check::availability::{Availability, RECOVERY};
use crate::check::replicas::Replicas;
use crate::machine::{CLUSTER, Machine, Setup, WAL_DIR, address};
use crate::operator::{self, Hello};
use crate::report::Report;
use crate::workload::{self, KEYS, Probes, Shared, Worker};

/// One seed in this many is such a run.
const ONE_IN: u64 = 4;
/// The most nodes that a cluster begins with.
pub const NODES_MAX: usize = 6;
/// The virtual time within which a cluster without faults does anything that it has to do.
const CONVERGES_WITHIN: Duration = Duration::from_secs(180);
/// The time within which the slowest client ends its operation.
const CLIENTS_END_WITHIN: Duration = Duration::from_secs(1800);
/// A fault is about to begin or end. Clients wait for this state, so that they are at work then.
const TURNING_POINT: &str = "turning-point";
/// A repair rate that holds nothing up, bytes a second.
const FAST_REPAIR: u64 = 20 << 20;

/// Whether a seed is such a run. The rest is free of seeds that are kept.
pub fn is_chosen(seed: u64) -> bool {
    seed % ONE_IN == 2
}

/// A machine, and what the run has done to it.
struct Node {
    machine: Rc<Machine>,
    /// The timing of its disk and tasks without faults.
    usual_rates: FaultRates,
    /// The number of faults that control its process. While there is none, the monitor keeps it running.
    held: Cell<u32>,
    /// The number of faults that keep it from serving though it runs.
    impaired: Cell<u32>,
    /// Until then, a disk fault explains that its process ends.
    may_end_until: Cell<Instant>,
    /// It may have lost shards.
    damaged: Cell<bool>,
    /// Its current directory may lack what it has acknowledged.
    stale: Cell<bool>,
    /// Its applied index when the monitor last looked.
    applied: Cell<u64>,
}

impl Deref for Node {
    type Target = Machine;

    fn deref(&self) -> &Machine {
        &self.machine
    }
}

impl Node {
    fn is_healthy(&self) -> bool {
        control::is_running(self.id) && self.held.get() + self.impaired.get() == 0
    }
}

struct Cluster {
    setup: Setup,
    /// The number of zones, and of hosts in each, that nodes are drawn from.
    domains: (u64, u64),
    repair_rate: u64,
    /// The members that were started and are not lost.
    nodes: RefCell<Vec<Rc<Node>>>,
    /// The number of the node that joined last.
    last: Cell<u16>,
    /// A member that is lost and was not replaced.
    lost: Cell<Option<u16>>,
    /// A node is about to join.
    is_growing: Cell<bool>,
    shared: Rc<Shared>,
    probes: Rc<Probes>,
    availability: Rc<Availability>,
    replicas: RefCell<Replicas>,
}

/// Has a node propose that another one joins, as a member would.
async fn propose(at: &Machine, join: Join) -> std::io::Result<()> {
    let link = Link::start(Hello::connect(at, 2).await?, |_| ());
    let proposal = Proposal::of(unix_ms(), vec![Command::new([0; 16], Kind::Join(join))]);
    let mut bulk = Buf::with_capacity(proposal.bytes().len());
    bulk.extend_from_slice(proposal.bytes());
    let answer = link.call(Message { kind: 39, body: Vec::new(), bulk }).await;
    answer.map(drop).map_err(std::io::Error::other)
}

impl Cluster {
    fn new(random: &mut Random) -> Cluster {
        let keys = KEYS.into_iter().take(1 + random.index(KEYS.len())).collect();
        // Shards of the largest have several extents. They take long to simulate.
        let largest =
            if random.one_in(16) { 6 << 20 } else { [4 << 10, 200 << 10, 700 << 10][random.index(3)] };
        let availability = Rc::new(Availability::default());
        let mut shared = Shared::new(Vec::new(), keys, largest);
        shared.availability = Some(availability.clone());
        let shared = Rc::new(shared);
        Cluster {
            setup: choose(random),
            domains: (random.between(1, 4), [2, 3, 1000][random.index(3)]),
            repair_rate: [64 << 10, 512 << 10, FAST_REPAIR][random.index(3)],
            nodes: RefCell::default(),
            last: Cell::default(),
            lost: Cell::default(),
            is_growing: Cell::default(),
            probes: Probes::new(&shared, &availability),
            shared,
            availability,
            replicas: RefCell::default(),
        }
    }

    fn nodes(&self) -> Vec<Rc<Node>> {
        self.nodes.borrow().clone()
    }

    fn machines(&self) -> Vec<Rc<Machine>> {
        self.nodes.borrow().iter().map(|node| node.machine.clone()).collect()
    }

    fn set_nodes(&self, nodes: Vec<Rc<Node>>) {
        self.shared.addresses.replace(nodes.iter().map(|node| node.address()).collect());
        self.nodes.replace(nodes);
        self.availability.excuse(RECOVERY);
    }

    /// All nodes but one, in random order.
    fn others(&self, node: &Node, random: &mut Random) -> Vec<Rc<Node>> {
        let mut others = self.nodes();
        others.retain(|other| other.id != node.id);
        others.sort_by_cached_key(|_| random.number());
        others
    }

    /// The node that proposed the newest applied entry.
    fn leader(&self) -> Option<u64> {
        check::replicas::mark(&self.rows()).last.map(|entry| entry.leader_id.node_id)
    }

    /// Draws a node, often the leader.
    fn victim(&self, random: &mut Random) -> Rc<Node> {
        let leader = self.leader();
        let nodes = self.nodes();
        let leader =
            nodes.iter().find(|node| Some(node.number.into()) == leader).filter(|_| random.one_in(3));
        leader.unwrap_or(&nodes[random.index(nodes.len())]).clone()
    }

    /// The newest rows that any node has had. Call it before a node loses rows.
    fn rows(&self) -> Arc<MemoryKv> {
        let mut replicas = self.replicas.borrow_mut();
        for node in self.nodes.borrow().iter() {
            self.shared.holds(replicas.observe(node));
        }
        replicas.newest()
    }

    fn has_failed(&self) -> bool {
        !self.shared.history.borrow().violations.is_empty()
    }

    /// Waits until a check passes.
    async fn eventually(&self, check: impl Fn() -> Result<(), String>) -> Result<(), String> {
        let began = now();
        while let Err(what) = check() {
            if began.elapsed() > CONVERGES_WITHIN || self.has_failed() {
                return Err(format!("liveness: {what}"));
            }
            sleep((began.elapsed() / 8).clamp(Duration::from_millis(1), Duration::from_secs(1))).await;
        }
        Ok(())
    }

    /// Waits until every node serves.
    async fn serves(&self) -> Result<(), String> {
        self.eventually(|| match self.nodes().iter().find(|node| !node.is_ready()) {
            Some(node) => Err(format!("node {} does not serve: {:?}", node.number, control::ended(node.id))),
            None => Ok(()),
        })
        .await
    }

    /// Makes a new machine a member, perhaps in the place of a lost one, and does not start it.
    async fn admit(&self, replaces: Option<u16>) -> Result<Machine, String> {
        let (number, mut random) = (self.last.get() + 1, control::random());
        self.last.set(number);
        let mut machine = Machine::new(self.setup, number);
        machine.zone = format!("zone-{}", random.below(self.domains.0));
        machine.host = format!("{}-host-{}", machine.zone, random.below(self.domains.1));
        machine.capacity_bytes = random.between(1, 4) << 40;
        machine.set_repair_rate(self.repair_rate);
        control::trace(|| format!("member {number} joins on machine {}, {}", machine.id, machine.host));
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
            issuer: Vec::new(),
            member: Some(member),
            replaces: replaces.map(|lost| Bytes16::from(u128::from(lost).to_be_bytes())),
        };
        let end = now() + CONVERGES_WITHIN;
        let members = || raft::state::read::members(&self.rows().snapshot()).unwrap_or_default();
        while number > 1 && !members().iter().any(|member| member.number == number) {
            if now() > end {
                return Err(format!("liveness: node {number} is not taken in"));
            }
            let _ = timeout(Duration::from_secs(5), propose(&self.victim(&mut random), join.clone())).await;
            sleep(Duration::from_millis(100)).await;
        }
        machine.first_members =
            members().into_iter().map(|member| (member.number.into(), member.record)).collect();
        Ok(machine)
    }

    /// Adds a node, perhaps in the place of a lost one, and waits until all nodes serve.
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
            may_end_until: Cell::default(),
            damaged: Cell::default(),
            stale: Cell::default(),
            applied: Cell::default(),
        });
        control::set_rates(node.id, node.usual_rates);
        node.start();
        self.set_nodes([self.nodes(), vec![node]].concat());
        self.serves().await
    }
}

/// What is no fault, but makes races: some operations, syncs and tasks take longer than others. A loss of power loses what was
/// not synced.
fn delays(random: &mut Random) -> FaultRates {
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

fn choose(random: &mut Random) -> Setup {
    Setup {
        cores: 1 + random.index(2),
        disk_bytes: 512 << 20,
        sizes: Sizes {
            log_segment_bytes: LOG_SEGMENT_BYTES,
            extent_segment_bytes: [EXTENT_BYTES, EXTENT_SEGMENT_BYTES][random.index(2)],
            kept_free_extent_bytes: [0, KEPT_FREE_EXTENT_BYTES][random.index(2)],
        },
        wal_segment_bytes: [128 << 10, 1 << 20][random.index(2)],
        snapshot_every: [20, 100, 1000][random.index(3)],
        row_cache_bytes: [2 << 10, 64 << 10, 1 << 20][random.index(3)],
    }
}

/// Runs a scenario in the current world. With `only`, it has that one fault.
pub async fn run(only: Option<Fault>) -> Report {
    let mut random = control::random();
    let count = [2, 3, 3, 3, 4, 4, 5, NODES_MAX][random.index(8)];
    let cluster = Rc::new(Cluster::new(&mut random));
    let faults = only.map_or_else(|| faults::choose(&mut random), |fault| vec![fault]);
    control::trace(|| format!("{count} nodes, {:?}, faults {faults:?}", cluster.setup));
    spawn(monitor::run(cluster.clone()));
    let phases = async {
        form(&cluster, count, &faults, &mut random).await?;
        safety(&cluster, &faults, &mut random).await?;
        if cluster.has_failed() { Ok(()) } else { settle::run(&cluster, &mut random).await }
    };
    cluster.shared.holds(phases.await);
    let mut report = Report {
        nodes: count,
        joins: u64::from(cluster.last.get()) - 1,
        elections: check::replicas::mark(&cluster.rows()).last.map_or(0, |entry| entry.leader_id.term),
        owed: cluster.availability.owed().requests,
        ..Report::default()
    };
    let history = cluster.shared.history.borrow();
    report.add(&history);
    // A run that ended early has operations under way, which the histories lack.
    if report.violations.is_empty() {
        report.violations.extend(check::answers::check_owed(cluster.availability.owed()).err());
        report.violations.extend(check::modified::check(&history).err());
        match check::linearizability::check(&history, &cluster.shared.values.borrow()) {
            Ok(undecided) => report.undecided = undecided,
            Err(violation) => report.violations.push(violation),
        }
    }
    report
}

/// Founds the cluster and lets the others join. Objects that are written meanwhile have to be re-encoded later.
async fn form(cluster: &Cluster, count: usize, faults: &[Fault], random: &mut Random) -> Result<(), String> {
    cluster.grow(None).await?;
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

/// Lets clients work during some rounds of faults.
async fn safety(cluster: &Rc<Cluster>, faults: &[Fault], random: &mut Random) -> Result<(), String> {
    let shared = &cluster.shared;
    shared.favourite.set(random.one_in(2).then(|| workload::Kind::any(random)));
    shared.half_closes.set(faults.contains(&Fault::HalfClose));
    let (clients, bursts) = if random.one_in(12) { (20, 3) } else { (1 + random.index(5), 16) };
    let mut tasks: Vec<_> = (1..=clients).map(|number| spawn(work(shared.clone(), number, bursts))).collect();
    tasks.push(spawn(cluster.probes.clone().run()));
    tasks.push(spawn(monitor::audit(cluster.clone())));
    if faults.contains(&Fault::Clock) || random.one_in(4) {
        tasks.push(spawn(workload::retain(shared.clone(), cluster.availability.clone())));
    }
    if faults.contains(&Fault::Garbage) {
        tasks.push(spawn(workload::abuse(shared.clone(), control::random())));
    }
    if random.one_in(3) {
        let cluster = cluster.clone();
        tasks.push(spawn(operator::disturb(move || cluster.machines(), shared.clone(), control::random())));
    }
    for _ in 0..2 + random.index(8) {
        faults::round(cluster, faults, random).await?;
        if cluster.has_failed() {
            return Ok(());
        }
    }
    shared.stop.set(true);
    shared.half_closes.set(false);
    // Clients hurry from here on: an idle cluster takes long to simulate.
    shared.slow_one_in.set(0);
    for task in tasks {
        timeout(CLIENTS_END_WITHIN, task).await.map_err(|_| "liveness: a client's operation does not end")?;
    }
    Ok(())
}

/// A client that works in bursts, most of them just before a fault begins or ends.
async fn work(shared: Rc<Shared>, number: usize, bursts: usize) {
    let mut random = control::random();
    for _ in 0..bursts {
        Worker::new(shared.clone(), number, control::random()).work(1 + random.index(8)).await;
        if shared.stop.get() {
            return;
        }
        let _ = timeout(Duration::from_millis(random.below(12_000)), control::reached(TURNING_POINT)).await;
    }
}
