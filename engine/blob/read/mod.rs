//! The read path: streams a blob (the bytes of one PUT or one part), or a range of it, from its shards.
//!
//! Only the blocks that the range covers are read, in pieces of up to 1 MiB, with the next piece read ahead. Each block
//! is verified before any of its bytes are returned.
//!
//! Guarantees: a reader returns the bytes that were written, or an error; extents are pinned while they are read;
//! memory per request is bounded, and none is held after [`BlobReader::release`]. Not handled here: choosing the object
//! version, and repair.

mod hedge;
mod sharded;

use std::cmp::Reverse;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;

use futures_lite::future::{or, pending};
use hedge::{Event, Reads, Run};
use sharded::ShardedReader;
use smallvec::SmallVec;

use super::write::{first_window, piece_blocks};
use crate::budget::{BudgetHolder, BudgetPermit, Class as MemoryClass};
use crate::buf::Buf;
use crate::crypto::{DataKey, Tag};
use crate::error::{Corrupt, Error, Result};
use crate::frame::{
    BlockId, Content, block_len, block_of, blocks_of, content_of, payload_of_block, verify_block,
};
use crate::ids::DataId;
use crate::io::{self, ALIGNMENT, JoinHandle, timeout};
use crate::limits::{
    BLOCK_BYTES, BLOCK_PAYLOAD_BYTES, BODY_BUDGET_BYTES, PIECE_BLOCKS, SLICE_BLOCKS, SMALL_BLOB_BYTES,
};
use crate::placement::Profile;
use crate::shard::{BlobRef, ByteStore, Drive, Hold, Holder, LocalDrive, LocatedShard, ShardReader};

/// Reads one range of one blob from front to back.
pub struct BlobReader {
    bytes: ByteStore,
    holder: Rc<BudgetHolder>,
    class: MemoryClass,
    blob: BlobRef,
    /// The part of the range that is still to be read.
    range: Range<u64>,
    source: Source,
    copies: Copies,
    /// The blocks still to be returned.
    blocks: Range<u64>,
    piece: Option<Piece>,
    /// The verified bytes in the piece.
    verified: Range<usize>,
    /// Maximum number of blocks in the next piece: few at first and after a release, more while the bytes are consumed.
    window: usize,
    ahead: Option<JoinHandle<Result<Piece>>>,
    encryption: Encryption,
    /// The tag of the last block, if it is returned encrypted.
    tag: Option<Tag>,
}

/// How the blocks of a blob are stored and returned.
enum Encryption {
    /// Not encrypted.
    None,
    /// Encrypted with this key.
    With(DataKey),
    /// Returned as stored, without decryption. If a key is given, their tags are verified.
    AsStored(Option<DataKey>),
}

impl Encryption {
    /// Verifies a block, and decrypts it if required. Returns the length of its payload, and its tag if it stays
    /// encrypted.
    fn decode(&self, framed: &mut [u8], block: u64, place: BlockId) -> Result<(usize, Option<Tag>)> {
        let corrupt = Error::Corrupt(Corrupt::Block(place.block));
        match self {
            Encryption::With(key) => {
                // The authentication tag makes the checksum redundant.
                let Content { payload, tag } = content_of(framed, place.block)?;
                let len = payload.len();
                key.decrypt(block, &mut framed[..len], &tag.ok_or(corrupt)?)?;
                Ok((len, None))
            }
            Encryption::AsStored(key) => {
                let Content { payload, tag } = verify_block(framed, place)?;
                if let Some(key) = key {
                    key.decrypt(block, &mut payload.to_vec(), &tag.ok_or(corrupt)?)?;
                }
                Ok((payload.len(), tag))
            }
            Encryption::None => match verify_block(framed, place)? {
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
    Sharded(ShardedReader),
}

/// The copies of a small blob that have not been tried yet.
#[derive(Default)]
struct Copies {
    /// The copies to try, last first, each with its index in the blob's drive list.
    untried: SmallVec<[(u8, Holder); 2]>,
    /// The copies whose reads a hedged read has overtaken. They are retried if all others fail.
    overtaken: Vec<ShardReader>,
    /// The last other error, returned if no copy can be read.
    failed: Option<Error>,
}

impl Copies {
    /// Reads blocks from `first`, and hedges with the other copies if that is slow. The copy that succeeds becomes
    /// `first`.
    async fn read(
        &mut self,
        blob: BlobRef,
        first: &mut ShardReader,
        blocks: Range<u64>,
    ) -> Result<(Buf, usize)> {
        let (winner, read) = {
            let mut read = pin!(first.read(blocks.clone()));
            if self.untried.is_empty() {
                return read.await;
            }
            if let Ok(result) = timeout(first.hedge_delay(), &mut read).await {
                return result;
            }
            let hedged = Box::pin(async {
                let (shard, run) = self.hedge(blob, blocks).await;
                (Some(shard), Ok((run.buf, run.start)))
            });
            or(async { (None, read.await) }, hedged).await
        };
        self.overtaken.extend(winner.map(|winner| std::mem::replace(first, winner)));
        read
    }

    /// Reads another copy whenever a read is slow or fails, and returns the first that succeeds. If all fail, it never
    /// returns, so the original read determines the result.
    async fn hedge(&mut self, blob: BlobRef, blocks: Range<u64>) -> (ShardReader, Run) {
        let reader =
            |(index, holder): &(u8, Holder)| ShardReader::new(holder, blob, *index, Hold::Extents, None);
        let (mut reads, mut untried) = (Reads::default(), (0..self.untried.len()).rev());
        loop {
            if let Some(at) = untried.next() {
                reads.start(at as u8, Rc::new(reader(&self.untried[at])), blocks.clone());
            }
            match reads.next().await {
                Some((at, Event::Done(Ok(run)))) => return (reader(&self.untried.remove(at.into())), run),
                Some(_) => {}
                None => return pending().await,
            }
        }
    }
}

/// A run of blocks in memory.
struct Piece {
    buf: Buf,
    /// The start of the first block.
    start: usize,
    blocks: Range<u64>,
    held: BudgetPermit,
}

impl BlobReader {
    /// Creates a reader for the payload bytes `range`, clipped to the blob's size. Its buffers are charged to `holder`.
    /// `shards` are its shards, in order. `located` is the location of the only shard on this node, if the caller knows it.
    pub fn new(
        bytes: &ByteStore,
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
                copies.untried.sort_by_key(|(_, copy)| Reverse(copy.read_rank()));
                let (index, first) = copies.untried.remove(shards.len() - 1);
                let is_local = |copy: &Holder| matches!(copy.drive, Drive::Local(_));
                let located = located
                    .filter(|_| is_local(&first) && !copies.untried.iter().any(|(_, copy)| is_local(copy)));
                Source::Whole(ShardReader::new(&first, blob, index, Hold::Extents, located))
            }
            _ => Source::Sharded(ShardedReader::new(shards, blob)),
        };
        BlobReader {
            bytes: bytes.clone(),
            holder: holder.clone(),
            class: if length <= SMALL_BLOB_BYTES as u64 { MemoryClass::Small } else { MemoryClass::Large },
            blob,
            source,
            copies,
            blocks: blocks_of(range.clone()),
            range,
            piece: None,
            verified: 0..0,
            window: first_window(length, bytes.budget().free()),
            ahead: None,
            encryption: Encryption::None,
            tag: None,
        }
    }

    /// Sets the data key to decrypt with. Reading an encrypted blob without it fails.
    pub fn decrypt(mut self, key: DataKey) -> BlobReader {
        self.encryption = Encryption::With(key);
        self
    }

    /// Makes [`BlobReader::next_as_stored`] return the blocks without decrypting them. If a key is given, each block's
    /// tag is verified too, because a checksum can be valid for the wrong bytes.
    pub fn as_stored(mut self, key: Option<DataKey>) -> BlobReader {
        self.encryption = Encryption::AsStored(key);
        self
    }

    /// Returns the next verified payload bytes: at most one block, or [`SLICE_BLOCKS`] decrypted ones; empty at the end
    /// of the range. The same bytes are returned until they are [consumed](BlobReader::consume).
    ///
    /// # Errors
    /// [`Error::Corrupt`] for corrupt blocks, [`Error::NotFound`] if the blob is not stored (before the first byte it
    /// may have been deleted since it was resolved), [`Error::Busy`] if no memory is available, [`Error::Io`]. The same
    /// call may be retried.
    pub async fn fill(&mut self) -> Result<&[u8]> {
        if self.verified.is_empty() && !self.blocks.is_empty() {
            self.verified = self.load_verified().await?;
        }
        let bytes = self.verified.clone();
        Ok(self.piece.as_ref().map_or(&[], |piece| &piece.buf[bytes]))
    }

    /// Whether memory is held for the next block, because it is loaded or being read ahead.
    pub fn holds_next(&self) -> bool {
        self.ahead.is_some()
            || self.piece.as_ref().is_some_and(|piece| piece.blocks.contains(&self.blocks.start))
    }

    /// Reports that the first `count` bytes that [`BlobReader::fill`] returned were consumed.
    pub fn consume(&mut self, count: usize) {
        debug_assert!(count <= self.verified.len(), "more than was returned");
        self.verified.start += count;
        self.range.start += count as u64;
        self.blocks.start =
            if self.range.is_empty() { self.blocks.end } else { block_of(self.range.start).0 };
    }

    /// Releases all memory. Unconsumed bytes are read again when needed, even if the blob is deleted meanwhile. A small
    /// blob that is already deleted stays in memory, because it could not be read again.
    pub async fn release(&mut self) {
        if let Source::Whole(shard) = &self.source
            && shard.hold().await.is_err()
        {
            crate::reach!("read-buffer-kept");
            return;
        }
        crate::reach!("read-buffer-released", !self.verified.is_empty());
        (self.piece, self.ahead, self.verified, self.window) = (None, None, 0..0, 1);
    }

    /// Frees the last buffer and returns its memory reservation.
    pub fn into_held(self) -> Option<BudgetPermit> {
        self.piece.map(|piece| piece.held)
    }

    /// Like [`BlobReader::fill`], but consumes what it returns; `None` at the end.
    ///
    /// # Errors
    /// As [`BlobReader::fill`].
    pub async fn next(&mut self) -> Result<Option<&[u8]>> {
        self.fill().await?;
        let bytes = self.verified.clone();
        self.consume(bytes.len());
        Ok(self.piece.as_ref().map(|piece| &piece.buf[bytes]).filter(|bytes| !bytes.is_empty()))
    }

    /// Like [`BlobReader::next`], with the tag of an encrypted block.
    ///
    /// # Errors
    /// As [`BlobReader::fill`].
    pub async fn next_as_stored(&mut self) -> Result<Option<(Option<Tag>, &[u8])>> {
        self.fill().await?;
        let tag = self.tag;
        Ok(self.next().await?.map(|payload| (tag, payload)))
    }

    /// Loads the next block, with retries and failover. Returns the range of its requested payload in the piece.
    async fn load_verified(&mut self) -> Result<Range<usize>> {
        loop {
            match self.try_load_verified().await {
                Ok(bytes) => return Ok(bytes),
                Err(error) if matches!(&self.source, Source::Whole(shard) if shard.should_retry(&error)) => {
                    self.piece = None;
                }
                Err(error) => {
                    if let Source::Whole(shard) = &self.source {
                        self.bytes.note_failed_read(shard, &error);
                    }
                    self.piece = None;
                    self.fail_over(error)?;
                }
            }
        }
    }

    /// Switches to another drive's copy of a small blob, if there is one.
    fn fail_over(&mut self, error: Error) -> Result<()> {
        let Copies { untried, overtaken, failed } = &mut self.copies;
        let reader = |(index, copy)| ShardReader::new(&copy, self.blob, index, Hold::Extents, None);
        let next = untried.pop().map(reader).or_else(|| overtaken.pop());
        match error {
            Error::NotFound | Error::Corrupt(_) if next.is_some() => {}
            Error::NotFound => {}
            error => *failed = Some(error),
        }
        let Some(next) = next else { return Err(failed.take().unwrap_or(Error::NotFound)) };
        crate::reach!("another-copy-read");
        self.source = Source::Whole(next);
        Ok(())
    }

    /// Loads the next block, verifies it, and returns the range of its requested payload in the piece.
    async fn try_load_verified(&mut self) -> Result<Range<usize>> {
        let block = self.blocks.start;
        if self.piece.as_ref().is_none_or(|piece| !piece.blocks.contains(&block)) {
            self.piece = None;
            self.piece = Some(self.load().await?);
        }
        let piece = self.piece.as_mut().unwrap_or_else(|| unreachable!("loaded above"));
        let start = piece.start_of(block);
        let len = block_len(payload_of_block(self.blob.size, block));
        let framed = piece.buf.get_mut(start..start + len).ok_or(Corrupt::Short)?;
        let place = self.blob.place(block);
        let mut decoded = self.encryption.decode(framed, block, place);
        if let Source::Sharded(sharded) = &self.source
            && decoded.is_err()
        {
            sharded.note_invalid(&self.bytes, block);
            framed.copy_from_slice(&Box::pin(sharded.restore(&self.bytes, block)).await?);
            decoded = self.encryption.decode(framed, block, place);
        }
        let (len, tag) = decoded?;
        if len != payload_of_block(self.blob.size, block) {
            return Err(Corrupt::Block(block as u32).into());
        }
        self.tag = tag;
        let payload = &framed[..len];

        if len as u64 == self.blob.size && self.tag.is_none() {
            self.bytes.note_read(self.blob.data_id, payload);
        }
        let end = match &self.encryption {
            Encryption::With(key) => piece.decrypt_after(block, start + len, self.blob.size, key),
            _ => start + len,
        };
        let first = block * BLOCK_PAYLOAD_BYTES as u64;
        let from = self.range.start.saturating_sub(first) as usize;
        let to = (self.range.end - first) as usize;
        Ok(start + from..end.min(start + to))
    }

    async fn load(&mut self) -> Result<Piece> {
        let blocks = self.next_blocks(self.blocks.start);
        let piece = match &mut self.source {
            Source::Sharded(sharded) => {
                let window = piece_blocks(self.bytes.budget().free()).min(self.window);
                let blocks = sharded.piece(self.blocks.clone(), window)?;
                let bytes = (blocks.end - blocks.start) as usize * BLOCK_BYTES;
                // Two buffers: the blocks as read from the shards, and a copy in payload order.
                let mut held = self.holder.acquire(self.class, 2 * bytes).await?;
                let buf = Box::pin(sharded.read(&self.bytes, blocks.clone())).await?;
                held.shrink(bytes);
                Piece { buf, start: 0, blocks, held }
            }
            Source::Whole(shard) => {
                check_is_whole(&self.blob)?;
                shard.locate().await?;
                match self.ahead.take() {
                    Some(ahead) => ahead.await.ok_or(Error::Closed)??,
                    None => {
                        let held = self.holder.acquire(self.class, buffer_bytes(&self.blob, &blocks)).await?;
                        let (buf, start) = self.copies.read(self.blob, shard, blocks.clone()).await?;
                        Piece { buf, start, blocks, held }
                    }
                }
            }
        };
        self.window = (self.window * SLICE_BLOCKS).min(PIECE_BLOCKS);
        if let Source::Whole(shard) = &self.source {
            self.ahead = self.read_ahead(shard, piece.blocks.end);
        }
        Ok(piece)
    }

    /// Starts reading the next piece while memory is plentiful. A client that does not read its bytes must not hold two
    /// pieces when others wait.
    fn read_ahead(&self, shard: &ShardReader, from: u64) -> Option<JoinHandle<Result<Piece>>> {
        let plenty = self.bytes.budget().free() >= BODY_BUDGET_BYTES / 2 && self.window == PIECE_BLOCKS;
        if from >= self.blocks.end || !plenty {
            return None;
        }
        let blocks = self.next_blocks(from);
        let held = self.holder.try_acquire(self.class, buffer_bytes(&self.blob, &blocks))?;
        let shard = shard.clone();
        Some(io::spawn(async move { Piece::read(&shard, blocks, held).await }))
    }

    /// Returns the blocks for one read starting at `from`: within the range and within one extent.
    fn next_blocks(&self, from: u64) -> Range<u64> {
        if self.blob.size <= SMALL_BLOB_BYTES as u64 {
            return from..self.blocks.end;
        }
        let blocks = piece_blocks(self.bytes.budget().free()).min(self.window) as u64;
        from..self.blocks.end.min(from + blocks).min(end_of_piece(from))
    }
}

impl Piece {
    async fn read(shard: &ShardReader, blocks: Range<u64>, held: BudgetPermit) -> Result<Piece> {
        let (buf, start) = shard.read(blocks.clone()).await?;
        Ok(Piece { buf, start, blocks, held })
    }

    fn start_of(&self, block: u64) -> usize {
        self.start + (block - self.blocks.start) as usize * BLOCK_BYTES
    }

    /// Decrypts the blocks after `first` and appends them to its plaintext, which ends at `end`. Returns the new end. No
    /// trailers remain between them, so one write sends them all.
    ///
    /// It stops at a damaged block. That block fails again when the reader reaches it, and is restored or reported then.
    fn decrypt_after(&mut self, first: u64, mut end: usize, blob_size: u64, key: &DataKey) -> usize {
        for block in (first..self.blocks.end).take(SLICE_BLOCKS).skip(1) {
            let (start, len) = (self.start_of(block), payload_of_block(blob_size, block));
            let Some(framed) = self.buf.get(start..start + block_len(len)) else { break };
            let Ok(Content { payload, tag: Some(tag) }) = content_of(framed, block as u32) else { break };
            if payload.len() != len
                || key.decrypt_shifted(block, &mut self.buf[end..start + len], start - end, &tag).is_err()
            {
                break;
            }
            end += len;
        }
        end
    }
}

/// Returns the bytes of memory needed to read these blocks of a blob's only shard. The record of a small blob may begin
/// anywhere in a page.
fn buffer_bytes(blob: &BlobRef, blocks: &Range<u64>) -> usize {
    let within_a_page = if blob.size <= SMALL_BLOB_BYTES as u64 { ALIGNMENT } else { 0 };
    blob.framed(0, blocks).next_multiple_of(ALIGNMENT) + within_a_page
}

/// The first block after `from` at which an extent may begin. Reads that end there are aligned, too.
fn end_of_piece(from: u64) -> u64 {
    (from / PIECE_BLOCKS as u64 + 1) * PIECE_BLOCKS as u64
}

fn check_is_whole(blob: &BlobRef) -> Result<()> {
    let is_only = blob.profile == Profile { k: 1, m: 0 } || blob.size <= SMALL_BLOB_BYTES as u64;
    if !is_only || blob.profile.k != 1 || blob.codec != 0 {
        return Err(Error::Invalid("an erasure-coded blob cannot be read from a single shard"));
    }
    Ok(())
}

/// Locates a blob that has a single shard. The parts selected by `hold` stay pinned until the result is dropped.
///
/// # Errors
/// [`Error::NotFound`] if the blob is not stored; [`Error::Unsupported`] for a profile with more than one shard.
pub async fn locate(
    drive: &LocalDrive,
    blob: &BlobRef,
    stored_as: DataId,
    hold: Hold,
) -> Result<LocatedShard> {
    check_is_whole(blob)?;
    drive.locate(blob.partition, stored_as, 0, hold).await
}

/// Reads a whole range into memory: for small documents and tests.
///
/// # Errors
/// As [`BlobReader::next`]; [`Error::Invalid`] if the range is longer than `limit` bytes.
pub async fn read_to_vec(
    bytes: &ByteStore,
    shards: &[Holder],
    blob: BlobRef,
    located: Option<LocatedShard>,
    range: Range<u64>,
    limit: usize,
) -> Result<Vec<u8>> {
    let mut reader = BlobReader::new(bytes, shards, &bytes.budget().holder(), blob, located, range);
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
