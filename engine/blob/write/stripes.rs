//! Deals the blocks of whole rows to the shards of a blob, and adds the parity.

use smallvec::SmallVec;

use crate::buf::Buf;
use crate::erasure::{Layout, Position, encode, restore_tag};
use crate::error::Result;
use crate::frame::{BlockPlace, block_len, close_block, tag_of};
use crate::ids::DataId;
use crate::limits::BLOCK_BYTES;
use crate::placement::Profile;

/// Maximum number of data blocks or of parity blocks in a row of any profile.
const ROW: usize = 4;

/// One shard's blocks, and their framed length.
pub(super) type Piece = (Buf, usize);

/// The blocks of each shard in some rows. `framed` holds the data blocks of the rows from `first` on, in the order of the
/// payload; `layout` has the bytes received so far.
pub(super) fn deal(layout: Layout, id: DataId, first: u64, framed: &[u8]) -> Result<Vec<Piece>> {
    let Profile { k, m } = layout.profile;
    let rows = framed.len().div_ceil(BLOCK_BYTES * usize::from(k));
    let mut pieces: Vec<Piece> = (0..k + m).map(|_| (Buf::with_capacity(rows * BLOCK_BYTES), 0)).collect();
    for (buf, _) in &mut pieces {
        buf.set_len(buf.capacity());
    }
    for (row, blocks) in (first..).zip(framed.chunks(BLOCK_BYTES * usize::from(k))) {
        let start = (row - first) as usize * BLOCK_BYTES;
        let (data, parity) = pieces.split_at_mut(k.into());
        let mut payloads: SmallVec<[&[u8]; ROW]> = SmallVec::from_elem(&framed[..0], k.into());
        let mut tags: SmallVec<[_; ROW]> = (0..k).map(|shard| (shard, None)).collect();
        for (shard, block) in blocks.chunks(BLOCK_BYTES).enumerate() {
            let (buf, len) = &mut data[shard];
            buf[start..start + block.len()].copy_from_slice(block);
            *len += block.len();
            tags[shard].1 = tag_of(block);
            payloads[shard] = &block[..layout.payload(Position { shard: shard as u8, row })];
        }
        let payload = layout.payload(Position { shard: k, row });
        if k == 1 {
            parity.iter_mut().for_each(|(buf, _)| buf[start..start + payload].copy_from_slice(payloads[0]));
        } else {
            let areas = parity.iter_mut().map(|(buf, _)| &mut buf[start..start + payload]);
            encode(layout.profile, &payloads, &mut areas.collect::<SmallVec<[_; ROW]>>())?;
        }
        if row > first && crate::canary!("parity-of-another-row") {
            parity.iter_mut().for_each(|(buf, _)| buf.copy_within(..payload, start));
        }
        for (shard, (buf, len)) in (k..).zip(parity) {
            let place = BlockPlace { data_id: id, shard, block: row as u32 };
            let tag = restore_tag(layout.profile, &tags, shard)?;
            *len += close_block(&mut buf[start..start + block_len(payload)], payload, tag, place);
        }
    }
    Ok(pieces)
}
