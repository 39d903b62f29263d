//! One core's on-disk shard store: segment files, and an in-memory index of their contents.
//!
//! A blob is the bytes of one PUT or one part. Small shards, deletes and publish records are appended to *log
//! segments* by group commit. Large shards are written to *extents*, contiguous ranges of *extent segments*; a
//! *publish record* in the log then assigns each extent to its blob.
//!
//! Guarantees: once [`Store::append_blob`], [`Store::publish`] or [`Store::delete`] has succeeded, its effect is
//! durable. After a crash the index holds every acknowledged record, and each other record wholly or not at all. Damage
//! is reported and left for repair, never silently dropped, and a bad page costs only the records that lie in it.
//! A full disk refuses new data but still accepts deletes.
//!
//! A core's directory holds these files, each named by a segment id that this core never reuses: `log-ID.seg` (a log
//! segment; ids give their order), `extent-ID.seg`, `free-ID.seg` (an emptied log segment, kept for reuse) and
//! `new-ID.seg` (being filled; removed at start). `summary-FIRST-LAST.sum` has copies of the footers of those logs.
//!
//! Files grow with use: each new log segment, and each step of an extent segment, is about as large as all earlier ones together,
//! up to a limit.
//!
//! Out of scope: the block format ([`crate::frame`]), which core owns a key ([`crate::placement`]), and which blobs are
//! still referenced (the metadata decides, through [`Store::delete`] and orphan garbage collection).

mod batch;
mod compact;
mod config;
mod damaged;
mod extent;
mod extent_files;
mod file_cache;
mod identity;
mod index;
mod load;
mod location;
mod log;
mod log_usage;
mod names;
mod open;
mod parts;
mod prepare;
mod queue;
mod read_back;
mod read_range;
mod reclaim;
mod recovery;
mod shared;
mod state;
mod stats;
mod store;
mod summary;
mod syncs;
mod trial;
mod vanished;

pub use config::{Config, Sizes};
pub use extent::Reservation;
pub use file_cache::Files;
pub use index::{Index, IndexSlot, Key};
pub use location::Location;
pub use names::{core_dir, segment_path};
#[cfg(fuzzing)]
pub use recovery::{BatchAction, ParsedBatch, decide, later_batch, read_batch};
pub use recovery::{Damage, Report};
pub use stats::Stats;
pub use store::{PublishItem, Store};

pub use crate::format::Class;

#[cfg(test)]
mod tests;
