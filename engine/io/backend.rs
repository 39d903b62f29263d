//! The choice of the executor and the kernel interface on which the cores of this process run.
//!
//! A process prefers glommio. If its cores cannot start on one backend, it falls back to the next, and records the
//! reason as a [`Fallback`]. All cores of a process use the same backend. The simulator ignores the choice.

use std::sync::OnceLock;

use super::Fallback;

/// The backend that the operator has required, if any.
static REQUIRED: OnceLock<Backend> = OnceLock::new();

/// An executor together with its source of I/O events, in order of preference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    /// glommio runs the tasks, and the core's own io_uring does the I/O.
    Glommio,
    /// Hamster's own executor on io_uring.
    IoUring,
    /// Hamster's own executor on epoll, with a thread pool for files.
    Epoll,
}

impl Backend {
    /// The locked memory that one core's rings need, in bytes and rounded up. Our ring takes 68 KiB, and glommio's
    /// three rings take 8 KiB each. The kernel counts this memory against the user's limit, together with the rings of
    /// other processes.
    pub const LOCKED_BYTES_PER_CORE: u64 = 128 << 10;
    /// The lowest limit on locked memory with which glommio starts, in bytes. This applies even to root.
    pub const GLOMMIO_LOCKED_BYTES_MIN: u64 = 512 << 10;
    /// The descriptors that glommio keeps open for each core: three rings and an eventfd.
    pub const GLOMMIO_FILES_PER_CORE: u64 = 4;

    /// Makes this the only backend of the process, so that cores fail to start instead of falling back. Only the first
    /// call has an effect.
    pub fn require(self) {
        REQUIRED.get_or_init(|| self);
    }

    /// Returns the backend on which new cores start. In this crate's unit tests, `HAMSTER_TEST_IO=uring` selects
    /// [`Backend::IoUring`].
    pub fn current() -> Backend {
        if let Some(required) = REQUIRED.get() {
            return *required;
        }
        if Fallback::Epoll.is_enabled() {
            return Backend::Epoll;
        }

        let is_test_of_own_executor =
            cfg!(test) && std::env::var("HAMSTER_TEST_IO").is_ok_and(|mode| mode == "uring");
        if Fallback::OwnExecutor.is_enabled() || is_test_of_own_executor {
            Backend::IoUring
        } else {
            Backend::Glommio
        }
    }

    /// Whether the operator has required a backend, so that the process must not fall back.
    pub fn is_required() -> bool {
        REQUIRED.get().is_some()
    }
}
