//! Checks that the counts of each bucket's history equal a scan of its rows, and that a history ends with its window.

use std::collections::BTreeMap;

use raft::state::key::{self, RowKey, decode};
use raft::state::kv::MemoryKv;
use raft::state::record::{BucketRecord, HistoryRecord, Record, RetainedBlob, UsageRecord};

use super::each_row;

/// A run waits for the end of a window up to this length, seconds.
pub const SHORT_WINDOW_S: u64 = 40;

/// Returns the history of each bucket that has one, with the length of its window.
fn histories(kv: &MemoryKv) -> Result<Vec<(String, u64, HistoryRecord)>, String> {
    let mut windows = BTreeMap::new();
    let mut histories = Vec::new();
    each_row(kv, |row, value| {
        if let RowKey::Bucket(name) = decode(row)? {
            windows.insert(
                name.to_owned(),
                BucketRecord::from_row(value)?.history_window_s,
            );
        } else if let Some(bucket) = row.strip_prefix(key::USAGES)
            && let Some(history) = UsageRecord::from_row(value)?.history
        {
            let bucket = String::from_utf8_lossy(bucket).into_owned();
            let window_s = windows.get(&bucket).copied().unwrap_or(0);
            histories.push((bucket, window_s, history));
        }
        Ok(())
    })?;
    Ok(histories)
}

/// Checks the rows of one replica.
///
/// # Errors
/// The counts of a history are wrong.
pub fn check(kv: &MemoryKv) -> Result<(), String> {
    let mut scanned = BTreeMap::<String, (u64, u64)>::new();
    each_row(kv, |row, value| {
        let (name, bytes) = match decode(row)? {
            RowKey::UndoRecord(name, _) => (name, (row.len() + value.len()) as u64),
            RowKey::RetainedBlob(name, ..) => (name, RetainedBlob::from_row(value)?.blob.size),
            _ => return Ok(()),
        };
        let sums = scanned.entry(name.bucket().to_owned()).or_default();
        sums.0 += 1;
        sums.1 += bytes;
        Ok(())
    })?;
    for (bucket, _, history) in histories(kv)? {
        let found = scanned.remove(&bucket).unwrap_or_default();
        if found != (history.rows, history.bytes) {
            return Err(format!(
                "the bucket {bucket} has {history:?}, but a scan finds {found:?}"
            ));
        }
    }
    match scanned.keys().next() {
        Some(bucket) => Err(format!(
            "the bucket {bucket} has rows of a history that has ended"
        )),
        None => Ok(()),
    }
}

/// Checks that nothing is left of the histories with a short window, unless a wrong clock has dated one after `now_s`.
///
/// # Errors
/// Rows are left.
pub fn check_expired(kv: &MemoryKv, now_s: u64) -> Result<(), String> {
    for (bucket, window_s, history) in histories(kv)? {
        if history.rows > 0 && window_s <= SHORT_WINDOW_S && history.clock_s <= now_s {
            return Err(format!(
                "the bucket {bucket} still has {history:?} at {now_s}"
            ));
        }
    }
    Ok(())
}
