//! Notifications and replication, which consume the change logs of buckets.
//!
//! A *target* is a webhook, a Kafka topic or an S3 server. [`targets`] defines them, and [`destination`] is the
//! interface to their clients. A *consumer* is a reader of one bucket's change log: either all notifications for one
//! target, or one replication rule. Its *cursor* is the sequence number up to which it has handled the log.
//!
//! Every node runs the [`Consumers`] job, which claims a share of the consumers and starts a *worker* for each. The
//! node that holds the claim is the consumer's *owner*. A worker reads the change log from this node's own metadata,
//! and saves its progress through Raft. After any failure, another node continues from the saved cursor. It may repeat
//! work, but it never skips any.

mod claim;
pub mod destination;
mod notifier;
mod queues;
mod replicator;
pub(crate) mod report;
pub(crate) mod secrets;
pub mod targets;
pub(crate) mod trim;
pub mod versions;
mod worker;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use claim::Observation;
use destination::{Connector, Sink, Site, Target};
use engine::io::{Instant, now, random_u64, spawn, yield_if_needed};
use futures_lite::future;
use raft::Metadata;
use raft::metadata::{ConsumerState, LogState};
use raft::state::changes::read;
use raft::state::record::{
    BucketRecord, MemberState, Owner, ReplicationRule, TargetRecord, TargetServer,
};
use s3::auth::sigv4::keys::Credentials;
use worker::Stop;

use super::jobs::{Context, Job, JobError, Next};
use crate::latch::Latch;
use crate::limits::NOTIFICATION_PAGE_EVENTS;
use crate::telemetry::stats::JobProgress;

/// The pause after a periodic scan is this multiple of the scan's duration, within the limits that each scan sets.
const PAUSE_FACTOR: u32 = 10;
/// The busy consumers of one webhook or Kafka target together read at most this many full pages of events at a time. If
/// there are more consumers than that, each reads a smaller page.
const PAGES_PER_SINK: usize = 8;

/// What the consumers need, in addition to their [`Context`], in order to reach their targets.
#[derive(Clone)]
pub(crate) struct Outlets {
    pub connector: Arc<dyn Connector>,
    /// The root credentials, which decrypt the targets' secrets; `None` if the node does not serve S3.
    pub credentials: Option<Credentials>,
    pub region: String,
    /// Stops the workers at shutdown. Otherwise the stopping node would reject their reads, and they would report
    /// failed copies.
    pub shutdown: Latch,
}

impl Outlets {
    /// Probes a rule's replica, and checks that the bucket `source` can replicate to it. A target that does not respond
    /// passes the check, because the replicator probes it again before it copies anything.
    ///
    /// # Errors
    /// Returns the reason why the bucket cannot replicate, with the operator's next step.
    pub(crate) async fn check_replica(
        &self,
        metadata: &Metadata,
        source: &BucketRecord,
        target: TargetRecord,
        rule: ReplicationRule,
    ) -> Result<(), String> {
        let roots = self
            .credentials
            .as_ref()
            .map(|credentials| credentials.snapshot().table);
        let target = Target::decrypt(target, &roots.unwrap_or_default());
        let site = self
            .connector
            .site(target.ok_or("the target's secrets cannot be decrypted: see `hamster status`")?);

        match site.probe(Some(rule.bucket.clone())).await {
            Ok(Some(replica)) => {
                replica.check_source(source, metadata.bucket_identity(source), &rule)
            }
            Err(error) if !error.is_transient => Err(error.text),
            Ok(None) | Err(_) => Ok(()),
        }
    }
}

/// The client of one revision of a target.
#[derive(Clone)]
enum Client {
    /// The client of a webhook or of Kafka, and the number of events that each of its consumers reads at a time.
    Sink(Arc<dyn Sink>, usize),
    Site(Arc<dyn Site>),
}

/// The state that the job shares with its workers.
struct Shared {
    metadata: Metadata,
    region: String,
    /// The targets whose secrets this node can decrypt, by name.
    targets: RefCell<BTreeMap<String, (Target, Client)>>,
    /// The consumers that have a worker on this node, by id. The flag says whether other nodes expect the worker to
    /// make progress.
    workers: RefCell<BTreeMap<u64, Rc<Cell<bool>>>>,
}

/// Reads the state of all change logs at a limited rate. While there are no change logs, it reads again only after a
/// bucket's record has changed, because only such a change can create one.
struct LogReader {
    metadata: Metadata,
    /// The value of `buckets_version` at the last read, if that read found no log.
    empty_at: Option<u64>,
    due: Instant,
}

impl LogReader {
    fn new(metadata: Metadata) -> LogReader {
        LogReader {
            metadata,
            empty_at: None,
            due: now(),
        }
    }

    /// Returns the logs; `None` if it is not worth reading them now.
    async fn read(&mut self) -> raft::Result<Option<Vec<LogState>>> {
        let version = self.metadata.buckets_version();
        let began = now();
        if self.empty_at == Some(version) || began < self.due {
            return Ok(None);
        }

        let logs = self.metadata.change_logs().await?;
        self.empty_at = logs.is_empty().then_some(version);
        self.due = now() + (began.elapsed() * PAUSE_FACTOR).min(claim::POLL_INTERVAL_MAX);
        Ok(Some(logs))
    }
}

/// The job that claims consumers and starts their workers. It runs on one core of each node.
pub struct Consumers {
    context: Context,
    outlets: Outlets,
    logs: LogReader,
    shared: Rc<Shared>,
    observations: BTreeMap<u64, Observation>,
}

impl Consumers {
    /// Creates the job.
    pub(crate) fn new(context: Context, outlets: Outlets) -> Consumers {
        let shared = Shared {
            metadata: context.metadata.clone(),
            region: outlets.region.clone(),
            targets: RefCell::default(),
            workers: RefCell::default(),
        };
        Consumers {
            logs: LogReader::new(context.metadata.clone()),
            context,
            outlets,
            shared: Rc::new(shared),
            observations: BTreeMap::new(),
        }
    }

    /// Updates the clients, so that each target in use has one client with the target's current settings.
    fn connect(&self, records: Vec<TargetRecord>, consumers: &[ConsumerState]) {
        let Some(credentials) = &self.outlets.credentials else {
            return;
        };
        let roots = credentials.snapshot().table;

        let mut old = self.shared.targets.take();
        let mut targets = BTreeMap::new();
        for record in records.into_iter().filter(|record| record.consumers > 0) {
            // The job `target-secrets` reports a target whose secrets cannot be decrypted.
            let Some(target) = Target::decrypt(record, &roots) else {
                continue;
            };

            let record = &target.record;
            let known = old.remove(&record.name);
            let mut client = match &known {
                Some((known, client)) if known.has_same_client(&target) => client.clone(),
                _ if record.is_s3() => Client::Site(self.outlets.connector.site(target.clone())),
                _ => Client::Sink(self.outlets.connector.sink(target.clone()), 0),
            };

            // Divide the target's budget of events among its busy consumers.
            if let Client::Sink(_, page) = &mut client {
                let count = busy(&record.name, consumers).count().max(PAGES_PER_SINK);
                *page = (PAGES_PER_SINK * NOTIFICATION_PAGE_EVENTS).div_ceil(count);
            }

            // A replaced client still finishes its copies, so it gets the new bandwidth limit too.
            for client in known.iter().map(|(_, client)| client).chain([&client]) {
                if let (Client::Site(site), Some(TargetServer::S3(server))) =
                    (client, &record.server)
                {
                    site.set_bandwidth(
                        server
                            .bandwidth
                            .div_ceil(busy_nodes(&record.name, consumers)),
                    );
                }
            }

            targets.insert(record.name.clone(), (target, client));
        }

        self.shared.targets.replace(targets);
    }

    /// Returns the numbers of the members that this node can reach, in order.
    fn reachable_members(&self) -> Vec<u16> {
        let cluster = &self.context.cluster;
        let mut numbers = Vec::new();
        for member in self.context.metadata.members().iter() {
            let is_reachable =
                member.number == cluster.number() || cluster.is_reachable(member.number);
            if is_reachable && member.record.state() != MemberState::Removed {
                numbers.push(member.number);
            }
        }
        numbers
    }

    /// Starts a task that claims a consumer, and works on it until the claim is lost or the node stops.
    fn start_worker(&self, state: &ConsumerState, progress: &Arc<JobProgress>) {
        let id = state.record.id;
        let revision = state.record.revision;
        let owner = Owner {
            node: self.context.cluster.number().into(),
            claim: random_u64(),
        };

        let needs_heartbeat = Rc::new(Cell::new(true));
        self.shared
            .workers
            .borrow_mut()
            .insert(id, needs_heartbeat.clone());

        let shared = self.shared.clone();
        let shutdown = self.outlets.shutdown.clone();
        let progress = progress.clone();
        spawn(async move {
            let work = async {
                let worker =
                    worker::claim(shared.clone(), id, revision, owner, needs_heartbeat).await?;
                let consume = async {
                    match worker.rule.clone() {
                        Some(rule) => replicator::run(worker.clone(), rule).await,
                        None => notifier::run(worker.clone()).await,
                    }
                };
                future::or(worker.keep_saving(), consume).await
            };

            let stopping = async {
                shutdown.wait().await;
                Err(Stop::Released)
            };
            if let Err(Stop::Failed(error)) = future::or(stopping, work).await {
                progress.fail(&error);
            }
            shared.workers.borrow_mut().remove(&id);
        });
    }
}

/// Returns the consumers of a target that have work.
fn busy<'a>(
    target: &str,
    consumers: &'a [ConsumerState],
) -> impl Iterator<Item = &'a ConsumerState> {
    consumers
        .iter()
        .filter(move |state| state.record.target == target && claim::has_work(state))
}

/// Returns the number of nodes that have work for a target, and therefore share its bandwidth. The result is at least
/// 1.
fn busy_nodes(target: &str, consumers: &[ConsumerState]) -> u64 {
    let nodes: BTreeSet<u32> = busy(target, consumers)
        .filter_map(|state| Some(state.record.owner?.node))
        .collect();
    nodes.len().max(1) as u64
}

impl Job for Consumers {
    const NAME: &'static str = "consumers";

    async fn step(&mut self, progress: &Arc<JobProgress>) -> Result<Next, JobError> {
        let Some(logs) = self.logs.read().await? else {
            return Ok(Next::Idle);
        };
        let consumers: Vec<ConsumerState> =
            logs.into_iter().flat_map(|log| log.consumers).collect();

        let mut records = Vec::new();
        if !consumers.is_empty() {
            records = self
                .context
                .metadata
                .read_applied(|rows| read::targets(rows))
                .await?;
        }
        self.connect(records, &consumers);

        let members = self.reachable_members();
        let own_number = self.context.cluster.number();
        let mut earlier = std::mem::take(&mut self.observations);
        for state in &consumers {
            let id = state.record.id;
            let observation = Observation::next(earlier.remove(&id), state, now());
            self.observations.insert(id, observation);

            if let Some(needs_heartbeat) = self.shared.workers.borrow().get(&id) {
                needs_heartbeat.set(claim::has_work(state));
                continue;
            }

            let has_client = self
                .shared
                .targets
                .borrow()
                .contains_key(&state.record.target);
            let is_stopping = self.outlets.shutdown.is_open();
            if has_client
                && !is_stopping
                && observation.may_claim(state, own_number, &members, now())
            {
                self.start_worker(state, progress);
            }
            yield_if_needed().await;
        }

        self.context.registry.publish_consumers(consumers);
        Ok(Next::Idle)
    }
}
