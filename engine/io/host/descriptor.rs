//! A file descriptor that is shared by a file and its operations in flight, and closed on a thread of its drive.

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::{Arc, OnceLock};

use rustix::fs::{Mode, OFlags};

use super::isolation::Workers;
use crate::io::WritePath;

/// An open file's descriptor. It is closed on another thread, because closing the last descriptor of a removed file
/// frees the file's space, which takes time.
pub struct Descriptor {
    fd: Option<OwnedFd>,
    /// `Some` if `fd` is open only for reading. The cell receives a writable descriptor once the file system allows
    /// writing.
    reopened: Option<OnceLock<OwnedFd>>,
    /// The threads of the file's drive.
    pub workers: Arc<Workers>,
    /// How the file is written.
    pub write_path: WritePath,
}

impl Descriptor {
    /// Takes ownership of a descriptor.
    pub fn new(fd: OwnedFd, workers: Arc<Workers>, write_path: WritePath) -> Descriptor {
        Descriptor {
            fd: Some(fd),
            reopened: None,
            workers,
            write_path,
        }
    }

    /// Takes ownership of a descriptor that is open only for reading. Writes to the file run on threads, because they
    /// must first reopen it.
    pub fn read_only(fd: OwnedFd, workers: Arc<Workers>) -> Descriptor {
        Descriptor {
            fd: Some(fd),
            reopened: Some(OnceLock::new()),
            workers,
            write_path: WritePath::Threads,
        }
    }

    /// Returns a writable descriptor of the same file. This call may block.
    ///
    /// # Errors
    /// Fails if the file system is still read-only.
    pub fn writable(&self) -> rustix::io::Result<&OwnedFd> {
        let Some(reopened) = &self.reopened else {
            return Ok(self.get());
        };
        if let Some(fd) = reopened.get() {
            return Ok(fd);
        }

        let direct = rustix::fs::fcntl_getfl(self.get())? & OFlags::DIRECT;
        // Reopen through /proc, because the original path may refer to another file by now.
        let path = format!("/proc/self/fd/{}", self.get().as_raw_fd());
        let fd = rustix::fs::open(path, direct | OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
        Ok(reopened.get_or_init(|| fd))
    }

    /// Returns the underlying descriptor.
    pub fn get(&self) -> &OwnedFd {
        self.fd
            .as_ref()
            .expect("the descriptor is taken only on drop")
    }
}

impl Drop for Descriptor {
    fn drop(&mut self) {
        // Files are opened by the same pool of threads, so unclosed descriptors cannot pile up while the pool is stuck.
        self.workers
            .reads
            .drop_in_background((self.fd.take(), self.reopened.take()));
    }
}
