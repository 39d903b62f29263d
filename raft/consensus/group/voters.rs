//! Selects the Raft voters among the cluster's members. This module does no I/O.
//!
//! Clusters of one or two nodes have that many voters, clusters of three or four have three, and larger clusters have
//! five. More voters would make every entry wait for more disks and add little fault tolerance. The other members are
//! learners, which still serve requests.

use std::collections::BTreeSet;

/// A member that may vote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate<'a> {
    /// The member's number.
    pub number: u64,
    /// The member's zone.
    pub zone: &'a str,
    /// The member's machine.
    pub host: &'a str,
    /// Whether the member is currently a voter.
    pub is_voter: bool,
    /// Whether the member responds to the leader and its log is nearly up to date.
    pub caught_up: bool,
    /// Whether the member is marked out or is draining.
    pub is_out: bool,
}

/// Returns the number of voters for a cluster of this size.
const fn voter_count(members: usize) -> usize {
    match members {
        0..=2 => members,
        3 | 4 => 3,
        _ => 5,
    }
}

/// Returns the members that should vote: the leader, and other members spread over as many zones, and then hosts, as
/// possible. `members` must exclude joining and removed members.
///
/// Current voters are preferred, even if they are down. A voter that is out remains a voter unless another member can
/// replace it. A new voter must be caught up, since commits will soon wait for it.
pub fn voters(members: &[Candidate<'_>], leader: u64) -> BTreeSet<u64> {
    let mut remaining: Vec<&Candidate<'_>> = members
        .iter()
        .filter(|member| member.is_voter || member.caught_up || member.number == leader)
        .collect();

    let mut chosen: Vec<&Candidate<'_>> = Vec::new();
    while chosen.len() < voter_count(members.len()) {
        let best =
            (0..remaining.len()).min_by_key(|index| rank(remaining[*index], &chosen, leader));
        let Some(index) = best else {
            break;
        };
        chosen.push(remaining.swap_remove(index));
    }

    chosen.iter().map(|member| member.number).collect()
}

/// Ranks a member as the next voter, given the voters already `chosen`. The lowest rank wins. In order of priority, the
/// ranking prefers the leader, a member that is not out, fewer chosen voters in the member's zone, fewer on its host, a
/// current voter, a member that is caught up, and the lower number.
fn rank(member: &Candidate<'_>, chosen: &[&Candidate<'_>], leader: u64) -> impl Ord + use<> {
    let in_zone = chosen.iter().filter(|other| other.zone == member.zone);
    let on_host = in_zone
        .clone()
        .filter(|other| other.host == member.host)
        .count();
    (
        member.number != leader,
        member.is_out,
        in_zone.count(),
        on_host,
        !member.is_voter,
        !member.caught_up,
        member.number,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: Candidate<'static> = Candidate {
        number: 0,
        zone: "a",
        host: "",
        is_voter: false,
        caught_up: true,
        is_out: false,
    };

    /// Creates up to nine members, numbered from 1, in these zones. Those in `voting` are voters.
    fn members<'a>(zones: &[&'a str], voting: &[u64]) -> Vec<Candidate<'a>> {
        let hosts = ["1", "2", "3", "4", "5", "6", "7", "8", "9"];
        let numbered = (1..).zip(zones.iter().zip(hosts));
        numbered
            .map(|(number, (zone, host))| Candidate {
                number,
                zone,
                host,
                is_voter: voting.contains(&number),
                ..PLAIN
            })
            .collect()
    }

    fn chosen(members: &[Candidate<'_>], leader: u64) -> Vec<u64> {
        voters(members, leader).into_iter().collect()
    }

    #[test]
    fn the_number_of_voters_follows_that_of_members() {
        for (count, seats) in [(1, 1), (2, 2), (3, 3), (4, 3), (5, 5), (6, 5), (9, 5)] {
            assert_eq!(
                voters(&members(&["a"; 9][..count], &[]), 1).len(),
                seats,
                "of {count}"
            );
        }
    }

    #[test]
    fn voters_are_spread_over_zones_and_the_leader_is_one() {
        let three_zones = ["a", "a", "a", "a", "b", "c"];
        assert_eq!(
            chosen(&members(&three_zones, &[1, 2, 3]), 2),
            [1, 2, 3, 5, 6]
        );
        assert_eq!(chosen(&members(&three_zones[2..], &[1]), 2), [2, 3, 4]);
    }

    /// Regression: one of three nodes was out and lost its vote. When it returned and another failed, two live nodes
    /// had no quorum.
    #[test]
    fn a_voter_that_is_out_is_demoted_only_for_a_replacement() {
        let mut four = members(&["a", "b", "c", "a"], &[1, 2, 3]);
        four[2].caught_up = false;
        four[2].is_out = true;
        assert_eq!(chosen(&four[..3], 1), [1, 2, 3]);
        assert_eq!(chosen(&four, 1), [1, 2, 4]);
        four[3].caught_up = false;
        assert_eq!(chosen(&four, 1), [1, 2, 3]);
    }

    #[test]
    fn voters_stay_while_down_and_new_voters_catch_up_first() {
        let mut five = members(&["a"; 4], &[1, 2, 4]);
        five[3].caught_up = false;
        assert_eq!(chosen(&five, 1), [1, 2, 4]);
        five[3].is_voter = false;
        assert_eq!(chosen(&five, 1), [1, 2, 3]);
        five[2].caught_up = false;
        assert_eq!(chosen(&five, 1), [1, 2]);
    }
}
