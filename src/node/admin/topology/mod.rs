//! The handlers of `drain`, `undrain` and `remove`.
//!
//! Each handler states the consequences of its change. If they need the operator's consent, and the request is not
//! confirmed, the handler changes nothing and returns a question.
//!
//! The state machine repeats the checks that protect data, in log order. It does not recompute the tolerated failures.
//! Instead, it rejects a change if the drives have changed since the handler's prediction.

mod preview;

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;

use engine::drives::reserve_for;
use engine::placement::DriveId;
use engine::placement::group::{BlobCount, Group};
use engine::placement::layout::{Layout, Role};
use engine::placement::plan::Topology;
pub(super) use preview::{
    ToleranceChange, class_profile_changes, profile_change, storage_overhead,
};
use raft::state::cluster::topology::{
    Consent, layout, lowers_profile, settings_after, staying_drives,
};
use raft::state::command::{
    ChangeTopology, CommandKind, Outcome, StatedProfile, TopologyChange, TopologyRefusal,
};
use raft::state::record::{DriveRecord, DriveState, Member, MemberState};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::status;
use super::{Admin, dependents, unexpected};
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::health::report::{Count, Status, Tolerates};
use crate::jobs::repair::{PAUSED_BY_RECOVERY, awaits_readmission};
use crate::text::{bytes, quoted};

/// The maximum number of attempts at a change that keeps conflicting with concurrent changes.
const ATTEMPTS_MAX: usize = 5;

/// The request to drain, undrain or remove a node or a drive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ChangeRequest {
    /// The node's name, number or id.
    pub node: String,
    /// The number or path of one of its drives; absent for the whole node.
    pub drive: Option<String>,
    /// Remove the node or drive even if it holds shards.
    pub force: bool,
    /// Whether the operator has agreed to the consequences.
    pub confirmed: bool,
    /// The number of blobs whose loss the operator has agreed to.
    pub accepted_loss: u64,
    /// The profile that the operator has agreed to; absent for any.
    pub accepted_profile: Option<StatedProfile>,
    /// The tolerated failures that the operator has agreed to; absent for any.
    pub accepted_tolerance: Option<Tolerates>,
}

impl ChangeRequest {
    /// Whether the operator has confirmed the consequences that need consent.
    pub(super) fn is_confirmed(&self) -> bool {
        self.confirmed
    }
}

/// A node, or one of its drives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Target {
    /// The node's number.
    pub node: u32,
    /// The drive's number on that node.
    pub drive: Option<u32>,
}

impl Target {
    /// Returns the command that makes this change, without force.
    pub(super) fn command(self, change: TopologyChange) -> ChangeTopology {
        ChangeTopology {
            node: self.node,
            drive: self.drive,
            change: change.into(),
            ..ChangeTopology::default()
        }
    }
}

/// The response to a [`ChangeRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct ChangeReport {
    /// Whether the change was made. If not, it needs a confirmed request.
    pub applied: bool,
    /// The node or drive.
    pub target: Target,
    /// The target's name for messages, such as "drive 2 of node-1".
    pub name: String,
    /// Whether the target is the responding node. That node's process exits when it is removed.
    pub is_local: bool,
    /// The consequences of the change, one sentence each.
    pub facts: Vec<String>,
    /// The question that the operator must confirm; empty if no confirmation is needed.
    pub question: String,
    /// The blobs that a forced removal loses.
    pub lost: Count,
    /// The profile after the change, which a confirmed request repeats as `accepted_profile`.
    pub profile: StatedProfile,
    /// The failures that the profile tolerates after the change, which a confirmed request repeats as
    /// `accepted_tolerance`.
    pub tolerance: Option<Tolerates>,
}

/// A change that is not committed yet.
struct Proposal {
    command: ChangeTopology,
    /// The member as it is now.
    member: Member,
    /// The topology before the change.
    topology: Topology,
    after: Rc<Layout>,
    tolerance: ToleranceChange,
    report: ChangeReport,
}

impl Proposal {
    async fn new(
        admin: &Admin,
        request: &ChangeRequest,
        change: TopologyChange,
    ) -> RpcResult<Proposal> {
        admin.wait_for_start().await?;
        let topology = admin.current_topology().await?;

        let member = admin.member(&request.node)?;
        let drive = request
            .drive
            .as_ref()
            .map(|text| find_drive(&member, text))
            .transpose()?;
        let target = Target {
            node: member.number.into(),
            drive,
        };
        let node = &member.record.name;
        let name = match drive {
            Some(number) => format!("drive {number} of {node}"),
            None => node.clone(),
        };

        // Apply the change to a copy of the members, to compute the layout that would result.
        let command = target.command(change);
        let mut members = admin.metadata.members().to_vec();
        for changed in members
            .iter_mut()
            .filter(|other| other.number == member.number)
        {
            changed.record = command
                .applied_to(&changed.record)
                .ok_or(refused(TopologyRefusal::NotFound, &name))?;
        }
        let settings = settings_after(
            &topology.layout,
            &members,
            &admin.metadata.settings(),
            Consent::Asked,
        );
        let after = Rc::new(layout(&members, &settings));

        let has_no_drive_left = after
            .drives()
            .iter()
            .all(|drive| drive.role == Role::Draining);
        if change != TopologyChange::Undrain && has_no_drive_left {
            return Err(refused(TopologyRefusal::LastDrive, &name));
        }

        let is_local = member.number == admin.peers.number() && drive.is_none();
        let facts = profile_change(&topology.layout, &after);
        let tolerance = ToleranceChange::between(&topology.layout, &after);
        let report = ChangeReport {
            target,
            name,
            is_local,
            facts,
            profile: (&*after).into(),
            tolerance: Some(tolerance.after),
            ..ChangeReport::default()
        };

        let command = ChangeTopology {
            accepted_profile: request.accepted_profile,
            expected_drives: staying_drives(&topology.layout),
            ..command
        };
        Ok(Proposal {
            command,
            member,
            topology,
            after,
            tolerance,
            report,
        })
    }

    /// Whether the change lowers the profile, or the failures that it tolerates.
    fn lowers_protection(&self) -> bool {
        lowers_profile(&self.topology.layout, &self.after) || self.tolerance.is_reduction()
    }

    /// Commits the change, unless it has a question and the request is not confirmed. Returns `None` if another change
    /// to the drives was committed first.
    async fn commit(
        self,
        admin: &Admin,
        request: &ChangeRequest,
    ) -> RpcResult<Option<ChangeReport>> {
        if !self.report.question.is_empty() && !request.confirmed {
            return Ok(Some(self.report));
        }

        let is_worse = request
            .accepted_tolerance
            .is_some_and(|stated| self.tolerance.after.falls_short_of(stated));
        if is_worse && self.tolerance.is_reduction() {
            return Err(ErrorCode::FailedPrecondition.with(format!(
                "{} was not changed, because the cluster would now tolerate fewer failures than \
                 you confirmed: run the command again",
                self.report.name
            )));
        }

        let command = ChangeTopology {
            may_lower_profile: request.confirmed,
            ..self.command
        };
        let change = change_name(command.change());
        let force = command.force;
        match admin.commit(CommandKind::ChangeTopology(command)).await? {
            Outcome::Done => {
                tracing::info!(change, force, "an operator changed {}", self.report.name);
                Ok(Some(ChangeReport {
                    applied: true,
                    ..self.report
                }))
            }
            Outcome::TopologyRefused(TopologyRefusal::DrivesChanged) => Ok(None),
            Outcome::TopologyRefused(refusal) => Err(refused(refusal, &self.report.name)),
            other => Err(unexpected(&other)),
        }
    }
}

/// Returns the name of a change for the node's log.
fn change_name(change: TopologyChange) -> &'static str {
    match change {
        TopologyChange::Drain => "drain",
        TopologyChange::Undrain => "undrain",
        TopologyChange::Remove => "remove",
        TopologyChange::MarkOut => "mark out",
        TopologyChange::MarkIn => "mark in",
        TopologyChange::SaveOutage => "save outage",
    }
}

pub(super) async fn drain(admin: &Admin, request: ChangeRequest) -> RpcResult<ChangeReport> {
    propose_and_commit(admin, &request, propose_drain).await
}

pub(super) async fn undrain(admin: &Admin, request: ChangeRequest) -> RpcResult<ChangeReport> {
    propose_and_commit(admin, &request, propose_undrain).await
}

pub(super) async fn remove(admin: &Admin, request: ChangeRequest) -> RpcResult<ChangeReport> {
    propose_and_commit(admin, &request, propose_removal).await
}

/// Computes the consequences of a change and commits it. Starts over if a concurrent change has made the computed
/// consequences obsolete.
async fn propose_and_commit(
    admin: &Admin,
    request: &ChangeRequest,
    propose: impl AsyncFn(&Admin, &ChangeRequest) -> RpcResult<Proposal>,
) -> RpcResult<ChangeReport> {
    for _ in 0..ATTEMPTS_MAX {
        let proposal = propose(admin, request).await?;
        if let Some(report) = proposal.commit(admin, request).await? {
            return Ok(report);
        }
    }
    Err(refused(TopologyRefusal::DrivesChanged, &request.node))
}

async fn propose_drain(admin: &Admin, request: &ChangeRequest) -> RpcResult<Proposal> {
    let mut proposal = Proposal::new(admin, request, TopologyChange::Drain).await?;
    let Proposal {
        command,
        member,
        after,
        ..
    } = &proposal;
    if !member.record.is_counted() {
        let name = &member.record.name;
        let message = format!(
            "{name} has not started serving yet, or is being removed: run `hamster remove --node {name}`"
        );
        return Err(ErrorCode::FailedPrecondition.with(message));
    }

    let changes_state = command.applied_to(&member.record).as_ref() != Some(&member.record);
    let mut forecast =
        preview::Forecast::new(after.clone(), &free_space(&status::with_peers(admin).await));
    admin
        .metadata
        .census()
        .for_each(|_| true, |group, count| forecast.add(group, count))
        .await;

    let has_drawback = proposal.lowers_protection()
        || forecast.without_room.blobs > 0
        || forecast.weakened.blobs > 0;

    let report = &mut proposal.report;
    report.facts.push(format!(
        "to move: {}, which means writing {}",
        Count::from(forecast.moved),
        bytes(forecast.written_bytes)
    ));
    if awaits_readmission(&admin.metadata) {
        report.facts.push(PAUSED_BY_RECOVERY.to_owned());
    }
    if forecast.without_room.blobs > 0 {
        let blobs_without_room = Count::from(forecast.without_room);
        report.facts.push(format!(
            "space is short: the eligible drives have no room for {blobs_without_room}"
        ));
    }
    if forecast.without_drive.blobs > 0 {
        let blocked = Count::from(forecast.without_drive);
        report.facts.push(format!(
            "{blocked} cannot move until the nodes or drives that are out return or are replaced"
        ));
    }
    if forecast.weakened.blobs > 0 {
        report.facts.push(format!(
            "stored objects that will tolerate fewer failures once they have moved: {} (REDUCED); \
             `hamster optimize` re-encodes objects that still have an earlier profile",
            Count::from(forecast.weakened)
        ));
    }

    if changes_state && has_drawback {
        report.question = format!("Drain {}?", report.name);
    }
    Ok(proposal)
}

async fn propose_undrain(admin: &Admin, request: &ChangeRequest) -> RpcResult<Proposal> {
    let mut proposal = Proposal::new(admin, request, TopologyChange::Undrain).await?;
    let Proposal {
        command,
        member,
        after,
        tolerance,
        report,
        ..
    } = &mut proposal;

    // A detached member cannot be undrained. The exception is one that is leaving, because its removal can still be
    // undone.
    if member.record.is_detached && member.record.state() != MemberState::Leaving {
        return Err(ErrorCode::FailedPrecondition.with(format!(
            "{} was detached by a recovery: to use it again, run `hamster join --readmit` on it",
            member.record.name
        )));
    }

    let mut drives = member.record.drives.iter();
    if drives.any(|drive| Some(drive.number) == command.drive && drive.is_retired) {
        return Err(ErrorCode::FailedPrecondition.with(format!(
            "{} was replaced by another drive: to keep it, give its path to `hamster drive add` \
             on its node",
            report.name
        )));
    }

    let is_still_draining = after
        .drives()
        .iter()
        .any(|drive| command.concerns(drive.id) && drive.role == Role::Draining);
    if member.record.is_detached && command.drive.is_none() {
        report
            .facts
            .push("it is still detached: run `hamster join --readmit` on it".to_owned());
    } else if is_still_draining {
        report.facts.push(match command.drive {
            Some(_) => "its node is still draining: undrain the node too".to_owned(),
            None => {
                "a drive that was drained separately is still draining: undrain it with --drive"
                    .to_owned()
            }
        });
    }

    // Even an undrain can need consent. An extra node can widen the profile, so that more shards share a zone or a
    // host.
    if tolerance.is_reduction() {
        report.question = format!("Undrain {}?", report.name);
    }
    Ok(proposal)
}

async fn propose_removal(admin: &Admin, request: &ChangeRequest) -> RpcResult<Proposal> {
    let mut proposal = Proposal::new(admin, request, TopologyChange::Remove).await?;
    let lowers_protection = proposal.lowers_protection();
    let Proposal {
        command,
        topology,
        report,
        ..
    } = &mut proposal;

    command.force = request.force;
    command.accepted_loss = request.accepted_loss;
    command.unavailable_drives = dependents::unverified_drives(topology);

    let removal = command.clone();
    let is_leaving =
        |drive: DriveId| removal.concerns(drive) && topology.layout.position(drive).is_some();
    let mut held = BlobCount::default();
    let count_held = |group: Group, count| {
        if group.drives.iter().any(|drive| is_leaving(*drive)) {
            held += count;
        }
    };
    admin.metadata.census().for_each(|_| true, count_held).await;
    if held.blobs > 0 && !request.force {
        return Err(refused(TopologyRefusal::HoldsShards(held), &report.name));
    }

    if command.drive.is_none() {
        check_quorum(&status::with_peers(admin).await, command.node, &report.name)?;
    }

    if request.force {
        let lost = dependents::find(admin, is_leaving, |drive| {
            dependents::is_dependable(topology, drive)
        })
        .await?;
        report.lost = lost.count.into();
        engine::reach!("loss-stated", lost.count.blobs > 0);
        if request.confirmed && lost.count.blobs > request.accepted_loss {
            return Err(refused(
                TopologyRefusal::WouldLoseData(lost.count),
                &report.name,
            ));
        }

        if lost.count.blobs <= request.accepted_loss {
            // Apply cannot read damaged shards, so it also counts as lost the blobs that were just read and found to
            // survive. Raise the accepted loss to apply's count, or it would reject the command.
            command.accepted_loss = request.accepted_loss.max(lost.at_risk.blobs);
        }

        report.facts.push(match lost.count.blobs {
            0 => format!(
                "no object is lost, but {} lose a shard and have reduced or no redundancy until \
                 repair rebuilds it",
                Count::from(held)
            ),
            _ => format!(
                "removing {} loses {}",
                report.name,
                lost.describe_loss(admin)
            ),
        });
    }

    let ends_rollback = command.drive.is_none() && holds_back_generation(admin, command.node);
    if ends_rollback {
        report.facts.push(format!(
            "{} is the last node of an earlier version: without it, the upgrade is complete and \
             cannot be rolled back",
            report.name
        ));
    }

    if report.lost.blobs > 0 {
        report.question = format!("Remove {} and lose {}?", report.name, report.lost);
    } else if lowers_protection || ends_rollback || held.blobs > 0 {
        // Until repair has rebuilt the shards, their blobs tolerate fewer failures.
        report.question = format!("Remove {}?", report.name);
    }
    Ok(proposal)
}

/// Whether all members except `node` support a later generation than the cluster's, so that removing `node` completes
/// an upgrade.
fn holds_back_generation(admin: &Admin, node: u32) -> bool {
    let members = admin.metadata.members();
    let others = members.iter().filter(|member| {
        u32::from(member.number) != node && member.record.state() != MemberState::Removed
    });
    let lowest = others.map(|member| member.record.generation).min();
    lowest.is_some_and(|generation| generation > admin.metadata.generation())
}

/// Refuses to remove a node if the ready voters that remain would not form a quorum.
fn check_quorum(status: &Status, node: u32, name: &str) -> RpcResult<()> {
    let Some(raft) = &status.raft else {
        return check_voters(status, &[], node, name);
    };
    if !raft.incoming_voters.is_empty() {
        check_voters(status, &raft.incoming_voters, node, name)?;
    }
    check_voters(status, &raft.voters, node, name)
}

fn check_voters(status: &Status, voters: &[u32], node: u32, name: &str) -> RpcResult<()> {
    let (mut next_voters, learners): (Vec<_>, Vec<_>) = status
        .members
        .iter()
        .filter(|member| member.number != node && member.is_counted())
        .partition(|member| voters.contains(&member.number));

    // A ready learner takes over the vote.
    if voters.contains(&node)
        && let Some(learner) = learners
            .into_iter()
            .find(|learner| status.is_ready(learner))
    {
        next_voters.push(learner);
    }

    let voter_count = next_voters.len();
    next_voters.retain(|member| status.is_ready(member));
    let ready_count = next_voters.len();
    if 2 * ready_count <= voter_count {
        return Err(ErrorCode::FailedPrecondition.with(format!(
            "without {name}, {ready_count} of {voter_count} voters would be ready, which is not a \
             quorum: first start or remove the nodes that are down"
        )));
    }

    // Check this even if the node to remove is down. It may only be paused, and a removal is permanent.
    if 2 * status.count_linked(&next_voters) <= voter_count {
        return Err(ErrorCode::FailedPrecondition.with(format!(
            "without {name}, the voters could form a quorum only over a faulty link: first fix \
             the link that `hamster status` reports"
        )));
    }
    Ok(())
}

/// Returns the free bytes above the reserves of the drives whose nodes have reported them.
fn free_space(status: &Status) -> BTreeMap<DriveId, u64> {
    let mut free = BTreeMap::new();
    for member in &status.members {
        for drive in &member.drives {
            if let Some(bytes) = drive.free_bytes {
                free.insert(
                    DriveId::new(member.number as u16, drive.number as u16),
                    bytes.saturating_sub(reserve_for(drive.capacity_bytes)),
                );
            }
        }
    }
    free
}

/// Returns the number of the member's drive that `text` identifies by number or path.
fn find_drive(member: &Member, text: &str) -> RpcResult<u32> {
    let is_named = |drive: &&DriveRecord| {
        drive.state() != DriveState::Removed
            && (text.parse() == Ok(drive.number) || Path::new(text) == Path::new(&drive.path))
    };
    let mut matches = member.record.drives.iter().filter(is_named);
    let name = &member.record.name;
    match (matches.next(), matches.next()) {
        (Some(drive), None) => Ok(drive.number),
        (None, _) => Err(ErrorCode::NotFound.with(format!(
            "{name} has no drive with the number or path {text}: `hamster status` lists the drives",
            text = quoted(text)
        ))),
        (Some(first), Some(second)) => Err(ErrorCode::InvalidRequest.with(format!(
            "the drives {} and {} of {name} have the path {text}: give the number",
            first.number,
            second.number,
            text = quoted(text)
        ))),
    }
}

/// Explains why the state machine refuses a change of `name`, which is a node, a drive or a
/// profile.
pub(super) fn refused(refusal: TopologyRefusal, name: &str) -> RpcError {
    let can_retry = refusal == TopologyRefusal::DrivesChanged;
    let code = if can_retry {
        ErrorCode::Unavailable
    } else {
        ErrorCode::FailedPrecondition
    };

    code.with(match refusal {
        TopologyRefusal::DrivesChanged => {
            format!(
                "{name} was not changed, because other nodes or drives keep changing: run the \
                 command again"
            )
        }
        TopologyRefusal::NotFound => format!("{name} was removed meanwhile: see `hamster status`"),
        TopologyRefusal::LastDrive => {
            format!(
                "without {name}, no drive would be left for the shards: add a drive or a node \
                 first"
            )
        }
        TopologyRefusal::HoldsShards(held) => format!(
            "{name} still holds shards of {}: run `hamster drain` first, or abandon the shards \
             with --force",
            Count::from(held)
        ),
        TopologyRefusal::WouldLoseData(lost) => format!(
            "removing {name} would now lose {}, more than you confirmed, so nothing was changed: \
             run the command again",
            Count::from(lost)
        ),
        TopologyRefusal::LowersProfile { from, to } => {
            format!(
                "without {name}, the profile would now drop from {from} to {to}: run the command \
                 again"
            )
        }
        TopologyRefusal::ProfileDoesNotFit => format!(
            "the profile {name} does not fit: it needs K+M drives that are not draining. With \
             several nodes, M must be at least 1, and each node may hold at most M shards. On a \
             single node with several disks, each disk may hold at most M shards"
        ),
    })
}

#[cfg(test)]
mod tests {
    use raft::state::record::MemberRecord;

    use super::*;
    use crate::health::report::examples::{cluster, kill, report};

    #[test]
    fn a_node_is_removed_only_if_the_remaining_voters_have_a_quorum() {
        let allows = |status: &Status, node| check_quorum(status, node, "n").is_ok();
        assert!(allows(&cluster(2), 1));
        let mut three = cluster(3);
        kill(&mut three, 2);
        assert!(allows(&three, 3) && !allows(&three, 2));
        let mut four = cluster(4);
        four.raft.as_mut().unwrap().voters.pop();
        kill(&mut four, 2);
        assert!(allows(&four, 2), "the learner takes over");
        kill(&mut four, 3);
        assert!(!allows(&four, 2));
    }

    /// Regression: the node stayed `leaving`, and the other two refused writes.
    #[test]
    fn a_node_is_not_removed_while_the_link_between_the_others_is_down() {
        let mut status = cluster(3);
        report(&mut status, 1).members[2].reachable = false;
        assert!(
            check_quorum(&status, 1, "n")
                .is_err_and(|error| error.to_string().contains("faulty link"))
        );
        assert!(check_quorum(&status, 3, "n").is_ok());
        kill(&mut status, 0);
        assert!(
            check_quorum(&status, 1, "n")
                .is_err_and(|error| error.to_string().contains("faulty link"))
        );
    }

    #[test]
    fn during_joint_consensus_the_incoming_voters_need_a_quorum_too() {
        let mut status = cluster(5);
        kill(&mut status, 3);
        kill(&mut status, 4);
        status.raft.as_mut().unwrap().voters = vec![1, 2, 3];
        assert!(check_quorum(&status, 3, "n").is_ok());
        status.raft.as_mut().unwrap().incoming_voters = vec![1, 2, 3, 4, 5];
        assert!(check_quorum(&status, 3, "n").is_err());
    }

    #[test]
    fn a_drive_is_found_by_number_or_path_unless_that_is_ambiguous() {
        let drive = |(number, path): (u32, &str)| DriveRecord {
            number,
            path: path.into(),
            ..DriveRecord::default()
        };
        let mut drives = Vec::from([(1, "/a"), (2, "/b"), (3, "/b"), (4, "/a")].map(drive));
        drives[0].set_state(DriveState::Removed);
        let member = Member {
            number: 1,
            record: MemberRecord {
                drives,
                ..MemberRecord::default()
            },
        };
        let find = |text| find_drive(&member, text).map_err(|error| error.code());
        assert_eq!(["2", "/a/"].map(find), [Ok(2), Ok(4)]);
        assert_eq!(
            ["1", "/b"].map(find),
            [Err(ErrorCode::NotFound), Err(ErrorCode::InvalidRequest)]
        );
    }
}
