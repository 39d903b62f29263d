//! The object ownership of a bucket (AWS, "Controlling ownership of objects and disabling ACLs for
//! your bucket").

use raft::state::command::Setting;
use raft::state::record::Ownership;

use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::op::acl::unchanged;
use crate::pipeline::{Exchange, xml_body};
use crate::xml::acl as xml;

/// Handles GetBucketOwnershipControls.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    match ex.bucket_record().await?.ownership() {
        Ownership::Deleted => Err(Code::OwnershipControlsNotFoundError.into()),
        ownership => Ok(Reply::xml(|out| xml::write_ownership(ownership, out))),
    }
}

/// Handles PutBucketOwnershipControls.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let ownership = xml::parse_ownership(&xml_body::read(ex).await?).await?;
    if ownership == ex.bucket_record().await?.ownership() {
        return unchanged(ex).await;
    }

    let setting = Setting::Ownership(ownership.into());
    match ex.change_bucket(setting, 200).await {
        // ACLs cannot be disabled while the bucket's own ACL grants something.
        Err(error) if error.code() == Code::AccessControlListNotSupported => {
            Err(Code::InvalidBucketAclWithObjectOwnership.into())
        }
        result => result,
    }
}

/// Handles DeleteBucketOwnershipControls, which enables ACLs.
pub(crate) async fn delete(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.change_bucket(Setting::Ownership(Ownership::Deleted.into()), 204)
        .await
}
