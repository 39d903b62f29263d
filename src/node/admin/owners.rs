//! Describes the *owners* of a blob: the rows that refer to it. An S3 copy and a rewind share the blobs of their
//! source, so a blob can have several owners.

use engine::io::spawn;
use raft::Metadata;
use raft::state::changes::read;
use raft::state::key::{self, RowKey};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::cluster::{ErrorCode, RpcResult};

/// An object version, an open upload or an object in a history that uses a blob.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[allow(missing_docs, reason = "the other fields need no explanation")]
pub struct BlobOwner {
    pub bucket: String,
    pub key: String,
    /// The version id that clients see, which may be `null`; absent for an upload, and for an object that only the
    /// bucket's history keeps.
    pub version: Option<String>,
    /// The upload id, if the blob is a part of an upload in progress.
    pub upload_id: Option<String>,
}

/// Describes the owners with these row keys from the placement index, in the same order. The lookups run concurrently,
/// so that they share read barriers.
pub(super) async fn describe_all(
    metadata: &Metadata,
    rows: Vec<Vec<u8>>,
) -> RpcResult<Vec<BlobOwner>> {
    let start = |row| spawn(describe(metadata.clone(), row));
    let lookups: Vec<_> = rows.into_iter().map(start).collect();

    let mut owners = Vec::new();
    for lookup in lookups {
        let Some(owner) = lookup.await else {
            return Err(ErrorCode::Unavailable.with("the node is stopping"));
        };
        owners.push(owner?);
    }
    Ok(owners)
}

async fn describe(metadata: Metadata, row: Vec<u8>) -> RpcResult<BlobOwner> {
    let (name, version, upload_id) = match key::decode(&row)? {
        RowKey::Part(name, upload, _) => (name, None, Some(upload.to_hex())),
        RowKey::Version(name, id) | RowKey::VersionPart(name, id, _) => {
            let bucket = name.bucket().to_owned();
            let key = name.key().to_owned();
            let version = metadata
                .read_latest(move |rows| {
                    read::version_by_id(rows, key::Name::new(&bucket, &key)?, id)
                })
                .await?;
            let public_id = version.map_or_else(|| id.to_hex(), |version| version.public_id());
            (name, Some(public_id), None)
        }
        RowKey::RetainedBlob(name, ..) => (name, None, None),
        _ => {
            return Err(ErrorCode::Internal.with(
                "cannot name the owner of a blob: a placement index entry does not refer to an object",
            ));
        }
    };

    Ok(BlobOwner {
        bucket: name.bucket().to_owned(),
        key: name.key().to_owned(),
        version,
        upload_id,
    })
}
