//! The size and the free space of a file system, for code that runs outside the cores.

use std::io;
use std::path::Path;

use engine::drives::reserve_for;

/// The space of a file system.
#[derive(Clone, Copy)]
pub struct Space {
    /// The bytes available to an unprivileged writer.
    pub free_bytes: u64,
    /// The free bytes that are reserved for deletes and metadata. New objects may not use them.
    pub reserve_bytes: u64,
}

impl Space {
    /// Measures the file system of `path`. Blocks for as long as the file system hangs.
    pub fn of(path: &Path) -> io::Result<Space> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(Space {
            free_bytes: stat.f_bavail * stat.f_frsize,
            reserve_bytes: reserve_for(stat.f_blocks * stat.f_frsize),
        })
    }
}
