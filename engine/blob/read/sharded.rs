//! Reads a blob that is stored as several shards. It reads the data shards, and reconstructs blocks from any k shards
//! if a data shard is missing, corrupt, slow, or on a faulty disk.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;

use smallvec::SmallVec;

use super::end_of_piece;
use super::hedge::{Event, Reads, Run};
use crate::buf::Buf;
use crate::erasure::{Layout, Position, restore_block};
use crate::error::{Corrupt, Error, Result};
use crate::frame::{BlockId, Content, block_count, block_len, verify_block};
use crate::io;
use crate::limits::BLOCK_BYTES;
use crate::shard::{BlobRef, ByteStore, Hold, Holder, ShardReader};

/// A set of shards: bit i is shard i.
type ShardSet = u64;
/// Blocks that were read, each run with its shard index.
type Runs = SmallVec<[(u8, Run); 4]>;

/// Reads the shards of one blob.
pub(super) struct ShardedReader {
    blob: BlobRef,
    shards: Box<[Rc<ShardReader>]>,
    /// Whether k shards have been read, which pins them until this is dropped.
    is_pinned: Cell<bool>,
    /// The shards that delivered blocks of the last piece.
    delivered: Cell<ShardSet>,
    /// The shards that were reported missing or corrupt while the last piece was read.
    missing: Cell<ShardSet>,
}

impl ShardedReader {
    pub(super) fn new(holders: &[Holder], blob: BlobRef) -> ShardedReader {
        let reader = |(index, holder)| Rc::new(ShardReader::new(holder, blob, index, Hold::All, None));
        let shards = (0..=u8::MAX).zip(holders).map(reader).collect();
        ShardedReader {
            blob,
            shards,
            is_pinned: Cell::new(false),
            delivered: Cell::new(0),
            missing: Cell::new(0),
        }
    }

    fn layout(&self) -> Layout {
        Layout { profile: self.blob.profile, size: self.blob.size }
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
            return Err(Error::Invalid("the blob's profile does not match its list of drives"));
        }
        let k = u64::from(self.blob.profile.k);
        let end = blocks.start + (window as u64).max(if self.is_pinned.get() { 1 } else { k });
        let aligned = end - end % k;
        let end = if end < blocks.end && aligned >= blocks.start + k { aligned } else { end };
        Ok(blocks.start..blocks.end.min(end).min(end_of_piece(blocks.start / k) * k))
    }

    /// Reads the framed blocks, in payload order. A block that could be neither read nor reconstructed is left invalid,
    /// for [`ShardedReader::restore`].
    ///
    /// # Errors
    /// [`Error::Unreachable`] or [`Error::Busy`] if too few nodes answer.
    pub(super) async fn read(&self, bytes: &ByteStore, blocks: Range<u64>) -> Result<Buf> {
        let runs = self.fetch(bytes, &blocks).await?;
        self.delivered.set(runs.iter().fold(0, |set, (index, _)| set | 1 << index));
        if blocks.end - blocks.start >= self.blob.profile.k.into() {
            self.is_pinned.set(true);
        }
        let mut out = Buf::with_capacity((blocks.end - blocks.start) as usize * BLOCK_BYTES);
        out.set_len(out.capacity());
        for (block, area) in blocks.zip(out.chunks_mut(BLOCK_BYTES)) {
            let position = Position::of_block(self.blob.profile, block);
            if let Some(framed) = self.find(&runs, position) {
                area[..framed.len()].copy_from_slice(framed);
                continue;
            }
            if self.reconstruct(&runs, position, area).is_ok() {
                crate::reach!("row-restored");
            } else {
                // A recycled buffer may still hold a valid copy of this block.
                area.fill(0);
            }
            io::yield_if_needed().await;
        }
        Ok(out)
    }

    /// Reads until the data shards have delivered `blocks`, or any k shards all the stripes that `blocks` touch.
    async fn fetch(&self, bytes: &ByteStore, blocks: &Range<u64>) -> Result<Runs> {
        let k = u64::from(self.blob.profile.k);
        let stripes = |index: u8| {
            blocks.start / k..blocks.end.div_ceil(k).min(block_count(self.layout().shard_payload(index)))
        };
        let (mut reads, mut runs) = (Reads::default(), Runs::new());
        // `requested` and `complete` count only reads of all the stripes.
        let [mut wanted, mut requested, mut complete, mut slow, mut failed]: [ShardSet; 5] = [0; 5];
        self.missing.set(0);
        for index in self.indexes() {
            let stripe_from = |block: u64| block.saturating_sub(index.into()).div_ceil(k);
            let own = stripe_from(blocks.start)..stripe_from(blocks.end);
            let (is_wanted, bit) = (u64::from(index) < k && !own.is_empty(), 1 << index);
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
        let (is_enough, mut unavailable) = (|set: ShardSet| u64::from(set.count_ones()) >= k, ShardSet::MIN);
        while wanted != 0 && !is_enough(complete) {
            while wanted & (slow | failed) != 0 && !is_enough(complete | (requested & !slow & !failed)) {
                let unused = self.indexes().filter(|index| (requested | complete | failed) >> index & 1 == 0);
                let Some(index) = unused.min_by_key(|index| slow >> index & 1) else { break };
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
                    self.note_failure(bytes, index, &error);
                    if matches!(error, Error::Unreachable | Error::Busy(_)) {
                        unavailable |= 1 << index;
                        if wanted & unavailable != 0 && unavailable.count_ones() > self.blob.profile.m.into()
                        {
                            return Err(error);
                        }
                    }
                }
            }
        }
        Ok(runs)
    }

    fn note_failure(&self, bytes: &ByteStore, index: u8, error: &Error) {
        if matches!(error, Error::NotFound | Error::Corrupt(_)) {
            self.missing.set(self.missing.get() | 1 << index);
        }
        bytes.note_failed_read(self.shard(index), error);
    }

    /// The framed block at a position, if it was read.
    fn find<'a>(&self, runs: &'a Runs, at: Position) -> Option<&'a [u8]> {
        let (_, run) =
            runs.iter().find(|(index, run)| *index == at.shard && run.stripes.contains(&at.stripe))?;
        let from = run.start + (at.stripe - run.stripes.start) as usize * BLOCK_BYTES;
        run.buf.get(from..from + block_len(self.layout().payload(at)))
    }

    /// The content of the block at a position, if it was read and is intact. A position past the blob's end is empty.
    fn verified<'a>(&self, runs: &'a Runs, at: Position) -> Option<Content<'a>> {
        let len = self.layout().payload(at);
        if len == 0 {
            return Some(Content { payload: &[], tag: None });
        }
        let place = BlockId { data_id: self.blob.data_id, shard: at.shard, block: at.stripe as u32 };
        verify_block(self.find(runs, at)?, place).ok().filter(|content| content.payload.len() == len)
    }

    /// Reconstructs a framed block into `area` from k other blocks of its stripe. Returns its length.
    fn reconstruct(&self, runs: &Runs, lost: Position, area: &mut [u8]) -> Result<usize> {
        let others = self.indexes().filter(|shard| *shard != lost.shard);
        let intact =
            others.filter_map(|shard| Some((shard, self.verified(runs, Position { shard, ..lost })?)));
        let known: SmallVec<[_; 4]> = intact.take(self.blob.profile.k.into()).collect();
        let len = restore_block(self.layout(), self.blob.data_id, lost, &known, area)?;
        crate::reach!("block-restored");
        Ok(len)
    }

    /// Whether an invalid block of the last piece is permanently lost: its node responded, so it was not just slow.
    fn is_lost(&self, block: u64) -> bool {
        let shard = Position::of_block(self.blob.profile, block).shard;
        (self.delivered.get() | self.missing.get()) >> shard & 1 == 1
    }

    /// Reports an invalid block of the last piece if it was read but is corrupt, as opposed to missing.
    pub(super) fn note_invalid(&self, bytes: &ByteStore, block: u64) {
        let Position { shard, stripe } = Position::of_block(self.blob.profile, block);
        if self.delivered.get() >> shard & 1 == 1 {
            bytes.note_failed_read(self.shard(shard), &Corrupt::Block(stripe as u32).into());
        }
    }

    /// Restores a block of the payload, framed, from the first k intact others of its stripe that arrive.
    pub(super) async fn restore(&self, bytes: &ByteStore, block: u64) -> Result<Vec<u8>> {
        let lost = Position::of_block(self.blob.profile, block);
        let (mut reads, mut runs, mut failed) = (Reads::default(), Runs::new(), Error::NotFound);
        // The block's own shard may only have been late.
        for shard in self.indexes().filter(|shard| *shard != lost.shard || !self.is_lost(block)) {
            if self.layout().payload(Position { shard, ..lost }) > 0 {
                reads.start(shard, self.shard(shard).clone(), lost.stripe..lost.stripe + 1);
            }
        }
        let mut restored = vec![0; BLOCK_BYTES];
        while let Some((index, event)) = reads.next().await {
            match event {
                Event::Late => {}
                Event::Done(Err(error)) => {
                    bytes.note_failed_read(self.shard(index), &error);
                    failed = if error == Error::NotFound { failed } else { error };
                }
                Event::Done(Ok(run)) => {
                    runs.push((index, run));
                    if self.verified(&runs, Position { shard: index, ..lost }).is_none() {
                        bytes.note_failed_read(self.shard(index), &Corrupt::Block(lost.stripe as u32).into());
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
