//! Reads the usage of tenants and folders, and counts the rows that already existed when the tracking of usage began.

use std::ops::ControlFlow;

use super::Metadata;
use crate::Result;
use crate::consensus::reader_pool::View;
use crate::limits::JOB_BATCH;
use crate::state::catalog::usage::prefix;
use crate::state::command::{ChangeUsage, CommandKind, CountPrefix};
use crate::state::generation::QUOTA_GENERATION;
use crate::state::key::{self, Name};
use crate::state::kv::{Reader, ScanBudget};
use crate::state::read;
use crate::state::record::{PrefixRecord, Quota, QuotaPrefix, Record, Usage, UsageRecord};

/// One of the quotas that apply to a key.
#[derive(Clone, Debug)]
pub struct KeyQuota {
    /// The name of the bucket, or the [`QuotaPrefix`] as text.
    pub name: String,
    /// The usage.
    pub usage: Usage,
    /// The limits.
    pub quota: Quota,
}

impl Metadata {
    /// Returns the next page of prefixes, tenants first; empty if none is left. Passes no read barrier.
    pub async fn prefixes(&self, after: Option<&QuotaPrefix>) -> Result<Vec<PrefixRecord>> {
        let start = match after {
            Some(after) => [after.row(), vec![0]].concat(),
            None => key::PREFIXES.to_vec(),
        };

        let read_page = move |view: &View<'_>| {
            let mut page = Vec::new();
            view.scan(&start, &key::prefix_end(key::PREFIXES), &mut |_, value| {
                page.push(PrefixRecord::from_row(value)?);
                if page.len() == JOB_BATCH {
                    return Ok(ControlFlow::Break(()));
                }
                Ok(ControlFlow::Continue(()))
            })?;
            Ok(page)
        };
        let (_, page) = self.read_and_await_cores(read_page).await?;
        Ok(page)
    }

    /// Returns the quotas that limit the bytes of a key. Passes no read barrier.
    ///
    /// # Errors
    /// Fails if the bucket name or the key is invalid, or if the store cannot be read.
    pub async fn byte_quotas(&self, bucket: &str, key: &str) -> Result<Vec<KeyQuota>> {
        let bucket = bucket.to_owned();
        let key = key.to_owned();

        let read_quotas = move |view: &View<'_>| {
            let mut quotas = Vec::new();
            for record in prefix::containing(view, Name::new(&bucket, &key)?)? {
                quotas.push(KeyQuota {
                    name: record.prefix,
                    usage: record.usage,
                    quota: record.quota,
                });
            }

            let own: Option<UsageRecord> = read::record(view, &key::usage(&bucket))?;
            if let Some(record) = own.filter(|record| record.is_counted) {
                quotas.push(KeyQuota {
                    name: bucket,
                    usage: record.usage,
                    quota: record.quota,
                });
            }

            quotas.retain(|it| it.quota.bytes > 0);
            Ok(quotas)
        };
        let (_, quotas) = self.0.readers.read(read_quotas).await?;
        Ok(quotas)
    }

    /// Makes a bucket's usage record complete. Counts the bucket's rows in one snapshot of the store, and commits the
    /// difference between that count and the usage that apply had tracked up to the snapshot.
    pub async fn count_bucket(&self, bucket: &str) -> Result<()> {
        let starts = [key::TAG_VERSION, key::TAG_UPLOAD].map(|tag| key::in_bucket(tag, bucket));
        let row = key::usage(bucket);
        let read_tracked = move |view: &View<'_>| {
            let record: UsageRecord = read::record(view, &row)?.unwrap_or_default();
            Ok((record.usage, read::settings(view)?.generation()))
        };
        let (sum, (tracked, generation)) = self.sum_rows(starts.to_vec(), read_tracked).await?;

        // Before `QUOTA_GENERATION`, apply does not track the size of metadata, so a count of that size would become
        // wrong with the next write.
        let has_metadata = generation >= QUOTA_GENERATION;
        let mut initial = sum - tracked;
        if !has_metadata {
            initial = initial.data_only();
        }

        let count = ChangeUsage {
            bucket: bucket.to_owned(),
            initial: Some(Box::new(initial)),
            has_metadata,
            ..ChangeUsage::default()
        };
        self.commit(CommandKind::ChangeUsage(count)).await?;
        Ok(())
    }

    /// Like [`Metadata::count_bucket`], for a tenant or a folder. Several nodes may count concurrently; apply uses the
    /// first count.
    pub async fn count_prefix(&self, prefix: &QuotaPrefix) -> Result<()> {
        let row = prefix.row();
        let read_tracked = move |view: &View<'_>| read::record::<PrefixRecord>(view, &row);
        let (sum, tracked) = self.sum_rows(prefix.charged_rows(), read_tracked).await?;
        let Some(tracked) = tracked else {
            return Ok(());
        };

        let count = CountPrefix {
            prefix: tracked.prefix,
            id: tracked.id,
            initial: sum - tracked.usage,
        };
        self.commit(CommandKind::CountPrefix(Box::new(count)))
            .await?;
        Ok(())
    }

    /// Sums the usage of all rows that begin with one of `prefixes`, and calls `read_more` with the same snapshot of
    /// the store.
    async fn sum_rows<T: Send + 'static>(
        &self,
        prefixes: Vec<Vec<u8>>,
        read_more: impl Fn(&View<'_>) -> Result<T> + Send + 'static,
    ) -> Result<(Usage, T)> {
        let mut ranges = Vec::new();
        for start in prefixes {
            let end = key::prefix_end(&start);
            ranges.push(start..end);
        }

        let mut sum = Usage::default();
        let chunk = move |view: &View<'_>| {
            let Some(range) = ranges.pop() else {
                return Ok(Some((sum, read_more(view)?)));
            };

            let mut add = |row: &[u8], value: &[u8]| {
                sum = sum + Usage::of_row(row, value)?;
                Ok(ControlFlow::Continue(()))
            };
            let resume = ScanBudget::default().scan(view, &range.start, &range.end, &mut add)?;
            if let Some(start) = resume {
                ranges.push(start..range.end);
            }
            Ok(None)
        };
        self.scan_for_job(chunk).await
    }
}
