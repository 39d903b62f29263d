//! Reads the views of a bucket, and scans its history for the jobs. Times are seconds since 1970.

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

/// A reader waits for a second that begins within this time, milliseconds, because its clock may be a little ahead.
const CLOCK_SKEW_MS: u64 = 2000;
/// How often a reader tries to seal a second that has begun by this node's clock.
const SEAL_ATTEMPTS: u64 = 8;

/// The seconds that have a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// The first.
    pub from_s: u64,
    /// The last.
    pub to_s: u64,
}

/// Why a bucket has no view of a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ViewRefusal {
    /// The bucket keeps no history, or does not exist.
    NoWindow,
    /// The second is not in this window.
    Outside(Window),
    /// An operator has dropped this span, which has the second.
    Dropped(DroppedSpan),
    /// The history's clock is still ahead after a wrong time, so the view may lack changes. They are dated up to this second.
    Misdated(u64),
}

/// A bucket's history at one point of the log.
#[derive(Clone, Debug, Default)]
pub struct HistoryState {
    /// The length of the window, seconds; 0 if the bucket has none.
    pub window_s: u64,
    /// `None` if the bucket has no window, and no rows are left of one.
    pub record: Option<HistoryRecord>,
    /// The latest rewind.
    pub rewind: Option<RewindRecord>,
    /// The spans that an operator has dropped.
    pub dropped_spans: Vec<DroppedSpan>,
}

impl HistoryState {
    /// Returns the window by this node's clock. It reaches back to the views that rewinds hold.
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

    /// Returns the second before which views are gone unless a rewind holds them, by this node's clock.
    pub fn expired_before_s(&self) -> u64 {
        (unix_ms() / 1000).saturating_sub(self.window_s)
    }
}

/// Chooses among the changes in a bucket's history.
#[derive(Clone, Debug)]
pub struct ChangeFilter {
    /// The bucket.
    pub bucket: String,
    /// The prefix of the keys.
    pub prefix: String,
    /// Whether `prefix` is a whole key.
    pub is_whole_key: bool,
    /// The seconds.
    pub seconds: RangeInclusive<u64>,
}

/// Some keys of `h/` and `x/` rows, and the row at which their scan continues.
pub type HistoryRows = (Vec<Vec<u8>>, Option<Vec<u8>>);

impl Metadata {
    /// Returns a bucket's history as this node has applied it, without a read barrier.
    ///
    /// # Errors
    /// The store can't be read.
    pub async fn local_history(&self, bucket: &str) -> Result<HistoryState> {
        let bucket = bucket.to_owned();
        let (_, state) = self
            .read_local(move |rows| {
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

    /// Returns the buckets whose latest rewind is running or holds a view, with that rewind, as this node has applied the log.
    ///
    /// # Errors
    /// The store can't be read.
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

    /// Checks that a second is in a bucket's window, and seals it if no change has done so. The caller has passed the read barrier.
    ///
    /// # Errors
    /// As for [`Metadata::commit`], or the store can't be read.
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

    /// Seals a second whose view has all changes so far, and returns it; `None` if the bucket has no window. That takes up to three
    /// seconds. The caller has passed the read barrier.
    ///
    /// # Errors
    /// As for [`Metadata::commit`], or the store can't be read.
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

    /// Advances the clock of a bucket's history. Returns whether it has reached a second.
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
    /// [`crate::Error::NoView`]; the key is invalid, no leader responds, or the store can't be read.
    pub async fn resolve_in_view(
        &self,
        bucket: &str,
        key: &str,
        second: u64,
    ) -> Result<Option<Arc<VersionRecord>>> {
        let bucket = bucket.to_owned();
        let key = key.to_owned();
        let (_, object) = self
            .read_store(move |rows| BucketView::open(rows, &bucket, second)?.object(&key))
            .await?;
        Ok(object.map(Arc::new))
    }

    /// Like [`Metadata::list_objects`] in a view, or with `has_records` like [`Metadata::list_objects_with_records`].
    ///
    /// # Errors
    /// [`crate::Error::NoView`]; no leader responds, or the store can't be read.
    pub async fn list_view(
        &self,
        query: ListQuery,
        second: u64,
        has_records: bool,
    ) -> Result<Page<ListedObject, String>> {
        let mut cursor = Cursor::default();
        self.scan_store(move |rows| {
            let view = BucketView::open(rows, &query.bucket, second)?;
            if has_records {
                list::objects_with_records(&view, &query.bucket, query.borrowed(), &mut cursor)
            } else {
                list::objects(&view, &query.bucket, query.borrowed(), &mut cursor)
            }
        })
        .await
    }

    /// Compares the next keys of `rewind` with its view, as this node has applied the log. Also returns the next
    /// [`RewindRecord::after`], unless no key is left.
    ///
    /// # Errors
    /// [`crate::Error::NoView`], or the store can't be read.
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

    /// Compares one key with the view of `rewind`, as this node has applied the log.
    ///
    /// # Errors
    /// [`crate::Error::NoView`], or the store can't be read.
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

    /// Reads the next changes in a bucket's history, by key and then by time, from the row `start` on. Also returns the next
    /// `start`, unless the scan has ended. An empty `start` stands for the beginning.
    ///
    /// # Errors
    /// The bucket's name is invalid, or the store can't be read.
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

    /// Reads the next rows of a bucket's history from `start` on, and returns those whose second is wanted. The second of a
    /// retained blob is that of its version's last undo record.
    ///
    /// # Errors
    /// The store can't be read.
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

    /// Reads the next rows of a key's history from `start` on, and returns those that a purge erases.
    ///
    /// # Errors
    /// The store can't be read.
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

    /// Scans the rows with the first prefix, and then those with the second.
    async fn history_rows(
        &self,
        [undo_records, blobs]: [Vec<u8>; 2],
        start: Option<Vec<u8>>,
        is_wanted: impl Fn(&[u8], &[u8]) -> Result<bool> + Send + 'static,
    ) -> Result<HistoryRows> {
        // A cursor that a caller has sent may be that of another bucket or key.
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
