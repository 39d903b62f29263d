//! The right nodes vote: as many as the cluster's size asks for, spread over zones and hosts. A voter loses its seat only to a
//! replacement or by its removal, and a node that never served has none.

use std::collections::BTreeSet;
use std::rc::Rc;

use raft::state::kv::{Kv, MemoryKv};
use raft::state::record::MemberState;

use super::placement::is_spread;
use super::replicas::mark;
use crate::machine::Machine;

/// The number of voters among so many members.
pub fn seats(members: usize) -> usize {
    [0, 1, 2, 3, 3, 5][members.min(5)]
}

/// The voters: two sets while they change, the new one last.
pub fn sets(kv: &MemoryKv) -> Vec<BTreeSet<u64>> {
    mark(kv).membership.membership().get_joint_config().clone()
}

/// The state of a member.
pub fn state(kv: &MemoryKv, number: u64) -> Option<MemberState> {
    let members = raft::state::read::members(&kv.snapshot()).expect("the rows are valid");
    members.iter().find(|member| u64::from(member.number) == number).map(|member| member.record.state())
}

/// Checks how the voters changed between two states of the rows.
///
/// # Errors
/// A seat was given up, or given to a node that never started.
pub fn check_change(before: &MemoryKv, after: &MemoryKv) -> Result<(), String> {
    let [old, new] = [before, after].map(|kv| sets(kv).pop().unwrap_or_default());
    if old == new || old.is_empty() {
        return Ok(());
    }
    let is_removed = |voter: &u64| state(after, *voter) == Some(MemberState::Removed);
    if new.len() < old.len() && !old.iter().any(is_removed) {
        return Err(format!("voters: {old:?} became {new:?} though none was removed"));
    }
    let has_started =
        |voter: u64| matches!(raft::state::read::process(&after.snapshot(), voter as u16), Ok(Some(_)));
    match new.difference(&old).find(|voter| !has_started(**voter)) {
        Some(voter) => Err(format!("voters: node {voter} got a seat before it had served")),
        None => Ok(()),
    }
}

/// Checks a cluster at rest, whose members are these machines and perhaps a `lost` one.
///
/// # Errors
/// The voters or the states of the members are not what they should be.
pub fn check_settled(kv: &MemoryKv, machines: &[Rc<Machine>], lost: Option<u16>) -> Result<(), String> {
    let sets = sets(kv);
    let [voters] = &sets[..] else { return Err(format!("voters: the change {sets:?} does not end")) };
    let votes = |number: u16| voters.contains(&number.into());
    let seats = seats(machines.len() + usize::from(lost.is_some()));
    let live = machines.iter().filter(|machine| votes(machine.number)).count();
    if voters.len() != seats || live < seats.min(machines.len()) {
        return Err(format!("voters: {voters:?} hold {seats} seats, and {live} of them are alive"));
    }
    if let Some(lost) = lost.filter(|lost| state(kv, (*lost).into()) != Some(MemberState::Out)) {
        return Err(format!("the lost node {lost} is not out"));
    }
    let group = mark(kv).membership;
    if let Some((node, _)) = group.nodes().find(|(node, _)| state(kv, **node) == Some(MemberState::Removed)) {
        return Err(format!("the removed node {node} is still in the Raft group"));
    }
    is_spread(machines, votes).map_err(|what| format!("voters: {voters:?} include {what}"))
}
