//! The configuration of a store.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::drives::{Disk, OpenFiles};
use crate::limits;

/// The sizes of a store's files. They come from [`crate::limits`], unless a test overrides them.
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

/// The configuration of a [`Store`](super::Store).
#[derive(Debug, Clone)]
pub struct Config {
    /// The drive's directory, which contains the store's own directory.
    pub drive_dir: PathBuf,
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
    /// The number of free log segments to keep for reuse.
    pub free_log_segments: usize,
    /// The *reserve*: the file system space that new data must leave free, in bytes. `None` selects the disk's own
    /// reserve. New log segments must leave only half of the reserve free.
    pub reserve_bytes: Option<u64>,
    /// Whether freed space is reclaimed in the background (tests reclaim explicitly).
    pub background: bool,
    /// Whether the store may write summaries of its log segments. It always reads them.
    pub allows_summaries: Arc<AtomicBool>,
}

impl Config {
    /// Creates the default configuration ([`crate::limits`]) for `core` in the `data` directory of `disk`.
    pub fn new(disk: &Arc<Disk>, core: usize) -> Config {
        Config {
            drive_dir: disk.path().to_owned(),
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
    pub(super) fn reserve(&self) -> u64 {
        self.reserve_bytes
            .unwrap_or_else(|| self.disk.reserve_bytes())
    }
}
