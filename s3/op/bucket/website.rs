//! The website configuration of a bucket (AWS, "PutBucketWebsite"). The configuration does not make anything public:
//! the website port of [`crate::server`] serves only objects that anonymous callers may read.

use raft::state::record::{PlainSetting, Website};

use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::pipeline::{Exchange, xml_body};
use crate::xml::website as xml;

/// Handles GetBucketWebsite.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    match ex.bucket_record().await?.website() {
        Some(website) => Ok(Reply::xml(|out| xml::write(website, out))),
        None => Err(Code::NoSuchWebsiteConfiguration.into()),
    }
}

/// Handles PutBucketWebsite.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let website = xml::parse(&xml_body::read(ex).await?).await?;
    ex.change_plain_setting(PlainSetting::Website(Box::new(website)), 200)
        .await
}

/// Handles DeleteBucketWebsite.
pub(crate) async fn delete(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let none = Box::<Website>::default();
    ex.change_plain_setting(PlainSetting::Website(none), 204)
        .await
}
