//! Blobs that nothing refers to any more: handed to a [`Reclaimer`] that deletes their bytes, then forgotten.
//!
//! A blob stays in the store's queue until its deletion is reported, so a blob that a crash leaves behind is found
//! at the next start. Also here: the places of all blobs that the metadata know, for the sweep that looks for others.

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
use crate::state::command::{Kind, Reclaimed};
use crate::state::key::{RowKey, TAG_BLOB_LIST, TAG_UPLOAD, TAG_VERSION, decode};
use crate::state::kv::Reader;
use crate::state::read;
use crate::state::record::{
    BlobListRecord, BlobRecord, Bytes16, PartRecord, Record, Released, ReleasedBlob, VersionRecord,
};

/// Maximum number of blobs that one command forgets.
const BATCH: usize = if cfg!(sim) { 7 } else { 1000 };
/// How long blobs wait for others to fill a batch.
const GATHER: Duration = Duration::from_secs(1);
/// Maximum number of blobs queued in memory; those beyond it are found by reading the store's queue again.
const MAX_QUEUED: usize = if cfg!(any(sim, test)) { 8 } else { 100_000 };
/// Pause after a failure.
const PAUSE: Duration = Duration::from_secs(5);

/// Deletes blobs of this core's partitions; returns those whose bytes are gone.
pub type Reclaimer = Box<dyn Fn(Vec<ReleasedBlob>) -> Pin<Box<dyn Future<Output = Vec<Bytes16>>>>>;

/// A blob that something refers to: its id and its partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlobPlace {
    /// The blob.
    pub data_id: Bytes16,
    /// The partition it lies in.
    pub partition: u16,
    /// Bytes of payload that are still needed: 0 if the blob waits to be reclaimed.
    pub needed_bytes: u64,
}

/// Blobs that wait on one core.
#[derive(Default)]
pub struct Queue {
    blobs: RefCell<VecDeque<Released>>,
    /// The store's queue has to be read again.
    more_in_store: Cell<bool>,
    arrived: Event,
}

impl Queue {
    pub(super) fn push(&self, released: Released) {
        let mut blobs = self.blobs.borrow_mut();
        if blobs.len() < MAX_QUEUED {
            blobs.push_back(released);
        } else {
            self.more_in_store.set(true);
        }
        if blobs.len() == 1 || blobs.len() == BATCH {
            self.arrived.notify();
        }
    }

    pub(super) fn len(&self) -> usize {
        self.blobs.borrow().len()
    }

    /// Starts again with what the store's queue holds.
    pub(super) fn refill(&self) {
        self.blobs.borrow_mut().clear();
        self.more_in_store.set(true);
        self.arrived.notify();
    }

    /// Waits for a blob, then for a batch of them, but no longer than [`GATHER`]. Ends early if the store's queue has to
    /// be read again.
    async fn gather(&self) {
        while self.len() == 0 && !self.more_in_store.get() {
            self.arrived.wait().await;
        }
        let full = async {
            while self.len() < BATCH && !self.more_in_store.get() {
                self.arrived.wait().await;
            }
        };
        let _ = timeout(GATHER, full).await;
    }
}

impl Metadata {
    /// Starts deleting this core's blobs that nothing refers to, beginning with those that earlier runs left.
    pub fn start_reclaim(&self, reclaimer: Reclaimer) {
        spawn(self.clone().reclaim_loop(reclaimer));
    }

    async fn reclaim_loop(self, reclaimer: Reclaimer) {
        self.0.reclaim.more_in_store.set(true);
        loop {
            if self.0.reclaim.more_in_store.replace(false)
                && let Err(error) = self.reclaim_left(&reclaimer).await
            {
                tracing::warn!(%error, "cannot process the stored reclaim queue; retrying");
                self.0.reclaim.more_in_store.set(true);
                sleep(PAUSE).await;
                continue;
            }
            self.0.reclaim.gather().await;
            let batch: Vec<Released> = {
                let mut blobs = self.0.reclaim.blobs.borrow_mut();
                let count = blobs.len().min(BATCH);
                blobs.drain(..count).collect()
            };
            if !batch.is_empty()
                && let Err(error) = self.reclaim(batch, &reclaimer).await
            {
                tracing::warn!(%error, "cannot reclaim the space of deleted blobs; retrying");
                self.0.reclaim.more_in_store.set(true);
                sleep(PAUSE).await;
            }
        }
    }

    /// The next blobs in the store's queue, after those of a row.
    async fn queued_in_store(&self, after: Option<Bytes16>) -> Result<(Vec<Released>, Option<Bytes16>)> {
        self.0.readers.background(move |view| read::reclaim_queue(view, after, BATCH)).await
    }

    /// Reclaims what the store's queue holds for this core.
    async fn reclaim_left(&self, reclaimer: &Reclaimer) -> Result<()> {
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

    /// Deletes the bytes of a batch and forgets it. A core that apply's news has not reached yet may still resolve a
    /// version with these bytes, so this waits for all cores first.
    async fn reclaim(&self, batch: Vec<Released>, reclaimer: &Reclaimer) -> Result<()> {
        self.seen_by_all().await?;
        let requested = batch.len();
        let mut rows: Vec<Bytes16> = batch.iter().map(|released| released.row).collect();
        rows.sort_unstable();
        rows.dedup();
        let data_ids = reclaimer(batch.into_iter().map(|released| released.blob).collect()).await;
        let all_gone = data_ids.len() == requested;
        if !data_ids.is_empty() {
            let node = self.0.process.node.into();
            self.commit_here(Kind::Reclaimed(Reclaimed { data_ids, rows, node })).await?;
        }
        engine::reach!("blobs-not-reclaimed", !all_gone);
        // The others stay in the store's queue, and are taken from there later.
        if all_gone { Ok(()) } else { Err(crate::Error::Unavailable("blobs could not be deleted")) }
    }

    /// Whether this core may hold shards of a released blob.
    fn is_mine(&self, blob: &ReleasedBlob) -> bool {
        let is_home = |partition| home_core(partition, self.0.cores) == self.0.core;
        blob.is_held_by(self.0.process.node) && u16::try_from(blob.partition).is_ok_and(is_home)
    }

    /// Visits all blobs that parts and versions name, a few hundred at a time, each with the key of the row that names it.
    ///
    /// A blob that existed when this began and still does is visited, also if it moves from a part to a version, or if its
    /// version becomes the newest. A newer one may be missed.
    ///
    /// # Errors
    /// The store can't be read.
    pub async fn all_blobs(&self, mut visit: impl AsyncFnMut(Vec<NamedBlob>)) -> Result<()> {
        const _: () = assert!(TAG_UPLOAD < TAG_VERSION && TAG_VERSION < TAG_BLOB_LIST);
        let mut start = vec![if engine::canary!("live-parts-swept") { TAG_VERSION } else { TAG_UPLOAD }];
        loop {
            let from = start.clone();
            let (blobs, next) = self.0.readers.background(move |view| named_blobs(view, &from)).await?;
            if !blobs.is_empty() {
                visit(blobs).await;
            }
            match next {
                Some(next) => start = next,
                None => return Ok(()),
            }
        }
    }

    /// Visits the blobs of which this node holds shards: those that are named, and then those that wait to be reclaimed.
    ///
    /// # Errors
    /// The store can't be read.
    pub async fn all_blob_refs(&self, mut visit: impl AsyncFnMut(Vec<BlobPlace>)) -> Result<()> {
        let node = self.0.process.node;
        let named = async |blobs: Vec<NamedBlob>| {
            let here = blobs.iter().filter(|(_, blob)| blob.is_held_by(node));
            visit(here.map(|(_, blob)| place(blob.data_id, blob.partition, blob.size)).collect()).await;
        };
        self.all_blobs(named).await?;
        let mut after = None;
        loop {
            let (queued, next) = self.queued_in_store(after).await?;
            let here = queued.iter().filter(|released| released.blob.is_held_by(node));
            visit(here.map(|Released { blob, .. }| place(blob.data_id, blob.partition, 0)).collect()).await;
            let Some(row) = next else { return Ok(()) };
            after = Some(row);
        }
    }
}

/// A blob, and the key of the row that names it.
pub type NamedBlob = (Vec<u8>, BlobRecord);

/// The blobs in some rows from `start` on, and where to continue.
fn named_blobs(reader: &impl Reader, start: &[u8]) -> Result<(Vec<NamedBlob>, Option<Vec<u8>>)> {
    let mut blobs = Vec::new();
    let mut add = |row: &[u8], found: Vec<BlobRecord>| {
        blobs.extend(found.into_iter().map(|blob| (row.to_vec(), blob)));
        blobs.len()
    };
    let seen_last = start.split_last().map(|(_, last)| decode(last));
    if let Some(Ok(RowKey::Newest(name) | RowKey::Version(name, _))) = seen_last {
        // This key's newest version may be one that was older, in a row from `start` on, when the last scan ended.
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
        if add(key, found).max(rows) < BATCH {
            return Ok(ControlFlow::Continue(()));
        }
        // The next possible row: this key and a zero byte.
        next = Some([key, &[0]].concat());
        Ok(ControlFlow::Break(()))
    })?;
    Ok((blobs, next))
}

fn place(data_id: Bytes16, partition: u32, needed_bytes: u64) -> BlobPlace {
    BlobPlace { data_id, partition: u16::try_from(partition).unwrap_or(0), needed_bytes }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::key::Name;
    use crate::state::kv::{Batch, Kv, MemoryKv};

    #[test]
    fn a_job_scan_pauses_among_tombstones() {
        let (kv, mut batch) = (MemoryKv::new(), Batch::default());
        (0..=BATCH).for_each(|key| batch.delete(Name::new("b", &key.to_string()).expect("a name").newest()));
        kv.write(batch).expect("writes");
        let next = named_blobs(&kv.snapshot(), &[TAG_UPLOAD]).expect("reads").1.expect("pauses");
        assert_eq!(named_blobs(&kv.snapshot(), &next), Ok((Vec::new(), None)));
    }

    /// The sweep deletes what it does not see. Here the newest version was deleted while it paused.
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
            let (blobs, next) = named_blobs(&kv.snapshot(), &[&seen_last[..], &[0]].concat()).expect("reads");
            assert_eq!(blobs.iter().map(|(_, blob)| blob.data_id).collect::<Vec<_>>(), [id(2), id(1)]);
            assert_eq!(next, None);
        }
    }
}
