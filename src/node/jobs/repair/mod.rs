//! The repair job, which carries out the planner's steps ([`engine::placement::plan`]) for repair, drain, spreading,
//! `optimize` and rebalancing.
//!
//! There is no coordinator. Each core plans the placement groups of its share of the partitions, and takes the steps
//! whose new shards go to its node, most urgent first. The work on one plan is a *round*. The placement index serves as
//! the queue: a blob leaves its group when its step is committed.
//!
//! All groups that have a shard on a hard drive belong to the last core, which moves their shards in the order of the
//! disk ([`ordered`]).
//!
//! A step must hold *permits*, which limit the concurrent work of a core. Urgent work never waits long. A plan is
//! renewed every few seconds, even in the middle of a group, and *low-priority* steps get only half of the permits. A
//! step has low priority if its reason is not repair, or if it writes to a slow or unstable drive.
//!
//! # Invariants
//!
//! 1. A step never overwrites or deletes a shard that a record refers to. It writes the new shards under a new id, and
//!    commits the new record only once they are durable. Only apply releases the old shards.
//! 2. A record changes only by compare-and-swap, so two nodes or cores that disagree only waste work.
//! 3. A re-encoding is committed only if every new shard was stored.
//! 4. A core takes at most one step at a time for each blob, and a step holds its permits until it has ended.
//! 5. The job stores no state of its own. A blob whose step fails or is interrupted stays in its group, where a later
//!    plan finds it again, also after a restart.
//! 6. No round begins while an unconfirmed recovery waits for a member ([`awaits_readmission`]).

mod batch;
mod ordered;
mod step;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use batch::Batching;
use engine::blob::rebuild::Reads;
use engine::crypto::KeyRing;
use engine::io::{Instant, Permit, Semaphore, now, spawn, yield_now};
use engine::placement::group::{BlobCount, Group};
use engine::placement::plan::{Action, Reason, Step, Topology};
use engine::placement::{DriveId, home_core};
use engine::rate::RateLimiter;
use ordered::Queues;
use raft::Metadata;
use raft::state::cluster::index::{IndexEntry, ReferencedBlob};
use raft::state::key;
use raft::state::record::{Bytes16, Member};

use super::{Context, Job, JobError, Next, object_of};
use crate::limits::{JOB_POLL_INTERVAL, REPAIR_BACKOFF, REPAIR_CONCURRENCY};
use crate::telemetry::stats::{JobProgress, REPAIR_JOB};

/// After this long, the job makes a new plan before it starts another blob, because more urgent work may have appeared.
const PLAN_LIFETIME: Duration = Duration::from_secs(5);
/// A blob takes one of the [`REPAIR_CONCURRENCY`] permits per this many bytes, but at most [`BATCH_PERMITS_MAX`].
const BYTES_PER_PERMIT: u64 = 512 << 10;
/// The most permits that one blob or one batch takes: a quarter of all permits.
const BATCH_PERMITS_MAX: usize = REPAIR_CONCURRENCY.div_ceil(4);

/// The repair job of one core.
pub struct Repair {
    repairer: Rc<Repairer>,
    queues: Queues,
    /// For each interrupted group, the row at which to resume.
    resume: BTreeMap<Group, Vec<u8>>,
    /// The topology for which `settled` and the back-off are valid.
    topology: Option<Topology>,
    /// The hard drives of the cluster. As with `topology`, a change invalidates `settled` and the back-off.
    hard_drives: BTreeSet<DriveId>,
    /// The groups in which this node has nothing to do, so that they need not be planned again.
    settled: BTreeSet<Group>,
    /// The version of the census at which all groups were settled.
    idle_at: Option<u64>,
    /// Whether "repair started" was logged, and "repair finished" was not yet.
    is_announced: bool,
}

/// The progress of carrying out one plan.
struct Round {
    topology: Topology,
    ends: Instant,
    /// Whether a step was started for any blob.
    has_started: Cell<bool>,
    /// Whether a group was interrupted, so that the plan must be renewed.
    is_over: Cell<bool>,
    topology_checked_at: Cell<Instant>,
}

/// A group and its step, shared by the tasks for the group's blobs.
struct PlannedStep {
    group: Group,
    step: Step,
    /// The number of the group's blobs.
    blobs: u64,
    urgency: Urgency,
}

/// The sort key of steps, most urgent first. Fields are compared from first to last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Urgency {
    /// Whether the step has another reason than [`Reason::Repair`], or writes to a slow or unstable drive.
    is_low_priority: bool,
    reason: Reason,
    /// Whether the blobs have too few intact shards. Such blobs can rarely be repaired, and must not delay the
    /// endangered blobs.
    is_unreadable: bool,
    /// How many more shards the blobs can lose.
    margin: i32,
}

/// The resources that some blobs must acquire before their steps may start.
struct Load {
    /// See [`BYTES_PER_PERMIT`].
    weight_bytes: u64,
    /// See [`step::charge_in_advance`].
    charged_bytes: usize,
}

/// The permits of some blobs. They are held until the steps of all these blobs have ended.
struct Admission {
    _permit: Permit,
    _low_priority_permit: Option<Permit>,
}

/// Takes the steps for single blobs. The job shares it with its tasks.
struct Repairer {
    context: Context,
    /// The master keys of this node.
    keys: Arc<KeyRing>,
    /// Limits the bytes that the node writes.
    limiter: Arc<RateLimiter>,
    permits: Semaphore,
    /// Low-priority steps need these permits too.
    low_priority_permits: Semaphore,
    batching: Batching,
    /// The blobs that are being worked on.
    in_flight: RefCell<BTreeSet<Bytes16>>,
    /// The groups in which a blob has failed, each with the number of failed rounds and the time of the next attempt.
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
                permits: Semaphore::new(REPAIR_CONCURRENCY),
                low_priority_permits: Semaphore::new(REPAIR_CONCURRENCY.div_ceil(2)),
                batching: Batching::default(),
                in_flight: RefCell::default(),
                failed: RefCell::default(),
                done: RefCell::default(),
            }),
            queues: Queues::default(),
            resume: BTreeMap::new(),
            topology: None,
            hard_drives: BTreeSet::new(),
            settled: BTreeSet::new(),
            idle_at: None,
            is_announced: false,
        }
    }

    /// Returns this core's steps, most urgent first.
    async fn plan(&mut self, topology: &Topology) -> Vec<Rc<PlannedStep>> {
        let Context {
            metadata,
            shards,
            cluster,
            ..
        } = &self.repairer.context;

        let mut steps = Vec::new();
        let mut groups = 0;
        let is_last_core = shards.core() + 1 == shards.cores();
        let is_home = |partition| home_core(partition, shards.cores()) == shards.core();
        let takes_other_partitions = is_last_core && !self.hard_drives.is_empty();

        metadata
            .census()
            .for_each(
                |partition| is_home(partition) || takes_other_partitions,
                |group: Group, count| {
                    let is_own = if group
                        .drives
                        .iter()
                        .any(|drive| self.hard_drives.contains(drive))
                    {
                        is_last_core
                    } else {
                        is_home(group.partition)
                    };

                    groups += usize::from(is_own);
                    if !is_own || self.settled.contains(&group) {
                        return;
                    }
                    match topology.plan(&group) {
                        Some(step) if step.node() == cluster.number() => {
                            steps.push(Rc::new(PlannedStep {
                                urgency: self.repairer.urgency(&step),
                                group,
                                step,
                                blobs: count.blobs,
                            }))
                        }
                        _ => {
                            self.settled.insert(group);
                        }
                    }
                },
            )
            .await;

        // Drop the state of groups that no longer exist, so that it does not accumulate. This must precede the sort,
        // because `has_step` needs `steps` ordered by group.
        debug_assert!(
            steps.is_sorted_by(|first, second| first.group < second.group),
            "the census visits each group once, in order"
        );
        if self.settled.len() > 2 * groups {
            self.settled.clear();
        }
        self.repairer
            .failed
            .borrow_mut()
            .retain(|group, _| has_step(&steps, group));
        self.resume.retain(|group, _| has_step(&steps, group));

        steps.sort_by_key(|planned| planned.urgency);
        engine::reach!(
            "most-endangered-repaired-first",
            steps
                .windows(2)
                .any(|pair| pair[0].step.margin < pair[1].step.margin)
        );
        steps
    }

    /// Starts a task for each blob of a group, in the order of the index, until the round is over.
    async fn start_group(
        &mut self,
        round: &Round,
        planned: &Rc<PlannedStep>,
    ) -> Result<(), JobError> {
        let repairer = &self.repairer;
        let PlannedStep { group, step, .. } = &**planned;
        let mut start = self.resume.remove(group);

        loop {
            let (entries, next) = repairer.context.metadata.blobs_of(group, start).await?;
            let startable = |(entry, resolved)| repairer.startable(planned, &entry, resolved);
            let mut blobs: Vec<ReferencedBlob> =
                entries.into_iter().filter_map(startable).collect();

            while let Some((_, first)) = blobs.first() {
                let (count, load) = repairer
                    .batching
                    .next(&step.action, blobs.iter().map(|(_, blob)| blob.size));
                debug_assert!(count > 0, "every batch starts at least one blob");

                let Some(admission) = repairer.admit(round, load, planned.urgency).await else {
                    self.resume
                        .insert(group.clone(), key::index(group, first.data_id));
                    return Ok(());
                };

                engine::reach!("small-blobs-moved-in-a-batch", count > 1);
                for blob in blobs.drain(..count) {
                    repairer.start(
                        round,
                        planned,
                        blob,
                        repairer.reads(step),
                        admission.clone(),
                    );
                }
            }

            let Some(next) = next else { return Ok(()) };
            start = Some(next);
        }
    }

    /// Starts steps of equal urgency, until the round is over.
    async fn start_tier(
        &mut self,
        round: &Rc<Round>,
        tier: &[Rc<PlannedStep>],
    ) -> Result<(), JobError> {
        let (workers, unordered) = self.queues.start(&self.repairer, round, tier);
        let mut result = Ok(());
        for planned in unordered {
            if result.is_err() || self.repairer.has_ended(round) {
                break;
            }
            if !self.repairer.is_backing_off(&planned.group) {
                result = self.start_group(round, &planned).await;
            }
        }
        result.and(self.queues.join(workers).await)
    }

    /// Logs when the job begins to have work, and when it has none left.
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

        // Until the surviving members have returned, the cluster's profile is too small, and re-encoding to it would
        // lose redundancy.
        if awaits_readmission(&metadata) {
            return Ok(Next::Idle);
        }

        let topology = cluster.topology();
        let version = metadata.census().versions().groups;
        let drives = topology.layout.drives().iter().map(|drive| drive.id);
        let hard_drives = drives
            .filter(|id| cluster.drive(*id).may_be_hdd())
            .collect();
        if self.topology.as_ref() != Some(&topology) || self.hard_drives != hard_drives {
            self.topology = Some(topology.clone());
            self.hard_drives = hard_drives;
            self.idle_at = None;
            self.settled.clear();
            self.repairer.failed.borrow_mut().clear();
        }

        if self.idle_at == Some(version) {
            return Ok(Next::Idle);
        }

        let steps = self.plan(&topology).await;
        self.log_start_or_finish(steps.first().map(|planned| &planned.step));
        self.queues.retain(&self.repairer, &steps);
        if steps.is_empty() {
            self.idle_at = Some(version);
            return Ok(Next::Idle);
        }

        let round = Rc::new(Round {
            topology,
            ends: now() + PLAN_LIFETIME,
            has_started: Cell::new(false),
            is_over: Cell::new(false),
            topology_checked_at: Cell::new(now()),
        });

        for tier in steps.chunk_by(|first, second| first.urgency == second.urgency) {
            if self.repairer.has_ended(&round) {
                break;
            }
            self.start_tier(&round, tier).await?;
        }

        Ok(if round.has_started.get() || round.is_over.get() {
            Next::Continue
        } else {
            Next::Wait
        })
    }
}

/// Whether a group is among the `steps`, which must be ordered by group.
fn has_step(steps: &[Rc<PlannedStep>], group: &Group) -> bool {
    steps
        .binary_search_by(|planned| planned.group.cmp(group))
        .is_ok()
}

/// The message that commands which would move shards print while [`awaits_readmission`] holds.
pub const PAUSED_BY_RECOVERY: &str =
    "no shard moves until the detached nodes are readmitted or removed";

/// Whether repair is paused, because an unconfirmed recovery waits for a member to be readmitted or removed.
pub fn awaits_readmission(metadata: &Metadata) -> bool {
    metadata.settings().is_recovering && metadata.members().iter().any(is_awaited)
}

/// Whether a recovered cluster still waits for this member to rejoin.
pub fn is_awaited(member: &Member) -> bool {
    member.record.is_detached && member.record.is_counted()
}

impl Repairer {
    fn urgency(&self, step: &Step) -> Urgency {
        let targets = match &step.action {
            Action::Move { to, .. } => std::slice::from_ref(to),
            Action::Reencode { to, .. } => &to[..],
        };
        let mut statuses = targets
            .iter()
            .filter_map(|drive| self.context.cluster.drive_status(*drive));
        let (reason, margin) = step.priority();
        Urgency {
            is_low_priority: reason != Reason::Repair
                || statuses.any(|status| status.is_slow_or_unstable()),
            reason,
            is_unreadable: margin < 0,
            margin,
        }
    }

    /// Whether the plan must be renewed before another blob is started. A round does not run out of time before it has
    /// started its first blob.
    fn has_ended(&self, round: &Round) -> bool {
        let has_time = !round.has_started.get() || now() <= round.ends;
        if !has_time || self.is_outdated(round) {
            round.is_over.set(true);
        }
        round.is_over.get()
    }

    /// Whether the topology has changed since the plan was made. A change ends the round.
    fn is_outdated(&self, round: &Round) -> bool {
        if round.topology_checked_at.get().elapsed() <= JOB_POLL_INTERVAL / 4 {
            return false;
        }
        if self.context.cluster.topology() == round.topology {
            round.topology_checked_at.set(now());
            return false;
        }
        round.is_over.set(true);
        true
    }

    /// Returns the blob of an entry. Returns `None` if the blob is already being worked on, or if its record is
    /// damaged. A damaged record is reported as a failure.
    fn startable(
        &self,
        planned: &PlannedStep,
        entry: &IndexEntry,
        resolved: raft::Result<ReferencedBlob>,
    ) -> Option<ReferencedBlob> {
        let report = |error: &raft::Error| {
            self.fail(&planned.group, &planned.step, &entry.record.owner, error)
        };
        let blob = resolved.inspect_err(report).ok()?;
        (!self.in_flight.borrow().contains(&entry.data_id)).then_some(blob)
    }

    /// Waits until steps with this load may start. Returns `None` if the round ends first.
    async fn admit(&self, round: &Round, load: Load, urgency: Urgency) -> Option<Rc<Admission>> {
        if urgency.is_low_priority {
            // Let the steps that were already started join the limiter's queue, and start no more until that queue is
            // empty. A new urgent repair would otherwise have to wait behind all of them.
            yield_now().await;
            self.limiter.acquire(0).await;
        }

        let admission = if self.has_ended(round) {
            None
        } else {
            self.acquire_permits(load.weight_bytes, urgency).await
        };
        if admission.is_none() {
            round.is_over.set(true);
        } else if load.charged_bytes > 0 {
            self.limiter.acquire(load.charged_bytes).await;
        }

        // The topology may have changed during the waits.
        let admission = if self.is_outdated(round) {
            None
        } else {
            admission
        };
        engine::reach!("repair-group-interrupted", admission.is_none());
        admission.map(Rc::new)
    }

    /// Acquires the permits for this weight. Returns `None` if a wait exceeds [`PLAN_LIFETIME`].
    async fn acquire_permits(&self, weight_bytes: u64, urgency: Urgency) -> Option<Admission> {
        let weight = usize::try_from(weight_bytes.div_ceil(BYTES_PER_PERMIT)).unwrap_or(usize::MAX);
        let weight = weight.min(BATCH_PERMITS_MAX);

        let low_priority_permit = if urgency.is_low_priority {
            Some(
                self.low_priority_permits
                    .acquire_within(weight, PLAN_LIFETIME)
                    .await?,
            )
        } else {
            None
        };
        Some(Admission {
            _permit: self.permits.acquire_within(weight, PLAN_LIFETIME).await?,
            _low_priority_permit: low_priority_permit,
        })
    }

    /// Returns a [`Reads`] that counts the bytes it reads as the traffic of this step.
    fn reads(&self, step: &Step) -> Reads {
        let progress = self.context.registry.job(step.reason.name());
        Reads::new(Rc::new(move |bytes| progress.add_traffic(bytes as u64, 0)))
    }

    /// Starts the task that takes a step for one blob.
    fn start(
        self: &Rc<Self>,
        round: &Round,
        planned: &Rc<PlannedStep>,
        (row, blob): ReferencedBlob,
        reads: Reads,
        admission: Rc<Admission>,
    ) {
        if !self.in_flight.borrow_mut().insert(blob.data_id) {
            return;
        }

        let repairer = self.clone();
        let planned = planned.clone();
        spawn(async move {
            repairer
                .run(&planned.group, &planned.step, (row, blob), reads)
                .await;
            drop(admission);
        });
        round.has_started.set(true);
    }

    /// Whether a blob of the group has failed, and it is too early to try again.
    fn is_backing_off(&self, group: &Group) -> bool {
        let failed = self.failed.borrow();
        failed
            .get(group)
            .is_some_and(|(_, retry_at)| *retry_at > now())
    }

    /// Takes a step for one blob, and records the result.
    async fn run(&self, group: &Group, step: &Step, (row, blob): ReferencedBlob, reads: Reads) {
        let progress = self.context.registry.job(step.reason.name());
        let id = blob.data_id;
        let size = blob.size;
        let _busy = progress.busy();

        let result = self
            .execute_step(step, &row, blob.clone(), reads, &progress)
            .await;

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

        let was_in_flight = self.in_flight.borrow_mut().remove(&id);
        debug_assert!(
            was_in_flight,
            "a blob is in flight for as long as its step runs"
        );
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
