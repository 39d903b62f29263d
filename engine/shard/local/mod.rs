//! A drive of this node, as one core uses it: routes each operation to the core that owns the partition's store.
//!
//! The inventory finds orphans by mark and sweep. It [unmarks](LocalDrive::unmark) all shards, and then
//! [marks](LocalDrive::mark) those that the metadata refers to. The shards that remain [unmarked](LocalDrive::unmarked)
//! may be orphans.

mod open;
mod pins;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

pub(super) use pins::LocalPins;

use super::deadline;
use super::request::{
    DRIVE_MISSING, DRIVE_OPENING, MeshRequest, MeshResponse, StoreId, StoreReply, StoreRequest,
    Withheld, WrittenExtent,
};
use super::slots::DriveResources;
use super::{Hold, Home, Lane, LocatedShard, ReservedSpace, ShardStore, SmallShard};
use crate::breaker::Probe;
use crate::drives::{Disk, NodeDrive, NodeDrives};
use crate::error::{Error, Result};
use crate::ids::DataId;
use crate::io::{sleep, spawn};
use crate::limits::DISK_TIMEOUT;
use crate::placement::group::BlobCount;
use crate::placement::{DriveId, Partition};
use crate::segment::{Files, Location};

/// How often [`LocalDrive::run_trials`] checks whether a test write is due.
const TRIAL_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A read times out after this many checks in which its drive was hung.
const HUNG_READ_CHECKS: u32 = 4;

/// A drive of this node. Cheap to clone.
#[derive(Clone)]
pub struct LocalDrive {
    pub(super) shards: ShardStore,
    /// The drive's slot in [`NodeDrives`].
    pub(super) slot: usize,
}

/// The result of [`LocalDrive::mark`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Marked {
    /// The shards that are missing from the stores of their partitions, wholly or in part.
    pub missing: Vec<DataId>,
    /// The number of *strays* among the missing shards. A stray is in the wrong store, where reads and deletes do not
    /// find it.
    pub strays: u64,
}

impl ShardStore {
    /// The drives of this node, as all cores share them.
    pub fn node_drives(&self) -> &Arc<NodeDrives> {
        &self.0.drives
    }

    /// Returns a drive of this node.
    pub fn drive(&self, id: DriveId) -> Option<LocalDrive> {
        self.0.drives.slot_of(id).map(|slot| LocalDrive {
            shards: self.clone(),
            slot,
        })
    }

    /// Returns all drives of this node.
    pub fn drives(&self) -> impl Iterator<Item = LocalDrive> {
        self.0.drives.current_slots().map(|slot| LocalDrive {
            shards: self.clone(),
            slot,
        })
    }

    /// The stores that this core owns and has opened.
    pub fn homes(&self) -> impl Iterator<Item = &Home> {
        self.0
            .drives
            .current_slots()
            .flat_map(|slot| self.0.slots.state(slot).homes())
    }

    /// Closes this core's stores. Durable data is kept, and further operations are rejected. Returns whether all open
    /// stores were closed.
    ///
    /// It does not wait for a hung drive. Nor does it wait for a store that is opening, because opening is safe to
    /// interrupt.
    pub async fn close(&self) -> bool {
        let mut all_closed = true;
        for home in self.homes() {
            let is_hung = || home.segments().disk().is_hung();
            let closed = deadline::wait(pin!(home.close()), Duration::MAX, is_hung).await;
            all_closed &= closed.is_some();
        }
        all_closed
    }
}

impl LocalDrive {
    /// The drive, as all cores share it.
    pub fn shared(&self) -> &NodeDrive {
        self.shards.0.drives.in_slot(self.slot)
    }

    /// All drives of this node.
    pub fn node_drives(&self) -> &NodeDrives {
        &self.shards.0.drives
    }

    /// Whether both handles refer to the same drive, and it was not reopened in between.
    pub fn is_same(&self, other: &LocalDrive) -> bool {
        self.slot == other.slot
    }

    /// The drive's id.
    pub fn id(&self) -> DriveId {
        self.shared().id
    }

    /// The drive's directory, free space and health.
    pub fn disk(&self) -> &Arc<Disk> {
        &self.shared().disk
    }

    pub(super) fn state(&self) -> &DriveResources {
        self.shards.0.slots.state(self.slot)
    }

    pub(crate) fn files(&self) -> &Files {
        &self.state().files
    }

    /// The core that owns a partition's store.
    pub fn core_of(&self, partition: Partition) -> usize {
        let drive = self.shared();
        self.node_drives().core_of(drive, drive.store_of(partition))
    }

    /// A partition's store, if this core owns it and has opened it.
    pub fn home(&self, partition: Partition) -> Option<&Home> {
        self.state().home(self.shared().store_of(partition))
    }

    /// Returns this core's share of half the free space, in bytes. If the core's uploads reserve more than this, the
    /// [budget](crate::budget) treats disk space as scarce.
    pub(super) fn disk_share(&self) -> usize {
        let share = self.disk().unclaimed_bytes() / (2 * self.shards.cores() as u64);
        usize::try_from(share).unwrap_or(usize::MAX)
    }

    /// Stores a small shard. It is durable on return.
    pub async fn store(&self, shard: SmallShard) -> Result<Location> {
        match self
            .call(shard.header.partition, StoreRequest::Store(shard))
            .await?
        {
            StoreReply::Stored(location) => Ok(location),
            other => unexpected(&other),
        }
    }

    /// Reserves space for an extent of `bytes` framed bytes.
    pub async fn reserve(&self, partition: Partition, bytes: u64) -> Result<ReservedSpace> {
        match self
            .call(partition, StoreRequest::Reserve { bytes })
            .await?
        {
            StoreReply::Reserved(space) => Ok(space),
            other => unexpected(&other),
        }
    }

    /// Syncs and publishes the extents of one shard. They are durable on return.
    pub async fn publish(&self, partition: Partition, extents: Vec<WrittenExtent>) -> Result<()> {
        self.call(partition, StoreRequest::Publish(extents))
            .await
            .map(drop)
    }

    /// Locates a shard.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if no part of the shard is stored, and [`Error::Busy`] if the drive is missing or
    /// opening.
    pub async fn locate(
        &self,
        partition: Partition,
        data_id: DataId,
        shard: u8,
        hold: Hold,
    ) -> Result<LocatedShard> {
        let mut located = if let Some(home) = self.home(partition) {
            self.check_present()?;
            home.locate(data_id, shard, hold)?
        } else {
            let request = StoreRequest::Locate {
                data_id,
                shard,
                hold,
            };
            match self.call(partition, request).await? {
                StoreReply::Located(located) => located,
                other => return unexpected(&other),
            }
        };

        located.slot = Some(self.slot);
        Ok(located)
    }

    /// Deletes blobs of one partition. The delete is durable on return.
    pub async fn delete(&self, partition: Partition, data_ids: Vec<DataId>) -> Result<()> {
        self.call(partition, StoreRequest::Delete(data_ids))
            .await
            .map(drop)
    }

    /// Deletes blobs of any partitions. The delete is durable on return.
    pub async fn delete_all(
        &self,
        blobs: impl IntoIterator<Item = (Partition, DataId)>,
    ) -> Result<()> {
        let mut tasks = Vec::new();
        for (store, data_ids) in self.by_store(blobs) {
            let drive = self.clone();
            tasks.push(spawn(async move { drive.delete(store, data_ids).await }));
        }

        let mut result = Ok(());
        for task in tasks {
            result = result.and(task.await.unwrap_or(Err(Error::Closed)));
        }
        result
    }

    /// Groups blobs by store. The key is the store's number. That number is also the lowest of the store's partitions,
    /// so it can be passed wherever a partition selects a store.
    fn by_store(
        &self,
        blobs: impl IntoIterator<Item = (Partition, DataId)>,
    ) -> BTreeMap<Partition, Vec<DataId>> {
        let mut by_store: BTreeMap<Partition, Vec<DataId>> = BTreeMap::new();
        for (partition, data_id) in blobs {
            by_store
                .entry(self.shared().store_of(partition) as Partition)
                .or_default()
                .push(data_id);
        }
        by_store
    }

    fn stores(&self) -> std::ops::Range<Partition> {
        0..self.shared().stores as Partition
    }

    /// Begins an inventory: removes all marks. Shards that are stored from now on are marked.
    pub async fn unmark(&self) -> Result<()> {
        for store in self.stores() {
            self.call(store, StoreRequest::Unmark).await?;
        }
        Ok(())
    }

    /// Marks shards as referenced. If a shard is missing from the store of its partition, it is marked in any other
    /// store that holds it.
    pub async fn mark(
        &self,
        shards: impl IntoIterator<Item = (Partition, DataId)>,
    ) -> Result<Marked> {
        let mut missing_by_store = Vec::new();
        for (store, data_ids) in self.by_store(shards) {
            let missing = self
                .call_for_ids(store, StoreRequest::Mark(data_ids))
                .await?;
            missing_by_store.extend(missing.into_iter().map(|id| (store, id)));
        }

        let strays = self
            .ask_other_stores(&missing_by_store, StoreRequest::MarkStrays)
            .await?;
        Ok(Marked {
            missing: missing_by_store.into_iter().map(|(_, id)| id).collect(),
            strays: strays.len() as u64,
        })
    }

    /// Finishes the marking: marks each unmarked shard whose id is marked in another store, and returns the number of
    /// these duplicates. [`LocalDrive::mark`] did not look for them, because it had found their ids in the right store.
    pub async fn mark_duplicates(&self) -> Result<u64> {
        if self.shared().stores == 1 {
            return Ok(0);
        }

        let unmarked = self.unmarked().await?;
        let duplicates = BTreeSet::from_iter(
            self.ask_other_stores(&unmarked, StoreRequest::Marked)
                .await?,
        );

        let strays = unmarked
            .into_iter()
            .filter(|(_, id)| duplicates.contains(id));
        let mut count = 0;
        for (store, data_ids) in self.by_store(strays) {
            count += self
                .call_for_ids(store, StoreRequest::MarkStrays(data_ids))
                .await?
                .len() as u64;
        }
        Ok(count)
    }

    /// Sends `request` for each shard to every store except the one that the shard is listed with. Returns the ids in
    /// the replies.
    async fn ask_other_stores(
        &self,
        shards: &[(Partition, DataId)],
        request: fn(Vec<DataId>) -> StoreRequest,
    ) -> Result<Vec<DataId>> {
        let mut found = Vec::new();
        for batch in shards.chunks(crate::limits::ORPHANS_PER_BATCH) {
            for store in self.stores() {
                let others = batch.iter().filter(|(listed, _)| *listed != store);
                let data_ids: Vec<DataId> = others.map(|(_, id)| *id).collect();
                if !data_ids.is_empty() {
                    found.extend(self.call_for_ids(store, request(data_ids)).await?);
                }
            }
        }
        Ok(found)
    }

    /// Returns the shards that are not marked, each with a partition of its store.
    pub async fn unmarked(&self) -> Result<Vec<(Partition, DataId)>> {
        let mut shards = Vec::new();
        for store in self.stores() {
            let data_ids = self.call_for_ids(store, StoreRequest::Unmarked).await?;
            shards.extend(data_ids.into_iter().map(|id| (store, id)));
        }
        Ok(shards)
    }

    /// Counts the shards that are not marked, and their bytes.
    pub async fn count_unmarked(&self) -> Result<BlobCount> {
        let mut total = BlobCount::default();
        for store in self.stores() {
            match self.call(store, StoreRequest::CountUnmarked).await? {
                StoreReply::Count(count) => total += count,
                other => return unexpected(&other),
            }
        }
        Ok(total)
    }

    /// Deletes shards that no record references or ever will, and counts them.
    pub async fn delete_orphans(
        &self,
        shards: impl IntoIterator<Item = (Partition, DataId)>,
    ) -> Result<()> {
        for (store, data_ids) in self.by_store(shards) {
            for batch in data_ids.chunks(crate::limits::ORPHANS_PER_BATCH) {
                self.call(store, StoreRequest::DeleteOrphans(batch.to_vec()))
                    .await?;
            }
        }
        Ok(())
    }

    /// Lets the stores reuse the space that they [withheld](Withheld) at startup, except the kinds in `kept`. `kept`
    /// applies to all stores, because a missing shard may be hidden in any of them. Returns whether any space is still
    /// withheld.
    pub async fn end_withholding(&self, kept: Withheld) -> Result<bool> {
        let mut withholds = false;
        for store in self.stores() {
            let reply = self.call(store, StoreRequest::EndWithholding(kept)).await?;
            withholds |= matches!(reply, StoreReply::Withholds(true));
        }
        Ok(withholds)
    }

    /// Looks for segment files that were removed while they were open, which reads would not notice.
    ///
    /// # Errors
    /// Fails if the drive is missing or does not respond.
    pub async fn check_open_files(&self) -> Result<()> {
        for store in self.stores() {
            self.call(store, StoreRequest::CheckFiles).await?;
        }
        Ok(())
    }

    /// Runs the *trials* that the drive's health monitor asks for, until the drive is missing or closed. A trial is a
    /// test write to each store. Call this method on only one core.
    pub async fn run_trials(self) {
        while !self.shared().is_gone() {
            sleep(TRIAL_CHECK_INTERVAL).await;
            if !self.disk().begin_trial() {
                continue;
            }

            let mut result = self.try_writes().await;
            // A rejection by an overloaded core, or by a drive that is opening, says nothing about the disk. Try again.
            while matches!(result, Err(Error::Busy(_))) && !self.shared().is_gone() {
                sleep(TRIAL_CHECK_INTERVAL).await;
                result = self.try_writes().await;
            }

            crate::reach!("drive-passed-its-trial", result.is_ok());
            let probe = match result {
                Ok(()) => Probe::Passed,
                Err(error) => {
                    tracing::warn!(
                        drive = %self.id(),
                        %error,
                        "the drive failed a test write and will be tested again"
                    );
                    Probe::Failed
                }
            };
            self.disk().end_trial(probe);
        }
    }

    async fn try_writes(&self) -> Result<()> {
        for store in self.stores() {
            match self.call(store, StoreRequest::TryWrite).await {
                // A full drive passes the trial, because it must still receive the deletes that make room on it.
                Ok(_) | Err(Error::Full) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn call_for_ids(
        &self,
        partition: Partition,
        request: StoreRequest,
    ) -> Result<Vec<DataId>> {
        match self.call(partition, request).await? {
            StoreReply::Blobs(data_ids) => Ok(data_ids),
            other => unexpected(&other),
        }
    }

    pub(super) fn check_present(&self) -> Result<()> {
        let drive = self.shared();
        // Check in this order, so that a drive that fails to open between the two checks is not mistaken for an open
        // drive.
        if drive.is_opening() {
            Err(DRIVE_OPENING)
        } else if drive.is_gone() {
            Err(DRIVE_MISSING)
        } else {
            Ok(())
        }
    }

    pub(super) async fn call(
        &self,
        partition: Partition,
        request: StoreRequest,
    ) -> Result<StoreReply> {
        self.check_present()?;

        let store = StoreId {
            slot: self.slot,
            store: self.shared().store_of(partition),
        };
        let lane = if matches!(request, StoreRequest::Locate { .. }) {
            Lane::Read
        } else {
            Lane::Write
        };

        let mesh = &self.shards.0.mesh;
        let request = MeshRequest::Store(store, request);
        match mesh.call(self.core_of(partition), lane, request).await? {
            MeshResponse::Store(reply) => reply,
            _ => Err(Error::Closed),
        }
    }
}

/// Waiting for the drive's disk.
impl LocalDrive {
    /// Refuses work for a missing or opening drive, and work that would only queue up behind a hung drive.
    pub(super) fn check_disk(&self) -> Result<()> {
        if self.disk().is_hung() {
            Err(Error::DiskStalled)
        } else {
            self.check_present()
        }
    }

    /// Waits for an operation that writes to this drive.
    ///
    /// # Errors
    /// Returns [`Error::DiskStalled`] once the drive is hung, or after [`DISK_TIMEOUT`]. The write may still happen
    /// later.
    pub async fn wait_for_write<F: Future>(&self, write: Pin<&mut F>) -> Result<F::Output> {
        deadline::wait_for_write(self.disk(), write).await
    }

    /// Waits for a task that writes to this drive.
    pub(crate) async fn wait_for_task<T>(
        &self,
        task: impl Future<Output = Option<T>>,
    ) -> Result<T> {
        self.wait_for_write(pin!(task)).await?.ok_or(Error::Closed)
    }

    /// Waits for a read from this drive. A frozen file system still serves reads, so reads are attempted on a hung
    /// drive until one of them times out. After that, reads fail immediately while the drive is hung, because each
    /// would keep its caller waiting.
    pub(super) async fn wait_for_read<F: Future>(&self, read: Pin<&mut F>) -> Result<F::Output> {
        let timed_out = &self.state().read_timed_out;
        if timed_out.get() {
            self.check_disk()?;
            timed_out.set(false);
        }

        let hung_checks = Cell::new(0);
        let is_stuck = || {
            hung_checks.update(|checks| checks + u32::from(self.disk().is_hung()));
            hung_checks.get() >= HUNG_READ_CHECKS
        };
        let Some(output) = deadline::wait(read, DISK_TIMEOUT, is_stuck).await else {
            timed_out.set(true);
            return Err(Error::DiskStalled);
        };
        Ok(output)
    }
}

/// Returns the error for a reply whose kind does not match the request.
pub(super) fn unexpected<T>(reply: &StoreReply) -> Result<T> {
    debug_assert!(false, "unexpected {reply:?}");
    Err(Error::Invalid(
        "another core sent an unexpected kind of response",
    ))
}

#[cfg(test)]
mod tests;
