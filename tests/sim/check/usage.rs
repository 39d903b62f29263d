//! Checks that each bucket's usage equals a scan of its rows, and is within its quota. Clients set a quota only on an empty bucket.

use std::collections::BTreeMap;

use raft::state::key::{self, RowKey, decode};
use raft::state::kv::MemoryKv;
use raft::state::record::{PartRecord, Quota, Record, Usage, UsageRecord, VersionRecord};

use super::each_row;

/// Checks the rows of one replica.
///
/// # Errors
/// A usage is wrong or above its quota, or has no bucket.
pub fn check(kv: &MemoryKv) -> Result<(), String> {
    let mut scanned = BTreeMap::<String, Usage>::new();
    let mut stored = Vec::new();
    each_row(kv, |row, value| {
        if let Some(bucket) = row.strip_prefix(key::USAGES) {
            stored.push((
                String::from_utf8_lossy(bucket).into_owned(),
                UsageRecord::from_row(value)?,
            ));
        }
        match decode(row)? {
            RowKey::Bucket(name) => {
                scanned.entry(name.to_owned()).or_default();
            }
            RowKey::Newest(name) | RowKey::Version(name, _) => {
                let version = VersionRecord::from_row(value)?;
                let usage = scanned.entry(name.bucket().to_owned()).or_default();
                usage.objects += u64::from(!version.is_delete_marker());
                usage.object_bytes += version.size;
            }
            RowKey::Part(name, ..) => {
                scanned
                    .entry(name.bucket().to_owned())
                    .or_default()
                    .part_bytes += PartRecord::from_row(value)?.size;
            }
            _ => {}
        }
        Ok(())
    })?;
    for (bucket, record) in stored {
        let UsageRecord {
            usage,
            is_counted,
            quota,
            ..
        } = record;
        // A quota outlives its bucket.
        if !scanned.contains_key(&bucket) && usage == Usage::default() && quota != Quota::default()
        {
            continue;
        }
        let found = scanned
            .remove(&bucket)
            .ok_or(format!("the deleted bucket {bucket} has a usage"))?;
        let exceeds = |used, limit| limit > 0 && used > limit;
        if !is_counted || usage != found {
            return Err(format!(
                "the bucket {bucket} has {usage:?}, but a scan finds {found:?}"
            ));
        }
        if exceeds(found.objects, quota.objects)
            || exceeds(found.object_bytes + found.part_bytes, quota.bytes)
        {
            return Err(format!(
                "the bucket {bucket} has {found:?}, which exceeds its {quota:?}"
            ));
        }
    }
    match scanned.keys().next() {
        Some(bucket) => Err(format!("the bucket {bucket} has no usage")),
        None => Ok(()),
    }
}
