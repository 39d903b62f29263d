//! Reads the placement index: the blobs of a group, the record of a blob, and all shards of a node.
//!
//! Apply keeps one `p/` row for each non-empty blob that a version or a part references, in the same batch as that record.
//! The rows are ordered by partition, then group, then data id.

pub(crate) mod apply;
pub(crate) mod record;

use std::ops::ControlFlow;

use engine::ids::DataId;
use engine::placement::Partition;
use engine::placement::group::Group;
use engine::shard::{BlobRef, ShardAddress};

use crate::Result;
use crate::error::corrupt;
use crate::state::key::{self, RowKey};
use crate::state::kv::{Reader, ScanBudget};
use crate::state::read;
use crate::state::record::{BlobRecord, Bytes16, IndexRecord, PartRecord, Record, VersionRecord};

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
