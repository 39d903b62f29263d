//! A drive of a simulated machine, and what the test has done to it. The server's matching of directories and drives
//! uses the host's file system, so the test tells each process which drives it has.

use std::cell::Cell;
use std::path::PathBuf;
use std::sync::Arc;

use engine::drives::{Device, Disk, DriveConfig};
use engine::ids::mix64;
use engine::io::sim::control::{self, Attachment};
use engine::io::sim::{Fault, NodeId};
use engine::io::{ALIGNMENT, read_small_file};
use engine::placement::DriveId;
use engine::placement::layout::DriveClass;
use engine::segment::core_dir;
use hamster_node::data_dir::drives::{DriveSource, FoundDrive, MARKER_FILE};
use raft::state::record::DriveRecord;

use crate::machine::{DATA_DIR, Setup};

/// What a drive may have lost, from least to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Loss {
    #[default]
    None,
    /// It had lost shards, and a scrub and repair have completed since.
    Repaired,
    /// It lost files while its node was stopped, which the node's next start can detect.
    Detectable,
    /// It has corruption that only a read can find.
    Silent,
}

/// A drive.
pub struct Drive {
    pub id: DriveId,
    /// Its disk, which is the machine's own for drive 0.
    pub disk: NodeId,
    /// The number of its stores.
    pub stores: u16,
    /// The class that its node detects.
    pub class: Option<DriveClass>,
    /// Its node has given it up for another drive.
    pub is_retired: Cell<bool>,
    /// An operator is draining it.
    pub is_leaving: Cell<bool>,
    /// It is gone for good.
    pub is_destroyed: Cell<bool>,
    /// The number of faults that keep it unmounted.
    pub detached: Cell<u32>,
    /// The number of faults that keep it from working though it is mounted.
    pub impaired: Cell<u32>,
    /// A fault may have made a process take it out of use.
    pub may_be_missing: Cell<bool>,
    pub loss: Cell<Loss>,
}

/// The directory of the drive with this id.
pub fn path(id: DriveId) -> PathBuf {
    if id.number() == 0 {
        DATA_DIR.into()
    } else {
        format!("/drive-{}", id.number()).into()
    }
}

impl Drive {
    /// Creates an empty drive on a machine. Every drive but the data directory gets a disk of its own.
    pub fn new(machine: NodeId, id: DriveId, setup: &Setup, stores: usize) -> Drive {
        let class_from = |seed: u64| DriveClass::ALL[mix64(seed ^ u64::from(id.0)) as usize % 2];
        Drive {
            id,
            disk: if id.number() == 0 {
                machine
            } else {
                control::add_disk(machine, &path(id), setup.disk_bytes)
            },
            stores: stores as u16,
            class: setup.class_seed.map(class_from),
            is_retired: Cell::default(),
            is_leaving: Cell::default(),
            is_destroyed: Cell::default(),
            detached: Cell::default(),
            impaired: Cell::default(),
            may_be_missing: Cell::default(),
            loss: Cell::default(),
        }
    }

    /// Whether it is the data directory.
    pub fn is_system(&self) -> bool {
        self.id.number() == 0
    }

    /// Whether it is neither being drained nor gone.
    pub fn stays(&self) -> bool {
        !(self.is_retired.get() || self.is_leaving.get() || self.is_destroyed.get())
    }

    /// Whether it is mounted and no fault affects it.
    pub fn is_healthy(&self) -> bool {
        self.detached.get() + self.impaired.get() == 0 && !self.is_destroyed.get()
    }

    /// Records that it may have lost shards.
    pub fn note_loss(&self, loss: Loss) {
        self.loss.set(self.loss.get().max(loss));
    }

    /// Unmounts or unplugs it until [`Drive::attach`].
    pub fn detach(&self, attachment: Attachment) {
        self.detached.update(|count| count + 1);
        self.may_be_missing.set(true);
        control::record_fault(Fault::Drive, &format!("{} is {attachment:?}", self.id));
        control::attach(self.disk, attachment);
    }

    /// Mounts it again, unless another fault keeps it unmounted.
    pub fn attach(&self) {
        self.detached.update(|count| count - 1);
        if self.detached.get() == 0 {
            control::attach(self.disk, Attachment::Mounted);
        }
    }

    /// Unplugs it for good. The data directory only loses its segments, and only if its node is stopped.
    pub fn destroy(&self) {
        self.is_destroyed.set(true);
        if !self.is_system() {
            self.detach(Attachment::Unplugged);
        } else if !control::is_running(self.disk) {
            control::remove_files(self.disk, is_segment);
        }
    }

    /// Writes its marker, as an operator would restore one that is corrupt, and returns the contents.
    pub fn write_marker(&self) -> Vec<u8> {
        let marker = vec![self.id.number() as u8; ALIGNMENT];
        control::write_file(self.disk, &path(self.id).join(MARKER_FILE), &marker)
            .expect("the marker has its page");
        marker
    }

    /// Describes it to a process that is about to start, whose data directory is on `system`.
    pub fn open(&self, system: &Arc<Disk>) -> (DriveConfig, DriveRecord) {
        let number = self.id.number();
        let path = path(self.id);
        let disk = if self.is_system() {
            system.clone()
        } else {
            Disk::new(&path)
        };
        disk.set_device(Device {
            class: self.class,
            ..Device::default()
        });
        if self.detached.get() > 0 {
            disk.set_missing("its directory is empty or absent".to_owned());
        } else if !self.is_system() {
            disk.expect_marker(MARKER_FILE, self.write_marker());
        }
        // The server creates and syncs these directories before it opens the stores.
        for store in (0..self.stores.into()).filter(|_| self.detached.get() == 0) {
            control::make_directory(self.disk, &core_dir(&path, store));
        }
        let record = DriveRecord {
            number: number.into(),
            path: path.display().to_string(),
            capacity_bytes: if self.detached.get() > 0 {
                0
            } else {
                u64::from(1 + number % 3) << 40
            },
            is_retired: self.is_retired.get(),
            ..DriveRecord::default()
        };
        (
            DriveConfig {
                number,
                disk,
                stores: self.stores,
            },
            record,
        )
    }
}

/// Whether a file belongs to a store.
pub fn is_segment(path: &std::path::Path) -> bool {
    path.to_string_lossy().contains("/core-")
}

/// Finds a drive again once it is mounted, as the server does on the host's file system.
pub struct Mounts;

impl DriveSource for Mounts {
    fn is_mounted(&self, old: &DriveConfig) -> bool {
        let found = read_small_file(&old.disk.path().join(MARKER_FILE), ALIGNMENT as u64);
        found.is_ok_and(|found| found == [old.number as u8; ALIGNMENT])
    }

    fn find_again(
        &self,
        old: &DriveConfig,
        _: &[u16],
        _: &[u32],
    ) -> hamster_node::error::Result<FoundDrive> {
        let disk = Disk::new(old.disk.path());
        disk.expect_marker(MARKER_FILE, vec![old.number as u8; ALIGNMENT]);
        if !self.is_mounted(old) {
            disk.set_missing("it was unmounted again".to_owned());
        }
        Ok(FoundDrive {
            config: DriveConfig { disk, ..*old },
            records: Vec::new(),
        })
    }
}
