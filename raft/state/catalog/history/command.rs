//! The commands that configure, seal and trim a bucket's history, and that record and carry out a rewind.

use crate::state::generation::{HISTORY_GENERATION, REWIND_GENERATION};
use crate::state::record::{Bytes16, DroppedSpan, RewindRecord, RewindState};

/// Changes the given settings of a bucket's history.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeHistory {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The length of the window, seconds; 0 discards the history, unless a rewind is running.
    #[prost(uint64, optional, tag = "2")]
    pub window_s: Option<u64>,
    /// See [`HistoryRecord::limit_bytes`](crate::state::record::HistoryRecord::limit_bytes).
    #[prost(uint64, optional, tag = "3")]
    pub limit_bytes: Option<u64>,
    /// Whether an operator on a node has confirmed the change. Confirmation is required to shorten the window and,
    /// since generation 10, to raise the limit.
    #[prost(bool, tag = "4")]
    pub is_confirmed: bool,
}

impl ChangeHistory {
    pub(crate) fn describe(&self) -> Option<String> {
        Some(format!("change the history of the bucket {}", self.bucket))
    }
}

/// Advances the clock of a bucket's history, so that the views up to now can be read.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SealHistory {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
}

/// Advances the start of a bucket's window, and deletes any of the listed rows that lie before the new start.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ExpireHistory {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The proposer's time, milliseconds since 1970. Apply uses this time, or the time that a quorum of clocks has
    /// passed if that is earlier.
    #[prost(uint64, tag = "2")]
    pub seen_ms: u64,
    /// Keys of the bucket's `h/` and `x/` rows.
    #[prost(bytes = "vec", repeated, tag = "3")]
    pub rows: Vec<Vec<u8>>,
}

/// Erases rows of a key's history, whatever their age. The key's undo records must be purged before its retained blobs.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct PurgeHistory {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// Keys of the bucket's `h/` and `x/` rows.
    #[prost(bytes = "vec", repeated, tag = "2")]
    pub rows: Vec<Vec<u8>>,
}

impl PurgeHistory {
    pub(crate) fn describe(&self) -> Option<String> {
        Some(format!("purge history of the bucket {}", self.bucket))
    }
}

/// Drops the views of a span of time, and deletes any of the listed rows that no other view needs. A key's undo records
/// must be listed in order, and before its retained blobs.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct DropHistory {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The span, which must be sealed.
    #[prost(message, required, tag = "2")]
    pub span: DroppedSpan,
    /// Keys of the bucket's `h/` and `x/` rows.
    #[prost(bytes = "vec", repeated, tag = "3")]
    pub rows: Vec<Vec<u8>>,
}

impl DropHistory {
    pub(crate) fn describe(&self) -> Option<String> {
        Some(format!("drop history of the bucket {}", self.bucket))
    }
}

/// Makes some keys equal to the view of the running rewind, without moving any bytes.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RewindKeys {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The id of the rewind.
    #[prost(message, required, tag = "2")]
    pub rewind_id: Bytes16,
    /// The keys: at most [`REWIND_BATCH_KEYS`](crate::limits::REWIND_BATCH_KEYS).
    #[prost(message, repeated, tag = "3")]
    pub keys: Vec<KeyToRewind>,
}

/// A key in [`RewindKeys`].
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct KeyToRewind {
    /// The key.
    #[prost(string, tag = "1")]
    pub key: String,
    /// The id for the key's new version or delete marker.
    #[prost(message, required, tag = "2")]
    pub version_id: Bytes16,
}

/// Starts a rewind if none is running, or updates the running rewind with the same id. The command can also release the
/// views that a rewind still holds after it has ended.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SaveRewind {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The rewind.
    #[prost(message, required, tag = "2")]
    pub rewind: RewindRecord,
    /// Whether this command starts the rewind.
    #[prost(bool, tag = "3")]
    pub is_new: bool,
    /// Whether an operator on a node releases all held views. This is allowed even if the rewind has ended. Since
    /// generation 10.
    #[prost(bool, tag = "4")]
    pub gives_up: bool,
}

impl SaveRewind {
    pub(crate) fn generation(&self) -> u32 {
        let rewind = &self.rewind;
        let uses_additions = self.gives_up
            || rewind.keeps_new
            || rewind.caller.is_some()
            || rewind.state() == RewindState::Halted;
        if uses_additions {
            REWIND_GENERATION
        } else {
            HISTORY_GENERATION
        }
    }

    pub(crate) fn describe(&self) -> Option<String> {
        let action = if self.is_new {
            "rewind"
        } else if self.gives_up {
            "give up the held views of"
        } else if self.rewind.state() == RewindState::Cancelled {
            "cancel the rewind of"
        } else {
            return None;
        };
        Some(format!("{action} the bucket {}", self.bucket))
    }

    /// Whether this release knows every value in the command, and can therefore execute it.
    pub(crate) fn is_known(&self) -> bool {
        RewindState::is_valid(self.rewind.state)
    }
}
