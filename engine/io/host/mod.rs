//! The parts of the native backend that need no particular executor: threads, clocks, directories, and TLS over a
//! socket.
//!
//! - [`cores`]: one thread per core; [`watchdog`]: aborts the process when a core is stuck.
//! - [`thread_pool`]: threads for blocking calls; [`isolation`]: a set of them for each drive.
//! - [`descriptor`]: shared file descriptors.
//! - [`directory`]: directory operations; [`spool`]: temporary files.
//! - [`tcp`]: new sockets and their options.
//! - [`stream`]: a connection over a backend's socket; [`tls`]: TLS between nodes; [`resolver`]: DNS lookups.
//! - [`load`]: counts requests in flight; [`os`]: time, randomness and threads.

#![allow(clippy::disallowed_methods)]

pub mod cores;
pub mod descriptor;
mod directory;
pub mod isolation;
mod load;
pub mod os;
mod resolver;
pub mod retry_timer;
mod spool;
pub mod stream;
pub mod tcp;
pub mod thread_pool;
pub mod tls;
pub mod watchdog;

pub use cores::Executors;
pub use directory::{
    create_dir_all, file_exists, file_identity, free_bytes, list_inodes, list_or_create_dir,
    measure_file_system, read_dir, read_small_file, remove_file, rename, sync_dir,
};
pub use isolation::{Isolation, isolate, write_path_of};
pub use load::{RequestInFlight, begin_request, requests_in_flight};
pub use os::{
    busy_share, close_sockets, end_process, fill_random, log_line, now, preemption_point,
    recent_time, spawn_thread, spawn_worker, unix_ms,
};
pub use resolver::resolve;
pub use spool::Spool;
pub use watchdog::is_core_blocked;
