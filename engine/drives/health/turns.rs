//! Shares a drive's time between background reads and clients. Performs no I/O; the time is an argument.
//!
//! Background reads run for one *turn*. If the drive has also served other operations during the turn, new background
//! reads pause for as long as the turn took. So they get half of a contended drive's time, however many cores and nodes
//! send them.

use std::time::Duration;

use crate::io::Instant;

/// A turn ends when background reads have occupied the drive for this long. A hard drive then spends most of a turn on
/// transfers.
const TURN: Duration = Duration::from_millis(50);
/// The limit on a pause. Without it, a read that has stalled would hold up the other background reads for the same time
/// again.
pub(super) const LONGEST_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Turns {
    in_flight: u32,
    /// The start of the current turn. No read may begin before it.
    pub(super) start: Instant,
    /// For how long at least one read has been in flight in this turn, up to `counted_until`.
    busy: Duration,
    counted_until: Instant,
    /// The count of other operations at the end of the last turn.
    other_operations: u64,
}

impl Turns {
    pub(super) fn begin_read(&mut self, now: Instant) {
        if self.in_flight == 0 {
            self.counted_until = now;
        }
        self.in_flight += 1;
    }

    /// Records the end of a background read. `other_operations` returns a count that changes whenever the drive serves
    /// other operations.
    pub(super) fn end_read(&mut self, now: Instant, other_operations: impl FnOnce() -> u64) {
        self.in_flight -= 1;

        // If this read overlapped a pause, other operations did not have the drive to themselves, so extend the pause
        // by the overlap.
        let overlap = self.start.min(now) - self.counted_until;
        self.start = (self.start + overlap).min(now + LONGEST_PAUSE);
        self.busy += now - self.counted_until;
        self.counted_until = now;
        if self.busy < TURN {
            return;
        }

        // The turn is over. Pause only if the drive has served other operations, and deduct the time for which no
        // background read was in flight.
        let busy = std::mem::take(&mut self.busy);
        let idle = (now - self.start).saturating_sub(busy);
        self.start = self.start.max(now);
        let count = other_operations();
        if count != self.other_operations {
            self.start = (self.start + busy.saturating_sub(idle)).min(now + LONGEST_PAUSE);
        }
        self.other_operations = count;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::default() + Duration::from_millis(millis)
    }

    /// Returns when the next read may begin after these concurrent reads, each from one time to another.
    fn next_start(turns: &mut Turns, reads: &[(u64, u64)], other_operations: u64) -> Instant {
        for (began, _) in reads {
            turns.begin_read(at(*began));
        }
        for (_, ended) in reads {
            turns.end_read(at(*ended), || other_operations);
        }
        turns.start
    }

    #[test]
    fn reads_pause_for_as_long_as_they_took_only_while_the_drive_serves_others() {
        let mut turns = Turns::default();
        assert_eq!(next_start(&mut turns, &[(0, 60)], 0), at(60));
        assert_eq!(next_start(&mut turns, &[(60, 90)], 1), at(60));
        assert_eq!(next_start(&mut turns, &[(90, 120)], 2), at(180));
        assert_eq!(next_start(&mut turns, &[(180, 240)], 3), at(300));
        assert_eq!(next_start(&mut turns, &[(300, 360)], 3), at(360));
    }

    #[test]
    fn concurrent_reads_count_once() {
        let reads = [(0, 30), (0, 60), (10, 120)];
        let mut turns = Turns::default();
        let mut count = 0;
        for (began, _) in reads {
            turns.begin_read(at(began));
        }
        for (_, ended) in reads {
            count += 1;
            turns.end_read(at(ended), || count);
        }
        assert_eq!(turns.start, at(240));
    }

    #[test]
    fn the_time_that_a_rate_limit_has_left_to_clients_shortens_the_pause() {
        assert_eq!(next_start(&mut Turns::default(), &[(40, 100)], 1), at(120));
        assert_eq!(next_start(&mut Turns::default(), &[(90, 150)], 1), at(150));
    }

    #[test]
    fn the_pause_after_a_stall_is_limited() {
        let start = next_start(&mut Turns::default(), &[(0, 30_000)], 1);
        assert_eq!(start, at(30_000) + LONGEST_PAUSE);
    }
}
