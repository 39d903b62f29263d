//! The I/O backend for deterministic simulation. It has the same signatures as the Linux backends, and a seed
//! determines everything that happens.
//!
//! - [`world`]: the simulation state (time, nodes, scheduled events, trace hash); [`random`]: the seeded generator.
//! - [`executor`]: polls ready tasks in random order; [`clock`]: timers, clocks, randomness.
//! - [`disk`] and [`directory`]: the file system; [`mod@file`]: the file API on top of it; [`spool`]: temporary files.
//! - [`net`]: connections; [`faults`]: the injectable faults; [`control`]: the API that tests use to drive a run.
//! - [`durable`]: shows a test what is durable whenever a process deletes something.

mod clock;
pub mod control;
mod directory;
mod disk;
pub mod durable;
mod executor;
mod faults;
mod file;
mod net;
mod random;
mod spool;
mod stream;
mod world;

pub use clock::{
    Sleep, busy_share, fill_random, is_planted, now, now as recent_time, sleep, unix_ms,
};
// Tasks run in random order, so an urgent task is treated like any other.
pub use executor::spawn as spawn_urgent;
pub use executor::{
    Executors, JoinHandle, RequestInFlight, begin_request, block_on, close_sockets, end_process,
    is_core_blocked, log_line, preemption_point, requests_in_flight, run_executors, spawn,
    spawn_thread, spawn_worker, yield_if_needed, yield_if_needed as bulk_turn,
};
pub use faults::{Fault, FaultRates};
pub use file::{
    File, Isolation, create_dir_all, file_exists, file_identity, free_bytes, isolate, list_inodes,
    list_or_create_dir, measure_file_system, read_dir, read_small_file, remove_file, rename,
    sync_dir, write_path_of,
};
pub use net::{Accepted, Listener, NetworkRates, Parked, Stream, resolve};
pub use random::Random;
pub use spool::Spool;
pub use world::NodeId;
