//! Runs a node: builds the state that its cores share, starts one executor thread per core, and shuts down in order.
//!
//! 1. [`prepare()`] checks the machine, acquires the ports and keys, and returns a [`Startup`].
//! 2. [`run`] opens the metadata store and the drives, and assembles the [`NodeContext`].
//! 3. Each core runs [`core::run`] until the node has shut down.

pub mod core;
pub mod drives;
mod jobs;
mod prepare;
pub mod signals;
mod stats;

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use engine::crypto::KeyRing;
use engine::drives::NodeDrives;
use engine::io::run_executors;
use engine::rate::RateLimiter;
use engine::segment::Sizes;
use engine::shard;
use parking_lot::Mutex;
use raft::state::kv::Kv;
use raft::state::record::{MemberRecord, SigningRecord};
use raft::{GroupConfig, MetadataInit, NodeInit, OnFatal};
use s3::auth::secrets::RootKeys;
use s3::auth::sigv4::keys::Credentials;
use s3::service::Service;
use s3::{Balancer, Inbox};

pub use self::prepare::{Startup, begin, prepare};
use crate::admin::Admin;
use crate::admin::gateway::Queue;
use crate::changes::destination::Connector;
use crate::cluster::LocalNode;
use crate::cluster::discovery::ClusterSecret;
use crate::cluster::peer_pool::Handover;
use crate::config::{Config, MAX_REPAIR_RATE, REPAIR_RATE_PER_CORE};
use crate::data_dir::drives::{DriveSource, FaultCountsKeeper};
use crate::data_dir::{Addresses, DataDir, LOG_DIR};
use crate::error::{Error, Result};
use crate::fatal;
use crate::health::{NodeHealth, Stage};
use crate::identity::{self, NodeRecord};
pub use crate::jobs::access_keys::FetchIssuerKeys;
use crate::latch::{self, Latch, Opener};
use crate::recovery::phase::Phase;
use crate::recovery::store;
use crate::telemetry::access_log::Logger;
use crate::telemetry::stats::StatsRegistry;
use crate::telemetry::trace::Tracer;
use crate::tls::FileTls;

/// A callback that runs once, when the node serves on all of its ports.
pub type Ready = Box<dyn FnOnce(&Addresses) + Send>;

/// Everything that a node is built from, except its metadata store and its drives.
pub struct Plan {
    /// The options. The path of the data directory is absolute.
    pub config: Config,
    /// This node's identity and keys, as presented on the cluster port.
    pub identity: LocalNode,
    /// The master keys: the current one, then the next one.
    pub keys: Arc<KeyRing>,
    /// How much of the machine each core may use.
    pub sizing: Sizing,
    /// The node's addresses, credentials and TLS settings.
    pub ports: Ports,
    /// The admin port, and the clients of other servers.
    pub outside: Outside,
    /// The node's metrics, health and access log.
    pub telemetry: Telemetry,
    /// The settings that depend on the command that runs the node.
    pub launch: Launch,
    /// Opens when the node should shut down.
    pub shutdown: Latch,
}

/// How much of the machine each core may use.
pub struct Sizing {
    /// Maximum number of S3 connections per core.
    pub connections_per_core: usize,
    /// The number of segment files that all drives together keep open.
    pub open_segments: usize,
    /// The sizes of the segment files, which hold the object data.
    pub segments: Sizes,
    /// The sizes of each core's buffers and caches.
    pub core_memory: engine::budget::CoreMemory,
}

/// A node's addresses, credentials and TLS settings.
pub struct Ports {
    /// The listening addresses, with the ports that the system chose.
    pub addresses: Addresses,
    /// The credentials that may sign requests; `None` only if the S3 port is off.
    pub credentials: Option<Credentials>,
    /// TLS of the S3 port, if it is on.
    pub s3_tls: Option<Arc<FileTls>>,
    /// TLS of the website port, if it is on.
    pub website_tls: Option<Arc<FileTls>>,
}

impl Ports {
    /// Returns the keys of the root credentials, the current one first. A node that does not serve S3 has none.
    fn root_keys(&self) -> RootKeys {
        match &self.credentials {
            Some(credentials) => credentials.snapshot().table.root_keys().clone(),
            None => RootKeys::default(),
        }
    }
}

/// The parts of a node that use other runtimes and libraries. The simulator replaces them.
pub struct Outside {
    /// The admin port, if the node has one.
    pub admin_port: Option<Arc<dyn AdminPort>>,
    /// Creates the clients that call the targets of notifications and replication.
    pub connector: Arc<dyn Connector>,
    /// Fetches the keys of OpenID Connect issuers.
    pub fetch_issuer_keys: FetchIssuerKeys,
}

/// Passes the requests that arrive at the admin port to the cores.
pub trait AdminPort: Send + Sync {
    /// Makes the calling core run the admin operations from now on.
    fn serve_calls(&self, admin: Admin, region: &str, has_wrong_credential: Arc<AtomicBool>);

    /// Makes the calling core serve a share of the S3 requests that the console and replication send, from now on.
    fn serve_s3(&self, service: Rc<Service>);
}

/// A node's metrics, health and access log.
pub struct Telemetry {
    /// The registry in which cores publish their statistics.
    pub registry: Arc<StatsRegistry>,
    /// Decides whether the node is ready.
    pub health: Arc<NodeHealth>,
    /// The access log, unless it is off.
    pub access_log: Option<Logger>,
}

/// The settings in which `serve`, `quickstart` and the simulator differ.
pub struct Launch {
    /// The secret with which new nodes obtain a join token.
    pub cluster_secret: Option<ClusterSecret>,
    /// The Kubernetes claims of this node's volumes. If the node has been removed from the cluster, its error lists
    /// them.
    pub volume_claims: Vec<String>,
    /// The value of `--zone`. It takes effect only when the node joins. If it differs later, the node reports a
    /// warning.
    pub zone: Option<String>,
    /// Buckets to create unless they exist.
    pub buckets: Vec<String>,
    /// Default CORS rules to store before the node serves.
    pub default_cors: Option<raft::state::record::Cors>,
    /// Work that must be done before the node serves.
    pub set_up: Option<SetUp>,
    /// Whether to turn MinIO compatibility on before the node serves.
    pub enables_minio_compat: bool,
    /// Whether the S3 port stays closed until the node serves, even if it has health checks.
    pub opens_s3_late: bool,
    /// Called once, when the node serves on all of its ports.
    ready: Mutex<Option<Ready>>,
}

/// The signals between a node and the thread that sets the node up with admin operations, before the node serves.
#[derive(Clone)]
pub struct SetUp {
    /// The node opens this latch once it can commit commands.
    pub may_begin: Latch,
    /// The thread opens this latch once the node may serve. If the set-up fails, the thread exits the process instead.
    pub done: Latch,
    /// The number of changes that the thread could not make. The thread sets it only if there are any.
    pub skipped_changes: Arc<std::sync::OnceLock<u64>>,
}

impl Launch {
    /// Returns the default settings: no cluster secret, no set-up, and no buckets to create.
    pub fn new(ready: Ready) -> Launch {
        Launch {
            cluster_secret: None,
            volume_claims: Vec::new(),
            zone: None,
            buckets: Vec::new(),
            default_cors: None,
            set_up: None,
            enables_minio_compat: false,
            opens_s3_late: false,
            ready: Mutex::new(Some(ready)),
        }
    }

    fn take_ready(&self) -> Option<Ready> {
        self.ready.lock().take()
    }
}

/// Builds the member record that a node reports to the other members.
pub fn member_record(record: &NodeRecord, addresses: &Addresses, cores: usize) -> MemberRecord {
    MemberRecord {
        node_id: record.node_id().0.into(),
        name: record.node_name.clone(),
        address: record.advertised(addresses.listen),
        host: record.host.clone(),
        zone: record.zone.clone(),
        capacity_bytes: record.capacity_bytes,
        cores: cores as u32,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ..MemberRecord::default()
    }
}

fn provenance(record: &NodeRecord) -> raft::Provenance {
    let without_members = NodeRecord {
        members: Default::default(),
        ..record.clone()
    };
    raft::Provenance {
        cluster: record.cluster.clone(),
        cluster_name: record.cluster_name.clone(),
        timeline: record.timeline,
        node: prost::Message::encode_to_vec(&without_members),
    }
}

/// The state that all cores of a node share.
pub struct NodeContext {
    /// The node's options and resources.
    pub plan: Plan,
    /// The number of cores.
    pub cores: usize,
    /// The drives, and the disk of the data directory.
    pub drives: Arc<NodeDrives>,
    /// Finds drives while the node runs.
    pub drive_source: Arc<dyn DriveSource>,
    /// When the process started, milliseconds since 1970. No id of this incarnation is older.
    pub started_ms: u64,
    /// Opens once this node has joined the Raft group and applied its log, or once a shutdown has cancelled the
    /// startup.
    pub group_started: Latch,
    /// Opens once the buckets and the settings that [`Launch`] lists have been committed.
    pub initial_state_stored: Latch,
    /// Set before `group_started` opens if a shutdown was requested first.
    pub start_cancelled: Arc<AtomicBool>,
    /// Set while the cluster's root credential is not among those that this node accepts.
    pub has_wrong_credential: Arc<AtomicBool>,
    /// Throttles the addresses that send wrong credentials to the S3 port.
    pub throttle: Arc<s3::accept::Throttle>,
    /// The bytes that the uploads in progress on all cores have reserved under their quotas.
    pub upload_ledger: Arc<s3::service::UploadLedger>,
    /// Collects requests for traces.
    pub tracer: Arc<Tracer>,
    /// Carries the changes of IAM users to core 0.
    pub(crate) iam_changes: Queue<s3::iam_users::Request, s3::iam_users::Response>,
    /// Carries the requests of `mc admin` to core 0.
    pub(crate) minio_admin: crate::admin::minio::Queues,
    /// The number of cores that have opened their segments.
    opened: AtomicUsize,
    /// The number of index entries that those cores have found.
    index_entries: AtomicUsize,
    /// The number of cores that are serving.
    serving: AtomicUsize,
    /// The number of cores that have finished their last request.
    pub drained: AtomicUsize,
    /// The number of cores that have closed their segments.
    closed: AtomicUsize,
    /// Limits the bytes that repair writes on all cores.
    pub repair_limiter: Arc<RateLimiter>,
    /// The repair rate while the cluster sets none, bytes per second.
    pub default_repair_rate: u64,
    parts: Vec<Mutex<Option<CoreParts>>>,
}

/// The components of one core, which that core takes when it starts.
pub struct CoreParts {
    /// The core's part of the shard store.
    pub shards: shard::ShardStoreInit,
    /// The core's part of the metadata.
    pub metadata: MetadataInit,
    /// The Raft node, and the opener of `group_started`. Only core 0 has them.
    pub group: Option<(NodeInit, Opener)>,
    /// The core's balancer of S3 connections, and its inbox of connections that other cores pass to it.
    pub balancer: (Balancer, Inbox),
    /// Passes connections of other members between cores.
    pub handover: Handover,
}

impl NodeContext {
    /// Builds the shared state and each core's components on top of the metadata store, before the cores start.
    ///
    /// # Errors
    /// Fails if the store cannot be read, or if a thread cannot be started.
    pub fn assemble<K: Kv>(
        plan: Plan,
        mut group: GroupConfig,
        kv: Arc<K>,
        drive_source: Arc<dyn DriveSource>,
    ) -> Result<Arc<NodeContext>> {
        group.provenance = provenance(&plan.identity.record);
        group.master_keys = plan.keys.clone();
        let cores = group.cores;
        let drives = group.drives.clone();
        drives.set_open_files_limit(plan.sizing.open_segments);
        let (raft_init, metadata) =
            raft::assemble(group, kv).map_err(|error| Error::refused(error.to_string()))?;

        // Only core 0 gets the Raft node, because `take` leaves `None` for the later cores.
        let (opener, group_started) = latch::latch();
        let mut group = Some((raft_init, opener));
        let parts = shard::mesh_inits(cores)
            .into_iter()
            .zip(metadata)
            .zip(Balancer::for_cores(cores, plan.sizing.connections_per_core))
            .zip(Handover::for_cores(cores))
            .map(|(((mut shards, metadata), balancer), handover)| {
                shards.memory = plan.sizing.core_memory;
                Mutex::new(Some(CoreParts {
                    shards,
                    metadata,
                    group: group.take(),
                    balancer,
                    handover,
                }))
            })
            .collect();

        let default_rate = MAX_REPAIR_RATE.min(REPAIR_RATE_PER_CORE * cores as u64);
        let default_repair_rate = plan.config.repair_rate.unwrap_or(default_rate);
        plan.telemetry.health.set_stage(Stage::OpeningSegments);
        Ok(Arc::new(NodeContext {
            plan,
            cores,
            drives,
            drive_source,
            started_ms: engine::io::unix_ms(),
            group_started,
            initial_state_stored: Latch::closed(),
            start_cancelled: Arc::default(),
            has_wrong_credential: Arc::default(),
            throttle: Arc::default(),
            upload_ledger: Arc::default(),
            tracer: Arc::default(),
            iam_changes: Default::default(),
            minio_admin: Default::default(),
            opened: AtomicUsize::new(0),
            index_entries: AtomicUsize::new(0),
            serving: AtomicUsize::new(0),
            drained: AtomicUsize::new(0),
            closed: AtomicUsize::new(0),
            repair_limiter: Arc::new(RateLimiter::new(default_repair_rate)),
            default_repair_rate,
            parts,
        }))
    }

    /// Takes a core's components; `None` if they have already been taken.
    pub fn take_parts(&self, core: usize) -> Option<CoreParts> {
        self.parts[core].lock().take()
    }

    /// Records that a core has opened its segments, and found `entries` index entries.
    pub fn core_opened(&self, entries: usize) {
        self.index_entries.fetch_add(entries, Ordering::AcqRel);
        self.opened.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the number of index entries on all cores; `None` until all have opened their segments.
    pub fn blobs_found(&self) -> Option<usize> {
        let all_opened = self.opened.load(Ordering::Acquire) == self.cores;
        all_opened.then(|| self.index_entries.load(Ordering::Acquire))
    }

    /// Records that a core is serving. The last core marks the node ready.
    pub fn core_ready(&self) {
        if self.serving.fetch_add(1, Ordering::AcqRel) + 1 < self.cores {
            return;
        }

        self.plan.telemetry.health.set_stage(Stage::Serving);
        if let Some(ready) = self.plan.launch.take_ready() {
            ready(&self.plan.ports.addresses);
        }
    }
}

/// Returns the handler of fatal metadata errors, which logs the error and exits the process.
pub fn on_fatal() -> OnFatal {
    Arc::new(|why: &str| fatal::exit(&Error::failed(why)))
}

/// Starts a thread that terminates the process if a hung drive keeps it from exiting. That can happen even after all
/// cores have closed their files, because an executor waits for its writes in flight.
///
/// Each core must send one message on the returned channel when it has closed its files.
fn watch_exit(cores: usize, drives: Arc<NodeDrives>) -> Result<flume::Sender<()>> {
    let (closed, messages) = flume::bounded(cores);
    let spawned = engine::io::spawn_thread("exit-watch", move || {
        if messages.iter().take(cores).count() == cores {
            exit_after_delay(&drives);
        }
    });
    spawned.map_err(|error| {
        Error::refused(format!(
            "cannot start a thread ({error}): check `ulimit -u`"
        ))
    })?;
    Ok(closed)
}

/// Gives the executors time to exit normally. If the process is still running after that time, terminates it with an
/// error.
fn exit_after_delay(drives: &NodeDrives) {
    let hung = drives.all().find(|drive| drive.disk.is_hung());
    let (delay, drive) = match hung {
        Some(drive) => (
            core::CLOSE_CHECK_INTERVAL,
            drive.disk.path().display().to_string(),
        ),
        None => (core::CLOSE_TIMEOUT, "a drive".to_owned()),
    };

    std::thread::park_timeout(delay);
    fatal::exit(&Error::failed(format!(
        "cannot close {drive}, because it does not respond: check dmesg"
    )));
}

/// Runs a node until it has shut down.
pub fn run(startup: Startup) -> Result<()> {
    let remedy = startup.plan.identity.record.remedy();
    open_and_serve(startup).map_err(|error| remedy.advise(error))
}

fn open_and_serve(startup: Startup) -> Result<()> {
    let Startup {
        data,
        port_claims: _port_claims,
        cores,
        memory,
        log_writer,
        admin_tls: _,
        mut plan,
    } = startup;
    tracing::info!(
        "using {} MiB of memory for buffers and caches",
        memory.total >> 20
    );

    let data = Arc::new(data);
    let store::OpenStore {
        kv,
        phase,
        drive_check,
    } = store::open(&data, &plan.identity.record, &plan.config, memory.store)?;
    reload_identity(&data, &mut plan.identity)?;

    let drives::OpenDrives {
        shared: drives,
        records,
        source,
    } = drives::open(&data, &plan, cores, &kv.snapshot(), &drive_check)?;
    drives.set_index_allowance(memory.index_allowance);
    let _fault_counts = FaultCountsKeeper::start(data.path(), drives.clone())?;

    let cores = usize::from(cores);
    let number = plan.identity.record.number().into();
    let (signing, legacy_signing) = signing_records(&plan).unzip();
    let member = MemberRecord {
        public_key: plan.identity.public_key.clone(),
        signing,
        drives: records,
        ..member_record(&plan.identity.record, &plan.ports.addresses, cores)
    };
    // Check the member's number too. An interrupted `init` can leave a directory in the founding phase, and `join` may
    // later use that directory for another member, which must not found a Raft group.
    let founds = number == 1 && phase == Phase::Founding;

    // Give the Raft log its own I/O threads, so that it does not queue behind the segments in the data directory.
    let _log_threads = engine::io::isolate(&data.path().join(LOG_DIR));
    let group = GroupConfig::new(
        number,
        data.path().join(LOG_DIR),
        drives.system.clone(),
        cores,
        on_fatal(),
    );
    let keys = plan.identity.cluster_tls.clone();
    let group = GroupConfig {
        row_cache_bytes: memory.row_cache,
        cold_readers: memory.cold_readers,
        member,
        legacy_signing,
        founds,
        resyncs: phase == Phase::Resyncing,
        drives,
        on_lost: store::on_lost(&data, move || keys.identity().record.clone()),
        generation: store::generation_guard(&data),
        ..group
    };
    let shared = NodeContext::assemble(plan, group, kv, source)?;

    let drives = shared.drives.clone();
    let closed = watch_exit(cores, drives.clone())?;
    let executors = run_executors(cores, move |core| {
        let shared = shared.clone();
        let closed = closed.clone();
        async move {
            core::run(core, shared).await;
            let _ = closed.send(());
        }
    });
    let executors = executors.map_err(|error| {
        Error::refused(format!(
            "cannot start the cores ({error}): check the limits on threads (`ulimit -u`, \
             TasksMax=) and locked memory (`ulimit -l`)"
        ))
    })?;

    executors
        .join()
        .map_err(|error| Error::failed(format!("a core failed: {error}")))?;
    if let Some(writer) = log_writer {
        writer.finish();
    }
    check_rescued(&drives)
}

/// Returns the records by which this node reports its root credential and its region to the cluster. The first has the
/// stretched fingerprint of the credential, and the second has the legacy fingerprint. Returns `None` if the node does
/// not serve S3.
fn signing_records(plan: &Plan) -> Option<(SigningRecord, SigningRecord)> {
    let root_keys = plan.ports.root_keys();
    let root = root_keys.0.first()?;
    let record = |credential, is_stretched| SigningRecord {
        credential,
        region: plan.config.settings.region.clone(),
        is_stretched,
    };

    Some((
        record(root.fingerprint(), true),
        record(root.legacy_fingerprint(), false),
    ))
}

/// Opening the store may have restored the metadata from another timeline, and stored a new identity. If so, replaces
/// `local` with that identity.
fn reload_identity(data: &DataDir, local: &mut LocalNode) -> Result<()> {
    let stored = identity::load(data.path())?;
    if stored.record.timeline != local.record.timeline {
        local.record = stored.record.clone();
        local.cluster_tls.update(|_| Ok(stored.clone()))?;
    }
    Ok(())
}

/// Fails if a drive still has records that exist only in a deleted log segment, and would be lost if the process exited
/// now.
fn check_rescued(drives: &NodeDrives) -> Result<()> {
    match drives
        .all()
        .find(|drive| drive.disk.is_rescuing() && !drive.is_gone())
    {
        Some(drive) => Err(Error::failed(format!(
            "cannot copy the records of a removed log segment of {}: put the file back if you can, or \
             the node will report its shards as lost when it restarts",
            drive.disk.path().display()
        ))),
        None => Ok(()),
    }
}
