//! The metrics of this node's place in its cluster, of the cluster's health, and of the stored blobs.
//!
//! `status` is `None` until the node has made its first status report. The metrics that come from the report then have
//! no samples, rather than samples that look healthy.

use std::collections::BTreeMap;

use engine::placement::group::BlobCount;
use engine::placement::plan::Reason;
use engine::placement::redundancy::{Redundancy, State};

use super::families::Families;
use super::table::{Subjects, metrics, seconds_from_ms};
use crate::health::report::{Status, Wait};

/// Adds the metrics from which the alert rules learn which node a scrape target is, and which node causes a failure.
pub(super) fn identity(out: &mut Families, status: Option<&Status>) {
    metrics! { out, &Subjects::optional(status);
        /// 1, with the name of this node, and the id and the name of its cluster
        gauge hamster_node_info[cluster_id, cluster_name, node_name] = |status| {
            let node_name = super::own_member(status).map_or("", |member| member.name.as_str());
            [([status.cluster_id.as_str(), status.cluster_name.as_str(), node_name], 1.0)]
        };
        /// This node's number in its cluster
        gauge hamster_node_number = |status| status.number;
        /// 1 for the reason why this node is not ready: it is starting, has no quorum, or has a fault of its own
        gauge hamster_waits_for[kind] = |status| {
            let kinds = [("start", Wait::Start), ("quorum", Wait::Quorum), ("fault", Wait::Fault)];
            kinds.map(|(name, kind)| ([name], !status.waits_for.is_empty() && status.wait() == kind))
        };
        /// 1 when the links to the peer keep breaking or are very slow
        gauge hamster_peer_link_faulty[peer] = |status| {
            let peers = status.members.iter().filter(move |member| member.number != status.number);
            peers.map(|peer| ([&peer.name], peer.link_fault.is_some()))
        };
    }

    metrics! { out, &Subjects::one(engine::io::unix_ms());
        /// This node's clock, in seconds since 1970
        gauge hamster_clock_seconds = |now_ms| seconds_from_ms(*now_ms);
    }
}

pub(super) fn health(out: &mut Families, status: Option<&Status>) {
    metrics! { out, &Subjects::optional(status);
        /// The cluster's health as this node sees it: 0 OK, 1 WARN, 2 ERROR
        gauge hamster_health_status = |status| status.health.status;
        /// The cluster's generation, which rises when the last member is upgraded
        gauge hamster_cluster_generation = |status| status.generation;
        /// Members of the cluster: voters and learners
        gauge hamster_members[role] = |status| {
            let voters = status.raft.as_ref().map_or(0, |raft| raft.voters.len());
            [(["voter"], voters), (["learner"], status.members.len().saturating_sub(voters))]
        };
        /// Severity of each health check that has a finding: 0 note, 1 WARN, 2 ERROR
        gauge hamster_health_check[check] = |status| worst_severities(status);
        /// Further failures of drives, nodes, hosts or zones that leave every object readable, as this node sees it;
        /// take the minimum of all nodes
        gauge hamster_tolerated_failures[domain] = |status| {
            status.data.tolerates.by_domain().map(|(domain, count)| ([domain], count))
        };
    }
}

/// Returns the worst severity of each health check that has a finding, by the name of the check.
fn worst_severities(status: &Status) -> BTreeMap<[&str; 1], i32> {
    let mut worst = BTreeMap::new();
    for check in &status.health.checks {
        // The checks are sorted, so the first one of each name is the worst.
        worst.entry([check.name.as_str()]).or_insert(check.status);
    }
    worst
}

pub(super) fn blobs(out: &mut Families, redundancy: &Redundancy, status: Option<&Status>) {
    let state_names = State::ALL.map(|state| [state.name()]);
    let states: Subjects<BlobCount> =
        Subjects::labelled(&["state"], state_names.into_iter().zip(redundancy.states));
    metrics! { out, &states;
        /// Blobs of the whole cluster, by state
        gauge hamster_blobs = |count| count.blobs;
        /// Size of the whole cluster's blobs as clients sent them, by state
        gauge hamster_blob_bytes = |count| count.bytes;
    }

    // A transition moves blobs between classes of drives, so that series exists only in a cluster with classes.
    let has_classes = status.is_some_and(|status| !status.data.classes.is_empty());
    let pending = Reason::ALL
        .into_iter()
        .zip(redundancy.work)
        .filter(|(reason, _)| has_classes || *reason != Reason::Transition)
        .map(|(reason, count)| ([reason.name()], count));
    metrics! { out, &Subjects::labelled(&["reason"], pending);
        /// Blobs of the whole cluster that can be repaired, moved or re-encoded now, by reason
        gauge hamster_pending_blobs = |count| count.blobs;
        /// Size of the blobs that can be repaired, moved or re-encoded now, by reason
        gauge hamster_pending_bytes = |count| count.bytes;
    }
}
