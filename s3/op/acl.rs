//! The ACL and object ownership operations. They behave as AWS does for buckets with ACLs disabled (AWS, "Controlling
//! ownership of objects and disabling ACLs for your bucket").

use super::get_object::existing_object;
use super::{Exchange, OWNER, xml_body};
use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::xml::acl as xml;

/// Checks that the request's bucket or object exists.
async fn check_exists(ex: &Exchange<'_, '_>) -> S3Result<()> {
    if ex.route.key.is_some() {
        return existing_object(ex).await.map(drop);
    }
    ex.existing_bucket().await.map(drop)
}

/// Handles GetBucketAcl and GetObjectAcl.
pub(super) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    check_exists(ex).await?;
    Ok(Reply::xml(|out| xml::owner_has_full_control(OWNER, out)))
}

/// Handles PutBucketAcl and PutObjectAcl. Accepts only full control for the owner, which changes nothing. `dispatch`
/// has already rejected headers that grant more.
pub(super) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    check_exists(ex).await?;
    let has_canned_acl = ex.head.header("x-amz-acl").is_some();
    if has_canned_acl || xml::is_full_control_of(OWNER, &document).await? {
        return Ok(Reply::empty(200));
    }
    Err(Code::AccessControlListNotSupported.into())
}

/// Handles GetBucketOwnershipControls.
pub(super) async fn get_ownership(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    check_exists(ex).await?;
    Ok(Reply::xml(xml::bucket_owner_enforced))
}

/// Handles PutBucketOwnershipControls: objects belong to the bucket's owner, and this can't be changed.
pub(super) async fn put_ownership(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    check_exists(ex).await?;
    match xml::parse_ownership(&document).await?.as_str() {
        "BucketOwnerEnforced" => Ok(Reply::empty(200)),
        "BucketOwnerPreferred" | "ObjectWriter" => {
            Err(Code::NotImplemented
                .with("Object ownership other than BucketOwnerEnforced is not implemented."))
        }
        _ => Err(Code::MalformedXML.into()),
    }
}
