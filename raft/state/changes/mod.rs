//! The change log, and the consumers that feed notifications and replication from it.
//!
//! A bucket's *change log* is the ordered list of its *events*, each of which describes one change of a version. A log
//! has two kinds of readers:
//! - A *consumer* delivers events to a *target*, as notifications or as replicas. Its progress is stored in the
//!   metadata. One node at a time *claims* the consumer and does its work.
//! - A *watcher*, such as a client of ListenBucketNotification, has no stored progress. While the watchers' lease
//!   lasts, every change of the bucket is logged.
//!
//! For a bucket that has a consumer or a watcher, apply appends an event in the same batch as each change of a version
//! (a transactional outbox). The log therefore has no missing or spurious events, and its order is the commit order.
//! Other buckets have no log.
//!
//! Invariants:
//! - A log's events have the consecutive sequence numbers from `trimmed + 1` to `last`. A bucket's numbers never
//!   repeat, not even after its log or the bucket was deleted. Only a recovery of the cluster repeats them, and a
//!   recovery raises the epoch.
//! - Apply chooses an event's recipients by the rules that are in force at the change's position in the Raft log.
//! - An event is trimmed only when every consumer has passed it, or when the log exceeds its limit. Writes never wait
//!   for a consumer.
//! - A consumer of notifications outlives its rule and its bucket until it has delivered its events.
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
