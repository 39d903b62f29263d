//! Reclaims the space of unreferenced blobs: a [`BlobReclaimer`] deletes their shards, then a command removes them from
//! the reclaim queue in the metadata store.
//!
//! A blob stays in that queue until its deletion is committed, so reclaim resumes after a crash.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use engine::io::{Event, sleep, spawn, timeout};
use engine::limits::DISK_TIMEOUT;

use super::Metadata;
use crate::consensus::feed::reclaiming_core;
use crate::consensus::recovery::Trust;
use crate::limits::RECLAIM_BATCH;
use crate::state::command::{CommandKind, Reclaimed};
use crate::state::read;
use crate::state::record::{Bytes16, ReclaimEntry, ReleasedBlob};
use crate::{Error, Result};

/// How long to wait for a batch to fill.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of blobs queued in memory. Further blobs are found by reading the store's queue
/// again.
const MAX_QUEUED: usize = if cfg!(any(sim, test)) { 8 } else { 100_000 };
/// Pause after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Deletes this node's shards of blobs, and returns the ids of the blobs that it deleted.
pub type BlobReclaimer =
    Box<dyn Fn(Vec<ReleasedBlob>) -> Pin<Box<dyn Future<Output = Vec<Bytes16>>>>>;

/// One core's in-memory reclaim queue.
#[derive(Default)]
pub struct Queue {
    blobs: RefCell<VecDeque<ReclaimEntry>>,
    /// The store's queue has to be read again.
    more_in_store: Cell<bool>,
    arrived: Event,
}

impl Queue {
    pub(super) fn push(&self, released: ReclaimEntry) {
        let mut blobs = self.blobs.borrow_mut();
        if blobs.len() < MAX_QUEUED {
            blobs.push_back(released);
        } else {
            self.more_in_store.set(true);
        }
        if blobs.len() == 1 || blobs.len() == RECLAIM_BATCH {
            self.arrived.notify();
        }
    }

    pub(super) fn len(&self) -> usize {
        self.blobs.borrow().len()
    }

    /// Clears the in-memory queue and schedules a reload from the store.
    pub(super) fn refill(&self) {
        self.blobs.borrow_mut().clear();
        self.more_in_store.set(true);
        self.arrived.notify();
    }

    /// Waits for a first blob, then up to [`BATCH_DELAY`] for a full batch. Returns early if the store's queue has to
    /// be read again.
    async fn wait_for_batch(&self) {
        while self.len() == 0 && !self.more_in_store.get() {
            self.arrived.wait().await;
        }

        let full = async {
            while self.len() < RECLAIM_BATCH && !self.more_in_store.get() {
                self.arrived.wait().await;
            }
        };
        let _ = timeout(BATCH_DELAY, full).await;
    }
}

impl Metadata {
    /// Starts deleting this core's unreferenced blobs, beginning with the backlog of earlier
    /// incarnations.
    pub fn start_reclaim(&self, reclaimer: BlobReclaimer) {
        spawn(self.clone().reclaim_loop(reclaimer));
    }

    /// Whether the rows have passed their last consistency check. Only then may
    /// shards that no row refers to be deleted.
    pub fn is_trusted(&self) -> bool {
        self.0.progress.durability.lock().trust == Trust::Sound
    }

    /// Whether the rows have failed their last consistency check. If so, a missing row does not prove that its data was
    /// deleted.
    pub fn has_failed_check(&self) -> bool {
        self.0.progress.durability.has_failed_check()
    }

    /// Fails with [`Error::Unavailable`] if the rows have failed their last consistency check. Call it before a read
    /// on which a job acts, because a missing row would make the job skip work that it never repeats.
    pub fn refuse_failed_rows(&self) -> Result<()> {
        if self.has_failed_check() {
            return Err(Error::Unavailable(
                "this node's metadata has failed its consistency check",
            ));
        }
        Ok(())
    }

    /// Returns how often the rows have failed a check since the node started.
    pub fn failed_checks(&self) -> u64 {
        self.0.progress.durability.lock().failed_checks
    }

    /// Waits until the mirrors (the copies of the metadata on the drives) have every change that any read has seen so
    /// far. Call it before deleting a shard, so that no mirror still refers to the shard.
    ///
    /// # Errors
    /// Fails if the mirrors do not catch up in time, or if the rows are not [trusted](Metadata::is_trusted).
    pub async fn permit_deletes(&self) -> Result<()> {
        let progress = &self.0.progress;
        let signals = &progress.durability;
        let announced = progress.announced().into_iter();
        let index = announced.fold(progress.applied(), u64::max);

        if signals.copied.get() < index {
            signals.copy_now.notify_one();
            let copied = timeout(DISK_TIMEOUT, signals.copied.wait_for(index)).await;
            copied.map_err(|_| Error::Unavailable("the copies of the metadata lag behind"))?;
        }

        if !self.is_trusted() {
            return Err(Error::Unavailable("the metadata has not passed its check"));
        }
        Ok(())
    }

    async fn reclaim_loop(self, reclaimer: BlobReclaimer) {
        self.0.reclaim.more_in_store.set(true);
        loop {
            while !self.is_trusted() {
                sleep(BATCH_DELAY).await;
            }

            if self.0.reclaim.more_in_store.replace(false)
                && let Err(error) = self.reclaim_backlog(&reclaimer).await
            {
                tracing::warn!(%error, "cannot process the stored reclaim queue; retrying");
                self.0.reclaim.more_in_store.set(true);
                sleep(RETRY_DELAY).await;
                continue;
            }

            self.0.reclaim.wait_for_batch().await;
            let batch: Vec<ReclaimEntry> = {
                let mut blobs = self.0.reclaim.blobs.borrow_mut();
                let count = blobs.len().min(RECLAIM_BATCH);
                blobs.drain(..count).collect()
            };
            if !batch.is_empty()
                && let Err(error) = self.reclaim(batch, &reclaimer).await
            {
                tracing::warn!(%error, "cannot reclaim the space of deleted objects; retrying");
                self.0.reclaim.more_in_store.set(true);
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Reads the next batch from the store's queue, starting after the row `after`.
    async fn queued_in_store(
        &self,
        after: Option<Bytes16>,
    ) -> Result<(Vec<ReclaimEntry>, Option<Bytes16>)> {
        self.0
            .readers
            .background(move |view| read::reclaim_queue(view, after, RECLAIM_BATCH))
            .await
    }

    /// Reclaims all of this core's blobs in the store's queue.
    async fn reclaim_backlog(&self, reclaimer: &BlobReclaimer) -> Result<()> {
        let mut after = None;
        loop {
            let (entries, next) = self.queued_in_store(after).await?;
            let local_entries: Vec<_> = entries
                .into_iter()
                .filter(|released| self.reclaims(released))
                .collect();
            if !local_entries.is_empty() {
                engine::reach!("reclaim-queue-refilled-from-the-store");
                self.reclaim(local_entries, reclaimer).await?;
            }

            let Some(row) = next else { return Ok(()) };
            after = Some(row);
        }
    }

    /// Deletes a batch of blobs and removes them from the store's queue. Waits for all cores first, because a core that
    /// lags behind the change feed may still resolve a version that references these blobs.
    async fn reclaim(&self, batch: Vec<ReclaimEntry>, reclaimer: &BlobReclaimer) -> Result<()> {
        // Until a recovery is confirmed, the operator may switch to another copy of the metadata, which may still refer
        // to these shards.
        while self.settings().is_recovering {
            sleep(BATCH_DELAY).await;
        }
        self.wait_for_cores().await?;
        self.permit_deletes().await?;

        let requested = batch.len();
        let mut rows: Vec<Bytes16> = batch.iter().map(|released| released.row).collect();
        rows.sort_unstable();
        rows.dedup();
        let data_ids = reclaimer(batch.into_iter().map(|released| released.blob).collect()).await;
        let all_deleted = data_ids.len() == requested;

        if !data_ids.is_empty() {
            let node = self.0.incarnation.node.into();
            self.commit_here(CommandKind::Reclaimed(Reclaimed {
                data_ids,
                rows,
                node,
            }))
            .await?;
        }

        engine::reach!("blobs-not-reclaimed", !all_deleted);
        // Blobs that were not deleted stay in the store's queue and are retried later.
        if all_deleted {
            Ok(())
        } else {
            Err(Error::Unavailable("blobs could not be deleted"))
        }
    }

    /// Whether this core reclaims a released blob.
    fn reclaims(&self, released: &ReclaimEntry) -> bool {
        released.blob.is_held_by(self.0.incarnation.node)
            && reclaiming_core(released.row, self.0.cores) == self.0.core
    }

    /// Marks a removed member's shards as reclaimed in the store's queue, because that member will
    /// never confirm their deletion.
    pub async fn reclaim_for_removed(&self, node: u16) -> Result<()> {
        let mut after = None;
        loop {
            let (mut entries, next) = self.queued_in_store(after).await?;
            entries.retain(|released| released.blob.is_held_by(node));
            let (mut rows, data_ids): (Vec<_>, Vec<_>) = entries
                .iter()
                .map(|released| (released.row, released.blob.data_id))
                .unzip();
            rows.dedup();

            if !rows.is_empty() {
                engine::reach!("reclaimed-for-a-removed-node");
                self.commit_here(CommandKind::Reclaimed(Reclaimed {
                    data_ids,
                    rows,
                    node: node.into(),
                }))
                .await?;
            }

            let Some(row) = next else { return Ok(()) };
            after = Some(row);
        }
    }
}
