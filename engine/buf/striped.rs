//! A sequence of blocks that is distributed round-robin over several buffers, so that each buffer can be written to its
//! shard without being copied.

use std::ops::{Index, IndexMut, Range};

use smallvec::SmallVec;

use super::Buf;
use crate::limits::BLOCK_BYTES;

/// Blocks in one or more buffers. Offsets count as if the blocks were contiguous.
///
/// Indexing panics if there are several buffers and the range spans two blocks.
pub struct StripedBuf(SmallVec<Buf, 1>);

impl StripedBuf {
    /// Creates `width` buffers, each with at least `bytes` bytes of arbitrary contents.
    pub fn new(width: usize, bytes: usize) -> StripedBuf {
        let new_buf = |_| {
            let mut buf = Buf::with_capacity(bytes);
            buf.set_len(buf.capacity());
            buf
        };
        StripedBuf((0..width).map(new_buf).collect())
    }

    /// Returns the total capacity of all buffers, in bytes.
    pub fn capacity(&self) -> usize {
        self.0.iter().map(Buf::capacity).sum()
    }

    /// Copies a range of `source` to `offset`. The range may span blocks.
    pub fn copy_from(&mut self, mut offset: usize, source: &StripedBuf, mut range: Range<usize>) {
        while !range.is_empty() {
            let room = BLOCK_BYTES - (offset % BLOCK_BYTES).max(range.start % BLOCK_BYTES);
            let count = range.len().min(room);
            self[offset..offset + count].copy_from_slice(&source[range.start..range.start + count]);
            offset += count;
            range.start += count;
        }
    }

    /// Returns the first `len` bytes as `width` buffers, each truncated to the length of its blocks. The bytes are
    /// copied if they are currently in a different number of buffers.
    pub fn into_shards(mut self, width: usize, len: usize) -> SmallVec<Buf, 1> {
        if self.0.len() != width {
            let mut restriped = StripedBuf::new(width, shard_bytes(width, len, 0));
            restriped.copy_from(0, &self, 0..len);
            self = restriped;
        }

        for (shard, buf) in self.0.iter_mut().enumerate() {
            buf.set_len(shard_bytes(width, len, shard));
        }
        self.0
    }

    /// Returns the first `len` bytes in one buffer. The bytes are copied if they are currently in several buffers.
    pub fn into_contiguous(self, len: usize) -> Buf {
        self.into_shards(1, len).pop().unwrap_or_default()
    }

    /// Returns the index of the buffer that holds a range, and the range within that buffer.
    fn locate(&self, range: Range<usize>) -> (usize, Range<usize>) {
        let width = self.0.len();
        if width == 1 {
            return (0, range);
        }

        let block = range.start / BLOCK_BYTES;
        let offset = range.start % BLOCK_BYTES;
        assert!(
            offset + range.len() <= BLOCK_BYTES,
            "the range spans two blocks"
        );

        let start = block / width * BLOCK_BYTES + offset;
        (block % width, start..start + range.len())
    }
}

/// Returns how many bytes `shard` receives when `len` bytes of blocks are distributed over `width` shards.
fn shard_bytes(width: usize, len: usize, shard: usize) -> usize {
    let stripe_bytes = width * BLOCK_BYTES;
    let rest = (len % stripe_bytes).saturating_sub(shard * BLOCK_BYTES);
    len / stripe_bytes * BLOCK_BYTES + rest.min(BLOCK_BYTES)
}

impl From<Buf> for StripedBuf {
    fn from(buf: Buf) -> StripedBuf {
        StripedBuf(SmallVec::from([buf]))
    }
}

impl Index<Range<usize>> for StripedBuf {
    type Output = [u8];

    fn index(&self, range: Range<usize>) -> &[u8] {
        let (index, range) = self.locate(range);
        &self.0[index][range]
    }
}

impl IndexMut<Range<usize>> for StripedBuf {
    fn index_mut(&mut self, range: Range<usize>) -> &mut [u8] {
        let (index, range) = self.locate(range);
        &mut self.0[index][range]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::test_harness::pattern;

    #[test]
    fn blocks_are_dealt_out_in_turn_and_gathered_again() {
        for len in [1, BLOCK_BYTES, 3 * BLOCK_BYTES, 4 * BLOCK_BYTES + 40] {
            let bytes = pattern(len);
            let mut contiguous = StripedBuf::new(1, len);
            contiguous[0..len].copy_from_slice(&bytes);
            let shards = contiguous.into_shards(3, len);
            for (shard, buf) in shards.iter().enumerate() {
                let blocks: Vec<_> = bytes.chunks(BLOCK_BYTES).skip(shard).step_by(3).collect();
                assert!(buf[..] == blocks.concat(), "shard {shard} of {len} bytes");
            }
            assert!(StripedBuf(shards).into_contiguous(len)[..] == bytes);
        }
    }
}
