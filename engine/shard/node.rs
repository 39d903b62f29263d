//! Nodes that hold shards: this one and others. To write or to read a shard, the same calls serve for both.

use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use super::client::{RemoteNode, RemoteReader, RemoteWriter};
use super::reader::LocalReader;
use super::writer::LocalWriter;
use super::{BlobRef, Blocks, ByteStore, Hold, LocatedShard, SmallBlob};
use crate::budget::Holder;
use crate::buf::Buf;
use crate::error::{Error, Result};
use crate::format::BlobHeader;
use crate::ids::DataId;
use crate::limits::PIECE_BLOCKS;
use crate::placement::Partition;
use crate::transport::links::LATE_AT_MOST;

/// A node that holds shards.
#[derive(Clone)]
pub enum Node {
    /// This one.
    Here(ByteStore),
    /// Another one.
    There(RemoteNode),
}

impl From<ByteStore> for Node {
    fn from(bytes: ByteStore) -> Node {
        Node::Here(bytes)
    }
}

impl Node {
    /// Whether this core's own store is meant.
    pub(crate) fn is_here(&self, bytes: &ByteStore) -> bool {
        matches!(self, Node::Here(here) if Rc::ptr_eq(&here.0, &bytes.0))
    }

    /// Orders nodes for reading, the best first: this one, peers by their latency, then those with a faulty disk or no link.
    pub(crate) fn read_rank(&self) -> (bool, Duration) {
        match self {
            Node::Here(bytes) => (bytes.disk().fault().is_some(), Duration::ZERO),
            Node::There(node) => (node.is_avoided(), node.read_patience()),
        }
    }

    /// Stores a small blob. It is durable on return.
    pub(crate) async fn store(&self, blob: SmallBlob) -> Result<()> {
        match self {
            Node::Here(bytes) => bytes.store(blob).await.map(drop),
            Node::There(node) => node.store(blob).await,
        }
    }

    /// Deletes blobs of one partition. The delete is durable on return.
    pub(crate) async fn delete(&self, partition: Partition, data_ids: Vec<DataId>) -> Result<()> {
        match self {
            Node::Here(bytes) => bytes.wait_for_write(pin!(bytes.delete(partition, data_ids))).await?,
            Node::There(node) => node.delete(partition, &data_ids).await,
        }
    }
}

/// Writes one shard to a node. If it is dropped, nothing is left of the shard.
pub(crate) enum ShardWriter {
    Here(Box<LocalWriter>),
    There(Box<RemoteWriter>),
}

impl ShardWriter {
    /// A writer of shard `shard` at a node. `total` is the length of its blocks, if known in advance.
    pub(crate) fn new(node: &Node, partition: Partition, shard: u8, total: Option<u64>) -> ShardWriter {
        match node {
            Node::Here(bytes) => {
                ShardWriter::Here(Box::new(LocalWriter::new(bytes, partition, shard, total)))
            }
            Node::There(node) => {
                ShardWriter::There(Box::new(RemoteWriter::new(node, partition, shard, total)))
            }
        }
    }

    /// The writer, if the shard is written to this node.
    pub(crate) fn here(&mut self) -> Option<&mut LocalWriter> {
        match self {
            ShardWriter::Here(writer) => Some(writer),
            ShardWriter::There(_) => None,
        }
    }

    /// Waits until another write may be started.
    pub(crate) async fn make_room(&mut self) -> Result<()> {
        match self {
            ShardWriter::Here(writer) => writer.make_room().await,
            ShardWriter::There(_) => Ok(()),
        }
    }

    /// Releases the memory of blocks that were sent, because the client has stalled.
    pub(crate) fn park(&mut self) {
        if let ShardWriter::There(writer) = self {
            writer.sending = None;
        }
    }

    /// How many blocks one write may hold.
    pub(crate) fn room(&self) -> usize {
        match self {
            ShardWriter::Here(writer) => writer.room(),
            ShardWriter::There(_) => PIECE_BLOCKS,
        }
    }

    /// Starts writing `len` bytes of blocks after what came before. If that needs a new extent here, it gets
    /// `extent_bytes`, which are charged to `holder`.
    pub(crate) async fn append(
        &mut self,
        holder: &Rc<Holder>,
        extent_bytes: u64,
        blocks: Blocks,
        len: usize,
    ) -> Result<()> {
        match self {
            ShardWriter::Here(writer) => writer.append(holder, extent_bytes, blocks, len).await,
            ShardWriter::There(writer) => writer.append(blocks.buf, blocks.held, len).await,
        }
    }

    /// Waits for all writes in flight. Returns the last blocks if they are still to be hashed.
    pub(crate) async fn flush(&mut self) -> Result<Option<Blocks>> {
        match self {
            ShardWriter::Here(writer) => writer.flush().await,
            ShardWriter::There(_) => Ok(None),
        }
    }

    /// Makes the shard durable and findable. All of it has been written.
    pub(crate) async fn finish(self, blob: BlobHeader) -> Result<()> {
        match self {
            ShardWriter::Here(writer) => writer.finish(blob).await,
            ShardWriter::There(writer) => writer.finish(blob).await,
        }
    }
}

/// Reads one shard from a node. A clone shares what was located.
#[derive(Clone)]
pub(crate) enum ShardReader {
    Here(LocalReader),
    There(Rc<RemoteReader>),
}

impl ShardReader {
    /// A reader of the shard that node number `place` of the blob's nodes has. `located` is its location here, if known.
    pub(crate) fn new(
        node: &Node,
        blob: BlobRef,
        place: u8,
        hold: Hold,
        located: Option<LocatedShard>,
    ) -> ShardReader {
        match node {
            Node::Here(bytes) => ShardReader::Here(LocalReader::new(bytes, blob, place, hold, located)),
            Node::There(node) => ShardReader::There(Rc::new(RemoteReader::new(node, blob, place))),
        }
    }

    /// Whether the shard is read only as a last resort: its node is down or has a faulty disk.
    pub(crate) fn is_avoided(&self) -> bool {
        match self {
            ShardReader::Here(reader) => reader.is_avoided(),
            ShardReader::There(reader) => reader.node.is_avoided(),
        }
    }

    /// After this time a read is late, so that another node should be asked as well.
    pub(crate) fn patience(&self) -> Duration {
        match self {
            ShardReader::Here(_) => LATE_AT_MOST,
            ShardReader::There(reader) => reader.node.read_patience().min(LATE_AT_MOST),
        }
    }

    /// Finds the shard, and keeps its extents in place while this lives.
    ///
    /// # Errors
    /// [`Error::NotFound`] if none of it is stored.
    pub(crate) async fn locate(&self) -> Result<()> {
        match self {
            ShardReader::Here(reader) => reader.locate().await.map(drop),
            // That takes a message, which the first read saves.
            ShardReader::There(_) => Ok(()),
        }
    }

    /// Keeps also a record in place while this lives: it is read late.
    ///
    /// # Errors
    /// [`Error::NotFound`] if it is gone already.
    pub(crate) async fn hold(&self) -> Result<()> {
        match self {
            ShardReader::Here(reader) => reader.hold().await,
            ShardReader::There(reader) => reader.hold().await,
        }
    }

    /// Whether the next read may succeed after one that ended with `error`: a small blob may have moved.
    pub(crate) fn looks_again(&self, error: &Error) -> bool {
        match self {
            ShardReader::Here(reader) => reader.looks_again(error),
            ShardReader::There(reader) => reader.looks_again(error),
        }
    }

    /// Reads blocks that lie in one extent. Returns them and where the first one starts.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::Corrupt`] if the shard is shorter, [`Error::Io`], [`Error::Unreachable`].
    pub(crate) async fn read(&self, rows: Range<u64>) -> Result<(Buf, usize)> {
        match self {
            ShardReader::Here(reader) => reader.read(rows).await,
            // Boxed, so that its state does not enlarge every local read.
            ShardReader::There(reader) => Ok((Box::pin(reader.read(rows)).await?, 0)),
        }
    }
}
