//! Tells whether one log has every write of another, even if the two were written independently. Uses no clock.
//!
//! Raft cannot tell that by itself. If a single node runs first on one set of disks and then on an older copy of them,
//! both logs have entries with the same terms and indexes, but with different contents. So each log records the path
//! that led to it, much as PostgreSQL's timeline history files do:
//!
//! - Each recovery begins a *timeline*, which has a random number. The cluster's first timeline is 0.
//! - Each startup of the only voter begins a *branch* of its timeline, which has a random nonce.
//! - A [`TimelineHistory`] lists the earlier branches, each with the last entry that this log took over from it.
//!
//! A branch with the nonce 0 stands for any branch of its timeline. A cluster needs no nonces, because its quorum
//! keeps the timeline from forking. Version 0.4 wrote no nonces, and a long history forgets those of its oldest
//! branches.
//!
//! Invariant: a new branch is recorded in the history of a log directory before any other disk gets an entry of that
//! branch.

use std::io;
use std::path::Path;

use super::checkpoint;
use super::twin_page::{self, TwinPageRecord};
use crate::consensus::wal::salvage::SalvagedLog;

/// The name of the timeline history's file in the directory of a log.
const FILE_NAME: &str = "timeline";
/// The most ancestors, and the most abandoned branches, in a history. With more, a manifest would not fit in its page.
const BRANCHES_MAX: usize = 32;

/// The part of a log that one process, or one cluster, has written. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
struct Branch {
    #[prost(fixed64, tag = "1")]
    timeline: u64,
    #[prost(fixed64, tag = "2")]
    nonce: u64,
    /// The last entry of the branch that the log has taken over, or that the operator has abandoned.
    #[prost(uint64, tag = "3")]
    last_index: u64,
    /// For an abandoned branch: whether the operator saw only a manifest of it, and so could not have chosen it.
    #[prost(bool, tag = "4")]
    is_from_manifest: bool,
}

/// The branch that a log is on, and how it got there. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct TimelineHistory {
    /// The present timeline.
    #[prost(fixed64, tag = "1")]
    pub timeline: u64,
    /// The nonce of the present branch.
    #[prost(fixed64, tag = "2")]
    nonce: u64,
    /// The branches that the log continues, oldest first.
    #[prost(message, repeated, tag = "3")]
    ancestors: Vec<Branch>,
    /// The branches that an operator saw in `hamster recover`, and did not choose.
    #[prost(message, repeated, tag = "4")]
    abandoned: Vec<Branch>,
    /// The last entry that the log took over from timelines that are not listed. They are not listed if version 0.4
    /// or another member ran the recovery.
    #[prost(uint64, tag = "5")]
    pub unlisted_index: u64,
}

impl TwinPageRecord for TimelineHistory {
    const MAGIC: &'static [u8; 8] = b"HAMTIME1";
}

impl TimelineHistory {
    /// Returns the history of a log of which only the timeline is known.
    pub fn of_timeline(timeline: u64) -> TimelineHistory {
        TimelineHistory {
            timeline,
            ..TimelineHistory::default()
        }
    }

    /// Reads the history in the directory of a log; `None` if the file is missing or damaged.
    pub async fn read(directory: &Path) -> Option<TimelineHistory> {
        twin_page::read(&directory.join(FILE_NAME)).await
    }

    /// Reads the history of a log that is known to be on `timeline`. Without an intact file, the history lists nothing but
    /// `recovered_index`, the last entry that the latest recovery kept.
    pub async fn read_or_assume(
        directory: &Path,
        timeline: u64,
        recovered_index: u64,
    ) -> TimelineHistory {
        match TimelineHistory::read(directory).await {
            Some(history) if history.timeline == timeline => history,
            _ => TimelineHistory {
                unlisted_index: recovered_index,
                ..TimelineHistory::of_timeline(timeline)
            },
        }
    }

    /// Durably writes the history into the directory of a log.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub async fn write(&self, directory: &Path) -> io::Result<()> {
        twin_page::write(directory, FILE_NAME, self).await
    }

    /// Whether the log is on a branch of its own, as that of the only voter is.
    pub fn has_nonce(&self) -> bool {
        self.nonce != 0
    }

    /// Begins a branch of the same timeline after the entry at `last_index`. A member of a cluster passes the nonce 0.
    pub fn begin_branch(&mut self, nonce: u64, last_index: u64) {
        if nonce != self.nonce {
            self.end_branch(last_index);
            self.nonce = nonce;
        }
    }

    /// Begins a timeline after the entry at `last_index`.
    fn begin_timeline(&mut self, timeline: u64, last_index: u64) {
        self.end_branch(last_index);
        self.timeline = timeline;
        self.nonce = 0;
    }

    /// Records that an operator has chosen this log over `other`, so that `other` no longer prevents startup.
    fn abandon(&mut self, other: &LogTip) {
        let as_seen = |branch: &Branch| Branch {
            is_from_manifest: other.is_from_manifest,
            ..*branch
        };

        // A full list drops its first branches. So put the ancestors first, and the tip last: the tip matters most,
        // because the disk that has it is present.
        for branch in other.history.ancestors.iter().rev() {
            if !self.ancestors.contains(branch) && !self.abandoned.contains(&as_seen(branch)) {
                self.abandoned.insert(0, as_seen(branch));
            }
        }
        let tip = as_seen(&other.history.present_branch(other.last_index));
        self.abandoned.retain(|branch| *branch != tip);
        self.abandoned.push(tip);

        let excess = self.abandoned.len().saturating_sub(BRANCHES_MAX);
        self.abandoned.drain(..excess);
    }

    /// Returns the ancestors, and then the present branch up to `last_index`.
    fn branches(&self, last_index: u64) -> impl DoubleEndedIterator<Item = Branch> + Clone {
        let ancestors = self.ancestors.iter().copied();
        ancestors.chain([self.present_branch(last_index)])
    }

    fn present_branch(&self, last_index: u64) -> Branch {
        Branch {
            timeline: self.timeline,
            nonce: self.nonce,
            last_index,
            is_from_manifest: false,
        }
    }

    fn end_branch(&mut self, last_index: u64) {
        self.ancestors.push(self.present_branch(last_index));
        if self.ancestors.len() <= BRANCHES_MAX {
            return;
        }

        // Merge the two oldest branches of one timeline. A timeline is forgotten only if each has a single branch left.
        let mut pairs = self.ancestors.windows(2);
        match pairs.position(|pair| pair[0].timeline == pair[1].timeline) {
            Some(older) => {
                self.ancestors.remove(older);
                self.ancestors[older].nonce = 0;
            }
            None => _ = self.ancestors.remove(0),
        }
    }
}

/// Where a log ends, and on which branch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LogTip {
    /// The history up to the branch of the last entry.
    pub history: TimelineHistory,
    /// The index of the last entry.
    pub last_index: u64,
    /// The index of the last entry that is known to have been durable in the data directory.
    pub committed_index: u64,
    /// Whether a manifest records this tip, while the log itself may be on no disk that is present.
    pub is_from_manifest: bool,
}

impl LogTip {
    /// Returns the tip of a log. A mirror gets its history before its entries, so the history may name branches that
    /// the log has not reached. Those branches are left out.
    pub fn new(mut history: TimelineHistory, last_index: u64, committed_index: u64) -> LogTip {
        while let Some(parent) = history.ancestors.last()
            && parent.timeline == history.timeline
            && parent.last_index >= last_index
        {
            history.nonce = parent.nonce;
            history.ancestors.pop();
        }

        LogTip {
            history,
            last_index,
            committed_index: committed_index.min(last_index),
            is_from_manifest: false,
        }
    }

    /// Reads the tip of the log in a directory, without changing a file. `timeline` counts only if the directory has no
    /// history. Returns `None` if the directory has neither entries nor checkpoints.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub async fn read(directory: &Path, timeline: u64) -> io::Result<Option<LogTip>> {
        let paths = checkpoint::list_files(directory).await?;
        let checkpoints = paths.iter().filter_map(|path| checkpoint::index_of(path));
        let checkpoint_index = checkpoints.max();

        let log = match SalvagedLog::read_end(directory, &paths).await {
            Ok(log) => log,
            Err(error) => {
                tracing::warn!(%error, "cannot read the log in {}", directory.display());
                SalvagedLog::default()
            }
        };
        let committed_index = log.committed.map(|id| id.index).max(checkpoint_index);
        let Some(last_index) = log.last().map(|id| id.index).max(checkpoint_index) else {
            return Ok(None);
        };

        let history = TimelineHistory::read(directory).await;
        let history = history.unwrap_or_else(|| TimelineHistory::of_timeline(timeline));
        let committed_index = committed_index.unwrap_or(0);
        Ok(Some(LogTip::new(history, last_index, committed_index)))
    }

    /// The number by which an operator names this log in `hamster recover --timeline`.
    pub fn id(&self) -> u64 {
        match self.history.nonce {
            0 => self.history.timeline,
            nonce => nonce,
        }
    }

    /// Returns the history with which a recovery from this log begins `timeline`. Each tip that the recovery has
    /// `seen`, and whose entries it does not keep, is recorded as abandoned.
    pub fn history_after_recovery(&self, timeline: u64, seen: &[LogTip]) -> TimelineHistory {
        let mut history = self.history.clone();
        history.begin_timeline(timeline, self.last_index);

        for other in seen {
            let recovered = LogTip::new(history.clone(), self.last_index, self.last_index);
            if !recovered.supersedes(other) {
                history.abandon(other);
            }
        }
        history
    }

    /// Whether this log has every write of `other` that a client may have seen acknowledged.
    pub fn contains(&self, other: &LogTip) -> bool {
        let wanted = other.history.present_branch(other.last_index);
        let branches = self.history.branches(self.last_index).rev();
        let same_timeline = branches.filter(|branch| branch.timeline == wanted.timeline);

        // If the history does not list the other log's timeline, only `unlisted_index` can cover that log.
        let Some(newest) = same_timeline.clone().next() else {
            return wanted.nonce == 0 && wanted.last_index <= self.history.unlisted_index;
        };

        // Find the branch on which the other log ends. The nonce 0 on either side matches any branch.
        let with_nonce = |nonce| same_timeline.clone().find(|branch| branch.nonce == nonce);
        let shared = match wanted.nonce {
            0 => Some(newest),
            nonce => with_nonce(nonce).or_else(|| with_nonce(0)),
        };
        let Some(shared) = shared else {
            return false;
        };

        // After a crash, a mirror may have a last batch that never reached the data directory. Nobody acknowledged
        // that batch, so normally only committed entries count. But a recovery has not seen the data directory, so
        // every entry counts on a branch that a recovery ended.
        let was_left_by_recovery = shared == newest && shared.timeline != self.history.timeline;
        if was_left_by_recovery {
            other.last_index <= shared.last_index
        } else {
            other.committed_index <= shared.last_index
        }
    }

    /// Whether an operator has chosen this log, or an ancestor of it, over `other`.
    pub fn has_abandoned(&self, other: &LogTip) -> bool {
        let wanted = other.history.present_branch(other.last_index);
        self.history.abandoned.iter().any(|branch| {
            branch.timeline == wanted.timeline
                && branch.nonce == wanted.nonce
                && branch.last_index >= wanted.last_index
                && (other.is_from_manifest || !branch.is_from_manifest)
        })
    }

    /// Whether a node with this log may use a disk that holds `other`, because it contains `other` or has abandoned
    /// it.
    pub fn supersedes(&self, other: &LogTip) -> bool {
        self.contains(other) || self.has_abandoned(other)
    }
}

#[cfg(test)]
mod tests;
