//! The write path: turns a blob (the body of a PUT or of one part) into blocks, digests and shards.
//!
//! Bytes are received directly into a block ([`BlobWriter::space`]), which gets its trailer when it is full. Blocks are
//! hashed in batches, and the last batch is hashed while the disk syncs. Digests cover the plaintext, so the blocks of
//! an encrypted blob are encrypted, and get their trailers, only just before they leave the buffer.
//!
//! A full buffer goes to the shard writers, which keep several writes in flight. There are two exceptions. A small blob
//! is returned framed, and is stored just before it is committed. Small shards are sent to their drives' logs, in one
//! message each.
//!
//! Guarantees:
//! - Memory per request is bounded at any blob size ([`crate::limits`]).
//! - The memory of a stalled body can be reduced to a page, or to the bytes received if the body is small
//!   ([`BlobWriter::park`]).
//! - A stored blob is durable and *published* (listed in the index of each of its drives) when [`BlobWriter::finish`]
//!   returns. It is deleted again unless the caller keeps it.
//! - A dropped writer leaves nothing behind. Its disk space is released only after its writes in flight have completed.
//!
//! The caller commits the blob, and compares the digests with those that the client declared. [`crate::blob`] defines
//! the terms.

mod encrypt;
#[cfg(test)]
mod encrypted_tests;
mod park;
#[cfg(test)]
mod sharded_tests;
mod small_shards;
mod stripes;

use std::mem::take;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;

use futures_lite::future::zip;
use park::Spilled;
use smallvec::SmallVec;
use stripes::encode_stripes;

use crate::budget::{Budget, BudgetClass, BudgetHolder, BudgetPermit};
use crate::buf::{Buf, StripedBuf};
use crate::crypto::{Encryptor, Tag};
use crate::erasure::{Position, REED_SOLOMON, StripeLayout};
use crate::error::{Error, Result};
use crate::format::BlobHeader;
use crate::frame::{BlockId, block_len, close_block, framed_len};
use crate::hash::{BodyHash, Digests, Plan, Ranges, Urgency};
use crate::ids::DataId;
use crate::io::{self, ALIGNMENT, Instant, oneshot};
use crate::limits::{
    BLOCK_BYTES, BLOCK_PAYLOAD_BYTES, EXTENT_BYTES, MAX_CHUNK_ENDS, MAX_EXTENTS, PIECE_BLOCKS,
    SLICE_BLOCKS, SMALL_BLOB_BYTES,
};
use crate::placement::ack::write_quorum;
use crate::placement::{DriveIds, Partition, Profile};
use crate::shard::{
    BlobRef, Blocks, Claim, Durable, InFlightGuard, Placement, ShardStore, ShardWriter,
    ShardWrites, SmallBlob, UploadProgress, failure_of_shard, log_failed_shard, wait_until_durable,
};

/// Writes one blob as its bytes arrive.
pub struct BlobWriter {
    store: ShardStore,
    holder: Rc<BudgetHolder>,
    blob: BlobHeader,
    /// The exact payload size, if it was announced.
    size: Option<u64>,
    began: Instant,
    received: u64,
    closed_blocks: u64,
    filling: Option<Filling>,
    /// The maximum number of blocks in the next buffer. It is small after the body has stalled, and grows while the
    /// body arrives steadily.
    window: usize,
    placement: Placement,
    shards: SmallVec<ShardWriter, 1>,
    hash: Option<BodyHash>,
    encryptor: Option<Encryptor>,
    /// The tag of the current block, if it arrives encrypted.
    tag: Option<Tag>,
    /// The number of signed chunks (of an `aws-chunked` body) that end in bytes not yet hashed.
    chunk_ends: usize,
    /// The shards whose writes failed while the body arrived: bit i is shard i.
    failed_shards: u64,
    /// Keeps the shards from being deleted as orphans.
    in_flight: Option<InFlightGuard>,
    /// Set while a buffer is being passed to the hashing service or the shards. It stays set if that fails or is
    /// cancelled: bytes are then missing, and the writer refuses to continue.
    handing_off: bool,
}

/// The buffer being filled.
struct Filling {
    /// The buffer. It has a part for each data shard, unless it is parked or the blob is known to be small.
    buf: StripedBuf,
    held: BudgetPermit,
    /// Whether the upload is *parked*: its buffer was shrunk to the bytes received, and has no room for more.
    parked: bool,
    /// The offset of the current block in the buffer.
    start: usize,
    /// Payload bytes in the current block.
    fill: usize,
    /// The first part of the current block, if it was *spilled* (written to disk while the upload was parked). That
    /// part of the buffer is then not valid.
    spilled: Option<Spilled>,
    /// The payload ranges that are not yet hashed.
    unhashed: Ranges,
    /// The buffer is flushed to the shards when it holds this many framed bytes, a whole number of blocks. A small blob
    /// never reaches the limit.
    limit: usize,
}

/// A blob whose bytes have all arrived.
pub enum Finished {
    /// A small blob, framed but not yet stored. It is stored just before it is committed.
    Small {
        /// The blob's header and blocks.
        blob: SmallBlob,
        /// The drives that will store the blob.
        placement: Placement,
        /// The permit for the blocks' memory, to be held until the blob is stored.
        held: Option<BudgetPermit>,
    },
    /// Durable and published.
    Stored(Durable),
}

impl Finished {
    /// The blob's id, partition, profile and size.
    pub fn blob_ref(&self) -> BlobRef {
        match self {
            Finished::Small { blob, .. } => blob.blob_ref(),
            Finished::Stored(durable) => durable.blob(),
        }
    }

    /// The drives that get the shards, in order, with [`crate::placement::DriveId::NONE`] for a missing shard.
    pub fn drives(&self) -> DriveIds {
        match self {
            Finished::Small { placement, .. } => placement.drive_ids(self.blob_ref().profile),
            Finished::Stored(durable) => durable.drives().into(),
        }
    }

    /// Returns a [`Claim`] on the blob; `None` if it has no bytes to store.
    pub fn claim(&self) -> Option<Claim> {
        match self {
            Finished::Small { blob, .. } if blob.framed.is_empty() => None,
            Finished::Small {
                blob, placement, ..
            } => Some(Claim::new(placement, blob.blob_ref())),
            Finished::Stored(durable) => Some(durable.claim()),
        }
    }

    /// Stores the blob with [`Placement::store`], unless it is stored already.
    pub async fn store(self) -> Result<Durable> {
        match self {
            Finished::Small {
                blob,
                placement,
                held: _held,
            } => placement.store(blob).await,
            Finished::Stored(durable) => Ok(durable),
        }
    }
}

/// Returns the identity of payload block `block` in the shard that stores it.
fn block_id(data_id: DataId, profile: Profile, block: u64) -> BlockId {
    let Position { shard, stripe } = Position::of_block(profile, block);
    BlockId {
        data_id,
        shard,
        block: stripe as u32,
    }
}

/// Returns the size of the next buffer in blocks: large while memory is plentiful, otherwise small, so that many slow
/// clients can share the rest.
pub(crate) fn piece_blocks(budget: &Budget) -> usize {
    if budget.is_plentiful() {
        PIECE_BLOCKS
    } else if budget.free() >= budget.memory().bodies / 4 {
        SLICE_BLOCKS
    } else {
        1
    }
}

/// Returns the size of the first buffer, in blocks. A long blob starts with a few blocks, because its client may be
/// slow. It starts with only one if memory use suggests that there are many slow clients.
pub(crate) fn first_window(size: u64, budget: &Budget) -> usize {
    if size <= (PIECE_BLOCKS * BLOCK_PAYLOAD_BYTES) as u64 {
        PIECE_BLOCKS
    } else if budget.free() >= budget.ample_bytes() {
        SLICE_BLOCKS
    } else {
        1
    }
}

impl BlobWriter {
    /// Creates a writer for the blob `data_id`, whose buffers are charged to `holder`. `size` is the exact payload
    /// size, if known in advance; `plan` lists the digests to compute.
    ///
    /// # Errors
    /// Returns [`Error::TooLarge`] if `size` exceeds what a node can store, and [`Error::Busy`] if no disk space is
    /// left to reserve. Both are checked here, before any bytes are received and hashed.
    pub fn new(
        store: &ShardStore,
        placement: Placement,
        holder: &Rc<BudgetHolder>,
        partition: Partition,
        data_id: DataId,
        size: Option<u64>,
        plan: Plan,
    ) -> Result<Box<BlobWriter>> {
        let max = MAX_EXTENTS as u64 * EXTENT_BYTES;
        if let Some(size) = size.map(framed_len).filter(|size| *size > max) {
            return Err(Error::TooLarge { size, max });
        }
        if let Some(size) = size.filter(|size| *size > SMALL_BLOB_BYTES as u64) {
            holder.check_space(framed_len(size).min(holder.extent_bytes(0)) as usize)?;
        }

        let profile = placement.profile();
        let blob = BlobHeader {
            data_id,
            k: profile.k,
            m: profile.m,
            codec: if profile.k > 1 { REED_SOLOMON } else { 0 },
            partition,
            created_ms: io::unix_ms(),
            ..BlobHeader::default()
        };
        let shards = (0..).zip(placement.drives()).map(|(shard, drive)| {
            let payload = size.map(|size| StripeLayout { profile, size }.shard_payload(shard));
            ShardWriter::new(drive, partition, shard, payload.map(framed_len))
        });
        let hash = (plan != Plan::default()).then(|| store.hashes().open(plan));

        Ok(Box::new(BlobWriter {
            store: store.clone(),
            holder: holder.clone(),
            blob,
            size,
            began: io::now(),
            received: 0,
            closed_blocks: 0,
            filling: None,
            window: first_window(size.unwrap_or(u64::MAX), store.budget()),
            shards: shards.collect(),
            in_flight: placement.track_in_flight(data_id),
            placement,
            hash,
            encryptor: None,
            tag: None,
            chunk_ends: 0,
            failed_shards: 0,
            handing_off: false,
        }))
    }

    /// Payload bytes received.
    pub fn received(&self) -> u64 {
        self.received
    }

    /// Returns the area for the next 1 to 65,504 payload bytes; empty once the declared size is reached. Waits for a
    /// buffer if one is needed. The initial contents of the area are arbitrary.
    ///
    /// # Errors
    /// Returns the error of an earlier write that failed, or [`Error::Busy`] if no memory is available.
    pub async fn space(&mut self) -> Result<&mut [u8]> {
        self.check_intact()?;
        let bytes_left = self.size.map_or(u64::MAX, |size| size - self.received);
        if bytes_left == 0 {
            return Ok(&mut []);
        }

        if !self.has_buffer() {
            self.open_buffer(bytes_left).await?;
        }
        let filling = self.filling.as_mut().expect("the buffer was opened above");
        let room = (BLOCK_PAYLOAD_BYTES - filling.fill)
            .min(usize::try_from(bytes_left).unwrap_or(usize::MAX));
        let from = filling.start + filling.fill;
        Ok(&mut filling.buf[from..from + room])
    }

    fn check_intact(&self) -> Result<()> {
        if self.handing_off {
            return Err(Error::Invalid(
                "cannot continue a blob after a failed or cancelled write",
            ));
        }
        Ok(())
    }

    /// Whether [`BlobWriter::space`] needs no new memory.
    pub fn has_buffer(&self) -> bool {
        self.filling.as_ref().is_some_and(|filling| !filling.parked)
    }

    /// Whether the blob is small or may turn out to be, so that all bytes received must stay in one
    /// buffer.
    fn may_be_small(&self) -> bool {
        self.size.unwrap_or(self.received) <= SMALL_BLOB_BYTES as u64
    }

    /// Waits until each shard writer can accept another write.
    async fn make_room(&mut self) -> Result<()> {
        for index in 0..self.shards.len() {
            if self.has_failed(index) {
                continue;
            }
            let progress = self.progress();
            let step = self.shards[index].make_room();
            let result = self
                .placement
                .wait_for_shard(progress, index, pin!(step))
                .await;
            result.or_else(|error| self.skip_shard(index, error))?;
        }
        Ok(())
    }

    fn progress(&self) -> UploadProgress {
        UploadProgress {
            began: self.began,
            size: self.size.unwrap_or(self.received),
            failed_shards: self.failed_shards,
        }
    }

    /// Allocates a buffer for at most `bytes_left` bytes plus the parked bytes.
    async fn open_buffer(&mut self, bytes_left: u64) -> Result<()> {
        if self.closed_blocks > 0 {
            Box::pin(self.make_room()).await?;
        }

        let (start, fill) = self
            .filling
            .as_ref()
            .map_or((0, 0), |parked| (parked.start, parked.fill));
        let blocks = match self.size {
            // A blob of unknown size may turn out to be small, and a small blob must fit into the first buffer.
            None if self.closed_blocks as usize * BLOCK_BYTES == start => SLICE_BLOCKS,
            _ => self.next_blocks(),
        };

        // Buffers hold whole stripes.
        let k = usize::from(self.blob.k);
        let parked_blocks = start / BLOCK_BYTES;
        let stripes = (blocks / k)
            .max(parked_blocks / k + 1)
            .min(self.shards[0].room());
        let limit = stripes * k * BLOCK_BYTES;
        let framed_left = match self.size {
            Some(_) => start + framed_len(fill as u64 + bytes_left) as usize,
            None => limit,
        };

        let is_small = self.size.is_some() && self.may_be_small();
        let (class, limit, width) = if is_small {
            // A small blob stays in one buffer.
            (BudgetClass::Small, usize::MAX, 1)
        } else {
            (BudgetClass::Large, limit, k)
        };

        // Round the size, because the buffer pool is effective only with few different sizes.
        let capacity = limit.min(framed_left);
        let shard_bytes = match width {
            1 => capacity.max(ALIGNMENT).next_power_of_two(),
            _ => capacity.div_ceil(width * BLOCK_BYTES) * BLOCK_BYTES,
        };

        // Also reserve memory for the parity blocks.
        let held_bytes = width * shard_bytes * self.shards.len() / k;
        let held = self.holder.acquire(class, held_bytes).await?;

        // Move the parked bytes into the new buffer. Spilled bytes are read back when their block is closed.
        let mut buf = StripedBuf::new(width, shard_bytes);
        let mut spilled = None;
        if let Some(parked) = self.filling.take() {
            let spilled_bytes = parked.spilled.as_ref().map_or(0, |spilled| spilled.bytes);
            buf.copy_from(spilled_bytes, &parked.buf, 0..start + fill - spilled_bytes);
            spilled = parked.spilled;
        }

        self.filling = Some(Filling {
            buf,
            held,
            parked: false,
            start,
            fill,
            spilled,
            unhashed: Ranges::new(),
            limit,
        });
        Ok(())
    }

    /// Returns the length for a new extent. All shards use the same length, so that the blocks of a stripe lie in
    /// extents with the same index.
    fn extent_bytes(&self) -> u64 {
        self.holder
            .extent_bytes(self.received / u64::from(self.blob.k))
    }

    /// Reports that the first `count` bytes of [`BlobWriter::space`] now hold payload.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if `count` exceeds the space, or the error of an earlier write that failed, such as
    /// [`Error::Full`]. The writer is unusable after an error.
    pub async fn advance(&mut self, count: usize) -> Result<()> {
        self.check_intact()?;
        if count == 0 {
            return Ok(());
        }

        let bytes_left = self.size.map_or(u64::MAX, |size| size - self.received);
        let Some(filling) = &mut self.filling else {
            return Err(Error::Invalid(
                "cannot advance a blob writer that has no buffer",
            ));
        };
        if count > BLOCK_PAYLOAD_BYTES - filling.fill || count as u64 > bytes_left {
            return Err(Error::Invalid("the blob exceeds its declared size"));
        }

        let offset = filling.start + filling.fill;
        match filling.unhashed.last_mut() {
            Some(range) if range.end == offset => range.end += count,
            _ => filling.unhashed.push(offset..offset + count),
        }
        filling.fill += count;
        self.received += count as u64;

        if filling.fill == BLOCK_PAYLOAD_BYTES {
            self.close_block().await?;
        }
        Ok(())
    }

    /// Closes the current block, hashes the unhashed blocks if a batch is ready, and flushes the buffer if it is full.
    async fn close_block(&mut self) -> Result<()> {
        self.unspill().await?;
        let id = block_id(self.blob.data_id, self.profile(), self.closed_blocks);
        let Some(filling) = &mut self.filling else {
            return Ok(());
        };

        // An encrypted block gets its trailer later, after it is hashed.
        filling.start += if self.encryptor.is_some() {
            block_len(filling.fill)
        } else {
            let area = &mut filling.buf[filling.start..filling.start + block_len(filling.fill)];
            close_block(area, filling.fill, self.tag.take(), id)
        };
        filling.fill = 0;
        self.closed_blocks += 1;

        let is_full = filling.start >= filling.limit;
        // Decide whether to hash now. Waiting gives the hashing service larger batches. The last blocks normally wait
        // until the blob is finished, and the others until a slice has accumulated or the buffer is full.
        let bytes_left = self.size.map(|size| size - self.received);
        let should_hash = match bytes_left {
            Some(0) if self.received <= SMALL_BLOB_BYTES as u64 => false,
            // With a single request in flight, waiting would not make the hash batch any larger.
            _ if io::requests_in_flight() < 2 => true,
            Some(0) => false,
            Some(bytes_left) if bytes_left <= BLOCK_PAYLOAD_BYTES as u64 && !is_full => false,
            _ => is_full || filling.unhashed.len() >= SLICE_BLOCKS,
        };
        if should_hash {
            if !self.may_be_small() {
                // Cancelling this wait could leave a full buffer unflushed, so the writer must not continue after that.
                self.handing_off = true;
                io::bulk_turn().await;
                self.handing_off = false;
            }
            self.hash().await;
        }

        if is_full && bytes_left != Some(0) {
            self.window = (self.window * SLICE_BLOCKS).min(PIECE_BLOCKS);
            self.handing_off = true;
            // Boxed because only large blobs get here, and its state would otherwise enlarge every request's future.
            Box::pin(self.flush()).await?;
            self.handing_off = false;
        }
        Ok(())
    }

    /// Records that a signed chunk ends at the last byte received.
    pub async fn end_chunk(&mut self) {
        let Some(hash) = &mut self.hash else { return };
        let unhashed = self
            .filling
            .as_ref()
            .map_or(0, |filling| filling.unhashed.iter().map(Range::len).sum());
        hash.end_chunk(unhashed);

        self.chunk_ends += 1;
        if self.chunk_ends >= MAX_CHUNK_ENDS {
            self.hash().await;
        }
    }

    /// Returns the SHA-256 of the next signed chunk that has ended, or `None` if it is not known yet. Each digest is
    /// returned once.
    pub fn next_chunk(&mut self) -> Option<[u8; 32]> {
        self.hash.as_mut()?.next_chunk()
    }

    /// Hashes the bytes received so far.
    async fn hash(&mut self) {
        let Some(hash) = &mut self.hash else { return };
        let Some(mut filling) = self.filling.take() else {
            return;
        };

        self.handing_off = true;
        filling.buf = hash
            .update(filling.buf, take(&mut filling.unhashed), Urgency::Prompt)
            .await;
        self.handing_off = false;
        self.chunk_ends = 0;
        self.filling = Some(filling);
    }

    async fn flush(&mut self) -> Result<()> {
        let Some(filling) = self.filling.take() else {
            return Ok(());
        };
        if filling.start == 0 {
            return Ok(());
        }

        let Filling {
            mut buf,
            mut held,
            start,
            mut unhashed,
            ..
        } = filling;

        if self.encryptor.is_some() {
            debug_assert!(
                unhashed.is_empty() || self.hash.is_none(),
                "blocks are hashed before they are encrypted"
            );
            self.finalise_blocks(&mut buf, start, self.profile()).await;
        }
        if self.hash.is_none() {
            unhashed.clear();
        }

        // A single shard needs no parity, and takes the buffer as it is.
        let extent_bytes = self.extent_bytes();
        if let [shard] = &mut self.shards[..] {
            let blocks = Blocks {
                buf: buf.into_contiguous(start),
                held: Some(held),
                unhashed,
            };
            let appended = shard
                .append(&self.holder, extent_bytes, blocks, start)
                .await;
            return appended.inspect_err(|error| self.note_failed_shard(0, error));
        }

        let layout = StripeLayout {
            profile: self.profile(),
            size: self.received,
        };
        let first_stripe =
            (self.closed_blocks - start.div_ceil(BLOCK_BYTES) as u64) / u64::from(self.blob.k);
        let pieces = encode_stripes(layout, self.blob.data_id, first_stripe, buf, start)?;

        let bytes_per_shard = held.bytes() / pieces.len();
        for (index, buf) in pieces.into_iter().enumerate() {
            let len = buf.len();
            if len == 0 || self.has_failed(index) {
                continue;
            }
            let blocks = Blocks {
                buf,
                held: Some(held.split(bytes_per_shard)),
                unhashed: Ranges::new(),
            };

            let progress = self.progress();
            let step = self.shards[index].append(&self.holder, extent_bytes, blocks, len);
            let appended = self
                .placement
                .wait_for_shard(progress, index, pin!(step))
                .await;
            if let Err(error) = appended {
                self.skip_shard(index, error)?;
            }
        }
        Ok(())
    }

    fn has_failed(&self, shard: usize) -> bool {
        self.failed_shards & (1 << shard) != 0
    }

    /// Continues without a shard that cannot be written. Fails if too few shards remain for the write quorum.
    fn skip_shard(&mut self, shard: usize, error: Error) -> Result<()> {
        self.note_failed_shard(shard, &error);
        let failed_shards = self.failed_shards | (1 << shard);
        if self.shards.len() - (failed_shards.count_ones() as usize) < write_quorum(self.profile())
        {
            return Err(failure_of_shard(error, self.shards.len()));
        }

        crate::reach!("shard-left-out");
        self.failed_shards = failed_shards;
        Ok(())
    }

    /// Logs the failure of a shard, and makes the next writes avoid its drive.
    fn note_failed_shard(&self, shard: usize, error: &Error) {
        log_failed_shard(error);
        self.placement
            .note_failure(self.placement.drives()[shard].id(), error);
    }

    fn profile(&self) -> Profile {
        self.placement.profile()
    }

    /// Closes the last block, if it is incomplete.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if fewer bytes were received than declared.
    async fn end(&mut self) -> Result<()> {
        self.check_intact()?;
        if self.size.is_some_and(|size| size != self.received) {
            return Err(Error::Invalid("the blob is shorter than its declared size"));
        }

        if self
            .filling
            .as_ref()
            .is_none_or(|filling| filling.fill == 0)
        {
            return Ok(());
        }

        if !self.has_buffer() && !self.may_be_small() {
            // The parked remainder of a spilled block has no room for the trailer.
            self.open_buffer(0).await?;
        }
        self.close_block().await
    }

    /// Completes the blob and returns its digests. A small blob is returned without being stored, and a large blob is
    /// synced and published. If the caller stops waiting in the meantime, the blob is deleted again.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if fewer bytes were received than declared. Returns [`Error::Full`], [`Error::Io`] or
    /// [`Error::Busy`] if too few shards became durable.
    pub async fn finish(mut self: Box<Self>) -> Result<(Finished, Digests)> {
        self.end().await?;
        self.blob.payload_bytes = self.received;
        if self.received <= SMALL_BLOB_BYTES as u64 {
            return self.finish_small().await;
        }

        let (sender, finished) = oneshot();
        io::spawn(async move {
            // If too few shards can be stored, dropping `durable` deletes the others.
            let guard = self.in_flight.take();
            let mut durable = Durable::new(self.placement.clone(), self.blob_ref(), guard);
            match self.store().await {
                Ok((missing, digests)) => {
                    durable.set_missing(missing);
                    sender.send(Ok((durable, digests)));
                }
                Err(error) => {
                    drop(durable);
                    sender.send(Err(error));
                }
            }
        });

        // No timeout is needed here, because each wait for a drive has its own deadline.
        let (durable, digests) = finished.await.unwrap_or(Err(Error::Closed))?;
        Ok((Finished::Stored(durable), digests))
    }

    /// Hashes and frames a small blob, whose bytes are all in one buffer.
    async fn finish_small(mut self: Box<Self>) -> Result<(Finished, Digests)> {
        self.hash().await;
        let digests = self.hash.take().map(BodyHash::finish).unwrap_or_default();

        let (framed, held) = match self.filling.take() {
            Some(Filling {
                mut buf,
                mut held,
                start,
                ..
            }) => {
                if self.blob.k > 1 || self.encryptor.is_some() {
                    // The trailers are missing or identify the data shards of the erasure code. Rewrite them, because
                    // every shard of a small blob holds all of its blocks.
                    self.finalise_blocks(&mut buf, start, self.profile().for_small())
                        .await;
                }

                let mut buf = buf.into_contiguous(start);
                // Shrink a buffer that was allocated for a blob of unknown length.
                if 2 * start.next_multiple_of(ALIGNMENT) < buf.capacity() {
                    buf = buf.clone();
                }
                held.shrink(buf.capacity());
                (buf, Some(held))
            }
            None => (Buf::empty(), None),
        };

        let placement = self
            .placement
            .for_small(self.blob.partition, self.received)?;
        let profile = placement.profile().for_small();
        let header = BlobHeader {
            k: profile.k,
            m: profile.m,
            codec: 0,
            last: true,
            blocks: self.closed_blocks as u32,
            ..self.blob
        };
        let blob = SmallBlob { header, framed };

        Ok((
            Finished::Small {
                blob,
                placement,
                held,
            },
            digests,
        ))
    }

    fn blob_ref(&self) -> BlobRef {
        let BlobHeader {
            data_id,
            partition,
            codec,
            ..
        } = self.blob;
        BlobRef {
            data_id,
            partition,
            profile: self.profile(),
            codec,
            size: self.received,
        }
    }

    /// Flushes and publishes the shards. Returns the missing shards (bit i is shard i) and the digests.
    async fn store(mut self: Box<Self>) -> Result<(u64, Digests)> {
        if self.has_small_shards() {
            return self.store_small_shards().await;
        }

        // Hash the last blocks now, unless they can be hashed during the sync. That requires plaintext blocks and a
        // single local shard, because only the writer of such a shard hands its buffer back.
        if !matches!(self.shards[..], [ShardWriter::Local(_)]) || self.encryptor.is_some() {
            self.hash().await;
        }
        self.flush().await?;

        let blob_ref = self.blob_ref();
        let mut shards = take(&mut self.shards);
        let unhashed = match &mut shards[..] {
            [only] => only
                .flush()
                .await
                .inspect_err(|error| self.note_failed_shard(0, error))?,
            _ => None,
        };

        // Hash the last blocks while the shards are synced.
        let hash = self.hash.take();
        let flush_handle = hash.as_ref().map(BodyHash::flush_handle);
        let hashed = async {
            let Some(mut hash) = hash else {
                return Digests::default();
            };
            if let Some(Blocks {
                buf,
                unhashed,
                held,
            }) = unhashed
            {
                drop(hash.update(buf.into(), unhashed, Urgency::Deferred).await);
                drop(held);
            }
            hash.finish()
        };

        let published = async {
            // Finish the shards concurrently, because each needs a sync.
            let blob = self.blob;
            let writes = shards.into_iter().enumerate().map(|(index, mut shard)| {
                let has_failed = self.has_failed(index);
                async move {
                    if has_failed {
                        // The real error has been logged already. This one is neither logged nor held against the
                        // drive.
                        return Err(Error::Unreachable);
                    }
                    shard.flush().await?;
                    shard.finish(blob).await
                }
            });
            let durable =
                wait_until_durable(&self.placement, blob_ref, ShardWrites::new(writes)).await;

            // The sync has finished, so hash the last blocks now instead of waiting to batch them with other streams.
            if let Some(flush_handle) = flush_handle {
                flush_handle.flush();
            }
            durable
        };

        let (published, digests) = zip(published, hashed).await;
        published.map(|missing| (missing, digests))
    }
}

#[cfg(test)]
mod tests;
