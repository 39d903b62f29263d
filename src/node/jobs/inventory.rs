//! Compares the contents of this node's drives with the placement index, by mark and sweep.
//!
//! A drive needs an inventory whenever it is opened or loses a file, and after a failed write or delete. A pass scans
//! the index, and marks each listed shard in the drive's own index, which is in memory. It then records the listed
//! shards that the drive does not have as damaged, and *sweeps* (deletes) the unmarked shards that are orphans. Marking
//! reads no shard data.
//!
//! An unmarked shard is *undecided* while its write may still be in flight. If a peer writes it, the job queries that
//! peer until the write has ended, and then makes another pass. This node's own writes clean up after themselves.
//!
//! A *stray* is a listed shard that lies in a different store (`core-NN` directory) from the one that its partition
//! selects. It counts as missing, because reads do not find it. Deletes do not find it either, so a later inventory
//! sweeps it.
//!
//! An *orphan event* is a drive's report that it may hold an orphan, as after a failed write or delete. A drive
//! *withholds* space if it does not reuse that space yet, because damage there may hide a shard that is still needed.
//!
//! # Invariants
//!
//! 1. A drive counts as verified only after a pass has scanned the whole index, and has recorded the drive's missing
//!    shards as damaged.
//! 2. A pass that is incomplete on a drive sweeps nothing from it, because the shards that the pass did not reach are
//!    unmarked too. A drive stays due until a pass has succeeded on it.
//! 3. Only orphans are swept, under the rule of [`super::orphan_gc`]. The pass learns that a write has ended before it
//!    scans the index. An undecided shard is never swept, and neither is a stray that the index still lists.
//! 4. Nothing is swept while the metadata may be wrong, or if its rows failed a check during the pass. In particular,
//!    orphans are kept after a recovery until the operator confirms it, because a better copy of the metadata may refer
//!    to them.
//! 5. Nothing is swept from a drive whose findings look like a mistake ([`engine::drives::SweepHold`]). The inventory
//!    is repeated when repair has changed the findings enough, or when an operator releases the hold.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use engine::drives::{Mismatch, UnconfirmedShard};
use engine::erasure::StripeLayout;
use engine::ids::{DataId, Origin};
use engine::io::{Instant, now};
use engine::placement::group::{BlobCount, Group};
use engine::placement::{DriveId, PARTITIONS, Partition};
use engine::shard::{LocalDrive, Withheld};
use raft::metadata::IndexCursor;
use raft::state::cluster::index::IndexEntry;

use super::{Context, Job, JobError, Next};
use crate::limits::{HIDDEN_RETRY_DELAY, INVENTORY_INTERVAL, JOB_BACKOFF, ORPHAN_GC_INTERVAL};
use crate::telemetry::stats::JobProgress;

/// The inventory job.
pub struct Inventory {
    context: Context,
    drives: Vec<DriveInventory>,
    /// When the writers of undecided shards were last queried.
    writers_asked_at: Instant,
    /// When the progress of repair was last looked up.
    repair_checked_at: Instant,
}

struct DriveInventory {
    drive: LocalDrive,
    /// When the drive's last successful inventory began, and the drive's count of orphan events at that time; `None`
    /// before the first inventory.
    last: Option<(Instant, u64)>,
    withholds_space: bool,
    /// The numbers of missing shards and of strays that the last inventory found.
    missing: u64,
    strays: u64,
    /// Whether strays that the index no longer lists may still be marked. The next pass must then remove all marks
    /// first, or it would never sweep these strays.
    has_stale_marks: bool,
    /// Whether another inventory is due, because the last one failed, or because repair has progressed so far that an
    /// inventory would free space.
    is_outdated: bool,
    /// The shards that no record referred to, but whose writes may still have been in flight.
    undecided: BTreeSet<DataId>,
    /// Whether the last inventory kept the orphans, because the sweep was held.
    is_held: bool,
    /// The orphans that a held sweep has kept, and whose writers are still running and have reported that the writes
    /// have ended. The writers are not queried about these shards again.
    abandoned: BTreeSet<DataId>,
    /// Whether the last inventory kept the orphans, because the metadata might have been wrong, as after an unconfirmed
    /// recovery.
    keeps_orphans: bool,
    /// The number of consecutive failed inventories, and when to try again. The failures of one drive do not delay the
    /// other drives.
    failures: u32,
    retry_at: Instant,
}

impl DriveInventory {
    fn is_working(&self) -> bool {
        self.drive.shared().is_working()
    }

    /// Whether the drive keeps space that it can free once its missing shards are rebuilt or deleted.
    fn waits_for_repair(&self) -> bool {
        self.withholds_space || self.strays > 0 || self.is_held
    }

    /// Makes another inventory due if repair has progressed enough to free space. `damaged` is the number of the
    /// drive's shards that the records now mark as damaged, which includes all shards that are still missing.
    fn note_repair_progress(&mut self, damaged: u64) {
        let is_repaired = self.missing > 0 && damaged == 0;
        let would_end_hold = self.drive.shared().sweep_hold.cause().is_some_and(|cause| {
            let missing = cause.missing.min(damaged);
            !Mismatch { missing, ..cause }.looks_like_mistake()
        });
        self.is_outdated |= self.waits_for_repair() && (is_repaired || would_end_hold);
    }

    /// Begins a pass. Returns whether it has removed the marks.
    async fn begin(&mut self) -> Result<bool, JobError> {
        // A pass that fails must be repeated, whatever made it due.
        self.is_outdated = true;

        // Opening a drive leaves all its shards unmarked. A new shard is marked when it is written. If its write is
        // then abandoned, the mark would protect the orphan, so all marks are removed after an orphan event.
        //
        // A pass that only decides about earlier undecided shards keeps the marks. Removing them would make the writes
        // in flight undecided, so that under load each pass would cause another.
        let has_events =
            self.drive.disk().orphan_events() != self.last.map_or(0, |(_, events)| events);
        if !has_events && !self.has_stale_marks {
            return Ok(false);
        }

        self.drive.unmark().await?;
        self.has_stale_marks = false;
        Ok(true)
    }

    /// Completes the marking after a pass has seen the whole index, and decides whether the sweep is held.
    async fn conclude(&mut self, findings: &Findings) -> Result<(), JobError> {
        debug_assert!(
            findings.error.is_none(),
            "only a complete pass verifies a drive"
        );
        debug_assert!(
            findings.newly_missing <= findings.missing,
            "the missing shards include those that the pass has discovered"
        );

        let strays = findings.strays + self.drive.mark_duplicates().await?;
        if strays > self.strays {
            let drive = self.drive.id();
            tracing::error!(%drive, shards = strays, "shards lie in the wrong core-NN directory of \
                 a drive; they are kept");
        }

        self.has_stale_marks |= !findings.has_unmarked && strays < self.strays;
        self.strays = strays;
        self.missing = findings.missing;

        // Counting the unmarked shards scans the drive's index. Skip it if no shards are missing, because the sweep of
        // such a drive is never held.
        let unnamed = match self.missing {
            0 => BlobCount::default(),
            _ => self.drive.count_unmarked().await?,
        };
        self.drive.shared().sweep_hold.judge(Mismatch {
            missing: self.missing,
            unnamed,
        });
        Ok(())
    }

    /// Ends a pass: deletes the orphans, and releases the space that was withheld.
    async fn sweep(
        &mut self,
        findings: Findings,
        is_orphan: impl Fn(&(Partition, DataId)) -> bool,
        progress: &JobProgress,
    ) -> Result<(), JobError> {
        debug_assert!(
            self.is_outdated,
            "a drive stays due until its pass has succeeded"
        );

        // Never sweep after an incomplete pass, because the shards that it did not reach are unmarked too.
        if let Some(error) = findings.error {
            return Err(error);
        }

        let drive = self.drive.id();
        let hold = self.drive.shared().sweep_hold.cause();
        if let Some(Mismatch { missing, unnamed }) = hold
            && !self.is_held
        {
            let unnamed = unnamed.blobs;
            tracing::error!(%drive, missing, unnamed, "the orphan sweep is held; see `hamster status`");
        }
        self.is_held = hold.is_some();

        let unmarked = if self.keeps_orphans {
            Vec::new()
        } else {
            self.drive.unmarked().await?
        };
        let (orphans, undecided): (Vec<_>, Vec<_>) = unmarked
            .into_iter()
            .partition(|shard| is_orphan(shard) || self.abandoned.contains(&shard.1));

        if self.is_held {
            let ids = orphans.into_iter().map(|(_, id)| id);
            self.abandoned
                .extend(ids.filter(|id| self.undecided.contains(id)));
        } else if !self.keeps_orphans {
            self.delete_orphans(orphans, undecided.len() as u64, progress)
                .await?;
        }

        let kept = Withheld {
            // A shard that was deleted during the pass also looks missing, but is not counted in `missing`.
            extents: findings.is_large_shard_missing && findings.missing > 0,
            logs: findings.missing > 0 || self.keeps_orphans,
        };
        self.withholds_space = self.drive.end_withholding(kept).await?;
        self.undecided = undecided.into_iter().map(|(_, id)| id).collect();
        debug_assert!(
            self.undecided.is_disjoint(&self.abandoned),
            "a shard whose write has ended is not undecided"
        );

        if findings.newly_missing > 0 {
            let shards = findings.newly_missing;
            tracing::error!(%drive, shards, "shards are missing from a drive; repair rebuilds them where it can");
        }
        if self.withholds_space {
            engine::reach!("space-withheld-for-a-hidden-blob");
            tracing::warn!(%drive, "a damaged segment may hide a shard; space near it is not reused yet");
        }
        Ok(())
    }

    /// Deletes orphans. `undecided` is the number of unreferenced shards that are kept for now.
    async fn delete_orphans(
        &mut self,
        orphans: Vec<(Partition, DataId)>,
        undecided: u64,
        progress: &JobProgress,
    ) -> Result<(), JobError> {
        debug_assert!(!self.is_held, "a held sweep deletes nothing");
        debug_assert!(
            !self.keeps_orphans,
            "orphans are kept while the metadata may be wrong"
        );

        let blobs = orphans.len() as u64;
        self.drive.delete_orphans(orphans).await?;
        progress.add(BlobCount { blobs, bytes: 0 });
        if blobs > 0 {
            tracing::info!(drive = %self.drive.id(), blobs, "orphan collection finished");
        }

        self.abandoned.clear();
        self.drive.shared().sweep_hold.note_swept(Mismatch {
            missing: self.missing,
            unnamed: BlobCount {
                blobs: undecided,
                bytes: 0,
            },
        });
        Ok(())
    }

    /// The time until the drive's next inventory; `None` if the drive needs no inventory.
    fn due_in(&self) -> Option<Duration> {
        let Some((started_at, events)) = self.last else {
            return Some(Duration::ZERO);
        };

        let has_events = events != self.drive.disk().orphan_events();
        let delay =
            if self.drive.shared().needs_inventory() || self.is_outdated || self.has_stale_marks {
                Duration::ZERO
            } else if has_events {
                INVENTORY_INTERVAL
            } else if self.waits_for_repair() {
                HIDDEN_RETRY_DELAY
            } else {
                return None;
            };
        Some(delay.saturating_sub(started_at.elapsed()))
    }

    /// Whether the drive needs an inventory now. `ended` holds the writes that have ended.
    fn is_due(&self, must_keep_orphans: bool, ended: &BTreeSet<DataId>) -> bool {
        if self.retry_at > now() {
            return false;
        }

        let may_delete_kept_orphans = self.keeps_orphans && !must_keep_orphans;
        let is_released = self.is_held && self.drive.shared().sweep_hold.cause().is_none();
        self.due_in() == Some(Duration::ZERO)
            || is_released
            || may_delete_kept_orphans
            || !self.undecided.is_disjoint(ended)
    }

    /// Whether the drive will need an inventory later.
    fn has_work(&self) -> bool {
        !self.undecided.is_empty() || self.due_in().is_some()
    }
}

/// The findings of a pass on one drive.
#[derive(Default)]
struct Findings {
    /// The number of listed shards that the drive cannot provide, including those that were already known to be
    /// damaged.
    missing: u64,
    /// How many of the missing shards this pass has discovered.
    newly_missing: u64,
    is_large_shard_missing: bool,
    strays: u64,
    /// Whether the pass began by removing the marks.
    has_unmarked: bool,
    /// Why the pass was abandoned on this drive.
    error: Option<JobError>,
}

impl Inventory {
    /// Creates the job.
    pub fn new(context: Context) -> Inventory {
        Inventory {
            drives: Vec::new(),
            context,
            writers_asked_at: now(),
            repair_checked_at: now(),
        }
    }

    /// Updates the list of drives as they are opened and closed. A drive needs an inventory each time it is opened.
    fn update_drives(&mut self) {
        let current: Vec<LocalDrive> = self.context.shards.drives().collect();
        self.drives
            .retain(|state| current.iter().any(|drive| drive.is_same(&state.drive)));

        for drive in current {
            if !self.drives.iter().any(|state| state.drive.is_same(&drive)) {
                self.drives.push(DriveInventory {
                    drive,
                    last: None,
                    withholds_space: false,
                    missing: 0,
                    strays: 0,
                    has_stale_marks: false,
                    is_outdated: false,
                    undecided: BTreeSet::new(),
                    is_held: false,
                    abandoned: BTreeSet::new(),
                    keeps_orphans: false,
                    failures: 0,
                    retry_at: now(),
                });
            }
        }
    }

    /// Informs the drives that wait for repair of its progress. This reads only the census, which is in memory.
    async fn follow_repair(&mut self) {
        let is_waiting = self.drives.iter().any(DriveInventory::waits_for_repair);
        if !is_waiting || self.repair_checked_at.elapsed() < ORPHAN_GC_INTERVAL {
            return;
        }

        let mut damaged = BTreeMap::<DriveId, u64>::new();
        let add_group = |group: Group, count: BlobCount| {
            for (index, drive) in group.drives.iter().enumerate() {
                if group.damaged & (1 << index) != 0 {
                    *damaged.entry(*drive).or_default() += count.blobs;
                }
            }
        };
        self.context
            .metadata
            .census()
            .for_each(|_| true, add_group)
            .await;

        for state in &mut self.drives {
            state.note_repair_progress(damaged.get(&state.drive.id()).copied().unwrap_or(0));
        }
        self.repair_checked_at = now();
    }

    /// Marks the shards that the index lists for the `due` drives, and records the missing shards as damaged.
    async fn mark(
        &self,
        due: &[usize],
        findings: &mut [Findings],
        progress: &JobProgress,
    ) -> Result<(), JobError> {
        let Context {
            metadata, cluster, ..
        } = &self.context;

        let mut cursor = IndexCursor::new(cluster.number());
        while let Some(entries) = metadata.next_entries(&mut cursor).await? {
            for (index, findings) in due.iter().zip(&mut *findings) {
                if findings.error.is_none() {
                    findings.error = self
                        .mark_drive(&self.drives[*index].drive, &entries, findings)
                        .await
                        .err();
                }
            }

            if let Some(last) = entries.last() {
                progress.set_fraction(Some(
                    f64::from(last.group.partition) / f64::from(PARTITIONS),
                ));
            }
        }

        progress.set_fraction(None);
        Ok(())
    }

    async fn mark_drive(
        &self,
        drive: &LocalDrive,
        entries: &[IndexEntry],
        findings: &mut Findings,
    ) -> Result<(), JobError> {
        let suspects = mark_entries(drive, entries, findings).await?;
        for is_damaged in self.context.verify_all(&suspects).await {
            let count = u64::from(is_damaged?);
            findings.missing += count;
            findings.newly_missing += count;
        }
        Ok(())
    }

    /// Takes the inventory of the `due` drives. `ended` holds the shards whose writes have ended, so that no command
    /// can newly reference them.
    async fn run(
        &mut self,
        due: &[usize],
        ended: &BTreeSet<DataId>,
        progress: &JobProgress,
    ) -> Result<(), JobError> {
        // Read the drives' counters before the pass, so that an event during the pass makes another pass due.
        let lost_files: Vec<u64> = due
            .iter()
            .map(|index| self.drives[*index].drive.disk().lost_files())
            .collect();
        let began: Vec<_> = due
            .iter()
            .map(|index| (now(), self.drives[*index].drive.disk().orphan_events()))
            .collect();

        let mut findings: Vec<Findings> = due.iter().map(|_| Findings::default()).collect();
        for (index, findings) in due.iter().zip(&mut findings) {
            match self.drives[*index].begin().await {
                Ok(has_unmarked) => findings.has_unmarked = has_unmarked,
                Err(error) => findings.error = Some(error),
            }
        }

        // Read the nodes' incarnations (their current runs) before the index. A writer that has stopped by now cannot
        // add a reference that the scan misses.
        let keeps_orphans = self.context.keeps_orphans();
        let failed_checks = self.context.metadata.failed_checks();
        let incarnations = self.context.metadata.incarnations().await?;
        let marked = self.mark(due, &mut findings, progress).await;

        for ((index, findings), lost_files) in due.iter().zip(&mut findings).zip(lost_files) {
            let state = &mut self.drives[*index];
            if marked.is_ok() && findings.error.is_none() {
                findings.error = state.conclude(findings).await.err();
            }
            if marked.is_ok() && findings.error.is_none() {
                state.drive.shared().set_verified(lost_files);
            } else {
                // The next pass cannot tell whether the index still lists the strays that this pass has marked.
                state.has_stale_marks |= findings.strays > 0;
            }
        }
        marked?;

        // A core that lags may still hand out a record that refers to an unmarked shard.
        self.context.metadata.wait_for_cores().await?;

        // Rows that failed a check during the pass may have hidden a shard, even if they have been rebuilt since.
        let keeps_orphans = keeps_orphans || self.context.metadata.failed_checks() != failed_checks;
        if !keeps_orphans {
            self.context.metadata.permit_deletes().await?;
        }

        let is_orphan = |(_, id): &(Partition, DataId)| {
            let writer_is_running = Origin::of(id.0).is_some_and(|(origin, _)| {
                incarnations.get(&origin.node) == Some(&origin.incarnation)
            });
            ended.contains(id) || !writer_is_running
        };

        for ((index, began), findings) in due.iter().zip(began).zip(findings) {
            let state = &mut self.drives[*index];
            state.keeps_orphans = keeps_orphans;
            match state.sweep(findings, is_orphan, progress).await {
                Ok(()) => {
                    state.last = Some(began);
                    state.failures = 0;
                    state.is_outdated = false;
                }
                Err(error) => {
                    state.failures += 1;
                    state.retry_at = now() + JOB_BACKOFF.pause(state.failures);
                    progress.fail(&format_args!("{}: {error}", state.drive.id()));
                }
            }
        }
        Ok(())
    }
}

/// Marks the shards that these entries have on a drive. Returns the shards that are missing, but are not recorded as
/// damaged yet.
async fn mark_entries(
    drive: &LocalDrive,
    entries: &[IndexEntry],
    findings: &mut Findings,
) -> Result<Vec<UnconfirmedShard>, JobError> {
    let shard_of = |entry: &'_ IndexEntry| {
        let index = entry.group.drives.iter().position(|id| *id == drive.id())?;
        let blob = entry.blob();
        // A blob of a few blocks leaves some shards empty.
        let layout = StripeLayout {
            profile: blob.profile,
            size: blob.size,
        };
        let is_stored = layout.shard_payload(blob.shard_at(index as u8)) > 0;
        is_stored.then(|| (blob, entry.group.is_small, entry.shard(index)))
    };
    let shards: Vec<_> = entries.iter().filter_map(shard_of).collect();

    let expected = shards
        .iter()
        .map(|(blob, _, shard)| (blob.partition, shard.stored_as));
    let marked = drive.mark(expected).await?;
    findings.strays += marked.strays;
    let missing = BTreeSet::from_iter(marked.missing);

    // If a lost file was put back while the node was running, its shards still count as missing here, although they may
    // be readable again.
    let has_changed_files = drive.disk().lost_files() > 0 && drive.shared().needs_inventory();
    let mut suspects = Vec::new();
    for (blob, is_small, shard) in shards {
        let is_missing = missing.contains(&shard.stored_as);
        findings.is_large_shard_missing |= is_missing && !is_small;
        findings.missing += u64::from(is_missing && shard.is_damaged);
        let suspect = UnconfirmedShard {
            drive: drive.id(),
            partition: blob.partition,
            data_id: blob.data_id,
        };
        match (is_missing, shard.is_damaged) {
            (true, false) => suspects.push(suspect),
            // The shard's file may have been restored. Reading the shard is slow, and the record errs on the safe side,
            // so leave the shard to the verify job.
            (_, true) if !is_missing || has_changed_files => {
                drive.node_drives().suspects.add(suspect);
            }
            _ => {}
        }
    }
    Ok(suspects)
}

impl Job for Inventory {
    const NAME: &'static str = "inventory";

    async fn step(&mut self, progress: &Arc<JobProgress>) -> Result<Next, JobError> {
        self.update_drives();
        self.follow_repair().await;

        let working: Vec<usize> = (0..self.drives.len())
            .filter(|index| self.drives[*index].is_working())
            .collect();
        let has_undecided = working
            .iter()
            .any(|index| !self.drives[*index].undecided.is_empty());

        // Ask the writers of the undecided shards which writes have ended.
        let mut ended = BTreeSet::new();
        if has_undecided && self.writers_asked_at.elapsed() >= ORPHAN_GC_INTERVAL {
            let undecided = working
                .iter()
                .flat_map(|index| self.drives[*index].undecided.iter().copied());
            ended = self.context.ended_writes(undecided).await?;
            self.writers_asked_at = now();

            // Forget this node's own writes that are still in flight. Each deletes its shard itself if it fails, or
            // reports that it could not.
            let own_number = self.context.cluster.number();
            for state in &mut self.drives {
                // Keep them if the drive has lost a file. A write may still commit a shard that was in that file, and
                // only another pass would find that the shard is missing.
                if state.drive.disk().lost_files() > 0 {
                    continue;
                }
                state.undecided.retain(|id| {
                    let is_own =
                        Origin::of(id.0).is_some_and(|(origin, _)| origin.node == own_number);
                    ended.contains(id) || !is_own
                });
            }
        }

        let must_keep_orphans = self.context.keeps_orphans();
        let due: Vec<usize> = working
            .iter()
            .copied()
            .filter(|index| self.drives[*index].is_due(must_keep_orphans, &ended))
            .collect();
        if due.is_empty() {
            let has_work = working.iter().any(|index| self.drives[*index].has_work());
            return Ok(if has_work { Next::Wait } else { Next::Idle });
        }

        let _busy = progress.busy();
        tracing::info!(drives = due.len(), "inventory started");
        self.run(&due, &ended, progress).await?;
        tracing::info!("inventory finished");
        Ok(Next::Continue)
    }
}

#[cfg(test)]
mod tests {
    use engine::drives::{Disk, NodeDrives};
    use engine::io::block_on;
    use engine::placement::Profile;
    use engine::shard::{ShardStore, mesh_inits};
    use raft::state::cluster::index::IndexRecord;

    use super::*;

    const PARTITION: Partition = 7;

    /// Returns the index entry of a blob whose only shard is on `drive`.
    fn entry(data_id: DataId, drive: DriveId, is_damaged: bool) -> IndexEntry {
        let group = Group {
            partition: PARTITION,
            profile: Profile { k: 1, m: 0 },
            is_small: false,
            is_provisional: false,
            has_other_class: false,
            damaged: u64::from(is_damaged),
            drives: [drive].into_iter().collect(),
        };
        let record = IndexRecord {
            size: 1 << 20,
            ..IndexRecord::default()
        };
        IndexEntry {
            group,
            data_id: data_id.0.into(),
            record,
        }
    }

    #[test]
    fn an_inventory_reports_a_missing_shard_that_is_not_recorded_as_damaged() {
        let directory = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let drives = NodeDrives::single(1, 1, Disk::new(directory.path()));

        block_on(async {
            let init = mesh_inits(1).pop().unwrap();
            let opened = ShardStore::open(init, drives, |config| config).await;
            let shards = opened.unwrap();
            let empty_drive = shards.drives().next().unwrap();

            let unrecorded = DataId([1; 16]);
            let recorded = DataId([2; 16]);
            let never_written = DataId([3; 16]);
            let entries = [
                entry(unrecorded, empty_drive.id(), false),
                entry(recorded, empty_drive.id(), true),
                entry(never_written, DriveId::NONE, false),
            ];
            let mut findings = Findings::default();
            let suspects = mark_entries(&empty_drive, &entries, &mut findings).await;
            shards.close().await;

            let expected = UnconfirmedShard {
                drive: empty_drive.id(),
                partition: PARTITION,
                data_id: unrecorded,
            };
            assert_eq!(suspects.unwrap(), [expected]);
            assert_eq!(findings.missing, 1, "the recorded shard is counted at once");
        })
        .unwrap();
    }
}
