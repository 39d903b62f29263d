//! [`ExtentFiles`] allocates disk space for the extent segments, and returns their free space to the file system.
//! [`super::extent`] chooses the ranges, and this module does the I/O.
//!
//! Invariants:
//! - Only one task at a time changes the length of an extent segment. That task holds
//!   [`ExtentFiles::lock_lengths`].
//! - New space at the end of a file is reserved only after the file's new length is durable.
//! - Truncation removes only a free range at the end of a file.

use std::rc::Rc;
use std::sync::Arc;

use super::extent::Reservation;
use super::names::FileRole;
use super::shared::SharedStore;
use super::syncs::ExtentSyncs;
use crate::error::{Error, Result};
use crate::format::SegmentClass;
use crate::io::{self, Fallback, File, Semaphore, SpaceReuse};

/// Creates, grows and shrinks the files of one store's extent segments.
pub(super) struct ExtentFiles {
    shared: Rc<SharedStore>,
    syncs: Rc<ExtentSyncs>,
    /// Held while an extent segment grows or is truncated.
    resizing: Semaphore,
}

impl ExtentFiles {
    pub(super) fn new(shared: &Rc<SharedStore>, syncs: &Rc<ExtentSyncs>) -> ExtentFiles {
        ExtentFiles {
            shared: shared.clone(),
            syncs: syncs.clone(),
            resizing: Semaphore::new(1),
        }
    }

    /// Waits for the exclusive right to change the lengths of the files. [`ExtentFiles::grow`] requires it.
    pub(super) fn lock_lengths(&self) -> impl Future<Output = io::Permit> {
        self.resizing.acquire(1)
    }

    /// Allocates disk space for an extent of `length` bytes. Allocates a whole growth step if the disk has room for it,
    /// and otherwise only the extent.
    pub(super) async fn grow(&self, length: u64) -> Result<()> {
        debug_assert_eq!(self.resizing.available(), 0);

        let shared = &self.shared;
        let config = &shared.config;
        let min_bytes = io::align_up(length);
        let taken_bytes = shared.state().extents.totals().taken_bytes;
        let max_bytes = shared
            .growth_bytes(taken_bytes, config.extent_growth_bytes)
            .clamp(min_bytes, config.sizes.extent_segment_bytes.max(min_bytes));

        for step in [max_bytes, min_bytes] {
            if let Some(claim) = config.disk.claim(step, config.reserve()).await {
                crate::reach!("extents-grow-by-less-than-a-step", step < max_bytes);
                let allocated = self.allocate(min_bytes, step).await;
                shared.publish_usage();
                claim.settle().await;
                return allocated;
            }
        }

        crate::reach!("no-space-for-an-extent");
        shared.reclaim.notify();
        Err(Error::Full)
    }

    /// Allocates from `min_bytes` to `step` bytes of disk space for extents, in a hole or at the end of a segment.
    async fn allocate(&self, min_bytes: u64, step: u64) -> Result<()> {
        let shared = &self.shared;
        let sparse = shared.state_mut().extents.take_sparse(min_bytes, step);
        if let Some(range) = sparse {
            let backed = match shared
                .segment_file(SegmentClass::Extent, range.segment)
                .await
            {
                Ok(file) => self.allocate_range(&file, range.offset, range.length).await,
                Err(error) => Err(error),
            };
            let extents = &mut shared.state_mut().extents;
            crate::reach!("hollow-range-backed", backed.is_ok());
            crate::reach!("hollow-range-not-backed", backed.is_err());
            match &backed {
                Ok(()) => extents.add_backed(range),
                Err(_) => extents.add_sparse(range),
            }
            return backed;
        }

        let limit = shared.config.sizes.extent_segment_bytes;
        let growable = shared.state().extents.growable(step, limit);
        let (id, file_bytes, file) = match growable {
            Some((id, file_bytes)) => {
                crate::reach!("extent-segment-grown");
                (
                    id,
                    file_bytes,
                    shared.segment_file(SegmentClass::Extent, id).await?,
                )
            }
            None => {
                crate::reach!("extent-segment-created");
                let id = shared.take_id();
                (id, 0, self.create_extent_segment(id).await?)
            }
        };

        self.allocate_range(&file, file_bytes, step).await?;
        // Sync the new length before any of the space is reserved. A publish record may become durable before the bytes
        // of its extent, but must never point beyond its file. The sync goes through `ExtentSyncs`, because a failure
        // may also lose other writers' bytes in this file, and those writers must learn of it.
        let synced = match self.syncs.start_sync(id).await {
            Ok(round) => round.get().await,
            Err(error) => Err(error),
        };

        let extents = &mut shared.state_mut().extents;
        // Record the growth of a sealed segment too, so that its free space is punched out.
        if synced.is_ok() || extents.is_sealed(id) {
            extents.grow(id, file_bytes + step);
        }
        synced
    }

    async fn allocate_range(&self, file: &File, offset: u64, length: u64) -> Result<()> {
        let shared = &self.shared;
        let end = offset + length;
        let mut start = offset;
        while start < end {
            // Where holes are avoided, no allocation may cross an offset at which the file can be truncated.
            let stop = if shared.state().extents.avoids_holes() {
                end.min((start + 1).next_multiple_of(shared.config.extent_growth_bytes))
            } else {
                end
            };
            let allocated = shared.track(file.allocate(start, stop - start)).await;
            allocated.map_err(|error| Error::io("extend an extent segment", &error))?;
            start = stop;
        }
        Ok(())
    }

    /// Creates and registers an empty extent segment.
    async fn create_extent_segment(&self, id: u32) -> Result<Arc<File>> {
        let shared = &self.shared;
        let failed = |error| Error::io("create an extent segment", &error);
        let file = shared
            .create_empty_file(FileRole::Extent, id)
            .await
            .map_err(failed)?;
        if file.space_reuse().await.map_err(failed)? == SpaceReuse::OverwriteOnly {
            shared.state_mut().extents.avoid_holes();
        }

        // The file's name must be durable before any publish record refers to the segment.
        io::sync_dir(&shared.dir)
            .await
            .map_err(|error| Error::io("sync a directory of segments", &error))?;

        shared.state_mut().extents.add_segment(id, 0);
        let file = Arc::new(file);
        shared
            .files
            .insert((shared.config.core, SegmentClass::Extent, id), file.clone());
        Ok(file)
    }

    /// Returns free extent space to the file system, by punching holes or by truncating files. Unless `low_space` is
    /// set, some free space stays allocated for reuse. The result is whether any range was truncated or marked as
    /// sparse, which includes a range whose hole could not be punched.
    pub(super) async fn punch_free_extents(&self, low_space: bool) -> Result<bool> {
        let keep_bytes = if low_space {
            0
        } else {
            self.shared.config.sizes.kept_free_extent_bytes
        };
        let ranges = self
            .shared
            .state_mut()
            .extents
            .take_for_punching(keep_bytes, low_space);

        let mut has_freed = false;
        let mut tails = Vec::new();
        for range in ranges {
            let result = if Fallback::NoHolePunching.is_enabled() {
                Ok(())
            } else {
                self.punch_hole(range).await
            };

            // Check again: the attempt enables the fallback if the file system cannot punch holes.
            if Fallback::NoHolePunching.is_enabled() {
                // The range keeps its disk space, so it stays backed. As a sparse range, it could not be reused on a
                // full disk.
                let extents = &mut self.shared.state_mut().extents;
                if extents.is_tail(range) {
                    tails.push(range);
                } else {
                    extents.add_backed(range);
                }
                continue;
            }

            match result {
                Ok(()) => crate::reach!("hole-punched"),
                Err(error) => {
                    crate::reach!("hole-not-punched");
                    tracing::warn!(
                        directory = %self.shared.dir.display(),
                        segment = range.segment,
                        %error,
                        "cannot return free space to the file system; no data is affected"
                    );
                }
            }
            // A range that can't be punched is still free.
            self.shared.state_mut().extents.add_sparse(range);
            has_freed = true;
        }

        let step = self.shared.config.extent_growth_bytes;
        tails.extend(self.shared.state_mut().extents.take_tails(keep_bytes, step));
        for range in tails {
            has_freed |= self.truncate_tail(range).await;
        }
        Ok(has_freed)
    }

    async fn punch_hole(&self, range: Reservation) -> Result<()> {
        let file = self
            .shared
            .segment_file(SegmentClass::Extent, range.segment)
            .await?;
        file.punch_hole(range.offset, range.length)
            .await
            .map_err(|error| Error::io("punch a hole", &error))
    }

    async fn truncate(&self, range: Reservation) -> Result<()> {
        debug_assert_eq!(self.resizing.available(), 0);
        debug_assert!(self.shared.state().extents.is_tail(range));

        let file = self
            .shared
            .segment_file(SegmentClass::Extent, range.segment)
            .await?;
        file.truncate(range.offset)
            .await
            .map_err(|error| Error::io("truncate an extent segment", &error))
    }

    /// Cuts a free range off the end of an extent segment. If that is not possible, keeps the range for reuse and
    /// returns false.
    async fn truncate_tail(&self, range: Reservation) -> bool {
        let _resizing = self.lock_lengths().await;

        // The file may have grown during the wait.
        let is_tail = self.shared.state().extents.is_tail(range);
        let mut is_truncated = false;
        if is_tail {
            match self.truncate(range).await {
                Ok(()) => is_truncated = true,
                Err(error) => {
                    tracing::warn!(
                        directory = %self.shared.dir.display(),
                        segment = range.segment,
                        %error,
                        "cannot return free space to the file system; no data is affected"
                    );
                }
            }
        }

        let extents = &mut self.shared.state_mut().extents;
        if is_truncated {
            extents.shrink(range)
        } else {
            extents.add_backed(range)
        }
        is_truncated
    }
}
