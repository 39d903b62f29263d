//! ListBuckets (AWS, "ListBuckets").

use super::params::{limit, read_token, write_token};
use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::iam::OWNER;
use crate::pipeline::Exchange;
use crate::xml;

/// The maximum number of buckets per page (AWS, "ListBuckets").
const PAGE_MAX: u32 = 10_000;

/// Handles ListBuckets (AWS, "ListBuckets").
pub(crate) async fn list(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let query = ex.head.query();
    let page_size = limit(&query, "max-buckets", PAGE_MAX)?;
    if page_size == 0 {
        return Err(Code::InvalidArgument.with("max-buckets must be at least 1"));
    }
    let prefix = query.get("prefix")?;
    let region = query.get("bucket-region")?;
    // AWS allows an empty token in ListBuckets, but not in ListObjectsV2.
    let token = query
        .get("continuation-token")?
        .filter(|token| !token.is_empty());
    let marker = token.map(|token| read_token(&token)).transpose()?;
    let cluster_region = ex.service.region();
    let wants_other_region = region.is_some_and(|region| region != cluster_region);
    let (buckets, has_more) = if wants_other_region {
        (Vec::new(), false)
    } else {
        let prefix = prefix.as_deref().unwrap_or_default();
        let marker = marker.as_deref().unwrap_or_default();
        let metadata = &ex.service.metadata;
        ex.scan(metadata.list_buckets(prefix, marker, page_size as usize))
            .await?
    };
    let next_token = match buckets.last() {
        Some(last) if has_more => Some(write_token(&last.name)),
        _ => None,
    };
    Ok(Reply::xml(|out| {
        xml::list::buckets(
            OWNER,
            prefix.as_deref(),
            &cluster_region,
            &buckets,
            next_token.as_deref(),
            out,
        );
    }))
}
