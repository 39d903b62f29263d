//! The recoveries in the history of the metadata (`s/recoveries` row), since generation 8.

use crate::state::record::Record;

/// One recovery.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct RecoveryRecord {
    /// The term of the last log entry that the recovery kept.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The index of that entry.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// A random number that distinguishes this recovery from a recovery of another copy with the
    /// same last entry.
    #[prost(fixed64, tag = "3")]
    pub nonce: u64,
    /// Whether a node restored itself, so that nobody has agreed to the loss of later entries.
    #[prost(bool, tag = "4")]
    pub is_automatic: bool,
}

/// The latest recoveries, whether they were confirmed or not.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RecoveriesRecord {
    /// At most [`RecoveriesRecord::LENGTH_MAX`], oldest first.
    #[prost(message, repeated, tag = "1")]
    pub recoveries: Vec<RecoveryRecord>,
}

impl RecoveriesRecord {
    /// The number of recoveries that are remembered.
    pub const LENGTH_MAX: usize = 64;
}

impl Record for RecoveriesRecord {
    const NAME: &'static str = "record of recoveries";
}
