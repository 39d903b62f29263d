//! The placement index, which finds the blobs of a group, the record of a blob, and all shards of a node.
//!
//! Apply keeps one `p/` row for each non-empty blob that a version, a part or a history references, in the same batch as that record.
//! The rows are ordered by partition, then group, then data id. The `c/` rows count the blobs of each group.

use std::ops::ControlFlow;

use engine::ids::DataId;
use engine::placement::group::{BlobCount, Group};
use engine::placement::layout::Layout;
use engine::placement::{DriveId, Partition};
use engine::shard::{BlobRef, ShardAddress};

use crate::Result;
use crate::error::corrupt;
use crate::state::apply::{Applier, Transaction};
use crate::state::cluster::census::Census;
use crate::state::cluster::topology::layout;
use crate::state::key::RowKey;
use crate::state::kv::{Reader, ScanBudget};
use crate::state::record::{BlobRecord, Bytes16, PartRecord, Record, RetainedBlob, VersionRecord};
use crate::state::{key, read};

/// A `p/` row. Its key holds the blob's placement group and data id.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct IndexRecord {
    /// The key of the row that references the blob. For a version it is the key with the version id, even while the version
    /// is in its key's newest row.
    #[prost(bytes = "vec", tag = "1")]
    pub owner: Vec<u8>,
    /// Bytes of payload.
    #[prost(uint64, tag = "2")]
    pub size: u64,
    /// See [`crate::state::record::BlobRecord::stored_as`].
    #[prost(message, repeated, tag = "3")]
    pub stored_as: Vec<Bytes16>,
}

impl Record for IndexRecord {
    const NAME: &'static str = "placement index record";
}

/// The number and size of the stored buckets and objects.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Totals {
    /// Buckets.
    #[prost(uint64, tag = "1")]
    pub buckets: u64,
    /// Object versions, without delete markers and open uploads.
    #[prost(uint64, tag = "2")]
    pub objects: u64,
    /// Their size, bytes.
    #[prost(uint64, tag = "3")]
    pub object_bytes: u64,
}

/// A `c/` row: the counts that one log entry changed; see [`crate::state::cluster::census`].
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct CensusRecord {
    /// The number of the checkpoint that the row belongs to or follows.
    #[prost(uint64, tag = "1")]
    pub checkpoint: u64,
    /// The new totals.
    #[prost(message, required, tag = "2")]
    pub totals: Totals,
    /// For each changed group: its stored form, then its new number of blobs and of bytes (8 bytes each, big-endian).
    #[prost(bytes = "vec", tag = "3")]
    pub counts: Vec<u8>,
}

impl Record for CensusRecord {
    const NAME: &'static str = "census record";
}

/// The key of a row, and a blob that the row references.
pub type ReferencedBlob = (Vec<u8>, BlobRecord);

/// A row of the index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndexEntry {
    /// The blob's group.
    pub group: Group,
    /// The blob.
    pub data_id: Bytes16,
    /// The row's value.
    pub record: IndexRecord,
}

impl IndexEntry {
    /// The blob's id and layout.
    pub fn blob(&self) -> BlobRef {
        let Group {
            partition, profile, ..
        } = self.group;
        BlobRef::new(
            DataId(self.data_id.to_bytes()),
            partition,
            profile,
            self.record.size,
        )
    }

    /// Where the shard with this index is stored.
    ///
    /// # Panics
    /// If the profile has no such shard.
    pub fn shard(&self, index: usize) -> ShardAddress {
        let stored_as = DataId(
            self.record
                .stored_as
                .get(index)
                .unwrap_or(&self.data_id)
                .to_bytes(),
        );
        ShardAddress {
            drive: self.group.drives[index],
            stored_as,
            is_damaged: self.group.is_damaged(index),
        }
    }

    /// Reads the blob's record, from the same view as this entry.
    ///
    /// # Errors
    /// The store fails, or the record is missing.
    pub fn resolve(&self, reader: &impl Reader) -> Result<ReferencedBlob> {
        let owner = &self.record.owner;
        let referenced_blob = match key::decode(owner)? {
            RowKey::Version(name, _) => match self.find_in_version(reader, name.newest())? {
                None => self.find_in_version(reader, owner.clone())?,
                referenced_blob => referenced_blob,
            },
            RowKey::VersionPart(..) => {
                read::record(reader, owner)?.map(|blob| (owner.clone(), blob))
            }
            RowKey::Part(..) => {
                read::record::<PartRecord>(reader, owner)?.map(|part| (owner.clone(), part.blob))
            }
            RowKey::RetainedBlob(..) => read::record::<RetainedBlob>(reader, owner)?
                .map(|retained| (owner.clone(), retained.blob)),
            _ => None,
        };
        referenced_blob
            .filter(|(_, blob)| blob.data_id == self.data_id)
            .ok_or(corrupt(IndexRecord::NAME, "its blob's record is missing"))
    }

    /// Returns this entry's blob if the version in `row` references it.
    fn find_in_version(
        &self,
        reader: &impl Reader,
        row: Vec<u8>,
    ) -> Result<Option<ReferencedBlob>> {
        let Some(version) = read::record::<VersionRecord>(reader, &row)? else {
            return Ok(None);
        };
        let blob = version
            .blobs
            .into_iter()
            .find(|blob| blob.data_id == self.data_id);
        Ok(blob.map(|blob| (row, blob)))
    }
}

/// Reads the entries of the included groups from the row `start` (inclusive) to `end` (exclusive),
/// until `budget` is used up. Also returns the next `start`, unless the range has ended.
///
/// # Errors
/// The store fails, or a row is corrupt.
pub fn entries(
    reader: &impl Reader,
    (start, end): (&[u8], &[u8]),
    mut budget: ScanBudget,
    includes_group: impl Fn(&Group) -> bool,
) -> Result<(Vec<IndexEntry>, Option<Vec<u8>>)> {
    /// After this many unwanted rows, a seek past the rest of their group is cheaper than reading on.
    const ROWS_PER_SEEK: usize = 16;
    let mut entries = Vec::new();
    let mut start = start.to_vec();
    loop {
        let mut skipped_rows = 0;
        let mut seek = None;
        let next = budget.scan(reader, &start, end, &mut |row, value| {
            let (group, data_id) = key::decode_index(row)?;
            if includes_group(&group) {
                entries.push(IndexEntry {
                    group,
                    data_id,
                    record: IndexRecord::from_row(value)?,
                });
                skipped_rows = 0;
            } else if skipped_rows == ROWS_PER_SEEK {
                seek = Some(key::prefix_end(&key::index_of_group(&group)));
                return Ok(ControlFlow::Break(()));
            } else {
                skipped_rows += 1;
            }
            Ok(ControlFlow::Continue(()))
        })?;
        match seek.filter(|seek| &seek[..] < end) {
            Some(seek) => start = seek,
            None => return Ok((entries, next)),
        }
    }
}

/// Finds a blob by its partition and data id, with one seek and one point read per group of the partition.
///
/// # Errors
/// The store fails, or a row is corrupt.
pub fn find(
    reader: &impl Reader,
    partition: Partition,
    data_id: Bytes16,
) -> Result<Option<IndexEntry>> {
    let mut start = key::index_of_partition(partition);
    let end = key::index_of_partition(partition + 1);
    loop {
        let mut next = None;
        reader.scan_with_tombstones(&start, &end, &mut |row, _| {
            let (group, _) = key::decode_index(row)?;
            next = Some(group);
            Ok(ControlFlow::Break(()))
        })?;
        let Some(group) = next else { return Ok(None) };
        if let Some(record) = read::record(reader, &key::index(&group, data_id))? {
            return Ok(Some(IndexEntry {
                group,
                data_id,
                record,
            }));
        }
        start = key::prefix_end(&key::index_of_group(&group));
    }
}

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
            written_counts,
            written_totals,
            ..
        } = &mut self.derived;
        debug_assert_eq!(
            (*written_counts, *written_totals),
            (changed.len(), census.totals),
            "the cores learn only counts that the batch has written"
        );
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
        debug_assert!(
            self.applier.derived.is_loaded,
            "loading would undo the change"
        );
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
            let has_usual_profile = blob
                .to_ref()
                .is_some_and(|blob| layout.is_usual_profile(blob.profile, blob.size));
            blob.is_provisional = !layout.drives().is_empty() && !has_usual_profile;
        }
        true
    }

    /// Adds a blob that the row `owner` references; see [`IndexRecord::owner`].
    pub(crate) fn index_blob(&mut self, owner: Vec<u8>, blob: &BlobRecord) {
        let Some(group) = blob.group() else { return };
        self.put_index_row(&group, owner, blob);
        self.count(group, |count| *count += BlobCount::one(blob.size));
    }

    /// Records that an indexed blob has moved to the row `owner`.
    pub(crate) fn set_owner(&mut self, owner: Vec<u8>, blob: &BlobRecord) {
        if let Some(group) = blob.group() {
            self.put_index_row(&group, owner, blob);
        }
    }

    fn put_index_row(&mut self, group: &Group, owner: Vec<u8>, blob: &BlobRecord) {
        let record = IndexRecord {
            owner,
            size: blob.size,
            stored_as: blob.stored_as.clone(),
        };
        self.rows
            .put(key::index(group, blob.data_id), record.to_row());
    }

    /// Removes a blob that its row no longer references in this form.
    pub(crate) fn unindex_blob(&mut self, blob: &BlobRecord) {
        let Some(group) = blob.group() else { return };
        self.rows.delete(key::index(&group, blob.data_id));
        self.count(group, |count| *count -= BlobCount::one(blob.size));
    }

    fn count(&mut self, group: Group, change: impl FnOnce(&mut BlobCount)) {
        let derived = &mut self.applier.derived;
        debug_assert!(derived.is_loaded, "loading would undo the change");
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
