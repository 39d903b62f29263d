//! GetBucketVersioning and PutBucketVersioning (AWS, "GetBucketVersioning", "PutBucketVersioning").

use raft::state::command::Setting;

use crate::conn::Reply;
use crate::error::S3Result;
use crate::pipeline::{Exchange, xml_body};
use crate::xml;

/// Handles GetBucketVersioning.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let state = ex.bucket_record().await?.versioning();
    Ok(Reply::xml(|out| xml::bucket::versioning(state, out)))
}

/// Handles PutBucketVersioning.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let state = xml::request::versioning(&document).await?;
    ex.change_bucket(Setting::Versioning(state.into()), 200)
        .await
}
