//! Code shared by the io_uring and glommio backends: threads, clocks, directories, and TLS over a socket.
//!
//! - [`cores`]: one thread per core; [`watchdog`]: aborts the process when a core is stuck.
//! - [`blocking`](mod@blocking): thread pools; [`directory`]: directory operations; [`spool`]: temporary files.
//! - [`stream`]: a connection over a backend's socket; [`tls`]: TLS between nodes; [`resolver`]: DNS lookups.
//! - [`load`]: counts requests in flight; [`os`]: time, randomness and threads.

#![allow(clippy::disallowed_methods)]

mod blocking;
pub mod cores;
mod directory;
mod load;
mod os;
mod resolver;
mod spool;
pub mod stream;
mod tls;
pub mod watchdog;

pub use blocking::*;
pub use cores::Executors;
pub use directory::{
    create_dir_all, file_exists, file_identity, free_bytes, read_dir, read_small_file, remove_file, rename,
    sync_dir,
};
pub use load::{RequestInFlight, begin_request, requests_in_flight};
pub use os::{
    busy_share, end_process, fill_random, log_line, now, preemption_point, spawn_thread, spawn_worker,
    unix_ms,
};
pub use resolver::resolve;
pub use spool::Spool;
