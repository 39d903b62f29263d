//! Encrypting the blocks of a blob once they have been hashed.

use super::BlobWriter;
use crate::crypto::{Sealer, Tag};
use crate::erasure::Position;
use crate::frame::{BlockPlace, close_block, payload_of_block, tag_of};
use crate::io;
use crate::limits::BLOCK_BYTES;
use crate::placement::Profile;

impl BlobWriter {
    /// Encrypts the blob. To be called before the first byte arrives.
    pub fn encrypt(&mut self, sealer: Sealer) {
        self.sealer = Some(sealer);
    }

    /// Says that the next block, which begins now, arrives encrypted if there is a tag.
    pub fn take_tag(&mut self, tag: Option<Tag>) {
        self.tag = tag;
    }

    /// Closes the last blocks, which lie in a buffer, for the shards of a profile, and encrypts them if that is to be done.
    pub(super) async fn close_again(&mut self, buf: &mut [u8], profile: Profile) {
        let first = self.closed_blocks - buf.len().div_ceil(BLOCK_BYTES) as u64;
        for (block, area) in (first..).zip(buf.chunks_mut(BLOCK_BYTES)) {
            let payload = payload_of_block(self.received, block);
            let tag = match &mut self.sealer {
                Some(sealer) => Some(sealer.seal(&mut area[..payload])),
                None => tag_of(area),
            };
            let Position { shard, row } = Position::of_block(profile, block);
            let place = BlockPlace { data_id: self.blob.data_id, shard, block: row as u32 };
            close_block(area, payload, tag, place);
            io::yield_if_needed().await;
        }
    }
}
