//! The scrub: reads every shard on this node's drives, verifies its checksums, and records damage. It needs no keys.
//!
//! A pass takes its shards from the placement index, so it also finds the shards that a drive has lost. It reads them
//! in the order of the disk ([`reader`]). The continuous scrub spreads each drive's bytes evenly over the scrub
//! interval. `hamster scrub` begins a new pass that runs at the scrub rate. The position is saved in the metadata, so a
//! pass continues after a restart.
//!
//! Each drive has its own position, so a slow drive does not delay the others. A shard that cannot be verified now is
//! counted as skipped, and left to [`super::verify`]. A drive that returns a burst of corrupt shards restarts its pass,
//! at the scrub rate.
//!
//! The *progress* of a pass runs from 0 to [`PARTITIONS`]. It has the type [`Partition`], because version 0.3 read
//! partition by partition, but it is only a fraction, and does not identify a partition.

mod cursor;
mod reader;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

pub(crate) use cursor::progress_of;
use engine::drives::{DiskFault, Integrity};
use engine::io::{Instant, now, unix_ms};
use engine::placement::group::BlobCount;
use engine::placement::{DriveId, PARTITIONS, Partition};
use engine::rate::RateLimiter;
use engine::shard::LocalDrive;
use raft::state::command::{CommandKind, SaveScrub};
use raft::state::read;
use raft::state::record::{ScrubFindings, ScrubRecord, SettingsRecord};
use reader::{DriveReader, Plan, Step, add};

use super::lanes::Lanes;
use super::{Context, Job, JobError, Next};
use crate::telemetry::stats::JobProgress;

/// The minimum rate at which the continuous scrub reads the shards that are due, bytes per second.
const SLOWEST_RATE: u64 = 4 << 20;
/// How often the position is saved in a requested pass, whose progress an operator watches.
const REQUESTED_SAVE_INTERVAL: Duration = Duration::from_secs(2);
/// How often the position is saved in a continuous pass.
const CONTINUOUS_SAVE_INTERVAL: Duration = Duration::from_secs(30);

/// A pass that is due to end waits this long for a drive that hangs or fails, before it skips the rest of its shards.
const FAULT_GRACE: Duration = Duration::from_secs(30);

/// The scrub job.
pub struct Scrub {
    context: Context,
    limiter: Arc<RateLimiter>,
    /// `None` until the saved progress was read.
    record: Option<ScrubRecord>,
    /// The progress that was last saved, and when.
    saved: (ScrubRecord, Instant),
    lanes: Lanes<Step>,
    /// The current pass on each drive. Results of steps from an earlier pass are ignored.
    passes: BTreeMap<DriveId, DrivePass>,
    /// The number of passes that have begun on all drives together. Each new pass takes its number from this counter.
    passes_begun: u64,
    /// The drives that restarted their pass because of a burst of corrupt shards.
    urgent_drives: BTreeSet<DriveId>,
    /// When the fault of each faulty drive was first seen.
    faulty_since: BTreeMap<DriveId, Instant>,
}

/// The current pass on one drive.
struct DrivePass {
    number: u64,
    /// The drive's count of corrupt shards when the pass began, from which the end of the pass tells whether the pass
    /// was clean. It is `None` if the pass has found damage, has skipped a shard, or began before a restart.
    corrupt_before: Option<u64>,
    /// The in-memory state of the pass. A running step takes it, and returns it when the step ends.
    plan: Plan,
}

fn cursor_of(record: &ScrubRecord, drive: DriveId) -> &[u8] {
    record
        .drive_cursors
        .get(&drive.number().into())
        .unwrap_or(&record.cursor)
}

fn is_requested(record: &ScrubRecord) -> bool {
    record.finished_request < record.started_request
}

/// Whether a pass or a request has begun or ended since the last save.
fn has_reached_milestone(record: &ScrubRecord, saved: &ScrubRecord) -> bool {
    record.started_request != saved.started_request
        || record.finished_request != saved.finished_request
        || record.last_finished_ms != saved.last_finished_ms
        || (record.started_ms == 0) != (saved.started_ms == 0)
}

fn begin_pass(record: &mut ScrubRecord) {
    record.cursor = Vec::new();
    record.started_ms = unix_ms();
    record.current = ScrubFindings::default();
    record.drive_cursors.clear();
}

/// Starts or cancels a pass as the operator has requested. Returns the progress that is due by now, out of
/// [`PARTITIONS`].
fn schedule(record: &mut ScrubRecord, settings: &SettingsRecord) -> Partition {
    let interval_ms = settings.scrub_interval().as_millis();
    let partitions = u128::from(PARTITIONS);

    if record.started_request < settings.scrub_request {
        begin_pass(record);
        record.started_request = settings.scrub_request;
    }
    if is_requested(record) && settings.is_scrub_cancelled {
        // Backdate the start, so that the pass continues from here at the continuous pace.
        let ahead_ms = interval_ms * u128::from(progress_of(&record.cursor)) / partitions;
        record.started_ms = unix_ms().saturating_sub(ahead_ms as u64);
        record.finished_request = record.started_request;
    }

    // If the clock was ahead when the pass began, move the start back, so that the pass does not wait for that time.
    record.started_ms = if record.started_ms == 0 {
        unix_ms()
    } else {
        record.started_ms.min(unix_ms())
    };

    let due =
        u128::from(unix_ms().saturating_sub(record.started_ms)) * partitions / interval_ms.max(1);
    if is_requested(record) {
        PARTITIONS
    } else {
        due.min(partitions) as Partition
    }
}

impl Scrub {
    /// Creates the job.
    pub fn new(context: Context) -> Scrub {
        Scrub {
            context,
            limiter: Arc::new(RateLimiter::new(SLOWEST_RATE)),
            record: None,
            saved: Default::default(),
            lanes: Lanes::new(),
            passes: BTreeMap::new(),
            passes_begun: 0,
            urgent_drives: BTreeSet::new(),
            faulty_since: BTreeMap::new(),
        }
    }

    /// Sets the rate: the full scrub rate for a requested pass, otherwise twice what the interval requires.
    fn set_rate(&self, record: &ScrubRecord) {
        let Context {
            metadata,
            cluster,
            registry,
            ..
        } = &self.context;

        let settings = metadata.settings();
        let redundancy = registry.redundancy();
        let own_drives = redundancy
            .drives
            .iter()
            .filter(|(drive, _)| drive.node() == cluster.number());
        let stored_bytes: u64 = own_drives
            .map(|(_, count)| count.bytes + count.blobs * engine::io::ALIGNMENT as u64)
            .sum();

        let needed_rate =
            (2 * stored_bytes / settings.scrub_interval().as_secs().max(1)).max(SLOWEST_RATE);

        let has_open_request =
            record.finished_request < settings.scrub_request && !settings.is_scrub_cancelled;
        let rate = if has_open_request || !self.urgent_drives.is_empty() {
            settings.scrub_rate()
        } else {
            needed_rate.min(settings.scrub_rate())
        };
        self.limiter.set_rate(rate);
    }

    /// Moves the position of one drive. The slowest drive sets the position of the whole pass.
    fn set_cursor(&self, record: &mut ScrubRecord, moved: DriveId, cursor: Vec<u8>) {
        let drives = self.context.shards.drives().map(|drive| drive.id());
        let mut cursors: BTreeMap<u32, Vec<u8>> = drives
            .map(|drive| (drive.number().into(), cursor_of(record, drive).to_vec()))
            .collect();
        cursors.insert(moved.number().into(), cursor);

        let slowest = cursors.values().min_by_key(|cursor| progress_of(cursor));
        record.cursor = slowest.cloned().unwrap_or_default();
        cursors.retain(|_, cursor| *cursor != record.cursor);
        record.drive_cursors = cursors;
    }

    /// Whether the pass should wait for a drive, because its fault is recent and may soon end.
    fn should_wait(&mut self, drive: DriveId, fault: Option<DiskFault>) -> bool {
        if matches!(fault, None | Some(DiskFault::Missing)) {
            self.faulty_since.remove(&drive);
            return false;
        }
        let since = self.faulty_since.entry(drive).or_insert_with(now);
        since.elapsed() < FAULT_GRACE
    }

    /// Starts a step on a drive if one is due. Returns whether the drive has shards to read before its progress reaches
    /// `end`.
    fn start_step(
        &mut self,
        record: &mut ScrubRecord,
        drive: LocalDrive,
        mut end: Partition,
    ) -> bool {
        let id = drive.id();
        let fault_counts = drive.disk().fault_counts();
        let fault = drive.shared().fault();
        let is_faulty = fault.is_some();
        let is_opening = drive.shared().is_opening() && !is_faulty;
        let should_wait = is_opening || self.should_wait(id, fault);

        if fault_counts.integrity() != Integrity::Suspect || is_faulty {
            self.urgent_drives.remove(&id);
        } else if !is_requested(record) || progress_of(cursor_of(record, id)) >= PARTITIONS {
            // Restart the pass, because the shards that were read before the burst may have been damaged since.
            if self.urgent_drives.insert(id) {
                self.set_cursor(record, id, Vec::new());
                self.passes.remove(&id);
            }
            end = PARTITIONS;
        }

        let cursor = cursor_of(record, id).to_vec();
        // Skip a faulty drive's shards only once the whole pass is due. Until then, the drive may return in time to
        // catch up.
        let is_postponed = is_faulty && end < PARTITIONS;
        if progress_of(&cursor) >= end || is_postponed {
            return false;
        }

        if self.lanes.is_ready(id) && !should_wait {
            let pass = self.passes.entry(id).or_insert_with(|| {
                self.passes_begun += 1;
                DrivePass {
                    number: self.passes_begun,
                    corrupt_before: cursor.is_empty().then_some(fault_counts.corrupt_shards),
                    plan: Plan::default(),
                }
            });

            let mut step = Step {
                pass: pass.number,
                plan: std::mem::take(&mut pass.plan),
                cursor,
                findings: ScrubFindings::default(),
            };
            let reader = DriveReader {
                context: self.context.clone(),
                limiter: self.limiter.clone(),
                drive,
            };
            if is_faulty {
                self.lanes.start(id, reader.skip_rest(step));
            } else {
                self.lanes.start_resumable(id, async move {
                    let error = reader.advance(&mut step, end).await.err();
                    (Some(step), error)
                });
            }
        }
        true
    }

    /// Records the result of a step.
    fn end_step(&mut self, record: &mut ScrubRecord, id: DriveId, step: Step) {
        let Some(pass) = self.passes.get_mut(&id) else {
            return;
        };
        if pass.number != step.pass {
            return;
        }

        pass.plan = step.plan;
        if step.findings.skipped + step.findings.damaged > 0 {
            pass.corrupt_before = None;
        }

        let is_complete = progress_of(&step.cursor) >= PARTITIONS;
        if is_complete
            && let Some(drive) = self.context.shards.drive(id)
            && drive.shared().is_working()
        {
            drive.disk().update_fault_counts(|fault_counts| {
                fault_counts.end_scrub(pass.corrupt_before == Some(fault_counts.corrupt_shards));
            });
            self.urgent_drives.remove(&id);
        }

        add(&mut record.current, step.findings);
        self.set_cursor(record, id, step.cursor);
    }

    async fn save(&mut self, record: &ScrubRecord) -> Result<(), JobError> {
        let (saved, saved_at) = &self.saved;
        let interval = if is_requested(record) {
            REQUESTED_SAVE_INTERVAL
        } else {
            CONTINUOUS_SAVE_INTERVAL
        };
        let is_due = record.current != saved.current && saved_at.elapsed() >= interval;

        if is_due || has_reached_milestone(record, saved) {
            let save = SaveScrub {
                node: self.context.cluster.number().into(),
                progress: record.clone(),
            };
            self.context
                .metadata
                .commit(CommandKind::SaveScrub(Box::new(save)))
                .await?;
            self.saved = (record.clone(), now());
        }
        Ok(())
    }

    async fn work(
        &mut self,
        record: &mut ScrubRecord,
        progress: &JobProgress,
    ) -> Result<Next, JobError> {
        let request = record.started_request;
        let end = schedule(record, &self.context.metadata.settings());
        if record.started_request != request {
            self.passes.clear();
            self.urgent_drives.clear();
        }

        let mut is_behind = false;
        for drive in self.context.shards.clone().drives() {
            is_behind |= self.start_step(record, drive, end);
        }
        self.set_rate(record);

        let is_running = self.lanes.is_running();
        for (drive, step) in self.lanes.collect(progress).await {
            progress.add(BlobCount {
                blobs: step.findings.shards,
                bytes: step.findings.bytes,
            });
            progress.add_traffic(step.findings.bytes, 0);
            self.end_step(record, drive, step);
        }

        let position = progress_of(&record.cursor);
        progress.set_fraction(Some(f64::from(position) / f64::from(PARTITIONS)));

        let has_no_drive = self.context.shards.drives().next().is_none();
        if end == PARTITIONS && (position >= PARTITIONS || has_no_drive) {
            let ScrubFindings {
                shards,
                bytes,
                damaged,
                skipped,
            } = record.current;
            tracing::info!(shards, bytes, damaged, skipped, "scrub finished");
            engine::reach!("scrub-finished");
            record.last = record.current;
            record.last_finished_ms = unix_ms();
            record.finished_request = record.started_request;
            begin_pass(record);
            self.passes.clear();
        }

        self.save(record).await?;
        let has_more = position < end || !self.urgent_drives.is_empty() || self.lanes.is_running();
        if is_running && has_more {
            Ok(Next::Continue)
        } else if !is_running && is_behind {
            Ok(Next::Wait)
        } else {
            Ok(Next::Idle)
        }
    }
}

impl Job for Scrub {
    const NAME: &'static str = "scrub";

    async fn step(&mut self, progress: &Arc<JobProgress>) -> Result<Next, JobError> {
        let mut record = match self.record.take() {
            Some(record) => record,
            None => {
                let saved = self
                    .context
                    .metadata
                    .read_applied(|rows| read::scrubs(rows))
                    .await?
                    .remove(&self.context.cluster.number());
                let record = saved.unwrap_or_default();
                self.saved = (record.clone(), now());
                record
            }
        };

        let next = self.work(&mut record, progress).await;
        self.record = Some(record);
        next
    }
}

#[cfg(test)]
mod tests {
    use raft::state::key;

    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    /// One partition is due each hour.
    fn hourly() -> SettingsRecord {
        SettingsRecord {
            scrub_interval_ms: u64::from(PARTITIONS) * HOUR_MS,
            ..SettingsRecord::default()
        }
    }

    fn at(partition: Partition, started_ms: u64) -> ScrubRecord {
        let current = ScrubFindings {
            shards: 1,
            ..ScrubFindings::default()
        };
        ScrubRecord {
            cursor: key::index_of_partition(partition),
            started_ms,
            current,
            ..ScrubRecord::default()
        }
    }

    #[test]
    fn the_continuous_pass_is_spread_over_the_interval() {
        for (hours, due) in [
            (0, 0),
            (1, 1),
            (100, 100),
            (4096, PARTITIONS),
            (70_000, PARTITIONS),
        ] {
            let mut record = at(0, unix_ms() - hours * HOUR_MS - HOUR_MS / 2);
            let before = record.clone();
            assert_eq!((schedule(&mut record, &hourly()), record), (due, before));
        }
    }

    #[test]
    fn a_pass_that_has_no_start_or_one_in_the_future_starts_now() {
        for started_ms in [0, unix_ms() + 9000 * HOUR_MS] {
            let mut record = at(0, started_ms);
            let before = unix_ms();
            assert_eq!(schedule(&mut record, &hourly()), 0);
            assert!((before..=unix_ms()).contains(&record.started_ms));
        }
    }

    #[test]
    fn each_request_starts_one_whole_pass_and_a_cancelled_one_goes_on_slowly() {
        let mut record = at(500, unix_ms());
        let mut settings = SettingsRecord {
            scrub_request: 1,
            ..hourly()
        };
        assert_eq!(schedule(&mut record, &settings), PARTITIONS);
        assert!(record.cursor.is_empty() && record.current.shards == 0);
        record.cursor = key::index_of_partition(900);
        assert_eq!(
            (
                schedule(&mut record, &settings),
                progress_of(&record.cursor)
            ),
            (PARTITIONS, 900)
        );
        settings.is_scrub_cancelled = true;
        assert_eq!(
            (schedule(&mut record, &settings), is_requested(&record)),
            (900, false)
        );
        settings.scrub_request = 2;
        settings.is_scrub_cancelled = false;
        assert_eq!(
            (schedule(&mut record, &settings), record.cursor.len()),
            (PARTITIONS, 0)
        );
    }
}
