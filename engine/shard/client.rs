//! Client side of the shard protocol: writes, reads, [pins](super::pin) and deletes shards on another node. It is the
//! remote counterpart of [`super::writer`] and [`super::reader`].
//!
//! Requests travel over a [link](crate::transport::link), a multiplexed connection. A pin or the write of a large shard
//! occupies a *stream*, one of the link's limited number of long-lived channels.
//!
//! Every wait for the peer times out after [`PEER_TIMEOUT`]. The wait for a write is also aborted at its next periodic
//! check if the peer reports the drive as faulty, opening, slow, unstable or corrupting, or if the peer has become
//! [skipped](crate::transport::peer_health) because its links keep failing.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::pin::{Pin, pin};
use std::time::Duration;

use futures_lite::future::try_zip;
use prost::Message as _;

use super::blob::{ShardName, StoredShard};
use super::protocol::{
    BlobIds, Failed, Places, ReadBlocks, ShardOp, Shards, WholeShards, Write, blob_message,
    data_ids_of, message,
};
use super::{Place, SmallShard, deadline};
use crate::budget::BudgetPermit;
use crate::buf::Buf;
use crate::drives::UnconfirmedShard;
use crate::error::{Corrupt, Error, Result};
use crate::format::BlobHeader;
use crate::ids::DataId;
use crate::limits::{IDS_PER_REQUEST, PEER_TIMEOUT, SMALL_BLOB_BYTES};
use crate::placement::{DriveId, Partition};
use crate::transport::link::{Bulk, Channel, End, Link, Message};
use crate::transport::link_pool::Links;

/// A client for the shards on a drive of another node.
#[derive(Clone)]
#[allow(missing_docs, reason = "some fields need no more than their names")]
pub struct RemoteDrive {
    pub id: DriveId,
    links: Links,
    /// Whether the node was already skipped when this client was created. The caller has then chosen it for lack of a
    /// better node.
    is_last_resort: bool,
}

fn link_error(end: End) -> Error {
    if end == End::Busy {
        Error::Busy("all channels to another node are in use")
    } else {
        Error::Unreachable
    }
}

/// Waits for a step that does not write to the peer's disk.
async fn wait_for_read<T>(step: Pin<&mut impl Future<Output = Result<T>>>) -> Result<T> {
    let result = deadline::wait(step, PEER_TIMEOUT, || false).await;
    result.unwrap_or(Err(Error::Busy("a request to another node timed out")))
}

/// Checks that a response is of the expected kind.
fn expect(response: Message, kind: ShardOp) -> Result<Message> {
    if response.kind == kind as u16 {
        return Ok(response);
    }
    if response.kind == ShardOp::Failed as u16 {
        return Err(Failed::decode(&response.body[..]).map_or(Error::Unreachable, Error::from));
    }
    Err(Error::Unsupported("the kind of response that a peer sent"))
}

/// Sends a message. If the peer has stopped receiving, returns the error from its response, if any.
async fn send(channel: &mut Channel, message: Message) -> Result<()> {
    let Err(end) = channel.send(message).await else {
        return Ok(());
    };

    let response = channel.receive().await.map_err(link_error)?;
    expect(response, ShardOp::Done)?;
    Err(link_error(end))
}

/// Returns a request that does nothing and carries `bytes` bytes of padding, to test a link. Every version of Hamster
/// answers it and ignores the padding.
pub(super) fn probe_request(bytes: usize) -> Message {
    let mut bulk = Buf::with_capacity(bytes);
    bulk.set_len(bytes);
    bulk.fill(0);
    message(ShardOp::InFlight, &BlobIds::all(&[]), bulk)
}

impl RemoteDrive {
    /// Creates a client for a drive.
    pub fn new(id: DriveId, links: Links) -> RemoteDrive {
        RemoteDrive {
            id,
            is_last_resort: links.is_skipped(id.node()),
            links,
        }
    }

    fn link(&self) -> Result<Link> {
        self.links.link(self.id.node()).ok_or(Error::Unreachable)
    }

    /// Returns how long to wait for a read before hedging it with a read of another shard; [`Duration::MAX`] if the
    /// node is unreachable.
    pub(super) fn hedge_delay(&self) -> Duration {
        self.links.hedge_delay(self.id.node())
    }

    /// Returns the bandwidth-delay product of the link to the node, bytes; 0 if the node is unreachable.
    pub(super) fn bandwidth_delay(&self) -> usize {
        self.link().map_or(0, |link| link.bandwidth_delay())
    }

    /// Whether the node is down or skipped, or the drive is faulty, opening, slow, unstable or corrupting.
    pub(super) fn is_avoided(&self) -> bool {
        self.links.is_skipped(self.id.node()) || self.is_down_or_drive_avoided()
    }

    /// Whether the node reports that the drive may be a hard drive; false if the node is unreachable.
    pub(super) fn may_be_hdd(&self) -> bool {
        self.link()
            .is_ok_and(|link| link.drive_status(self.id.number()).may_be_hdd)
    }

    fn is_down_or_drive_avoided(&self) -> bool {
        self.links
            .link(self.id.node())
            .is_none_or(|link| link.drive_status(self.id.number()).is_avoided())
    }

    /// Whether to stop waiting for a write. A write to a node that was chosen as a last resort continues although the
    /// node is skipped.
    fn should_abort_write(&self) -> bool {
        if self.is_last_resort {
            self.is_down_or_drive_avoided()
        } else {
            self.is_avoided()
        }
    }

    /// Waits for a step that writes to the peer's disk.
    async fn wait_for_write<T>(
        &self,
        step: Pin<&mut impl Future<Output = Result<T>>>,
    ) -> Result<T> {
        let result = deadline::wait(step, PEER_TIMEOUT, || self.should_abort_write()).await;
        result.unwrap_or(Err(Error::Busy(
            "another node's disk or network is too slow",
        )))
    }

    async fn call(&self, request: Message<impl Into<Bulk>>, expected: ShardOp) -> Result<Message> {
        let response = self.link()?.call(request).await.map_err(link_error)?;
        expect(response, expected)
    }

    /// Stores a small shard. It is durable on return.
    pub(super) async fn store(&self, shard: SmallShard) -> Result<()> {
        let store = message(
            ShardOp::Store,
            &blob_message(self.id, &shard.header),
            shard.framed,
        );
        self.wait_for_write(pin!(self.call(store, ShardOp::Done)))
            .await?;
        self.links.record_success(self.id.node());
        Ok(())
    }

    /// Returns the subset of `blobs` whose writes are still [in flight](super::in_flight) on the peer, which must have
    /// created them.
    pub(super) async fn filter_in_flight(&self, blobs: &[DataId]) -> Result<Vec<DataId>> {
        let mut in_flight = Vec::new();
        for batch in blobs.chunks(IDS_PER_REQUEST) {
            let request = message(ShardOp::InFlight, &BlobIds::all(batch), Buf::empty());
            let response = wait_for_read(pin!(self.call(request, ShardOp::InFlight))).await?;
            let BlobIds { ids, .. } =
                BlobIds::decode(&response.body[..]).map_err(|_| Corrupt::Body)?;
            in_flight.extend(data_ids_of(&ids)?);
        }
        Ok(in_flight)
    }

    /// Pins each named shard that the node has, until the returned channel is dropped.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the node has none of the shards, [`Error::Busy`] if no stream is free, and
    /// [`Error::Unreachable`] if the node cannot be reached.
    pub(super) async fn pin(&self, names: &[ShardName]) -> Result<Channel> {
        let channel = self.try_pin(names).await?;
        channel.ok_or_else(|| link_error(End::Busy))
    }

    /// Like [`RemoteDrive::pin`], but returns `None` if no stream is free.
    async fn try_pin(&self, names: &[ShardName]) -> Result<Option<Channel>> {
        let shards = Shards {
            shards: names.iter().copied().map(BlobIds::one).collect(),
        };
        let open = pin!(async {
            let request = message(ShardOp::Pin, &shards, Buf::empty());
            let mut channel = match self.link()?.open(request).await {
                Ok(channel) => channel,
                Err(End::Busy) => return Ok(None),
                Err(end) => return Err(link_error(end)),
            };
            expect(channel.receive().await.map_err(link_error)?, ShardOp::Done)?;
            Ok(Some(channel))
        });
        wait_for_read(open).await
    }

    /// Returns the position of each shard on the drive; see [`super::LocalDrive::places`].
    pub(super) async fn places(&self, names: &[ShardName]) -> Result<Vec<Place>> {
        let mut all_places = Vec::new();
        for batch in names.chunks(IDS_PER_REQUEST) {
            let shards = Shards {
                shards: batch.iter().copied().map(BlobIds::one).collect(),
            };
            let request = message(ShardOp::Locate, &shards, Buf::empty());
            let response = wait_for_read(pin!(self.call(request, ShardOp::Locate))).await?;

            let Places { places } =
                Places::decode(&response.body[..]).map_err(|_| Corrupt::Body)?;
            if places.len() != batch.len() * Place::BYTES {
                return Err(Corrupt::Body.into());
            }
            all_places.extend(places.chunks(Place::BYTES).filter_map(Place::decode));
        }
        Ok(all_places)
    }

    /// Reads whole shards, each given with its framed length; see [`super::LocalDrive::read_all`].
    pub(super) async fn read_all(&self, shards: &[(ShardName, usize)]) -> Result<Buf> {
        let request = WholeShards {
            shards: shards.iter().map(|(name, _)| BlobIds::one(*name)).collect(),
            lengths: shards.iter().map(|(_, len)| *len as u32).collect(),
        };
        let request = message(ShardOp::ReadAll, &request, Buf::empty());
        let blocks = wait_for_read(pin!(self.call(request, ShardOp::Blocks))).await?;

        let total_bytes: usize = shards.iter().map(|(_, len)| len).sum();
        if blocks.bulk.len() != total_bytes {
            return Err(Corrupt::Short.into());
        }
        Ok(blocks.bulk)
    }

    /// Asks the node to verify a shard that could not be read.
    pub(super) async fn report_suspect(&self, shard: UnconfirmedShard) -> Result<()> {
        let shard = BlobIds {
            drive: self.id.0,
            partition: shard.partition.into(),
            ..BlobIds::all(&[shard.data_id])
        };
        let request = message(ShardOp::Verify, &shard, Buf::empty());
        wait_for_read(pin!(self.call(request, ShardOp::Done))).await?;
        Ok(())
    }

    /// Deletes blobs of one partition. The delete is durable on return.
    pub(super) async fn delete(&self, partition: Partition, data_ids: &[DataId]) -> Result<()> {
        let delete = BlobIds {
            drive: self.id.0,
            partition: partition.into(),
            ..BlobIds::all(data_ids)
        };
        let delete = message(ShardOp::Delete, &delete, Buf::empty());
        self.wait_for_write(pin!(self.call(delete, ShardOp::Done)))
            .await
            .map(drop)
    }
}

/// Writes one shard to another node.
pub(crate) struct RemoteWriter {
    drive: RemoteDrive,
    write: Write,
    channel: Option<Channel>,
    /// The memory reservation for the last blocks, which may not have been sent yet.
    pub(super) sending: Option<BudgetPermit>,
}

impl RemoteWriter {
    pub(super) fn new(
        drive: &RemoteDrive,
        partition: Partition,
        shard: u8,
        total: Option<u64>,
    ) -> RemoteWriter {
        let write = Write {
            drive: drive.id.0,
            partition: partition.into(),
            shard: shard.into(),
            total,
        };
        RemoteWriter {
            drive: drive.clone(),
            write,
            channel: None,
            sending: None,
        }
    }

    /// Sends `len` bytes of blocks. Waits while the channel's flow-control window is full.
    pub(super) async fn append(
        &mut self,
        mut bulk: Buf,
        held: Option<BudgetPermit>,
        len: usize,
    ) -> Result<()> {
        bulk.set_len(len);
        let blocks = message(ShardOp::Blocks, &(), bulk);

        // After an error the stream is dropped, so that the peer releases the shard's space.
        let mut channel = match self.channel.take() {
            Some(channel) => channel,
            None => self.drive.wait_for_write(pin!(self.open())).await?,
        };
        self.drive
            .wait_for_write(pin!(send(&mut channel, blocks)))
            .await?;

        self.channel = Some(channel);
        self.sending = held;
        Ok(())
    }

    async fn open(&self) -> Result<Channel> {
        self.drive
            .link()?
            .open(message(ShardOp::Write, &self.write, Buf::empty()))
            .await
            .map_err(link_error)
    }

    /// Makes the shard durable and publishes it. Must not be called after a failed append.
    pub(super) async fn finish(self, blob: BlobHeader) -> Result<()> {
        // A blob of a few blocks leaves some shards empty. No stream was opened for an empty shard, so only check that
        // the node is reachable.
        let Some(mut channel) = self.channel else {
            return self.drive.link().map(drop);
        };

        let finish = pin!(async {
            let header = blob_message(self.drive.id, &blob);
            let request = message(ShardOp::Finish, &header, Buf::empty());
            send(&mut channel, request).await?;
            expect(channel.receive().await.map_err(link_error)?, ShardOp::Done).map(drop)
        });
        self.drive.wait_for_write(finish).await?;

        self.drive.links.record_success(self.drive.id.node());
        Ok(())
    }
}

/// Maximum number of retries when reading a small blob, whose record compaction may just have moved.
const MAX_RETRIES: u8 = 2;

/// Reads one shard from another node.
pub(crate) struct RemoteReader {
    pub(super) drive: RemoteDrive,
    pub(super) shard: StoredShard,
    /// The channel that pins the shard for as long as it is open.
    hold: RefCell<Option<Channel>>,
    /// Whether a read pins the shard, because later reads may follow.
    pub(super) pins: Cell<bool>,
    pub(super) is_background: Cell<bool>,
    retries: Cell<u8>,
}

impl RemoteReader {
    pub(super) fn new(drive: &RemoteDrive, shard: StoredShard) -> RemoteReader {
        let pins = Cell::new(shard.blob.size > SMALL_BLOB_BYTES as u64);
        RemoteReader {
            drive: drive.clone(),
            shard,
            pins,
            hold: RefCell::default(),
            is_background: Cell::new(false),
            retries: Cell::default(),
        }
    }

    /// Pins the shard until this reader is dropped.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the shard is already deleted, and [`Error::Unreachable`] if its node cannot be
    /// reached.
    pub(super) async fn hold(&self) -> Result<()> {
        if self.try_hold().await? {
            Ok(())
        } else {
            Err(link_error(End::Busy))
        }
    }

    /// Like [`RemoteReader::hold`], but returns false if no stream is free.
    async fn try_hold(&self) -> Result<bool> {
        self.hold
            .borrow_mut()
            .take_if(|channel| channel.link().is_broken());
        if self.hold.borrow().is_some() {
            return Ok(true);
        }

        let Some(channel) = self.drive.try_pin(&[self.shard.name]).await? else {
            return Ok(false);
        };
        // A concurrent read may have pinned the shard first.
        self.hold.borrow_mut().get_or_insert(channel);
        Ok(true)
    }

    /// Reads blocks that lie in one extent.
    pub(super) async fn read(&self, stripes: Range<u64>) -> Result<Buf> {
        if !self.pins.get() {
            return self.read_unpinned(stripes).await;
        }

        // Pin and read concurrently. Without a free stream the shard is read unpinned, which fails only if it is
        // deleted meanwhile.
        let (_is_pinned, blocks) = try_zip(self.try_hold(), self.read_unpinned(stripes)).await?;
        Ok(blocks)
    }

    async fn read_unpinned(&self, stripes: Range<u64>) -> Result<Buf> {
        let len = self
            .shard
            .blob
            .framed_bytes(self.shard.name.shard, &stripes);
        let read = ReadBlocks {
            shard: Some(BlobIds::one(self.shard.name)),
            start: stripes.start,
            bytes: len as u64,
            is_background: self.is_background.get(),
        };

        // Do not time a background read. It may wait for its turn, so its latency says nothing about when to hedge a
        // client's read.
        let _timed =
            (!read.is_background).then(|| self.drive.links.time_read(self.drive.id.node()));
        let read = message(ShardOp::Read, &read, Buf::empty());
        let blocks = wait_for_read(pin!(self.drive.call(read, ShardOp::Blocks))).await?;

        if blocks.bulk.len() == len {
            Ok(blocks.bulk)
        } else {
            Err(Corrupt::Short.into())
        }
    }

    /// Whether to retry a read that failed with `error`: the record of a small blob may have moved during the read.
    pub(super) fn should_retry(&self, error: &Error) -> bool {
        let may_have_moved = matches!(error, Error::Corrupt(_) | Error::NotFound);
        self.retries.set(self.retries.get().saturating_add(1));
        may_have_moved
            && self.shard.blob.size <= SMALL_BLOB_BYTES as u64
            && self.retries.get() <= MAX_RETRIES
    }
}
