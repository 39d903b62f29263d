//! The lifetime fault counts of a drive, and the judgement of whether it keeps corrupting shards.
//!
//! One bad region can damage hundreds of shards, so a high count alone does not prove that a drive is faulty. A burst
//! of corrupt shards triggers a scrub, which finds all shards that were damaged up to that time. Only a further burst
//! shows that the drive continues to corrupt data.

use crate::io::unix_ms;

/// For this long after a clean scrub, an operator may return a corrupting drive to service: one day, in milliseconds.
const CLEAN_SCRUB_VALID_MS: u64 = 24 * 3600 * 1000;
/// This many corrupt shards are a burst.
const BURST_SHARDS: u64 = 10;

/// The lifetime fault counts of a drive. They are stored and sent to peers, so field numbers are
/// frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct FaultCounts {
    /// Reads that returned an error.
    #[prost(uint64, tag = "1")]
    pub read_errors: u64,
    /// Writes and syncs that returned an error, other than for lack of space.
    #[prost(uint64, tag = "2")]
    pub write_errors: u64,
    /// Shards that were found corrupt or unreadable.
    #[prost(uint64, tag = "3")]
    pub corrupt_shards: u64,
    /// Operations that took a second or more.
    #[prost(uint64, tag = "4")]
    pub slow_operations: u64,
    /// How often the drive has hung.
    #[prost(uint64, tag = "5")]
    pub hangs: u64,
    /// The corrupt shards that no complete scrub has accounted for.
    #[prost(uint64, tag = "6")]
    recent_corrupt_shards: u64,
    /// Whether a burst was followed by a complete scrub, and no later scrub has found the drive clean.
    #[prost(bool, tag = "7")]
    had_burst: bool,
    /// When a scrub of the corrupting drive last finished without finding damage, in milliseconds since 1970; 0 if a
    /// corrupt shard has been found since.
    #[prost(uint64, tag = "8")]
    found_clean_ms: u64,
}

/// How far a drive can be trusted to return what it was given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Integrity {
    /// The drive has had no burst of corrupt shards lately.
    Sound,
    /// The drive has just had a burst, and a scrub must find the extent of the damage.
    Suspect,
    /// The drive has had a burst, and a scrub has since found all the damaged shards.
    Scarred,
    /// The drive has had another burst after that scrub.
    Corrupting,
}

impl FaultCounts {
    /// Counts a shard that was found corrupt or unreadable.
    pub fn add_corrupt_shard(&mut self) {
        self.corrupt_shards += 1;
        self.recent_corrupt_shards += 1;
        self.found_clean_ms = 0;
    }

    /// Returns the drive's integrity.
    pub fn integrity(&self) -> Integrity {
        match (self.had_burst, self.recent_corrupt_shards >= BURST_SHARDS) {
            (false, false) => Integrity::Sound,
            (false, true) => Integrity::Suspect,
            (true, false) => Integrity::Scarred,
            (true, true) => Integrity::Corrupting,
        }
    }

    /// Records that a scrub has read the whole drive. `is_clean` means that it found no damage.
    pub fn end_scrub(&mut self, is_clean: bool) {
        match self.integrity() {
            // A clean scrub does not clear this state, because a drive that was drained has no shards and is always
            // found clean. Only an operator can give the drive another chance.
            Integrity::Corrupting => {
                self.found_clean_ms = if is_clean { unix_ms() } else { 0 };
                return;
            }
            Integrity::Suspect => self.had_burst = true,
            Integrity::Sound | Integrity::Scarred => self.had_burst &= !is_clean,
        }

        self.recent_corrupt_shards = 0;
    }

    /// Whether a recent scrub has found the shards of a corrupting drive intact. The drive may be returned to service
    /// only then, because fixing the cause of the corruption does not repair the shards that are already damaged.
    pub fn is_found_clean(&self) -> bool {
        unix_ms().saturating_sub(self.found_clean_ms) < CLEAN_SCRUB_VALID_MS
    }

    /// Gives a corrupting drive another chance. One more burst marks it as corrupting again.
    pub fn pardon(&mut self) {
        self.recent_corrupt_shards = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn corrupt(counts: &mut FaultCounts, shards: u64) -> Integrity {
        (0..shards).for_each(|_| counts.add_corrupt_shard());
        counts.integrity()
    }

    #[test]
    fn one_burst_of_any_size_is_forgiven_after_a_clean_scrub() {
        let mut counts = FaultCounts::default();
        assert_eq!(corrupt(&mut counts, BURST_SHARDS - 1), Integrity::Sound);
        assert_eq!(corrupt(&mut counts, 1000), Integrity::Suspect);
        counts.end_scrub(false);
        assert_eq!(counts.integrity(), Integrity::Scarred);
        counts.end_scrub(true);
        assert_eq!(
            (counts.integrity(), counts.corrupt_shards),
            (Integrity::Sound, 1009)
        );
    }

    #[test]
    fn a_second_burst_lasts_until_an_operator_takes_the_drive_back() {
        let mut counts = FaultCounts::default();
        corrupt(&mut counts, BURST_SHARDS);
        counts.end_scrub(false);
        assert_eq!(corrupt(&mut counts, BURST_SHARDS), Integrity::Corrupting);
        counts.end_scrub(true);
        assert_eq!(counts.integrity(), Integrity::Corrupting);
        counts.pardon();
        assert_eq!(counts.integrity(), Integrity::Scarred);
        assert_eq!(corrupt(&mut counts, BURST_SHARDS), Integrity::Corrupting);
    }
}
