//! The sizes of one core's buffers and caches.

use crate::limits::{
    BODY_BUDGET_BYTES, BUFFER_POOL_BYTES, CACHE_BYTES_PER_CORE, INPUT_BUDGET_BYTES,
};

/// The memory sizes of one core, in bytes. The default has the full sizes given in [`crate::limits`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CoreMemory {
    /// The budget for the bodies of requests and responses, at most [`BODY_BUDGET_BYTES`].
    pub bodies: usize,
    /// The budget for incomplete request heads and pipelined input, at most [`INPUT_BUDGET_BYTES`].
    pub input: usize,
    /// The core's contribution to the node's cache of blocks.
    pub block_cache: usize,
    /// The free buffers that are kept for reuse, at most [`BUFFER_POOL_BYTES`].
    pub buffer_pool: usize,
}

impl Default for CoreMemory {
    fn default() -> CoreMemory {
        CoreMemory::within(CoreMemory::MAX_BYTES)
    }
}

impl CoreMemory {
    /// The most memory that a core can use, unless the cache is enlarged.
    pub const MAX_BYTES: usize =
        BODY_BUDGET_BYTES + INPUT_BUDGET_BYTES + CACHE_BYTES_PER_CORE + BUFFER_POOL_BYTES;
    /// The smallest amount of memory with which a core can still serve the largest document and rebuild the widest
    /// stripe.
    pub const MIN_BYTES: usize = CoreMemory::MAX_BYTES / 8;

    /// Scales all sizes down so that they total `bytes`, which is first clamped to between `MIN_BYTES` and `MAX_BYTES`.
    pub fn within(bytes: usize) -> CoreMemory {
        let bytes = bytes.clamp(CoreMemory::MIN_BYTES, CoreMemory::MAX_BYTES) as u64;
        let scale = |full: usize| (full as u64 * bytes / CoreMemory::MAX_BYTES as u64) as usize;
        CoreMemory {
            bodies: scale(BODY_BUDGET_BYTES),
            input: scale(INPUT_BUDGET_BYTES),
            block_cache: scale(CACHE_BYTES_PER_CORE),
            buffer_pool: scale(BUFFER_POOL_BYTES),
        }
    }

    /// Returns the sum of all sizes.
    pub fn total(&self) -> usize {
        self.bodies + self.input + self.block_cache + self.buffer_pool
    }

    /// Scales a limit from [`crate::limits`] in proportion to this core's body budget. The result is at least 1.
    pub fn scale(&self, limit: usize) -> usize {
        (limit as u64 * self.bodies as u64 / BODY_BUDGET_BYTES as u64).max(1) as usize
    }
}
