//! A simulated machine that runs one node. Starts, kills and shuts down the node's process, and owns the in-memory
//! metadata store, which outlives processes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use engine::io::sim::control::{self, DiskImage};
use engine::io::sim::{NodeId, Random};
use engine::io::{DiskSpace, Executors, run_executors, sleep};
use engine::segment::Sizes;
use hamster::cluster::LocalNode;
use hamster::config::Config;
use hamster::data_dir::Addresses;
use hamster::latch::{self, Opener};
use hamster::node::{self, NodeContext, Plan, core, on_fatal};
use hamster::telemetry::metrics::StatsRegistry;
use raft::GroupConfig;
use raft::state::kv::MemoryKv;
use raft::state::record::MemberRecord;
use s3::auth::sigv4::keys::{Credentials, Secret};
use s3::service::Settings;

use crate::workload::BUCKET;
use crate::{operator, sign};

/// The node's data directory.
pub const DATA_DIR: &str = "/data";
/// The directory of the Raft log.
pub const WAL_DIR: &str = "/data/raft";

/// The configuration of a node.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// The number of cores.
    pub cores: usize,
    /// The disk size.
    pub disk_bytes: u64,
    /// The sizes of the files that hold the objects.
    pub sizes: Sizes,
    /// Length of a segment of the Raft log.
    pub wal_segment_bytes: u64,
    /// Log entries between snapshots.
    pub snapshot_every: u64,
    /// The capacity of the row cache.
    pub row_cache_bytes: usize,
}

/// The contents of a data directory, without the node's identity.
pub struct Directory {
    disk: DiskImage,
    kv: MemoryKv,
    clean: bool,
}

impl Directory {
    /// Returns an emptied directory: only the node's identity is left.
    pub fn empty(setup: Setup) -> Directory {
        Directory { disk: DiskImage::empty(setup.disk_bytes), kv: MemoryKv::new(), clean: false }
    }

    /// Returns a file-level copy.
    pub fn copied(self) -> Directory {
        Directory { disk: self.disk.copied(), ..self }
    }
}

struct Running {
    repair_rate: Arc<AtomicU64>,
    cores: Executors,
    ready: Arc<AtomicBool>,
    shutdown: Option<Opener>,
    registry: Arc<StatsRegistry>,
    /// The number of cores that stopped without leaving orphans.
    clean_cores: Arc<AtomicUsize>,
}

/// A simulated machine and its node.
pub struct Machine {
    pub id: NodeId,
    pub setup: Setup,
    /// The node's member number.
    pub number: u16,
    /// Its failure domains.
    pub zone: String,
    pub host: String,
    /// Its weight in placement.
    pub capacity_bytes: u64,
    /// The members at the time of its admission.
    pub initial_members: BTreeMap<u32, MemberRecord>,
    /// Whether its next process founds the cluster. No fault is injected until that process serves.
    founds: Cell<bool>,
    repair_rate: Cell<Option<u64>>,
    kv: RefCell<Arc<MemoryKv>>,
    running: RefCell<Option<Running>>,
    /// The last process shut down cleanly and left no orphans.
    pub clean: Cell<bool>,
    /// Its processes are started without the old master key.
    pub lacks_old_key: Cell<bool>,
    /// The error of the last failed start.
    pub start_error: RefCell<Option<String>>,
}

/// The address of a port of a machine.
pub fn address(machine: NodeId, port: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1 + machine as u8], port))
}

/// Returns the machine that owns an address.
pub fn machine_at(at: SocketAddr) -> NodeId {
    (0..control::nodes())
        .find(|machine| address(*machine, at.port()) == at)
        .expect("the address belongs to a machine")
}

/// The S3 port.
pub const S3: u16 = 9000;
/// The cluster port.
pub const CLUSTER: u16 = 7946;
/// The admin port.
const ADMIN: u16 = 9001;

thread_local! {
    /// The numbers of the processes that are running and not shutting down, by S3 address.
    static SERVING: RefCell<BTreeMap<SocketAddr, u64>> = const { RefCell::new(BTreeMap::new()) };
    /// The number of the last process.
    static PROCESSES: Cell<u64> = const { Cell::new(0) };
}

/// Returns the number of the process that serves at an address; `None` once its shutdown has begun.
pub fn serving(address: SocketAddr) -> Option<u64> {
    SERVING.with_borrow(|serving| serving.get(&address).copied())
}

impl Machine {
    /// Creates a machine with an empty disk.
    pub fn new(setup: Setup, number: u16) -> Machine {
        Machine {
            id: control::add_node(setup.disk_bytes),
            setup,
            number,
            zone: "zone".to_owned(),
            host: format!("host-{number}"),
            capacity_bytes: 1 << 40,
            initial_members: BTreeMap::new(),
            founds: Cell::new(number == 1),
            repair_rate: Cell::default(),
            kv: RefCell::default(),
            running: RefCell::default(),
            clean: Cell::new(false),
            lacks_old_key: Cell::new(false),
            start_error: RefCell::default(),
        }
    }

    /// The address of its S3 port.
    pub fn address(&self) -> SocketAddr {
        address(self.id, S3)
    }

    fn mark_stopped(&self) {
        SERVING.with_borrow_mut(|serving| serving.remove(&self.address()));
    }

    /// The metadata store.
    pub fn kv(&self) -> Arc<MemoryKv> {
        self.kv.borrow().clone()
    }

    /// The directory of the Raft log.
    pub fn wal_dir() -> PathBuf {
        PathBuf::from(WAL_DIR)
    }

    /// Whether this is a single-node run whose Raft log was corrupted. The node then cannot detect lost entries.
    pub fn is_only_log_damaged() -> bool {
        control::nodes() == 1 && control::is_damaged(&Machine::wal_dir())
    }

    /// Takes a block-level snapshot of the data directory.
    pub fn directory(&self) -> Directory {
        Directory { disk: DiskImage::of(self.id), kv: self.kv().fork(), clean: self.clean.get() }
    }

    /// Replaces the data directory of a stopped node.
    pub fn install(&self, directory: Directory) {
        directory.disk.install(self.id);
        self.kv.replace(Arc::new(directory.kv));
        self.clean.set(directory.clean);
        self.founds.set(false);
    }

    /// Sets the repair rate of the running process and of later processes, in bytes per second.
    pub fn set_repair_rate(&self, rate: u64) {
        self.repair_rate.set(Some(rate));
        if let Some(running) = &*self.running.borrow() {
            running.repair_rate.store(rate, Ordering::Relaxed);
        }
    }

    /// The configuration of its Raft group.
    pub fn group(&self) -> GroupConfig {
        let disk = DiskSpace::new(DATA_DIR);
        let mut group =
            GroupConfig::new(self.number.into(), Machine::wal_dir(), disk, self.setup.cores, on_fatal());
        group.wal.segment_bytes = self.setup.wal_segment_bytes;
        group.wal.cache_bytes = 64 << 10;
        group.snapshot_every = self.setup.snapshot_every;
        group.row_cache_bytes = self.setup.row_cache_bytes;
        group
    }

    /// Starts a process.
    pub fn start(&self) {
        PROCESSES.set(PROCESSES.get() + 1);
        SERVING.with_borrow_mut(|serving| serving.insert(self.address(), PROCESSES.get()));
        let ready = Arc::new(AtomicBool::new(false));
        let is_ready = ready.clone();
        let board = StatsRegistry::new(self.setup.cores as u16);
        let shown = board.clone();
        let (opener, shutdown) = latch::latch();
        let (setup, id, number) = (self.setup, self.id, self.number);
        let mut inner = LocalNode::simulated(self.number);
        (inner.record.zone, inner.record.host) = (self.zone.clone(), self.host.clone());
        inner.record.capacity_bytes = self.capacity_bytes;
        inner.record.members.clone_from(&self.initial_members);
        let keys = operator::keys(self.lacks_old_key.get());
        let addresses =
            Addresses { s3: vec![self.address()], listen: address(id, CLUSTER), admin: address(id, ADMIN) };
        let member = node::member_record(&inner.record, &addresses, setup.cores);
        let plan = move |clean: bool| Plan {
            config: Config {
                data_dir: PathBuf::from(DATA_DIR),
                settings: Arc::new(Settings {
                    region: sign::REGION.to_owned(),
                    sse_c_without_tls: true,
                    ..Settings::default()
                }),
                repair_rate: self.repair_rate.get(),
                ..Config::default()
            },
            connections_per_core: 1000,
            sizes: setup.sizes,
            credentials: Some(Credentials::single(sign::ACCESS_KEY, Secret::new(sign::SECRET_KEY))),
            keys,
            identity: inner,
            s3_tls: None,
            registry: shown,
            logger: None,
            addresses,
            shutdown,
            buckets: (number == 1).then(|| BUCKET.to_owned()).into_iter().collect(),
            unclean: !clean,
            ready: Mutex::new(Some(Box::new(move |_: &Addresses| is_ready.store(true, Ordering::Relaxed)))),
        };
        let clean = self.clean.replace(false);
        let cores = control::start(self.id, || {
            let group = GroupConfig { member, founds: self.founds.take(), ..self.group() };
            let shared = NodeContext::assemble(plan(clean), group, self.kv());
            shared.map_err(|error| error.to_string()).and_then(|shared| {
                let (tidy, repair_rate) = (shared.clean_cores.clone(), shared.repair_rate.clone());
                run_executors(self.setup.cores, move |core| core::run(core, shared.clone()))
                    .map(|cores| (cores, tidy, repair_rate))
                    .map_err(|error| error.to_string())
            })
        });
        match cores {
            Ok((cores, tidy, repair_rate)) => {
                *self.running.borrow_mut() = Some(Running {
                    cores,
                    ready,
                    shutdown: Some(opener),
                    registry: board,
                    clean_cores: tidy,
                    repair_rate,
                })
            }
            Err(why) => {
                *self.start_error.borrow_mut() = Some(why);
                control::kill(self.id);
            }
        }
    }

    /// Whether the running process serves.
    pub fn is_ready(&self) -> bool {
        control::is_running(self.id)
            && self.running.borrow().as_ref().is_some_and(|running| running.ready.load(Ordering::Relaxed))
    }

    /// Returns the stats registry of the running process.
    pub fn registry(&self) -> Option<Arc<StatsRegistry>> {
        self.running.borrow().as_ref().map(|running| running.registry.clone())
    }

    /// Kills the process; the machine stays up.
    pub fn kill(&self) {
        self.mark_stopped();
        control::kill(self.id);
        self.running.take();
    }

    /// Cuts the machine's power. The metadata store loses the last few batches that were not persisted.
    pub fn power_off(&self, lost: bool, random: &mut Random) {
        self.mark_stopped();
        control::power_off(self.id);
        self.running.take();
        let kv = self.kv();
        let kept = if lost { random.index(kv.unpersisted() + 1) } else { kv.unpersisted() };
        self.kv.replace(Arc::new(kv.crash(kept)));
    }

    /// Shuts the process down gracefully. Returns false if it times out or dies during the shutdown.
    pub async fn shut_down(&self, timeout: Duration) -> bool {
        self.mark_stopped();
        let end = engine::io::now() + timeout;
        if let Some(running) = self.running.borrow_mut().as_mut() {
            running.shutdown = None;
        }
        let runs = || self.running.borrow().as_ref().is_some_and(|running| running.cores.is_running());
        while control::is_running(self.id) && runs() {
            if engine::io::now() > end {
                self.kill();
                return false;
            }
            sleep(Duration::from_millis(5)).await;
        }
        let in_order = control::is_running(self.id);
        let running = self.running.borrow();
        let tidy = running.as_ref().map_or(0, |running| running.clean_cores.load(Ordering::Acquire));
        drop(running);
        self.clean.set(in_order && tidy == self.setup.cores);
        self.kill();
        in_order
    }
}
