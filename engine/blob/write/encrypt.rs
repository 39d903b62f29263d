//! Encrypts the blocks of a blob on the write path, after they have been hashed.

use super::{BlobWriter, block_id};
use crate::buf::StripedBuf;
use crate::crypto::{Encryptor, Tag};
use crate::frame::{close_block, payload_of_block, tag_of};
use crate::io;
use crate::limits::BLOCK_BYTES;
use crate::placement::Profile;

impl BlobWriter {
    /// Enables encryption of the blob. Must be called before the first byte arrives.
    pub fn encrypt(&mut self, encryptor: Encryptor) {
        self.encryptor = Some(encryptor);
    }

    /// Sets the tag of the next block if that block arrives already encrypted. Call it at the start of the block.
    pub fn set_tag(&mut self, tag: Option<Tag>) {
        self.tag = tag;
    }

    /// Writes the trailers of the last blocks, the first `len` bytes of `buf`, for the shards of `profile`. Encrypts them first if
    /// enabled.
    pub(super) async fn finalise_blocks(
        &mut self,
        buf: &mut StripedBuf,
        len: usize,
        profile: Profile,
    ) {
        let first_block = self.closed_blocks - len.div_ceil(BLOCK_BYTES) as u64;
        for (block, start) in (first_block..).zip((0..len).step_by(BLOCK_BYTES)) {
            let area = &mut buf[start..len.min(start + BLOCK_BYTES)];
            let payload = payload_of_block(self.received, block);
            let tag = match &mut self.encryptor {
                Some(encryptor) => Some(encryptor.encrypt(&mut area[..payload])),
                None => tag_of(area),
            };
            let id = block_id(self.blob.data_id, profile, block);
            close_block(area, payload, tag, id);
            io::yield_if_needed().await;
        }
    }
}
