//! A file descriptor that is shared by a file and its operations in flight, and closed on a thread of its drive.

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use io_uring::types;

use crate::io::host::isolation::Workers;

/// An open file's descriptor. Closing the last descriptor of a removed file frees its space, which takes time, so it
/// happens on another thread.
pub struct Descriptor {
    fd: Option<OwnedFd>,
    /// The threads of the file's drive.
    pub workers: Arc<Workers>,
}

impl Descriptor {
    /// Takes ownership of a descriptor.
    pub fn new(fd: OwnedFd, workers: Arc<Workers>) -> Descriptor {
        Descriptor { fd: Some(fd), workers }
    }

    /// Returns the underlying descriptor.
    pub fn get(&self) -> &OwnedFd {
        self.fd.as_ref().unwrap_or_else(|| unreachable!("the descriptor is taken only on drop"))
    }

    /// Returns the descriptor as io_uring submissions need it.
    pub fn raw(&self) -> types::Fd {
        types::Fd(self.get().as_raw_fd())
    }
}

impl Drop for Descriptor {
    fn drop(&mut self) {
        // The same threads open files, so descriptors cannot pile up while they are stuck.
        self.workers.reads.drop_in_background(self.fd.take());
    }
}
