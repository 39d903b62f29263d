//! Computes the cluster time from the wall clocks of the voters. This module does no I/O.
//!
//! From the moment a peer's reading arrives, it is advanced by this node's monotonic clock. The result is a lower bound
//! on the peer's clock, and is not affected by a jump of this node's wall clock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use engine::io::Instant;
use smallvec::SmallVec;

/// How long a reading may be used to decide that an Object Lock retention has expired. An older reading is ignored,
/// because the peer's clock may have been corrected since.
const READING_TTL: Duration = Duration::from_secs(3);
/// A clock that is ahead of the median by less than this counts as agreeing with the median, because readings lag by
/// their transit time.
const TRANSIT_MS: u64 = 250;

/// The latest reading of each member's clock: milliseconds since 1970, and when the reading arrived.
#[derive(Default)]
pub struct Clocks(BTreeMap<u64, (u64, Instant)>);

/// The cluster's time at one moment, in milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterTime {
    /// The median of the voters' clocks. With an even number of clocks, the later of the two middle
    /// clocks is used, so that a slow clock cannot shorten a new retention.
    pub at_ms: u64,
    /// A time that a quorum of the voters' clocks has passed; 0 without a quorum of recent readings.
    pub passed_ms: u64,
    /// How far this node's clock is ahead of the median, negative if behind. With an even number of
    /// clocks, both middle clocks have a skew of 0.
    pub skew_ms: i64,
    /// Like `skew_ms`, except that with two middle clocks each is compared with the other, since either may be wrong.
    pub possible_skew_ms: i64,
}

impl Clocks {
    /// Records a member's reading.
    pub fn record(&mut self, member: u64, unix_ms: u64, now: Instant) {
        self.0.insert(member, (unix_ms, now));
    }

    /// Returns the clocks of the `voters` whose readings are at most `max_age` old, earliest first.
    fn sorted(&self, voters: &BTreeSet<u64>, max_age: Duration, now: Instant) -> SmallVec<u64, 5> {
        let readings = voters
            .iter()
            .filter_map(|voter| self.0.get(voter))
            .filter(|(_, arrived_at)| now - *arrived_at <= max_age);
        let mut clocks: SmallVec<_, _> = readings
            .map(|(unix_ms, arrived_at)| {
                unix_ms.saturating_add((now - *arrived_at).as_millis() as u64)
            })
            .collect();
        clocks.sort_unstable();
        clocks
    }

    /// Returns the latest time that a quorum of `voters` has passed; 0 without a quorum of recent
    /// readings.
    fn passed_by_quorum(&self, voters: &BTreeSet<u64>, now: Instant) -> u64 {
        self.sorted(voters, READING_TTL, now)
            .into_iter()
            .nth_back(voters.len() / 2)
            .unwrap_or(0)
    }

    /// Returns the cluster time at member `own_id`, whose clock shows `own_ms`. `voters` has two sets during joint
    /// consensus.
    pub fn time(
        &mut self,
        own_id: u64,
        own_ms: u64,
        voters: &[BTreeSet<u64>],
        now: Instant,
    ) -> ClusterTime {
        self.record(own_id, own_ms, now);

        let passed_ms = voters
            .iter()
            .map(|voters| self.passed_by_quorum(voters, now))
            .min()
            .unwrap_or(0);

        // Include old readings: the last reading of a voter that is down still breaks a tie between the other voters.
        let clocks = voters
            .last()
            .map(|voters| self.sorted(voters, Duration::MAX, now))
            .unwrap_or_default();
        let (lower_median, upper_median) = match clocks.len() {
            0 => (own_ms, own_ms),
            count => (clocks[(count - 1) / 2], clocks[count / 2]),
        };

        // Use this node's own clock if it is only slightly ahead of the median; see `TRANSIT_MS`.
        let at_ms = if own_ms.saturating_sub(upper_median) < TRANSIT_MS {
            upper_median.max(own_ms)
        } else {
            upper_median
        };

        // If this node's clock is one of two middle clocks, compare it with the other one.
        let other_ms = if own_ms <= lower_median {
            upper_median
        } else {
            lower_median
        };
        ClusterTime {
            at_ms,
            passed_ms,
            skew_ms: own_ms
                .wrapping_sub(own_ms.clamp(lower_median, upper_median))
                .cast_signed(),
            possible_skew_ms: own_ms.wrapping_sub(other_ms).cast_signed(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RIGHT: u64 = 1_000_000;
    const AHEAD: u64 = 9_000_000;

    /// Returns the cluster time at the first of `voters` voters. Each reading is a clock's current value and the
    /// reading's age in seconds.
    fn time(voters: u64, own_ms: u64, readings: &[(u64, u64)]) -> (u64, u64, i64) {
        let mut clocks = Clocks::default();
        let now = Instant(0) + Duration::from_secs(100);
        for (member, (unix_ms, age)) in (2..).zip(readings) {
            clocks.record(
                member,
                unix_ms - 1000 * age,
                now - Duration::from_secs(*age),
            );
        }
        let time = clocks.time(1, own_ms, &[(1..=voters).collect()], now);
        (time.at_ms, time.passed_ms, time.skew_ms)
    }

    #[test]
    fn a_minority_of_clocks_has_no_effect() {
        assert_eq!(
            time(3, AHEAD, &[(RIGHT, 0), (RIGHT, 1)]),
            (RIGHT, RIGHT, 8_000_000)
        );
        assert_eq!(
            time(3, 0, &[(RIGHT, 0), (RIGHT, 1)]),
            (RIGHT, RIGHT, -1_000_000)
        );
        assert_eq!(
            time(3, RIGHT, &[(AHEAD, 0), (RIGHT, 0), (AHEAD, 0)]),
            (RIGHT, RIGHT, 0),
            "and a learner"
        );
        assert_eq!(
            time(3, AHEAD, &[(RIGHT, 0), (RIGHT, 50)]),
            (RIGHT, RIGHT, 8_000_000),
            "a voter is down"
        );
        assert_eq!(
            time(5, AHEAD, &[(AHEAD, 0), (RIGHT, 0)]).1,
            RIGHT,
            "a majority of the live voters only"
        );
    }

    #[test]
    fn both_of_two_clocks_that_disagree_may_be_skewed() {
        for (own, other, skew) in [(AHEAD, RIGHT, 8_000_000), (RIGHT, AHEAD, -8_000_000)] {
            let mut clocks = Clocks::default();
            let now = Instant(0);
            clocks.record(2, other, now);
            assert_eq!(
                clocks
                    .time(1, own, &[(1..=3).collect()], now)
                    .possible_skew_ms,
                skew
            );
        }
    }

    #[test]
    fn without_a_majority_retentions_start_late_and_end_late() {
        assert_eq!(time(2, AHEAD, &[(RIGHT, 0)]), (AHEAD, RIGHT, 0));
        assert_eq!(time(2, RIGHT, &[(AHEAD, 0)]), (AHEAD, RIGHT, 0));
        assert_eq!(time(3, AHEAD, &[(AHEAD, 50)]).1, 0);
        assert_eq!(time(1, AHEAD, &[]), (AHEAD, AHEAD, 0));
    }
}
