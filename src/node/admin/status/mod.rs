//! Collects the status report. Its types are in [`crate::health::report`].

mod classes;
mod collect;
mod cores;
pub(super) mod load_samples;
mod space;
pub(super) mod tolerance;
pub(super) mod traffic;

pub(super) use collect::{get, local, with_current_counts, with_peers};
