//! A piece: consecutive blocks of a blob in memory. The blocks stay in the buffers into which their shards were read.

use std::ops::Range;

use smallvec::{SmallVec, smallvec};

use crate::budget::BudgetPermit;
use crate::buf::Buf;
use crate::limits::BLOCK_BYTES;

/// A set of shards: bit i is shard i.
pub(super) type ShardSet = u64;

/// The position of a framed block in a piece.
#[derive(Clone, Copy)]
pub(super) struct Slot {
    /// The index of the buffer.
    pub(super) buf: usize,
    /// The offset of the block in that buffer.
    pub(super) start: usize,
}

/// Framed blocks, not yet verified.
pub(super) struct Piece {
    pub(super) blocks: Range<u64>,
    pub(super) bufs: SmallVec<[Buf; 1]>,
    /// One for each block.
    pub(super) slots: SmallVec<[Slot; 1]>,
    pub(super) held: BudgetPermit,
    /// The shards that delivered blocks, and those that were reported missing or corrupt. Both are empty for a single shard.
    pub(super) delivered: ShardSet,
    pub(super) missing: ShardSet,
}

impl Piece {
    /// Creates a piece from one read of a single shard, whose first block is at `start`.
    pub(super) fn contiguous(
        blocks: Range<u64>,
        (buf, start): (Buf, usize),
        held: BudgetPermit,
    ) -> Piece {
        let slot = |index| Slot {
            buf: 0,
            start: start + index as usize * BLOCK_BYTES,
        };
        let slots = (0..blocks.end - blocks.start).map(slot).collect();
        Piece {
            blocks,
            bufs: smallvec![buf],
            slots,
            held,
            delivered: 0,
            missing: 0,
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
