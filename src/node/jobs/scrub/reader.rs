//! One drive's part of a pass: reads its shards in the order of the disk, and keeps the cursor from which to resume.

use std::sync::Arc;

use engine::blob::is_damage;
use engine::drives::UnconfirmedShard;
use engine::io::now;
use engine::limits::SPAN_READ_BYTES;
use engine::placement::{PARTITIONS, Partition};
use engine::rate::RateLimiter;
use engine::shard::{Drive, LocalDrive, Place};
use raft::state::key;
use raft::state::record::ScrubFindings;

use super::cursor::{cursor_at, final_cursor, place_in, progress_of};
use crate::jobs::disk_order::{OrderedShard, ShardWindow, find_places};
use crate::jobs::{Context, JobError};
use crate::limits::{DISK_ORDER_WINDOWS, JOB_POLL_INTERVAL};

/// A continuous pass scans the index again after this much progress, so that it includes the shards that were written
/// in the meantime.
const WINDOW_LIFETIME: Partition = PARTITIONS / DISK_ORDER_WINDOWS as Partition;

/// What a pass on one drive keeps in memory between its steps. All of it can be derived from the cursor again.
#[derive(Default)]
pub(super) struct Plan {
    stretch: Option<Stretch>,
    /// The place of the last shard at the time when the whole pass became due. The pass ends at this place, because it
    /// could otherwise follow new shards indefinitely. Compaction may move a shard beyond this place, but only after
    /// verifying the shard's checksum.
    until: Option<Place>,
}

/// One [`ShardWindow`] of shards, and the progress through it.
struct Stretch {
    window: ShardWindow,
    /// The row at which the scan of the index continues; `None` once the scan has ended.
    next_row: Option<Vec<u8>>,
    /// Whether the whole pass was due when the scan began.
    is_final: bool,
    first_progress: Partition,
    /// The sum of [`OrderedShard::cost`] over the shards that were read.
    cost_done: u64,
    /// The shards that have left the window, and are not verified yet.
    batch: Vec<OrderedShard>,
}

impl Stretch {
    /// Returns the progress of the pass, dividing the remaining progress evenly among the remaining bytes. The result
    /// stays below [`PARTITIONS`], which only the end of the pass reaches.
    fn progress(&self) -> Partition {
        let left = u128::from(PARTITIONS - 1 - self.first_progress);
        let gained = (left * u128::from(self.cost_done)).checked_div(self.window.cost().into());
        let progress = self.first_progress + gained.unwrap_or(left) as Partition;
        progress.min(self.expiry())
    }

    /// The progress at which the window is outdated.
    fn expiry(&self) -> Partition {
        if self.is_final {
            PARTITIONS
        } else {
            self.first_progress + WINDOW_LIFETIME
        }
    }

    /// Fills the batch with the next shards, about enough for one read. Does nothing if the previous batch has not been
    /// verified yet.
    fn fill_batch(&mut self) {
        if !self.batch.is_empty() {
            return;
        }

        let limit = self.cost_done + SPAN_READ_BYTES as u64;
        while self.cost_done < limit
            && let Some(next) = self.window.pop()
        {
            self.cost_done += next.cost();
            self.batch.push(next);
        }
    }
}

/// The state and the findings of one step on one drive.
pub(super) struct Step {
    /// See [`super::DrivePass::number`].
    pub(super) pass: u64,
    pub(super) cursor: Vec<u8>,
    pub(super) plan: Plan,
    pub(super) findings: ScrubFindings,
}

pub(super) fn add(sum: &mut ScrubFindings, more: ScrubFindings) {
    sum.shards += more.shards;
    sum.bytes += more.bytes;
    sum.damaged += more.damaged;
    sum.skipped += more.skipped;
}

/// Reads the shards of one drive.
pub(super) struct DriveReader {
    pub(super) context: Context,
    pub(super) limiter: Arc<RateLimiter>,
    pub(super) drive: LocalDrive,
}

impl DriveReader {
    /// Continues the pass for about a second, or until its progress reaches `end`. After an error, `step` can be
    /// continued without another scan of the index.
    pub(super) async fn advance(self, step: &mut Step, end: Partition) -> Result<(), JobError> {
        let began = now();
        if step.cursor.is_empty() && step.plan.stretch.is_none() {
            self.drive.check_open_files().await?;
        }

        while progress_of(&step.cursor) < end
            && began.elapsed() < JOB_POLL_INTERVAL
            && self.drive.disk().fault().is_none()
        {
            let mut stretch = match step.plan.stretch.take() {
                Some(stretch) => stretch,
                None => self.begin_stretch(step, end).await,
            };
            let is_used_up = if stretch.next_row.is_some() {
                let scanned = self.scan(&mut stretch, &mut step.plan).await;
                scanned.map(|()| false)
            } else {
                self.read(&mut stretch, step).await
            };

            if !matches!(is_used_up, Ok(true)) {
                step.plan.stretch = Some(stretch);
            }
            is_used_up?;
        }
        Ok(())
    }

    async fn count_shards(&self) -> u64 {
        let mut shards = 0;
        let census = self.context.metadata.census();
        census
            .for_each(
                |_| true,
                |group, count| {
                    if group.drives.contains(&self.drive.id()) {
                        shards += count.blobs;
                    }
                },
            )
            .await;
        shards
    }

    /// Ends the pass on a faulty drive. The drive cannot report where its shards lie, so the number of skipped shards
    /// is estimated from the progress.
    pub(super) async fn skip_rest(self, mut step: Step) -> Result<Step, JobError> {
        let progress =
            place_in(&step.cursor, self.drive.id()).map_or(0, |_| progress_of(&step.cursor));
        let left = self.count_shards().await * u64::from(PARTITIONS - progress);
        step.findings.skipped += left.div_ceil(PARTITIONS.into());
        step.cursor = final_cursor();
        step.plan = Plan::default();
        Ok(step)
    }

    async fn begin_stretch(&self, step: &Step, end: Partition) -> Stretch {
        let shards = self.count_shards().await;
        Stretch {
            window: ShardWindow::new(
                place_in(&step.cursor, self.drive.id()),
                step.plan.until,
                shards,
            ),
            next_row: Some(key::index_of_partition(0)),
            is_final: end == PARTITIONS,
            first_progress: progress_of(&step.cursor),
            cost_done: 0,
            batch: Vec::new(),
        }
    }

    /// Offers the next entries of the index to the window.
    async fn scan(&self, stretch: &mut Stretch, plan: &mut Plan) -> Result<(), JobError> {
        let Some(start) = stretch.next_row.clone() else {
            return Ok(());
        };

        let metadata = &self.context.metadata;
        let (entries, next_row) = metadata.entries_on(self.drive.id(), start).await?;
        let on_drive = |entry| OrderedShard::on(self.drive.id(), entry);
        let mut shards: Vec<_> = entries.iter().filter_map(on_drive).collect();
        find_places(&Drive::Local(self.drive.clone()), &mut shards).await?;

        for shard in shards {
            stretch.window.offer(shard);
        }
        stretch.next_row = next_row;
        if stretch.next_row.is_none() && stretch.is_final {
            plan.until = plan.until.or(stretch.window.last());
        }
        Ok(())
    }

    /// Verifies the next shards of the window, and moves the cursor past them. Returns whether the window is exhausted
    /// or outdated.
    async fn read(&self, stretch: &mut Stretch, step: &mut Step) -> Result<bool, JobError> {
        stretch.fill_batch();
        let Some(last) = stretch.batch.last() else {
            if stretch.is_final && !stretch.window.has_overflowed() {
                step.cursor = final_cursor();
            } else if !stretch.window.has_overflowed() {
                let place = place_in(&step.cursor, self.drive.id()).unwrap_or_default();
                step.cursor = cursor_at(stretch.progress(), self.drive.id(), place);
            }
            return Ok(true);
        };

        add(&mut step.findings, self.verify(&stretch.batch).await?);
        step.cursor = cursor_at(stretch.progress(), self.drive.id(), last.place);
        stretch.batch.clear();
        Ok(stretch.progress() == stretch.expiry())
    }

    /// Verifies shards. Any shard whose state differs from its record is read again individually, and the result is
    /// recorded.
    async fn verify(&self, batch: &[OrderedShard]) -> Result<ScrubFindings, JobError> {
        let mut findings = ScrubFindings::default();
        let shards: Vec<_> = batch.iter().map(|ordered| ordered.shard).collect();
        let results = self.drive.verify_all(&shards, &self.limiter).await?;

        let mut suspects = Vec::new();
        let mut sizes = Vec::new();
        for (ordered, result) in batch.iter().zip(results) {
            let suspect = UnconfirmedShard {
                drive: self.drive.id(),
                partition: ordered.shard.blob.partition,
                data_id: ordered.shard.blob.data_id,
            };
            match result {
                Ok(()) if !ordered.is_damaged => {
                    findings.shards += 1;
                    findings.bytes += ordered.shard.bytes();
                }
                Err(error) if !is_damage(&error) => self.skip(suspect, &error, &mut findings),
                _ => {
                    suspects.push(suspect);
                    // A shard that is gone, but turns out not to be damaged, was deleted or moved since the scan.
                    let is_stored = result != Err(engine::Error::NotFound);
                    sizes.push(is_stored.then_some(ordered.shard.bytes()));
                }
            }
        }

        let verdicts = self.context.verify_all(&suspects).await;
        for ((suspect, bytes), is_damaged) in suspects.into_iter().zip(sizes).zip(verdicts) {
            match is_damaged {
                Ok(true) => {
                    findings.shards += 1;
                    findings.damaged += 1;
                }
                Ok(false) => {
                    findings.shards += u64::from(bytes.is_some());
                    findings.bytes += bytes.unwrap_or(0);
                }
                // Without a quorum nothing can be recorded, so the scrub waits.
                Err(error) if error.is::<raft::Error>() => return Err(error),
                Err(error) => self.skip(suspect, &error, &mut findings),
            }
        }
        Ok(findings)
    }

    /// Leaves a shard whose state is unknown to the verify job.
    fn skip(
        &self,
        shard: UnconfirmedShard,
        error: &dyn std::fmt::Display,
        findings: &mut ScrubFindings,
    ) {
        engine::reach!("scrub-skipped-a-shard");
        tracing::warn!(drive = %shard.drive, blob = %shard.data_id, %error, "the scrub cannot verify a shard now");
        // If the queue is full, the next pass verifies the shard.
        self.drive.node_drives().suspects.add(shard);
        findings.skipped += 1;
    }
}
