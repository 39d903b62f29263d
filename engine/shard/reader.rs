//! Reads one shard of a blob from a drive of this node.
//!
//! The home core (the owner of the partition) locates the shard; the reading core then reads the file itself.
//!
//! Guarantees: extents are pinned while they are read. Compaction may move a small blob's record during a read, so a
//! caller that gets a corrupt block checks [`LocalReader::should_retry`]. The caller verifies the blocks.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;

use super::blob::StoredShard;
use super::request::DRIVE_MISSING;
use super::{Hold, LocalDrive, LocatedShard};
use crate::buf::Buf;
use crate::drives::IoSource;
use crate::error::{Corrupt, Error, Result};
use crate::io::{align_down, align_up};
use crate::limits::{BLOCK_BYTES, SMALL_BLOB_BYTES};
use crate::segment::Location;

/// Reads `len` bytes of a shard's [framed](crate::frame) blocks at `offset`, all in one extent. Returns a buffer and
/// the offset of the bytes in that buffer.
pub(super) async fn read_located(
    drive: &LocalDrive,
    located: &LocatedShard,
    offset: u64,
    len: usize,
    source: IoSource,
) -> Result<(Buf, usize)> {
    if located.slot.is_some_and(|slot| slot != drive.slot) {
        return Err(DRIVE_MISSING);
    }

    let len = len as u64;
    let (location, offset) = located
        .at(offset)
        .filter(|(location, offset)| offset + len <= location.length.into())
        .ok_or(Corrupt::Field("length of an extent"))?;
    let start = location.offset + offset;
    let aligned_start = align_down(start);

    let _turn = if source == IoSource::Background {
        Some(Box::pin(drive.disk().background_turn()).await)
    } else {
        None
    };
    let read = pin!(async {
        let file = drive
            .files()
            .get(located.store, location.class, location.segment)
            .await?;
        let read = file.read_at(
            aligned_start,
            (align_up(start + len) - aligned_start) as usize,
        );
        let read = drive.disk().track(source, read).await;
        read.map_err(|error| Error::io("read a blob", &error))
    });
    let buf = drive.wait_for_read(read).await.flatten()?;

    if (buf.len() as u64) < start + len - aligned_start {
        return Err(Corrupt::Short.into());
    }
    Ok((buf, (start - aligned_start) as usize))
}

/// Reads one shard from this node. Clones share the shard's location and pins.
#[derive(Clone)]
pub(crate) struct LocalReader {
    pub(super) drive: LocalDrive,
    pub(super) shard: StoredShard,
    pub(super) source: IoSource,
    hold: Hold,
    located: RefCell<Option<Rc<LocatedShard>>>,
    /// The location, as given by the index, at which the last read failed. The record has either moved since or is
    /// corrupt.
    failed_location: Cell<Option<Location>>,
}

impl LocalReader {
    /// Creates a reader for a shard. `located` is its location, if known.
    pub(super) fn new(
        drive: &LocalDrive,
        shard: StoredShard,
        hold: Hold,
        located: Option<LocatedShard>,
    ) -> LocalReader {
        let located = RefCell::new(located.map(Rc::new));
        LocalReader {
            drive: drive.clone(),
            shard,
            source: IoSource::Reads,
            hold,
            located,
            failed_location: Cell::default(),
        }
    }

    /// Locates the shard, and pins its extents until this reader is dropped.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if no part of the shard is stored.
    pub(crate) async fn locate(&self) -> Result<Rc<LocatedShard>> {
        let cached = self.located.borrow().clone();
        match cached {
            Some(located) => Ok(located),
            None => self.locate_again(self.hold).await,
        }
    }

    async fn locate_again(&self, hold: Hold) -> Result<Rc<LocatedShard>> {
        let located = self
            .drive
            .shards
            .locate_pinned(self.shard.name, hold)
            .await?;
        self.located.replace(Some(located.clone()));
        Ok(located)
    }

    /// Overrides the shard's location.
    #[cfg(test)]
    pub(crate) fn set_location(&self, located: LocatedShard) {
        self.located.replace(Some(Rc::new(located)));
    }

    /// Pins the shard, including a small blob's record, so that it can be read later.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the shard is already deleted.
    pub(crate) async fn hold(&self) -> Result<()> {
        let may_move = self
            .located
            .borrow()
            .as_ref()
            .is_none_or(|located| !located.is_pinned());
        if may_move {
            self.locate_again(Hold::All).await?;
        }
        Ok(())
    }

    /// Reads blocks that lie in one extent. Returns a buffer and the offset of the first block in that buffer.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] if the shard is shorter than expected. Other errors are [`Error::NotFound`] and
    /// [`Error::Io`].
    pub(crate) async fn read(&self, stripes: Range<u64>) -> Result<(Buf, usize)> {
        let located = self.locate().await?;
        let offset = stripes.start * BLOCK_BYTES as u64;
        let len = self
            .shard
            .blob
            .framed_bytes(self.shard.name.shard, &stripes);
        read_located(&self.drive, &located, offset, len, self.source).await
    }

    /// Whether to retry, at a new location, a read that failed with `error` or returned corrupt bytes. The record of a
    /// small blob may have been moved and its segment reused, even several times while the reader waited for a client.
    pub(crate) fn should_retry(&self, error: &Error) -> bool {
        let may_have_moved = match error {
            Error::Corrupt(_) | Error::NotFound => true,
            Error::Io { kind, .. } => *kind == std::io::ErrorKind::NotFound,
            _ => false,
        };
        if !may_have_moved || self.shard.blob.size > SMALL_BLOB_BYTES as u64 {
            return false;
        }

        // If a read has already failed at the same location, the record has not moved, and a retry would not help.
        let Some(stale) = self.located.take() else {
            return false;
        };
        let location = stale.locations.first().copied();
        if location.is_none() || location == self.failed_location.get() {
            self.located.replace(Some(stale));
            return false;
        }

        crate::reach!("record-located-again");
        // Forget the open file. By now the segment may have a different file, or its file may have been removed and be
        // kept alive only by the handle.
        let files = self.drive.files();
        for stale_location in &stale.locations {
            files.forget(stale.store, stale_location.class, stale_location.segment);
        }
        self.failed_location.set(location);
        true
    }
}
