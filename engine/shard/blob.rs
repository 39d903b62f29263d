//! Describes a blob and its shards: their erasure coding, their names, and the contents of small ones.
//!
//! Payload is *framed* once it is cut into blocks, each with a trailer that holds its checksum ([`crate::frame`]). A
//! *stripe* consists of the blocks with the same index in each shard.

use std::ops::Range;
use std::sync::Arc;

use crate::buf::Buf;
use crate::erasure::{Position, REED_SOLOMON, StripeLayout};
use crate::format::BlobHeader;
use crate::frame::{BlockId, block_count, block_len, framed_len};
use crate::ids::DataId;
use crate::limits::{BLOCK_BYTES, SMALL_BLOB_BYTES};
use crate::placement::{DriveId, Partition, Profile};

/// The id, profile and size of a blob; stored with the object's metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlobRef {
    /// The blob's id.
    pub data_id: DataId,
    /// The blob's partition, which determines the home core.
    pub partition: Partition,
    /// The blob's numbers of data and parity shards.
    pub profile: Profile,
    /// Erasure codec; 0 if there is none.
    pub codec: u8,
    /// Payload size, bytes.
    pub size: u64,
}

impl BlobRef {
    /// Describes a blob with the codec that its profile implies.
    pub fn new(data_id: DataId, partition: Partition, profile: Profile, size: u64) -> BlobRef {
        BlobRef {
            data_id,
            partition,
            profile,
            codec: if profile.k > 1 { REED_SOLOMON } else { 0 },
            size,
        }
    }

    /// Returns the number of the shard that is stored on the drive at `index` in the blob's drive list. The copies of a
    /// small blob are all shard 0.
    pub fn shard_at(&self, index: u8) -> u8 {
        if self.size <= SMALL_BLOB_BYTES as u64 {
            0
        } else {
            index
        }
    }

    /// Returns how the blob's blocks are distributed over its shards.
    pub(crate) fn layout(&self) -> StripeLayout {
        StripeLayout {
            profile: self.profile,
            size: self.size,
        }
    }

    /// Returns the framed length of a shard's blocks in these stripes, in bytes.
    pub(crate) fn framed_bytes(&self, shard: u8, stripes: &Range<u64>) -> usize {
        let last = self.layout().payload(Position {
            shard,
            stripe: stripes.end - 1,
        });
        (stripes.end - stripes.start - 1) as usize * BLOCK_BYTES + block_len(last)
    }

    /// Returns the id that the checksum of payload block `block` covers: its blob, its shard, and its index in that
    /// shard.
    pub(crate) fn block_id(&self, block: u64) -> BlockId {
        let Position { shard, stripe } = Position::of_block(self.profile, block);
        BlockId {
            data_id: self.data_id,
            shard,
            block: stripe as u32,
        }
    }
}

/// Where one shard of a blob is stored, according to the blob's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardAddress {
    /// The drive; [`DriveId::NONE`] if the shard was never written.
    pub drive: DriveId,
    /// The id under which the drive stores the shard: the blob's data id, or a new id if the shard
    /// was moved or rebuilt. The checksums of its blocks always cover the blob's data id.
    pub stored_as: DataId,
    /// Whether the drive has reported the shard as missing or corrupt. Some of its blocks may still
    /// be readable.
    pub is_damaged: bool,
}

/// Identifies a shard on a drive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ShardName {
    pub(super) drive: DriveId,
    pub(super) partition: Partition,
    /// The id under which the drive stores the shard.
    pub(super) data_id: DataId,
    pub(super) shard: u8,
}

/// The shard that a reader reads.
#[derive(Clone, Copy)]
pub(super) struct StoredShard {
    pub(super) blob: BlobRef,
    pub(super) name: ShardName,
    pub(super) is_damaged: bool,
}

/// A small blob that is framed in memory, but not yet stored. It is stored just before the command that refers to it is
/// committed. Its bytes do not go through Raft.
#[derive(Debug)]
pub struct SmallBlob {
    /// The header of the blob's record.
    pub header: BlobHeader,
    /// The blob's framed blocks.
    pub framed: Buf,
}

impl SmallBlob {
    /// The blob's id, profile and size.
    pub fn blob_ref(&self) -> BlobRef {
        let header = &self.header;
        BlobRef {
            data_id: header.data_id,
            partition: header.partition,
            profile: Profile {
                k: header.k,
                m: header.m,
            },
            codec: header.codec,
            size: header.payload_bytes,
        }
    }
}

/// A shard that is stored as one record of a log segment. Its clones share the blocks.
#[derive(Clone, Debug)]
pub struct SmallShard {
    /// The header of the record.
    pub header: BlobHeader,
    /// The shard's framed blocks.
    pub framed: Arc<Buf>,
}

impl SmallShard {
    /// Describes the `framed` blocks of one shard of the blob with this header.
    pub(crate) fn of(blob: BlobHeader, shard: u8, framed: Buf) -> SmallShard {
        let layout = StripeLayout {
            profile: Profile {
                k: blob.k,
                m: blob.m,
            },
            size: blob.payload_bytes,
        };
        let payload_bytes = layout.shard_payload(shard);
        debug_assert_eq!(framed_len(payload_bytes), framed.len() as u64);

        let header = BlobHeader {
            shard,
            last: true,
            blocks: block_count(payload_bytes) as u32,
            payload_bytes,
            ..blob
        };
        SmallShard {
            header,
            framed: Arc::new(framed),
        }
    }
}

impl From<SmallBlob> for SmallShard {
    /// Returns the shard that is a whole copy of the blob.
    fn from(blob: SmallBlob) -> SmallShard {
        SmallShard {
            header: blob.header,
            framed: Arc::new(blob.framed),
        }
    }
}
