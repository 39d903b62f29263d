//! Writing one shard of a blob to this node.
//!
//! A shard is appended in runs of whole blocks, several writes at a time, and then finished, which makes it durable and
//! findable. That it lies in extents, which its home core reserves and publishes, concerns only this file.
//!
//! Promises: a writer that is dropped leaves nothing behind. Its writes in flight end before their space is free again.
//! Left to others: what the blocks hold, and how many shards must be durable ([`crate::placement::ack`]).

use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;

use super::{ByteStore, ReservedSpace, WrittenExtent};
use crate::budget::{Held, Holder};
use crate::buf::Buf;
use crate::erasure::Layout;
use crate::error::{Error, Result};
use crate::format::BlobHeader;
use crate::frame::framed_len;
use crate::hash::Ranges;
use crate::io::{self, ALIGNMENT, File, JoinHandle, WriteSource};
use crate::limits::{BLOCK_BYTES, BLOCK_PAYLOAD_BYTES, MAX_EXTENTS, PIECE_BLOCKS, WRITES_IN_FLIGHT};
use crate::placement::{Partition, Profile};
use crate::segment::Class;

/// The node that sends the blocks breaks its word.
const MORE_THAN_ANNOUNCED: Error = Error::Invalid("more bytes than announced");

/// Writes one shard to this node.
pub(crate) struct LocalWriter {
    node: ByteStore,
    partition: Partition,
    shard: u8,
    /// Framed bytes of the whole shard, if known in advance.
    total: Option<u64>,
    extents: Vec<Extent>,
    framed: u64,
    writes: VecDeque<JoinHandle<std::io::Result<Option<Blocks>>>>,
}

/// Whole blocks on their way to a shard.
pub(crate) struct Blocks {
    /// The blocks, with room up to the next page.
    pub(crate) buf: Buf,
    /// The buffer's memory; `None` if it is not part of the budget.
    pub(crate) held: Option<Held>,
    /// The payload in them that is still to be hashed. If there is any, the writer returns the last of them.
    pub(crate) unhashed: Ranges,
}

struct Extent {
    /// What is reserved and not yet written: nothing once the extent is full.
    space: Held,
    /// Shared with the writes in flight: the space is released when the last of them has ended.
    place: Rc<ReservedSpace>,
    file: Rc<File>,
    framed: u64,
}

impl LocalWriter {
    /// A writer of shard `shard` at a node. `total` is the length of its blocks, if known in advance.
    pub(crate) fn new(node: &ByteStore, partition: Partition, shard: u8, total: Option<u64>) -> LocalWriter {
        let (extents, writes) = (Vec::new(), VecDeque::new());
        LocalWriter { node: node.clone(), partition, shard, total, extents, framed: 0, writes }
    }

    /// Waits until another write may be started.
    pub(crate) async fn make_room(&mut self) -> Result<()> {
        while self.writes.len() >= WRITES_IN_FLIGHT {
            self.wait_for_one().await?;
        }
        Ok(())
    }

    /// Waits for the oldest write in flight. Returns its blocks if they are still to be hashed.
    async fn wait_for_one(&mut self) -> Result<Option<Blocks>> {
        let Some(write) = self.writes.pop_front() else { return Ok(None) };
        let result = self.node.wait_for_task(write).await?;
        result.map_err(|error| Error::io("write an extent", &error))
    }

    /// Waits for all writes in flight. Returns the last blocks if they are still to be hashed.
    pub(crate) async fn flush(&mut self) -> Result<Option<Blocks>> {
        let mut last = None;
        while !self.writes.is_empty() {
            last = self.wait_for_one().await?;
        }
        Ok(last)
    }

    /// How many blocks one write may hold.
    pub(crate) fn room(&self) -> usize {
        let left = self.extents.last().map_or(0, |extent| extent.space.bytes().div_ceil(BLOCK_BYTES));
        if left == 0 { PIECE_BLOCKS } else { left }
    }

    /// Opens an extent unless the last one has room.
    async fn open_extent(&mut self, holder: &Rc<Holder>, extent_bytes: u64) -> Result<()> {
        if self.extents.last().is_some_and(|extent| extent.space.bytes() > 0) {
            return Ok(());
        }
        if self.extents.len() == MAX_EXTENTS {
            return Err(Error::Invalid("the shard has too many extents"));
        }
        let left = match self.total {
            Some(total) if total <= self.framed => return Err(MORE_THAN_ANNOUNCED),
            Some(total) => total - self.framed,
            None => extent_bytes,
        };
        let length = left.min(extent_bytes);
        let space = holder.reserve_space(length as usize, self.node.disk_share())?;
        let open = async {
            let place = self.node.reserve(self.partition, length).await?;
            let file = self.node.files().get(place.core, Class::Extent, place.at.segment).await?;
            Ok::<_, Error>((place, file))
        };
        let (place, file) = self.node.wait_for_write(pin!(open)).await??;
        self.extents.push(Extent { space, place: Rc::new(place), file, framed: 0 });
        Ok(())
    }

    /// Writes pages of the next block before it is complete, from byte `from` of it on.
    pub(crate) async fn spill(
        &mut self,
        holder: &Rc<Holder>,
        extent_bytes: u64,
        from: usize,
        pages: Buf,
    ) -> Result<()> {
        self.open_extent(holder, extent_bytes).await?;
        let extent = self.extents.last().unwrap_or_else(|| unreachable!("opened above"));
        let (file, place) = (extent.file.clone(), extent.place.clone());
        let position = place.at.offset + extent.framed + from as u64;
        let write = io::spawn(async move {
            let result = file.write_at(pages, position).await;
            drop(place);
            result
        });
        self.node.wait_for_task(write).await?.map(drop).map_err(|error| Error::io("write an extent", &error))
    }

    /// Reads the first `len` bytes of the next block, which were spilled.
    pub(crate) async fn read_spilled(&self, len: usize) -> Result<Buf> {
        let extent = self.extents.last().ok_or(Error::Invalid("nothing was spilled"))?;
        let read = pin!(extent.file.read_at(extent.place.at.offset + extent.framed, len));
        let read = self.node.wait_for_read(read).await?;
        read.map_err(|error| Error::io("read an extent", &error))
    }

    /// Starts writing `len` bytes of blocks after what came before: at most [`PIECE_BLOCKS`]. If that needs a new extent, it
    /// gets `extent_bytes`, which are charged to `holder`.
    pub(crate) async fn append(
        &mut self,
        holder: &Rc<Holder>,
        extent_bytes: u64,
        mut blocks: Blocks,
        len: usize,
    ) -> Result<()> {
        blocks.buf.set_len(len);
        let room = self.room() * BLOCK_BYTES;
        if len > room && !crate::canary!("piece-written-beyond-its-extent") {
            // The writer of the blob knows where its own extents end, not those here.
            crate::reach!("piece-crosses-extents");
            let rest = blocks.buf.split_off(room);
            let first =
                Blocks { buf: std::mem::replace(&mut blocks.buf, rest), held: None, unhashed: Ranges::new() };
            self.write(holder, extent_bytes, first).await?;
        }
        self.write(holder, extent_bytes, blocks).await
    }

    /// Starts writing blocks that fit the extent.
    async fn write(&mut self, holder: &Rc<Holder>, extent_bytes: u64, blocks: Blocks) -> Result<()> {
        let Blocks { mut buf, held, unhashed } = blocks;
        let len = buf.len();
        self.make_room().await?;
        self.open_extent(holder, extent_bytes).await?;
        let extent = self.extents.last_mut().unwrap_or_else(|| unreachable!("opened above"));
        buf.pad_to(ALIGNMENT);
        if extent.framed + buf.len() as u64 > extent.place.at.length {
            return Err(MORE_THAN_ANNOUNCED);
        }
        let (file, place) = (extent.file.clone(), extent.place.clone());
        let position = place.at.offset + extent.framed;
        extent.framed += len as u64;
        extent.space.shrink(extent.space.bytes().saturating_sub(len));
        self.framed += len as u64;
        let node = self.node.clone();
        self.writes.push_back(io::spawn(async move {
            let result = node.disk().track(WriteSource::Segments, file.write_at(buf, position)).await;
            crate::reach!("abandoned-extent-written", Rc::strong_count(&place) == 1);
            drop(place);
            let buf = result?;
            Ok((!unhashed.is_empty()).then_some(Blocks { buf, held, unhashed }))
        }));
        Ok(())
    }

    /// Makes the shard durable and findable. All of it has been written.
    pub(crate) async fn finish(self, blob: BlobHeader) -> Result<()> {
        let count = self.extents.len();
        let profile = Profile { k: blob.k, m: blob.m };
        let mut payload_left = Layout { profile, size: blob.payload_bytes }.shard_payload(self.shard);
        if framed_len(payload_left) != self.framed {
            return Err(Error::Invalid("the length of the shard does not match its header"));
        }
        let mut written = Vec::with_capacity(count);
        for (index, extent) in self.extents.into_iter().enumerate() {
            let blocks = extent.framed.div_ceil(BLOCK_BYTES as u64);
            let payload = payload_left.min(blocks * BLOCK_PAYLOAD_BYTES as u64);
            payload_left -= payload;
            debug_assert_eq!(framed_len(payload), extent.framed);
            let header = BlobHeader {
                shard: self.shard,
                extent: index as u16,
                last: index + 1 == count,
                blocks: blocks as u32,
                payload_bytes: payload,
                ..blob
            };
            let place = Rc::try_unwrap(extent.place).map_err(|_| Error::Busy("a write is in flight"))?;
            written.push(WrittenExtent { place, header, length: extent.framed as u32 });
        }
        // A blob of a few blocks leaves some shards empty.
        if written.is_empty() { Ok(()) } else { self.node.publish(self.partition, written).await }
    }
}
