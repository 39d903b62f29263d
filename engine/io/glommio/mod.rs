//! The I/O backend on glommio 0.9.0, with a workaround for each of that version's bugs.
//!
//! - The first file that an executor opens on a device decides whether the executor polls for completions there, and if
//!   that file is empty, every later read fails. So the first file is never empty ([`mod@file`]).
//! - A core can park while it has runnable work. So its preempt timer is slow, and the watchdog wakes it every few
//!   milliseconds ([`executor`]).
//! - Unaligned reads across the end of a file return uninitialised bytes. So reads are aligned.
//! - A stopping executor drops its tasks, and memory that the kernel still uses, in the wrong order. So its tasks are
//!   cancelled and its file operations awaited first ([`executor`]).
//!
//! Limitations: glommio has its own buffers, so every file read and write copies its bytes; a busy core does not
//! batch I/O events; and the drives share the rings, so one that hangs can hold up the others.

#![allow(clippy::disallowed_methods)]

mod executor;
mod file;
mod net;

// This backend has a single queue of tasks.
pub use executor::spawn as spawn_urgent;
pub use executor::{JoinHandle, Sleep, block_on, run_executors, sleep, spawn, yield_if_needed};
pub use file::File;
pub use net::{Accepted, Listener, Stream};

pub use super::host::stream::Parked;
pub use super::host::*;
