//! Reads a blob that is stored as several shards. It reads the data shards, and reconstructs blocks from any k shards
//! if a data shard is missing, corrupt, slow, or on a faulty disk.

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
use crate::erasure::{Layout, Position, restore_block};
use crate::error::{Corrupt, Error, Result};
use crate::frame::{BlockId, Content, block_count, block_len, verify_block};
use crate::io;
use crate::limits::BLOCK_BYTES;
use crate::shard::{BlobRef, ByteStore, Hold, Holder, ShardReader};

/// How long a release waits for the pin of one shard before it tries another shard.
const PIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Blocks that were read, each run with its shard index.
type Runs = SmallVec<[(u8, Run); 4]>;

/// Reads the shards of one blob.
pub(super) struct ShardedReader {
    blob: BlobRef,
    shards: Box<[Rc<ShardReader>]>,
    /// Whether k shards are pinned, which lasts until this is dropped.
    is_pinned: Cell<bool>,
}

impl ShardedReader {
    pub(super) fn new(holders: &[Holder], blob: BlobRef) -> ShardedReader {
        let reader =
            |(index, holder)| Rc::new(ShardReader::new(holder, blob, index, Hold::All, None));
        let shards = (0..=u8::MAX).zip(holders).map(reader).collect();
        ShardedReader {
            blob,
            shards,
            is_pinned: Cell::new(false),
        }
    }

    /// Returns the largest bandwidth-delay product among the data shards' links, bytes.
    pub(super) fn bandwidth_delay(&self) -> usize {
        self.data_shards()
            .map(|shard| shard.bandwidth_delay())
            .max()
            .unwrap_or(0)
    }

    /// Returns the memory needed to read `blocks`. Reconstruction needs the other shards' blocks besides its result.
    pub(super) fn buffer_bytes(&self, blocks: &Range<u64>) -> usize {
        let is_degraded = self.data_shards().any(|shard| shard.is_avoided());
        ((blocks.end - blocks.start) as usize * BLOCK_BYTES) << u8::from(is_degraded)
    }

    /// Pins the shards that can be reached, unless k are pinned already. Returns whether k are pinned now.
    pub(super) async fn hold(&self) -> bool {
        if self.is_pinned.get() {
            return true;
        }
        let mut pinned = 0;
        let mut order: SmallVec<[u8; 8]> = self.indexes().collect();
        order.sort_by_key(|index| self.shard(*index).is_avoided());
        for index in order {
            let shard = self.shard(index);
            let is_empty = self.layout().shard_payload(index) == 0;
            pinned += u8::from(
                is_empty || matches!(io::timeout(PIN_TIMEOUT, shard.hold()).await, Ok(Ok(()))),
            );
            if pinned == self.blob.profile.k {
                self.is_pinned.set(true);
                break;
            }
        }
        self.is_pinned.get()
    }

    fn data_shards(&self) -> impl Iterator<Item = &Rc<ShardReader>> {
        self.shards.iter().take(self.blob.profile.k.into())
    }

    fn layout(&self) -> Layout {
        Layout {
            profile: self.blob.profile,
            size: self.blob.size,
        }
    }

    fn indexes(&self) -> Range<u8> {
        0..self.shards.len() as u8
    }

    fn shard(&self, index: u8) -> &Rc<ShardReader> {
        &self.shards[usize::from(index)]
    }

    /// Returns the prefix of `blocks` to read as one piece: about `window` blocks, from one extent of each shard, and
    /// whole stripes where possible.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the blob's record contradicts itself.
    pub(super) fn piece(&self, blocks: Range<u64>, window: usize) -> Result<Range<u64>> {
        if !self.blob.profile.is_valid() || self.blob.profile.shards() != self.shards.len() {
            return Err(Error::Invalid(
                "the blob's profile does not match its list of drives",
            ));
        }
        let k = u64::from(self.blob.profile.k);
        let end = blocks.start + (window as u64).max(if self.is_pinned.get() { 1 } else { k });
        let aligned = end - end % k;
        let end = if end < blocks.end && aligned >= blocks.start + k {
            aligned
        } else {
            end
        };
        Ok(blocks.start..blocks.end.min(end).min(end_of_piece(blocks.start / k) * k))
    }

    /// Reads framed blocks. A block that could be neither read nor reconstructed is left invalid, for
    /// [`ShardedReader::restore`]. `is_all` says that the range has no other blocks, so that the shards need no pins.
    ///
    /// # Errors
    /// [`Error::Unreachable`] or [`Error::Busy`] if too few nodes answer.
    pub(super) async fn read(
        &self,
        bytes: &ByteStore,
        blocks: Range<u64>,
        is_all: bool,
        mut held: BudgetPermit,
    ) -> Result<Piece> {
        self.shards
            .iter()
            .for_each(|shard| shard.pin_on_read(!is_all));
        let (runs, missing) = self.fetch(bytes, &blocks).await?;
        if !is_all && blocks.end - blocks.start >= self.blob.profile.k.into() {
            self.is_pinned.set(true);
        }
        let position = |block| Position::of_block(self.blob.profile, block);
        let absent = blocks
            .clone()
            .filter(|block| self.find(&runs, position(*block)).is_none())
            .count();
        let mut restored = if absent == 0 {
            Buf::empty()
        } else {
            Buf::with_capacity(absent * BLOCK_BYTES)
        };
        let mut slots: SmallVec<[Slot; 1]> =
            SmallVec::with_capacity((blocks.end - blocks.start) as usize);
        for at in blocks.clone().map(position) {
            if let Some(slot) = self.slot(&runs, at) {
                slots.push(slot);
                continue;
            }
            let start = restored.len();
            restored.set_len(start + BLOCK_BYTES);
            slots.push(Slot {
                buf: runs.len(),
                start,
            });
            if self.reconstruct(&runs, at, &mut restored[start..]).is_ok() {
                crate::reach!("row-restored");
            } else {
                // A recycled buffer may still hold a valid copy of this block.
                restored[start..].fill(0);
            }
            io::yield_if_needed().await;
        }
        let delivered = runs.iter().fold(0, |set, (index, _)| set | 1 << index);
        let if_used = |(at, (_, run)): (usize, (u8, Run))| {
            if slots.iter().any(|slot| slot.buf == at) {
                run.buf
            } else {
                Buf::empty()
            }
        };
        let bufs: SmallVec<_> = runs
            .into_iter()
            .enumerate()
            .map(if_used)
            .chain([restored])
            .collect();
        held.shrink(held.bytes().min(bufs.iter().map(Buf::capacity).sum()));
        Ok(Piece {
            blocks,
            bufs,
            slots,
            held,
            delivered,
            missing,
        })
    }

    /// Reads until the data shards have delivered `blocks`, or any k shards all the stripes that `blocks` touch. Also
    /// returns the shards that are missing or corrupt.
    async fn fetch(&self, bytes: &ByteStore, blocks: &Range<u64>) -> Result<(Runs, ShardSet)> {
        let k = u64::from(self.blob.profile.k);
        let stripes = |index: u8| {
            blocks.start / k
                ..blocks
                    .end
                    .div_ceil(k)
                    .min(block_count(self.layout().shard_payload(index)))
        };
        let mut reads = Reads::default();
        let mut runs = Runs::new();
        // `requested` and `complete` count only reads of all the stripes.
        let [
            mut wanted,
            mut requested,
            mut complete,
            mut slow,
            mut failed,
            mut missing,
        ]: [ShardSet; 6] = [0; 6];
        for index in self.indexes() {
            let stripe_from = |block: u64| block.saturating_sub(index.into()).div_ceil(k);
            let own = stripe_from(blocks.start)..stripe_from(blocks.end);
            let is_wanted = u64::from(index) < k && !own.is_empty();
            let bit = 1 << index;
            wanted |= ShardSet::from(is_wanted) << index;
            if stripes(index).is_empty() {
                complete |= bit;
            } else if self.shard(index).is_avoided() {
                slow |= bit;
            } else if is_wanted {
                requested |= ShardSet::from(own == stripes(index)) << index;
                reads.start(index, self.shard(index).clone(), own);
            }
        }
        let is_enough = |set: ShardSet| u64::from(set.count_ones()) >= k;
        let mut unavailable = ShardSet::MIN;
        while wanted != 0 && !is_enough(complete) {
            while wanted & (slow | failed) != 0
                && !is_enough(complete | (requested & !slow & !failed))
            {
                let unused = self
                    .indexes()
                    .filter(|index| (requested | complete | failed) >> index & 1 == 0);
                let Some(index) = unused.min_by_key(|index| slow >> index & 1) else {
                    break;
                };
                requested |= 1 << index;
                reads.start(index, self.shard(index).clone(), stripes(index));
            }
            match reads.next().await {
                None => break,
                Some((index, Event::Late)) => slow |= 1 << index,
                Some((index, Event::Done(Ok(run)))) => {
                    wanted &= !(1 << index);
                    complete |= ShardSet::from(run.stripes == stripes(index)) << index;
                    runs.push((index, run));
                }
                Some((index, Event::Done(Err(error)))) => {
                    failed |= 1 << index;
                    missing |= ShardSet::from(matches!(error, Error::NotFound | Error::Corrupt(_)))
                        << index;
                    bytes.note_failed_read(self.shard(index), &error);
                    if matches!(error, Error::Unreachable | Error::Busy(_)) {
                        unavailable |= 1 << index;
                        if wanted & unavailable != 0
                            && unavailable.count_ones() > self.blob.profile.m.into()
                        {
                            return Err(error);
                        }
                    }
                }
            }
        }
        Ok((runs, missing))
    }

    /// The run that holds the whole block at a position, and the block's offset in it.
    fn slot(&self, runs: &Runs, at: Position) -> Option<Slot> {
        let buf = runs
            .iter()
            .position(|(index, run)| *index == at.shard && run.stripes.contains(&at.stripe))?;
        let run = &runs[buf].1;
        let start = run.start + (at.stripe - run.stripes.start) as usize * BLOCK_BYTES;
        (start + block_len(self.layout().payload(at)) <= run.buf.len())
            .then_some(Slot { buf, start })
    }

    /// The framed block at a position, if it was read.
    fn find<'a>(&self, runs: &'a Runs, at: Position) -> Option<&'a [u8]> {
        let Slot { buf, start } = self.slot(runs, at)?;
        Some(&runs[buf].1.buf[start..start + block_len(self.layout().payload(at))])
    }

    /// The content of the block at a position, if it was read and is intact. A position past the blob's end is empty.
    fn verified<'a>(&self, runs: &'a Runs, at: Position) -> Option<Content<'a>> {
        let len = self.layout().payload(at);
        if len == 0 {
            return Some(Content {
                payload: &[],
                tag: None,
            });
        }
        let place = BlockId {
            data_id: self.blob.data_id,
            shard: at.shard,
            block: at.stripe as u32,
        };
        verify_block(self.find(runs, at)?, place)
            .ok()
            .filter(|content| content.payload.len() == len)
    }

    /// Reconstructs a framed block into `area` from k other blocks of its stripe. Returns its length.
    fn reconstruct(&self, runs: &Runs, lost: Position, area: &mut [u8]) -> Result<usize> {
        let others = self.indexes().filter(|shard| *shard != lost.shard);
        let intact = others
            .filter_map(|shard| Some((shard, self.verified(runs, Position { shard, ..lost })?)));
        let known: SmallVec<[_; 4]> = intact.take(self.blob.profile.k.into()).collect();
        let len = restore_block(self.layout(), self.blob.data_id, lost, &known, area)?;
        crate::reach!("block-restored");
        Ok(len)
    }

    /// Restores an invalid block of a piece, framed, from the first k intact others of its stripe that arrive.
    pub(super) async fn restore(
        &self,
        bytes: &ByteStore,
        piece: &Piece,
        block: u64,
    ) -> Result<Vec<u8>> {
        let lost = Position::of_block(self.blob.profile, block);
        if piece.delivered >> lost.shard & 1 == 1 {
            bytes.note_failed_read(
                self.shard(lost.shard),
                &Corrupt::Block(lost.stripe as u32).into(),
            );
        }
        let has_responded = (piece.delivered | piece.missing) >> lost.shard & 1 == 1;
        let mut reads = Reads::default();
        let mut runs = Runs::new();
        let mut failed = Error::NotFound;
        // The block's own shard may only have been late.
        for shard in self
            .indexes()
            .filter(|shard| *shard != lost.shard || !has_responded)
        {
            if self.layout().payload(Position { shard, ..lost }) > 0 {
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
                    bytes.note_failed_read(self.shard(index), &error);
                    failed = if error == Error::NotFound {
                        failed
                    } else {
                        error
                    };
                }
                Event::Done(Ok(run)) => {
                    runs.push((index, run));
                    if self
                        .verified(
                            &runs,
                            Position {
                                shard: index,
                                ..lost
                            },
                        )
                        .is_none()
                    {
                        bytes.note_failed_read(
                            self.shard(index),
                            &Corrupt::Block(lost.stripe as u32).into(),
                        );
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
        Err(failed)
    }
}
