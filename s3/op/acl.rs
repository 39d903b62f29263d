//! The ACL and object ownership operations (AWS, "Controlling ownership of objects and disabling ACLs for your bucket").

use raft::state::command::{Setting, VersionChange};
use raft::state::record::Ownership;

use super::get_object::existing_object;
use super::{Exchange, OWNER, xml_body};
use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::iam::acl::Acl;
use crate::xml::acl as xml;

/// Handles GetBucketAcl and GetObjectAcl. It shows the grants that are in effect.
pub(super) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let bucket = ex.bucket_record().await?;
    let grants = if ex.route.key.is_some() {
        existing_object(ex).await?.version.grants
    } else {
        bucket.grants
    };
    let is_ignored = !bucket.has_acls()
        || bucket
            .public_access_block
            .is_some_and(|block| block.ignore_acls);
    Ok(Reply::xml(|out| {
        xml::write(OWNER, if is_ignored { 0 } else { grants }, out)
    }))
}

/// Handles PutBucketAcl and PutObjectAcl.
pub(super) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let bucket = ex.bucket_record().await?;
    let acl = match Acl::from_head(ex.head)? {
        Some(_) if !document.is_empty() => {
            return Err(Code::UnexpectedContent
                .with("The request has an ACL in its headers and in its body: send one of them."));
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
    // A cluster that is being upgraded accepts a private ACL too, although it cannot store ACLs yet.
    if !bucket.has_acls() && existing_object(ex).await?.version.grants == 0 {
        return unchanged(ex).await;
    }
    ex.change_version(VersionChange::Grants(grants), 200).await
}

/// Replies to a request that asks for the present state.
async fn unchanged(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.authorise_without_commit().await?;
    Ok(Reply::empty(200))
}

/// Handles GetBucketOwnershipControls.
pub(super) async fn get_ownership(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    match ex.bucket_record().await?.ownership() {
        Ownership::Deleted => {
            Err(Code::OwnershipControlsNotFoundError.field("BucketName", ex.bucket()?))
        }
        ownership => Ok(Reply::xml(|out| xml::write_ownership(ownership, out))),
    }
}

/// Handles PutBucketOwnershipControls.
pub(super) async fn put_ownership(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let ownership = xml::parse_ownership(&xml_body::read(ex).await?).await?;
    if ownership == ex.bucket_record().await?.ownership() {
        return unchanged(ex).await;
    }
    ex.change_bucket(Setting::Ownership(ownership.into()), 200)
        .await
        .map_err(|error| match error.code() {
            Code::AccessControlListNotSupported => Code::InvalidBucketAclWithObjectOwnership.into(),
            _ => error,
        })
}

/// Handles DeleteBucketOwnershipControls, which enables ACLs.
pub(super) async fn delete_ownership(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.change_bucket(Setting::Ownership(Ownership::Deleted.into()), 204)
        .await
}
