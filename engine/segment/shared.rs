//! [`SharedStore`] holds what every part of a store uses: the directory and its files, the in-memory state, the
//! commit queue and the counters. It knows none of the parts, which [`super::parts`] lists.
//!
//! Invariants:
//! - Segment ids only increase, and every log segment in the state has an id that was already handed out.
//! - No borrow of the state is held across an `await`. Clippy checks this.
//! - Every task that seals, prepares, syncs or summarises holds a task permit, so that shutdown can wait for it.
//!   Shutdown waits for the log writer and the reclaimer separately.

use std::cell::{Cell, Ref, RefCell, RefMut};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::config::Config;
use super::file_cache::Files;
use super::log_usage::Stage;
use super::names::{FileRole, file_name, segment_path};
use super::queue::CommitQueue;
use super::recovery::{Damage, Report};
use super::state::StoreState;
use super::stats::Counters;
use crate::drives::{IoSource, StoreUsage};
use crate::error::Result;
use crate::format::SegmentClass;
use crate::io::{self, Event, File, Semaphore};
use crate::limits::FIRST_GROWTH_BYTES;

/// The maximum number of background tasks that touch files. It is higher than the number of segments that can be
/// synced, sealed or prepared concurrently.
pub(super) const MAX_TASKS: usize = 1024;

/// The state that the parts of one store share.
pub(super) struct SharedStore {
    pub(super) config: Config,
    pub(super) dir: PathBuf,
    pub(super) files: Files,
    pub(super) next_id: Cell<u32>,
    state: RefCell<StoreState>,
    pub(super) queue: CommitQueue,
    /// Wakes the reclaimer: there may be space to reclaim, or the queue was closed.
    pub(super) reclaim: Event,
    /// The task permits. Shutdown waits until all of them have been returned.
    tasks: Semaphore,
    pub(super) counters: RefCell<Counters>,
    pub(super) report: RefCell<Report>,
    /// The usage that this store last added to its disk's total.
    published: Cell<StoreUsage>,
}

impl SharedStore {
    pub(super) fn new(
        config: Config,
        dir: PathBuf,
        next_id: u32,
        state: StoreState,
        report: Report,
    ) -> SharedStore {
        let max_batch_bytes = (config.sizes.log_segment_bytes / 4) as usize;
        let mut counters = Counters::new();
        counters.damaged = report.damaged;

        SharedStore {
            files: Files::sharing(config.drive_dir.clone(), config.open_files.clone()),
            config,
            dir,
            next_id: Cell::new(next_id),
            state: RefCell::new(state),
            queue: CommitQueue::new(max_batch_bytes),
            reclaim: Event::new(),
            tasks: Semaphore::new(MAX_TASKS),
            counters: RefCell::new(counters),
            report: RefCell::new(report),
            published: Cell::default(),
        }
    }

    /// Borrows the in-memory state.
    #[track_caller]
    pub(super) fn state(&self) -> Ref<'_, StoreState> {
        self.state.borrow()
    }

    /// Borrows the in-memory state mutably.
    #[track_caller]
    pub(super) fn state_mut(&self) -> RefMut<'_, StoreState> {
        self.state.borrow_mut()
    }

    pub(super) fn stage_of(&self, log: u32) -> Option<Stage> {
        self.state().logs.get(log).map(|log| log.stage)
    }

    /// Whether the store itself is about to remove this segment's file, or has already removed it.
    pub(super) fn is_dead(&self, (class, id): (SegmentClass, u32)) -> bool {
        class == SegmentClass::Log && matches!(self.stage_of(id), None | Some(Stage::Dead))
    }

    /// Whether the store may still change its files. It may not if its drive is missing, because the path may lead to
    /// another drive's files by now.
    pub(super) fn is_open(&self) -> bool {
        !self.queue.is_closed() && self.config.disk.missing_cause().is_none()
    }

    pub(super) fn take_id(&self) -> u32 {
        let id = self.next_id.get();
        debug_assert!(self.stage_of(id).is_none(), "segment id {id} is in use");

        let next_id = id.checked_add(1).expect("all 2^32 segment ids are used");
        self.next_id.set(next_id);
        id
    }

    /// Spawns a background task, for which shutdown waits.
    pub(super) async fn spawn_task(&self, task: impl Future<Output = ()> + 'static) {
        let permit = self.task_permit().await;
        io::spawn(async move {
            task.await;
            drop(permit);
        });
    }

    /// Returns a task permit. Shutdown waits until the permit is dropped.
    pub(super) async fn task_permit(&self) -> io::Permit {
        self.tasks.acquire(1).await
    }

    /// Waits until no task permit is held.
    pub(super) async fn wait_for_tasks(&self) {
        drop(self.tasks.acquire(MAX_TASKS).await);
    }

    /// Returns the path of one of this store's segments.
    pub(super) fn segment_path(&self, class: SegmentClass, id: u32) -> PathBuf {
        segment_path(&self.config.drive_dir, self.config.core, class, id)
    }

    /// Returns the handle of one of this store's segments.
    pub(super) fn segment_file(
        &self,
        class: SegmentClass,
        id: u32,
    ) -> impl Future<Output = Result<Arc<File>>> {
        self.files.get(self.config.core, class, id)
    }

    /// Creates a segment's file, whose blocks will be overwritten in place.
    pub(super) async fn create_empty_file(&self, role: FileRole, id: u32) -> std::io::Result<File> {
        let path = self.dir.join(file_name(role, id));
        self.track(File::create(&path)).await
    }

    /// Runs a write or a sync and reports it to the disk monitor.
    pub(super) fn track<T>(
        &self,
        write: impl Future<Output = std::io::Result<T>>,
    ) -> impl Future<Output = std::io::Result<T>> {
        self.config.disk.track(IoSource::Segments, write)
    }

    pub(super) fn report_damage(&self, damage: Damage) {
        self.counters.borrow_mut().damaged += 1;
        self.report.borrow_mut().add(damage);
    }

    /// Updates this store's part of its disk's usage.
    pub(super) fn publish_usage(&self) {
        let state = self.state();
        let log_live_bytes = state.logs.totals().needed_bytes;
        let extent_live_bytes = state.extents.totals().taken_bytes;
        let usage = StoreUsage {
            live_bytes: log_live_bytes + extent_live_bytes,
            reusable_bytes: state.extents.backed_bytes(),
            index_bytes: state.memory_bytes() as u64,
        };

        self.config
            .disk
            .replace_usage(self.published.replace(usage), usage);
    }

    /// Frees the in-memory state, and removes this store's part from its disk's usage.
    pub(super) fn release_state(&self) {
        self.state.take();
        let disk = &self.config.disk;
        disk.replace_usage(self.published.take(), StoreUsage::default());
    }

    /// Whether `bytes` of new data leave the reserve untouched.
    pub(super) fn has_room(&self, bytes: u64) -> bool {
        self.config.disk.unclaimed_bytes() >= self.config.reserve().saturating_add(bytes)
    }

    /// Returns the size of the next growth step for files that have `present_bytes` in total. The step is at most
    /// `max_bytes`.
    pub(super) fn growth_bytes(&self, present_bytes: u64, max_bytes: u64) -> u64 {
        present_bytes
            .next_power_of_two()
            .clamp(FIRST_GROWTH_BYTES, self.config.disk.max_growth_bytes())
            .min(max_bytes)
    }

    /// Whether disk space is *low*: growing a file by the largest step would use the reserve.
    pub(super) fn low_on_space(&self) -> bool {
        let config = &self.config;
        let step = config
            .extent_growth_bytes
            .max(config.sizes.log_segment_bytes);
        !self.has_room(step)
    }
}

/// Removes a file that could not be completed, if it exists.
pub(super) async fn remove_unfinished(path: &Path) {
    if let Err(error) = io::remove_file(path).await
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "cannot remove an unfinished file");
    }
}
