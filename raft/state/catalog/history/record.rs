//! The records of a bucket's history: its state, its retained blobs (`x/` rows), and its latest rewind.
//!
//! Undo records (`h/` rows) have no type of their own. Each is a
//! [`VersionRecord`](crate::state::record::VersionRecord): the key's earlier object, or a delete marker if the key had
//! no object.

use crate::limits::HISTORY_LEAD_MAX_S;
use crate::state::record::{BlobRecord, Bytes16, Caller, CallerKind, Record};

/// While a history's clock is ahead of the cluster's time, it advances by only one second in this many seconds, so that
/// the cluster's time catches up.
const SLOW_TICK_S: u64 = 2;

/// The state of a bucket's history. The record exists while the bucket has a window, and afterwards until the history's
/// last row is deleted. Times are seconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct HistoryRecord {
    /// The first second that has a view. The rows of earlier seconds may be deleted.
    #[prost(uint64, tag = "1")]
    pub oldest_s: u64,
    /// The history's clock: the second under which new undo records are stored. This is also the last sealed second.
    #[prost(uint64, tag = "2")]
    pub clock_s: u64,
    /// The time of the last log entry that set or advanced the clock.
    #[prost(uint64, tag = "3")]
    pub entry_s: u64,
    /// The number of `h/` and `x/` rows.
    #[prost(uint64, tag = "4")]
    pub rows: u64,
    /// The size of the undo records and of the retained blobs, bytes.
    #[prost(uint64, tag = "5")]
    pub bytes: u64,
    /// Once the history has reached this size, changes that would add to it are refused; 0 for no limit.
    #[prost(uint64, tag = "6")]
    pub limit_bytes: u64,
    /// When the cluster's time was last corrected by a large step backwards: the time of the first entry that found the
    /// clock far ahead.
    #[prost(uint64, tag = "7")]
    pub corrected_s: u64,
    /// The value of the clock just before that correction. The views up to this second contain no change that was made
    /// after the correction.
    #[prost(uint64, tag = "8")]
    pub overshot_s: u64,
    /// The value of the clock after the last entry that found it far ahead; 0 if that has never happened. Any view up
    /// to this second may show an earlier state than its name says, because it is not known when the cluster's time
    /// went wrong.
    #[prost(uint64, tag = "9")]
    pub misdated_to_s: u64,
}

impl HistoryRecord {
    /// Whether the history has reached its limit.
    pub fn is_full(&self) -> bool {
        self.limit_bytes > 0 && self.bytes >= self.limit_bytes
    }

    /// Whether a new limit (0 for none) would let the history grow larger than the present limit does.
    pub fn is_raised_by(&self, limit_bytes: u64) -> bool {
        self.limit_bytes > 0 && (limit_bytes == 0 || limit_bytes > self.limit_bytes)
    }

    /// Whether the history's clock is far ahead of `now_s`, because the cluster's time was once wrong.
    pub fn is_ahead_of(&self, now_s: u64) -> bool {
        self.clock_s.saturating_sub(now_s) > HISTORY_LEAD_MAX_S
    }

    /// Whether the view of a second can be read.
    pub fn has_view(&self, second: u64) -> bool {
        (self.oldest_s..=self.clock_s).contains(&second)
    }

    /// Whether a view is out of date because the cluster's time was set back. The second was sealed while the time was
    /// wrong, and has now passed a second time. Its view is missing the changes since the correction.
    pub fn is_stale(&self, second: u64, now_s: u64) -> bool {
        self.is_ahead_of(now_s) && second > self.corrected_s && second <= self.overshot_s.min(now_s)
    }

    /// Opens the window at the time of an entry.
    pub(crate) fn begin(&mut self, entry_s: u64) {
        self.advance(entry_s);
        self.oldest_s = self.clock_s;
    }

    /// Advances the clock for a log entry with the time `entry_s`.
    ///
    /// If the clock is ahead of the entry, it slows down, but does not stop. An object that is written and deleted
    /// within one second of the clock is not kept, so a stopped clock would lose objects.
    pub(super) fn advance(&mut self, entry_s: u64) {
        if entry_s >= self.clock_s {
            self.clock_s = entry_s;
            self.entry_s = entry_s;
            return;
        }

        // If the clock is far ahead, record the correction. Later entries of the same incident do not record it again.
        let is_misdated = self.is_ahead_of(entry_s);
        if is_misdated && !(self.corrected_s..=self.misdated_to_s).contains(&entry_s) {
            self.corrected_s = entry_s;
            self.overshot_s = self.clock_s;
        }

        if entry_s.abs_diff(self.entry_s) >= SLOW_TICK_S {
            self.clock_s += 1;
            self.entry_s = entry_s;
        }
        if is_misdated {
            self.misdated_to_s = self.clock_s;
        }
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
    /// The second of the version's last undo record. Later views do not show the blob.
    #[prost(uint64, tag = "2")]
    pub until_s: u64,
}

impl Record for RetainedBlob {
    const NAME: &'static str = "retained blob";

    fn check(&self) -> Result<(), &'static str> {
        self.blob.check()
    }
}

/// A span of a history that an operator has dropped. The view of `after_s` remains. Times are seconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct DroppedSpan {
    /// The last second before the span, which still has a view.
    #[prost(uint64, tag = "1")]
    pub after_s: u64,
    /// The last second that has no view.
    #[prost(uint64, tag = "2")]
    pub until_s: u64,
}

impl DroppedSpan {
    /// Whether the view of this second was dropped.
    pub fn contains(self, second: u64) -> bool {
        self.after_s < second && second <= self.until_s
    }
}

/// A view that does not expire, because a rewind to it has not succeeded yet.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct HeldView {
    /// The second of the view, since 1970.
    #[prost(uint64, tag = "1")]
    pub to_s: u64,
    /// The key prefix of that rewind.
    #[prost(string, tag = "2")]
    pub prefix: String,
    /// Whether that rewind keeps the objects that were added after the view. The command that is suggested for
    /// completing the rewind must keep them too.
    #[prost(bool, tag = "3")]
    pub keeps_new: bool,
    /// Who started that rewind.
    #[prost(message, optional, tag = "4")]
    pub caller: Option<Caller>,
}

impl HeldView {
    /// Whether `rewind` may release this view, or take it over. It must have been started on a node, or by the same
    /// caller.
    ///
    /// An object that is restored and deleted within one second is in no view. Without this restriction, an attacker
    /// could destroy the held objects with a rewind of their own.
    pub(super) fn yields_to(&self, rewind: &RewindRecord) -> bool {
        rewind.is_from_node() || self.caller == rewind.caller
    }

    /// Whether `rewind` has the same second and the same prefix as the rewind that holds this view.
    pub(super) fn is_of(&self, rewind: &RewindRecord) -> bool {
        self.to_s == rewind.to_s && self.prefix == rewind.prefix
    }
}

/// The state of a rewind. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum RewindState {
    /// The leader is working on the rewind.
    Running = 0,
    /// The rewind has processed its last key.
    Finished = 1,
    /// An operator has stopped the rewind.
    Cancelled = 2,
    /// The rewind has stopped, because a setting was changed in a way that would harm the restored objects. Since
    /// generation 10.
    Halted = 3,
}

/// The latest rewind of a bucket: a job that makes the keys with a prefix equal to a view.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RewindRecord {
    /// The rewind's unique id.
    #[prost(message, required, tag = "1")]
    pub id: Bytes16,
    /// The second of the view to restore. This view does not expire until the rewind has succeeded or an operator
    /// releases it.
    #[prost(uint64, tag = "2")]
    pub to_s: u64,
    /// The sealed second at which the preview was made. A rewind to this second undoes this rewind. Keys that clients
    /// change from this second on are skipped.
    #[prost(uint64, tag = "3")]
    pub started_s: u64,
    /// Only the keys with this prefix are restored.
    #[prost(string, tag = "4")]
    pub prefix: String,
    /// The stored [`RewindState`]; read it with `state()`.
    #[prost(enumeration = "RewindState", tag = "5")]
    pub state: i32,
    /// The last key that has been processed; empty at the start.
    #[prost(string, tag = "6")]
    pub after: String,
    /// The number of differences that the operator was shown.
    #[prost(uint64, tag = "7")]
    pub expected: u64,
    /// The number of keys whose earlier object was restored.
    #[prost(uint64, tag = "8")]
    pub restored: u64,
    /// The size of those objects, bytes.
    #[prost(uint64, tag = "9")]
    pub restored_bytes: u64,
    /// The number of keys that were deleted.
    #[prost(uint64, tag = "10")]
    pub deleted: u64,
    /// The number of keys that were skipped, because a client changed them after `started_s`.
    #[prost(uint64, tag = "11")]
    pub skipped: u64,
    /// The number of keys that could not be restored or deleted.
    #[prost(uint64, tag = "12")]
    pub failed: u64,
    /// The last key that failed, and the cause.
    #[prost(string, tag = "13")]
    pub error: String,
    /// Whether the rewind is making a second pass over its keys, because some of them failed.
    #[prost(bool, tag = "14")]
    pub is_second_pass: bool,
    /// Whether the rewind keeps an object whose key had no object in the view. This field and the following ones exist
    /// since generation 10.
    #[prost(bool, tag = "15")]
    pub keeps_new: bool,
    /// The caller that is recorded for the rewind's changes; `None` if the rewind began before generation 10.
    #[prost(message, optional, tag = "16")]
    pub caller: Option<Caller>,
    /// The operator has accepted all changes of the bucket's settings up to this time, milliseconds since 1970.
    #[prost(uint64, tag = "17")]
    pub accepted_settings_ms: u64,
    /// The views that are held for this rewind and for earlier rewinds, until they succeed or an operator releases
    /// them. Set by apply.
    #[prost(message, repeated, tag = "18")]
    pub held_views: Vec<HeldView>,
    /// The second, by the history's clock, in which the rewind ended; 0 while it runs. Set by apply.
    #[prost(uint64, tag = "19")]
    pub ended_s: u64,
}

impl RewindRecord {
    /// Whether the rewind has keys left.
    pub fn is_running(&self) -> bool {
        self.state() == RewindState::Running
    }

    /// Whether the rewind has made all its keys equal to its view.
    pub fn has_succeeded(&self) -> bool {
        self.state() == RewindState::Finished && self.failed == 0 && self.skipped == 0
    }

    /// Whether the rewind has ended, but a view is still held for it or for an earlier rewind.
    pub fn is_incomplete(&self) -> bool {
        !self.is_running() && !self.held_views.is_empty()
    }

    /// Whether an operator has started the rewind on a node.
    pub fn is_from_node(&self) -> bool {
        let caller = self.caller.as_ref();
        caller.is_some_and(|caller| caller.kind() == CallerKind::RewindOnNode)
    }

    /// Returns the caller that the history records for the rewind's changes.
    pub fn caller_of_changes(&self) -> Caller {
        let caller = self.caller.clone();
        caller.unwrap_or_else(|| Caller::new(CallerKind::RewindByKey, "unknown"))
    }

    /// Returns the seconds whose views must not expire.
    pub fn held_seconds(&self) -> impl Iterator<Item = u64> {
        let own = self.is_running().then_some(self.to_s);
        self.held_views.iter().map(|held| held.to_s).chain(own)
    }
}

impl Record for RewindRecord {
    const NAME: &'static str = "rewind record";
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(times: impl IntoIterator<Item = u64>) -> HistoryRecord {
        let mut history = HistoryRecord::default();
        for time in times {
            history.advance(time);
        }
        history
    }

    /// Regression: it stood still for up to 15 minutes, and kept nothing that was written and deleted meanwhile.
    #[test]
    fn a_clock_that_is_ahead_counts_on_until_the_time_catches_up() {
        assert_eq!(after([50, 49, 50]).clock_s, 50);
        assert_eq!(after([650, 50, 50, 51]).clock_s, 651);
        assert_eq!(after([650, 50, 51, 52]).clock_s, 652);
        let history = after([650].into_iter().chain(50..=2000));
        assert_eq!(history.clock_s, 2000);
        assert!((1200..1300).contains(&history.misdated_to_s));
        assert_eq!(after([50, 45, 46, 47]).misdated_to_s, 0);
    }

    #[test]
    fn only_the_seconds_that_come_round_again_are_stale() {
        let history = after([650].into_iter().chain(50..=700));
        let stale = [50, 51, 650, 651].map(|second| history.is_stale(second, 700));
        assert_eq!(stale, [false, true, true, false]);
        let twice = after([650, 50, 2000, 9000, 2100]);
        assert!(!twice.is_stale(2000, 2200) && twice.is_stale(2150, 2200));
    }
}
