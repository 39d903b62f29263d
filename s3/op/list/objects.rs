//! ListObjects and ListObjectsV2 (AWS, "ListObjects", "ListObjectsV2").

use std::borrow::Cow;

use super::params::{ListRequest, read_token, write_token};
use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::iam::OWNER;
use crate::pipeline::Exchange;
use crate::xml::list;

/// Handles ListObjects.
pub(crate) async fn v1(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let query = ex.head.query();
    let request = ListRequest::parse(&query, "max-keys")?;
    let marker = query.get("marker")?.unwrap_or_default();
    let bucket = ex.existing_bucket().await?;
    let metadata = &ex.service.metadata;
    let _permit = ex.admit_scan().await?;
    let page = metadata
        .list_objects(request.query(bucket, &marker))
        .await?;
    request.check_next_marker(page.next.as_deref())?;
    let mut body = Vec::new();
    list::objects_v1(request.echo(bucket), &marker, &page, OWNER, &mut body).await;
    Ok(Reply::document(body))
}

/// Handles ListObjectsV2.
pub(crate) async fn v2(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let query = ex.head.query();
    let request = ListRequest::parse(&query, "max-keys")?;
    let start_after = query.get("start-after")?.filter(|key| !key.is_empty());
    let token = query.get("continuation-token")?;
    let owner = match query.get("fetch-owner")?.as_deref() {
        None | Some("" | "false") => None,
        Some("true") => Some(OWNER),
        Some(_) => return Err(Code::InvalidArgument.with("fetch-owner must be true or false")),
    };
    let marker = match &token {
        Some(token) => Cow::Owned(read_token(token)?),
        None => start_after.clone().unwrap_or_default(),
    };
    let bucket = ex.existing_bucket().await?;
    let metadata = &ex.service.metadata;
    let _permit = ex.admit_scan().await?;
    let page = metadata
        .list_objects(request.query(bucket, &marker))
        .await?;
    let next_token = page.next.as_deref().map(write_token);
    let continuation = list::Continuation {
        start_after: start_after.as_deref(),
        token: token.as_deref(),
        next_token: next_token.as_deref(),
    };
    let mut body = Vec::new();
    list::objects_v2(
        request.echo(bucket),
        continuation,
        &page.entries,
        owner,
        &mut body,
    )
    .await;
    Ok(Reply::document(body))
}
