//! Garbage-collects orphaned shards left by abandoned writes, by mark and sweep on each core.
//!
//! An orphan is a blob that no metadata record refers to, and that none ever will. A blob's id identifies the
//! incarnation (one start of a node) that writes it. An unreferenced blob is certain to be an orphan in two cases:
//! - A later incarnation of that node has started, so no command of the earlier one can be applied any more.
//! - The writer reports that the write is no longer in flight.
//!
//! In both cases the scan that finds no reference must have begun afterwards. No decision depends on a clock.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use engine::ids::{DataId, Origin};
use engine::io::{self, sleep};
use engine::limits::SMALL_BLOB_BYTES;
use engine::segment::Store;
use engine::shard::{ByteStore, ClusterView};
use raft::Metadata;
use raft::metadata::BlobUsage;

use crate::limits::ORPHAN_GC_INTERVAL;

/// Delay before the next search for a blob that is hidden by damage. Space that it may occupy is withheld meanwhile.
const HIDDEN_RETRY_DELAY: Duration = Duration::from_secs(600);

/// Counts events, on any core, that may have left orphans on this node: another node did not receive the outcome of its
/// request, or a rebuilt shard was not committed. Broken links are counted separately.
pub type GcTrigger = Arc<AtomicU64>;

/// The orphan garbage collector of one core.
pub struct OrphanGc {
    /// The metadata.
    pub metadata: Metadata,
    /// This core's stored shards and in-flight writes.
    pub bytes: ByteStore,
    /// This core's view of the cluster.
    pub cluster: ClusterView,
    /// Each increment triggers another collection.
    pub trigger: GcTrigger,
    /// True while no collection is due.
    pub done: Rc<Cell<bool>>,
}

impl OrphanGc {
    /// Runs forever. Collects at once unless the last incarnation left no orphans, and again after each trigger.
    pub async fn run(self) {
        let mut seen = 0;
        loop {
            if !self.done.get() {
                seen = self.trigger_count();
                // New blobs are stored as marked, but their writes may have been abandoned since.
                self.store().unmark().await;
                let mut deleted = 0;
                match self.collect(&mut deleted).await {
                    Ok(complete) => self.done.set(complete),
                    Err(error) => tracing::warn!(%error, "orphan collection failed; retrying"),
                }
                if deleted > 0 {
                    let (core, complete) = (self.bytes.core(), self.done.get());
                    tracing::info!(core, blobs = deleted, complete, "orphan collection finished");
                }
            }
            sleep(ORPHAN_GC_INTERVAL).await;
            if self.trigger_count() != seen {
                self.done.set(false);
            }
        }
    }

    /// Returns a counter that changes when orphans may have appeared: on a trigger; when a link to another node broke,
    /// aborting its writes; or when a repair that began while this node was out has rebuilt one of its shards
    /// elsewhere.
    fn trigger_count(&self) -> u64 {
        self.trigger.load(Ordering::Acquire) + self.cluster.changes() + self.metadata.shard_relocations()
    }

    fn store(&self) -> &Store {
        self.bytes.home().segments()
    }

    /// Deletes orphans, and adds their number to `deleted`. Returns whether every blob that was stored at the beginning
    /// could be classified, which requires a response from each writer.
    async fn collect(&self, deleted: &mut usize) -> raft::Result<bool> {
        let (store, mut released) = (self.store(), BTreeSet::new());
        loop {
            // Shards that are being rebuilt here may become referenced before this pass ends.
            let mut rebuilt: BTreeSet<DataId> = self.bytes.all_in_flight().into_iter().collect();
            let incarnations = self.metadata.incarnations().await?;
            self.mark().await?;
            rebuilt.extend(self.bytes.all_in_flight());
            let is_orphan = |id: &DataId| {
                let is_current = |origin: Origin| incarnations.get(&origin.node) == Some(&origin.incarnation);
                released.contains(id) || !Origin::of(id.0).is_some_and(|(origin, _)| is_current(origin))
            };
            let (orphans, others): (Vec<DataId>, Vec<DataId>) =
                store.unmarked().await.into_iter().filter(|id| !rebuilt.contains(id)).partition(is_orphan);
            if *deleted == 0 && !orphans.is_empty() {
                tracing::info!(core = self.bytes.core(), blobs = orphans.len(), "orphan collection started");
            }
            store.delete_orphans(&orphans).await.map_err(raft::Error::Bytes)?;
            *deleted += orphans.len();
            let mut by_node: BTreeMap<u16, Vec<DataId>> = BTreeMap::new();
            for id in others {
                let node = Origin::of(id.0).map_or(0, |(origin, _)| origin.node);
                by_node.entry(node).or_default().push(id);
            }
            let (mut all_responded, mut found) = (true, BTreeSet::new());
            for (node, ids) in by_node {
                match self.cluster.filter_in_flight(node, &ids).await {
                    Ok(in_flight) => found.extend(ids.into_iter().filter(|id| !in_flight.contains(id))),
                    Err(error) => {
                        tracing::warn!(%error, node, "orphan collection cannot query a node's in-flight writes; retrying");
                        all_responded = false;
                    }
                }
            }
            if found.is_empty() {
                // The remaining blobs are in flight: their writers will commit or delete them.
                return Ok(all_responded);
            }
            engine::reach!("orphans-of-a-live-writer");
            released = found;
        }
    }

    /// Marks the blobs that the metadata refers to.
    ///
    /// If damage hides the location of a large blob, space that it may occupy is not reused until the blob is found or
    /// no longer needed.
    async fn mark(&self) -> raft::Result<()> {
        loop {
            let mut hidden = false;
            let mark = async |usages: Vec<BlobUsage>| {
                for usage in usages {
                    if self.bytes.core_of(usage.partition) == self.bytes.core() {
                        let found = self.store().mark(DataId(usage.data_id.to_bytes()));
                        hidden |= !found && usage.needed_bytes > SMALL_BLOB_BYTES as u64;
                    }
                }
                io::yield_if_needed().await;
            };
            self.metadata.local_blob_usage(mark).await?;
            if !hidden || !self.store().withholds_space() {
                self.store().end_withholding();
                return Ok(());
            }
            engine::reach!("space-withheld-for-a-hidden-blob");
            tracing::warn!(
                core = self.bytes.core(),
                "a damaged segment hides a blob; free space near it is not reused"
            );
            sleep(HIDDEN_RETRY_DELAY).await;
        }
    }
}
