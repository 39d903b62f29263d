//! Compares the metadata of *survivors*, the members that are left after a disaster, for `recover` and `join
//! --readmit`. Does no I/O.
//!
//! On one timeline, the survivor with the higher term, and then the higher index, has every acknowledged write that the
//! other has. But a recovery *forks* the timeline: it keeps the Raft log up to some entry, and continues in a new term.
//! A recovered survivor therefore looks newer even if another survivor has more of the writes from before the recovery.
//! Such survivors are compared by the last entry that the recovery kept. A recovery that both survivors went through is
//! ignored.

use std::fmt;

use raft::state::record::{RecoveryRecord, SettingsRecord};

/// Identifies an entry of the Raft log. Later entries compare as greater. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct LogEntry {
    #[prost(uint64, tag = "1")]
    pub term: u64,
    #[prost(uint64, tag = "2")]
    pub index: u64,
}

impl LogEntry {
    fn kept_by(recovery: &RecoveryRecord) -> LogEntry {
        LogEntry {
            term: recovery.term,
            index: recovery.index,
        }
    }
}

impl fmt::Display for LogEntry {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "log entry {} of term {}", self.index, self.term)
    }
}

/// The last recovery that the metadata went through. If several recoveries followed each other without a confirmation,
/// this is the first of them. Field numbers are frozen.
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
    /// Returns the recovery that the settings record; `None` if there has been none.
    pub fn of(settings: &SettingsRecord) -> Option<Fork> {
        let kept = LogEntry {
            term: settings.recovered_term,
            index: settings.recovered_index,
        };
        (kept != LogEntry::default()).then_some(Fork {
            kept,
            is_confirmed: !settings.is_recovering,
        })
    }
}

/// How far a survivor's metadata reaches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// Its last entry.
    pub end: LogEntry,
    /// The recovery at which its timeline forked from that of the other survivors.
    pub fork: Option<Fork>,
    /// Its latest recoveries, oldest first. Recoveries before generation 8 are not listed.
    pub recoveries: Vec<RecoveryRecord>,
}

/// Which writes of a former member are missing from a recovered cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingWrites {
    /// No write is missing.
    Nothing,
    /// The writes up to the end of the member's log are missing. It would have been better to recover from this member.
    LaterWrites,
    /// The member went through an unconfirmed recovery of its own, which kept the log up to this entry. The cluster's
    /// recovery kept less, so the writes between the two entries are missing.
    BetterRecovery(LogEntry),
    /// At most the writes since the member's own recovery are missing. That recovery kept the log only up to this
    /// entry.
    WritesSinceRecovery(LogEntry),
}

impl Position {
    /// The last entry before an unconfirmed recovery forked the timeline, or else the last entry of all.
    pub fn shared_end(&self) -> LogEntry {
        match self.fork {
            Some(fork) if !fork.is_confirmed => fork.kept,
            _ => self.end,
        }
    }

    /// The last entries kept by the recoveries that followed the fork, oldest first.
    pub fn later_forks(&self) -> Vec<LogEntry> {
        let kept = self.recoveries.iter().map(LogEntry::kept_by);
        kept.filter(|kept| self.fork.is_some_and(|fork| *kept > fork.kept))
            .collect()
    }

    /// Returns the last entry that the latest confirmed recovery kept; `None` if no recovery was confirmed.
    pub fn last_confirmed_fork(&self) -> Option<LogEntry> {
        let fork = self.fork?;
        if fork.is_confirmed {
            return Some(self.later_forks().pop().unwrap_or(fork.kept));
        }

        // An unconfirmed fork is the first recovery since the last confirmation.
        let kept = self.recoveries.iter().map(LogEntry::kept_by);
        kept.filter(|kept| *kept < fork.kept).max()
    }

    /// Whether this survivor is the better one to recover from.
    pub fn is_ahead_of(&self, other: &Position) -> bool {
        self.rank() > other.rank()
    }

    /// Whether the metadata comes from a recovery that may have lost writes, and that nobody has confirmed.
    pub fn is_unconfirmed(&self) -> bool {
        self.fork.is_some_and(|fork| !fork.is_confirmed)
    }

    /// Whether `other` has entries that are missing here, although no operator has confirmed their loss.
    pub fn has_overlooked(&self, other: &Position) -> bool {
        let forks = self.recoveries_since_parting(other);
        let was_chosen = forks.iter().any(|recovery| !recovery.is_automatic);
        if was_chosen && !self.is_unconfirmed() {
            return false;
        }
        self.lacks_entries_of(other)
    }

    /// Whether `other` has entries that are missing from this survivor's metadata.
    pub fn lacks_entries_of(&self, other: &Position) -> bool {
        let forks = self.recoveries_since_parting(other);
        let has_own_fork = !other.recoveries_since_parting(self).is_empty();
        let last_kept = forks.first().map_or(self.end, LogEntry::kept_by);
        has_own_fork || other.end > last_kept
    }

    /// Returns this survivor's recoveries after the last one that it shares with `other`.
    fn recoveries_since_parting(&self, other: &Position) -> &[RecoveryRecord] {
        let mut recoveries = self.recoveries.iter();
        let shared = recoveries.rposition(|own| other.recoveries.contains(own));
        &self.recoveries[shared.map_or(0, |index| index + 1)..]
    }

    /// The entries by which survivors are compared, the most significant first.
    fn rank(&self) -> Vec<LogEntry> {
        match self.fork {
            Some(fork) if !fork.is_confirmed => {
                [vec![fork.kept], self.later_forks(), vec![self.end]].concat()
            }
            _ => vec![self.end],
        }
    }

    /// Compares this survivor with a cluster that went through these `recoveries`, and whose own fork kept the entries
    /// up to `last_kept`. Returns which of the survivor's writes are missing from the cluster, and the entry at which
    /// the two timelines forked.
    pub fn compare_with_cluster(
        &self,
        last_kept: LogEntry,
        recoveries: &[RecoveryRecord],
    ) -> (MissingWrites, LogEntry) {
        let Some(shared_recovery) = self
            .recoveries
            .iter()
            .rfind(|recovery| recoveries.contains(recovery))
        else {
            return (self.compare_with_recovery(last_kept), last_kept);
        };

        let Some(last_kept) = next_fork(recoveries, shared_recovery) else {
            // The cluster has not been recovered since, so only the survivor can have forked.
            let missing = next_fork(&self.recoveries, shared_recovery)
                .map_or(MissingWrites::Nothing, MissingWrites::WritesSinceRecovery);
            return (missing, LogEntry::kept_by(shared_recovery));
        };

        // The cluster has forked since the shared recovery. Compare that fork with the survivor's fork or end.
        let missing = match next_fork(&self.recoveries, shared_recovery) {
            Some(own_fork) if own_fork > last_kept => MissingWrites::BetterRecovery(own_fork),
            Some(own_fork) => MissingWrites::WritesSinceRecovery(own_fork),
            None if self.end > last_kept => MissingWrites::LaterWrites,
            None => MissingWrites::Nothing,
        };
        (missing, last_kept)
    }

    /// Compares this survivor with a cluster whose recovery kept the entries up to `last_kept`, if the two share no
    /// known recovery.
    fn compare_with_recovery(&self, last_kept: LogEntry) -> MissingWrites {
        match self.fork {
            Some(fork) if fork.kept > last_kept && fork.is_confirmed => MissingWrites::LaterWrites,
            Some(fork) if fork.kept > last_kept => MissingWrites::BetterRecovery(fork.kept),
            // A recovery begins a new term, so the member's entries after its fork have a higher term than `fork.kept`.
            // If the cluster's recovery kept no higher term, the cluster has none of those entries.
            Some(fork) if !fork.is_confirmed || last_kept.term == fork.kept.term => {
                MissingWrites::WritesSinceRecovery(fork.kept)
            }
            _ if self.end > last_kept => MissingWrites::LaterWrites,
            _ => MissingWrites::Nothing,
        }
    }
}

/// Finds the recovery that follows `shared` in `recoveries`, and returns the last log entry that it
/// kept.
fn next_fork(recoveries: &[RecoveryRecord], shared: &RecoveryRecord) -> Option<LogEntry> {
    recoveries
        .iter()
        .skip_while(|recovery| *recovery != shared)
        .nth(1)
        .map(LogEntry::kept_by)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(term: u64, index: u64) -> LogEntry {
        LogEntry { term, index }
    }

    fn recovered(kept: LogEntry, end: LogEntry, is_confirmed: bool) -> Position {
        Position {
            end,
            fork: Some(Fork { kept, is_confirmed }),
            recoveries: Vec::new(),
        }
    }

    #[test]
    fn the_term_that_a_recovery_begins_does_not_make_its_copy_the_better_one() {
        let worse = recovered(entry(1, 50), entry(2, 55), false);
        let better = Position {
            end: entry(1, 80),
            ..Position::default()
        };
        assert!(better.is_ahead_of(&worse) && !worse.is_ahead_of(&better));
        assert_eq!(
            better.compare_with_recovery(entry(1, 50)),
            MissingWrites::LaterWrites
        );
        for is_confirmed in [false, true] {
            let worse = recovered(entry(1, 50), entry(2, 55), is_confirmed);
            assert_eq!(
                worse.compare_with_recovery(entry(1, 80)),
                MissingWrites::WritesSinceRecovery(entry(1, 50))
            );
        }
        let better = recovered(entry(1, 80), entry(2, 82), false);
        assert_eq!(
            better.compare_with_recovery(entry(1, 50)),
            MissingWrites::BetterRecovery(entry(1, 80))
        );
    }

    #[test]
    fn the_writes_since_a_recovery_are_not_dropped_silently_for_a_higher_term() {
        let copy = recovered(entry(1, 50), entry(2, 900), false);
        assert_eq!(
            copy.compare_with_recovery(entry(3, 80)),
            MissingWrites::WritesSinceRecovery(entry(1, 50))
        );
    }

    fn recovery(term: u64, index: u64, nonce: u64) -> RecoveryRecord {
        RecoveryRecord {
            term,
            index,
            nonce,
            is_automatic: false,
        }
    }

    #[test]
    fn a_confirmed_recovery_is_still_reported_after_an_unconfirmed_one() {
        let both = [recovery(1, 50, 1), recovery(2, 90, 2)];
        let position = Position {
            recoveries: both.to_vec(),
            ..recovered(entry(2, 90), entry(3, 95), false)
        };
        assert_eq!(position.last_confirmed_fork(), Some(entry(1, 50)));
        assert_eq!(after(&both, entry(3, 95)).last_confirmed_fork(), None);
    }

    /// Returns the position of a survivor that went through these recoveries, none of which is confirmed.
    fn after(recoveries: &[RecoveryRecord], end: LogEntry) -> Position {
        Position {
            recoveries: recoveries.to_vec(),
            ..recovered(LogEntry::kept_by(&recoveries[0]), end, false)
        }
    }

    fn missing(copy: &Position, cluster: &Position) -> MissingWrites {
        copy.compare_with_cluster(cluster.shared_end(), &cluster.recoveries)
            .0
    }

    /// Regression: only the first of two unconfirmed recoveries was remembered, so the term of the second counted as
    /// progress.
    #[test]
    fn copies_that_share_a_recovery_are_compared_where_they_part() {
        let first = recovery(1, 17, 1);
        let better = after(&[first], entry(3, 39));
        let worse = after(&[first, recovery(3, 29, 2)], entry(5, 35));
        assert!(better.is_ahead_of(&worse) && !worse.is_ahead_of(&better));
        assert_eq!(
            better.compare_with_cluster(entry(1, 17), &worse.recoveries),
            (MissingWrites::LaterWrites, entry(3, 29))
        );
        assert_eq!(
            missing(&after(&[first], entry(3, 29)), &worse),
            MissingWrites::Nothing
        );
        assert_eq!(
            missing(&worse, &better),
            MissingWrites::WritesSinceRecovery(entry(3, 29))
        );

        let better = after(&[first, recovery(3, 39, 3)], entry(4, 41));
        assert!(better.is_ahead_of(&worse));
        assert_eq!(
            missing(&better, &worse),
            MissingWrites::BetterRecovery(entry(3, 39))
        );
        assert_eq!(
            missing(&worse, &better),
            MissingWrites::WritesSinceRecovery(entry(3, 29))
        );
    }

    #[test]
    fn two_recoveries_from_the_same_entry_are_different_histories() {
        let copy = after(&[recovery(1, 17, 1)], entry(2, 20));
        let cluster = after(&[recovery(1, 17, 2), recovery(2, 30, 3)], entry(3, 35));
        assert_eq!(
            missing(&copy, &cluster),
            MissingWrites::WritesSinceRecovery(entry(1, 17))
        );
    }

    #[test]
    fn a_recovery_long_ago_does_not_affect_the_comparison() {
        let copy = recovered(entry(1, 50), entry(4, 900), true);
        assert_eq!(
            copy.compare_with_recovery(entry(4, 900)),
            MissingWrites::Nothing
        );
        assert_eq!(
            copy.compare_with_recovery(entry(4, 899)),
            MissingWrites::LaterWrites
        );
        assert_eq!(
            copy.compare_with_recovery(entry(1, 40)),
            MissingWrites::LaterWrites
        );
    }
}
