//! The commands that change the cluster's settings and save a scrub's progress.

use crate::state::record::{Cors, ProfileRecord, ScrubRecord};

/// Changes the given fields of the [settings](crate::state::record::SettingsRecord). A value of 0 restores the default.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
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
    /// Ends the re-encoding, if its target is still this profile.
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
    /// The CORS rules of the buckets that have none of their own; without a rule, it removes them.
    #[prost(message, optional, tag = "12")]
    pub default_cors: Option<Cors>,
    /// The maximum number of events in a bucket's change log.
    #[prost(uint64, optional, tag = "13")]
    pub change_log_limit: Option<u64>,
}

impl ChangeSettings {
    pub(crate) fn describe(&self) -> Option<String> {
        // Only the job that has finished a re-encoding ends it, and it changes nothing else.
        if self.end_optimize.is_some() {
            return None;
        }
        let settings = [
            ("repair rate", self.repair_rate.is_some()),
            ("out delay", self.out_delay_ms.is_some()),
            ("scrub interval", self.scrub_interval_ms.is_some()),
            ("scrub rate", self.scrub_rate.is_some()),
            ("profile", self.profile.is_some()),
            ("optimize", self.optimize.is_some()),
            ("scrub", self.scrub.is_some()),
            ("backup interval", self.backup_interval_ms.is_some()),
            ("ACLs by default", self.acls_by_default.is_some()),
            ("default CORS rules", self.default_cors.is_some()),
            ("limit of change logs", self.change_log_limit.is_some()),
            ("confirmation of the recovery", self.end_recovery),
        ];
        let mut changed = Vec::new();
        for (name, is_changed) in settings {
            if is_changed {
                changed.push(name);
            }
        }
        Some(format!(
            "change the cluster's settings ({})",
            changed.join(", ")
        ))
    }
}

/// Saves the progress of a node's scrub.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SaveScrub {
    /// The node's number.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The scrub's progress.
    #[prost(message, required, tag = "2")]
    pub progress: ScrubRecord,
}
