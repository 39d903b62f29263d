//! A bucket's *history*, which provides point-in-time recovery: the bucket can be read as it was at any second of a
//! recent period, the *window*. The bucket's state at the start of one second is a *view*. A *rewind* makes the
//! bucket's keys equal to a view.
//!
//! The history is an undo log. An *undo record* (an `h/` row) holds the state that one key had just before it changed:
//! the key's object, or a delete marker if the key had no object. Apply writes an undo record before the first change
//! of a key in each second. A key's state at the start of a second is therefore its first undo record from that second
//! on. If there is no such record, the key has not changed since, and the view shows its present state. This lookup
//! takes one seek, however often the key has changed.
//!
//! An undo record does not list the object's blobs. The blobs stay with their version while that version exists. When
//! the version is replaced or deleted, they become *retained blobs* (`x/` rows), where scrub, repair and key rotation
//! still find them. A rewind makes the restored version an additional owner of these blobs.
//!
//! Seconds are measured by the history's own clock, which follows the times of the Raft log's entries but never goes
//! back. A second is *sealed* once this clock has reached it. The view of a sealed second is the state after one
//! particular entry, and later writes do not change it.

pub(crate) mod apply;
pub mod changes;
pub(crate) mod command;
pub mod difference;
pub(crate) mod record;
pub mod rewind;
mod span;
pub mod view;
