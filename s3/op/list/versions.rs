//! ListObjectVersions (AWS, "ListObjectVersions"). It also works on buckets without versioning,
//! where each key has one version, `null`.

use engine::io::yield_if_needed;
use raft::state::catalog::list::{Listed, ListedVersion, VersionMarker, VersionsPage};
use raft::state::command::Selector;

use super::metadata::prepare_versions;
use super::params::{ListRequest, asks_for_restore_status, flag};
use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::iam::OWNER;
use crate::iam::access::Object;
use crate::iam::action::Action;
use crate::pipeline::Exchange;
use crate::pipeline::listing::Listing;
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
            .with("A version-id marker cannot be specified without a key marker.")
            .field("ArgumentName", "version-id-marker"));
    }
    let after_version = version_marker
        .as_deref()
        .map(parse_version_marker)
        .transpose()?;
    let has_metadata = flag(&query, crate::METADATA_PARAMETER)?;

    let bucket = ex.existing_bucket().await?;
    let metadata = &ex.service.metadata;
    let mut listing = Listing::admit(ex, request.max).await?;
    let mut page = metadata
        .list_versions(request.query(bucket, &key_marker), after_version)
        .await?;
    if has_metadata {
        Box::pin(prepare_versions(ex, &mut page)).await;
    }
    request.check_next_marker(page.next.as_ref().map(|(key, _)| key.as_str()))?;

    let markers = (
        key_marker.as_ref(),
        version_marker.as_deref().unwrap_or_default(),
    );
    let has_tags = query.has(crate::TAGS_PARAMETER) && may_see_attributes(ex, &page).await;
    let echo = list::ListEcho {
        has_milliseconds: query.has(crate::MILLISECONDS_PARAMETER),
        has_tags,
        has_metadata,
        has_restore_status: asks_for_restore_status(ex.head),
        ..request.echo(bucket)
    };

    let shows_records = has_metadata || has_tags;
    let bytes = list::entries_bytes_max(echo, &page.entries, |listed| {
        (&listed.key, shows_records.then_some(&listed.version))
    });
    let mut body = listing.reserve_document(ex, bytes).await?;
    list::versions(echo, markers, &page, OWNER, &mut body).await;
    Ok(listing.reply(body))
}

/// Whether the caller may read the tags and the lock of every version on a page. This check is expensive, so it is made
/// only for a caller who may replicate. For other callers the result is false.
async fn may_see_attributes(ex: &Exchange<'_, '_>, page: &VersionsPage) -> bool {
    if !ex.may_act_on_some_object(Action::REPLICATE_OBJECT) {
        return false;
    }

    let actions = [
        Action::GET_OBJECT_TAGGING,
        Action::GET_OBJECT_TAGGING.of_version(),
        Action::GET_OBJECT_RETENTION,
        Action::GET_OBJECT_LEGAL_HOLD,
    ];

    for entry in &page.entries {
        let Listed::Row(ListedVersion { key, version, .. }) = entry else {
            continue;
        };

        let id = version.public_id();
        for action in actions {
            let mut check = ex.check(action);
            check.key = Some(key);
            check.object = Object::Found(version);
            check.details.version_id = Some(&id);
            if !version.is_delete_marker() && !ex.decide(&check).is_allowed {
                return false;
            }
        }
        yield_if_needed().await;
    }
    true
}

fn parse_version_marker(text: &str) -> S3Result<VersionMarker> {
    Ok(match parse_version_id(text)? {
        Selector::Id(id) => VersionMarker::Id(id),
        Selector::Null(_) | Selector::Current(_) => VersionMarker::Null,
    })
}
