//! The I/O interface: tasks, time, randomness, files, sockets and mailboxes. One backend implements it, selected at
//! build time: `native`, or `sim` (the deterministic simulator).
//!
//! No code outside this directory refers to the executor library, and the simulator can implement every signature here.
//!
//! Invariants:
//! - A task stays on the core that spawned it.
//! - A detached task runs to completion.
//! - File positions and lengths are multiples of [`ALIGNMENT`].
//!
//! Out of scope: the contents of files ([`crate::segment`]), and the assignment of work to cores.

mod backend;
pub mod copy_on_write;
mod fallback;
#[cfg(not(sim))]
mod host;
mod mailbox;
#[cfg(not(sim))]
mod native;
mod pacer;
#[cfg(sim)]
pub mod sim;
mod sync;
mod time;
mod wait_queue;

pub use backend::Backend;
pub use fallback::Fallback;
pub use futures_lite::future::yield_now;
#[cfg(not(sim))]
pub use host::thread_pool::ThreadPool;
#[cfg(fuzzing)]
pub use host::tls;
pub use machine::{
    Accepted, Executors, File, Isolation, JoinHandle, Listener, Parked, RequestInFlight, Sleep,
    Spool, Stream, begin_request, block_on, bulk_turn, busy_share, close_sockets, create_dir_all,
    end_process, file_exists, file_identity, fill_random, free_bytes, is_core_blocked, isolate,
    list_inodes, list_or_create_dir, log_line, measure_file_system, now, preemption_point,
    read_dir, read_small_file, recent_time, remove_file, rename, requests_in_flight, resolve,
    run_executors, sleep, spawn, spawn_thread, spawn_urgent, spawn_worker, sync_dir, unix_ms,
    write_path_of, yield_if_needed,
};
pub use mailbox::{Receiver, SendError, Sender, mailbox, mailboxes};
#[cfg(not(sim))]
use native as machine;
pub use pacer::{Pacer, Writer, Writers};
#[cfg(sim)]
use sim as machine;
pub use sync::{Canceled, Event, OneshotReceiver, OneshotSender, Permit, Semaphore, oneshot};
pub use time::{Elapsed, Instant, timeout};
pub use wait_queue::WaitQueue;

/// The alignment of direct I/O, in bytes. It applies to the position, the length and the memory of every file access.
pub const ALIGNMENT: usize = 4096;

/// The result of measuring a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileSystemSize {
    /// The file system's size, in bytes.
    pub total_bytes: u64,
    /// The bytes available to an unprivileged writer.
    pub free_bytes: u64,
    /// The file system's device number.
    pub device: u64,
}

/// How the space of a file's unused ranges can be reused or freed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpaceReuse {
    /// The ranges can be overwritten without taking new space, or freed by punching holes.
    Any,
    /// The ranges are all allocated, and can be overwritten without taking new space. Punching a hole would waste the
    /// range's space, because btrfs frees the blocks of one allocation only all together.
    OverwriteOnly,
    /// Overwriting the ranges may take new space without freeing any. This applies to a file on btrfs that has
    /// copy-on-write or holes.
    PunchOnly,
}

/// How the writes and syncs of a file reach the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WritePath {
    /// Through the ring of the core that issues them.
    Ring,
    /// On the threads of the file's drive.
    Threads,
}

/// Rounds `bytes` up to the next multiple of [`ALIGNMENT`].
pub const fn align_up(bytes: u64) -> u64 {
    bytes.next_multiple_of(ALIGNMENT as u64)
}

/// Rounds `bytes` down to a multiple of [`ALIGNMENT`].
pub const fn align_down(bytes: u64) -> u64 {
    bytes & !(ALIGNMENT as u64 - 1)
}

/// Returns a random 128-bit number.
pub fn random_u128() -> u128 {
    let mut bytes = [0; 16];
    fill_random(&mut bytes);
    u128::from_le_bytes(bytes)
}

/// Returns a random 64-bit number.
pub fn random_u64() -> u64 {
    let mut bytes = [0; 8];
    fill_random(&mut bytes);
    u64::from_le_bytes(bytes)
}

#[cfg(test)]
mod tests;
