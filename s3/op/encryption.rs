//! The default encryption of a bucket (AWS, "GetBucketEncryption", "PutBucketEncryption", "DeleteBucketEncryption").
//!
//! As at AWS, every new object is encrypted once the cluster encrypts, and a bucket has no say in it. So these operations tell
//! what is the case, and agree to nothing else. The bucket only remembers that it was configured, since an object may then
//! be copied onto itself.

use raft::state::command::Setting;

use super::{Exchange, document};
use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::xml::encryption as xml;

/// Answers GetBucketEncryption.
pub(super) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let bucket = ex.existing_bucket().await?;
    match ex.service.master_key() {
        Some(_) => Ok(Reply::xml(xml::write_default)),
        None => Err(Code::ServerSideEncryptionConfigurationNotFoundError.field("BucketName", bucket)),
    }
}

/// Answers PutBucketEncryption.
pub(super) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = document::read(ex).await?;
    xml::check_default(&document).await?;
    ex.existing_bucket().await?;
    match ex.service.master_key() {
        Some(_) => ex.change_bucket(Setting::EncryptionConfigured(true), 200).await,
        None => Err(Code::NotImplemented
            .with("The cluster does not encrypt. Its operator can run `hamster encrypt`.")),
    }
}

/// Answers DeleteBucketEncryption, after which the default applies: the same.
pub(super) async fn delete(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.change_bucket(Setting::EncryptionConfigured(false), 204).await
}
