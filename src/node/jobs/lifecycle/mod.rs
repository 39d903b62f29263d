//! The lifecycle job: scans each bucket that has rules once a day, from midnight UTC on, and again when its rules
//! change.
//!
//! The job only proposes *candidates*, the versions and uploads that seem due. Apply decides whether each candidate
//! expires or transitions. The job runs on the leader, and scans one page of each bucket in turn. A *pass* is one
//! complete scan of a bucket. The job saves the position of each pass, so that a new leader can continue from there.

pub mod clock;
mod pass;

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::ids::IdGenerator;
use engine::io::{Instant, now, random_u128, sleep, spawn, unix_ms};
use engine::placement::group::BlobCount;
use pass::{Action, Candidate, Pass};
use raft::Metadata;
use raft::limits::LIFECYCLE_DAY_MS;
use raft::state::command::{CommandKind, Outcome, SaveLifecycle};
use raft::state::read;
use raft::state::record::{ClockRecord, LifecycleProgress};

use super::{Job, JobError, Next};
use crate::limits::JOB_POLL_INTERVAL;
use crate::telemetry::stats::JobProgress;

/// The interval at which the position of a pass is saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// The pause between two scans of the buckets is this multiple of a scan's duration, within limits.
const PAUSE_FACTOR: u32 = 20;

/// The job. It runs on core 0, and works only while this node is the leader.
pub struct Lifecycle {
    metadata: Metadata,
    group: raft::Node,
    ids: IdGenerator,
    /// The unfinished passes, with their buckets and the time of their last save.
    passes: VecDeque<(String, Pass, Instant)>,
    /// The version of the buckets and the day for which `passes` is complete.
    planned: Option<(u64, u64)>,
    plan_after: Instant,
    /// Whether any bucket has rules or a history.
    has_expiry: bool,
    /// The last reading of the clock, and when it was taken.
    last_reading: Option<(u64, Instant)>,
    trusted_ms: Rc<Cell<u64>>,
}

impl Lifecycle {
    /// Creates the job.
    pub fn new(metadata: Metadata, group: raft::Node) -> Lifecycle {
        Lifecycle {
            metadata,
            group,
            ids: IdGenerator::new(),
            passes: VecDeque::new(),
            planned: None,
            plan_after: now(),
            has_expiry: false,
            last_reading: None,
            trusted_ms: Rc::default(),
        }
    }

    /// Returns the cell in which the job keeps the last time at which it trusted the clock, milliseconds since 1970.
    pub fn trusted_ms(&self) -> Rc<Cell<u64>> {
        self.trusted_ms.clone()
    }

    /// Finds the buckets whose pass for this day has not ended.
    async fn plan(&mut self, day: u64) -> raft::Result<()> {
        let mut running: BTreeMap<_, _> = self
            .passes
            .iter()
            .map(|entry @ (bucket, ..)| (bucket.clone(), entry.clone()))
            .collect();
        let mut passes = VecDeque::new();
        let mut after = String::new();
        let mut has_expiry = false;

        loop {
            let page = self.metadata.bucket_states(&after).await?;
            let Some(last) = page.last() else { break };
            after.clone_from(&last.record.name);

            for bucket in page {
                has_expiry |= bucket.record.keeps_history();
                let name = bucket.record.name;
                let saved = bucket.progress;
                let Some(rules) = bucket
                    .record
                    .lifecycle
                    .filter(|rules| rules.enabled().next().is_some())
                else {
                    continue;
                };
                let revision = rules.revision;
                let after_key = Some(String::new());
                has_expiry = true;

                // Keep a running pass unless the rules have changed.
                if let Some(entry) = running
                    .remove(&name)
                    .filter(|(_, pass, _)| pass.progress.revision == revision)
                {
                    passes.push_back(entry);
                    continue;
                }

                // Otherwise resume the saved pass, unless it is for other rules or was completed on an earlier day.
                let saved = saved.filter(|saved| {
                    saved.revision == revision && (saved.day == day || saved.after_key.is_some())
                });
                let progress = saved.unwrap_or(LifecycleProgress {
                    revision,
                    day,
                    after_key,
                });
                if progress.after_key.is_some() {
                    passes.push_back((name.clone(), Pass::new(name, rules, progress), now()));
                }
            }
        }

        self.passes = passes;
        self.has_expiry = has_expiry;
        Ok(())
    }

    async fn save(&self, save: SaveLifecycle) -> raft::Result<()> {
        self.metadata
            .commit(CommandKind::SaveLifecycle(Box::new(save)))
            .await?;
        Ok(())
    }

    /// Checks the clock, and returns its record. Fails while the only voter's clock is not trusted, unless no bucket
    /// has rules or a history.
    async fn check_clock(
        &mut self,
        now_ms: u64,
        read_at: Instant,
    ) -> Result<ClockRecord, JobError> {
        let saved = self
            .metadata
            .read_applied(|rows| read::saved_clock(rows))
            .await?;
        let is_only_voter = self.group.stats().voters.len() == 1;
        let last = if saved.seen_ms == 0 {
            None
        } else {
            self.last_reading
        };
        let clock = if is_only_voter {
            clock::observe(saved, last, now_ms)
        } else {
            ClockRecord::default()
        };

        if clock != saved {
            self.save(SaveLifecycle {
                clock: Some(clock),
                ..SaveLifecycle::default()
            })
            .await?;
        }

        self.last_reading = Some((now_ms, read_at));
        let is_trusted = now_ms >= clock.paused_until_ms;
        if is_trusted {
            self.trusted_ms.set(now_ms);
        }
        if is_trusted || !self.has_expiry {
            return Ok(clock);
        }

        engine::reach!("lifecycle-paused");
        Err(format!(
            "nothing expires until {}, because this node's clock has jumped or the node was off \
             for hours: if the clock is right, run `hamster tune --trust-clock`",
            s3::http::time::iso8601_string(clock.paused_until_ms)
        )
        .into())
    }

    /// Proposes candidates concurrently. Returns false if the clocks of a quorum have not yet reached the time at which
    /// a candidate is due.
    async fn propose(
        &mut self,
        bucket: &str,
        candidates: Vec<Candidate>,
        progress: &JobProgress,
    ) -> raft::Result<bool> {
        let mut tasks = Vec::new();
        for (action, size) in candidates {
            let is_expiry = matches!(action, Action::Expire(_));
            let command = match action {
                Action::Expire(mut expire) => {
                    expire.marker_version_id = self.ids.next(expire.seen_ms, random_u128()).into();
                    CommandKind::Expire(Box::new(expire))
                }
                Action::Transition(transition) => CommandKind::Transition(Box::new(transition)),
            };
            let metadata = self.metadata.clone();
            let task = spawn(async move { metadata.commit(command).await });
            tasks.push((task, is_expiry, BlobCount::one(size)));
        }

        let mut is_complete = true;
        let mut expired = BlobCount::default();
        let mut transitioned = BlobCount::default();
        for (task, is_expiry, count) in tasks {
            match task.await.ok_or(raft::Error::OutcomeUnknown)?? {
                Outcome::Done if is_expiry => expired += count,
                Outcome::Done => transitioned += count,
                Outcome::ExpiryUnconfirmed => is_complete = false,
                _ => {}
            }
        }

        if transitioned.blobs > 0 {
            progress.add(transitioned);
            tracing::info!(
                bucket,
                count = transitioned.blobs,
                bytes = transitioned.bytes,
                "lifecycle rules changed the storage class of versions"
            );
        }
        if expired.blobs > 0 {
            progress.add(expired);
            tracing::info!(
                bucket,
                count = expired.blobs,
                bytes = expired.bytes,
                "lifecycle rules expired versions or uploads"
            );
        }
        Ok(is_complete)
    }
}

impl Job for Lifecycle {
    const NAME: &'static str = "lifecycle";

    async fn step(&mut self, progress: &Arc<JobProgress>) -> Result<Next, JobError> {
        if !self.group.is_leader() || self.metadata.has_failed_check() {
            self.passes = VecDeque::new();
            self.planned = None;
            return Ok(Next::Idle);
        }

        let now_ms = unix_ms();
        let began = now();
        let day = now_ms / LIFECYCLE_DAY_MS;
        let inputs = (self.metadata.buckets_version(), day);
        if self.planned != Some(inputs) && began >= self.plan_after {
            self.plan(day).await?;
            self.planned = Some(inputs);
            self.plan_after =
                now() + super::pause_after_scan(began.elapsed(), PAUSE_FACTOR, JOB_POLL_INTERVAL);
        }

        let clock = self.check_clock(now_ms, began).await?;

        // Move the next pass to the back before running it. After a failure, its page is scanned again when the other
        // buckets have had their turn.
        self.passes.rotate_left(self.passes.len().min(1));
        let Some((bucket, mut pass, mut saved_at)) = self.passes.back().cloned() else {
            return Ok(Next::Idle);
        };

        for candidates in pass.scan(&self.metadata, now_ms, clock).await? {
            if !self.propose(&bucket, candidates, progress).await? {
                return Ok(Next::Wait);
            }
        }

        if pass.progress.after_key.is_none() || saved_at.elapsed() >= SAVE_INTERVAL {
            self.save(SaveLifecycle {
                bucket: bucket.clone(),
                progress: Some(pass.progress.clone()),
                clock: None,
            })
            .await?;
            saved_at = now();
        }

        self.passes.pop_back();
        if pass.progress.after_key.is_some() {
            self.passes.push_back((bucket, pass, saved_at));
        } else if pass.progress.day != day {
            // The pass began on an earlier day, so today's pass has yet to be planned.
            self.planned = None;
        }

        // Pause for as long as the step took, to leave half of the time to clients.
        sleep(began.elapsed().min(JOB_POLL_INTERVAL)).await;
        Ok(Next::Continue)
    }
}
