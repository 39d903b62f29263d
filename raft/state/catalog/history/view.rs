//! Reads a bucket as it was at the start of a second.

use std::ops::ControlFlow;

use super::difference::{Difference, first_undo_record};
use crate::error::corrupt;
use crate::limits::{JOB_BATCH, STEPS_BEFORE_SEEK};
use crate::state::key::{self, Name, RowKey};
use crate::state::kv::{Reader, Slice, Visit, scan_with_changes};
use crate::state::read;
use crate::state::record::{
    HistoryRecord, Record, RetainedBlob, RewindRecord, UsageRecord, VersionRecord,
};
use crate::{Error, Result};

/// Precedes the time in the name of a view, as in `photos--at-20270102t140000z`.
pub const NAME_INFIX: &str = "--at-";

/// The number of keys whose undo records a listing reads in its first chunk. Later chunks grow. The first is small
/// because the listing may stop or skip ahead at any row.
const FIRST_CHUNK_KEYS: usize = 2;

/// Splits the name of a view into its bucket and its time, which has the form `20270102t140000z`.
pub fn split_name(name: &str) -> Option<(&str, &str)> {
    let (bucket, time) = name.rsplit_once(NAME_INFIX)?;
    let (date, rest) = time.split_once('t')?;
    let time_of_day = rest.strip_suffix('z')?;
    let is_number =
        |text: &str, digits| text.len() == digits && text.bytes().all(|b| b.is_ascii_digit());
    (is_number(date, 8) && is_number(time_of_day, 6)).then_some((bucket, time))
}

/// Reads the state of a bucket's history; `None` if it has none.
pub(crate) fn history(reader: &impl Reader, bucket: &str) -> Result<Option<HistoryRecord>> {
    let usage: Option<UsageRecord> = read::record(reader, &key::usage(bucket))?;
    Ok(usage.and_then(|usage| usage.history))
}

/// A bucket as it was at the start of a second. Its [`Reader`] implementation supports only listings of the bucket's
/// current objects.
pub(crate) struct BucketView<'a, R> {
    rows: &'a R,
    bucket: &'a str,
    second: u64,
}

/// A key that has undo records, and the undo record that the view shows; `None` if the view shows the key's present
/// state.
struct KeyHistory {
    key: String,
    undo_record: Option<Slice>,
}

impl<'a, R: Reader> BucketView<'a, R> {
    /// Opens the view of a second, counted since 1970.
    ///
    /// # Errors
    /// Returns [`Error::NoView`] if the bucket has no view of that second.
    pub(crate) fn open(rows: &'a R, bucket: &'a str, second: u64) -> Result<Self> {
        let has_window = read::bucket(rows, bucket)?
            .is_some_and(|it| it.keeps_history() && it.dropped_span(second).is_none());
        if !has_window || !history(rows, bucket)?.is_some_and(|it| it.has_view(second)) {
            return Err(Error::NoView);
        }
        Ok(BucketView {
            rows,
            bucket,
            second,
        })
    }

    /// Returns a key's object, with its blobs.
    pub(crate) fn object(&self, key: &str) -> Result<Option<VersionRecord>> {
        let name = Name::new(self.bucket, key)?;
        let Some((_, undo_record)) = first_undo_record(self.rows, name, self.second)? else {
            return read::current(self.rows, name);
        };
        let mut object = VersionRecord::from_row(&undo_record)?;
        if object.is_delete_marker() {
            return Ok(None);
        }

        // The undo record lists no blobs. They are in the version's rows if the version still exists, and otherwise in
        // `x/` rows.
        object.has_blob_list = false;
        if let Some((_, version)) = read::version_with_identity(self.rows, name, object.identity())?
        {
            engine::reach!("view-of-an-existing-version");
            object.blobs = read::with_blobs(self.rows, name, version)?.blobs;
        } else {
            let prefix = name.retained_blobs(object.identity());
            let end = key::prefix_end(&prefix);
            self.rows.scan(&prefix, &end, &mut |_, value| {
                object.blobs.push(RetainedBlob::from_row(value)?.blob);
                Ok(ControlFlow::Continue(()))
            })?;
        }

        object.check().map_err(|why| corrupt("undo record", why))?;
        Ok(Some(object))
    }

    /// Returns the first `max` keys that have `h/` rows, or tombstones of such rows, in a range. Each key costs at most
    /// two seeks.
    fn key_histories(&self, start: &[u8], end: &[u8], max: usize) -> Result<Vec<KeyHistory>> {
        let mut keys: Vec<KeyHistory> = Vec::new();
        let mut next = Some(start.to_vec());
        while let Some(start) = next.take().filter(|start| &start[..] < end) {
            let mut steps = 0;
            self.rows
                .scan_with_tombstones(&start, end, &mut |row, value| {
                    let RowKey::UndoRecord(name, second) = key::decode(row)? else {
                        return Err(corrupt("row key", "not the key of an undo record"));
                    };

                    if keys.last().is_none_or(|last| last.key != name.key()) {
                        if keys.len() == max {
                            return Ok(ControlFlow::Break(()));
                        }
                        keys.push(KeyHistory {
                            key: name.key().to_owned(),
                            undo_record: None,
                        });
                        steps = 0;
                    }

                    let last = keys.len() - 1;
                    let undo_record = &mut keys[last].undo_record;
                    if undo_record.is_none() && second >= self.second && !value.is_empty() {
                        *undo_record = Some(value.into());
                    }

                    // Step over a few of the key's rows. If it has more, seek to its next relevant row, or to the next
                    // key.
                    steps += 1;
                    if steps <= STEPS_BEFORE_SEEK {
                        return Ok(ControlFlow::Continue(()));
                    }
                    engine::reach!("view-seeks-in-a-key");
                    next = Some(match undo_record {
                        Some(_) => key::prefix_end(&name.undo_records()),
                        None => name.undo_record(self.second.max(second + 1)),
                    });
                    Ok(ControlFlow::Break(()))
                })?;
        }
        Ok(keys)
    }

    /// Compares the next batch of a rewind's keys, those after [`RewindRecord::after`], with this view. Only keys that
    /// have undo records are read. Also returns the next value of `after`, or `None` if no key is left.
    pub(crate) fn differences(
        &self,
        rewind: &RewindRecord,
    ) -> Result<(Vec<Difference>, Option<String>)> {
        let mut start = key::in_bucket(key::TAG_UNDO_RECORD, self.bucket);
        start.extend_from_slice(rewind.prefix.as_bytes());
        let end = key::prefix_end(&start);
        if let Ok(name) = Name::new(self.bucket, &rewind.after) {
            start = start.max(key::prefix_end(&name.undo_records()));
        }
        let keys = self.key_histories(&start, &end, JOB_BATCH)?;
        let next = keys.get(JOB_BATCH - 1).map(|last| last.key.clone());

        let bucket = read::bucket(self.rows, self.bucket)?.ok_or(Error::NoView)?;
        let mut differences = Vec::new();
        for changed in keys.iter().filter(|history| history.undo_record.is_some()) {
            let name = Name::new(self.bucket, &changed.key)?;
            differences.extend(Difference::find(self.rows, &bucket, name, rewind)?);
        }
        Ok((differences, next))
    }
}

/// Returns the row key that has the same components as `row`, but another tag.
fn with_tag(tag: u8, row: &[u8]) -> Vec<u8> {
    [&[tag], &row[1..]].concat()
}

impl<R: Reader> Reader for BucketView<'_, R> {
    fn get(&self, _: &[u8]) -> Result<Option<Slice>> {
        Err(Error::InvalidName("a view can only be scanned"))
    }

    /// Scans `v/` rows, and substitutes a key's undo record for its newest version.
    fn scan_with_tombstones(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<()> {
        let history_end = with_tag(key::TAG_UNDO_RECORD, end);
        let mut start = start.to_vec();
        let mut max_keys = FIRST_CHUNK_KEYS;
        let mut flow = ControlFlow::Continue(());
        while flow.is_continue() && &start[..] < end {
            // Read the undo records of the next few keys. The chunk ends after the last of these keys.
            let history_start = with_tag(key::TAG_UNDO_RECORD, &start);
            let keys = self.key_histories(&history_start, &history_end, max_keys)?;
            let chunk_end = match keys.get(max_keys - 1) {
                Some(last) => key::prefix_end(&Name::new(self.bucket, &last.key)?.newest()),
                None => end.to_vec(),
            };

            // Turn the undo records into changes that overlay the present rows.
            let mut changes: Vec<(Slice, Option<Slice>)> = Vec::new();
            for KeyHistory { key, undo_record } in keys {
                let mut row = Name::new(self.bucket, &key)?.newest();
                if undo_record.is_none() {
                    // Add a tombstone at a row key that cannot exist, so that this key counts against the scan's
                    // budget.
                    row.push(0);
                }
                // A scan may continue in the middle of a key.
                if row >= start {
                    changes.push((row.into(), undo_record));
                }
            }

            let changes = changes.iter().map(|(row, value)| (row, value));
            scan_with_changes(self.rows, changes, &start, &chunk_end, &mut |row, value| {
                flow = visit(row, value)?;
                Ok(flow)
            })?;

            start = chunk_end;
            max_keys = JOB_BATCH.min(2 * max_keys);
        }
        Ok(())
    }
}
