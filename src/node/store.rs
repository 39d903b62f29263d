//! Opens the metadata store before the cores start. If the store or the Raft log is damaged and
//! other members have a copy, the store and the log are both set aside, and the node gets the
//! metadata from the leader again. It keeps its identity and its shards.

use std::path::Path;
use std::sync::Arc;

use engine::drives::DiskSpace;
use engine::io::block_on;
use raft::consensus::wal::WalConfig;
use raft::offline::{self, Damage};
use raft::state::kv::{FjallKv, StoreMemory};
use raft::{GenerationGuard, RESTORE_ADVICE};

use crate::cluster::tls::ClusterKeys;
use crate::data_dir::phase::{Phase, StartHistory};
use crate::data_dir::replaced::{REPLACED_DIR, request_resync};
use crate::data_dir::{DataDir, LOG_DIR, METADATA_DIR, record_generation};
use crate::error::{Error, Result};
use crate::fatal;

/// Returns the store, and the phase in which the node starts.
pub fn open(
    data: &DataDir,
    keys: &Arc<ClusterKeys>,
    memory: StoreMemory,
) -> Result<(FjallKv, Phase)> {
    let mut phase = data.prepare_start()?;
    let record = keys.identity().record.clone();
    let path = data.path().join(METADATA_DIR);
    let may_resync = record.has_peers() && data.has_started();
    let mut opened = open_store(&path, memory)?;
    if may_resync && let Ok(kv) = &opened {
        let log = log_at(&data.path().join(LOG_DIR));
        let tail = offline_work(offline::read_tail(&log, kv, record.number().into()))?;
        opened = tail.and(opened);
    }
    if may_resync && let Err(damage) = &opened {
        tracing::error!(
            "{damage}. This node keeps its shards and gets the metadata from the other members \
             again. The old files are in {REPLACED_DIR}/, which can be deleted once the node is \
             ready"
        );
        request_resync(data.path(), StartHistory::Keep)?;
        phase = data.prepare_start()?;
        opened = open_store(&path, memory)?;
    }
    let kv = opened.map_err(|damage| {
        Error::refused(format!(
            "cannot open {} ({damage}): {RESTORE_ADVICE}",
            path.display()
        ))
    })?;
    let data_dir = data.path().to_owned();
    let keys = keys.clone();
    // A node without peers keeps running, because it can still serve the undamaged rows.
    let kv = kv.on_damage(Arc::new(move |damage: &raft::Error| {
        if keys.identity().record.has_peers() {
            let restart = Error::failed(format!(
                "{damage}: start this node again to get the metadata from the other members"
            ));
            match request_resync(&data_dir, StartHistory::Keep) {
                Ok(()) => fatal::exit(&restart),
                Err(error) => fatal::exit(&error),
            }
        }
    }));
    Ok((kv, phase))
}

/// Opens the store in a directory, unless it is damaged.
pub(super) fn open_store(
    path: &Path,
    memory: StoreMemory,
) -> Result<std::result::Result<FjallKv, Damage>> {
    match FjallKv::open_with(path, memory) {
        Ok(kv) => Ok(Ok(kv)),
        Err(damage @ raft::Error::StoreDamaged(_)) => Ok(Err(damage.to_string())),
        Err(error) => Err(Error::refused(format!(
            "cannot open {}: {error}",
            path.display()
        ))),
    }
}

/// The configuration of the log in a directory, for [`offline_work`].
pub(super) fn log_at(directory: &Path) -> WalConfig {
    WalConfig::new(
        directory.to_owned(),
        DiskSpace::new(directory.parent().unwrap_or(directory)),
    )
}

/// Runs work on the log and the store, on an executor of its own.
pub(super) fn offline_work<T>(work: impl Future<Output = raft::Result<T>>) -> Result<T> {
    let result = block_on(work)
        .map_err(|error| Error::refused(format!("cannot start an executor: {error}")))?;
    result.map_err(|error| Error::refused(error.to_string()))
}

/// Returns the guard that records the cluster's generation in the data directory.
pub fn generation_guard(data: &DataDir) -> GenerationGuard {
    let data_dir = data.path().to_owned();
    GenerationGuard {
        record: Arc::new(move |generation| {
            record_generation(&data_dir, generation)
                .map_err(|error| raft::Error::Refused(error.to_string()))
        }),
        ..GenerationGuard::default()
    }
}
