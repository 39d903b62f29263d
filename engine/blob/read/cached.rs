//! Serves the pieces of a long read from the node's cache of blocks, and fills that cache when such a read recurs.

use std::iter::once;
use std::time::Duration;

use super::piece::Piece;
use super::{BlobReader, Encryption, MemoryClass};
use crate::io::timeout;
use crate::limits::{BLOCK_BYTES, BLOCK_PAYLOAD_BYTES};

/// If pinning the shards takes longer, a node is slow. The read then goes to the shards, where it is hedged.
const PIN_WAIT: Duration = Duration::from_millis(100);

/// How a long read uses the cache.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Caching {
    /// It reads the shards, and leaves the cache alone.
    Off,
    /// It has found all its pieces in the cache so far.
    Reading,
    /// It reads the shards, and adds their blocks to the cache.
    Filling,
}

impl BlobReader {
    /// Lets a long read take its plaintext from the cache. Call it last, and only if the caller may see that plaintext.
    pub fn through_cache(mut self) -> BlobReader {
        let is_as_stored = matches!(self.encryption, Encryption::AsStored(_));
        if self.class == MemoryClass::Large && !is_as_stored {
            self.caching = Caching::Reading;
        }
        self
    }

    /// Returns the next piece, if the cache has it. Otherwise the rest of the range comes from the shards.
    pub(super) async fn load_cached(&mut self) -> Option<Piece> {
        self.caching = Caching::Off;
        let blocks = self.next_blocks(self.blocks.start).ok()?;
        // The cache may evict the blocks while the piece keeps them alive.
        let piece_bytes = (blocks.end - blocks.start) as usize * BLOCK_BYTES;
        let held = self.holder.try_acquire(self.class, piece_bytes)?;
        let end = self.range.end.min(blocks.end * BLOCK_PAYLOAD_BYTES as u64);
        let data_id = self.blob.data_id;
        let Some(cached) = self.store.cached(once((data_id, self.range.start..end))) else {
            if self
                .store
                .cache()
                .admits_long_read(data_id, self.blocks.clone())
            {
                self.caching = Caching::Filling;
            }
            return None;
        };
        // A later piece may be evicted, and the blob deleted, before the client gets that far.
        if blocks.end < self.blocks.end && timeout(PIN_WAIT, self.source.pin()).await != Ok(true) {
            return None;
        }
        self.caching = Caching::Reading;
        Some(Piece::from_cache(blocks, cached, held))
    }
}
