//! A *store*: one directory of segment files on a drive, and an in-memory index of their contents. A drive has several
//! stores, and each store is used by one core.
//!
//! A blob is the bytes of one PUT or one part. Small shards, deletes and publish records are appended to *log
//! segments* by group commit. Large shards are written to *extents*, contiguous ranges of *extent segments*; a
//! *publish record* in the log then assigns each extent to its blob.
//!
//! # Guarantees
//!
//! - Once [`Store::append_blob`], [`Store::publish`] or [`Store::delete`] has succeeded, its effect is durable.
//! - After a crash, the index holds every acknowledged record. It holds each other record wholly or not at all.
//! - Damage is reported and left for repair, never silently dropped. A bad page loses only the records that lie in it.
//! - A full disk rejects new data, but still accepts deletes.
//!
//! # Files
//!
//! The files in a store's directory are named by segment ids, which the store never reuses.
//!
//! | file                     | contents                                                              |
//! |--------------------------|-----------------------------------------------------------------------|
//! | `log-ID.seg`             | a log segment; the ids give the order of the log                      |
//! | `extent-ID.seg`          | an extent segment                                                     |
//! | `free-ID.seg`            | an emptied log segment, kept for reuse                                |
//! | `new-ID.seg`             | a file that is being filled; startup removes it                       |
//! | `summary-FIRST-LAST.sum` | copies of the footers of the log segments from `FIRST` to `LAST`      |
//!
//! Files grow with use. Each new log segment, and each step by which an extent segment grows, is about as large as all
//! earlier ones together, up to a limit.
//!
//! # Terms
//!
//! - *The log* is the sequence of a store's log segments, and is unrelated to the Raft log. In names and in tables, "a
//!   log" is short for one log segment.
//! - A store's directory is called `core-NN`, so `core` in a name is the store's number on its drive. Any core may own
//!   the store.
//! - *Framed* bytes are a shard's blocks as they are stored, each with its checksum ([`crate::frame`]).
//! - A *batch* is the records of one group commit.
//! - The *salt* of a log segment is its id and its *reuse nonce*, a random number for each use of the file. The
//!   checksum of each record's header covers the salt.
//! - A *tombstone* is the entry in a delete record that deletes one blob.
//! - A *footer* lists the entries of a full log segment, so that startup need not scan its batches. The footer ends
//!   with a *trailer* in the last page. A log segment with a footer is *sealed*. An extent segment is called sealed if
//!   it accepts no more extents.
//! - A record is *live* while it is needed, and *dead* afterwards. A log segment is dead once compaction has left
//!   nothing live in it. It is then *retired*: its file is removed, or becomes a free file.
//! - A segment has *vanished* if its file was removed, replaced or overwritten while the store was open. A *rescue*
//!   copies the records of a vanished log segment to the end of the log (`vanished.rs`).
//! - Space is *withheld* from reuse if damage may have hidden records that refer to it.
//! - An *orphan* is a stored blob that no metadata references. An *inventory* compares a drive with the metadata, to
//!   find orphans and missing shards.
//!
//! # Structure
//!
//! [`Store`] is the interface. `parts.rs` lists the parts behind it, and `open.rs` has the table of all recovery cases.
//! The files of this module must not import each other in a cycle.
//!
//! Out of scope: the block format ([`crate::frame`]), which core owns a key ([`crate::placement`]), and which blobs are
//! still referenced (the metadata decides, through [`Store::delete`] and the deletion of orphans).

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

pub use crate::format::SegmentClass;

#[cfg(test)]
mod tests;
