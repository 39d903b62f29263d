//! The reads of background jobs: the placement index, and all blob records. They run on a thread of their own, in bounded
//! chunks, so that they never queue in front of a client's read. None has a read barrier unless it says so.

use std::ops::ControlFlow;

use engine::ids::DataId;
use engine::placement::group::Group;
use engine::placement::{DriveId, PARTITIONS, Partition};

use super::Metadata;
use crate::consensus::reader_pool::View;
use crate::limits::JOB_BATCH;
use crate::state::cluster::census::SharedCensus;
use crate::state::cluster::index::{self, IndexEntry, ReferencedBlob};
use crate::state::key::{
    self, RowKey, TAG_RETAINED_BLOB, TAG_UPLOAD, TAG_VERSION, TAG_VERSION_PART,
};
use crate::state::kv::{Reader, ScanBudget, Snapshot};
use crate::state::read;
use crate::state::record::{BlobRecord, PartRecord, Record, RetainedBlob, VersionRecord};
use crate::{Error, Result};

/// An entry of the index with its blob's record, or with an [`Error::Corrupt`] if that record is
/// missing or invalid. Such an entry says nothing about the others.
type ResolvedEntry = (IndexEntry, Result<ReferencedBlob>);

/// A position in a scan of a node's shards in the placement index.
pub struct IndexCursor {
    node: u16,
    /// The next row; `None` at the end.
    next: Option<Vec<u8>>,
    /// The view in which the current partition was begun.
    view: Option<Snapshot>,
}

impl IndexCursor {
    /// Starts a scan of the blobs that have a shard on this node.
    pub fn new(node: u16) -> IndexCursor {
        IndexCursor {
            node,
            next: Some(key::index_of_partition(0)),
            view: None,
        }
    }
}

fn has_shard_on(group: &Group, node: u16) -> bool {
    group.drives.iter().any(|drive| drive.node() == node)
}

impl Metadata {
    /// The counts of the placement groups, as far as this node has applied the log.
    pub fn census(&self) -> &SharedCensus {
        &self.0.progress.census
    }

    /// Reads the next entries of a scan; `None` at its end. Each partition is read from one view, so the scan sees every blob
    /// that exists throughout, even if it moves to another group.
    ///
    /// # Errors
    /// The store can't be read. The scan cannot be continued then.
    pub async fn next_entries(&self, cursor: &mut IndexCursor) -> Result<Option<Vec<IndexEntry>>> {
        let node = cursor.node;
        let held_view = cursor.view.take();
        let Some(start) = cursor.next.clone() else {
            return Ok(None);
        };
        let index_end = key::index_of_partition(PARTITIONS);
        // A held view serves only the rest of its partition.
        let end = if held_view.is_some() {
            key::index_of_partition(key::partition_in_index(&start) + 1)
        } else {
            index_end.clone()
        };
        let next_partition = (end != index_end).then(|| end.clone());
        let chunk = move |view: &View<'_>| {
            index::entries(view, (&start, &end), ScanBudget::default(), |group| {
                has_shard_on(group, node)
            })
        };
        let (view, (entries, next)) = self.0.readers.background_in(held_view, chunk).await?;
        cursor.view = next.is_some().then_some(view);
        cursor.next = next.or(next_partition);
        Ok(Some(entries))
    }

    /// Reads some entries of the blobs that have a shard on `drive`, from the row `start` on.
    /// Also returns the next `start`, unless the index has ended. A blob that moves between two calls may be missed.
    ///
    /// # Errors
    /// The store can't be read.
    pub async fn entries_on(
        &self,
        drive: DriveId,
        start: Vec<u8>,
    ) -> Result<(Vec<IndexEntry>, Option<Vec<u8>>)> {
        let chunk = move |view: &View<'_>| {
            let end = key::index_of_partition(PARTITIONS);
            let budget = ScanBudget {
                rows_left: JOB_BATCH,
            };
            index::entries(view, (&start, &end), budget, |group| {
                group.drives.contains(&drive)
            })
        };
        self.0.readers.background(chunk).await
    }

    /// Like [`Metadata::blobs_of`], without the blobs' records.
    ///
    /// # Errors
    /// The store can't be read.
    pub async fn entries_of(
        &self,
        group: &Group,
        start: Option<Vec<u8>>,
    ) -> Result<(Vec<IndexEntry>, Option<Vec<u8>>)> {
        let prefix = key::index_of_group(group);
        let chunk = move |view: &View<'_>| entries_with_prefix(view, prefix, start);
        self.0.readers.background(chunk).await
    }

    /// Reads some entries of a group with their blobs' records, from the row `start` on, or from the beginning if that is
    /// `None`. Also returns the next `start`, unless the group has ended.
    ///
    /// # Errors
    /// The store can't be read.
    pub async fn blobs_of(
        &self,
        group: &Group,
        start: Option<Vec<u8>>,
    ) -> Result<(Vec<ResolvedEntry>, Option<Vec<u8>>)> {
        let prefix = key::index_of_group(group);
        let chunk = move |view: &View<'_>| {
            let (entries, next) = entries_with_prefix(view, prefix, start)?;
            Ok((resolve_all(view, entries)?, next))
        };
        self.0.readers.background(chunk).await
    }

    /// Finds the entries and the records of several blobs, in order. It leaves out those that no version or part references.
    ///
    /// # Errors
    /// The store can't be read.
    pub async fn find_blobs(&self, blobs: Vec<(Partition, DataId)>) -> Result<Vec<ResolvedEntry>> {
        let find = move |view: &View<'_>| {
            let mut entries = Vec::new();
            for (partition, data_id) in blobs {
                entries.extend(index::find(view, partition, data_id.0.into())?);
            }
            resolve_all(view, entries)
        };
        self.0.readers.background(find).await
    }

    /// Finds the record of a blob; `None` if no version or part references it.
    ///
    /// # Errors
    /// The store can't be read. [`Error::Corrupt`] if the index has the blob, but its record is missing.
    pub async fn find_blob(
        &self,
        partition: Partition,
        data_id: DataId,
    ) -> Result<Option<ReferencedBlob>> {
        self.0
            .readers
            .background(
                move |view| match index::find(view, partition, data_id.0.into())? {
                    Some(entry) => entry.resolve(view).map(Some),
                    None => Ok(None),
                },
            )
            .await
    }

    /// Reads some of the blobs that parts, versions and histories reference, from the row `start` on, or from the beginning if that is
    /// `None`. Also returns the next `start`, unless the scan has ended.
    ///
    /// A blob that exists throughout a scan is visited, even if it moves from a part to a version or on to a history, or its
    /// version becomes the newest. A blob created during the scan may be missed.
    ///
    /// # Errors
    /// The store can't be read.
    pub async fn all_blobs(
        &self,
        start: Option<Vec<u8>>,
    ) -> Result<(Vec<ReferencedBlob>, Option<Vec<u8>>)> {
        const _: () = assert!(TAG_UPLOAD < TAG_VERSION && TAG_VERSION < TAG_VERSION_PART);
        const _: () = assert!(TAG_VERSION_PART < TAG_RETAINED_BLOB);
        self.0
            .readers
            .background(move |view| referenced_blobs(view, &start.unwrap_or(vec![TAG_UPLOAD])))
            .await
    }
}

/// Returns one batch of the entries whose keys begin with `prefix`, and the key at which to continue.
fn entries_with_prefix(
    reader: &impl Reader,
    prefix: Vec<u8>,
    start: Option<Vec<u8>>,
) -> Result<(Vec<IndexEntry>, Option<Vec<u8>>)> {
    let end = key::prefix_end(&prefix);
    let budget = ScanBudget {
        rows_left: JOB_BATCH,
    };
    index::entries(reader, (&start.unwrap_or(prefix), &end), budget, |_| true)
}

fn resolve_all(reader: &impl Reader, entries: Vec<IndexEntry>) -> Result<Vec<ResolvedEntry>> {
    let mut blobs = Vec::new();
    for entry in entries {
        match entry.resolve(reader) {
            blob @ (Ok(_) | Err(Error::Corrupt { .. })) => blobs.push((entry, blob)),
            Err(error) => return Err(error),
        }
    }
    Ok(blobs)
}

/// Returns the blobs in one batch of rows from `start` on, and the key at which to continue. No row has more than one blob.
fn referenced_blobs(
    reader: &impl Reader,
    start: &[u8],
) -> Result<(Vec<ReferencedBlob>, Option<Vec<u8>>)> {
    let mut blobs = Vec::new();
    let previous_row = start.split_last().map(|(_, last)| key::decode(last));
    if let Some(Ok(RowKey::Newest(name) | RowKey::Version(name, _))) = previous_row {
        // Since the previous batch, an older version in a row not yet scanned may have become this key's newest.
        let mut newest = read::newest_row(reader, name)?.unwrap_or_default();
        if let Some(blob) = newest.blobs.pop() {
            blobs.push((name.newest(), blob));
        }
    }
    let mut rows = 0;
    let mut next = None;
    reader.scan_with_tombstones(start, &[TAG_RETAINED_BLOB + 1], &mut |row, value| {
        let row_blob = match key::decode(row)? {
            _ if value.is_empty() => None,
            RowKey::Part(..) => Some(PartRecord::from_row(value)?.blob),
            RowKey::Newest(_) | RowKey::Version(..) => VersionRecord::from_row(value)?.blobs.pop(),
            RowKey::VersionPart(..) => Some(BlobRecord::from_row(value)?),
            RowKey::RetainedBlob(..) => Some(RetainedBlob::from_row(value)?.blob),
            _ => None,
        };
        if let Some(blob) = row_blob {
            blobs.push((row.to_vec(), blob));
        }
        rows += 1;
        if rows < JOB_BATCH {
            return Ok(ControlFlow::Continue(()));
        }
        // The next possible row: this key and a zero byte.
        next = Some([row, &[0]].concat());
        Ok(ControlFlow::Break(()))
    })?;
    Ok((blobs, next))
}
