//! The retention and the legal hold of an object (AWS, "PutObjectRetention", "PutObjectLegalHold").
//! The metadata state machine enforces the locks.

use raft::state::command::{ChangeRetention, VersionChange};
use raft::state::record::ObjectLock;

use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::pipeline::lookup::existing_object;
use crate::pipeline::{Exchange, xml_body};
use crate::request::object_lock::{asks_to_bypass, check_until, not_enabled};
use crate::xml::object_lock as xml;

/// Returns the lock of the requested object. Fails if the bucket has no Object Lock.
async fn lock(ex: &Exchange<'_, '_>) -> S3Result<ObjectLock> {
    let object = existing_object(ex).await?;
    if ex.bucket_record().await?.object_lock.is_none() {
        return Err(not_enabled());
    }
    Ok(object.version.lock.unwrap_or_default())
}

/// Handles GetObjectRetention.
pub(crate) async fn get_retention(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let retention = lock(ex)
        .await?
        .retention
        .ok_or(Code::NoSuchObjectLockConfiguration)?;
    Ok(Reply::xml(|out| xml::write_retention(&retention, out)))
}

/// Handles PutObjectRetention.
pub(crate) async fn put_retention(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let retention = xml::parse_retention(&document).await?;
    if let Some(retention) = &retention {
        check_until("RetainUntilDate", retention.until_ms, ex.now_ms)?;
    }

    let change = ChangeRetention {
        retention,
        bypasses_governance: asks_to_bypass(ex.head),
    };
    ex.change_version(VersionChange::Retention(change), 200)
        .await
}

/// Handles GetObjectLegalHold.
pub(crate) async fn get_legal_hold(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let has_hold = lock(ex)
        .await?
        .legal_hold
        .ok_or(Code::NoSuchObjectLockConfiguration)?;
    Ok(Reply::xml(|out| xml::write_legal_hold(has_hold, out)))
}

/// Handles PutObjectLegalHold.
pub(crate) async fn put_legal_hold(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let has_hold = xml::parse_legal_hold(&document).await?;
    ex.change_version(VersionChange::LegalHold(has_hold), 200)
        .await
}
