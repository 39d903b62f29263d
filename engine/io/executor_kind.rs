//! The choice of the executor that runs the tasks of this process.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_GLOMMIO_SELECTED: AtomicBool = AtomicBool::new(false);

/// An executor that can run a core's tasks. The simulator ignores the choice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExecutorKind {
    /// Hamster's own executor, on io_uring or epoll.
    Native,
    /// glommio, which needs io_uring.
    Glommio,
}

impl ExecutorKind {
    /// Makes the cores that start from now on use this executor.
    pub fn select(self) {
        IS_GLOMMIO_SELECTED.store(self == ExecutorKind::Glommio, Ordering::Relaxed);
    }

    /// Returns the executor that new cores use. In this crate's unit tests, `HAMSTER_TEST_IO=glommio` selects glommio.
    pub fn selected() -> ExecutorKind {
        #[cfg(test)]
        if std::env::var("HAMSTER_TEST_IO").is_ok_and(|mode| mode == "glommio") {
            return ExecutorKind::Glommio;
        }
        if IS_GLOMMIO_SELECTED.load(Ordering::Relaxed) {
            ExecutorKind::Glommio
        } else {
            ExecutorKind::Native
        }
    }

    /// Returns the locked memory that the rings of one core take, in bytes and rounded up. Newer kernels count the rings'
    /// queues as well. glommio adds three rings, and registers a buffer with each.
    pub const fn locked_bytes_per_core(self) -> u64 {
        match self {
            ExecutorKind::Native => 128 << 10,
            ExecutorKind::Glommio => 512 << 10,
        }
    }
}
