//! Chooses the voter to which a leader transfers leadership, based on the health of the members and
//! their links. Pure.

use std::collections::{BTreeMap, BTreeSet};

use super::message::PeerState;
use crate::consensus::types::LogId;

/// Returns whether a member has working links to a quorum of the voters. A link is faulty if either
/// end reports it as faulty.
pub fn has_sound_quorum(
    member: u64,
    voters: &BTreeSet<u64>,
    states: &BTreeMap<u64, PeerState>,
) -> bool {
    let unreachable_voters = voters.iter().filter(|voter| {
        reports_faulty_link(states, member, **voter) || reports_faulty_link(states, **voter, member)
    });
    voters.len() - unreachable_voters.count() > voters.len() / 2
}

fn reports_faulty_link(states: &BTreeMap<u64, PeerState>, reporter: u64, other: u64) -> bool {
    states
        .get(&reporter)
        .is_some_and(|state| state.faulty_links.contains(&other))
}

/// Returns the healthy voter, other than `leader`, that has working links to a quorum and the
/// longest log.
///
/// If there is none and the leader `is_stalled`, the links are ignored: a link counts as faulty for
/// a while after it has recovered, and no voter can be worse than a stalled leader.
pub fn successor(
    leader: u64,
    is_stalled: bool,
    voters: &BTreeSet<u64>,
    states: &BTreeMap<u64, PeerState>,
) -> Option<u64> {
    let other_voters = states
        .iter()
        .filter(|(member, _)| **member != leader && voters.contains(member));
    let healthy_voters = other_voters.filter(|(_, state)| state.can_lead && state.confirmed);
    let ranked = healthy_voters.map(|(member, state)| {
        (
            has_sound_quorum(*member, voters, states),
            state.last.map(LogId::from),
            *member,
        )
    });
    let (reaches_quorum, _, member) = ranked.max()?;
    (reaches_quorum || is_stalled).then_some(member)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::types::log_id;

    /// Returns the states of members 1, 2, …, which have these faulty links. A later member has a longer log.
    fn states(faulty_links: &[&[u64]]) -> BTreeMap<u64, PeerState> {
        let mut states = BTreeMap::new();
        for (member, faulty) in (1..).zip(faulty_links) {
            let last = Some(log_id(1, 1, member).into());
            let faulty_links = faulty.to_vec();
            states.insert(
                member,
                PeerState {
                    last,
                    faulty_links,
                    can_lead: true,
                    confirmed: true,
                    ..PeerState::default()
                },
            );
        }
        states
    }

    #[test]
    fn a_leader_whose_own_network_is_faulty_is_replaced() {
        let voters = BTreeSet::from([1, 2, 3]);
        // A slow node finds all its links equally slow, so only the others blame it.
        let slow_leader = states(&[&[], &[1], &[1]]);
        assert!(!has_sound_quorum(1, &voters, &slow_leader));
        assert_eq!(successor(1, false, &voters, &slow_leader), Some(3));
    }

    #[test]
    fn a_faulty_follower_neither_deposes_nor_succeeds_the_leader() {
        let voters = BTreeSet::from([1, 2, 3]);
        let lossy_follower = states(&[&[3], &[], &[1, 2]]);
        assert!(has_sound_quorum(1, &voters, &lossy_follower));
        assert_eq!(successor(1, false, &voters, &lossy_follower), Some(2));
    }

    /// Regression: a leader that lost large packets led on until the other voters had forgiven each other's earlier failures.
    #[test]
    fn a_leader_that_cannot_commit_is_replaced_even_if_all_links_are_faulty() {
        let voters = BTreeSet::from([1, 2, 3]);
        assert_eq!(
            successor(1, true, &voters, &states(&[&[2, 3], &[3], &[]])),
            Some(3)
        );
        assert_eq!(
            successor(1, true, &voters, &states(&[&[3], &[], &[1, 2]])),
            Some(2),
            "sound links come first"
        );
    }

    #[test]
    fn nobody_succeeds_if_the_whole_network_is_faulty() {
        assert_eq!(
            successor(
                1,
                false,
                &BTreeSet::from([1, 2, 3]),
                &states(&[&[2, 3], &[3], &[]])
            ),
            None
        );
        assert_eq!(
            successor(
                1,
                false,
                &BTreeSet::from([1, 2]),
                &states(&[&[2], &[], &[]])
            ),
            None,
            "nor a learner"
        );
    }
}
