//! The main task of each core: opens its segments, metadata and ports, starts the background jobs, serves until
//! shutdown, and then drains. Core 0 also runs the Raft node, the cluster port and the admin port.

use std::cell::{Cell, LazyCell};
use std::net::SocketAddr;
use std::path::Path;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use engine::blob::rebuild::RateLimiter;
use engine::ids::DataId;
use engine::io::{self, DiskFault, Listener, sleep, spawn, timeout};
use engine::segment::{Config, Files};
use engine::shard::{ByteStore, ClusterView, Home};
use futures_lite::future;
use raft::state::command::{CommandKind, CreateBucket, Outcome};
use raft::state::record::ReleasedBlob;
use raft::{Metadata, NodeInit, RESTORE_ADVICE};
use s3::service::{Service, ServiceConfig};
use s3::{Balancer, Inbox};

use super::health::HealthCheck;
use super::stats;
use crate::admin::Admin;
use crate::admin::http::serve_admin;
use crate::cluster::peer_pool::PeerPool;
use crate::cluster::server::Server;
use crate::data_dir::{FOUNDING_MARK, LOG_DIR, METADATA_DIR};
use crate::error::Error;
use crate::fatal;
use crate::jobs::key_rotation::KeyRotation;
use crate::jobs::orphan_gc::OrphanGc;
use crate::jobs::repair::Repairer;
use crate::latch::Latch;
use crate::limits::REPORT_INTERVAL;
use crate::node::NodeContext;
use crate::telemetry::metrics::RepairCounts;

/// How long in-flight requests may take to finish once shutdown has begun.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between checks of whether the other cores are done.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// Delay between attempts to create an initial bucket.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long closing the segments and the log may take. Only a disk that hangs takes longer.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between checks for a hung disk while closing. If the disk hangs, the process exits immediately.
const CLOSE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Runs a core from start-up to shutdown.
pub async fn run(core: usize, shared: Arc<NodeContext>) {
    let Some(parts) = shared.take_parts(core) else { return };
    if core == 0 {
        spawn(serve_admin(bind("the admin port", shared.plan.addresses.admin), shared.plan.registry.clone()));
    }
    let config = Config { sizes: shared.plan.sizes, ..Config::new(&shared.disk, core) };
    let home = match Home::open(config).await {
        Ok(home) => home,
        Err(error) => fatal::exit(&Error::refused(format!("cannot open the segments: {error}"))),
    };
    let store = home.segments().clone();
    stats::log_damage(core, &store);
    shared.core_opened(store.stats().index_entries);
    let files = Rc::new(Files::new(&shared.plan.config.data_dir));
    let bytes = ByteStore::start(parts.bytes, home.clone(), files);
    let metadata = parts.metadata.start(&bytes);
    let peer_pool =
        PeerPool::start(&shared.plan.identity, parts.handover, &bytes, &shared.gc_trigger, metadata.nonce());
    if core == 0 {
        shared.disk.start_monitor();
        spawn(peer_pool.cluster.clone().log_disk_faults());
    }
    let pool = peer_pool.clone();
    metadata.watch_members(move |members| pool.update_members(members));
    let service =
        LazyCell::new(|| open_s3(core, &shared, &metadata, &peer_pool.cluster, &bytes, parts.balancer));
    // Without health checks, a closed port is the best signal to a load balancer that the node is not ready.
    if shared.plan.config.settings.health.is_some() {
        LazyCell::force(&service);
    }
    let mut group = None;
    if let Some((init, opener)) = parts.group {
        match start_raft(init, &shared, &metadata, &peer_pool).await {
            Ok(node) => group = Some(node),
            Err(error) => fatal::exit(&Error::refused(format!("cannot open the metadata: {error}"))),
        }
        drop(opener);
    }
    shared.group_started.wait().await;
    if shared.start_cancelled.load(Ordering::Acquire) {
        return close(&shared, &bytes, group).await;
    }
    bytes.set_incarnation(metadata.incarnation());
    metadata.start_reclaim(Box::new(move |records| Box::pin(reclaim(home.clone(), records))));
    let JobProgress { gc_done, repair_counts } = start_jobs(&shared, &metadata, &bytes, &peer_pool.cluster);
    for name in shared.plan.buckets.iter().filter(|_| group.is_some()) {
        create_bucket(&metadata, name.clone(), &shared.plan.shutdown).await;
    }
    service.iter().for_each(|service| service.set_starting(false));
    spawn(stats::publish_every(
        REPORT_INTERVAL,
        core,
        shared.clone(),
        stats::Sources {
            service: service.clone(),
            bytes: bytes.clone(),
            metadata: metadata.clone(),
            store: store.clone(),
            repair_counts,
            peer_pool: peer_pool.clone(),
        },
    ));
    shared.core_ready();
    shared.plan.shutdown.wait().await;
    if core == 0 {
        tracing::info!("shutting down");
        shared.plan.registry.set_waits_for(vec!["its shutdown".to_owned()]);
    }
    let drained = match &*service {
        Some(service) => service.drain(DRAIN_TIMEOUT).await,
        None => true,
    };
    close(&shared, &bytes, group).await;
    if gc_done.get() && drained && !store.may_hold_orphans() {
        shared.clean_cores.fetch_add(1, Ordering::AcqRel);
    }
}

/// Closes a core's segments and, on core 0, the Raft node, once all cores have finished their requests.
async fn close(shared: &NodeContext, bytes: &ByteStore, group: Option<raft::Node>) {
    shared.drained.fetch_add(1, Ordering::AcqRel);
    // Other cores may still need this core's segments, and core 0's Raft log.
    while shared.drained.load(Ordering::Acquire) < shared.cores {
        sleep(CHECK_INTERVAL).await;
    }
    let closed = async {
        bytes.home().close().await;
        if let Some(group) = group
            && let Err(error) = group.stop().await
        {
            fatal::exit(&Error::failed(format!("cannot close the metadata: {error}")));
        }
    };
    let (mut closed, deadline) = (pin!(closed), io::now() + CLOSE_TIMEOUT);
    while timeout(CLOSE_CHECK_INTERVAL, &mut closed).await.is_err() {
        if io::now() > deadline || shared.disk.fault() == Some(DiskFault::Hung) {
            fatal::exit(&Error::failed(
                "cannot close the data directory, because the disk does not respond: check dmesg",
            ));
        }
    }
}

/// The progress of a core's background jobs.
struct JobProgress {
    /// Orphan garbage collection has nothing left to do.
    gc_done: Rc<Cell<bool>>,
    repair_counts: Rc<Cell<RepairCounts>>,
}

/// Starts orphan garbage collection and repair on this core.
fn start_jobs(
    shared: &NodeContext,
    metadata: &Metadata,
    bytes: &ByteStore,
    cluster: &ClusterView,
) -> JobProgress {
    let is_clean = !shared.plan.unclean && bytes.home().segments().report().damaged == 0;
    let progress = JobProgress { gc_done: Rc::new(Cell::new(is_clean)), repair_counts: Rc::default() };
    let gc = OrphanGc {
        metadata: metadata.clone(),
        bytes: bytes.clone(),
        cluster: cluster.clone(),
        trigger: shared.gc_trigger.clone(),
        done: progress.gc_done.clone(),
    };
    spawn(gc.run());
    let repairer = Repairer {
        metadata: metadata.clone(),
        bytes: bytes.clone(),
        cluster: cluster.clone(),
        keys: shared.plan.keys.clone(),
        gc_trigger: shared.gc_trigger.clone(),
        limiter: RateLimiter::new(shared.repair_rate.clone(), shared.cores as u64),
        counts: progress.repair_counts.clone(),
    };
    spawn(repairer.run());
    progress
}

/// Starts the Raft node and joins the group, then starts the health check and key rotation. The cluster port opens
/// before the join, which may need other members to reach this node.
async fn start_raft(
    init: NodeInit,
    shared: &Arc<NodeContext>,
    metadata: &Metadata,
    peer_pool: &Rc<PeerPool>,
) -> raft::Result<raft::Node> {
    let starting = init.open(check_no_blobs(shared), peer_pool.peers()).await?;
    peer_pool.set_raft_handler(starting.rpc_handler());
    let plan = &shared.plan;
    let admin = Admin {
        record: plan.identity.record.clone(),
        stats: plan.registry.clone(),
        metadata: metadata.clone(),
        peers: peer_pool.clone(),
        keys: plan.keys.clone(),
        repair_rate: shared.repair_rate.clone(),
        started: shared.group_started.clone(),
        start_cancelled: shared.start_cancelled.clone(),
    };
    let (record, keys) = (plan.identity.record.clone(), plan.identity.cluster_tls.clone());
    let server = Server { record, cores: plan.registry.cores(), keys, handler: admin };
    spawn(server.run(bind("the cluster port", plan.addresses.listen)));
    let node = starting.node();
    node.serve_reads(metadata);
    let mut health = HealthCheck::new(shared.clone(), node.clone(), metadata.clone(), peer_pool.clone());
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
    let founded = remove_founding_mark(&shared.plan.config.data_dir).await;
    founded
        .map_err(|error| raft::Error::Store(format!("cannot remove the file {FOUNDING_MARK}: {error}")))?;
    peer_pool.set_started();
    health.check().await;
    spawn(async move { health.run::<()>().await });
    let rotation =
        KeyRotation { metadata: metadata.clone(), keys: plan.keys.clone(), registry: plan.registry.clone() };
    spawn(rotation.run(node.clone()));
    Ok(node)
}

async fn remove_founding_mark(data_dir: &Path) -> std::io::Result<()> {
    let mark = data_dir.join(FOUNDING_MARK);
    if !io::file_exists(&mark) {
        return Ok(());
    }
    io::remove_file(&mark).await?;
    io::sync_dir(data_dir).await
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
        Err(error) => {
            fatal::exit(&Error::refused(format!("cannot listen on {address} for {purpose}: {error}")))
        }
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
    let credentials = plan.credentials.clone()?;
    let listeners: Vec<_> = plan.addresses.s3.iter().map(|address| bind("S3", *address)).collect();
    let (tls, logger, registry) = (plan.s3_tls.clone(), plan.logger.clone(), plan.registry.clone());
    let config = ServiceConfig {
        settings: plan.config.settings.clone(),
        core,
        started_ms: shared.started_ms,
        balancer,
        credentials,
        keys: plan.keys.clone(),
        tls: Box::new(move || tls.as_ref().map(|tls| tls.current())),
        log: Box::new(move |request| stats::log_request(logger.as_ref(), request)),
        ready: Box::new(move || registry.waits_for().is_empty()),
        has_wrong_credential: shared.has_wrong_credential.clone(),
    };
    let service = Service::new(config, metadata.clone(), bytes.clone(), cluster.clone());
    service.set_starting(true);
    s3::serve(&service, listeners, inbox);
    Some(service)
}

/// Deletes the data of released blobs, which no record refers to any more; returns the ids of the deleted blobs.
async fn reclaim(home: Home, blobs: Vec<ReleasedBlob>) -> Vec<raft::state::record::Bytes16> {
    let ids: Vec<_> = blobs.iter().map(|blob| DataId(blob.data_id.to_bytes())).collect();
    match home.delete(&ids).await {
        Ok(()) => blobs.iter().map(|blob| blob.data_id).collect(),
        Err(error) => {
            tracing::warn!(%error, "cannot delete released blobs; they stay in the reclaim queue");
            Vec::new()
        }
    }
}

/// Creates a bucket unless it exists. Retries until it succeeds or the node shuts down, since the disk may be slow.
async fn create_bucket(metadata: &Metadata, name: String, shutdown: &Latch) {
    loop {
        let create =
            CreateBucket { name: name.clone(), owner: s3::OWNER_ID.to_owned(), ..CreateBucket::default() };
        match metadata.commit(CommandKind::CreateBucket(create)).await {
            Ok(Outcome::Done | Outcome::BucketAlreadyExists { .. }) => return,
            Err(raft::Error::Unavailable(_) | raft::Error::OutcomeUnknown) => {
                engine::reach!("first-bucket-tried-again");
                if timeout(RETRY_DELAY, shutdown.wait()).await.is_ok() {
                    return;
                }
            }
            Ok(other) => fatal::exit(&Error::failed(format!("cannot create bucket {name}: {other:?}"))),
            Err(error) => fatal::exit(&Error::failed(format!("cannot create bucket {name}: {error}"))),
        }
    }
}
