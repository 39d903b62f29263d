//! Hashes all rows, and *recounts* the versions and their blobs to compare them with the placement index and the
//! census.
//!
//! Apply changes the versions, the index and the census in one batch, so a lost or outdated row makes them disagree.
//! That reveals damage without a comparison with another member. The memory use depends on the number of placement
//! groups, not of rows.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use engine::placement::group::BlobCount;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::census::Census;
use super::index::IndexEntry;
use crate::state::cluster::group_counts::GroupCounts;
use crate::state::key::{self, RowKey, TAG_CENSUS, TAG_INDEX};
use crate::state::kv::{Batch, Reader};
use crate::state::record::{
    BlobRecord, IndexRecord, PartRecord, Record, RetainedBlob, Totals, VersionRecord,
};
use crate::{Error, Result};

/// The only field of an [`IndexRecord`] that the recount needs for most blobs. Decoding a `p/` row as this type
/// allocates nothing.
#[derive(Clone, Copy, prost::Message)]
struct SharedFlag {
    #[prost(bool, tag = "5")]
    is_shared: bool,
}

impl Record for SharedFlag {
    const NAME: &'static str = IndexRecord::NAME;
}

/// The state of one pass over all rows.
#[derive(Default)]
pub struct Recount {
    hash: u64,
    /// The sum of the hashes of the index's keys, minus the hashes of the index keys that the blobs should have. It
    /// ends at zero if the index matches the blobs. A shared blob contributes one hash for each of its owners.
    index_balance: u64,
    groups: GroupCounts,
    totals: Totals,
}

impl Recount {
    /// Counts the next row.
    ///
    /// # Errors
    /// Returns [`Error::Inconsistent`] if the row cannot be decoded.
    pub fn add(&mut self, row: &[u8], value: &[u8]) -> Result<()> {
        if row != key::BACKUP {
            self.hash = xxh3_64_with_seed(value, xxh3_64_with_seed(row, self.hash));
        }

        let counted = if row.first() == Some(&TAG_INDEX) {
            self.count_index_row(row, value)
        } else {
            self.count(row, value).map(drop)
        };
        counted.map_err(inconsistent)
    }

    /// Counts a `p/` row. A shared blob is added to its group here, because it has exactly one `p/` row, however many
    /// owners it has.
    fn count_index_row(&mut self, row: &[u8], value: &[u8]) -> Result<()> {
        if !SharedFlag::from_row(value)?.is_shared {
            self.index_balance = self.index_balance.wrapping_add(xxh3_64(row));
            return Ok(());
        }

        let (group, _) = key::decode_index(row)?;
        let record = IndexRecord::from_row(value)?;
        self.groups.add(group, BlobCount::one(record.size));
        for owner in record.into_owners() {
            let hash = xxh3_64_with_seed(&owner, xxh3_64(row));
            self.index_balance = self.index_balance.wrapping_add(hash);
        }
        Ok(())
    }

    /// Counts a row other than a `p/` row, and returns the blobs that it references.
    fn count(&mut self, row: &[u8], value: &[u8]) -> Result<Vec<BlobRecord>> {
        let mut blobs = Vec::new();
        match key::decode(row)? {
            RowKey::Bucket(_) => self.totals.buckets += 1,
            RowKey::Newest(_) | RowKey::Version(..) => {
                let version = VersionRecord::from_row(value)?;
                self.totals.objects += u64::from(!version.is_delete_marker());
                self.totals.object_bytes += version.size;
                blobs = version.blobs;
            }
            RowKey::VersionPart(..) => blobs.push(BlobRecord::from_row(value)?),
            RowKey::Part(..) => blobs.push(PartRecord::from_row(value)?.blob),
            RowKey::RetainedBlob(..) => blobs.push(RetainedBlob::from_row(value)?.blob),
            _ => {}
        }

        for blob in &blobs {
            let Some(group) = blob.group() else { continue };
            let mut hash = xxh3_64(&key::index(&group, blob.data_id));
            if blob.is_shared {
                hash = xxh3_64_with_seed(&owner_of(row, value)?, hash);
            } else {
                self.groups.add(group, BlobCount::one(blob.size));
            }
            self.index_balance = self.index_balance.wrapping_sub(hash);
        }
        Ok(blobs)
    }

    /// Compares the counts with the census in `rows`. Returns the hash of all rows, whose definition is frozen.
    ///
    /// # Errors
    /// Returns [`Error::Inconsistent`] if the counts differ. Also fails if the store cannot be read.
    pub fn finish(self, rows: &impl Reader) -> Result<u64> {
        let census = Census::load(rows).map_err(inconsistent)?;
        let difference = if census.totals.objects != self.totals.objects {
            format!(
                "it has {} objects, but should have {}",
                self.totals.objects, census.totals.objects
            )
        } else if census.totals != self.totals || census.groups != self.groups {
            "its buckets and objects do not match their totals".to_owned()
        } else if self.index_balance != 0 {
            "its objects do not match the index of their shards".to_owned()
        } else {
            return Ok(self.hash);
        };
        Err(Error::Inconsistent(difference))
    }
}

/// Returns the key under which [`IndexRecord::owner`] lists a row that references a blob.
fn owner_of(row: &[u8], value: &[u8]) -> Result<Vec<u8>> {
    Ok(match key::decode(row)? {
        RowKey::Newest(name) => name.version(VersionRecord::from_row(value)?.version_id),
        _ => row.to_vec(),
    })
}

fn inconsistent(error: Error) -> Error {
    match error {
        Error::Corrupt { .. } => Error::Inconsistent(error.to_string()),
        other => other,
    }
}

/// Recounts all rows, and returns their hash. Blocks the calling thread.
///
/// # Errors
/// Fails as [`Recount::finish`] does.
pub fn check(rows: &impl Reader) -> Result<u64> {
    let mut recount = Recount::default();
    rows.scan(&[0], &[0xff], &mut |row, value| {
        recount.add(row, value).map(ControlFlow::Continue)
    })?;
    recount.finish(rows)
}

/// Returns the changes that make the index and the census match the versions. Applying them accepts that any missing
/// versions are lost, so only a recovery does it. Blocks the calling thread.
///
/// # Errors
/// Fails if the store cannot be read, or if a row cannot be decoded.
pub fn reindex(rows: &impl Reader) -> Result<Batch> {
    let mut batch = Batch::default();
    let mut recount = Recount::default();
    let mut shared: BTreeMap<Vec<u8>, IndexRecord> = BTreeMap::new();
    rows.scan(&[0], &[0xff], &mut |row, value| {
        if row[0] == TAG_CENSUS || (row[0] == TAG_INDEX && is_dangling(rows, row, value)?) {
            batch.delete(row);
        }

        for blob in recount.count(row, value)? {
            let Some(group) = blob.group() else { continue };
            let index_row = key::index(&group, blob.data_id);
            let others = shared.remove(&index_row).map(IndexRecord::into_owners);
            let record = IndexRecord::new(&blob, owner_of(row, value)?, others.unwrap_or_default());
            if blob.is_shared {
                shared.insert(index_row, record);
            } else if rows.get(&index_row)? != Some(record.to_row().into()) {
                batch.put(index_row, record.to_row());
            }
        }
        Ok(ControlFlow::Continue(()))
    })?;

    // Only now are all owners of the shared blobs known.
    for (index_row, record) in shared {
        let value = record.to_row();
        recount.count_index_row(&index_row, &value)?;
        batch.put(index_row, value);
    }

    let mut census = Census::default();
    census.totals = recount.totals;
    let counts: Vec<_> = recount.groups.iter().cloned().collect();
    census.groups = recount.groups;
    for (row, value) in census.rows_for(&counts) {
        batch.put(row, value);
    }
    Ok(batch)
}

/// Whether a `p/` row refers to a blob that its owner no longer has, or that is now in another group.
fn is_dangling(rows: &impl Reader, row: &[u8], value: &[u8]) -> Result<bool> {
    let (group, data_id) = key::decode_index(row)?;
    let entry = IndexEntry {
        group,
        data_id,
        record: IndexRecord::from_row(value)?,
    };
    match entry.resolve(rows) {
        Ok((_, blob)) => Ok(blob.group() != Some(entry.group)),
        Err(Error::Corrupt { .. }) => Ok(true),
        Err(error) => Err(error),
    }
}
