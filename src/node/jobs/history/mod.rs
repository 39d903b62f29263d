//! The leader's jobs for the histories of buckets: one deletes what has left its window, and one carries out rewinds.

mod copy;
pub(crate) mod expiry;
mod restore;
pub(crate) mod rewind;
