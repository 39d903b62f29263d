//! Helpers that handlers share to convert between HTTP headers and metadata: version ids,
//! preconditions and checksums.

use engine::hash::Checksum;
use raft::state::command::Precondition;
use raft::state::record::{VersionRecord, Versioning};

use super::Exchange;
use super::authorise::Check;
use crate::error::S3Result;
use crate::http::response::ResponseHead;
use crate::iam::access::Object;
use crate::iam::action::Action;
use crate::request::checksum;
use crate::request::condition::Conditions;
use crate::xml;

/// Returns the version id to report on a read: `null` for a version written while versioning was
/// not enabled, and `None` if the bucket was never versioned.
pub(crate) async fn reported_version_id(
    ex: &Exchange<'_, '_>,
    bucket: &str,
    version: &VersionRecord,
) -> S3Result<Option<String>> {
    if version.null_version {
        let bucket = ex.service.metadata.known_bucket(bucket).await?;
        if bucket.is_none_or(|bucket| bucket.versioning() == Versioning::Unversioned) {
            return Ok(None);
        }
    }
    Ok(Some(version.public_id()))
}

/// Writes the id of a version that the request created. As at AWS, `null` is omitted.
pub(crate) fn write_version_id(lines: &mut ResponseHead<'_>, version: &VersionRecord) {
    if !version.null_version {
        lines.header("x-amz-version-id", version.known_id().to_hex());
    }
}

/// Parses and checks the precondition of a write against the current object. This early check
/// avoids receiving a body that would be rejected; the state machine checks again and decides.
pub(crate) async fn checked_precondition(ex: &Exchange<'_, '_>) -> S3Result<Option<Precondition>> {
    let Some(precondition) = parse_precondition(ex) else {
        return Ok(None);
    };

    let current = ex.current_object().await?;
    check_precondition(ex, &precondition, current.as_deref())?;
    let base_version = Some(Precondition::base_version_of(current.as_deref()));
    Ok(Some(Precondition {
        base_version,
        ..precondition
    }))
}

/// Authorises the request's precondition, and checks it against the current object.
pub(crate) fn check_precondition(
    ex: &Exchange<'_, '_>,
    precondition: &Precondition,
    current: Option<&VersionRecord>,
) -> S3Result<()> {
    authorise_precondition(ex, precondition, current)?;
    Conditions::from_head(ex.head).check_write(current.map(VersionRecord::etag).as_deref())
}

/// Authorises a precondition. A condition on the ETag reveals the ETag, so it needs the permission to read the object
/// (AWS, "Conditional writes").
pub(crate) fn authorise_precondition(
    ex: &Exchange<'_, '_>,
    precondition: &Precondition,
    current: Option<&VersionRecord>,
) -> S3Result<()> {
    if !reveals_etag(precondition) {
        return Ok(());
    }
    ex.require(&Check {
        object: current.map_or(Object::Missing, Object::Found),
        ..ex.check(Action::GET_OBJECT)
    })
}

/// Whether a precondition lists ETags, rather than only `*`.
pub(crate) fn reveals_etag(precondition: &Precondition) -> bool {
    !precondition.if_match.is_empty() || !precondition.if_none_match.is_empty()
}

/// Parses the precondition of a write without checking it; the state machine checks it.
pub(crate) fn parse_precondition(ex: &Exchange<'_, '_>) -> Option<Precondition> {
    let conditions = Conditions::from_head(ex.head);
    let required = conditions.required_tags();
    let forbidden = conditions.forbidden_tags();
    // An empty list stands for `*`.
    let precondition = Precondition {
        if_match_any: required.is_some_and(|tags| tags.is_empty()),
        if_match: required.unwrap_or_default().to_vec(),
        if_none_match_any: forbidden.is_some_and(|tags| tags.is_empty()),
        if_none_match: forbidden.unwrap_or_default().to_vec(),
        ..Precondition::default()
    };
    (precondition != Precondition::default()).then_some(precondition)
}

/// A version's checksum in the form that clients read.
pub(crate) fn checksum_of(version: &VersionRecord) -> Option<xml::Checksum> {
    let stored = version.checksum.as_ref()?;
    let value = stored.value()?;
    let kind = stored.kind();
    let text = checksum::text(&value, kind, version.part_count);
    Some(xml::Checksum {
        algorithm: value.algorithm(),
        text,
        kind,
    })
}

/// Writes the checksum header for an uploaded body.
pub(crate) fn write_checksum(lines: &mut ResponseHead<'_>, value: &Checksum) {
    lines.checksum(checksum::header(value.algorithm()), value);
}
