//! Chooses the voter to which a leader transfers leadership, based on the health of the members and their links. This
//! module does no I/O.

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
    health_of_quorum(member, voters, states) == LinkHealth::Sound
}

/// The health of a link, worst first. A link is *on probation* if it works again, but has not worked for long enough to
/// be trusted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LinkHealth {
    Broken,
    OnProbation,
    Sound,
}

/// Returns the health of the worst link that a member needs to reach a quorum.
fn health_of_quorum(
    member: u64,
    voters: &BTreeSet<u64>,
    states: &BTreeMap<u64, PeerState>,
) -> LinkHealth {
    let mut links: Vec<LinkHealth> = voters
        .iter()
        .map(|voter| {
            reported_health(states, member, *voter).min(reported_health(states, *voter, member))
        })
        .collect();
    links.sort_unstable();
    links
        .into_iter()
        .nth_back(voters.len() / 2)
        .unwrap_or(LinkHealth::Broken)
}

fn reported_health(states: &BTreeMap<u64, PeerState>, reporter: u64, other: u64) -> LinkHealth {
    match states.get(&reporter) {
        Some(state) if state.links_on_probation.contains(&other) => LinkHealth::OnProbation,
        Some(state) if state.faulty_links.contains(&other) => LinkHealth::Broken,
        _ => LinkHealth::Sound,
    }
}

/// How good the links of a successor must be.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RequiredLinkHealth {
    /// Fully working. The leader is new, and leadership must not keep moving from node to node while all links flap.
    Sound,
    /// Better than the leader's links.
    Better,
    /// Working, even if the links have failed recently and are still on probation. The leader has a fault of its own.
    Working,
    /// Any links will do, because no voter can be worse than a leader that cannot commit.
    Any,
}

/// Chooses a successor among the healthy voters other than `leader`. The voter with the best links to a quorum wins,
/// and the longer log breaks a tie. Returns `None` if that voter's links do not meet `demand`.
pub fn successor(
    leader: u64,
    demand: RequiredLinkHealth,
    voters: &BTreeSet<u64>,
    states: &BTreeMap<u64, PeerState>,
) -> Option<u64> {
    let other_voters = states
        .iter()
        .filter(|(member, _)| **member != leader && voters.contains(member));
    let healthy_voters = other_voters.filter(|(_, state)| state.can_lead && state.confirmed);
    let ranked = healthy_voters.map(|(member, state)| {
        (
            health_of_quorum(*member, voters, states),
            state.last.map(LogId::from),
            *member,
        )
    });
    let (health, _, member) = ranked.max()?;

    let is_good_enough = match demand {
        RequiredLinkHealth::Sound => health == LinkHealth::Sound,
        RequiredLinkHealth::Better => health > health_of_quorum(leader, voters, states),
        RequiredLinkHealth::Working => health >= LinkHealth::OnProbation,
        RequiredLinkHealth::Any => true,
    };
    is_good_enough.then_some(member)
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
        assert_eq!(
            successor(1, RequiredLinkHealth::Better, &voters, &slow_leader),
            Some(3)
        );
    }

    #[test]
    fn a_faulty_follower_neither_deposes_nor_succeeds_the_leader() {
        let voters = BTreeSet::from([1, 2, 3]);
        let lossy_follower = states(&[&[3], &[], &[1, 2]]);
        assert!(has_sound_quorum(1, &voters, &lossy_follower));
        assert_eq!(
            successor(1, RequiredLinkHealth::Sound, &voters, &lossy_follower),
            Some(2)
        );
    }

    /// Regression: a leader that lost large packets led on until the other voters had forgiven each other's earlier
    /// failures.
    #[test]
    fn a_leader_that_cannot_commit_is_replaced_even_if_all_links_are_faulty() {
        let voters = BTreeSet::from([1, 2, 3]);
        assert_eq!(
            successor(
                1,
                RequiredLinkHealth::Any,
                &voters,
                &states(&[&[2, 3], &[3], &[]])
            ),
            Some(3)
        );
        assert_eq!(
            successor(
                1,
                RequiredLinkHealth::Any,
                &voters,
                &states(&[&[3], &[], &[1, 2]])
            ),
            Some(2),
            "sound links come first"
        );
    }

    /// Regression: a leader that could still commit left a follower behind for up to a minute.
    #[test]
    fn links_on_probation_are_better_than_broken_ones() {
        let voters = BTreeSet::from([1, 2, 3]);
        let mut states = states(&[&[2, 3], &[3], &[]]);
        states.get_mut(&2).unwrap().links_on_probation = vec![3];
        assert_eq!(
            successor(1, RequiredLinkHealth::Better, &voters, &states),
            Some(3)
        );
        assert_eq!(
            successor(1, RequiredLinkHealth::Sound, &voters, &states),
            None
        );
        states.get_mut(&1).unwrap().links_on_probation = vec![2];
        assert_eq!(
            successor(1, RequiredLinkHealth::Working, &voters, &states),
            Some(3)
        );
        assert_eq!(
            successor(1, RequiredLinkHealth::Better, &voters, &states),
            None,
            "equal links do not depose a leader"
        );
    }

    #[test]
    fn nobody_succeeds_if_the_whole_network_is_faulty() {
        assert_eq!(
            successor(
                1,
                RequiredLinkHealth::Better,
                &BTreeSet::from([1, 2, 3]),
                &states(&[&[2, 3], &[3], &[]])
            ),
            None
        );
        assert_eq!(
            successor(
                1,
                RequiredLinkHealth::Better,
                &BTreeSet::from([1, 2]),
                &states(&[&[2], &[], &[]])
            ),
            None,
            "nor a learner"
        );
    }
}
