//! A node's view of the Raft group, for `status` and the metrics.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;

use super::Node;
use crate::consensus::wal::WalStats;
use crate::{DurabilityStats, Role, Unavailable};

/// This node's view of the Raft group, and its counters.
#[derive(Clone, Debug, Default)]
pub struct Stats {
    /// The current term.
    pub term: u64,
    /// `leader`, `follower`, `candidate`, `learner`, `shutdown`, or `isolated` for a leader that has lost its quorum.
    pub state: Role,
    /// The leader's node id; `None` unless a leader with a quorum has answered recently.
    pub leader: Option<u64>,
    /// Why the metadata cannot serve requests; `None` if it can.
    pub unavailable: Option<Unavailable>,
    /// How far this node's clock is ahead of the cluster's time, in milliseconds; negative if it is behind.
    pub clock_skew_ms: i64,
    /// Like `clock_skew_ms`, but also non-zero when two clocks disagree and no third breaks the tie.
    pub possible_clock_skew_ms: i64,
    /// How far the clock of each reachable member is ahead of this node's, in milliseconds.
    pub clock_offsets_ms: BTreeMap<u64, i64>,
    /// The members that vote.
    pub voters: Vec<u64>,
    /// The new set of voters during a change of voters (joint consensus); otherwise empty. During the change, both sets
    /// need a quorum.
    pub incoming_voters: Vec<u64>,
    /// Index of the last entry in the log.
    pub last_log: u64,
    /// Index of the last committed entry.
    pub committed: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Index of the last entry that a snapshot holds.
    pub snapshot: u64,
    /// Index of the last purged entry.
    pub purged: u64,
    /// The statistics of the log.
    pub wal: WalStats,
    /// Whether the log accepts no entries until it is purged.
    pub is_log_full: bool,
    /// The state of the consistency checks, and of the mirrors of the metadata on the drives.
    pub durability: DurabilityStats,
    /// Entries proposed to the group.
    pub proposals: u64,
    /// Commands in those entries.
    pub commands: u64,
    /// Commands that were rejected before they entered the log.
    pub refused: u64,
    /// Batches applied to the store.
    pub apply_batches: u64,
    /// Entries in those batches.
    pub apply_entries: u64,
    /// Entries in the largest of those batches.
    pub apply_largest_batch: u64,
    /// Time for which the apply thread was busy, in microseconds.
    pub apply_busy_us: u64,
    /// Writes to the store that took more than 10 ms.
    pub kv_stalls: u64,
    /// The duration of the longest write to the store, in microseconds.
    pub kv_longest_write_us: u64,
}

impl Node {
    /// Returns the current Raft state and counters.
    pub fn stats(&self) -> Stats {
        let metrics = self.0.raft.group.metrics().borrow_watched().clone();
        let applier = self.0.applier.stats();
        let proposals = self.0.proposals.get();

        let unavailable = self.0.monitor.unavailable_to_clients();
        let has_quorum = matches!(
            unavailable,
            None | Some(Unavailable::Behind | Unavailable::Rebuilding | Unavailable::Inconsistent)
        );

        let time = self.0.raft.time();
        let voter_sets = metrics.membership_config.membership().get_joint_config();
        let mut durability = self.0.checker.stats();
        self.0.mirrors.add_to_stats(&mut durability);

        Stats {
            durability,
            unavailable,
            clock_skew_ms: time.skew_ms,
            possible_clock_skew_ms: time.possible_skew_ms,
            clock_offsets_ms: self.0.monitor.clock_offsets(),
            term: metrics.current_term,
            state: match metrics.state {
                ServerState::Learner => Role::Learner,
                ServerState::Follower => Role::Follower,
                ServerState::Candidate => Role::Candidate,
                ServerState::Leader if has_quorum => Role::Leader,
                ServerState::Leader => Role::Isolated,
                ServerState::Shutdown => Role::Shutdown,
            },
            leader: if has_quorum {
                metrics.current_leader
            } else {
                None
            },
            voters: voter_sets.first().into_iter().flatten().copied().collect(),
            incoming_voters: voter_sets.get(1).into_iter().flatten().copied().collect(),
            last_log: metrics.last_log_index.unwrap_or(0),
            committed: metrics.cluster_committed.map_or(0, |id| id.index),
            applied: metrics.last_applied.map_or(0, |id| id.index),
            snapshot: metrics.snapshot.map_or(0, |id| id.index),
            purged: metrics.purged.map_or(0, |id| id.index),
            wal: self.0.wal.stats(),
            is_log_full: self.0.wal.is_full(),
            proposals: proposals.entries,
            commands: proposals.commands,
            refused: proposals.refused,
            apply_batches: applier.batches.load(Ordering::Relaxed),
            apply_entries: applier.entries.load(Ordering::Relaxed),
            apply_largest_batch: applier.largest_batch.load(Ordering::Relaxed),
            apply_busy_us: applier.busy_us.load(Ordering::Relaxed),
            kv_stalls: applier.stalls.load(Ordering::Relaxed),
            kv_longest_write_us: applier.longest_write_us.load(Ordering::Relaxed),
        }
    }
}
