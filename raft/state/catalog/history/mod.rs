//! The history of a bucket, from which it can be read as it was at any second of its window.
//!
//! The history is an undo log. Before the first change of a key in a second, apply writes a *undo record* of the key's current
//! object (an `h/` row). So a key's state at the start of a second is its first undo record from that second on, or else its
//! present state. That takes one seek, however often the key has changed.
//!
//! An undo record has no blobs. They stay with their version while it exists, and then move to `x/` rows, where scrub, repair and
//! key rotation find them. A rewind makes the restored version a further owner of those blobs.
//!
//! The seconds are those of the history's own clock, which follows the times of the log's entries but never goes back. A second
//! is *sealed* once that clock has reached it: its view is then the state after one entry, and no later entry changes it.

pub(crate) mod apply;
pub mod changes;
pub(crate) mod command;
pub mod difference;
pub(crate) mod record;
pub mod rewind;
mod span;
pub mod view;
