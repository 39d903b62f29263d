//! Adds up the time for which a node or a drive has been down, to decide when to mark it out. This module does no I/O.
//!
//! Downtime adds to the total, and uptime subtracts from it at half that rate. The node or drive is marked out once the
//! total exceeds the *out delay*, which is a setting of the cluster. A node or drive that flaps is therefore marked out
//! if it is down for more than a third of the time. The leader saves the total in the member's record, and the next
//! leader resumes from there.

use std::time::Duration;

use engine::io::Instant;

/// Seconds of uptime that cancel one second of downtime.
const RECOVERY_FACTOR: u32 = 2;
/// The total is saved when it has changed by the out delay divided by this number.
const SAVES_PER_DELAY: u32 = 20;
/// Smaller changes are not saved, because each save makes all nodes recompute their plans.
const MIN_SAVED_CHANGE: Duration = Duration::from_secs(2);
/// A node or drive is marked out only after it has been seen down for this long without interruption. A new leader has
/// not heard from any member yet, so at first all members appear to be down.
const MIN_OUTAGE: Duration = Duration::from_secs(3);
/// A longer gap between two observations counts only as this long, because such a gap means that the observer was
/// paused.
const MAX_STEP: Duration = Duration::from_secs(5);

/// What was observed of a node or a drive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Observation {
    /// The node or drive works.
    Up,
    /// The node or drive is down or faulty.
    Down,
    /// The node or drive is marked out, whether or not it works.
    Out,
}

/// The accumulated downtime of one node or drive.
#[derive(Clone, Copy, Debug)]
pub struct OutageClock {
    total: Duration,
    /// The downtime since the node or drive was last seen up.
    current: Duration,
    observed_at: Instant,
}

impl OutageClock {
    /// Resumes from a saved total.
    pub fn resume(saved_ms: u64, now: Instant) -> OutageClock {
        OutageClock {
            total: Duration::from_millis(saved_ms),
            current: Duration::ZERO,
            observed_at: now,
        }
    }

    /// Accounts for the time since the last observation. `delay` is the out delay.
    pub fn observe(&mut self, observation: Observation, now: Instant, delay: Duration) {
        let step = (now - self.observed_at).min(MAX_STEP);
        self.observed_at = now;

        self.current = if observation == Observation::Down {
            self.current + step
        } else {
            Duration::ZERO
        };
        self.total = match observation {
            Observation::Up => self.total.saturating_sub(step / RECOVERY_FACTOR),
            Observation::Down => self.total + step,
            // Half the delay, so that a node that returns can restart once without being marked out
            // again.
            Observation::Out => delay / 2,
        };
    }

    /// Whether the node or drive should be marked out.
    pub fn is_overdue(&self, delay: Duration) -> bool {
        self.total > delay && self.current >= MIN_OUTAGE.min(delay)
    }

    /// Returns the total in milliseconds if it differs enough from `saved_ms` to be worth saving.
    pub fn to_save(&self, saved_ms: u64, delay: Duration) -> Option<u64> {
        let total = self.total.min(delay);
        let change = total.abs_diff(Duration::from_millis(saved_ms));
        let is_back_to_zero = total.is_zero() && saved_ms > 0;
        let is_due = is_back_to_zero || change >= MIN_SAVED_CHANGE.max(delay / SAVES_PER_DELAY);
        is_due.then_some(total.as_millis() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY: Duration = Duration::from_secs(600);

    /// Returns the second at which a part is marked out, if a new leader takes over every `term` seconds.
    fn marked_out_at(term: u64, is_down: impl Fn(u64) -> bool) -> Option<u64> {
        let mut now = Instant::default();
        let mut clock = OutageClock::resume(0, now);
        let mut saved_ms = 0;
        (1..20_000).find(|second| {
            if second % term == 0 {
                clock = OutageClock::resume(saved_ms, now);
            }
            now += Duration::from_secs(1);
            clock.observe(
                if is_down(*second) {
                    Observation::Down
                } else {
                    Observation::Up
                },
                now,
                DELAY,
            );
            saved_ms = clock.to_save(saved_ms, DELAY).unwrap_or(saved_ms);
            clock.is_overdue(DELAY)
        })
    }

    #[test]
    fn an_election_costs_at_most_one_unsaved_step() {
        assert_eq!(marked_out_at(u64::MAX, |_| true), Some(601));
        assert!((601..=601 + 30 * 7).contains(&marked_out_at(100, |_| true).unwrap()));
    }

    #[test]
    fn flapping_adds_up_and_occasional_restarts_do_not() {
        assert!((700..1000).contains(&marked_out_at(u64::MAX, |second| second % 60 < 50).unwrap()));
        assert_eq!(marked_out_at(u64::MAX, |second| second % 1800 < 500), None);
    }

    #[test]
    fn a_new_leader_does_not_mark_out_a_part_that_it_has_yet_to_hear_from() {
        let mut clock = OutageClock::resume(600_000, Instant::default());
        clock.observe(
            Observation::Down,
            Instant::default() + Duration::from_secs(1),
            DELAY,
        );
        assert!(!clock.is_overdue(DELAY));
    }
}
