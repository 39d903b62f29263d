//! Writes one shard of a blob to a drive of this node.
//!
//! A shard is appended in runs of whole [framed](crate::frame) blocks, with several writes in flight. It is then
//! finished, which makes it durable and publishes it in the index. It is stored in extents (contiguous ranges of a
//! segment file), which the home core of its partition reserves and publishes.
//!
//! A dropped writer leaves nothing behind, and its space is released only after its writes in flight have completed.
//! This module does not deal with the contents of blocks, nor with how many shards must be durable
//! ([`crate::placement::ack`]).

use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::request::WrittenExtent;
use super::{LocalDrive, ReservedSpace, deadline};
use crate::budget::{BudgetHolder, BudgetPermit};
use crate::buf::Buf;
use crate::drives::IoSource;
use crate::erasure::StripeLayout;
use crate::error::{Error, Result};
use crate::format::BlobHeader;
use crate::frame::framed_len;
use crate::hash::Ranges;
use crate::io::{self, ALIGNMENT, File, JoinHandle, Permit};
use crate::limits::{
    BLOCK_BYTES, BLOCK_PAYLOAD_BYTES, MAX_EXTENTS, PIECE_BLOCKS, WRITES_IN_FLIGHT,
};
use crate::placement::{Partition, Profile};
use crate::segment::SegmentClass;

/// The sender exceeded the shard length that it declared.
const EXCEEDS_DECLARED: Error = Error::Invalid("the shard exceeds its declared length");

/// Writes one shard to this node.
pub(crate) struct LocalWriter {
    drive: LocalDrive,
    partition: Partition,
    shard: u8,
    /// Framed bytes of the whole shard, if known in advance.
    total: Option<u64>,
    extents: Vec<Extent>,
    framed: u64,
    writes: VecDeque<JoinHandle<std::io::Result<Option<Blocks>>>>,
}

/// A run of whole blocks to append to a shard.
pub(crate) struct Blocks {
    /// The blocks, with room up to the next page.
    pub(crate) buf: Buf,
    /// The budget permit for the buffer's memory; `None` if the buffer is not charged to the budget.
    pub(crate) held: Option<BudgetPermit>,
    /// The payload ranges that are not yet hashed. If there are any, flushing returns the blocks of the last write.
    pub(crate) unhashed: Ranges,
}

struct Extent {
    /// The reserved space that is not yet written; empty once the extent is full.
    space: BudgetPermit,
    /// Shared with the writes in flight, so that the space is released only when the last of them has finished.
    lease: Rc<ReservedSpace>,
    file: Arc<File>,
    framed: u64,
}

impl LocalWriter {
    /// Creates a writer for shard `shard`. `total` is the framed length of the shard, if known in advance.
    pub(crate) fn new(
        drive: &LocalDrive,
        partition: Partition,
        shard: u8,
        total: Option<u64>,
    ) -> LocalWriter {
        LocalWriter {
            drive: drive.clone(),
            partition,
            shard,
            total,
            extents: Vec::new(),
            framed: 0,
            writes: VecDeque::new(),
        }
    }

    /// Waits until another write may be started.
    pub(crate) async fn make_room(&mut self) -> Result<()> {
        while self.writes.len() >= WRITES_IN_FLIGHT {
            self.wait_for_oldest_write().await?;
        }
        Ok(())
    }

    /// Waits for the oldest write in flight. Returns its blocks if they are still to be hashed.
    async fn wait_for_oldest_write(&mut self) -> Result<Option<Blocks>> {
        let Some(write) = self.writes.pop_front() else {
            return Ok(None);
        };
        let result = self.drive.wait_for_task(write).await?;
        result.map_err(|error| Error::io("write an extent", &error))
    }

    /// Waits for all writes in flight. Returns the last blocks if they are still to be hashed.
    pub(crate) async fn flush(&mut self) -> Result<Option<Blocks>> {
        let mut last = None;
        while !self.writes.is_empty() {
            last = self.wait_for_oldest_write().await?;
        }
        Ok(last)
    }

    /// Returns the maximum number of blocks in the next write.
    pub(crate) fn room(&self) -> usize {
        let blocks_left = self
            .extents
            .last()
            .map_or(0, |extent| extent.space.bytes().div_ceil(BLOCK_BYTES));
        if blocks_left == 0 {
            PIECE_BLOCKS
        } else {
            blocks_left
        }
    }

    /// Opens an extent unless the last one has room.
    async fn open_extent(&mut self, holder: &Rc<BudgetHolder>, extent_bytes: u64) -> Result<()> {
        if self
            .extents
            .last()
            .is_some_and(|extent| extent.space.bytes() > 0)
        {
            return Ok(());
        }
        if self.extents.len() == MAX_EXTENTS {
            return Err(Error::Invalid("the shard has too many extents"));
        }

        let bytes_left = match self.total {
            Some(total) if total <= self.framed => return Err(EXCEEDS_DECLARED),
            Some(total) => total - self.framed,
            // The length is unknown, so guess one that does not exceed the room on a small drive.
            None => self.drive.disk().max_growth_bytes(),
        };
        let length = bytes_left.min(extent_bytes);
        let space = holder.reserve_space(length as usize, self.drive.disk_share())?;

        let open = async {
            let reserved_space = self.drive.reserve(self.partition, length).await?;
            let file = self
                .drive
                .files()
                .get(
                    reserved_space.store,
                    SegmentClass::Extent,
                    reserved_space.at.segment,
                )
                .await?;
            Ok::<_, Error>((reserved_space, file))
        };
        let (reserved_space, file) = self.drive.wait_for_write(pin!(open)).await.flatten()?;

        self.extents.push(Extent {
            space,
            lease: Rc::new(reserved_space),
            file,
            framed: 0,
        });
        Ok(())
    }

    /// Waits until this core may start another write on the drive.
    async fn write_slot(&self) -> Result<Permit> {
        self.drive.check_disk()?;
        let slot = self
            .drive
            .wait_for_write(pin!(self.drive.state().write_slots.acquire(1)))
            .await?;

        // The drive may have been closed meanwhile.
        self.drive.check_present()?;
        Ok(slot)
    }

    /// Writes some pages of the incomplete next block, starting at byte `from` of that block. This lets an upload whose
    /// client has stalled release the block's memory.
    pub(crate) async fn spill(
        &mut self,
        holder: &Rc<BudgetHolder>,
        extent_bytes: u64,
        from: usize,
        pages: Buf,
    ) -> Result<()> {
        self.open_extent(holder, extent_bytes).await?;
        let slot = self.write_slot().await?;

        let extent = self.extents.last().expect("opened above");
        let file = extent.file.clone();
        let reserved_space = extent.lease.clone();
        let position = reserved_space.at.offset + extent.framed + from as u64;
        let disk = self.drive.disk().clone();

        let write = io::spawn(async move {
            let result = disk
                .track(IoSource::Segments, file.write_at(pages, position))
                .await;
            drop((reserved_space, slot));
            result
        });

        let written = self.drive.wait_for_task(write).await?;
        written.map_err(|error| Error::io("write an extent", &error))?;
        Ok(())
    }

    /// Reads the first `len` bytes of the next block, which were spilled.
    pub(crate) async fn read_spilled(&self, len: usize) -> Result<Buf> {
        let extent = self.extents.last().ok_or(Error::Invalid(
            "cannot read back a block that was not spilled",
        ))?;
        let position = extent.lease.at.offset + extent.framed;
        let read = pin!(extent.file.read_at(position, len));
        let read = self.drive.wait_for_read(read).await?;
        read.map_err(|error| Error::io("read an extent", &error))
    }

    /// Starts appending `len` bytes of blocks, at most [`PIECE_BLOCKS`] blocks. If that needs a new extent,
    /// `extent_bytes` are reserved for it and charged to `holder`.
    pub(crate) async fn append(
        &mut self,
        holder: &Rc<BudgetHolder>,
        extent_bytes: u64,
        mut blocks: Blocks,
        len: usize,
    ) -> Result<()> {
        blocks.buf.set_len(len);
        let room = self.room() * BLOCK_BYTES;
        if len > room {
            // Split the blocks, because a remote sender does not know this node's extent boundaries.
            crate::reach!("piece-crosses-extents");
            let rest = blocks.buf.split_off(room);
            let first = Blocks {
                buf: std::mem::replace(&mut blocks.buf, rest),
                held: None,
                unhashed: Ranges::new(),
            };
            self.write(holder, extent_bytes, first).await?;
        }

        self.write(holder, extent_bytes, blocks).await
    }

    /// Starts writing blocks that fit the extent.
    async fn write(
        &mut self,
        holder: &Rc<BudgetHolder>,
        extent_bytes: u64,
        blocks: Blocks,
    ) -> Result<()> {
        let Blocks {
            mut buf,
            mut held,
            unhashed,
        } = blocks;
        let len = buf.len();

        self.make_room().await?;
        self.open_extent(holder, extent_bytes).await?;
        let slot = self.write_slot().await?;
        let extent = self.extents.last_mut().expect("opened above");

        buf.pad_to(ALIGNMENT);
        if extent.framed + buf.len() as u64 > extent.lease.at.length {
            return Err(EXCEEDS_DECLARED);
        }

        let file = extent.file.clone();
        let reserved_space = extent.lease.clone();
        let position = reserved_space.at.offset + extent.framed;
        extent.framed += len as u64;
        extent
            .space
            .shrink(extent.space.bytes().saturating_sub(len));
        self.framed += len as u64;

        let disk = self.drive.disk().clone();
        self.writes.push_back(io::spawn(async move {
            let mut write = pin!(disk.track(IoSource::Segments, file.write_at(buf, position)));
            let result =
                match deadline::wait(write.as_mut(), Duration::MAX, || disk.is_hung()).await {
                    Some(result) => result,
                    None => {
                        // The drive is hung, so release the budget permit. Several hung drives would otherwise use up
                        // the budget. From now on, the write slots bound this memory.
                        held = None;
                        write.await
                    }
                };

            crate::reach!(
                "abandoned-extent-written",
                Rc::strong_count(&reserved_space) == 1
            );
            drop((reserved_space, slot));

            let buf = result?;
            Ok((!unhashed.is_empty()).then_some(Blocks {
                buf,
                held,
                unhashed,
            }))
        }));
        Ok(())
    }

    /// Makes the shard durable and publishes it. All of its blocks must have been written.
    pub(crate) async fn finish(self, blob: BlobHeader) -> Result<()> {
        let count = self.extents.len();
        let profile = Profile {
            k: blob.k,
            m: blob.m,
        };
        let layout = StripeLayout {
            profile,
            size: blob.payload_bytes,
        };
        let mut payload_left = layout.shard_payload(self.shard);
        if framed_len(payload_left) != self.framed {
            return Err(Error::Invalid(
                "the length of the shard does not match its header",
            ));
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

            let reserved_space = Rc::try_unwrap(extent.lease)
                .map_err(|_| Error::Busy("cannot finish a shard while a write is in flight"))?;
            written.push(WrittenExtent {
                space: reserved_space,
                header,
                length: extent.framed as u32,
            });
        }

        // A blob of a few blocks leaves some shards empty.
        if written.is_empty() {
            Ok(())
        } else {
            self.drive.publish(self.partition, written).await
        }
    }
}
