//! Reads a blob that is stored as several shards.
//!
//! The reader normally reads the data shards. It reconstructs blocks from any k shards if a data shard is missing,
//! corrupt, slow, or on a faulty disk. A shard that is known to be damaged, or whose drive is down, faulty or slow, is
//! *avoided*: it is read only as a last resort.
//!
//! A data shard on another node is *bypassed* if this node has a parity shard to use instead, because reconstructing a
//! block costs less than sending it through TLS.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use smallvec::SmallVec;

use super::end_of_piece;
use super::hedge::{Event, Reads, Run};
use super::piece::{Piece, ShardSet, Slot};
use crate::budget::BudgetPermit;
use crate::buf::Buf;
use crate::erasure::{Position, restore_block};
use crate::error::{Corrupt, Error, Result};
use crate::frame::{BlockId, Content, block_count, block_len, verify_block};
use crate::io;
use crate::limits::BLOCK_BYTES;
use crate::shard::{BlobRef, Hold, Holder, ShardReader, ShardStore};

/// How long [`ShardedReader::hold`] waits for the pin of one shard before it tries another shard.
const PIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The runs of blocks that were read, each with its shard index.
type Runs = SmallVec<(u8, Run), 4>;

/// Whether a read must pin the shards, so that they stay readable if the blob is deleted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pinning {
    Needed,
    /// The read covers the rest of the range.
    NotNeeded,
}

/// The state of each shard while one piece is read.
#[derive(Default)]
struct Progress {
    /// Data shards that hold blocks of the piece and have not delivered them yet.
    awaited: ShardSet,
    /// Shards that were asked for all stripes of the piece, as reconstruction requires.
    requested: ShardSet,
    /// Shards that have delivered all stripes of the piece, or have no blocks in them.
    complete: ShardSet,
    /// Shards that are late, or were avoided or bypassed from the start.
    slow: ShardSet,
    failed: ShardSet,
    /// Failed shards that are not stored or are corrupt.
    missing: ShardSet,
    /// Failed shards whose node is unreachable or busy.
    unavailable: ShardSet,
}

impl Progress {
    /// Whether another shard must be read: an awaited data shard is slow or has failed, and fewer than `k` shards are
    /// expected to deliver the blocks for its reconstruction.
    fn needs_hedge(&self, k: u32) -> bool {
        let slow_or_failed = self.slow.union(self.failed);
        let expected = self.complete.union(self.requested.without(slow_or_failed));
        self.awaited.overlaps(slow_or_failed) && expected.len() < k
    }

    /// Chooses one of `shards` for a hedged read. It prefers shards that are not slow, and among those, `local` shards.
    fn next_hedge(&self, shards: Range<u8>, local: ShardSet) -> Option<u8> {
        let used = self.requested.union(self.complete).union(self.failed);
        shards
            .filter(|shard| !used.contains(*shard))
            .min_by_key(|shard| (self.slow.contains(*shard), !local.contains(*shard)))
    }
}

/// Reads the shards of one blob.
pub(super) struct ShardedReader {
    blob: BlobRef,
    shards: Box<[Rc<ShardReader>]>,
    /// The shards on this node.
    local: ShardSet,
    /// Whether k shards are pinned. They stay pinned until this reader is dropped.
    is_pinned: Cell<bool>,
}

impl ShardedReader {
    pub(super) fn new(holders: &[Holder], blob: BlobRef) -> ShardedReader {
        let shards = (0..=u8::MAX)
            .zip(holders)
            .map(|(index, holder)| Rc::new(ShardReader::new(holder, blob, index, Hold::All, None)))
            .collect();

        let mut local = ShardSet::default();
        for (index, holder) in (0..ShardSet::CAPACITY).zip(holders) {
            if holder.drive.is_local() {
                local.insert(index);
            }
        }

        ShardedReader {
            blob,
            shards,
            local,
            is_pinned: Cell::new(false),
        }
    }

    /// Returns the largest bandwidth-delay product among the data shards' links, in bytes.
    pub(super) fn bandwidth_delay(&self) -> usize {
        self.data_shards()
            .map(|shard| shard.bandwidth_delay())
            .max()
            .unwrap_or(0)
    }

    /// Returns the memory needed to read `blocks`. Reconstruction doubles it, because it needs both the other shards'
    /// blocks and room for its result.
    pub(super) fn buffer_bytes(&self, blocks: &Range<u64>) -> usize {
        let is_degraded = self.data_shards().any(|shard| shard.is_avoided());
        let bytes = (blocks.end - blocks.start) as usize * BLOCK_BYTES;
        if is_degraded || !self.bypassed(blocks).is_empty() {
            2 * bytes
        } else {
            bytes
        }
    }

    /// Returns the data shards on other nodes whose part of `blocks` is reconstructed from a parity shard on this node.
    /// Reconstruction needs whole stripes, so no shard is bypassed if `blocks` includes a partial stripe: that would
    /// only add reads.
    fn bypassed(&self, blocks: &Range<u64>) -> ShardSet {
        let k = self.blob.profile.k;
        let mut bypassed = ShardSet::default();

        // Keep the parity shards for reconstructing an avoided data shard.
        if self.data_shards().any(|shard| shard.is_avoided()) {
            return bypassed;
        }

        let is_at_end = blocks.end == block_count(self.blob.size);
        let has_whole_stripes = blocks.start.is_multiple_of(k.into())
            && (is_at_end || blocks.end.is_multiple_of(k.into()));
        if !has_whole_stripes {
            return bypassed;
        }

        // Each usable local parity shard replaces one remote data shard.
        let local_parity = self
            .indexes()
            .skip(k.into())
            .filter(|index| self.local.contains(*index) && !self.shard(*index).is_avoided());
        let remote_data = (0..k).filter(|index| !self.local.contains(*index));
        for (_, index) in local_parity.zip(remote_data) {
            if self.stripes(index, blocks).is_empty() {
                break;
            }
            bypassed.insert(index);
        }
        bypassed
    }

    /// Tries to pin k shards, unless they are pinned already. Returns whether k shards are pinned now.
    pub(super) async fn hold(&self) -> bool {
        if self.is_pinned.get() {
            return true;
        }

        let mut pinned_shards = 0;
        let mut order: SmallVec<u8, 8> = self.indexes().collect();
        order.sort_by_key(|index| {
            (
                self.shard(*index).is_avoided(),
                !self.local.contains(*index),
            )
        });
        for index in order {
            let shard = self.shard(index);
            let is_empty = self.blob.layout().shard_payload(index) == 0;
            if is_empty || matches!(io::timeout(PIN_TIMEOUT, shard.hold()).await, Ok(Ok(()))) {
                pinned_shards += 1;
            }
            if pinned_shards == self.blob.profile.k {
                self.is_pinned.set(true);
                break;
            }
        }
        self.is_pinned.get()
    }

    fn data_shards(&self) -> impl Iterator<Item = &Rc<ShardReader>> {
        self.shards.iter().take(self.blob.profile.k.into())
    }

    fn indexes(&self) -> Range<u8> {
        0..self.shards.len() as u8
    }

    fn shard(&self, index: u8) -> &Rc<ShardReader> {
        &self.shards[usize::from(index)]
    }

    /// Returns the prefix of `blocks` to read as one piece. It has about `window` blocks, lies within one extent of
    /// each shard, and consists of whole stripes where possible.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the blob's profile is invalid or does not match its number of shards.
    pub(super) fn piece(&self, blocks: Range<u64>, window: usize) -> Result<Range<u64>> {
        if !self.blob.profile.is_valid() || self.blob.profile.shards() != self.shards.len() {
            return Err(Error::Invalid(
                "the blob's profile does not match its list of drives",
            ));
        }

        let k = u64::from(self.blob.profile.k);
        // The first piece spans a whole stripe, so that reading it pins k shards.
        let min_blocks = if self.is_pinned.get() { 1 } else { k };
        let end = blocks.start + (window as u64).max(min_blocks);

        // End the piece at a stripe boundary, unless it reaches the end of the range or would be shorter than a stripe.
        // In any case, stop where a new extent may begin.
        let aligned = end - end % k;
        let end = if end < blocks.end && aligned >= blocks.start + k {
            aligned
        } else {
            end
        };
        Ok(blocks.start..blocks.end.min(end).min(end_of_piece(blocks.start / k) * k))
    }

    /// Reads framed blocks. A block that could be neither read nor reconstructed is filled with zeros, so that it fails
    /// verification. The caller then retries that block with [`ShardedReader::restore`].
    ///
    /// # Errors
    /// Returns [`Error::Unreachable`], [`Error::Busy`] or [`Error::DiskStalled`] if too few shards respond.
    pub(super) async fn read(
        &self,
        store: &ShardStore,
        blocks: Range<u64>,
        pinning: Pinning,
        mut held: BudgetPermit,
    ) -> Result<Piece> {
        let needs_pins = pinning == Pinning::Needed;
        for shard in &self.shards {
            shard.pin_on_read(needs_pins);
        }
        let (runs, missing) = self.fetch(store, &blocks).await?;
        if needs_pins && blocks.end - blocks.start >= self.blob.profile.k.into() {
            self.is_pinned.set(true);
        }

        // Blocks that no data shard delivered are reconstructed into one additional buffer.
        let positions = blocks
            .clone()
            .map(|block| Position::of_block(self.blob.profile, block));
        let absent_blocks = positions
            .clone()
            .filter(|position| self.find(&runs, *position).is_none())
            .count();
        let mut restored = if absent_blocks == 0 {
            Buf::empty()
        } else {
            Buf::with_capacity(absent_blocks * BLOCK_BYTES)
        };

        let mut slots: SmallVec<Slot, 1> =
            SmallVec::with_capacity((blocks.end - blocks.start) as usize);
        for position in positions {
            if let Some(slot) = self.slot(&runs, position) {
                slots.push(slot);
                continue;
            }

            let start = restored.len();
            restored.set_len(start + BLOCK_BYTES);
            slots.push(Slot {
                buf: runs.len(),
                start,
            });
            if self
                .reconstruct(&runs, position, &mut restored[start..])
                .is_ok()
            {
                crate::reach!("row-restored");
            } else {
                // Zero the area, because a recycled buffer may still hold a valid copy of this block.
                restored[start..].fill(0);
            }
            io::yield_if_needed().await;
        }

        let mut delivered = ShardSet::default();
        let mut bufs = SmallVec::with_capacity(runs.len() + 1);
        for (buf_index, (index, run)) in runs.into_iter().enumerate() {
            delivered.insert(index);
            // A buffer that was only needed for reconstruction is freed now.
            let is_used = slots.iter().any(|slot| slot.buf == buf_index);
            bufs.push(if is_used { run.buf } else { Buf::empty() });
        }
        bufs.push(restored);
        held.shrink(held.bytes().min(bufs.iter().map(Buf::capacity).sum()));

        Ok(Piece {
            blocks,
            bufs,
            cached: SmallVec::new(),
            slots,
            held,
            delivered,
            missing,
        })
    }

    /// Reads until either the data shards have delivered `blocks`, or any k shards have delivered all the stripes that
    /// `blocks` touch. Returns the runs that were read, and the shards that are missing or corrupt.
    async fn fetch(&self, store: &ShardStore, blocks: &Range<u64>) -> Result<(Runs, ShardSet)> {
        let k = u32::from(self.blob.profile.k);
        let mut reads = Reads::default();
        let mut runs = Runs::new();
        let mut progress = self.start_reads(blocks, &mut reads);

        while !progress.awaited.is_empty() && progress.complete.len() < k {
            while progress.needs_hedge(k)
                && let Some(index) = progress.next_hedge(self.indexes(), self.local)
            {
                progress.requested.insert(index);
                reads.start(
                    index,
                    self.shard(index).clone(),
                    self.stripes(index, blocks),
                );
            }

            let Some((index, event)) = reads.next().await else {
                break;
            };
            match event {
                Event::Late => progress.slow.insert(index),
                Event::Done(Ok(run)) => {
                    progress.awaited.remove(index);
                    if run.stripes == self.stripes(index, blocks) {
                        progress.complete.insert(index);
                    }
                    runs.push((index, run));
                }
                Event::Done(Err(error)) => {
                    progress.failed.insert(index);
                    if matches!(error, Error::NotFound | Error::Corrupt(_)) {
                        progress.missing.insert(index);
                    }
                    store.note_failed_read(self.shard(index), &error);

                    // Fail early if reconstruction is needed but more than m shards are unavailable.
                    if matches!(
                        error,
                        Error::Unreachable | Error::Busy(_) | Error::DiskStalled
                    ) {
                        progress.unavailable.insert(index);
                        let needs_parity = progress.awaited.overlaps(progress.unavailable);
                        if needs_parity && progress.unavailable.len() > self.blob.profile.m.into() {
                            return Err(error);
                        }
                    }
                }
            }
        }

        Ok((runs, progress.missing))
    }

    /// Starts reading `blocks` from the data shards that hold them, unless a shard is avoided or bypassed.
    fn start_reads(&self, blocks: &Range<u64>, reads: &mut Reads) -> Progress {
        let k = u64::from(self.blob.profile.k);
        let mut progress = Progress::default();
        let bypassed = self.bypassed(blocks);

        for index in self.indexes() {
            // The stripes in which this shard has one of `blocks`.
            let first = blocks.start.saturating_sub(index.into()).div_ceil(k);
            let end = blocks.end.saturating_sub(index.into()).div_ceil(k);
            let holds_blocks = u64::from(index) < k && first < end;
            if holds_blocks {
                progress.awaited.insert(index);
            }

            let stripes = self.stripes(index, blocks);
            if stripes.is_empty() {
                progress.complete.insert(index);
            } else if bypassed.contains(index) || self.shard(index).is_avoided() {
                progress.slow.insert(index);
            } else if holds_blocks {
                if stripes == (first..end) {
                    progress.requested.insert(index);
                }
                reads.start(index, self.shard(index).clone(), first..end);
            }
        }

        progress
    }

    /// Returns the stripes that `blocks` touch, up to the end of the shard with this index.
    fn stripes(&self, index: u8, blocks: &Range<u64>) -> Range<u64> {
        let k = u64::from(self.blob.profile.k);
        let shard_end = block_count(self.blob.layout().shard_payload(index));
        blocks.start / k..blocks.end.div_ceil(k).min(shard_end)
    }

    /// Returns the position of a block in `runs`: the index of the run that holds the whole block, and the block's
    /// offset in that run.
    fn slot(&self, runs: &Runs, position: Position) -> Option<Slot> {
        let buf = runs.iter().position(|(index, run)| {
            *index == position.shard && run.stripes.contains(&position.stripe)
        })?;
        let (_, run) = &runs[buf];
        let start = run.start + (position.stripe - run.stripes.start) as usize * BLOCK_BYTES;
        (start + block_len(self.blob.layout().payload(position)) <= run.buf.len())
            .then_some(Slot { buf, start })
    }

    /// The framed block at a position, if it was read.
    fn find<'a>(&self, runs: &'a Runs, position: Position) -> Option<&'a [u8]> {
        let Slot { buf, start } = self.slot(runs, position)?;
        let (_, run) = &runs[buf];
        Some(&run.buf[start..start + block_len(self.blob.layout().payload(position))])
    }

    /// The content of the block at a position, if it was read and is intact. A position past the blob's end is empty.
    fn verified<'a>(&self, runs: &'a Runs, position: Position) -> Option<Content<'a>> {
        let len = self.blob.layout().payload(position);
        if len == 0 {
            return Some(Content {
                payload: &[],
                tag: None,
            });
        }

        let block_id = BlockId {
            data_id: self.blob.data_id,
            shard: position.shard,
            block: position.stripe as u32,
        };
        verify_block(self.find(runs, position)?, block_id)
            .ok()
            .filter(|content| content.payload.len() == len)
    }

    /// Reconstructs a framed block into `area` from k other blocks of its stripe. Returns its length.
    fn reconstruct(&self, runs: &Runs, lost: Position, area: &mut [u8]) -> Result<usize> {
        let other_shards = self.indexes().filter(|shard| *shard != lost.shard);
        let intact = other_shards
            .filter_map(|shard| Some((shard, self.verified(runs, Position { shard, ..lost })?)));
        let source_blocks: SmallVec<_, 4> = intact.take(self.blob.profile.k.into()).collect();

        let len = restore_block(
            self.blob.layout(),
            self.blob.data_id,
            lost,
            &source_blocks,
            area,
        )?;
        crate::reach!("block-restored");
        Ok(len)
    }

    /// Reconstructs an invalid block of a piece from the first k intact blocks of its stripe that
    /// arrive. Returns the framed block.
    pub(super) async fn restore(
        &self,
        store: &ShardStore,
        piece: &Piece,
        block: u64,
    ) -> Result<Vec<u8>> {
        let lost = Position::of_block(self.blob.profile, block);
        let corrupt = Error::from(Corrupt::Block(lost.stripe as u32));
        if piece.delivered.contains(lost.shard) {
            store.note_failed_read(self.shard(lost.shard), &corrupt);
        }

        let has_responded = piece.delivered.union(piece.missing).contains(lost.shard);
        let mut reads = Reads::default();
        let mut runs = Runs::new();
        let mut last_error = Error::NotFound;
        // Read the stripe from all other shards. Also read the block's own shard if it has not responded, because it
        // may only have been late.
        for shard in self
            .indexes()
            .filter(|shard| *shard != lost.shard || !has_responded)
        {
            if self.blob.layout().payload(Position { shard, ..lost }) > 0 {
                reads.start(
                    shard,
                    self.shard(shard).clone(),
                    lost.stripe..lost.stripe + 1,
                );
            }
        }

        let mut restored = vec![0; BLOCK_BYTES];
        while let Some((index, event)) = reads.next().await {
            match event {
                Event::Late => {}
                Event::Done(Err(error)) => {
                    store.note_failed_read(self.shard(index), &error);
                    if error != Error::NotFound {
                        last_error = error;
                    }
                }
                Event::Done(Ok(run)) => {
                    runs.push((index, run));
                    let position = Position {
                        shard: index,
                        ..lost
                    };
                    if self.verified(&runs, position).is_none() {
                        store.note_failed_read(self.shard(index), &corrupt);
                    }

                    if let Some(framed) = self.verified(&runs, lost).and(self.find(&runs, lost)) {
                        return Ok(framed.to_vec());
                    }
                    match self.reconstruct(&runs, lost, &mut restored) {
                        Err(Error::NotFound) => {}
                        computed => {
                            restored.truncate(computed?);
                            return Ok(restored);
                        }
                    }
                }
            }
        }

        Err(last_error)
    }
}
