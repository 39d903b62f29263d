//! The seam over Linux: one executor per core on one io_uring, or on epoll and a thread pool where io_uring is unavailable.
//!
//! Each module imports only modules listed before it:
//! - [`timer`]: tasks that wait for a time; [`load`]: how a busy core waits; [`descriptor`]: the descriptor of a file.
//! - [`readiness`]: the state of a socket; [`ring`]: operations in flight in the kernel; [`epoll`]: its substitute.
//! - [`driver`]: one of the two; [`executor`]: tasks, rounds.
//! - [`mod@file`], [`net`], [`mod@sleep`]: files with direct I/O, sockets with readiness polls, waiting for a time.

#![allow(unsafe_code, clippy::disallowed_methods)]

mod descriptor;
mod driver;
mod epoll;
mod executor;
mod file;
mod load;
mod net;
mod readiness;
mod ring;
mod sleep;
mod timer;

pub use executor::{JoinHandle, block_on, run_executors, spawn, yield_if_needed};
pub use file::File;
pub use net::{Accepted, Listener, Stream};
pub use sleep::{Sleep, sleep};

pub use super::host::stream::Parked;
pub use super::host::*;
