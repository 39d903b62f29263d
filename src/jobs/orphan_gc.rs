//! Finding what a core stores of blobs that no record names and none ever will: the rest of writes that were given up.
//!
//! A blob's id names the process that writes it. That the blob is dead is certain in two cases: a later process of that node
//! has started, so that no command of the earlier one is executed any more; or its writer, asked, says that it has let go of
//! it. In both cases no record may name the blob at a look that began afterwards. No clock decides.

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
use engine::shard::{ByteStore, Fleet};
use raft::Metadata;
use raft::metadata::BlobPlace;

/// How long the space around a blob that damage hides is withheld before it is looked for again.
const WITHHELD_FOR: Duration = Duration::from_secs(600);
/// The least time between two sweeps, each of which reads all records.
const INTERVAL: Duration = Duration::from_secs(if cfg!(sim) { 5 } else { 60 });

/// Counts the events on any core after which something may be left here, besides broken links: another node did not hear what
/// became of its request, or a shard was rebuilt in vain.
pub type Doubts = Arc<AtomicU64>;

/// Sweeps one core.
pub struct Sweeper {
    /// The metadata.
    pub metadata: Metadata,
    /// What is swept, and who holds what.
    pub bytes: ByteStore,
    /// The other nodes.
    pub fleet: Fleet,
    /// Why to sweep again.
    pub doubts: Doubts,
    /// Nothing is left.
    pub swept: Rc<Cell<bool>>,
}

impl Sweeper {
    /// Sweeps now unless the last process left nothing, and again whenever there are doubts.
    pub async fn run(self) {
        let mut doubts = 0;
        loop {
            if !self.swept.get() {
                doubts = self.doubts();
                // What came since the start may be the rest of a write that has been given up meanwhile.
                self.store().unmark().await;
                let mut deleted = 0;
                match self.sweep(&mut deleted).await {
                    Ok(complete) => self.swept.set(complete),
                    Err(error) => tracing::warn!(%error, "orphan collection failed; retrying"),
                }
                if deleted > 0 {
                    let (core, complete) = (self.bytes.core(), self.swept.get());
                    tracing::info!(core, blobs = deleted, complete, "orphan collection finished");
                }
            }
            sleep(INTERVAL).await;
            if self.doubts() != doubts {
                self.swept.set(false);
            }
        }
    }

    /// Changes when something may have been left here: a link to another node broke, and with it the writes under way; or
    /// repair, which began while this node was out, has rebuilt one of its shards elsewhere.
    fn doubts(&self) -> u64 {
        self.doubts.load(Ordering::Acquire) + self.fleet.changes() + self.metadata.shards_moved_away()
    }

    fn store(&self) -> &Store {
        self.bytes.home().segments()
    }

    /// Whether it is known of all blobs that were here when this began whether they are wanted. Counts the `deleted` ones.
    async fn sweep(&self, deleted: &mut usize) -> raft::Result<bool> {
        let (store, mut let_go) = (self.store(), BTreeSet::new());
        loop {
            // What is being rebuilt here may be named before the end of this.
            let mut rebuilt: BTreeSet<DataId> = self.bytes.all_in_hand().into_iter().collect();
            let processes = self.metadata.processes().await?;
            self.mark().await?;
            rebuilt.extend(self.bytes.all_in_hand());
            let is_dead = |id: &DataId| {
                let writes = |origin: Origin| processes.get(&origin.node) == Some(&origin.incarnation);
                let_go.contains(id) || !Origin::of(id.0).is_some_and(|(origin, _)| writes(origin))
            };
            let (dead, others): (Vec<DataId>, Vec<DataId>) =
                store.unmarked().await.into_iter().filter(|id| !rebuilt.contains(id)).partition(is_dead);
            if *deleted == 0 && !dead.is_empty() {
                tracing::info!(core = self.bytes.core(), blobs = dead.len(), "orphan collection started");
            }
            store.sweep(&dead).await.map_err(raft::Error::Bytes)?;
            *deleted += dead.len();
            let mut by_node: BTreeMap<u16, Vec<DataId>> = BTreeMap::new();
            for id in others {
                let node = Origin::of(id.0).map_or(0, |(origin, _)| origin.node);
                by_node.entry(node).or_default().push(id);
            }
            let (mut all_answer, mut found) = (true, BTreeSet::new());
            for (node, ids) in by_node {
                match self.fleet.in_hand(node, &ids).await {
                    Ok(held) => found.extend(ids.into_iter().filter(|id| !held.contains(id))),
                    Err(error) => {
                        tracing::warn!(%error, node, "orphan collection cannot ask a node for its in-flight writes; retrying");
                        all_answer = false;
                    }
                }
            }
            if found.is_empty() {
                // What is in somebody's hands will be named or deleted.
                return Ok(all_answer);
            }
            engine::reach!("orphans-of-a-live-writer");
            let_go = found;
        }
    }

    /// Marks the blobs that are named.
    ///
    /// If damage hides where a large blob lies, no space is used that may be its own, until it is found or nobody needs it.
    async fn mark(&self) -> raft::Result<()> {
        loop {
            let mut hidden = false;
            let mark = async |places: Vec<BlobPlace>| {
                for place in places {
                    if self.bytes.core_of(place.partition) == self.bytes.core() {
                        let found = self.store().mark(DataId(place.data_id.to_bytes()));
                        hidden |= !found && place.needed_bytes > SMALL_BLOB_BYTES as u64;
                    }
                }
                io::yield_if_needed().await;
            };
            self.metadata.all_blob_refs(mark).await?;
            if !hidden || !self.store().withholds_space() {
                self.store().end_withholding();
                return Ok(());
            }
            engine::reach!("space-withheld-for-a-hidden-blob");
            tracing::warn!(
                core = self.bytes.core(),
                "a damaged segment hides a blob; free space near it is not reused"
            );
            sleep(WITHHELD_FOR).await;
        }
    }
}
