//! Opens the metadata store before the cores start, and rebuilds it if it is damaged.
//!
//! If the log or the checkpoints are damaged too, a member sets them aside and gets the metadata from the leader again,
//! and a single node restores it from its drives. Either keeps its shards.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use engine::drives::Disk;
use engine::io::block_on;
use raft::consensus::wal::WalConfig;
use raft::state::cluster::recount;
use raft::state::generation::CHECK_GENERATION;
use raft::state::kv::{DiskKv, Kv, StoreMemory, legacy};
use raft::{GenerationGuard, OnFatal, offline};

use super::automatic;
use crate::data_dir::{DataDir, LOG_DIR, METADATA_DIR, files, record_generation};
use crate::error::{Error, Result};
use crate::fatal;
use crate::identity::NodeRecord;
use crate::recovery::phase::{IncarnationLogFate, Phase};
use crate::recovery::replaced::{REPLACED_DIR, request_resync};

/// Returns the store, and the phase in which the node starts. A restoration changes the stored identity.
pub fn open(
    data: &DataDir,
    record: &NodeRecord,
    flags: &[PathBuf],
    memory: StoreMemory,
) -> Result<(Arc<DiskKv>, Phase)> {
    let mut phase = data.prepare_start()?;
    let id = record.number().into();
    let mut opened = open_and_prepare(data, id, memory);
    let mut epoch_of_copies = None;
    if !record.has_peers() {
        // A directory that only tests a backup has claimed no drive, whatever its flags say.
        let mut drives = data.drive_paths();
        if data.unclaimed_drives().is_empty() {
            drives.extend_from_slice(flags);
        }
        epoch_of_copies = automatic::epoch_of_copies(&drives, &record.node);
    }
    let mut has_late_drive = false;
    opened = opened.and_then(|kv| {
        if epoch_of_copies > Some(raft::state::read::settings(&kv.snapshot())?.epoch) {
            let path = data.path().display();
            return Err(raft::Error::Lost(format!(
                "{path} is older than the metadata on the drives"
            )));
        }
        if epoch_of_copies.is_some()
            && let Some(path) = automatic::late_drive(data, flags, record, &kv.snapshot())?
        {
            has_late_drive = true;
            let path = path.display();
            return Err(raft::Error::Lost(format!(
                "{path} was absent when the metadata was restored"
            )));
        }
        Ok(kv)
    });
    if let Err(raft::Error::Lost(damage)) = &opened {
        if record.has_peers() && data.has_started() {
            tracing::error!(
                "{damage}. This node keeps its shards and gets the metadata from the other members \
                 again. The old files are in {REPLACED_DIR}/, which can be deleted once the node is \
                 ready"
            );
            request_resync(data.path(), IncarnationLogFate::Keep)?;
            phase = data.prepare_start()?;
            opened = open_and_prepare(data, id, memory);
        } else if epoch_of_copies.is_some() {
            if has_late_drive {
                automatic::take_in_late_drive(data, flags, damage)?;
            } else {
                automatic::restore(data, flags, damage)?;
            }
            phase = data.prepare_start()?;
            opened = open_and_prepare(data, id, memory);
        }
    }
    let kv =
        opened.map_err(|error| Error::cannot_open_metadata(&error))?;
    remove_legacy_store(data, &kv)?;
    Ok((kv, phase))
}

/// Opens the store of node `id`, and brings it up to the committed entries of the log.
fn open_and_prepare(data: &DataDir, id: u64, memory: StoreMemory) -> raft::Result<Arc<DiskKv>> {
    let path = data.path().join(METADATA_DIR);
    let kv = Arc::new(DiskKv::open_with(&path, memory)?);
    if !data.has_started() {
        return Ok(kv);
    }
    let log = log_at(&data.path().join(LOG_DIR));
    let prepare = || {
        let prepared = block_on(offline::prepare(&log, &kv, id));
        prepared
            .map_err(|error| raft::Error::Refused(format!("cannot start an executor: {error}")))?
    };
    // A complete log is a better source than the store of version 0.3, whose journal may have been cut.
    let prepared = prepare();
    let may_convert = legacy::exists(&path) && !has_left_legacy_store(&kv);
    if may_convert && matches!(prepared, Ok(false) | Err(raft::Error::Lost(_))) {
        convert(&path, &kv)?;
        prepare()?;
    } else {
        prepared?;
    }
    Ok(kv)
}

/// Fills the store from that of version 0.3.
fn convert(path: &Path, kv: &DiskKv) -> raft::Result<()> {
    tracing::info!("converting the metadata store of version 0.3");
    let converted = legacy::convert(path, kv).and_then(|()| recount::check(&kv.long_snapshot()));
    match converted {
        Err(error @ (raft::Error::StoreDamaged(_) | raft::Error::Inconsistent(_))) => {
            kv.replace(&mut std::iter::empty())?;
            Err(raft::Error::Lost(error.to_string()))
        }
        result => result.map(drop),
    }
}

/// Whether the upgrade from version 0.3 can no longer be rolled back.
fn has_left_legacy_store(kv: &DiskKv) -> bool {
    let settings = raft::state::read::settings(&kv.snapshot());
    settings.is_ok_and(|settings| settings.generation() >= CHECK_GENERATION)
}

/// Removes the store of version 0.3 once neither a rollback nor a rebuild needs it.
fn remove_legacy_store(data: &DataDir, kv: &DiskKv) -> Result<()> {
    let path = data.path().join(METADATA_DIR);
    if !has_left_legacy_store(kv) || !offline::has_checkpoint(&data.path().join(LOG_DIR)) {
        return Ok(());
    }
    for file in legacy::files(&path).map_err(|error| files::cannot("list", &path, &error))? {
        files::remove(&file)?;
    }
    Ok(())
}

/// Returns the handler for a running node whose store cannot be rebuilt. It ends the process. `current_record`
/// returns the node's record.
pub fn on_lost(
    data: &DataDir,
    current_record: impl Fn() -> NodeRecord + Send + Sync + 'static,
) -> OnFatal {
    let data_dir = data.path().to_owned();
    Arc::new(move |damage: &str| {
        let record = current_record();
        if !record.has_peers() {
            fatal::exit(&record.remedy().advise(Error::damaged(damage)));
        }
        match request_resync(&data_dir, IncarnationLogFate::Keep) {
            Ok(()) => fatal::exit(&Error::failed(format!(
                "{damage}: start this node again to get the metadata from the other members"
            ))),
            Err(error) => fatal::exit(&error),
        }
    })
}

/// The configuration of the log in a directory, for [`offline_work`].
pub(super) fn log_at(directory: &Path) -> WalConfig {
    WalConfig::new(
        directory.to_owned(),
        Disk::new(directory.parent().unwrap_or(directory)),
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
