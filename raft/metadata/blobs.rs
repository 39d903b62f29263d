//! Operations that combine metadata with blob storage: storing and committing a small blob, and resolving an object and
//! locating its blob. Each needs a single message to the key's home core (the core that owns the key's partition).

use std::pin::pin;
use std::sync::Arc;

use engine::io::{now, oneshot, spawn, timeout};
use engine::limits::SMALL_BLOB_BYTES;
use engine::placement::DriveId;
use engine::shard::{Durable, Hold, LocatedShard, Placement, SmallBlob};

use super::{CacheKey, CancellationToken, CoreReply, CoreRequest, Lifetime, Metadata};
use crate::state::command::{CommandKind, Outcome, Selector};
use crate::state::record::{BlobRecord, VersionRecord};
use crate::{Error, Result};

/// A version and the location of its blob.
#[derive(Debug, Default)]
pub struct Resolved {
    /// The version, possibly a delete marker; `None` if it does not exist.
    pub version: Option<Arc<VersionRecord>>,
    /// The location of the version's only blob, if the blob is stored on the key's home core and was requested.
    pub located: Option<LocatedShard>,
}

impl Metadata {
    /// Commits a command that references a stored blob, as [`Metadata::commit_cancellable`] does.
    ///
    /// # Errors
    /// Fails as [`Metadata::commit`] does. If the command was not proposed, the blob is deleted.
    pub async fn commit_durable(
        &self,
        blob: Durable,
        kind: CommandKind,
        cancellation: CancellationToken,
    ) -> Result<Outcome> {
        if !blob.is_tracked() {
            return await_commit(blob, self.commit_cancellable(kind, cancellation)).await;
        }

        // Wait for the outcome in a separate task, which holds the blob even if the caller stops waiting. Other nodes
        // then keep their shards until the outcome is known.
        let lifetime = Lifetime::begin(cancellation);
        let time_limit = lifetime.give_up_at() - now();
        let metadata = self.clone();
        let (sender, mut outcome) = oneshot();
        spawn(async move {
            let outcome = metadata.propose_until_resolved(kind, lifetime);
            sender.send(await_commit(blob, outcome).await);
        });

        if let Ok(outcome) = timeout(time_limit, &mut outcome).await {
            return outcome.unwrap_or(Err(Error::OutcomeUnknown));
        }

        let shard_store = self.0.shards.clone();
        spawn(async move {
            // The caller has timed out. If the command turns out to be stale, neither apply nor the caller deletes its
            // blob, so the shards become orphans.
            if let Ok(Ok(Outcome::Stale(_))) = outcome.await {
                for drive in shard_store.drives() {
                    drive.disk().note_orphans();
                }
            }
        });
        Err(self.give_up())
    }

    /// Stores a small blob, then commits the command that references it. If the blob is placed entirely on this node,
    /// and the blob and the command have the same home core, both steps run on that core.
    ///
    /// # Errors
    /// Fails if either step fails. If the command was not proposed, the blob is deleted.
    pub async fn store_and_commit(
        &self,
        placement: Placement,
        blob: SmallBlob,
        mut kind: CommandKind,
        cancellation: CancellationToken,
    ) -> Result<Outcome> {
        let home = self.home_of_command(&kind);
        let writer = self.0.writers.enter();

        let Some(drive) = placement
            .only_drive()
            .filter(|drive| drive.core_of(blob.header.partition) == home)
        else {
            let durable = placement.store(blob).await.map_err(Error::Bytes)?;
            // From here on, the commit registers its own writer.
            drop(writer);
            kind.set_drives(durable.drives());
            return self.commit_durable(durable, kind, cancellation).await;
        };

        if home == self.0.core {
            return self
                .store_and_commit_here(drive.id(), blob, kind, cancellation)
                .await;
        }

        match self
            .call(
                home,
                CoreRequest::StoreAndCommit(Box::new((drive.id(), blob, kind, cancellation))),
            )
            .await?
        {
            Some(CoreReply::Outcome(outcome)) => outcome,
            _ => Err(Error::OutcomeUnknown),
        }
    }

    /// Runs both steps of [`Metadata::store_and_commit`] on this core. The caller must already have entered `writers`.
    pub(super) async fn store_and_commit_here(
        &self,
        drive: DriveId,
        blob: SmallBlob,
        kind: CommandKind,
        cancellation: CancellationToken,
    ) -> Result<Outcome> {
        let data_id = blob.header.data_id;
        let drive = self.0.shards.drive(drive);
        let drive_and_home = drive
            .as_ref()
            .and_then(|drive| Some((drive, drive.home(blob.header.partition)?)));
        let (drive, home) = drive_and_home.ok_or(Error::Unavailable("the drive is missing"))?;

        let _segment_writer = home.writer();
        let stored = drive.wait_for_write(pin!(home.store(&blob))).await;
        stored
            .inspect_err(|_| drive.disk().note_orphans())
            .flatten()
            .map_err(Error::Bytes)?;

        let outcome = self.propose(kind, Lifetime::begin(cancellation)).await;
        if is_not_proposed(&outcome) {
            let deleted = drive.wait_for_write(pin!(home.delete(&[data_id]))).await;
            if let Err(error) = deleted.flatten() {
                tracing::warn!(
                    blob = %data_id,
                    %error,
                    "cannot delete an uncommitted blob; it will be deleted at the next startup"
                );
                drive.disk().note_orphans();
            }
        }
        outcome
    }

    /// Returns the selected version, with the location of its blob if the blob is stored on the key's home core. The
    /// caller must have passed the read barrier.
    ///
    /// # Errors
    /// Fails as [`Metadata::resolve`] does.
    pub async fn resolve_located(
        &self,
        bucket: &str,
        key: &str,
        selector: Selector,
    ) -> Result<Resolved> {
        let home = self.home_of(bucket, key);
        if home == self.0.core {
            let version = self.resolve_here(bucket, key, &selector).await?;
            return Ok(self.with_location(version));
        }

        let request = CoreRequest::ResolveLocated {
            name: CacheKey::new(bucket, key),
            selector,
        };
        match self.call(home, request).await? {
            Some(CoreReply::Resolved(resolved)) => resolved,
            _ => Err(Error::Unavailable(crate::error::STOPPING)),
        }
    }

    /// Adds the location of a version's only blob, if the blob is stored on this core.
    pub(super) fn with_location(&self, version: Option<Arc<VersionRecord>>) -> Resolved {
        let located = version
            .as_deref()
            .and_then(|version| match version.blobs.as_slice() {
                [blob] => self.locate_here(blob),
                _ => None,
            });
        Resolved { version, located }
    }

    /// Locates this node's only shard of a blob, if that shard is the whole blob and this core owns its store.
    fn locate_here(&self, blob: &BlobRecord) -> Option<LocatedShard> {
        let mut local_shards = blob
            .shards()
            .filter(|shard| shard.drive.node() == self.0.incarnation.node);
        let is_whole = blob.size <= SMALL_BLOB_BYTES as u64 || blob.drives.len() <= 1;
        let shard = local_shards.next()?;
        if !is_whole || local_shards.next().is_some() {
            return None;
        }

        let drive = self
            .0
            .shards
            .drive(shard.drive)
            .filter(|drive| drive.disk().fault().is_none())?;
        drive
            .home(blob.partition as u16)?
            .locate(shard.stored_as, 0, Hold::Extents)
            .ok()
    }
}

/// Awaits the outcome of the command that references a blob. Discards the blob if the command was not proposed.
async fn await_commit(
    mut blob: Durable,
    outcome: impl Future<Output = Result<Outcome>>,
) -> Result<Outcome> {
    // From here on a record may reference the blob, even if the caller stops waiting.
    blob.keep();
    let outcome = outcome.await;

    if is_not_proposed(&outcome) {
        blob.discard().await;
    } else if outcome == Err(Error::OutcomeUnknown) {
        blob.mark_outcome_unknown();
    } else if outcome == Err(Error::OutcomeLost) {
        // If the command was cancelled, nothing refers to the blob.
        blob.note_possible_orphans();
    }
    outcome
}

/// Whether a command was not proposed or was cancelled, so that no record will ever reference its blob.
fn is_not_proposed(outcome: &Result<Outcome>) -> bool {
    let not_proposed = matches!(outcome, Err(Error::Unavailable(_)));
    engine::reach!("blob-stored-but-not-proposed", not_proposed);
    not_proposed
}
