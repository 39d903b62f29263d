//! The record of a blob (the bytes of one PUT or one part): its id, erasure-coding profile, nodes and data key.

use engine::ids::DataId;
use engine::placement::Profile;
use engine::shard::BlobRef;

use super::{Bytes16, WrappedKey};

/// One blob of a version: the body of a PUT, or one part of a multipart upload.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct BlobRecord {
    /// The blob's data id, which names the node, incarnation and core that wrote it.
    #[prost(message, required, tag = "1")]
    pub data_id: Bytes16,
    /// Bytes of payload.
    #[prost(uint64, tag = "2")]
    pub size: u64,
    /// The blob's partition, 0–4095.
    #[prost(uint32, tag = "3")]
    pub partition: u32,
    /// Data shards per stripe.
    #[prost(uint32, tag = "4")]
    pub k: u32,
    /// Parity shards per stripe.
    #[prost(uint32, tag = "5")]
    pub m: u32,
    /// The erasure codec's number in `engine`.
    #[prost(uint32, tag = "6")]
    pub codec: u32,
    /// The part's number as it was uploaded, 1–10,000; 0 for the body of a PUT.
    #[prost(uint32, tag = "7")]
    pub part_number: u32,
    /// The part's MD5; `None` for the body of a PUT, whose MD5 is in its version.
    #[prost(message, optional, tag = "8")]
    pub md5: Option<Bytes16>,
    /// The part's checksum by the version's algorithm; empty where there is none, and for the body of a PUT.
    #[prost(bytes = "vec", tag = "9")]
    pub checksum: Vec<u8>,
    /// The numbers of the nodes that hold its shards, in order; 0 for a shard that is missing. Read it with `holders()`.
    #[prost(uint32, repeated, tag = "10")]
    pub nodes: Vec<u32>,
    /// Its wrapped data key, if it is encrypted.
    #[prost(message, optional, boxed, tag = "11")]
    pub key: Option<Box<WrappedKey>>,
}

/// The number of partitions, which can never change.
const PARTITIONS: u32 = 4096;

/// Returns the nodes that hold a blob's shards. An empty list means node 1: the founding node wrote the blob while it
/// was the only member.
fn holders(nodes: &[u32]) -> &[u32] {
    if nodes.is_empty() { &[1] } else { nodes }
}

/// Whether a node holds a shard of a blob.
pub(super) fn is_held_by(nodes: &[u32], node: u16) -> bool {
    holders(nodes).contains(&node.into())
}

impl BlobRecord {
    /// The numbers of the nodes that hold its shards, in order; 0 for a shard that is missing.
    pub fn holders(&self) -> &[u32] {
        holders(&self.nodes)
    }

    /// Returns the blob's id and layout in the byte store's form; `None` if a field is out of range.
    pub fn to_ref(&self) -> Option<BlobRef> {
        Some(BlobRef {
            data_id: DataId(self.data_id.to_bytes()),
            partition: u16::try_from(self.partition).ok()?,
            profile: Profile { k: u8::try_from(self.k).ok()?, m: u8::try_from(self.m).ok()? },
            codec: u8::try_from(self.codec).ok()?,
            size: self.size,
        })
    }

    /// Whether a node holds a shard of it.
    pub fn is_held_by(&self, node: u16) -> bool {
        is_held_by(&self.nodes, node)
    }

    pub(crate) fn check(&self) -> Result<(), &'static str> {
        if self.k == 0 || self.k.saturating_add(self.m) > 255 {
            return Err("a blob's profile is out of range");
        }
        if self.partition >= PARTITIONS {
            return Err("a blob's partition is out of range");
        }
        Ok(())
    }
}
