//! The description of a backup (`s/backup` row). Only the rows of a backup file include it.

use crate::state::record::Record;

/// The origin of a backup.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct BackupRecord {
    /// The cluster's id, 16 bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub cluster: Vec<u8>,
    /// The cluster's name.
    #[prost(string, tag = "2")]
    pub cluster_name: String,
    /// When the backup was taken, milliseconds since 1970.
    #[prost(uint64, tag = "3")]
    pub taken_ms: u64,
}

impl Record for BackupRecord {
    const NAME: &'static str = "backup record";
}
