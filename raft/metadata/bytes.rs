//! Operations that need metadata and bytes on a home core: storing and committing a small blob, and resolving and
//! locating an object. Each takes one message.

use std::pin::pin;
use std::sync::Arc;

use engine::ids::DataId;
use engine::io::{oneshot, spawn, timeout};
use engine::limits::SMALL_BLOB_BYTES;
use engine::placement::home_core;
use engine::shard::{Durable, Hold, Home, LocatedShard, Placement, SmallBlob};

use super::{Metadata, OUTCOME_PATIENCE, Reply, Request};
use crate::state::command::{Kind, Outcome, Selector};
use crate::state::record::{BlobRecord, VersionRecord};
use crate::{Error, Result};

/// A version, and where its bytes are.
#[derive(Debug, Default)]
pub struct Resolved {
    /// The version, possibly a delete marker; `None` if nothing of that name is stored.
    pub version: Option<Arc<VersionRecord>>,
    /// The location of its only blob, if that lies on the key's home core and was requested.
    pub located: Option<LocatedShard>,
}

impl Metadata {
    /// Commits the command that refers to a blob, as [`Metadata::commit`] does.
    ///
    /// # Errors
    /// Those of [`Metadata::commit`]. If the command was not proposed, the blob is deleted again.
    pub async fn commit_durable(&self, blob: Durable, kind: Kind) -> Result<Outcome> {
        if blob.nodes().is_empty() {
            return commit_kept(blob, self.commit(kind)).await;
        }
        // Until the outcome is known, other nodes keep their shards, even if the caller stops waiting.
        let (metadata, (sender, outcome)) = (self.clone(), oneshot());
        spawn(async move {
            let outcome = metadata.see_through(kind);
            sender.send(commit_kept(blob, outcome).await);
        });
        let outcome = timeout(OUTCOME_PATIENCE, outcome).await;
        outcome.unwrap_or(Ok(Err(Error::OutcomeUnknown))).unwrap_or(Err(Error::OutcomeUnknown))
    }

    /// Stores a small blob, then commits the command that refers to it. If this node gets all of the blob, and one core
    /// is home to both, that core does it all.
    ///
    /// # Errors
    /// Those of both steps. If the command was not proposed, the blob is deleted again.
    pub async fn store_and_commit(
        &self,
        placement: Placement,
        blob: SmallBlob,
        mut kind: Kind,
    ) -> Result<Outcome> {
        let home = self.home_of_command(&kind);
        if !placement.is_here(&self.0.bytes) || home_core(blob.header.partition, self.0.cores) != home {
            let stored = self.0.bytes.wait_for_write(pin!(placement.store(blob))).await;
            let durable = stored.flatten().map_err(Error::Bytes)?;
            kind.set_holders(durable.nodes());
            return self.commit_durable(durable, kind).await;
        }
        if home == self.0.core {
            return self.store_and_commit_here(blob, kind).await;
        }
        match self.ask(home, Request::StoreAndCommit(Box::new((blob, kind)))).await {
            Some(Reply::Outcome(outcome)) => outcome,
            _ => Err(Error::OutcomeUnknown),
        }
    }

    pub(super) async fn store_and_commit_here(&self, blob: SmallBlob, kind: Kind) -> Result<Outcome> {
        let data_id = blob.header.data_id;
        let _writers = (self.home().writer(), self.0.writers.enter());
        let stored = self.0.bytes.wait_for_write(pin!(self.home().store(&blob))).await;
        stored.inspect_err(|_| self.home().segments().note_leftovers()).flatten().map_err(Error::Bytes)?;
        let outcome = self.propose(kind, Some(OUTCOME_PATIENCE)).await;
        if is_not_proposed(&outcome) {
            let deleted = self.0.bytes.wait_for_write(pin!(self.home().delete(&[data_id]))).await;
            if let Err(error) = deleted.flatten() {
                tracing::warn!(blob = %data_id, %error, "cannot delete an uncommitted blob; the next start will");
                self.home().segments().note_leftovers();
            }
        }
        outcome
    }

    /// The version that a request names, and the location of its blob if that lies on the same core as its row.
    ///
    /// # Errors
    /// Those of [`Metadata::resolve`].
    pub async fn resolve_located(&self, bucket: &str, key: &str, selector: Selector) -> Result<Resolved> {
        self.catch_up().await?;
        let home = self.home_of(bucket, key);
        if home == self.0.core {
            let version = self.resolve_here(bucket, key, &selector).await?;
            return Ok(self.located(version));
        }
        let request = Request::ResolveLocated { bucket: bucket.to_owned(), key: key.to_owned(), selector };
        match self.ask(home, request).await {
            Some(Reply::Resolved(resolved)) => resolved,
            _ => Err(Error::Unavailable("the key's core has ended")),
        }
    }

    /// Adds the location of a version's only blob, if it lies on this core.
    pub(super) fn located(&self, version: Option<Arc<VersionRecord>>) -> Resolved {
        let located = version.as_deref().and_then(|version| match version.blobs.as_slice() {
            [blob]
                if self.has_all_of(blob) && home_core(blob.partition as u16, self.0.cores) == self.0.core =>
            {
                self.home().locate(DataId(blob.data_id.to_bytes()), 0, Hold::Extents).ok()
            }
            _ => None,
        });
        Resolved { version, located }
    }

    /// Whether this node can send a blob without asking others.
    fn has_all_of(&self, blob: &BlobRecord) -> bool {
        let node = self.0.process.node;
        blob.holders() == [u32::from(node)] || blob.size <= SMALL_BLOB_BYTES as u64 && blob.is_held_by(node)
    }

    fn home(&self) -> &Home {
        self.0.bytes.home()
    }
}

/// Awaits the outcome of the command that names a blob.
async fn commit_kept(mut blob: Durable, outcome: impl Future<Output = Result<Outcome>>) -> Result<Outcome> {
    // From here on a record may name it, even if the caller stops waiting.
    blob.keep();
    let outcome = outcome.await;
    if is_not_proposed(&outcome) {
        blob.discard().await;
    } else if outcome == Err(Error::OutcomeUnknown) {
        blob.lose_track();
    }
    outcome
}

/// Whether a command was not proposed, so that nothing will ever refer to its blob.
fn is_not_proposed(outcome: &Result<Outcome>) -> bool {
    let forgets = engine::canary!("unknown-outcome-taken-for-none");
    let not_proposed = matches!(outcome, Err(error) if forgets || matches!(error, Error::Unavailable(_)));
    engine::reach!("blob-stored-but-not-proposed", not_proposed);
    not_proposed
}
