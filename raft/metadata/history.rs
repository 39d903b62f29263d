//! Reads a bucket's history, which provides point-in-time recovery, and scans it for the background jobs.
//!
//! A *view* shows the bucket at one second within its *window*. A second is *sealed* once the history's clock has
//! reached it, after which its view no longer changes. Times are seconds since 1970. See
//! [`crate::state::catalog::history`] for undo records, retained blobs and rewinds. The type `View` in this file is
//! unrelated: it gives a reader thread access to the store's rows.

use std::ops::{ControlFlow, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use engine::io::{sleep, unix_ms};

use super::{ListQuery, Metadata};
use crate::Result;
use crate::consensus::reader_pool::View;
use crate::limits::JOB_BATCH;
use crate::state::catalog::history::changes::{KeyChange, UndoRecordFields};
use crate::state::catalog::history::difference::Difference;
use crate::state::catalog::history::view::{self, BucketView};
use crate::state::catalog::list::{self, Cursor, ListedObject, Page};
use crate::state::command::{CommandKind, SealHistory};
use crate::state::key::{self, Name, RowKey};
use crate::state::kv::{Reader, ScanBudget};
use crate::state::read;
use crate::state::record::{
    DroppedSpan, HistoryRecord, Record, RetainedBlob, RewindRecord, VersionRecord,
};

/// If a requested second begins within this many milliseconds, the reader waits for it, because the client's clock may
/// be a little ahead.
const CLOCK_SKEW_MS: u64 = 2000;
/// The number of times that a reader tries to seal a second that has already begun according to this node's clock.
const SEAL_ATTEMPTS: u64 = 8;

/// The seconds that have a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// The first second.
    pub from_s: u64,
    /// The last second.
    pub to_s: u64,
}

/// Why a bucket has no view of a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ViewRefusal {
    /// The bucket keeps no history, or does not exist.
    NoWindow,
    /// The second is not in this window.
    Outside(Window),
    /// The second is in this span, which an operator has dropped.
    Dropped(DroppedSpan),
    /// The history's clock is still ahead because the system time was once wrong, so the view may be missing changes.
    /// Those changes carry dates up to this second.
    Misdated(u64),
}

/// A bucket's history at one point of the log.
#[derive(Clone, Debug, Default)]
pub struct HistoryState {
    /// The length of the window, seconds; 0 if the bucket has none.
    pub window_s: u64,
    /// The history's record; `None` if the bucket has no window and no rows of an earlier window are left.
    pub record: Option<HistoryRecord>,
    /// The latest rewind.
    pub rewind: Option<RewindRecord>,
    /// The spans that an operator has dropped.
    pub dropped_spans: Vec<DroppedSpan>,
}

impl HistoryState {
    /// Returns the window according to this node's clock. The window extends back far enough to include the views that
    /// rewinds hold.
    pub fn window(&self) -> Option<Window> {
        if self.window_s == 0 {
            return None;
        }
        let record = self.record?;

        let held = self.rewind.iter().flat_map(RewindRecord::held_seconds);
        let from_s = held.fold(self.expired_before_s(), u64::min);
        Some(Window {
            from_s: record.oldest_s.max(from_s),
            to_s: record.clock_s.max(unix_ms() / 1000),
        })
    }

    /// Returns the second before which views have expired, according to this node's clock. A rewind may still hold an
    /// older view.
    pub fn expired_before_s(&self) -> u64 {
        (unix_ms() / 1000).saturating_sub(self.window_s)
    }
}

/// Selects changes in a bucket's history.
#[derive(Clone, Debug)]
pub struct ChangeFilter {
    /// The bucket.
    pub bucket: String,
    /// The prefix of the keys.
    pub prefix: String,
    /// Whether `prefix` is a whole key.
    pub is_whole_key: bool,
    /// The range of seconds in which the changes were made.
    pub seconds: RangeInclusive<u64>,
}

/// A batch of keys of undo records (`h/` rows) and retained blobs (`x/` rows), and the row at which the scan continues.
pub type HistoryRows = (Vec<Vec<u8>>, Option<Vec<u8>>);

impl Metadata {
    /// Returns a bucket's history as this node has applied it, without a read barrier.
    pub async fn local_history(&self, bucket: &str) -> Result<HistoryState> {
        let bucket = bucket.to_owned();
        let (_, state) = self
            .read_and_await_cores(move |rows| {
                let Some(record) = read::bucket(rows, &bucket)? else {
                    return Ok(HistoryState::default());
                };
                Ok(HistoryState {
                    window_s: record.history_window_s,
                    record: view::history(rows, &bucket)?,
                    rewind: read::record(rows, &key::rewind(&bucket))?,
                    dropped_spans: record.dropped_spans,
                })
            })
            .await?;
        Ok(state)
    }

    /// Returns the buckets whose latest rewind is running or holds a view, each with that rewind. Does not pass the
    /// read barrier.
    pub async fn unfinished_rewinds(&self) -> Result<Vec<(String, RewindRecord)>> {
        let scan = |rows: &View<'_>| {
            let mut rewinds = Vec::new();
            let end = key::prefix_end(key::REWINDS);
            rows.scan(key::REWINDS, &end, &mut |row, value| {
                let rewind = RewindRecord::from_row(value)?;
                if rewind.held_seconds().next().is_some() {
                    let bucket = String::from_utf8_lossy(&row[key::REWINDS.len()..]);
                    rewinds.push((bucket.into_owned(), rewind));
                }
                Ok(ControlFlow::Continue(()))
            })?;
            Ok(rewinds)
        };
        self.0.readers.background(scan).await
    }

    /// Checks that a second is in a bucket's window, and seals the second if no change has already sealed it. The
    /// caller must have passed the read barrier.
    ///
    /// # Errors
    /// Fails as [`Metadata::commit`] does, or if the store cannot be read.
    pub async fn open_view(&self, bucket: &str, second: u64) -> Result<Result<(), ViewRefusal>> {
        let wait_ms = second.saturating_mul(1000).saturating_sub(unix_ms());
        if (1..=CLOCK_SKEW_MS).contains(&wait_ms) {
            sleep(Duration::from_millis(wait_ms + 1)).await;
        }

        let mut attempts = 0;
        loop {
            let state = self.local_history(bucket).await?;
            let (Some(mut window), Some(record)) = (state.window(), state.record) else {
                return Ok(Err(ViewRefusal::NoWindow));
            };

            // After the last attempt, report the window according to the history's clock, so that the second falls
            // outside it.
            if attempts == SEAL_ATTEMPTS {
                window.to_s = record.clock_s;
            }
            if !(window.from_s..=window.to_s).contains(&second) {
                return Ok(Err(ViewRefusal::Outside(window)));
            }
            if let Some(span) = state.dropped_spans.iter().find(|it| it.contains(second)) {
                return Ok(Err(ViewRefusal::Dropped(*span)));
            }
            if record.is_stale(second, unix_ms() / 1000) {
                return Ok(Err(ViewRefusal::Misdated(record.clock_s)));
            }

            if record.has_view(second) || self.seal_history(bucket, second).await? {
                return Ok(Ok(()));
            }

            // The cluster's clock is behind this node's.
            attempts += 1;
            sleep(Duration::from_millis(CLOCK_SKEW_MS / SEAL_ATTEMPTS)).await;
        }
    }

    /// Seals a second whose view includes all changes so far, and returns that second; `None` if the bucket has no
    /// window. Sealing takes up to three seconds. The caller must have passed the read barrier.
    ///
    /// # Errors
    /// Fails as [`Metadata::commit`] does, or if the store cannot be read.
    pub async fn seal_next_second(&self, bucket: &str) -> Result<Option<u64>> {
        let Some(before) = self.local_history(bucket).await?.record else {
            return Ok(None);
        };

        for _ in 0..2 * SEAL_ATTEMPTS {
            if self.seal_history(bucket, before.clock_s + 1).await? {
                let record = self.local_history(bucket).await?.record;
                return Ok(record.map(|record| record.clock_s));
            }
            sleep(Duration::from_millis(CLOCK_SKEW_MS / SEAL_ATTEMPTS)).await;
        }
        Ok(None)
    }

    /// Advances the clock of a bucket's history. Returns whether the clock has reached `second`.
    async fn seal_history(&self, bucket: &str, second: u64) -> Result<bool> {
        engine::reach!("history-sealed");
        let seal = SealHistory {
            bucket: bucket.to_owned(),
        };
        self.commit(CommandKind::SealHistory(seal)).await?;

        let record = self.local_history(bucket).await?.record;
        Ok(record.is_some_and(|record| record.clock_s >= second))
    }

    /// Returns a key's object in a view, after a read barrier.
    ///
    /// # Errors
    /// Returns [`crate::Error::NoView`] if the second has no view. Also fails if the key is invalid, if no leader
    /// responds, or if the store cannot be read.
    pub async fn resolve_in_view(
        &self,
        bucket: &str,
        key: &str,
        second: u64,
    ) -> Result<Option<Arc<VersionRecord>>> {
        let bucket = bucket.to_owned();
        let key = key.to_owned();
        let (_, object) = self
            .read_latest_with_index(move |rows| {
                BucketView::open(rows, &bucket, second)?.object(&key)
            })
            .await?;
        Ok(object.map(Arc::new))
    }

    /// Like [`Metadata::list_objects`], but lists a view. With `has_records`, it is like
    /// [`Metadata::list_objects_with_records`].
    ///
    /// # Errors
    /// Returns [`crate::Error::NoView`] if the second has no view.
    pub async fn list_view(
        &self,
        query: ListQuery,
        second: u64,
        has_records: bool,
    ) -> Result<Page<ListedObject, String>> {
        let mut cursor = Cursor::default();
        self.scan_latest(move |rows| {
            let view = BucketView::open(rows, &query.bucket, second)?;
            if has_records {
                list::objects_with_records(&view, &query.bucket, query.borrowed(), &mut cursor)
            } else {
                list::objects(&view, &query.bucket, query.borrowed(), &mut cursor)
            }
        })
        .await
    }

    /// Compares the next batch of keys of `rewind` with the rewind's view, without a read barrier. Also returns the
    /// next value of [`RewindRecord::after`], or `None` if no key is left.
    ///
    /// # Errors
    /// Returns [`crate::Error::NoView`] if the view no longer exists.
    pub async fn differences(
        &self,
        bucket: &str,
        rewind: &RewindRecord,
    ) -> Result<(Vec<Difference>, Option<String>)> {
        let bucket = bucket.to_owned();
        let rewind = rewind.clone();
        let readers = &self.0.readers;
        readers
            .background(move |rows| {
                BucketView::open(rows, &bucket, rewind.to_s)?.differences(&rewind)
            })
            .await
    }

    /// Compares one key with the view of `rewind`, without a read barrier.
    ///
    /// # Errors
    /// Returns [`crate::Error::NoView`] if the view no longer exists.
    pub async fn difference(
        &self,
        bucket: &str,
        key: &str,
        rewind: &RewindRecord,
    ) -> Result<Option<Difference>> {
        let bucket = bucket.to_owned();
        let key = key.to_owned();
        let rewind = rewind.clone();
        let compare = move |rows: &View<'_>| {
            BucketView::open(rows, &bucket, rewind.to_s)?;
            let record = read::bucket(rows, &bucket)?.ok_or(crate::Error::NoView)?;
            Difference::find(rows, &record, Name::new(&bucket, &key)?, &rewind)
        };
        self.0.readers.background(compare).await
    }

    /// Reads the next changes in a bucket's history, ordered by key and then by time, beginning at the row `start`. An
    /// empty `start` means the first row. Also returns the next `start`, or `None` if the scan is complete.
    ///
    /// # Errors
    /// Fails if the bucket's name is invalid, or if the store cannot be read.
    pub async fn changes_in_history(
        &self,
        filter: ChangeFilter,
        start: Vec<u8>,
    ) -> Result<(Vec<KeyChange>, Option<Vec<u8>>)> {
        key::check_bucket(&filter.bucket)?;
        let mut prefix = key::in_bucket(key::TAG_UNDO_RECORD, &filter.bucket);
        prefix.extend_from_slice(filter.prefix.as_bytes());
        if filter.is_whole_key {
            prefix.push(0);
        }
        let end = key::prefix_end(&prefix);
        let start = start.max(prefix);

        let scan = move |rows: &View<'_>| {
            let mut changes = Vec::new();
            let mut next = None;
            let resume = ScanBudget::default().scan(rows, &start, &end, &mut |row, value| {
                if changes.len() == JOB_BATCH {
                    next = Some(row.to_vec());
                    return Ok(ControlFlow::Break(()));
                }
                if let RowKey::UndoRecord(name, second) = key::decode(row)?
                    && filter.seconds.contains(&second)
                {
                    changes.extend(KeyChange::of_undo_record(name.key(), second, value)?);
                }
                Ok(ControlFlow::Continue(()))
            })?;
            Ok((changes, next.or(resume)))
        };
        self.0.readers.background(scan).await
    }

    /// Reads the next rows of a bucket's history, beginning at `start`, and returns those whose second satisfies
    /// `is_wanted`. A retained blob has the second of its version's last undo record.
    pub async fn history_of_seconds(
        &self,
        bucket: &str,
        start: Option<Vec<u8>>,
        is_wanted: impl Fn(u64) -> bool + Send + 'static,
    ) -> Result<HistoryRows> {
        let undo_records = key::in_bucket(key::TAG_UNDO_RECORD, bucket);
        let blobs = key::in_bucket(key::TAG_RETAINED_BLOB, bucket);
        self.history_rows([undo_records, blobs], start, move |row, value| {
            Ok(is_wanted(match key::decode(row)? {
                RowKey::UndoRecord(_, second) => second,
                _ => RetainedBlob::from_row(value)?.until_s,
            }))
        })
        .await
    }

    /// Reads the next rows of a key's history, beginning at `start`, and returns the rows that a purge must erase.
    pub async fn history_of_key(
        &self,
        name: Name<'_>,
        start: Option<Vec<u8>>,
    ) -> Result<HistoryRows> {
        let prefixes = [name.undo_records(), name.all_retained_blobs()];
        self.history_rows(prefixes, start, |row, value| {
            if row[0] != key::TAG_UNDO_RECORD {
                return Ok(true);
            }
            let fields = UndoRecordFields::from_row(value)?;
            Ok(fields.had_object() || fields.change.is_some())
        })
        .await
    }

    /// Scans one batch of rows, first those with the prefix `undo_records` and then those with the prefix `blobs`.
    async fn history_rows(
        &self,
        [undo_records, blobs]: [Vec<u8>; 2],
        start: Option<Vec<u8>>,
        is_wanted: impl Fn(&[u8], &[u8]) -> Result<bool> + Send + 'static,
    ) -> Result<HistoryRows> {
        // The cursor comes from the caller, and may belong to another bucket or key. Ignore it in that case.
        let start =
            start.filter(|start| start.starts_with(&undo_records) || start.starts_with(&blobs));
        let start = start.unwrap_or_else(|| undo_records.clone());
        let (end, next_table) = if start.starts_with(&undo_records) {
            (key::prefix_end(&undo_records), Some(blobs))
        } else {
            (key::prefix_end(&blobs), None)
        };

        let readers = &self.0.readers;
        readers
            .background(move |rows| {
                let mut wanted = Vec::new();
                let mut next = None;
                let resume =
                    ScanBudget::default().scan(rows, &start, &end, &mut |row, value| {
                        if wanted.len() == JOB_BATCH {
                            next = Some(row.to_vec());
                            return Ok(ControlFlow::Break(()));
                        }
                        if is_wanted(row, value)? {
                            wanted.push(row.to_vec());
                        }
                        Ok(ControlFlow::Continue(()))
                    })?;
                Ok((wanted, next.or(resume).or(next_table)))
            })
            .await
    }
}
