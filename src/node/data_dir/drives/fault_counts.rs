//! Saves the drives' fault counts across restarts. They are kept in the file `drive-history` of the
//! data directory, because a failing drive could not store its own counts.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use engine::drives::{FaultCounts, NodeDrives};

use crate::data_dir::files::{self, Secrecy};
use crate::data_dir::record::{self, RecordType};
use crate::error::{Error, Result};

/// The name is frozen. It has nothing to do with a bucket's history.
const FAULT_COUNTS_FILE: &str = "drive-history";
const FAULT_COUNTS_RECORD: RecordType = RecordType {
    tag: *b"drvh",
    version: 1,
};
/// Changed counts are saved this often. A crash loses the changes since the last save.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);
/// How long shutdown waits for the final save.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The contents of the file. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct FaultCountsRecord {
    /// The counts, keyed by the drive's number.
    #[prost(btree_map = "uint32, message", tag = "1")]
    drives: BTreeMap<u32, FaultCounts>,
}

impl FaultCountsRecord {
    fn of(drives: &NodeDrives) -> FaultCountsRecord {
        let counts = drives
            .all()
            .map(|drive| (drive.id.number().into(), drive.disk.fault_counts()));
        FaultCountsRecord {
            drives: counts.collect(),
        }
    }

    fn read(file: &Path) -> Result<FaultCountsRecord> {
        if !file.exists() {
            return Ok(FaultCountsRecord::default());
        }
        record::decode(
            FAULT_COUNTS_RECORD,
            &files::read(file, Secrecy::Public)?,
            file,
        )
    }
}

/// A handle to the thread that saves the counts. Dropping it saves the counts a final time.
pub struct FaultCountsKeeper {
    stop: flume::Sender<()>,
    stopped: flume::Receiver<()>,
}

impl FaultCountsKeeper {
    /// Loads the saved counts into the drives, and starts the thread that saves them.
    ///
    /// # Errors
    /// Fails if the thread cannot be started. An unreadable file is only logged, because the node works without it.
    pub fn start(data_dir: &Path, drives: Arc<NodeDrives>) -> Result<FaultCountsKeeper> {
        let file = data_dir.join(FAULT_COUNTS_FILE);
        let saved = FaultCountsRecord::read(&file).unwrap_or_else(|error| {
            tracing::warn!("cannot load the drives' fault counts, so they restart at 0: {error}");
            FaultCountsRecord::default()
        });
        for drive in drives.all() {
            if let Some(counts) = saved.drives.get(&drive.id.number().into()) {
                drive.disk.update_fault_counts(|current| *current = *counts);
            }
        }

        let (stop, stopping) = flume::bounded(1);
        // Nothing is sent on this channel: the thread reports that it has finished by dropping `running`.
        let (running, stopped) = flume::bounded(0);
        let spawned = engine::io::spawn_thread("fault-counts", move || {
            keep_saving(file, &drives, &stopping);
            drop(running);
        });
        spawned.map_err(|error| {
            Error::refused(format!(
                "cannot start a thread ({error}): check `ulimit -u`"
            ))
        })?;

        Ok(FaultCountsKeeper { stop, stopped })
    }
}

impl Drop for FaultCountsKeeper {
    fn drop(&mut self) {
        if self.stop.send(()).is_ok()
            && self.stopped.recv_timeout(STOP_TIMEOUT) == Err(flume::RecvTimeoutError::Timeout)
        {
            tracing::warn!("cannot save the drives' fault counts: the disk does not respond");
        }
    }
}

fn keep_saving(file: PathBuf, drives: &NodeDrives, stopping: &flume::Receiver<()>) {
    let mut saved = FaultCountsRecord::of(drives);
    let mut was_failing = false;

    loop {
        // Anything but a timeout means that the keeper was dropped, so this save is the last.
        let is_last = stopping.recv_timeout(SAVE_INTERVAL) != Err(flume::RecvTimeoutError::Timeout);
        let current = FaultCountsRecord::of(drives);
        if current != saved {
            let result =
                files::replace_atomically(&file, &record::encode(FAULT_COUNTS_RECORD, &current));
            match &result {
                Ok(()) => saved = current,
                Err(_) if was_failing => {}
                Err(error) => {
                    tracing::warn!("cannot save the drives' fault counts: {error}")
                }
            }
            was_failing = result.is_err();
        }

        if is_last {
            return;
        }
    }
}
