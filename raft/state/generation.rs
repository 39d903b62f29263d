//! Generations: the versions of the commands, records and peer messages, which let a cluster be upgraded node by node.
//!
//! Each member reports the latest generation that its binary supports. Apply raises the cluster's
//! generation to the lowest reported generation, and never lowers it. Until every member is
//! upgraded, a newer binary must write and send only what the cluster's generation contains.
//!
//! To add a command, a field, a record, a file format or a peer message, or to change what apply or the repair planner does:
//! 1. Raise [`GENERATION`], unless that was done since the last release.
//! 2. Return it from `CommandSpec::generation` for every command that uses the addition. `Metadata` then refuses the command
//!    until the upgrade is complete.
//! 3. Make any other use depend on `Metadata::generation`, or in apply on [`SettingsRecord::generation`].

use super::record::SettingsRecord;
pub use crate::limits::GENERATION;
use crate::{Error, Result};

/// The generation of version 0.2, which every later version reads.
pub const FIRST_GENERATION: u32 = 5;
/// The generation that added access keys, policies, ACLs, CORS, lifecycle, usage and quotas.
pub const TENANCY_GENERATION: u32 = 6;
/// The generation that added imported versions.
pub const IMPORT_GENERATION: u32 = 7;
/// The generation that added the safeguards against late commands, revoked rights and hostile callers, and the
/// change log.
pub const SAFEGUARD_GENERATION: u32 = 8;

/// The oldest generation of a cluster in which this binary runs: that of version 0.3.
pub const OLDEST_GENERATION: u32 = 8;

impl SettingsRecord {
    /// The cluster's generation, which all members support.
    pub fn generation(&self) -> u32 {
        self.raised_generation.max(FIRST_GENERATION)
    }
}

/// Checks that a binary whose latest generation is `supported` can read data of the generation `needed`.
///
/// # Errors
/// [`Error::TooOld`].
pub fn require(needed: u32, supported: u32) -> Result<()> {
    if needed <= supported {
        Ok(())
    } else {
        Err(Error::TooOld { needed, supported })
    }
}

/// Checks that a cluster of this generation is recent enough for this binary. 0 stands for a new
/// cluster or data directory, which has no generation yet.
///
/// # Errors
/// [`Error::Refused`].
pub fn require_recent(generation: u32) -> Result<()> {
    if generation == 0 || generation >= OLDEST_GENERATION {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "generation {generation} is too old for this version, which needs generation \
         {OLDEST_GENERATION}: upgrade all nodes of the cluster to Hamster 0.3 first"
    )))
}
