//! The drives of this node, as all cores share them: which core owns which store, and the status that peers are told.
//!
//! A drive is a directory on a file system of its own. It holds a fixed number of *stores* ([`crate::segment`]), and a
//! shard lies in the store that its partition selects. The stores of all drives are dealt to the cores in turn at each
//! start. So the number of cores can change, and the open log segments number about the larger of cores and drives.

mod pending;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub use pending::{Arrivals, Suspects, UnconfirmedShard};

use crate::io::{DiskFault, DiskSpace};
use crate::placement::{DriveId, Partition};

/// What a node reports of one of its drives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DriveStatus {
    /// Why the drive accepts no writes. It includes a fault of the disk that holds the node's metadata.
    pub fault: Option<DiskFault>,
    /// Whether it recently had no room for new data.
    pub is_full: bool,
    /// Whether it has compared its contents with the placement index since the node started.
    pub is_verified: bool,
    /// Whether it works, but takes much too long.
    pub is_slow: bool,
}

impl DriveStatus {
    fn encode(self) -> u8 {
        u8::from(self.is_full)
            | u8::from(self.is_verified) << 1
            | DiskFault::encode(self.fault) << 2
            | u8::from(self.is_slow) << 4
    }

    /// Whether reads use it only if the other drives are not enough.
    pub(crate) fn is_avoided(self) -> bool {
        self.fault.is_some() || self.is_slow
    }

    /// Finds a drive in a node's report; see [`NodeDrives::report`]. A drive that the node does not list is missing.
    pub(crate) fn in_report(report: &[u8], number: u16) -> DriveStatus {
        let entry = report.as_chunks::<3>().0.iter().find(|entry| entry[..2] == number.to_le_bytes());
        let missing = DriveStatus { fault: Some(DiskFault::Missing), ..DriveStatus::default() };
        entry.map_or(missing, |[_, _, status]| DriveStatus {
            fault: DiskFault::decode(status >> 2 & 3),
            is_slow: status & 16 != 0,
            is_full: status & 1 != 0,
            is_verified: status & 2 != 0,
        })
    }
}

/// A drive to open.
#[derive(Clone, Debug)]
pub struct DriveConfig {
    /// Its number on the node; 0 for the data directory.
    pub number: u16,
    /// Its directory, free space and health. A drive that is already [missing](DiskSpace::set_missing) is not opened.
    pub disk: Arc<DiskSpace>,
    /// The number of its stores, at least 1. It never changes.
    pub stores: u16,
}

/// One drive of this node.
#[derive(Debug)]
pub struct NodeDrive {
    /// Its id.
    pub id: DriveId,
    /// Its directory, free space and health.
    pub disk: Arc<DiskSpace>,
    /// The number of its stores.
    pub stores: usize,
    /// The number of stores of the drives before it.
    first_store: usize,
    is_verified: AtomicBool,
}

impl NodeDrive {
    /// The store that holds a partition's shards.
    pub fn store_of(&self, partition: Partition) -> usize {
        usize::from(partition) % self.stores
    }

    /// Records that the drive has compared its contents with the placement index, and reported what it lacks.
    pub fn set_verified(&self) {
        self.is_verified.store(true, Ordering::Relaxed);
    }
}

/// The drives of this node.
#[derive(Debug)]
pub struct NodeDrives {
    /// This node's number.
    pub node: u16,
    /// The disk of the data directory, which holds the metadata.
    pub system: Arc<DiskSpace>,
    /// The shards that peers have stored here and that no applied command has named yet.
    pub arrivals: Arrivals,
    /// The shards that reads found missing or corrupt.
    pub suspects: Suspects,
    all: Vec<NodeDrive>,
    cores: usize,
}

impl NodeDrives {
    /// Describes the drives of a node with this many cores.
    pub fn new(node: u16, cores: usize, system: Arc<DiskSpace>, drives: Vec<DriveConfig>) -> Arc<NodeDrives> {
        let mut next_store = 0;
        let all = drives.into_iter().map(|DriveConfig { number, disk, stores }| {
            let (id, stores, first_store) =
                (DriveId::new(node, number), usize::from(stores.max(1)), next_store);
            next_store += stores;
            NodeDrive { id, disk, stores, first_store, is_verified: AtomicBool::new(false) }
        });
        let (arrivals, suspects) = Default::default();
        Arc::new(NodeDrives { node, system, arrivals, suspects, all: all.collect(), cores })
    }

    /// Describes a node whose only drive is its data directory, with one store per core.
    pub fn single(node: u16, cores: usize, disk: Arc<DiskSpace>) -> Arc<NodeDrives> {
        NodeDrives::new(
            node,
            cores,
            disk.clone(),
            vec![DriveConfig { number: 0, disk, stores: cores as u16 }],
        )
    }

    /// All drives, including the missing ones.
    pub fn all(&self) -> &[NodeDrive] {
        &self.all
    }

    /// Returns a drive's position in [`NodeDrives::all`].
    pub fn position(&self, id: DriveId) -> Option<usize> {
        self.all.iter().position(|drive| drive.id == id)
    }

    /// The core that owns a store of a drive.
    pub fn core_of(&self, drive: &NodeDrive, store: usize) -> usize {
        (drive.first_store + store) % self.cores
    }

    /// Returns the status of one of the drives.
    pub fn status(&self, drive: &NodeDrive) -> DriveStatus {
        DriveStatus {
            fault: drive.disk.fault().or(self.system.fault()),
            is_full: drive.disk.is_full(),
            is_slow: drive.disk.is_slow(),
            is_verified: drive.is_verified.load(Ordering::Relaxed),
        }
    }

    /// Returns the status of all drives as a pong carries it. Each drive has three bytes: its number (little-endian), and
    /// 1 if it is full, plus 2 if it is verified, plus 4 times its fault, plus 16 if it is slow.
    pub(crate) fn report(&self) -> Vec<u8> {
        let entry = |drive: &NodeDrive| {
            let [low, high] = drive.id.number().to_le_bytes();
            [low, high, self.status(drive).encode()]
        };
        self.all.iter().flat_map(entry).collect()
    }

    /// Monitors the data directory and all drives for as long as this core runs. Call it on one core.
    pub fn start_monitors(&self) {
        self.system.start_monitor(&self.system);
        for drive in self.all.iter().filter(|drive| !Arc::ptr_eq(&drive.disk, &self.system)) {
            drive.disk.start_monitor(&self.system);
        }
    }
}
