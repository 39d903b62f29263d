//! Publishes the cluster's health, as this node sees it, for the metrics, and logs each change once. The monitor uses
//! only what this node already knows, and queries no peer.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::drives::DiskFault;
use engine::io::{Instant, now, sleep, timeout};
use engine::placement::DriveId;
use raft::Metadata;
use raft::state::read;

use super::report::{Status, json_name};
use super::{Health, LocalReport, NodeHealth, Severity};
use crate::cluster::peer_pool::PeerPool;
use crate::limits::REPORT_INTERVAL;

/// The verdict is not logged for this long after the monitor starts, because the node is still connecting to its peers
/// and checking its drives.
const START_GRACE: Duration = Duration::from_secs(5);
/// A verdict of WARN is logged only once it has lasted this long. A node that joins or restarts causes a brief WARN
/// while it checks its drives.
const WARNING_DELAY: Duration = Duration::from_secs(10);
/// The timeout for reading the scrub's progress.
const READ_TIMEOUT: Duration = Duration::from_millis(500);

/// When this node could last reach each member.
#[derive(Default)]
pub struct LastContacts(RefCell<BTreeMap<u16, Instant>>);

impl LastContacts {
    /// Returns the time since a member was last reachable, or `None` if it has not been reachable since startup.
    pub fn elapsed(&self, member: u16) -> Option<Duration> {
        self.0
            .borrow()
            .get(&member)
            .map(|last_contact| last_contact.elapsed())
    }

    fn update(&self, peers: &PeerPool) {
        for member in peers.members() {
            if peers.cluster.is_reachable(member.number) {
                self.0.borrow_mut().insert(member.number, now());
            }
        }
    }
}

/// Watches the cluster from this node.
pub struct ClusterMonitor {
    /// The Raft core's handle to the metadata.
    pub metadata: Metadata,
    /// The Raft core's connections to the other members.
    pub peers: Rc<PeerPool>,
    /// Receives each report, from which the metrics are rendered.
    pub health: Arc<NodeHealth>,
    /// Receives the times at which members were reachable.
    pub last_contacts: Rc<LastContacts>,
}

impl ClusterMonitor {
    /// Publishes and logs the cluster's health at every interval, and never returns. `local_status` must build the
    /// report without querying any peer.
    pub async fn run(self, local_status: impl Fn() -> Status) {
        let cluster = &self.peers.cluster;
        let started = now();
        let mut healthy_at = started;
        let mut logged_checks = BTreeSet::new();
        let mut logged_faults = BTreeMap::new();
        let mut scrub_finished_ms = None;

        loop {
            self.last_contacts.update(&self.peers);

            // If the read fails, the previous value stays.
            let read_scrubs = self.metadata.read_applied(|rows| read::scrubs(rows));
            if let Ok(Ok(scrubs)) = timeout(READ_TIMEOUT, read_scrubs).await {
                scrub_finished_ms = scrubs
                    .get(&cluster.number())
                    .map(|scrub| scrub.last_finished_ms)
                    .filter(|ms| *ms > 0);
            }

            let status = local_status();

            log_drive_faults(&self.peers, &mut logged_faults);

            let severity = status.health.status();
            if severity == Severity::Ok {
                healthy_at = now();
            }
            let is_recent_warning =
                severity == Severity::Warn && healthy_at.elapsed() < WARNING_DELAY;
            if started.elapsed() > START_GRACE && !is_recent_warning {
                log_verdict(&status.health, &mut logged_checks);
            }

            self.health.set_report(LocalReport {
                status,
                scrub_finished_ms,
                scrub_interval: self.metadata.settings().scrub_interval(),
            });
            sleep(REPORT_INTERVAL).await;
        }
    }
}

/// Logs the verdict if the set of checks with a warning or an error has changed since it was last logged.
fn log_verdict(health: &Health, logged: &mut BTreeSet<String>) {
    let problems = health
        .checks
        .iter()
        .filter(|check| check.status() != Severity::Ok);
    let names: BTreeSet<String> = problems.map(|check| check.name.clone()).collect();
    if names == *logged {
        return;
    }

    let checks = names
        .iter()
        .map(String::as_str)
        .collect::<Vec<_>>()
        .join(",");
    match health.status() {
        Severity::Ok => tracing::info!("the cluster's health is OK"),
        other => tracing::warn!(
            checks,
            "the cluster's health is {}: see `hamster status`",
            json_name(other)
        ),
    }
    *logged = names;
}

/// Logs each drive of a peer whose fault has changed since it was last logged.
fn log_drive_faults(peers: &PeerPool, logged: &mut BTreeMap<DriveId, Option<DiskFault>>) {
    let cluster = &peers.cluster;
    for id in cluster.layout().drives().iter().map(|drive| drive.id) {
        if id.node() == cluster.number() {
            continue;
        }
        let Some(status) = cluster.drive_status(id) else {
            continue;
        };

        // Until a new link has carried the peer's report, the drive has a default status without a fault. That must not
        // be logged as "works again".
        if status.fault.is_none() && !status.is_verified {
            continue;
        }

        if logged.insert(id, status.fault).flatten() == status.fault {
            continue;
        }

        let node = peers.name_of(id.node());
        let drive = id.number();
        match status.fault {
            Some(fault) => {
                tracing::warn!(node, drive, "a peer's drive is down for writes: {fault}")
            }
            None => tracing::info!(node, drive, "a peer's drive works again"),
        }
    }
}
