//! Maintains the placement index and the census as blobs are added, moved and removed.

use engine::placement::DriveId;
use engine::placement::group::{BlobCount, Group};
use engine::placement::layout::Layout;

use crate::Result;
use crate::state::apply::{Applier, Transaction};
use crate::state::cluster::census::Census;
use crate::state::cluster::topology::layout;
use crate::state::kv::Reader;
use crate::state::record::{BlobRecord, IndexRecord, Record, Totals};
use crate::state::{key, read};

/// The state that apply derives from the rows, and needs for almost every command.
#[derive(Default)]
pub(crate) struct Derived {
    is_loaded: bool,
    pub(crate) census: Census,
    pub(crate) layout: Layout,
    /// The cluster's generation at this point of the log; 0 before the founder's first start.
    pub(crate) generation: u32,
    /// The maximum number of events in a bucket's change log.
    pub(crate) change_log_limit: u64,
    /// The counts that the current batch has changed, in order.
    changed: Vec<(Group, BlobCount)>,
    /// How many of the `changed` counts have been written to a `c/` row.
    written_counts: usize,
    /// The totals in the last `c/` row.
    written_totals: Totals,
    /// The blobs that got new shards since [`Applier::take_moves`].
    pub(crate) moves: u64,
}

impl Derived {
    pub(crate) fn begin_batch(&mut self) {
        self.changed.clear();
        self.written_counts = 0;
    }
}

impl Applier {
    /// Returns the number of blobs that got new shards since the last call.
    pub(crate) fn take_moves(&mut self) -> u64 {
        std::mem::take(&mut self.derived.moves)
    }

    /// Returns the totals and the counts that the last batch changed; `None` if no command was executed so far.
    pub(crate) fn census_changes(
        &mut self,
    ) -> Option<(Totals, impl Iterator<Item = (Group, BlobCount)>)> {
        let Derived {
            is_loaded,
            census,
            changed,
            ..
        } = &mut self.derived;
        is_loaded.then(|| (census.totals, changed.drain(..)))
    }
}

impl<R: Reader> Transaction<'_, R> {
    pub(crate) fn load_derived(&mut self) -> Result<()> {
        if !self.applier.derived.is_loaded {
            let census = Census::load(&self.rows)?;
            self.applier.derived = Derived {
                is_loaded: true,
                written_totals: census.totals,
                census,
                ..Derived::default()
            };
            self.reload_layout()?;
        }
        Ok(())
    }

    /// Derives the layout and the generation again. Call this after a member record or the settings
    /// have changed.
    pub(crate) fn reload_layout(&mut self) -> Result<()> {
        let settings = read::settings(&self.rows)?;
        self.applier.derived.layout = layout(&read::members(&self.rows)?, &settings);
        self.applier.derived.generation = settings.raised_generation;
        self.applier.derived.change_log_limit = settings.change_log_limit();
        Ok(())
    }

    pub(crate) fn totals(&mut self) -> &mut Totals {
        &mut self.applier.derived.census.totals
    }

    /// Whether a drive may get shards: it was not removed. Before the first member record exists, any drive may.
    pub(crate) fn exists(&self, drive: DriveId) -> bool {
        let layout = &self.applier.derived.layout;
        layout.drives().is_empty() || layout.position(drive).is_some()
    }

    /// Checks new blobs against the layout, and marks a blob as provisional if its profile differs
    /// from the cluster's. Returns false if a blob is on a removed drive, or if the cluster now has
    /// several nodes and a blob would not survive the loss of a node.
    pub(crate) fn accept_blobs(&self, blobs: &mut [BlobRecord]) -> bool {
        let layout = &self.applier.derived.layout;
        for blob in blobs.iter_mut().filter(|blob| blob.size > 0) {
            if blob
                .shards()
                .any(|shard| shard.drive != DriveId::NONE && !self.exists(shard.drive))
            {
                engine::reach!("blob-on-a-removed-drive");
                return false;
            }
            if layout.has_several_nodes() && !survives_node_loss(blob) {
                engine::reach!("blob-on-one-of-several-nodes");
                return false;
            }
            let profile = layout.profile().for_size(blob.size);
            let has_cluster_profile =
                blob.k == u32::from(profile.k) && blob.m == u32::from(profile.m);
            blob.is_provisional = !layout.drives().is_empty() && !has_cluster_profile;
        }
        true
    }

    /// Adds a blob that the row `owner` references; see [`IndexRecord::owner`].
    pub(crate) fn index_blob(&mut self, owner: Vec<u8>, blob: &BlobRecord) {
        let Some(group) = blob.group() else { return };
        let record = IndexRecord {
            owner,
            size: blob.size,
            stored_as: blob.stored_as.clone(),
        };
        self.rows
            .put(key::index(&group, blob.data_id), record.to_row());
        self.count(group, |count| *count += BlobCount::one(blob.size));
    }

    /// Removes a blob that its row no longer references in this form.
    pub(crate) fn unindex_blob(&mut self, blob: &BlobRecord) {
        let Some(group) = blob.group() else { return };
        self.rows.delete(key::index(&group, blob.data_id));
        self.count(group, |count| *count -= BlobCount::one(blob.size));
    }

    fn count(&mut self, group: Group, change: impl FnOnce(&mut BlobCount)) {
        let derived = &mut self.applier.derived;
        let count = derived.census.change(&group, change);
        derived.changed.push((group, count));
    }

    /// Persists the counts that the current entry changed. Replicas batch entries differently, so it is done per entry.
    pub(crate) fn write_census(&mut self) {
        let Derived {
            census,
            changed,
            written_counts,
            written_totals,
            ..
        } = &mut self.applier.derived;
        let first_unwritten = std::mem::replace(written_counts, changed.len());
        let old_totals = std::mem::replace(written_totals, census.totals);
        if first_unwritten < changed.len() || old_totals != census.totals {
            for (row, value) in census.rows_for(&changed[first_unwritten..]) {
                self.rows.put(row, value);
            }
        }
    }
}

/// Whether k shards of a blob remain after the loss of any one node.
fn survives_node_loss(blob: &BlobRecord) -> bool {
    let nodes = blob
        .shards()
        .filter(|shard| shard.drive != DriveId::NONE)
        .map(|shard| shard.drive.node());
    nodes
        .clone()
        .all(|lost| nodes.clone().filter(|node| *node != lost).count() >= blob.k as usize)
}
