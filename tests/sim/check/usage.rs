//! Checks that the usage of each bucket, tenant and folder equals a scan of its rows, and that each bucket is within
//! its quota. Clients set a quota only on an empty bucket.

use std::collections::BTreeMap;

use raft::state::key::{self, RowKey, decode};
use raft::state::kv::MemoryKv;
use raft::state::record::{PrefixRecord, Quota, Record, Usage, UsageRecord};

use super::each_row;

/// Checks the rows of one replica.
///
/// # Errors
/// A usage is wrong or above its quota, or has no bucket.
pub fn check(kv: &MemoryKv) -> Result<(), String> {
    check_buckets(kv)?;
    check_prefixes(kv)
}

fn check_buckets(kv: &MemoryKv) -> Result<(), String> {
    let mut scanned = BTreeMap::<String, Usage>::new();
    let mut stored = Vec::new();
    each_row(kv, |row, value| {
        if let Some(bucket) = row.strip_prefix(key::USAGES) {
            let bucket = String::from_utf8_lossy(bucket).into_owned();
            stored.push((bucket, UsageRecord::from_row(value)?));
        }

        match decode(row)? {
            RowKey::Bucket(name) => {
                scanned.entry(name.to_owned()).or_default();
            }
            RowKey::Newest(name)
            | RowKey::Version(name, _)
            | RowKey::Upload(name, _)
            | RowKey::Part(name, ..) => {
                let usage = scanned.entry(name.bucket().to_owned()).or_default();
                *usage = *usage + Usage::of_row(row, value)?;
            }
            _ => {}
        }
        Ok(())
    })?;

    for (bucket, record) in stored {
        // A quota outlives its bucket.
        let has_only_quota = record.usage == Usage::default() && record.quota != Quota::default();
        if has_only_quota && !scanned.contains_key(&bucket) {
            continue;
        }

        let found = scanned.remove(&bucket);
        let found = found.ok_or(format!("the deleted bucket {bucket} has a usage"))?;
        check_bucket(&bucket, &record, found)?;
    }

    match scanned.keys().next() {
        Some(bucket) => Err(format!("the bucket {bucket} has no usage")),
        None => Ok(()),
    }
}

fn check_bucket(bucket: &str, record: &UsageRecord, found: Usage) -> Result<(), String> {
    let UsageRecord { usage, quota, .. } = *record;
    let is_exact = if record.is_metadata_counted {
        usage == found
    } else {
        usage.data_only() == found.data_only()
    };
    if !record.is_counted || !is_exact {
        return Err(format!(
            "the bucket {bucket} has {usage:?}, but a scan finds {found:?}"
        ));
    }

    let exceeds = |used, limit| limit > 0 && used > limit;
    if exceeds(found.objects, quota.objects)
        || exceeds(found.object_bytes + found.part_bytes, quota.bytes)
    {
        return Err(format!(
            "the bucket {bucket} has {found:?}, which exceeds its {quota:?}"
        ));
    }
    Ok(())
}

fn check_prefixes(kv: &MemoryKv) -> Result<(), String> {
    let mut prefixes = Vec::new();
    each_row(kv, |row, value| {
        if row.starts_with(key::PREFIXES) {
            prefixes.push((PrefixRecord::from_row(value)?, Usage::default()));
        }
        Ok(())
    })?;
    prefixes.retain(|(record, _)| record.is_counted);

    each_row(kv, |row, value| {
        let Some(path) = path_of(row)? else {
            return Ok(());
        };
        for (record, found) in &mut prefixes {
            if path.starts_with(record.prefix.trim_end_matches('*')) {
                *found = *found + Usage::of_row(row, value)?;
            }
        }
        Ok(())
    })?;

    match prefixes.iter().find(|(it, found)| it.usage != *found) {
        Some((record, found)) => Err(format!("{record:?} differs from a scan's {found:?}")),
        None => Ok(()),
    }
}

/// Returns `BUCKET/KEY` for a row of a key, and `BUCKET` for a row of a whole bucket.
fn path_of(row: &[u8]) -> raft::Result<Option<String>> {
    Ok(match decode(row)? {
        RowKey::Bucket(bucket) => Some(bucket.to_owned()),
        other => other
            .name()
            .map(|it| format!("{}/{}", it.bucket(), it.key())),
    })
}
