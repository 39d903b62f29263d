//! The operations on a bucket's replication rules (AWS, "PutBucketReplication").

use raft::state::command::Setting;
use raft::state::record::Replication;

use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::pipeline::{Exchange, targets, xml_body};
use crate::xml::replication as xml;

/// Handles GetBucketReplication.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    match &ex.bucket_record().await?.replication {
        Some(replication) => Ok(Reply::xml(|out| xml::write(replication, out))),
        None => Err(Code::ReplicationConfigurationNotFoundError.into()),
    }
}

/// Handles PutBucketReplication.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    targets::authorise_replication(ex)?;
    let mut replication = xml::parse(&xml_body::read(ex).await?).await?;
    if !ex.can_read_back() {
        replication = replication.without_wording();
    }

    let bucket = ex.bucket_record().await?;
    let service = &ex.service;
    targets::check_replicas(
        &service.metadata,
        &service.check_replica,
        &bucket,
        &replication,
    )
    .await?;
    ex.change_bucket(Setting::Replication(replication), 200)
        .await
}

/// Handles DeleteBucketReplication.
pub(crate) async fn delete(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    targets::authorise_replication(ex)?;
    ex.change_bucket(Setting::Replication(Replication::default()), 204)
        .await
}
