//! Opens and closes a drive on all cores while the node runs.
//!
//! Guarantee: once [`LocalDrive::close`] has returned true, no write through that handle or its clones is in flight or
//! can begin. The same directory may then be opened again.

use std::sync::Arc;

use super::LocalDrive;
use crate::drives::{DriveConfig, NO_FREE_SLOT, OPENING_POLL_INTERVAL};
use crate::error::{Error, Result};
use crate::io::{sleep, spawn};
use crate::segment::Sizes;
use crate::shard::request::{MeshRequest, MeshResponse, SlotRequest};
use crate::shard::{Lane, ShardStore};

impl ShardStore {
    /// Begins to open a drive on all cores, in the same way as at startup. If the drive was open before, its old handle
    /// must be closed first. A drive whose stores cannot be opened is marked as missing. Call it on the core that runs
    /// the drives' health monitors.
    ///
    /// # Errors
    /// Returns [`Error::Busy`] if the node has opened too many drives since startup or is overloaded, and
    /// [`Error::Closed`] if it is stopping.
    pub async fn open_drive(&self, config: DriveConfig, sizes: Sizes) -> Result<LocalDrive> {
        let drives = &self.0.drives;
        let slot = drives.fill_slot(config).ok_or(NO_FREE_SLOT)?;
        let drive = LocalDrive {
            shards: self.clone(),
            slot,
        };
        drive.disk().start_monitor(&drives.system);

        let tasks: Vec<_> = (0..self.cores())
            .map(|core| spawn(drive.clone().open_on(core, sizes)))
            .collect();
        for task in tasks {
            task.await.unwrap_or(Err(Error::Closed))?;
        }

        drives.make_current(slot);
        spawn(drive.clone().run_trials());
        Ok(drive)
    }
}

impl LocalDrive {
    /// Waits until the drive is open or missing.
    pub async fn wait_until_open(&self) {
        while self.shared().is_opening() {
            sleep(OPENING_POLL_INTERVAL).await;
        }
    }

    /// Makes one core open its stores. The request is retried while the core is overloaded, because the drive would
    /// otherwise never finish opening.
    async fn open_on(self, core: usize, sizes: Sizes) -> Result<bool> {
        loop {
            match self.ask_core(core, SlotRequest::Open(sizes)).await {
                Err(Error::Busy(_)) => continue,
                result => return result,
            }
        }
    }

    async fn ask_core(&self, core: usize, request: SlotRequest) -> Result<bool> {
        let request = MeshRequest::Slot(self.slot, request);
        match self.shards.0.mesh.call(core, Lane::Write, request).await? {
            MeshResponse::Slot(answer) => Ok(answer),
            _ => Err(Error::Closed),
        }
    }

    async fn ask_all_cores(&self, request: SlotRequest) -> Result<bool> {
        let mut all_agree = true;
        for core in 0..self.shards.cores() {
            all_agree &= self.ask_core(core, request).await?;
        }
        Ok(all_agree)
    }

    /// Whether no download pins a shard of the drive.
    ///
    /// # Errors
    /// Fails if a core is overloaded or stopping.
    pub async fn is_unpinned(&self) -> Result<bool> {
        self.ask_all_cores(SlotRequest::IsUnpinned).await
    }

    /// Makes the drive reject all operations, and begins to close its files. Returns whether they are all closed. Call
    /// it again until it returns true, which never happens while the drive hangs.
    ///
    /// # Errors
    /// Fails if a core is overloaded or stopping.
    pub async fn close(&self) -> Result<bool> {
        self.shared().set_closed();
        let is_closed = self.ask_all_cores(SlotRequest::Close).await?;
        if is_closed && !Arc::ptr_eq(self.disk(), &self.node_drives().system) {
            self.disk().stop_monitor();
            return Ok(!self.disk().is_probing());
        }
        Ok(is_closed)
    }

    /// Takes a closed drive off the node's list.
    pub fn forget(self) {
        self.node_drives().forget(self.slot);
    }
}
