//! The I/O backend on glommio, which runs the tasks, timers and sockets. Files use the threads of
//! their drives ([`mod@file`]).
//!
//! The [`executor`] module works around four bugs of glommio:
//! - A core can park while it has runnable work. The preempt timer is therefore slow, and the
//!   watchdog wakes each core every few milliseconds.
//! - A stopping executor drops its tasks in the wrong order, so they are cancelled first.
//! - A timer leaks one registration at each poll, so it is reset first.
//! - A waker that another thread drops can use a freed task, so futures get a proxy ([`waker`]).
//!
//! Limitations: tasks have no priorities, and a busy core does not batch I/O events.

#![allow(clippy::disallowed_methods)]

mod executor;
mod file;
mod net;
mod waker;

// This backend has a single queue of tasks.
pub use executor::spawn as spawn_urgent;
pub use executor::{
    JoinHandle, Sleep, block_on, run_executors, sleep, spawn, yield_if_needed,
    yield_if_needed as bulk_turn,
};
pub use file::File;
pub use net::{Accepted, Listener, Stream};

pub use super::host::stream::Parked;
pub use super::host::*;
