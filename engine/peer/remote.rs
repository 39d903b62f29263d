//! Shards at other nodes: what [`super::writer`] and [`super::reader`] do here, over a link.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::time::Duration;

use prost::Message as _;

use super::host::{Failed, Held as HeldShard, Kind, Named, Rows, Write, blob_message, data_ids_of, message};
use super::link::{Channel, End, Link, Message};
use super::links::Links;
use super::{BlobRef, SmallBlob};
use crate::budget::Held;
use crate::buf::Buf;
use crate::error::{Corrupt, Error, Result};
use crate::format::BlobHeader;
use crate::ids::DataId;
use crate::limits::SMALL_BLOB_BYTES;
use crate::placement::Partition;

/// Blobs in one question.
const IDS_AT_ONCE: usize = if cfg!(sim) { 2 } else { 500 };

/// Another node.
#[derive(Clone)]
pub struct RemoteNode {
    /// Its number.
    pub number: u16,
    links: Links,
}

fn gone(_: End) -> Error {
    Error::Unreachable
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

    async fn call(&self, question: Message, answer: Kind) -> Result<Message> {
        expect(self.link()?.call(question).await.map_err(gone)?, answer)
    }

    /// Stores a small blob. It is durable on return.
    pub(super) async fn store(&self, blob: SmallBlob) -> Result<()> {
        let store = message(Kind::Store, &blob_message(&blob.header), blob.framed);
        self.call(store, Kind::Done).await.map(drop)
    }

    /// Those of some blobs, which this node has made, that its writers have in their hands.
    pub(super) async fn in_hand(&self, blobs: &[DataId]) -> Result<Vec<DataId>> {
        let mut held = Vec::new();
        for some in blobs.chunks(IDS_AT_ONCE) {
            let question = message(Kind::InHand, &Named::all(some), Buf::empty());
            let answer = self.call(question, Kind::InHand).await?;
            let Named { ids, .. } = Named::decode(&answer.body[..]).map_err(|_| Corrupt::Body)?;
            held.extend(data_ids_of(&ids)?);
        }
        Ok(held)
    }

    /// Deletes blobs of one partition. The delete is durable on return.
    pub(super) async fn delete(&self, partition: Partition, data_ids: &[DataId]) -> Result<()> {
        let delete = Named { partition: partition.into(), ..Named::all(data_ids) };
        self.call(message(Kind::Delete, &delete, Buf::empty()), Kind::Done).await.map(drop)
    }
}

/// Writes one shard to another node.
pub(crate) struct RemoteWriter {
    node: RemoteNode,
    write: Write,
    channel: Option<Channel>,
    /// The memory of the last blocks, which may still be on their way.
    sending: Option<Held>,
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
        send(self.channel().await?, blocks).await?;
        self.sending = held;
        Ok(())
    }

    async fn channel(&mut self) -> Result<&mut Channel> {
        if self.channel.is_none() {
            let open = message(Kind::Write, &self.write, Buf::empty());
            self.channel = Some(self.node.link()?.open(open).await.map_err(gone)?);
        }
        Ok(self.channel.as_mut().unwrap_or_else(|| unreachable!("opened above")))
    }

    /// Makes the shard durable and findable.
    pub(super) async fn finish(mut self, blob: BlobHeader) -> Result<()> {
        if self.channel.is_none() {
            // A blob of a few blocks leaves some shards empty.
            return self.node.link().map(drop);
        }
        let channel = self.channel().await?;
        send(channel, message(Kind::Finish, &blob_message(&blob), Buf::empty())).await?;
        expect(channel.receive().await.map_err(gone)?, Kind::Done).map(drop)
    }
}

/// How often a small blob is read again whose record may just have moved.
const MOVES: u8 = 2;

/// Reads one shard from another node.
pub(crate) struct RemoteReader {
    node: RemoteNode,
    blob: BlobRef,
    shard: u8,
    /// Keeps the shard in place while it is open, under a number.
    hold: RefCell<Option<(Channel, u64)>>,
    moves: Cell<u8>,
}

impl RemoteReader {
    pub(super) fn new(node: &RemoteNode, blob: BlobRef, place: u8) -> RemoteReader {
        let (hold, moves) = (RefCell::default(), Cell::default());
        RemoteReader { node: node.clone(), blob, shard: blob.shard_at(place), hold, moves }
    }

    pub(super) fn shard(&self) -> u8 {
        self.shard
    }

    pub(super) fn patience(&self) -> Duration {
        self.node.read_patience()
    }

    fn named(&self) -> Named {
        let BlobRef { partition, data_id, .. } = self.blob;
        Named { partition: partition.into(), ids: vec![data_id.0.to_vec()], shard: self.shard.into() }
    }

    /// Keeps the shard in place while this lives.
    ///
    /// # Errors
    /// [`Error::NotFound`] if it is gone already; [`Error::Unreachable`].
    pub(super) async fn hold(&self) -> Result<()> {
        if self.hold.borrow().is_some() {
            return Ok(());
        }
        let hold = message(Kind::Hold, &self.named(), Buf::empty());
        let mut channel = self.node.link()?.open(hold).await.map_err(gone)?;
        let answer = expect(channel.receive().await.map_err(gone)?, Kind::Done)?;
        let HeldShard { number } = HeldShard::decode(&answer.body[..]).map_err(|_| Corrupt::Body)?;
        // Another read may have been faster.
        self.hold.borrow_mut().get_or_insert((channel, number));
        Ok(())
    }

    /// Reads blocks that lie in one extent.
    pub(super) async fn read(&self, rows: Range<u64>) -> Result<Buf> {
        if self.blob.size > SMALL_BLOB_BYTES as u64 {
            self.hold().await?;
        }
        let len = self.blob.framed(self.shard, &rows);
        let held = self.hold.borrow().as_ref().map_or(0, |(_, number)| *number);
        let read = Rows { shard: Some(self.named()), start: rows.start, bytes: len as u64, held };
        let _timed = self.node.links.time_read(self.node.number);
        let blocks = self.node.call(message(Kind::Read, &read, Buf::empty()), Kind::Blocks).await?;
        if blocks.bulk.len() == len { Ok(blocks.bulk) } else { Err(Corrupt::Short.into()) }
    }

    /// Whether the next read may succeed after one that ended with `error`: the record of a small blob may have moved just
    /// when it was read.
    pub(super) fn looks_again(&self, error: &Error) -> bool {
        let moved = matches!(error, Error::Corrupt(_) | Error::NotFound);
        self.moves.set(self.moves.get() + 1);
        moved && self.blob.size <= SMALL_BLOB_BYTES as u64 && self.moves.get() <= MOVES
    }
}
