//! Server side of the shard protocol: defines its messages, and handles the requests that other nodes send over a link
//! (a multiplexed connection).
//!
//! | request | response |
//! |---|---|
//! | store a small shard | done, once durable |
//! | write a shard: runs of blocks, then finish | done, once durable |
//! | pin shards | done; the pins last until the channel is dropped |
//! | read some blocks of a shard | the blocks |
//! | delete blobs | done, once deleted |
//! | verify a shard that could not be read | done, once it is queued |
//! | which of these blobs are in flight | their data ids |
//!
//! Guarantees: field numbers and message kinds never change; every field and length is validated before use; a stored
//! shard is not overwritten. Block checksums are not verified here.

use std::sync::Arc;

use super::blob::ShardName;
use super::home::ALREADY_STORED;
use super::reader::read_located;
use super::request::{DRIVE_MISSING, StoreRequest};
use super::writer::LocalWriter;
use super::{Blocks, Hold, LocalDrive, ShardStore, SmallShard};
use crate::budget::Class;
use crate::buf::Buf;
use crate::drives::UnconfirmedShard;
use crate::erasure::REED_SOLOMON;
use crate::error::{Corrupt, Error, IoOperation, Result};
use crate::format::BlobHeader;
use crate::frame::{block_count, framed_len};
use crate::hash::Ranges;
use crate::ids::DataId;
use crate::limits::{
    BLOCK_BYTES, EXTENT_BYTES, LINK_BULK_BYTES, LOCATED_PARTS, MAX_EXTENTS, MAX_RECORD_BODY_BYTES,
    PIECE_BLOCKS, SMALL_BLOB_BYTES,
};
use crate::placement::{DriveId, PARTITIONS, Partition, Profile};
use crate::transport::link::{Channel, Message};

/// Maximum length of an error message accepted from a peer, in characters.
const MESSAGE_CHARS: usize = 300;

/// The kind of a shard protocol message, which determines its body. The numbers must never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub(super) enum ShardOp {
    /// [`Blob`], with the size of one small shard, and the blocks of that shard.
    Store = 128,
    /// [`Write`]. [`ShardOp::Blocks`] and [`ShardOp::Finish`] follow.
    Write = 129,
    /// Blocks, in a request or a response.
    Blocks = 130,
    /// [`Blob`]: the shard is complete.
    Finish = 131,
    // 132 is reserved: it pinned one shard.
    /// [`ReadBlocks`].
    Read = 133,
    /// [`BlobIds`].
    Delete = 134,
    /// Success, with no body.
    Done = 135,
    /// [`Failed`].
    Failed = 136,
    /// [`BlobIds`], in both the request and the response.
    InFlight = 137,
    /// [`Shards`].
    Pin = 138,
    /// [`BlobIds`], with the data id of one blob.
    Verify = 139,
}

/// The header of a blob.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Blob {
    #[prost(bytes = "vec", tag = "1")]
    data_id: Vec<u8>,
    #[prost(uint32, tag = "2")]
    partition: u32,
    #[prost(uint32, tag = "3")]
    k: u32,
    #[prost(uint32, tag = "4")]
    m: u32,
    #[prost(uint32, tag = "5")]
    codec: u32,
    #[prost(uint32, tag = "6")]
    blocks: u32,
    #[prost(uint64, tag = "7")]
    payload_bytes: u64,
    #[prost(uint64, tag = "8")]
    created_ms: u64,
    #[prost(uint32, tag = "9")]
    drive: u32,
    /// The index of a small shard; 0 for a copy of a small blob.
    #[prost(uint32, tag = "10")]
    shard: u32,
}

/// A shard to be written.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Write {
    #[prost(uint32, tag = "1")]
    pub(super) partition: u32,
    #[prost(uint32, tag = "2")]
    pub(super) shard: u32,
    /// The framed length of the shard, if known.
    #[prost(uint64, optional, tag = "3")]
    pub(super) total: Option<u64>,
    #[prost(uint32, tag = "4")]
    pub(super) drive: u32,
}

/// Identifies several blobs, or one shard of one blob.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct BlobIds {
    #[prost(uint32, tag = "1")]
    pub(super) partition: u32,
    #[prost(bytes = "vec", repeated, tag = "2")]
    pub(super) ids: Vec<Vec<u8>>,
    #[prost(uint32, tag = "3")]
    pub(super) shard: u32,
    #[prost(uint32, tag = "4")]
    pub(super) drive: u32,
}

impl BlobIds {
    /// Identifies blobs in any partition.
    pub(super) fn all(blobs: &[DataId]) -> BlobIds {
        BlobIds {
            ids: blobs.iter().map(|id| id.0.to_vec()).collect(),
            ..BlobIds::default()
        }
    }

    /// Identifies one shard.
    pub(super) fn one(name: ShardName) -> BlobIds {
        BlobIds {
            drive: name.drive.0,
            partition: name.partition.into(),
            ids: vec![name.data_id.0.to_vec()],
            shard: name.shard.into(),
        }
    }

    fn shard_name(&self) -> Result<ShardName> {
        let [id] = &self.ids[..] else {
            return Err(MALFORMED);
        };
        Ok(ShardName {
            drive: DriveId(self.drive),
            partition: partition_of(self.partition)?,
            data_id: data_id_of(id)?,
            shard: shard_of(self.shard)?,
        })
    }
}

/// At most [`LOCATED_PARTS`] shards.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Shards {
    #[prost(message, repeated, tag = "1")]
    pub(super) shards: Vec<BlobIds>,
}

/// A request to read consecutive blocks of a shard, all in one extent.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct ReadBlocks {
    #[prost(message, optional, tag = "1")]
    pub(super) shard: Option<BlobIds>,
    /// The first block.
    #[prost(uint64, tag = "2")]
    pub(super) start: u64,
    /// The total framed length of the blocks.
    #[prost(uint64, tag = "3")]
    pub(super) bytes: u64,
    // Tag 4 is reserved: it held the number of a pin.
}

/// An error response.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Failed {
    #[prost(enumeration = "Reason", tag = "1")]
    reason: i32,
    #[prost(string, tag = "2")]
    message: String,
}

/// The error code of a [`Failed`] response. The numbers must never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
enum Reason {
    Other = 0,
    NotFound = 1,
    Full = 2,
    Busy = 3,
    Corrupt = 4,
    Closed = 5,
}

impl From<Error> for Failed {
    fn from(error: Error) -> Failed {
        let reason = match &error {
            Error::NotFound => Reason::NotFound,
            Error::Full => Reason::Full,
            Error::Busy(_) | Error::DiskStalled => Reason::Busy,
            Error::Corrupt(_) => Reason::Corrupt,
            Error::Closed | Error::Unreachable => Reason::Closed,
            Error::Invalid(_)
            | Error::TooLarge { .. }
            | Error::Unsupported(_)
            | Error::Io { .. } => Reason::Other,
        };
        Failed {
            reason: reason.into(),
            message: error.to_string(),
        }
    }
}

impl From<Failed> for Error {
    fn from(failed: Failed) -> Error {
        match failed.reason() {
            Reason::NotFound => Error::NotFound,
            Reason::Full => Error::Full,
            Reason::Busy => Error::Busy(crate::error::busy::PEER_BUSY),
            Reason::Corrupt => Corrupt::Body.into(),
            Reason::Closed => Error::Unreachable,
            Reason::Other => {
                let kind = std::io::ErrorKind::Other;
                let printable = failed.message.chars().filter(|letter| !letter.is_control());
                let message = printable.take(MESSAGE_CHARS).collect::<String>().into();
                Error::Io {
                    during: IoOperation::Other("complete a request on another node"),
                    kind,
                    message,
                }
            }
        }
    }
}

/// Converts a blob header to its message. The receiver numbers the extents itself.
pub(super) fn blob_message(drive: DriveId, header: &BlobHeader) -> Blob {
    Blob {
        drive: drive.0,
        data_id: header.data_id.0.to_vec(),
        partition: header.partition.into(),
        k: header.k.into(),
        m: header.m.into(),
        codec: header.codec.into(),
        blocks: header.blocks,
        payload_bytes: header.payload_bytes,
        created_ms: header.created_ms,
        shard: header.shard.into(),
    }
}

/// Encodes a message of this kind.
pub(super) fn message<B>(kind: ShardOp, body: &impl prost::Message, bulk: B) -> Message<B> {
    Message {
        kind: kind as u16,
        body: body.encode_to_vec(),
        bulk,
    }
}

const MALFORMED: Error = Error::Invalid("malformed shard protocol message");

fn partition_of(number: u32) -> Result<Partition> {
    Partition::try_from(number)
        .ok()
        .filter(|partition| *partition < PARTITIONS)
        .ok_or(MALFORMED)
}

fn data_id_of(id: &[u8]) -> Result<DataId> {
    id.try_into().map(DataId).map_err(|_| MALFORMED)
}

pub(super) fn data_ids_of(ids: &[Vec<u8>]) -> Result<Vec<DataId>> {
    ids.iter().map(|id| data_id_of(id)).collect()
}

fn shard_of(number: u32) -> Result<u8> {
    u8::try_from(number).map_err(|_| MALFORMED)
}

impl Blob {
    fn header(self) -> Result<BlobHeader> {
        let profile = Profile {
            k: shard_of(self.k)?,
            m: shard_of(self.m)?,
        };
        let codec = if profile.k > 1 { REED_SOLOMON } else { 0 };
        if !profile.is_valid() || self.codec != u32::from(codec) {
            return Err(Error::Invalid(
                "the shard header has an impossible profile or codec",
            ));
        }
        if self.payload_bytes > MAX_EXTENTS as u64 * EXTENT_BYTES {
            return Err(Error::Invalid(
                "the shard header has a size above the limit",
            ));
        }
        Ok(BlobHeader {
            data_id: data_id_of(&self.data_id)?,
            shard: shard_of(self.shard)?,
            k: profile.k,
            m: profile.m,
            codec,
            partition: partition_of(self.partition)?,
            last: true,
            blocks: self.blocks,
            payload_bytes: self.payload_bytes,
            created_ms: self.created_ms,
            ..BlobHeader::default()
        })
    }
}

fn decode<M: prost::Message + Default>(body: &[u8]) -> Result<M> {
    M::decode(body).map_err(|_| MALFORMED)
}

/// Handles the request that another node sends on a channel.
pub async fn serve(shards: ShardStore, mut channel: Channel) {
    let Ok(request) = channel.receive().await else {
        return;
    };
    let kind = request.kind;
    let result = handle(&shards, &mut channel, request).await;
    if let Err(error @ (Error::Invalid(_) | Error::Unsupported(_) | Error::Io { .. })) = &result {
        tracing::warn!(kind, %error, "a peer's shard request failed");
    }
    let response =
        result.unwrap_or_else(|error| message(ShardOp::Failed, &Failed::from(error), Buf::empty()));
    // If the response is lost, the other node sees the channel close. If it then abandons the
    // shard, the list of arrivals lets this node delete it.
    channel.finish(response).await.ok();
}

fn drive_of(shards: &ShardStore, drive: u32) -> Result<LocalDrive> {
    shards.drive(DriveId(drive)).ok_or(DRIVE_MISSING)
}

/// Runs the operation that stores a peer's shard, and tracks the shard until a command names it.
async fn track_arrival(
    drive: &LocalDrive,
    header: BlobHeader,
    store: impl Future<Output = Result<()>>,
) -> Result<()> {
    let arrivals = &drive.shards.node_drives().arrivals;
    let shard = UnconfirmedShard {
        drive: drive.id(),
        partition: header.partition,
        data_id: header.data_id,
    };
    let is_tracked = arrivals.begin(shard);
    let stored = store.await;
    arrivals.end(shard);
    if !is_tracked {
        crate::reach!("arrivals-overflow");
        drive.disk().note_orphans();
    }
    stored
}

fn done() -> Message {
    message(ShardOp::Done, &(), Buf::empty())
}

async fn handle(shards: &ShardStore, channel: &mut Channel, request: Message) -> Result<Message> {
    let Message { kind, body, bulk } = request;
    match ShardOp::try_from(i32::from(kind)) {
        Ok(ShardOp::Store) => {
            let blob = decode::<Blob>(&body)?;
            store(&drive_of(shards, blob.drive)?, blob.header()?, bulk).await?;
            Ok(done())
        }
        Ok(ShardOp::Verify) => {
            let name = decode::<BlobIds>(&body)?.shard_name()?;
            shards.add_suspect(UnconfirmedShard {
                drive: drive_of(shards, name.drive.0)?.id(),
                partition: name.partition,
                data_id: name.data_id,
            });
            Ok(done())
        }
        Ok(ShardOp::Write) => {
            write(shards, channel, decode(&body)?).await?;
            Ok(done())
        }
        Ok(ShardOp::Delete) => {
            let blobs = decode::<BlobIds>(&body)?;
            let drive = drive_of(shards, blobs.drive)?;
            let partition = partition_of(blobs.partition)?;
            // The shards stay among the arrivals: one of them may be stored only after this delete.
            drive.delete(partition, data_ids_of(&blobs.ids)?).await?;
            Ok(done())
        }
        Ok(ShardOp::InFlight) => {
            let BlobIds { ids, .. } = decode(&body)?;
            let in_flight = shards.filter_in_flight(data_ids_of(&ids)?).await?;
            let response = BlobIds::all(&in_flight);
            Ok(message(ShardOp::InFlight, &response, Buf::empty()))
        }
        Ok(ShardOp::Pin) => {
            let Shards { shards: requested } = decode(&body)?;
            if requested.len() > LOCATED_PARTS {
                return Err(MALFORMED);
            }
            let names: Result<Vec<_>> = requested.iter().map(BlobIds::shard_name).collect();
            let _pins = shards.pin(names?).await?;
            // The pins may last for hours, so free the request now.
            drop((requested, body));
            if channel.send(done()).await.is_ok() {
                // Keep the pins until the other node drops the channel.
                let _ = channel.receive().await;
            }
            Ok(done())
        }
        Ok(ShardOp::Read) => {
            let blocks = read(shards, decode(&body)?).await?;
            Ok(message(ShardOp::Blocks, &(), blocks))
        }
        _ => Err(Error::Unsupported("a request of a later version")),
    }
}

/// Reads consecutive blocks of a shard.
async fn read(shards: &ShardStore, request: ReadBlocks) -> Result<Buf> {
    if !(1..=LINK_BULK_BYTES as u64).contains(&request.bytes) {
        return Err(MALFORMED);
    }
    let len = request.bytes as usize;
    let name = request.shard.ok_or(MALFORMED)?.shard_name()?;
    // The reader of an erasure-coded blob would take a record that moves during the read for a corrupt one.
    let located = shards.locate_pinned(name, Hold::All).await?;
    let offset = request
        .start
        .checked_mul(BLOCK_BYTES as u64)
        .ok_or(MALFORMED)?;
    let drive = drive_of(shards, name.drive.0)?;
    let (mut blocks, start_in_buffer) = read_located(&drive, &located, offset, len).await?;
    // The record of a small shard may begin anywhere in a page.
    if start_in_buffer > 0 {
        blocks.copy_within(start_in_buffer..start_in_buffer + len, 0);
    }
    blocks.set_len(len);
    Ok(blocks)
}

/// Stores a copy of a small blob, or a small shard of an erasure-coded one.
async fn store(drive: &LocalDrive, header: BlobHeader, framed: Buf) -> Result<()> {
    let size = header.payload_bytes;
    let is_possible = if header.k == 1 {
        header.shard == 0 && size <= SMALL_BLOB_BYTES as u64
    } else {
        header.shard < header.k + header.m && (1..=MAX_RECORD_BODY_BYTES).contains(&framed.len())
    };
    if !is_possible
        || framed.len() as u64 != framed_len(size)
        || u64::from(header.blocks) != block_count(size)
    {
        return Err(Error::Invalid("the small shard does not match its header"));
    }
    drive.check_disk()?;
    let store = async {
        let framed = Arc::new(framed);
        let request = StoreRequest::StoreNew(SmallShard { header, framed });
        drive.call(header.partition, request).await?;
        Ok(())
    };
    track_arrival(drive, header, store).await
}

/// Writes a shard. If the other node drops the channel before the shard is complete, the shard is discarded.
async fn write(shards: &ShardStore, channel: &mut Channel, write: Write) -> Result<()> {
    let partition = partition_of(write.partition)?;
    let shard = shard_of(write.shard)?;
    let drive = drive_of(shards, write.drive)?;
    drive.check_disk()?;
    let mut writer = LocalWriter::new(&drive, partition, shard, write.total);
    let holder = shards.budget().holder();
    let mut received: u64 = 0;
    loop {
        let Message { kind, body, bulk } =
            channel.receive().await.map_err(|_| Error::Unreachable)?;
        if kind == ShardOp::Blocks as u16 {
            let len = bulk.len();
            if !(1..=PIECE_BLOCKS * BLOCK_BYTES).contains(&len)
                || !received.is_multiple_of(BLOCK_BYTES as u64)
            {
                return Err(Error::Invalid(
                    "a run of blocks is empty, too long, or follows a short block",
                ));
            }
            let held = holder.try_acquire(Class::Large, len);
            let is_budgeted = held.is_some();
            let extent_bytes = holder.extent_bytes(received);
            let blocks = Blocks {
                buf: bulk,
                held,
                unhashed: Ranges::new(),
            };
            writer.append(&holder, extent_bytes, blocks, len).await?;
            if !is_budgeted {
                // Waiting for memory could deadlock with the peer. The link's window covers the blocks until the next receive.
                writer.flush().await?;
            }
            received += len as u64;
        } else if kind == ShardOp::Finish as u16 {
            let header = decode::<Blob>(&body)?.header()?;
            if header.partition != partition
                || shard >= header.k + header.m
                || header.payload_bytes <= SMALL_BLOB_BYTES as u64
            {
                return Err(Error::Invalid("the shard does not match its header"));
            }
            if drive
                .locate(partition, header.data_id, shard, Hold::Extents)
                .await
                .is_ok()
            {
                return Err(ALREADY_STORED);
            }
            writer.flush().await?;
            return track_arrival(&drive, header, writer.finish(header)).await;
        } else {
            return Err(MALFORMED);
        }
    }
}

#[cfg(test)]
mod tests;
