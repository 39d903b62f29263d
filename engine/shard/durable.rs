//! The proof that a blob is durable, which its commit takes.

use std::iter::repeat_n;

use smallvec::SmallVec;

use super::{BlobRef, InHand, Node, Placement, SmallBlob};
use crate::error::{Error, Result};
use crate::io::{self, JoinHandle, oneshot};
use crate::placement::Profile;
use crate::placement::ack::{Decision, ShardState, decide};
use crate::placement::layout::Nodes;

/// A blob that is durable at its nodes, and that no record names yet. It is deleted again when this is dropped, unless
/// [`Durable::keep`] is called first.
pub struct Durable {
    placement: Placement,
    blob: BlobRef,
    /// The numbers of the nodes that have its shards, with 0 for a shard that is missing.
    nodes: Nodes,
    kept: bool,
    /// Other nodes leave their shards alone while this is held.
    hand: Option<InHand>,
}

impl Durable {
    /// A blob whose shards are to be stored, or have been.
    pub(crate) fn new(placement: Placement, blob: BlobRef, hand: Option<InHand>) -> Durable {
        let nodes = placement.numbers().iter().copied().take(blob.profile.shards()).collect();
        Durable { placement, blob, nodes, kept: false, hand }
    }

    /// Its name and layout.
    pub fn blob(&self) -> BlobRef {
        self.blob
    }

    /// The numbers of the nodes that have its shards, in order, with 0 for a shard that is missing. None if this node is the
    /// only one.
    pub fn nodes(&self) -> &[u16] {
        &self.nodes
    }

    /// Notes which shards are missing: bit i is shard i.
    pub(crate) fn lacks(&mut self, missing: u64) {
        for (shard, node) in self.nodes.iter_mut().enumerate() {
            if missing & 1 << shard != 0 && !crate::canary!("missing-shard-not-recorded") {
                *node = 0;
            }
        }
    }

    /// Keeps the blob: from now on a record may name it.
    pub fn keep(&mut self) {
        self.kept = true;
    }

    /// Notes that it is not known, and never will be, whether a record names the blob.
    pub fn lose_track(mut self) {
        self.kept = true;
        if let Some(hand) = self.hand.take() {
            hand.keep();
        }
    }

    /// Deletes the blob, even if it was kept: no record names it or ever will.
    pub async fn discard(mut self) {
        self.kept = true;
        delete(&self.placement, self.blob).await;
    }
}

impl Drop for Durable {
    fn drop(&mut self) {
        if !self.kept {
            crate::reach!("stored-blob-dropped");
            let (placement, blob, hand) = (self.placement.clone(), self.blob, self.hand.take());
            io::spawn(async move {
                delete(&placement, blob).await;
                drop(hand);
            });
        }
    }
}

/// Deletes a blob that no record names, at all of its nodes. Where this fails, the next start sweeps it.
async fn delete(placement: &Placement, blob: BlobRef) {
    for node in &placement.nodes()[..blob.profile.shards()] {
        let Err(error) = node.delete(blob.partition, vec![blob.data_id]).await else { continue };
        if error != Error::Unreachable {
            tracing::warn!(blob = %blob.data_id, %error, "cannot delete a shard of an abandoned write");
        }
        if let Node::Here(bytes) = node {
            bytes.home().segments().note_leftovers();
        }
    }
}

impl Placement {
    /// Stores a small blob at as many nodes as its profile asks for, all at once. If this fails or the caller stops
    /// waiting, the blob is deleted again.
    ///
    /// # Errors
    /// Those of [`ByteStore::store`](super::ByteStore::store); [`Error::Busy`] if too few copies became durable.
    pub async fn store(self, blob: SmallBlob) -> Result<Durable> {
        let (sender, stored) = oneshot();
        io::spawn(async move {
            let (name, hand) = (blob.blob_ref(), self.take_in_hand(blob.header.data_id));
            let mut stored = Durable::new(self, name, hand);
            let profile = stored.blob.profile;
            let nodes = stored.placement.nodes().iter().cloned();
            let copies = nodes
                .zip(repeat_n(blob, profile.shards()))
                .map(|(node, copy)| io::spawn(async move { node.store(copy).await }));
            let copies = copies.collect();
            sender.send(all_durable(profile, copies).await.map(|missing| {
                stored.lacks(missing);
                stored
            }));
        });
        stored.await.map_err(|_| Error::Closed)?
    }
}

/// What the failure of one of a blob's shards means for the blob. If there are several, the next attempt goes round a node
/// whose disk is full or keeps failing.
pub(crate) fn failure_of_shard(error: Error, shards: usize) -> Error {
    match error {
        Error::Full if shards > 1 => Error::Busy("the disk of a node is full"),
        Error::Io { .. } if shards > 1 => Error::Busy("the disk of a node failed"),
        error => error,
    }
}

/// Logs why a shard was not written: the write may succeed without it. A peer that goes down is logged once, elsewhere.
pub(crate) fn log_failed_shard(error: &Error) {
    if !matches!(error, Error::Unreachable | Error::Closed) {
        tracing::warn!(%error, "cannot write a shard");
    }
}

/// Waits for the shards of a blob, each of which is being stored, and decides whether enough of them are durable. Returns
/// those that are missing: bit i is shard i.
///
/// # Errors
/// That of the first shard that failed; [`Error::Busy`] if too few are durable.
pub(crate) async fn all_durable(
    profile: Profile,
    shards: SmallVec<[JoinHandle<Result<()>>; 1]>,
) -> Result<u64> {
    let mut states: SmallVec<[ShardState; 8]> = SmallVec::new();
    let mut failed = None;
    for shard in shards {
        let error = shard.await.unwrap_or(Err(Error::Closed)).err();
        let durable = error.is_none() || crate::canary!("failed-shard-acknowledged");
        states.push(if durable { ShardState::Durable } else { ShardState::Failed });
        error.iter().for_each(log_failed_shard);
        failed = failed.or(error);
    }
    match decide(profile, &states) {
        Decision::Acknowledge { missing } => Ok(missing),
        _ => Err(failed.map_or(Error::Busy("too few shards are durable"), |error| {
            failure_of_shard(error, states.len())
        })),
    }
}
