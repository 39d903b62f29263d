//! [`SpaceReclaimer`] decides when and where a store frees space.
//!
//! One *pass* has these steps:
//!
//! 1. It copies the records of log segments whose files were removed or replaced. Such a segment has *vanished*, and
//!    the copying is its *rescue* ([`super::vanished`]).
//! 2. It *retires* (recycles or deletes) the *dead* log segments, which have no live records ([`super::prepare`]).
//! 3. It compacts and retires at most one more log segment, preferably a damaged one ([`super::compact`]).
//! 4. If disk space is low, it deletes surplus free log segments.
//! 5. It returns free extent space to the file system ([`super::extent_files`]).
//! 6. It prepares the next log segment, if there was no space for that earlier.
//!
//! Invariants:
//! - Only one pass or rescue runs at a time, so at most one log segment is being compacted.
//! - A log segment is retired only when it is dead and has no readers. The store forgets the segment only after its
//!   retirement is durable.

use std::rc::Rc;
use std::time::Duration;

use super::compact::Compactor;
use super::extent_files::ExtentFiles;
use super::log_usage::Stage;
use super::prepare::Preallocator;
use super::shared::SharedStore;
use super::summary::Summariser;
use super::vanished::FileWatch;
use crate::backoff::Backoff;
use crate::error::{Error, Result};
use crate::format::SegmentClass;
use crate::io::{self, Semaphore};

/// A log segment is compacted when less than this share of it is live.
const COMPACT_PERCENT: u64 = 50;
/// Replaces [`COMPACT_PERCENT`] while disk space is low.
const LOW_SPACE_COMPACT_PERCENT: u64 = 90;
/// Replaces [`COMPACT_PERCENT`] while shards are being moved off the drive in disk order. A partly emptied segment will
/// soon be empty, so compacting it would be wasted work.
const MOVING_COMPACT_PERCENT: u64 = 1;
/// The number of free log segments that are kept while disk space is low. Deletes and compaction need them.
const LOW_SPACE_FREE_SEGMENTS: usize = 2;
/// While disk space is low, a compaction may fill only half of the space that is left in the active log segment. The
/// other half stays available for deletes.
const ACTIVE_ROOM_DIVISOR: u64 = 2;
/// How often the reclaimer checks for work without being notified.
const RECLAIM_EVERY: Duration = Duration::from_secs(1);
/// The pause after a failed pass.
const RECLAIM_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(64));
/// How long a shutdown waits until every vanished log segment can be rescued, and how often it tries. The writer must
/// first stop appending to the segment.
const SHUTDOWN_RESCUE_TIMEOUT: Duration = Duration::from_secs(5);
const SHUTDOWN_RESCUE_INTERVAL: Duration = Duration::from_millis(10);

/// Reclaims the space of one store.
pub(super) struct SpaceReclaimer {
    shared: Rc<SharedStore>,
    watch: Rc<FileWatch>,
    preallocator: Rc<Preallocator>,
    summariser: Rc<Summariser>,
    extent_files: Rc<ExtentFiles>,
    compactor: Compactor,
    /// Held during a pass or a rescue.
    reclaiming: Semaphore,
}

impl SpaceReclaimer {
    pub(super) fn new(
        shared: &Rc<SharedStore>,
        watch: &Rc<FileWatch>,
        preallocator: &Rc<Preallocator>,
        summariser: &Rc<Summariser>,
        extent_files: &Rc<ExtentFiles>,
    ) -> SpaceReclaimer {
        SpaceReclaimer {
            shared: shared.clone(),
            watch: watch.clone(),
            preallocator: preallocator.clone(),
            summariser: summariser.clone(),
            extent_files: extent_files.clone(),
            compactor: Compactor::new(shared, watch),
            reclaiming: Semaphore::new(1),
        }
    }

    /// Reclaims space in the background, for as long as the store is open.
    pub(super) async fn run(&self) {
        let shared = &self.shared;
        let mut failures = 0u32;
        while shared.is_open() {
            let _ = io::timeout(RECLAIM_EVERY, shared.reclaim.wait()).await;

            while shared.is_open() {
                shared.publish_usage();
                let reclaimed = self.reclaim_once().await;
                if shared.is_open() {
                    shared.publish_usage();
                }

                match reclaimed {
                    Ok(true) => failures = 0,
                    Ok(false) => break,
                    // Closing the store interrupts a compaction. The segment is compacted again after the next startup.
                    Err(_) if !shared.is_open() => break,
                    Err(error) => {
                        tracing::warn!(
                            directory = %shared.dir.display(),
                            core = shared.config.core,
                            %error,
                            "cannot reclaim disk space; trying again later"
                        );
                        failures += 1;
                        let retry_at = io::now() + RECLAIM_BACKOFF.pause(failures);
                        // Sleep in steps, so that a closed drive can be unmounted sooner.
                        while shared.is_open() && io::now() < retry_at {
                            io::sleep(RECLAIM_EVERY).await;
                        }
                        break;
                    }
                }
            }
        }
    }

    /// Waits until the current pass, if there is one, has ended.
    pub(super) async fn wait_until_idle(&self) {
        drop(self.reclaiming.acquire(1).await);
    }

    /// Runs one pass. Returns whether it has freed, compacted or prepared anything, in which case another pass may make
    /// further progress.
    pub(super) async fn reclaim_once(&self) -> Result<bool> {
        let _reclaiming = self.reclaiming.acquire(1).await;

        // Report an error of the rescue only at the end, because the rescue may need the space that the rest of the
        // pass frees.
        let rescued = self.rescue_vanished_logs().await;

        let low_space = self.shared.low_on_space();
        let mut has_reclaimed = self.retire_dead_logs().await?;
        let damaged = self.choose_damaged(low_space);
        if let Some(victim) = damaged.or_else(|| self.choose_victim(low_space)) {
            self.compactor.compact(victim).await?;
            self.retire_dead_logs().await?;
            has_reclaimed = true;
        }

        if low_space {
            crate::reach!("space-reclaimed-while-short");
            self.preallocator
                .shrink_pool(LOW_SPACE_FREE_SEGMENTS)
                .await?;
        }
        has_reclaimed |= self.extent_files.punch_free_extents(low_space).await?;
        if has_reclaimed {
            self.shared.config.disk.measure().await;
        }

        if self.preallocator.is_out_of_space() {
            match self.preallocator.prepare_ahead().await {
                Ok(()) => has_reclaimed = true,
                // This was already logged when preparing a segment first failed for lack of space.
                Err(Error::Full) => {}
                Err(error) => tracing::warn!(
                    directory = %self.shared.dir.display(),
                    %error,
                    "cannot prepare the next log segment; trying again later"
                ),
            }
        }

        rescued?;
        Ok(has_reclaimed)
    }

    /// Returns the log segment to compact next, if any segment is worth compacting.
    fn choose_victim(&self, low_space: bool) -> Option<u32> {
        let logs = &self.shared.state().logs;
        if !low_space && self.shared.config.disk.is_read_in_order() {
            return logs.victim(MOVING_COMPACT_PERCENT);
        }
        if !low_space {
            return logs.victim(COMPACT_PERCENT);
        }
        logs.victim(LOW_SPACE_COMPACT_PERCENT)
            .filter(|victim| self.has_room_to_compact(*victim))
    }

    /// Returns a damaged log segment that is no longer needed, or whose next compaction is due.
    fn choose_damaged(&self, low_space: bool) -> Option<u32> {
        let state = self.shared.state();
        // While the whole disk is faulty, a failed read does not show that this segment is bad. So do not spend one of
        // the segment's limited attempts.
        let may_read = |id| {
            self.shared.config.disk.fault().is_none()
                && (!low_space || self.has_room_to_compact(id))
        };

        let mut candidates = state.damaged.candidates();
        let chosen = candidates.find(|&(id, due_at)| {
            let is_waiting = state
                .logs
                .get(id)
                .is_some_and(|log| log.stage == Stage::Damaged);
            if !is_waiting {
                return false;
            }

            // A segment without needed records is freed without being read, so it need not wait.
            let is_unneeded = state.logs.needed_bytes(id) == 0;
            is_unneeded || (due_at <= io::now() && may_read(id))
        });
        chosen.map(|(id, _)| id)
    }

    /// Whether there is room for the copies of a segment's records, either in further log segments or in half of the
    /// space that is left in the active segment. Without such room, compaction would use up the space that deletes
    /// need, and free no space.
    fn has_room_to_compact(&self, id: u32) -> bool {
        let logs = &self.shared.state().logs;
        let room_for_logs = self.preallocator.room_for_logs();
        let room_in_active = logs.active_room() / ACTIVE_ROOM_DIVISOR;
        logs.needed_bytes(id) <= room_for_logs.max(room_in_active)
    }

    /// Retires the dead log segments that have no readers. Returns whether there were any.
    async fn retire_dead_logs(&self) -> Result<bool> {
        debug_assert_eq!(self.reclaiming.available(), 0);

        let reusable = self.shared.state().logs.reusable();
        let mut result = Ok(!reusable.is_empty());
        for id in reusable {
            let length = self.shared.state().logs.get(id).map(|log| log.length);
            let Some(length) = length else { continue };

            crate::reach!("dead-log-retired");
            let retired = self.preallocator.retire(id, length).await;
            self.shared
                .files
                .forget(self.shared.config.core, SegmentClass::Log, id);
            match retired {
                Ok(()) => {
                    self.shared.state_mut().logs.remove(id);
                    self.summariser.forget(id);
                    self.shared.state_mut().damaged.forget(id);
                    self.watch.forget(id);
                }
                Err(error) => result = result.and(Err(error)),
            }
        }
        result
    }

    /// Copies the records of the vanished log segments to which the writer no longer appends. The caller must hold
    /// `reclaiming`.
    async fn rescue_vanished_logs(&self) -> Result<()> {
        debug_assert_eq!(self.reclaiming.available(), 0);

        let mut result = Ok(());
        for id in self.watch.unsaved_logs() {
            if let Err(error) = self.rescue(id).await {
                tracing::error!(
                    directory = %self.shared.dir.display(),
                    segment = id,
                    %error,
                    "cannot copy the records of a removed log segment yet; stopping the node loses them, \
                     so keep it running, and fix the cause (such as a full disk)"
                );
                result = Err(error);
            }
        }
        result
    }

    /// Copies the records of one vanished log segment. The result is also `Ok` if the segment cannot be rescued yet. It
    /// then stays *unsaved*, and a later pass tries again.
    async fn rescue(&self, id: u32) -> Result<()> {
        // Write nothing to a missing drive, whose path may lead to another drive's files by now.
        if self.shared.config.disk.missing_cause().is_some() {
            return Ok(());
        }

        match self.shared.stage_of(id) {
            // The segment is still in use, so a later pass rescues it.
            Some(Stage::Active | Stage::Sealing | Stage::Compacting) => return Ok(()),
            Some(Stage::Sealed | Stage::Unsealed) => self.compactor.compact(id).await?,
            // Copy what is readable, but keep the segment. Retiring it would delete the file that is now at its path,
            // which may be an intact copy.
            Some(Stage::Damaged) => self.compactor.copy_intact_records(id).await?,
            Some(Stage::Dead) | None => {}
        }

        // Some records may be unreadable. Write the publish records again from memory, and let an inventory find out
        // which small shards are lost.
        if self.shared.stage_of(id) == Some(Stage::Damaged) {
            self.compactor.republish_extents(id).await?;
            self.watch.give_up(SegmentClass::Log, id);
        }
        self.watch.end_rescue(id);
        Ok(())
    }

    /// Rescues the log segments whose records would be lost when the process closes their files.
    pub(super) async fn rescue_before_shutdown(&self) -> Result<()> {
        let began = io::now();
        while self.watch.has_unsaved_logs() {
            let is_last_attempt = began.elapsed() > SHUTDOWN_RESCUE_TIMEOUT;
            io::sleep(SHUTDOWN_RESCUE_INTERVAL).await;
            let _reclaiming = self.reclaiming.acquire(1).await;
            self.rescue_vanished_logs().await?;
            if is_last_attempt && self.watch.has_unsaved_logs() {
                return Err(Error::DiskStalled);
            }
        }
        Ok(())
    }
}
