//! Preallocates and recycles log segment files.
//!
//! Syncing blocks that were never written before takes fifty times as long as syncing overwritten blocks. A segment for
//! small batches is therefore either filled with zeros in advance, or made from a reused file.
//!
//! The order of the steps makes a crash harmless. A file is named `new-` until it is filled and synced, and `free-`
//! while it awaits reuse. Its header is written and synced before it is renamed to `log-`.
//!
//! Invariants of [`Preallocator`]:
//! - Only one segment is prepared at a time, and at most one is ready. The writer therefore receives segments in
//!   the order of their ids, which is the order in which startup replays them.
//! - The segment that is ready is empty, and is not yet among the store's log segments.
//! - Only a dead or empty log segment is retired. Its file is offered for reuse only after its new name is durable.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::names::{FileRole, file_name};
use super::shared::{SharedStore, remove_unfinished};
use super::vanished::FileWatch;
use crate::buf::Buf;
use crate::error::{Error, Result, busy};
use crate::format::{PAGE_BYTES, Salt, SegmentClass, SegmentHeader};
use crate::io::{self, Fallback, File, Semaphore};
use crate::limits::{FIRST_GROWTH_BYTES, LARGE_BATCH_BYTES, ZERO_FILL_BYTES};

/// A new log segment must leave only half of the reserve free, because deletes need log segments even on a full disk.
const RESERVE_DIVISOR: u64 = 2;
/// A segment that receives the records of a [vanished](super::vanished) log segment must leave only an eighth of the
/// reserve free.
const RESCUE_RESERVE_DIVISOR: u64 = 8;
/// How long the writer waits for the check of a prepared segment.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// An empty log segment with its header.
pub(super) struct PreparedSegment {
    pub(super) id: u32,
    pub(super) reuse_nonce: u32,
    pub(super) length: u64,
    pub(super) file: Arc<File>,
}

impl PreparedSegment {
    /// Whether the next startup would find this file at `path`, with its full length.
    async fn is_intact_at(&self, path: &Path) -> std::io::Result<bool> {
        Ok(self.file.is_at(path).await? && self.file.len().await? >= self.length)
    }
}

/// An emptied log segment. Files are ordered by their length.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FreeFile {
    pub(super) length: u64,
    /// The id in the file's name.
    pub(super) id: u32,
}

/// Supplies one store with empty log segments, and takes back the dead ones.
pub(super) struct Preallocator {
    shared: Rc<SharedStore>,
    watch: Rc<FileWatch>,
    /// The next segment, if it is ready.
    ready: RefCell<Option<PreparedSegment>>,
    free: RefCell<BTreeSet<FreeFile>>,
    /// Held while a segment is prepared or handed to the writer.
    busy: Semaphore,
    /// Whether the last attempt to prepare a segment failed for lack of space.
    was_out_of_space: Cell<bool>,
    /// Whether the last full segment was written in large batches.
    has_large_batches: Cell<bool>,
    /// The next sync of the directory after a segment was retired fails.
    #[cfg(test)]
    pub(super) fail_dir_sync: Cell<bool>,
}

impl Preallocator {
    pub(super) fn new(shared: &Rc<SharedStore>, watch: &Rc<FileWatch>) -> Preallocator {
        Preallocator {
            shared: shared.clone(),
            watch: watch.clone(),
            ready: RefCell::new(None),
            free: RefCell::default(),
            busy: Semaphore::new(1),
            was_out_of_space: Cell::new(false),
            has_large_batches: Cell::new(false),
            #[cfg(test)]
            fail_dir_sync: Cell::new(false),
        }
    }

    /// Notes that a full segment had `batches` batches with `bytes` in total. Their average size decides whether new
    /// files are filled with zeros.
    pub(super) fn note_batches(&self, batches: u32, bytes: u64) {
        self.has_large_batches
            .set(bytes >= u64::from(batches) * LARGE_BATCH_BYTES);
    }

    pub(super) fn add_free_file(&self, file: FreeFile) {
        self.free.borrow_mut().insert(file);
    }

    pub(super) fn free_files(&self) -> usize {
        self.free.borrow().len()
    }

    /// Whether a segment is available without new space on disk.
    fn has_spare(&self) -> bool {
        self.ready.borrow().is_some() || self.free_files() > 0
    }

    /// Returns the total length of the segments that are available without new space on disk.
    fn spare_bytes(&self) -> u64 {
        let ready_bytes = self.ready.borrow().as_ref().map_or(0, |ready| ready.length);
        let free_bytes: u64 = self.free.borrow().iter().map(|file| file.length).sum();
        ready_bytes + free_bytes
    }

    /// Whether there is no space for the next segment. Deletes then have only the rest of the active segment.
    pub(super) fn is_out_of_space(&self) -> bool {
        self.was_out_of_space.get() && !self.has_spare()
    }

    /// Takes the segment that is ready. If the caller drops the segment, the next startup finds it again.
    pub(super) fn take_ready(&self) -> Option<PreparedSegment> {
        self.ready.take()
    }

    /// Takes the longest free file, if it has at least `min_bytes`.
    fn take_longest(&self, min_bytes: u64) -> Option<FreeFile> {
        let mut free = self.free.borrow_mut();
        if free.last()?.length < min_bytes {
            return None;
        }
        free.pop_last()
    }

    fn take_shortest(&self) -> Option<FreeFile> {
        self.free.borrow_mut().pop_first()
    }

    /// Makes an empty segment the next segment, unless another is ready already. Returns whether the segment was
    /// accepted.
    pub(super) fn offer_ready(&self, prepared: PreparedSegment) -> bool {
        debug_assert_eq!(self.shared.stage_of(prepared.id), None);
        let mut ready = self.ready.borrow_mut();
        let is_accepted = ready.is_none();
        if is_accepted {
            *ready = Some(prepared);
        }
        is_accepted
    }

    /// Returns how many bytes of log segments can follow the active segment without using the space that is kept for
    /// the metadata.
    pub(super) fn room_for_logs(&self) -> u64 {
        let config = &self.shared.config;
        let reserve = config.reserve() / RESERVE_DIVISOR;
        let new_bytes = config.disk.unclaimed_bytes().saturating_sub(reserve);
        new_bytes.saturating_add(self.spare_bytes())
    }

    /// Whether a file of this length may become a log segment.
    pub(super) fn is_log_length(&self, length: u64) -> bool {
        let max_bytes = self.shared.config.sizes.log_segment_bytes;
        let lengths = FIRST_GROWTH_BYTES.min(max_bytes)..=max_bytes;
        lengths.contains(&length) && length.is_multiple_of(PAGE_BYTES as u64)
    }

    /// Takes the next segment. If no segment of at least `min_bytes` is ready, prepares one now.
    pub(super) async fn take_prepared(&self, min_bytes: u64) -> Result<PreparedSegment> {
        let _busy = self.busy.acquire(1).await;

        // Copying the records of a vanished log segment may use more of the reserve, because the vanished segment's
        // space is freed afterwards.
        let share = if self.watch.has_unsaved_logs() {
            RESCUE_RESERVE_DIVISOR
        } else {
            RESERVE_DIVISOR
        };
        let mut reserve = self.shared.config.reserve() / share;

        if let Some(prepared) = self.take_ready() {
            // Check the segment before using it. It may have waited for days, and the periodic check of the files does
            // not cover it.
            let path = self.shared.dir.join(file_name(FileRole::Log, prepared.id));
            if prepared.length >= min_bytes {
                if self.refresh(&prepared, &path).await {
                    return Ok(prepared);
                }
                tracing::warn!(path = %path.display(), "an empty log segment was removed, changed \
                     or damaged; preparing another");
            }
            self.remove_prepared(&prepared, &path).await;
            // The replacement may use the space of the removed segment, because a full drive needs it for deletes.
            reserve = reserve.saturating_sub(prepared.length);
        }

        crate::reach!("log-segment-not-ready");
        self.prepare(min_bytes, reserve)
            .await
            .inspect_err(|_| self.shared.reclaim.notify())
    }

    /// Writes the headers of a prepared segment again, and returns whether the next startup would accept the segment.
    async fn refresh(&self, prepared: &PreparedSegment, path: &Path) -> bool {
        let refreshed = match io::timeout(CHECK_TIMEOUT, prepared.is_intact_at(path)).await {
            Ok(Ok(false)) => return false,
            Ok(Err(error)) => Err(error),
            // Continue after a timeout too, because slow reads must not delay writes. The periodic check covers the
            // active log.
            Ok(Ok(true)) | Err(_) => self.write_headers(prepared).await,
        };
        if let Err(error) = &refreshed {
            tracing::warn!(path = %path.display(), %error, "cannot use an empty log segment; preparing another");
        }
        refreshed.is_ok()
    }

    /// Removes the file of an unusable prepared segment, unless its path leads to a different file by now.
    async fn remove_prepared(&self, prepared: &PreparedSegment, path: &Path) {
        if matches!(prepared.file.is_at(path).await, Ok(true))
            && let Err(error) = io::remove_file(path).await
        {
            tracing::warn!(path = %path.display(), %error, "cannot remove an unusable log segment; \
                 the file holds no data, so delete it by hand");
        }
    }

    /// Starts a task that prepares the segment after the active one.
    pub(super) async fn prepare_in_background(self: &Rc<Self>) {
        let preallocator = self.clone();
        let task = async move {
            // If this fails, the next rotation retries and reports the error. Space reclaimed in the meantime may help.
            if let Err(error) = preallocator.prepare_ahead().await {
                tracing::warn!(
                    directory = %preallocator.shared.dir.display(),
                    core = preallocator.shared.config.core,
                    %error,
                    "cannot prepare the next log segment; trying again later"
                );
                preallocator.shared.reclaim.notify();
            }
        };
        self.shared.spawn_task(task).await;
    }

    /// Prepares the next segment, unless one is ready.
    pub(super) async fn prepare_ahead(&self) -> Result<()> {
        let _busy = self.busy.acquire(1).await;
        if self.ready.borrow().is_none() && !self.shared.queue.is_closed() {
            let prepared = self
                .prepare(0, self.shared.config.reserve() / RESERVE_DIVISOR)
                .await?;
            self.offer_ready(prepared);
        }
        Ok(())
    }

    /// Prepares one segment of at least `min_bytes`, and leaves `reserve` bytes of the disk free. The caller must hold
    /// `busy`, so that ids come into use in order.
    async fn prepare(&self, min_bytes: u64, reserve: u64) -> Result<PreparedSegment> {
        debug_assert_eq!(self.busy.available(), 0);

        // The path of a missing drive may lead to another drive's files by now.
        if self.shared.config.disk.missing_cause().is_some() {
            return Err(Error::Busy(busy::DRIVE_MISSING));
        }

        let present_bytes = self.shared.state().logs.totals().file_bytes;
        let max_bytes = self.shared.config.sizes.log_segment_bytes;
        let length = self
            .shared
            .growth_bytes(present_bytes.max(min_bytes), max_bytes)
            .max(min_bytes);
        if let Some(prepared) = self.reuse_free_file(length).await? {
            return Ok(prepared);
        }

        // Without space for a new file, settle for a free file that is shorter than desired.
        let Some(growth) = self.shared.config.disk.claim(length, reserve).await else {
            if let Some(shorter) = self.reuse_free_file(min_bytes).await? {
                return Ok(shorter);
            }
            self.was_out_of_space.set(true);
            crate::reach!("no-space-for-a-log-segment");
            return Err(Error::Full);
        };
        self.was_out_of_space.set(false);

        // All remaining free files are too short for the log at its present size, so remove them.
        self.shrink_pool(0).await?;
        let file_id = self.shared.take_id();
        let filled = self.create_file(file_id, length).await;
        growth.settle().await;
        match filled {
            Ok(file) => self
                .init_segment(file, FileRole::New, file_id, length)
                .await
                .map_err(|error| prepare_error(&error)),
            Err(error) => {
                crate::reach!("filling-a-segment-failed");
                // The likely reason is lack of space: remove the partial file.
                remove_unfinished(&self.shared.dir.join(file_name(FileRole::New, file_id))).await;
                Err(prepare_error(&error))
            }
        }
    }

    /// Turns a free file into a segment, if there is a free file of at least `min_bytes`.
    async fn reuse_free_file(&self, min_bytes: u64) -> Result<Option<PreparedSegment>> {
        while let Some(free) = self.take_longest(min_bytes) {
            let path = self.shared.dir.join(file_name(FileRole::Free, free.id));
            self.was_out_of_space.set(false);
            crate::reach!("free-segment-reused");

            let file = match open_free_file(&path, |length| length == free.length).await {
                Ok(Some((file, _))) => file,
                Ok(None) => {
                    tracing::warn!(path = %path.display(), "a free log segment was removed or \
                         resized; preparing another");
                    continue;
                }
                Err(error) => {
                    self.add_free_file(free);
                    return Err(prepare_error(&error));
                }
            };

            let prepared = self
                .init_segment(file, FileRole::Free, free.id, free.length)
                .await;
            return prepared.map(Some).map_err(|error| prepare_error(&error));
        }
        Ok(None)
    }

    /// Creates a file of full length that reads as zeros.
    ///
    /// Writing the zeros saves an update of the file system's journal in each later sync, but means that every byte is
    /// written twice. That pays off only if batches are small, so for large batches the file is only allocated.
    async fn create_file(&self, file_id: u32, length: u64) -> std::io::Result<File> {
        let file = self
            .shared
            .create_empty_file(FileRole::New, file_id)
            .await?;
        if self.has_large_batches.get() && !Fallback::NoPreallocation.is_enabled() {
            crate::reach!("log-segment-only-allocated");
            self.shared.track(file.allocate(0, length)).await?;
            file.sync_data().await?;
            return Ok(file);
        }

        let mut offset = 0;
        while offset < length {
            let piece = (length - offset).min(ZERO_FILL_BYTES as u64);
            let mut zeros = Buf::with_capacity(piece as usize);
            zeros.set_len(piece as usize);
            zeros.fill(0);
            self.shared.track(file.write_at(zeros, offset)).await?;
            offset += piece;
            io::yield_if_needed().await;
        }
        file.sync_data().await?;
        Ok(file)
    }

    async fn init_segment(
        &self,
        file: File,
        role: FileRole,
        file_id: u32,
        length: u64,
    ) -> std::io::Result<PreparedSegment> {
        let prepared = PreparedSegment {
            id: self.shared.take_id(),
            // The nonce is random. A client that could guess it could send a body that recovery
            // mistakes for records.
            reuse_nonce: io::random_u64() as u32,
            length,
            file: Arc::new(file),
        };

        // The headers must be durable before the rename, so that a crash cannot leave a `log-` file without them.
        let old_path = self.shared.dir.join(file_name(role, file_id));
        let path = self.shared.dir.join(file_name(FileRole::Log, prepared.id));
        let named = async {
            self.write_headers(&prepared).await?;
            io::rename(&old_path, &path).await?;
            io::sync_dir(&self.shared.dir).await?;
            Ok(())
        };
        if let Err(error) = named.await {
            // Remove the file under both names. Otherwise each retry would leave another file behind until the next
            // startup.
            remove_unfinished(&old_path).await;
            remove_unfinished(&path).await;
            return Err(error);
        }
        Ok(prepared)
    }

    /// Durably writes the header of an empty segment to its first and last pages.
    async fn write_headers(&self, segment: &PreparedSegment) -> std::io::Result<()> {
        let salt = Salt {
            segment: segment.id,
            reuse_nonce: segment.reuse_nonce,
        };
        for offset in [0, segment.length - PAGE_BYTES as u64] {
            let page = self.header_page(salt, segment.length);
            self.shared
                .track(segment.file.write_synced(page, offset))
                .await?;
        }
        Ok(())
    }

    /// Returns the page with the header of a log segment of `length` bytes.
    pub(super) fn header_page(&self, salt: Salt, length: u64) -> Buf {
        let header = SegmentHeader {
            segment: salt.segment,
            reuse_nonce: salt.reuse_nonce,
            core: self.shared.config.core as u32,
            length,
            created_ms: io::unix_ms(),
        };

        let mut page = Buf::with_capacity(PAGE_BYTES);
        page.extend_from_slice(&header.encode());
        page.pad_to(PAGE_BYTES);
        page
    }

    /// Turns a dead log segment into a free file, or removes it if there are enough free files. After an error, this
    /// method may be called again.
    pub(super) async fn retire(&self, id: u32, length: u64) -> Result<()> {
        debug_assert!(self.shared.is_dead((SegmentClass::Log, id)));

        let path = self.shared.dir.join(file_name(FileRole::Log, id));
        let free = self.shared.dir.join(file_name(FileRole::Free, id));

        // Keep the file for reuse only if it has a suitable length, has neither vanished nor been damaged, and there
        // are too few free files. A file that has replaced a vanished segment may have any length, or be a hard link to
        // an operator's copy.
        let mut keep = self.is_log_length(length)
            && !self.watch.has_vanished(id)
            && !self.shared.state().damaged.contains(id)
            && self.free_files() < self.shared.config.free_log_segments;

        let result = if keep {
            io::rename(&path, &free).await
        } else {
            io::remove_file(&path).await
        };
        match result {
            // An earlier attempt renamed or removed the file, and then failed to sync the directory.
            Err(error) if error.kind() == ErrorKind::NotFound => {
                crate::reach!("log-retired-again");
                keep = File::open(&free).await.is_ok();
            }
            result => result.map_err(|error| Error::io("retire a log segment", &error))?,
        }

        #[cfg(test)]
        if self.fail_dir_sync.take() {
            return Err(Error::io(
                "sync a directory of segments",
                &std::io::Error::other("injected"),
            ));
        }
        io::sync_dir(&self.shared.dir)
            .await
            .map_err(|error| Error::io("sync a directory of segments", &error))?;

        if keep {
            self.add_free_file(FreeFile { length, id });
        }
        Ok(())
    }

    /// Removes the shortest free files until at most `keep` are left.
    pub(super) async fn shrink_pool(&self, keep: usize) -> Result<()> {
        while self.free_files() > keep
            && let Some(FreeFile { id, .. }) = self.take_shortest()
        {
            crate::reach!("free-segment-removed");
            let path = self.shared.dir.join(file_name(FileRole::Free, id));
            if let Err(error) = io::remove_file(&path).await
                && error.kind() != ErrorKind::NotFound
            {
                return Err(Error::io("remove a free segment", &error));
            }
        }
        Ok(())
    }
}

fn prepare_error(error: &std::io::Error) -> Error {
    Error::io("prepare a log segment", error)
}

/// Opens a free file for reuse, and returns it with its length. Returns `None` if the file is gone or unusable.
///
/// A file of the wrong length is removed, because it may have holes or be shorter than its header would say. A file
/// with copy-on-write is removed too, because it could not be written on a full disk.
pub(super) async fn open_free_file(
    path: &Path,
    is_right_length: impl Fn(u64) -> bool,
) -> std::io::Result<Option<(File, u64)>> {
    let file = match File::open(path).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };

    let length = file.len().await?;
    if !is_right_length(length) || file.space_reuse().await? == io::SpaceReuse::PunchOnly {
        io::remove_file(path).await?;
        return Ok(None);
    }
    Ok(Some((file, length)))
}
