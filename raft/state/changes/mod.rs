//! The change log, and the consumers that feed notifications and replication from it.
//!
//! For a bucket that has a consumer or a watcher, apply appends an event in the same batch as each change of a version (a
//! transactional outbox). So no event is lost or invented, and their order is the commit order. Other buckets have no log.
//!
//! Invariants:
//! - A log's events have the consecutive sequence numbers from `trimmed + 1` to `last`. A bucket's numbers never repeat, not
//!   even after its log or the bucket was deleted. Only a recovery repeats them, and it raises the epoch.
//! - Apply chooses an event's recipients by the rules at the change's place in the Raft log.
//! - An event is trimmed only when every consumer has passed it, or when the log exceeds its limit. Writes never wait.
//! - A consumer outlives its rule and its bucket until it has delivered its events.
//! - Only the holder of a consumer's latest claim can save its progress.

pub(crate) mod command;
pub(crate) mod consumer;
pub(crate) mod event;
pub(crate) mod log;
pub(crate) mod progress;
pub mod read;
pub(crate) mod rules;
pub(crate) mod subscribe;
pub(crate) mod target;
