//! Splits a run of blocks into the data shards of a blob, and computes the parity shards. A stripe is k consecutive
//! data blocks and their m parity blocks.

use smallvec::SmallVec;

use crate::buf::Buf;
use crate::erasure::{Layout, Position, encode, restore_tag};
use crate::error::Result;
use crate::frame::{BlockId, block_len, close_block, tag_of};
use crate::ids::DataId;
use crate::limits::BLOCK_BYTES;
use crate::placement::Profile;

/// Stripes with up to this many data blocks and parity blocks need no allocation for their lists.
const INLINE_BLOCKS: usize = 4;

/// One shard's blocks, and their framed length.
pub(super) type Piece = (Buf, usize);

/// Returns each shard's blocks for a run of stripes. `framed` holds the data blocks from stripe `first` on, in payload
/// order; the size in `layout` is the number of bytes received so far.
pub(super) fn encode_stripes(
    layout: Layout,
    id: DataId,
    first: u64,
    framed: &[u8],
) -> Result<Vec<Piece>> {
    let Profile { k, m } = layout.profile;
    let stripes = framed.len().div_ceil(BLOCK_BYTES * usize::from(k));
    let mut pieces: Vec<Piece> = (0..k + m)
        .map(|_| (Buf::with_capacity(stripes * BLOCK_BYTES), 0))
        .collect();
    for (buf, _) in &mut pieces {
        buf.set_len(buf.capacity());
    }
    for (stripe, blocks) in (first..).zip(framed.chunks(BLOCK_BYTES * usize::from(k))) {
        let start = (stripe - first) as usize * BLOCK_BYTES;
        let (data, parity) = pieces.split_at_mut(k.into());
        let mut payloads: SmallVec<[&[u8]; INLINE_BLOCKS]> =
            SmallVec::from_elem(&framed[..0], k.into());
        let mut tags: SmallVec<[_; INLINE_BLOCKS]> = (0..k).map(|shard| (shard, None)).collect();
        for (shard, block) in blocks.chunks(BLOCK_BYTES).enumerate() {
            let (buf, len) = &mut data[shard];
            buf[start..start + block.len()].copy_from_slice(block);
            *len += block.len();
            tags[shard] = (shard as u8, tag_of(block));
            let position = Position {
                shard: shard as u8,
                stripe,
            };
            payloads[shard] = &block[..layout.payload(position)];
        }
        let payload = layout.payload(Position { shard: k, stripe });
        if k == 1 {
            // The parity of a single data block is a copy of it.
            for (buf, _) in parity.iter_mut() {
                buf[start..start + payload].copy_from_slice(payloads[0]);
            }
        } else {
            let mut areas: SmallVec<[_; INLINE_BLOCKS]> = parity
                .iter_mut()
                .map(|(buf, _)| &mut buf[start..start + payload])
                .collect();
            encode(layout.profile, &payloads, &mut areas)?;
        }
        for (shard, (buf, len)) in (k..).zip(parity) {
            let block_id = BlockId {
                data_id: id,
                shard,
                block: stripe as u32,
            };
            let tag = restore_tag(layout.profile, &tags, shard)?;
            *len += close_block(
                &mut buf[start..start + block_len(payload)],
                payload,
                tag,
                block_id,
            );
        }
    }
    Ok(pieces)
}
