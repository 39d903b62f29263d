//! Assembles a node: what its cores share, the start of their executors, and its orderly end.

pub(crate) mod checks;
mod collect;
pub mod core;
mod health;
mod signals;
pub(crate) mod startup;

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use engine::crypto::KeyRing;
use engine::io::{DiskSpace, run_executors};
use engine::segment::Sizes;
use engine::shard;
use raft::state::kv::{FjallKv, Kv};
use raft::state::record::{MemberRecord, SigningRecord};
use raft::{GroupConfig, MetadataSeed, NodeSeed, OnFatal};
use s3::auth::sigv4::keys::Credentials;
use s3::{Inbox, Spread};
use startup::Startup;

use crate::cluster::LocalNode;
use crate::cluster::peer_pool::Handover;
use crate::config::{Config, MAX_REPAIR_RATE, REPAIR_RATE_OF_CORE};
use crate::data_dir::{Addresses, LOG_FOLDER, METADATA_FOLDER};
use crate::error::{Error, Result};
use crate::fatal;
use crate::identity::NodeRecord;
use crate::jobs::orphan_gc::Doubts;
use crate::latch::{self, Latch, Opener};
use crate::net::tls::S3Tls;
use crate::telemetry::access_log::Logger;
use crate::telemetry::metrics::Board;

/// Called once, when the node answers on all of its ports.
pub type Ready = Box<dyn FnOnce(&Addresses) + Send>;

/// What a node is made from besides its metadata store: its options, and what the start found and took.
pub struct Plan {
    /// The options. The path of the data directory is absolute.
    pub config: Config,
    /// Maximum number of S3 connections per core.
    pub connections_per_core: usize,
    /// The sizes of the files that hold the objects.
    pub sizes: Sizes,
    /// Who may sign requests; `None` only if the S3 port is off.
    pub credentials: Option<Credentials>,
    /// The master keys: the current one, then the next one.
    pub keys: Arc<KeyRing>,
    /// The cluster port.
    pub inner: LocalNode,
    /// TLS of the S3 port, if it is on.
    pub s3_tls: Option<Arc<S3Tls>>,
    /// Where cores publish their counters.
    pub board: Arc<Board>,
    /// The access log, unless it is off.
    pub logger: Option<Logger>,
    /// Where it listens, with the ports that the system chose.
    pub addresses: Addresses,
    /// Opens when the node is to drain.
    pub shutdown: Latch,
    /// Buckets to create unless they exist.
    pub buckets: Vec<String>,
    /// The last run did not shut down cleanly.
    pub unclean: bool,
    /// Called once, when the node answers on all of its ports.
    pub ready: Mutex<Option<Ready>>,
}

/// What a node says of itself to the other members.
pub fn describe(record: &NodeRecord, addresses: &Addresses, cores: usize) -> MemberRecord {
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

/// What all cores of a node share.
pub struct Shared {
    /// What the node was made from.
    pub plan: Plan,
    /// The number of cores.
    pub cores: usize,
    /// The ledger of the disk that segments and log grow on.
    pub disk: Arc<DiskSpace>,
    /// When the process started, milliseconds since 1970: ids of this run are not older.
    pub started_ms: u64,
    /// Opens once this node's part of the Raft group has applied its log.
    pub group_started: Latch,
    /// Set before `group_started` opens if the node was told to stop first.
    pub start_cancelled: Arc<AtomicBool>,
    /// Set while this node accepts only other credentials than the cluster's.
    pub has_wrong_credential: Arc<AtomicBool>,
    /// Cores that have opened their segments, and the entries of blobs that they found.
    opened: AtomicUsize,
    found: AtomicUsize,
    /// Cores that serve.
    serving: AtomicUsize,
    /// Cores that have finished their last request.
    pub drained: AtomicUsize,
    /// Cores that have ended without leaving a blob that nothing refers to.
    pub tidy: Arc<AtomicUsize>,
    /// Why the cores should sweep again.
    pub doubts: Doubts,
    /// How many bytes a second repair may move. It can change at any time.
    pub repair_rate: Arc<AtomicU64>,
    parts: Vec<Mutex<Option<Parts>>>,
}

/// What one core is made of; taken by its core.
pub struct Parts {
    /// The core's part of the byte store.
    pub bytes: shard::Seed,
    /// The core's part of the metadata.
    pub metadata: MetadataSeed,
    /// The Raft group's part, on core 0.
    pub group: Option<(NodeSeed, Opener)>,
    /// The core's share in spreading connections, and the connections that are handed to it.
    pub spread: (Spread, Inbox),
    /// The same for the connections of other members.
    pub handover: Handover,
}

impl Shared {
    /// Assembles a node over its metadata store: what its cores share, before they start.
    ///
    /// # Errors
    /// The store can't be read, or no thread can be started.
    pub fn assemble<K: Kv>(plan: Plan, group: GroupConfig, kv: Arc<K>) -> Result<Arc<Shared>> {
        let (cores, disk) = (group.cores, group.wal.disk.clone());
        let (seed, metadata) =
            raft::assemble(group, kv).map_err(|error| Error::refused(error.to_string()))?;
        let (opener, group_started) = latch::latch();
        let mut group = Some((seed, opener));
        let parts = shard::seeds(cores)
            .into_iter()
            .zip(metadata)
            .zip(Spread::over(cores, plan.connections_per_core))
            .zip(Handover::over(cores))
            .map(|(((bytes, metadata), spread), handover)| {
                Mutex::new(Some(Parts { bytes, metadata, group: group.take(), spread, handover }))
            })
            .collect();
        let usual_rate = MAX_REPAIR_RATE.min(REPAIR_RATE_OF_CORE * cores as u64);
        let repair_rate = Arc::new(plan.config.repair_rate.unwrap_or(usual_rate).into());
        plan.board.set_waits_for(vec!["segments".to_owned(), "metadata".to_owned()]);
        Ok(Arc::new(Shared {
            plan,
            cores,
            disk,
            started_ms: engine::io::unix_ms(),
            group_started,
            start_cancelled: Arc::default(),
            has_wrong_credential: Arc::default(),
            opened: AtomicUsize::new(0),
            found: AtomicUsize::new(0),
            serving: AtomicUsize::new(0),
            drained: AtomicUsize::new(0),
            tidy: Arc::default(),
            doubts: Doubts::default(),
            repair_rate,
            parts,
        }))
    }

    /// The parts of a core; `None` if they were taken.
    pub fn take_parts(&self, core: usize) -> Option<Parts> {
        self.parts[core].lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Records that one more core has opened its segments, with this many entries of blobs.
    pub fn core_opened(&self, entries: usize) {
        self.found.fetch_add(entries, Ordering::AcqRel);
        if self.opened.fetch_add(1, Ordering::AcqRel) + 1 == self.cores {
            self.plan.board.set_waits_for(vec!["metadata".to_owned()]);
        }
    }

    /// Entries of blobs that all cores found; `None` until all have opened their segments.
    pub fn blobs_found(&self) -> Option<usize> {
        let all = self.opened.load(Ordering::Acquire) == self.cores;
        all.then(|| self.found.load(Ordering::Acquire))
    }

    /// Records that one more core serves; the last one makes the node ready.
    pub fn core_serves(&self) {
        if self.serving.fetch_add(1, Ordering::AcqRel) + 1 < self.cores {
            return;
        }
        self.plan.board.set_waits_for(Vec::new());
        if let Some(ready) = self.plan.ready.lock().unwrap_or_else(PoisonError::into_inner).take() {
            ready(&self.plan.addresses);
        }
    }
}

/// Reports why the metadata can't go on, and ends the process.
pub fn on_fatal() -> OnFatal {
    Arc::new(|why: &str| fatal::exit(&Error::failed(why)))
}

/// Runs a node until it is told to drain.
pub fn run(startup: Startup) -> Result<()> {
    let Startup { data, cores, log_writer, plan } = startup;
    let cores = usize::from(cores);
    let rows = data.path().join(METADATA_FOLDER);
    let kv = FjallKv::open(&rows).map_err(|error| {
        let rows = rows.display();
        Error::refused(format!("{rows} can't be opened: {error}; if it is damaged, {}", raft::RESTORE_ADVICE))
    })?;
    let disk = DiskSpace::new(data.path());
    let number = plan.inner.record.number().into();
    let signing = |&credential| SigningRecord { credential, region: plan.config.settings.region.clone() };
    let member = MemberRecord {
        public_key: plan.inner.public_key.clone(),
        signing: plan.inner.credentials.first().map(signing),
        ..describe(&plan.inner.record, &plan.addresses, cores)
    };
    // An interrupted `init` leaves its mark to a later `join`.
    let founds = number == 1 && data.has_founding_mark()?;
    let group = GroupConfig::new(number, data.path().join(LOG_FOLDER), disk, cores, on_fatal());
    let group = GroupConfig { member, founds, ..group };
    let shared = Shared::assemble(plan, group, Arc::new(kv))?;
    let tidy = shared.tidy.clone();
    let executors = run_executors(cores, move |core| core::run(core, shared.clone()))
        .map_err(|error| Error::refused(format!("cannot start the cores: {error}; see `ulimit -l`")))?;
    executors.join().map_err(|error| Error::failed(format!("a core ended: {error}")))?;
    if let Some(writer) = log_writer {
        writer.finish();
    }
    if tidy.load(Ordering::Acquire) < cores {
        // The next start has to sweep.
        return Ok(());
    }
    data.leave_clean_mark()
}
