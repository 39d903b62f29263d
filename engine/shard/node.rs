//! One interface for writing and reading a shard, whether it is on this node or on a remote node.

use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use super::client::{RemoteNode, RemoteReader, RemoteWriter};
use super::reader::LocalReader;
use super::writer::LocalWriter;
use super::{BlobRef, Blocks, ByteStore, Hold, LocatedShard, SmallBlob};
use crate::budget::BudgetHolder;
use crate::buf::Buf;
use crate::error::{Error, Result};
use crate::format::BlobHeader;
use crate::ids::DataId;
use crate::limits::PIECE_BLOCKS;
use crate::placement::Partition;
use crate::transport::link_pool::HEDGE_DELAY_MAX;

/// A node that holds shards.
#[derive(Clone)]
pub enum Node {
    /// This node.
    Local(ByteStore),
    /// Another node.
    Remote(RemoteNode),
}

impl From<ByteStore> for Node {
    fn from(bytes: ByteStore) -> Node {
        Node::Local(bytes)
    }
}

impl Node {
    /// Whether this is the store `bytes` of the current core.
    pub(crate) fn is_local(&self, bytes: &ByteStore) -> bool {
        matches!(self, Node::Local(here) if Rc::ptr_eq(&here.0, &bytes.0))
    }

    /// Returns a sort key for reads, lowest first: this node, peers by latency, then nodes with a faulty disk or no
    /// link.
    pub(crate) fn read_rank(&self) -> (bool, Duration) {
        match self {
            Node::Local(bytes) => (bytes.disk().fault().is_some(), Duration::ZERO),
            Node::Remote(node) => (node.is_avoided(), node.hedge_delay()),
        }
    }

    /// Stores a small blob. It is durable on return.
    pub(crate) async fn store(&self, blob: SmallBlob) -> Result<()> {
        match self {
            Node::Local(bytes) => bytes.store(blob).await.map(drop),
            Node::Remote(node) => node.store(blob).await,
        }
    }

    /// Deletes blobs of one partition. The delete is durable on return.
    pub(crate) async fn delete(&self, partition: Partition, data_ids: Vec<DataId>) -> Result<()> {
        match self {
            Node::Local(bytes) => bytes.wait_for_write(pin!(bytes.delete(partition, data_ids))).await?,
            Node::Remote(node) => node.delete(partition, &data_ids).await,
        }
    }
}

/// Writes one shard to a node. Dropping it before it finishes discards the shard.
pub(crate) enum ShardWriter {
    Local(Box<LocalWriter>),
    Remote(Box<RemoteWriter>),
}

impl ShardWriter {
    /// Creates a writer for shard `shard` on a node. `total` is the framed length of the shard, if known in advance.
    pub(crate) fn new(node: &Node, partition: Partition, shard: u8, total: Option<u64>) -> ShardWriter {
        match node {
            Node::Local(bytes) => {
                ShardWriter::Local(Box::new(LocalWriter::new(bytes, partition, shard, total)))
            }
            Node::Remote(node) => {
                ShardWriter::Remote(Box::new(RemoteWriter::new(node, partition, shard, total)))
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

    /// Releases the memory of blocks that were sent, because the client has stalled.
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
    /// charged to `holder`.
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

/// Reads one shard from a node. A clone shares the located shard.
#[derive(Clone)]
pub(crate) enum ShardReader {
    Local(LocalReader),
    Remote(Rc<RemoteReader>),
}

impl ShardReader {
    /// Creates a reader for the shard at `index` in the blob's node list. `located` is its local location, if known.
    pub(crate) fn new(
        node: &Node,
        blob: BlobRef,
        index: u8,
        hold: Hold,
        located: Option<LocatedShard>,
    ) -> ShardReader {
        match node {
            Node::Local(bytes) => ShardReader::Local(LocalReader::new(bytes, blob, index, hold, located)),
            Node::Remote(node) => ShardReader::Remote(Rc::new(RemoteReader::new(node, blob, index))),
        }
    }

    /// Whether the shard is read only as a last resort: its node is down or has a faulty disk.
    pub(crate) fn is_avoided(&self) -> bool {
        match self {
            ShardReader::Local(reader) => reader.is_avoided(),
            ShardReader::Remote(reader) => reader.node.is_avoided(),
        }
    }

    /// Returns how long to wait for a read before hedging it with a read from another node.
    pub(crate) fn hedge_delay(&self) -> Duration {
        match self {
            ShardReader::Local(_) => HEDGE_DELAY_MAX,
            ShardReader::Remote(reader) => reader.node.hedge_delay().min(HEDGE_DELAY_MAX),
        }
    }

    /// Locates the shard, and pins its extents until this reader is dropped.
    ///
    /// # Errors
    /// [`Error::NotFound`] if none of it is stored.
    pub(crate) async fn locate(&self) -> Result<()> {
        match self {
            ShardReader::Local(reader) => reader.locate().await.map(drop),
            // The first read locates it, which saves a round trip.
            ShardReader::Remote(_) => Ok(()),
        }
    }

    /// Pins the shard, including a small blob's record, so that it can be read later.
    ///
    /// # Errors
    /// [`Error::NotFound`] if the shard is already deleted.
    pub(crate) async fn hold(&self) -> Result<()> {
        match self {
            ShardReader::Local(reader) => reader.hold().await,
            ShardReader::Remote(reader) => reader.hold().await,
        }
    }

    /// Whether to retry a read that failed with `error`: a small blob may have moved.
    pub(crate) fn should_retry(&self, error: &Error) -> bool {
        match self {
            ShardReader::Local(reader) => reader.should_retry(error),
            ShardReader::Remote(reader) => reader.should_retry(error),
        }
    }

    /// Reads blocks that lie in one extent. Returns them and the offset of the first block.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::Corrupt`] if the shard is shorter, [`Error::Io`], [`Error::Unreachable`].
    pub(crate) async fn read(&self, stripes: Range<u64>) -> Result<(Buf, usize)> {
        match self {
            ShardReader::Local(reader) => reader.read(stripes).await,
            // Boxed, so that its state does not enlarge every local read.
            ShardReader::Remote(reader) => Ok((Box::pin(reader.read(stripes)).await?, 0)),
        }
    }
}
