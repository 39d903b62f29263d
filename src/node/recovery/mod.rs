//! Brings back a node whose data directory is damaged, lost or outdated.

pub mod automatic;
pub mod phase;
mod plan;
pub mod position;
pub mod replaced;
mod sources;
pub mod store;

pub use plan::{
    BackupFile, Confirmation, Recovery, RecoveryOptions, Source, Summary, local_position,
};
