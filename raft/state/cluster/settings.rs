//! The cluster's settings (`s/settings` row), the progress of each node's scrub (`s/scrub` rows), and their commands.

use std::time::Duration;

use engine::placement::Profile;

use crate::Result;
use crate::limits::{BUCKET_LIMIT, OUT_AFTER, SCRUB_INTERVAL};
use crate::state::apply::{Change, Transaction};
use crate::state::command::{Outcome, TopologyRefusal};
use crate::state::generation::{
    AUDIT_GENERATION, BUCKET_LIMIT_GENERATION, DEFAULT_HISTORY_GENERATION, DRIVE_CLASS_GENERATION,
    MINIO_GENERATION, OLDEST_GENERATION, SIGNATURE_V2_GENERATION,
};
use crate::state::kv::Reader;
use crate::state::record::{Cors, Ownership, Record};
use crate::state::{audit, key, read};

/// An erasure-coding profile.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    prost::Message,
    serde::Serialize,
    serde::Deserialize,
    schemars::JsonSchema,
)]
pub struct ProfileRecord {
    /// Data shards.
    #[prost(uint32, tag = "1")]
    pub k: u32,
    /// Parity shards.
    #[prost(uint32, tag = "2")]
    pub m: u32,
}

impl From<Profile> for ProfileRecord {
    fn from(Profile { k, m }: Profile) -> ProfileRecord {
        ProfileRecord {
            k: k.into(),
            m: m.into(),
        }
    }
}

impl ProfileRecord {
    /// Returns the profile; `None` if it is not valid.
    pub fn profile(self) -> Option<Profile> {
        let profile = Profile {
            k: self.k.try_into().ok()?,
            m: self.m.try_into().ok()?,
        };
        profile.is_valid().then_some(profile)
    }
}

/// The settings that concern the whole cluster. A value of 0 stands for the default.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SettingsRecord {
    /// The bytes per second that each node writes for repair, drain and rebalancing. By default
    /// each node uses its own rate.
    #[prost(uint64, tag = "1")]
    pub repair_rate: u64,
    /// The stored value of [`SettingsRecord::out_delay`].
    #[prost(uint64, tag = "2")]
    pub out_delay_ms: u64,
    /// The stored value of [`SettingsRecord::scrub_interval`].
    #[prost(uint64, tag = "3")]
    pub scrub_interval_ms: u64,
    /// The stored value of [`SettingsRecord::scrub_rate`].
    #[prost(uint64, tag = "4")]
    pub scrub_bytes_per_second: u64,
    /// The profile that an operator has pinned.
    #[prost(message, optional, tag = "5")]
    pub profile: Option<ProfileRecord>,
    /// The profile to which `hamster optimize` re-encodes all blobs, until that is done.
    #[prost(message, optional, tag = "6")]
    pub optimize_to: Option<ProfileRecord>,
    /// The number of the last scrub that an operator has requested.
    #[prost(uint64, tag = "7")]
    pub scrub_request: u64,
    /// Whether that scrub was cancelled.
    #[prost(bool, tag = "8")]
    pub is_scrub_cancelled: bool,
    /// The stored value of [`SettingsRecord::generation`]. Set by apply.
    #[prost(uint32, tag = "9")]
    pub raised_generation: u32,
    /// Set from a recovery until the operator confirms the recovery. No shard is deleted in the meantime.
    #[prost(bool, tag = "10")]
    pub is_recovering: bool,
    /// The stored value of [`SettingsRecord::backup_interval`].
    #[prost(uint64, tag = "11")]
    pub backup_interval_ms: u64,
    /// The term of the last log entry that the latest recovery kept. After several recoveries without a confirmation
    /// between them, it refers to the first of those recoveries.
    #[prost(uint64, tag = "12")]
    pub recovered_term: u64,
    /// The index of that entry. A former member with a later entry has writes that the cluster has lost.
    #[prost(uint64, tag = "13")]
    pub recovered_index: u64,
    /// A new bucket has ACLs enabled unless its request says otherwise.
    #[prost(bool, tag = "14")]
    pub acls_by_default: bool,
    /// An earlier profile that is used instead of the default profile, because the default would
    /// tolerate fewer failures. Set by apply. Since generation 8.
    #[prost(message, optional, tag = "15")]
    pub kept_profile: Option<ProfileRecord>,
    /// The CORS rules of the buckets that have none of their own. Since generation 8.
    #[prost(message, optional, tag = "16")]
    pub default_cors: Option<Cors>,
    /// The stored value of [`SettingsRecord::change_log_limit`].
    #[prost(uint64, tag = "17")]
    pub change_log_events: u64,
    /// Increases with each recovery, because a recovery may lose changes that consumers have already seen. It is 0
    /// before the first recovery.
    #[prost(uint32, tag = "18")]
    pub epoch: u32,
    /// Orphaned shards are kept until this time, in milliseconds since 1970. A node that restores itself sets this
    /// field, in case its old data directory reappears with later writes.
    #[prost(uint64, tag = "19")]
    pub keeps_orphans_until_ms: u64,
    /// Requests with Signature Version 2 are refused. Since generation 9.
    #[prost(bool, tag = "20")]
    pub refuses_signature_v2: bool,
    /// S3 behaves as MinIO does where MinIO's clients depend on that. Since generation 9.
    #[prost(bool, tag = "21")]
    pub is_minio_compatible: bool,
    /// Whether blobs prefer the drives of their class. Initially on in a cluster that was founded with generation 9 or
    /// later.
    #[prost(bool, tag = "22")]
    pub uses_drive_classes: bool,
    /// The window of a new bucket's history, in seconds, unless the request specifies a window; 0 for no history. Since
    /// generation 10.
    #[prost(uint64, tag = "23")]
    pub default_history_window_s: u64,
    /// The stored value of [`SettingsRecord::bucket_limit`]. Since generation 10.
    #[prost(uint64, tag = "24")]
    pub buckets_max: u64,
    /// Set by an upgrade until the secrets that version 0.3 or 0.4 stored are converted. Since generation 10.
    #[prost(bool, tag = "26")]
    pub is_converting_secrets: bool,
    /// Increases whenever the mirrors on the drives must erase earlier contents of the metadata. Since generation 10.
    #[prost(uint64, tag = "27")]
    pub erasures: u64,
    /// The stored value of [`SettingsRecord::audit_limit`]. Since generation 10.
    #[prost(uint64, tag = "28")]
    pub audit_limit_bytes: u64,
}

impl SettingsRecord {
    /// The default of [`SettingsRecord::scrub_rate`].
    pub const SCRUB_RATE: u64 = 200 << 20;

    /// The maximum number of events in the change log of one bucket.
    pub fn change_log_limit(&self) -> u64 {
        if self.change_log_events == 0 {
            crate::limits::CHANGE_LOG_EVENTS
        } else {
            self.change_log_events
        }
    }

    /// The maximum size of the audit log, bytes.
    pub fn audit_limit(&self) -> u64 {
        if self.audit_limit_bytes == 0 {
            audit::DEFAULT_LIMIT_BYTES
        } else {
            self.audit_limit_bytes.max(audit::LIMIT_BYTES_MIN)
        }
    }

    /// The maximum number of buckets in the cluster.
    pub fn bucket_limit(&self) -> u64 {
        if self.buckets_max == 0 {
            BUCKET_LIMIT
        } else {
            self.buckets_max
        }
    }

    /// The ownership of a new bucket whose request does not specify one.
    pub fn default_ownership(&self) -> Ownership {
        if self.acls_by_default {
            Ownership::BucketOwnerPreferred
        } else {
            Ownership::BucketOwnerEnforced
        }
    }

    /// How long a node or a drive must be down before its shards are rebuilt elsewhere.
    pub fn out_delay(&self) -> Duration {
        if self.out_delay_ms == 0 {
            OUT_AFTER
        } else {
            Duration::from_millis(self.out_delay_ms)
        }
    }

    /// The time in which the continuous scrub reads every shard once.
    pub fn scrub_interval(&self) -> Duration {
        if self.scrub_interval_ms == 0 {
            SCRUB_INTERVAL
        } else {
            Duration::from_millis(self.scrub_interval_ms)
        }
    }

    /// The longest time between two checkpoints of the metadata.
    pub fn backup_interval(&self) -> Duration {
        Duration::from_millis(if self.backup_interval_ms == 0 {
            24 * 3_600_000
        } else {
            self.backup_interval_ms
        })
    }

    /// The maximum rate at which each node's scrub reads, in bytes per second.
    pub fn scrub_rate(&self) -> u64 {
        if self.scrub_bytes_per_second == 0 {
            Self::SCRUB_RATE
        } else {
            self.scrub_bytes_per_second
        }
    }
}

impl Record for SettingsRecord {
    const NAME: &'static str = "settings record";
}

/// The saved progress of one node's scrub.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ScrubRecord {
    /// Where the current pass continues on the slowest drive; empty at the start of a pass. Only the node's scrub job
    /// interprets it.
    #[prost(bytes = "vec", tag = "1")]
    pub cursor: Vec<u8>,
    /// When the current pass started, milliseconds since 1970.
    #[prost(uint64, tag = "2")]
    pub started_ms: u64,
    /// The last [`SettingsRecord::scrub_request`] for which a pass was started.
    #[prost(uint64, tag = "3")]
    pub started_request: u64,
    /// The last request that was completed or cancelled. While this is below `started_request`, the
    /// pass runs at full rate.
    #[prost(uint64, tag = "4")]
    pub finished_request: u64,
    /// The findings of the current pass so far.
    #[prost(message, required, tag = "5")]
    pub current: ScrubFindings,
    /// The findings of the last complete pass.
    #[prost(message, required, tag = "6")]
    pub last: ScrubFindings,
    /// When that pass ended, in milliseconds since 1970; 0 if no pass has been completed.
    #[prost(uint64, tag = "7")]
    pub last_finished_ms: u64,
    /// Where the pass continues on the drives that are ahead of `cursor`, by drive
    /// number. Since generation 8.
    #[prost(btree_map = "uint32, bytes", tag = "8")]
    pub drive_cursors: std::collections::BTreeMap<u32, Vec<u8>>,
}

/// The findings of one pass of a node's scrub.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ScrubFindings {
    /// Shards that were read.
    #[prost(uint64, tag = "1")]
    pub shards: u64,
    /// The total size of the intact shards, bytes.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    /// Shards that are missing or corrupt.
    #[prost(uint64, tag = "3")]
    pub damaged: u64,
    /// Shards that were not read, because their drive was missing or faulty, or did not respond.
    #[prost(uint64, tag = "4")]
    pub skipped: u64,
}

impl Record for ScrubRecord {
    const NAME: &'static str = "scrub record";
}

/// Changes the given fields of the [settings](crate::state::record::SettingsRecord). A value of 0 restores the default.
///
/// The audit log shows the command as JSON, so a field with a secret needs `#[serde(skip)]`.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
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
    /// The longest time between two checkpoints of the metadata, milliseconds.
    #[prost(uint64, optional, tag = "9")]
    pub backup_interval_ms: Option<u64>,
    /// Confirms the last recovery.
    #[prost(bool, tag = "10")]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub end_recovery: bool,
    /// Whether new buckets have ACLs enabled.
    #[prost(bool, optional, tag = "11")]
    pub acls_by_default: Option<bool>,
    /// The CORS rules of the buckets that have none of their own. An empty list removes the default rules.
    #[prost(message, optional, tag = "12")]
    pub default_cors: Option<Cors>,
    /// The maximum number of events in a bucket's change log.
    #[prost(uint64, optional, tag = "13")]
    pub change_log_limit: Option<u64>,
    /// Whether requests with Signature Version 2 are refused. Since generation 9.
    #[prost(bool, optional, tag = "14")]
    pub refuses_signature_v2: Option<bool>,
    /// Whether S3 behaves as MinIO does. Since generation 9.
    #[prost(bool, optional, tag = "15")]
    pub is_minio_compatible: Option<bool>,
    /// Whether blobs prefer the drives of their class. Since generation 9.
    #[prost(bool, optional, tag = "16")]
    pub uses_drive_classes: Option<bool>,
    /// The window of a new bucket's history, seconds. Since generation 10.
    #[prost(uint64, optional, tag = "17")]
    pub default_history_window_s: Option<u64>,
    /// The maximum size of the audit log, bytes. Since generation 10.
    #[prost(uint64, optional, tag = "22")]
    pub audit_limit_bytes: Option<u64>,
    /// The maximum number of buckets in the cluster. Since generation 10.
    #[prost(uint64, optional, tag = "18")]
    pub bucket_limit: Option<u64>,
}

impl ChangeSettings {
    pub(crate) fn generation(&self) -> u32 {
        if self.default_history_window_s.is_some() {
            DEFAULT_HISTORY_GENERATION
        } else if self.audit_limit_bytes.is_some() {
            AUDIT_GENERATION
        } else if self.bucket_limit.is_some() {
            BUCKET_LIMIT_GENERATION
        } else if self.refuses_signature_v2.is_some() {
            SIGNATURE_V2_GENERATION
        } else if self.is_minio_compatible.is_some() {
            MINIO_GENERATION
        } else if self.uses_drive_classes.is_some() {
            DRIVE_CLASS_GENERATION
        } else {
            OLDEST_GENERATION
        }
    }

    pub(crate) fn describe(&self) -> Option<String> {
        // `end_optimize` is set only by the job that has finished a re-encoding, whose command changes nothing else.
        // That is housekeeping.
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
            ("limit of the audit log", self.audit_limit_bytes.is_some()),
            ("limit of buckets", self.bucket_limit.is_some()),
            ("Signature Version 2", self.refuses_signature_v2.is_some()),
            ("MinIO compatibility", self.is_minio_compatible.is_some()),
            ("drive classes", self.uses_drive_classes.is_some()),
            ("default history", self.default_history_window_s.is_some()),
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

impl<R: Reader> Transaction<'_, R> {
    pub(crate) fn change_settings(
        &mut self,
        command: ChangeSettings,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome> {
        let old = read::settings(&self.rows)?;
        let layout = &self.applier.derived.layout;
        let mut new = SettingsRecord {
            repair_rate: command.repair_rate.unwrap_or(old.repair_rate),
            out_delay_ms: command.out_delay_ms.unwrap_or(old.out_delay_ms),
            scrub_interval_ms: command.scrub_interval_ms.unwrap_or(old.scrub_interval_ms),
            scrub_bytes_per_second: command.scrub_rate.unwrap_or(old.scrub_bytes_per_second),
            backup_interval_ms: command.backup_interval_ms.unwrap_or(old.backup_interval_ms),
            acls_by_default: command.acls_by_default.unwrap_or(old.acls_by_default),
            change_log_events: command.change_log_limit.unwrap_or(old.change_log_events),
            audit_limit_bytes: command.audit_limit_bytes.unwrap_or(old.audit_limit_bytes),
            buckets_max: command.bucket_limit.unwrap_or(old.buckets_max),
            refuses_signature_v2: command
                .refuses_signature_v2
                .unwrap_or(old.refuses_signature_v2),
            is_minio_compatible: command
                .is_minio_compatible
                .unwrap_or(old.is_minio_compatible),
            uses_drive_classes: command.uses_drive_classes.unwrap_or(old.uses_drive_classes),
            default_history_window_s: command
                .default_history_window_s
                .unwrap_or(old.default_history_window_s),
            is_recovering: old.is_recovering && !command.end_recovery,
            ..old
        };

        if let Some(cors) = command.default_cors {
            new.default_cors = Some(cors).filter(|cors| !cors.rules.is_empty());
        }
        if let Some(profile) = command.profile {
            new.kept_profile = None;
            new.profile = (profile.k > 0).then_some(profile);
            if new.profile.is_some()
                && !profile
                    .profile()
                    .is_some_and(|profile| layout.allows(profile))
            {
                return Ok(Outcome::TopologyRefused(TopologyRefusal::ProfileDoesNotFit));
            }
        }

        if let Some(optimize) = command.optimize {
            new.optimize_to = optimize.then(|| layout.profile().into());
        }
        if command.end_optimize.is_some() && command.end_optimize == new.optimize_to {
            new.optimize_to = None;
        }

        if let Some(scrub) = command.scrub {
            if scrub {
                new.scrub_request += 1;
            }
            new.is_scrub_cancelled = !scrub;
        }

        self.rows.put(key::SETTINGS.to_vec(), new.to_row());
        self.reload_layout()?;
        changes.push(Change::Settings(new));
        Ok(Outcome::Done)
    }

    pub(crate) fn save_scrub(&mut self, command: &SaveScrub) -> Outcome {
        let Ok(node) = u16::try_from(command.node) else {
            return Outcome::InvalidRecord;
        };
        self.rows.put(key::scrub(node), command.progress.to_row());
        Outcome::Done
    }
}
