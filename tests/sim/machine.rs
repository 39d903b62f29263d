//! A simulated machine that runs one node. Starts, kills and shuts down the node's process, and owns the in-memory
//! metadata store, which outlives processes.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use engine::drives::{Disk, NodeDrives};
use engine::io::sim::control::{self, DiskImage};
use engine::io::sim::{NodeId, Random};
use engine::io::{Executors, Instant, now, run_executors, sleep};
use engine::placement::DriveId;
use engine::segment::Sizes;
use hamster_node::cluster::LocalNode;
use hamster_node::cluster::tls::ClusterKeys;
use hamster_node::config::Config;
use hamster_node::data_dir::Addresses;
use hamster_node::health::{Need, NodeHealth};
use hamster_node::identity::{Ca, Identity, NodeRecord};
use hamster_node::latch::Opener;
use hamster_node::startup::{NodeContext, Plan, core, on_fatal};
use hamster_node::telemetry::stats::StatsRegistry;
use hamster_node::{latch, startup};
use raft::GroupConfig;
use raft::state::generation::GENERATION;
use raft::state::kv::MemoryKv;
use raft::state::record::{DriveRecord, DriveState, Member, MemberRecord};
use s3::auth::secrets::{RootKey, RootKeys};
use s3::auth::sigv4::keys::{Credentials, Secret};
use s3::service::Settings;

use crate::check::{blobs, deletions, placement};
use crate::drive::Drive;
use crate::workload::BUCKET;
use crate::{operator, sign};

/// The node's data directory.
pub const DATA_DIR: &str = "/data";
/// The directory of the Raft log.
pub const WAL_DIR: &str = "/data/raft";

/// The state that a node reaches when it stops waiting for a command.
const OUTCOME_UNKNOWN: &str = "outcome-unknown";

/// The configuration of a node.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// The number of cores at the first start.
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
    /// Decides the class of each drive; `None` if no class can be detected.
    pub class_seed: Option<u64>,
}

/// What becomes of the history of a node's starts when its log is deleted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IncarnationLogFate {
    Kept,
    Deleted,
}

/// The contents of a data directory, without the node's identity.
pub struct Directory {
    disk: DiskImage,
    kv: MemoryKv,
}

impl Directory {
    /// Returns an emptied directory: only the node's identity is left.
    pub fn empty(setup: Setup) -> Directory {
        Directory {
            disk: DiskImage::empty(setup.disk_bytes),
            kv: MemoryKv::new(),
        }
    }

    /// Returns a file-level copy.
    pub fn copied(self) -> Directory {
        Directory {
            disk: self.disk.copied(),
            ..self
        }
    }
}

struct Running {
    cores: Executors,
    ready: Arc<AtomicBool>,
    shutdown: Option<Opener>,
    registry: Arc<StatsRegistry>,
    health: Arc<NodeHealth>,
    drives: Arc<NodeDrives>,
    /// How often [`OUTCOME_UNKNOWN`] was reached before its start.
    unknown_outcomes: u64,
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
    /// Its identity files, which are replaced atomically.
    identity: Arc<Mutex<Identity>>,
    /// The latest generation that its next process supports.
    pub generation: Cell<u32>,
    /// Whether it has given up its log and its store, and has not served since.
    resyncs: Cell<bool>,
    /// Whether its next process founds the cluster. No fault is injected until that process serves.
    founds: Cell<bool>,
    /// Its repair rate while the cluster sets none, in bytes per second.
    pub repair_rate: Option<u64>,
    /// The number of cores of its next process.
    pub cores: Cell<usize>,
    /// All drives that it has had.
    drives: RefCell<Vec<Rc<Drive>>>,
    kv: RefCell<Arc<MemoryKv>>,
    running: RefCell<Option<Running>>,
    /// The last process shut down in order, and no write or delete of it had failed or timed out.
    pub clean: Cell<bool>,
    /// The blobs that its rows referenced or had queued for reclaim when its last process ended.
    pub known_blobs: RefCell<BTreeSet<[u8; 16]>>,
    /// Its processes are started without the old master key.
    pub lacks_old_key: Cell<bool>,
    /// The test has changed its rows, so they differ from those of the other nodes.
    pub is_diverged: Cell<bool>,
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
    /// When the last process was started.
    static LAST_START: Cell<Instant> = Cell::default();
}

/// Returns the time since the last process was started.
pub fn time_since_start() -> Duration {
    LAST_START.get().elapsed()
}

/// Returns the number of the process that serves at an address; `None` once its shutdown has begun.
pub fn serving(address: SocketAddr) -> Option<u64> {
    SERVING.with_borrow(|serving| serving.get(&address).copied())
}

/// Creates the identity of a member, with a CA of its own. Simulated TLS verifies no certificate.
fn new_identity(number: u16) -> Identity {
    let record = NodeRecord {
        cluster: vec![1; 16],
        node: u128::from(number).to_be_bytes().to_vec(),
        cluster_name: "simulated".to_owned(),
        node_name: format!("node-{number}"),
        listen: "10.0.0.1:7946".to_owned(),
        number: number.into(),
        ..NodeRecord::default()
    };
    Ca::generate(record.cluster_id())
        .and_then(|ca| ca.enrol(record))
        .expect("keys")
}

impl Machine {
    /// The contents of its identity files.
    pub fn identity(&self) -> Identity {
        self.identity.lock().expect("no panic").clone()
    }

    /// Replaces the identity files of a stopped node.
    pub fn set_identity(&self, identity: Identity) {
        *self.identity.lock().expect("no panic") = identity;
    }

    /// Gives a stopped node the certificates and the timeline of the member that admits it, and the list of members.
    pub fn enrol(&self, issuer: &Machine, members: &[Member]) {
        let Identity {
            record: issuer,
            ca,
            ca_certificate,
            ..
        } = issuer.identity();
        let timeline = issuer.timeline;
        let members = NodeRecord::known_members(members);
        let enrolled = ca.expect("a key").enrol(NodeRecord {
            timeline,
            members,
            ..self.identity().record
        });
        self.set_identity(Identity {
            ca_certificate,
            ..enrolled.expect("keys")
        });
    }

    /// Its TLS configuration, through which a process changes the identity files.
    pub fn keys(&self) -> Arc<ClusterKeys> {
        let stored = self.identity.clone();
        let save = move |identity: &Identity| {
            *stored.lock().expect("no panic") = identity.clone();
            Ok(())
        };
        ClusterKeys::new(self.identity(), Box::new(save)).expect("keys")
    }

    /// Deletes the log of a stopped node.
    pub fn delete_log(&self, history: IncarnationLogFate) {
        let is_kept = |path: &Path| {
            history == IncarnationLogFate::Kept
                && path.ends_with(raft::offline::INCARNATION_LOG_FILE)
        };
        control::remove_files(self.id, |path| path.starts_with(WAL_DIR) && !is_kept(path));
    }

    /// Makes a stopped node give up its log and its store, and get them from the leader.
    pub fn resync(&self, history: IncarnationLogFate) {
        self.delete_log(history);
        self.kv.replace(Arc::default());
        self.resyncs.set(true);
    }

    /// Creates a machine whose only drive is its empty data directory.
    pub fn new(setup: Setup, number: u16) -> Machine {
        Machine::with_drives(setup, number, 0)
    }

    /// Creates a machine with this many drives besides its data directory, which is a drive only if there is no other.
    pub fn with_drives(setup: Setup, number: u16, count: u16) -> Machine {
        let id = control::add_node(setup.disk_bytes);
        // The server creates and syncs this directory before it opens the log.
        control::make_directory(id, Path::new(WAL_DIR));
        let stores = setup.cores.div_ceil(count.max(1).into());
        // The data directory is drive 0.
        let drives = (count.min(1)..=count)
            .map(|drive| DriveId::new(number, drive))
            .map(|drive| Rc::new(Drive::new(id, drive, &setup, stores)));
        Machine {
            id,
            setup,
            number,
            zone: "zone".to_owned(),
            host: format!("host-{number}"),
            capacity_bytes: 1 << 40,
            identity: Arc::new(Mutex::new(new_identity(number))),
            generation: Cell::new(GENERATION),
            resyncs: Cell::new(false),
            founds: Cell::new(number == 1),
            repair_rate: None,
            cores: Cell::new(setup.cores),
            drives: RefCell::new(drives.collect()),
            kv: RefCell::default(),
            running: RefCell::default(),
            clean: Cell::new(false),
            known_blobs: RefCell::default(),
            lacks_old_key: Cell::new(false),
            is_diverged: Cell::new(false),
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

    /// Updates [`Machine::known_blobs`] and the end of a resynchronisation. The rows of a process that has not served
    /// may lack some.
    fn note_known_blobs(&self) {
        let kv = self.kv();
        let mut known = self.known_blobs.borrow_mut();
        if self.has_served() {
            known.clear();
            self.resyncs.set(false);
        }
        known.extend(placement::blobs(&kv).into_keys());
        known.extend(
            blobs::released(&kv)
                .into_iter()
                .flatten()
                .map(|blob| blob.data_id.to_bytes()),
        );
    }

    /// Whether the current process has begun to serve, even if it has exited since.
    fn has_served(&self) -> bool {
        let running = self.running.borrow();
        running
            .as_ref()
            .is_some_and(|running| running.ready.load(Ordering::Relaxed))
    }

    /// The metadata store.
    pub fn kv(&self) -> Arc<MemoryKv> {
        self.kv.borrow().clone()
    }

    /// Replaces the metadata store of a stopped node.
    pub fn set_kv(&self, kv: MemoryKv) {
        self.kv.replace(Arc::new(kv));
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
        Directory {
            disk: DiskImage::of(self.id),
            kv: self.kv().fork(),
        }
    }

    /// Replaces the data directory of a stopped node.
    pub fn install(&self, directory: Directory) {
        directory.disk.install(self.id);
        control::make_directory(self.id, Path::new(WAL_DIR));
        self.kv.replace(Arc::new(directory.kv));
        self.founds.set(false);
    }

    /// The drives that were not destroyed.
    pub fn drives(&self) -> Vec<Rc<Drive>> {
        self.drives
            .borrow()
            .iter()
            .filter(|drive| !drive.is_destroyed.get())
            .cloned()
            .collect()
    }

    /// Adds an empty drive, which its next process uses.
    pub fn add_drive(&self, stores: usize) -> Rc<Drive> {
        let mut drives = self.drives.borrow_mut();
        let id = DriveId::new(
            self.number,
            drives.last().map_or(1, |last| last.id.number() + 1),
        );
        let drive = Rc::new(Drive::new(self.id, id, &self.setup, stores));
        drives.push(drive.clone());
        drive
    }

    /// Why the running process does not use a drive.
    pub fn missing_cause(&self, drive: &Drive) -> Option<String> {
        let drives = self.running.borrow().as_ref()?.drives.clone();
        let Some(opened) = drives.get(drive.id) else {
            return Some("it was not opened".to_owned());
        };
        opened.disk.missing_cause().map(str::to_owned)
    }

    /// Whether the running process has compared its drives with the index, and knows of no orphan to collect.
    pub fn has_collected_orphans(&self) -> bool {
        let running = self.running.borrow();
        let Some(Running {
            drives, registry, ..
        }) = running.as_ref()
        else {
            return false;
        };
        let is_verified =
            |drive| drives.status(drive).is_verified || drives.status(drive).fault.is_some();
        let collects = |name| matches!(name, "inventory" | "orphan-gc");
        drives.all().all(is_verified)
            && !registry
                .jobs()
                .iter()
                .any(|job| job.is_busy && collects(job.name))
    }

    /// Describes the drives to a new process, except those that its metadata shows as removed.
    fn open_drives(&self, system: &Arc<Disk>) -> (Arc<NodeDrives>, Vec<DriveRecord>) {
        let own = placement::members(&self.kv())
            .into_iter()
            .find(|member| member.number == self.number);
        let mut removed = own.map_or(Vec::new(), |member| member.record.drives);
        removed.retain(|drive| drive.state() == DriveState::Removed);
        let drives = self.drives.borrow();
        let kept = drives.iter().filter(|drive| {
            removed
                .iter()
                .all(|record| record.number != u32::from(drive.id.number()))
        });
        let (configs, records) = kept.map(|drive| drive.open(system)).unzip();
        (
            NodeDrives::new(self.number, self.cores.get(), system.clone(), configs),
            records,
        )
    }

    /// The configuration of its Raft group.
    pub fn group(&self) -> GroupConfig {
        let disk = Disk::new(DATA_DIR);
        let mut group = GroupConfig::new(
            self.number.into(),
            Machine::wal_dir(),
            disk,
            self.cores.get(),
            on_fatal(),
        );
        group.wal.segment_bytes = self.setup.wal_segment_bytes;
        group.wal.cache_bytes = 64 << 10;
        group.snapshot_every = self.setup.snapshot_every;
        group.row_cache_bytes = self.setup.row_cache_bytes;
        group.generation.supported = self.generation.get();
        group.resyncs = self.resyncs.get();
        group
    }

    /// Starts a process, sometimes with another number of cores than the last one.
    pub fn restart(&self, most_cores: usize) {
        let mut random = control::random();
        if random.one_in(6) {
            self.cores.set(1 + random.index(most_cores));
        }
        self.start();
    }

    /// Its identity as a new process sees it.
    fn local_node(&self) -> LocalNode {
        let record = NodeRecord {
            zone: self.zone.clone(),
            host: self.host.clone(),
            capacity_bytes: self.capacity_bytes,
            ..self.identity().record
        };
        LocalNode {
            record,
            cluster_tls: self.keys(),
            public_key: Vec::new(),
        }
    }

    fn addresses(&self) -> Addresses {
        Addresses {
            website: Vec::new(),
            s3: vec![self.address()],
            listen: address(self.id, CLUSTER),
            admin: address(self.id, ADMIN),
            metrics: None,
        }
    }

    fn config(&self) -> Config {
        let settings = Settings {
            region: sign::REGION.to_owned(),
            sse_c_without_tls: true,
            ..Settings::default()
        };
        Config {
            data_dir: PathBuf::from(DATA_DIR),
            settings: Arc::new(settings),
            repair_rate: self.repair_rate,
            ..Config::default()
        }
    }

    /// Starts a process.
    pub fn start(&self) {
        self.note_known_blobs();
        PROCESSES.set(PROCESSES.get() + 1);
        LAST_START.set(now());
        SERVING.with_borrow_mut(|serving| serving.insert(self.address(), PROCESSES.get()));
        let ready = Arc::new(AtomicBool::new(false));
        let is_ready = ready.clone();
        let board = StatsRegistry::new(self.cores.get() as u16);
        let health = Arc::<NodeHealth>::default();
        let (opener, shutdown) = latch::latch();
        let identity = self.local_node();
        let keys = if self.lacks_old_key.get() {
            operator::new_key()
        } else {
            operator::both_keys()
        };
        let addresses = self.addresses();
        let member = startup::member_record(&identity.record, &addresses, self.cores.get());
        let mut launch = startup::Launch::new(Box::new(move |_: &Addresses| {
            is_ready.store(true, Ordering::Relaxed)
        }));
        if self.number == 1 {
            launch.buckets.push(BUCKET.to_owned());
        }
        let credentials = root_credentials(&identity.record.cluster);
        let plan = Plan {
            config: self.config(),
            identity,
            keys,
            sizing: startup::Sizing {
                connections_per_core: 1000,
                open_segments: engine::limits::DEFAULT_OPEN_FILES,
                segments: self.setup.sizes,
                core_memory: Default::default(),
            },
            ports: startup::Ports {
                addresses,
                credentials: Some(credentials),
                s3_tls: None,
                website_tls: None,
            },
            outside: startup::Outside {
                admin_port: None,
                connector: Arc::new(crate::destinations::Model),
                fetch_issuer_keys: |_, _| Err("the simulator has no issuers".to_owned()),
            },
            telemetry: startup::Telemetry {
                registry: board.clone(),
                health: health.clone(),
                access_log: None,
            },
            launch,
            shutdown,
        };
        self.clean.set(false);
        let unknown_outcomes = control::reach_count(OUTCOME_UNKNOWN);
        let group = self.group();
        let (drives, records) = self.open_drives(&group.wal.disk);
        let member = MemberRecord {
            drives: records,
            ..member
        };
        let group = GroupConfig {
            member,
            founds: self.founds.take(),
            drives: drives.clone(),
            ..group
        };
        self.kv().forget_staged();
        let cores = control::start(self.id, || {
            deletions::observe(self, ready.clone());
            let shared =
                NodeContext::assemble(plan, group, self.kv(), Arc::new(crate::drive::Mounts))
                    .map_err(|error| error.to_string())?;
            run_executors(shared.cores, move |core| core::run(core, shared.clone()))
                .map_err(|error| error.to_string())
        });
        match cores {
            Ok(cores) => {
                self.running.replace(Some(Running {
                    cores,
                    ready,
                    shutdown: Some(opener),
                    registry: board,
                    health,
                    drives,
                    unknown_outcomes,
                }));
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
            && self
                .running
                .borrow()
                .as_ref()
                .is_some_and(|running| running.ready.load(Ordering::Relaxed))
    }

    /// Returns what the running process waits for before it is ready.
    pub fn needs(&self) -> Option<Vec<Need>> {
        let running = self.running.borrow();
        running.as_ref().map(|running| running.health.needs())
    }

    /// Returns the stats registry of the running process.
    pub fn registry(&self) -> Option<Arc<StatsRegistry>> {
        self.running
            .borrow()
            .as_ref()
            .map(|running| running.registry.clone())
    }

    /// Kills the process; the machine stays up.
    pub fn kill(&self) {
        self.mark_stopped();
        self.note_known_blobs();
        control::kill(self.id);
        self.running.take();
    }

    /// Cuts the machine's power. The metadata store loses the last few batches that were not persisted.
    pub fn power_off(&self, random: &mut Random) {
        self.mark_stopped();
        self.note_known_blobs();
        control::power_off(self.id);
        self.running.take();
        let kv = self.kv();
        let kept = random.index(kv.unpersisted() + 1);
        self.kv.replace(Arc::new(kv.crash(kept)));
    }

    /// Shuts the process down gracefully. Returns false if it times out or dies during the shutdown.
    pub async fn shut_down(&self, timeout: Duration) -> bool {
        self.mark_stopped();
        let end = engine::io::now() + timeout;
        let had_collected = self.has_collected_orphans();
        if let Some(running) = self.running.borrow_mut().as_mut() {
            running.shutdown = None;
        }
        let runs = || {
            self.running
                .borrow()
                .as_ref()
                .is_some_and(|running| running.cores.is_running())
        };
        while control::is_running(self.id) && runs() {
            if engine::io::now() > end {
                self.kill();
                return false;
            }
            sleep(Duration::from_millis(5)).await;
        }
        let in_order = control::is_running(self.id);
        let is_certain = self.running.borrow().as_ref().is_some_and(|running| {
            running
                .drives
                .all()
                .all(|drive| drive.disk.orphan_events() == 0)
                && running.unknown_outcomes == control::reach_count(OUTCOME_UNKNOWN)
        });
        self.clean.set(in_order && had_collected && is_certain);
        self.kill();
        in_order
    }
}

fn root_credentials(cluster: &[u8]) -> Credentials {
    // Argon2 would take longer than most runs, so a constant stands for the stretched secret.
    let secret = Secret::new(sign::SECRET_KEY);
    let root = RootKey::new(cluster, sign::ACCESS_KEY, &secret, &[3; 32]);
    Credentials::single(sign::ACCESS_KEY, secret).with_root_keys(RootKeys(vec![root]))
}
