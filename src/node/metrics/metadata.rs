//! The metrics of the Raft group, its log and the metadata store.

use std::time::Duration;

use raft::Role;
use raft::consensus::node::Stats;

use super::families::Families;
use super::table::{Subjects, metrics, seconds_from_us};

/// The roles that have a series in `hamster_raft_state`, with their labels.
const ROLES: [(Role, &str); 5] = [
    (Role::Leader, "leader"),
    (Role::Follower, "follower"),
    (Role::Candidate, "candidate"),
    (Role::Learner, "learner"),
    (Role::Isolated, "isolated"),
];

/// Adds all metrics of this module. `uptime` is the age of the process.
pub(super) fn all(out: &mut Families, stats: &Stats, uptime: Duration) {
    metrics! { out, &Subjects::one(stats);
        /// 1 for this node's current Raft role
        gauge hamster_raft_state[state] = |raft| ROLES.map(|(role, name)| ([name], raft.state == role));
        /// 1 when this node reaches a leader with a quorum
        gauge hamster_raft_leader_known = |raft| raft.leader.is_some();
        /// How far this node's clock is ahead of the median of the voters' clocks
        gauge hamster_clock_skew_seconds = |raft| raft.possible_clock_skew_ms as f64 / 1e3;

        /// Current Raft term
        gauge hamster_raft_term = |raft| raft.term;
        /// Index of the last Raft log entry
        gauge hamster_raft_last_log_index = |raft| raft.last_log;
        /// Index of the last committed entry
        gauge hamster_raft_committed_index = |raft| raft.committed;
        /// Index of the last applied entry
        gauge hamster_raft_applied_index = |raft| raft.applied;
        /// Index of the last entry in a Raft snapshot
        gauge hamster_raft_snapshot_index = |raft| raft.snapshot;

        /// Commands proposed to the Raft group
        counter hamster_raft_proposals_total = |raft| raft.commands;
        /// Commands refused
        counter hamster_raft_proposals_refused_total = |raft| raft.refused;
        /// Batches of Raft log entries applied to the metadata store
        counter hamster_raft_apply_batches_total = |raft| raft.apply_batches;
        /// Raft log entries applied to the metadata store
        counter hamster_raft_apply_entries_total = |raft| raft.apply_entries;
        /// Time the apply thread was busy
        counter hamster_raft_apply_busy_seconds_total = |raft| seconds_from_us(raft.apply_busy_us);
        /// Writes to the metadata store that took more than 10 ms
        counter hamster_metadata_store_stalls_total = |raft| raft.kv_stalls;
        /// Duration of the longest write to the metadata store
        gauge hamster_metadata_store_stall_max_seconds = |raft| seconds_from_us(raft.kv_longest_write_us);
    }

    // Both numbers of copies include the metadata in the data directory, besides the mirrors.
    metrics! { out, &Subjects::one(&stats.durability);
        /// Up-to-date copies of this node's metadata: one in its data directory, plus those on its drives
        gauge hamster_metadata_copies = |durability| durability.copies.len() + 1;
        /// Copies of the metadata that this node should have: one in its data directory, plus those on its drives
        gauge hamster_metadata_copies_wanted = |durability| durability.wanted_copies + 1;
        /// 1 while this node's metadata has failed its check
        gauge hamster_metadata_inconsistent = |durability| durability.inconsistency.is_some();
        /// Time since this node's metadata last passed a check, or the uptime if it has not passed one yet
        gauge hamster_metadata_check_age_seconds = |durability| match durability.checked_ms {
            Some(ms) => engine::io::unix_ms().saturating_sub(ms) / 1000,
            None => uptime.as_secs(),
        };
        /// Times the running node has rebuilt its damaged metadata store
        counter hamster_metadata_rebuilds_total = |durability| durability.rebuilds;
    }

    metrics! { out, &Subjects::one(&stats.wal);
        /// Data syncs of the Raft log
        counter hamster_raft_log_syncs_total = |log| log.syncs;
        /// Time spent writing and syncing the Raft log
        counter hamster_raft_log_sync_seconds_total = |log| seconds_from_us(log.flush_us);
        /// Bytes written to the Raft log
        counter hamster_raft_log_written_bytes_total = |log| log.bytes;
        /// Times the Raft log waited for its next segment to be prepared
        counter hamster_raft_log_segment_waits_total = |log| log.segment_waits;
        /// Segments of the Raft log
        gauge hamster_raft_log_segments = |log| log.segments;
    }
}
