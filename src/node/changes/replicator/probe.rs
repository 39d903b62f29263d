//! Probes the replica. Probes distinguish an outage of the replica from a single version that cannot be copied, and
//! reject a replica that is unsuitable for the rule.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::io::{Instant, now, sleep, timeout};

use super::Replicator;
use crate::changes::Client;
use crate::changes::destination::{Replica, Site, SiteError};
use crate::changes::worker::{Condition, Forever, Stop, with_retries};
use crate::limits::{JOB_POLL_INTERVAL, REPLICA_PROBE_INTERVAL};

/// The minimum time between two probes.
const PROBE_PAUSE_MIN: Duration = Duration::from_millis(100);
/// For this long after a successful probe, a permanent error is attributed to the version being copied, without probing
/// again.
const PROBE_VALIDITY: Duration = Duration::from_secs(1);

/// A replica that has passed its last probe.
pub(super) struct Connection {
    pub(super) site: Arc<dyn Site>,
    pub(super) replica: Replica,
    probed_at: Instant,
}

/// The state of the probes.
#[derive(Default)]
pub(super) struct Prober {
    /// `None` before the first successful probe, and during an outage.
    connection: RefCell<Option<Rc<Connection>>>,
    begun: Cell<u64>,
    ended: Cell<u64>,
    /// The number of the latest probe that a step is waiting for.
    wanted: Cell<u64>,
    condition: Condition,
}

impl Replicator {
    /// Waits until the replica works.
    pub(super) async fn connection(&self) -> Rc<Connection> {
        let prober = &self.prober;
        loop {
            if let Some(connection) = &*prober.connection.borrow() {
                return connection.clone();
            }
            prober
                .condition
                .wait_until(|| prober.connection.borrow().is_some())
                .await;
        }
    }

    /// Whether the replica works, although a call has failed with this error. May wait for a new probe to find out.
    pub(super) async fn is_replica_working(&self, error: &SiteError) -> bool {
        let prober = &self.prober;
        let probed_at = prober
            .connection
            .borrow()
            .as_ref()
            .map(|connection| connection.probed_at);
        let Some(probed_at) = probed_at else {
            return false;
        };

        // Wait for a probe that starts after the failure. A probe that is already running may predate the outage.
        if error.is_transient || probed_at.elapsed() > PROBE_VALIDITY {
            let next = prober.begun.get() + 1;
            prober.wanted.set(next);
            prober.condition.changed();
            prober
                .condition
                .wait_until(|| prober.ended.get() >= next)
                .await;
        }

        prober.connection.borrow().is_some()
    }

    /// Probes the replica periodically, whenever a step requests a probe, and whenever the target is changed.
    pub(super) async fn keep_probing(&self) -> Forever {
        let prober = &self.prober;
        let mut failures = 0;
        loop {
            let (target, Client::Site(site)) = self.worker.client()? else {
                return Err(Stop::Released);
            };

            prober.begun.update(|count| count + 1);
            let probed = self.probe(&site).await?;
            let connection = probed.as_ref().ok().map(|replica| Connection {
                site,
                replica: replica.clone(),
                probed_at: now(),
            });
            prober.connection.replace(connection.map(Rc::new));
            prober.ended.set(prober.begun.get());
            prober.condition.changed();

            if let Err(error) = probed {
                failures += 1;
                self.worker.note_outage(&error);
                self.worker.back_off(failures, target.revision).await;
                continue;
            }
            failures = 0;
            self.worker.end_outage();

            // Wait until the next probe is due or requested, or until the target changes.
            let due = now() + REPLICA_PROBE_INTERVAL;
            sleep(PROBE_PAUSE_MIN).await;
            let is_wanted = || prober.wanted.get() > prober.ended.get();
            while now() < due && self.worker.target_revision() == Some(target.revision) {
                if timeout(JOB_POLL_INTERVAL, prober.condition.wait_until(is_wanted))
                    .await
                    .is_ok()
                {
                    break;
                }
            }
        }
    }

    /// Probes the replica once. The inner result is the replica, or the reason why it cannot be used now.
    async fn probe(&self, site: &Arc<dyn Site>) -> Result<Result<Replica, String>, Stop> {
        let worker = &self.worker;
        let replica = match site.probe(Some(self.rule.bucket.clone())).await {
            Ok(replica) => replica.ok_or(Stop::Released)?,
            Err(error) => return Ok(Err(error.text)),
        };

        let metadata = worker.metadata();
        let bucket = with_retries(async || metadata.local_bucket(&worker.bucket).await).await?;
        let bucket = bucket.ok_or(Stop::Released)?;
        let (consumer, _) = worker.read(0, 0).await?;
        let rule = consumer.rule.ok_or(Stop::Released)?;
        let verdict = replica.check_source(&bucket, metadata.bucket_identity(&bucket), &rule);

        // Record the buckets that this rule's copies reach, directly or indirectly, by which other clusters detect a
        // loop. A rejected rule records none. Otherwise all the other rules of the loop would be rejected too.
        let mut downstream = Vec::new();
        if verdict.is_ok() {
            downstream.push(replica.identity);
            downstream.extend(&replica.downstream);
        }
        if worker.progress(|progress| progress.downstream != downstream) {
            worker.update(|progress| progress.downstream = downstream);
        }

        // A new identity means that the replica may have lost its copies.
        let known = worker.progress(|progress| progress.replica);
        if verdict.is_ok() && known != Some(replica.identity) {
            if known.is_some() {
                engine::reach!("replica-replaced");
                tracing::warn!(
                    bucket = worker.bucket,
                    "the replica was replaced or recovered, so all versions are compared again"
                );
                self.rescan(None, self.queues.position.get());
            }
            worker.update(|progress| progress.replica = Some(replica.identity));
        }

        Ok(verdict.map(|()| replica))
    }
}
