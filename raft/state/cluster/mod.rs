//! The metadata that describes the cluster itself: its members, drives and settings, and the location of each blob.
//!
//! Each topic has its stored records, its commands and the code that applies them in one file. A large topic is split
//! into `record.rs`, `command.rs` and `apply.rs`. Other crates import the types from [`record`](super::record) and
//! [`command`](super::command).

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
