//! The parts of [`super::Admin`] that only some operations use, grouped by topic.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use engine::crypto::KeyRing;
use engine::io::timeout;
use engine::rate::RateLimiter;
use raft::state::record::CaRecord;

use super::status::load_samples::LoadSamples;
use crate::cluster::tls::ClusterKeys;
use crate::cluster::{ErrorCode, RpcResult};
use crate::health::{LastContacts, NodeHealth};
use crate::jobs::access_keys::Roots;
use crate::jobs::survey::RedundancyCalculator;
use crate::latch::Latch;
use crate::telemetry::stats::StatsRegistry;
use crate::telemetry::trace::Tracer;

/// How long an operation that commits a command waits for a node that is still starting.
const START_TIMEOUT: Duration = Duration::from_secs(8);

/// Holds operations back until the node has started. This is needed because the cluster port opens earlier.
#[derive(Clone)]
pub struct StartGate {
    /// Opens when startup has finished or has been cancelled.
    pub finished: Latch,
    /// Set before `finished` opens if startup was cancelled.
    pub cancelled: Arc<AtomicBool>,
}

impl StartGate {
    /// Whether startup has finished or has been cancelled.
    pub(super) fn is_open(&self) -> bool {
        self.finished.is_open()
    }

    /// Waits until the node can commit commands. After a timeout, `health` supplies the reason.
    pub(super) async fn wait(&self, health: &NodeHealth) -> RpcResult<()> {
        if timeout(START_TIMEOUT, self.finished.wait()).await.is_err() {
            let needs = health.waits_for().join(", ");
            return Err(
                ErrorCode::Unavailable.with(format!("the node is still waiting for {needs}"))
            );
        }
        if self.cancelled.load(Ordering::Acquire) {
            return Err(ErrorCode::Unavailable.with("the node is shutting down"));
        }
        Ok(())
    }
}

/// This node's keys, credentials and certificates.
#[derive(Clone)]
pub struct Secrets {
    /// The master keys.
    pub master_keys: Arc<KeyRing>,
    /// The root credentials.
    pub roots: Roots,
    /// The certificates and keys of the cluster port.
    pub cluster_keys: Arc<ClusterKeys>,
    /// The state of the CA's rotation, about a second old.
    pub ca: Rc<RefCell<CaRecord>>,
}

/// What this node has observed about itself, its requests and its peers.
#[derive(Clone)]
pub struct Monitoring {
    /// The counters.
    pub stats: Arc<StatsRegistry>,
    /// Whether the node is ready, and its warnings.
    pub health: Arc<NodeHealth>,
    /// Collects requests for traces.
    pub tracer: Arc<Tracer>,
    /// When each member was last reachable.
    pub last_contacts: Rc<LastContacts>,
    /// The load of the last hour.
    pub load: Rc<LoadSamples>,
}

/// The parts of repair that operations read.
#[derive(Clone)]
pub struct RepairControls {
    /// Computes the redundancy of the stored blobs.
    pub calculator: RedundancyCalculator,
    /// Holds the repair rate that is in effect on this node.
    pub limiter: Arc<RateLimiter>,
}
