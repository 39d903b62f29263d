//! Plain bucket settings: the settings that apply stores without interpreting them.
//!
//! Plain settings share one command (`Setting::Plain`) and one field of the bucket record, so adding one changes only
//! this file and `SettingKind`. A setting that decides who may access the bucket is not plain, because changing it must
//! also change [`BucketRecord::access_version`].
//!
//! Before generation 8, tags, CORS rules and the encryption flag each had their own
//! command and field. Old log entries and records still have that legacy form. A record is
//! converted when it next changes, so readers accept both forms.

use crate::state::generation::{DRIVE_CLASS_GENERATION, OLDEST_GENERATION, READ_BACK_GENERATION};
use crate::state::record::{BucketRecord, Cors, SettingKind, StorageClass, Tags, Website};
use std::mem::take;

/// A plain setting with its value. An empty value deletes the setting. Tag numbers are frozen.
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum PlainSetting {
    /// The bucket's tags.
    #[prost(message, tag = "1")]
    Tags(Tags),
    /// The bucket's CORS rules.
    #[prost(message, tag = "2")]
    Cors(Cors),
    /// Whether a client has configured the bucket's default encryption.
    #[prost(bool, tag = "3")]
    EncryptionConfigured(bool),
    /// The bucket's website configuration.
    #[prost(message, boxed, tag = "4")]
    Website(Box<Website>),
    /// The name of the storage class for new objects whose requests specify no class; empty for STANDARD.
    #[prost(string, tag = "5")]
    DefaultStorageClass(String),
    /// Like `EncryptionConfigured(true)`, with the rule that the client has sent. Either setting replaces the other.
    #[prost(message, tag = "6")]
    EncryptionRule(EncryptionRule),
    /// Whether a client has explicitly suspended transfer acceleration. Hamster never enables it.
    #[prost(bool, tag = "7")]
    AccelerationSuspended(bool),
}

/// The ways in which a client's rule for default encryption differs from the usual rule. They are stored only so that
/// the client can read them back, and have no effect.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct EncryptionRule {
    /// The value of `BucketKeyEnabled`, which concerns only SSE-KMS.
    #[prost(bool, tag = "1")]
    pub has_bucket_key: bool,
    /// Whether `BlockedEncryptionTypes` says `NONE`.
    #[prost(bool, tag = "2")]
    pub blocks_none: bool,
    /// Whether the rule has no `ApplyServerSideEncryptionByDefault`.
    #[prost(bool, tag = "3")]
    pub omits_algorithm: bool,
}

/// The form of a [`PlainSetting`] in a command and in the bucket record.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct StoredSetting {
    /// The setting; `None` if only a later release knows it.
    #[prost(oneof = "PlainSetting", tags = "1, 2, 3, 4, 5, 6, 7")]
    pub setting: Option<PlainSetting>,
}

impl From<PlainSetting> for StoredSetting {
    fn from(setting: PlainSetting) -> StoredSetting {
        StoredSetting {
            setting: Some(setting),
        }
    }
}

impl PlainSetting {
    /// Returns the setting that makes this class a bucket's default.
    pub fn default_storage_class(class: StorageClass) -> PlainSetting {
        PlainSetting::DefaultStorageClass(class.to_stored().unwrap_or_default())
    }

    /// The first generation that supports this setting as a [`StoredSetting`].
    pub(super) fn generation(&self) -> u32 {
        match self {
            PlainSetting::Tags(_)
            | PlainSetting::Cors(_)
            | PlainSetting::EncryptionConfigured(_)
            | PlainSetting::Website(_) => OLDEST_GENERATION,
            PlainSetting::DefaultStorageClass(_) => DRIVE_CLASS_GENERATION,
            PlainSetting::EncryptionRule(_) | PlainSetting::AccelerationSuspended(_) => {
                READ_BACK_GENERATION
            }
        }
    }

    /// Returns the kind of the setting.
    pub(super) fn kind(&self) -> SettingKind {
        match self {
            PlainSetting::Tags(_) => SettingKind::Tags,
            PlainSetting::Cors(_) => SettingKind::Cors,
            PlainSetting::EncryptionConfigured(_) | PlainSetting::EncryptionRule(_) => {
                SettingKind::Encryption
            }
            PlainSetting::Website(_) => SettingKind::Website,
            PlainSetting::DefaultStorageClass(_) => SettingKind::StorageClass,
            PlainSetting::AccelerationSuspended(_) => SettingKind::Acceleration,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        match self {
            PlainSetting::Tags(tags) => tags.all.is_empty(),
            PlainSetting::Cors(cors) => cors.rules.is_empty(),
            PlainSetting::EncryptionConfigured(is_configured) => !is_configured,
            PlainSetting::Website(website) => **website == Website::default(),
            PlainSetting::DefaultStorageClass(name) => name.is_empty(),
            PlainSetting::EncryptionRule(_) => false,
            PlainSetting::AccelerationSuspended(is_suspended) => !is_suspended,
        }
    }
}

impl BucketRecord {
    /// Returns the bucket's tags.
    pub fn tags(&self) -> Option<&Tags> {
        for setting in self.plain_settings() {
            if let PlainSetting::Tags(tags) = setting {
                return Some(tags);
            }
        }
        self.legacy_tags.as_ref()
    }

    /// Returns the bucket's CORS rules.
    pub fn cors(&self) -> Option<&Cors> {
        for setting in self.plain_settings() {
            if let PlainSetting::Cors(cors) = setting {
                return Some(cors);
            }
        }
        self.legacy_cors.as_ref()
    }

    /// Whether a client has configured the bucket's default encryption.
    pub fn is_encryption_configured(&self) -> bool {
        for setting in self.plain_settings() {
            match setting {
                PlainSetting::EncryptionConfigured(is_configured) => return *is_configured,
                PlainSetting::EncryptionRule(_) => return true,
                _ => {}
            }
        }
        self.legacy_encryption
    }

    /// Returns the rule of the bucket's default encryption.
    pub fn encryption_rule(&self) -> EncryptionRule {
        for setting in self.plain_settings() {
            if let PlainSetting::EncryptionRule(rule) = setting {
                return *rule;
            }
        }
        EncryptionRule::default()
    }

    /// Whether a client has suspended transfer acceleration.
    pub fn is_acceleration_suspended(&self) -> bool {
        self.plain_settings()
            .any(|setting| *setting == PlainSetting::AccelerationSuspended(true))
    }

    /// Returns the bucket's website configuration.
    pub fn website(&self) -> Option<&Website> {
        for setting in self.plain_settings() {
            if let PlainSetting::Website(website) = setting {
                return Some(website);
            }
        }
        None
    }

    /// Returns the storage class for new objects whose requests specify no class.
    pub fn default_storage_class(&self) -> StorageClass {
        for setting in self.plain_settings() {
            if let PlainSetting::DefaultStorageClass(name) = setting {
                return StorageClass::from_stored(Some(name));
            }
        }
        StorageClass::Standard
    }

    fn plain_settings(&self) -> impl Iterator<Item = &PlainSetting> {
        self.plain
            .iter()
            .filter_map(|stored| stored.setting.as_ref())
    }

    /// Sets or deletes a plain setting.
    pub(super) fn set_plain(&mut self, setting: PlainSetting) {
        self.convert_legacy_settings();
        self.replace_plain(setting);
    }

    /// Deletes the stored setting of the same kind, and stores `setting` unless it is empty.
    fn replace_plain(&mut self, setting: PlainSetting) {
        let kind = Some(setting.kind());
        self.plain
            .retain(|stored| stored.setting.as_ref().map(PlainSetting::kind) != kind);
        if !setting.is_empty() {
            self.plain.push(setting.into());
        }
    }

    /// Moves the values of the legacy fields into the list of plain settings.
    pub(super) fn convert_legacy_settings(&mut self) {
        if let Some(tags) = self.legacy_tags.take() {
            self.replace_plain(PlainSetting::Tags(tags));
        }
        if let Some(cors) = self.legacy_cors.take() {
            self.replace_plain(PlainSetting::Cors(cors));
        }
        if take(&mut self.legacy_encryption) {
            self.replace_plain(PlainSetting::EncryptionConfigured(true));
        }
    }
}
