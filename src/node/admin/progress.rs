//! Reports the progress of a drain and of a removal. Also starts, cancels and reports `optimize` and the scrub.

use std::time::Duration;

use engine::io::{now, sleep};
use engine::placement::PARTITIONS;
use engine::placement::group::{BlobCount, Group};
use engine::placement::layout::Role;
use engine::placement::plan::{Reason, Topology, reencode_reason};
use raft::state::command::{ChangeSettings, TopologyChange};
use raft::state::read;
use raft::state::record::{MemberState, ScrubFindings, ScrubRecord};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::status;
use super::topology::Target;
use super::{Admin, needs_consent};
use crate::cluster::RpcResult;
use crate::health;
use crate::health::report::{Count, Member, Status};
use crate::jobs::Job;
use crate::jobs::repair::PAUSED_BY_RECOVERY;
use crate::jobs::scrub::Scrub;
use crate::limits::REPAIR_BACKOFF;
use crate::text::eta_seconds;

/// How long `optimize` waits for a new member to serve. It is well within the operation's time limit.
const JOIN_WAIT: Duration = Duration::from_secs(8);
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The state of a long operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ProgressState {
    /// Work is left.
    #[default]
    Running,
    /// The operation is complete.
    Done,
    /// The operation was cancelled or undone, or never began.
    Cancelled,
}

/// The progress of a long operation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Progress {
    /// The operation's state.
    pub state: ProgressState,
    /// The blobs that are left. For a scrub: an estimate of the shards.
    pub left: Count,
    /// The recent rate of all nodes together.
    pub bytes_per_second: f64,
    /// The estimated time to completion at that rate, if known.
    pub eta_seconds: Option<u64>,
    /// What the operation is waiting for, and what to do; empty if no obstacle is known. A removal that is running
    /// always has an obstacle.
    pub obstacle: String,
}

impl Progress {
    fn new(state: ProgressState, left: BlobCount) -> Progress {
        Progress {
            state,
            left: left.into(),
            ..Progress::default()
        }
    }

    fn at_rate(self, bytes_per_second: f64) -> Progress {
        Progress {
            bytes_per_second,
            eta_seconds: eta_seconds(self.left.bytes, bytes_per_second),
            ..self
        }
    }
}

impl AsRef<Progress> for Progress {
    fn as_ref(&self) -> &Progress {
        self
    }
}

/// What to do with a job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum JobAction {
    /// Only report the job's progress.
    #[default]
    Show,
    /// Start the job.
    Start,
    /// Cancel the job.
    Cancel,
}

/// The request of [`super::api::Optimize`] and [`super::api::Scrub`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct JobRequest {
    /// What to do.
    pub action: JobAction,
    /// Whether the operator has agreed that, after `optimize`, some objects will tolerate fewer failures.
    pub confirmed: bool,
}

impl JobRequest {
    /// Whether the request does more than ask for the progress.
    pub(super) fn is_change(&self) -> bool {
        self.action != JobAction::Show
    }

    /// Whether the operator has confirmed the consequences that need consent.
    pub(super) fn is_confirmed(&self) -> bool {
        self.confirmed
    }

    /// Returns whether to start or to cancel the job; `None` for neither.
    fn starts(self) -> Option<bool> {
        match self.action {
            JobAction::Show => None,
            JobAction::Start => Some(true),
            JobAction::Cancel => Some(false),
        }
    }
}

/// One node's part in the requested scrub.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct NodeScrub {
    /// The node's name.
    pub name: String,
    /// Whether the node is up. A node that is down does its part when it returns.
    pub reachable: bool,
    /// Whether the node's pass is complete.
    pub finished: bool,
    /// The completed part of the node's pass, from 0 to 1.
    pub fraction: f64,
    /// The shards that the node has read.
    pub shards: u64,
    /// The size of the intact shards, bytes.
    pub bytes: u64,
    /// The shards that are missing or corrupt.
    pub damaged: u64,
    /// The shards that the node has not read, because their drive is missing or faulty.
    pub skipped: u64,
    /// An inconsistency that the check of the node's metadata found and could not repair.
    pub inconsistency: Option<String>,
    /// How often the node has rebuilt its metadata store after damage, since startup.
    pub rebuilds: u64,
    /// How often the node has found a drive's copy of its metadata damaged, since startup.
    pub damaged_copies: u64,
}

/// The response of [`super::api::Scrub`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct ScrubReport {
    /// The progress of the nodes that are up.
    pub progress: Progress,
    /// Each node's part.
    pub nodes: Vec<NodeScrub>,
}

impl AsRef<Progress> for ScrubReport {
    fn as_ref(&self) -> &Progress {
        &self.progress
    }
}

pub(super) async fn drain(admin: &Admin, target: Target) -> RpcResult<Progress> {
    admin.wait_for_start().await?;
    let topology = admin.current_topology().await?;

    let command = target.command(TopologyChange::Drain);
    let is_target_drive =
        |drive| command.concerns(drive) && topology.layout.position(drive).is_some();
    let mut drives = topology
        .layout
        .drives()
        .iter()
        .filter(|drive| command.concerns(drive.id));
    let is_draining = drives.all(|drive| drive.role == Role::Draining);

    let mut progress = planner_progress(admin, &topology, |group| {
        group.drives.iter().any(|drive| is_target_drive(*drive))
    })
    .await;
    if !is_draining {
        progress.state = ProgressState::Cancelled;
    }
    Ok(progress)
}

/// Reports the progress of a removal. It skips the read barrier, which might never complete on a node that is being
/// removed.
pub(super) async fn removal(admin: &Admin, target: Target) -> RpcResult<Progress> {
    let members = admin.metadata.members();
    let member = members
        .iter()
        .find(|member| u32::from(member.number) == target.node);

    let removal = target.command(TopologyChange::Remove);
    let state = match member {
        None => ProgressState::Done,
        // The command no longer applies once its target is gone.
        Some(member) if removal.applied_to(&member.record).is_none() => ProgressState::Done,
        Some(member) if member.record.state() == MemberState::Leaving => ProgressState::Running,
        Some(_) => ProgressState::Cancelled,
    };

    let mut progress = Progress::new(state, BlobCount::default());
    if state == ProgressState::Running {
        progress.obstacle =
            "the node has not given up its vote yet: if `hamster status` shows voters that are down, \
             start them"
                .to_owned();
    }
    Ok(progress)
}

pub(super) async fn optimize(admin: &Admin, request: JobRequest) -> RpcResult<Progress> {
    admin.wait_for_start().await?;

    if request.action == JobAction::Start {
        let joining = wait_for_joining_members(admin).await;
        if !request.confirmed {
            check_optimize(admin, joining).await?;
        }
    }

    if request.is_change() {
        let change = ChangeSettings {
            optimize: request.starts(),
            ..ChangeSettings::default()
        };
        admin.change_settings(change).await?;
    }

    let topology = admin.current_topology().await?;
    let mut progress = planner_progress(admin, &topology, |group| {
        group.profile != topology.layout.wanted_profile(group)
    })
    .await;
    if progress.state == ProgressState::Running && !topology.layout.is_optimizing() {
        progress.state = ProgressState::Cancelled;
    }
    Ok(progress)
}

/// Waits for members that were just admitted, because they may change the profile. Returns the name of a member that is
/// still joining after [`JOIN_WAIT`].
async fn wait_for_joining_members(admin: &Admin) -> Option<String> {
    let deadline = now() + JOIN_WAIT;
    loop {
        let members = admin.metadata.members();
        let joining = members
            .iter()
            .find(|member| member.record.state() == MemberState::Joining)?;
        if now() >= deadline {
            return Some(joining.record.name.clone());
        }
        sleep(JOIN_POLL_INTERVAL).await;
    }
}

/// Refuses to optimize while a member is `joining`, or if some blobs would tolerate fewer failures afterwards. The
/// error lists all reasons, because a single confirmation overrides them all.
async fn check_optimize(admin: &Admin, joining: Option<String>) -> RpcResult<()> {
    let layout = admin.current_topology().await?.layout;
    let mut weakened = BlobCount::default();
    let visit = |group: Group, count| {
        // Repair and drains re-encode some groups even without `optimize`, so skip those groups.
        if reencode_reason(&layout, &group).is_none()
            && layout.is_safer(group.profile, layout.wanted_profile(&group))
        {
            weakened += count;
        }
    };
    admin.metadata.census().for_each(|_| true, visit).await;

    let mut reasons = Vec::new();
    if let Some(name) = joining {
        reasons.push(format!(
            "{name} has joined but is not serving yet, and may change the profile. Either wait until \
             `hamster status` shows it as active, or confirm that you want to optimize now"
        ));
    }
    if weakened.blobs > 0 {
        let profile = if layout.uses_classes() {
            "of their class".to_owned()
        } else {
            layout.profile().to_string()
        };
        reasons.push(format!(
            "{} would tolerate fewer failures with the profile {profile}",
            Count::from(weakened)
        ));
    }

    if reasons.is_empty() {
        return Ok(());
    }
    Err(needs_consent(&reasons.join("; ")))
}

/// Reports the progress of the repair job on the placement groups that `is_pending` selects.
async fn planner_progress(
    admin: &Admin,
    topology: &Topology,
    is_pending: impl Fn(&Group) -> bool,
) -> Progress {
    let mut pending_blobs = BlobCount::default();
    let mut has_step = false;
    let mut is_readable = false;
    let visit = |group: Group, count| {
        if is_pending(&group) {
            pending_blobs += count;
            has_step = has_step || topology.plan(&group).is_some();
            is_readable |= group.margin(|drive| topology.is_available(drive)) >= 0;
        }
    };
    admin.metadata.census().for_each(|_| true, visit).await;

    if pending_blobs.blobs == 0 {
        return Progress::new(ProgressState::Done, pending_blobs);
    }

    let status = status::with_peers(admin).await;
    let jobs: Vec<_> = status
        .jobs
        .iter()
        .filter(|job| is_planned(&job.name))
        .collect();
    let rate: f64 = jobs.iter().map(|job| job.bytes_per_second).sum();
    let error = jobs
        .iter()
        .find_map(|job| job.error_within(REPAIR_BACKOFF.longest));

    let obstacle = if status.awaits_readmission() {
        PAUSED_BY_RECOVERY.to_owned()
    } else if !is_readable {
        "the remaining objects cannot be read: bring back the nodes or drives that are down, or see \
         `hamster damaged`"
            .to_owned()
    } else if !has_step {
        let obstacle = health::why_stuck(&status);
        format!("{}: {}", obstacle.cause, obstacle.next_step)
    } else if let Some(error) = error
        // A large blob takes a long time without changing the counts. An earlier error would make that look like a
        // standstill, so report the error only while no step is running.
        && !is_any_step_running(admin, &status)
    {
        format!("{error}; see `hamster jobs`")
    } else {
        String::new()
    };

    Progress {
        obstacle,
        ..Progress::new(ProgressState::Running, pending_blobs)
    }
    .at_rate(rate)
}

/// Whether the planner chooses the work of the job with this name.
fn is_planned(job: &str) -> bool {
    Reason::ALL.iter().any(|reason| reason.name() == job)
}

fn is_any_step_running(admin: &Admin, status: &Status) -> bool {
    // Skip the first report, which is this node's. Its jobs are cluster-wide sums, which count as running whenever work
    // is pending.
    let mut peers_jobs = status.all().skip(1).flat_map(|peer| &peer.jobs);
    let own_jobs = admin.monitoring.stats.jobs();
    peers_jobs.any(|job| job.running && is_planned(&job.name))
        || own_jobs
            .iter()
            .any(|job| job.is_busy && is_planned(job.name))
}

/// Starts or cancels the scrub if the request asks for that, and reports the progress of each node.
pub(super) async fn scrub(admin: &Admin, request: JobRequest) -> RpcResult<ScrubReport> {
    admin.wait_for_start().await?;

    if request.is_change() {
        let change = ChangeSettings {
            scrub: request.starts(),
            ..ChangeSettings::default()
        };
        admin.change_settings(change).await?;
    }

    admin.metadata.read_barrier().await?;
    let settings = admin.metadata.settings();
    let records = admin
        .metadata
        .read_applied(|rows| read::scrubs(rows))
        .await?;
    let status = status::with_peers(admin).await;

    let mut nodes = Vec::new();
    let mut unread_shards = BlobCount::default();
    for member in status.members.iter().filter(|member| member.is_counted()) {
        let record = records
            .get(&(member.number as u16))
            .cloned()
            .unwrap_or_default();
        let mut node = node_scrub(member, &record, settings.scrub_request);
        add_metadata_check(&mut node, &status, member, settings.scrub_request);

        if node.reachable {
            unread_shards += estimate_unread(member, node.fraction);
        }
        nodes.push(node);
    }

    let state = if settings.is_scrub_cancelled || settings.scrub_request == 0 {
        ProgressState::Cancelled
    } else if nodes.iter().all(|node| node.finished || !node.reachable) {
        ProgressState::Done
    } else {
        ProgressState::Running
    };

    let job = status
        .jobs
        .iter()
        .find(|job| job.name == Scrub::NAME)
        .cloned()
        .unwrap_or_default();
    let obstacle = job
        .error_within(health::RECENT_ERROR)
        .unwrap_or_default()
        .to_owned();

    Ok(ScrubReport {
        progress: Progress {
            obstacle,
            ..Progress::new(state, unread_shards)
        }
        .at_rate(job.bytes_per_second),
        nodes,
    })
}

/// Reports how far a member has read its shards for the scrub with the number `request`.
fn node_scrub(member: &Member, record: &ScrubRecord, request: u64) -> NodeScrub {
    let finished = record.finished_request >= request;
    let (findings, fraction) = if finished {
        (record.last, 1.0)
    } else if record.started_request >= request {
        let partition = crate::jobs::scrub::progress_of(&record.cursor);
        (record.current, f64::from(partition) / f64::from(PARTITIONS))
    } else {
        (ScrubFindings::default(), 0.0)
    };

    NodeScrub {
        name: member.name.clone(),
        reachable: member.reachable,
        finished,
        fraction,
        shards: findings.shards,
        bytes: findings.bytes,
        damaged: findings.damaged,
        skipped: findings.skipped,
        inconsistency: None,
        rebuilds: 0,
        damaged_copies: 0,
    }
}

/// Adds the result of checking a member's metadata, which is part of the scrub. The member has not finished until it
/// has reported that check for the scrub with the number `request`.
fn add_metadata_check(node: &mut NodeScrub, status: &Status, member: &Member, request: u64) {
    match status
        .of(member)
        .and_then(|report| report.metadata.as_ref())
    {
        Some(metadata) => {
            node.finished &= metadata.scrub_request >= request;
            node.inconsistency.clone_from(&metadata.inconsistency);
            node.rebuilds = metadata.rebuilds;
            node.damaged_copies = metadata.damaged_copies;
        }
        None => node.finished = false,
    }
}

/// Estimates the shards that a member has yet to read, once it has read this fraction of them.
fn estimate_unread(member: &Member, read_fraction: f64) -> BlobCount {
    let unread_fraction = 1.0 - read_fraction;
    let mut unread = BlobCount::default();
    for drive in &member.drives {
        unread += BlobCount {
            blobs: (drive.shards as f64 * unread_fraction) as u64,
            bytes: (drive.used_bytes as f64 * unread_fraction) as u64,
        };
    }
    unread
}
