//! Blobs, and the drives that hold their shards.

pub(crate) mod apply;
pub(crate) mod command;
pub(crate) mod record;
