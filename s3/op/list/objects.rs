//! ListObjects and ListObjectsV2 (AWS, "ListObjects", "ListObjectsV2").

use std::borrow::Cow;

use raft::state::catalog::list::ListedObject;
use raft::state::record::VersionRecord;

use super::metadata::prepare_objects;
use super::params::{ListRequest, asks_for_restore_status, flag, read_token, write_token};
use crate::conn::Reply;
use crate::error::S3Result;
use crate::iam::OWNER;
use crate::pipeline::Exchange;
use crate::pipeline::listing::Listing;
use crate::xml::list;

/// Handles ListObjects.
pub(crate) async fn v1(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let query = ex.head.query();
    let request = ListRequest::parse(&query, "max-keys")?;
    let marker = query.get("marker")?.unwrap_or_default();

    let bucket = ex.existing_bucket().await?;
    let mut listing = Listing::admit(ex, request.max).await?;
    let page = ex
        .list_objects(request.query(bucket, &marker), false)
        .await?;
    request.check_next_marker(page.next.as_deref())?;
    let echo = list::ListEcho {
        has_restore_status: asks_for_restore_status(ex.head),
        ..request.echo(ex.requested_bucket()?)
    };

    let bytes = list::entries_bytes_max(echo, &page.entries, key_and_record);
    let mut body = listing.reserve_document(ex, bytes).await?;
    list::objects_v1(echo, &marker, &page, OWNER, &mut body).await;
    Ok(listing.reply(body))
}

/// Handles ListObjectsV2.
pub(crate) async fn v2(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let query = ex.head.query();
    let request = ListRequest::parse(&query, "max-keys")?;
    let start_after = query.get("start-after")?.filter(|key| !key.is_empty());
    let token = query.get("continuation-token")?;
    let owner = flag(&query, "fetch-owner")?.then_some(OWNER);
    let has_metadata = flag(&query, crate::METADATA_PARAMETER)?;
    let marker = match &token {
        Some(token) => Cow::Owned(read_token(token)?),
        None => start_after.clone().unwrap_or_default(),
    };

    let bucket = ex.existing_bucket().await?;
    let mut listing = Listing::admit(ex, request.max).await?;
    let list_query = request.query(bucket, &marker);
    let mut page = ex.list_objects(list_query, has_metadata).await?;
    if has_metadata {
        Box::pin(prepare_objects(ex, &mut page)).await;
    }

    let next_token = page.next.as_deref().map(write_token);
    let continuation = list::Continuation {
        start_after: start_after.as_deref(),
        token: token.as_deref(),
        next_token: next_token.as_deref(),
    };
    let echo = list::ListEcho {
        has_restore_status: asks_for_restore_status(ex.head),
        ..request.echo(ex.requested_bucket()?)
    };

    let bytes = list::entries_bytes_max(echo, &page.entries, key_and_record);
    let mut body = listing.reserve_document(ex, bytes).await?;
    list::objects_v2(echo, continuation, &page.entries, owner, &mut body).await;
    Ok(listing.reply(body))
}

fn key_and_record(object: &ListedObject) -> (&str, Option<&VersionRecord>) {
    (&object.key, object.record.as_deref())
}
