//! The main task of each core: opens its segments, metadata and ports, starts the background jobs, serves until
//! shutdown, and then drains. Core 0 also runs the Raft node, the cluster port and the admin operations.

use std::cell::{LazyCell, RefCell};
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use engine::ids::DataId;
use engine::io::{self, Listener, sleep, spawn, spawn_urgent, timeout};
use engine::segment::Config;
use engine::shard::{ByteStore, ClusterView, LocalDrive};
use futures_lite::future;
use raft::state::command::{CommandKind, CreateBucket, Outcome};
use raft::state::record::{Bytes16, ReleasedBlob};
use raft::{Metadata, NodeInit, RESTORE_ADVICE};
use s3::service::{RequestRecord, Service, ServiceConfig};
use s3::{Balancer, Inbox};

use super::stats;
use crate::admin::{self, Admin};
use crate::cluster::peer_pool::PeerPool;
use crate::cluster::server::Server;
use crate::data_dir::{LOG_DIR, METADATA_DIR, phase};
use crate::error::Error;
use crate::fatal;
use crate::health::{NodeMonitor, NodeSetup, Stage};
use crate::jobs::access_keys::{IssuerKeys, KeySecrets, Roots};
use crate::jobs::backup::Backup;
use crate::jobs::drives::DriveKeeper;
use crate::jobs::identity::IdentityUpkeep;
use crate::jobs::inventory::Inventory;
use crate::jobs::key_rotation::KeyRotation;
use crate::jobs::lifecycle::Lifecycle;
use crate::jobs::orphan_gc::OrphanGc;
use crate::jobs::repair::Repair;
use crate::jobs::scrub::Scrub;
use crate::jobs::survey::{Assessor, Survey};
use crate::jobs::topology::Upkeep;
use crate::jobs::usage::BucketUsage;
use crate::jobs::verify::Verify;
use crate::jobs::{self, Context};
use crate::latch::Latch;
use crate::limits::REPORT_INTERVAL;
use crate::node::{NodeContext, Plan};

/// How long in-flight requests may take to finish once shutdown has begun.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between checks of whether the other cores are done.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// Delay between attempts to create an initial bucket.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long closing the segments and the log may take. Only a disk that hangs takes longer.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between checks for a hung disk while closing. If the disk hangs, the process exits immediately.
pub(super) const CLOSE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Runs a core from start-up to shutdown.
pub async fn run(core: usize, shared: Arc<NodeContext>) {
    let Some(parts) = shared.take_parts(core) else {
        return;
    };
    if core == 0 {
        shared.drives.start_monitors();
    }
    let bytes = ByteStore::open(parts.bytes, shared.drives.clone(), |config| Config {
        sizes: shared.plan.sizing.segments,
        ..config
    });
    let bytes = bytes.await.unwrap_or_else(|error| {
        fatal::exit(&Error::refused(format!(
            "cannot open the segments: {error}"
        )))
    });
    if core == 0 {
        bytes
            .drives()
            .for_each(|drive| drop(spawn(drive.run_trials())));
    }
    bytes
        .homes()
        .for_each(|home| stats::log_damage(home.segments()));
    shared.core_opened(
        bytes
            .homes()
            .map(|home| home.segments().stats().index_entries)
            .sum(),
    );
    let metadata = parts.metadata.start(&bytes);
    let peer_pool = PeerPool::start(
        &shared.plan.identity,
        parts.handover,
        &bytes,
        metadata.nonce(),
    );
    let pool = peer_pool.clone();
    let limiter = shared.repair_limiter.clone();
    let default_rate = shared.default_repair_rate;
    metadata.watch_members(move |members, settings| {
        pool.update_members(members, settings);
        if core == 0 {
            limiter.set_rate(if settings.repair_rate > 0 {
                settings.repair_rate
            } else {
                default_rate
            });
        }
    });
    let cluster = peer_pool.cluster.clone();
    let registry = shared.plan.telemetry.registry.clone();
    let context = Context {
        metadata: metadata.clone(),
        bytes: bytes.clone(),
        cluster,
        registry,
    };
    let service = LazyCell::new(|| {
        open_s3(
            core,
            &shared,
            &metadata,
            &peer_pool.cluster,
            &bytes,
            parts.balancer,
        )
    });
    // Without health checks, a closed port is the best signal to a load balancer that the node is not ready.
    if shared.plan.config.settings.health.is_some() {
        LazyCell::force(&service);
    }
    let mut group = None;
    if let Some((init, opener)) = parts.group {
        match start_raft(init, &shared, &context, &peer_pool).await {
            Ok(node) => group = Some(node),
            Err(error) => fatal::exit(&Error::refused(format!(
                "cannot open the metadata: {error}"
            ))),
        }
        drop(opener);
    }
    shared.group_started.wait().await;
    if shared.start_cancelled.load(Ordering::Acquire) {
        return close(&shared, &bytes, group).await;
    }
    bytes.set_incarnation(metadata.incarnation());
    start_jobs(&shared, &context);
    for name in shared
        .plan
        .launch
        .buckets
        .iter()
        .filter(|_| group.is_some())
    {
        create_bucket(&metadata, name.clone(), &shared.plan.shutdown).await;
    }
    service
        .iter()
        .for_each(|service| service.set_starting(false));
    spawn(stats::publish_every(
        REPORT_INTERVAL,
        core,
        shared.clone(),
        stats::Sources {
            service: service.clone(),
            bytes: bytes.clone(),
            metadata: metadata.clone(),

            peer_pool: peer_pool.clone(),
        },
    ));
    shared.core_ready();
    shared.plan.shutdown.wait().await;
    if core == 0 {
        tracing::info!("shutting down");
        shared.plan.telemetry.health.set_stage(Stage::ShuttingDown);
    }
    let resignation = group
        .clone()
        .map(|group| spawn(async move { group.resign().await }));
    if let Some(service) = &*service {
        service.drain(DRAIN_TIMEOUT).await;
    }
    if let Some(resignation) = resignation {
        resignation.await;
    }
    close(&shared, &bytes, group).await;
}

/// Closes a core's segments and, on core 0, the Raft node, once all cores have finished their requests.
async fn close(shared: &NodeContext, bytes: &ByteStore, group: Option<raft::Node>) {
    shared.drained.fetch_add(1, Ordering::AcqRel);
    // Other cores may still need this core's segments, and core 0's Raft log.
    while shared.drained.load(Ordering::Acquire) < shared.cores {
        sleep(CHECK_INTERVAL).await;
    }
    let closed = async {
        if !bytes.close().await {
            tracing::error!("cannot close a drive, because it does not respond: check dmesg");
        }
        if let Some(group) = group
            && let Err(error) = group.stop().await
        {
            fatal::exit(&Error::failed(format!(
                "cannot close the metadata: {error}"
            )));
        }
    };
    let mut closed = pin!(closed);
    let deadline = io::now() + CLOSE_TIMEOUT;
    while timeout(CLOSE_CHECK_INTERVAL, &mut closed).await.is_err() {
        if io::now() > deadline || shared.drives.system.is_hung() {
            fatal::exit(&Error::failed(
                "cannot close the data directory, because the disk does not respond: check dmesg",
            ));
        }
    }
}

/// Starts the jobs that need no Raft node. Those that run once per node go to the last core, since core 0 runs Raft.
fn start_jobs(shared: &NodeContext, context: &Context) {
    let registry = &context.registry;
    let bytes = context.bytes.clone();
    context.metadata.start_reclaim(Box::new(move |records| {
        Box::pin(reclaim(bytes.clone(), records))
    }));
    jobs::start(
        registry,
        Repair::new(
            context.clone(),
            shared.plan.keys.clone(),
            shared.repair_limiter.clone(),
        ),
    );
    if context.bytes.core() + 1 == shared.cores {
        jobs::start(registry, Inventory::new(context.clone()));
        jobs::start(registry, OrphanGc::new(context.clone()));
        jobs::start(registry, Verify::new(context.clone()));
        jobs::start(registry, Scrub::new(context.clone()));
    }
}

/// Starts the Raft node and joins the group, then starts the health check and the jobs of core 0. The cluster port opens
/// before the join, which may need other members to reach this node.
async fn start_raft(
    init: NodeInit,
    shared: &Arc<NodeContext>,
    context: &Context,
    peer_pool: &Rc<PeerPool>,
) -> raft::Result<raft::Node> {
    let metadata = &context.metadata;
    let assessor = Assessor::new(context.metadata.clone());
    let starting = init.open(check_no_blobs(shared), peer_pool.peers()).await?;
    peer_pool.set_raft_handler(starting.rpc_handler());
    let plan = &shared.plan;
    let ca = Rc::<RefCell<_>>::default();
    let roots = Roots {
        credentials: plan.ports.credentials.clone(),
        cluster: plan.identity.record.cluster.clone(),
        group: starting.node(),
    };
    let drive_keeper = DriveKeeper::new(
        context.clone(),
        shared.drive_source.clone(),
        plan.sizing.segments,
    );
    let admin = Admin {
        record: plan.identity.record.clone(),
        metadata: metadata.clone(),
        group: starting.node(),
        peers: peer_pool.clone(),
        start: admin::StartGate {
            finished: shared.group_started.clone(),
            cancelled: shared.start_cancelled.clone(),
        },
        secrets: admin::Secrets {
            master_keys: plan.keys.clone(),
            roots: roots.clone(),
            cluster_keys: plan.identity.cluster_tls.clone(),
            ca: ca.clone(),
        },
        monitoring: admin::Monitoring {
            stats: plan.telemetry.registry.clone(),
            health: plan.telemetry.health.clone(),
            tracer: shared.tracer.clone(),
            last_contacts: Rc::default(),
        },
        repair: admin::RepairControls {
            assessor: assessor.clone(),
            limiter: shared.repair_limiter.clone(),
        },
        drive_keeper: drive_keeper.clone(),
        backups: Rc::default(),
    };
    spawn(admin.clone().monitor_cluster());
    plan.ports.gateway.serve_calls(
        admin.clone(),
        &plan.config.settings.region,
        shared.has_wrong_credential.clone(),
    );
    let record = plan.identity.record.clone();
    let keys = plan.identity.cluster_tls.clone();
    let server = Server {
        record,
        cores: plan.telemetry.registry.cores.count(),
        keys: keys.clone(),
        secret: plan.launch.cluster_secret.clone(),
        handler: admin,
    };
    spawn_urgent(server.run(bind("the cluster port", plan.ports.addresses.listen)));
    let node = starting.node();
    metadata.set_read_index_source(&node);
    let mut health = NodeMonitor::new(
        monitor_setup(shared),
        node.clone(),
        metadata.clone(),
        peer_pool.clone(),
    );
    let cancelled = async {
        shared.plan.shutdown.wait().await;
        tracing::info!("shutting down before the start is complete");
        shared.start_cancelled.store(true, Ordering::Release);
        Ok(node.clone())
    };
    future::or(starting.join(), future::or(cancelled, health.run())).await?;
    if shared.start_cancelled.load(Ordering::Acquire) {
        return Ok(node);
    }
    let completed = phase::complete_start(&plan.config.data_dir).await;
    completed.map_err(|error| raft::Error::Refused(error.to_string()))?;
    peer_pool.set_started();
    health.check().await;
    spawn(async move { health.run::<()>().await });
    jobs::start(
        &plan.telemetry.registry,
        Survey::new(context.clone(), assessor),
    );
    jobs::start(&plan.telemetry.registry, drive_keeper);
    start_group_jobs(plan, context, roots);
    let group = node.clone();
    let dialler = peer_pool.dialler();
    jobs::start(
        &plan.telemetry.registry,
        IdentityUpkeep {
            context: context.clone(),
            group,
            keys,
            dialler,
            seen: ca,
        },
    );
    Ok(node)
}

/// Gathers what the node monitor needs to know about this node.
fn monitor_setup(shared: &NodeContext) -> NodeSetup {
    let plan = &shared.plan;
    NodeSetup {
        serves_s3: plan.ports.credentials.is_some(),
        credentials: plan.identity.credentials.clone(),
        region: plan.config.settings.region.clone(),
        master_keys: plan.keys.clone(),
        system_disk: shared.drives.system.clone(),
        drive_source: shared.drive_source.clone(),
        health: plan.telemetry.health.clone(),
        registry: plan.telemetry.registry.clone(),
        has_wrong_credential: shared.has_wrong_credential.clone(),
    }
}

/// Starts the jobs of core 0 that need only the Raft node.
fn start_group_jobs(plan: &Plan, context: &Context, roots: Roots) {
    let Context {
        metadata, registry, ..
    } = context;
    let node = roots.group.clone();
    jobs::start(registry, Upkeep::new(context.clone(), node.clone()));
    jobs::start(
        registry,
        KeyRotation::new(context.clone(), node.clone(), plan.keys.clone()),
    );
    jobs::start(registry, Lifecycle::new(metadata.clone(), node.clone()));
    jobs::start(registry, BucketUsage::new(context.clone(), node.clone()));
    jobs::start(registry, KeySecrets::new(metadata.clone(), roots));
    jobs::start(registry, IssuerKeys::new(metadata.clone(), node.clone()));
    if plan.launch.keeps_backups {
        jobs::start(
            registry,
            Backup::new(context.clone(), node, plan.identity.record.clone()),
        );
    }
}

/// Refuses to found a Raft group if the cores hold blobs. The node has then lost its log and metadata store, and
/// garbage collection would delete all of the blobs as orphans.
async fn check_no_blobs(shared: &NodeContext) -> raft::Result<()> {
    loop {
        match shared.blobs_found() {
            Some(0) => return Ok(()),
            Some(entries) => {
                return Err(raft::Error::Refused(format!(
                    "the cores hold {entries} blobs, but the log and the metadata store are missing (directories {LOG_DIR} and \
                     {METADATA_DIR}): {RESTORE_ADVICE}"
                )));
            }
            None => sleep(CHECK_INTERVAL).await,
        }
    }
}

fn bind(purpose: &str, address: SocketAddr) -> Listener {
    match Listener::bind(address) {
        Ok(listener) => listener,
        Err(error) => fatal::exit(&Error::refused(format!(
            "cannot listen on {address} for {purpose}: {error}"
        ))),
    }
}

/// Binds this core's S3 ports. The service refuses requests until `set_starting(false)` is called.
fn open_s3(
    core: usize,
    shared: &Arc<NodeContext>,
    metadata: &Metadata,
    cluster: &ClusterView,
    bytes: &ByteStore,
    (balancer, inbox): (Balancer, Inbox),
) -> Option<Rc<Service>> {
    let plan = &shared.plan;
    let credentials = plan.ports.credentials.clone()?;
    let listeners: Vec<_> = plan
        .ports
        .addresses
        .s3
        .iter()
        .map(|address| bind("S3", *address))
        .collect();
    let tls = plan.ports.s3_tls.clone();
    let logger = plan.telemetry.access_log.clone();
    let health = plan.telemetry.health.clone();
    let tracer = shared.tracer.clone();
    let log = move |request: &RequestRecord<'_>| {
        stats::log_request(logger.as_ref(), request);
        tracer.record(request);
    };
    let config = ServiceConfig {
        settings: plan.config.settings.clone(),
        core,
        started_ms: shared.started_ms,
        balancer,
        credentials,
        auth_failures: shared.auth_failures.clone(),
        keys: plan.keys.clone(),
        tls: Box::new(move || tls.as_ref().map(|tls| tls.current())),
        log: Box::new(log),
        ready: Box::new(move || health.is_ready()),
        has_wrong_credential: shared.has_wrong_credential.clone(),
        is_traced: shared.tracer.is_active.clone(),
    };
    let service = Service::new(config, metadata.clone(), bytes.clone(), cluster.clone());
    service.set_starting(true);
    s3::serve(&service, listeners, inbox);
    plan.ports.gateway.serve_s3(service.clone());
    Some(service)
}

/// Deletes released shards, which no record refers to any more, and returns their ids. Those on a faulty drive are left to
/// its next inventory, so that they do not hold up the other drives.
async fn reclaim(bytes: ByteStore, blobs: Vec<ReleasedBlob>) -> Vec<Bytes16> {
    let start = |drive: LocalDrive| {
        let here = blobs
            .iter()
            .filter(|blob| blob.drives().any(|it| it == drive.id()));
        let shards: Vec<_> = here
            .map(|blob| (blob.partition as u16, DataId(blob.data_id.to_bytes())))
            .collect();
        spawn(async move {
            let deleted = drive.delete_all(shards).await;
            if let Err(error) = &deleted {
                tracing::warn!(drive = %drive.id(), %error, "cannot delete released shards");
            }
            let is_faulty =
                deleted.is_err() && (drive.disk().fault().is_some() || drive.shared().is_gone());
            if is_faulty {
                drive.disk().note_orphans();
            }
            deleted.is_ok() || is_faulty
        })
    };
    let mut all_gone = true;
    for task in bytes
        .drives()
        .filter(|drive| !drive.shared().is_gone())
        .map(start)
        .collect::<Vec<_>>()
    {
        all_gone &= task.await == Some(true);
    }
    blobs
        .iter()
        .filter(|_| all_gone)
        .map(|blob| blob.data_id)
        .collect()
}

/// Creates a bucket unless it exists. Retries until it succeeds or the node shuts down, since the disk may be slow.
async fn create_bucket(metadata: &Metadata, name: String, shutdown: &Latch) {
    loop {
        let create = CreateBucket {
            name: name.clone(),
            owner: s3::OWNER_ID.to_owned(),
            ..CreateBucket::default()
        };
        match metadata.commit(CommandKind::CreateBucket(create)).await {
            Ok(Outcome::Done | Outcome::BucketAlreadyExists { .. }) => return,
            Err(
                raft::Error::Unavailable(_)
                | raft::Error::OutcomeUnknown
                | raft::Error::OutcomeLost,
            ) => {
                engine::reach!("first-bucket-tried-again");
                if timeout(RETRY_DELAY, shutdown.wait()).await.is_ok() {
                    return;
                }
            }
            Ok(other) => fatal::exit(&Error::failed(format!(
                "cannot create bucket {name}: {other:?}"
            ))),
            Err(error) => fatal::exit(&Error::failed(format!(
                "cannot create bucket {name}: {error}"
            ))),
        }
    }
}
