//! The handlers of `hamster bucket`. `hamster apply` also uses them to configure buckets.
//!
//! The handlers commit the same commands as the S3 API, so they need neither S3 credentials nor an open S3 port. A
//! bucket's policy restricts an admin key here just as it does in S3. The policy does not restrict the root credential,
//! which could remove the policy anyway.

mod setting;

use std::collections::BTreeMap;
use std::sync::Arc;

use engine::io::random_u64;
use raft::state::catalog::history::view::split_name;
use raft::state::command::{self, Authority, CommandKind, HistoryRefusal, Outcome, Setting};
use raft::state::generation::CALLER_GENERATION;
use raft::state::record::BucketRecord;
use s3::http::time::iso8601_string;
use s3::iam::policy::{Holder, Policy};
use s3::name::BucketName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
pub use setting::{BucketSetting, ENCRYPTION_AES256, VERSIONING_ENABLED, VERSIONING_SUSPENDED};

use super::api::{CheckRequest, Empty};
use super::{Admin, history, keys, lost_authority, too_many_changes};
use crate::admin::rights;
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::text::quoted;

/// Names a bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BucketRequest {
    /// The bucket's name.
    pub name: String,
}

/// The request of [`super::api::CreateBucket`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NewBucket {
    /// The bucket's name.
    pub name: String,
    /// Turns on Object Lock and versioning permanently.
    pub object_lock: bool,
    /// The window of the bucket's history in seconds; 0 for no history. If absent, the cluster's default applies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history_window_s: Option<u64>,
}

/// The request of [`super::api::ChangeBucket`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SettingRequest {
    /// The bucket.
    pub bucket: String,
    /// `versioning`, `object-lock`, `encryption`, `storage-class`, `tags`, `cors`, `lifecycle`, `website`,
    /// `notification`, `replication`, `public-access-block` or `policy`.
    pub setting: String,
    /// S3's document; empty to remove the setting. For versioning it is `Enabled` or `Suspended`, and for encryption
    /// `AES256`.
    pub document: String,
    /// Changes nothing, and checks only that the document is valid and that the bucket's policy and public access block
    /// allow it.
    pub dry_run: bool,
    /// Accepts a policy that refers to keys that do not exist yet, so that a Deny can be in force before the keys are
    /// created.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub precedes_keys: bool,
}

/// The description of a bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct BucketReport {
    /// Its name.
    pub name: String,
    /// When it was created, ISO 8601.
    pub created: String,
    /// The documents of the bucket's settings, by setting name, as in [`SettingRequest`].
    pub settings: BTreeMap<String, String>,
    /// Whether the ACLs of the bucket and of its objects are in effect.
    pub honours_acls: bool,
    /// Whether the bucket's own ACL grants public access.
    pub has_public_acl: bool,
}

impl BucketReport {
    /// Returns the document of a setting; empty if it is not set.
    pub fn document(&self, setting: BucketSetting) -> &str {
        self.settings.get(setting.name()).map_or("", String::as_str)
    }
}

fn invalid(why: impl Into<String>) -> RpcError {
    ErrorCode::InvalidRequest.with(why.into())
}

fn refused(why: impl Into<String>) -> RpcError {
    ErrorCode::FailedPrecondition.with(why.into())
}

fn not_found(name: &str) -> RpcError {
    ErrorCode::NotFound.with(format!(
        "the bucket {} does not exist: `hamster bucket list` lists the buckets",
        quoted(name)
    ))
}

pub(super) async fn find(admin: &Admin, name: &str) -> RpcResult<Arc<BucketRecord>> {
    if raft::state::key::check_bucket(name).is_err() {
        return Err(not_found(name));
    }
    admin.wait_for_start().await?;
    let bucket = admin.metadata.bucket(name).await?;
    bucket.ok_or_else(|| not_found(name))
}

/// Fails if the caller is a key to which the bucket's policy denies the action. Otherwise returns the authority to
/// attach to the command. Apply rejects the command if the caller's key or the bucket's policy has changed since this
/// check.
pub(super) async fn authorise(
    admin: &Admin,
    record: &BucketRecord,
    action: &str,
) -> RpcResult<Authority> {
    let mut authority = match &admin.authorise {
        Some(authorise) => authorise().ok_or_else(lost_authority)?,
        None => Authority::default(),
    };
    authority.bucket = record.access_version;
    let records_caller = admin.metadata.generation() >= CALLER_GENERATION;
    authority.caller = records_caller.then(|| Box::new(admin.caller()));

    let bucket = record.name.as_str();
    if let Some(key) = authority.keys.first() {
        let request = CheckRequest {
            name: key.name.clone(),
            action: action.to_owned(),
            resource: bucket.to_owned(),
            context: Vec::new(),
        };
        let report = keys::check::check(admin, request).await?;
        if !report.allowed {
            return Err(ErrorCode::Denied.with(format!(
                "the key {} is denied {action} on the bucket {bucket} ({}): use the root credential",
                key.name, report.reason
            )));
        }
    }
    Ok(authority)
}

/// Converts a command's outcome into the response. Outcomes without a message here use S3's explanation.
fn conclude(bucket: &str, outcome: Outcome) -> RpcResult<Empty> {
    let why = match outcome {
        Outcome::NoSuchBucket => return Err(not_found(bucket)),
        Outcome::TooManyChanges => return Err(too_many_changes()),
        Outcome::BucketAlreadyExists { .. } => {
            format!("the bucket {bucket} exists: choose another name")
        }
        Outcome::BucketLimitReached { limit } => format!(
            "cannot create the bucket {bucket}, because the cluster's limit of buckets is {limit}: \
             delete a bucket, or raise `hamster tune --bucket-limit`"
        ),
        Outcome::BucketNotEmpty => format!(
            "the bucket {bucket} is not empty: delete its objects first, with all their versions and delete markers"
        ),
        other => match s3::outcome_to_result(other) {
            Ok(_) => return Ok(Empty {}),
            Err(error) => format!("cannot change the bucket {bucket}: {}", error.message()),
        },
    };
    Err(refused(why))
}

pub(super) async fn create(admin: &Admin, request: NewBucket) -> RpcResult<Empty> {
    let NewBucket {
        name,
        object_lock,
        history_window_s,
    } = request;
    history::check_window(history_window_s.unwrap_or(0))?;
    if BucketName::parse(name.as_str()).is_err() {
        return Err(invalid(format!(
            "{} is not a valid name for a bucket: use 3 to 63 lowercase letters, digits, dots and hyphens",
            quoted(&name)
        )));
    }

    admin.wait_for_start().await?;
    if split_name(&name).is_some() && admin.metadata.bucket(&name).await?.is_none() {
        return conclude(&name, Outcome::HistoryRefused(HistoryRefusal::NameOfView));
    }
    // Detect an existing bucket here. Apply would reject the caller's authority as outdated, because the authority does
    // not carry that bucket's access version.
    if admin.metadata.bucket(&name).await?.is_some() {
        return conclude(&name, Outcome::BucketAlreadyExists { same_owner: true });
    }

    let create = command::CreateBucket {
        name: name.clone(),
        owner: s3::OWNER_ID.to_owned(),
        object_lock,
        history_window_s,
        ..Default::default()
    };
    conclude(
        &name,
        admin.commit(CommandKind::CreateBucket(create)).await?,
    )
}

pub(super) async fn show(
    admin: &Admin,
    BucketRequest { name }: BucketRequest,
) -> RpcResult<BucketReport> {
    let bucket = find(admin, &name).await?;

    let mut settings = BTreeMap::new();
    for setting in BucketSetting::ALL {
        if let Some(value) = setting.stored(&bucket) {
            settings.insert(setting.name().to_owned(), BucketSetting::document(&value));
        }
    }
    settings.retain(|_, document| !document.is_empty());

    let without_policy = s3::iam::access::Bucket {
        record: &bucket,
        policy: None,
    };
    Ok(BucketReport {
        name,
        created: iso8601_string(bucket.created_ms),
        settings,
        honours_acls: without_policy.honours_acls(),
        has_public_acl: without_policy.is_public(),
    })
}

pub(super) async fn change(admin: &Admin, request: SettingRequest) -> RpcResult<Empty> {
    let mut settings = BucketSetting::ALL.into_iter();
    let Some(setting) = settings.find(|setting| setting.name() == request.setting) else {
        return Err(invalid(format!(
            "a bucket has no setting {}: /api/openapi.json lists the names",
            quoted(&request.setting)
        )));
    };

    let name = request.bucket;
    let bucket = find(admin, &name).await?;
    let authority = authorise(admin, &bucket, setting.action(&request.document)).await?;

    let mut value = setting
        .parse(&name, &request.document)
        .await
        .map_err(invalid)?;
    let policy = match &value {
        Setting::Policy(text) if !text.is_empty() => {
            Some(Policy::stored(text, Holder::Bucket(&name)))
        }
        _ => None,
    };

    let blocks_public_policies = bucket
        .public_access_block
        .is_some_and(|block| block.block_policy);
    // If the bucket already has a public policy, the block must not prevent replacing it with a narrower one.
    let stored_policy = bucket.policy.as_deref().unwrap_or_default();
    if blocks_public_policies
        && policy.as_ref().is_some_and(Policy::is_public)
        && !rights::policy::is_within(&request.document, stored_policy)
    {
        return Err(refused(format!(
            "the public access block of the bucket {name} forbids public policies: remove the block first"
        )));
    }

    if let Some(policy) = &policy {
        let checked = policy.check_generation(admin.metadata.generation());
        checked.map_err(|why| invalid(format!("the policy is not valid: {why}")))?;
    }

    if request.dry_run {
        return Ok(Empty {});
    }

    for key in policy.iter().flat_map(Policy::key_names) {
        if !request.precedes_keys && admin.metadata.keys().named(key).is_none() {
            return Err(invalid(format!(
                "the policy names the key {}, which does not exist: create it",
                quoted(key)
            )));
        }
    }

    match &mut value {
        Setting::Lifecycle(lifecycle) if !lifecycle.rules.is_empty() => {
            lifecycle.revision = random_u64()
        }
        Setting::Replication(replication) if !replication.rules.is_empty() => {
            let checked =
                s3::check_replicas(&admin.metadata, &admin.check_replica, &bucket, replication)
                    .await;
            checked.map_err(|error| refused(error.message()))?;
        }
        _ => {}
    }

    let needs_encryption = setting == BucketSetting::Encryption && !request.document.is_empty();
    if needs_encryption && admin.metadata.encryption().is_none() {
        return Err(refused(
            "the cluster does not encrypt: run `hamster encrypt` first",
        ));
    }

    let change = command::ChangeBucket {
        name: name.clone(),
        setting: Some(value),
    };
    let command = CommandKind::ChangeBucket(change).under(authority);
    conclude(&name, admin.commit_once(command).await?)
}

pub(super) async fn delete(
    admin: &Admin,
    BucketRequest { name }: BucketRequest,
) -> RpcResult<Empty> {
    let bucket = find(admin, &name).await?;
    let authority = authorise(admin, &bucket, "s3:DeleteBucket").await?;

    let metadata = &admin.metadata;
    let outcome = metadata
        .delete_bucket(&name, &authority, &admin.actor)
        .await?;
    admin.has_logged_change.set(outcome == Outcome::Done);
    conclude(&name, outcome)
}
