//! The operations on a bucket's replication rules (AWS, "PutBucketReplication").

use std::time::Duration;

use engine::io::timeout;
use raft::state::command::{Outcome, Setting};
use raft::state::record::{Replication, Versioning};

use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::pipeline::{Exchange, outcome, targets, xml_body};
use crate::xml::replication as xml;

/// How long the replicas may take to show that they are unfit. One that is down must not prevent a configuration.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Handles GetBucketReplication.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    match &ex.bucket_record().await?.replication {
        Some(replication) => Ok(Reply::xml(|out| xml::write(replication, out))),
        None => Err(Code::ReplicationConfigurationNotFoundError.field("BucketName", ex.bucket()?)),
    }
}

/// Handles PutBucketReplication.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    targets::authorise_replication(ex)?;
    let replication = xml::parse(&xml_body::read(ex).await?).await?;
    if let Ok(checked) = timeout(CHECK_TIMEOUT, check_replicas(ex, &replication)).await {
        checked?;
    }
    ex.change_bucket(Setting::Replication(replication), 200)
        .await
}

/// Handles DeleteBucketReplication.
pub(crate) async fn delete(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    targets::authorise_replication(ex)?;
    ex.change_bucket(Setting::Replication(Replication::default()), 204)
        .await
}

/// Fails if a new rule could never work. The rules in effect are not checked, so that a broken one does not prevent changes.
async fn check_replicas(ex: &Exchange<'_, '_>, replication: &Replication) -> S3Result<()> {
    let bucket = ex.bucket_record().await?;
    if bucket.versioning() != Versioning::Enabled {
        outcome::to_result(Outcome::ReplicationNeedsVersioning)?;
    }
    let targets = ex.service.metadata.targets().await?;
    for rule in replication.rules.iter().filter(|rule| rule.is_enabled) {
        let mut in_effect = bucket
            .replication_rules()
            .iter()
            .filter(|old| old.is_enabled);
        if in_effect.any(|old| {
            (
                &old.target,
                &old.bucket,
                old.copies_markers,
                old.deletes_versions,
            ) == (
                &rule.target,
                &rule.bucket,
                rule.copies_markers,
                rule.deletes_versions,
            )
        }) {
            continue;
        }
        let Some(target) = targets
            .iter()
            .find(|target| target.name == rule.target && target.is_s3())
        else {
            return Err(Code::InvalidRequest.with(format!(
                "No S3 target has the name {}. Add it with `hamster target add`.",
                rule.target
            )));
        };
        let check = (ex.service.check_replica)(bucket.clone(), target.clone(), rule.clone());
        if let Err(why) = check.await {
            return Err(
                Code::InvalidRequest.with(format!("The rule \"{}\" cannot work: {why}.", rule.id))
            );
        }
    }
    Ok(())
}
