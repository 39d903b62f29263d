//! Finds the version that a request addresses, and authorises the request for that version.

use std::sync::Arc;

use engine::shard::LocatedShard;
use raft::metadata::Resolved;
use raft::state::command::Selector;
use raft::state::record::{Bytes16, VersionRecord};

use super::view::View;
use super::{Exchange, headers, no_such_bucket};
use crate::error::{Code, S3Error, S3Result};
use crate::http::time::http_date_string;
use crate::http::uri::Query;
use crate::service::audit;

/// The object version that a request resolved to.
pub(crate) struct FoundObject {
    pub(crate) version: Arc<VersionRecord>,
    /// The version id reported to the client.
    pub(crate) version_id: Option<String>,
    /// The location of the object's data, if requested and known.
    pub(crate) located: Option<LocatedShard>,
}

/// Resolves the version that the request addresses; fails if it does not exist.
pub(crate) async fn existing_object(ex: &Exchange<'_, '_>) -> S3Result<FoundObject> {
    let selector = version_selector(ex.head.query())?;
    find(ex, &selector, Lookup::Record).await
}

/// What [`find`] looks up.
#[derive(Clone, Copy)]
pub(crate) enum Lookup {
    /// Only the version's record.
    Record,
    /// The record and the location of the version's data, for a request that will read the data.
    RecordAndLocation,
}

/// Resolves a version of the request's key, or the current one, and authorises the request for it.
pub(crate) async fn find(
    ex: &Exchange<'_, '_>,
    version: &Option<Selector>,
    lookup: Lookup,
) -> S3Result<FoundObject> {
    let bucket = ex.bucket()?;
    let key = ex.key()?;
    let selector = version.clone().unwrap_or(Selector::Current(true));
    if let Some(view) = &ex.access.view {
        return Box::pin(find_in_view(ex, view, version)).await;
    }

    let metadata = &ex.service.metadata;
    ex.read_barrier().await?;
    let _permit = ex.admit_lookup(&selector).await?;
    let resolved = match lookup {
        Lookup::RecordAndLocation => metadata.resolve_located(bucket, key, selector).await?,
        Lookup::Record => Resolved {
            version: metadata
                .resolve_after_barrier(bucket, key, selector)
                .await?,
            located: None,
        },
    };
    accept(ex, version, resolved).await
}

async fn find_in_view(
    ex: &Exchange<'_, '_>,
    view: &View,
    version: &Option<Selector>,
) -> S3Result<FoundObject> {
    let selector = version.as_ref().unwrap_or(&Selector::Current(true));
    let resolved = view.resolve(ex, ex.key()?, selector).await?;
    Ok(FoundObject {
        version_id: None,
        ..accept(ex, version, resolved).await?
    })
}

/// Authorises the request for the version that was resolved after a read barrier. Fails if there is no version, or if
/// it is a delete marker.
pub(crate) async fn accept(
    ex: &Exchange<'_, '_>,
    version: &Option<Selector>,
    resolved: Resolved,
) -> S3Result<FoundObject> {
    let bucket = ex.bucket()?;
    let key = ex.key()?;
    let metadata = &ex.service.metadata;
    let Resolved {
        version: resolved_version,
        located,
    } = resolved;

    if resolved_version.is_none() && metadata.local_bucket(bucket).await?.is_none() {
        return Err(no_such_bucket(bucket));
    }
    ex.authorise_found(resolved_version.as_deref())?;

    match resolved_version {
        Some(marker) if marker.is_delete_marker() => {
            use crate::operation::Operation::{
                DeleteObjectTagging, GetObjectTagging, PutObjectTagging,
            };
            let is_tagging = matches!(
                ex.route.operation,
                GetObjectTagging | PutObjectTagging | DeleteObjectTagging
            );
            let addresses_marker = version.is_some() || is_tagging;
            Err(delete_marker_error(key, &marker, addresses_marker))
        }
        Some(version) => {
            ex.access.audit.borrow_mut().version = audit::id_of(&version);
            let version_id = headers::reported_version_id(ex, bucket, &version).await?;
            Ok(FoundObject {
                version,
                version_id,
                located,
            })
        }
        None if version.is_some() => Err(Code::NoSuchVersion.into()),
        None => Err(Code::NoSuchKey.field("Key", key)),
    }
}

/// The error for a read that finds a delete marker (AWS, "Working with delete markers").
fn delete_marker_error(key: &str, marker: &VersionRecord, addresses_marker: bool) -> S3Error {
    let error = if addresses_marker {
        Code::MethodNotAllowed
            .field("ResourceType", "DeleteMarker")
            .header("Allow", "DELETE")
            .header("Last-Modified", http_date_string(marker.modified_ms / 1000))
    } else {
        Code::NoSuchKey.field("Key", key)
    };
    error
        .header("x-amz-delete-marker", "true")
        .header("x-amz-version-id", marker.public_id())
}

/// The `versionId` of a query, if any.
pub(crate) fn version_selector(query: Query<'_>) -> S3Result<Option<Selector>> {
    query
        .get("versionId")?
        .map(|text| parse_version_id(&text))
        .transpose()
}

/// Parses a version id: `null`, or 32 hexadecimal digits.
pub(crate) fn parse_version_id(text: &str) -> S3Result<Selector> {
    if text == "null" {
        return Ok(Selector::Null(true));
    }
    Bytes16::from_hex(text).map(Selector::Id).ok_or_else(|| {
        Code::InvalidArgument
            .with("Invalid version id specified")
            .field("ArgumentName", "versionId")
            .field("ArgumentValue", text)
    })
}
