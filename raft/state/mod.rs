//! The replicated state machine: commands, the records that they change, and reads of those records.
//!
//! Everything here is deterministic and does I/O only through [`kv`].

pub mod apply;
pub mod audit;
pub mod catalog;
pub mod changes;
pub mod cluster;
pub mod command;
pub mod generation;
pub mod key;
pub mod kv;
pub(crate) mod outcome;
pub mod read;
pub mod record;
