//! Opens the directories of this node's drives, both at startup and while the node runs. Also builds the drive records,
//! which the node reports to the cluster in its member record.
//!
//! The functions of this module block the calling thread.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use engine::drives::{Disk, DriveConfig, NodeDrives};
use engine::segment::core_dir;
use parking_lot::Mutex;
use raft::state::kv::Reader;
use raft::state::read;
use raft::state::record::{DriveRecord, DriveState};

use super::Plan;
use crate::data_dir::drives::{
    DRIVES_MAX, Drive, DriveCheck, DriveNotes, DriveOptions, DriveSource, Drives, FileSystem,
    FoundDrive, MARKER_FILE, Origin, device, volume_and_space, with_deadline,
};
use crate::data_dir::{DataDir, files};
use crate::error::{Error, Result};
use crate::recovery::store;

/// The drives of a node that is about to start.
pub struct OpenDrives {
    /// The drives, as the cores share them.
    pub shared: Arc<NodeDrives>,
    /// The records for the node's member record.
    pub records: Vec<DriveRecord>,
    /// Finds drives while the node runs.
    pub source: Arc<dyn DriveSource>,
}

/// The drives in the host's file system.
struct HostDrives {
    data: Arc<DataDir>,
    node: Vec<u8>,
    cores: u16,
    /// The open drives, which own the locks on their directories. Each operation holds this mutex from beginning to
    /// end.
    drives: Mutex<Drives>,
    notes: Mutex<DriveNotes>,
}

/// Opens the drives. `rows` is this node's metadata, which may lag behind the cluster's.
pub(super) fn open(
    data: &Arc<DataDir>,
    plan: &Plan,
    cores: u16,
    rows: &impl Reader,
    check: &DriveCheck,
) -> Result<OpenDrives> {
    let record = &plan.identity.record;
    let system = Disk::new(data.path());
    let (volume, _) = volume_and_space(data.path()).map_err(|cause| {
        Error::refused(format!("cannot use {}: {cause}", data.path().display()))
    })?;
    system.set_device(device::describe(&volume));

    let members = read::members(rows)
        .map_err(|error| Error::refused(format!("cannot read the members: {error}")))?;
    let recorded_drives = members
        .iter()
        .filter(|member| member.number == record.number())
        .flat_map(|member| &member.record.drives);
    let removed: Vec<u32> = recorded_drives
        .clone()
        .filter(|drive| drive.state() == DriveState::Removed)
        .map(|drive| drive.number)
        .collect();

    let paths = &plan.config.drives[..];
    let replaces = &plan.config.replaces_drives[..];
    let drives = data.open_drives(DriveOptions {
        node: &record.node,
        cores,
        paths,
        replaces,
        removed: &removed,
        check,
    })?;
    system.set_probe_count(drives.probe_count);

    // Drive 0 is the data directory, and the only drive without a marker file. Delete its segments once it has been
    // removed, unless the data directory has become a drive again under a new number.
    if removed.contains(&0) && drives.all.iter().all(|drive| drive.marker.is_some()) {
        data.remove_stores();
    }

    let mut configs = Vec::new();
    for drive in &drives.all {
        let disk = if drive.marker.is_some() {
            Disk::new(&drive.path)
        } else {
            system.clone()
        };

        let has_served = recorded_drives
            .clone()
            .any(|existing| existing.number == u32::from(drive.number));
        let is_only_copy = members.len() == 1 && drives.all.len() == 1;
        let created = match &drive.size {
            Ok(_) => create_stores(drive, has_served, is_only_copy),
            Err(cause) => Err(Error::refused(cause)),
        };

        // The node can start without a drive, but not without its data directory.
        match created {
            Err(cause) if drive.marker.is_none() => return Err(cause),
            Err(cause) => disk.set_missing(cause.to_string()),
            Ok(()) => {}
        }
        configs.push(configure(drive, disk));
    }

    let notes = DriveNotes {
        shared_disks: drives.notes(),
        ignored_flags: drives.ignored_flags.clone(),
    };
    for note in &notes.shared_disks {
        tracing::warn!("{note}");
    }

    let shared = NodeDrives::new(record.number(), cores.into(), system, configs);
    let records = records(&drives);
    let source = Arc::new(HostDrives {
        data: data.clone(),
        node: record.node.clone(),
        cores,
        drives: Mutex::new(drives),
        notes: Mutex::new(notes),
    });
    Ok(OpenDrives {
        shared,
        records,
        source,
    })
}

fn store_paths(path: &Path, stores: u16) -> impl Iterator<Item = PathBuf> {
    (0..stores.into()).map(move |store| core_dir(path, store))
}

/// Tells a drive's monitor which marker file and which store directories must exist on the drive, and returns the
/// drive's configuration.
fn configure(drive: &Drive, disk: Arc<Disk>) -> DriveConfig {
    if let Some(marker) = &drive.marker {
        disk.expect_marker(MARKER_FILE, marker.clone());
        disk.expect_stores(store_paths(&drive.path, drive.stores).collect());
    }
    if let Some(volume) = &drive.volume {
        disk.set_device(device::describe(volume));
    }

    DriveConfig {
        number: drive.number,
        disk,
        stores: drive.stores,
    }
}

fn records(drives: &Drives) -> Vec<DriveRecord> {
    drives
        .all
        .iter()
        .map(|drive| DriveRecord {
            number: drive.number.into(),
            path: drive.path.display().to_string(),
            capacity_bytes: drives.recorded_capacity(drive),
            is_retired: drive.is_retired,
            file_system: drives.disk_group_of(drive),
            ..DriveRecord::default()
        })
        .collect()
}

impl HostDrives {
    /// Opens the drive in `path` while the node runs. It is either a new drive, or a known drive that is mounted again.
    fn open(
        &self,
        path: &Path,
        replaces: Option<u16>,
        in_use: &[u16],
        removed: &[u32],
        origin: Origin,
    ) -> Result<FoundDrive> {
        let mut drives = self.drives.lock();
        if drives.all.len() >= DRIVES_MAX && !drives.all.iter().any(|drive| drive.path == path) {
            return Err(Error::usage(format!(
                "a node can have at most {DRIVES_MAX} drives"
            )));
        }

        // Release the locks of the drives that are not in use. An earlier call may have locked a directory after its
        // caller had timed out.
        for drive in drives
            .all
            .iter_mut()
            .filter(|drive| !in_use.contains(&drive.number))
        {
            drive.lock = None;
        }

        let paths = &[path.to_owned()];
        let options = DriveOptions {
            node: &self.node,
            cores: self.cores,
            paths,
            replaces: replaces.as_slice(),
            removed,
            check: &store::check_while_running(&self.data),
        };
        let (drive, retired) = self.data.open_drive(options, in_use, origin)?;

        let has_served = drives
            .all
            .iter()
            .any(|existing| existing.number == drive.number);
        let disk = Disk::new(&drive.path);
        let is_only_copy = has_served && drives.all.len() == 1;
        if let Err(cause) = create_stores(&drive, has_served, is_only_copy) {
            disk.set_missing(cause.to_string());
        }
        let config = configure(&drive, disk);

        drives
            .ignored_flags
            .retain(|flag| !flag.is_for(&drive.path));
        drives
            .all
            .retain(|existing| existing.number != drive.number);
        drives.all.push(drive);
        for drive in &mut drives.all {
            drive.is_retired = retired.contains(&drive.number.into());
        }
        self.update_notes(&drives);

        Ok(FoundDrive {
            config,
            records: records(&drives),
        })
    }

    fn update_notes(&self, drives: &Drives) {
        *self.notes.lock() = DriveNotes {
            shared_disks: drives.notes(),
            ignored_flags: drives.ignored_flags.clone(),
        };
    }
}

impl DriveSource for HostDrives {
    fn is_mounted(&self, old: &DriveConfig) -> bool {
        let marker = self
            .drives
            .lock()
            .all
            .iter()
            .find(|drive| drive.number == old.number)
            .and_then(|drive| drive.marker.clone());

        let path = old.disk.path();
        let Ok(marker_on_disk) = files::read(&path.join(MARKER_FILE), files::Secrecy::Public)
        else {
            return false;
        };
        if marker.is_none_or(|marker| marker[..] != marker_on_disk[..]) {
            return false;
        }
        if !store_paths(path, old.stores).all(|store| store.exists()) {
            return false;
        }

        // Try a write now, because a frozen file system would otherwise block the opening of the drive.
        files::touch(path)
    }

    fn find_again(&self, old: &DriveConfig, in_use: &[u16], removed: &[u32]) -> Result<FoundDrive> {
        self.open(old.disk.path(), None, in_use, removed, Origin::TakeBack)
    }

    fn add(
        &self,
        path: &Path,
        replaces: Option<u16>,
        in_use: &[u16],
        removed: &[u32],
    ) -> Result<FoundDrive> {
        self.open(path, replaces, in_use, removed, Origin::Command)
    }

    fn inspect(&self, path: &Path) -> Result<FileSystem> {
        let (volume, space) = volume_and_space(path)
            .map_err(|cause| Error::refused(format!("cannot use {}: {cause}", path.display())))?;

        // Find out what else is on the same disk: another drive, the data directory or the root directory.
        let mut shares_disk_with = self
            .drives
            .lock()
            .all
            .iter()
            .filter(|drive| drive.marker.is_some())
            .find(|drive| {
                drive
                    .volume
                    .as_ref()
                    .is_some_and(|other| other.shares_disk_with(&volume))
            })
            .map(|drive| format!("drive {}", drive.number));
        for (path, name) in [
            (self.data.path(), "the data directory"),
            (Path::new("/"), "the root directory"),
        ] {
            if shares_disk_with.is_none()
                && volume_and_space(path).is_ok_and(|(other, _)| other.shares_disk_with(&volume))
            {
                shares_disk_with = Some(name.to_owned());
            }
        }

        let holds_a_drive =
            with_deadline(path, |path| Ok(path.join(MARKER_FILE).exists())) == Ok(true);
        Ok(FileSystem {
            shares_disk_with,
            space,
            holds_a_drive,
            class: device::describe(&volume).class,
        })
    }

    fn reinstate(&self, number: u16) -> Result<Vec<DriveRecord>> {
        let mut drives = self.drives.lock();
        self.data.reinstate_drive(number)?;
        for drive in drives.all.iter_mut().filter(|drive| drive.number == number) {
            drive.is_retired = false;
        }
        self.update_notes(&drives);
        Ok(records(&drives))
    }

    fn release(&self, number: u16, is_removed: bool) {
        let mut drives = self.drives.lock();
        let Some(index) = drives.all.iter().position(|drive| drive.number == number) else {
            return;
        };

        let drive = &mut drives.all[index];
        drive.lock = None;
        // Forget the volume, because another disk may get the same device number.
        drive.volume = None;
        drive.size = Err("it is closed".to_owned());

        if is_removed {
            let removed = drives.all.remove(index);
            // Only the drive in the data directory has no marker.
            if removed.marker.is_none() {
                self.data.remove_stores();
            }
        }
        self.update_notes(&drives);
    }

    fn notes(&self) -> DriveNotes {
        self.notes.lock().clone()
    }
}

/// Creates the directories of a drive's stores, and makes them inaccessible to other users.
///
/// If the drive `has_served` before, a missing directory means that shards were lost. The directory is created again,
/// and repair refills it. If the drive `is_only_copy` of all data, repair is impossible, and the function fails
/// instead.
fn create_stores(drive: &Drive, has_served: bool, is_only_copy: bool) -> Result<()> {
    let stores = drive.stores;
    let create = move |directory: &Path| {
        let mut is_changed = !has_served;
        for path in store_paths(directory, stores) {
            if has_served && !path.exists() {
                if is_only_copy {
                    return Err(Error::lost(format!("{} is missing", path.display())));
                }
                is_changed = true;
                tracing::error!(
                    "{} is missing; repair rebuilds its shards where it can",
                    path.display()
                );
            }
            files::restrict_dir(&path)?;
        }

        // Sync only after a change, because a read-only file system may reject even a sync that has nothing to write.
        if is_changed {
            files::sync_dir(directory)?;
        }
        Ok(())
    };

    with_deadline(&drive.path, move |directory| Ok(create(directory))).map_err(Error::refused)?
}
