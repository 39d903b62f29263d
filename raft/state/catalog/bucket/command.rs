//! The commands that create, configure and delete buckets.

use crate::state::command::AbortUpload;
use crate::state::generation::{
    DEFAULT_HISTORY_GENERATION, OLDEST_GENERATION, READ_BACK_GENERATION, TAG_EDIT_GENERATION,
};
use crate::state::record::{
    BucketLock, Bytes16, Cors, Lifecycle, Notifications, Ownership, PlainSetting,
    PublicAccessBlock, Replication, SettingKind, StoredSetting, TagEdit, Tags, Versioning,
};

/// Creates a bucket.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct CreateBucket {
    #[prost(string, tag = "1")]
    pub name: String,
    /// The owner's id.
    #[prost(string, tag = "2")]
    pub owner: String,
    /// Enables Object Lock, and thus versioning.
    #[prost(bool, tag = "3")]
    pub object_lock: bool,
    #[prost(message, optional, tag = "4")]
    pub tags: Option<Tags>,
    /// The bucket's object ownership; `None` for the cluster's default.
    #[prost(enumeration = "Ownership", optional, tag = "5")]
    pub ownership: Option<i32>,
    /// The grants of the bucket's ACL.
    #[prost(uint32, tag = "6")]
    pub grants: u32,
    /// The window of the bucket's history, seconds; 0 for no history, and `None` for the cluster's default. Since
    /// generation 10.
    #[prost(uint64, optional, tag = "7")]
    pub history_window_s: Option<u64>,
}

impl CreateBucket {
    pub(crate) fn generation(&self) -> u32 {
        match self.history_window_s {
            Some(_) => DEFAULT_HISTORY_GENERATION,
            None => OLDEST_GENERATION,
        }
    }

    pub(crate) fn describe(&self) -> Option<String> {
        Some(format!("create the bucket {}", self.name))
    }
}

/// Deletes a bucket.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct DeleteBucket {
    /// The bucket's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The [delete fence](Setting::DeleteFence) that the bucket had when the proposer found it empty. This is `None`
    /// only in log entries of earlier releases, for which apply scans the bucket.
    #[prost(message, optional, tag = "2")]
    pub fence: Option<Bytes16>,
    /// The uploads that the proposer found, which are aborted with the bucket.
    #[prost(message, repeated, tag = "3")]
    pub uploads: Vec<AbortUpload>,
}

impl DeleteBucket {
    pub(crate) fn describe(&self) -> Option<String> {
        Some(format!("delete the bucket {}", self.name))
    }
}

/// Changes one setting of a bucket.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeBucket {
    /// The bucket's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The new value of the setting.
    #[prost(
        oneof = "Setting",
        tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18"
    )]
    pub setting: Option<Setting>,
}

impl ChangeBucket {
    pub(crate) fn generation(&self) -> u32 {
        self.setting
            .as_ref()
            .map_or(OLDEST_GENERATION, Setting::generation)
    }

    pub(crate) fn describe(&self) -> Option<String> {
        let setting = match &self.setting {
            Some(setting) => setting.kind()?.name(),
            None => SettingKind::Unknown.name(),
        };
        Some(format!("change the {setting} of the bucket {}", self.name))
    }

    /// Whether this release knows every value in the command, and can therefore execute it.
    pub(crate) fn is_known(&self) -> bool {
        if let Some(Setting::Plain(stored)) = &self.setting {
            return stored.setting.is_some();
        }
        self.setting.is_some()
    }
}

/// A setting of a bucket.
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum Setting {
    /// The versioning state. A bucket cannot return to [`Versioning::Unversioned`].
    #[prost(enumeration = "Versioning", tag = "2")]
    Versioning(i32),
    /// The Object Lock configuration. Requires versioning.
    #[prost(message, tag = "3")]
    ObjectLock(BucketLock),
    /// The legacy form of [`PlainSetting::Tags`].
    #[prost(message, tag = "4")]
    LegacyTags(Tags),
    /// The legacy form of [`PlainSetting::EncryptionConfigured`].
    #[prost(bool, tag = "5")]
    LegacyEncryption(bool),
    /// The delete fence: a unique id that is set before the bucket is checked for emptiness, and that any new version
    /// or upload clears. Ignored if the bucket already has a fence.
    #[prost(message, tag = "6")]
    DeleteFence(Bytes16),
    /// The bucket's policy; empty to delete it.
    #[prost(string, tag = "7")]
    Policy(String),
    /// The legacy form of [`PlainSetting::Cors`].
    #[prost(message, tag = "8")]
    LegacyCors(Cors),
    /// The bucket's lifecycle rules; none to delete the configuration.
    #[prost(message, tag = "9")]
    Lifecycle(Lifecycle),
    /// The bucket's public access block.
    #[prost(message, tag = "10")]
    PublicAccessBlock(PublicAccessBlock),
    /// Deletes the bucket's public access block (the value is ignored).
    #[prost(bool, tag = "11")]
    NoPublicAccessBlock(bool),
    /// The bucket's object ownership. ACLs can be disabled only while the bucket's ACL is private.
    #[prost(enumeration = "Ownership", tag = "12")]
    Ownership(i32),
    /// The grants of the bucket's ACL.
    #[prost(uint32, tag = "13")]
    Grants(u32),
    /// A setting that apply does not interpret. Create it from a `PlainSetting`, with `into`.
    #[prost(message, tag = "14")]
    Plain(StoredSetting),
    /// The bucket's notification rules; none to delete the configuration.
    #[prost(message, tag = "15")]
    Notifications(Notifications),
    /// The bucket's replication rules; none to delete the configuration. Rules require versioning.
    #[prost(message, tag = "16")]
    Replication(Replication),
    /// A change of some of the bucket's tags. Apply merges it with the other tags, so that concurrent edits all take
    /// effect. Since generation 10.
    #[prost(message, tag = "17")]
    TagEdit(TagEdit),
    /// Like [`Setting::Versioning`], from a client that also disables MFA delete. Since generation 10.
    #[prost(enumeration = "Versioning", tag = "18")]
    VersioningWithoutMfa(i32),
}

impl Setting {
    /// Returns the kind of the setting; `None` for the delete fence, which is internal.
    pub(super) fn kind(&self) -> Option<SettingKind> {
        Some(match self {
            Setting::DeleteFence(_) => return None,
            Setting::Versioning(_) | Setting::VersioningWithoutMfa(_) => SettingKind::Versioning,
            Setting::ObjectLock(_) => SettingKind::ObjectLock,
            Setting::LegacyTags(_) | Setting::TagEdit(_) => SettingKind::Tags,
            Setting::LegacyEncryption(_) => SettingKind::Encryption,
            Setting::Policy(_) => SettingKind::Policy,
            Setting::LegacyCors(_) => SettingKind::Cors,
            Setting::Lifecycle(_) => SettingKind::Lifecycle,
            Setting::PublicAccessBlock(_) | Setting::NoPublicAccessBlock(_) => {
                SettingKind::PublicAccessBlock
            }
            Setting::Ownership(_) => SettingKind::Ownership,
            Setting::Grants(_) => SettingKind::Acl,
            Setting::Notifications(_) => SettingKind::Notifications,
            Setting::Replication(_) => SettingKind::Replication,
            Setting::Plain(stored) => stored
                .setting
                .as_ref()
                .map_or(SettingKind::Unknown, PlainSetting::kind),
        })
    }

    fn generation(&self) -> u32 {
        match self {
            Setting::Versioning(_)
            | Setting::ObjectLock(_)
            | Setting::LegacyTags(_)
            | Setting::LegacyEncryption(_)
            | Setting::DeleteFence(_)
            | Setting::Policy(_)
            | Setting::LegacyCors(_)
            | Setting::PublicAccessBlock(_)
            | Setting::NoPublicAccessBlock(_)
            | Setting::Ownership(_)
            | Setting::Grants(_) => OLDEST_GENERATION,
            Setting::TagEdit(_) => TAG_EDIT_GENERATION,
            Setting::VersioningWithoutMfa(_) => READ_BACK_GENERATION,
            Setting::Replication(replication) => replication.generation(),
            Setting::Lifecycle(lifecycle) => lifecycle.generation(),
            Setting::Notifications(notifications) => notifications.generation(),
            Setting::Plain(stored) => stored
                .setting
                .as_ref()
                .map_or(OLDEST_GENERATION, PlainSetting::generation),
        }
    }
}
