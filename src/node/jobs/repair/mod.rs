//! The repair job: carries out the planner's steps ([`engine::placement::plan`]), for repair, drain, spreading, `optimize`
//! and rebalancing.
//!
//! There is no coordinator. Each core plans the groups of its share of the partitions, and takes the steps whose new shards
//! go to its node, most urgent first. The placement index is the queue: a blob leaves its group when its step is committed.
//! A record changes by compare-and-swap, so two nodes that disagree only waste work.
//!
//! Nothing holds up urgent work for long: a plan is renewed every few seconds, even within a group, and steps that are optional
//! or write to a slow drive get only half of the permits.

mod step;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::blob::RateLimiter;
use engine::crypto::KeyRing;
use engine::io::{Instant, Permit, Semaphore, now, spawn, yield_now};
use engine::placement::group::{BlobCount, Group};
use engine::placement::home_core;
use engine::placement::plan::{Action, Reason, Step, Topology};
use raft::Metadata;
use raft::state::cluster::index::ReferencedBlob;
use raft::state::key;
use raft::state::record::{Bytes16, Member};

use super::{Context, Job, JobError, Next, object_of};
use crate::limits::{JOB_POLL_INTERVAL, REPAIR_BACKOFF, REPAIR_CONCURRENCY};
use crate::telemetry::metrics::{JobProgress, REPAIR_JOB};

/// After this long, the job plans again before it starts another blob, because more urgent work may have come up.
const PLAN_LIFETIME: Duration = Duration::from_secs(5);
/// A blob counts towards [`REPAIR_CONCURRENCY`] once per this many bytes, and for at most a quarter of it.
const BYTES_PER_PERMIT: u64 = 512 << 10;

/// The repair job of one core.
pub struct Repair {
    repairer: Rc<Repairer>,
    permits: Semaphore,
    /// Low-priority steps (see [`Repair::is_low_priority`]) need these permits too.
    low_priority_permits: Semaphore,
    /// For each interrupted group, the row at which to resume.
    resume: BTreeMap<Group, Vec<u8>>,
    /// The topology for which `settled` and the back-off are valid.
    topology: Option<Topology>,
    /// The groups in which this node has nothing to do.
    settled: BTreeSet<Group>,
    /// The version of the census in which all groups were settled.
    idle_at: Option<u64>,
    /// Whether "repair started" was logged, and "repair finished" was not yet.
    is_announced: bool,
}

/// The progress of carrying out one plan.
struct Round {
    topology: Topology,
    ends: Instant,
    /// Whether a step was started for any blob.
    has_started: bool,
    /// Whether a group was interrupted, so that the plan must be renewed.
    is_over: bool,
}

/// A group and its step, shared by the tasks for the group's blobs.
struct PlannedStep {
    group: Group,
    step: Step,
}

/// Takes the steps for single blobs. The job shares it with its tasks.
struct Repairer {
    context: Context,
    /// The master keys of this node.
    keys: Arc<KeyRing>,
    /// Limits the bytes that the node writes.
    limiter: Arc<RateLimiter>,
    /// The blobs that are being worked on.
    in_flight: RefCell<BTreeSet<Bytes16>>,
    /// The groups in which a blob has failed: in how many rounds, and when to try again.
    failed: RefCell<BTreeMap<Group, (u32, Instant)>>,
    /// The blobs that were completed since the job was last idle.
    done: RefCell<BlobCount>,
}

impl Repair {
    /// Creates the job.
    pub fn new(context: Context, keys: Arc<KeyRing>, limiter: Arc<RateLimiter>) -> Repair {
        Repair {
            repairer: Rc::new(Repairer {
                context,
                keys,
                limiter,
                in_flight: RefCell::default(),
                failed: RefCell::default(),
                done: RefCell::default(),
            }),
            permits: Semaphore::new(REPAIR_CONCURRENCY),
            low_priority_permits: Semaphore::new(REPAIR_CONCURRENCY.div_ceil(2)),
            resume: BTreeMap::new(),
            topology: None,
            settled: BTreeSet::new(),
            idle_at: None,
            is_announced: false,
        }
    }

    /// Returns this core's steps, most urgent first.
    async fn plan(&mut self, topology: &Topology) -> Vec<(Group, Step)> {
        let Context {
            metadata,
            shards,
            cluster,
            ..
        } = &self.repairer.context;
        let mut steps = Vec::new();
        let mut groups = 0;
        metadata
            .census()
            .for_each(
                |partition| home_core(partition, shards.cores()) == shards.core(),
                |group: Group, _| {
                    groups += 1;
                    if self.settled.contains(&group) {
                        return;
                    }
                    match topology.plan(&group) {
                        Some(step) if step.node() == cluster.number() => steps.push((group, step)),
                        _ => {
                            self.settled.insert(group);
                        }
                    }
                },
            )
            .await;
        // Groups that no longer exist must not pile up. `steps` is still ordered by group.
        if self.settled.len() > 2 * groups {
            self.settled.clear();
        }
        self.repairer
            .failed
            .borrow_mut()
            .retain(|group, _| has_step(&steps, group));
        self.resume.retain(|group, _| has_step(&steps, group));
        // A blob with too few intact shards can rarely be repaired, and must not hold up the endangered ones.
        steps.sort_by_cached_key(|(_, step)| {
            (
                self.is_low_priority(step),
                step.reason,
                step.margin < 0,
                step.priority(),
            )
        });
        engine::reach!(
            "most-endangered-repaired-first",
            steps
                .windows(2)
                .any(|pair| pair[0].1.margin < pair[1].1.margin)
        );
        steps
    }

    /// Whether a step has low priority: it is optional, or writes to a slow or unstable drive.
    fn is_low_priority(&self, step: &Step) -> bool {
        let targets = match &step.action {
            Action::Move { to, .. } => std::slice::from_ref(to),
            Action::Reencode { to, .. } => &to[..],
        };
        let mut statuses = targets
            .iter()
            .filter_map(|drive| self.repairer.context.cluster.drive_status(*drive));
        step.reason != Reason::Repair || statuses.any(|status| status.is_limping())
    }

    /// Waits for the permits for a blob of this size; `None` if that takes longer than a plan lasts.
    async fn admit(&self, size: u64, is_low_priority: bool) -> Option<(Permit, Option<Permit>)> {
        let weight = usize::try_from(size.div_ceil(BYTES_PER_PERMIT)).unwrap_or(usize::MAX);
        let weight = weight.min(REPAIR_CONCURRENCY.div_ceil(4));
        let low_priority_permit = if is_low_priority {
            Some(
                self.low_priority_permits
                    .acquire_within(weight, PLAN_LIFETIME)
                    .await?,
            )
        } else {
            None
        };
        let permit = self.permits.acquire_within(weight, PLAN_LIFETIME).await?;
        Some((permit, low_priority_permit))
    }

    /// Starts a task for each blob of a group, until the round is over.
    async fn start_group(
        &mut self,
        round: &mut Round,
        group: Group,
        step: Step,
    ) -> Result<(), JobError> {
        let repairer = self.repairer.clone();
        let Context {
            metadata, cluster, ..
        } = &repairer.context;
        let limiter = &repairer.limiter;
        let in_flight = &repairer.in_flight;
        let is_low_priority = self.is_low_priority(&step);
        let mut start = self.resume.remove(&group);
        let planned = Rc::new(PlannedStep { group, step });
        let mut topology_checked_at = now();
        loop {
            let (blobs, next) = metadata.blobs_of(&planned.group, start).await?;
            for (entry, resolved) in blobs {
                let (row, blob) = match resolved {
                    Ok(referenced_blob) => referenced_blob,
                    Err(error) => {
                        repairer.fail(&planned.group, &planned.step, &entry.record.owner, &error);
                        continue;
                    }
                };
                if in_flight.borrow().contains(&entry.data_id) {
                    continue;
                }
                if is_low_priority {
                    // Let the steps that were started join the limiter's queue, and start no more until it is served. A
                    // repair that comes up would have to wait behind all of them.
                    yield_now().await;
                    limiter.acquire(0).await;
                }
                let has_time = !round.has_started || now() <= round.ends;
                let permits = if has_time {
                    self.admit(blob.size, is_low_priority).await
                } else {
                    None
                };
                if permits.is_some()
                    && let Some(bytes) = step::charge_in_advance(&planned.step.action, blob.size)
                {
                    limiter.acquire(bytes).await;
                }
                round.is_over = permits.is_none();
                if topology_checked_at.elapsed() > JOB_POLL_INTERVAL / 4 {
                    topology_checked_at = now();
                    round.is_over |= cluster.topology() != round.topology;
                }
                if round.is_over {
                    engine::reach!("repair-group-interrupted");
                    self.resume.insert(
                        planned.group.clone(),
                        key::index(&planned.group, blob.data_id),
                    );
                    return Ok(());
                }
                in_flight.borrow_mut().insert(blob.data_id);
                let repairer = self.repairer.clone();
                let planned = planned.clone();
                spawn(async move {
                    repairer
                        .run(&planned.group, &planned.step, (row, blob))
                        .await;
                    drop(permits);
                });
                round.has_started = true;
            }
            let Some(next) = next else { return Ok(()) };
            start = Some(next);
        }
    }

    /// Logs the beginning and the end of a run of work.
    fn log_start_or_finish(&mut self, first: Option<&Step>) {
        let core = self.repairer.context.shards.core();
        let was_announced = std::mem::replace(&mut self.is_announced, first.is_some());
        match (was_announced, first) {
            (false, Some(step)) => {
                tracing::info!(core, reason = step.reason.name(), "repair started")
            }
            (true, None) => {
                let BlobCount { blobs, bytes } = self.repairer.done.take();
                tracing::info!(core, blobs, bytes, "repair finished");
            }
            _ => {}
        }
    }
}

impl Job for Repair {
    const NAME: &'static str = REPAIR_JOB;

    async fn step(&mut self, _: &Arc<JobProgress>) -> Result<Next, JobError> {
        let Context {
            metadata, cluster, ..
        } = self.repairer.context.clone();
        // The profile is too small until the surviving members are back, and re-encoding to it would lose redundancy.
        if awaits_readmission(&metadata) {
            return Ok(Next::Idle);
        }
        let topology = cluster.topology();
        let version = metadata.census().versions().groups;
        if self.topology.as_ref() != Some(&topology) {
            self.topology = Some(topology.clone());
            self.idle_at = None;
            self.settled.clear();
            self.repairer.failed.borrow_mut().clear();
        }
        if self.idle_at == Some(version) {
            return Ok(Next::Idle);
        }
        let steps = self.plan(&topology).await;
        self.log_start_or_finish(steps.first().map(|(_, step)| step));
        if steps.is_empty() {
            self.idle_at = Some(version);
            return Ok(Next::Idle);
        }
        let mut round = Round {
            topology,
            ends: now() + PLAN_LIFETIME,
            has_started: false,
            is_over: false,
        };
        for (group, step) in steps {
            if round.is_over {
                return Ok(Next::Continue);
            }
            if round.has_started && (now() > round.ends || cluster.topology() != round.topology) {
                return Ok(Next::Continue);
            }
            if !self.repairer.is_backing_off(&group) {
                self.start_group(&mut round, group, step).await?;
            }
        }
        Ok(if round.has_started || round.is_over {
            Next::Continue
        } else {
            Next::Wait
        })
    }
}

/// Whether a group is among the `steps`, which must be ordered by group.
fn has_step(steps: &[(Group, Step)], group: &Group) -> bool {
    steps
        .binary_search_by(|(planned, _)| planned.cmp(group))
        .is_ok()
}

/// What the commands that start a move say while [`awaits_readmission`] holds.
pub const PAUSED_BY_RECOVERY: &str =
    "no shard moves until the nodes that the recovery left out are readmitted or removed";

/// Whether repair is paused, because an unconfirmed recovery waits for a member to be readmitted or removed.
pub fn awaits_readmission(metadata: &Metadata) -> bool {
    metadata.settings().is_recovering && metadata.members().iter().any(is_awaited)
}

/// Whether a recovered cluster still waits for this member to rejoin.
pub fn is_awaited(member: &Member) -> bool {
    member.record.is_detached && member.record.is_counted()
}

impl Repairer {
    /// Whether a blob of the group has failed, and it is too early to try again.
    fn is_backing_off(&self, group: &Group) -> bool {
        let failed = self.failed.borrow();
        failed
            .get(group)
            .is_some_and(|(_, retry_at)| *retry_at > now())
    }

    /// Takes a step for one blob, and records the result.
    async fn run(&self, group: &Group, step: &Step, (row, blob): ReferencedBlob) {
        let progress = self.context.registry.job(step.reason.name());
        let id = blob.data_id;
        let size = blob.size;
        let _busy = progress.busy();
        let result = self.execute_step(step, &row, blob.clone(), &progress).await;
        if matches!(result, Ok(true)) {
            progress.add(BlobCount::one(size));
            *self.done.borrow_mut() += BlobCount::one(size);
        } else if !self.has_left_group(group, &blob).await {
            let cause = match result {
                Ok(_) => "its record or the drives changed meanwhile".to_owned(),
                Err(error) => error.to_string(),
            };
            self.fail(group, step, &row, &cause);
        }
        self.in_flight.borrow_mut().remove(&id);
    }

    /// Logs and counts the failure of the blob in `row`, and delays its group's next round.
    fn fail(&self, group: &Group, step: &Step, row: &[u8], cause: &dyn std::fmt::Display) {
        let progress = self.context.registry.job(step.reason.name());
        progress.fail(&format_args!(
            "cannot rebuild or move a shard of {}: {cause}",
            object_of(row)
        ));
        let mut failed = self.failed.borrow_mut();
        let (rounds, retry_at) = failed.entry(group.clone()).or_default();
        if *retry_at <= now() {
            *rounds += 1;
            *retry_at = now() + REPAIR_BACKOFF.pause(*rounds);
        }
    }

    /// Whether a blob is known to have left its group, so that a failed step no longer matters.
    async fn has_left_group(&self, group: &Group, blob: &raft::state::record::BlobRecord) -> bool {
        let metadata = &self.context.metadata;
        if metadata.read_barrier().await.is_err() {
            return false;
        }
        let data_id = engine::ids::DataId(blob.data_id.to_bytes());
        match metadata.find_blob(group.partition, data_id).await {
            Ok(Some((_, current))) => current.group().as_ref() != Some(group),
            Ok(None) => true,
            Err(_) => false,
        }
    }
}
