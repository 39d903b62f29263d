//! A circuit breaker: decides whether an unreliable part, such as a link or a drive, is used or
//! skipped (Nygard, "Release It!"). It does no I/O.
//!
//! | state | the part | next |
//! |---|---|---|
//! | closed | is used | open, when real work fails or is very slow |
//! | open | is skipped | half-open, when a probe passes after the back-off |
//! | half-open | is used on trial | closed, when real work succeeds; open, when it fails |
//!
//! A *probe* is a test that the caller runs while the part is skipped. A part may pass a probe and still fail at real
//! work, so a probe never closes the breaker. The back-off doubles with each failure, and is forgotten only after a
//! long time without one. A part that flaps is therefore skipped for longer and longer.

use std::time::Duration;

use crate::io::Instant;
use crate::limits::{BREAKER_BACKOFF, BREAKER_MEMORY};

/// Whether a part is used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BreakerState {
    /// The part is used.
    #[default]
    Closed,
    /// The part is skipped, unless nothing else can do its work.
    Open,
    /// The part is used, but has not succeeded since its last failure.
    HalfOpen,
}

/// The result of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// The part may work again.
    Passed,
    /// The part is still faulty.
    Failed,
}

/// The health of one part, from the results of its work.
#[derive(Clone, Copy, Debug, Default)]
pub struct CircuitBreaker {
    state: BreakerState,
    /// The number of failures since the part last went [`BREAKER_MEMORY`] without one.
    failures: u32,
    failed_at: Instant,
    is_probing: bool,
}

impl CircuitBreaker {
    /// Returns the breaker's state.
    pub fn state(&self) -> BreakerState {
        self.state
    }

    /// Records that real work failed or was very slow. Returns whether that has opened the breaker. Failures of work
    /// that was in flight when it opened do not count again.
    pub fn record_failure(&mut self, now: Instant) -> bool {
        if self.state == BreakerState::Open {
            return false;
        }

        if now - self.failed_at > BREAKER_MEMORY {
            self.failures = 0;
        }
        self.open(now);
        true
    }

    /// Records that real work succeeded. Returns whether that has closed the breaker.
    pub fn record_success(&mut self) -> bool {
        let closes = self.state == BreakerState::HalfOpen;
        if closes {
            self.state = BreakerState::Closed;
        }
        closes
    }

    /// Returns whether a probe is due. If so, the caller must run one and call [`CircuitBreaker::end_probe`].
    pub fn begin_probe(&mut self, now: Instant) -> bool {
        let is_due = self.state == BreakerState::Open
            && !self.is_probing
            && now - self.failed_at >= self.backoff();
        self.is_probing |= is_due;
        is_due
    }

    /// Records the result of a probe.
    pub fn end_probe(&mut self, probe: Probe, now: Instant) {
        if !std::mem::take(&mut self.is_probing) {
            return;
        }
        match probe {
            Probe::Passed => self.state = BreakerState::HalfOpen,
            Probe::Failed => self.open(now),
        }
    }

    /// Whether the part has failed repeatedly, and is still skipped or on probation.
    pub fn keeps_failing(&self, now: Instant) -> bool {
        self.probation_end()
            .is_some_and(|end| self.state == BreakerState::Open || now < end)
    }

    /// Returns the end of the *probation*, during which the part should only get work that is cheap to repeat; `None`
    /// after a single failure.
    ///
    /// The back-off alone does not protect work that lasts longer than the gap between two failures. The probation
    /// therefore lasts for twice the back-off from the last failure, so that the part must work for as long as it was
    /// skipped. It is never shorter than the longest back-off.
    pub fn probation_end(&self) -> Option<Instant> {
        let longest = BREAKER_BACKOFF.longest;
        (self.failures > 1).then(|| self.failed_at + longest.max(2 * self.backoff()))
    }

    fn open(&mut self, now: Instant) {
        self.state = BreakerState::Open;
        self.failures = self.failures.saturating_add(1);
        self.failed_at = now;
    }

    fn backoff(&self) -> Duration {
        BREAKER_BACKOFF.pause(self.failures)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(100);

    /// Advances `now` until a probe is due, and returns how long that took.
    fn wait_for_probe(breaker: &mut CircuitBreaker, now: &mut Instant) -> Duration {
        let began = *now;
        while !breaker.begin_probe(*now) {
            *now += STEP;
        }
        *now - began
    }

    #[test]
    fn a_second_failure_begins_a_probation_that_no_success_ends() {
        let mut breaker = CircuitBreaker::default();
        let mut now = Instant(0);
        for is_repeated in [false, true] {
            breaker.record_failure(now);
            let end = now + BREAKER_BACKOFF.longest;
            wait_for_probe(&mut breaker, &mut now);
            breaker.end_probe(Probe::Passed, now);
            breaker.record_success();
            assert_eq!(breaker.probation_end(), is_repeated.then_some(end));
            assert_eq!(
                breaker.keeps_failing(Instant(end.as_nanos() - 1)),
                is_repeated
            );
            assert!(!breaker.keeps_failing(end));
        }
    }

    #[test]
    fn only_real_work_closes_it() {
        let mut breaker = CircuitBreaker::default();
        let mut now = Instant(0);
        assert!(!breaker.begin_probe(now + BREAKER_MEMORY));
        assert!(breaker.record_failure(now));
        assert!(
            !breaker.record_success(),
            "work that was in flight proves nothing"
        );
        wait_for_probe(&mut breaker, &mut now);
        assert!(!breaker.begin_probe(now), "one probe at a time");
        breaker.end_probe(Probe::Passed, now);
        assert_eq!(breaker.state(), BreakerState::HalfOpen);
        assert!(breaker.record_success());
        assert_eq!(breaker.state(), BreakerState::Closed);
    }

    #[test]
    fn a_part_that_flaps_is_skipped_for_longer_and_longer() {
        let mut breaker = CircuitBreaker::default();
        let mut now = Instant(0);
        let mut waits = Vec::new();
        for _ in 0..7 {
            breaker.record_failure(now);
            assert!(
                !breaker.record_failure(now),
                "the other work in flight fails too"
            );
            waits.push(wait_for_probe(&mut breaker, &mut now).as_secs());
            breaker.end_probe(Probe::Passed, now);
            breaker.record_success();
        }
        assert_eq!(waits, [1, 2, 4, 8, 16, 30, 30]);
        assert!(breaker.keeps_failing(now));

        now += BREAKER_MEMORY;
        assert!(!breaker.keeps_failing(now));
        breaker.record_failure(now);
        assert!(!breaker.keeps_failing(now), "one failure is not a pattern");
        assert_eq!(
            wait_for_probe(&mut breaker, &mut now),
            BREAKER_BACKOFF.first
        );
    }

    #[test]
    fn a_failed_probe_keeps_it_open() {
        let mut breaker = CircuitBreaker::default();
        let mut now = Instant(0);
        breaker.record_failure(now);
        wait_for_probe(&mut breaker, &mut now);
        breaker.end_probe(Probe::Failed, now);
        assert_eq!(breaker.state(), BreakerState::Open);
        assert!(breaker.keeps_failing(now + BREAKER_MEMORY));
        assert_eq!(
            wait_for_probe(&mut breaker, &mut now),
            2 * BREAKER_BACKOFF.first
        );
    }
}
