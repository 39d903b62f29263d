//! Decides whether a node can be stopped without loss of availability.

use engine::placement::DriveId;
use engine::placement::plan::{Condition, Topology};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::forecast::{self, Remedy, Risk};
use super::status::{self, tolerance};
use super::{Admin, dependents, find_member};
use crate::cluster::{ErrorCode, RpcResult};
use crate::health::report::{Member, MemberState, Status};
use crate::health::settling::NODES_TO_STOP_ONE;
use crate::health::{StopIntent, awaited_replacement};
use crate::jobs::repair::awaits_readmission;

/// The request of [`super::api::CanStop`]. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct CanStopRequest {
    /// The node's name, number or id; by default the node that receives the request.
    #[prost(string, optional, tag = "1")]
    pub node: Option<String>,
    /// Whether to log a negative verdict. This is for callers that wait to stop the node, and whose output nobody may
    /// be reading.
    #[prost(bool, tag = "2")]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub logs_refusal: bool,
    /// Whether to reserve the next stop for the node that receives the request. After a positive verdict, all other
    /// nodes get a negative one for a minute.
    #[prost(bool, tag = "3")]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reserves: bool,
    /// Whether the caller has asked before and is waiting for a positive verdict. Such a request is logged only at the
    /// log level `debug`.
    #[prost(bool, tag = "4")]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_repeated: bool,
}

impl CanStopRequest {
    /// Whether the request can keep other nodes from stopping.
    pub fn is_reservation(&self) -> bool {
        self.reserves
    }
}

/// The response of [`super::api::CanStop`]. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct StopVerdict {
    /// Whether reads and writes of all objects continue without the node.
    #[prost(bool, tag = "1")]
    pub can_stop: bool,
    /// The node's name.
    #[prost(string, tag = "2")]
    pub node: String,
    /// Why the node cannot be stopped; empty if it can.
    #[prost(string, tag = "3")]
    pub reason: String,
    /// Whether waiting for a positive verdict is pointless, because the cluster has fewer than three nodes, or because
    /// all nodes want to stop.
    #[prost(bool, tag = "4")]
    pub is_final: bool,
    /// Whether the node is already unable to serve requests. This is known only if that node itself received the
    /// request.
    #[prost(bool, tag = "5")]
    pub is_node_unready: bool,
    /// Whether all reachable nodes want to stop. The unreachable nodes may merely be restarting.
    #[prost(bool, tag = "6")]
    pub do_running_nodes_stop: bool,
}

pub(super) async fn ask(admin: &Admin, request: CanStopRequest) -> RpcResult<StopVerdict> {
    if request.reserves && request.node.is_some() {
        return Err(ErrorCode::InvalidRequest.with(
            "a stop can be reserved only for the node that receives the request: omit the node",
        ));
    }
    admin.wait_for_start().await?;

    let announce = |intent| {
        if request.reserves {
            admin.monitoring.health.announce_stop(intent);
        }
    };
    announce(StopIntent::Waiting);

    // Check the members first. That check needs no quorum, so a negative verdict does not have to wait for one.
    let mut check = check_members(admin, &request, &[]).await?;
    if check.risks.is_empty() {
        let topology = admin.current_topology().await?;
        let objection = data_objection(admin, &topology, &check.node).await?;
        check.risks.extend(objection);

        if check.risks.is_empty() {
            // Reserve the stop before querying the other nodes for the last time. If two nodes do this concurrently, at
            // least one of them sees the other's reservation.
            announce(StopIntent::Reserved);

            // Check again, because the read barrier may have revealed membership changes, and a node may have failed in
            // the meantime.
            let drives = topology.layout.drives().iter().map(|drive| drive.id);
            let verified_drives: Vec<DriveId> = drives
                .filter(|drive| topology.is_verified(*drive))
                .collect();
            check = check_members(admin, &request, &verified_drives).await?;
        }
    }

    let can_stop = check.risks.is_empty();
    let reason = describe(&check.risks);
    let node = check.node;
    if !can_stop {
        announce(StopIntent::Waiting);
    }

    if can_stop && request.reserves {
        tracing::info!("this node has reserved the next stop");
    } else if check.is_final && request.reserves {
        tracing::warn!(
            "this node will stop without waiting, because waiting cannot make the stop safe: {reason}"
        );
    } else if !can_stop && request.logs_refusal {
        tracing::warn!(
            "`hamster can-stop --wait` delays the stop of {}: {reason}",
            node.name
        );
    }

    let is_this_node = node.number == u32::from(admin.peers.number());
    Ok(StopVerdict {
        can_stop,
        node: node.name,
        reason,
        is_final: check.is_final,
        do_running_nodes_stop: check.do_running_nodes_stop,
        is_node_unready: is_this_node && !admin.monitoring.health.is_ready(),
    })
}

fn describe(risks: &[Risk]) -> String {
    let reasons: Vec<String> = risks.iter().map(Risk::to_string).collect();
    reasons.join("; ")
}

/// Returns why objects could not be read or written without the drives of `node`; `None` if they
/// could.
async fn data_objection(
    admin: &Admin,
    topology: &Topology,
    node: &Member,
) -> RpcResult<Option<Risk>> {
    let on_node = |drive: DriveId| u32::from(drive.node()) == node.number;
    let objects = dependents::find(admin, on_node, |drive| topology.is_verified(drive)).await?;
    if objects.count.blobs > 0 {
        let remedy = if awaits_readmission(&admin.metadata) {
            Remedy::Readmission
        } else if topology.conditions.contains(&Condition::FaultyLink) {
            Remedy::WorkingLink
        } else if topology.conditions.contains(&Condition::Opening) {
            Remedy::OpenDrives
        } else {
            // Waiting helps only if repair has somewhere to put the shards.
            let status = status::with_current_counts(admin).await;
            let has_corrupting_drive = topology.conditions.contains(&Condition::Corrupting);
            let is_stuck = status.data.stuck.blobs > 0
                || (has_corrupting_drive && status.data.pending.drain.blobs == 0);
            match awaited_replacement(&status, node) {
                Some(advice) if is_stuck => Remedy::NewDrive(advice),
                _ => Remedy::Repair,
            }
        };
        return Ok(Some(Risk::Unreadable {
            node: node.name.clone(),
            objects,
            remedy,
        }));
    }

    let accepts_writes_now = tolerance::accepts_writes(topology, |_| false);
    if accepts_writes_now && !tolerance::accepts_writes(topology, on_node) {
        let status = status::with_peers(admin).await;
        let remedy = awaited_replacement(&status, node).map(Remedy::NewDrive);
        return Ok(Some(Risk::NoRoom { remedy }));
    }
    Ok(None)
}

/// What the reports of the members say about a stop.
struct MemberCheck {
    /// The node to stop.
    node: Member,
    /// The [`objections`].
    risks: Vec<Risk>,
    /// See [`StopVerdict::is_final`].
    is_final: bool,
    /// See [`StopVerdict::do_running_nodes_stop`].
    do_running_nodes_stop: bool,
}

/// Queries the peers, and evaluates the stop against their reports.
async fn check_members(
    admin: &Admin,
    request: &CanStopRequest,
    verified_drives: &[DriveId],
) -> RpcResult<MemberCheck> {
    let status = status::with_peers(admin).await;
    let node_selector = request
        .node
        .clone()
        .unwrap_or_else(|| admin.record.node_id().to_string());
    let node = find_member(&node_selector, &status.members, |member| {
        (&member.name, member.number, member.node_id.parse().ok())
    })?;

    let is_counted =
        |member: &&Member| !matches!(member.state(), MemberState::Joining | MemberState::Leaving);
    let counted = || status.members.iter().filter(is_counted);
    let wants_to_stop =
        |member: &Member| status.of(member).is_some_and(|report| report.wants_to_stop);

    Ok(MemberCheck {
        node: node.clone(),
        risks: objections(&status, node, verified_drives),
        is_final: counted().count() < NODES_TO_STOP_ONE || counted().all(wants_to_stop),
        do_running_nodes_stop: counted()
            .filter(|member| member.reachable)
            .all(wants_to_stop),
    })
}

/// Returns why the state of the other members does not allow stopping `node`; empty if it does.
/// `verified_drives` are the drives whose shards [`data_objection`] counted as readable.
fn objections(status: &Status, node: &Member, verified_drives: &[DriveId]) -> Vec<Risk> {
    let stops = |member: &Member| member.number == node.number;
    let mut members = status.members.iter();
    if members.all(|member| stops(member) || member.state() == MemberState::Joining) {
        return vec![Risk::OnlyNode];
    }

    let mut risks = forecast::without(status, stops, verified_drives).risks;
    for member in status.members.iter().filter(|member| !stops(member)) {
        if status
            .of(member)
            .is_some_and(|report| report.has_reserved_stop)
        {
            let node = member.name.clone();
            risks.push(Risk::AboutToStop { node });
        }
    }
    risks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::report::examples::{cluster, kill, report};

    fn objection_to(status: &Status, number: usize) -> String {
        objection_with(status, number, &[])
    }

    fn objection_with(status: &Status, number: usize, verified_drives: &[DriveId]) -> String {
        let node = &status.members[number - 1];
        describe(&objections(status, node, verified_drives))
    }

    #[test]
    fn a_node_can_stop_if_the_others_are_ready_and_keep_a_quorum() {
        assert_eq!(objection_to(&cluster(3), 1), "");
        assert_eq!(objection_to(&cluster(3), 3), "");
        assert_eq!(objection_to(&cluster(1), 1), "it is the only node");
        assert_eq!(
            objection_to(&cluster(2), 2),
            "1 of 2 voters would be left, which is not a quorum"
        );

        let mut status = cluster(3);
        kill(&mut status, 2);
        assert_eq!(
            objection_to(&status, 1),
            "n3 is down; 1 of 3 voters would be left, which is not a quorum"
        );
        assert_eq!(objection_to(&status, 3), "", "it is down already");
        status.members[2].set_state(MemberState::Out);
        assert_eq!(
            objection_to(&status, 1),
            "1 of 3 voters would be left, which is not a quorum"
        );

        let mut status = cluster(3);
        report(&mut status, 2).lacks_metadata_space = true;
        assert!(objection_to(&status, 1).starts_with("n3 may have to stop"));
        assert_eq!(objection_to(&status, 3), "");

        let mut status = cluster(3);
        status.members.push(Member {
            number: 4,
            state: MemberState::Joining.into(),
            ..Member::default()
        });
        assert_eq!(objection_to(&status, 1), "", "a node that has never served");
    }

    /// Regression: the answer was yes, and without that node the other two could serve nothing.
    #[test]
    fn a_faulty_link_between_the_other_nodes_is_an_objection() {
        let mut status = cluster(3);
        status.data.is_current = true;
        let all = crate::health::report::Tolerates {
            drives: 1,
            nodes: 1,
            hosts: 0,
            zones: 0,
        };
        assert_eq!(status::tolerance::with_quorum(&status, all).nodes, 1);
        let seen = &mut report(&mut status, 1).members[2];
        seen.link_fault = Some(0);
        seen.last_contact_ms = Some(0);
        assert!(objection_to(&status, 1).starts_with("the link between n2 and n3"));
        assert_eq!(objection_to(&status, 3), "");
        assert_eq!(status::tolerance::with_quorum(&status, all).nodes, 0);
        let seen = &mut report(&mut status, 1).members[2];
        seen.link_fault = None;
        seen.reachable = false;
        assert_eq!(
            status::tolerance::with_quorum(&status, all).nodes,
            0,
            "the link is down"
        );
    }

    /// Regression: the answer relied on the shards of a node that another node could not read.
    #[test]
    fn a_draining_or_out_node_that_is_up_must_be_reached_by_all() {
        for state in [MemberState::Draining, MemberState::Out] {
            let mut status = cluster(5);
            status.members[4].set_state(state);
            assert_eq!(objection_to(&status, 3), "");
            report(&mut status, 1).members[4].reachable = false;
            assert!(objection_to(&status, 3).starts_with("the link between n2 and n5"));
            assert_eq!(objection_to(&status, 5), "");
            report(&mut status, 1).members[4].reachable = true;
            report(&mut status, 4).members[1].reachable = false;
            assert!(objection_to(&status, 3).starts_with("the link between n2 and n5"));
            kill(&mut status, 4);
            report(&mut status, 1).members[4].reachable = false;
            assert_eq!(objection_to(&status, 3), "", "its shards no longer count");
            let died_meanwhile = objection_with(&status, 3, &[DriveId::new(5, 0)]);
            assert_eq!(died_meanwhile, "n5 is down");
            status.members[4].reachable = true;
            assert!(objection_to(&status, 3).starts_with("n5 does not respond"));
        }
    }

    #[test]
    fn a_bad_link_to_a_node_without_shards_costs_nothing() {
        for state in [MemberState::Joining, MemberState::Leaving] {
            let mut status = cluster(5);
            status.members[4].set_state(state);
            report(&mut status, 1).members[4].reachable = false;
            assert_eq!(objection_to(&status, 3), "");
            let one = crate::health::report::Tolerates {
                drives: 1,
                nodes: 1,
                hosts: 1,
                zones: 1,
            };
            assert_eq!(tolerance::with_quorum(&status, one), one);
        }
    }

    /// Regression: the answer was yes, although the two voters that would be left could not reach
    /// each other.
    #[test]
    fn a_leaving_node_must_be_reached_for_as_long_as_it_votes() {
        let mut status = cluster(3);
        status.members[2].set_state(MemberState::Leaving);
        report(&mut status, 1).members[2].reachable = false;
        assert_eq!(
            objection_to(&status, 1),
            "1 of 3 voters would be left, which is not a quorum"
        );
    }

    #[test]
    fn a_bad_link_to_a_learner_costs_a_vote_in_every_forecast() {
        let mut status = cluster(4);
        status.raft.as_mut().unwrap().voters.pop();
        let keeps_quorum = |status: &Status| {
            forecast::without(status, |member| member.number == 3, &[]).has_quorum()
        };
        assert!(keeps_quorum(&status));
        report(&mut status, 1).members[3].reachable = false;
        assert!(!keeps_quorum(&status));
    }

    #[test]
    fn the_shards_that_were_counted_must_still_be_there_after_the_scan() {
        let after = |change: fn(&mut Status)| {
            let mut status = cluster(5);
            status.members[4].set_state(MemberState::Draining);
            change(&mut status);
            objection_with(&status, 3, &[DriveId::new(5, 0)])
        };
        assert_eq!(after(|_| ()), "");
        assert!(
            after(|it| report(it, 4).waits_for.push("its shutdown".into()))
                .starts_with("n5 is not ready")
        );
        assert!(after(|it| it.members[4].drives[0].verified = false).starts_with("drive 0 of n5"));
    }

    #[test]
    fn what_only_a_peer_knows_is_an_objection_too() {
        let after = |change: fn(&mut Status)| {
            let mut status = cluster(3);
            change(report(&mut status, 1));
            objection_to(&status, 3)
        };
        assert_eq!(
            after(|peer| peer.waits_for.push("metadata".into())),
            "n2 is not ready: it waits for metadata; 1 of 3 voters would be left, which is not a quorum"
        );
        assert!(
            after(|peer| peer.members[0].reachable = false)
                .starts_with("the link between n1 and n2 is faulty or down")
        );
        assert_eq!(
            after(|peer| peer.members[2].reachable = false),
            "",
            "it misses only the node to stop"
        );
        assert!(after(|peer| peer.suspect_shards = 1).starts_with("n2 is verifying"));
        assert!(after(|peer| peer.raft.as_mut().unwrap().voters.clear()).is_empty());
        assert!(
            after(|peer| peer.raft.as_mut().unwrap().voters = vec![2, 3])
                .starts_with("1 of 2 voters")
        );
        // Regression: the two sets of a joint consensus were judged as one.
        let joint = after(|peer| peer.raft.as_mut().unwrap().incoming_voters = vec![2, 3]);
        assert!(joint.starts_with("1 of 2 voters"), "{joint}");
    }
}
