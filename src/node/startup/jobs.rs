//! The list of all background jobs: which jobs exist, on which core each runs, and which components it uses.
//!
//! A job that is missing here is never constructed, which the compiler reports as dead code.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use engine::crypto::KeyRing;
use engine::rate::RateLimiter;
use raft::state::record::CaRecord;

use crate::changes::secrets::TargetSecretsUpdater;
use crate::changes::trim::Trim;
use crate::changes::{Consumers, Outlets};
use crate::cluster::dialler::Dialler;
use crate::cluster::tls::ClusterKeys;
use crate::jobs::access_keys::{FetchIssuerKeys, IssuerKeys, KeySecrets, KeyUse, Roots};
use crate::jobs::drives::DriveKeeper;
use crate::jobs::history::expiry::HistoryExpiry;
use crate::jobs::history::rewind::Rewind;
use crate::jobs::identity::IdentityUpdater;
use crate::jobs::inventory::Inventory;
use crate::jobs::key_rotation::KeyRotation;
use crate::jobs::lifecycle::Lifecycle;
use crate::jobs::orphan_gc::OrphanGc;
use crate::jobs::repair::Repair;
use crate::jobs::scrub::Scrub;
use crate::jobs::survey::{RedundancyCalculator, RedundancyPublisher};
use crate::jobs::topology::TopologyMaintenance;
use crate::jobs::traffic::TrafficSeries;
use crate::jobs::usage::BucketUsage;
use crate::jobs::verify::Verify;
use crate::jobs::{Context, reclaim, start};

/// The components that the jobs of the Raft core need besides their [`Context`]. Most are shared with the admin
/// operations.
pub(crate) struct RaftCore {
    /// This node's number.
    pub number: u16,
    pub group: raft::Node,
    pub master_keys: Arc<KeyRing>,
    pub cluster_keys: Arc<ClusterKeys>,
    pub roots: Roots,
    pub dialler: Rc<Dialler>,
    pub calculator: RedundancyCalculator,
    pub drive_keeper: DriveKeeper,
    pub fetch_issuer_keys: FetchIssuerKeys,
    /// The state of the CA's rotation that this node has last seen.
    pub ca: Rc<RefCell<CaRecord>>,
}

/// Starts the jobs that run on every core.
pub(crate) fn start_on_every_core(
    context: &Context,
    master_keys: Arc<KeyRing>,
    limiter: Arc<RateLimiter>,
) {
    // Deletes the shards of blobs that applied commands have released.
    reclaim::start(context);
    // Records when access keys were last used.
    start(&context.registry, KeyUse::new(context.metadata.clone()));
    // Carries out those steps of the repair plan that write new shards to this node.
    start(
        &context.registry,
        Repair::new(context.clone(), master_keys, limiter),
    );
}

/// Starts the jobs that run once per node and do not need the Raft node. They run on the last core, because core 0 runs
/// Raft.
pub(crate) fn start_on_last_core(context: &Context, outlets: Outlets) {
    let registry = &context.registry;

    // Compares the drives with the placement index, and deletes orphans.
    start(registry, Inventory::new(context.clone()));
    // Deletes the shards that peers have stored on this node and then abandoned.
    start(registry, OrphanGc::new(context.clone()));
    // Checks the shards that reads could not use, and records damage.
    start(registry, Verify::new(context.clone()));
    // Reads and verifies every shard.
    start(registry, Scrub::new(context.clone()));
    // Removes the traffic metrics of deleted buckets and revoked keys.
    start(registry, TrafficSeries::new(context.clone()));
    // Delivers notifications and replicates objects, for this node's share of the rules.
    start(registry, Consumers::new(context.clone(), outlets));
}

/// Starts the jobs of core 0. Jobs that work for the whole cluster are active only while this node is the leader.
pub(crate) fn start_on_raft_core(context: &Context, core: RaftCore) {
    let Context {
        metadata, registry, ..
    } = context;
    let group = core.group;

    // Computes the redundancy from the census.
    start(
        registry,
        RedundancyPublisher::new(context.clone(), core.calculator),
    );
    // Closes drives that are missing or removed, and reopens drives that are mounted again.
    start(registry, core.drive_keeper);
    // On the leader: marks drives out and in, removes retired drives once they are empty, and completes `optimize`.
    start(
        registry,
        TopologyMaintenance::new(context.clone(), group.clone()),
    );

    // On the leader: rewraps data keys.
    start(
        registry,
        KeyRotation::new(context.clone(), group.clone(), core.master_keys.clone()),
    );

    // On the leader: expires versions and aborts uploads.
    let lifecycle = Lifecycle::new(metadata.clone(), group.clone());
    let trusted_ms = lifecycle.trusted_ms();
    start(registry, lifecycle);
    // On the leader: deletes the part of each bucket's history that is older than its window.
    start(
        registry,
        HistoryExpiry::new(context.clone(), group.clone(), trusted_ms),
    );
    // On the leader: carries out rewinds.
    start(
        registry,
        Rewind::new(context.clone(), group.clone(), core.master_keys),
    );
    // Publishes the usage of buckets. On the leader, also counts the contents of buckets that version 0.2 created.
    start(registry, BucketUsage::new(context.clone(), group.clone()));

    // Re-encrypts the secrets of access keys, for a new root credential or after an upgrade.
    start(
        registry,
        KeySecrets::new(metadata.clone(), core.roots.clone(), core.number),
    );
    // Re-encrypts the secrets of targets in the same cases.
    start(
        registry,
        TargetSecretsUpdater::new(metadata.clone(), core.roots),
    );

    // On the leader: deletes the events in change logs that no consumer needs any more.
    start(registry, Trim::new(metadata.clone(), group.clone()));

    // On the leader: fetches the signing keys of OIDC issuers.
    start(
        registry,
        IssuerKeys::new(metadata.clone(), group.clone(), core.fetch_issuer_keys),
    );
    // Takes this node through a rotation of the CA, and saves the list of members.
    let identity = IdentityUpdater {
        context: context.clone(),
        group,
        keys: core.cluster_keys,
        dialler: core.dialler,
        seen: core.ca,
    };
    start(registry, identity);
}
