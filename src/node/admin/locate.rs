//! Reports where the shards of an object version are, and which other objects share them.

use engine::placement::plan::Topology;
use engine::shard::ShardAddress;
use raft::state::command::Selector;
use raft::state::key::{self, Name, RowKey};
use raft::state::record::{BlobRecord, Bytes16, Member};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Admin;
use super::owners::{self, BlobOwner};
use crate::cluster::{ErrorCode, RpcResult};
use crate::text::quoted;

/// The number of blobs on a page.
const PAGE_BLOBS: usize = 100;
/// A page ends early once its blobs have this many other owners, each of which has a key of up to 1 KiB.
const PAGE_OWNERS: usize = 400;

/// The request of [`super::api::LocateObject`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[allow(missing_docs, reason = "the other fields need no explanation")]
pub struct LocateRequest {
    pub bucket: String,
    pub key: String,
    /// The version's id; by default the current version.
    pub version_id: Option<String>,
    /// The number of blobs to skip.
    pub offset: u32,
}

/// The response of [`super::api::LocateObject`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Location {
    /// The number of the version's blobs: one for each part, and none if it is empty.
    pub blob_count: u32,
    /// The next blobs: at most 100, and fewer if they are shared with many objects.
    pub blobs: Vec<BlobLocation>,
}

/// The shards of one blob.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct BlobLocation {
    /// The blob's part number; 0 unless the object was uploaded in parts.
    pub part: u32,
    /// The blob's size, bytes.
    pub bytes: u64,
    /// The number of shards that a read needs. That many shards come first and hold the data; the
    /// rest hold parity or copies.
    pub data_shards: u32,
    /// The blob's shards.
    pub shards: Vec<ShardLocation>,
    /// The other owners of these same shards, such as S3 copies of the version. They add no redundancy: if the shards
    /// are lost, all owners are lost.
    pub shared_with: Vec<BlobOwner>,
}

/// The place of one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct ShardLocation {
    /// The name of its node; absent if the shard was never written.
    pub node: Option<String>,
    /// The number of the shard's drive on that node.
    pub drive: u32,
    /// `available`, `down` while the shard's drive is down, `damaged`, or `missing` if no drive of
    /// the cluster has it.
    pub state: String,
}

pub(super) async fn locate(admin: &Admin, request: LocateRequest) -> RpcResult<Location> {
    let LocateRequest {
        bucket,
        key,
        version_id,
        offset,
    } = request;

    let not_found = || {
        ErrorCode::NotFound.with(format!(
            "the bucket {bucket} has no such version of {key}",
            bucket = quoted(&bucket),
            key = quoted(&key)
        ))
    };
    let selector = match version_id.as_deref() {
        None => Selector::Current(true),
        Some("null") => Selector::Null(true),
        Some(id) => Selector::Id(Bytes16::from_hex(id).ok_or_else(not_found)?),
    };

    admin.wait_for_start().await?;
    let topology = admin.current_topology().await?;
    let version = match admin
        .metadata
        .resolve_after_barrier(&bucket, &key, selector)
        .await
    {
        Err(raft::Error::InvalidName(_)) => None,
        resolved => resolved?,
    };
    let version = version
        .filter(|version| !version.is_delete_marker())
        .ok_or_else(not_found)?;
    let members = admin.metadata.members();

    let name = Name::new(&bucket, &key)?;
    let mut blobs = Vec::new();
    let mut owner_count = 0;
    for blob in version.blobs.iter().skip(offset as usize).take(PAGE_BLOBS) {
        let shared_with = other_owners(admin, blob, name, version.version_id).await?;
        owner_count += shared_with.len();
        blobs.push(BlobLocation {
            shared_with,
            ..locate_blob(blob, &topology, &members)
        });
        if owner_count >= PAGE_OWNERS {
            break;
        }
    }

    Ok(Location {
        blob_count: version.blobs.len() as u32,
        blobs,
    })
}

/// Returns the owners of a blob other than the given version.
async fn other_owners(
    admin: &Admin,
    blob: &BlobRecord,
    name: Name<'_>,
    version_id: Bytes16,
) -> RpcResult<Vec<BlobOwner>> {
    let Some(shared) = blob.to_ref().filter(|_| blob.is_shared) else {
        return Ok(Vec::new());
    };
    let wanted = vec![(shared.partition, shared.data_id)];
    let Some((entry, _)) = admin.metadata.find_blobs(wanted).await?.pop() else {
        return Ok(Vec::new());
    };

    let mut rows = entry.record.into_owners();
    rows.retain(|row| match key::decode(row) {
        Ok(RowKey::Version(owner, id) | RowKey::VersionPart(owner, id, _)) => {
            (owner, id) != (name, version_id)
        }
        _ => true,
    });
    owners::describe_all(&admin.metadata, rows).await
}

fn locate_blob(blob: &BlobRecord, topology: &Topology, members: &[Member]) -> BlobLocation {
    let shards = if blob.size == 0 {
        Vec::new()
    } else {
        blob.shards()
            .map(|shard| locate_shard(shard, topology, members))
            .collect()
    };
    BlobLocation {
        part: blob.part_number,
        bytes: blob.size,
        data_shards: blob.k,
        shards,
        shared_with: Vec::new(),
    }
}

fn locate_shard(shard: ShardAddress, topology: &Topology, members: &[Member]) -> ShardLocation {
    let drive = shard.drive;
    let state = if topology.layout.position(drive).is_none() {
        "missing"
    } else if shard.is_damaged {
        "damaged"
    } else if topology.is_available(drive) {
        "available"
    } else {
        "down"
    };
    let node = members
        .iter()
        .find(|member| member.number == drive.node())
        .map(|member| member.record.name.clone());
    ShardLocation {
        node,
        drive: drive.number().into(),
        state: state.to_owned(),
    }
}
