//! Hamster's storage engine (the shard store): executors and I/O, buffers, segments, erasure coding, placement.
//!
//! This crate knows nothing of HTTP, S3 or Raft. Everything that touches time, randomness, disk, network or tasks goes
//! through [`io`], so that the same code runs on io_uring and in the simulator.

/// Records that a state was reached (if `$when` holds), so that the simulator can report states that no seed covers. In
/// other builds it is a no-op, and `$when` is not evaluated. `tests/sim/reach.rs` lists the names.
#[macro_export]
macro_rules! reach {
    ($name:literal) => {
        $crate::reach!($name, true)
    };
    ($name:literal, $when:expr) => {{
        #[cfg(sim)]
        if $when {
            $crate::io::sim::control::reach($name);
        }
    }};
}

pub mod backoff;
pub mod blob;
pub mod breaker;
pub mod budget;
pub mod buf;
pub mod crypto;
pub mod drives;
pub mod erasure;
pub mod error;
pub mod format;
pub mod frame;
pub mod hash;
pub mod ids;
pub mod io;
pub mod limits;
pub mod lru;
pub mod placement;
pub mod rate;
pub mod segment;
pub mod shard;
pub mod transport;

pub use error::{Corrupt, Error, Result};
pub use ids::FixedState;
