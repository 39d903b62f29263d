//! Answers the requests of `mc quota`, which knows only a bucket's limit in bytes. The bucket's other limits stay
//! unchanged.

use s3::minio::admin::Response;
use serde::Deserialize;
use serde_json::json;

use super::session::{Session, empty, failure, plain};
use crate::admin::api::{ChangeQuota, QuotaRequest, UsageReport};
use crate::admin::keys::invalid;
use crate::cluster::{ErrorCode, RpcResult};

/// The only supported kind of quota, which rejects writes beyond the limit.
const HARD: &str = "hard";

/// An unknown field is an error, because it might be another limit.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct BucketQuota {
    /// The limit in bytes; 0 for none.
    size: u64,
    /// The earlier name of `size`.
    quota: u64,
    rate: u64,
    requests: u64,
    quotatype: String,
}

pub(super) async fn set(session: &Session<'_>) -> RpcResult<Response> {
    let quota: BucketQuota = serde_json::from_slice(&session.request.body)
        .map_err(|why| invalid(format!("cannot understand the quota: {why}")))?;
    let is_hard = quota.quotatype.is_empty() || quota.quotatype == HARD;
    if !is_hard || quota.rate > 0 || quota.requests > 0 {
        return Err(invalid(
            "Hamster cannot enforce this quota: give only a hard limit of the size, without a rate or requests",
        ));
    }
    let Some(usage) = usage(session).await? else {
        return Ok(no_such_bucket());
    };

    let request = QuotaRequest {
        bucket: usage.bucket,
        bytes: Some(if quota.size > 0 {
            quota.size
        } else {
            quota.quota
        }),
        objects: None,
    };
    session.call::<ChangeQuota>(request).await?;
    Ok(empty(200))
}

pub(super) async fn info(session: &Session<'_>) -> RpcResult<Response> {
    let Some(usage) = usage(session).await? else {
        return Ok(no_such_bucket());
    };

    let bytes = usage.quota_bytes.unwrap_or(0);
    let kind = if bytes > 0 { HARD } else { "" };
    Ok(plain(
        &json!({"size": bytes, "quota": bytes, "quotatype": kind}),
    ))
}

/// Returns the usage of the request's bucket; `None` if it does not exist.
async fn usage(session: &Session<'_>) -> RpcResult<Option<UsageReport>> {
    // mc does not strip a trailing slash from its argument.
    let request = QuotaRequest {
        bucket: session
            .parameter("bucket")?
            .trim_end_matches('/')
            .to_owned(),
        ..QuotaRequest::default()
    };
    match session.call::<ChangeQuota>(request).await {
        Ok(usage) => Ok(Some(usage).filter(|usage| !usage.is_absent)),
        Err(error) if error.code() == ErrorCode::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn no_such_bucket() -> Response {
    failure(404, "NoSuchBucket", "The specified bucket does not exist")
}
