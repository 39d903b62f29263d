//! The operations on a bucket's policy and its public access block (AWS, "PutBucketPolicy", "PutPublicAccessBlock" and their Get
//! and Delete counterparts, "GetBucketPolicyStatus").

use raft::state::command::Setting;

use super::{Exchange, xml_body};
use crate::conn::{Reply, ReplyBody};
use crate::error::{Code, S3Error, S3Result};
use crate::iam::policy::{Holder, Policy};
use crate::xml::acl as xml;

async fn stored(ex: &Exchange<'_, '_>) -> S3Result<String> {
    let bucket = ex.bucket_record().await?;
    bucket
        .policy
        .clone()
        .ok_or_else(|| Code::NoSuchBucketPolicy.field("BucketName", &bucket.name))
}

/// Handles GetBucketPolicy.
pub(super) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let mut reply = Reply {
        body: ReplyBody::Bytes(stored(ex).await?.into_bytes()),
        ..Reply::empty(200)
    };
    reply.lines().header("Content-Type", "application/json");
    Ok(reply)
}

/// Handles PutBucketPolicy.
pub(super) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let text = std::str::from_utf8(&document).map_err(|_| malformed("it is not UTF-8"))?;
    check(ex, text).await?;
    ex.change_bucket(Setting::Policy(text.to_owned()), 204)
        .await
}

fn malformed(why: &str) -> S3Error {
    Code::MalformedPolicy.with(format!("The policy is not valid: {why}."))
}

/// Fails unless the request's bucket accepts this policy.
pub(super) async fn check(ex: &Exchange<'_, '_>, text: &str) -> S3Result<()> {
    let bucket = ex.bucket_record().await?;
    let policy =
        Policy::parse(text, Holder::Bucket(&bucket.name)).map_err(|why| malformed(&why))?;
    if let Some(name) = policy
        .key_names()
        .find(|name| ex.service.metadata.keys().named(name).is_none())
    {
        return Err(malformed(&format!(
            "no access key has the name {name:?} of a principal"
        )));
    }
    if policy.is_public()
        && bucket
            .public_access_block
            .is_some_and(|block| block.block_policy)
    {
        return Err(Code::AccessDenied.with(
            "The bucket's public access block refuses public policies (BlockPublicPolicy).",
        ));
    }
    Ok(())
}

/// Handles DeleteBucketPolicy.
pub(super) async fn delete(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.change_bucket(Setting::Policy(String::new()), 204).await
}

/// Handles GetBucketPolicyStatus.
pub(super) async fn status(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let name = ex.existing_bucket().await?;
    let bucket = ex.service.load_bucket(name).await?;
    let policy = bucket.as_ref().and_then(|bucket| bucket.borrowed().policy);
    let policy = policy.ok_or_else(|| Code::NoSuchBucketPolicy.field("BucketName", name))?;
    Ok(Reply::xml(|out| {
        xml::write_policy_status(policy.is_public(), out)
    }))
}

/// Handles GetPublicAccessBlock.
pub(super) async fn get_block(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    match ex.bucket_record().await?.public_access_block {
        Some(block) => Ok(Reply::xml(|out| xml::write_block(block, out))),
        None => Err(Code::NoSuchPublicAccessBlockConfiguration.field("BucketName", ex.bucket()?)),
    }
}

/// Handles PutPublicAccessBlock.
pub(super) async fn put_block(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let block = xml::parse_block(&xml_body::read(ex).await?).await?;
    ex.change_bucket(Setting::PublicAccessBlock(block), 200)
        .await
}

/// Handles DeletePublicAccessBlock.
pub(super) async fn delete_block(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.change_bucket(Setting::NoPublicAccessBlock(true), 204)
        .await
}
