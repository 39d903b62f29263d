//! Reads buckets and their usage, and provides the scans for jobs that work bucket by bucket. Most of these scans run
//! on the reader threads for background jobs, and none passes the read barrier.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::cache::PendingRead;
use super::{ListQuery, Metadata};
use crate::Result;
use crate::consensus::reader_pool::View;
use crate::limits::JOB_BATCH;
use crate::state::catalog::list::{self, Cursor, UploadsPage, VersionMarker, VersionsPage};
use crate::state::key::{self, RowKey};
use crate::state::kv::ScanBudget;
use crate::state::read;
use crate::state::record::{
    BucketRecord, Bytes16, LifecycleProgress, Quota, Record, RewindRecord, UsageRecord,
};

/// A bucket with the rows that jobs keep for it.
#[derive(Clone, Debug)]
pub struct BucketState {
    /// The bucket.
    pub record: BucketRecord,
    /// The bucket's usage and quota.
    pub usage: UsageRecord,
    /// The lifecycle job's progress in the bucket.
    pub progress: Option<LifecycleProgress>,
    /// The bucket's latest rewind.
    pub rewind: Option<RewindRecord>,
}

impl Metadata {
    /// Returns a bucket, after a read barrier. Each core caches buckets, but does not trust a cached absence and reads
    /// the store again: another core may already have seen the bucket's creation and let a client write to it.
    pub async fn bucket(&self, name: &str) -> Result<Option<Arc<BucketRecord>>> {
        self.read_barrier().await?;
        self.local_bucket(name).await
    }

    /// Like [`Metadata::bucket`], but skips the read barrier on a cache hit, so it may return a bucket that another
    /// node has just deleted. This suits writers, because apply then refuses their command.
    pub async fn known_bucket(&self, name: &str) -> Result<Option<Arc<BucketRecord>>> {
        match self.cached_bucket(name) {
            None => self.bucket(name).await,
            cached_record => Ok(cached_record),
        }
    }

    /// Returns the first bucket name that begins with `prefix` and satisfies `is_wanted`, after a read barrier.
    pub async fn find_bucket(
        &self,
        prefix: &str,
        is_wanted: impl Fn(&str) -> bool + Send + 'static,
    ) -> Result<Option<String>> {
        let mut start = [&[key::TAG_BUCKET], prefix.as_bytes()].concat();
        let end = key::prefix_end(&start);

        let chunk = move |view: &View<'_>| {
            let mut found = None;
            let resume = ScanBudget::default().scan(view, &start, &end, &mut |row, _| {
                if let RowKey::Bucket(name) = key::decode(row)?
                    && is_wanted(name)
                {
                    found = Some(name.to_owned());
                    return Ok(ControlFlow::Break(()));
                }
                Ok(ControlFlow::Continue(()))
            })?;

            match resume {
                Some(resume) if found.is_none() => {
                    start = resume;
                    Ok(None)
                }
                _ => Ok(Some(found)),
            }
        };
        self.scan_latest(chunk).await
    }

    /// Returns a bucket if it is in this core's cache. Never reads the store.
    pub fn cached_bucket(&self, name: &str) -> Option<Arc<BucketRecord>> {
        self.0.buckets.borrow_mut().get(name.as_bytes()).flatten()
    }

    /// Returns a bucket from this node's applied state, without a read barrier.
    pub async fn local_bucket(&self, name: &str) -> Result<Option<Arc<BucketRecord>>> {
        if let Some(cached_record) = self.cached_bucket(name) {
            return Ok(Some(cached_record));
        }
        if crate::state::key::check_bucket(name).is_err() {
            return Ok(None);
        }

        let pending = PendingRead::begin(&self.0.buckets, name.as_bytes());
        let owned_name = name.to_owned();
        let (index, record) = self
            .read_and_await_cores(move |view| read::bucket(view, &owned_name))
            .await?;
        Ok(pending.finish(index, record.map(Arc::new)))
    }

    /// Returns the bucket names that have a quota but no counted usage, such as names without a
    /// bucket. Scans from `after` (exclusive) to `last` (inclusive), and stops at `max` names.
    /// Passes no read barrier.
    pub async fn uncounted_quotas(
        &self,
        after: &str,
        last: Option<&str>,
        max: usize,
    ) -> Result<Vec<(String, UsageRecord)>> {
        let end = last.map_or_else(|| key::prefix_end(key::USAGES), after_usage_row);
        let mut next = Some(after_usage_row(after));

        let mut quotas = Vec::new();
        while let Some(start) = next {
            let end = end.clone();
            let (_, (rows, resume)) = self
                .read_and_await_cores(move |view| scan_uncounted_quotas(view, &start, &end))
                .await?;
            quotas.extend(rows);
            next = if quotas.len() < max { resume } else { None };
        }

        quotas.truncate(max);
        Ok(quotas)
    }

    /// A number that increases whenever a bucket is created, changed or deleted.
    pub fn buckets_version(&self) -> u64 {
        self.0.buckets_version.get()
    }

    /// Runs a scan for a background job in chunks. Calls `chunk` repeatedly, always with the same snapshot of the
    /// store, until it returns a value.
    pub(super) async fn scan_for_job<T: Send + 'static>(
        &self,
        mut chunk: impl FnMut(&View<'_>) -> Result<Option<T>> + Send + 'static,
    ) -> Result<T> {
        let mut held_snapshot = None;
        loop {
            // The closure moves to the reader thread, and is handed back with its result.
            let run_chunk = move |view: &View<'_>| Ok((chunk(view)?, chunk));
            let (snapshot, (output, next_chunk)) = self
                .0
                .readers
                .background_in(held_snapshot, run_chunk)
                .await?;

            match output {
                Some(output) => return Ok(output),
                None => {
                    chunk = next_chunk;
                    held_snapshot = Some(snapshot);
                }
            }
        }
    }

    /// Returns the next page of buckets after the name `after`; empty if no buckets are left.
    pub async fn bucket_states(&self, after: &str) -> Result<Vec<BucketState>> {
        let mut position = (after.to_owned(), Cursor::default());

        // Jobs poll this function, so it runs on the threads for point reads, where it does not wait behind other jobs'
        // scans. A chunk costs as much as a chunk of ListBuckets.
        loop {
            let chunk = move |view: &View<'_>| {
                let (marker, cursor) = &mut position;
                let page = list::buckets(view, "", marker, JOB_BATCH, cursor, decode_bucket)?;
                let Some((buckets, _)) = page else {
                    return Ok((None, position));
                };
                let states: Result<Vec<BucketState>> = buckets
                    .into_iter()
                    .map(|record| bucket_state(view, record))
                    .collect();
                Ok((Some(states?), position))
            };

            let (_, output) = self.read_and_await_cores(chunk).await?;
            match output {
                (Some(page), _) => return Ok(page),
                (None, next_position) => position = next_position,
            }
        }
    }

    /// Like [`Metadata::list_versions`], for a job.
    pub async fn scan_versions(
        &self,
        query: ListQuery,
        after: Option<VersionMarker>,
    ) -> Result<VersionsPage> {
        let mut cursor = Cursor::default();
        self.scan_for_job(move |view| {
            list::versions(view, &query.bucket, query.borrowed(), after, &mut cursor)
        })
        .await
    }

    /// Like [`Metadata::list_uploads`], for a job.
    pub async fn scan_uploads(
        &self,
        query: ListQuery,
        after: Option<Bytes16>,
    ) -> Result<UploadsPage> {
        let mut cursor = Cursor::default();
        self.scan_for_job(move |view| {
            list::uploads(view, &query.bucket, query.borrowed(), after, &mut cursor)
        })
        .await
    }
}

/// Bucket names with their usage records, and the row at which the scan continues.
type QuotaChunk = (Vec<(String, UsageRecord)>, Option<Vec<u8>>);

fn scan_uncounted_quotas(view: &View<'_>, start: &[u8], end: &[u8]) -> Result<QuotaChunk> {
    let mut quotas = Vec::new();
    let resume = ScanBudget::default().scan(view, start, end, &mut |row, value| {
        let record = UsageRecord::from_row(value)?;
        if !record.is_counted && record.quota != Quota::default() {
            quotas.push((
                String::from_utf8_lossy(&row[key::USAGES.len()..]).into_owned(),
                record,
            ));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((quotas, resume))
}

/// Returns the first row key after a bucket's usage row.
fn after_usage_row(bucket: &str) -> Vec<u8> {
    [key::usage(bucket), vec![0]].concat()
}

/// Returns the record in a `b/` row, and its size in memory, in bytes.
fn decode_bucket(value: &[u8]) -> Result<(BucketRecord, usize)> {
    let record = BucketRecord::from_row(value)?;
    let bytes = record.memory_bytes();
    Ok((record, bytes))
}

/// Reads the rows that jobs keep for a bucket.
fn bucket_state(view: &View<'_>, record: BucketRecord) -> Result<BucketState> {
    let usage = read::record(view, &key::usage(&record.name))?.unwrap_or_default();
    let progress = read::record(view, &key::lifecycle(&record.name))?;
    let rewind = if record.keeps_history() {
        read::record(view, &key::rewind(&record.name))?
    } else {
        None
    };
    Ok(BucketState {
        record,
        usage,
        progress,
        rewind,
    })
}
