//! Checks that each core's index matches its segments: recovery rebuilds the index that the core had in memory, and
//! finds no corruption. Client reads check the individual entries.

use std::collections::BTreeSet;

use engine::io::DiskSpace;
use engine::segment::{Config, Sizes, Store};

use super::run_in_process;
use crate::machine::{DATA_DIR, Machine, Setup};

/// The amount of data that a core stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stored {
    /// Entries of its index.
    pub entries: u64,
    /// Bytes of extents in use.
    pub extent_bytes: u64,
}

/// The result of recovering a core's segments.
pub struct Recovered {
    /// The blobs.
    pub blobs: BTreeSet<[u8; 16]>,
    stored: Stored,
    /// The corruption that recovery reported.
    damage: Option<String>,
}

async fn open(core: usize, sizes: Sizes) -> Result<Recovered, String> {
    let config = Config { background: false, sizes, ..Config::new(&DiskSpace::new(DATA_DIR), core) };
    let store = Store::open(config)
        .await
        .map_err(|error| format!("the segments of core {core} can't be opened: {error}"))?;
    let (report, stats) = (store.report(), store.stats());
    Ok(Recovered {
        blobs: store.data_ids().into_iter().map(|id| id.0).collect(),
        stored: Stored { entries: stats.index_entries as u64, extent_bytes: stats.extent_live_bytes },
        damage: (report.damaged > 0).then(|| format!("{:?}", report.damage)),
    })
}

/// Opens the segments of each core of a stopped node. `None` if a fault kills the recovering process.
///
/// # Errors
/// The segments cannot be opened.
pub async fn recover(machine: &Machine) -> Option<Result<Vec<Recovered>, String>> {
    let Setup { cores, sizes, .. } = machine.setup;
    let recovered = run_in_process(machine, async move {
        let mut recovered = Vec::new();
        for core in 0..cores {
            recovered.push(open(core, sizes).await?);
        }
        Ok(recovered)
    });
    recovered.await
}

/// Compares the recovered state with each core's last reported stats.
///
/// # Errors
/// They differ, or recovery found corruption.
pub fn check(recovered: &[Recovered], reported: &[Option<Stored>]) -> Result<(), String> {
    for (core, found) in recovered.iter().enumerate() {
        if let Some(damage) = &found.damage {
            return Err(format!("core {core} reports corruption: {damage}"));
        }
        match reported.get(core).copied().flatten() {
            Some(reported) if reported != found.stored => {
                return Err(format!(
                    "core {core} had {reported:?}, and has {:?} after recovery",
                    found.stored
                ));
            }
            _ => {}
        }
    }
    Ok(())
}
