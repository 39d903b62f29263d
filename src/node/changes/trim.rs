//! Trims the change logs: deletes the events that every consumer has passed, and that no watcher can still request. A
//! *watcher* is a client that follows a bucket's changes, such as `hamster watch`.

use std::sync::Arc;

use engine::io::unix_ms;
use raft::Metadata;
use raft::limits::TRIM_EVENTS;
use raft::metadata::LogState;
use raft::state::changes::read;
use raft::state::command::{CommandKind, TrimLog};

use super::LogReader;
use crate::jobs::{Job, JobError, Next};
use crate::limits::{LISTEN_WINDOW, RESUME_WINDOW};
use crate::telemetry::stats::JobProgress;

/// The maximum number of commands for one log, before the other logs get their turn.
const COMMANDS_PER_TURN: u64 = 16;

/// The job that trims the logs. It runs on core 0, and works only while this node is the leader.
pub struct Trim {
    metadata: Metadata,
    group: raft::Node,
    logs: LogReader,
}

impl Trim {
    /// Creates the job.
    pub fn new(metadata: Metadata, group: raft::Node) -> Trim {
        Trim {
            logs: LogReader::new(metadata.clone()),
            metadata,
            group,
        }
    }

    /// Trims one log with at most [`COMMANDS_PER_TURN`] commands. Returns whether more remains to be trimmed.
    async fn trim(&self, state: &LogState) -> raft::Result<bool> {
        let LogState {
            bucket,
            log,
            consumers,
        } = state;

        // Keep the recent events that a watcher may still request.
        let now_ms = unix_ms();
        let mut through = log.last;
        if let Some(watch) = log.watch {
            let window = if watch.resumable_until_ms > now_ms {
                RESUME_WINDOW
            } else {
                LISTEN_WINDOW
            };
            let oldest_ms = now_ms.saturating_sub(window.as_millis() as u64);
            let name = bucket.to_owned();
            through = self
                .metadata
                .read_in_background(move |rows| read::last_event_before(rows, &name, oldest_ms))
                .await?;
        }

        let epoch = self.metadata.settings().epoch;
        let mut records = consumers.iter().map(|state| &state.record);
        let cursors = records
            .clone()
            .filter(|record| !record.has_ended())
            .map(|record| record.progress.cursor);
        let count = cursors.fold(through, u64::min).saturating_sub(log.trimmed);

        // The command also removes the watchers' expired lease on the log, finished consumers and an unused log, so it
        // may be needed even if there are no events to trim.
        let is_lease_or_log_unused = match log.watch {
            Some(watch) => watch.until_ms <= now_ms,
            None => consumers.is_empty(),
        };
        let needs_tidying =
            is_lease_or_log_unused || records.any(|record| record.is_removable(epoch));
        let commands = count.div_ceil(TRIM_EVENTS).max(needs_tidying.into());

        for _ in 0..commands.min(COMMANDS_PER_TURN) {
            let bucket = bucket.clone();
            self.metadata
                .commit(CommandKind::TrimLog(TrimLog { bucket, through }))
                .await?;
        }
        Ok(commands > COMMANDS_PER_TURN)
    }
}

impl Job for Trim {
    const NAME: &'static str = "trim-change-logs";

    async fn step(&mut self, _: &Arc<JobProgress>) -> Result<Next, JobError> {
        if !self.group.is_leader() || self.metadata.has_failed_check() {
            return Ok(Next::Idle);
        }

        let mut next = Next::Idle;
        for state in self.logs.read().await?.unwrap_or_default() {
            match self.trim(&state).await {
                Ok(true) => next = Next::Continue,
                Ok(false) => {}
                // An election or a lost quorum is not a failure of this job, and the health checks report it.
                Err(
                    error @ (raft::Error::Unavailable(_)
                    | raft::Error::OutcomeUnknown
                    | raft::Error::OutcomeLost),
                ) => {
                    tracing::debug!(%error, "cannot trim the change logs now");
                    return Ok(Next::Idle);
                }
                Err(error) => return Err(error.into()),
            }
        }

        // Replace the reader, so that the next step reads the logs without a pause.
        if next == Next::Continue {
            self.logs = LogReader::new(self.metadata.clone());
        }
        Ok(next)
    }
}
