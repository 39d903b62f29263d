//! The leader's jobs for point-in-time recovery. [`expiry`] deletes the rows that have left a bucket's window, and
//! [`rewind`] carries out rewinds.

mod copy;
pub(crate) mod expiry;
mod restore;
pub(crate) mod rewind;
