//! Serves the pieces of a long read from the node's block cache, and fills the cache when a long read is repeated. A
//! read is *long* if its range exceeds [`SMALL_BLOB_BYTES`](crate::limits::SMALL_BLOB_BYTES).

use std::iter::once;
use std::time::Duration;

use super::piece::Piece;
use super::{BlobReader, BudgetClass, Encryption};
use crate::io::timeout;
use crate::limits::{BLOCK_BYTES, BLOCK_PAYLOAD_BYTES};

/// How long a cached read waits to pin the shards. A longer wait means that a node is slow, so the read bypasses the
/// cache and reads the shards, which allows hedged reads.
const PIN_WAIT: Duration = Duration::from_millis(100);

/// How a long read uses the cache.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Caching {
    /// The reader reads the shards, and does not use the cache.
    Off,
    /// The reader has found all its pieces in the cache so far.
    Reading,
    /// The reader reads the shards, and adds their blocks to the cache.
    Filling,
}

impl BlobReader {
    /// Allows a long read to take its plaintext from the cache. Call this after the other builder methods, and only if
    /// the caller is allowed to see the plaintext.
    pub fn through_cache(mut self) -> BlobReader {
        let is_as_stored = matches!(self.encryption, Encryption::AsStored(_));
        if self.class == BudgetClass::Large && !is_as_stored {
            self.caching = Caching::Reading;
        }
        self
    }

    /// Returns the next piece, if the cache has it, memory is available, and the shards can be pinned for the later
    /// pieces. After a `None`, the rest of the range comes from the shards.
    pub(super) async fn load_cached(&mut self) -> Option<Piece> {
        self.caching = Caching::Off;
        let blocks = self.next_blocks(self.blocks.start).ok()?;

        // Charge the piece to the budget, because it keeps its blocks alive even if the cache evicts them.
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

        // Pin the shards if more pieces follow. Before the client reaches a later piece, the cache may evict that piece
        // and the blob may be deleted.
        if blocks.end < self.blocks.end && timeout(PIN_WAIT, self.source.pin()).await != Ok(true) {
            return None;
        }

        self.caching = Caching::Reading;
        Some(Piece::from_cache(blocks, cached, held))
    }
}
