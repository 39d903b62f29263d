//! The part of a node's report that says how safe its metadata is.
//!
//! The report and its messages call a mirror of the metadata a "copy".

use raft::DurabilityStats;
use schemars::JsonSchema;
use serde::Serialize;

use crate::config::master_keys::format_fingerprint;

/// The state of one node's metadata: its copies on drives, and its consistency checks. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct MetadataStatus {
    /// The numbers of the drives that hold a current copy, besides the data directory.
    #[prost(uint32, repeated, tag = "1")]
    pub copies: Vec<u32>,
    /// The number of drives that should hold a copy.
    #[prost(uint32, tag = "2")]
    pub wanted_copies: u32,
    /// The number of different disks that hold the data directory and the current copies.
    #[prost(uint32, tag = "3")]
    pub disks: u32,
    /// The time since the metadata last passed a check, milliseconds; absent before the first check.
    #[prost(uint64, optional, tag = "4")]
    pub check_age_ms: Option<u64>,
    /// The inconsistency that the last check found. While it lasts, the node rejects S3 requests and deletes no shards.
    #[prost(string, optional, tag = "5")]
    pub inconsistency: Option<String>,
    /// Why the last checkpoint could not be written.
    #[prost(string, optional, tag = "6")]
    pub checkpoint_error: Option<String>,
    /// How often the running node has rebuilt its metadata store after damage.
    #[prost(uint64, tag = "7")]
    pub rebuilds: u64,
    /// The last scrub request for which the metadata has been checked.
    #[prost(uint64, tag = "8")]
    #[serde(skip)]
    pub scrub_request: u64,
    /// How often the running node has found a damaged copy on a drive, and has rewritten it.
    #[prost(uint64, tag = "9")]
    pub damaged_copies: u64,
    /// The fingerprint of the master key with which the copies are written; absent if they are not encrypted.
    #[prost(string, optional, tag = "10")]
    pub master_key: Option<String>,
    /// The number of copies that still contain files from before that master key, or earlier ciphertexts of secrets.
    /// The node renews these copies by itself.
    #[prost(uint32, tag = "11")]
    pub outdated_copies: u32,
    /// The numbers of the drives whose outdated copy cannot be renewed at present, usually because the drive is full.
    #[prost(uint32, repeated, tag = "12")]
    pub stranded_copies: Vec<u32>,
}

impl MetadataStatus {
    /// Builds the report from the current statistics of this node's metadata.
    pub fn of(stats: &DurabilityStats) -> MetadataStatus {
        let age = |checked_ms| engine::io::unix_ms().saturating_sub(checked_ms);
        MetadataStatus {
            copies: stats.copies.iter().copied().map(u32::from).collect(),
            wanted_copies: stats.wanted_copies as u32,
            disks: stats.disks as u32,
            check_age_ms: stats.checked_ms.map(age),
            inconsistency: stats.inconsistency.clone(),
            checkpoint_error: stats.checkpoint_error.clone(),
            rebuilds: stats.rebuilds,
            damaged_copies: stats.damaged_mirrors,
            master_key: stats.master_key.map(format_fingerprint),
            outdated_copies: stats.outdated_mirrors as u32,
            stranded_copies: stats
                .stranded_mirrors
                .iter()
                .copied()
                .map(u32::from)
                .collect(),
            scrub_request: stats.scrub_request,
        }
    }

    /// Whether a restore from the node's drives may need a master key other than the key with this fingerprint.
    pub fn needs_other_key_than(&self, master_key: &str) -> bool {
        let Some(key) = &self.master_key else {
            return false;
        };

        // If all drives have failed, it is unknown which key their mirrors need.
        let has_no_copy = self.copies.is_empty() && self.wanted_copies > 0;
        key != master_key || self.outdated_copies > 0 || has_no_copy
    }

    /// Returns the reason why the node cannot renew its mirrors, if there is one.
    pub fn renewal_obstacle(&self) -> Option<String> {
        if let Some(error) = &self.checkpoint_error {
            return Some(format!("it cannot write a checkpoint: {error}"));
        }
        if let Some(drive) = self.stranded_copies.first() {
            return Some(format!("its drive {drive} is full or cannot be written"));
        }
        if self.copies.is_empty() && self.wanted_copies > 0 {
            return Some("none of its drives holds a current copy".to_owned());
        }
        None
    }
}
