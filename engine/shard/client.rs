//! Shards at other nodes: what [`super::writer`] and [`super::reader`] do here, over a link.
//!
//! Every wait for the peer ends after [`PEER_TIMEOUT`]; a write ends as soon as the peer reports a disk fault.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::pin::{Pin, pin};
use std::time::Duration;

use prost::Message as _;

use super::pin::ShardName;
use super::server::{Failed, Kind, Named, Rows, Shards, Write, blob_message, data_ids_of, message};
use super::{BlobRef, SmallBlob, deadline};
use crate::budget::Held;
use crate::buf::Buf;
use crate::error::{Corrupt, Error, Result};
use crate::format::BlobHeader;
use crate::ids::DataId;
use crate::limits::{PEER_TIMEOUT, SMALL_BLOB_BYTES};
use crate::placement::Partition;
use crate::transport::link::{Channel, End, Link, Message};
use crate::transport::links::Links;

/// Blobs in one question.
const IDS_AT_ONCE: usize = if cfg!(sim) { 2 } else { 500 };

/// Another node.
#[derive(Clone)]
pub struct RemoteNode {
    /// Its number.
    pub number: u16,
    links: Links,
}

const NO_CHANNEL: Error = Error::Busy("all channels to another node are in use");

fn gone(end: End) -> Error {
    if end == End::Busy { NO_CHANNEL } else { Error::Unreachable }
}

/// Waits for a step that does not write to the peer's disk.
async fn reading<T>(step: Pin<&mut impl Future<Output = Result<T>>>) -> Result<T> {
    let result = deadline::wait(step, PEER_TIMEOUT, || false).await;
    result.unwrap_or(Err(Error::Busy("another node did not answer in time")))
}

/// Checks that an answer is of the expected kind.
fn expect(answer: Message, kind: Kind) -> Result<Message> {
    if answer.kind == kind as u16 {
        return Ok(answer);
    }
    if answer.kind == Kind::Failed as u16 {
        return Err(Failed::decode(&answer.body[..]).map_or(Error::Unreachable, Error::from));
    }
    Err(Error::Unsupported("an answer of another kind"))
}

/// Sends a message. If the other node takes no more, it may have said why.
async fn send(channel: &mut Channel, message: Message) -> Result<()> {
    let Err(end) = channel.send(message).await else { return Ok(()) };
    let answer = channel.receive().await.map_err(gone)?;
    expect(answer, Kind::Done).and(Err(gone(end)))
}

impl RemoteNode {
    /// The node of this number.
    pub fn new(number: u16, links: Links) -> RemoteNode {
        RemoteNode { number, links }
    }

    fn link(&self) -> Result<Link> {
        self.links.link(self.number).ok_or(Error::Unreachable)
    }

    /// The time after which a read is later than most: [`Duration::MAX`] if the node can't be reached.
    pub(super) fn read_patience(&self) -> Duration {
        self.links.read_patience(self.number)
    }

    /// Whether the node is down or has a faulty disk.
    pub(super) fn is_avoided(&self) -> bool {
        self.links.link(self.number).is_none_or(|link| link.disk_fault().is_some())
    }

    /// Waits for a step that writes to the peer's disk.
    async fn writing<T>(&self, step: Pin<&mut impl Future<Output = Result<T>>>) -> Result<T> {
        let result = deadline::wait(step, PEER_TIMEOUT, || self.is_avoided()).await;
        result.unwrap_or(Err(Error::Busy("the disk of another node does not respond")))
    }

    async fn call(&self, question: Message, answer: Kind) -> Result<Message> {
        expect(self.link()?.call(question).await.map_err(gone)?, answer)
    }

    /// Stores a small blob. It is durable on return.
    pub(super) async fn store(&self, blob: SmallBlob) -> Result<()> {
        let store = message(Kind::Store, &blob_message(&blob.header), blob.framed);
        self.writing(pin!(self.call(store, Kind::Done))).await.map(drop)
    }

    /// Those of some blobs, which this node has made, that its writers have in their hands.
    pub(super) async fn in_hand(&self, blobs: &[DataId]) -> Result<Vec<DataId>> {
        let mut held = Vec::new();
        for some in blobs.chunks(IDS_AT_ONCE) {
            let question = message(Kind::InHand, &Named::all(some), Buf::empty());
            let answer = reading(pin!(self.call(question, Kind::InHand))).await?;
            let Named { ids, .. } = Named::decode(&answer.body[..]).map_err(|_| Corrupt::Body)?;
            held.extend(data_ids_of(&ids)?);
        }
        Ok(held)
    }

    /// Pins those of some shards that the node has, until the channel is dropped.
    ///
    /// # Errors
    /// [`Error::NotFound`] if it has none; [`Error::Busy`] if no stream is free; [`Error::Unreachable`].
    pub(super) async fn pin(&self, names: &[ShardName]) -> Result<Channel> {
        let shards = Shards { shards: names.iter().copied().map(Named::one).collect() };
        let open = pin!(async {
            let mut channel =
                self.link()?.open(message(Kind::Pin, &shards, Buf::empty())).await.map_err(gone)?;
            expect(channel.receive().await.map_err(gone)?, Kind::Done)?;
            Ok(channel)
        });
        reading(open).await
    }

    /// Deletes blobs of one partition. The delete is durable on return.
    pub(super) async fn delete(&self, partition: Partition, data_ids: &[DataId]) -> Result<()> {
        let delete = Named { partition: partition.into(), ..Named::all(data_ids) };
        let delete = message(Kind::Delete, &delete, Buf::empty());
        self.writing(pin!(self.call(delete, Kind::Done))).await.map(drop)
    }
}

/// Writes one shard to another node.
pub(crate) struct RemoteWriter {
    node: RemoteNode,
    write: Write,
    channel: Option<Channel>,
    /// The memory of the last blocks, which may still be on their way.
    pub(super) sending: Option<Held>,
}

impl RemoteWriter {
    pub(super) fn new(
        node: &RemoteNode,
        partition: Partition,
        shard: u8,
        total: Option<u64>,
    ) -> RemoteWriter {
        let write = Write { partition: partition.into(), shard: shard.into(), total };
        RemoteWriter { node: node.clone(), write, channel: None, sending: None }
    }

    /// Sends `len` bytes of blocks. Waits while the other node has taken too little of what was sent before.
    pub(super) async fn append(&mut self, mut bulk: Buf, held: Option<Held>, len: usize) -> Result<()> {
        bulk.set_len(len);
        let blocks = message(Kind::Blocks, &(), bulk);
        // After an error the stream is dropped, so that the peer releases the shard's space.
        let mut channel = match self.channel.take() {
            Some(channel) => channel,
            None => self.node.writing(pin!(self.open())).await?,
        };
        self.node.writing(pin!(send(&mut channel, blocks))).await?;
        (self.channel, self.sending) = (Some(channel), held);
        Ok(())
    }

    async fn open(&self) -> Result<Channel> {
        self.node.link()?.open(message(Kind::Write, &self.write, Buf::empty())).await.map_err(gone)
    }

    /// Makes the shard durable and findable. No append may have failed.
    pub(super) async fn finish(self, blob: BlobHeader) -> Result<()> {
        // A blob of a few blocks leaves some shards empty.
        let Some(mut channel) = self.channel else { return self.node.link().map(drop) };
        let finish = pin!(async {
            send(&mut channel, message(Kind::Finish, &blob_message(&blob), Buf::empty())).await?;
            expect(channel.receive().await.map_err(gone)?, Kind::Done).map(drop)
        });
        self.node.writing(finish).await
    }
}

/// How often a small blob is read again whose record may just have moved.
const MOVES: u8 = 2;

/// Reads one shard from another node.
pub(crate) struct RemoteReader {
    pub(super) node: RemoteNode,
    blob: BlobRef,
    name: ShardName,
    /// Keeps the shard in place while it is open.
    hold: RefCell<Option<Channel>>,
    moves: Cell<u8>,
}

impl RemoteReader {
    pub(super) fn new(node: &RemoteNode, blob: BlobRef, place: u8) -> RemoteReader {
        let (hold, moves) = (RefCell::default(), Cell::default());
        RemoteReader { node: node.clone(), blob, name: ShardName::of(&blob, place), hold, moves }
    }

    /// Keeps the shard in place while this lives.
    ///
    /// # Errors
    /// [`Error::NotFound`] if it is gone already; [`Error::Unreachable`].
    pub(super) async fn hold(&self) -> Result<()> {
        self.hold.borrow_mut().take_if(|channel| channel.link().is_broken());
        if self.hold.borrow().is_some() {
            return Ok(());
        }
        let channel = self.node.pin(&[self.name]).await?;
        // Another read may have been faster.
        self.hold.borrow_mut().get_or_insert(channel);
        Ok(())
    }

    /// Reads blocks that lie in one extent.
    pub(super) async fn read(&self, rows: Range<u64>) -> Result<Buf> {
        if self.blob.size > SMALL_BLOB_BYTES as u64 {
            // Without a free stream the shard is read unpinned, which fails only if it is deleted meanwhile.
            self.hold().await.or_else(|error| if error == NO_CHANNEL { Ok(()) } else { Err(error) })?;
        }
        let len = self.blob.framed(self.name.shard, &rows);
        let read = Rows { shard: Some(Named::one(self.name)), start: rows.start, bytes: len as u64 };
        let _timed = self.node.links.time_read(self.node.number);
        let read = message(Kind::Read, &read, Buf::empty());
        let blocks = reading(pin!(self.node.call(read, Kind::Blocks))).await?;
        if blocks.bulk.len() == len { Ok(blocks.bulk) } else { Err(Corrupt::Short.into()) }
    }

    /// Whether the next read may succeed after one that ended with `error`: the record of a small blob may have moved just
    /// when it was read.
    pub(super) fn looks_again(&self, error: &Error) -> bool {
        let moved = matches!(error, Error::Corrupt(_) | Error::NotFound);
        self.moves.set(self.moves.get().saturating_add(1));
        moved && self.blob.size <= SMALL_BLOB_BYTES as u64 && self.moves.get() <= MOVES
    }
}
