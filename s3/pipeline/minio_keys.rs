//! MinIO compatibility for keys that begin with a slash. MinIO treats such a key as a path, so `/a//b` refers to the
//! object `a/b`. This module replaces such a key with its path.
//!
//! It guarantees two things:
//! - A key is replaced before its request is authorised, so policies see the object that is really used.
//! - A key is never replaced if a version or the request's upload is stored under it, so nothing becomes unreachable
//!   when the setting is turned on.

use raft::state::command::Selector;
use raft::state::record::Bytes16;

use super::Exchange;
use crate::error::{Code, S3Result};
use crate::http::head::{Method, RequestHead};
use crate::minio::Dialect;
use crate::name::ObjectKey;
use crate::operation::Operation;
use crate::xml::request::DeleteObject;

/// Replaces the request's key and the source of its copy with their paths, where necessary.
pub(crate) async fn resolve(ex: &mut Exchange<'_, '_>) -> S3Result<()> {
    if ex.access.dialect == Dialect::Aws {
        return Ok(());
    }

    if let Some(key) = &ex.route.key
        && let Some(path) = as_path(ex, key.as_str())
    {
        if !Box::pin(is_exact_key_stored(ex)).await? {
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

/// For an import or a replica whose key begins with a slash, also authorises the write for the key's path. Other
/// clients reach the object at that path through the same key, and the new version would hide that object from them.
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

/// Replaces the keys of a DeleteObjects with their paths. The reply lists the new keys, as MinIO's reply does.
pub(crate) async fn resolve_listed(
    ex: &Exchange<'_, '_>,
    objects: &mut [DeleteObject],
) -> S3Result<()> {
    if ex.access.dialect == Dialect::Aws {
        return Ok(());
    }

    let mut has_passed_barrier = false;
    for object in objects {
        // Imports and replication never send this request, so their headers do not prevent the replacement here.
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

/// Fails if an object is also stored under `path`. Once the exact key is deleted, the same request refers to `path`, so
/// a retry of the delete would remove that object too.
async fn refuse_ambiguous_delete(ex: &Exchange<'_, '_>, path: &ObjectKey) -> S3Result<()> {
    if !has_version(ex, ex.bucket()?, path.as_str()).await? {
        return Ok(());
    }
    Err(Code::AccessDenied.with(
        "With MinIO compatibility, a key that begins with a slash cannot be deleted while the same \
         key without the slash exists, because a retry would delete both. Run `hamster tune \
         --minio-compat off` first.",
    ))
}

async fn resolve_copy_source(ex: &mut Exchange<'_, '_>) -> S3Result<()> {
    // The handler rejects an invalid source.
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

/// Like [`path_of`], but returns `None` if the request's keys must be used exactly as they are.
fn as_path(ex: &Exchange<'_, '_>, key: &str) -> Option<ObjectKey> {
    path_of(key).filter(|_| !is_exact_copy(ex.head))
}

/// Returns the key that MinIO would use instead of `key`; `None` if MinIO would use `key` itself.
fn path_of(key: &str) -> Option<ObjectKey> {
    if !key.starts_with('/') {
        return None;
    }
    without_empty_segments(&ObjectKey::parse(key).ok()?)
}

/// Removes leading and repeated slashes. A slash at the end marks a folder, and is kept. Returns `None` for a key that
/// has only slashes.
fn without_empty_segments(key: &ObjectKey) -> Option<ObjectKey> {
    let segments = key.as_str().split_inclusive('/');
    let path: String = segments.filter(|segment| *segment != "/").collect();
    ObjectKey::parse(path).ok()
}

async fn is_exact_key_stored(ex: &Exchange<'_, '_>) -> S3Result<bool> {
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
    let newest = metadata.resolve_after_barrier(bucket, key, Selector::Current(true));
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
