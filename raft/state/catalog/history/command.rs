//! The commands that configure, seal and trim a bucket's history, and that record a rewind.

use crate::state::record::{RewindRecord, RewindState};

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
    /// Whether the window may become shorter. No S3 credential can ask for that.
    #[prost(bool, tag = "4")]
    pub may_shorten: bool,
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

/// Moves the start of a bucket's window, and deletes those of the given rows that lie before it.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ExpireHistory {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The proposer's time, milliseconds since 1970. It counts only as far as a quorum of clocks has passed it.
    #[prost(uint64, tag = "2")]
    pub seen_ms: u64,
    /// Keys of the bucket's `h/` and `x/` rows.
    #[prost(bytes = "vec", repeated, tag = "3")]
    pub rows: Vec<Vec<u8>>,
}

/// Erases rows of a key's history, whatever their age. Its snapshots must be purged before its blobs.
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

/// Starts a rewind if none is running, or updates the running one that has the same id.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SaveRewind {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The rewind.
    #[prost(message, required, tag = "2")]
    pub rewind: RewindRecord,
    /// Whether it starts with this command.
    #[prost(bool, tag = "3")]
    pub is_new: bool,
}

impl SaveRewind {
    pub(crate) fn describe(&self) -> Option<String> {
        self.is_new
            .then(|| format!("rewind the bucket {}", self.bucket))
    }

    pub(crate) fn is_known(&self) -> bool {
        RewindState::is_valid(self.rewind.state)
    }
}
