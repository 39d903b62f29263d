//! The records of a bucket's history: its state, the blobs that it retains (`x/` rows), and its latest rewind. A snapshot (`h/`
//! row) is a [`VersionRecord`](crate::state::record::VersionRecord), or a delete marker if the key had no object.

use crate::limits::HISTORY_LEAD_MAX_S;
use crate::state::record::{BlobRecord, Bytes16, Record};

/// The state of a bucket's history. It exists while the bucket has a window, and then until its last row is gone. Times are
/// seconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct HistoryRecord {
    /// The first second that has a view. The rows of earlier seconds may be deleted.
    #[prost(uint64, tag = "1")]
    pub oldest_s: u64,
    /// The second under which changes are filed. It is the last one that is sealed.
    #[prost(uint64, tag = "2")]
    pub clock_s: u64,
    /// The time of the last entry that has advanced the clock, or tried to.
    #[prost(uint64, tag = "3")]
    pub entry_s: u64,
    /// The number of `h/` and `x/` rows.
    #[prost(uint64, tag = "4")]
    pub rows: u64,
    /// The size of the snapshots and of the retained blobs, bytes.
    #[prost(uint64, tag = "5")]
    pub bytes: u64,
    /// From this size on, changes that would add to the history are refused; 0 for no limit.
    #[prost(uint64, tag = "6")]
    pub limit_bytes: u64,
}

impl HistoryRecord {
    /// Whether the history has reached its limit.
    pub fn is_full(&self) -> bool {
        self.limit_bytes > 0 && self.bytes >= self.limit_bytes
    }

    /// Whether a wrong time has put the history's clock far ahead of `now_s`.
    pub fn is_ahead_of(&self, now_s: u64) -> bool {
        self.clock_s.saturating_sub(now_s) > HISTORY_LEAD_MAX_S
    }

    /// Whether the view of a second can be read.
    pub fn has_view(&self, second: u64) -> bool {
        (self.oldest_s..=self.clock_s).contains(&second)
    }

    /// Advances the clock for an entry. After a short step back it stands still. It cannot wait out a long one, because an object
    /// that lives only within one of its seconds is not kept.
    pub(super) fn advance(&mut self, entry_s: u64) {
        if self.is_ahead_of(entry_s) && entry_s != self.entry_s {
            self.clock_s += 1;
        }
        self.clock_s = self.clock_s.max(entry_s);
        self.entry_s = entry_s;
    }

    /// Adds a row of this size to the counts, or subtracts it.
    pub(super) fn count(&mut self, bytes: u64, change: fn(u64, u64) -> u64) {
        self.rows = change(self.rows, 1);
        self.bytes = change(self.bytes, bytes);
    }
}

/// An `x/` row: a blob of a version that was replaced or deleted.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RetainedBlob {
    /// The blob.
    #[prost(message, required, tag = "1")]
    pub blob: BlobRecord,
    /// The second of the version's last snapshot. No later view shows the blob.
    #[prost(uint64, tag = "2")]
    pub until_s: u64,
}

impl Record for RetainedBlob {
    const NAME: &'static str = "retained blob";

    fn check(&self) -> Result<(), &'static str> {
        self.blob.check()
    }
}

/// How far a rewind has come. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum RewindState {
    /// The leader is working on it.
    Running = 0,
    /// It has passed its last key.
    Finished = 1,
    /// An operator has stopped it.
    Cancelled = 2,
}

/// The latest rewind of a bucket: a job that makes the keys with a prefix equal to a view.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RewindRecord {
    /// Tells the rewind from others.
    #[prost(message, required, tag = "1")]
    pub id: Bytes16,
    /// The second of the view, which does not expire while the rewind runs.
    #[prost(uint64, tag = "2")]
    pub to_s: u64,
    /// The second whose view undoes the rewind. Keys that change from then on are left alone. Set by apply.
    #[prost(uint64, tag = "3")]
    pub started_s: u64,
    /// Only the keys with this prefix are restored.
    #[prost(string, tag = "4")]
    pub prefix: String,
    /// Read it with `state()`.
    #[prost(enumeration = "RewindState", tag = "5")]
    pub state: i32,
    /// The last key that is done; empty at the start.
    #[prost(string, tag = "6")]
    pub after: String,
    /// The number of differences that the operator was shown.
    #[prost(uint64, tag = "7")]
    pub expected: u64,
    /// The keys that got their earlier object back.
    #[prost(uint64, tag = "8")]
    pub restored: u64,
    /// The size of those objects, bytes.
    #[prost(uint64, tag = "9")]
    pub restored_bytes: u64,
    /// The keys that were deleted.
    #[prost(uint64, tag = "10")]
    pub deleted: u64,
    /// The keys that were left alone, because a client has changed them since the start.
    #[prost(uint64, tag = "11")]
    pub skipped: u64,
    /// The keys that could not be restored or deleted.
    #[prost(uint64, tag = "12")]
    pub failed: u64,
    /// The last of those keys, and the cause.
    #[prost(string, tag = "13")]
    pub error: String,
}

impl RewindRecord {
    /// Whether the rewind has keys left.
    pub fn is_running(&self) -> bool {
        self.state() == RewindState::Running
    }
}

impl Record for RewindRecord {
    const NAME: &'static str = "rewind record";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_waits_out_a_short_step_back_and_counts_on_after_a_long_one() {
        let clocks_at = |times: &[u64]| {
            let mut history = HistoryRecord::default();
            let advance = |time: &u64| {
                history.advance(*time);
                history.clock_s
            };
            Vec::from_iter(times.iter().map(advance))
        };
        assert_eq!(clocks_at(&[50, 48, 49, 51]), [50, 50, 50, 51]);
        assert_eq!(
            clocks_at(&[9000, 50, 50, 51, 9005]),
            [9000, 9001, 9001, 9002, 9005]
        );
    }
}
