//! The commands that manage buckets, copy objects, or follow their changes.

pub(super) mod bucket;
mod changes;
pub(super) mod history;
pub(super) mod import;
pub(super) mod replication;
pub(super) mod rewind;
pub(super) mod target;
pub(super) mod watch;
