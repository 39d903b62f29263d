//! Rebuilds a lost shard of a blob from its other shards, under a rate limit.
//!
//! Guarantees: only verified blocks are used; the shard is durable on return; memory is bounded at any blob size. The
//! caller updates the blob's record with the shard's new node.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::budget::Class;
use crate::buf::Buf;
use crate::erasure::{Layout, Position, restore_block};
use crate::error::{Corrupt, Error, Result};
use crate::format::BlobHeader;
use crate::frame::{BlockId, Content, block_count, block_len, framed_len, verify_block};
use crate::hash::Ranges;
use crate::io::{self, Instant};
use crate::limits::{BLOCK_BYTES, SMALL_BLOB_BYTES};
use crate::shard::{
    BlobRef, Blocks, ByteStore, Hold, InFlightGuard, LocalWriter, Node, ShardReader, SmallBlob,
};

/// The longest single sleep, so that a change of rate takes effect within this time.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// Added to each sleep to outweigh rounding, so that every iteration makes progress.
const SHORTEST_PAUSE: Duration = Duration::from_micros(1);

/// Limits the bytes per second of a task.
pub struct RateLimiter {
    bytes_per_second: Arc<AtomicU64>,
    sharers: u64,
    /// The bytes transferred ahead of the rate, and when that was computed.
    ahead: Cell<(f64, Instant)>,
}

impl RateLimiter {
    /// Creates one of `sharers` limiters that split `bytes_per_second` equally. The rate can change at any time.
    pub fn new(bytes_per_second: Arc<AtomicU64>, sharers: u64) -> RateLimiter {
        RateLimiter { bytes_per_second, sharers, ahead: Cell::default() }
    }

    /// Waits until `bytes` more may be transferred.
    pub async fn acquire(&self, bytes: usize) {
        loop {
            let rate = (self.bytes_per_second.load(Ordering::Relaxed) / self.sharers).max(1) as f64;
            let ((ahead, at), now) = (self.ahead.get(), io::now());
            let ahead = ahead - rate * (now - at).as_secs_f64();
            if ahead <= 0.0 {
                self.ahead.set((bytes as f64, now));
                return;
            }
            self.ahead.set((ahead, now));
            let pause = Duration::from_secs_f64(ahead / rate) + SHORTEST_PAUSE;
            io::sleep(pause.min(LONGEST_PAUSE)).await;
        }
    }
}

/// Rebuilds the shard at `index` in the blob's node list, and stores it on this node. The returned guard protects the
/// shard from orphan garbage collection while no record references it.
///
/// # Errors
/// [`Error::NotFound`] if too few shards are left, [`Error::Unreachable`] if they can't be reached, [`Error::Full`],
/// [`Error::Io`].
pub async fn rebuild_shard(
    bytes: &ByteStore,
    nodes: &[Node],
    blob: BlobRef,
    index: u8,
    limiter: &RateLimiter,
) -> Result<InFlightGuard> {
    if !blob.profile.is_valid() || blob.profile.shards() != nodes.len() {
        return Err(Error::Invalid("the blob's profile does not match its list of nodes"));
    }
    let rebuilt = bytes.track_in_flight(blob.data_id);
    let others = (0..).zip(nodes).map(|(at, node)| (at, ShardReader::new(node, blob, at, Hold::All, None)));
    let mut sources = Sources { blob, index, shards: others.filter(|(at, _)| *at != index).collect() };
    sources.shards.sort_by_key(|(_, shard)| shard.is_avoided());
    if blob.size <= SMALL_BLOB_BYTES as u64 {
        limiter.acquire(blob.size as usize).await;
        let copy = sources.copy(bytes).await?;
        bytes.store(copy).await?;
        return Ok(rebuilt);
    }
    let shard_payload = Layout { profile: blob.profile, size: blob.size }.shard_payload(index);
    let mut writer = LocalWriter::new(bytes, blob.partition, index, Some(framed_len(shard_payload)));
    let (holder, needed) =
        (bytes.budget().background_holder(), (usize::from(blob.profile.k) + 1) * BLOCK_BYTES);
    // Larger steps need less CPU, but requests of clients wait behind each.
    for stripe in 0..block_count(shard_payload) {
        limiter.acquire(BLOCK_BYTES).await;
        let held = holder.acquire(Class::Large, needed).await?;
        let buf = sources.rebuild(bytes, stripe).await?;
        let (len, extent_bytes) = (buf.len(), holder.extent_bytes(stripe * BLOCK_BYTES as u64));
        let blocks = Blocks { buf, held: Some(held), unhashed: Ranges::new() };
        writer.append(&holder, extent_bytes, blocks, len).await?;
    }
    writer.flush().await?;
    writer.finish(header(&blob)).await?;
    Ok(rebuilt)
}

fn header(blob: &BlobRef) -> BlobHeader {
    BlobHeader {
        data_id: blob.data_id,
        k: blob.profile.k,
        m: blob.profile.m,
        codec: blob.codec,
        partition: blob.partition,
        last: true,
        blocks: block_count(blob.size) as u32,
        payload_bytes: blob.size,
        created_ms: io::unix_ms(),
        ..BlobHeader::default()
    }
}

/// The other shards of a blob.
struct Sources {
    blob: BlobRef,
    index: u8,
    /// The shards that have not failed yet, with their indexes.
    shards: Vec<(u8, ShardReader)>,
}

impl Sources {
    /// Reads a small blob from the first node that has an intact copy.
    async fn copy(&mut self, bytes: &ByteStore) -> Result<SmallBlob> {
        let blocks = 0..block_count(self.blob.size);
        let mut failed = Error::NotFound;
        for (_, shard) in &self.shards {
            match shard.read(blocks.clone()).await {
                Ok((buf, start)) => match blocks.clone().try_for_each(|block| {
                    self.verify(&buf[start + block as usize * BLOCK_BYTES..], 0, block).map(drop)
                }) {
                    Ok(()) => {
                        let mut framed = Buf::with_capacity(buf.len() - start);
                        framed.extend_from_slice(&buf[start..start + self.blob.framed(0, &blocks)]);
                        return Ok(SmallBlob { header: header(&self.blob), framed });
                    }
                    Err(error) => failed = error,
                },
                Err(error) => failed = error,
            }
            bytes.note_failed_read(self.blob.data_id, &failed);
        }
        Err(failed)
    }

    fn layout(&self) -> Layout {
        Layout { profile: self.blob.profile, size: self.blob.size }
    }

    fn payload(&self, shard: u8, stripe: u64) -> usize {
        self.layout().payload(Position { shard, stripe })
    }

    /// Verifies the block at the start of `framed`, and returns its content; empty if the shard has no block in the
    /// stripe.
    fn verify<'a>(&self, framed: &'a [u8], shard: u8, stripe: u64) -> Result<Content<'a>> {
        match self.payload(shard, stripe) {
            0 => Ok(Content { payload: &[], tag: None }),
            payload => {
                let place = BlockId { data_id: self.blob.data_id, shard, block: stripe as u32 };
                let content = verify_block(&framed[..block_len(payload)], place)?;
                if content.payload.len() == payload {
                    Ok(content)
                } else {
                    Err(Corrupt::Block(place.block).into())
                }
            }
        }
    }

    /// Rebuilds the lost shard's framed block in a stripe. A source that fails is not read again.
    async fn rebuild(&mut self, bytes: &ByteStore, stripe: u64) -> Result<Buf> {
        let k = usize::from(self.blob.profile.k);
        let mut failed = Error::NotFound;
        loop {
            if self.shards.len() < k {
                return Err(failed);
            }
            let reads: Vec<_> = self.shards[..k]
                .iter()
                .map(|(at, shard)| {
                    let (shard, is_empty) = (shard.clone(), self.payload(*at, stripe) == 0);
                    io::spawn(async move {
                        if is_empty { Ok((Buf::empty(), 0)) } else { shard.read(stripe..stripe + 1).await }
                    })
                })
                .collect();
            let mut found = Vec::new();
            for read in reads {
                found.push(read.await.unwrap_or(Err(Error::Closed)));
            }
            let mut known = Vec::new();
            let mut bad = None;
            for (index, ((at, _), read)) in self.shards.iter().zip(&found).enumerate() {
                let content = match read {
                    Ok((buf, start)) => self.verify(&buf[*start..], *at, stripe),
                    Err(error) => Err(error.clone()),
                };
                match content {
                    Ok(content) => known.push((*at, content)),
                    Err(error) => (bad, failed) = (Some(index), error),
                }
            }
            if let Some(bad) = bad {
                drop(known);
                bytes.note_failed_read(self.blob.data_id, &failed);
                self.shards.remove(bad);
                continue;
            }
            return self.reconstruct(&known, stripe);
        }
    }

    fn reconstruct(&self, known: &[(u8, Content<'_>)], stripe: u64) -> Result<Buf> {
        let mut block = Buf::with_capacity(BLOCK_BYTES);
        block.set_len(BLOCK_BYTES);
        let lost = Position { shard: self.index, stripe };
        let len = restore_block(self.layout(), self.blob.data_id, lost, known, &mut block)?;
        block.set_len(len);
        Ok(block)
    }
}
