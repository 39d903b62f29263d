//! Removes the traffic metrics of deleted buckets and revoked access keys.

use std::sync::Arc;
use std::time::Duration;

use engine::io::{Instant, now, yield_if_needed};
use s3::iam::principal::{ANONYMOUS_NAME, ROOT_NAME};
use s3::service::traffic::REPLICATION_NAME;

use super::{Context, Job, JobError, Next};
use crate::telemetry::stats::JobProgress;

/// The time between two passes. A pass looks up at most 1,000 buckets.
const INTERVAL: Duration = Duration::from_secs(10);

/// The job. It runs once per node.
pub struct TrafficSeries {
    context: Context,
    due: Instant,
}

impl TrafficSeries {
    /// Creates the job.
    pub fn new(context: Context) -> TrafficSeries {
        TrafficSeries {
            context,
            due: now() + INTERVAL,
        }
    }
}

impl Job for TrafficSeries {
    const NAME: &'static str = "traffic";

    async fn step(&mut self, _: &Arc<JobProgress>) -> Result<Next, JobError> {
        if now() < self.due {
            return Ok(Next::Idle);
        }
        let metadata = &self.context.metadata;
        let traffic = &self.context.registry.traffic;

        let idle_keys = traffic.keys.lock().idle_series();
        for name in idle_keys {
            let is_built_in = [ROOT_NAME, ANONYMOUS_NAME, REPLICATION_NAME].contains(&&*name);
            if !is_built_in && metadata.keys().named(&name).is_none() {
                traffic.keys.lock().end_series(&name);
            }
        }

        let idle_buckets = traffic.buckets.lock().idle_series();
        for name in idle_buckets {
            if metadata.local_bucket(&name).await?.is_none() {
                traffic.buckets.lock().end_series(&name);
            }
            yield_if_needed().await;
        }

        self.due = now() + INTERVAL;
        Ok(Next::Idle)
    }
}
