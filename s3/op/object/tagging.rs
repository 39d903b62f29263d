//! The tags of an object (AWS, "PutObjectTagging").

use raft::state::command::VersionChange;
use raft::state::record::{Tag, Tags};

use crate::conn::Reply;
use crate::error::S3Result;
use crate::pipeline::lookup::{FoundObject, existing_object};
use crate::pipeline::{Exchange, xml_body};
use crate::request::tags::OBJECT_TAGS_MAX;
use crate::xml;

/// Handles GetObjectTagging.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let FoundObject {
        version,
        version_id,
        ..
    } = existing_object(ex).await?;
    let tags: &[Tag] = version.tags.as_ref().map_or(&[], |tags| &tags.all);
    let mut reply = Reply::xml(|out| xml::tags::write(tags, out));
    if let Some(id) = &version_id {
        reply.lines().header("x-amz-version-id", id);
    }
    Ok(reply)
}

/// Handles PutObjectTagging.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let tags = xml::tags::parse(&document, OBJECT_TAGS_MAX).await?;
    ex.change_version(VersionChange::Tags(tags), 200).await
}

/// Handles DeleteObjectTagging.
pub(crate) async fn delete(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.change_version(VersionChange::Tags(Tags::default()), 204)
        .await
}
