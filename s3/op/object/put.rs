//! PutObject (AWS, "PutObject").

use std::sync::Arc;

use raft::state::record::{Bytes16, VersionRecord};

use crate::conn::Reply;
use crate::error::S3Result;
use crate::pipeline::receive::{self, NewObject, Received};
use crate::pipeline::{Exchange, expiry, headers, import};
use crate::request::encryption::{self, CustomerKey};
use crate::request::{checksum, object_headers, tags};

/// Handles PutObject.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let mut parsed = parse_new_object(ex).await;
    if parsed.is_err() && ex.must_confirm_before(&parsed) {
        // The caller may have been given a permission that this node does not know about yet.
        Box::pin(ex.confirm()).await?;
        parsed = Box::pin(parse_new_object(ex)).await;
        if parsed.is_ok() {
            ex.access.denial.take();
        }
    }

    let (new_object, customer_key) = parsed?;
    let destination = new_object.destination(ex)?;
    let received =
        receive::receive(ex, destination, checksum::DEFAULT, customer_key.as_ref()).await?;
    let (_version, reply) = commit(ex, received, new_object, customer_key.as_ref()).await?;
    Ok(reply)
}

/// Parses and authorises the headers of a new object. [`commit`] gives it its version id.
pub(crate) async fn parse_new_object(
    ex: &Exchange<'_, '_>,
) -> S3Result<(Box<NewObject>, Option<CustomerKey>)> {
    let headers = Some(object_headers::stored_headers(ex.head)?);
    let storage_class = object_headers::storage_class(ex.head)?;
    let tags = tags::from_head(ex.head)?;
    let customer_key = ex.customer_key_for_write()?;
    let precondition = import::add_to(ex, headers::checked_precondition(ex).await?)?;

    let bucket = ex.bucket_for_write().await?;
    let storage_class = storage_class.unwrap_or_else(|| bucket.default_storage_class());
    let lock = ex.new_object_lock().await?;
    let grants = ex.authorise_new_object(tags.as_ref(), lock).await?;

    let new_object = Box::new(NewObject {
        version_id: Bytes16::default(),
        headers,
        storage_class,
        lock,
        tags,
        grants,
        precondition,
    });
    Ok((new_object, customer_key))
}

/// Commits a received body as the new object. Returns the version and the reply.
pub(crate) async fn commit(
    ex: &mut Exchange<'_, '_>,
    received: Box<Received>,
    mut new_object: Box<NewObject>,
    customer_key: Option<&CustomerKey>,
) -> S3Result<(Arc<VersionRecord>, Reply)> {
    let checksum = received.checksum();
    new_object.version_id = ex.service.new_id(ex.now_ms).into();
    let version = received.put_version(ex, new_object).await?;

    let mut reply = Reply::empty(200);
    let mut lines = reply.lines();
    lines.etag(version.md5, version.part_count);
    headers::write_version_id(&mut lines, &version);
    expiry::write_expiration_header(ex, &version, &mut lines);
    encryption::write_version_headers(&version, customer_key, &mut lines);
    if let Some(checksum) = &checksum {
        headers::write_checksum(&mut lines, checksum);
        lines.constant("x-amz-checksum-type", "FULL_OBJECT");
    }
    Ok((version, reply))
}
