//! Decides whether a command's deadline has passed. This module does no I/O.
//!
//! A node answers "outcome unknown" only after its command's deadline, and the leader never appends a command after its
//! deadline. So by the time of that answer, the command either precedes every later request in the log, or will never
//! take effect.
//!
//! A deadline is a reading of the proposer's monotonic clock, so no wall clock is trusted. The leader keeps an upper
//! bound on each member's clock, using the fact that the reading in a response was taken after the request was sent. If
//! the bound is loose, a deadline passes too early, which only costs a retry.
//!
//! The bound becomes invalid if the leader's own clock stands still, as it does while a virtual machine is paused. The
//! next reading from any member reveals the pause, and the lost time is then added to the leader's clock.

use std::collections::BTreeMap;
use std::time::Duration;

use engine::io::Instant;

use super::message::ClockReading;

/// A member's clock counts as unknown after this long without a reading, because clocks may run at different rates.
const READING_TTL: Duration = Duration::from_secs(10);
/// The longest pause that one reading can add to this node's clock. The limit is longer than any deadline, and prevents
/// a faulty peer from overflowing the sum.
const MAX_PAUSE: Duration = Duration::from_secs(3600);

/// This node's monotonic time, plus the time for which its clock is known to have stood still.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SteadyTime(Instant);

/// At the time `at`, the clock of a member's process showed at most `reading`.
#[derive(Clone, Copy)]
struct Bound {
    process: u64,
    reading: Instant,
    at: SteadyTime,
    /// When a reading last agreed with the bound.
    checked: SteadyTime,
}

/// The members' monotonic clocks, and the deadlines of the entries that this node has appended as the leader.
#[derive(Default)]
pub struct Deadlines {
    /// The total time for which this node's clock is known to have stood still.
    lost_time: Duration,
    bounds: BTreeMap<u64, Bound>,
    /// The number of unresolved entries for each deadline.
    appended: BTreeMap<SteadyTime, usize>,
}

impl Deadlines {
    /// Converts a time on this node's monotonic clock by adding the lost time.
    pub fn steady(&self, now: Instant) -> SteadyTime {
        SteadyTime(now + self.lost_time)
    }

    /// Records the reading in a member's response to a request that was sent at `sent`.
    pub fn record_response(
        &mut self,
        member: u64,
        reading: ClockReading,
        sent: SteadyTime,
        now: Instant,
    ) {
        self.detect_pause(member, reading, now);

        let checked = self.steady(now);
        let new_bound = Bound {
            process: reading.process,
            reading: Instant(reading.nanos),
            at: sent,
            checked,
        };

        let bound = self.bounds.entry(member).or_insert(new_bound);
        // A slow response gives a loose bound, so keep whichever bound is tighter.
        if bound.process != new_bound.process
            || new_bound.reading_at(checked) < bound.reading_at(checked)
        {
            *bound = new_bound;
        }
        bound.checked = checked;
    }

    /// Compares a new reading with the member's bound. A reading beyond the bound shows that this
    /// node's clock stood still, so the difference is added to the lost time.
    pub fn detect_pause(&mut self, member: u64, reading: ClockReading, now: Instant) {
        if let Some(bound) = self.bounds.get(&member)
            && bound.process == reading.process
        {
            let lost_time = Instant(reading.nanos) - bound.reading_at(self.steady(now));
            self.lost_time = self.lost_time.saturating_add(lost_time.min(MAX_PAUSE));
        }
    }

    /// Returns the earliest time at which a member's clock may reach `deadline`; `None` if the member's clock is not
    /// known.
    pub fn convert(&self, member: u64, deadline: ClockReading, now: Instant) -> Option<SteadyTime> {
        let bound = self.bounds.get(&member)?;
        if bound.process != deadline.process || self.steady(now).0 - bound.checked.0 > READING_TTL {
            return None;
        }

        Some(SteadyTime(
            bound.at.0 + (Instant(deadline.nanos) - bound.reading),
        ))
    }

    /// Records that an entry is about to be appended. Returns false, and records nothing, if its deadline has passed.
    pub fn admit(&mut self, deadline: SteadyTime, now: Instant) -> bool {
        if deadline <= self.steady(now) {
            return false;
        }
        *self.appended.entry(deadline).or_default() += 1;
        true
    }

    /// Records that an admitted entry was committed, or has left this node's log.
    pub fn resolve(&mut self, deadline: SteadyTime) {
        if let Some(count) = self.appended.get_mut(&deadline) {
            *count -= 1;
            if *count == 0 {
                self.appended.remove(&deadline);
            }
        }
    }

    /// Returns whether any entry is still unresolved after its deadline. The client of such an entry may already have
    /// been told that the outcome is unknown, so reads must wait for the entry.
    pub fn has_overdue(&self, now: Instant) -> bool {
        self.appended
            .first_key_value()
            .is_some_and(|(deadline, _)| *deadline <= self.steady(now))
    }
}

impl Bound {
    fn reading_at(&self, time: SteadyTime) -> Instant {
        self.reading + (time.0 - self.at.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own(ms: u64) -> Instant {
        Instant(ms * 1_000_000)
    }

    fn reading(ms: u64) -> ClockReading {
        ClockReading {
            process: 7,
            nanos: ms * 1_000_000,
        }
    }

    /// Records that a member's clock showed `shown` in a response to a request of the time `sent`.
    fn record(deadlines: &mut Deadlines, member: u64, shown: u64, sent: u64, now: u64) {
        let sent = deadlines.steady(own(sent));
        deadlines.record_response(member, reading(shown), sent, own(now));
    }

    fn admits(deadlines: &mut Deadlines, deadline: ClockReading, now: u64) -> bool {
        let deadline = deadlines.convert(2, deadline, own(now));
        deadline.is_some_and(|deadline| deadlines.admit(deadline, own(now)))
    }

    #[test]
    fn a_deadline_passes_no_later_than_on_the_clock_of_its_proposer() {
        let mut deadlines = Deadlines::default();
        record(&mut deadlines, 2, 50_000, 100, 400);
        assert!(admits(&mut deadlines, reading(55_000), 5099));
        assert!(
            !admits(&mut deadlines, reading(55_000), 5100),
            "the reading may be as old as the request"
        );
    }

    #[test]
    fn a_slow_response_does_not_shorten_later_deadlines() {
        let mut deadlines = Deadlines::default();
        record(&mut deadlines, 2, 50_000, 100, 101);
        record(&mut deadlines, 2, 54_000, 200, 4100);
        assert!(admits(&mut deadlines, reading(55_000), 5099));
    }

    #[test]
    fn nothing_is_admitted_by_a_clock_that_is_not_known() {
        let mut deadlines = Deadlines::default();
        assert!(!admits(&mut deadlines, reading(99_000), 0), "no reading");
        record(&mut deadlines, 2, 50_000, 100, 101);
        assert!(
            !admits(
                &mut deadlines,
                ClockReading {
                    process: 8,
                    ..reading(99_000)
                },
                200
            ),
            "a restart"
        );
        assert!(
            !admits(&mut deadlines, reading(99_000), 10_102),
            "an old reading"
        );
    }

    #[test]
    fn a_reading_from_any_member_reveals_a_pause() {
        let mut deadlines = Deadlines::default();
        record(&mut deadlines, 2, 50_000, 100, 100);
        record(&mut deadlines, 3, 7000, 100, 100);
        assert!(admits(&mut deadlines, reading(55_000), 150));
        assert!(!deadlines.has_overdue(own(200)));
        // This node's clock stands still for six seconds.
        record(&mut deadlines, 3, 13_100, 200, 200);
        assert!(deadlines.has_overdue(own(200)));
        assert!(!admits(&mut deadlines, reading(55_000), 200));
        assert!(admits(&mut deadlines, reading(61_000), 200));
    }

    #[test]
    fn an_entry_is_overdue_from_its_deadline_until_it_is_resolved() {
        let mut deadlines = Deadlines::default();
        let deadline = deadlines.steady(own(500));
        assert!(deadlines.admit(deadline, own(0)) && deadlines.admit(deadline, own(0)));
        assert!(!deadlines.has_overdue(own(499)));
        deadlines.resolve(deadline);
        assert!(deadlines.has_overdue(own(500)));
        deadlines.resolve(deadline);
        assert!(!deadlines.has_overdue(own(500)));
    }
}
