//! The ACL operations, which buckets and objects share (AWS, "Access control list (ACL) overview").

use raft::state::command::{Setting, VersionChange};

use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::iam::OWNER;
use crate::iam::acl::Acl;
use crate::pipeline::lookup::existing_object;
use crate::pipeline::{Exchange, xml_body};
use crate::xml::acl as xml;

/// Handles GetBucketAcl and GetObjectAcl. The reply lists only the grants that are in effect.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let bucket = ex.bucket_record().await?;
    let grants = if ex.route.key.is_some() {
        existing_object(ex).await?.version.grants
    } else {
        bucket.grants
    };

    let ignores_acls = bucket
        .public_access_block
        .is_some_and(|block| block.ignore_acls);
    let effective_grants = if bucket.has_acls() && !ignores_acls {
        grants
    } else {
        0
    };

    Ok(Reply::xml(|out| xml::write(OWNER, effective_grants, out)))
}

/// Handles PutBucketAcl and PutObjectAcl.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let bucket = ex.bucket_record().await?;

    let acl = match Acl::from_head(ex.head)? {
        Some(_) if !document.is_empty() => {
            return Err(Code::UnexpectedContent.into());
        }
        Some(acl) => acl,
        None => xml::parse(&document).await?,
    };
    let grants = ex.accepted_grants(acl).await?;

    if ex.route.key.is_none() {
        return if grants == bucket.grants {
            unchanged(ex).await
        } else {
            ex.change_bucket(Setting::Grants(grants), 200).await
        };
    }

    if !bucket.has_acls() && existing_object(ex).await?.version.grants == 0 {
        return unchanged(ex).await;
    }
    ex.change_version(VersionChange::Grants(grants), 200).await
}

/// Replies to a write that would change nothing, without committing it.
pub(crate) async fn unchanged(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.authorise_without_commit().await?;
    Ok(Reply::empty(200))
}
