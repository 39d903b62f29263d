//! One core's access to the segment files of a drive, including those of other cores.
//!
//! Files stay open in the drive's [`OpenFiles`]. A file that is deleted while it is open keeps its disk space and can
//! still be read, so even the scrub would not notice the loss. The owner of a segment therefore drops the handle when
//! it retires the segment. The owner also looks for files that have disappeared in any other way ([`super::vanished`]).

use std::cell::Cell;
use std::path::PathBuf;
use std::sync::Arc;

use super::location::Location;
use super::names::segment_path;
use crate::buf::Buf;
use crate::drives::{OpenFiles, SegmentKey};
use crate::error::{Corrupt, Error, IoOperation, Result};
use crate::format::SegmentClass;
use crate::io::{self, File};

/// Opens the segment files of a drive. Ids are never reused, so a handle never shows another segment's bytes to a
/// reader that holds a pin.
pub struct Files {
    drive_dir: PathBuf,
    open: Arc<OpenFiles>,
    is_closed: Cell<bool>,
}

impl Files {
    /// Gives access to a drive's directory, with a table of open files that is not shared.
    pub fn new(drive_dir: impl Into<PathBuf>) -> Files {
        Files::sharing(drive_dir, Arc::default())
    }

    /// Gives access to a drive's directory, whose files are kept in `open`.
    pub fn sharing(drive_dir: impl Into<PathBuf>, open: Arc<OpenFiles>) -> Files {
        Files {
            drive_dir: drive_dir.into(),
            open,
            is_closed: Cell::new(false),
        }
    }

    /// Returns the handle of a segment of `core`, opening it if necessary.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the file cannot be opened, and [`Error::Busy`] after [`Files::close`].
    pub async fn get(&self, core: usize, class: SegmentClass, segment: u32) -> Result<Arc<File>> {
        if self.is_closed.get() {
            return Err(Error::Busy("a drive is closed"));
        }

        let key = (core, class, segment);
        if let Some(file) = self.open.get(key) {
            return Ok(file);
        }

        let path = segment_path(&self.drive_dir, core, class, segment);
        let file = File::open(&path)
            .await
            .map_err(|error| Error::io_during(IoOperation::OpenSegment, &error))?;
        let file = Arc::new(file);
        self.insert(key, file.clone());
        Ok(file)
    }

    pub(super) fn insert(&self, key: SegmentKey, file: Arc<File>) {
        if !self.is_closed.get() {
            self.open.insert(key, file);
        }
    }

    /// Stops opening files, and drops all handles of the drive. No handle is left once all users of the drive have
    /// called this method.
    pub fn close(&self) {
        self.is_closed.set(true);
        self.open.clear();
    }

    /// Drops a handle. The file closes when its last user drops it.
    pub fn forget(&self, core: usize, class: SegmentClass, segment: u32) {
        self.open.remove((core, class, segment));
    }

    /// Reads the framed bytes of a whole location. To read part of one, use [`Files::get`].
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the read fails, and [`Error::Corrupt`] if the file ends too early.
    pub async fn read(&self, core: usize, location: &Location) -> Result<Framed> {
        let file = self.get(core, location.class, location.segment).await?;
        read_range(&file, location.offset, location.length as usize).await
    }
}

/// Bytes read from anywhere in a file: a window of an aligned buffer.
pub struct Framed {
    buf: Buf,
    start: usize,
    length: usize,
}

impl std::ops::Deref for Framed {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.buf[self.start..self.start + self.length]
    }
}

pub(super) async fn read_range(file: &File, offset: u64, length: usize) -> Result<Framed> {
    let from = io::align_down(offset);
    let start = (offset - from) as usize;
    let aligned = io::align_up((start + length) as u64) as usize;

    let buf = file
        .read_at(from, aligned)
        .await
        .map_err(|error| Error::io("read a segment", &error))?;
    if buf.len() < start + length {
        return Err(Corrupt::Short.into());
    }
    Ok(Framed { buf, start, length })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::segment::core_dir;

    /// Runs a test in a directory that has the log segments 0 to 9 of core 1.
    fn with_segments(test: impl AsyncFnOnce(&std::path::Path)) {
        let directory = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let data = directory.path();
        io::create_dir_all(&core_dir(data, 1)).unwrap();
        for segment in 0..10 {
            std::fs::write(segment_path(data, 1, SegmentClass::Log, segment), b"").unwrap();
        }
        io::block_on(test(data)).unwrap();
    }

    #[test]
    fn the_users_of_a_drive_share_a_limited_number_of_files() {
        with_segments(async |data| {
            let first = Files::new(data);
            let second = Files::sharing(data, first.open.clone());
            let opened = first.get(1, SegmentClass::Log, 0).await.unwrap();
            let shared = second.get(1, SegmentClass::Log, 0).await.unwrap();
            assert!(Arc::ptr_eq(&opened, &shared));

            first.open.set_limit(4);
            for segment in 0..10 {
                second.get(1, SegmentClass::Log, segment).await.unwrap();
            }
            assert_eq!(first.open.count(), 4);

            first.close();
            second.get(1, SegmentClass::Log, 0).await.unwrap();
            assert!(first.get(1, SegmentClass::Log, 0).await.is_err());
            second.close();
            assert_eq!(first.open.count(), 0);
        });
    }
}
