//! The placement index, which finds the blobs of a group, the record of a blob, and all shards of a node.
//!
//! Apply keeps one `p/` row for each non-empty blob that a version, a part or a bucket's history references, and writes
//! it in the same batch as the referencing record.
//! The rows are ordered by partition, then group, then data id. The `c/` rows count the blobs of each group.
//!
//! A row that references a blob is an *owner* of the blob. CopyObject and rewinds add owners, which makes the blob
//! *shared*. Invariants:
//! - The `p/` row of a shared blob lists all its owners, and the census counts the blob once.
//! - Every owner has a whole record of the blob, with [`BlobRecord::is_shared`] set and with the same placement.
//! - Apply reads a blob's `p/` row only if the blob is marked as shared, so sharing adds no cost to other writes.

use std::ops::ControlFlow;

use engine::ids::DataId;
use engine::placement::group::{BlobCount, Group};
use engine::placement::layout::Layout;
use engine::placement::{DriveId, Partition};
use engine::shard::{BlobRef, ShardAddress};

use crate::Result;
use crate::error::corrupt;
use crate::state::apply::{Applier, Transaction};
use crate::state::catalog::usage::prefix::Prefixes;
use crate::state::cluster::census::Census;
use crate::state::cluster::topology::layout;
use crate::state::key::RowKey;
use crate::state::kv::{Reader, ScanBudget};
use crate::state::record::{BlobRecord, Bytes16, PartRecord, Record, RetainedBlob, VersionRecord};
use crate::state::{key, read};

/// A `p/` row. Its key holds the blob's placement group and data id.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct IndexRecord {
    /// The row key of the blob's owner, or of the first owner of a shared blob. For a version, this is always the row
    /// key with the version id, even while the version is stored in its key's newest row.
    #[prost(bytes = "vec", tag = "1")]
    pub owner: Vec<u8>,
    /// Bytes of payload.
    #[prost(uint64, tag = "2")]
    pub size: u64,
    /// See [`crate::state::record::BlobRecord::stored_as`].
    #[prost(message, repeated, tag = "3")]
    pub stored_as: Vec<Bytes16>,
    /// The further owners of a shared blob. They follow `owner` in ascending order. Since generation 10.
    #[prost(bytes = "vec", repeated, tag = "4")]
    pub other_owners: Vec<Vec<u8>>,
    /// See [`BlobRecord::is_shared`].
    #[prost(bool, tag = "5")]
    pub is_shared: bool,
}

impl IndexRecord {
    /// Returns the index record of a blob, given one of its owners and any number of `others`.
    pub fn new(blob: &BlobRecord, mut owner: Vec<u8>, mut others: Vec<Vec<u8>>) -> IndexRecord {
        if !others.is_empty() {
            others.push(owner);
            others.sort_unstable();
            owner = others.remove(0);
        }

        IndexRecord {
            owner,
            size: blob.size,
            stored_as: blob.stored_as.clone(),
            other_owners: others,
            is_shared: blob.is_shared,
        }
    }

    /// Returns the keys of all rows that reference the blob.
    pub fn into_owners(self) -> Vec<Vec<u8>> {
        let mut owners = self.other_owners;
        owners.insert(0, self.owner);
        owners
    }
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
    /// The number of the census checkpoint that the row belongs to or follows.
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
    /// The blob's id, size and erasure coding.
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

    /// Reads the blob's record. `reader` must be the same snapshot of the store that this entry was read from.
    ///
    /// # Errors
    /// Fails if the store cannot be read, or if the record is missing.
    pub fn resolve(&self, reader: &impl Reader) -> Result<ReferencedBlob> {
        find_in_owner(reader, &self.record.owner, self.data_id)?
            .ok_or(corrupt(IndexRecord::NAME, "its blob's record is missing"))
    }
}

/// Reads the record of a blob from one of its owners, which is given as in [`IndexRecord::owner`].
pub(crate) fn find_in_owner(
    reader: &impl Reader,
    owner: &[u8],
    data_id: Bytes16,
) -> Result<Option<ReferencedBlob>> {
    let blob = match key::decode(owner)? {
        RowKey::Version(name, id) => {
            // Another version of the same key may share the blob, so the id must match too.
            for row in [name.newest(), owner.to_vec()] {
                if let Some(mut version) = read::record::<VersionRecord>(reader, &row)?
                    && version.version_id == id
                {
                    let blob = version.blobs.pop().filter(|blob| blob.data_id == data_id);
                    return Ok(blob.map(|blob| (row, blob)));
                }
            }
            None
        }
        RowKey::VersionPart(..) => read::record::<BlobRecord>(reader, owner)?,
        RowKey::Part(..) => read::record::<PartRecord>(reader, owner)?.map(|part| part.blob),
        RowKey::RetainedBlob(..) => {
            read::record::<RetainedBlob>(reader, owner)?.map(|retained| retained.blob)
        }
        _ => None,
    };

    let blob = blob.filter(|blob| blob.data_id == data_id);
    Ok(blob.map(|blob| (owner.to_vec(), blob)))
}

/// Reads the entries of the included groups from the row `start` (inclusive) to `end` (exclusive), until `budget` is
/// used up. Also returns the next `start`, or `None` at the end of the range.
///
/// # Errors
/// Fails if the store cannot be read, or if a row is corrupt.
pub fn entries(
    reader: &impl Reader,
    (start, end): (&[u8], &[u8]),
    mut budget: ScanBudget,
    includes_group: impl Fn(&Group) -> bool,
) -> Result<(Vec<IndexEntry>, Option<Vec<u8>>)> {
    /// After this many unwanted rows, seeking past the rest of their group is cheaper than continuing to read.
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
/// Fails if the store cannot be read, or if a row is corrupt.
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
            self.applier.prefixes = Prefixes::load(&self.rows)?;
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

    /// Whether a drive is part of the cluster, in whatever state. Before the first member record exists, this is true
    /// of every drive.
    pub(crate) fn has_drive(&self, drive: DriveId) -> bool {
        let layout = &self.applier.derived.layout;
        layout.drives().is_empty() || layout.position(drive).is_some()
    }

    /// Checks new blobs against the layout (the cluster's drives and failure domains). Marks a blob as *provisional* if
    /// its profile differs from the cluster's, so that repair re-encodes it. Returns false if a blob is on a removed
    /// drive, or if the cluster now has several nodes and a blob would not survive the loss of a node.
    pub(crate) fn accept_blobs(&self, blobs: &mut [BlobRecord]) -> bool {
        let layout = &self.applier.derived.layout;
        for blob in blobs.iter_mut().filter(|blob| blob.size > 0) {
            if blob
                .shards()
                .any(|shard| shard.drive != DriveId::NONE && !self.has_drive(shard.drive))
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
            blob.is_shared = false;
            blob.is_provisional = !layout.drives().is_empty() && !has_usual_profile;
        }
        true
    }

    /// Adds the row `owner` to the owners of a blob; see [`IndexRecord::owner`].
    pub(crate) fn index_blob(&mut self, owner: Vec<u8>, blob: &BlobRecord) -> Result<()> {
        let Some(group) = blob.group() else {
            return Ok(());
        };
        let others = self.owners_if_shared(blob)?;
        let is_new = others.is_empty();

        self.put_index_row(&group, blob, owner, others);
        if is_new {
            self.count(group, |count| *count += BlobCount::one(blob.size));
        }
        Ok(())
    }

    /// Records that a blob has moved from the row `old_owner` to the row `new_owner`. `old_owner` is called only if the
    /// blob is shared.
    pub(crate) fn move_owner(
        &mut self,
        old_owner: impl FnOnce() -> Vec<u8>,
        new_owner: Vec<u8>,
        blob: &BlobRecord,
    ) -> Result<()> {
        let Some(group) = blob.group() else {
            return Ok(());
        };
        let mut others = self.owners_if_shared(blob)?;
        if blob.is_shared {
            let old_owner = old_owner();
            others.retain(|other| *other != old_owner);
        }

        self.put_index_row(&group, blob, new_owner, others);
        Ok(())
    }

    /// Removes the row `owner` from the owners of a blob. Returns true if that row was the last owner, in which case
    /// the blob has left the index. `owner` is called only if the blob is shared.
    pub(crate) fn unindex_blob(
        &mut self,
        owner: impl FnOnce() -> Vec<u8>,
        blob: &BlobRecord,
    ) -> Result<bool> {
        let Some(group) = blob.group() else {
            return Ok(!blob.is_shared);
        };

        if blob.is_shared {
            let mut owners = self.owners_if_shared(blob)?;
            let owner = owner();
            // If the index does not list this owner, the rows are damaged. Keep the shards, and let the recount report
            // the damage.
            let Some(position) = owners.iter().position(|other| *other == owner) else {
                return Ok(false);
            };
            owners.remove(position);
            if let Some(remaining) = owners.pop() {
                engine::reach!("shared-blob-outlives-an-owner");
                self.put_index_row(&group, blob, remaining, owners);
                return Ok(false);
            }
        }

        self.delete_index_row(group, blob);
        Ok(true)
    }

    /// Replaces the index row of `old` with an index row for `new` that lists these `owners`.
    pub(crate) fn reindex_blob(
        &mut self,
        old: &BlobRecord,
        new: &BlobRecord,
        mut owners: Vec<Vec<u8>>,
    ) {
        if let Some(group) = old.group() {
            self.delete_index_row(group, old);
        }
        if let (Some(group), Some(owner)) = (new.group(), owners.pop()) {
            self.put_index_row(&group, new, owner, owners);
            self.count(group, |count| *count += BlobCount::one(new.size));
        }
    }

    /// Reads the index row of a blob; `None` if the blob is empty, or no blob with its id and group is indexed.
    pub(crate) fn index_record(&self, blob: &BlobRecord) -> Result<Option<IndexRecord>> {
        match blob.group() {
            Some(group) => self.record(&key::index(&group, blob.data_id)),
            None => Ok(None),
        }
    }

    #[inline]
    fn owners_if_shared(&self, blob: &BlobRecord) -> Result<Vec<Vec<u8>>> {
        if !blob.is_shared {
            return Ok(Vec::new());
        }
        let record = self.index_record(blob)?;
        Ok(record.map(IndexRecord::into_owners).unwrap_or_default())
    }

    fn put_index_row(
        &mut self,
        group: &Group,
        blob: &BlobRecord,
        owner: Vec<u8>,
        other_owners: Vec<Vec<u8>>,
    ) {
        let record = IndexRecord::new(blob, owner, other_owners);
        self.rows
            .put(key::index(group, blob.data_id), record.to_row());
    }

    fn delete_index_row(&mut self, group: Group, blob: &BlobRecord) {
        self.rows.delete(key::index(&group, blob.data_id));
        self.count(group, |count| *count -= BlobCount::one(blob.size));
    }

    fn count(&mut self, group: Group, change: impl FnOnce(&mut BlobCount)) {
        let derived = &mut self.applier.derived;
        debug_assert!(derived.is_loaded, "loading would undo the change");
        let count = derived.census.change(&group, change);
        derived.changed.push((group, count));
    }

    /// Persists the counts that the current entry changed. This is done per entry and not per batch, because members
    /// batch entries differently but must write the same rows.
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
