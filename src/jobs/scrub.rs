//! The scrub: reads every shard on this node's drives, verifies its checksums, and records damage. It needs no keys.
//!
//! A pass follows the placement index, so it also finds the shards that a drive has lost. The continuous scrub spreads the
//! partitions evenly over the scrub interval. `hamster scrub` begins a new pass that runs at the scrub rate. The position
//! is saved in the metadata, so a pass continues after a restart.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use engine::blob::{RateLimiter, Verdict, verify_shard};
use engine::drives::UnconfirmedShard;
use engine::io::{Instant, now, spawn, timeout, unix_ms};
use engine::placement::group::BlobCount;
use engine::placement::{PARTITIONS, Partition};
use raft::state::command::{CommandKind, SaveScrub};
use raft::state::index::IndexEntry;
use raft::state::key;
use raft::state::record::{ScrubFindings, ScrubRecord, SettingsRecord};

use super::{Context, Job, JobError, Next};
use crate::limits::{JOB_POLL_INTERVAL, SCRUB_CONCURRENCY};
use crate::telemetry::metrics::JobProgress;

/// The continuous scrub reads each partition at no less than this rate, bytes per second.
const SLOWEST_RATE: u64 = 4 << 20;
/// How often the position is saved: in a requested pass, whose progress an operator watches, and in a continuous pass.
const SAVE_INTERVALS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(30)];

/// The scrub job.
pub struct Scrub {
    context: Context,
    limiter: Arc<RateLimiter>,
    /// `None` until the saved progress was read.
    record: Option<ScrubRecord>,
    /// The progress that was last saved, and when.
    saved: (ScrubRecord, Instant),
}

fn is_requested(record: &ScrubRecord) -> bool {
    record.finished_request < record.started_request
}

fn begin_pass(record: &mut ScrubRecord) {
    (record.cursor, record.started_ms, record.current) = (Vec::new(), unix_ms(), ScrubFindings::default());
}

/// Follows the operator's requests. Returns the partition up to which the pass is due (exclusive).
fn schedule(record: &mut ScrubRecord, settings: &SettingsRecord) -> Partition {
    let (interval_ms, partitions) = (settings.scrub_interval().as_millis(), u128::from(PARTITIONS));
    if record.started_request < settings.scrub_request {
        begin_pass(record);
        record.started_request = settings.scrub_request;
    }
    if is_requested(record) && settings.is_scrub_cancelled {
        // The pass goes on from here at the continuous pace.
        let ahead_ms = interval_ms * u128::from(key::partition_in_index(&record.cursor)) / partitions;
        record.started_ms = unix_ms().saturating_sub(ahead_ms as u64);
        record.finished_request = record.started_request;
    }
    // A pass that began by a clock that was ahead must not wait for that time.
    record.started_ms = if record.started_ms == 0 { unix_ms() } else { record.started_ms.min(unix_ms()) };
    let due = u128::from(unix_ms().saturating_sub(record.started_ms)) * partitions / interval_ms.max(1);
    if is_requested(record) { PARTITIONS } else { due.min(partitions) as Partition }
}

impl Scrub {
    /// Creates the job.
    pub fn new(context: Context) -> Scrub {
        Scrub {
            context,
            limiter: Arc::new(RateLimiter::new(SLOWEST_RATE)),
            record: None,
            saved: Default::default(),
        }
    }

    /// Sets the rate: the full scrub rate for a requested pass, otherwise twice what the interval requires.
    fn set_rate(&self, record: &ScrubRecord) {
        let Context { metadata, cluster, registry, .. } = &self.context;
        let (settings, redundancy) = (metadata.settings(), registry.redundancy());
        let own = redundancy.drives.iter().filter(|(drive, _)| drive.node() == cluster.number());
        let stored: u64 =
            own.map(|(_, count)| count.bytes + count.blobs * engine::io::ALIGNMENT as u64).sum();
        let needed = (2 * stored / settings.scrub_interval().as_secs().max(1)).max(SLOWEST_RATE);
        let hurries = record.finished_request < settings.scrub_request && !settings.is_scrub_cancelled;
        self.limiter.set_rate(if hurries {
            settings.scrub_rate()
        } else {
            needed.min(settings.scrub_rate())
        });
    }

    /// Verifies this node's shards of some entries, concurrently.
    async fn verify(&self, entries: &[IndexEntry], record: &ScrubRecord) -> Result<ScrubFindings, JobError> {
        self.set_rate(record);
        let start = |entry: &IndexEntry| {
            spawn(verify_entry(self.context.clone(), self.limiter.clone(), entry.clone()))
        };
        let mut sum = ScrubFindings::default();
        for task in entries.iter().map(start).collect::<Vec<_>>() {
            let mut task = pin!(task);
            let found = loop {
                match timeout(JOB_POLL_INTERVAL, &mut task).await {
                    Ok(found) => break found.ok_or("the node is stopping")??,
                    Err(_) => self.set_rate(record),
                }
            };
            add(&mut sum, found);
        }
        Ok(sum)
    }

    /// Continues the pass for about a second, up to the partition `end`.
    async fn advance(
        &self,
        record: &mut ScrubRecord,
        end: Partition,
        progress: &JobProgress,
    ) -> Result<(), JobError> {
        let (began, start) = (now(), record.cursor.clone().max(key::index_of_partition(0)));
        let (entries, next) =
            self.context.metadata.entries_on(self.context.cluster.number(), start, end).await?;
        for some in entries.chunks(SCRUB_CONCURRENCY) {
            if began.elapsed() > JOB_POLL_INTERVAL {
                return Ok(());
            }
            let found = self.verify(some, record).await?;
            progress.add(BlobCount { blobs: found.shards, bytes: found.bytes });
            progress.add_traffic(found.bytes, 0);
            add(&mut record.current, found);
            let last = &some[some.len() - 1];
            record.cursor = [key::index(&last.group, last.data_id), vec![0]].concat();
        }
        record.cursor = next.unwrap_or(key::index_of_partition(end));
        Ok(())
    }

    async fn save(&mut self, record: &ScrubRecord) -> Result<(), JobError> {
        let (saved, at) = &self.saved;
        let milestones = |it: &ScrubRecord| {
            (it.started_request, it.finished_request, it.last_finished_ms, it.started_ms == 0)
        };
        let is_due = record.current != saved.current
            && at.elapsed() >= SAVE_INTERVALS[usize::from(!is_requested(record))];
        if is_due || milestones(record) != milestones(saved) {
            let save = SaveScrub { node: self.context.cluster.number().into(), progress: record.clone() };
            self.context.metadata.commit(CommandKind::SaveScrub(save)).await?;
            self.saved = (record.clone(), now());
        }
        Ok(())
    }

    async fn work(&mut self, record: &mut ScrubRecord, progress: &JobProgress) -> Result<Next, JobError> {
        let end = schedule(record, &self.context.metadata.settings());
        let position = key::partition_in_index(&record.cursor);
        progress.set_fraction(Some(f64::from(position) / f64::from(PARTITIONS)));
        if position < end {
            self.advance(record, end, progress).await?;
        } else if position >= PARTITIONS {
            let ScrubFindings { shards, bytes, damaged, skipped } = record.current;
            tracing::info!(shards, bytes, damaged, skipped, "scrub finished");
            engine::reach!("scrub-finished");
            (record.last, record.last_finished_ms) = (record.current, unix_ms());
            record.finished_request = record.started_request;
            begin_pass(record);
        }
        self.save(record).await?;
        let is_behind = key::partition_in_index(&record.cursor) < end || end == PARTITIONS;
        Ok(if position < end && is_behind { Next::Continue } else { Next::Idle })
    }
}

fn add(sum: &mut ScrubFindings, more: ScrubFindings) {
    (sum.shards, sum.bytes) = (sum.shards + more.shards, sum.bytes + more.bytes);
    (sum.damaged, sum.skipped) = (sum.damaged + more.damaged, sum.skipped + more.skipped);
}

/// Verifies this node's shards of one blob.
async fn verify_entry(
    context: Context,
    limiter: Arc<RateLimiter>,
    entry: IndexEntry,
) -> Result<ScrubFindings, JobError> {
    let (mut found, blob) = (ScrubFindings::default(), entry.blob());
    for index in
        (0..entry.group.drives.len()).filter(|at| entry.group.drives[*at].node() == context.cluster.number())
    {
        let shard = entry.shard(index);
        let works = || context.bytes.drive(shard.drive).is_some_and(|drive| drive.disk().fault().is_none());
        let holder = context.cluster.holders([shard].into_iter()).remove(0);
        let verdict = match works() {
            true => verify_shard(&context.bytes, &holder, blob, index as u8, Some(&limiter)).await,
            false => Err(engine::Error::Closed),
        };
        if verdict.is_err() && !works() {
            found.skipped += 1;
            continue;
        }
        found.shards += 1;
        match verdict? {
            Verdict::Intact(bytes) if !shard.is_damaged => found.bytes += bytes,
            _ => {
                let suspect =
                    UnconfirmedShard { drive: shard.drive, partition: blob.partition, data_id: blob.data_id };
                found.damaged += u64::from(context.verify(suspect).await?);
            }
        }
    }
    Ok(found)
}

impl Job for Scrub {
    const NAME: &'static str = "scrub";

    async fn step(&mut self, progress: &Arc<JobProgress>) -> Result<Next, JobError> {
        let mut record = match self.record.take() {
            Some(record) => record,
            None => {
                let saved = self.context.metadata.scrubs().await?.remove(&self.context.cluster.number());
                self.saved = (saved.unwrap_or_default(), now());
                self.saved.0.clone()
            }
        };
        let next = self.work(&mut record, progress).await;
        self.record = Some(record);
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    /// One partition is due each hour.
    fn hourly() -> SettingsRecord {
        SettingsRecord { scrub_interval_ms: u64::from(PARTITIONS) * HOUR_MS, ..SettingsRecord::default() }
    }

    fn at(partition: Partition, started_ms: u64) -> ScrubRecord {
        let current = ScrubFindings { shards: 1, ..ScrubFindings::default() };
        ScrubRecord {
            cursor: key::index_of_partition(partition),
            started_ms,
            current,
            ..ScrubRecord::default()
        }
    }

    #[test]
    fn the_continuous_pass_is_spread_over_the_interval() {
        for (hours, due) in [(0, 0), (1, 1), (100, 100), (4096, PARTITIONS), (70_000, PARTITIONS)] {
            let mut record = at(0, unix_ms() - hours * HOUR_MS - HOUR_MS / 2);
            let before = record.clone();
            assert_eq!((schedule(&mut record, &hourly()), record), (due, before));
        }
    }

    #[test]
    fn a_pass_that_has_no_start_or_one_in_the_future_starts_now() {
        for started_ms in [0, unix_ms() + 9000 * HOUR_MS] {
            let (mut record, before) = (at(0, started_ms), unix_ms());
            assert_eq!(schedule(&mut record, &hourly()), 0);
            assert!((before..=unix_ms()).contains(&record.started_ms));
        }
    }

    #[test]
    fn each_request_starts_one_whole_pass_and_a_cancelled_one_goes_on_slowly() {
        let (mut record, mut settings) =
            (at(500, unix_ms()), SettingsRecord { scrub_request: 1, ..hourly() });
        assert_eq!(schedule(&mut record, &settings), PARTITIONS);
        assert!(record.cursor.is_empty() && record.current.shards == 0);
        record.cursor = key::index_of_partition(900);
        assert_eq!(
            (schedule(&mut record, &settings), key::partition_in_index(&record.cursor)),
            (PARTITIONS, 900)
        );
        settings.is_scrub_cancelled = true;
        assert_eq!((schedule(&mut record, &settings), is_requested(&record)), (900, false));
        (settings.scrub_request, settings.is_scrub_cancelled) = (2, false);
        assert_eq!((schedule(&mut record, &settings), record.cursor.len()), (PARTITIONS, 0));
    }
}
