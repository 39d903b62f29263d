//! Decides which checks are consequences of which others.
//!
//! Every relation is an arm of [`Situation::relation`]. Add a relation only if the report proves it, and not if it is
//! merely likely. A check without a known cause stays a finding of its own, with its own next step.

use super::blobs::why_stuck;
use super::{Observation, Subject};
use crate::health::CheckKind::{self, *};
use crate::health::report::{Drive, DriveState, Member, Status, Wait};

/// How a check depends on another.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Relation {
    /// The check results from the other check, or persists because of it.
    Follows,
    /// The check adds nothing to the other check, so it is not shown.
    Repeats,
}

/// The facts about the whole cluster on which the relations depend.
pub(super) struct Situation<'a> {
    status: &'a Status,
    /// The voters, if too few of them can work together for a quorum; otherwise empty.
    voters_without_quorum: Vec<&'a Member>,
    /// The kinds of checks that report why objects are stuck.
    obstacles: &'static [CheckKind],
    /// Whether any check explains why shards are unavailable.
    has_outage: bool,
    /// Whether any check explains why shards are misplaced.
    has_drain: bool,
}

impl<'a> Situation<'a> {
    pub(super) fn new(status: &'a Status, observations: &[Observation]) -> Situation<'a> {
        Situation {
            status,
            voters_without_quorum: voters_without_quorum(status),
            obstacles: why_stuck(status).reported_by,
            has_outage: observations
                .iter()
                .any(|any| explains_missing_shards(status, any)),
            has_drain: observations
                .iter()
                .any(|any| explains_misplaced_shards(status, any)),
        }
    }

    /// Returns how `effect` depends on `cause`; `None` if it does not.
    pub(super) fn relation(&self, effect: &Observation, cause: &Observation) -> Option<Relation> {
        if self.repeats(effect, cause) {
            return Some(Relation::Repeats);
        }

        let status = self.status;
        let pending = &status.data.pending;
        let is_same_node = || effect.subject.shares_node_with(&cause.subject);
        let follows = match (effect.kind, cause.kind) {
            (NoQuorum, NodeNotReady) => cause.subject.member().is_some_and(|member| {
                let is_needed = member.number == status.number || self.is_missing_voter(cause);
                is_needed && is_kept_out_of_raft(status, member)
            }),
            (NoQuorum, NodeDown | Partition | LinkFaulty) => self.is_missing_voter(cause),
            (JobFailing, NoQuorum) => self.has_lost_quorum(),
            (NoNodeReady, NodeNotReady) => true,
            (NodeDetached, RecoveryUnconfirmed) => true,

            (NodeNotReady, Partition | LinkFaulty) => {
                status.data.is_current && self.wait(effect) == Some(Wait::Quorum) && is_same_node()
            }
            (NodeSilent, LinkFaulty) => is_same_node() && is_own_link(status, cause),
            (DriveOpening | DriveUnverified | MetadataCopies, NodeNotReady) => {
                self.wait(cause) != Some(Wait::Fault) && is_same_node()
            }
            (DriveFault, NodeNotReady) => {
                let has_same_fault = matches!(
                    effect.subject,
                    Subject::Drive(member, drive) if member.shares_fault_with(drive)
                );
                has_same_fault && self.wait(cause) == Some(Wait::Fault) && is_same_node()
            }
            (MetadataCopies, DriveFault | DriveFull) => is_same_node(),
            (SuspectShards, DriveFault | DriveCorrupting) => is_same_node(),

            (WritesImpossible, NodeDown | NodeDetached | DriveFault | DriveOpening | DriveFull) => {
                let mut drives = cause.subject.drives().iter();
                drives.any(|drive| drive.state() != DriveState::Draining)
            }
            (Unavailable, DriveOpening) => {
                let mut drives = cause.subject.drives().iter();
                drives.any(|drive| drive.shards > 0)
            }
            (Critical | Degraded, Stuck) => !self.has_outage && pending.repair.blobs == 0,
            (Unavailable | Critical | Degraded, _) => explains_missing_shards(status, cause),
            (Misplaced, Stuck) => {
                !self.has_drain && pending.drain.blobs == 0 && pending.spread.blobs == 0
            }
            (Misplaced, _) => explains_misplaced_shards(status, cause),
            (Stuck, kind) if self.obstacles.contains(&kind) => {
                matches!(kind, DriveFull | DriveOpening) || explains_missing_shards(status, cause)
            }

            (
                NotificationRefused | ReplicationResynchronising | ReplicationScanning,
                TargetFailing,
            ) => effect.subject.target() == cause.subject.target(),
            (ReplicationFailed, TargetFailing) => {
                effect.subject.target() == cause.subject.target() && has_error_of_outage(effect)
            }
            _ => false,
        };
        follows.then_some(Relation::Follows)
    }

    fn repeats(&self, effect: &Observation, cause: &Observation) -> bool {
        let data = &self.status.data;
        match (effect.kind, cause.kind) {
            (NodeNotReady, NoQuorum) => {
                self.has_lost_quorum() && self.wait(effect) == Some(Wait::Quorum)
            }
            (NodeNotReady, MetadataInconsistent) => {
                let has_one_need = self
                    .report(effect)
                    .is_some_and(|own| own.waits_for.len() == 1);
                has_one_need && effect.subject.shares_node_with(&cause.subject)
            }
            (OtherProfile, Unavailable | Critical | Degraded) => {
                data.too_narrow == data.other_profile
            }
            _ => false,
        }
    }

    /// Whether a missing quorum, rather than its own startup or fault, is what keeps the reporting node from being
    /// current.
    fn has_lost_quorum(&self) -> bool {
        !is_reporter_kept_out_of_raft(self.status)
    }

    /// Whether a check is about a voter, and too few voters work for a quorum.
    fn is_missing_voter(&self, observation: &Observation) -> bool {
        let mut voters = self.voters_without_quorum.iter();
        voters.any(|voter| observation.subject.involves(&voter.name))
    }

    /// Returns the report that was sent by the node that a check is about.
    fn report<'b>(&'b self, observation: &'b Observation) -> Option<&'b Status> {
        self.status.of(observation.subject.member()?)
    }

    fn wait(&self, observation: &Observation) -> Option<Wait> {
        self.report(observation).map(Status::wait)
    }
}

/// Whether the reporting node is starting, or has a fault that keeps it from taking part in Raft.
pub(super) fn is_reporter_kept_out_of_raft(status: &Status) -> bool {
    let own_member = status.member(status.number);
    own_member.is_some_and(|member| is_kept_out_of_raft(status, member))
}

fn is_kept_out_of_raft(status: &Status, member: &Member) -> bool {
    let Some(report) = status.of(member) else {
        return false;
    };
    if report.waits_for.is_empty() {
        return false;
    }

    let metadata = report.metadata.as_ref();
    let is_inconsistent = metadata.is_some_and(|metadata| metadata.inconsistency.is_some());
    match report.wait() {
        Wait::Start => true,
        Wait::Fault => member.disk_fault.is_some() || is_inconsistent,
        Wait::Quorum => false,
    }
}

fn voters_without_quorum(status: &Status) -> Vec<&Member> {
    for numbers in status.voter_sets() {
        let voters: Vec<&Member> = numbers
            .iter()
            .filter_map(|number| status.member(*number))
            .collect();

        let mut working = voters.clone();
        working.retain(|voter| voter.reachable && !is_kept_out_of_raft(status, voter));
        if 2 * status.count_linked(&working) <= numbers.len() {
            return voters;
        }
    }
    Vec::new()
}

/// Whether a check reports a fault that explains why objects are missing shards.
fn explains_missing_shards(status: &Status, observation: &Observation) -> bool {
    // An empty drive matters only if shards have nowhere else to go.
    let is_needed = |drive: &Drive| {
        drive.shards > 0 || (status.data.stuck.blobs > 0 && drive.state() != DriveState::Draining)
    };
    match observation.kind {
        NodeDown | NodeDetached | DriveFault | DriveCorrupting => {
            observation.subject.drives().iter().any(is_needed)
        }
        LinkFaulty => status.data.skips_drives && is_own_link(status, observation),
        _ => false,
    }
}

/// Whether a check reports a drain, and no shards are misplaced for another reason.
fn explains_misplaced_shards(status: &Status, observation: &Observation) -> bool {
    let mut drives = observation.subject.drives().iter();
    matches!(observation.kind, NodeDraining | DriveDraining)
        && drives.any(|drive| drive.shards > 0)
        && status.data.pending.spread.blobs == 0
}

/// Whether the reporting node is at one end of the links that a check is about.
fn is_own_link(status: &Status, observation: &Observation) -> bool {
    let own_member = status.member(status.number);
    own_member.is_some_and(|member| observation.subject.involves(&member.name))
}

/// Whether the example of a target's failed versions has the same error as the target's outage.
fn has_error_of_outage(observation: &Observation) -> bool {
    let Subject::Target(target) = observation.subject else {
        return false;
    };
    match (&target.failed_example, &target.outage) {
        (Some(copy), Some(outage)) => copy.error == outage.error,
        _ => false,
    }
}
