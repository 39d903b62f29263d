//! Reclaims the space of unreferenced blobs: a [`Reclaimer`] deletes their shards, then a command removes them from the
//! reclaim queue in the metadata store.
//!
//! A blob stays in that queue until its deletion is committed, so reclaim resumes after a crash. This module also scans
//! all referenced blobs for background jobs such as orphan garbage collection.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::time::Duration;

use engine::io::{Event, sleep, spawn, timeout};
use engine::placement::home_core;

use super::Metadata;
use crate::Result;
use crate::limits::RECLAIM_BATCH;
use crate::state::command::{CommandKind, Reclaimed};
use crate::state::key::{RowKey, TAG_BLOB_LIST, TAG_UPLOAD, TAG_VERSION, decode};
use crate::state::kv::Reader;
use crate::state::read;
use crate::state::record::{
    BlobListRecord, BlobRecord, Bytes16, PartRecord, ReclaimEntry, Record, ReleasedBlob, VersionRecord,
};

/// How long to wait for a batch to fill.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of blobs queued in memory; those beyond it are found by reading the store's queue again.
const MAX_QUEUED: usize = if cfg!(any(sim, test)) { 8 } else { 100_000 };
/// Pause after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Deletes blobs in this core's partitions, and returns the ids of the blobs that it deleted.
pub type Reclaimer = Box<dyn Fn(Vec<ReleasedBlob>) -> Pin<Box<dyn Future<Output = Vec<Bytes16>>>>>;

/// A blob that the metadata references: its id, partition and live size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlobUsage {
    /// The blob.
    pub data_id: Bytes16,
    /// The blob's partition.
    pub partition: u16,
    /// Bytes of payload that are still needed: 0 if the blob waits to be reclaimed.
    pub needed_bytes: u64,
}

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
    /// Starts deleting this core's unreferenced blobs, beginning with those left by earlier incarnations.
    pub fn start_reclaim(&self, reclaimer: Reclaimer) {
        spawn(self.clone().reclaim_loop(reclaimer));
    }

    async fn reclaim_loop(self, reclaimer: Reclaimer) {
        self.0.reclaim.more_in_store.set(true);
        loop {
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
                tracing::warn!(%error, "cannot reclaim the space of deleted blobs; retrying");
                self.0.reclaim.more_in_store.set(true);
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Reads the next batch from the store's queue, starting after the row `after`.
    async fn queued_in_store(&self, after: Option<Bytes16>) -> Result<(Vec<ReclaimEntry>, Option<Bytes16>)> {
        self.0.readers.background(move |view| read::reclaim_queue(view, after, RECLAIM_BATCH)).await
    }

    /// Reclaims all of this core's blobs in the store's queue.
    async fn reclaim_backlog(&self, reclaimer: &Reclaimer) -> Result<()> {
        let mut after = None;
        loop {
            let (found, next) = self.queued_in_store(after).await?;
            let mine: Vec<_> = found.into_iter().filter(|released| self.is_mine(&released.blob)).collect();
            if !mine.is_empty() {
                engine::reach!("reclaim-queue-refilled-from-the-store");
                self.reclaim(mine, reclaimer).await?;
            }
            let Some(row) = next else { return Ok(()) };
            after = Some(row);
        }
    }

    /// Deletes a batch of blobs and removes them from the store's queue. Waits for all cores first, because a core that
    /// lags behind the change feed may still resolve a version that references these blobs.
    async fn reclaim(&self, batch: Vec<ReclaimEntry>, reclaimer: &Reclaimer) -> Result<()> {
        self.wait_for_cores().await?;
        let requested = batch.len();
        let mut rows: Vec<Bytes16> = batch.iter().map(|released| released.row).collect();
        rows.sort_unstable();
        rows.dedup();
        let data_ids = reclaimer(batch.into_iter().map(|released| released.blob).collect()).await;
        let all_gone = data_ids.len() == requested;
        if !data_ids.is_empty() {
            let node = self.0.incarnation.node.into();
            self.commit_here(CommandKind::Reclaimed(Reclaimed { data_ids, rows, node })).await?;
        }
        engine::reach!("blobs-not-reclaimed", !all_gone);
        // Blobs that were not deleted stay in the store's queue and are retried later.
        if all_gone { Ok(()) } else { Err(crate::Error::Unavailable("blobs could not be deleted")) }
    }

    /// Whether this core may hold shards of a released blob.
    fn is_mine(&self, blob: &ReleasedBlob) -> bool {
        let is_home = |partition| home_core(partition, self.0.cores) == self.0.core;
        blob.is_held_by(self.0.incarnation.node) && u16::try_from(blob.partition).is_ok_and(is_home)
    }

    /// Visits all blobs that parts and versions reference, a few hundred at a time, each with the key of its row.
    ///
    /// A blob that exists throughout the scan is visited, even if it moves from a part to a version or its version
    /// becomes the newest. A blob created during the scan may be missed.
    ///
    /// # Errors
    /// The store can't be read.
    pub async fn all_blobs(&self, mut visit: impl AsyncFnMut(Vec<ReferencedBlob>)) -> Result<()> {
        const _: () = assert!(TAG_UPLOAD < TAG_VERSION && TAG_VERSION < TAG_BLOB_LIST);
        let mut start = vec![TAG_UPLOAD];
        loop {
            let from = start.clone();
            let (blobs, next) = self.0.readers.background(move |view| referenced_blobs(view, &from)).await?;
            if !blobs.is_empty() {
                visit(blobs).await;
            }
            match next {
                Some(next) => start = next,
                None => return Ok(()),
            }
        }
    }

    /// Visits the blobs that have shards on this node: first the referenced blobs, then those queued for reclaim.
    ///
    /// # Errors
    /// The store can't be read.
    pub async fn local_blob_usage(&self, mut visit: impl AsyncFnMut(Vec<BlobUsage>)) -> Result<()> {
        let node = self.0.incarnation.node;
        let named = async |blobs: Vec<ReferencedBlob>| {
            let here = blobs.iter().filter(|(_, blob)| blob.is_held_by(node));
            visit(here.map(|(_, blob)| usage(blob.data_id, blob.partition, blob.size)).collect()).await;
        };
        self.all_blobs(named).await?;
        let mut after = None;
        loop {
            let (queued, next) = self.queued_in_store(after).await?;
            let here = queued.iter().filter(|released| released.blob.is_held_by(node));
            visit(here.map(|ReclaimEntry { blob, .. }| usage(blob.data_id, blob.partition, 0)).collect())
                .await;
            let Some(row) = next else { return Ok(()) };
            after = Some(row);
        }
    }
}

/// The key of a row, and a blob that the row references.
pub type ReferencedBlob = (Vec<u8>, BlobRecord);

/// Returns the blobs in one batch of rows from `start` on, and the key at which to continue.
fn referenced_blobs(reader: &impl Reader, start: &[u8]) -> Result<(Vec<ReferencedBlob>, Option<Vec<u8>>)> {
    let mut blobs = Vec::new();
    let mut add = |row: &[u8], found: Vec<BlobRecord>| {
        blobs.extend(found.into_iter().map(|blob| (row.to_vec(), blob)));
        blobs.len()
    };
    let seen_last = start.split_last().map(|(_, last)| decode(last));
    if let Some(Ok(RowKey::Newest(name) | RowKey::Version(name, _))) = seen_last {
        // Since the previous batch, an older version in a row not yet scanned may have become this key's newest.
        add(&name.newest(), read::newest_row(reader, name)?.unwrap_or_default().blobs);
    }
    let (mut rows, mut next) = (0, None);
    reader.scan_with_tombstones(start, &[TAG_BLOB_LIST + 1], &mut |key, value| {
        let found = match decode(key)? {
            _ if value.is_empty() => Vec::new(),
            RowKey::Part(..) => vec![PartRecord::from_row(value)?.blob],
            RowKey::Newest(_) | RowKey::Version(..) => VersionRecord::from_row(value)?.blobs,
            RowKey::BlobList(..) => BlobListRecord::from_row(value)?.blobs,
            _ => Vec::new(),
        };
        rows += 1;
        if add(key, found).max(rows) < RECLAIM_BATCH {
            return Ok(ControlFlow::Continue(()));
        }
        // The next possible row: this key and a zero byte.
        next = Some([key, &[0]].concat());
        Ok(ControlFlow::Break(()))
    })?;
    Ok((blobs, next))
}

fn usage(data_id: Bytes16, partition: u32, needed_bytes: u64) -> BlobUsage {
    BlobUsage { data_id, partition: u16::try_from(partition).unwrap_or(0), needed_bytes }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::key::Name;
    use crate::state::kv::{Batch, Kv, MemoryKv};

    #[test]
    fn a_job_scan_pauses_among_tombstones() {
        let (kv, mut batch) = (MemoryKv::new(), Batch::default());
        (0..=RECLAIM_BATCH)
            .for_each(|key| batch.delete(Name::new("b", &key.to_string()).expect("a name").newest()));
        kv.write(batch).expect("writes");
        let next = referenced_blobs(&kv.snapshot(), &[TAG_UPLOAD]).expect("reads").1.expect("pauses");
        assert_eq!(referenced_blobs(&kv.snapshot(), &next), Ok((Vec::new(), None)));
    }

    /// Orphan garbage collection deletes blobs that the scan misses. Here the newest version is deleted between
    /// batches.
    #[test]
    fn a_version_that_became_the_newest_is_still_seen() {
        let name = Name::new("b", "k").expect("a name");
        let id = |byte: u8| Bytes16::from([byte; 16]);
        let version = |byte| {
            let blobs = vec![BlobRecord { data_id: id(byte), k: 1, ..BlobRecord::default() }];
            VersionRecord { version_id: id(byte), blobs, ..VersionRecord::default() }.to_row()
        };
        let mut batch = Batch::default();
        batch.put(name.newest(), version(2));
        batch.put(name.version(id(1)), version(1));
        let kv = MemoryKv::new();
        kv.write(batch).expect("writes");
        for seen_last in [name.newest(), name.version(id(3))] {
            let (blobs, next) =
                referenced_blobs(&kv.snapshot(), &[&seen_last[..], &[0]].concat()).expect("reads");
            assert_eq!(blobs.iter().map(|(_, blob)| blob.data_id).collect::<Vec<_>>(), [id(2), id(1)]);
            assert_eq!(next, None);
        }
    }
}
