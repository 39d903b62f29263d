//! ListBuckets (AWS, "ListBuckets").
//!
//! AWS rejects a caller without `s3:ListAllMyBuckets`. Hamster, like MinIO, gives such a caller the buckets that it may
//! use, because many tools begin with this request. An explicit Deny of that action still rejects the request.

use raft::state::catalog::list::ListedBucket;

use super::params::{limit, read_token, write_token};
use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::iam::OWNER;
use crate::iam::access::Reason;
use crate::iam::action::Action;
use crate::iam::principal::Identity;
use crate::pipeline::Exchange;
use crate::pipeline::authorise::Check;
use crate::pipeline::listing::Listing;
use crate::xml;

/// The maximum number of buckets per page (AWS, "ListBuckets").
const PAGE_MAX: u32 = 10_000;
/// The number of buckets that are read at a time to find the usable ones.
const SCAN_BUCKETS: usize = 1000;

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

    let mut listing = Listing::admit(ex, PAGE_MAX).await?;
    let (buckets, has_more) = if wants_other_region {
        (Vec::new(), false)
    } else {
        let prefix = prefix.as_deref().unwrap_or_default();
        let marker = marker.as_deref().unwrap_or_default();
        let page_size = page_size as usize;
        if ex.decide(&ex.check(Action::LIST_ALL_MY_BUCKETS)).is_allowed {
            let metadata = &ex.service.metadata;
            metadata
                .list_buckets(prefix, marker, page_size, None)
                .await?
        } else {
            list_usable(ex, prefix, marker, page_size).await?
        }
    };

    let next_token = match buckets.last() {
        Some(last) if has_more => Some(write_token(&last.name)),
        _ => None,
    };

    let bytes = xml::list::buckets_bytes_max(&cluster_region, &buckets);
    let mut body = listing.reserve_document(ex, bytes).await?;
    xml::list::buckets(
        OWNER,
        prefix.as_deref(),
        &cluster_region,
        &buckets,
        next_token.as_deref(),
        &mut body,
    );
    Ok(listing.reply(body))
}

/// Returns a page of the buckets that the caller may use, and whether more such buckets follow.
async fn list_usable(
    ex: &Exchange<'_, '_>,
    prefix: &str,
    marker: &str,
    page_size: usize,
) -> S3Result<(Vec<ListedBucket>, bool)> {
    // The end of the caller's ARN as it appears in the text of a policy, including the closing quote.
    let principal_end = format!("/{}\"", ex.access.principal.name().unwrap_or_default());

    let mut usable = Vec::new();
    let mut marker = marker.to_owned();
    loop {
        let (buckets, has_more) = ex
            .service
            .metadata
            .list_buckets(prefix, &marker, SCAN_BUCKETS, Some(&principal_end))
            .await?;

        for bucket in buckets {
            engine::io::yield_if_needed().await;
            marker.clone_from(&bucket.name);
            if !may_use(ex, &bucket).await? {
                continue;
            }
            if usable.len() == page_size {
                return Ok((usable, true));
            }
            usable.push(bucket);
        }

        if !has_more {
            return Ok((usable, false));
        }
    }
}

/// Whether the caller may list some part of a bucket, may read its location, or has a policy that refers to objects of
/// this bucket by name.
async fn may_use(ex: &Exchange<'_, '_>, bucket: &ListedBucket) -> S3Result<bool> {
    // Parsing the policies of all buckets would be slow, so load a policy only if its text may refer to the caller.
    let loaded = if bucket.policy_matches {
        ex.service.load_bucket(&bucket.name).await?
    } else {
        None
    };

    let mut check = Check {
        bucket_name: &bucket.name,
        bucket: loaded.as_ref(),
        ..ex.check(Action::LIST_BUCKET)
    };
    check.details.is_any_listing = true;
    if ex.decide(&check).is_allowed {
        return Ok(true);
    }

    check.action = Action::GET_BUCKET_LOCATION;
    let location = ex.decide(&check);
    // A statement that denies the location hides the bucket, even if the caller's policy refers to its objects.
    if location.is_allowed || matches!(location.reason, Reason::Statement(..)) {
        return Ok(location.is_allowed);
    }

    let identity = ex.access.principal.identity();
    Ok(identity.is_some_and(|identity| names_objects(identity, &bucket.name)))
}

/// Whether both the access key and its session policy, if there is one, refer to objects of this bucket by name. An
/// admin key counts as referring to every bucket.
fn names_objects(identity: &Identity, bucket: &str) -> bool {
    let session_policy = identity
        .session
        .as_ref()
        .and_then(|session| session.policy.as_ref());
    let mut key_policies = identity.policies.iter();
    let key_covers_objects =
        identity.is_admin || key_policies.any(|(_, policy)| policy.names_objects_of(bucket));
    key_covers_objects && session_policy.is_none_or(|policy| policy.names_objects_of(bucket))
}
