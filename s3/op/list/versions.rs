//! ListObjectVersions (AWS, "ListObjectVersions"). It also works on buckets without versioning,
//! where each key has one version, `null`.

use raft::state::catalog::list::VersionMarker;
use raft::state::command::Selector;

use super::params::ListRequest;
use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::iam::OWNER;
use crate::iam::action::Action;
use crate::pipeline::Exchange;
use crate::pipeline::lookup::parse_version_id;
use crate::xml::list;

/// Handles ListObjectVersions.
pub(crate) async fn list(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let query = ex.head.query();
    let request = ListRequest::parse(&query, "max-keys")?;
    let key_marker = query.get("key-marker")?.unwrap_or_default();
    let version_marker = query.get("version-id-marker")?.filter(|id| !id.is_empty());
    if version_marker.is_some() && key_marker.is_empty() {
        return Err(Code::InvalidArgument
            .with("A version-id marker cannot be specified without a key marker."));
    }
    let after_version = version_marker
        .as_deref()
        .map(parse_version_marker)
        .transpose()?;
    let bucket = ex.existing_bucket().await?;
    let metadata = &ex.service.metadata;
    let page = ex
        .scan(metadata.list_versions(request.query(bucket, &key_marker), after_version))
        .await?;
    request.check_next_marker(page.next.as_ref().map(|(key, _)| key.as_str()))?;
    let markers = (
        key_marker.as_ref(),
        version_marker.as_deref().unwrap_or_default(),
    );
    let echo = list::ListEcho {
        has_milliseconds: query.has(crate::MILLISECONDS_PARAMETER),
        has_tags: query.has(crate::TAGS_PARAMETER) && may_see_all_tags(ex),
        ..request.echo(bucket)
    };
    Ok(Reply::xml(|out| {
        list::versions(echo, markers, &page, OWNER, out)
    }))
}

/// Whether no policy can keep the tags of any object in the bucket from the caller.
fn may_see_all_tags(ex: &Exchange<'_, '_>) -> bool {
    let policy = ex
        .access
        .bucket
        .as_ref()
        .and_then(|bucket| bucket.borrowed().policy);
    let actions = [
        Action::GET_OBJECT_TAGGING,
        Action::GET_OBJECT_TAGGING.of_version(),
    ];
    let may_be_denied =
        policy.is_some_and(|policy| actions.into_iter().any(|action| policy.may_deny(action)));
    ex.access.principal.is_administrator() && !may_be_denied
}

fn parse_version_marker(text: &str) -> S3Result<VersionMarker> {
    Ok(match parse_version_id(text)? {
        Selector::Id(id) => VersionMarker::Id(id),
        Selector::Null(_) | Selector::Current(_) => VersionMarker::Null,
    })
}
