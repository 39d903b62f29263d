//! The Object Lock operations (AWS, "PutObjectLockConfiguration", "PutObjectRetention", "PutObjectLegalHold" and their
//! Get counterparts). The metadata state machine enforces the locks.

use raft::state::command::{ChangeRetention, Setting, VersionChange};
use raft::state::record::ObjectLock;

use super::get_object::existing_object;
use super::{Exchange, xml_body};
use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::request::object_lock::{asks_to_bypass, check_until, not_enabled};
use crate::xml::object_lock as xml;

/// Handles GetObjectLockConfiguration.
pub(super) async fn get_configuration(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    match ex.bucket_record().await?.object_lock {
        Some(lock) => Ok(Reply::xml(|out| xml::write_configuration(&lock, out))),
        None => Err(Code::ObjectLockConfigurationNotFoundError.field("BucketName", ex.bucket()?)),
    }
}

/// Handles PutObjectLockConfiguration.
pub(super) async fn put_configuration(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let lock = xml::parse_configuration(&document).await?;
    ex.change_bucket(Setting::ObjectLock(lock), 200).await
}

/// The lock of the object that the request names.
async fn lock(ex: &Exchange<'_, '_>) -> S3Result<ObjectLock> {
    let found = existing_object(ex).await?;
    if ex.bucket_record().await?.object_lock.is_none() {
        return Err(not_enabled());
    }
    Ok(found.version.lock.unwrap_or_default())
}

/// Handles GetObjectRetention.
pub(super) async fn get_retention(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let retention = lock(ex)
        .await?
        .retention
        .ok_or(Code::NoSuchObjectLockConfiguration)?;
    Ok(Reply::xml(|out| xml::write_retention(&retention, out)))
}

/// Handles PutObjectRetention.
pub(super) async fn put_retention(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let retention = xml::parse_retention(&document).await?;
    if let Some(retention) = &retention {
        check_until(retention.until_ms, ex.now_ms)?;
    }
    let change = ChangeRetention {
        retention,
        bypasses_governance: asks_to_bypass(ex.head),
    };
    ex.change_version(VersionChange::Retention(change), 200)
        .await
}

/// Handles GetObjectLegalHold.
pub(super) async fn get_legal_hold(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let on = lock(ex)
        .await?
        .legal_hold
        .ok_or(Code::NoSuchObjectLockConfiguration)?;
    Ok(Reply::xml(|out| xml::write_legal_hold(on, out)))
}

/// Handles PutObjectLegalHold.
pub(super) async fn put_legal_hold(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let on = xml::parse_legal_hold(&document).await?;
    ex.change_version(VersionChange::LegalHold(on), 200).await
}
