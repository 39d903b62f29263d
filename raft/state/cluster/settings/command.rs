//! The commands that change the cluster's settings and save a scrub's progress.

use crate::state::record::{ProfileRecord, ScrubRecord};

/// Changes the given fields of the [settings](crate::state::record::SettingsRecord). A value of 0 restores the default.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeSettings {
    /// The repair rate of each node, bytes per second.
    #[prost(uint64, optional, tag = "1")]
    pub repair_rate: Option<u64>,
    /// The out delay, milliseconds.
    #[prost(uint64, optional, tag = "2")]
    pub out_delay_ms: Option<u64>,
    /// The duration of a pass of the continuous scrub, milliseconds.
    #[prost(uint64, optional, tag = "3")]
    pub scrub_interval_ms: Option<u64>,
    /// The scrub rate of each node, bytes per second.
    #[prost(uint64, optional, tag = "4")]
    pub scrub_rate: Option<u64>,
    /// The profile to pin; k = 0 unpins it.
    #[prost(message, optional, tag = "5")]
    pub profile: Option<ProfileRecord>,
    /// Starts (`true`) or cancels re-encoding all blobs to the cluster's current profile.
    #[prost(bool, optional, tag = "6")]
    pub optimize: Option<bool>,
    /// Ends the re-encoding, if it is still the one to this profile.
    #[prost(message, optional, tag = "7")]
    pub end_optimize: Option<ProfileRecord>,
    /// Starts (`true`) or cancels a scrub of all drives at full rate.
    #[prost(bool, optional, tag = "8")]
    pub scrub: Option<bool>,
    /// The time between two backups, milliseconds.
    #[prost(uint64, optional, tag = "9")]
    pub backup_interval_ms: Option<u64>,
    /// Confirms the last recovery.
    #[prost(bool, tag = "10")]
    pub end_recovery: bool,
    /// Whether new buckets have ACLs enabled.
    #[prost(bool, optional, tag = "11")]
    pub acls_by_default: Option<bool>,
}

/// Saves the progress of a node's scrub.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SaveScrub {
    /// The node's number.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Its progress.
    #[prost(message, required, tag = "2")]
    pub progress: ScrubRecord,
}
