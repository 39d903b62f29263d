//! Compares copies of the metadata, for `recover` and `join --readmit`. Does no I/O.
//!
//! Within one history, the copy with the higher term, and then the higher index, has every acknowledged write of the other. A
//! recovery forks the history and begins a new term, so its copy looks later than a survivor that has more of the old writes.
//! Such copies are compared by the entry at which they forked.

use std::fmt;

use raft::state::record::SettingsRecord;

/// Identifies an entry of the Raft log. Later entries compare as greater. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct LogEntry {
    /// Its term.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// Its index.
    #[prost(uint64, tag = "2")]
    pub index: u64,
}

impl fmt::Display for LogEntry {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "log entry {} of term {}", self.index, self.term)
    }
}

/// The last recovery in the history of a copy. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Fork {
    /// The last entry that the recovery kept.
    #[prost(message, required, tag = "1")]
    pub kept: LogEntry,
    /// Whether the operator has confirmed the recovery.
    #[prost(bool, tag = "2")]
    pub is_confirmed: bool,
}

impl Fork {
    /// Returns the recovery that a copy's settings record; `None` if it has had none.
    pub fn of(settings: &SettingsRecord) -> Option<Fork> {
        let kept = LogEntry { term: settings.recovered_term, index: settings.recovered_index };
        (kept != LogEntry::default()).then_some(Fork { kept, is_confirmed: !settings.is_recovering })
    }
}

/// How far a copy of the metadata reaches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// Its last entry.
    pub end: LogEntry,
    /// Its last recovery.
    pub fork: Option<Fork>,
}

/// What a recovered cluster lacks of a former member's copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lack {
    /// Nothing.
    Nothing,
    /// The writes up to the end of that copy, which would have been the better one to recover from.
    LaterWrites,
    /// The writes up to this entry, which an unconfirmed recovery of that copy has kept.
    BetterRecovery(LogEntry),
    /// At most the writes since a recovery of that copy, which has kept only the entries up to this one.
    WritesSinceRecovery(LogEntry),
}

impl Position {
    /// The last entry of the history that the copy shares with the other survivors.
    pub fn shared_end(&self) -> LogEntry {
        match self.fork {
            Some(fork) if !fork.is_confirmed => fork.kept,
            _ => self.end,
        }
    }

    /// Whether this copy is the better one to recover from.
    pub fn is_ahead_of(&self, other: &Position) -> bool {
        (self.shared_end(), self.end) > (other.shared_end(), other.end)
    }

    /// Compares this copy with a cluster whose recovery has kept the entries up to `kept`.
    pub fn compare_with_recovery(&self, kept: LogEntry) -> Lack {
        match self.fork {
            Some(fork) if fork.kept > kept && fork.is_confirmed => Lack::LaterWrites,
            Some(fork) if fork.kept > kept => Lack::BetterRecovery(fork.kept),
            // Every entry after a fork has a higher term, so a cluster that has kept no such term has none of them.
            Some(fork) if !fork.is_confirmed || kept.term == fork.kept.term => {
                Lack::WritesSinceRecovery(fork.kept)
            }
            _ if self.end > kept => Lack::LaterWrites,
            _ => Lack::Nothing,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(term: u64, index: u64) -> LogEntry {
        LogEntry { term, index }
    }

    fn recovered(kept: LogEntry, end: LogEntry, is_confirmed: bool) -> Position {
        Position { end, fork: Some(Fork { kept, is_confirmed }) }
    }

    #[test]
    fn the_term_that_a_recovery_begins_does_not_make_its_copy_the_better_one() {
        let worse = recovered(entry(1, 50), entry(2, 55), false);
        let better = Position { end: entry(1, 80), fork: None };
        assert!(better.is_ahead_of(&worse) && !worse.is_ahead_of(&better));
        assert_eq!(better.compare_with_recovery(entry(1, 50)), Lack::LaterWrites);
        for is_confirmed in [false, true] {
            let worse = recovered(entry(1, 50), entry(2, 55), is_confirmed);
            assert_eq!(worse.compare_with_recovery(entry(1, 80)), Lack::WritesSinceRecovery(entry(1, 50)));
        }
        let better = recovered(entry(1, 80), entry(2, 82), false);
        assert_eq!(better.compare_with_recovery(entry(1, 50)), Lack::BetterRecovery(entry(1, 80)));
    }

    #[test]
    fn the_writes_since_a_recovery_are_not_dropped_silently_for_a_higher_term() {
        let copy = recovered(entry(1, 50), entry(2, 900), false);
        assert_eq!(copy.compare_with_recovery(entry(3, 80)), Lack::WritesSinceRecovery(entry(1, 50)));
    }

    #[test]
    fn a_recovery_long_ago_does_not_affect_the_comparison() {
        let copy = recovered(entry(1, 50), entry(4, 900), true);
        assert_eq!(copy.compare_with_recovery(entry(4, 900)), Lack::Nothing);
        assert_eq!(copy.compare_with_recovery(entry(4, 899)), Lack::LaterWrites);
        assert_eq!(copy.compare_with_recovery(entry(1, 40)), Lack::LaterWrites);
    }
}
