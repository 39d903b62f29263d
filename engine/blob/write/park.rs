//! Parks a stalled upload: releases most of its buffer memory until the client sends again.
//!
//! What stays in memory depends on the blob:
//! - A blob that is small, or may turn out to be, keeps the bytes received.
//! - A large blob *spills* its current block: the whole pages received are written to the block's final position on
//!   disk, and read back when the block is complete.
//! - A large blob cannot spill if it is erasure-coded, if its first shard goes to another node, or if it has more
//!   shards than its write quorum. Its whole stripes are sent, and the incomplete stripe stays in memory.

use super::{BlobWriter, Filling, failure_of_shard, piece_blocks};
use crate::buf::{Buf, StripedBuf};
use crate::crypto::{Encryptor, Tag};
use crate::error::{Error, Result};
use crate::frame::block_len;
use crate::hash::{Crc32c, Ranges};
use crate::ids::DataId;
use crate::io::{ALIGNMENT, align_down};
use crate::limits::{
    BLOCK_BYTES, PIECE_BLOCKS, SHARD_WRITE_BLOCKS, SLICE_BLOCKS, WRITES_IN_FLIGHT,
};
use crate::placement::ack::write_quorum;

/// The first part of an incomplete block, which was written to the block's final position on disk.
pub(super) struct Spilled {
    /// A multiple of [`ALIGNMENT`].
    pub(super) bytes: usize,
    crc: Crc32c,
    /// Encrypts the spilled pages of an encrypted blob with an ephemeral key.
    encryptor: Option<Encryptor>,
    /// The length and tag of each encrypted run of pages.
    encrypted: Vec<(usize, Tag)>,
}

impl Spilled {
    fn empty() -> Spilled {
        Spilled {
            bytes: 0,
            crc: Crc32c::new(),
            encryptor: None,
            encrypted: Vec::new(),
        }
    }

    fn encrypt(&mut self, blob: DataId, pages: &mut [u8]) {
        let encryptor = self
            .encryptor
            .get_or_insert_with(|| Encryptor::ephemeral(blob));
        self.encrypted.push((pages.len(), encryptor.encrypt(pages)));
    }

    fn decrypt(&self, mut pages: &mut [u8]) -> Result<()> {
        let Some(encryptor) = &self.encryptor else {
            return Ok(());
        };
        for (number, (len, tag)) in (0..).zip(&self.encrypted) {
            let (run, rest) = pages.split_at_mut(*len);
            encryptor.key().decrypt(number, run, tag)?;
            pages = rest;
        }
        Ok(())
    }
}

fn copy_of(bytes: &[u8]) -> Buf {
    let mut copy = Buf::with_capacity(bytes.len());
    copy.extend_from_slice(bytes);
    copy
}

impl BlobWriter {
    /// Returns the size of the next buffer, in blocks. The buffer has a whole piece only if the piece and its parity
    /// fit into two thirds of the free memory. With many parity shards, a whole piece could exceed what the budget can
    /// ever grant.
    pub(super) fn next_blocks(&self) -> usize {
        let free_bytes = self.store.budget().free();
        let piece_bytes = PIECE_BLOCKS * BLOCK_BYTES * self.shards.len() / usize::from(self.blob.k);
        let max_blocks = if piece_bytes <= free_bytes / 3 * 2 {
            PIECE_BLOCKS
        } else {
            SLICE_BLOCKS
        };
        let blocks = piece_blocks(self.store.budget())
            .min(self.window)
            .min(max_blocks);

        // Each shard's part of a buffer costs one write and one message. If memory allows, enlarge the buffer so that
        // this part does not shrink as k grows.
        let wide_bytes = SHARD_WRITE_BLOCKS * BLOCK_BYTES * self.shards.len();
        if blocks == PIECE_BLOCKS && self.store.budget().can_spare(WRITES_IN_FLIGHT * wide_bytes) {
            return blocks.max(SHARD_WRITE_BLOCKS * usize::from(self.blob.k));
        }
        blocks
    }

    /// Releases the memory that a stalled body does not need. A large body keeps less than a stripe, or less
    /// than a page if it can spill.
    pub async fn park(&mut self) -> Result<()> {
        self.check_intact()?;
        self.window = 1;
        if self.filling.as_ref().is_some_and(|filling| !filling.parked) {
            self.hash().await;
        }

        // Spilling has three requirements:
        // - k = 1, because a stripe is written as a whole.
        // - The first shard is local, because pages on another node cannot be read back.
        // - The write needs all shards anyway. Only the first shard has the spilled bytes, so the write cannot continue
        //   without that shard.
        let needs_all_shards = self.shards.len() == write_quorum(self.profile());
        let can_spill = self.blob.k == 1 && needs_all_shards && self.shards[0].as_local().is_some();
        if self.has_buffer() && !self.may_be_small() {
            if can_spill {
                self.spill().await?
            } else {
                self.flush_stripes().await?
            }
        }

        for shard in &mut self.shards {
            shard.park();
        }

        let Some(filling) = self.filling.as_mut().filter(|filling| !filling.parked) else {
            return Ok(());
        };
        let kept_bytes = filling.start + filling.fill;
        if kept_bytes == 0 {
            self.filling = None;
            return Ok(());
        }

        // Shrink the buffer to the bytes received. Leave room for the trailer, because the body may end here.
        let needed_bytes = filling.start + block_len(filling.fill);
        if needed_bytes.next_multiple_of(ALIGNMENT) >= filling.buf.capacity() {
            return Ok(());
        }
        let mut rest = StripedBuf::new(1, needed_bytes);
        rest.copy_from(0, &filling.buf, 0..kept_bytes);
        filling.buf = rest;
        filling.held.shrink(filling.buf.capacity());
        filling.parked = true;
        crate::reach!("upload-parked");
        Ok(())
    }

    /// Writes the whole stripes, and parks the remainder.
    async fn flush_stripes(&mut self) -> Result<()> {
        let Some(filling) = &mut self.filling else {
            return Ok(());
        };
        let start = filling.start % (usize::from(self.blob.k) * BLOCK_BYTES);
        if start == filling.start {
            return Ok(());
        }

        // Copy the incomplete stripe into a buffer of its own.
        filling.start -= start;
        let fill = filling.fill;
        let limit = filling.limit;
        let mut buf = StripedBuf::new(1, start + block_len(fill));
        buf.copy_from(0, &filling.buf, filling.start..filling.start + start + fill);
        let held = filling.held.split(buf.capacity());

        // `flush` numbers its blocks backwards from `closed_blocks`, so leave out the kept blocks while it runs.
        let kept_blocks = (start / BLOCK_BYTES) as u64;
        self.closed_blocks -= kept_blocks;
        self.handing_off = true;
        self.flush().await?;
        self.handing_off = false;
        self.closed_blocks += kept_blocks;

        let rest = Filling {
            buf,
            held,
            parked: true,
            start,
            fill,
            spilled: None,
            unhashed: Ranges::new(),
            limit,
        };
        self.filling = (start + fill > 0).then_some(rest);
        Ok(())
    }

    /// Writes the whole blocks, and the whole pages of the current one.
    async fn spill(&mut self) -> Result<()> {
        let Some(filling) = &mut self.filling else {
            return Ok(());
        };
        let start = filling.start;
        let fill = filling.fill;
        let limit = filling.limit;

        // Copy out the current block's new whole pages and its remainder, because `flush` consumes the buffer.
        let mut spilled = filling.spilled.take().unwrap_or_else(Spilled::empty);
        let from = spilled.bytes;
        let to = align_down(fill as u64) as usize;
        let block = &filling.buf[start..start + fill];
        let pages = (to > from).then(|| copy_of(&block[from..to]));
        let rest = copy_of(&block[to..fill]);
        let mut held = filling.held.split(to - from + rest.capacity());

        self.handing_off = true;
        self.flush().await?;
        if let Some(mut pages) = pages {
            crate::reach!("upload-spilled");
            if self.encryptor.is_some() {
                spilled.encrypt(self.blob.data_id, &mut pages);
            }
            spilled.crc.update(&pages);
            spilled.bytes = to;
            let extent_bytes = self.extent_bytes();
            if let Some(shard) = self.shards[0].as_local() {
                let written = shard.spill(&self.holder, extent_bytes, from, pages).await;
                written.map_err(|error| self.spill_failure(error))?;
            }
        }
        self.handing_off = false;

        held.shrink(rest.capacity());
        self.filling = (fill > 0).then_some(Filling {
            buf: rest.into(),
            held,
            parked: true,
            start: 0,
            fill,
            spilled: Some(spilled),
            unhashed: Ranges::new(),
            limit,
        });
        self.holder.may_shrink_again();
        Ok(())
    }

    /// Records that spilling failed, and returns the error for the whole write. The write cannot continue, because no
    /// other shard has the spilled bytes.
    fn spill_failure(&self, error: Error) -> Error {
        self.note_failed_shard(0, &error);
        failure_of_shard(error, self.shards.len())
    }

    /// Reads back the spilled part of the current block.
    pub(super) async fn unspill(&mut self) -> Result<()> {
        let Some(filling) = &mut self.filling else {
            return Ok(());
        };
        let Some(spilled) = filling.spilled.take().filter(|spilled| spilled.bytes > 0) else {
            return Ok(());
        };

        self.handing_off = true;
        let Some(shard) = self.shards[0].as_local() else {
            return Ok(());
        };
        let read = shard.read_spilled(spilled.bytes).await;
        let mut pages = match read {
            Ok(pages) => pages,
            Err(error) => return Err(self.spill_failure(error)),
        };

        let mut crc = Crc32c::new();
        crc.update(&pages);
        if crc.finish() != spilled.crc.finish() {
            let cause = std::io::ErrorKind::InvalidData.into();
            self.note_failed_shard(0, &Error::io("read back a spilled block", &cause));
            // The pages differ from those that were written, which can happen after a failed sync of their file. Report
            // a temporary error, because the client still has the whole body and can retry.
            return Err(Error::Busy(crate::error::busy::SPILL_LOST));
        }

        spilled.decrypt(&mut pages)?;
        filling.buf[0..spilled.bytes].copy_from_slice(&pages);
        self.handing_off = false;
        Ok(())
    }
}
