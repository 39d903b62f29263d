//! Metadata: which objects exist, agreed on by a Raft group.
//!
//! The parts below that are pure do no I/O except through [`kv`]: log entries carry [`command`]s, [`apply`]
//! executes them on [`record`]s in rows whose keys [`key`] makes, and [`read`] and [`list`] read the rows.
#![forbid(unsafe_code)]

pub mod consensus;
pub mod error;
pub mod metadata;
pub mod state;

#[cfg(sim)]
pub use consensus::applier::replay;
pub use consensus::applier::{Mark, OnFatal};
pub use consensus::group::{Answers, Peers, Unavailable, Witness};
pub use consensus::node::{GroupConfig, Node, NodeSeed, assemble};
pub use consensus::role::Role;
#[cfg(sim)]
pub use consensus::types::Entry;
pub use error::{Error, RESTORE_ADVICE};
pub use metadata::{Metadata, MetadataSeed};

/// What the fuzz targets decode.
#[cfg(fuzzing)]
pub mod fuzz {
    pub use crate::consensus::applier::Mark;
    pub use crate::state::snapshot::{export, install};
}

/// The result of this crate's fallible functions.
pub type Result<T, E = Error> = std::result::Result<T, E>;
