//! Collects a core's telemetry: statistics for the registry every second, and an access log line for each request.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::budget::BudgetClass;
use engine::io::{self, sleep};
use engine::segment::{Stats, Store};
use engine::shard::ShardStore;
use raft::Metadata;
use s3::service::counters::RequestClass;
use s3::service::{MetricsSource, RequestRecord, Service};

use crate::cluster::peer_pool::PeerPool;
use crate::metrics;
use crate::startup::{NodeContext, Plan};
use crate::telemetry::access_log::{Entry, Logger};
use crate::telemetry::stats::{CoreStats, Latency, RequestCount, SystemStats};

/// The components that a core's statistics are read from.
pub struct Sources {
    pub service: Option<Rc<Service>>,
    pub shards: ShardStore,
    pub metadata: Metadata,
    pub peer_pool: Rc<PeerPool>,
}

/// Maximum length of `/proc/self/status`.
const STATUS_BYTES_MAX: u64 = 16 << 10;
/// How long a core reuses the rendered metrics for the S3 port. This limits the time that unauthenticated requests can
/// cost.
const PUBLIC_METRICS_LIFETIME: Duration = Duration::from_secs(1);

/// Returns a function with which one core serves the metrics on the S3 port; `None` unless the operator has made the
/// metrics public on that port.
pub fn public_metrics(plan: &Plan) -> Option<MetricsSource> {
    if !plan.config.has_minio_metrics {
        return None;
    }

    let registry = plan.telemetry.registry.clone();
    let health = plan.telemetry.health.clone();
    let cache = RefCell::new((io::now(), String::new()));
    Some(Box::new(move || {
        let (expiry, text) = &mut *cache.borrow_mut();
        if io::now() >= *expiry {
            *text = metrics::render(&registry, &health);
            *expiry = io::now() + PUBLIC_METRICS_LIFETIME;
        }
        text.clone()
    }))
}

/// Publishes a core's statistics at every interval, forever. Core 0 also publishes the statistics of the process. The
/// last core also updates the traffic tables with the counts of all cores.
pub async fn publish_every(
    interval: Duration,
    core: usize,
    shared: Arc<NodeContext>,
    sources: Sources,
) {
    loop {
        shared.plan.telemetry.registry.cores.publish(
            u16::try_from(core).unwrap_or(u16::MAX),
            core_stats(&sources),
        );
        if core == 0 {
            shared
                .plan
                .telemetry
                .registry
                .publish_system(system(&shared.drives.system));
        }

        let traffic = &shared.plan.telemetry.registry.traffic;
        if let Some(service) = &sources.service {
            traffic.collect(service).await;
        }
        if core + 1 == shared.cores {
            traffic.tick(io::now());
        }

        sleep(interval).await;
    }
}

fn core_stats(sources: &Sources) -> CoreStats {
    let store = sources
        .shards
        .homes()
        .map(|home| home.segments().stats())
        .fold(Stats::default(), Stats::plus);
    let metadata = sources.metadata.stats();
    let (busy, total) = io::busy_share();
    let budget = sources.shards.budget();

    let mut stats = CoreStats {
        at: io::now(),
        queues: vec![
            ("bytes", sources.shards.depths().requests as u64),
            ("commit", metadata.pending as u64),
            ("hash", sources.shards.hashes().depth() as u64),
            ("reclaim", metadata.reclaim_queue as u64),
        ],
        store,
        metadata,
        buffers_used_bytes: (budget.memory().bodies - sources.shards.budget_free()) as u64,
        buffers_limit_bytes: budget.memory().bodies as u64,
        shortages: budget.shortages(),
        input_used_bytes: budget.held(BudgetClass::Input) as u64,
        reserved_bytes: budget.held(BudgetClass::Space) as u64,
        corrupt_reads: sources.shards.corrupt_reads(),
        busy,
        total,
        blob_cache_hits: sources.shards.cache_hits(),
        peers: sources.peer_pool.stats(),
        ..CoreStats::default()
    };

    if let Some(service) = &sources.service {
        let counters = &service.counters;
        stats.bytes_in = counters.bytes_in.get();
        stats.bytes_out = counters.bytes_out.get();
        stats.connections_open = counters.connections.get() as u64;
        stats.connections_refused = counters.connections_refused.get();
        stats.auth_failures = counters.auth_failures.get();
        stats.auth_throttled = counters.auth_throttled.get();
        stats.straggler_shards = service.cluster.straggler_shards();
        stats.tls_handshake_failures = counters.tls_handshake_failures.get();
        stats.commands_shed = service.admission.shed_commands.get();
        stats.requests_shed = service.admission.shed.each_ref().map(std::cell::Cell::get);

        stats.requests = counters
            .requests
            .borrow()
            .iter()
            .map(|((operation, status), count)| RequestCount {
                operation,
                status: *status,
                count: *count,
            })
            .collect();
        stats.latency = RequestClass::ALL
            .iter()
            .zip(counters.latency_us.borrow().iter())
            .map(|(class, histogram)| Latency {
                class: class.name(),
                histogram: histogram.clone(),
            })
            .collect();
    }
    stats
}

fn system(disk: &engine::drives::Disk) -> SystemStats {
    SystemStats {
        disk_available_bytes: disk.free_bytes(),
        disk_reserve_bytes: disk.data_dir_reserve_bytes(),
        disk_fault: disk.fault(),
        memory_bytes: resident_bytes(),
    }
}

/// Resident memory, from the line `VmRSS: N kB` of `/proc/self/status` (proc(5)).
fn resident_bytes() -> Option<u64> {
    let status = io::read_small_file(Path::new("/proc/self/status"), STATUS_BYTES_MAX).ok()?;
    let line = std::str::from_utf8(&status)
        .ok()?
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kib << 10)
}

/// Logs the damage that recovery found in a core's segments. Damaged data stays on disk for repair,
/// and is never dropped silently.
pub fn log_damage(store: &Store) {
    for damage in store.report().damage {
        tracing::error!(
            segment = damage.segment,
            offset = damage.offset,
            blob = damage.data_id.map(|id| hex::encode(id.0)),
            "{}: recovery found a damaged segment: {}",
            store.directory().display(),
            damage.cause
        );
    }
}

/// Writes the access log line for a finished request, and one for each object that a DeleteObjects
/// lists.
pub fn log_request(logger: Option<&Logger>, request: &RequestRecord<'_>) {
    let Some(logger) = logger else { return };

    let head = request.head;
    let name = request.principal.name();
    let session = name
        .zip(request.principal.session())
        .map(|(name, session)| format!("{name}/{}/{}", session.name, session.caller));
    let version_id = request.version_id();
    let source = request.copy_source();
    let claimed_access_key = request.claimed_access_key();

    let entry = Entry {
        unix_ms: io::unix_ms(),
        request_id: request.request_id.as_str(),
        remote: request.peer,
        method: head.and_then(|head| std::str::from_utf8(head.method_text()).ok()),
        path: head.map_or(&[], |head| head.path()),
        query: head.map_or(&[], |head| head.query().raw()),
        operation: request.operation.map(|operation| operation.name()),
        bucket: request.bucket.as_deref(),
        key: request.key.as_deref(),
        status: request.status,
        error: request.error.map(|code| code.name()),
        bytes_in: request.bytes_in,
        bytes_out: request.bytes_out,
        duration: request.duration,
        user_agent: head.and_then(|head| head.header_str("user-agent")),
        access_key_id: request.principal.access_key().map(|id| &**id),
        key_name: session.as_deref().or(name),
        denial: request.denial.as_deref(),
        version_id: version_id.as_deref(),
        copy_source: source.as_ref().map(|(name, _)| name.as_str()),
        copy_source_version_id: source.as_ref().and_then(|(_, id)| id.as_deref()),
        bypasses_governance: request.bypasses_governance(),
        claimed_access_key_id: claimed_access_key.as_deref(),
        person: request.principal.person_name(),
    };

    for listed in &request.audit.listed {
        logger.log(&Entry {
            operation: Some("DeleteObjects.Object"),
            key: Some(&listed.key),
            version_id: listed.version_id.as_deref(),
            status: listed.error.map_or(204, |code| code.status()),
            error: listed.error.map(|code| code.name()),
            // Only the line of the request itself has these fields, so that up to a thousand lines do not repeat them.
            path: &[],
            user_agent: None,
            denial: None,
            bytes_in: 0,
            bytes_out: 0,
            ..entry.clone()
        });
    }
    logger.log(&entry);
}
