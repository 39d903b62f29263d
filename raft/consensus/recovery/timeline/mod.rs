//! Determines whether one log has every write of another log, even if the two were written independently. No clock is
//! used.
//!
//! Raft cannot determine this by itself. If a cluster runs first on one set of disks and then on older copies of those
//! disks, both logs have entries with the same terms and indexes, but with different contents. Each log therefore
//! records the path that led to it, much as PostgreSQL's timeline history files do:
//!
//! - Each recovery begins a *timeline*, which has a random number. The cluster's first timeline is 0.
//! - Each startup of a node begins a *branch* of its timeline, which has a random nonce.
//! - A [`TimelineHistory`] lists the earlier branches, its *ancestors*, each with the last entry that this log
//!   inherited from that branch.
//!
//! Each node has its own branches, so only logs on the disks of the same node can be compared. Version 0.4 wrote no
//! nonces, so its branches have nonce 0. In case of doubt, two logs count as diverged, which leaves the decision to an
//! operator and deletes nothing. The branches that the operator does not choose are *abandoned*.
//!
//! Invariant: a new branch is recorded in the timeline history of a log directory before any other disk receives an
//! entry of that branch.

use std::io;
use std::path::Path;

use super::checkpoint;
use super::freshness::incarnations::IncarnationLog;
use super::twin_page::{self, TwinPageRecord};
use crate::consensus::wal::salvage::SalvagedLog;

/// The name of the timeline history's file in the directory of a log.
pub const FILE_NAME: &str = "timeline";
/// The maximum number of ancestors in a timeline history, and also of abandoned branches. With more, a manifest would
/// not fit in its page.
const BRANCHES_MAX: usize = 32;
/// The `last_index` of a branch whose log was discarded. It is replaced once the member has caught up with its cluster.
const UNKNOWN_END: u64 = u64::MAX;

/// The part of a log that one process has written. Field numbers are frozen.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
struct Branch {
    #[prost(fixed64, tag = "1")]
    timeline: u64,
    #[prost(fixed64, tag = "2")]
    nonce: u64,
    /// The last entry of the branch that the log has inherited, or that the operator has abandoned.
    #[prost(uint64, tag = "3")]
    last_index: u64,
    /// For an abandoned branch: whether the operator saw only a manifest of the branch, and therefore could not have
    /// chosen it.
    #[prost(bool, tag = "4")]
    is_from_manifest: bool,
    /// For an ancestor: whether a drive has been absent since this branch. Such a drive may return many startups later,
    /// with a mirror that is still on this branch.
    #[prost(bool, tag = "5")]
    has_lost_a_drive: bool,
    /// For an ancestor: whether it stands in for all branches of a timeline history that was lost, whatever their
    /// nonces were.
    #[prost(bool, tag = "6")]
    is_stand_in: bool,
}

/// The branch that a log is on, and the branches that led to it. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct TimelineHistory {
    /// The current timeline.
    #[prost(fixed64, tag = "1")]
    pub timeline: u64,
    /// The nonce of the current branch.
    #[prost(fixed64, tag = "2")]
    nonce: u64,
    /// The branches that the log continues, oldest first.
    #[prost(message, repeated, tag = "3")]
    ancestors: Vec<Branch>,
    /// The branches that an operator saw in `hamster recover`, and did not choose.
    #[prost(message, repeated, tag = "4")]
    abandoned: Vec<Branch>,
    /// The last entry that the log inherited from timelines that are not listed. A timeline is not listed if the
    /// recovery that ended it was run by version 0.4, or by another member.
    #[prost(uint64, tag = "5")]
    pub unlisted_index: u64,
    /// The number of drives that were absent when the current branch began.
    #[prost(uint32, tag = "6")]
    absent_drives: u32,
}

impl TwinPageRecord for TimelineHistory {
    const MAGIC: &'static [u8; 8] = b"HAMTIME1";
}

impl TimelineHistory {
    /// Returns the timeline history for a log of which only the timeline is known.
    pub fn of_timeline(timeline: u64) -> TimelineHistory {
        TimelineHistory {
            timeline,
            ..TimelineHistory::default()
        }
    }

    /// Reads the timeline history from the directory of a log; `None` if the file is missing or damaged.
    pub async fn read(directory: &Path) -> Option<TimelineHistory> {
        twin_page::read(&directory.join(FILE_NAME)).await
    }

    /// Reads the timeline history of a log that ends at `last_index`, and that no process is writing yet. Returns
    /// `None` if the file is missing or damaged.
    pub async fn read_at_rest(directory: &Path, last_index: u64) -> Option<TimelineHistory> {
        let mut history = TimelineHistory::read(directory).await?;

        // If the last incarnation is not the one that began the current branch, the node was rolled back, and version
        // 0.4 has written to the log without beginning a branch. Add that branch now.
        //
        // Errors are ignored here: a mirror has no incarnation log, and a damaged incarnation log is reported by the
        // code that opens the Raft log.
        let incarnations = IncarnationLog::read(directory).ok().flatten();
        let last_nonce = incarnations.and_then(|log| log.last_committed_nonce());
        if history.has_nonce() && last_nonce.is_some_and(|nonce| nonce != history.nonce) {
            history.begin_branch(0, last_index, 0);
        }
        Some(history)
    }

    /// Durably writes the timeline history into the directory of a log.
    pub async fn write(&self, directory: &Path) -> io::Result<()> {
        twin_page::write(directory, FILE_NAME, self).await
    }

    /// Whether the current branch has a nonce. Version 0.4 wrote no nonces.
    pub fn has_nonce(&self) -> bool {
        self.nonce != 0
    }

    /// Whether the timeline history lists any earlier branch.
    pub fn has_ancestors(&self) -> bool {
        !self.ancestors.is_empty()
    }

    /// Begins a branch of the same timeline after the entry at `last_index`. `absent_drives` is the number of drives
    /// that are absent now.
    pub fn begin_branch(&mut self, nonce: u64, last_index: u64, absent_drives: u32) {
        if nonce == self.nonce {
            return;
        }

        self.end_branch(last_index, absent_drives > self.absent_drives);
        self.nonce = nonce;
        self.absent_drives = absent_drives;
    }

    /// Ends the current branch of a member that discards its log and fetches the log from its cluster again. The
    /// cluster has every entry that was committed on the branch, so the new log counts as inheriting the whole branch,
    /// even while it is still empty.
    pub fn end_branch_for_resync(&mut self) {
        self.begin_branch(0, UNKNOWN_END, self.absent_drives);
    }

    /// Records that a member has received the log up to `last_index` from its cluster. A branch that was ended by a
    /// resynchronisation cannot have committed any later entry.
    pub fn complete_resync(&mut self, last_index: u64) {
        for branch in &mut self.ancestors {
            if branch.last_index == UNKNOWN_END {
                branch.last_index = last_index;
            }
        }
    }

    /// Records that a member without a timeline history has received the log up to `last_index` from its cluster. That
    /// log has every entry that the member's earlier runs committed, although the branches of those runs are unknown.
    pub fn stand_in_for_unknown_branches(&mut self, last_index: u64) {
        self.ancestors.push(Branch {
            is_stand_in: true,
            has_lost_a_drive: true,
            ..self.present_branch(last_index)
        });
    }

    /// Whether the current branch of `other` is this log's current branch, or one of its ancestors.
    pub fn lists_branch_of(&self, other: &TimelineHistory) -> bool {
        self.branches(0)
            .any(|branch| branch.timeline == other.timeline && branch.nonce == other.nonce)
    }

    /// Records that an operator has chosen this log over the logs in `seen`.
    pub fn abandon_all(&mut self, seen: impl IntoIterator<Item = LogTip>) {
        for other in seen {
            self.abandon(&other);
        }
    }

    /// Begins a timeline after the entry at `last_index`.
    fn begin_timeline(&mut self, timeline: u64, last_index: u64) {
        self.end_branch(last_index, true);
        self.timeline = timeline;
        self.nonce = 0;
    }

    /// Records that an operator has chosen this log over `other`, so that `other` no longer prevents startup.
    fn abandon(&mut self, other: &LogTip) {
        let as_seen = |branch: &Branch| Branch {
            is_from_manifest: other.is_from_manifest,
            has_lost_a_drive: false,
            is_stand_in: false,
            ..*branch
        };

        // When the list is full, its first branches are dropped. So put the ancestors at the front, and the tip at the
        // back. The tip matters most, because the disk that has it is present.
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

    /// Returns the ancestors, and then the current branch up to `last_index`.
    fn branches(&self, last_index: u64) -> impl DoubleEndedIterator<Item = Branch> + Clone {
        let ancestors = self.ancestors.iter().copied();
        ancestors.chain([self.present_branch(last_index)])
    }

    fn present_branch(&self, last_index: u64) -> Branch {
        Branch {
            timeline: self.timeline,
            nonce: self.nonce,
            last_index,
            ..Branch::default()
        }
    }

    fn end_branch(&mut self, last_index: u64, has_lost_a_drive: bool) {
        self.ancestors.push(Branch {
            has_lost_a_drive,
            ..self.present_branch(last_index)
        });

        // If there are too many ancestors, forget the oldest branch on which no absent drive is expected to return.
        // Always keep the newer half, which recent clones of a drive may be on.
        if self.ancestors.len() > BRANCHES_MAX {
            let mut older_half = self.ancestors.iter().take(BRANCHES_MAX / 2);
            let oldest = older_half.position(|branch| !branch.has_lost_a_drive);
            self.ancestors.remove(oldest.unwrap_or(0));
        }
    }
}

/// Where a log ends, and on which branch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LogTip {
    /// The timeline history up to the branch of the last entry.
    pub history: TimelineHistory,
    /// The index of the last entry.
    pub last_index: u64,
    /// The index of the last entry that is known to have been durable in the data directory.
    pub committed_index: u64,
    /// Whether this tip was taken from a manifest. If so, the log itself may not be on any disk that is present.
    pub is_from_manifest: bool,
}

impl LogTip {
    /// Returns the tip of a log. A mirror receives its timeline history before its entries, so `history` may list
    /// branches that the log has not reached yet. Those branches are left out.
    pub fn new(mut history: TimelineHistory, last_index: u64, committed_index: u64) -> LogTip {
        while history.has_nonce()
            && let Some(parent) = history.ancestors.last()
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

    /// Reads the tip of the log in a directory, without modifying any file. `assumed` is used only if the directory has
    /// no timeline history. Returns `None` if the directory has neither entries nor checkpoints.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed.
    pub async fn read(directory: &Path, assumed: TimelineHistory) -> io::Result<Option<LogTip>> {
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

        let history = TimelineHistory::read_at_rest(directory, last_index)
            .await
            .unwrap_or(assumed);
        let committed_index = committed_index.unwrap_or(0);
        Ok(Some(LogTip::new(history, last_index, committed_index)))
    }

    /// The number by which an operator selects this log in `hamster recover --timeline`.
    pub fn id(&self) -> u64 {
        match self.history.nonce {
            0 => self.history.timeline,
            nonce => nonce,
        }
    }

    /// Returns the timeline history with which a recovery from this log begins the new `timeline`. Each tip in `seen`
    /// whose entries the recovery does not keep is recorded as abandoned.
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

    /// Whether this log has every write of `other` that may have been acknowledged to a client.
    ///
    /// | the branch on which `other` ends | `other` is contained if |
    /// |---|---|
    /// | belongs to a timeline that is not listed | `other` ends at or before `unlisted_index` |
    /// | belongs to this timeline, and no nonces can be compared | this log is at least as long |
    /// | is listed | this log has inherited at least as many of the branch's entries |
    /// | is not listed, but has a stand-in | the stand-in has at least as many entries |
    /// | is not listed | never |
    pub fn contains(&self, other: &LogTip) -> bool {
        let wanted = other.history.present_branch(other.last_index);
        let branches = self.history.branches(self.last_index).rev();
        let mut same_timeline = branches.filter(|branch| branch.timeline == wanted.timeline);

        let Some(newest) = same_timeline.clone().next() else {
            return wanted.last_index <= self.history.unlisted_index;
        };

        let is_present_timeline = wanted.timeline == self.history.timeline;
        let knows_no_branch = wanted.nonce == 0 || !self.history.has_ancestors();
        if is_present_timeline && !self.history.has_nonce() && knows_no_branch {
            return other.committed_index <= self.last_index;
        }

        let matches = |branch: &Branch| branch.nonce == wanted.nonce || branch.is_stand_in;
        let Some(shared) = same_timeline.find(matches) else {
            return false;
        };

        // After a crash, a mirror may have a last batch that never reached the data directory. That batch was never
        // acknowledged, so normally only committed entries count. However, a recovery has not seen the data directory,
        // so on a branch that was ended by a recovery, every entry counts.
        if shared == newest && !is_present_timeline {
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

    /// Replaces [`LogTip::supersedes`] once the recovery has been confirmed and shards are being deleted again. If a
    /// drive's manifest is still from an abandoned branch, the drive was absent until now, so the operator has not
    /// agreed to the loss of its shards.
    pub fn accepts_when_confirmed(&self, other: &LogTip) -> bool {
        self.contains(other) || (self.has_abandoned(other) && !other.is_from_manifest)
    }

    /// Whether the log ends on the branch with this [id](LogTip::id), or continues that branch.
    pub fn has_branch(&self, id: u64) -> bool {
        let has_id =
            |branch: &Branch| branch.nonce == id || (branch.nonce == 0 && branch.timeline == id);
        self.history
            .branches(self.last_index)
            .any(|branch| has_id(&branch))
    }

    /// Records that version 0.4 wrote a manifest of this timeline at `applied_index`. If it did so after the current
    /// branch began, the upgrade was rolled back, and version 0.4 continued the log without beginning a branch.
    pub(super) fn note_manifest_without_history(&mut self, applied_index: u64) {
        let parent = self.history.ancestors.last();
        if parent.is_some_and(|parent| parent.last_index < applied_index) {
            self.history.begin_branch(0, self.last_index, 0);
        }
    }

    /// Whether a node with this log may use a disk that holds `other`, because this log contains `other` or has
    /// abandoned it.
    pub fn supersedes(&self, other: &LogTip) -> bool {
        self.contains(other) || self.has_abandoned(other)
    }
}

#[cfg(test)]
mod tests;
