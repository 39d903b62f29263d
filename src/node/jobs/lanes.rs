//! Runs a job's steps for each drive in a separate task, the drive's *lane*, so that a slow or failing drive does not
//! delay the other drives.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use engine::io::{Event, Instant, now, spawn, timeout};
use engine::placement::DriveId;

use super::JobError;
use crate::limits::{JOB_BACKOFF, JOB_POLL_INTERVAL};
use crate::telemetry::stats::JobProgress;

/// The steps in progress, at most one for each drive. Each yields a `T`.
pub struct Lanes<T> {
    lanes: BTreeMap<DriveId, Lane>,
    ended: Rc<Ended<T>>,
}

#[derive(Default)]
struct Lane {
    is_running: bool,
    failures: u32,
    retry_at: Instant,
}

struct Ended<T> {
    results: RefCell<Vec<StepResult<T>>>,
    event: Event,
}

struct StepResult<T> {
    drive: DriveId,
    output: Option<T>,
    error: Option<JobError>,
}

impl<T: 'static> Lanes<T> {
    /// Creates the lanes, all idle.
    pub fn new() -> Lanes<T> {
        Lanes {
            lanes: BTreeMap::new(),
            ended: Rc::new(Ended {
                results: RefCell::default(),
                event: Event::new(),
            }),
        }
    }

    /// Whether a drive has no step in progress, and is not backing off after an error.
    pub fn is_ready(&self, drive: DriveId) -> bool {
        self.lanes
            .get(&drive)
            .is_none_or(|lane| !lane.is_running && lane.retry_at <= now())
    }

    /// Whether any step is in progress.
    pub fn is_running(&self) -> bool {
        self.lanes.values().any(|lane| lane.is_running)
    }

    /// Starts a step for a drive that is ready.
    pub fn start(
        &mut self,
        drive: DriveId,
        step: impl Future<Output = Result<T, JobError>> + 'static,
    ) {
        self.start_resumable(drive, async move {
            match step.await {
                Ok(output) => (Some(output), None),
                Err(error) => (None, Some(error)),
            }
        });
    }

    /// Starts a step that may yield an output even if it fails, so that its work is not repeated.
    pub fn start_resumable(
        &mut self,
        drive: DriveId,
        step: impl Future<Output = (Option<T>, Option<JobError>)> + 'static,
    ) {
        self.lanes.entry(drive).or_default().is_running = true;

        let ended = self.ended.clone();
        spawn(async move {
            let (output, error) = step.await;
            let result = StepResult {
                drive,
                output,
                error,
            };
            ended.results.borrow_mut().push(result);
            ended.event.notify();
        });
    }

    /// Returns the outputs of the steps that have ended, and reports their errors. If steps are running and none has
    /// ended, waits up to [`JOB_POLL_INTERVAL`] for one to end.
    pub async fn collect(&mut self, progress: &JobProgress) -> Vec<(DriveId, T)> {
        if self.is_running() {
            let waited = timeout(JOB_POLL_INTERVAL, self.ended.event.wait()).await;
            if waited.is_err() {
                return Vec::new();
            }
        }

        let mut outputs = Vec::new();
        for StepResult {
            drive,
            output,
            error,
        } in self.ended.results.take()
        {
            let lane = self.lanes.entry(drive).or_default();
            lane.is_running = false;
            outputs.extend(output.map(|output| (drive, output)));

            match error {
                None => lane.failures = 0,
                Some(error) => {
                    lane.failures += 1;
                    lane.retry_at = now() + JOB_BACKOFF.pause(lane.failures);
                    progress.fail(&format_args!("{drive}: {error}"));
                }
            }
        }
        outputs
    }
}
