//! One interface for writing and reading a shard, whether its drive is on this node or on another node.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use super::blob::{ShardName, StoredShard};
use super::client::{RemoteDrive, RemoteReader, RemoteWriter};
use super::reader::LocalReader;
use super::writer::LocalWriter;
use super::{BlobRef, Blocks, Hold, LocalDrive, LocatedShard, SmallShard};
use crate::budget::BudgetHolder;
use crate::buf::Buf;
use crate::drives::IoSource;
use crate::error::{Error, Result};
use crate::format::BlobHeader;
use crate::ids::DataId;
use crate::limits::PIECE_BLOCKS;
use crate::placement::{DriveId, Partition};
use crate::transport::link_pool::HEDGE_DELAY_MAX;

/// A drive that holds shards.
#[derive(Clone)]
pub enum Drive {
    /// A drive of this node.
    Local(LocalDrive),
    /// A drive of another node.
    Remote(RemoteDrive),
}

/// One shard of a stored blob, on its drive; see [`super::ShardAddress`].
#[derive(Clone)]
#[allow(missing_docs, reason = "some fields need no more than their names")]
pub struct Holder {
    pub drive: Drive,
    /// The id under which the drive stores the shard; `None` for the blob's data id.
    pub stored_as: Option<DataId>,
    /// Whether the shard is known to be missing or corrupt.
    pub is_damaged: bool,
}

impl From<Drive> for Holder {
    fn from(drive: Drive) -> Holder {
        Holder {
            drive,
            stored_as: None,
            is_damaged: false,
        }
    }
}

/// The order in which reads try shards. Fields are compared from first to last.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReadRank {
    pub(crate) is_avoided: bool,
    latency: Duration,
}

impl Holder {
    /// Returns the name of the shard at `index` in the blob's drive list.
    pub(super) fn shard_name(&self, blob: &BlobRef, index: u8) -> ShardName {
        ShardName {
            drive: self.drive.id(),
            partition: blob.partition,
            data_id: self.stored_as.unwrap_or(blob.data_id),
            shard: blob.shard_at(index),
        }
    }

    /// Returns a sort key for reads. Shards on this node come first, then shards on peers by latency, and finally
    /// shards that are damaged or on an [avoided](Drive::is_avoided) drive. A congested drive of this node ranks like a
    /// very distant peer.
    pub(crate) fn read_rank(&self) -> ReadRank {
        let latency = match &self.drive {
            Drive::Local(drive) if drive.disk().is_congested() => HEDGE_DELAY_MAX,
            Drive::Local(_) => Duration::ZERO,
            Drive::Remote(drive) => drive.hedge_delay(),
        };
        ReadRank {
            is_avoided: self.is_damaged || self.drive.is_avoided(),
            latency,
        }
    }
}

impl Drive {
    /// The drive's id.
    pub fn id(&self) -> DriveId {
        match self {
            Drive::Local(drive) => drive.id(),
            Drive::Remote(drive) => drive.id,
        }
    }

    /// Whether the drive is on this node.
    pub(crate) fn is_local(&self) -> bool {
        matches!(self, Drive::Local(_))
    }

    /// Whether the drive is down, opening, faulty, slow, unstable or corrupting, or the links to its node keep failing.
    pub(crate) fn is_avoided(&self) -> bool {
        match self {
            Drive::Local(drive) => drive.shared().is_avoided(),
            Drive::Remote(drive) => drive.is_avoided(),
        }
    }

    /// Whether the drive may be a hard drive: it is not known to be an SSD. False if its node is unreachable.
    pub fn may_be_hdd(&self) -> bool {
        match self {
            Drive::Local(drive) => !drive.disk().is_solid_state(),
            Drive::Remote(drive) => drive.may_be_hdd(),
        }
    }

    /// Stores a small shard. It is durable on return.
    pub(crate) async fn store(&self, shard: SmallShard) -> Result<()> {
        match self {
            Drive::Local(drive) => drive.store(shard).await.map(drop),
            Drive::Remote(drive) => drive.store(shard).await,
        }
    }

    /// Deletes blobs of one partition. The delete is durable on return.
    pub(crate) async fn delete(&self, partition: Partition, data_ids: Vec<DataId>) -> Result<()> {
        match self {
            Drive::Local(drive) => drive.delete(partition, data_ids).await,
            Drive::Remote(drive) => drive.delete(partition, &data_ids).await,
        }
    }
}

/// Writes one shard to a drive. Dropping it before it finishes discards the shard.
pub(crate) enum ShardWriter {
    Local(Box<LocalWriter>),
    Remote(Box<RemoteWriter>),
}

impl ShardWriter {
    /// Creates a writer for shard `shard` on a drive. `total` is the framed length of the shard, if known in advance.
    pub(crate) fn new(
        drive: &Drive,
        partition: Partition,
        shard: u8,
        total: Option<u64>,
    ) -> ShardWriter {
        match drive {
            Drive::Local(drive) => {
                ShardWriter::Local(Box::new(LocalWriter::new(drive, partition, shard, total)))
            }
            Drive::Remote(drive) => {
                ShardWriter::Remote(Box::new(RemoteWriter::new(drive, partition, shard, total)))
            }
        }
    }

    /// The writer, if the shard is written to this node.
    pub(crate) fn as_local(&mut self) -> Option<&mut LocalWriter> {
        match self {
            ShardWriter::Local(writer) => Some(writer),
            ShardWriter::Remote(_) => None,
        }
    }

    /// Waits until another write may be started.
    pub(crate) async fn make_room(&mut self) -> Result<()> {
        match self {
            ShardWriter::Local(writer) => writer.make_room().await,
            ShardWriter::Remote(_) => Ok(()),
        }
    }

    /// Releases the budget permit of the blocks that were last sent to a peer, because the client has stalled.
    pub(crate) fn park(&mut self) {
        if let ShardWriter::Remote(writer) = self {
            writer.sending = None;
        }
    }

    /// Returns the maximum number of blocks in the next write.
    pub(crate) fn room(&self) -> usize {
        match self {
            ShardWriter::Local(writer) => writer.room(),
            ShardWriter::Remote(_) => PIECE_BLOCKS,
        }
    }

    /// Starts appending `len` bytes of blocks. If that needs a new local extent, `extent_bytes` are reserved for it and
    /// charged to `holder`, the request's account in the [budget](crate::budget).
    pub(crate) async fn append(
        &mut self,
        holder: &Rc<BudgetHolder>,
        extent_bytes: u64,
        blocks: Blocks,
        len: usize,
    ) -> Result<()> {
        match self {
            ShardWriter::Local(writer) => writer.append(holder, extent_bytes, blocks, len).await,
            ShardWriter::Remote(writer) => writer.append(blocks.buf, blocks.held, len).await,
        }
    }

    /// Waits for all writes in flight. Returns the last blocks if they are still to be hashed.
    pub(crate) async fn flush(&mut self) -> Result<Option<Blocks>> {
        match self {
            ShardWriter::Local(writer) => writer.flush().await,
            ShardWriter::Remote(_) => Ok(None),
        }
    }

    /// Makes the shard durable and publishes it. All of its blocks must have been written.
    pub(crate) async fn finish(self, blob: BlobHeader) -> Result<()> {
        match self {
            ShardWriter::Local(writer) => writer.finish(blob).await,
            ShardWriter::Remote(writer) => writer.finish(blob).await,
        }
    }
}

/// Reads one shard from a drive. Clones share the shard's location and pins.
#[derive(Clone)]
pub(crate) enum ShardReader {
    Local(LocalReader),
    Remote(Rc<RemoteReader>),
}

impl ShardReader {
    /// Creates a reader for the shard at `index` in the blob's drive list. `located` is its local location, if known.
    pub(crate) fn new(
        holder: &Holder,
        blob: BlobRef,
        index: u8,
        hold: Hold,
        located: Option<LocatedShard>,
    ) -> ShardReader {
        let name = holder.shard_name(&blob, index);
        let shard = StoredShard {
            blob,
            name,
            is_damaged: holder.is_damaged,
        };
        match &holder.drive {
            Drive::Local(drive) => {
                ShardReader::Local(LocalReader::new(drive, shard, hold, located))
            }
            Drive::Remote(drive) => ShardReader::Remote(Rc::new(RemoteReader::new(drive, shard))),
        }
    }

    /// Creates a reader that pins the shard, and whose reads yield to those of clients.
    pub(crate) fn background(holder: &Holder, blob: BlobRef, index: u8) -> ShardReader {
        let mut reader = ShardReader::new(holder, blob, index, Hold::All, None);
        match &mut reader {
            ShardReader::Local(reader) => reader.source = IoSource::Background,
            ShardReader::Remote(reader) => reader.is_background.set(true),
        }
        reader
    }

    fn shard(&self) -> &StoredShard {
        match self {
            ShardReader::Local(reader) => &reader.shard,
            ShardReader::Remote(reader) => &reader.shard,
        }
    }

    pub(super) fn drive(&self) -> Drive {
        match self {
            ShardReader::Local(reader) => Drive::Local(reader.drive.clone()),
            ShardReader::Remote(reader) => Drive::Remote(reader.drive.clone()),
        }
    }

    pub(super) fn blob(&self) -> &BlobRef {
        &self.shard().blob
    }

    pub(super) fn is_known_damaged(&self) -> bool {
        self.shard().is_damaged
    }

    /// Whether the shard is read only as a last resort: it is damaged, or its drive is congested or
    /// [avoided](Drive::is_avoided).
    pub(crate) fn is_avoided(&self) -> bool {
        let is_congested =
            matches!(self, ShardReader::Local(reader) if reader.drive.disk().is_congested());
        is_congested || self.is_known_damaged() || self.drive().is_avoided()
    }

    /// Returns how long to wait for a read before hedging it with a read from another node.
    pub(crate) fn hedge_delay(&self) -> Duration {
        match self {
            ShardReader::Local(_) => HEDGE_DELAY_MAX,
            ShardReader::Remote(reader) => reader.drive.hedge_delay().min(HEDGE_DELAY_MAX),
        }
    }

    /// Returns how many bytes must be requested ahead to hide the network's delay.
    pub(crate) fn bandwidth_delay(&self) -> usize {
        match self {
            ShardReader::Local(_) => 0,
            ShardReader::Remote(reader) => reader.drive.bandwidth_delay(),
        }
    }

    /// Sets whether reads of another node's shard pin it. A pin costs four messages, and one of the link's limited
    /// number of streams.
    pub(crate) fn pin_on_read(&self, pins: bool) {
        if let ShardReader::Remote(reader) = self {
            reader.pins.set(pins);
        }
    }

    /// Locates the shard, and pins its extents until this reader is dropped.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if no part of the shard is stored.
    pub(crate) async fn locate(&self) -> Result<()> {
        match self {
            ShardReader::Local(reader) => reader.locate().await.map(drop),
            // The first read locates the shard, which saves a round trip.
            ShardReader::Remote(_) => Ok(()),
        }
    }

    /// Pins the shard, including a small blob's record, so that it can be read later.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the shard is already deleted.
    pub(crate) async fn hold(&self) -> Result<()> {
        match self {
            ShardReader::Local(reader) => reader.hold().await,
            ShardReader::Remote(reader) => reader.hold().await,
        }
    }

    /// Whether to retry a read that failed with `error`, because compaction may have moved the record of a small blob.
    pub(crate) fn should_retry(&self, error: &Error) -> bool {
        match self {
            ShardReader::Local(reader) => reader.should_retry(error),
            ShardReader::Remote(reader) => reader.should_retry(error),
        }
    }

    /// Reads blocks that lie in one extent. Returns a buffer and the offset of the first block in that buffer.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] if the shard is shorter than expected. Other errors are [`Error::NotFound`],
    /// [`Error::Io`] and [`Error::Unreachable`].
    pub(crate) async fn read(&self, stripes: Range<u64>) -> Result<(Buf, usize)> {
        match self {
            ShardReader::Local(reader) => reader.read(stripes).await,
            // Boxed, so that its state does not enlarge every local read.
            ShardReader::Remote(reader) => Ok((Box::pin(reader.read(stripes)).await?, 0)),
        }
    }
}
