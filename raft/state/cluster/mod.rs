//! What the cluster keeps about itself: members, drives, settings, and where each blob is.
//!
//! Each topic holds its stored records, its commands and their execution: in one file, or if it is large in `record.rs`,
//! `command.rs` and `apply.rs`. Other crates import them from [`record`](super::record) and [`command`](super::command).

pub(crate) mod blob;
pub(crate) mod ca;
pub mod census;
pub(crate) mod check;
pub(crate) mod drive_class;
pub mod group_counts;
pub(crate) mod incarnation;
pub mod index;
pub(crate) mod member;
pub mod outage;
pub(crate) mod reclaim;
pub mod recount;
pub(crate) mod recovery;
pub(crate) mod secrets;
pub(crate) mod settings;
pub mod topology;
