//! Decides how a node starts, and recovers a node whose data directory is damaged, lost or outdated.
//!
//! A recovery deletes no metadata, and keeps the shards that it does not recognise until it is confirmed. After any
//! sequence of mistakes, short of erasing disks or confirming a deletion, the operator can therefore get back every
//! acknowledged object by mounting the right disks and running the command that Hamster suggests.
//!
//! At startup, [`store`] collects the facts, and `decision` decides. A *restore* ([`automatic`]) needs no operator,
//! and runs only if no acknowledged write is lost. `hamster recover` may lose writes, so an operator must confirm it.
//! Both build a [`Recovery`] from the logs that `sources` finds and `ranking` puts in order. [`phase`] and
//! [`replaced`] make each step safe to interrupt.
//!
//! The code that works on logs and stores is in the `raft` crate's module `recovery`.
//!
//! # Terms
//!
//! - The *log* is always the Raft log, and the *store* is always the metadata store.
//! - A *mirror* is a copy of the log and a checkpoint on a drive. Each drive's *manifest* says which mirrors are
//!   current.
//! - Each recovery begins a *timeline*, and each startup begins a *branch* of that timeline. A log's *timeline history*
//!   lists the branches that led to it.
//! - The *tip* of a log is its last entry, together with its timeline history.
//! - The *position* of a node's metadata is its last log entry, together with its latest recoveries. Its *fork* is the
//!   recovery at which its timeline diverged from that of the other survivors.
//! - The *survey* lists the manifests and the mirrors on a node's drives.
//! - The cluster's *epoch* increases with each recovery, so that consumers of changes can tell that one has happened.
//! - A log *contains* another log if it has all of that log's entries. It has *abandoned* the other log if a recovery
//!   or a readmission has chosen it over that log. In both cases, it *supersedes* the other log.
//! - To *resynchronise* is to move the log and the store to `replaced/`, and get the metadata from the other members.
//! - To *salvage* is to build a store from whatever logs, checkpoints and stores are still readable.
//!
//! # Detectors
//!
//! A detector is a mechanism that finds outdated, copied or diverged metadata. Each finds a fault that no other
//! detector finds, so try to extend an existing one before you add another. Tests whose names begin with `test_` are in
//! `tests/cluster`. A "row" refers to the case table at the top of the module in the second column.
//!
//! | detector | where | the fault that only it finds | test |
//! |---|---|---|---|
//! | timeline | `cluster/server.rs` | a member that was left out of a recovery calls the recovered cluster | `test_one_of_two_nodes_goes_on_alone_and_the_other_returns_only_when_it_is_readmitted` |
//! | timeline history | `timeline` in `raft` | a node has run on two sets of disks, or its data directory is older than its drives | `test_two_runs_on_copies_of_all_disks_are_told_apart` |
//! | mirror manifest | `manifest.rs` in `raft` | a mirror looks intact, but was left behind while its drive hung | `test_a_copy_moves_off_a_hung_drive_and_the_one_left_behind_is_not_believed` |
//! | probe count | `data_dir/drives` | all members start from old data directories, so that only their drives know better | `a_data_directory_that_is_older_than_a_drive_is_refused` |
//! | start nonces | `freshness` in `raft` | a member's data directory was emptied, or is a copy from before its last startup | row F8 |
//! | acknowledged index | `freshness` in `raft` | a member's data directory is a disk snapshot from during its last run | row F9 |
//! | process nonce | `cluster/peer_pool/handshake.rs` | a current copy of a member runs beside the original | `test_a_copy_of_a_running_node_is_refused_and_the_node_keeps_running` |
//! | log digest | `freshness/digest.rs` in `raft` | two members have different entries with the same term and index | row F15 |
//! | row hashes | `checker.rs` in `raft` | members have the same entries but different rows, as after a memory error | `test_rows_that_no_member_can_confirm_are_neither_served_nor_sent` |
//! | sync marker | `wal/marker.rs` in `raft` | the synced end of a log is lost, and looks like a torn write | row L21 |
//! | `applied` file | `reconcile` in `raft` | a log has gone back in time, though not behind the rows that were last persisted | `test_an_older_copy_of_the_whole_log_is_noticed_although_the_store_was_not_flushed` |

pub mod automatic;
mod decision;
pub mod phase;
mod plan;
pub mod position;
mod ranking;
pub mod readmission;
pub mod replaced;
mod sources;
pub mod store;

pub use plan::{
    BackupFile, Confirmation, LocalMetadata, Recovery, RecoveryOptions, Source, Summary,
    local_metadata,
};
pub use sources::OtherTimeline;

#[cfg(test)]
mod mistakes_tests;
