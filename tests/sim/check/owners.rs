//! Checks the owners of blobs, which are the rows that refer to them. `census.rs` checks that the index lists exactly
//! those rows.
//!
//! - A blob with several owners is marked as shared in all of them, and they agree on where it is stored.
//! - No shard of a blob that has an owner is queued for reclaim.
//! - The part number and the MD5 in a version's blobs are that version's own, whoever else has the blob.

use std::collections::{BTreeMap, BTreeSet};

use raft::limits::OWNERS_MAX;
use raft::state::cluster::recount;
use raft::state::key::{RowKey, decode};
use raft::state::kv::{Kv, MemoryKv};
use raft::state::record::{BlobRecord, Record, VersionRecord};

use super::blobs::{each_blob, released};
use super::{census, each_row};

/// Checks the rows of one replica.
///
/// # Errors
/// An owner has lost its blob or a field of its own, or disagrees with another owner.
pub fn check(kv: &MemoryKv) -> Result<(), String> {
    let mut owners = BTreeMap::<[u8; 16], Vec<BlobRecord>>::new();
    each_blob(kv, |blob| {
        if blob.size > 0 {
            let records = owners.entry(blob.data_id.to_bytes()).or_default();
            records.push(placement_of(blob));
        }
    })?;

    let mut queued = BTreeSet::new();
    for blob in released(kv)? {
        queued.extend(blob.drives().map(|drive| (drive, blob.data_id.to_bytes())));
    }

    for records in owners.values() {
        let first = &records[0];
        let agree = records.iter().all(|record| record == first);
        if !agree || (records.len() > 1 && !first.is_shared) || records.len() > OWNERS_MAX {
            return Err(format!("the owners of a blob have the records {records:?}"));
        }

        let mut shards = first.shards();
        if shards.any(|shard| queued.contains(&(shard.drive, shard.stored_as.0))) {
            return Err(format!(
                "a blob has an owner, and is queued for reclaim: {first:?}"
            ));
        }
    }
    check_parts(kv)
}

/// Checks that the node's own recount accepts the rows, and that a recovery would derive the right index from them.
///
/// # Errors
/// The recount reports damage, or the new index is wrong.
pub fn check_recount(kv: &MemoryKv) -> Result<(), String> {
    let failed = |error| format!("the recount of intact rows fails: {error}");
    recount::check(&kv.snapshot()).map_err(failed)?;

    let recovered = kv.fork();
    let changes = recount::reindex(&kv.snapshot()).map_err(failed)?;
    recovered.write(changes).map_err(failed)?;
    match census::check(&recovered) {
        Ok(_) => Ok(()),
        Err(what) => Err(format!("after the index is derived again, {what}")),
    }
}

/// Returns the fields of a record that are the same for all owners.
fn placement_of(blob: &BlobRecord) -> BlobRecord {
    BlobRecord {
        part_number: 0,
        md5: None,
        checksum: Vec::new(),
        key: None,
        ..blob.clone()
    }
}

/// Checks that the blobs of a multipart object have ascending part numbers, and that the blob of a PUT has none.
fn check_parts(kv: &MemoryKv) -> Result<(), String> {
    let mut wrong = None;
    let mut previous_number = 0;
    each_row(kv, |row, value| {
        let (blob, is_right) = match decode(row)? {
            RowKey::Newest(_) | RowKey::Version(..) => {
                let mut version = VersionRecord::from_row(value)?;
                let Some(blob) = version.blobs.pop() else {
                    return Ok(());
                };
                let is_right = (blob.part_number > 0) == (version.part_count > 0);
                (blob, is_right)
            }
            RowKey::VersionPart(_, _, position) => {
                let blob = BlobRecord::from_row(value)?;
                let floor = if position == 0 { 0 } else { previous_number };
                previous_number = blob.part_number;
                (blob, previous_number > floor)
            }
            _ => return Ok(()),
        };

        if !is_right || blob.md5.is_some() != (blob.part_number > 0) {
            wrong = Some(format!(
                "{} has the part number or the MD5 of another owner: {blob:?}",
                row.escape_ascii()
            ));
        }
        Ok(())
    })?;
    wrong.map_or(Ok(()), Err)
}
