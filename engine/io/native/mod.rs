//! The default I/O backend: one executor per core on io_uring, or on epoll where io_uring is
//! unavailable.
//!
//! Each module imports only modules listed before it:
//! - [`timer`]: the timer queue; [`batching`]: event batching on a busy core.
//! - [`readiness`]: the state of a socket; [`ring`]: io_uring operations in flight; [`epoll`]: the fallback for the
//!   ring.
//! - [`driver`]: selects the ring or epoll; [`executor`]: tasks and the event loop.
//! - [`mod@file`]: file reads; [`net`]: TCP sockets; [`mod@sleep`]: the sleep future.

#![allow(unsafe_code, clippy::disallowed_methods)]

mod batching;
mod driver;
mod epoll;
mod executor;
mod file;
mod net;
mod readiness;
mod ring;
mod sleep;
mod timer;

pub use executor::{
    JoinHandle, block_on, bulk_turn, run_executors, spawn, spawn_urgent, yield_if_needed,
};
pub use file::File;
pub use net::{Accepted, Listener, Stream};
pub use sleep::{Sleep, sleep};

pub use super::host::stream::Parked;
pub use super::host::*;
