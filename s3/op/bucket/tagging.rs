//! The tags of a bucket (AWS, "PutBucketTagging").

use raft::state::record::{PlainSetting, Tags};

use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::pipeline::{Exchange, xml_body};
use crate::request::tags::BUCKET_TAGS_MAX;
use crate::xml;

/// Handles GetBucketTagging.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let bucket = ex.bucket_record().await?;
    match bucket.tags() {
        Some(tags) if !tags.all.is_empty() => {
            Ok(Reply::xml(|out| xml::tags::write(&tags.all, out)))
        }
        _ => Err(Code::NoSuchTagSet.into()),
    }
}

/// Handles PutBucketTagging.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let tags = xml::tags::parse(&document, BUCKET_TAGS_MAX).await?;
    ex.change_plain_setting(PlainSetting::Tags(tags), 204).await
}

/// Handles DeleteBucketTagging.
pub(crate) async fn delete(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.change_plain_setting(PlainSetting::Tags(Tags::default()), 204)
        .await
}
