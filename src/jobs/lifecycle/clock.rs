//! Pauses lifecycle on a single voter whose clock has jumped. With several voters, apply asks a quorum of clocks instead.

use std::time::Duration;

use engine::io::Instant;
use raft::limits::LIFECYCLE_DAY_MS;
use raft::state::record::ClockRecord;

/// A difference between the clock and the elapsed time that counts as a jump, milliseconds.
const JUMP_MS: u64 = if LIFECYCLE_DAY_MS < 86_400_000 { 2000 } else { 600_000 };
/// The saved time is renewed after this long, milliseconds.
const SAVE_MS: u64 = 3_600_000;
/// A longer gap since the saved time counts as a jump. A node cannot tell it from having been off.
const GAP_MS: u64 = 6 * SAVE_MS;

/// Returns the record to save for the time `now_ms`. `last` is the previous reading of this process, and when it was taken.
pub(super) fn observe(saved: ClockRecord, last: Option<(u64, Instant)>, now_ms: u64) -> ClockRecord {
    let elapsed_ms = |at: Instant| Duration::as_millis(&at.elapsed()) as u64;
    let has_jumped = last.is_some_and(|(ms, at)| now_ms.abs_diff(ms + elapsed_ms(at)) > JUMP_MS)
        || saved.seen_ms != 0
            && !(saved.seen_ms.saturating_sub(JUMP_MS)..saved.seen_ms + GAP_MS).contains(&now_ms);
    if has_jumped {
        ClockRecord { seen_ms: now_ms, paused_until_ms: now_ms + LIFECYCLE_DAY_MS }
    } else if now_ms > saved.seen_ms + SAVE_MS {
        ClockRecord { seen_ms: now_ms, ..saved }
    } else {
        saved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jump_in_either_direction_and_a_gap_across_a_restart_pause_for_a_day() {
        const NOON: u64 = 1_800_000_000_000;
        let saved = ClockRecord { seen_ms: NOON, paused_until_ms: 0 };
        let pauses = |last, now_ms| observe(saved, last, now_ms).paused_until_ms == now_ms + LIFECYCLE_DAY_MS;
        let running = Some((NOON, engine::io::now()));
        assert!(
            pauses(running, NOON + SAVE_MS) && pauses(running, NOON - SAVE_MS) && !pauses(running, NOON + 1)
        );
        assert!(
            pauses(None, NOON + GAP_MS) && pauses(None, NOON - SAVE_MS) && !pauses(None, NOON + 2 * SAVE_MS)
        );
        assert_eq!(observe(saved, None, NOON + 1), saved);
        assert_eq!(observe(ClockRecord::default(), None, NOON), saved);
    }
}
