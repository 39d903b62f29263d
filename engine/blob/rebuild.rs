//! Rebuilding a shard of a blob from others.
//!
//! Promises: only checked blocks are used; the shard is durable on return; memory is bounded at any size. Left to others: who
//! holds it from then on, which the blob's record says.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::budget::Class;
use crate::buf::Buf;
use crate::erasure::{Layout, Position, restore_block};
use crate::error::{Corrupt, Error, Result};
use crate::format::BlobHeader;
use crate::frame::{BlockPlace, Content, block_count, block_len, framed_len, verify_block};
use crate::hash::Ranges;
use crate::io::{self, Instant};
use crate::limits::{BLOCK_BYTES, SMALL_BLOB_BYTES};
use crate::shard::{BlobRef, Blocks, ByteStore, Hold, InHand, LocalWriter, Node, ShardReader, SmallBlob};

/// After so long at most, a changed rate counts.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// More than what rounding loses, so that time passes in each turn.
const SHORTEST_PAUSE: Duration = Duration::from_micros(1);

/// Spreads work over time, by its bytes.
pub struct Pace {
    bytes_per_second: Arc<AtomicU64>,
    sharers: u64,
    /// How many bytes were moved ahead of the rate, and when.
    ahead: Cell<(f64, Instant)>,
}

impl Pace {
    /// So many bytes a second for all sharers, of which this is one. The rate can change at any time.
    pub fn new(bytes_per_second: Arc<AtomicU64>, sharers: u64) -> Pace {
        Pace { bytes_per_second, sharers, ahead: Cell::default() }
    }

    /// Waits until `bytes` more may be moved.
    pub async fn take(&self, bytes: usize) {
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

/// Rebuilds the shard that the node number `place` of a blob's nodes should have, and stores it here. This node's sweep leaves
/// it alone while the result is held, though no record names it yet.
///
/// # Errors
/// [`Error::NotFound`] if too few others are left, [`Error::Unreachable`] if they can't be reached, [`Error::Full`],
/// [`Error::Io`].
pub async fn rebuild_shard(
    bytes: &ByteStore,
    nodes: &[Node],
    blob: BlobRef,
    place: u8,
    pace: &Pace,
) -> Result<InHand> {
    if !blob.profile.is_valid() || blob.profile.shards() != nodes.len() {
        return Err(Error::Invalid("the blob's profile does not match its list of nodes"));
    }
    let rebuilt = bytes.take_in_hand(blob.data_id);
    let others = (0..).zip(nodes).map(|(at, node)| (at, ShardReader::new(node, blob, at, Hold::All, None)));
    let mut sources = Sources { blob, place, shards: others.filter(|(at, _)| *at != place).collect() };
    sources.shards.sort_by_key(|(_, shard)| shard.is_avoided());
    if blob.size <= SMALL_BLOB_BYTES as u64 {
        pace.take(blob.size as usize).await;
        let copy = sources.copy(bytes).await?;
        bytes.store(copy).await?;
        return Ok(rebuilt);
    }
    let shard_payload = Layout { profile: blob.profile, size: blob.size }.shard_payload(place);
    let mut writer = LocalWriter::new(bytes, blob.partition, place, Some(framed_len(shard_payload)));
    let (holder, needed) =
        (bytes.budget().yielding_holder(), (usize::from(blob.profile.k) + 1) * BLOCK_BYTES);
    // Larger steps need less CPU, but requests of clients wait behind each.
    for row in 0..block_count(shard_payload) {
        pace.take(BLOCK_BYTES).await;
        let held = holder.acquire(Class::Large, needed).await?;
        let buf = sources.rebuild(bytes, row).await?;
        let (len, extent_bytes) = (buf.len(), holder.extent_bytes(row * BLOCK_BYTES as u64));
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
    place: u8,
    /// Those that have not failed yet.
    shards: Vec<(u8, ShardReader)>,
}

impl Sources {
    /// A small blob, of which each node has a copy.
    async fn copy(&mut self, bytes: &ByteStore) -> Result<SmallBlob> {
        let blocks = 0..block_count(self.blob.size);
        let mut failed = Error::NotFound;
        for (_, shard) in &self.shards {
            match shard.read(blocks.clone()).await {
                Ok((buf, start)) => match blocks.clone().try_for_each(|block| {
                    self.checked(&buf[start + block as usize * BLOCK_BYTES..], 0, block).map(drop)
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

    fn payload(&self, shard: u8, row: u64) -> usize {
        self.layout().payload(Position { shard, row })
    }

    /// What a shard's block in a row holds, with which `framed` begins; nothing if it has none.
    fn checked<'a>(&self, framed: &'a [u8], shard: u8, row: u64) -> Result<Content<'a>> {
        match self.payload(shard, row) {
            0 => Ok(Content { payload: &[], tag: None }),
            payload => {
                let place = BlockPlace { data_id: self.blob.data_id, shard, block: row as u32 };
                let content = verify_block(&framed[..block_len(payload)], place)?;
                if content.payload.len() == payload {
                    Ok(content)
                } else {
                    Err(Corrupt::Block(place.block).into())
                }
            }
        }
    }

    /// The framed block of the wanted shard in a row. A source that fails is not asked again.
    async fn rebuild(&mut self, bytes: &ByteStore, row: u64) -> Result<Buf> {
        let k = usize::from(self.blob.profile.k);
        let mut failed = Error::NotFound;
        loop {
            if self.shards.len() < k {
                return Err(failed);
            }
            let reads: Vec<_> = self.shards[..k]
                .iter()
                .map(|(at, shard)| {
                    let (shard, is_empty) = (shard.clone(), self.payload(*at, row) == 0);
                    io::spawn(async move {
                        if is_empty { Ok((Buf::empty(), 0)) } else { shard.read(row..row + 1).await }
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
                    Ok((buf, start)) => self.checked(&buf[*start..], *at, row),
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
            return self.close(&known, row);
        }
    }

    fn close(&self, known: &[(u8, Content<'_>)], row: u64) -> Result<Buf> {
        let mut block = Buf::with_capacity(BLOCK_BYTES);
        block.set_len(BLOCK_BYTES);
        let lost = Position { shard: self.place, row };
        let len = restore_block(self.layout(), self.blob.data_id, lost, known, &mut block)?;
        block.set_len(len);
        Ok(block)
    }
}
