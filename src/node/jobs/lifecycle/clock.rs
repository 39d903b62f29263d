//! Pauses lifecycle rules if the clock of a cluster's only voter has jumped. With several voters, apply checks the
//! clocks of a quorum instead.

use engine::io::Instant;
use raft::limits::LIFECYCLE_DAY_MS;
use raft::state::record::{ClockRecord, ClockSpan};

/// The clock has jumped if it differs from the expected time by more than this, milliseconds. The smaller value is for
/// test builds, which shorten the lifecycle day.
const JUMP_MS: u64 = if LIFECYCLE_DAY_MS < 86_400_000 {
    2000
} else {
    600_000
};
/// The saved time is renewed after this long, milliseconds.
const SAVE_MS: u64 = 3_600_000;
/// A gap longer than this since the saved time counts as a jump, because a node cannot tell a jump from downtime.
const GAP_MS: u64 = 6 * SAVE_MS;

/// Returns the record to save for the time `now_ms`. After a jump, that record pauses the rules for a day.
/// `last_reading` is this process's previous reading of the clock, and when that reading was taken.
pub fn observe(
    saved: ClockRecord,
    last_reading: Option<(u64, Instant)>,
    now_ms: u64,
) -> ClockRecord {
    let expected_ms = last_reading.map(|(ms, read_at)| ms + read_at.elapsed().as_millis() as u64);
    let jumped_while_running = expected_ms.is_some_and(|ms| now_ms.abs_diff(ms) > JUMP_MS);
    let plausible = saved.seen_ms.saturating_sub(JUMP_MS)..saved.seen_ms + GAP_MS;
    let jumped_since_save = saved.seen_ms != 0 && !plausible.contains(&now_ms);
    let has_jumped = jumped_while_running || jumped_since_save;

    let mut clock = ClockRecord {
        seen_ms: now_ms,
        behind: saved.behind.filter(|span| now_ms < span.to_ms),
        ..saved
    };
    if !has_jumped {
        return if now_ms > saved.seen_ms + SAVE_MS {
            clock
        } else {
            saved
        };
    }

    // Record a backward jump, or a forward jump that corrects an earlier backward jump.
    let before_jump_ms = expected_ms.unwrap_or(saved.seen_ms);
    if now_ms < before_jump_ms {
        let repeated = ClockSpan {
            from_ms: now_ms.saturating_sub(JUMP_MS),
            to_ms: before_jump_ms,
        };
        clock.behind = Some(cover(saved.behind, repeated));
        clock.corrected_ms = saved.corrected_ms.min(now_ms);
    } else if let Some(span) = saved.behind.filter(|span| now_ms >= span.to_ms) {
        // The clock was behind, and has now been corrected. Objects that were written in the meantime have times that
        // are too early. Record the span of those times, so that the objects do not expire too soon.
        let too_early = ClockSpan {
            to_ms: before_jump_ms + 2 * SAVE_MS,
            ..span
        };
        clock.too_early = Some(cover(saved.too_early, too_early));
        clock.corrected_ms = now_ms;
    }

    ClockRecord {
        paused_until_ms: now_ms + LIFECYCLE_DAY_MS,
        ..clock
    }
}

/// Returns the smallest span that contains both spans.
fn cover(old: Option<ClockSpan>, new: ClockSpan) -> ClockSpan {
    let Some(old) = old else {
        return new;
    };
    ClockSpan {
        from_ms: old.from_ms.min(new.from_ms),
        to_ms: old.to_ms.max(new.to_ms),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jump_in_either_direction_and_a_gap_across_a_restart_pause_for_a_day() {
        const NOON: u64 = 1_800_000_000_000;
        let saved = ClockRecord {
            seen_ms: NOON,
            ..ClockRecord::default()
        };
        let pauses = |last, now_ms| {
            observe(saved, last, now_ms).paused_until_ms == now_ms + LIFECYCLE_DAY_MS
        };
        let running = Some((NOON, engine::io::now()));
        assert!(
            pauses(running, NOON + SAVE_MS)
                && pauses(running, NOON - SAVE_MS)
                && !pauses(running, NOON + 1)
        );
        assert!(
            pauses(None, NOON + GAP_MS)
                && pauses(None, NOON - SAVE_MS)
                && !pauses(None, NOON + 2 * SAVE_MS)
        );
        assert_eq!(observe(saved, None, NOON + 1), saved);
        assert_eq!(observe(ClockRecord::default(), None, NOON), saved);
    }

    #[test]
    fn only_the_timestamps_of_a_clock_that_was_behind_count_from_its_correction() {
        const NOON: u64 = 1_800_000_000_000;
        const MONTH: u64 = 30 * 86_400_000;
        let after = |readings: &[u64]| {
            readings.iter().fold(ClockRecord::default(), |saved, ms| {
                observe(saved, None, *ms)
            })
        };
        let corrected = after(&[NOON, NOON - MONTH, NOON + 5]);
        assert_eq!(corrected.latest_ms(NOON - MONTH + 1000), NOON + 5);
        assert!(
            [NOON - 2 * MONTH, NOON - MONTH / 2]
                .into_iter()
                .all(|ms| corrected.latest_ms(ms) == ms)
        );
        assert_eq!(
            after(&[NOON, NOON + 9 * MONTH, NOON, NOON + MONTH]).latest_ms(NOON + 1),
            NOON + 1
        );
    }
}
