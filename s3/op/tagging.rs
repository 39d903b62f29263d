//! The object and bucket tagging operations (AWS, "PutObjectTagging", "PutBucketTagging" and their Get and Delete
//! counterparts).

use raft::state::command::{Setting, VersionChange};
use raft::state::record::{Tag, Tags};

use super::get_object::{FoundObject, existing_object};
use super::{Exchange, xml_body};
use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::request::tags::{BUCKET_TAGS_MAX, OBJECT_TAGS_MAX};
use crate::xml;

fn all(tags: Option<&Tags>) -> &[Tag] {
    tags.map_or(&[], |tags| &tags.all)
}

/// Handles GetObjectTagging.
pub(super) async fn get_of_object(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let FoundObject {
        version,
        version_id,
        ..
    } = existing_object(ex).await?;
    let mut reply = Reply::xml(|out| xml::tags::write(all(version.tags.as_ref()), out));
    if let Some(id) = &version_id {
        reply.lines().header("x-amz-version-id", id);
    }
    Ok(reply)
}

/// Handles PutObjectTagging.
pub(super) async fn put_of_object(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let tags = xml::tags::parse(&document, OBJECT_TAGS_MAX).await?;
    ex.change_version(VersionChange::Tags(tags), 200).await
}

/// Handles DeleteObjectTagging.
pub(super) async fn delete_of_object(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.change_version(VersionChange::Tags(Tags::default()), 204)
        .await
}

/// Handles GetBucketTagging.
pub(super) async fn get_of_bucket(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let bucket = ex.bucket_record().await?;
    match all(bucket.tags.as_ref()) {
        [] => Err(Code::NoSuchTagSet.field("BucketName", ex.bucket()?)),
        tags => Ok(Reply::xml(|out| xml::tags::write(tags, out))),
    }
}

/// Handles PutBucketTagging.
pub(super) async fn put_of_bucket(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let tags = xml::tags::parse(&document, BUCKET_TAGS_MAX).await?;
    ex.change_bucket(Setting::Tags(tags), 204).await
}

/// Handles DeleteBucketTagging.
pub(super) async fn delete_of_bucket(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.change_bucket(Setting::Tags(Tags::default()), 204).await
}
