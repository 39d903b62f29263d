//! Checks that the stores' indexes match their segments: recovery rebuilds the indexes that the cores had in memory,
//! and finds no corruption. Client reads check the individual entries.

use std::collections::BTreeSet;

use engine::drives::Disk;
use engine::placement::DriveId;
use engine::segment::{Config, Sizes, Store};

use super::run_in_process;
use crate::drive;
use crate::machine::Machine;

/// The amount of data that a node stores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stored {
    /// Entries of its indexes.
    pub entries: u64,
    /// Bytes of extents in use.
    pub extent_bytes: u64,
}

impl Stored {
    /// The sum of two amounts.
    pub fn plus(self, other: Stored) -> Stored {
        Stored {
            entries: self.entries + other.entries,
            extent_bytes: self.extent_bytes + other.extent_bytes,
        }
    }
}

/// The result of recovering the segments of a store.
pub struct Recovered {
    /// The ids under which its shards are stored.
    pub blobs: BTreeSet<[u8; 16]>,
    pub stored: Stored,
    /// The corruption that recovery reported.
    damage: Option<String>,
}

/// Opens one store of a drive, in a process of a stopped machine.
///
/// # Errors
/// The segments cannot be opened.
pub async fn open(drive: DriveId, number: usize, sizes: Sizes) -> Result<Recovered, String> {
    let config = Config {
        background: false,
        sizes,
        ..Config::new(&Disk::new(drive::path(drive)), number)
    };
    let store = Store::open(config)
        .await
        .map_err(|error| format!("store {number} of {drive} can't be opened: {error}"))?;
    let report = store.report();
    let stats = store.stats();
    Ok(Recovered {
        blobs: store.data_ids().into_iter().map(|id| id.0).collect(),
        stored: Stored {
            entries: stats.index_entries as u64,
            extent_bytes: stats.extent_live_bytes,
        },
        damage: (report.damaged > 0).then(|| format!("{:?}", report.damage)),
    })
}

/// Opens each store of a drive on a stopped machine. `None` if a fault kills the recovering process.
///
/// # Errors
/// The segments cannot be opened.
pub async fn recover(
    machine: &Machine,
    drive: DriveId,
    stores: u16,
) -> Option<Result<Vec<Recovered>, String>> {
    let sizes = machine.setup.sizes;
    let recovered = run_in_process(machine, async move {
        let mut recovered = Vec::new();
        for store in 0..stores.into() {
            recovered.push(open(drive, store, sizes).await?);
        }
        Ok(recovered)
    });
    recovered.await
}

/// Checks the stores of a drive that no fault has damaged.
///
/// # Errors
/// Recovery found corruption.
pub fn check_intact(drive: DriveId, recovered: &[Recovered]) -> Result<(), String> {
    let damage = recovered.iter().find_map(|found| found.damage.as_ref());
    match damage {
        Some(damage) => Err(format!("{drive} reports corruption: {damage}")),
        None => Ok(()),
    }
}
