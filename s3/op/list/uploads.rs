//! ListMultipartUploads and ListParts (AWS, "ListMultipartUploads", "ListParts").

use raft::state::record::Bytes16;

use super::params::{ListRequest, limit, url_encoding};
use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::iam::OWNER;
use crate::limits::LIST_KEYS_MAX;
use crate::op::multipart::{missing_upload, upload_id};
use crate::pipeline::listing::Listing;
use crate::pipeline::{Exchange, expiry};
use crate::request::encryption;
use crate::xml::{list, multipart};

/// Handles ListMultipartUploads.
pub(crate) async fn uploads(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let query = ex.head.query();
    let request = ListRequest::parse(&query, "max-uploads")?;
    let key_marker = query.get("key-marker")?.unwrap_or_default();
    // Without a key marker, an upload id marker is ignored, as AWS documents.
    let id_marker = query
        .get("upload-id-marker")?
        .filter(|id| !id.is_empty() && !key_marker.is_empty());
    let after_upload = match &id_marker {
        Some(text) => Some(Bytes16::from_hex(text).ok_or_else(|| {
            Code::InvalidArgument
                .with("Invalid uploadId marker")
                .field("ArgumentName", "upload-id-marker")
        })?),
        None => None,
    };

    let bucket = ex.existing_bucket().await?;
    let metadata = &ex.service.metadata;
    let mut listing = Listing::admit(ex, request.max).await?;
    let page = metadata
        .list_uploads(request.query(bucket, &key_marker), after_upload)
        .await?;
    request.check_next_marker(page.next.as_ref().map(|(key, _)| key.as_str()))?;
    let markers = (
        key_marker.as_ref(),
        id_marker.as_deref().unwrap_or_default(),
    );

    let echo = request.echo(bucket);
    let bytes = list::entries_bytes_max(echo, &page.entries, |upload| (&upload.key, None));
    let mut body = listing.reserve_document(ex, bytes).await?;
    multipart::uploads(echo, markers, &page, OWNER, &mut body).await;
    Ok(listing.reply(body))
}

/// Handles ListParts.
pub(crate) async fn parts(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let query = ex.head.query();
    let id = upload_id(ex).await?;
    let customer_key = ex.customer_key(&encryption::OBJECT_KEY_HEADERS)?;
    let max = limit(&query, "max-parts", LIST_KEYS_MAX)?;
    let is_url_encoded = url_encoding(&query)?;
    let marker = match query.get("part-number-marker")?.as_deref() {
        None | Some("") => 0,
        Some(text) => text.parse::<u32>().map_err(|_| {
            Code::InvalidArgument
                .with("Argument part-number-marker must be an integer between 0 and 2147483647")
                .field("ArgumentName", "part-number-marker")
        })?,
    };

    let bucket = ex.bucket()?;
    let key = ex.key()?;
    let metadata = &ex.service.metadata;
    let parts_page = ex
        .scan(metadata.list_parts(bucket, key, id, marker, max as usize))
        .await?;
    let Some(page) = parts_page else {
        return Err(missing_upload(ex).await);
    };
    encryption::check_upload_key_if_needed(&page.upload, customer_key.as_ref())?;

    let echo = multipart::PartsEcho {
        bucket,
        key,
        marker,
        max,
        is_url_encoded,
    };
    let mut reply = Reply::xml(|out| multipart::parts(echo, &page, OWNER, out));
    expiry::write_abort_headers(ex, page.upload.created_ms, &mut reply.lines());
    Ok(reply)
}
