//! Computes the parity shards of a run of blocks. A stripe is k consecutive data blocks and their m parity blocks.

use smallvec::SmallVec;

use crate::buf::{Buf, StripedBuf};
use crate::erasure::{Position, StripeLayout, encode, restore_tag};
use crate::error::Result;
use crate::frame::{BlockId, block_len, close_block, tag_of};
use crate::ids::DataId;
use crate::limits::BLOCK_BYTES;
use crate::placement::Profile;

/// Stripes with up to this many data blocks and parity blocks need no allocation for their lists.
const INLINE_BLOCKS: usize = 4;

/// Returns each shard's blocks for a run of stripes. The first `len` bytes of `framed` hold the data blocks, starting
/// at stripe `first`. The size in `layout` is the number of bytes received so far.
pub(super) fn encode_stripes(
    layout: StripeLayout,
    id: DataId,
    first: u64,
    framed: StripedBuf,
    len: usize,
) -> Result<SmallVec<Buf, 1>> {
    let Profile { k, m } = layout.profile;
    let mut shards = framed.into_shards(k.into(), len);

    // A parity block is as long as the first block of its stripe.
    let parity_bytes = shards[0].len();
    shards.extend((0..m).map(|_| {
        let mut buf = Buf::with_capacity(parity_bytes.next_multiple_of(BLOCK_BYTES));
        buf.set_len(parity_bytes);
        buf
    }));

    for (stripe, start) in (first..).zip((0..parity_bytes).step_by(BLOCK_BYTES)) {
        let (data, parity) = shards.split_at_mut(k.into());
        let mut payloads: SmallVec<&[u8], INLINE_BLOCKS> = SmallVec::new();
        let mut tags: SmallVec<_, INLINE_BLOCKS> = SmallVec::new();
        for (shard, buf) in (0..).zip(data.iter()) {
            let payload = layout.payload(Position { shard, stripe });
            if payload == 0 {
                payloads.push(&[]);
                tags.push((shard, None));
            } else {
                let block = &buf[start..start + block_len(payload)];
                payloads.push(&block[..payload]);
                tags.push((shard, tag_of(block)));
            }
        }

        let payload = layout.payload(Position { shard: k, stripe });
        if k == 1 {
            // The parity of a single data block is a copy of it.
            for buf in parity.iter_mut() {
                buf[start..start + payload].copy_from_slice(payloads[0]);
            }
        } else {
            let mut areas: SmallVec<_, INLINE_BLOCKS> = parity
                .iter_mut()
                .map(|buf| &mut buf[start..start + payload])
                .collect();
            encode(layout.profile, &payloads, &mut areas)?;
        }

        for (shard, buf) in (k..).zip(parity) {
            let block_id = BlockId {
                data_id: id,
                shard,
                block: stripe as u32,
            };
            let tag = restore_tag(layout.profile, &tags, shard)?;
            close_block(
                &mut buf[start..start + block_len(payload)],
                payload,
                tag,
                block_id,
            );
        }
    }

    Ok(shards)
}
