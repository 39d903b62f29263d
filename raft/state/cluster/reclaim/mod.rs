//! The queue of blobs whose shards are to be deleted.

pub(crate) mod apply;
pub(crate) mod command;
pub(crate) mod record;
