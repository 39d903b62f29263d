//! The metadata: buckets, objects and cluster members, replicated by one Raft group.
//!
//! [`consensus`] replicates a log of commands. [`state`] is the state machine that applies them to the rows of a
//! key-value store, which is its only I/O. [`metadata`] is the interface through which each core reads rows and commits
//! commands.
#![forbid(unsafe_code)]

pub mod consensus;
pub mod error;
pub mod limits;
pub mod metadata;
pub mod state;

pub use consensus::applied_state::AppliedState;
#[cfg(sim)]
pub use consensus::applier::Replayer;
pub use consensus::applier::{GenerationGuard, OnFatal};
pub use consensus::group::{LastSeen, Peers, PendingResponse, RpcHandler, Unavailable};
pub use consensus::lifetime::CancellationToken;
pub use consensus::node::{GroupConfig, Node, NodeInit};
pub use consensus::recovery::offline;
pub use consensus::recovery::{DurabilityStats, Provenance};
pub use consensus::role::Role;
#[cfg(sim)]
pub use consensus::types::Entry;
pub use error::{Error, RESTORE_ADVICE};
pub use metadata::{Metadata, MetadataInit, assemble};

/// Exports for the fuzz targets.
#[cfg(fuzzing)]
pub mod fuzz {
    pub use crate::consensus::applied_state::AppliedState;
    pub use crate::consensus::snapshot::{export, install};
}

/// The result of this crate's fallible functions.
pub type Result<T, E = Error> = std::result::Result<T, E>;
