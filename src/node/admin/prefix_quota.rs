//! The handlers of `hamster quota` for a tenant or a folder.

use std::time::Duration;

use engine::io::timeout;
use raft::limits::QUOTA_PREFIXES_MAX;
use raft::state::command::{ChangePrefix, CommandKind, Outcome, PrefixRefusal};
use raft::state::read;
use raft::state::record::{PrefixRecord, QuotaPrefix};
use s3::name::BucketName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::api::Empty;
use super::{Admin, unexpected};
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::text::quoted;

/// How long a call spends counting the existing contents of a new prefix. After this time, the leader's background job
/// finishes the count.
const COUNT_TIMEOUT: Duration = Duration::from_secs(5);

/// The request of [`super::api::ChangePrefixQuota`]. An absent limit stays unchanged, and 0 removes a limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PrefixQuotaRequest {
    /// A tenant, such as `alice-*`, or a folder, such as `home/alice/`. Its buckets need not exist.
    pub prefix: String,
    /// The limit in bytes.
    pub bytes: Option<u64>,
    /// The limit of versions, delete markers and open uploads together.
    pub objects: Option<u64>,
    /// A tenant's limit in buckets.
    pub buckets: Option<u64>,
    /// The limit of the history, bytes. With 0, it equals the limit in `bytes`.
    pub history_bytes: Option<u64>,
}

/// Names a tenant or a folder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PrefixName {
    /// A tenant, such as `alice-*`, or a folder, such as `home/alice/`.
    pub prefix: String,
}

/// The usage and the quota of a tenant or a folder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct PrefixReport {
    /// The tenant or the folder.
    pub prefix: String,
    /// Whether the contents that existed before tracking began have been counted. Until then the usage is a lower
    /// bound.
    pub is_counted: bool,
    /// Object versions, without delete markers.
    pub objects: u64,
    /// The size of those versions, bytes.
    pub bytes: u64,
    /// The size of the parts of open uploads, bytes.
    pub upload_bytes: u64,
    /// Delete markers.
    pub delete_markers: u64,
    /// Open uploads.
    pub uploads: u64,
    /// The size of the metadata, bytes. Its first MiB does not count towards the quota.
    pub metadata_bytes: u64,
    /// The size of the history, bytes.
    pub history_bytes: u64,
    /// A tenant's buckets; absent for a folder.
    pub buckets: Option<u64>,
    /// The limit of objects, parts and metadata together, bytes.
    pub quota_bytes: Option<u64>,
    /// The limit of versions, delete markers and open uploads together.
    pub quota_objects: Option<u64>,
    /// The limit in buckets.
    pub quota_buckets: Option<u64>,
    /// The limit of the history, bytes. If it is absent, `quota_bytes` limits the history too.
    pub quota_history_bytes: Option<u64>,
    /// The bytes that count towards `quota_bytes`.
    pub charged_bytes: u64,
    /// The number that counts towards `quota_objects`.
    pub charged_objects: u64,
}

/// The request of [`super::api::ListPrefixQuotas`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PrefixPageRequest {
    /// The last prefix of the previous page; empty for the first page.
    pub after: String,
}

/// The response of [`super::api::ListPrefixQuotas`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct PrefixPage {
    /// The next tenants, and then the folders; none after the last.
    pub prefixes: Vec<PrefixReport>,
}

impl PrefixQuotaRequest {
    /// Parses the prefix, and checks that the limits suit it.
    ///
    /// # Errors
    /// Returns [`ErrorCode::InvalidRequest`] if the prefix is malformed, or if the request limits the buckets of a
    /// folder.
    pub fn check(&self) -> RpcResult<QuotaPrefix> {
        let prefix = parse(&self.prefix)?;
        let limits_buckets = self.buckets.is_some_and(|limit| limit > 0);
        if limits_buckets && matches!(prefix, QuotaPrefix::Folder { .. }) {
            return Err(ErrorCode::InvalidRequest.with(format!(
                "cannot limit the buckets of the folder {}: only a tenant, such as 'alice-*', has buckets",
                quoted(&self.prefix)
            )));
        }
        Ok(prefix)
    }
}

pub(super) async fn change(admin: &Admin, request: PrefixQuotaRequest) -> RpcResult<PrefixReport> {
    let prefix = request.check()?;
    admin.wait_for_start().await?;

    let command = ChangePrefix {
        prefix: request.prefix,
        bytes: request.bytes,
        objects: request.objects,
        buckets: request.buckets,
        history_bytes: request.history_bytes,
        removes: false,
    };
    match admin.commit(CommandKind::ChangePrefix(command)).await? {
        Outcome::Done => {}
        Outcome::PrefixRefused(refusal) => return Err(refused(&prefix, refusal)),
        other => return Err(unexpected(&other)),
    }

    let mut record = existing(admin, &prefix).await?;
    if !record.is_counted
        && let Ok(counted) = timeout(COUNT_TIMEOUT, admin.metadata.count_prefix(&prefix)).await
    {
        counted?;
        record = existing(admin, &prefix).await?;
    }
    Ok(report(record))
}

pub(super) async fn show(admin: &Admin, request: PrefixName) -> RpcResult<PrefixReport> {
    let prefix = parse(&request.prefix)?;
    admin.wait_for_start().await?;
    Ok(report(existing(admin, &prefix).await?))
}

pub(super) async fn remove(admin: &Admin, request: PrefixName) -> RpcResult<Empty> {
    let prefix = parse(&request.prefix)?;
    admin.wait_for_start().await?;
    existing(admin, &prefix).await?;

    let command = ChangePrefix {
        prefix: request.prefix,
        removes: true,
        ..ChangePrefix::default()
    };
    match admin.commit(CommandKind::ChangePrefix(command)).await? {
        Outcome::Done => Ok(Empty {}),
        other => Err(unexpected(&other)),
    }
}

pub(super) async fn list(admin: &Admin, request: PrefixPageRequest) -> RpcResult<PrefixPage> {
    let after = match request.after.as_str() {
        "" => None,
        text => Some(parse(text)?),
    };
    admin.wait_for_start().await?;
    admin.metadata.read_barrier().await?;

    let records = admin.metadata.prefixes(after.as_ref()).await?;
    let prefixes = records.into_iter().map(report).collect();
    Ok(PrefixPage { prefixes })
}

/// Parses a prefix. Rejects a prefix that no bucket name can match, because its quota would silently limit nothing.
fn parse(text: &str) -> RpcResult<QuotaPrefix> {
    let advice = match QuotaPrefix::parse(text) {
        Some(QuotaPrefix::Tenant(start)) if !can_begin_bucket_name(&start) => {
            "a tenant is the start of a bucket's name, in lowercase letters, digits, dots and \
             hyphens, followed by one *"
        }
        Some(QuotaPrefix::Folder { bucket, .. }) if BucketName::parse(&bucket).is_err() => {
            "a folder begins with the whole name of one bucket, as in home/alice/"
        }
        Some(QuotaPrefix::Folder { folder, .. }) if folder.split('/').any(|name| name == "*") => {
            "a folder cannot have a wildcard, so give each folder a quota of its own"
        }
        Some(prefix) => return Ok(prefix),
        None => {
            "write a tenant as 'alice-*', a folder with a final slash as home/alice/, and a bucket as home"
        }
    };

    Err(ErrorCode::InvalidRequest.with(format!(
        "{} is neither a tenant nor a folder: {advice}",
        quoted(text)
    )))
}

/// Whether any valid bucket name begins with `start`. A name needs at least three characters and must end with a letter
/// or a digit, so up to three letters are appended.
fn can_begin_bucket_name(start: &str) -> bool {
    let endings = ["", "a", "aa", "aaa"];
    let mut names = endings.iter().map(|ending| format!("{start}{ending}"));
    names.any(|name| BucketName::parse(&name).is_ok())
}

async fn existing(admin: &Admin, prefix: &QuotaPrefix) -> RpcResult<PrefixRecord> {
    let wanted = prefix.clone();
    let record = admin
        .metadata
        .read_latest(move |rows| read::prefix_usage(rows, &wanted))
        .await?;
    record.ok_or_else(|| {
        ErrorCode::NotFound.with(format!(
            "the usage of {} is not tracked: `hamster quota` lists the tracked tenants and folders",
            quoted(&prefix.to_string())
        ))
    })
}

fn refused(prefix: &QuotaPrefix, refusal: PrefixRefusal) -> RpcError {
    let cause = match refusal {
        PrefixRefusal::Overlaps(other) => format!(
            "it overlaps {}, and tenants or folders cannot be nested. Choose another prefix, or remove the existing \
             prefix with `hamster quota PREFIX --remove`",
            quoted(&other)
        ),
        PrefixRefusal::TooMany => format!(
            "the cluster already tracks {QUOTA_PREFIXES_MAX} tenants and folders. Remove one with \
             `hamster quota PREFIX --remove`"
        ),
    };
    let prefix = quoted(&prefix.to_string());
    ErrorCode::FailedPrecondition.with(format!("cannot track {prefix}: {cause}"))
}

fn report(record: PrefixRecord) -> PrefixReport {
    let usage = record.usage.at_least_zero();
    let is_tenant = !record.prefix.contains('/');
    let if_limited = |limit: u64| (limit > 0).then_some(limit);

    PrefixReport {
        prefix: record.prefix,
        is_counted: record.is_counted,
        objects: usage.objects,
        bytes: usage.object_bytes,
        upload_bytes: usage.part_bytes,
        delete_markers: usage.delete_markers,
        uploads: usage.uploads,
        metadata_bytes: usage.metadata_bytes,
        history_bytes: usage.history_bytes,
        buckets: is_tenant.then_some(usage.buckets),
        quota_bytes: if_limited(record.quota.bytes),
        quota_objects: if_limited(record.quota.objects),
        quota_buckets: if_limited(record.quota.buckets),
        quota_history_bytes: if_limited(record.quota.history_bytes),
        charged_bytes: usage.charged_bytes(),
        charged_objects: usage.charged_objects(),
    }
}
