//! Which members vote. Pure.
//!
//! A cluster has one voter of one node, two of two, three of three and four, and five of more: beyond that, every entry
//! would wait for more disks and survive hardly more failures. The other members are learners, which serve all the same.

use std::collections::BTreeSet;

/// A member that may vote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate<'a> {
    /// Its number.
    pub number: u64,
    /// Its zone.
    pub zone: &'a str,
    /// Its machine.
    pub host: &'a str,
    /// It votes now.
    pub votes: bool,
    /// It answers the leader, and follows the log.
    pub follows: bool,
    /// It has been down for long.
    pub is_out: bool,
}

/// Number of voters among so many members.
const fn seats(members: usize) -> usize {
    match members {
        0..=2 => members,
        3 | 4 => 3,
        _ => 5,
    }
}

/// The members that should vote: the leader, and others in as many zones, and then on as many machines, as there are. Those
/// that vote already are preferred, even if they are down. A voter that is out keeps its seat unless another member can take it.
/// A new voter must follow the log, since the others will soon wait for it. `members` lacks joining and removed members.
pub fn voters(members: &[Candidate<'_>], leader: u64) -> BTreeSet<u64> {
    let fit = |member: &&Candidate<'_>| member.votes || member.follows || member.number == leader;
    let mut left: Vec<&Candidate<'_>> = members.iter().filter(fit).collect();
    let mut chosen: Vec<&Candidate<'_>> = Vec::new();
    while chosen.len() < seats(members.len()) {
        let order = |member: &Candidate<'_>| {
            let in_zone = chosen.iter().filter(|other| other.zone == member.zone);
            let on_host = in_zone.clone().filter(|other| other.host == member.host).count();
            (
                member.number != leader,
                member.is_out,
                in_zone.count(),
                on_host,
                !member.votes,
                !member.follows,
                member.number,
            )
        };
        let Some(at) = (0..left.len()).min_by_key(|at| order(left[*at])) else { break };
        chosen.push(left.swap_remove(at));
    }
    chosen.iter().map(|member| member.number).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: Candidate<'static> =
        Candidate { number: 0, zone: "a", host: "", votes: false, follows: true, is_out: false };

    /// Members 1 to 9 in these zones, of which some vote already.
    fn members<'a>(zones: &[&'a str], voting: &[u64]) -> Vec<Candidate<'a>> {
        let hosts = ["1", "2", "3", "4", "5", "6", "7", "8", "9"];
        let numbered = (1..).zip(zones.iter().zip(hosts));
        numbered
            .map(|(number, (zone, host))| Candidate {
                number,
                zone,
                host,
                votes: voting.contains(&number),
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
            assert_eq!(voters(&members(&["a"; 9][..count], &[]), 1).len(), seats, "of {count}");
        }
    }

    #[test]
    fn voters_are_spread_over_zones_and_the_leader_is_one() {
        let three_zones = ["a", "a", "a", "a", "b", "c"];
        assert_eq!(chosen(&members(&three_zones, &[1, 2, 3]), 2), [1, 2, 3, 5, 6]);
        assert_eq!(chosen(&members(&three_zones[2..], &[1]), 2), [2, 3, 4]);
    }

    /// Of three nodes, the one that was out lost its vote. When it returned and another failed, two live nodes had no quorum.
    #[test]
    fn a_voter_that_is_out_loses_its_seat_only_to_a_replacement() {
        let mut four = members(&["a", "b", "c", "a"], &[1, 2, 3]);
        (four[2].follows, four[2].is_out) = (false, true);
        assert_eq!(chosen(&four[..3], 1), [1, 2, 3]);
        assert_eq!(chosen(&four, 1), [1, 2, 4]);
        four[3].follows = false;
        assert_eq!(chosen(&four, 1), [1, 2, 3]);
    }

    #[test]
    fn voters_stay_while_they_are_away_and_newcomers_follow_the_log_first() {
        let mut five = members(&["a"; 4], &[1, 2, 4]);
        five[3].follows = false;
        assert_eq!(chosen(&five, 1), [1, 2, 4]);
        five[3].votes = false;
        assert_eq!(chosen(&five, 1), [1, 2, 3]);
        five[2].follows = false;
        assert_eq!(chosen(&five, 1), [1, 2]);
    }
}
