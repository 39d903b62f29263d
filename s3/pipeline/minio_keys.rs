//! Keys that begin with a slash. MinIO reads such a key as a path: `/a//b` names the object `a/b`.
//!
//! Guarantees: a key is replaced before its request is authorised, so policies see the object that is used. A key under which a
//! version or the request's upload is stored is never replaced, so nothing becomes unreachable when the setting is turned on.

use raft::state::command::Selector;
use raft::state::record::Bytes16;

use super::Exchange;
use crate::error::{Code, S3Result};
use crate::http::head::{Method, RequestHead};
use crate::minio::Dialect;
use crate::name::ObjectKey;
use crate::operation::Operation;
use crate::xml::request::DeleteObject;

/// Replaces the request's key and the source of its copy.
pub(crate) async fn resolve(ex: &mut Exchange<'_, '_>) -> S3Result<()> {
    if ex.access.dialect == Dialect::Aws {
        return Ok(());
    }
    if let Some(key) = &ex.route.key
        && let Some(path) = as_path(ex, key.as_str())
    {
        if !Box::pin(is_own_key_stored(ex)).await? {
            ex.route.key = Some(path);
        } else if ex.route.operation == Operation::DeleteObject {
            Box::pin(refuse_ambiguous_delete(ex, &path)).await?;
        }
    }
    if matches!(
        ex.route.operation,
        Operation::CopyObject | Operation::UploadPartCopy
    ) {
        Box::pin(resolve_copy_source(ex)).await?;
    }
    Ok(())
}

/// Authorises an import or a replica for the key that other clients mean by its own, because its version hides that key from them.
pub(super) fn authorise_exact_write(ex: &Exchange<'_, '_>, operation: Operation) -> S3Result<()> {
    let row = operation.row();
    if ex.access.dialect == Dialect::Minio
        && !matches!(row.method, Method::Get | Method::Head)
        && let Some(action) = row.action
        && let Some(key) = &ex.route.key
        && key.as_str().starts_with('/')
        && is_exact_copy(ex.head)
        && let Some(path) = without_empty_segments(key)
    {
        let mut check = ex.check(action);
        check.key = Some(path.as_str());
        ex.require(&check)?;
    }
    Ok(())
}

/// Replaces the keys of a DeleteObjects. The reply names the new keys, as MinIO's does.
pub(crate) async fn resolve_listed(
    ex: &Exchange<'_, '_>,
    objects: &mut [DeleteObject],
) -> S3Result<()> {
    if ex.access.dialect == Dialect::Aws {
        return Ok(());
    }
    let mut has_passed_barrier = false;
    for object in objects {
        // No import or replica sends this request, so their headers do not make its keys exact.
        let Some(path) = path_of(&object.key) else {
            continue;
        };
        if !has_passed_barrier {
            ex.service.metadata.read_barrier().await?;
            has_passed_barrier = true;
        }
        if has_version(ex, ex.bucket()?, &object.key).await? {
            refuse_ambiguous_delete(ex, &path).await?;
        } else {
            object.key = path.into_string();
        }
    }
    Ok(())
}

/// Fails if an object is stored under `path` too, because a retry of the delete would remove that one.
async fn refuse_ambiguous_delete(ex: &Exchange<'_, '_>, path: &ObjectKey) -> S3Result<()> {
    if !has_version(ex, ex.bucket()?, path.as_str()).await? {
        return Ok(());
    }
    Err(Code::AccessDenied.with(
        "With MinIO compatibility, a key that begins with a slash cannot be deleted while the same key without the slash \
         exists, because a retry would delete both. Run `hamster tune --minio-compat off` first.",
    ))
}

async fn resolve_copy_source(ex: &mut Exchange<'_, '_>) -> S3Result<()> {
    // The handler refuses an invalid source.
    let Ok(mut source) = ex.copy_source() else {
        return Ok(());
    };
    if let Some(path) = as_path(ex, source.key.as_str()) {
        ex.service.metadata.read_barrier().await?;
        if !has_version(ex, source.bucket.as_str(), source.key.as_str()).await? {
            source.key = path;
        }
    }
    ex.access.audit.get_mut().copy_source = Some(Box::new(source));
    Ok(())
}

/// Returns the other key that MinIO would use; `None` if there is none, or if the request means its keys exactly.
fn as_path(ex: &Exchange<'_, '_>, key: &str) -> Option<ObjectKey> {
    path_of(key).filter(|_| !is_exact_copy(ex.head))
}

/// Returns the other key that MinIO would use; `None` if there is none.
fn path_of(key: &str) -> Option<ObjectKey> {
    if !key.starts_with('/') {
        return None;
    }
    without_empty_segments(&ObjectKey::parse(key).ok()?)
}

/// Returns `None` for a key that has only slashes. A slash at the end marks a folder, and stays.
fn without_empty_segments(key: &ObjectKey) -> Option<ObjectKey> {
    let segments = key.as_str().split_inclusive('/');
    let path: String = segments.filter(|segment| *segment != "/").collect();
    ObjectKey::parse(path).ok()
}

async fn is_own_key_stored(ex: &Exchange<'_, '_>) -> S3Result<bool> {
    let metadata = &ex.service.metadata;
    let bucket = ex.bucket()?;
    let key = ex.key()?;
    metadata.read_barrier().await?;
    let upload_id = ex.head.query().get("uploadId")?;
    if let Some(id) = upload_id.and_then(|text| Bytes16::from_hex(&text))
        && metadata.upload(bucket, key, id).await?.is_some()
    {
        return Ok(true);
    }
    has_version(ex, bucket, key).await
}

/// Whether a key has a version or a delete marker. Call it after a read barrier.
async fn has_version(ex: &Exchange<'_, '_>, bucket: &str, key: &str) -> S3Result<bool> {
    let metadata = &ex.service.metadata;
    let newest = metadata.resolve_local(bucket, key, Selector::Current(true));
    Ok(newest.await?.is_some())
}

/// Whether a request comes from an import or from replication, which copy keys byte for byte.
fn is_exact_copy(head: &RequestHead) -> bool {
    [
        crate::IMPORT_HEADER,
        crate::REPLICA_HEADER,
        crate::BUCKET_IDENTITY_HEADER,
    ]
    .into_iter()
    .any(|name| head.header(name).is_some())
}
