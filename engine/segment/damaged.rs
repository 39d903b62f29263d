//! Decides when a damaged log segment is compacted again. No I/O.
//!
//! An ordinary compaction frees a damaged segment once no record that might still be read from it is needed. Until then
//! the file is left unchanged, so a transient read error loses no data.
//!
//! | what is damaged              | what happens                                    | the segment is kept until           |
//! |------------------------------|-------------------------------------------------|-------------------------------------|
//! | a dead record                | nothing                                         | –                                   |
//! | a publish record             | it is written again from memory                 | –                                   |
//! | the header of a small shard  | it is rebuilt if the shard's blocks verify      | otherwise as in the next row        |
//! | a small shard                | an inventory verifies it, for repair            | the shard is deleted or can be read |
//! | a tombstone, and the footer  | it is read up to [`MAX_ATTEMPTS`] times         | it can be read, or is abandoned     |
//! | a part that startup skipped  | an inventory looks for missing shards           | no shard of the drive is missing    |
//!
//! A tombstone is *abandoned* when compaction stops trying to read it. The next startup could not have loaded that
//! tombstone either. That startup finds the deleted shard again, and deletes it as an orphan.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::backoff::Backoff;
use crate::io::Instant;

/// The pause after a compaction of a damaged segment has failed. A disk may take minutes over each bad sector.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(60), Duration::from_secs(4 * 3600));
/// Unreadable tombstones are abandoned after this many compactions, which take eight hours.
pub(super) const MAX_ATTEMPTS: u32 = 10;

/// The damaged log segments of a store, except those that belong to another store.
#[derive(Default)]
pub(super) struct DamagedLogs {
    /// The *withheld* segments, which startup could not load completely. They may hold needed records that are not in
    /// the index, so they are not compacted.
    withheld: BTreeSet<u32>,
    /// The segments whose needed records are all known.
    retries: BTreeMap<u32, Retry>,
}

#[derive(Default)]
struct Retry {
    /// The number of compactions that have found damage.
    attempts: u32,
    /// The number of compactions that have failed for any reason, such as a read that hung.
    failures: u32,
    due_at: Instant,
}

impl DamagedLogs {
    /// Keeps a segment that startup could not load completely. The segment is not compacted before
    /// [`DamagedLogs::end_withholding`].
    pub(super) fn withhold(&mut self, id: u32) {
        self.withheld.insert(id);
    }

    pub(super) fn withholds_space(&self) -> bool {
        !self.withheld.is_empty()
    }

    /// Allows the withheld segments to be compacted. The caller has established that they hide no needed record.
    pub(super) fn end_withholding(&mut self) {
        for id in std::mem::take(&mut self.withheld) {
            self.retries.entry(id).or_default();
        }
    }

    /// Records that a compaction has found damage in a segment. Returns the number of such compactions.
    pub(super) fn note_damage(&mut self, id: u32, now: Instant) -> u32 {
        self.retries.entry(id).or_default().attempts += 1;
        self.postpone(id, now);
        self.attempts(id)
    }

    /// Postpones the next compaction of a segment, if it is damaged.
    pub(super) fn postpone(&mut self, id: u32, now: Instant) {
        if let Some(retry) = self.retries.get_mut(&id) {
            retry.failures += 1;
            retry.due_at = now + RETRY_BACKOFF.pause(retry.failures);
        }
    }

    /// Returns how many compactions of a segment have found damage. After the first such compaction, only damaged
    /// shards are left in the segment.
    pub(super) fn attempts(&self, id: u32) -> u32 {
        self.retries.get(&id).map_or(0, |retry| retry.attempts)
    }

    pub(super) fn contains(&self, id: u32) -> bool {
        self.withheld.contains(&id) || self.retries.contains_key(&id)
    }

    /// Returns the segments that may be compacted, each with the time at which its next compaction is due.
    pub(super) fn candidates(&self) -> impl Iterator<Item = (u32, Instant)> {
        self.retries.iter().map(|(id, retry)| (*id, retry.due_at))
    }

    /// Forgets a segment that was retired.
    pub(super) fn forget(&mut self, id: u32) {
        self.retries.remove(&id);
    }

    #[cfg(test)]
    pub(super) fn end_pauses(&mut self) {
        for retry in self.retries.values_mut() {
            retry.due_at = Instant::default();
        }
    }
}
