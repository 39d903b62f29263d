//! Publishes the usage of the fullest buckets and the state of all histories, and counts the contents of the buckets that version 0.2 has created.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use engine::io::{Instant, now};
use raft::state::command::{ChangeUsage, CommandKind};
use raft::state::record::UsageRecord;

use super::{Context, Job, JobError, Next};
use crate::telemetry::metrics::{HistoryStats, JobProgress};

/// The number of buckets that have metrics.
const SHOWN_BUCKETS: usize = 100;
/// The least time between two scans of the buckets.
const INTERVAL: Duration = Duration::from_secs(5);
/// The pause is at least this multiple of a scan's duration.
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
}

/// Returns a bucket's sort key. Buckets that use at least half of a quota come first, fullest
/// first. The rest follow, largest first.
fn rank(record: &UsageRecord) -> Reverse<(u128, u64)> {
    let by_bytes = percent_if_half_full(record.usage.bytes(), record.quota.bytes);
    let by_objects = percent_if_half_full(record.usage.objects, record.quota.objects);
    let fullest = by_bytes.max(by_objects);
    let history = record.history.unwrap_or_default();
    let fullest = fullest.max(percent_if_half_full(history.bytes, history.limit_bytes));
    Reverse((
        fullest.unwrap_or(0),
        record.usage.bytes().saturating_add(history.bytes),
    ))
}

/// Returns the used percentage of a quota; `None` if it is below 50, or there is no quota.
fn percent_if_half_full(used: u64, limit: u64) -> Option<u128> {
    let percent = (u128::from(used) * 100).checked_div(limit.into())?;
    (percent >= 50).then_some(percent)
}

impl Job for BucketUsage {
    const NAME: &'static str = "usage";

    async fn step(&mut self, progress: &Arc<JobProgress>) -> Result<Next, JobError> {
        let Context {
            metadata, registry, ..
        } = &self.context;
        let began = now();
        if began < self.due {
            return Ok(Next::Idle);
        }
        let mut shown = Vec::new();
        let mut uncounted = Vec::new();
        let mut histories = Vec::new();
        let mut after = String::new();
        loop {
            let page = metadata.bucket_states(&after).await?;
            let Some(last) = page.last() else { break };
            after.clone_from(&last.record.name);
            for bucket in page {
                if let Some(record) = bucket.usage.history {
                    histories.push(HistoryStats {
                        bucket: bucket.record.name.clone(),
                        window_s: bucket.record.history_window_s,
                        record,
                        has_incomplete_rewind: bucket.rewind.is_some_and(|it| it.is_incomplete()),
                    });
                }
                if bucket.usage.is_counted {
                    shown.push((bucket.record.name, bucket.usage))
                } else {
                    uncounted.push(bucket.record.name)
                }
            }
            shown.sort_by_key(|(_, record)| rank(record));
            shown.truncate(SHOWN_BUCKETS);
        }
        registry.publish_buckets(shown);
        registry.publish_histories(histories);
        self.due = now() + INTERVAL.max(began.elapsed() * PAUSE_FACTOR);
        for bucket in uncounted {
            if !self.group.is_leader() {
                continue;
            }
            let _busy = progress.busy();
            let initial = Some(metadata.initial_usage(&bucket).await?);
            metadata
                .commit(CommandKind::ChangeUsage(ChangeUsage {
                    bucket,
                    initial,
                    ..ChangeUsage::default()
                }))
                .await?;
        }
        Ok(Next::Idle)
    }
}
