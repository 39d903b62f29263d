//! Opens this node's drives before its cores start, and builds the records that it reports of them.

use std::sync::Arc;

use engine::drives::{DriveConfig, NodeDrives};
use engine::io::DiskSpace;
use engine::segment::core_dir;
use raft::state::kv::Reader;
use raft::state::read;
use raft::state::record::{DriveRecord, DriveState};

use super::Plan;
use crate::data_dir::drives::device;
use crate::data_dir::drives::{Drive, MARKER_FILE, Request};
use crate::data_dir::{DataDir, files};
use crate::error::{Error, Result};

/// The drives of a node that is about to start.
pub struct OpenDrives {
    /// The drives, as the cores share them.
    pub shared: Arc<NodeDrives>,
    /// The records for the node's member record.
    pub records: Vec<DriveRecord>,
    /// Keep other processes from using the drives.
    pub locks: Vec<std::fs::File>,
}

/// Opens the drives. `rows` is this node's metadata, which may lag behind the cluster's.
pub fn open(data: &DataDir, plan: &mut Plan, cores: u16, rows: &impl Reader) -> Result<OpenDrives> {
    let (record, system) = (&plan.identity.record, DiskSpace::new(data.path()));
    let members =
        read::members(rows).map_err(|error| Error::refused(format!("cannot read the members: {error}")))?;
    let own = members
        .iter()
        .filter(|member| member.number == record.number())
        .flat_map(|member| &member.record.drives);
    let removed: Vec<u32> =
        own.clone().filter(|it| it.state() == DriveState::Removed).map(|it| it.number).collect();
    let (paths, replaces) = (&plan.config.drives[..], &plan.config.replaces_drives[..]);
    let drives =
        data.open_drives(Request { node: &record.node, cores, paths, replaces, removed: &removed })?;
    system.set_probe_count(drives.probe_count);
    if removed.contains(&0) && drives.all.iter().all(|drive| drive.marker.is_some()) {
        data.remove_stores();
    }
    let (mut configs, mut records) = (Vec::new(), Vec::new());
    for drive in &drives.all {
        let disk = if drive.marker.is_some() { DiskSpace::new(&drive.path) } else { system.clone() };
        let has_served = own.clone().any(|known| known.number == u32::from(drive.number));
        let is_only_copy = members.len() == 1 && drives.all.len() == 1;
        match (drive.size.clone().and_then(|_| create_stores(drive, has_served, is_only_copy)), &drive.marker)
        {
            (Err(cause), None) => return Err(Error::refused(cause)),
            (Err(cause), Some(_)) => disk.set_missing(cause),
            (Ok(()), None) => {}
            (Ok(()), Some(marker)) => {
                disk.expect_marker(MARKER_FILE, marker.clone());
                disk.expect_stores(
                    (0..drive.stores.into()).map(|store| core_dir(&drive.path, store)).collect(),
                );
            }
        }
        if let Some(device) = drive.device {
            disk.set_device(device::describe(device));
        }
        configs.push(DriveConfig { number: drive.number, disk, stores: drive.stores });
        records.push(DriveRecord {
            number: drive.number.into(),
            path: drive.path.display().to_string(),
            capacity_bytes: drive.size.clone().unwrap_or(0),
            is_retired: drive.is_retired,
            file_system: drives.file_system_of(drive),
            ..DriveRecord::default()
        });
    }
    plan.drive_notes = drives.notes();
    plan.drive_notes.iter().for_each(|note| tracing::warn!("{note}"));
    plan.skipped_drives = drives.skipped;
    Ok(OpenDrives {
        shared: NodeDrives::new(record.number(), cores.into(), system, configs),
        records,
        locks: drives.all.into_iter().filter_map(|drive| drive.lock).collect(),
    })
}

/// Creates the directories of a drive's stores, inaccessible to other users. One that was lost is created again and filled by
/// repair, unless the drive has the only copy of all data.
fn create_stores(drive: &Drive, has_served: bool, is_only_copy: bool) -> std::result::Result<(), String> {
    let mut is_changed = !has_served;
    for path in (0..drive.stores.into()).map(|store| core_dir(&drive.path, store)) {
        if has_served && !path.exists() {
            if is_only_copy {
                return Err(format!("{} is missing: {}", path.display(), raft::RESTORE_ADVICE));
            }
            is_changed = true;
            tracing::error!("{} is missing; repair rebuilds its shards where it can", path.display());
        }
        files::restrict_dir(&path).map_err(|error| error.to_string())?;
    }
    // A read-only file system may refuse even a sync that has nothing to write.
    if is_changed { files::sync_dir(&drive.path).map_err(|error| error.to_string()) } else { Ok(()) }
}
