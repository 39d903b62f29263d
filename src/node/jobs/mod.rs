//! Background jobs that need both metadata and shards, and the runner that they share.
//!
//! `startup/jobs.rs` lists them, with the core on which each runs.
//!
//! A job works in bounded steps. The runner repeats the steps, backs off after errors, and logs and counts each error.
//! To add a job, implement [`Job`] and start it in that list. `usage.rs` is a short example.
//!
//! Terms that many jobs use:
//! - A *placement group* is the set of blobs with the same partition, profile, drives and known damage. The *placement
//!   index* lists the blobs of each group, and the *census* counts them in memory.
//! - *Apply* is the execution of a committed command by the state machine, which may reject the command.
//! - A *read barrier* waits until this node has applied every command that was committed before the barrier began.

pub(crate) mod access_keys;
mod disk_order;
pub(crate) mod drives;
pub(crate) mod history;
pub(crate) mod identity;
pub(crate) mod inventory;
pub(crate) mod key_rotation;
mod lanes;
pub(crate) mod lifecycle;
pub(crate) mod orphan_gc;
pub(crate) mod reclaim;
pub(crate) mod repair;
pub(crate) mod scrub;
pub(crate) mod survey;
pub(crate) mod topology;
pub(crate) mod traffic;
pub(crate) mod usage;
pub(crate) mod verify;

use std::sync::Arc;
use std::time::Duration;

use engine::io::{sleep, spawn, spawn_worker, timeout, yield_if_needed};
use engine::shard::{ClusterView, ShardStore};
use raft::Metadata;
use raft::state::command::{ChangeBlob, CommandKind};
use raft::state::key::object_name;
use raft::state::record::BlobRecord;

use crate::limits::{JOB_BACKOFF, JOB_POLL_INTERVAL};
use crate::telemetry::stats::{JobProgress, StatsRegistry};

/// The parts of a core that its jobs use. Cheap to clone.
#[derive(Clone)]
pub struct Context {
    /// The metadata.
    pub metadata: Metadata,
    /// This node's drives.
    pub shards: ShardStore,
    /// This core's view of the cluster.
    pub cluster: ClusterView,
    /// Where jobs publish their progress.
    pub registry: Arc<StatsRegistry>,
}

/// Why a step of a job failed.
pub type JobError = Box<dyn std::error::Error>;

/// What the runner does after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Take the next step immediately.
    Continue,
    /// Work is left, but must wait for [`JOB_POLL_INTERVAL`].
    Wait,
    /// No work is left. A step that finds no work must be cheap, and should only compare counters that events change.
    Idle,
}

/// A background job.
pub trait Job: 'static {
    /// Its name in `hamster jobs`, in metrics and in the log.
    const NAME: &'static str;

    /// Does a bounded amount of work. After an error, the next step must be able to continue.
    async fn step(&mut self, progress: &Arc<JobProgress>) -> Result<Next, JobError>;
}

/// Runs a job on this core for as long as the core runs.
pub(crate) fn start<J: Job>(registry: &StatsRegistry, mut job: J) {
    let progress = registry.job(J::NAME);
    spawn(async move {
        let mut failures = 0;
        let mut busy = None;
        loop {
            let next = job.step(&progress).await;

            if matches!(next, Ok(Next::Idle)) {
                busy = None;
            } else {
                busy.get_or_insert_with(|| progress.busy());
            }

            failures = if next.is_err() { failures + 1 } else { 0 };
            match next {
                Ok(Next::Continue) => yield_if_needed().await,
                Ok(Next::Wait | Next::Idle) => sleep(JOB_POLL_INTERVAL).await,
                Err(error) => {
                    progress.fail(&error);
                    sleep(JOB_BACKOFF.pause(failures)).await;
                }
            }
        }
    });
}

/// Returns the pause after a scan that took `scan_time`. The pause is `factor` times as long as the scan, and at least
/// `least`. It is capped at a minute, because a scan also seems slow if the process was frozen, and other work waits
/// for the next scan.
fn pause_after_scan(scan_time: Duration, factor: u32, least: Duration) -> Duration {
    const LONGEST: Duration = Duration::from_secs(60);
    scan_time.saturating_mul(factor).min(LONGEST).max(least)
}

/// Runs a blocking call on its own thread. Fails after `limit`, and leaves the thread running.
pub(crate) async fn blocking<T: Send + 'static>(
    limit: Duration,
    call: impl FnOnce() -> crate::error::Result<T> + Send + 'static,
) -> Result<T, JobError> {
    let (sender, result) = flume::bounded(1);
    spawn_worker("job", async move || drop(sender.send(call())))?;
    let Ok(received) = timeout(limit, result.recv_async()).await else {
        return Err(format!("the operation timed out after {} s", limit.as_secs()).into());
    };
    // The channel closes without a result only if the call has panicked.
    let result = received?;
    Ok(result?)
}

/// Builds the command that replaces the record of the blob that `row` references, provided that the record still equals
/// `old`.
fn change_blob(row: &[u8], old: BlobRecord, new: BlobRecord) -> CommandKind {
    // If the row cannot have a blob, the names stay empty, and apply rejects the command.
    let (bucket, key) = object_name(row)
        .map(|name| (name.bucket().to_owned(), name.key().to_owned()))
        .unwrap_or_default();
    CommandKind::ChangeBlob(Box::new(ChangeBlob {
        bucket,
        key,
        row: row.to_vec(),
        old,
        new,
    }))
}

/// Names the object that a row belongs to, for the log.
fn object_of(row: &[u8]) -> String {
    object_name(row)
        .map(|name| format!("{}/{}", name.bucket(), name.key()))
        .unwrap_or_default()
}

#[cfg(test)]
mod tests;
