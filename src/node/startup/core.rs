//! The main task of each core: opens its segments, metadata and ports, starts the background jobs, serves until
//! shutdown, and then finishes its last requests. Core 0, the *Raft core*, also runs the Raft node, the cluster port
//! and the admin operations.

use std::cell::LazyCell;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use engine::io::{self, Listener, sleep, spawn, spawn_urgent, timeout};
use engine::segment::Config;
use engine::shard::{ClusterView, ShardStore, ShardStoreInit};
use futures_lite::future;
use raft::error::METADATA_MISSING;
use raft::state::command::{ChangeSettings, CommandKind, CreateBucket, Outcome};
use raft::{Metadata, NodeInit};
use s3::service::{Port, ReplicaCheck, RequestRecord, Service, ServiceConfig};
use s3::{Balancer, Inbox};

use super::{check_rescued, stats};
use crate::admin::{self, Admin, SettlingMonitor, iam};
use crate::changes::Outlets;
use crate::cluster::peer_pool::PeerPool;
use crate::cluster::server::Server;
use crate::data_dir::{LOG_DIR, METADATA_DIR};
use crate::error::Error;
use crate::fatal;
use crate::health::{NodeMonitor, NodeSetup, Stage};
use crate::jobs::Context;
use crate::jobs::access_keys::Roots;
use crate::jobs::drives::{DriveKeeper, log_opening};
use crate::jobs::survey::RedundancyCalculator;
use crate::latch::Latch;
use crate::limits::{OPENING_WAIT, REPORT_INTERVAL};
use crate::recovery::phase;
use crate::startup::{Launch, NodeContext, Plan, jobs};

/// How long in-flight requests may take to finish once shutdown has begun.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between checks of whether the other cores are done.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// Delay between attempts to commit the initial state.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long closing the segments and the log may take. Only a disk that hangs takes longer.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long closing may take while a drive is *rescuing* records, which means copying them out of a log segment whose
/// file was deleted while it was open.
const RESCUE_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Interval between checks for a hung disk while closing. If the disk hangs, the process exits immediately.
pub(super) const CLOSE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Runs a core from startup to shutdown.
pub async fn run(core: usize, shared: Arc<NodeContext>) {
    let Some(parts) = shared.take_parts(core) else {
        return;
    };

    let shards = open_shard_store(core, &shared, parts.shards).await;
    let metadata = parts.metadata.start(&shards);
    let peer_pool = PeerPool::start(
        &shared.plan.identity,
        parts.handover,
        &shards,
        metadata.nonce(),
        &shared.plan.launch.volume_claims,
    );
    follow_cluster_changes(core, &shared, &metadata, peer_pool.clone());

    let context = Context {
        metadata: metadata.clone(),
        shards: shards.clone(),
        cluster: peer_pool.cluster.clone(),
        registry: shared.plan.telemetry.registry.clone(),
    };
    let service = LazyCell::new(|| {
        open_s3(
            core,
            &shared,
            &metadata,
            &peer_pool.cluster,
            &shards,
            parts.balancer,
        )
    });
    // Open the S3 port early only if it can answer health checks. Otherwise a closed port is the best signal to a load
    // balancer that the node is not ready.
    if shared.plan.config.settings.health.is_some() && !shared.plan.launch.opens_s3_late {
        LazyCell::force(&service);
    }

    // Core 0 starts the Raft node, and the other cores wait for it. Dropping `opener` opens the latch `group_started`,
    // which lets them continue.
    let mut group = None;
    if let Some((init, opener)) = parts.group {
        match start_raft(init, &shared, &context, &peer_pool).await {
            Ok(node) => group = Some(node),
            Err(error) => {
                let error = Error::cannot_open_metadata(&error);
                fatal::exit(&shared.plan.identity.record.remedy().advise(error))
            }
        }
        drop(opener);
    }
    shared.group_started.wait().await;
    if shared.start_cancelled.load(Ordering::Acquire) {
        return close(&shared, &shards, group).await;
    }

    // If this core's drives opened after the Raft group had started, the core has not yet read the keys, members and
    // settings that the group has sent to it.
    metadata.wait_until_loaded().await;
    shards.set_incarnation(metadata.incarnation());
    jobs::start_on_every_core(
        &context,
        shared.plan.keys.clone(),
        shared.repair_limiter.clone(),
    );
    if core + 1 == shared.cores {
        jobs::start_on_last_core(&context, outlets(&shared.plan));
    }

    if group.is_some() {
        commit_initial_state(&metadata, &shared.plan.launch, &shared.plan.shutdown).await;
        shared.initial_state_stored.open();
    }
    shared.initial_state_stored.wait().await;
    // If the set-up is unfinished, a shutdown has interrupted it. The node must then never appear ready.
    let set_up = shared.plan.launch.set_up.as_ref();
    if set_up.is_some_and(|set_up| !set_up.done.is_open()) {
        return close(&shared, &shards, group).await;
    }

    if let Some(service) = &*service {
        service.set_starting(false);
    }
    spawn(stats::publish_every(
        REPORT_INTERVAL,
        core,
        shared.clone(),
        stats::Sources {
            service: service.clone(),
            shards: shards.clone(),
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

    // Hand over the leadership while the last requests finish.
    let resignation = group
        .clone()
        .map(|group| spawn(async move { group.resign().await }));
    if let Some(service) = &*service {
        service.drain(DRAIN_TIMEOUT).await;
    }
    if let Some(resignation) = resignation {
        resignation.await;
    }
    close(&shared, &shards, group).await;
}

/// Opens a core's segments on every drive. Drives that take long continue to open in the background. Core 0 also starts
/// to monitor the drives.
async fn open_shard_store(
    core: usize,
    shared: &Arc<NodeContext>,
    init: ShardStoreInit,
) -> ShardStore {
    if core == 0 {
        shared.drives.start_monitors();
    }

    let sizes = shared.plan.sizing.segments;
    let configure = |config| Config { sizes, ..config };
    let opened = ShardStore::open_within(OPENING_WAIT, init, shared.drives.clone(), configure);
    let shards = opened.await.unwrap_or_else(|error| exit_unopened(&error));

    if core == 0 {
        for drive in shards.drives() {
            if drive.shared().is_opening() {
                engine::reach!("started-before-a-drive-is-open");
                let path = drive.disk().path().display();
                tracing::info!(drive = %drive.id(), %path, "the node starts while this drive is still opening");
                spawn(log_opening(drive.clone()));
            }
            spawn(drive.run_trials());
        }
        let health = &shared.plan.telemetry.health;
        health.set_stage(Stage::OpeningMetadata);
    }

    spawn(report_when_open(shared.clone(), shards.clone()));
    shards
}

/// Waits until all drives are open. Then logs the damage that this core has found, and reports its number of index
/// entries.
async fn report_when_open(shared: Arc<NodeContext>, shards: ShardStore) {
    if let Err(error) = shared.drives.wait_until_open(Duration::MAX).await {
        exit_unopened(&error);
    }

    let mut index_entries = 0;
    for home in shards.homes() {
        stats::log_damage(home.segments());
        index_entries += home.segments().stats().index_entries;
    }
    shared.core_opened(index_entries);
}

fn exit_unopened(error: &engine::Error) -> ! {
    fatal::exit(&Error::refused(format!(
        "cannot open the segments: {error}"
    )))
}

/// Passes each change of the members or the settings to the peer pool and to the repair limiter.
fn follow_cluster_changes(
    core: usize,
    shared: &NodeContext,
    metadata: &Metadata,
    peer_pool: Rc<PeerPool>,
) {
    let limiter = shared.repair_limiter.clone();
    let default_rate = shared.default_repair_rate;
    metadata.watch_members(move |members, settings| {
        peer_pool.update_members(members, settings);
        // All cores share one limiter.
        if core == 0 {
            let rate = match settings.repair_rate {
                0 => default_rate,
                rate => rate,
            };
            limiter.set_rate(rate);
        }
    });
}

/// Waits until all cores have finished their requests, and then closes this core's segments and, on core 0, the Raft
/// node. Exits the process if closing fails or takes too long.
async fn close(shared: &NodeContext, shards: &ShardStore, group: Option<raft::Node>) {
    shared.drained.fetch_add(1, Ordering::AcqRel);
    // Other cores may still need this core's segments, and core 0's Raft log.
    wait_for_all_cores(shared, &shared.drained).await;

    let closed = async {
        if !shards.close().await {
            tracing::error!("cannot close a drive, because it does not respond: check dmesg");
        }
        shared.closed.fetch_add(1, Ordering::AcqRel);

        if let Some(group) = group
            && let Err(error) = group.stop().await
        {
            // Another core may still be rescuing the records of a deleted log segment, which an immediate exit would
            // lose.
            wait_for_all_cores(shared, &shared.closed).await;
            if let Err(error) = check_rescued(&shared.drives) {
                tracing::error!(%error, "the node is stopping although some records have not been saved");
            }
            fatal::exit(&Error::failed(format!(
                "cannot close the metadata: {error}"
            )));
        }
    };

    let mut closed = pin!(closed);
    let began = io::now();
    let mut deadline = began + CLOSE_TIMEOUT;
    while timeout(CLOSE_CHECK_INTERVAL, &mut closed).await.is_err() {
        let are_segments_closed = shared.closed.load(Ordering::Acquire) == shared.cores;

        // A rescue extends the deadline, up to `RESCUE_TIMEOUT`.
        if !are_segments_closed && let Err(error) = check_rescued(&shared.drives) {
            if began.elapsed() > RESCUE_TIMEOUT {
                fatal::exit(&error);
            }
            deadline = io::now() + CLOSE_TIMEOUT;
        }

        // If the disk of the data directory hangs, let the segments close first: another drive may still have to detect
        // a deleted log segment, and rescue its records.
        if io::now() > deadline || (are_segments_closed && shared.drives.system.is_hung()) {
            fatal::exit(&Error::failed(
                "cannot close the data directory, because the disk does not respond: check dmesg",
            ));
        }
    }
}

/// Waits until every core has added one to `count`.
async fn wait_for_all_cores(shared: &NodeContext, count: &AtomicUsize) {
    while count.load(Ordering::Acquire) < shared.cores {
        sleep(CHECK_INTERVAL).await;
    }
}

/// Starts the Raft node and joins the group, and then starts the node monitor and the jobs of core 0. The cluster port
/// opens before the join, because other members may have to reach this node for the join to complete.
async fn start_raft(
    init: NodeInit,
    shared: &Arc<NodeContext>,
    context: &Context,
    peer_pool: &Rc<PeerPool>,
) -> raft::Result<raft::Node> {
    let metadata = &context.metadata;
    let starting = init.open(check_no_blobs(shared), peer_pool.peers()).await?;
    peer_pool.set_raft_handler(starting.rpc_handler());
    spawn(peer_pool.clone().ask_for_addresses());
    let plan = &shared.plan;
    spawn(stop_when_log_is_lost(
        starting.node(),
        plan.shutdown.clone(),
    ));

    let admin = new_admin(shared, context, peer_pool, starting.node());
    let raft_jobs = raft_jobs(&admin);
    spawn(admin.clone().monitor_cluster());
    spawn(SettlingMonitor::new(admin.clone()).run());
    spawn(admin.clone().record_load());
    spawn(iam::server::serve(
        shared.iam_changes.clone(),
        admin.clone(),
    ));
    spawn(shared.minio_admin.clone().serve(admin.clone()));
    if let Some(admin_port) = &plan.outside.admin_port {
        let region = &plan.config.settings.region;
        admin_port.serve_calls(admin.clone(), region, shared.has_wrong_credential.clone());
    }

    let server = Server {
        record: plan.identity.record.clone(),
        cores: plan.telemetry.registry.cores.count(),
        keys: plan.identity.cluster_tls.clone(),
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

    // Join the group, unless a shutdown comes first. The node monitor already runs meanwhile.
    let cancelled = async {
        shared.plan.shutdown.wait().await;
        tracing::info!("shutting down before startup is complete");
        shared.start_cancelled.store(true, Ordering::Release);
        Ok(node.clone())
    };
    future::or(cancelled, future::or(starting.join(), health.run())).await?;
    if shared.start_cancelled.load(Ordering::Acquire) {
        return Ok(node);
    }

    let completed = phase::complete_start(&plan.config.data_dir).await;
    completed.map_err(|error| raft::Error::Refused(error.to_string()))?;
    peer_pool.set_started();
    health.check().await;
    spawn(async move { health.run::<()>().await });
    jobs::start_on_raft_core(context, raft_jobs);
    Ok(node)
}

/// Shuts the node down if a file of its Raft log is deleted. Closing the Raft log then fails. The process does not exit
/// immediately, because log segments on the drives may have been deleted too, and only an orderly shutdown
/// [rescues](RESCUE_TIMEOUT) their records.
async fn stop_when_log_is_lost(group: raft::Node, shutdown: Latch) {
    let error = group.wait_for_lost_file().await;
    tracing::error!(%error, "stopping the node");
    shutdown.open();

    // Writes to the deleted file would still succeed, because it is open, but they would not be durable.
    if let Err(error) = group.stop_raft().await {
        tracing::warn!(%error, "cannot stop Raft");
    }
}

/// Collects the components that the admin operations need.
fn new_admin(
    shared: &NodeContext,
    context: &Context,
    peer_pool: &Rc<PeerPool>,
    group: raft::Node,
) -> Admin {
    let plan = &shared.plan;
    let roots = Roots {
        credentials: plan.ports.credentials.clone(),
        metadata: context.metadata.clone(),
        group: group.clone(),
    };

    Admin {
        record: plan.identity.record.clone(),
        metadata: context.metadata.clone(),
        group,
        peers: peer_pool.clone(),
        start: admin::StartGate {
            finished: shared.group_started.clone(),
            cancelled: shared.start_cancelled.clone(),
        },
        secrets: admin::Secrets {
            master_keys: plan.keys.clone(),
            roots,
            cluster_keys: plan.identity.cluster_tls.clone(),
            ca: Rc::default(),
        },
        monitoring: admin::Monitoring {
            stats: plan.telemetry.registry.clone(),
            health: plan.telemetry.health.clone(),
            tracer: shared.tracer.clone(),
            last_contacts: Rc::default(),
            load: Rc::default(),
        },
        repair: admin::RepairControls {
            calculator: RedundancyCalculator::new(context.metadata.clone()),
            limiter: shared.repair_limiter.clone(),
        },
        drive_keeper: DriveKeeper::new(
            context.clone(),
            shared.drive_source.clone(),
            plan.sizing.segments,
        ),
        backups: Rc::default(),
        connector: plan.outside.connector.clone(),
        check_replica: Rc::new(replica_check(plan, &context.metadata)),
        fetch_issuer_keys: plan.outside.fetch_issuer_keys,
        authorise: None,
        level: crate::admin::api::Level::Local,
        actor: raft::state::audit::Actor::default(),
        has_logged_change: Rc::default(),
    }
}

/// Collects the components that the jobs of the Raft core need. The jobs share most of them with the admin operations.
fn raft_jobs(admin: &Admin) -> jobs::RaftCore {
    jobs::RaftCore {
        number: admin.record.number(),
        group: admin.group.clone(),
        master_keys: admin.secrets.master_keys.clone(),
        cluster_keys: admin.secrets.cluster_keys.clone(),
        roots: admin.secrets.roots.clone(),
        dialler: admin.peers.dialler(),
        calculator: admin.repair.calculator.clone(),
        drive_keeper: admin.drive_keeper.clone(),
        fetch_issuer_keys: admin.fetch_issuer_keys,
        ca: admin.secrets.ca.clone(),
    }
}

/// Collects the components that notifications and replication need to call their targets.
fn outlets(plan: &Plan) -> Outlets {
    Outlets {
        connector: plan.outside.connector.clone(),
        credentials: plan.ports.credentials.clone(),
        region: plan.config.settings.region.clone(),
        shutdown: plan.shutdown.clone(),
    }
}

fn replica_check(plan: &Plan, metadata: &Metadata) -> ReplicaCheck {
    let outlets = outlets(plan);
    let metadata = metadata.clone();
    Box::new(move |source, target, rule| {
        let outlets = outlets.clone();
        let metadata = metadata.clone();
        Box::pin(async move {
            outlets
                .check_replica(&metadata, &source, target, rule)
                .await
        })
    })
}

/// Collects the settings and components that the node monitor needs.
fn monitor_setup(shared: &NodeContext) -> NodeSetup {
    let plan = &shared.plan;
    let set_up = plan.launch.set_up.as_ref();
    NodeSetup {
        serves_s3: plan.ports.credentials.is_some(),
        root_keys: plan.ports.root_keys(),
        region: plan.config.settings.region.clone(),
        zone: plan.launch.zone.clone(),
        master_keys: plan.keys.clone(),
        drives: shared.drives.clone(),
        drive_source: shared.drive_source.clone(),
        health: plan.telemetry.health.clone(),
        registry: plan.telemetry.registry.clone(),
        has_wrong_credential: shared.has_wrong_credential.clone(),
        skipped_changes: set_up
            .map(|set_up| set_up.skipped_changes.clone())
            .unwrap_or_default(),
    }
}

/// Fails if the segments hold any blobs. The Raft node runs this check before it founds a new group. A node with blobs
/// has lost its Raft log and its metadata store, and in a new group garbage collection would delete all of its blobs as
/// orphans.
async fn check_no_blobs(shared: &NodeContext) -> raft::Result<()> {
    loop {
        match shared.blobs_found() {
            Some(0) => return Ok(()),
            Some(entries) => {
                return Err(raft::Error::Lost(format!(
                    "the cores hold {entries} blobs, but {METADATA_MISSING} \
                     (directories {LOG_DIR} and {METADATA_DIR})"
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

/// Binds this core's S3 and website ports, and starts the S3 service. Returns `None` if the node does not serve S3. The
/// service rejects requests until `set_starting(false)` is called.
fn open_s3(
    core: usize,
    shared: &Arc<NodeContext>,
    metadata: &Metadata,
    cluster: &ClusterView,
    shards: &ShardStore,
    (balancer, inbox): (Balancer, Inbox),
) -> Option<Rc<Service>> {
    let plan = &shared.plan;
    let credentials = plan.ports.credentials.clone()?;

    let mut listeners = Vec::new();
    for address in &plan.ports.addresses.s3 {
        listeners.push((Port::S3, bind("S3", *address)));
    }
    for address in &plan.ports.addresses.website {
        listeners.push((Port::Website, bind("websites", *address)));
    }

    let s3_tls = plan.ports.s3_tls.clone();
    let website_tls = plan.ports.website_tls.clone();
    let tls = move |port| {
        let files = match port {
            Port::S3 => &s3_tls,
            Port::Website => &website_tls,
            Port::Admin | Port::Replication => &None,
        };
        files.as_ref().map(|tls| tls.current())
    };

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
        throttle: shared.throttle.clone(),
        upload_ledger: shared.upload_ledger.clone(),
        keys: plan.keys.clone(),
        tls: Box::new(tls),
        log: Box::new(log),
        ready: Box::new(move || health.is_ready()),
        public_metrics: stats::public_metrics(plan),
        check_replica: replica_check(plan, metadata),
        change_iam_user: shared.iam_changes.handler(iam::server::REQUEST_TIME_MAX),
        minio_admin: shared.minio_admin.handler(),
        has_wrong_credential: shared.has_wrong_credential.clone(),
        is_traced: shared.tracer.is_active.clone(),
    };

    let service = Service::new(config, metadata.clone(), shards.clone(), cluster.clone());
    service.set_starting(true);
    s3::serve(&service, listeners, inbox);
    if let Some(admin_port) = &plan.outside.admin_port {
        admin_port.serve_s3(service.clone());
    }
    Some(service)
}

/// Lets the [set-up](super::SetUp) run, if there is one. Then stores the settings and creates the buckets that `launch`
/// lists.
async fn commit_initial_state(metadata: &Metadata, launch: &Launch, shutdown: &Latch) {
    if let Some(set_up) = &launch.set_up {
        set_up.may_begin.open();
        future::or(set_up.done.wait(), shutdown.wait()).await;
    }

    if let Some(cors) = &launch.default_cors
        && *cors != metadata.settings().default_cors.clone().unwrap_or_default()
    {
        let change = CommandKind::ChangeSettings(Box::new(ChangeSettings {
            default_cors: Some(cors.clone()),
            ..ChangeSettings::default()
        }));
        commit_or_exit(metadata, change, "set --default-cors", shutdown).await;
    }

    if launch.enables_minio_compat && !metadata.settings().is_minio_compatible {
        let change = CommandKind::ChangeSettings(Box::new(ChangeSettings {
            is_minio_compatible: Some(true),
            ..ChangeSettings::default()
        }));
        if change.generation() <= metadata.generation() {
            commit_or_exit(metadata, change, "set --minio-compat", shutdown).await;
        } else {
            tracing::warn!(
                "cannot set --minio-compat before all nodes are upgraded: run `hamster tune \
                 --minio-compat on` afterwards"
            );
        }
    }

    for name in &launch.buckets {
        let create = CommandKind::CreateBucket(CreateBucket {
            name: name.clone(),
            owner: s3::OWNER_ID.to_owned(),
            ..CreateBucket::default()
        });
        commit_or_exit(metadata, create, &format!("create bucket {name}"), shutdown).await;
    }
}

/// Commits a command that is safe to repeat. While the group is unavailable or the outcome is unknown, for example
/// because the disk is slow, retries until the node shuts down. Any other failure exits the process.
async fn commit_or_exit(metadata: &Metadata, command: CommandKind, action: &str, shutdown: &Latch) {
    loop {
        match metadata.commit(command.clone()).await {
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
            Ok(other) => fatal::exit(&Error::failed(format!("cannot {action}: {other}"))),
            Err(error) => fatal::exit(&Error::failed(format!("cannot {action}: {error}"))),
        }
    }
}
