//! The messages of the shard protocol, which nodes exchange over a link (a multiplexed connection).
//!
//! | request | response |
//! |---|---|
//! | store a small shard | done, once durable |
//! | write a shard: runs of blocks, then finish | done, once durable |
//! | pin shards | done; the pins last until the channel is dropped |
//! | read some blocks of a shard | the blocks |
//! | locate shards | their places |
//! | read several whole shards | their blocks |
//! | delete blobs | done, once deleted |
//! | verify a shard that could not be read | done, once it is queued |
//! | which of these blobs are in flight | their data ids |
//!
//! Guarantee: field numbers and message kinds never change.

use super::blob::ShardName;
use crate::erasure::REED_SOLOMON;
use crate::error::{Corrupt, Error, IoOperation, Result};
use crate::format::BlobHeader;
use crate::ids::DataId;
use crate::limits::{EXTENT_BYTES, MAX_EXTENTS};
use crate::placement::{DriveId, PARTITIONS, Partition, Profile};
use crate::transport::link::Message;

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
    /// [`Shards`] in the request, [`Places`] in the response. Used only for a drive that may be a hard drive.
    Locate = 140,
    /// [`WholeShards`]. Used only for a drive that may be a hard drive.
    ReadAll = 141,
}

/// The header of a blob.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Blob {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) data_id: Vec<u8>,
    #[prost(uint32, tag = "2")]
    pub(super) partition: u32,
    #[prost(uint32, tag = "3")]
    pub(super) k: u32,
    #[prost(uint32, tag = "4")]
    pub(super) m: u32,
    #[prost(uint32, tag = "5")]
    pub(super) codec: u32,
    #[prost(uint32, tag = "6")]
    pub(super) blocks: u32,
    #[prost(uint64, tag = "7")]
    pub(super) payload_bytes: u64,
    #[prost(uint64, tag = "8")]
    pub(super) created_ms: u64,
    #[prost(uint32, tag = "9")]
    pub(super) drive: u32,
    /// The index of a small shard; 0 for a copy of a small blob.
    #[prost(uint32, tag = "10")]
    pub(super) shard: u32,
}

/// A shard to be written.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Write {
    #[prost(uint32, tag = "1")]
    pub(super) partition: u32,
    #[prost(uint32, tag = "2")]
    pub(super) shard: u32,
    /// The [framed](crate::frame) length of the shard, if known.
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

    pub(super) fn shard_name(&self) -> Result<ShardName> {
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

/// At most [`crate::limits::LOCATED_PARTS`] shards.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Shards {
    #[prost(message, repeated, tag = "1")]
    pub(super) shards: Vec<BlobIds>,
}

/// The stored form of the [`super::Place`] of each shard of a request.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Places {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) places: Vec<u8>,
}

/// A request to read at most [`crate::limits::LOCATED_PARTS`] shards of one drive, with at most
/// [`crate::limits::SPAN_READ_BYTES`] in total.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct WholeShards {
    #[prost(message, repeated, tag = "1")]
    pub(super) shards: Vec<BlobIds>,
    /// The framed length of each shard.
    #[prost(uint32, repeated, tag = "2")]
    pub(super) lengths: Vec<u32>,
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
    /// Whether the read should yield to client reads. This is only a hint, which a peer may ignore, so adding it did
    /// not need a new generation.
    #[prost(bool, tag = "5")]
    pub(super) is_background: bool,
}

/// An error response.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Failed {
    #[prost(enumeration = "Reason", tag = "1")]
    pub(super) reason: i32,
    #[prost(string, tag = "2")]
    pub(super) message: String,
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

pub(super) const MALFORMED: Error = Error::Invalid("malformed shard protocol message");

pub(super) fn partition_of(number: u32) -> Result<Partition> {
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

pub(super) fn shard_of(number: u32) -> Result<u8> {
    u8::try_from(number).map_err(|_| MALFORMED)
}

impl Blob {
    pub(super) fn header(self) -> Result<BlobHeader> {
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

pub(super) fn decode<M: prost::Message + Default>(body: &[u8]) -> Result<M> {
    M::decode(body).map_err(|_| MALFORMED)
}
