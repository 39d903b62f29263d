//! The requests that the cores of a node send to each other, and their responses.

use std::any::Any;

use super::blob::SmallShard;
use super::lease::{Hold, LocatedShard, ReservedSpace};
use crate::error::{Error, Result};
use crate::format::BlobHeader;
use crate::ids::DataId;
use crate::placement::group::BlobCount;
use crate::segment::{Location, Sizes};

pub(super) const DRIVE_MISSING: Error = Error::Busy(crate::error::busy::DRIVE_MISSING);
pub(super) const DRIVE_OPENING: Error = Error::Busy(crate::error::busy::DRIVE_OPENING);

/// An extent that is written, ready to be synced and published.
#[derive(Debug)]
pub struct WrittenExtent {
    /// The space that the extent was written to.
    pub space: ReservedSpace,
    /// The header of the extent's publish record.
    pub header: BlobHeader,
    /// The length of the extent's [framed](crate::frame) blocks, in bytes.
    pub length: u32,
}

/// The kinds of space that must not be reused yet, because damage may hide a shard in them that is still needed.
#[derive(Clone, Copy, Debug)]
pub struct Withheld {
    /// The free space of extent segments.
    pub extents: bool,
    /// The log segments that were damaged at startup.
    pub logs: bool,
}

/// An operation at a home core.
#[derive(Debug)]
#[allow(missing_docs, reason = "some fields need no more than their names")]
pub enum StoreRequest {
    /// Stores a small shard, durably.
    Store(SmallShard),
    /// Like `Store`, but refused if the shard is stored already.
    StoreNew(SmallShard),
    /// Reserves space for an extent of this many framed bytes.
    Reserve {
        /// Framed bytes.
        bytes: u64,
    },
    /// Syncs the written extents of one shard and adds them to the index.
    Publish(Vec<WrittenExtent>),
    /// Locates a shard and pins it.
    Locate {
        /// The id under which the shard is stored.
        data_id: DataId,
        shard: u8,
        /// What to pin.
        hold: Hold,
    },
    /// Like `Locate`, for many blobs, each with the number of its shard.
    LocateAll(Vec<(DataId, u8)>, Hold),
    /// Deletes blobs, durably. Blobs that are not stored are not an error.
    Delete(Vec<DataId>),
    /// Like `Delete`, but counts the blobs as orphans.
    DeleteOrphans(Vec<DataId>),
    /// Removes all marks, which begins an inventory.
    Unmark,
    /// Marks shards as referenced, and returns the shards that the store does not have.
    Mark(Vec<DataId>),
    /// Marks shards as referenced, and returns the shards of which the store holds any part. The request is for
    /// *strays*: shards whose partition belongs to another store.
    MarkStrays(Vec<DataId>),
    /// Returns the marked shards among these.
    Marked(Vec<DataId>),
    /// Returns the shards that are not marked.
    Unmarked,
    /// Counts the shards that are not marked.
    CountUnmarked,
    /// Releases the space that the store withheld at startup, except the kinds that are set.
    EndWithholding(Withheld),
    /// Tests whether the store can be written.
    TryWrite,
    /// Looks for segment files that were removed or replaced.
    CheckFiles,
}

/// Identifies a store of this node.
#[derive(Clone, Copy, Debug)]
pub struct StoreId {
    /// The drive's slot in [`crate::drives::NodeDrives`].
    pub(super) slot: usize,
    pub(super) store: usize,
}

/// The reply to the [`StoreRequest`] of the same kind.
#[derive(Debug)]
pub enum StoreReply {
    /// The location of the small shard.
    Stored(Location),
    /// The reserved space.
    Reserved(ReservedSpace),
    /// The shards that were found.
    Blobs(Vec<DataId>),
    /// The number of shards, and their bytes.
    Count(BlobCount),
    /// Whether the store withholds space.
    Withholds(bool),
    /// The location of the shard.
    Located(LocatedShard),
    /// The location of each shard, in order.
    AllLocated(Vec<Result<LocatedShard>>),
    /// Success, with no result.
    Done,
}

/// A request about the drive in one slot, which is sent to each core. The response is a boolean.
#[derive(Clone, Copy, Debug)]
pub enum SlotRequest {
    /// Begins to open the drive's stores.
    Open(Sizes),
    /// Asks whether no reader pins a shard of the drive.
    IsUnpinned,
    /// Begins to close the drive's stores, and asks whether that is complete.
    Close,
}

/// A request from one core to another.
pub enum MeshRequest {
    /// An operation on a store.
    Store(StoreId, StoreRequest),
    /// A request about the drive in a slot.
    Slot(usize, SlotRequest),
    /// Asks which of these blobs are in flight on the target core.
    InFlight(Vec<DataId>),
    /// An opaque request of a higher layer.
    Other(Box<dyn Any + Send>),
}

/// The response to the [`MeshRequest`] of the same kind.
pub enum MeshResponse {
    /// The result of the operation.
    Store(Result<StoreReply>),
    /// The answer to a [`SlotRequest`].
    Slot(bool),
    /// The blobs that are in flight.
    InFlight(Vec<DataId>),
    /// An opaque response of a higher layer.
    Other(Box<dyn Any + Send>),
}
