//! Detects the segment files that are removed or replaced while the store is running. Such a file has *vanished*. A log
//! segment ("log" for short) that [`super::read_back`] finds overwritten is treated in the same way.
//!
//! A file that is deleted while it is open can still be read and written, so the store would not notice the loss. Each
//! store therefore compares its segments with its directory: periodically, before a scrub, and when it shuts down.
//! Afterwards it reports as intact only the shards that its next startup would find.
//!
//! | file that has vanished         | action                                                                             |
//! |--------------------------------|------------------------------------------------------------------------------------|
//! | an extent segment              | closed and never written again; an inventory reads its shards by path              |
//! | a log whose file is still open | its records are copied to a new log; until then the drive is unverified            |
//! | a closed or damaged log        | its publish records are rewritten from memory; an inventory reads its small shards |
//!
//! If a tombstone is lost, the next startup finds the deleted shard again, and deletes it as an orphan.
//!
//! [`FileWatch`] only finds and records vanished files. [`super::reclaim`] copies the records of a vanished log, which
//! is called its *rescue*. Until then, the log is *unsaved*.
//!
//! Invariants:
//! - A log counts as vanished until it has been retired.
//! - The drive counts one rescue for each log whose records have not been copied yet.
//! - A rescue ends only when the log is dead, or is damaged and its readable records have been copied.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use super::log_usage::Stage;
use super::names::{self, FileRole};
use super::shared::SharedStore;
use crate::error::{Error, Result};
use crate::format::SegmentClass;
use crate::io::{self, File};

/// The inode numbers of the segment files in a directory.
pub(super) type Listing = BTreeMap<(SegmentClass, u32), u64>;

/// The file to which a segment's name led when a check last saw it change.
#[derive(Clone)]
struct SeenInode {
    /// `None` if the name was absent.
    inode: Option<u64>,
    /// The handle that was open at that time. A handle that was opened later may belong to a different file.
    file: Weak<File>,
}

/// Tracks the files behind the segments of one store.
pub(super) struct FileWatch {
    shared: Rc<SharedStore>,
    sightings: RefCell<BTreeMap<(SegmentClass, u32), SeenInode>>,
    /// The id and the handle of the active log. The table of open files may have evicted that handle.
    active_log: RefCell<(u32, Weak<File>)>,
    /// The logs whose files have vanished, until they are retired.
    vanished_logs: RefCell<BTreeSet<u32>>,
    /// The vanished logs whose records have not been copied yet, each with its file if that was open.
    unsaved_logs: RefCell<BTreeMap<u32, Option<Arc<File>>>>,
}

impl FileWatch {
    pub(super) fn new(shared: &Rc<SharedStore>) -> FileWatch {
        FileWatch {
            shared: shared.clone(),
            sightings: RefCell::default(),
            active_log: RefCell::default(),
            vanished_logs: RefCell::default(),
            unsaved_logs: RefCell::default(),
        }
    }

    /// Records the log to which the writer appends, and its file.
    pub(super) fn set_active(&self, log: u32, file: &Arc<File>) {
        debug_assert_eq!(self.shared.stage_of(log), Some(Stage::Active));
        self.active_log.replace((log, Arc::downgrade(file)));
    }

    pub(super) fn has_vanished(&self, log: u32) -> bool {
        self.vanished_logs.borrow().contains(&log)
    }

    /// Returns the inode number that a log's name led to at the last check.
    pub(super) fn inode_of_log(&self, log: u32) -> Option<u64> {
        self.sightings
            .borrow()
            .get(&(SegmentClass::Log, log))?
            .inode
    }

    pub(super) fn has_unsaved_logs(&self) -> bool {
        !self.unsaved_logs.borrow().is_empty()
    }

    /// Returns the file of a log that has vanished, if it is kept open for its rescue.
    pub(super) fn unsaved_file(&self, log: u32) -> Option<Arc<File>> {
        self.unsaved_logs.borrow().get(&log)?.clone()
    }

    /// Forgets a log that was retired.
    pub(super) fn forget(&self, log: u32) {
        debug_assert_eq!(self.shared.stage_of(log), None);
        self.sightings
            .borrow_mut()
            .remove(&(SegmentClass::Log, log));
        self.vanished_logs.borrow_mut().remove(&log);
    }

    /// Returns the logs that have vanished and whose records have not been copied yet.
    pub(super) fn unsaved_logs(&self) -> Vec<u32> {
        self.unsaved_logs.borrow().keys().copied().collect()
    }

    /// Records that the rescue of a vanished log is complete.
    pub(super) fn end_rescue(&self, log: u32) {
        debug_assert!(matches!(
            self.shared.stage_of(log),
            None | Some(Stage::Dead | Stage::Damaged)
        ));
        self.unsaved_logs.borrow_mut().remove(&log);
        self.shared.config.disk.end_rescue();
    }

    /// Closes the files that could not be rescued.
    pub(super) fn close(&self) {
        self.unsaved_logs.take();
    }

    /// Records the files that recovery has just read.
    pub(super) async fn begin_watching(&self) -> Result<()> {
        let listing = list_segments(&self.shared.dir).await?;
        for segment @ (class, id) in self.segments() {
            let inode = listing.get(&segment).copied();
            let is_reported =
                class == SegmentClass::Extent && self.shared.state().extents.is_missing(id);
            if inode.is_some() || is_reported {
                self.note_sighting(segment, inode, self.open_file(class, id));
            }
            io::yield_if_needed().await;
        }
        Ok(())
    }

    pub(super) async fn compare_with_directory(&self) -> Result<()> {
        // List the segments before the directory. A segment that is created later may be missing from the listing.
        let segments = self.segments();
        let listing = list_segments(&self.shared.dir).await?;

        for segment @ (class, id) in segments {
            io::yield_if_needed().await;
            let inode = listing.get(&segment).copied();
            let previous = self.sightings.borrow().get(&segment).cloned();

            // Skip a segment whose name leads to the same inode as before. For any other segment, find the handle of
            // the file that the store has been using, if that file is still open.
            let original = match &previous {
                None => self.open_file(class, id),
                Some(previous) if previous.inode != inode => previous.file.upgrade(),
                // The file was put back, opened, and removed again.
                Some(_) if inode.is_none() && self.open_file(class, id).is_some() => None,
                Some(_) => continue,
            };

            let has_vanished = match &original {
                // Ask the open handle, because on some file systems the inode numbers in a listing change
                // spontaneously.
                Some(file) => !self.is_in_place(file, class, id).await?,
                None => inode.is_none() || previous.is_some(),
            };

            if has_vanished {
                self.note_vanished(class, id).await?;
                self.note_sighting(segment, inode, None);
            } else if inode.is_some() {
                self.note_sighting(segment, inode, original);
            }
        }
        Ok(())
    }

    fn note_sighting(
        &self,
        segment: (SegmentClass, u32),
        inode: Option<u64>,
        file: Option<Arc<File>>,
    ) {
        if !self.shared.is_dead(segment) {
            let file = file.as_ref().map(Arc::downgrade).unwrap_or_default();
            self.sightings
                .borrow_mut()
                .insert(segment, SeenInode { inode, file });
        }
    }

    fn segments(&self) -> Vec<(SegmentClass, u32)> {
        let state = self.shared.state();
        let logs = state.logs.iter().map(|(id, _)| (SegmentClass::Log, id));
        let extents = state.extents.ids().map(|id| (SegmentClass::Extent, id));
        logs.chain(extents).collect()
    }

    pub(super) fn open_file(&self, class: SegmentClass, id: u32) -> Option<Arc<File>> {
        let (active_id, active_file) = &*self.active_log.borrow();
        if (class, id) == (SegmentClass::Log, *active_id)
            && let Some(file) = active_file.upgrade()
        {
            return Some(file);
        }

        let config = &self.shared.config;
        config.open_files.get((config.core, class, id))
    }

    async fn is_in_place(&self, file: &File, class: SegmentClass, id: u32) -> Result<bool> {
        let path = self.shared.segment_path(class, id);
        file.is_at(&path).await.map_err(|error| check_error(&error))
    }

    pub(super) async fn note_vanished(&self, class: SegmentClass, id: u32) -> Result<()> {
        // Do nothing if the drive was unmounted. A rescue would write to the directory that has taken the drive's
        // place.
        let is_mounted = self.shared.config.disk.is_mounted().await;
        let is_mounted = is_mounted.map_err(|error| check_error(&error))?;
        if !is_mounted || self.shared.is_dead((class, id)) {
            return Ok(());
        }

        let path = self.shared.segment_path(class, id);
        let path = path.display();
        if class == SegmentClass::Extent {
            self.shared.state_mut().extents.set_missing(id);
            self.give_up(class, id);
            tracing::error!(%path, "a segment file was removed or replaced; checking the drive for lost shards");
            return Ok(());
        }

        self.vanished_logs.borrow_mut().insert(id);
        let mut unsaved = self.unsaved_logs.borrow_mut();
        unsaved.entry(id).or_insert_with(|| {
            self.shared.config.disk.begin_rescue();
            self.open_file(class, id)
        });
        tracing::warn!(%path, "a log segment was removed, replaced or overwritten; copying its records");
        self.shared.queue.work.notify();
        self.shared.reclaim.notify();
        Ok(())
    }

    /// Closes a file, so that reads open whichever file is now at its path, and requests an inventory.
    pub(super) fn give_up(&self, class: SegmentClass, id: u32) {
        self.shared.files.forget(self.shared.config.core, class, id);
        self.shared.config.disk.note_lost_file();
    }
}

fn check_error(error: &std::io::Error) -> Error {
    Error::io("check that the segment files exist", error)
}

pub(super) async fn list_segments(dir: &Path) -> Result<Listing> {
    let entries = match io::list_inodes(dir).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        listed => listed.map_err(|error| check_error(&error))?,
    };

    let mut listing = Listing::new();
    for (name, inode) in entries {
        let segment = match names::parse(&name) {
            Some((FileRole::Log, id)) => (SegmentClass::Log, id),
            Some((FileRole::Extent, id)) => (SegmentClass::Extent, id),
            _ => continue,
        };
        listing.insert(segment, inode);
        io::yield_if_needed().await;
    }
    Ok(listing)
}
