//! Deletes the rows of a bucket's history that have left its window.
//!
//! A pass reads all rows of a bucket's history, which avoids writing a queue row for every overwrite. The passes are
//! spaced so that each row is read about [`PASSES_PER_WINDOW`] times.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::io::{Instant, now, sleep};
use raft::state::command::{CommandKind, ExpireHistory};

use crate::jobs::{Context, Job, JobError, Next};
use crate::limits::JOB_POLL_INTERVAL;
use crate::telemetry::stats::JobProgress;

/// The number of passes per window. A row therefore outlives its window by up to one sixteenth of the window.
const PASSES_PER_WINDOW: u32 = 16;

/// An unfinished pass over one bucket.
#[derive(Clone)]
struct Pass {
    bucket: String,
    /// The first second of the window; `None` until the pass has advanced the window.
    oldest_s: Option<u64>,
    /// The row at which the scan continues; `None` at the start of the scan.
    next_row: Option<Vec<u8>>,
}

/// The job. It runs on core 0, and works only while this node is the leader.
pub struct HistoryExpiry {
    context: Context,
    group: raft::Node,
    /// The last time that the lifecycle job has found plausible, milliseconds since 1970.
    trusted_ms: Rc<Cell<u64>>,
    passes: VecDeque<Pass>,
    /// When the last pass of each bucket began.
    began_at: BTreeMap<String, Instant>,
}

impl HistoryExpiry {
    /// Creates the job.
    pub fn new(context: Context, group: raft::Node, trusted_ms: Rc<Cell<u64>>) -> HistoryExpiry {
        HistoryExpiry {
            context,
            group,
            trusted_ms,
            passes: VecDeque::new(),
            began_at: BTreeMap::new(),
        }
    }

    /// Begins a pass for each bucket whose history has rows, unless its last pass began too recently or is still
    /// running.
    fn plan(&mut self) {
        let mut began_at = BTreeMap::new();
        for history in self.context.registry.histories().iter() {
            let bucket = &history.bucket;
            let interval = Duration::from_secs(history.window_s) / PASSES_PER_WINDOW;
            let mut last = self.began_at.get(bucket).copied();
            let is_due = last.is_none_or(|last| last.elapsed() >= interval.max(JOB_POLL_INTERVAL));

            if is_due
                && history.record.rows > 0
                && self.passes.iter().all(|pass| pass.bucket != *bucket)
            {
                self.passes.push_back(Pass {
                    bucket: bucket.clone(),
                    oldest_s: None,
                    next_row: None,
                });
                last = Some(now());
            }

            began_at.extend(last.map(|last| (bucket.clone(), last)));
        }
        self.began_at = began_at;
    }

    async fn expire(&self, bucket: &str, rows: Vec<Vec<u8>>) -> raft::Result<()> {
        let expire = ExpireHistory {
            bucket: bucket.to_owned(),
            seen_ms: self.trusted_ms.get(),
            rows,
        };

        // If apply rejects the command, the history no longer exists.
        let metadata = &self.context.metadata;
        metadata.commit(CommandKind::ExpireHistory(expire)).await?;
        Ok(())
    }

    /// Takes the next step of a pass. Returns the pass unless it has ended.
    async fn advance(&self, mut pass: Pass) -> raft::Result<Option<Pass>> {
        let metadata = &self.context.metadata;

        // The first step only advances the window. The later steps delete the rows that precede it.
        let Some(oldest_s) = pass.oldest_s else {
            self.expire(&pass.bucket, Vec::new()).await?;
            let state = metadata.local_history(&pass.bucket).await?;
            pass.oldest_s = state.record.map(|record| record.oldest_s);
            return Ok(pass.oldest_s.is_some().then_some(pass));
        };

        let (rows, next_row) = metadata
            .history_of_seconds(&pass.bucket, pass.next_row, move |second| second < oldest_s)
            .await?;
        if !rows.is_empty() {
            self.expire(&pass.bucket, rows).await?;
        }

        pass.next_row = next_row;
        Ok(pass.next_row.is_some().then_some(pass))
    }
}

impl Job for HistoryExpiry {
    const NAME: &'static str = "history";

    async fn step(&mut self, _: &Arc<JobProgress>) -> Result<Next, JobError> {
        if !self.group.is_leader() || self.context.metadata.has_failed_check() {
            self.passes.clear();
            return Ok(Next::Idle);
        }

        let began = now();
        self.plan();

        // Move the next pass to the back before running it, so that a pass that fails is retried after the others.
        self.passes.rotate_left(self.passes.len().min(1));
        let Some(pass) = self.passes.back().cloned() else {
            return Ok(Next::Idle);
        };

        let unfinished = self.advance(pass).await?;
        self.passes.pop_back();
        self.passes.extend(unfinished);

        // Pause for as long as the step took, to leave half of the time to clients.
        sleep(began.elapsed().min(JOB_POLL_INTERVAL)).await;
        Ok(Next::Continue)
    }
}
