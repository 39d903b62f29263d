//! Finds the copies of a node's metadata in what is durable on its disks, and restores each on its own.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use engine::ids::DataId;
use engine::io::sim::durable::DurableFiles;
use engine::placement::DriveId;
use raft::offline::{self, DriveMetadata, DriveSurvey, Sources};
use raft::state::kv::{Kv, MemoryKv};

use super::blobs;
use crate::drive::{self, Drive};

/// The directory of a drive that holds the manifest, and one directory for each mirror.
const MIRRORS_DIR: &str = "metadata";

/// A mirror that the newest manifest lists.
pub struct Listed {
    pub drive: Rc<Drive>,
    pub directory: PathBuf,
    /// Whether the node is the only voter, and applies no entry before this mirror has it.
    pub is_synchronous: bool,
    /// The epoch that the manifest records.
    pub epoch: u32,
}

impl Listed {
    /// Captures what is durable of it now.
    pub fn files(&self) -> DurableFiles {
        DurableFiles::of(self.drive.disk, &self.directory)
    }
}

/// What a restored copy says about shards.
pub struct Restored {
    /// The index of its last entry.
    pub last_index: u64,
    /// Whether it has commands that are not known to be committed.
    pub has_revived_commands: bool,
    named: BTreeSet<(DriveId, DataId)>,
    released: BTreeSet<(DriveId, DataId)>,
}

impl Restored {
    /// Whether one of its records refers to this shard.
    pub fn names(&self, drive: DriveId, id: DataId) -> bool {
        self.named.contains(&(drive, id))
    }

    /// Whether this shard is in its reclaim queue.
    pub fn has_released(&self, drive: DriveId, id: DataId) -> bool {
        self.released.contains(&(drive, id))
    }
}

/// Whether a file is a checkpoint.
pub fn is_checkpoint(path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| extension == "checkpoint")
}

/// Returns the mirrors that the newest durable manifest on these drives lists; none if damage may hide that manifest.
///
/// # Errors
/// A manifest cannot be read.
pub fn listed(drives: &[Rc<Drive>]) -> Result<Vec<Listed>, String> {
    let mut survey = DriveSurvey::default();
    for drive in drives {
        let path = drive::path(drive.id);
        let files = DurableFiles::of(drive.disk, &path.join(MIRRORS_DIR));
        if files.is_damaged() {
            return Ok(Vec::new());
        }
        let number = drive.id.number().into();
        let read = files.examine(async move { DriveMetadata::read(number, &path).await })?;
        survey.drives.push(read.map_err(|error| error.to_string())?);
    }
    let Some(newest) = survey.manifest() else {
        return Ok(Vec::new());
    };

    let mut listed = Vec::new();
    for drive in drives.iter().filter(|drive| !drive.is_destroyed.get()) {
        let number = drive.id.number().into();
        if newest.lists(drive.id.number()) {
            let mirrors = drive::path(drive.id).join(MIRRORS_DIR);
            listed.push(Listed {
                drive: drive.clone(),
                directory: mirrors.join(format!("{:016x}", newest.timeline)),
                is_synchronous: newest.is_only_voter && newest.copies.contains(&number),
                epoch: newest.epoch,
            });
        }
    }
    Ok(listed)
}

/// Restores the metadata from the log and the checkpoints in `directory`, and from a store if one is given.
///
/// # Errors
/// The copy is empty, has a gap or a damaged part, or yields inconsistent rows.
pub fn restore(
    files: DurableFiles,
    directory: PathBuf,
    store: Option<MemoryKv>,
) -> Result<Restored, String> {
    let failed = |why: &str| format!("{} cannot be restored: {why}", directory.display());
    let mut sources = Sources {
        directories: vec![directory.clone()],
        master_keys: crate::operator::both_keys(),
        ..Sources::default()
    };
    if let Some(store) = store {
        sources.stores.push(Box::new(store.snapshot()));
    }

    let rows = Arc::new(MemoryKv::new());
    let target = rows.clone();
    let findings = files
        .examine(async move { offline::salvage(sources, &target).await })
        .map_err(failed)?
        .map_err(|error| failed(&error.to_string()))?;
    if let Some(why) = findings.damage.first().or(findings.inconsistency.as_ref()) {
        return Err(failed(why));
    }
    if findings.last_index == 0 {
        return Err(failed("it is empty"));
    }

    let mut named = BTreeSet::new();
    blobs::each_blob(&rows, |blob| {
        named.extend(blob.shards().map(|shard| (shard.drive, shard.stored_as)));
    })?;
    let mut released = BTreeSet::new();
    for blob in blobs::released(&rows)? {
        let id = DataId(blob.data_id.to_bytes());
        released.extend(blob.drives().map(|drive| (drive, id)));
    }
    Ok(Restored {
        last_index: findings.last_index,
        has_revived_commands: !findings.revived.is_empty(),
        named,
        released,
    })
}
