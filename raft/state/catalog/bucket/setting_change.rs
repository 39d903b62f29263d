//! Records when each of a bucket's settings was last changed, and by whom. The preview of a rewind lists these changes.

use crate::state::record::{BucketRecord, Caller};

/// One of a bucket's settings. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
#[allow(missing_docs, reason = "`name` explains the variants")]
pub enum SettingKind {
    Unknown = 0,
    Versioning = 1,
    ObjectLock = 2,
    Tags = 3,
    Encryption = 4,
    Policy = 5,
    Cors = 6,
    Lifecycle = 7,
    PublicAccessBlock = 8,
    Ownership = 9,
    Acl = 10,
    Notifications = 11,
    Replication = 12,
    Website = 13,
    StorageClass = 14,
    Acceleration = 15,
}

impl SettingKind {
    /// The setting's name in messages.
    pub fn name(self) -> &'static str {
        match self {
            SettingKind::Unknown => "configuration",
            SettingKind::Versioning => "versioning",
            SettingKind::ObjectLock => "Object Lock configuration",
            SettingKind::Tags => "tags",
            SettingKind::Encryption => "default encryption",
            SettingKind::Policy => "policy",
            SettingKind::Cors => "CORS rules",
            SettingKind::Lifecycle => "lifecycle rules",
            SettingKind::PublicAccessBlock => "public access block",
            SettingKind::Ownership => "object ownership",
            SettingKind::Acl => "ACL",
            SettingKind::Notifications => "notification rules",
            SettingKind::Replication => "replication rules",
            SettingKind::Website => "website configuration",
            SettingKind::StorageClass => "default storage class",
            SettingKind::Acceleration => "transfer acceleration",
        }
    }
}

/// The last change of one setting.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SettingChange {
    /// The stored [`SettingKind`]; read it with `setting()`.
    #[prost(enumeration = "SettingKind", tag = "1")]
    pub setting: i32,
    /// When the change was made, milliseconds since 1970. Within a bucket, these times strictly increase.
    #[prost(uint64, tag = "2")]
    pub changed_ms: u64,
    /// Who made the change.
    #[prost(message, required, tag = "3")]
    pub caller: Caller,
}

impl BucketRecord {
    /// Returns the time of the latest recorded change of any setting, milliseconds since 1970; 0 if there is none.
    pub fn settings_changed_ms(&self) -> u64 {
        self.setting_changes
            .last()
            .map_or(0, |last| last.changed_ms)
    }

    /// Records a change of a setting, in place of that setting's earlier change.
    pub(super) fn record_change(&mut self, setting: SettingKind, now_ms: u64, caller: Caller) {
        let changed_ms = now_ms.max(self.settings_changed_ms().saturating_add(1));

        self.setting_changes
            .retain(|change| change.setting() != setting);
        self.setting_changes.push(SettingChange {
            setting: setting.into(),
            changed_ms,
            caller,
        });
    }
}
