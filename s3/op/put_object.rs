//! PutObject (AWS, "PutObject").

use super::receive::NewObject;
use super::{Exchange, headers, receive};
use crate::conn::Reply;
use crate::error::S3Result;
use crate::request::{checksum, encryption, object_headers, tags};

/// Handles PutObject.
pub(super) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let headers = Some(object_headers::stored_headers(ex.head)?);
    let storage_class = object_headers::storage_class(ex.head)?;
    let tags = tags::from_head(ex.head)?;
    let customer_key = ex.customer_key_for_write()?;
    let precondition = headers::write_precondition(ex).await?;
    ex.bucket_for_write().await?;
    let lock = ex.new_object_lock().await?;
    let partition = ex.partition()?;
    let received = receive::receive(ex, partition, checksum::DEFAULT, customer_key.as_ref()).await?;
    let checksum = received.checksum();
    let version_id = ex.service.new_id(ex.now_ms).into();
    let version = received
        .put_version(ex, NewObject { version_id, headers, storage_class, lock, tags, precondition })
        .await?;
    let mut reply = Reply::empty(200);
    let mut lines = reply.lines();
    lines.etag(&version.etag());
    headers::write_version_id(&mut lines, &version);
    encryption::write_version_headers(&version, customer_key.as_ref(), &mut lines);
    if let Some(checksum) = &checksum {
        headers::write_checksum(&mut lines, checksum);
        lines.header("x-amz-checksum-type", "FULL_OBJECT");
    }
    Ok(reply)
}
