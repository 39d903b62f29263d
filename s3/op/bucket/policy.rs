//! The operations on a bucket's policy and its public access block (AWS, "PutBucketPolicy",
//! "PutPublicAccessBlock" and their Get and Delete counterparts, "GetBucketPolicyStatus").

use raft::state::command::Setting;

use crate::conn::{Reply, ReplyBody};
use crate::error::{Code, S3Result};
use crate::pipeline::write_checks::{check_policy, malformed_policy};
use crate::pipeline::{Exchange, xml_body};
use crate::xml::acl as xml;

/// Returns the text of the bucket's policy; fails if it has none.
async fn stored(ex: &Exchange<'_, '_>) -> S3Result<String> {
    // A view is never public. Return NoSuchBucketPolicy, because `mc stat` would report a view as public after any
    // other error.
    if let Some(view) = &ex.access.view {
        return Err(Code::NoSuchBucketPolicy
            .with(format!(
                "A view has no policy of its own. The policy of the bucket {} applies to its signed requests.",
                view.bucket
            ))
            .field("BucketName", view.name.as_str()));
    }

    let bucket = ex.bucket_record().await?;
    bucket
        .policy
        .clone()
        .ok_or_else(|| Code::NoSuchBucketPolicy.into())
}

/// Handles GetBucketPolicy.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let mut reply = Reply {
        body: ReplyBody::Bytes(stored(ex).await?.into_bytes()),
        ..Reply::empty(200)
    };
    reply.lines().header("Content-Type", "application/json");
    Ok(reply)
}

/// Handles PutBucketPolicy.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let text = std::str::from_utf8(&document).map_err(|_| malformed_policy("it is not UTF-8"))?;
    let warnings = check_policy(ex, text).await?.warnings();

    let mut reply = ex
        .change_bucket(Setting::Policy(text.to_owned()), 204)
        .await?;

    // S3 has no field for a warning, and most clients do not show this header, so log the warning as well.
    for warning in warnings {
        tracing::warn!(
            bucket = ex.bucket()?,
            warning,
            "a bucket policy was stored with a warning"
        );
        reply.lines().header("x-hamster-warning", warning);
    }
    Ok(reply)
}

/// Handles DeleteBucketPolicy.
pub(crate) async fn delete(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.change_bucket(Setting::Policy(String::new()), 204).await
}

/// Handles GetBucketPolicyStatus.
pub(crate) async fn status(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let name = ex.existing_bucket().await?;
    let bucket = ex.service.load_bucket(name).await?;
    let policy = bucket.as_ref().and_then(|bucket| bucket.borrowed().policy);
    let policy = policy.ok_or(Code::NoSuchBucketPolicy)?;
    Ok(Reply::xml(|out| {
        xml::write_policy_status(policy.is_public(), out)
    }))
}

/// Handles GetPublicAccessBlock.
pub(crate) async fn get_block(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    match ex.bucket_record().await?.public_access_block {
        Some(block) => Ok(Reply::xml(|out| xml::write_block(block, out))),
        None => Err(Code::NoSuchPublicAccessBlockConfiguration.into()),
    }
}

/// Handles PutPublicAccessBlock.
pub(crate) async fn put_block(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let block = xml::parse_block(&xml_body::read(ex).await?).await?;
    ex.change_bucket(Setting::PublicAccessBlock(block), 200)
        .await
}

/// Handles DeletePublicAccessBlock.
pub(crate) async fn delete_block(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.change_bucket(Setting::NoPublicAccessBlock(true), 204)
        .await
}
