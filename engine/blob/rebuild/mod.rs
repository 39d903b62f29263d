//! Writes a new instance of one shard to a drive, for repair, drain and rebalancing.
//!
//! Blocks that are intact in the old shard are copied. Every other block is rebuilt from any k intact blocks of its
//! stripe, so shards whose bad blocks are in different stripes can still serve as sources.
//!
//! Guarantees:
//! - Only verified blocks are used.
//! - The new shard is durable when the call returns.
//! - Memory is bounded at any blob size.
//! - The new shard is stored under a new id, so a late delete of an earlier instance cannot remove it.
//!
//! The caller updates the blob's record. [`crate::blob`] defines the terms.

mod prefetch;

use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

pub use prefetch::{Move, Prefetched, batch_bytes, hard_drive_source, prefetch};
use smallvec::SmallVec;

use super::run::{Run, read_run, verified};
use crate::budget::BudgetClass;
use crate::buf::Buf;
use crate::erasure::{Position, restore_block};
use crate::error::{Corrupt, Error, Result};
use crate::format::BlobHeader;
use crate::frame::{block_count, framed_len};
use crate::hash::Ranges;
use crate::ids::DataId;
use crate::io::{self, Permit};
use crate::limits::{BLOCK_BYTES, REBUILD_BLOCKS, REBUILD_STEPS_IN_FLIGHT, SMALL_BLOB_BYTES};
use crate::placement::Profile;
use crate::rate::RateLimiter;
use crate::shard::{
    BlobRef, Blocks, Drive, Durable, Holder, Placement, ShardReader, ShardStore, ShardWriter,
    SmallShard,
};

/// The shard to write, and its destination.
#[allow(missing_docs, reason = "some fields need no more than their names")]
pub struct Target {
    /// The shard's index in the blob.
    pub index: u8,
    pub drive: Drive,
    /// A new data id, under which the drive stores the shard.
    pub stored_as: DataId,
}

/// How the sources of a shard are read.
pub struct Reads {
    /// Called with the number of bytes of each read.
    pub on_read: Rc<dyn Fn(usize)>,
    /// The blocks that were read in advance.
    pub prefetched: Prefetched,
    /// A permit that is released after the last read, so that the next shard can be read while this shard is synced.
    pub turn: Option<Permit>,
}

impl Reads {
    /// Creates the settings for a rebuild without prefetched blocks and without a permit.
    pub fn new(on_read: Rc<dyn Fn(usize)>) -> Reads {
        Reads {
            on_read,
            prefetched: Prefetched::default(),
            turn: None,
        }
    }
}

/// Copies or rebuilds a shard from `holders`, which are all shards of the blob.
/// `limiter` paces a large blob; the caller paces small blobs. Dropping the result deletes the new shard.
///
/// # Errors
/// Returns [`Error::Corrupt`] or [`Error::NotFound`] if a stripe has too few intact blocks, and [`Error::Unreachable`]
/// if too few shards can be reached. It can also fail with [`Error::Busy`], [`Error::Full`] or [`Error::Io`].
pub async fn rebuild_shard(
    store: &ShardStore,
    holders: &[Holder],
    blob: BlobRef,
    target: Target,
    limiter: &RateLimiter,
    reads: Reads,
) -> Result<Durable> {
    let Target {
        index,
        drive,
        stored_as,
    } = target;
    if !blob.profile.is_valid()
        || blob.profile.shards() != holders.len()
        || usize::from(index) >= holders.len()
    {
        return Err(Error::Invalid(
            "the blob's profile does not match its list of drives",
        ));
    }
    if blob.size == 0 {
        return Err(Error::Invalid("an empty blob has no shards"));
    }

    let sources = Rc::new(Sources::new(store, holders, blob, index, reads));

    // Create `durable` before writing, so that dropping it after a failure deletes the new shard.
    let single_shard = Profile { k: 1, m: 0 };
    let placement = Placement::over(store, single_shard, [drive.clone()])?;
    let in_flight = placement.track_in_flight(stored_as);
    let durable = Durable::new(
        placement,
        BlobRef {
            data_id: stored_as,
            profile: single_shard,
            ..blob
        },
        in_flight,
    );

    let header = BlobHeader {
        data_id: stored_as,
        k: blob.profile.k,
        m: blob.profile.m,
        codec: blob.codec,
        partition: blob.partition,
        last: true,
        blocks: block_count(blob.size) as u32,
        payload_bytes: blob.size,
        created_ms: io::unix_ms(),
        ..BlobHeader::default()
    };

    // A small shard is built in one piece, and stored as one record of the drive's log.
    let shard = blob.shard_at(index);
    let payload = blob.layout().shard_payload(shard);
    let is_small_blob = blob.size <= SMALL_BLOB_BYTES as u64;
    if is_small_blob || (payload > 0 && store.has_small_shards(&blob)) {
        let len = framed_len(payload) as usize;
        if !is_small_blob {
            limiter.acquire(len).await;
        }

        let memory = store.budget().background_holder();
        let _held = if sources.prefetched.has_memory() {
            None
        } else {
            Some(
                memory
                    .acquire(BudgetClass::Large, working_bytes(&blob, len))
                    .await?,
            )
        };

        let framed = sources.build_blocks(0..block_count(payload)).await?;
        match drive.store(SmallShard::of(header, shard, framed)).await {
            // The log is full, but the drive's extent segments may still have free space, so continue below.
            Err(Error::Full) if !is_small_blob => {}
            stored => return stored.map(|()| durable),
        }
    }

    let writer = write_extents(&sources, &drive, limiter).await?;
    writer.finish(header).await?;
    Ok(durable)
}

/// Returns the bytes of memory that are reserved to build a shard of `shard_bytes` in one piece: the size of the whole
/// blob, for the source shards, plus twice the size of the new shard.
fn working_bytes(blob: &BlobRef, shard_bytes: usize) -> usize {
    framed_len(blob.size) as usize + 2 * shard_bytes
}

/// The number of stripes that are read and written at a time. A step may read k shards, so it is shorter if k exceeds
/// 4. The number is a power of two, so that no step crosses an extent boundary.
fn stripes_per_step(profile: Profile) -> usize {
    let k = usize::from(profile.k);
    (REBUILD_BLOCKS / k.div_ceil(4).next_power_of_two()).max(1)
}

/// Returns the indices of a blob's shards, in the order in which they are tried as sources for shard `index`. The old
/// shard comes first if it works, and faulty or damaged shards come last.
fn source_order(holders: &[Holder], index: u8) -> Vec<u8> {
    let mut order: Vec<u8> = (0..holders.len() as u8).collect();
    order.sort_by_cached_key(|source_index| {
        let holder = &holders[usize::from(*source_index)];
        let is_avoided = holder.read_rank().is_avoided;
        (is_avoided, *source_index != index, !holder.drive.is_local())
    });
    order
}

/// Writes a large shard in steps, reading several steps ahead.
async fn write_extents(
    sources: &Rc<Sources>,
    drive: &Drive,
    limiter: &RateLimiter,
) -> Result<ShardWriter> {
    let Sources {
        store, blob, index, ..
    } = &**sources;
    let payload = blob.layout().shard_payload(*index);
    let mut writer = ShardWriter::new(drive, blob.partition, *index, Some(framed_len(payload)));
    let holder = store.budget().background_holder();
    let stripes = block_count(payload);
    let k = usize::from(blob.profile.k);
    let stripes_per_step = stripes_per_step(blob.profile) as u64;

    let mut next_stripe = 0;
    let mut written_stripes = 0;
    let mut reads = VecDeque::new();
    while written_stripes < stripes {
        while next_stripe < stripes && reads.len() < REBUILD_STEPS_IN_FLIGHT {
            let range = next_stripe..stripes.min(next_stripe + stripes_per_step);
            let len = (range.end - range.start) as usize * BLOCK_BYTES;

            // A step needs memory for k source shards and for the new one. Wait for that memory only if no read is in
            // flight, because waiting while holding memory could deadlock. Read ahead only while memory is plentiful,
            // because clients have priority.
            let mut held = if sources.prefetched.has_memory() {
                None
            } else if reads.is_empty() {
                Some(holder.acquire(BudgetClass::Large, (k + 1) * len).await?)
            } else if store.budget().is_plentiful()
                && let Some(held) = holder.try_acquire(BudgetClass::Large, (k + 1) * len)
            {
                Some(held)
            } else {
                break;
            };

            limiter.acquire(len).await;
            next_stripe = range.end;
            let sources = sources.clone();
            reads.push_back(io::spawn(async move {
                let buf = sources.build_blocks(range).await?;
                if let Some(held) = &mut held {
                    held.shrink(len);
                }
                Ok::<_, Error>(Blocks {
                    buf,
                    held,
                    unhashed: Ranges::new(),
                })
            }));
        }

        let Some(read) = reads.pop_front() else {
            break;
        };
        let blocks = read.await.unwrap_or(Err(Error::Closed))?;
        if next_stripe == stripes && reads.is_empty() {
            // This was the last read, so release the permit and let the next rebuild begin to read.
            sources.turn.take();
        }

        let len = blocks.buf.len();
        let extent_bytes = holder.extent_bytes(written_stripes * BLOCK_BYTES as u64);
        writer.append(&holder, extent_bytes, blocks, len).await?;
        written_stripes += stripes_per_step;
    }

    writer.flush().await?;
    Ok(writer)
}

/// The existing shards of a blob.
struct Sources {
    store: ShardStore,
    blob: BlobRef,
    /// The shard to write.
    index: u8,
    /// The shards that were not prefetched, in the order of [`source_order`].
    shards: Vec<(u8, Rc<ShardReader>)>,
    on_read: Rc<dyn Fn(usize)>,
    prefetched: Prefetched,
    turn: Cell<Option<Permit>>,
}

impl Sources {
    fn new(
        store: &ShardStore,
        holders: &[Holder],
        blob: BlobRef,
        index: u8,
        reads: Reads,
    ) -> Sources {
        for (_, run) in &reads.prefetched.runs {
            (reads.on_read)(run.bytes());
        }

        let shards = source_order(holders, index)
            .into_iter()
            .filter(|source_index| !reads.prefetched.has_shard(*source_index))
            .map(|source_index| {
                let holder = &holders[usize::from(source_index)];
                let reader = ShardReader::background(holder, blob, source_index);
                (source_index, Rc::new(reader))
            })
            .collect();

        Sources {
            store: store.clone(),
            blob,
            index,
            shards,
            on_read: reads.on_read,
            prefetched: reads.prefetched,
            turn: Cell::new(reads.turn),
        }
    }

    /// Returns the new shard's framed blocks in these stripes.
    async fn build_blocks(&self, stripes: Range<u64>) -> Result<Buf> {
        let mut runs = Vec::new();
        let mut untried = &self.shards[..];
        let mut last_error = Error::from(Corrupt::Block(stripes.start as u32));
        let mut out = Buf::with_capacity((stripes.end - stripes.start) as usize * BLOCK_BYTES);
        out.set_len((stripes.end - stripes.start) as usize * BLOCK_BYTES);

        for (stripe, area) in stripes.clone().zip(out.chunks_mut(BLOCK_BYTES)) {
            while let Some(missing_blocks) = self.restore(&runs, stripe, area)? {
                let Some((next_index, _)) = untried.first() else {
                    return Err(last_error);
                };

                // Read the old shard by itself, because no other shard is needed if its blocks are intact.
                let count = if *next_index == self.index {
                    1
                } else {
                    missing_blocks.min(untried.len())
                };
                let (to_read, remaining) = untried.split_at(count);
                untried = remaining;

                let mut reads = SmallVec::<_, 4>::new();
                for (source_index, shard) in to_read {
                    let rest = stripe..stripes.end;
                    let read = read_run(
                        self.store.clone(),
                        shard.clone(),
                        self.blob,
                        *source_index,
                        rest,
                    );
                    reads.push((*source_index, io::spawn(read)));
                }

                for (source_index, read) in reads {
                    match read.await.unwrap_or(Err(Error::Closed)) {
                        Ok(run) => {
                            (self.on_read)(run.bytes());
                            runs.push((source_index, run));
                        }
                        // Keep an earlier transient error: it tells the caller to retry.
                        Err(Error::NotFound) if !matches!(last_error, Error::Corrupt(_)) => {}
                        Err(error) => last_error = error,
                    }
                }
            }
            io::yield_if_needed().await;
        }

        out.set_len(
            self.blob
                .framed_bytes(self.blob.shard_at(self.index), &stripes),
        );
        Ok(out)
    }

    /// Writes the new shard's block of a stripe to `area`, and returns `None`. If `runs` and the prefetched runs do not
    /// suffice, returns how many more blocks are needed.
    fn restore(&self, runs: &[(u8, Run)], stripe: u64, area: &mut [u8]) -> Result<Option<usize>> {
        let shard = self.blob.shard_at(self.index);
        let runs = runs.iter().chain(&self.prefetched.runs);

        // Copy the block if a shard with the same content has it intact.
        let mut copies = runs
            .clone()
            .filter(|(source_index, _)| self.blob.shard_at(*source_index) == shard);
        if let Some(block) = copies.find_map(|(_, run)| run.block(stripe)) {
            area[..block.len()].copy_from_slice(block);
            return Ok(None);
        }

        // Otherwise, reconstruct the block from k other blocks of its stripe.
        let layout = self.blob.layout();
        let k = usize::from(self.blob.profile.k);

        // A data shard that ends before this stripe counts as known, even if it is lost.
        let other_shards = (0..self.blob.profile.shards() as u8)
            .filter(|source_index| self.blob.shard_at(*source_index) != shard);
        let mut source_blocks = SmallVec::<_, 4>::new();
        for source_index in other_shards {
            let block = runs
                .clone()
                .filter(|(run_index, _)| *run_index == source_index)
                .find_map(|(_, run)| run.block(stripe));
            let payload = layout.payload(Position {
                shard: source_index,
                stripe,
            });
            if let Some(content) = verified(block, payload, stripe) {
                source_blocks.push((source_index, content));
            }

            if source_blocks.len() == k {
                let lost = Position { shard, stripe };
                restore_block(layout, self.blob.data_id, lost, &source_blocks, area)?;
                return Ok(None);
            }
        }
        Ok(Some(k - source_blocks.len()))
    }
}

#[cfg(test)]
pub(crate) mod tests;
