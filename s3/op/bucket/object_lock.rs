//! The Object Lock configuration of a bucket (AWS, "PutObjectLockConfiguration").

use raft::state::command::Setting;

use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::pipeline::{Exchange, xml_body};
use crate::xml::object_lock as xml;

/// Handles GetObjectLockConfiguration.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    match ex.bucket_record().await?.object_lock {
        Some(lock) => Ok(Reply::xml(|out| xml::write_configuration(&lock, out))),
        None => Err(Code::ObjectLockConfigurationNotFoundError.into()),
    }
}

/// Handles PutObjectLockConfiguration.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let lock = xml::parse_configuration(&document).await?;
    ex.change_bucket(Setting::ObjectLock(lock), 200).await
}
