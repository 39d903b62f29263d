//! The read path: streams a blob (the bytes of one PUT or one part), or a range of it, from its shards.
//!
//! Only the blocks that the range covers are read. They are read in *pieces*: runs of consecutive blocks, of up to 1
//! MiB per shard. The reader fetches one piece ahead, or several pieces if the network's latency is high. Each block is
//! verified before any of its bytes are returned.
//!
//! Guarantees:
//! - A reader returns the bytes that were written, or an error.
//! - Extents are pinned while they are read, so a concurrent delete cannot free them.
//! - Memory per request is bounded, and [`BlobReader::release`] frees all of it if the shards can be pinned.
//!
//! The caller chooses the object version, and repair replaces damaged shards. [`crate::blob`] defines the terms.

mod cached;
mod copies;
mod hedge;
mod piece;
mod sharded;

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use cached::Caching;
use copies::{Copies, open_copy};
use piece::{Piece, Slot};
use sharded::{Pinning, ShardedReader};
use smallvec::SmallVec;

use super::write::{first_window, piece_blocks};
use crate::budget::{BudgetClass, BudgetHolder, BudgetPermit};
use crate::crypto::{DataKey, Tag};
use crate::error::{Corrupt, Error, Result};
use crate::frame::{
    BlockId, Content, block_len, block_of, blocks_of, content_of, payload_of_block, verify_block,
};
use crate::ids::DataId;
use crate::io::{self, ALIGNMENT, JoinHandle};
use crate::limits::{
    BLOCK_BYTES, BLOCK_PAYLOAD_BYTES, PIECE_BLOCKS, READ_AHEAD_BYTES, SEND_BLOCKS, SLICE_BLOCKS,
    SMALL_BLOB_BYTES,
};
use crate::placement::Profile;
use crate::shard::{BlobRef, Hold, Holder, LocalDrive, LocatedShard, ShardReader, ShardStore};

/// While memory is plentiful, a piece has [`PIECE_BLOCKS`] for each of up to this many data shards.
const PIECE_SHARDS_MAX: usize = 4;
/// The maximum number of read-ahead tasks that are started for each piece that the client consumes.
const NEW_READS_PER_PIECE: usize = 3;

/// Reads one range of one blob from front to back.
pub struct BlobReader {
    store: ShardStore,
    holder: Rc<BudgetHolder>,
    class: BudgetClass,
    blob: BlobRef,
    /// The part of the range that is still to be read.
    range: Range<u64>,
    source: Source,
    copies: Copies,
    /// The blocks still to be returned.
    blocks: Range<u64>,
    piece: Option<Piece>,
    /// The next bytes of the range, already verified. Each entry is one block: the index of a buffer of the piece, and
    /// a range in that buffer.
    verified: SmallVec<(usize, Range<usize>), 1>,
    /// The maximum number of blocks in the next piece. It is small at first and after a release, and grows as the bytes
    /// are consumed.
    window: usize,
    /// The read-ahead tasks for the following pieces, each with the blocks that it reads.
    ahead: VecDeque<(Range<u64>, JoinHandle<Result<Piece>>)>,
    encryption: Encryption,
    caching: Caching,
    /// The tag of the most recently verified block, if that block is returned encrypted.
    tag: Option<Tag>,
}

/// How the blocks of a blob are stored and returned.
enum Encryption {
    /// Not encrypted.
    None,
    /// Encrypted on disk, and decrypted with this key.
    Decrypt(DataKey),
    /// Returned as stored, without decryption. If a key is given, their tags are verified.
    AsStored(Option<DataKey>),
}

impl Encryption {
    /// Verifies a block, and decrypts it if required. Returns the length of its payload, and its tag if it stays
    /// encrypted.
    fn decode(
        &self,
        framed: &mut [u8],
        block: u64,
        block_id: BlockId,
    ) -> Result<(usize, Option<Tag>)> {
        let corrupt = Error::Corrupt(Corrupt::Block(block_id.block));
        match self {
            Encryption::Decrypt(key) => {
                // The authentication tag makes the checksum redundant.
                let Content { payload, tag } = content_of(framed, block_id.block)?;
                let len = payload.len();
                key.decrypt(block, &mut framed[..len], &tag.ok_or(corrupt)?)?;
                Ok((len, None))
            }
            Encryption::AsStored(key) => {
                let Content { payload, tag } = verify_block(framed, block_id)?;
                if let Some(key) = key {
                    // Decrypt a copy, only to verify the tag.
                    key.decrypt(block, &mut payload.to_vec(), &tag.ok_or(corrupt)?)?;
                }
                Ok((payload.len(), tag))
            }
            Encryption::None => match verify_block(framed, block_id)? {
                Content { payload, tag: None } => Ok((payload.len(), None)),
                _ => Err(corrupt),
            },
        }
    }
}

/// Where the blocks come from.
enum Source {
    /// The only shard, or one of the copies of a small blob.
    Whole(ShardReader),
    /// Several shards.
    Sharded(Rc<ShardedReader>),
}

impl Source {
    /// Pins enough shards to read the blob later, even if it is deleted meanwhile. Returns whether the pinning
    /// succeeded.
    async fn pin(&self) -> bool {
        match self {
            Source::Whole(shard) => shard.hold().await.is_ok(),
            Source::Sharded(sharded) => Box::pin(sharded.hold()).await,
        }
    }
}

impl BlobReader {
    /// Creates a reader for the payload bytes `range`, clipped to the blob's size. Its buffers are charged to `holder`.
    /// `shards` are the blob's shards, in order. If this node has exactly one of the shards, the caller may pass its
    /// location as `located`.
    pub fn new(
        store: &ShardStore,
        shards: &[Holder],
        holder: &Rc<BudgetHolder>,
        blob: BlobRef,
        located: Option<LocatedShard>,
        range: Range<u64>,
    ) -> BlobReader {
        let range = range.start.min(blob.size)..range.end.min(blob.size);
        let length = range.end.saturating_sub(range.start);

        let mut copies = Copies::default();
        let source = match shards {
            [only] => Source::Whole(ShardReader::new(only, blob, 0, Hold::Extents, located)),
            [_, ..] if blob.size <= SMALL_BLOB_BYTES as u64 => {
                copies.untried = (0..=u8::MAX).zip(shards.iter().cloned()).collect();
                copies
                    .untried
                    .sort_by_key(|(_, copy)| Reverse(copy.read_rank()));
                let (index, first) = copies.untried.remove(shards.len() - 1);

                // The location is ambiguous if this node has several copies.
                let is_only_local_copy = first.drive.is_local()
                    && !copies.untried.iter().any(|(_, copy)| copy.drive.is_local());
                let located = if is_only_local_copy { located } else { None };
                let reader = ShardReader::new(&first, blob, index, Hold::Extents, located);
                Source::Whole(reader)
            }
            _ => Source::Sharded(Rc::new(ShardedReader::new(shards, blob))),
        };

        BlobReader {
            store: store.clone(),
            holder: holder.clone(),
            class: if length <= SMALL_BLOB_BYTES as u64 {
                BudgetClass::Small
            } else {
                BudgetClass::Large
            },
            blob,
            source,
            copies,
            blocks: blocks_of(range.clone()),
            range,
            piece: None,
            verified: SmallVec::new(),
            window: first_window(length, store.budget()),
            ahead: VecDeque::new(),
            encryption: Encryption::None,
            caching: Caching::Off,
            tag: None,
        }
    }

    /// Sets the data key to decrypt with. Reading an encrypted blob without it fails.
    pub fn decrypt(mut self, key: DataKey) -> BlobReader {
        self.encryption = Encryption::Decrypt(key);
        self
    }

    /// Makes [`BlobReader::next_as_stored`] return the blocks without decrypting them. If a key is given, each block's
    /// tag is verified too, because a checksum can be valid for the wrong bytes.
    pub fn as_stored(mut self, key: Option<DataKey>) -> BlobReader {
        self.encryption = Encryption::AsStored(key);
        self
    }

    /// Returns the next verified payload bytes: at most one block; empty at the end
    /// of the range. The same bytes are returned until they are [consumed](BlobReader::consume).
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] for corrupt blocks, [`Error::Busy`] if no memory is available, and [`Error::Io`] if a
    /// disk fails. Returns [`Error::NotFound`] if the blob is not stored. Before the first byte is read, this can mean
    /// that the blob was deleted after it was resolved. The call may be retried after any error.
    pub async fn fill(&mut self) -> Result<&[u8]> {
        if self.verified.is_empty() && !self.blocks.is_empty() {
            self.load_verified().await?;
        }
        Ok(self.slices().next().unwrap_or_default())
    }

    /// Returns the bytes that [`BlobReader::fill`] returned, followed by any further verified
    /// bytes: at most [`SEND_BLOCKS`] slices.
    pub fn slices(&self) -> impl Iterator<Item = &[u8]> {
        self.piece.iter().flat_map(|piece| {
            self.verified
                .iter()
                .map(|(buf, bytes)| &piece.bytes(*buf)[bytes.clone()])
        })
    }

    /// Whether memory is held for the next block, because it is loaded or being read ahead.
    pub fn holds_next(&self) -> bool {
        !self.ahead.is_empty() || self.is_loaded(self.blocks.start)
    }

    fn is_loaded(&self, block: u64) -> bool {
        self.piece
            .as_ref()
            .is_some_and(|piece| piece.blocks.contains(&block))
    }

    /// Reports that the first `count` bytes of [`BlobReader::slices`] were consumed.
    pub fn consume(&mut self, count: usize) {
        let mut bytes_left = count;
        self.verified.retain_mut(|(_, bytes)| {
            let consumed = bytes_left.min(bytes.len());
            bytes.start += consumed;
            bytes_left -= consumed;
            bytes.start < bytes.end
        });
        debug_assert_eq!(bytes_left, 0, "more than was returned");

        self.range.start += count as u64;
        self.blocks.start = if self.range.is_empty() {
            self.blocks.end
        } else {
            let (block, _) = block_of(self.range.start);
            block
        };
    }

    /// Pins the shards and releases all memory. Unconsumed bytes are read again when needed, even if the blob is
    /// deleted meanwhile. If the shards cannot be pinned, for example because the blob is already deleted, the memory
    /// is kept, because its bytes might not be readable again.
    pub async fn release(&mut self) {
        if !self.source.pin().await {
            crate::reach!("read-buffer-kept");
            return;
        }

        crate::reach!("read-buffer-released", !self.verified.is_empty());
        self.piece = None;
        self.ahead = VecDeque::new();
        self.verified = SmallVec::new();
        self.window = 1;
    }

    /// Frees the last buffer and returns its memory reservation.
    pub fn into_held(self) -> Option<BudgetPermit> {
        self.piece.map(|piece| piece.held)
    }

    /// Like [`BlobReader::fill`], but consumes what it returns; `None` at the end.
    pub async fn next(&mut self) -> Result<Option<&[u8]>> {
        self.fill().await?;
        let Some((buf, bytes)) = self.verified.first().cloned() else {
            return Ok(None);
        };
        self.consume(bytes.len());
        Ok(self.piece.as_ref().map(|piece| &piece.bytes(buf)[bytes]))
    }

    /// Like [`BlobReader::next`], but also returns the tag of an encrypted block.
    pub async fn next_as_stored(&mut self) -> Result<Option<(Option<Tag>, &[u8])>> {
        self.fill().await?;
        let tag = self.tag;
        Ok(self.next().await?.map(|payload| (tag, payload)))
    }

    /// Loads the next block, with retries and failover.
    async fn load_verified(&mut self) -> Result<()> {
        loop {
            let Err(error) = self.try_load_verified().await else {
                return Ok(());
            };

            if let Source::Whole(shard) = &self.source {
                if shard.should_retry(&error) {
                    self.piece = None;
                    continue;
                }
                self.store.note_failed_read(shard, &error);
            }

            self.piece = None;
            self.fail_over(error)?;
        }
    }

    /// Switches to another drive's copy of a small blob. Fails if no copy is left.
    fn fail_over(&mut self, error: Error) -> Result<()> {
        let Copies {
            untried,
            overtaken,
            last_error,
        } = &mut self.copies;
        let next = match untried.pop() {
            Some(copy) => Some(open_copy(self.blob, &copy)),
            None => overtaken.pop(),
        };

        // Remember the error that is reported if every copy fails. "Not found" never replaces an earlier error, and
        // corruption replaces one only if no other copy is left to try.
        match error {
            Error::NotFound | Error::Corrupt(_) if next.is_some() => {}
            Error::NotFound => {}
            error => *last_error = Some(error),
        }

        let Some(next) = next else {
            return Err(last_error.take().unwrap_or(Error::NotFound));
        };
        crate::reach!("another-copy-read");
        self.source = Source::Whole(next);
        Ok(())
    }

    /// Loads and verifies the next block. Also verifies the following blocks of its piece, as many
    /// as one write to the client can send.
    async fn try_load_verified(&mut self) -> Result<()> {
        let block = self.blocks.start;
        if !self.is_loaded(block) {
            // Release the old piece's memory before waiting for more.
            self.piece = None;
            self.piece = Some(self.load().await?);
        }

        if self.class == BudgetClass::Large {
            io::bulk_turn().await;
        }

        // If the block is invalid, reconstruct it from the other shards of its stripe.
        let mut verified = self.verify(block);
        if verified.is_err()
            && let Source::Sharded(sharded) = &self.source
            && let Some(piece) = &mut self.piece
        {
            let restored = Box::pin(sharded.restore(&self.store, piece, block)).await?;
            piece
                .framed(block, restored.len())
                .ok_or(Corrupt::Short)?
                .copy_from_slice(&restored);
            verified = self.verify(block);
        }
        verified?;

        // Each block that stays encrypted is returned with its own tag.
        let max_blocks = if matches!(self.encryption, Encryption::AsStored(_)) {
            1
        } else {
            SEND_BLOCKS
        };
        let end = self.piece.as_ref().map_or(block, |piece| piece.blocks.end);
        for later_block in (block..end).take(max_blocks).skip(1) {
            // Ignore the error for now. When the reader reaches the damaged block, it fails again
            // and is restored or reported.
            if self.verify(later_block).is_err() {
                break;
            }
        }
        Ok(())
    }

    /// Verifies a block of the piece, and appends its part of the range to the verified bytes.
    fn verify(&mut self, block: u64) -> Result<()> {
        let piece = self.piece.as_mut().expect("the block is loaded");

        // The cache holds only verified plaintext.
        let index = (block - piece.blocks.start) as usize;
        if let Some(cached) = piece.cached.get(index) {
            self.verified.push((index, 0..cached.len()));
            return Ok(());
        }

        let Slot { buf, start } = piece.slot(block);
        let expected_len = payload_of_block(self.blob.size, block);
        let framed = piece
            .framed(block, block_len(expected_len))
            .ok_or(Corrupt::Short)?;
        let (len, tag) = self
            .encryption
            .decode(framed, block, self.blob.block_id(block))?;
        if len != expected_len {
            return Err(Corrupt::Block(block as u32).into());
        }
        self.tag = tag;

        if tag.is_none() {
            let cache = self.store.cache();
            if self.class == BudgetClass::Small {
                cache.note_read(self.blob.data_id, block, &framed[..len]);
            } else if self.caching == Caching::Filling {
                cache.insert(self.blob.data_id, block, &framed[..len]);
            }
        }

        let block_offset = block * BLOCK_PAYLOAD_BYTES as u64;
        let from = self.range.start.saturating_sub(block_offset) as usize;
        let to = (self.range.end - block_offset).min(len as u64) as usize;
        self.verified.push((buf, start + from..start + to));
        Ok(())
    }

    /// Returns the piece that begins with the next block, and reads further pieces ahead.
    async fn load(&mut self) -> Result<Piece> {
        // Boxed, so that its state does not enlarge every short read.
        if self.caching == Caching::Reading
            && let Some(piece) = Box::pin(self.load_cached()).await
        {
            self.widen_window();
            return Ok(piece);
        }

        let is_first = self.ahead.is_empty();
        let piece = match self.ahead.pop_front() {
            Some((blocks, read)) if blocks.start == self.blocks.start => {
                read.await.unwrap_or(Err(Error::Closed))?
            }
            _ => {
                self.ahead.clear();
                self.read_now().await?
            }
        };
        self.widen_window();

        // The read-ahead grows only as the client consumes pieces, so that a client that stalls early holds little
        // memory. It starts with one piece.
        let new_reads = if is_first { 1 } else { NEW_READS_PER_PIECE };
        for _ in 0..new_reads {
            let from = self
                .ahead
                .back()
                .map_or(piece.blocks.end, |(blocks, _)| blocks.end);
            let Some(read) = self.read_ahead(piece.blocks.end, from) else {
                break;
            };
            self.ahead.push_back(read);
        }

        Ok(piece)
    }

    fn widen_window(&mut self) {
        self.window = (self.window * SLICE_BLOCKS).min(PIECE_BLOCKS);
    }

    async fn read_now(&mut self) -> Result<Piece> {
        let blocks = self.next_blocks(self.blocks.start)?;
        match &mut self.source {
            Source::Sharded(sharded) => {
                let held = self
                    .holder
                    .acquire(self.class, sharded.buffer_bytes(&blocks))
                    .await?;
                let pinning = if blocks.end == self.blocks.end {
                    Pinning::NotNeeded
                } else {
                    Pinning::Needed
                };
                Box::pin(sharded.read(&self.store, blocks, pinning, held)).await
            }
            Source::Whole(shard) => {
                check_single_shard(&self.blob)?;
                shard.locate().await?;

                let held = self
                    .holder
                    .acquire(self.class, buffer_bytes(&self.blob, &blocks))
                    .await?;
                let read = self.copies.read(self.blob, shard, blocks.clone()).await?;
                Ok(Piece::contiguous(blocks, read, held))
            }
        }
    }

    /// Starts reading the piece that begins at block `from`. Returns `None` if the read-ahead so far, the blocks
    /// `first..from`, already covers the network's bandwidth-delay product.
    ///
    /// Also returns `None` at the end of the range, before the window has reached its full size, and if less than half
    /// of the memory budget would stay free. A slow client must not hold several pieces while other clients wait, and a
    /// CopyObject must leave memory for its writer.
    fn read_ahead(&self, first: u64, from: u64) -> Option<(Range<u64>, JoinHandle<Result<Piece>>)> {
        if from >= self.blocks.end || self.window < PIECE_BLOCKS {
            return None;
        }

        let delay_bytes = match &self.source {
            Source::Whole(shard) => shard.bandwidth_delay(),
            Source::Sharded(sharded) => sharded.bandwidth_delay(),
        };
        let blocks = self.next_blocks(from).ok()?;
        if (from - first) as usize * BLOCK_BYTES > delay_bytes.min(READ_AHEAD_BYTES) {
            return None;
        }

        let blocks_to_read = blocks.clone();
        let read = match &self.source {
            Source::Whole(shard) => {
                let shard = shard.clone();
                let held = self.try_acquire_spare(buffer_bytes(&self.blob, &blocks))?;
                io::spawn(async move {
                    let read = shard.read(blocks_to_read.clone()).await?;
                    Ok(Piece::contiguous(blocks_to_read, read, held))
                })
            }
            Source::Sharded(sharded) => {
                let held = self.try_acquire_spare(sharded.buffer_bytes(&blocks))?;
                let sharded = sharded.clone();
                let store = self.store.clone();
                io::spawn(async move {
                    sharded
                        .read(&store, blocks_to_read, Pinning::Needed, held)
                        .await
                })
            }
        };
        Some((blocks, read))
    }

    /// Takes memory for read-ahead without waiting, if the budget can spare it.
    fn try_acquire_spare(&self, bytes: usize) -> Option<BudgetPermit> {
        if !self.store.budget().can_spare(bytes) {
            return None;
        }
        self.holder.try_acquire(self.class, bytes)
    }

    /// Returns the blocks of the piece that starts at `from`. They lie within the range, and within one extent of each
    /// shard.
    fn next_blocks(&self, from: u64) -> Result<Range<u64>> {
        let window = piece_blocks(self.store.budget()).min(self.window);
        match &self.source {
            Source::Sharded(sharded) => {
                // Prefer a wide piece, because each shard's part of a piece costs one disk read and one message.
                let widest = if window == PIECE_BLOCKS {
                    usize::from(self.blob.profile.k).min(PIECE_SHARDS_MAX)
                } else {
                    1
                };
                for shards in (2..=widest).rev() {
                    let wide = sharded.piece(from..self.blocks.end, window * shards)?;
                    if self.store.budget().can_spare(sharded.buffer_bytes(&wide)) {
                        return Ok(wide);
                    }
                }
                sharded.piece(from..self.blocks.end, window)
            }
            Source::Whole(_) if self.blob.size <= SMALL_BLOB_BYTES as u64 => {
                Ok(from..self.blocks.end)
            }
            Source::Whole(_) => {
                let limit = end_of_piece(from).min(from + window as u64);
                Ok(from..self.blocks.end.min(limit))
            }
        }
    }
}

/// Returns the bytes of memory needed to read these blocks of a blob's only shard. The record of a small blob may begin
/// anywhere in a page.
fn buffer_bytes(blob: &BlobRef, blocks: &Range<u64>) -> usize {
    let alignment_slack = if blob.size <= SMALL_BLOB_BYTES as u64 {
        ALIGNMENT
    } else {
        0
    };
    blob.framed_bytes(0, blocks).next_multiple_of(ALIGNMENT) + alignment_slack
}

/// Returns the first block after `from` at which an extent may begin. Ending a read there also keeps reads aligned.
fn end_of_piece(from: u64) -> u64 {
    (from / PIECE_BLOCKS as u64 + 1) * PIECE_BLOCKS as u64
}

fn check_single_shard(blob: &BlobRef) -> Result<()> {
    let fits_one_shard =
        blob.profile == Profile { k: 1, m: 0 } || blob.size <= SMALL_BLOB_BYTES as u64;
    if !fits_one_shard || blob.profile.k != 1 || blob.codec != 0 {
        return Err(Error::Invalid(
            "an erasure-coded blob cannot be read from a single shard",
        ));
    }
    Ok(())
}

/// Locates a blob that has a single shard. The parts selected by `hold` stay pinned until the result is dropped.
///
/// # Errors
/// Returns [`Error::NotFound`] if the blob is not stored, and [`Error::Invalid`] if the blob is erasure-coded.
pub async fn locate(
    drive: &LocalDrive,
    blob: &BlobRef,
    stored_as: DataId,
    hold: Hold,
) -> Result<LocatedShard> {
    check_single_shard(blob)?;
    drive.locate(blob.partition, stored_as, 0, hold).await
}

/// Reads a whole range into memory. This is meant for small documents and tests.
///
/// # Errors
/// Returns [`Error::Invalid`] if the range is longer than `limit` bytes, and otherwise the errors of
/// [`BlobReader::fill`].
pub async fn read_to_vec(
    store: &ShardStore,
    shards: &[Holder],
    blob: BlobRef,
    located: Option<LocatedShard>,
    range: Range<u64>,
    limit: usize,
) -> Result<Vec<u8>> {
    let mut reader = BlobReader::new(
        store,
        shards,
        &store.budget().holder(),
        blob,
        located,
        range,
    );

    let len = reader.range.end.saturating_sub(reader.range.start);
    if len > limit as u64 {
        return Err(Error::Invalid("the range is too long to read into memory"));
    }

    let mut out = Vec::with_capacity(len as usize);
    while let Some(piece) = reader.next().await? {
        out.extend_from_slice(piece);
    }
    Ok(out)
}

#[cfg(test)]
mod tests;
