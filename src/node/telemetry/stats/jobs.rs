//! The progress and the errors of this node's background jobs.

use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use engine::io::{Instant, now, unix_ms};
use engine::placement::group::BlobCount;
use parking_lot::Mutex;

/// A job's rate covers about this much time.
const RATE_WINDOW: Duration = Duration::from_secs(10);

/// The statistics of one job on this node. Counters start at zero with the process.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct JobStats {
    /// The job's name.
    pub name: &'static str,
    /// Whether the job has work on any core.
    pub is_busy: bool,
    /// The blobs that the job has completed, and their size as clients sent them. The scrub counts shards and their
    /// size instead.
    pub done: BlobCount,
    /// The recent growth of `done.bytes` per second.
    pub bytes_per_second: f64,
    /// Bytes of shards that the job has read.
    pub read_bytes: u64,
    /// Bytes of shards that the job has written.
    pub written_bytes: u64,
    /// The completed part of the current pass, from 0 to 1, for a job that works in passes.
    pub fraction: Option<f64>,
    /// The number of errors.
    pub errors: u64,
    /// The last error, and its time in milliseconds since 1970.
    pub last_error: Option<(String, u64)>,
}

#[derive(Default)]
struct Tally {
    stats: JobStats,
    /// The number of [`Busy`] guards that exist.
    busy: usize,
    /// The value of `done.bytes` about once a second, oldest first.
    samples: VecDeque<(Instant, u64)>,
}

/// Receives the progress of a job. The job's instances on all cores share it.
pub struct JobProgress {
    tally: Mutex<Tally>,
}

/// Shows a job as busy until it is dropped.
pub struct Busy {
    progress: Arc<JobProgress>,
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.progress.tally.lock().busy -= 1;
    }
}

impl JobProgress {
    pub(super) fn new(name: &'static str) -> JobProgress {
        JobProgress {
            tally: Mutex::new(Tally {
                stats: JobStats {
                    name,
                    ..JobStats::default()
                },
                ..Tally::default()
            }),
        }
    }

    /// Shows the job as busy until the returned guard is dropped.
    pub fn busy(self: &Arc<Self>) -> Busy {
        self.tally.lock().busy += 1;
        Busy {
            progress: self.clone(),
        }
    }

    /// Counts completed work.
    pub fn add(&self, done: BlobCount) {
        let state = &mut *self.tally.lock();
        let now = now();

        // Take at most one sample per second, from which `stats` computes the rate.
        if state
            .samples
            .back()
            .is_none_or(|(sampled_at, _)| now - *sampled_at >= Duration::from_secs(1))
        {
            state
                .samples
                .retain(|(sampled_at, _)| now - *sampled_at <= RATE_WINDOW);
            state.samples.push_back((now, state.stats.done.bytes));
        }

        state.stats.done += done;
    }

    /// Counts bytes of shards that were read and written.
    pub fn add_traffic(&self, read_bytes: u64, written_bytes: u64) {
        let stats = &mut self.tally.lock().stats;
        stats.read_bytes += read_bytes;
        stats.written_bytes += written_bytes;
    }

    /// Sets the completed part of the current pass.
    pub fn set_fraction(&self, fraction: Option<f64>) {
        self.tally.lock().stats.fraction = fraction;
    }

    /// Logs and counts an error.
    pub fn fail(&self, error: &dyn Display) {
        let mut state = self.tally.lock();
        state.stats.errors += 1;
        state.stats.last_error = Some((error.to_string(), unix_ms()));
        let job = state.stats.name;
        drop(state);
        tracing::warn!(job, %error, "a background job failed and will be retried");
    }

    /// Returns the job's current statistics.
    pub fn stats(&self) -> JobStats {
        let state = self.tally.lock();
        let now = now();

        let oldest = state
            .samples
            .iter()
            .find(|(sampled_at, _)| now - *sampled_at <= RATE_WINDOW);
        let bytes_per_second = match oldest {
            Some((sampled_at, bytes)) => {
                (state.stats.done.bytes - bytes) as f64 / (now - *sampled_at).as_secs_f64().max(1.0)
            }
            None => 0.0,
        };

        JobStats {
            is_busy: state.busy > 0,
            bytes_per_second,
            ..state.stats.clone()
        }
    }
}
