//! The records of a bucket's history: its state, the blobs that it retains (`x/` rows), and its latest rewind. An undo record (`h/`
//! row) is a [`VersionRecord`](crate::state::record::VersionRecord), or a delete marker if the key had no object.

use crate::limits::HISTORY_LEAD_MAX_S;
use crate::state::record::{BlobRecord, Bytes16, Caller, CallerKind, Record};

/// A history's clock that is ahead advances once in this many seconds. So the time catches up with it.
const SLOW_TICK_S: u64 = 2;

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
    /// The time of the last entry that has set or advanced the clock.
    #[prost(uint64, tag = "3")]
    pub entry_s: u64,
    /// The number of `h/` and `x/` rows.
    #[prost(uint64, tag = "4")]
    pub rows: u64,
    /// The size of the undo records and of the retained blobs, bytes.
    #[prost(uint64, tag = "5")]
    pub bytes: u64,
    /// From this size on, changes that would add to the history are refused; 0 for no limit.
    #[prost(uint64, tag = "6")]
    pub limit_bytes: u64,
    /// The time of the first entry that has found the clock far ahead, in the latest such incident.
    #[prost(uint64, tag = "7")]
    pub corrected_s: u64,
    /// The clock before that entry. No change since the correction is in the views up to this second.
    #[prost(uint64, tag = "8")]
    pub overshot_s: u64,
    /// The clock after the last entry that has found it far ahead; 0 if none has. The views up to this second may show an earlier
    /// state than their names say. Nothing tells when the time went wrong.
    #[prost(uint64, tag = "9")]
    pub misdated_to_s: u64,
}

impl HistoryRecord {
    /// Whether the history has reached its limit.
    pub fn is_full(&self) -> bool {
        self.limit_bytes > 0 && self.bytes >= self.limit_bytes
    }

    /// Whether a new limit, which is 0 for none, would let the history grow further than its present limit does.
    pub fn is_raised_by(&self, limit_bytes: u64) -> bool {
        self.limit_bytes > 0 && (limit_bytes == 0 || limit_bytes > self.limit_bytes)
    }

    /// Whether a wrong time has put the history's clock far ahead of `now_s`.
    pub fn is_ahead_of(&self, now_s: u64) -> bool {
        self.clock_s.saturating_sub(now_s) > HISTORY_LEAD_MAX_S
    }

    /// Whether the view of a second can be read.
    pub fn has_view(&self, second: u64) -> bool {
        (self.oldest_s..=self.clock_s).contains(&second)
    }

    /// Whether the view of a second has come round again since a correction of the time, and lacks the changes since then.
    pub fn is_stale(&self, second: u64, now_s: u64) -> bool {
        self.is_ahead_of(now_s) && second > self.corrected_s && second <= self.overshot_s.min(now_s)
    }

    /// Opens the window at the time of an entry.
    pub(crate) fn begin(&mut self, entry_s: u64) {
        self.advance(entry_s);
        self.oldest_s = self.clock_s;
    }

    /// Advances the clock for an entry. It cannot wait for a time that is behind it, because an object that lives only within one
    /// of its seconds is not kept.
    pub(super) fn advance(&mut self, entry_s: u64) {
        if entry_s >= self.clock_s {
            self.clock_s = entry_s;
            self.entry_s = entry_s;
            return;
        }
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
    /// The second of the version's last undo record. No later view shows the blob.
    #[prost(uint64, tag = "2")]
    pub until_s: u64,
}

impl Record for RetainedBlob {
    const NAME: &'static str = "retained blob";

    fn check(&self) -> Result<(), &'static str> {
        self.blob.check()
    }
}

/// A span of a history that an operator has dropped. The view of its start remains. Times are seconds since 1970.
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
    /// Whether the view of a second is gone.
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
    /// The prefix of that rewind's keys.
    #[prost(string, tag = "2")]
    pub prefix: String,
    /// Whether that rewind keeps the objects that were added later. The advice to complete it must keep them too.
    #[prost(bool, tag = "3")]
    pub keeps_new: bool,
    /// Who has started that rewind.
    #[prost(message, optional, tag = "4")]
    pub caller: Option<Caller>,
}

impl HeldView {
    /// Whether a rewind may release this view, or take it over. An object that is restored and deleted within one second is in no
    /// view, so a thief could destroy the held objects with a rewind of their own.
    pub(super) fn yields_to(&self, rewind: &RewindRecord) -> bool {
        rewind.is_from_node() || self.caller == rewind.caller
    }

    /// Whether a rewind has the same second and the same keys as the one that holds this view.
    pub(super) fn is_of(&self, rewind: &RewindRecord) -> bool {
        self.to_s == rewind.to_s && self.prefix == rewind.prefix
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
    /// It has stopped, because a setting has changed that would harm the restored objects. Since generation 10.
    Halted = 3,
}

/// The latest rewind of a bucket: a job that makes the keys with a prefix equal to a view.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RewindRecord {
    /// Tells the rewind from others.
    #[prost(message, required, tag = "1")]
    pub id: Bytes16,
    /// The second of the view, which does not expire until the rewind has succeeded or is given up.
    #[prost(uint64, tag = "2")]
    pub to_s: u64,
    /// The sealed second whose view the preview has compared, and which undoes the rewind. Keys that clients change from then on
    /// are left alone.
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
    /// Whether it is going over its keys again, because some have failed.
    #[prost(bool, tag = "14")]
    pub is_second_pass: bool,
    /// Whether objects stay whose keys had none in the view. Since generation 10, like the rest.
    #[prost(bool, tag = "15")]
    pub keeps_new: bool,
    /// The caller of the rewind's changes; `None` if the rewind has begun before generation 10.
    #[prost(message, optional, tag = "16")]
    pub caller: Option<Caller>,
    /// The operator has agreed to the settings that have changed up to this time, milliseconds since 1970.
    #[prost(uint64, tag = "17")]
    pub accepted_settings_ms: u64,
    /// The views of this rewind and of earlier ones that have neither succeeded nor been given up. Set by apply.
    #[prost(message, repeated, tag = "18")]
    pub held_views: Vec<HeldView>,
    /// The history's second in which the rewind has ended; 0 while it runs. Set by apply.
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

    /// Whether the rewind has ended, and a view is still held for it or for an earlier one.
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
