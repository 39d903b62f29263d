//! One core's life: its segments, its share of the metadata, its ports; then draining.

use std::cell::{Cell, LazyCell};
use std::net::SocketAddr;
use std::path::Path;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use engine::blob::rebuild::Pace;
use engine::ids::DataId;
use engine::io::{self, DiskFault, Listener, sleep, spawn, timeout};
use engine::segment::{Config, Files};
use engine::shard::{ByteStore, Fleet, Home};
use futures_lite::future;
use raft::state::command::{CreateBucket, Kind, Outcome};
use raft::state::record::ReleasedBlob;
use raft::{Metadata, NodeSeed, RESTORE_ADVICE};
use s3::service::{Service, ServiceConfig};
use s3::{Inbox, Spread};

use super::collect;
use super::health::HealthCheck;
use crate::admin::Admin;
use crate::admin::http::serve_admin;
use crate::cluster::peer_pool::Neighbours;
use crate::cluster::server::Server;
use crate::data_dir::{FOUNDING_MARK, LOG_FOLDER, METADATA_FOLDER};
use crate::error::Error;
use crate::fatal;
use crate::jobs::key_rotation::KeyKeeper;
use crate::jobs::orphan_gc::Sweeper;
use crate::jobs::repair::Repairer;
use crate::latch::Latch;
use crate::node::Shared;
use crate::telemetry::metrics::RepairCounts;

/// How long requests in progress may take to finish once the node is told to stop.
pub const DRAIN_LIMIT: Duration = Duration::from_secs(20);
/// Interval between checks of whether the other cores are done.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// Pause between two attempts to make the first bucket.
const TRY_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// How long closing the segments and the log may take. Only a disk that hangs takes longer.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between checks of whether the disk is known to hang, which ends the closing at once.
const CLOSE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between reports of the core's counters.
const REPORT_INTERVAL: Duration = Duration::from_secs(if cfg!(sim) { 10 } else { 1 });

/// Runs core `core` from start to end.
pub async fn run(core: usize, shared: Arc<Shared>) {
    let Some(parts) = shared.take_parts(core) else { return };
    if core == 0 {
        spawn(serve_admin(bind("the admin port", shared.plan.addresses.admin), shared.plan.board.clone()));
    }
    let config = Config { sizes: shared.plan.sizes, ..Config::new(&shared.disk, core) };
    let home = match Home::open(config).await {
        Ok(home) => home,
        Err(error) => fatal::exit(&Error::refused(format!("the segments can't be opened: {error}"))),
    };
    let store = home.segments().clone();
    collect::damage(core, &store);
    shared.core_opened(store.stats().index_entries);
    let files = Rc::new(Files::new(&shared.plan.config.data_dir));
    let bytes = ByteStore::start(parts.bytes, home.clone(), files);
    let metadata = parts.metadata.start(&bytes);
    let neighbours =
        Neighbours::start(&shared.plan.inner, parts.handover, &bytes, &shared.doubts, metadata.nonce());
    if core == 0 {
        shared.disk.start_monitor();
        spawn(neighbours.fleet.clone().log_disk_faults());
    }
    let learner = neighbours.clone();
    metadata.watch_members(move |members| learner.learn(members));
    let service =
        LazyCell::new(|| open_s3(core, &shared, &metadata, &neighbours.fleet, &bytes, parts.spread));
    // Without health checks, a closed port tells a load balancer best that the node does not serve yet.
    if shared.plan.config.settings.health.is_some() {
        LazyCell::force(&service);
    }
    let mut group = None;
    if let Some((seed, opener)) = parts.group {
        match take_part(seed, &shared, &metadata, &neighbours).await {
            Ok(node) => group = Some(node),
            Err(error) => fatal::exit(&Error::refused(format!("the metadata can't be opened: {error}"))),
        }
        drop(opener);
    }
    shared.group_started.wait().await;
    if shared.start_cancelled.load(Ordering::Acquire) {
        return close(&shared, &bytes, group).await;
    }
    bytes.set_incarnation(metadata.incarnation());
    metadata.start_reclaim(Box::new(move |records| Box::pin(reclaim(home.clone(), records))));
    let Upkeep { swept, repaired } = look_after_blobs(&shared, &metadata, &bytes, &neighbours.fleet);
    for name in shared.plan.buckets.iter().filter(|_| group.is_some()) {
        make_bucket(&metadata, name.clone(), &shared.plan.shutdown).await;
    }
    service.iter().for_each(|service| service.set_starting(false));
    spawn(collect::every(
        REPORT_INTERVAL,
        core,
        shared.clone(),
        collect::Sources {
            service: service.clone(),
            bytes: bytes.clone(),
            metadata: metadata.clone(),
            store: store.clone(),
            repaired,
            neighbours: neighbours.clone(),
        },
    ));
    shared.core_serves();
    shared.plan.shutdown.wait().await;
    if core == 0 {
        tracing::info!("shutting down");
        shared.plan.board.set_waits_for(vec!["its shutdown".to_owned()]);
    }
    let all_ended = match &*service {
        Some(service) => service.drain(DRAIN_LIMIT).await,
        None => true,
    };
    close(&shared, &bytes, group).await;
    if swept.get() && all_ended && !store.may_hold_leftovers() {
        shared.tidy.fetch_add(1, Ordering::AcqRel);
    }
}

/// Closes a core's segments and its part of the Raft group, once all cores have finished their requests.
async fn close(shared: &Shared, bytes: &ByteStore, group: Option<raft::Node>) {
    shared.drained.fetch_add(1, Ordering::AcqRel);
    // Others may still need this core's segments, and core 0's log.
    while shared.drained.load(Ordering::Acquire) < shared.cores {
        sleep(CHECK_INTERVAL).await;
    }
    let closed = async {
        bytes.home().close().await;
        if let Some(group) = group
            && let Err(error) = group.stop().await
        {
            fatal::exit(&Error::failed(format!("the metadata did not close: {error}")));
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

/// How far sweeping and repair are.
struct Upkeep {
    /// Nothing is left to sweep.
    swept: Rc<Cell<bool>>,
    repaired: Rc<Cell<RepairCounts>>,
}

/// Starts to sweep and to repair the blobs of a core.
fn look_after_blobs(shared: &Shared, metadata: &Metadata, bytes: &ByteStore, fleet: &Fleet) -> Upkeep {
    let is_clean = !shared.plan.unclean && bytes.home().segments().report().damaged == 0;
    let upkeep = Upkeep { swept: Rc::new(Cell::new(is_clean)), repaired: Rc::default() };
    let sweeper = Sweeper {
        metadata: metadata.clone(),
        bytes: bytes.clone(),
        fleet: fleet.clone(),
        doubts: shared.doubts.clone(),
        swept: upkeep.swept.clone(),
    };
    spawn(sweeper.run());
    let repairer = Repairer {
        metadata: metadata.clone(),
        bytes: bytes.clone(),
        fleet: fleet.clone(),
        keys: shared.plan.keys.clone(),
        doubts: shared.doubts.clone(),
        pace: Pace::new(shared.repair_rate.clone(), shared.cores as u64),
        counts: upkeep.repaired.clone(),
    };
    spawn(repairer.run());
    upkeep
}

/// Opens the cluster port, since others may have to help this node to its place in the Raft group, and takes that place.
async fn take_part(
    seed: NodeSeed,
    shared: &Arc<Shared>,
    metadata: &Metadata,
    neighbours: &Rc<Neighbours>,
) -> raft::Result<raft::Node> {
    let starting = seed.open(no_blobs(shared), neighbours.peers()).await?;
    neighbours.answer_with(starting.answers());
    let plan = &shared.plan;
    let admin = Admin {
        record: plan.inner.record.clone(),
        stats: plan.board.clone(),
        metadata: metadata.clone(),
        peers: neighbours.clone(),
        keys: plan.keys.clone(),
        repair_rate: shared.repair_rate.clone(),
        started: shared.group_started.clone(),
        start_cancelled: shared.start_cancelled.clone(),
    };
    let (record, keys) = (plan.inner.record.clone(), plan.inner.cluster_tls.clone());
    let server = Server { record, cores: plan.board.cores(), keys, handler: admin };
    spawn(server.run(bind("the cluster", plan.addresses.listen)));
    let node = starting.node();
    node.serve_reads(metadata);
    let mut health = HealthCheck::new(shared.clone(), node.clone(), metadata.clone(), neighbours.clone());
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
    neighbours.set_started();
    health.check().await;
    spawn(async move { health.run::<()>().await });
    let rotation =
        KeyKeeper { metadata: metadata.clone(), keys: plan.keys.clone(), board: plan.board.clone() };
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

/// Refuses to found the group of a node whose cores hold blobs: its log and metadata store are gone, and the sweep
/// would take all of the blobs for ones that nothing refers to.
async fn no_blobs(shared: &Shared) -> raft::Result<()> {
    loop {
        match shared.blobs_found() {
            Some(0) => return Ok(()),
            Some(entries) => {
                return Err(raft::Error::Refused(format!(
                    "the cores hold {entries} blobs, but the log and the metadata store are gone (the folders {LOG_FOLDER} and \
                     {METADATA_FOLDER}): {RESTORE_ADVICE}"
                )));
            }
            None => sleep(CHECK_INTERVAL).await,
        }
    }
}

fn bind(what: &str, address: SocketAddr) -> Listener {
    match Listener::bind(address) {
        Ok(listener) => listener,
        Err(error) => fatal::exit(&Error::refused(format!("cannot listen on {address} for {what}: {error}"))),
    }
}

/// Binds the S3 ports of this core. The service refuses requests until it is told that the node has started.
fn open_s3(
    core: usize,
    shared: &Arc<Shared>,
    metadata: &Metadata,
    fleet: &Fleet,
    bytes: &ByteStore,
    (spread, inbox): (Spread, Inbox),
) -> Option<Rc<Service>> {
    let plan = &shared.plan;
    let credentials = plan.credentials.clone()?;
    let listeners: Vec<_> = plan.addresses.s3.iter().map(|address| bind("S3", *address)).collect();
    let (tls, logger, board) = (plan.s3_tls.clone(), plan.logger.clone(), plan.board.clone());
    let config = ServiceConfig {
        settings: plan.config.settings.clone(),
        core,
        started_ms: shared.started_ms,
        spread,
        credentials,
        keys: plan.keys.clone(),
        tls: Box::new(move || tls.as_ref().map(|tls| tls.current())),
        log: Box::new(move |finished| collect::log(logger.as_ref(), finished)),
        ready: Box::new(move || board.waits_for().is_empty()),
        has_wrong_credential: shared.has_wrong_credential.clone(),
    };
    let service = Service::new(config, metadata.clone(), bytes.clone(), fleet.clone());
    service.set_starting(true);
    s3::serve(&service, listeners, inbox);
    Some(service)
}

/// Deletes the bytes of blobs that nothing refers to any more; returns the blobs whose bytes are gone.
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

/// Creates a bucket unless it exists. Tries again as long as it takes, or until the node is told to stop: the disk may
/// be slow.
async fn make_bucket(metadata: &Metadata, name: String, shutdown: &Latch) {
    loop {
        let create =
            CreateBucket { name: name.clone(), owner: s3::OWNER_ID.to_owned(), ..CreateBucket::default() };
        match metadata.commit(Kind::CreateBucket(create)).await {
            Ok(Outcome::Done | Outcome::BucketAlreadyExists { .. }) => return,
            Err(raft::Error::Unavailable(_) | raft::Error::OutcomeUnknown) => {
                engine::reach!("first-bucket-tried-again");
                if timeout(TRY_AGAIN_AFTER, shutdown.wait()).await.is_ok() {
                    return;
                }
            }
            Ok(other) => fatal::exit(&Error::failed(format!("the first bucket can't be made: {other:?}"))),
            Err(error) => fatal::exit(&Error::failed(format!("the first bucket can't be made: {error}"))),
        }
    }
}
