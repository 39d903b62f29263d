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
mod damaged;
mod extent;
mod file_cache;
mod identity;
mod index;
mod log;
mod log_usage;
mod names;
mod open;
mod prepare;
mod read_back;
mod read_range;
mod recovery;
mod restart;
mod state;
mod stats;
mod store;
mod summary;
mod syncs;
mod trial;
mod vanished;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

pub use extent::Reservation;
pub use file_cache::Files;
pub use index::{Index, IndexSlot, Key};
pub use names::{core_dir, segment_path};
#[cfg(fuzzing)]
pub use recovery::{BatchAction, ParsedBatch, decide, later_batch, read_batch};
pub use recovery::{Damage, Report};
pub use stats::Stats;
pub use store::{PublishItem, Store};

use crate::drives::{Disk, OpenFiles};
pub use crate::format::Class;
use crate::limits;

/// The location of one extent of a shard (a small blob has one extent). Any core of the node may read it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Location {
    /// Class of the segment.
    pub class: Class,
    /// Id of the segment. Ids are never reused, so a file handle cached under one stays valid.
    pub segment: u32,
    /// Offset of the first block, bytes: a multiple of 4096 in an extent, of 8 in a log.
    pub offset: u64,
    /// Framed length, bytes.
    pub length: u32,
    /// Index of the extent in the shard, from 0.
    pub extent: u16,
}

/// The sizes of a store's files: from [`crate::limits`], unless a test overrides them.
#[derive(Debug, Clone, Copy)]
pub struct Sizes {
    /// Largest length of a log segment, bytes.
    pub log_segment_bytes: u64,
    /// Length at which an extent segment is full, bytes.
    pub extent_segment_bytes: u64,
    /// Freed extent space that stays allocated on disk, bytes.
    pub kept_free_extent_bytes: u64,
}

impl Default for Sizes {
    fn default() -> Sizes {
        Sizes {
            log_segment_bytes: limits::LOG_SEGMENT_BYTES,
            extent_segment_bytes: limits::EXTENT_SEGMENT_BYTES,
            kept_free_extent_bytes: limits::KEPT_FREE_EXTENT_BYTES,
        }
    }
}

/// The configuration of a [`Store`].
#[derive(Debug, Clone)]
pub struct Config {
    /// The drive's directory, which contains the store's own directory.
    pub data_dir: PathBuf,
    /// Free-space accounting for the directory's file system, shared by all cores.
    pub disk: Arc<Disk>,
    /// The drive's open segment files, shared by all cores.
    pub open_files: Arc<OpenFiles>,
    /// The store's number on its drive, which names its directory `core-NN`. Any core may own the store.
    pub core: usize,
    /// The sizes of the segment files.
    pub sizes: Sizes,
    /// Largest step in which an extent segment grows, bytes.
    pub extent_growth_bytes: u64,
    /// Freed log segments to keep.
    pub free_log_segments: usize,
    /// File system space that new data must leave free, bytes; `None` for the disk's own reserve. New log segments must leave half
    /// of it.
    pub reserve_bytes: Option<u64>,
    /// Whether freed space is reclaimed in the background (tests reclaim explicitly).
    pub background: bool,
    /// Whether the store may write summaries of its logs. It always reads them.
    pub allows_summaries: Arc<AtomicBool>,
}

impl Config {
    /// Creates the default configuration ([`crate::limits`]) for `core` in the `data` directory of `disk`.
    pub fn new(disk: &Arc<Disk>, core: usize) -> Config {
        Config {
            data_dir: disk.path().to_owned(),
            disk: disk.clone(),
            open_files: Arc::default(),
            core,
            sizes: Sizes::default(),
            extent_growth_bytes: limits::EXTENT_GROWTH_BYTES,
            free_log_segments: limits::FREE_LOG_SEGMENTS,
            reserve_bytes: None,
            background: true,
            allows_summaries: Arc::default(),
        }
    }

    /// Returns the file system space that new data must leave free, bytes.
    fn reserve(&self) -> u64 {
        self.reserve_bytes
            .unwrap_or_else(|| self.disk.reserve_bytes())
    }
}

#[cfg(test)]
mod tests;
