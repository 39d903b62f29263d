//! The handlers of `hamster quota`.

use std::collections::BTreeMap;

use raft::state::command::{ChangeUsage, CommandKind, Outcome};
use raft::state::key;
use raft::state::read;
use raft::state::record::{BucketRecord, Quota, UsageRecord};
use s3::name::BucketName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Admin, unexpected};
use crate::cluster::{ErrorCode, RpcResult};
use crate::text::quoted;

/// The maximum number of entries on a page that have a quota but no bucket.
const ABSENT_PER_PAGE: usize = 256;

/// The request of [`super::api::ChangeQuota`]. An absent limit stays unchanged, and 0 removes a limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct QuotaRequest {
    /// The bucket, which need not exist.
    pub bucket: String,
    /// The limit in bytes.
    pub bytes: Option<u64>,
    /// The limit of versions, delete markers and open uploads together.
    pub objects: Option<u64>,
}

impl QuotaRequest {
    /// Whether the request does more than ask for the usage.
    pub(super) fn is_change(&self) -> bool {
        let query = QuotaRequest {
            bucket: self.bucket.clone(),
            ..QuotaRequest::default()
        };
        *self != query
    }
}

/// A bucket's usage and quota. The usage is absent until the bucket is counted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct UsageReport {
    /// The bucket.
    pub bucket: String,
    /// The bucket's object versions, without delete markers.
    pub objects: Option<u64>,
    /// The size of the object versions, bytes.
    pub bytes: Option<u64>,
    /// The size of the parts of the bucket's uploads in progress, which counts towards the quota
    /// too, bytes.
    pub upload_bytes: Option<u64>,
    /// The bucket's limit in bytes.
    pub quota_bytes: Option<u64>,
    /// The bucket's limit of versions, delete markers and open uploads together.
    pub quota_objects: Option<u64>,
    /// Whether no bucket has this name now. The quota then applies to the next bucket that gets this name.
    pub is_absent: bool,
    /// The length of the bucket's window, seconds; absent if it keeps no history.
    pub history_window_s: Option<u64>,
    /// The size of its history, which does not count towards the quota, bytes.
    pub history_bytes: Option<u64>,
    /// The limit of that size, bytes.
    pub history_limit_bytes: Option<u64>,
    /// The bucket's delete markers.
    pub delete_markers: Option<u64>,
    /// The bucket's open uploads.
    pub uploads: Option<u64>,
    /// The size of the bucket's metadata, bytes. Its first MiB does not count towards the quota.
    pub metadata_bytes: Option<u64>,
    /// The bytes that count towards `quota_bytes`.
    pub charged_bytes: Option<u64>,
    /// The number that counts towards `quota_objects`.
    pub charged_objects: Option<u64>,
}

/// The request of [`super::api::ListUsage`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct UsageRequest {
    /// The last bucket of the previous page; empty for the first page.
    pub after: String,
}

/// The response of [`super::api::ListUsage`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct UsagePage {
    /// The next buckets, including names that have only a quota, in order of name; empty after the last page.
    pub buckets: Vec<UsageReport>,
}

fn window_of(bucket: &BucketRecord) -> Option<u64> {
    bucket.keeps_history().then_some(bucket.history_window_s)
}

fn report(bucket: String, record: UsageRecord) -> UsageReport {
    let UsageRecord {
        usage,
        is_counted,
        quota,
        history,
        is_metadata_counted,
    } = record;
    let usage = usage.at_least_zero();

    UsageReport {
        bucket,
        objects: is_counted.then_some(usage.objects),
        bytes: is_counted.then_some(usage.object_bytes),
        upload_bytes: is_counted.then_some(usage.part_bytes),
        quota_bytes: Some(quota.bytes).filter(|limit| *limit > 0),
        quota_objects: Some(quota.objects).filter(|limit| *limit > 0),
        is_absent: false,
        delete_markers: is_metadata_counted.then_some(usage.delete_markers),
        uploads: is_metadata_counted.then_some(usage.uploads),
        metadata_bytes: is_metadata_counted.then_some(usage.metadata_bytes),
        charged_bytes: is_counted.then_some(usage.charged_bytes()),
        charged_objects: is_counted.then_some(usage.charged_objects()),
        history_window_s: None,
        history_bytes: history.map(|history| history.bytes),
        history_limit_bytes: history
            .map(|history| history.limit_bytes)
            .filter(|limit| *limit > 0),
    }
}

pub(super) async fn change(admin: &Admin, request: QuotaRequest) -> RpcResult<UsageReport> {
    let QuotaRequest {
        bucket,
        bytes,
        objects,
    } = request;
    admin.wait_for_start().await?;
    let record = admin.metadata.bucket(&bucket).await?;
    let exists = record.is_some();

    let is_change = bytes.is_some() || objects.is_some();
    if is_change {
        if !exists && BucketName::parse(&bucket).is_err() {
            return Err(ErrorCode::InvalidRequest.with(format!(
                "{bucket} is not a valid name for a bucket: `hamster quota` lists the buckets",
                bucket = quoted(&bucket)
            )));
        }
        let change = ChangeUsage {
            bucket: bucket.clone(),
            quota_bytes: bytes,
            quota_objects: objects,
            ..ChangeUsage::default()
        };
        match admin.commit(CommandKind::ChangeUsage(change)).await? {
            Outcome::Done => {}
            other => return Err(unexpected(&other)),
        }
    }

    // An overlong name cannot be looked up in the store.
    let is_name = key::check_bucket(&bucket).is_ok();
    let usage = if is_name {
        let name = bucket.clone();
        admin
            .metadata
            .read_latest(move |rows| read::usage(rows, &name))
            .await?
    } else {
        UsageRecord::default()
    };

    if !exists && !is_change && usage.quota == Quota::default() {
        return Err(ErrorCode::NotFound.with(format!(
            "the bucket {bucket} does not exist: `hamster quota` lists the buckets",
            bucket = quoted(&bucket)
        )));
    }

    Ok(UsageReport {
        is_absent: !exists,
        history_window_s: record.as_deref().and_then(window_of),
        ..report(bucket, usage)
    })
}

pub(super) async fn list(
    admin: &Admin,
    UsageRequest { after }: UsageRequest,
) -> RpcResult<UsagePage> {
    if !after.is_empty() && key::check_bucket(&after).is_err() {
        return Err(ErrorCode::InvalidRequest
            .with("`after` is not a bucket name: give the last bucket of the previous page"));
    }

    admin.wait_for_start().await?;
    admin.metadata.read_barrier().await?;

    let buckets = admin.metadata.bucket_states(&after).await?;
    let last = buckets.last().map(|bucket| bucket.record.name.as_str());
    let quotas = admin
        .metadata
        .uncounted_quotas(&after, last, ABSENT_PER_PAGE)
        .await?;

    let mut windows = BTreeMap::new();
    let mut usages = Vec::new();
    for bucket in buckets {
        windows.insert(bucket.record.name.clone(), window_of(&bucket.record));
        usages.push((bucket.record.name, bucket.usage));
    }

    let mut buckets = merge(usages, quotas, ABSENT_PER_PAGE);
    for report in &mut buckets {
        report.history_window_s = windows.remove(&report.bucket).flatten();
    }
    Ok(UsagePage { buckets })
}

/// Merges a page of buckets with the first `quotas` in the same range of names. At most `quotas_max` quotas were read.
fn merge(
    mut buckets: Vec<(String, UsageRecord)>,
    quotas: Vec<(String, UsageRecord)>,
    quotas_max: usize,
) -> Vec<UsageReport> {
    // If the list of quotas is full, more may follow, so the page must end at the last quota.
    if let Some((last, _)) = quotas.get(quotas_max - 1) {
        buckets.retain(|(name, _)| name <= last);
    }

    let mut page = BTreeMap::new();
    for (name, usage) in quotas {
        page.insert(
            name.clone(),
            UsageReport {
                is_absent: true,
                ..report(name, usage)
            },
        );
    }
    for (name, usage) in buckets {
        page.insert(name.clone(), report(name, usage));
    }

    page.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(names: &str) -> Vec<(String, UsageRecord)> {
        names
            .split(' ')
            .map(|name| (name.to_owned(), UsageRecord::default()))
            .collect()
    }

    #[test]
    fn a_page_has_buckets_and_quotas_in_order_and_skips_no_quota() {
        let page = merge(named("b d f"), named("a d e"), 4);
        let names: Vec<_> = page
            .iter()
            .map(|it| (it.bucket.as_str(), it.is_absent))
            .collect();
        assert_eq!(
            names,
            [
                ("a", true),
                ("b", false),
                ("d", false),
                ("e", true),
                ("f", false)
            ]
        );
        assert_eq!(merge(named("b d f"), named("a d e"), 3), page[..4]);
    }
}
