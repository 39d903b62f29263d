//! Stores the small shards of an erasure-coded blob as records of their drives' logs. A record costs one message and
//! shares a group commit, whereas an extent must be reserved, written, synced and published.

use std::mem::take;
use std::sync::Arc;

use super::stripes::encode_stripes;
use super::{BlobWriter, Filling};
use crate::error::{Error, Result};
use crate::hash::{BodyHash, Digests, Ranges};
use crate::limits::BLOCK_BYTES;
use crate::shard::{Blocks, ShardWrites, SmallShard, wait_until_durable};

impl BlobWriter {
    /// Whether the complete blob has small shards and is still entirely in the buffer. If the upload stalled, memory
    /// was low or the length was unknown, the first stripes may already have been written to extents. The result is
    /// then false, and the rest of the blob goes to those extents too.
    pub(super) fn has_small_shards(&self) -> bool {
        let buffered_blocks = self
            .filling
            .as_ref()
            .map_or(0, |filling| filling.start.div_ceil(BLOCK_BYTES));
        buffered_blocks as u64 == self.closed_blocks
            && self.store.has_small_shards(&self.blob_ref())
    }

    /// Makes the shards durable. Returns the missing shards (bit i is shard i) and the digests.
    pub(super) async fn store_small_shards(&mut self) -> Result<(u64, Digests)> {
        self.hash().await;
        let digests = self.hash.take().map(BodyHash::finish).unwrap_or_default();

        let Some(Filling {
            mut buf,
            mut held,
            start,
            ..
        }) = self.filling.take()
        else {
            unreachable!("the blob is in the buffer");
        };
        if self.encryptor.is_some() {
            self.finalise_blocks(&mut buf, start, self.profile()).await;
        }

        crate::reach!("small-shards-stored");
        let blob_ref = self.blob_ref();
        let blob = self.blob;
        let pieces = encode_stripes(blob_ref.layout(), blob.data_id, 0, buf, start)?;
        let bytes_per_shard = held.bytes() / pieces.len();

        let shards = (0..).zip(pieces).zip(take(&mut self.shards));
        let writes = shards.map(|((index, framed), mut writer)| {
            let drive = self.placement.drives()[usize::from(index)].clone();
            let held = held.split(bytes_per_shard);
            let holder = self.holder.clone();
            async move {
                // A blob of a few blocks leaves some shards empty.
                if framed.is_empty() {
                    return writer.finish(blob).await;
                }

                let shard = SmallShard::of(blob, index, framed);
                let framed = shard.framed.clone();
                match drive.store(shard).await {
                    // The log is full, so fall back to an extent. On a file system that cannot punch holes, the space
                    // of deleted extents is available only to new extents.
                    Err(Error::Full) => {}
                    stored => return stored,
                }

                let len = framed.len();
                let blocks = Blocks {
                    buf: Arc::unwrap_or_clone(framed),
                    held: Some(held),
                    unhashed: Ranges::new(),
                };
                writer
                    .append(&holder, holder.extent_bytes(0), blocks, len)
                    .await?;
                writer.flush().await?;
                writer.finish(blob).await
            }
        });

        let writes = ShardWrites::new(writes);
        let missing = wait_until_durable(&self.placement, blob_ref, writes).await?;
        Ok((missing, digests))
    }
}
