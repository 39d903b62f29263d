//! DeleteObject and DeleteObjects (AWS, "DeleteObject", "DeleteObjects").

use std::rc::Rc;

use engine::io::{self, Semaphore};
use raft::state::command::{CommandKind, DeleteVersion, Outcome, Precondition, Selector};
use raft::state::record::public_id;

use super::authorise::Check;
use super::context::Details;
use super::get_object::{parse_version_id, version_selector};
use super::locking::{self, BYPASS};
use super::{Exchange, headers, import, no_such_bucket, outcome, xml_body};
use crate::conn::Reply;
use crate::error::{Code, S3Error, S3Result};
use crate::iam::access::Object;
use crate::iam::action::Action;
use crate::limits::DELETE_CONCURRENCY;
use crate::request::checksum::DeclaredDigests;
use crate::request::name::BucketName;
use crate::service::Service;
use crate::service::fair_semaphore::Share;
use crate::xml::object::{Deleted, deleted};
use crate::xml::request::{self, DeleteObject};

/// Handles DeleteObject.
pub(super) async fn one(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let bypasses_governance = bypasses_governance(ex).await?;
    if bypasses_governance {
        ex.with_own_check(Object::Missing, |own| {
            ex.require(&Check { action: Action::BYPASS_GOVERNANCE_RETENTION, ..own })
        })?;
    }
    let selector = version_selector(ex.head.query())?;
    let names_version = selector.is_some();
    if names_version && headers::parse_precondition(ex).is_some() {
        return Err(conditional_delete_of_version().field("Header", "If-Match"));
    }
    let precondition = import::add_to(ex, headers::write_precondition(ex).await?)?;
    let delete = CommandKind::DeleteVersion(DeleteVersion {
        bucket: ex.bucket()?.to_owned(),
        key: ex.key()?.to_owned(),
        selector: Some(selector.unwrap_or(Selector::Current(true))),
        marker_version_id: ex.service.new_id(ex.now_ms).into(),
        precondition,
        bypasses_governance,
    });
    let mut reply = Reply::empty(204);
    if let Outcome::Deleted { version_id, null_version, delete_marker, .. } = ex.commit(delete).await? {
        if delete_marker {
            reply.lines().header("x-amz-delete-marker", "true");
        }
        // A plain delete in an unversioned bucket reports no version id.
        if let Some(id) = version_id.filter(|_| names_version || delete_marker) {
            reply.lines().header("x-amz-version-id", public_id(id, null_version));
        }
    }
    Ok(reply)
}

/// Returns the error for a conditional delete with a version id. AWS rejects it too: it evaluates conditions only on
/// the current object ("How to perform conditional deletes").
fn conditional_delete_of_version() -> S3Error {
    Code::NotImplemented.with("Conditional deletes of a version by its id are not implemented.")
}

/// Whether the request asks to bypass retentions in governance mode. Only buckets with Object Lock have them.
async fn bypasses_governance(ex: &Exchange<'_, '_>) -> S3Result<bool> {
    let bypasses = locking::asks_to_bypass(ex);
    if !bypasses || ex.bucket_record().await?.object_lock.is_some() {
        return Ok(bypasses);
    }
    Err(Code::InvalidArgument
        .with(format!("{BYPASS} is only applicable to Object Lock enabled buckets."))
        .field("ArgumentName", BYPASS))
}

/// One object of a DeleteObjects request, and its result.
struct KeyResult {
    object: DeleteObject,
    result: S3Result<Option<String>>,
}

/// Handles DeleteObjects.
pub(super) async fn many(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let bypasses_governance = bypasses_governance(ex).await?;
    let declared = DeclaredDigests::from_head(ex.head)?;
    if declared == DeclaredDigests::default() {
        // A body damaged in transit could delete objects other than the intended ones.
        return Err(Code::InvalidRequest.with("Missing required header for this request: Content-MD5"));
    }
    let document = xml_body::read_with_digests(ex, &declared).await?;
    let request = request::delete(&document).await?;
    ex.bucket_for_write().await?;
    let bucket = ex.route.bucket.clone().ok_or(Code::InvalidBucketName)?;
    let share = ex.share();
    let permits = Semaphore::new(DELETE_CONCURRENCY);
    let mut tasks = Vec::with_capacity(request.objects.len());
    for object in request.objects {
        let permit = permits.acquire(1).await;
        let (service, allowed) = (Rc::clone(ex.service), authorise_listed(ex, &object, bypasses_governance));
        io::yield_if_needed().await;
        let bucket = bucket.clone();
        let marker_version_id = service.new_id(ex.now_ms).into();
        tasks.push(io::spawn(async move {
            let delete = DeleteVersion { marker_version_id, bypasses_governance, ..DeleteVersion::default() };
            let result = match allowed {
                Ok(()) => delete_listed(&service, share, bucket, &object, delete).await,
                Err(denied) => Err(denied),
            };
            if let Err(error) = &result
                && error.code() == Code::InternalError
            {
                tracing::error!(%error, "DeleteObjects cannot delete a key");
            }
            drop(permit);
            KeyResult { object, result }
        }));
    }
    let mut results = Vec::with_capacity(tasks.len());
    for task in tasks {
        results.push(task.await.ok_or(Code::InternalError)?);
    }
    let entries = results.iter().map(|KeyResult { object, result }| match result {
        Ok(marker) => Deleted::Done {
            key: &object.key,
            version_id: object.version_id.as_deref(),
            delete_marker: marker.as_deref(),
        },
        Err(error) => Deleted::Failed { key: &object.key, version_id: object.version_id.as_deref(), error },
    });
    Ok(Reply::xml(|out| deleted(request.quiet, entries, out)))
}

/// Authorises the delete of one object of a DeleteObjects request.
fn authorise_listed(ex: &Exchange<'_, '_>, object: &DeleteObject, bypasses_governance: bool) -> S3Result<()> {
    // The time of an evaluation grows with the length of the key.
    object.checked_key()?;
    let details = Details {
        version_id: object.version_id.as_deref(),
        etag: object.etag.as_deref(),
        ..Details::default()
    };
    let require = |action| ex.require(&Check { key: Some(&object.key), details, ..ex.check(action) });
    require(if object.version_id.is_some() { Action::DELETE_OBJECT_VERSION } else { Action::DELETE_OBJECT })?;
    if object.etag.is_some() {
        require(Action::GET_OBJECT)?;
    }
    if bypasses_governance { require(Action::BYPASS_GOVERNANCE_RETENTION) } else { Ok(()) }
}

/// Deletes one object of a DeleteObjects request. `delete` is a template without bucket, key, selector or precondition.
/// Returns the id of the delete marker, if any.
async fn delete_listed(
    service: &Service,
    share: Share,
    bucket: BucketName,
    object: &DeleteObject,
    delete: DeleteVersion,
) -> S3Result<Option<String>> {
    let key = object.checked_key()?;
    if object.size.is_some() || object.modified_s.is_some() {
        return Err(Code::NotImplemented.with("Deletes conditional on size or time are not implemented."));
    }
    if object.version_id.is_some() && object.etag.is_some() {
        return Err(conditional_delete_of_version());
    }
    let selector = match &object.version_id {
        None => Selector::Current(true),
        Some(text) => parse_version_id(text)?,
    };
    let precondition = object.etag.as_deref().map(|etag| match etag {
        "*" => Precondition { if_match_any: true, ..Precondition::default() },
        etag => Precondition { if_match: vec![etag.to_owned()], ..Precondition::default() },
    });
    let (name, key) = (bucket.into_string(), key.into_string());
    let delete =
        DeleteVersion { bucket: name.clone(), key, selector: Some(selector), precondition, ..delete };
    let delete = CommandKind::DeleteVersion(delete);
    let _in_flight = service.admission.admit_command(share, &delete).await?;
    match outcome::to_result(service.metadata.commit(delete).await.map_err(S3Error::from)?) {
        Ok(Outcome::Deleted { version_id: Some(id), delete_marker: true, null_version, .. }) => {
            Ok(Some(public_id(id, null_version)))
        }
        Ok(_) => Ok(None),
        Err(error) if error.code() == Code::NoSuchBucket => Err(no_such_bucket(&name)),
        Err(error) => Err(error),
    }
}
