//! The handlers of `hamster quota`.

use raft::state::command::{ChangeUsage, CommandKind, Outcome};
use raft::state::record::UsageRecord;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Admin, unexpected};
use crate::cluster::{ErrorCode, RpcResult};

/// The request of [`super::api::ChangeQuota`]. An absent limit stays as it is, and 0 removes it. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct QuotaRequest {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// The limit in bytes.
    #[prost(uint64, optional, tag = "2")]
    pub bytes: Option<u64>,
    /// The limit in object versions.
    #[prost(uint64, optional, tag = "3")]
    pub objects: Option<u64>,
}

impl QuotaRequest {
    /// Whether the request does more than ask for the usage.
    pub(super) fn is_change(&self) -> bool {
        *self != QuotaRequest { bucket: self.bucket.clone(), ..QuotaRequest::default() }
    }
}

/// A bucket's usage and quota. The usage is absent until the bucket is counted. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct UsageReport {
    /// The bucket.
    #[prost(string, tag = "1")]
    pub bucket: String,
    /// Its object versions, without delete markers.
    #[prost(uint64, optional, tag = "2")]
    pub objects: Option<u64>,
    /// Their size, bytes.
    #[prost(uint64, optional, tag = "3")]
    pub bytes: Option<u64>,
    /// The size of the parts of its uploads in progress, which counts towards the quota too, bytes.
    #[prost(uint64, optional, tag = "4")]
    pub upload_bytes: Option<u64>,
    /// Its limit in bytes.
    #[prost(uint64, optional, tag = "5")]
    pub quota_bytes: Option<u64>,
    /// Its limit in object versions.
    #[prost(uint64, optional, tag = "6")]
    pub quota_objects: Option<u64>,
}

/// The request of [`super::api::ListUsage`]. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct UsageRequest {
    /// The last bucket of the previous page; empty for the first page.
    #[prost(string, tag = "1")]
    pub after: String,
}

/// The response of [`super::api::ListUsage`]. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, JsonSchema)]
pub struct UsagePage {
    /// The next buckets by name; none after the last.
    #[prost(message, repeated, tag = "1")]
    pub buckets: Vec<UsageReport>,
}

fn report(bucket: String, UsageRecord { usage, is_counted, quota }: UsageRecord) -> UsageReport {
    UsageReport {
        bucket,
        objects: is_counted.then_some(usage.objects),
        bytes: is_counted.then_some(usage.object_bytes),
        upload_bytes: is_counted.then_some(usage.part_bytes),
        quota_bytes: Some(quota.bytes).filter(|limit| *limit > 0),
        quota_objects: Some(quota.objects).filter(|limit| *limit > 0),
    }
}

pub(super) async fn change(
    admin: &Admin,
    QuotaRequest { bucket, bytes, objects }: QuotaRequest,
) -> RpcResult<UsageReport> {
    admin.wait_for_start().await?;
    let missing = || {
        ErrorCode::NotFound
            .with(format!("the bucket {bucket:?} does not exist: `hamster quota` lists the buckets"))
    };
    admin.metadata.bucket(&bucket).await?.ok_or_else(missing)?;
    if bytes.or(objects).is_some() {
        let change =
            ChangeUsage { bucket: bucket.clone(), quota_bytes: bytes, quota_objects: objects, initial: None };
        match admin.metadata.commit(CommandKind::ChangeUsage(change)).await? {
            Outcome::Done => {}
            Outcome::NoSuchBucket => return Err(missing()),
            other => return Err(unexpected(&other)),
        }
    }
    let usage = admin.metadata.usage(&bucket).await?;
    Ok(report(bucket, usage))
}

pub(super) async fn list(admin: &Admin, UsageRequest { after }: UsageRequest) -> RpcResult<UsagePage> {
    admin.wait_for_start().await?;
    admin.metadata.read_barrier().await?;
    let page = admin.metadata.bucket_states(&after).await?;
    Ok(UsagePage {
        buckets: page.into_iter().map(|bucket| report(bucket.record.name, bucket.usage)).collect(),
    })
}
