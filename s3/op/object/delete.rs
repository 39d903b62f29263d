//! DeleteObject and DeleteObjects (AWS, "DeleteObject", "DeleteObjects").

use std::pin::pin;

use engine::io::{self, Semaphore};
use raft::state::command::{CommandKind, DeleteVersion, Outcome, Precondition, Selector};
use raft::state::record::{Versioning, public_id};

use crate::conn::Reply;
use crate::error::{Code, S3Error, S3Result};
use crate::iam::action::Action;
use crate::iam::context::ConditionCache;
use crate::limits::{
    DELETE_CONCURRENCY, LISTED_DELETE_BYTES_MIN, UNCHARGED_REPLY_BYTES, XML_BODY_BYTES_MAX,
};
use crate::pipeline::authorise::Check;
use crate::pipeline::commit::ATTEMPTS_MAX;
use crate::pipeline::context::Details;
use crate::pipeline::lookup::{parse_version_id, version_selector};
use crate::pipeline::write_checks::authorise_bypass;
use crate::pipeline::{Exchange, headers, import, minio_keys, outcome, xml_body};
use crate::request::checksum::DeclaredDigests;
use crate::request::object_lock::{BYPASS, asks_to_bypass};
use crate::service::audit::ListedDelete;
use crate::xml::object::{Deleted, deleted};
use crate::xml::request::{self, DeleteObject};
use crate::xml::write::escaped_bytes_max;

/// The maximum length of a version id or an ETag in a DeleteObjects request, in bytes. Valid ids
/// and ETags are never longer.
const LISTED_ID_BYTES_MAX: usize = 64;

/// Handles DeleteObject.
pub(crate) async fn one(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let bypasses_governance = bypasses_governance(ex).await?;
    authorise_bypass(ex, bypasses_governance)?;
    let selector = version_selector(ex.head.query())?;
    let names_version = selector.is_some();
    if names_version && headers::parse_precondition(ex).is_some() {
        return Err(conditional_delete_of_version().field("Header", "If-Match"));
    }

    let mut precondition = headers::checked_precondition(ex).await?;
    match &selector {
        Some(selector) if import::removes_marker(ex) => {
            Box::pin(import::check_marker(ex, selector)).await?
        }
        _ => precondition = import::add_to(ex, precondition)?,
    }
    check_write_id(ex, precondition.as_ref())?;

    let delete = CommandKind::DeleteVersion(Box::new(DeleteVersion {
        bucket: ex.bucket()?.to_owned(),
        key: ex.key()?.to_owned(),
        selector: Some(selector.unwrap_or(Selector::Current(true))),
        marker_version_id: ex.service.new_id(ex.now_ms).into(),
        precondition,
        bypasses_governance,
    }));

    let mut reply = Reply::empty(204);
    if let Outcome::Deleted {
        version_id,
        null_version,
        delete_marker,
        ..
    } = ex.commit(delete).await?
    {
        if !null_version {
            ex.access.audit.get_mut().version = version_id;
        }
        if delete_marker {
            reply.lines().header("x-amz-delete-marker", "true");
        }
        // A plain delete in an unversioned bucket reports no version id.
        if let Some(id) = version_id
            && (names_version || delete_marker)
        {
            reply
                .lines()
                .header("x-amz-version-id", public_id(id, null_version));
        }
    }
    Ok(reply)
}

/// Checks the [write id header](crate::WRITE_ID_HEADER), if there is one. Fails if the object that has met `If-Match`
/// was created by another write than the one in the header.
fn check_write_id(ex: &Exchange<'_, '_>, precondition: Option<&Precondition>) -> S3Result<()> {
    let Some(named) = ex.head.header(crate::WRITE_ID_HEADER) else {
        return Ok(());
    };
    let Some(current) = precondition.and_then(|precondition| precondition.base_version) else {
        return Err(Code::InvalidArgument
            .with("A request with a write id must also have If-Match.")
            .field("ArgumentName", crate::WRITE_ID_HEADER));
    };
    if current.to_hex().as_bytes() != named {
        return Err(Code::PreconditionFailed.field("Condition", crate::WRITE_ID_HEADER));
    }
    Ok(())
}

/// Returns the error for a conditional delete with a version id. AWS rejects it too: it evaluates
/// conditions only on the current object ("How to perform conditional deletes").
fn conditional_delete_of_version() -> S3Error {
    Code::NotImplemented.with("Conditional deletes of a version by its id are not implemented.")
}

/// Whether the request asks to bypass retention in governance mode. If the bucket has no Object Lock, such a request
/// fails, except with MinIO compatibility, which ignores the header.
async fn bypasses_governance(ex: &Exchange<'_, '_>) -> S3Result<bool> {
    let bypasses = asks_to_bypass(ex.head);
    if !bypasses || ex.bucket_record().await?.object_lock.is_some() {
        return Ok(bypasses);
    }

    if ex.access.dialect.allows_needless_bypass() {
        return Ok(false);
    }
    Err(Code::InvalidArgument
        .with(format!(
            "{BYPASS} is only applicable to Object Lock enabled buckets."
        ))
        .field("ArgumentName", BYPASS))
}

/// The result for one object of a DeleteObjects request: the id of the delete marker that was added
/// or removed, if any.
type KeyResult = S3Result<Option<String>>;

/// Handles DeleteObjects.
pub(crate) async fn many(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let bypasses_governance = bypasses_governance(ex).await?;
    let declared = DeclaredDigests::from_head(ex.head)?;
    if declared == DeclaredDigests::default() {
        // A body damaged in transit could delete objects other than the intended ones.
        return Err(
            Code::InvalidRequest.with("Missing required header for this request: Content-MD5")
        );
    }
    let document = xml_body::read_with_digests(ex, &declared).await?;
    let mut request = request::delete(&document).await?;

    ex.bucket_for_write().await?;
    drop_empty_version_ids(ex, &mut request.objects).await?;
    minio_keys::resolve_listed(ex, &mut request.objects).await?;

    let reply_bytes = request.objects.iter().map(result_bytes).sum();
    if reply_bytes > XML_BODY_BYTES_MAX {
        return Err(Code::MaxMessageLengthExceeded.with(
            "The DeleteObjects response would be too large. Delete fewer objects per request.",
        ));
    }

    // A short reply takes hardly any memory, so it need not queue behind long replies whose clients
    // have stopped reading.
    let mut share = None;
    if reply_bytes > UNCHARGED_REPLY_BYTES {
        let admission = &ex.service.admission;
        share = Some(admission.admit_reply(ex.share(), reply_bytes).await?);
    }
    let reply_memory = Reply::reserve(ex.holder, reply_bytes).await?;

    let results = delete_all(ex, &request.objects, bypasses_governance).await?;
    let entries = request
        .objects
        .iter()
        .zip(&results)
        .map(|(object, result)| match result {
            Ok(marker) => Deleted::Done {
                key: &object.key,
                version_id: object.version_id.as_deref(),
                delete_marker: marker.as_deref(),
            },
            Err(error) => Deleted::Failed {
                key: &object.key,
                version_id: object.version_id.as_deref(),
                error,
            },
        });

    let mut reply = Reply::xml(|out| deleted(request.quiet, entries, out));
    reply.reserved = Some(reply_memory);
    reply.share = share;

    let audit_entries = request
        .objects
        .into_iter()
        .zip(results)
        .map(|(object, result)| ListedDelete {
            key: object.key,
            error: result.as_ref().err().map(S3Error::code),
            version_id: object.version_id.or(result.unwrap_or_default()),
        });
    ex.access.audit.get_mut().listed = audit_entries.collect();
    Ok(reply)
}

/// Returns an estimate of the maximum size of the reply's entry for an object, in bytes.
fn result_bytes(object: &DeleteObject) -> usize {
    const MARKUP_BYTES: usize = 256;
    let version_id = object.version_id.as_deref().unwrap_or_default();
    MARKUP_BYTES + escaped_bytes_max(&object.key) + escaped_bytes_max(version_id)
}

/// Ignores empty version ids if the bucket was never versioned, because an empty id can then only mean the single
/// version of its key. minio-js sends an empty id for each object of a listing.
async fn drop_empty_version_ids(
    ex: &Exchange<'_, '_>,
    objects: &mut [DeleteObject],
) -> S3Result<()> {
    let has_empty_id = objects
        .iter()
        .any(|object| object.version_id.as_deref() == Some(""));
    if !has_empty_id {
        return Ok(());
    }

    if ex.access.dialect.ignores_empty_version_id()
        || ex.bucket_record().await?.versioning() == Versioning::Unversioned
    {
        for object in objects {
            object.version_id.take_if(|id| id.is_empty());
        }
    }
    Ok(())
}

/// Deletes the objects of a DeleteObjects request. If permissions change before a delete takes
/// effect, that delete is authorised and proposed again.
async fn delete_all(
    ex: &mut Exchange<'_, '_>,
    objects: &[DeleteObject],
    bypasses_governance: bool,
) -> S3Result<Vec<KeyResult>> {
    if ex.is_authorisation_due() {
        ex.renew_authorisation().await?;
    }

    let mut results = vec![None; objects.len()];
    let mut failure = outcome::permissions_keep_changing();
    for _ in 0..ATTEMPTS_MAX {
        delete_remaining(ex, objects, bypasses_governance, &mut results).await?;
        if results.iter().all(Option::is_some) {
            break;
        }
        if let Err(error) = ex.authorise_after_change().await {
            failure = error;
            break;
        }
    }

    if results.iter().all(Option::is_none) {
        return Err(failure);
    }
    Ok(results
        .into_iter()
        .map(|result| result.unwrap_or_else(|| Err(failure.clone())))
        .collect())
}

/// Makes one attempt at each object that has no result yet.
async fn delete_remaining(
    ex: &mut Exchange<'_, '_>,
    objects: &[DeleteObject],
    bypasses_governance: bool,
    results: &mut [Option<KeyResult>],
) -> S3Result<()> {
    let permits = Semaphore::new(DELETE_CONCURRENCY);
    // The cache is valid for this whole attempt, because the caller and the policies change only between attempts.
    let cache = ConditionCache::default();
    let mut tasks = Vec::with_capacity(objects.len());
    let service = ex.service;
    let share = ex.share();
    let mut overload = None;

    // Authorise each object and propose its command, with a limited number in flight.
    for (object, result) in objects.iter().zip(results) {
        if result.is_some() {
            continue;
        }
        io::yield_if_needed().await;

        let permit = ex.wait_for_commit(pin!(permits.acquire(1))).await;
        let command = match command_for_entry(ex, object, bypasses_governance, &cache) {
            Ok(command) => command,
            Err(error) => {
                *result = Some(Err(error));
                continue;
            }
        };

        // Spawn a task only once its command is admitted, so that waiting requests hold no memory for tasks. After
        // admission has timed out once, the remaining objects fail with the same error without waiting.
        let admitted = match overload.take() {
            Some(error) => Err(error),
            None => {
                let bytes = command.encoded_len().max(LISTED_DELETE_BYTES_MIN);
                let admitted = pin!(service.admission.admit_command_bytes(share, bytes));
                ex.wait_for_commit(admitted).await
            }
        };
        let Ok(in_flight) = admitted else {
            overload = admitted.err();
            *result = overload.clone().map(Err);
            continue;
        };

        let metadata = service.metadata.clone();
        let cancellation = ex.body.wire().cancellation();
        let task = io::spawn(async move {
            let _permits = (permit, in_flight);
            let committed = metadata.commit_cancellable(command, cancellation);
            committed.await.map_err(S3Error::from)
        });
        tasks.push((result, task));
    }

    // Collect the outcomes. A command that was handed back because permissions changed gets no result, so the next
    // attempt repeats it.
    for (result, task) in tasks {
        let committed = ex.wait_for_commit(pin!(task)).await;
        *result = match committed.ok_or(Code::InternalError)? {
            Ok(Outcome::Stale(_)) => None,
            Ok(Outcome::Deleted {
                version_id: Some(id),
                delete_marker: true,
                null_version,
                ..
            }) => Some(Ok(Some(public_id(id, null_version)))),
            Ok(other) => Some(outcome::to_result(other).map(|_| None)),
            Err(error) => Some(Err(error)),
        };
        if let Some(Err(error)) = result
            && error.code() == Code::InternalError
        {
            tracing::error!(%error, "DeleteObjects cannot delete a key");
        }
    }
    Ok(())
}

/// Authorises the delete of one object of a DeleteObjects request.
fn authorise_entry(
    ex: &Exchange<'_, '_>,
    object: &DeleteObject,
    bypasses_governance: bool,
    cache: &ConditionCache,
) -> S3Result<()> {
    let details = Details {
        version_id: object.version_id.as_deref(),
        etag: object.etag.as_deref(),
        cache: Some(cache),
        ..Details::default()
    };
    let action = if object.version_id.is_some() {
        Action::DELETE_OBJECT_VERSION
    } else {
        Action::DELETE_OBJECT
    };

    let delete = Check {
        key: Some(&object.key),
        details,
        ..ex.check(action)
    };
    ex.require(&delete)?;

    // A condition on the ETag reveals the ETag, so it needs permission to read the object.
    if object.etag.is_some() {
        ex.require(&Check {
            action: Action::GET_OBJECT,
            ..delete
        })?;
    }

    if bypasses_governance {
        ex.require(&Check {
            action: Action::BYPASS_GOVERNANCE_RETENTION,
            ..delete
        })?;
    }
    Ok(())
}

/// Validates and authorises the delete of one object of a DeleteObjects request, and returns its
/// command.
fn command_for_entry(
    ex: &Exchange<'_, '_>,
    object: &DeleteObject,
    bypasses_governance: bool,
    cache: &ConditionCache,
) -> S3Result<CommandKind> {
    // The time that a policy evaluation takes grows with the lengths of the key, the version id and the ETag, so check
    // the lengths before authorising.
    let key = object.checked_key()?;
    let mut ids = object.version_id.iter().chain(&object.etag);
    if ids.any(|id| id.len() > LISTED_ID_BYTES_MAX) {
        return Err(Code::InvalidArgument.with(format!(
            "A VersionId or an ETag must not exceed {LISTED_ID_BYTES_MAX} bytes."
        )));
    }
    authorise_entry(ex, object, bypasses_governance, cache)?;

    if object.size.is_some() || object.modified_s.is_some() {
        return Err(
            Code::NotImplemented.with("Deletes conditional on size or time are not implemented.")
        );
    }
    if object.version_id.is_some() && object.etag.is_some() {
        return Err(conditional_delete_of_version());
    }

    let selector = match object.version_id.as_deref() {
        None => Selector::Current(true),
        // The client may have meant an older version. AWS returns the same error code.
        Some("") => {
            return Err(Code::NoSuchVersion
                .with("The VersionId is empty: give an id, or omit the element."));
        }
        Some(text) => parse_version_id(text)?,
    };
    let precondition = object.etag.as_deref().map(|etag| match etag {
        "*" => Precondition {
            if_match_any: true,
            ..Precondition::default()
        },
        etag => Precondition {
            if_match: vec![etag.to_owned()],
            ..Precondition::default()
        },
    });

    let delete = CommandKind::DeleteVersion(Box::new(DeleteVersion {
        bucket: ex.bucket()?.to_owned(),
        key: key.into_string(),
        selector: Some(selector),
        marker_version_id: ex.service.new_id(ex.now_ms).into(),
        precondition,
        bypasses_governance,
    }));
    Ok(delete.under(ex.authority()))
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use engine::budget::BudgetClass;
    use futures_lite::future::poll_once;

    use crate::iam::principal::Principal;
    use crate::limits::COMMAND_BYTES_IN_FLIGHT;
    use crate::request::checksum::base64_encode;
    use crate::service::fair_semaphore::Share;
    use crate::test_support::{Client, on_a_node};

    /// Regression: a request that wanted more memory than there is waited for it, and kept all
    /// others from getting any.
    #[test]
    fn overlong_entries_are_refused_before_they_cost_memory_or_time() {
        on_a_node(async |_, address| {
            for (length, expected) in [
                (1_000_000, "MaxMessageLengthExceeded"),
                (65, "must not exceed 64 bytes"),
            ] {
                let id = "\"".repeat(length);
                let list = format!(
                    "<Delete><Object><Key>k</Key><VersionId>{id}</VersionId></Object></Delete>"
                );
                let md5 = base64_encode(&<md5::Md5 as md5::Digest>::digest(&list));
                let mut client = Client::connect(address).await;
                let (_, body) = client
                    .request("POST /bucket?delete=", &[("content-md5", &md5)], &list)
                    .await;
                assert!(body.contains(expected), "{body}");
            }
        });
    }

    /// Regression: the objects were deleted, and then the reply was refused with `SlowDown`.
    #[test]
    fn a_long_result_is_sent_although_the_memory_has_run_out_during_the_deletes() {
        on_a_node(async |service, address| {
            let root = Share::of(&Principal::Root("id".into()));
            let commands = service
                .admission
                .admit_command_bytes(root, COMMAND_BYTES_IN_FLIGHT)
                .await
                .unwrap();
            // The reply is much longer than the document, whose memory is released before it.
            let object = format!("<Object><Key>{}</Key></Object>", "\"".repeat(1000));
            let list = format!("<Delete>{}</Delete>", object.repeat(10));
            let md5 = base64_encode(&<md5::Md5 as md5::Digest>::digest(&list));
            let headers = [("content-md5", md5.as_str())];
            let mut client = Client::connect(address).await;
            let mut reply = pin!(client.request("POST /bucket?delete=", &headers, &list));
            while !service.admission.has_waiting_commands() {
                assert!(poll_once(&mut reply).await.is_none());
                engine::io::yield_now().await;
            }
            let budget = service.shard_store.budget();
            let _all = budget
                .holder()
                .try_acquire(BudgetClass::Small, budget.free())
                .unwrap();
            drop(commands);
            let (head, body) = reply.await;
            assert!(head.starts_with("HTTP/1.1 200 "), "{head}{body}");
        });
    }
}
