//! The headers that describe replication: `x-amz-replication-status`, and the description that a bucket returns when a
//! replication source probes it.

use std::sync::Arc;

use raft::state::changes::read::ReplicationStatus;
use raft::state::record::{BucketRecord, Bytes16, VersionRecord, Versioning};

use super::Exchange;
use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::replica::ReplicaBucket;
use crate::service::Port;

/// Whether [`add_status`] may have a header to add. This cheap check lets most reads skip that call.
pub(crate) fn has_status(ex: &Exchange<'_, '_>, version: &VersionRecord) -> bool {
    let bucket = ex.access.bucket.as_ref();
    version.arrived_ms.is_some() || bucket.is_some_and(|bucket| bucket.record.replication.is_some())
}

/// Adds `x-amz-replication-status`. A replica that is itself replicated to another site shows the status of that onward
/// replication.
pub(crate) async fn add_status(
    ex: &Exchange<'_, '_>,
    version: &Arc<VersionRecord>,
    reply: &mut Reply,
) -> S3Result<()> {
    let mut status = None;
    if let Some(bucket) = &ex.access.bucket
        && ex.access.peer.port != Port::Replication
        && ex.access.view.is_none()
    {
        let metadata = &ex.service.metadata;
        status = metadata
            .replication_status(&bucket.record, ex.key()?, version)
            .await?;
    }

    let text = match status {
        Some(ReplicationStatus::Completed) => "COMPLETED",
        Some(ReplicationStatus::Pending) => "PENDING",
        Some(ReplicationStatus::Failed) => "FAILED",
        None if version.arrived_ms.is_some() => "REPLICA",
        None => return Ok(()),
    };
    reply.lines().header("x-amz-replication-status", text);
    Ok(())
}

/// Fails if replication meant the request for another bucket with the same name. Without this check, a misrouted
/// request could reach the source bucket itself. The source would answer that it already has every version, so nothing
/// would be replicated.
pub(crate) fn check_identity(ex: &Exchange<'_, '_>) -> S3Result<()> {
    let Some(expected) = ex.head.header(crate::BUCKET_IDENTITY_HEADER) else {
        return Ok(());
    };

    let bucket = ex.access.bucket.as_ref();
    let identity = bucket.map(|bucket| ex.service.metadata.bucket_identity(&bucket.record));
    if identity.is_none() || identity != Bytes16::from_hex(&String::from_utf8_lossy(expected)) {
        return Err(Code::ServiceUnavailable.with(
            "The request is meant for another bucket of this name. Check the DNS records and the \
             proxies of the replica.",
        ));
    }
    Ok(())
}

/// Describes a bucket to a cluster that wants to replicate to it.
pub(crate) async fn describe(
    ex: &Exchange<'_, '_>,
    bucket: &BucketRecord,
) -> S3Result<ReplicaBucket> {
    let metadata = &ex.service.metadata;
    let mut downstream = Vec::new();
    if let Some(state) = metadata.change_log(&bucket.name).await? {
        for consumer in state.consumers {
            downstream.extend(consumer.record.progress.downstream);
        }
    }
    downstream.sort();
    downstream.dedup();

    Ok(ReplicaBucket {
        identity: metadata.bucket_identity(bucket),
        is_versioned: bucket.versioning() == Versioning::Enabled,
        has_lock: bucket.object_lock.is_some(),
        generation: metadata.generation(),
        downstream,
    })
}
