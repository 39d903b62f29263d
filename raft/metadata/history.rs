//! Reads the views of a bucket, and scans its history for the jobs. Times are seconds since 1970.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use engine::io::{sleep, unix_ms};

use super::{ListQuery, Metadata};
use crate::Result;
use crate::consensus::reader_pool::View;
use crate::limits::JOB_BATCH;
use crate::state::catalog::history::view::{self, BucketView, Difference};
use crate::state::catalog::list::{self, Cursor, ListedObject, Page};
use crate::state::command::{CommandKind, SealHistory};
use crate::state::key::{self, Name, RowKey};
use crate::state::kv::{Reader, ScanBudget};
use crate::state::read;
use crate::state::record::{HistoryRecord, Record, RetainedBlob, RewindRecord, VersionRecord};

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
}

impl HistoryState {
    /// Returns the window by this node's clock. Rows outlive it until they are expired, but only a rewind may count on them.
    pub fn window(&self) -> Option<Window> {
        if self.window_s == 0 {
            return None;
        }
        let record = self.record?;
        let now_s = unix_ms() / 1000;
        Some(Window {
            from_s: record.oldest_s.max(now_s.saturating_sub(self.window_s)),
            to_s: record.clock_s.max(now_s),
        })
    }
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
                })
            })
            .await?;
        Ok(state)
    }

    /// Returns the buckets with a running rewind, as this node has applied the log.
    ///
    /// # Errors
    /// The store can't be read.
    pub async fn rewinding_buckets(&self) -> Result<Vec<String>> {
        let scan = |rows: &View<'_>| {
            let mut buckets = Vec::new();
            let end = key::prefix_end(key::REWINDS);
            rows.scan(key::REWINDS, &end, &mut |row, value| {
                if RewindRecord::from_row(value)?.is_running() {
                    buckets.push(String::from_utf8_lossy(&row[key::REWINDS.len()..]).into_owned());
                }
                Ok(ControlFlow::Continue(()))
            })?;
            Ok(buckets)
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
    /// [`RewindRecord::after`], unless no key is left. [`Difference::is_recent`] refers to its start.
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
                let view = BucketView::open(rows, &bucket, rewind.to_s)?;
                view.differences(&rewind.prefix, &rewind.after, rewind.started_s)
            })
            .await
    }

    /// Reads the next rows of a bucket's history from `start` on, and returns those before the second `before_s`.
    ///
    /// # Errors
    /// The store can't be read.
    pub async fn expired_history(
        &self,
        bucket: &str,
        start: Option<Vec<u8>>,
        before_s: u64,
    ) -> Result<HistoryRows> {
        let snapshots = key::in_bucket(key::TAG_SNAPSHOT, bucket);
        let blobs = key::in_bucket(key::TAG_RETAINED_BLOB, bucket);
        self.history_rows([snapshots, blobs], start, move |row, value| {
            Ok(match key::decode(row)? {
                RowKey::Snapshot(_, second) => second < before_s,
                _ => RetainedBlob::from_row(value)?.until_s < before_s,
            })
        })
        .await
    }

    /// Reads the next rows of a key's history from `start` on, and returns those that hold a part of an object.
    ///
    /// # Errors
    /// The store can't be read.
    pub async fn history_of_key(
        &self,
        name: Name<'_>,
        start: Option<Vec<u8>>,
    ) -> Result<HistoryRows> {
        let prefixes = [name.snapshots(), name.all_retained_blobs()];
        self.history_rows(prefixes, start, |row, value| {
            let is_snapshot = row[0] == key::TAG_SNAPSHOT;
            Ok(!is_snapshot || !VersionRecord::from_row(value)?.is_delete_marker())
        })
        .await
    }

    /// Scans the rows with the first prefix, and then those with the second.
    async fn history_rows(
        &self,
        [snapshots, blobs]: [Vec<u8>; 2],
        start: Option<Vec<u8>>,
        is_wanted: impl Fn(&[u8], &[u8]) -> Result<bool> + Send + 'static,
    ) -> Result<HistoryRows> {
        let start = start.unwrap_or_else(|| snapshots.clone());
        let (end, next_table) = if start.starts_with(&snapshots) {
            (key::prefix_end(&snapshots), Some(blobs))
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
