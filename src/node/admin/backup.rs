//! Serves backups of the metadata.
//!
//! A backup is exported to a temporary file in the background, and the caller then fetches it in
//! chunks.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use engine::io::{Instant, Spool, now, random_u64, sleep, spawn};
use raft::state::record::BackupRecord;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Admin;
use crate::cluster::{ErrorCode, RpcError, RpcResult};
use crate::identity::NodeRecord;

/// The size of a chunk in bytes.
const CHUNK_BYTES: usize = 1 << 20;
/// The maximum number of temporary files.
const EXPORTS_MAX: usize = 4;
/// A temporary file is deleted when its caller has sent no request for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The request of [`super::api::ReadBackup`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BackupRequest {
    /// The id in the first response; 0 starts a backup.
    pub id: u64,
    /// The number of bytes that the caller has already received.
    pub offset: u64,
}

/// The response of [`super::api::ReadBackup`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct BackupChunk {
    /// Identifies the backup.
    pub id: u64,
    /// The bytes at the offset; empty while the export runs.
    #[serde(with = "crate::json::base64")]
    #[schemars(with = "String")]
    pub bytes: Vec<u8>,
    /// Whether these are the last bytes of the backup. If so, the node has discarded its temporary file.
    pub is_last: bool,
}

/// The backups that are being exported or fetched, by id.
#[derive(Default)]
pub struct Exports {
    by_id: RefCell<BTreeMap<u64, Rc<Export>>>,
}

struct Export {
    /// Set when the export has ended.
    file: OnceCell<RpcResult<Spool>>,
    last_read: Cell<Instant>,
}

fn export_error(error: std::io::Error) -> RpcError {
    ErrorCode::Internal.with(format!(
        "cannot export the metadata to a temporary file in the data directory: {error}"
    ))
}

async fn export_to_file(admin: &Admin) -> std::io::Result<Spool> {
    let file = Spool::create(admin.drives().system.path()).await?;
    let description = describe(&admin.record);
    admin
        .group
        .export(description, Box::new(file.clone()))
        .await?;
    Ok(file)
}

/// Starts an export in the background, and returns its id.
async fn start(admin: &Admin) -> RpcResult<u64> {
    admin.wait_for_start().await?;
    admin.metadata.read_barrier().await?;

    if admin.backups.by_id.borrow().len() >= EXPORTS_MAX {
        return Err(ErrorCode::Unavailable.with(format!(
            "{EXPORTS_MAX} backups are running at this node: try again later"
        )));
    }

    let id = random_u64().max(1);
    let export = Rc::new(Export {
        file: OnceCell::new(),
        last_read: Cell::new(now()),
    });
    admin.backups.by_id.borrow_mut().insert(id, export.clone());

    let admin = admin.clone();
    spawn(async move {
        let file = export_to_file(&admin).await.map_err(export_error);
        export.file.get_or_init(|| file);

        while admin.backups.by_id.borrow().contains_key(&id)
            && export.last_read.get().elapsed() < IDLE_TIMEOUT
        {
            sleep(Duration::from_secs(1)).await;
        }
        admin.backups.by_id.borrow_mut().remove(&id);
    });

    Ok(id)
}

pub(super) async fn read(
    admin: &Admin,
    BackupRequest { id, offset }: BackupRequest,
) -> RpcResult<BackupChunk> {
    if id == 0 {
        return Ok(BackupChunk {
            id: start(admin).await?,
            ..BackupChunk::default()
        });
    }

    let export = admin.backups.by_id.borrow().get(&id).cloned();
    let export = export.ok_or_else(|| {
        ErrorCode::Unavailable
            .with("the node has restarted, or this backup has timed out: try again")
    })?;
    export.last_read.set(now());

    // While the export is still running, return an empty chunk so that the caller asks again.
    let Some(file) = export.file.get() else {
        return Ok(BackupChunk {
            id,
            ..BackupChunk::default()
        });
    };

    let bytes = file
        .clone()?
        .read_at(offset, CHUNK_BYTES)
        .await
        .map_err(export_error)?;

    let is_last = bytes.len() < CHUNK_BYTES;
    if is_last {
        admin.backups.by_id.borrow_mut().remove(&id);
    }
    Ok(BackupChunk { id, bytes, is_last })
}

/// Describes a backup that this node takes now.
fn describe(node: &NodeRecord) -> BackupRecord {
    BackupRecord {
        cluster: node.cluster.clone(),
        cluster_name: node.cluster_name.clone(),
        taken_ms: engine::io::unix_ms(),
    }
}
