//! The default encryption of a bucket (AWS, "GetBucketEncryption", "PutBucketEncryption", "DeleteBucketEncryption").
//!
//! As at AWS, once cluster encryption is enabled every new object is encrypted, and a bucket cannot opt out. These
//! operations therefore report the cluster's setting and reject any other. A bucket only records that encryption was
//! configured, because an object may then be copied onto itself.

use raft::state::command::Setting;

use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::pipeline::{Exchange, xml_body};
use crate::xml::encryption as xml;

/// Handles GetBucketEncryption.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let bucket = ex.existing_bucket().await?;
    match ex.service.master_key() {
        Some(_) => Ok(Reply::xml(xml::write_default)),
        None => {
            Err(Code::ServerSideEncryptionConfigurationNotFoundError.field("BucketName", bucket))
        }
    }
}

/// Handles PutBucketEncryption.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    xml::check_default(&document).await?;
    ex.existing_bucket().await?;
    match ex.service.master_key() {
        Some(_) => {
            ex.change_bucket(Setting::EncryptionConfigured(true), 200)
                .await
        }
        None => Err(Code::NotImplemented.with(
            "Encryption is not enabled on this cluster. An operator can run `hamster encrypt`.",
        )),
    }
}

/// Handles DeleteBucketEncryption. New objects are encrypted exactly as before.
pub(crate) async fn delete(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.change_bucket(Setting::EncryptionConfigured(false), 204)
        .await
}
