//! Encrypts the blocks of a blob on the write path, after they have been hashed.

use super::{BlobWriter, block_id};
use crate::buf::StripedBuf;
use crate::crypto::{Encryptor, Tag};
use crate::error::Result;
use crate::frame::{close_block, payload_of_block, tag_of};
use crate::io;
use crate::limits::BLOCK_BYTES;
use crate::placement::Profile;

impl BlobWriter {
    /// Enables encryption of the blob. Must be called before the first byte arrives.
    pub fn encrypt(&mut self, encryptor: Encryptor) {
        self.encryptor = Some(encryptor);
    }

    /// Writes the next block, with its tag if it is encrypted already.
    pub async fn write_as_stored(&mut self, tag: Option<Tag>, mut block: &[u8]) -> Result<()> {
        self.tag = tag;
        while !block.is_empty() {
            let space = self.space().await?;
            let count = space.len().min(block.len());
            space[..count].copy_from_slice(&block[..count]);
            self.advance(count).await?;
            block = &block[count..];
        }
        Ok(())
    }

    /// Writes the [trailers](crate::frame) of the most recently filled blocks, which are the first `len` bytes of
    /// `buf`. Each checksum covers the index of the shard that stores the block under `profile`. If encryption is
    /// enabled, each block is encrypted first.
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
