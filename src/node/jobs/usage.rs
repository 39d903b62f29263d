//! Publishes the usage of the fullest buckets, tenants and folders, and the state of every bucket's history. On the
//! leader, the job also counts the contents of any bucket, tenant or folder that already had objects when its usage
//! record was created.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use engine::io::{Instant, now};
use raft::state::generation::QUOTA_GENERATION;
use raft::state::record::{HistoryRecord, Quota, QuotaPrefix, Usage};

use super::{Context, Job, JobError, Next, pause_after_scan};
use crate::telemetry::stats::{HistoryStats, JobProgress};

/// The number of buckets that have metrics.
const SHOWN_BUCKETS: usize = 100;
/// The number of tenants and folders that have metrics.
const SHOWN_PREFIXES: usize = 1000;
/// The minimum time between two scans of the buckets.
const INTERVAL: Duration = Duration::from_secs(5);
/// The pause between two scans is this multiple of a scan's duration, but at least [`INTERVAL`] and at most a minute.
const PAUSE_FACTOR: u32 = 20;

/// The job. It runs on core 0.
pub struct BucketUsage {
    context: Context,
    group: raft::Node,
    due: Instant,
}

impl BucketUsage {
    /// Creates the job.
    pub fn new(context: Context, group: raft::Node) -> BucketUsage {
        BucketUsage {
            context,
            group,
            due: now(),
        }
    }

    /// Publishes the usage and the histories of the buckets. Returns the buckets whose contents have yet to be counted.
    async fn publish_buckets(&self) -> raft::Result<Vec<String>> {
        let metadata = &self.context.metadata;
        let tracks_metadata = metadata.generation() >= QUOTA_GENERATION;
        let mut shown = Vec::new();
        let mut uncounted = Vec::new();
        let mut histories = Vec::new();

        let mut after = String::new();
        loop {
            let page = metadata.bucket_states(&after).await?;
            let Some(last) = page.last() else { break };
            after.clone_from(&last.record.name);

            for bucket in page {
                let name = bucket.record.name;
                let usage = bucket.usage;
                if let Some(record) = usage.history {
                    histories.push(HistoryStats {
                        bucket: name.clone(),
                        window_s: bucket.record.history_window_s,
                        record,
                        has_incomplete_rewind: bucket.rewind.is_some_and(|it| it.is_incomplete()),
                    });
                }
                if !usage.is_counted || (tracks_metadata && !usage.is_metadata_counted) {
                    uncounted.push(name.clone());
                }
                if usage.is_counted {
                    shown.push((name, usage));
                }
            }
            shown.sort_by_key(|(_, it)| rank(it.usage, it.quota, it.history));
            shown.truncate(SHOWN_BUCKETS);
        }

        self.context.registry.publish_buckets(shown);
        self.context.registry.publish_histories(histories);
        Ok(uncounted)
    }

    /// Publishes the usage of the tenants and folders. Returns those whose contents have yet to be counted.
    async fn publish_prefixes(&self) -> raft::Result<Vec<QuotaPrefix>> {
        let mut shown = Vec::new();
        let mut uncounted = Vec::new();

        let mut after = None;
        loop {
            let page = self.context.metadata.prefixes(after.as_ref()).await?;
            let Some(last) = page.last() else { break };
            after = Some(last.quota_prefix()?);

            for record in page {
                if record.is_counted {
                    shown.push(record);
                } else {
                    uncounted.push(record.quota_prefix()?);
                }
            }
            shown.sort_by_cached_key(|it| rank(it.usage, it.quota, None));
            shown.truncate(SHOWN_PREFIXES);
        }

        self.context.registry.publish_prefixes(shown);
        Ok(uncounted)
    }
}

/// Returns a sort key. The records that use at least half of a limit come first, fullest first. The rest follow,
/// largest first.
fn rank(usage: Usage, quota: Quota, history: Option<HistoryRecord>) -> Reverse<(u64, u64)> {
    let history = history.unwrap_or_default();
    let mut ratio = quota.used_ratio(usage).unwrap_or(0.0);
    if history.limit_bytes > 0 {
        ratio = ratio.max(history.bytes as f64 / history.limit_bytes as f64);
    }

    let percent = if ratio >= 0.5 { ratio * 100.0 } else { 0.0 };
    let bytes = usage.at_least_zero().charged_bytes();
    Reverse((percent as u64, bytes.saturating_add(history.bytes)))
}

impl Job for BucketUsage {
    const NAME: &'static str = "usage";

    async fn step(&mut self, progress: &Arc<JobProgress>) -> Result<Next, JobError> {
        let began = now();
        if began < self.due {
            return Ok(Next::Idle);
        }

        let uncounted_buckets = self.publish_buckets().await?;
        let uncounted_prefixes = self.publish_prefixes().await?;
        self.due = now() + pause_after_scan(began.elapsed(), PAUSE_FACTOR, INTERVAL);

        // Stop between two counts once the metrics are due again. An upgraded cluster may have thousands of buckets to
        // count.
        let metadata = &self.context.metadata;
        let may_count = || self.group.is_leader() && now() < self.due;
        for prefix in uncounted_prefixes.iter().take_while(|_| may_count()) {
            let _busy = progress.busy();
            metadata.count_prefix(prefix).await?;
        }
        for bucket in uncounted_buckets.iter().take_while(|_| may_count()) {
            let _busy = progress.busy();
            metadata.count_bucket(bucket).await?;
        }
        Ok(Next::Idle)
    }
}
