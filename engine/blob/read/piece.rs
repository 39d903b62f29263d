//! A piece: consecutive blocks of a blob in memory. The blocks stay in the buffers into which their shards were read,
//! and are [framed](crate::frame) unless they come from the cache.

use std::ops::Range;

use smallvec::SmallVec;

use crate::budget::BudgetPermit;
use crate::buf::Buf;
use crate::drives::CachedBytes;
use crate::limits::BLOCK_BYTES;

/// A set of shard indexes.
#[derive(Clone, Copy, Default)]
pub(super) struct ShardSet(u64);

impl ShardSet {
    /// All shard indexes are less than this number.
    pub(super) const CAPACITY: u8 = 64;

    pub(super) fn insert(&mut self, shard: u8) {
        self.0 |= 1 << shard;
    }

    pub(super) fn remove(&mut self, shard: u8) {
        self.0 &= !(1 << shard);
    }

    pub(super) fn contains(self, shard: u8) -> bool {
        self.0 & (1 << shard) != 0
    }

    pub(super) fn len(self) -> u32 {
        self.0.count_ones()
    }

    pub(super) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(super) fn union(self, other: ShardSet) -> ShardSet {
        ShardSet(self.0 | other.0)
    }

    pub(super) fn without(self, other: ShardSet) -> ShardSet {
        ShardSet(self.0 & !other.0)
    }

    pub(super) fn overlaps(self, other: ShardSet) -> bool {
        self.0 & other.0 != 0
    }
}

/// The position of a framed block in a piece.
#[derive(Clone, Copy)]
pub(super) struct Slot {
    /// The index of the buffer.
    pub(super) buf: usize,
    /// The offset of the block in that buffer.
    pub(super) start: usize,
}

/// Framed blocks, not yet verified, or payloads from the cache.
pub(super) struct Piece {
    pub(super) blocks: Range<u64>,
    pub(super) bufs: SmallVec<Buf, 1>,
    /// The requested bytes of each block, if the piece comes from the cache. Such a piece has no buffers and no slots.
    pub(super) cached: SmallVec<CachedBytes, 1>,
    /// The position of each block.
    pub(super) slots: SmallVec<Slot, 1>,
    pub(super) held: BudgetPermit,
    /// The shards that delivered blocks; empty if the piece was read from a single shard.
    pub(super) delivered: ShardSet,
    /// The shards that were reported missing or corrupt; empty if the piece was read from a single shard.
    pub(super) missing: ShardSet,
}

impl Piece {
    /// Creates a piece from one read of a single shard, whose first block is at `start`.
    pub(super) fn contiguous(
        blocks: Range<u64>,
        (buf, start): (Buf, usize),
        held: BudgetPermit,
    ) -> Piece {
        let slots = (0..blocks.end - blocks.start)
            .map(|index| Slot {
                buf: 0,
                start: start + index as usize * BLOCK_BYTES,
            })
            .collect();
        Piece {
            blocks,
            bufs: SmallVec::from([buf]),
            cached: SmallVec::new(),
            slots,
            held,
            delivered: ShardSet::default(),
            missing: ShardSet::default(),
        }
    }

    /// Creates a piece from the requested bytes of cached blocks.
    pub(super) fn from_cache(
        blocks: Range<u64>,
        cached: SmallVec<CachedBytes, 1>,
        held: BudgetPermit,
    ) -> Piece {
        Piece {
            blocks,
            bufs: SmallVec::new(),
            cached,
            slots: SmallVec::new(),
            held,
            delivered: ShardSet::default(),
            missing: ShardSet::default(),
        }
    }

    /// Returns the buffer, or the cached block, with this index.
    pub(super) fn bytes(&self, index: usize) -> &[u8] {
        match self.cached.get(index) {
            Some(cached) => cached,
            None => &self.bufs[index],
        }
    }

    /// Returns the position of one of the piece's blocks.
    pub(super) fn slot(&self, block: u64) -> Slot {
        self.slots[(block - self.blocks.start) as usize]
    }

    /// Returns the `len` framed bytes of one of the piece's blocks; `None` if the read was too short.
    pub(super) fn framed(&mut self, block: u64, len: usize) -> Option<&mut [u8]> {
        let Slot { buf, start } = self.slot(block);
        self.bufs[buf].get_mut(start..start + len)
    }
}
