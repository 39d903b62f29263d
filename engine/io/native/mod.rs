//! The I/O backend for Linux, with one executor per core. The executor is glommio if glommio can start, and otherwise
//! our own.
//!
//! Each module imports only modules listed before it:
//! - [`timer`]: the timer queue; [`batching`]: event batching on a busy core.
//! - [`readiness`]: the state of a socket; [`ring`]: io_uring operations in flight; [`epoll`]: the fallback for the
//!   ring.
//! - [`driver`]: selects the ring or epoll; [`executor`]: a core's state, and our own event loop.
//! - [`glommio_set_up`]: creates glommio's executors; [`mod@glommio`]: the same core with glommio as its executor.
//! - [`tasks`]: starts cores and tasks on either executor.
//! - [`write_path`]: which files may be written through the ring; [`operation`]: a read, write or sync.
//! - [`mod@file`]: files with direct I/O.
//! - [`net`]: TCP sockets; [`mod@sleep`]: the sleep future.

#![allow(unsafe_code, clippy::disallowed_methods)]

mod batching;
mod driver;
mod epoll;
mod executor;
mod file;
mod glommio;
mod glommio_set_up;
mod net;
mod operation;
mod readiness;
mod ring;
mod sleep;
mod tasks;
mod timer;
mod write_path;

pub use executor::{bulk_turn, yield_if_needed};
pub use file::File;
pub use net::{Accepted, Listener, Stream};
pub use sleep::{Sleep, sleep};
pub use tasks::{JoinHandle, block_on, run_executors, spawn, spawn_urgent};

pub use super::host::stream::Parked;
pub use super::host::*;
