//! A file descriptor that is shared by a file and its operations in flight, and closed on a background thread.

use std::os::fd::{AsRawFd, OwnedFd};

use io_uring::types;

use crate::io::host::drop_in_background;

/// An open file's descriptor. Closing the last descriptor of a removed file frees its space, which takes time, so it
/// happens on another thread.
pub struct Descriptor(Option<OwnedFd>);

impl Descriptor {
    /// Takes ownership of a descriptor.
    pub fn new(fd: OwnedFd) -> Descriptor {
        Descriptor(Some(fd))
    }

    /// Returns the underlying descriptor.
    pub fn get(&self) -> &OwnedFd {
        self.0.as_ref().unwrap_or_else(|| unreachable!("the descriptor is taken only on drop"))
    }

    /// Returns the descriptor as io_uring submissions need it.
    pub fn raw(&self) -> types::Fd {
        types::Fd(self.get().as_raw_fd())
    }
}

impl Drop for Descriptor {
    fn drop(&mut self) {
        drop_in_background(self.0.take());
    }
}
