//! Checks the Raft voter set: it has the right size for the cluster, and is spread over zones and hosts. It shrinks
//! only when a member is removed, and a node that never served is not a voter.

use std::collections::BTreeSet;
use std::rc::Rc;

use engine::placement::DriveId;
use raft::state::kv::{Kv, MemoryKv};
use raft::state::record::{Member, MemberState};

use super::placement::{self, Site, check_spread};
use super::replicas::applied_state;
use crate::machine::Machine;

/// Returns the expected number of voters in a cluster with this many members.
pub fn voter_count(members: usize) -> usize {
    [0, 1, 2, 3, 3, 5][members.min(5)]
}

/// Returns the voter sets: two during a joint configuration, the new set last.
pub fn sets(kv: &MemoryKv) -> Vec<BTreeSet<u64>> {
    applied_state(kv)
        .membership
        .membership()
        .get_joint_config()
        .clone()
}

/// The state of a member.
pub fn state(kv: &MemoryKv, number: u64) -> Option<MemberState> {
    let members = placement::members(kv);
    members
        .iter()
        .find(|member| u64::from(member.number) == number)
        .map(|member| member.record.state())
}

/// Checks how the voters changed between two states of the rows.
///
/// # Errors
/// The voter set shrank without a removal, or gained a node that never started.
pub fn check_change(before: &MemoryKv, after: &MemoryKv) -> Result<(), String> {
    let old = sets(before).pop().unwrap_or_default();
    let new = sets(after).pop().unwrap_or_default();
    if old == new || old.is_empty() {
        return Ok(());
    }
    let is_removed = |voter: &u64| {
        matches!(
            state(after, *voter),
            Some(MemberState::Leaving | MemberState::Removed)
        )
    };
    let counted = placement::members(after)
        .iter()
        .filter(|member| member.record.is_counted())
        .count();
    if new.len() < old.len().min(voter_count(counted)) && !old.iter().any(is_removed) {
        return Err(format!(
            "voters: {old:?} became {new:?} though none was removed"
        ));
    }
    let has_started = |voter: u64| {
        matches!(
            raft::state::read::incarnation(&after.snapshot(), voter as u16),
            Ok(Some(_))
        )
    };
    match new.difference(&old).find(|voter| !has_started(**voter)) {
        Some(voter) => Err(format!(
            "voters: node {voter} became a voter before it had served"
        )),
        None => Ok(()),
    }
}

/// Checks an idle cluster whose members are these machines and possibly a `lost` node.
///
/// # Errors
/// The voters or the states of the members are not what they should be.
pub fn check_settled(
    kv: &MemoryKv,
    machines: &[Rc<Machine>],
    lost: Option<u16>,
) -> Result<(), String> {
    let sets = sets(kv);
    let [voters] = &sets[..] else {
        return Err(format!("voters: the change {sets:?} does not finish"));
    };
    let votes = |number: u16| voters.contains(&number.into());
    let seats = voter_count(machines.len() + usize::from(lost.is_some()));
    let live = machines
        .iter()
        .filter(|machine| votes(machine.number))
        .count();
    if voters.len() != seats || live < seats.min(machines.len()) {
        return Err(format!(
            "voters: expected {seats}, found {voters:?}, of which {live} are alive"
        ));
    }
    if let Some(lost) = lost.filter(|lost| state(kv, (*lost).into()) == Some(MemberState::Active)) {
        return Err(format!("the lost node {lost} is not out"));
    }
    let group = applied_state(kv).membership;
    if let Some((node, _)) = group
        .nodes()
        .find(|(node, _)| state(kv, **node) == Some(MemberState::Removed))
    {
        return Err(format!(
            "the removed node {node} is still in the Raft group"
        ));
    }
    let mut members = placement::members(kv);
    // A draining member keeps its vote only if no other can take it, wherever it is.
    members.retain(|member| member.record.state() == MemberState::Active);
    let site = |Member { number, record }| Site {
        class: None,
        id: DriveId::new(number, 0),
        zone: record.zone,
        host: record.host,
        is_out: false,
        is_draining: false,
    };
    let sites: Vec<Site> = members.into_iter().map(site).collect();
    let (chosen, others): (Vec<&Site>, Vec<&Site>) =
        sites.iter().partition(|site| votes(site.id.node()));
    check_spread(&chosen, &others).map_err(|what| format!("voters: {voters:?} include {what}"))
}
