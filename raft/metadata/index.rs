//! Reads the placement index and the blob records for background jobs. These reads run on a thread of their own, in
//! bounded chunks, so that they never queue in front of a client's read. They do not pass the read barrier unless
//! stated otherwise.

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

/// An index entry with its blob's record, or with an [`Error::Corrupt`] if that record is missing or invalid. A corrupt
/// entry does not affect the other entries of its batch.
type ResolvedEntry = (IndexEntry, Result<ReferencedBlob>);

/// A position in a scan of a node's shards in the placement index.
pub struct IndexCursor {
    node: u16,
    /// The next row; `None` at the end.
    next: Option<Vec<u8>>,
    /// The snapshot of the store in which the scan of the current partition began.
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
    /// Returns the counts of the placement groups, as of the last entry that this node has applied.
    pub fn census(&self) -> &SharedCensus {
        &self.0.progress.census
    }

    /// Reads the next entries of a scan; `None` at its end. Each partition is read from a single snapshot of the store,
    /// so the scan sees every blob that exists throughout the scan, even if the blob moves to another group.
    ///
    /// # Errors
    /// Fails if the store cannot be read. The scan cannot be continued after an error.
    pub async fn next_entries(&self, cursor: &mut IndexCursor) -> Result<Option<Vec<IndexEntry>>> {
        let node = cursor.node;
        let held_view = cursor.view.take();
        let Some(start) = cursor.next.clone() else {
            return Ok(None);
        };

        let index_end = key::index_of_partition(PARTITIONS);
        // A snapshot that was held from the previous call is used only for the rest of its partition.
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

    /// Reads a batch of the entries whose blobs have a shard on `drive`, beginning at the row `start`. Also returns the
    /// next `start`, or `None` at the end of the index. A blob that moves between two calls may be missed.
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
    pub async fn entries_of(
        &self,
        group: &Group,
        start: Option<Vec<u8>>,
    ) -> Result<(Vec<IndexEntry>, Option<Vec<u8>>)> {
        let prefix = key::index_of_group(group);
        let chunk = move |view: &View<'_>| entries_with_prefix(view, prefix, start);
        self.0.readers.background(chunk).await
    }

    /// Reads a batch of a group's entries with their blobs' records, beginning at the row `start`, or at the first row
    /// if `start` is `None`. Also returns the next `start`, or `None` at the end of the group.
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

    /// Finds the entries and the records of several blobs, in order. Blobs that no version or part references are left
    /// out.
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
    /// Returns [`Error::Corrupt`] if the blob is in the index, but its record is missing.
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

    /// Reads a batch of the blobs that parts, versions and bucket histories reference, beginning at the row `start`, or
    /// at the first row if `start` is `None`. Also returns the next `start`, or `None` at the end of the scan.
    ///
    /// The scan visits every blob that exists throughout the scan. That holds even if the blob moves from a part to a
    /// version or from a version to a history, or if its version becomes the newest. A blob created during the scan may
    /// be missed.
    pub async fn all_blobs(
        &self,
        start: Option<Vec<u8>>,
    ) -> Result<(Vec<ReferencedBlob>, Option<Vec<u8>>)> {
        // The scan must reach the tables in the order in which a blob moves through them: parts, versions, history.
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

/// Returns the blobs in one batch of rows from `start` on, and the key at which to continue. No row has more than one
/// blob.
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
