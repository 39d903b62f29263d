//! Checks the cluster as a whole: whether it serves requests, its jobs, unfinished maintenance, its size and its
//! profile.

use std::collections::BTreeMap;

use super::causes::is_reporter_kept_out_of_raft;
use super::{Observations, RECENT_ERROR};
use crate::health::CheckKind;
use crate::health::report::{Member, MemberState, Status};

pub(super) fn check_service(found: &mut Observations, status: &Status) {
    if !status.data.is_current {
        let message = if is_reporter_kept_out_of_raft(status) {
            "this node serves no requests, and its counts may be stale"
        } else {
            "this node has no quorum, so it serves no requests and its counts may be stale"
        };
        found.add(
            CheckKind::NoQuorum,
            message,
            "if this lasts, check the network and the logs of the voters. If the cluster was recovered from another \
             node, see `hamster help recover`",
        );
    } else if !status.members.iter().any(|member| status.is_ready(member)) {
        found.add(
            CheckKind::NoNodeReady,
            "no node is ready",
            "see what each node waits for, and provide it",
        );
    }

    if !status.data.accepts_writes {
        found.add(
            CheckKind::WritesImpossible,
            "new objects cannot be stored: too few drives work and have room",
            "bring back the nodes and drives that are down, add a drive, or delete objects",
        );
    }
}

pub(super) fn check_jobs(found: &mut Observations, status: &Status) {
    for job in &status.jobs {
        if let Some(error) = job.error_within(RECENT_ERROR) {
            found.add(
                CheckKind::JobFailing,
                format!("the job {} failed and will be retried: {error}", job.name),
                "see `hamster jobs`, and the log of the node that reported the error",
            );
        }
    }
}

pub(super) fn check_recovery(found: &mut Observations, status: &Status) {
    if !status.is_recovering {
        return;
    }

    if status.awaits_readmission() {
        found.add(
            CheckKind::RecoveryUnconfirmed,
            "the cluster was recovered: repair and the deletion of orphans are paused",
            "run `hamster join --readmit` on each node that has survived, and `hamster remove \
             --node NODE --force` for each that is lost. Then check `hamster damaged`, and run \
             `hamster recover --confirm`",
        );
    } else {
        found.add(
            CheckKind::RecoveryUnconfirmed,
            "the cluster was recovered: the deletion of orphans is paused",
            "check `hamster damaged`, then run `hamster recover --confirm`",
        );
    }
}

pub(super) fn check_upgrade(found: &mut Observations, status: &Status) {
    let members = &status.members;
    let latest_generation = members.iter().map(|member| member.generation).max();
    let outdated_nodes: Vec<&str> = members
        .iter()
        .filter(|member| Some(member.generation) < latest_generation)
        .map(|member| member.name.as_str())
        .collect();

    let mut versions: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for member in status.counted_members() {
        versions
            .entry(&member.version)
            .or_default()
            .push(&member.name);
    }

    if !outdated_nodes.is_empty() {
        found.add(
            CheckKind::Upgrade,
            format!(
                "an upgrade is in progress, and waits for {}",
                outdated_nodes.join(", ")
            ),
            "upgrade the nodes one by one, running `hamster can-stop` before each; any node can \
             be rolled back until the last one is upgraded",
        );
    } else if versions.len() > 1 {
        let versions: Vec<String> = versions
            .iter()
            .map(|(version, nodes)| format!("{version} on {}", nodes.join(", ")))
            .collect();
        found.add(
            CheckKind::Upgrade,
            format!("an upgrade is in progress: {}", versions.join("; ")),
            "upgrade the nodes one by one, running `hamster can-stop` before each",
        );
    }
}

pub(super) fn check_ca(found: &mut Observations, status: &Status) {
    if let Some(rotation) = &status.ca.rotation {
        found.add(
            CheckKind::CaRotation,
            format!("the CA is being replaced: {rotation}"),
            "wait, and keep every member up",
        );
    } else if status.ca.is_exposed {
        found.add(
            CheckKind::CaExposed,
            "a removed node or a lost data directory has a copy of the CA's key",
            "if that machine is not trusted, change any HAMSTER_CLUSTER_SECRET, then run \
             `hamster rotate-ca`",
        );
    }
}

/// Notes a cluster that is too small to survive the loss of a node.
pub(super) fn check_size(found: &mut Observations, status: &Status) {
    let staying_members: Vec<&Member> = status
        .counted_members()
        .filter(|member| member.state() != MemberState::Draining)
        .collect();

    match staying_members[..] {
        [only] if only.drives.len() > 1 => found.add(
            CheckKind::SingleNode,
            "this is a single node: requests fail while it is down",
            "to tolerate the loss of a node, grow to three nodes",
        ),
        [_] => found.add(
            CheckKind::SingleDrive,
            "this is a single node with one drive, so it has no redundancy",
            "for redundancy, add drives with `hamster serve --drive`, or nodes with `hamster join`",
        ),
        [_, _] => found.add(
            CheckKind::TwoNodes,
            "with two nodes, requests fail while either is down",
            if status.has_joining_member() {
                "start the new node"
            } else {
                "add a third node"
            },
        ),
        _ => {}
    }
}

/// Notes an unexpected profile, and blobs that may still be re-encoded or moved.
pub(super) fn check_profile(found: &mut Observations, status: &Status) {
    // Until all nodes are readmitted or removed, the profile reflects only the nodes that are back.
    if status.awaits_readmission() {
        return;
    }

    let data = &status.data;
    let profile = &data.cluster_profile;
    if let Some(pinned) = &data.pinned_profile
        && pinned != profile
    {
        found.add(
            CheckKind::PinnedProfile,
            format!("the drives cannot hold the pinned profile {pinned}, so {profile} applies"),
            "add drives or nodes, or run `hamster profile auto`",
        );
    }

    if let Some(default) = &data.weaker_default {
        found.add(
            CheckKind::KeptProfile,
            format!(
                "the profile stays {profile}, because the default {default} would tolerate fewer \
                 failures"
            ),
            "even out the drives, hosts and zones, or accept the default with `hamster profile \
             auto`",
        );
    }

    if data.other_profile.blobs > 0 {
        let profile = if data.classes.is_empty() {
            profile
        } else {
            "that of their class"
        };
        found.add(
            CheckKind::OtherProfile,
            format!("{} with a profile other than {profile}", data.other_profile),
            "run `hamster optimize` to re-encode those that repair leaves unchanged",
        );
    }

    if data.pending.rebalance.blobs > 0 {
        found.add(
            CheckKind::Rebalance,
            format!(
                "rebalancing {} to even out the drives",
                data.pending.rebalance
            ),
            "none: rebalancing runs at the lowest priority",
        );
    }
}
