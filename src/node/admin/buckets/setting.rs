//! Converts the settings of a bucket to and from documents, using the parsers and writers of the S3 API.

use raft::state::command::Setting;
use raft::state::record::{
    BucketRecord, Lifecycle, Notifications, PlainSetting, StorageClass, Versioning, Website,
};
use s3::error::{Code, S3Error, S3Result};
use s3::iam::policy::{Holder, Policy};
use s3::request::tags::BUCKET_TAGS_MAX;
use s3::xml;

/// The document of [`BucketSetting::Versioning`] while versioning is enabled.
pub const VERSIONING_ENABLED: &str = "Enabled";
/// The document of [`BucketSetting::Versioning`] while versioning is suspended.
pub const VERSIONING_SUSPENDED: &str = "Suspended";
/// The document of [`BucketSetting::Encryption`].
pub const ENCRYPTION_AES256: &str = "AES256";

/// A setting of a bucket. Its document is S3's XML unless stated otherwise, and is empty if it is not set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "S3 defines these settings")]
pub enum BucketSetting {
    /// [`VERSIONING_ENABLED`] or [`VERSIONING_SUSPENDED`].
    Versioning,
    ObjectLock,
    /// [`ENCRYPTION_AES256`].
    Encryption,
    /// The name of the default storage class, unless it is STANDARD.
    StorageClass,
    Tags,
    Cors,
    Lifecycle,
    Website,
    Notification,
    Replication,
    PublicAccessBlock,
    /// AWS's JSON.
    Policy,
}

impl BucketSetting {
    pub(super) const ALL: [BucketSetting; 12] = [
        Self::Versioning,
        Self::ObjectLock,
        Self::Encryption,
        Self::StorageClass,
        Self::Tags,
        Self::Cors,
        Self::Lifecycle,
        Self::Website,
        Self::Notification,
        Self::Replication,
        Self::PublicAccessBlock,
        Self::Policy,
    ];

    /// Returns the setting's name in the admin API and in the file of `hamster apply`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Versioning => "versioning",
            Self::ObjectLock => "object-lock",
            Self::Encryption => "encryption",
            Self::StorageClass => "storage-class",
            Self::Tags => "tags",
            Self::Cors => "cors",
            Self::Lifecycle => "lifecycle",
            Self::Website => "website",
            Self::Notification => "notification",
            Self::Replication => "replication",
            Self::PublicAccessBlock => "public-access-block",
            Self::Policy => "policy",
        }
    }

    /// Returns the IAM action that S3 requires for storing this document in the setting.
    pub(super) fn action(self, document: &str) -> &'static str {
        match self {
            Self::Versioning => "s3:PutBucketVersioning",
            Self::ObjectLock => "s3:PutBucketObjectLockConfiguration",
            Self::Encryption => "s3:PutEncryptionConfiguration",
            Self::StorageClass => "s3:PutBucketDefaultStorageClass",
            Self::Tags => "s3:PutBucketTagging",
            Self::Cors => "s3:PutBucketCORS",
            Self::Lifecycle => "s3:PutLifecycleConfiguration",
            Self::Website if document.is_empty() => "s3:DeleteBucketWebsite",
            Self::Website => "s3:PutBucketWebsite",
            Self::Notification => "s3:PutBucketNotification",
            Self::Replication => "s3:PutReplicationConfiguration",
            Self::PublicAccessBlock => "s3:PutBucketPublicAccessBlock",
            Self::Policy if document.is_empty() => "s3:DeleteBucketPolicy",
            Self::Policy => "s3:PutBucketPolicy",
        }
    }

    /// Parses and validates a document for this bucket. A rule without an id gets one from its position, so the same
    /// document always gives the same value.
    ///
    /// # Errors
    /// Returns a description of what is wrong with the document.
    pub async fn parse(self, bucket: &str, document: &str) -> Result<Setting, String> {
        if document.is_empty() {
            return self
                .unset()
                .ok_or_else(|| "it cannot be removed".to_owned());
        }
        self.parse_document(bucket, document).await.map_err(explain)
    }

    async fn parse_document(self, bucket: &str, document: &str) -> S3Result<Setting> {
        let bytes = document.as_bytes();
        Ok(match self {
            Self::Versioning if document == VERSIONING_ENABLED => {
                Setting::Versioning(Versioning::Enabled.into())
            }
            Self::Versioning if document == VERSIONING_SUSPENDED => {
                Setting::Versioning(Versioning::Suspended.into())
            }
            Self::Versioning => {
                return Err(Code::InvalidArgument.with("expected Enabled or Suspended"));
            }
            Self::ObjectLock => {
                Setting::ObjectLock(xml::object_lock::parse_configuration(bytes).await?)
            }
            Self::Encryption if document == ENCRYPTION_AES256 => {
                plain(PlainSetting::EncryptionConfigured(true))
            }
            Self::Encryption => return Err(Code::InvalidArgument.with("expected AES256")),
            Self::StorageClass => {
                let Some(class) = StorageClass::named(bytes) else {
                    let names = StorageClass::ALL.map(StorageClass::name).join(", ");
                    return Err(Code::InvalidStorageClass.with(format!("expected one of {names}")));
                };
                plain(PlainSetting::default_storage_class(class))
            }
            Self::Tags => plain(PlainSetting::Tags(
                xml::tags::parse(bytes, BUCKET_TAGS_MAX).await?,
            )),
            Self::Cors => plain(PlainSetting::Cors(xml::cors::parse(bytes).await?)),
            Self::Lifecycle => {
                let mut rules = xml::lifecycle::parse(bytes).await?;
                fill_ids(rules.iter_mut().map(|rule| &mut rule.id).collect());
                Setting::Lifecycle(with_sorted_tags(Lifecycle {
                    rules,
                    ..Lifecycle::default()
                }))
            }
            Self::Website => plain(PlainSetting::Website(Box::new(
                xml::website::parse(bytes).await?,
            ))),
            Self::Notification => {
                let mut rules = xml::notification::parse(bytes).await?;
                fill_ids(rules.iter_mut().map(|rule| &mut rule.id).collect());
                Setting::Notifications(Notifications { rules })
            }
            Self::Replication => {
                Setting::Replication(xml::replication::parse(bytes).await?.without_wording())
            }
            Self::PublicAccessBlock => {
                Setting::PublicAccessBlock(xml::acl::parse_block(bytes).await?)
            }
            Self::Policy => {
                Policy::parse(document, Holder::Bucket(bucket)).map_err(|why| {
                    Code::MalformedPolicy.with(format!("the policy is not valid: {why}"))
                })?;
                Setting::Policy(document.to_owned())
            }
        })
    }

    /// Returns the value that removes the setting; `None` if the setting cannot be removed.
    fn unset(self) -> Option<Setting> {
        Some(match self {
            Self::Versioning | Self::ObjectLock => return None,
            Self::Encryption => plain(PlainSetting::EncryptionConfigured(false)),
            Self::StorageClass => {
                plain(PlainSetting::default_storage_class(StorageClass::Standard))
            }
            Self::Tags => plain(PlainSetting::Tags(Default::default())),
            Self::Cors => plain(PlainSetting::Cors(Default::default())),
            Self::Lifecycle => Setting::Lifecycle(Default::default()),
            Self::Website => plain(PlainSetting::Website(Default::default())),
            Self::Notification => Setting::Notifications(Default::default()),
            Self::Replication => Setting::Replication(Default::default()),
            Self::PublicAccessBlock => Setting::NoPublicAccessBlock(true),
            Self::Policy => Setting::Policy(String::new()),
        })
    }

    /// Returns the bucket's current value of this setting.
    pub(super) fn stored(self, bucket: &BucketRecord) -> Option<Setting> {
        Some(match self {
            Self::Versioning => Setting::Versioning(bucket.versioning),
            Self::ObjectLock => Setting::ObjectLock(bucket.object_lock?),
            Self::Encryption => plain(PlainSetting::EncryptionConfigured(
                bucket.is_encryption_configured(),
            )),
            Self::StorageClass => plain(PlainSetting::default_storage_class(
                bucket.default_storage_class(),
            )),
            Self::Tags => plain(PlainSetting::Tags(bucket.tags()?.clone())),
            Self::Cors => plain(PlainSetting::Cors(bucket.cors()?.clone())),
            Self::Lifecycle => Setting::Lifecycle(with_sorted_tags(bucket.lifecycle.clone()?)),
            Self::Website => plain(PlainSetting::Website(Box::new(bucket.website()?.clone()))),
            Self::Notification => Setting::Notifications(bucket.notifications.clone()?),
            Self::Replication => {
                Setting::Replication(bucket.replication.clone()?.without_wording())
            }
            Self::PublicAccessBlock => Setting::PublicAccessBlock(bucket.public_access_block?),
            Self::Policy => Setting::Policy(bucket.policy.clone()?),
        })
    }

    /// Returns the canonical document of a value. All documents that [`BucketSetting::parse`] turns into the same value
    /// therefore yield the same text.
    pub fn document(value: &Setting) -> String {
        let mut out = Vec::new();
        match value {
            Setting::Versioning(state) => match Versioning::try_from(*state) {
                Ok(Versioning::Enabled) => out.extend(VERSIONING_ENABLED.bytes()),
                Ok(Versioning::Suspended) => out.extend(VERSIONING_SUSPENDED.bytes()),
                Ok(Versioning::Unversioned) | Err(_) => {}
            },
            Setting::ObjectLock(lock) => xml::object_lock::write_configuration(lock, &mut out),
            Setting::PublicAccessBlock(block) => xml::acl::write_block(*block, &mut out),
            Setting::Policy(text) => out.extend(text.bytes()),
            Setting::Lifecycle(Lifecycle { rules, .. }) if !rules.is_empty() => {
                xml::lifecycle::write(rules, &mut out)
            }
            Setting::Notifications(Notifications { rules }) if !rules.is_empty() => {
                xml::notification::write(rules, &mut out)
            }
            Setting::Replication(replication) if !replication.rules.is_empty() => {
                xml::replication::write(replication, &mut out)
            }
            Setting::Plain(stored) => match &stored.setting {
                Some(PlainSetting::EncryptionConfigured(true)) => {
                    out.extend(ENCRYPTION_AES256.bytes())
                }
                Some(PlainSetting::DefaultStorageClass(name)) => out.extend(name.bytes()),
                Some(PlainSetting::Tags(tags)) if !tags.all.is_empty() => {
                    xml::tags::write(&tags.all, &mut out)
                }
                Some(PlainSetting::Cors(cors)) if !cors.rules.is_empty() => {
                    xml::cors::write(cors, &mut out)
                }
                Some(PlainSetting::Website(website)) if **website != Website::default() => {
                    xml::website::write(website, &mut out)
                }
                _ => {}
            },
            _ => {}
        }

        String::from_utf8_lossy(&out).into_owned()
    }
}

fn plain(setting: PlainSetting) -> Setting {
    Setting::Plain(setting.into())
}

/// Sorts the tags of each filter, so that a different order does not count as a difference.
fn with_sorted_tags(mut lifecycle: Lifecycle) -> Lifecycle {
    for rule in &mut lifecycle.rules {
        rule.tags.sort_by(|a, b| a.key.cmp(&b.key));
    }
    lifecycle
}

/// Replaces each empty id by `rule-N`, with the lowest N that no rule has.
fn fill_ids(ids: Vec<&mut String>) {
    let given: std::collections::BTreeSet<String> = ids.iter().map(|id| id.to_string()).collect();
    let names = (1u32..).map(|number| format!("rule-{number}"));
    let unused = names.filter(|name| !given.contains(name));
    for (id, name) in ids.into_iter().filter(|id| id.is_empty()).zip(unused) {
        *id = name;
    }
}

/// Returns the message for a parse error. S3's standard message for malformed XML is replaced, because the author of a
/// file for `hamster apply` has written no XML.
fn explain(error: S3Error) -> String {
    if error.message() == Code::MalformedXML.message() {
        return "an element is unknown, missing or repeated, or has a wrong value: compare it with S3's document"
            .to_owned();
    }
    error.message().to_owned()
}
