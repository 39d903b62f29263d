//! Records the fallbacks in use: slower mechanisms that replace features that the kernel, the file system or a sandbox
//! does not provide. No fallback weakens durability.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};

/// A substitute for a feature of the kernel or the file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fallback {
    /// Hamster's own executor instead of glommio. Enable it before the first executor starts.
    OwnExecutor,
    /// epoll and a thread pool instead of io_uring. This fallback implies [`Fallback::OwnExecutor`], and is reported in
    /// its place. Enable it before the first executor starts.
    Epoll,
    /// Files go through the page cache.
    BufferedIo,
    /// Disk space is reserved by writing zeros, instead of by `fallocate`.
    NoPreallocation,
    /// Free space inside files is reused, but not returned to the file system.
    NoHolePunching,
    /// Some files on btrfs need free space to be overwritten.
    CopyOnWrite,
    /// Cores are not pinned to CPUs.
    NoPinning,
}

/// Locks the map of enabled fallbacks. Each value gives the cause and the remedy.
fn in_use() -> MutexGuard<'static, BTreeMap<Fallback, String>> {
    static IN_USE: Mutex<BTreeMap<Fallback, String>> = Mutex::new(BTreeMap::new());
    IN_USE.lock()
}

impl Fallback {
    /// Enables this fallback for the process. `advice` gives the cause and the remedy; only the first advice is kept.
    pub fn enable(self, advice: &str) {
        let mut in_use = in_use();
        in_use.entry(self).or_insert_with(|| advice.to_owned());

        if in_use.contains_key(&Fallback::Epoll) {
            in_use.remove(&Fallback::OwnExecutor);
        }
    }

    /// Whether the process uses this fallback.
    pub fn is_enabled(self) -> bool {
        in_use().contains_key(&self)
    }

    /// Returns each enabled fallback with its advice.
    pub fn all_enabled() -> BTreeMap<Fallback, String> {
        in_use().clone()
    }

    /// Describes what this fallback means for the operator.
    pub fn effect(self) -> &'static str {
        match self {
            Fallback::OwnExecutor => "the cores run Hamster's own executor instead of glommio",
            Fallback::Epoll => {
                "I/O uses epoll and threads instead of glommio and io_uring, which takes more CPU"
            }
            Fallback::BufferedIo => "files go through the page cache",
            Fallback::NoPreallocation => "disk space is reserved by writing zeros, which is slower",
            Fallback::NoHolePunching => {
                "the space of deleted objects is reused, but not all of it returns to the file system"
            }
            Fallback::CopyOnWrite => "deletes can stop if the disk fills up",
            Fallback::NoPinning => "the cores are not pinned to CPUs",
        }
    }
}
