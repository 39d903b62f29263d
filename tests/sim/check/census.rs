//! Checks that the placement index and the census equal a full scan of the records. The row formats are implemented
//! again here, so that a bug in the server's version cannot hide.

use std::collections::BTreeMap;

use engine::limits::SMALL_BLOB_BYTES;
use raft::state::key::{RowKey, decode};
use raft::state::kv::MemoryKv;
use raft::state::record::{
    BlobRecord, CensusRecord, IndexRecord, PartRecord, Record, RetainedBlob, Totals, VersionRecord,
};

use super::each_row;

/// The number of blobs and of bytes, by the stored form of their group.
type Counts = BTreeMap<Vec<u8>, (u64, u64)>;

/// The contents of the index and the census.
#[derive(Default)]
pub struct Summary {
    /// The index rows, by their keys without the tag.
    index: BTreeMap<Vec<u8>, IndexRecord>,
    counts: Counts,
    /// The buckets and objects.
    pub totals: Totals,
}

/// Returns the stored form of a blob's placement group.
fn group_of(blob: &BlobRecord) -> Vec<u8> {
    let flags = u8::from(blob.size <= SMALL_BLOB_BYTES as u64)
        + 2 * u8::from(blob.is_provisional)
        + 4 * u8::from(blob.has_other_class);
    let mut group = (blob.partition as u16).to_be_bytes().to_vec();
    group.extend([blob.k as u8, blob.m as u8, flags]);
    group.extend(&blob.damaged.to_be_bytes()[8 - (blob.k + blob.m).div_ceil(8) as usize..]);
    group.extend(blob.shards().flat_map(|shard| shard.drive.0.to_be_bytes()));
    group
}

impl Summary {
    fn add_blob(&mut self, owner: Vec<u8>, blob: &BlobRecord) {
        if blob.size == 0 {
            return;
        }
        let group = group_of(blob);
        let row = [&group[..], &blob.data_id.to_bytes()].concat();

        // A shared blob counts once, and its row lists all owners in ascending order.
        if let Some(record) = self.index.get_mut(&row) {
            let first = std::mem::take(&mut record.owner);
            record.other_owners.extend([first, owner]);
            record.other_owners.sort();
            record.owner = record.other_owners.remove(0);
            return;
        }

        let record = IndexRecord {
            owner,
            size: blob.size,
            stored_as: blob.stored_as.clone(),
            other_owners: Vec::new(),
            is_shared: blob.is_shared,
        };
        self.index.insert(row, record);
        let (blobs, bytes) = self.counts.entry(group).or_default();
        *blobs += 1;
        *bytes += blob.size;
    }

    fn add_census_row(&mut self, record: &CensusRecord) {
        let mut rest = &record.counts[..];
        while !rest.is_empty() {
            let shards = usize::from(rest[2] + rest[3]);
            let (group, count) = rest.split_at(5 + shards.div_ceil(8) + 4 * shards);
            let [blobs, bytes] = [0, 1].map(|at| u64::from_be_bytes(count.as_chunks().0[at]));
            self.counts.insert(group.to_vec(), (blobs, bytes));
            rest = &count[16..];
        }
        self.totals = record.totals;
    }
}

/// Returns the first key at which two maps differ, with both values.
fn difference<V: PartialEq + std::fmt::Debug>(
    scanned: &BTreeMap<Vec<u8>, V>,
    stored: &BTreeMap<Vec<u8>, V>,
) -> Option<String> {
    let key = scanned
        .keys()
        .chain(stored.keys())
        .find(|key| scanned.get(*key) != stored.get(*key))?;
    Some(format!(
        "{:?} at {}, but a scan finds {:?}",
        stored.get(key),
        hex::encode(key),
        scanned.get(key)
    ))
}

/// Checks the rows of one replica, and returns what they hold.
///
/// # Errors
/// The index or the census differs from the records.
pub fn check(kv: &MemoryKv) -> Result<Summary, String> {
    let mut scanned = Summary::default();
    let mut stored = Summary::default();
    // The census ends at the first row of another checkpoint.
    let mut checkpoint = None;
    let mut has_ended = false;
    each_row(kv, |row, value| {
        match decode(row)? {
            RowKey::Bucket(_) => scanned.totals.buckets += 1,
            RowKey::Newest(name) | RowKey::Version(name, _) => {
                let version = VersionRecord::from_row(value)?;
                scanned.totals.objects += u64::from(!version.is_delete_marker());
                scanned.totals.object_bytes += version.size;
                for blob in &version.blobs {
                    scanned.add_blob(name.version(version.version_id), blob);
                }
            }
            RowKey::VersionPart(..) => {
                scanned.add_blob(row.to_vec(), &BlobRecord::from_row(value)?)
            }
            RowKey::Part(..) => scanned.add_blob(row.to_vec(), &PartRecord::from_row(value)?.blob),
            RowKey::RetainedBlob(..) => {
                scanned.add_blob(row.to_vec(), &RetainedBlob::from_row(value)?.blob)
            }
            RowKey::Index => {
                let record = IndexRecord::from_row(value)?;
                stored.index.insert(row[1..].to_vec(), record);
            }
            RowKey::Census(_) if !has_ended => {
                let record = CensusRecord::from_row(value)?;
                has_ended = *checkpoint.get_or_insert(record.checkpoint) != record.checkpoint;
                if !has_ended {
                    stored.add_census_row(&record);
                }
            }
            _ => {}
        }
        Ok(())
    })?;
    stored.counts.retain(|_, count| *count != (0, 0));
    if let Some(what) = difference(&scanned.index, &stored.index) {
        return Err(format!("the placement index has {what}"));
    }
    if let Some(what) = difference(&scanned.counts, &stored.counts) {
        return Err(format!("the census has {what}"));
    }
    if scanned.totals != stored.totals {
        return Err(format!(
            "the census has {:?}, but a scan finds {:?}",
            stored.totals, scanned.totals
        ));
    }
    Ok(scanned)
}
